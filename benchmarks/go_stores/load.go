package main

import (
	"context"
	"fmt"
	"sort"
	"sync"
	"time"
)

const watchers = 1000

// value is the 100-byte value that each write stores.
var value = []byte("0123456789012345678901234567890123456789012345678901234567890123456789012345678901234567890123456789")

// store is one client's connection to a store.
type store interface {
	put(ctx context.Context, key string) error
	get(ctx context.Context, key string) error
	batch(ctx context.Context) error
	// watch calls ready once the watch is established, then seen for each change of key until ctx is done.
	watch(ctx context.Context, key string, ready func(), seen func()) error
	close()
}

func connect(spec loadSpec) (store, error) {
	if spec.Kind == "etcd" {
		return connectEtcd(spec)
	}
	return connectPyraft(spec), nil
}

// run executes the load and returns the count and the latencies of the requests in the measured period.
func run(spec loadSpec) (map[string]float64, error) {
	if spec.Work == "watch" {
		return runWatches(spec)
	}
	begin := time.Now().Add(seconds(spec.WarmUp))
	end := begin.Add(seconds(spec.Seconds))
	ctx, cancel := context.WithDeadline(context.Background(), end.Add(30*time.Second))
	defer cancel()
	times := make([][]float64, spec.Clients)
	failures := make(chan error, spec.Clients)
	var clients sync.WaitGroup
	for number := range spec.Clients {
		client, err := connect(spec)
		if err != nil {
			return nil, err
		}
		clients.Add(1)
		go func() {
			defer clients.Done()
			defer client.close()
			key := fmt.Sprintf("bench/%d", number)
			if err := client.put(ctx, key); err != nil {
				failures <- err
				return
			}
			for {
				began := time.Now()
				if began.After(end) {
					return
				}
				if err := sendOne(ctx, client, spec.Work, key); err != nil {
					failures <- err
					return
				}
				if now := time.Now(); began.After(begin) && now.Before(end) {
					times[number] = append(times[number], now.Sub(began).Seconds())
				}
			}
		}()
	}
	clients.Wait()
	select {
	case err := <-failures:
		return nil, err
	default:
	}
	return summarize(times, spec.Seconds)
}

func sendOne(ctx context.Context, client store, work string, key string) error {
	switch work {
	case "put":
		return client.put(ctx, key)
	case "get":
		return client.get(ctx, key)
	case "batch":
		return client.batch(ctx)
	}
	return fmt.Errorf("unknown workload %q", work)
}

func summarize(times [][]float64, seconds float64) (map[string]float64, error) {
	var all []float64
	for _, some := range times {
		all = append(all, some...)
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("no request completed")
	}
	sort.Float64s(all)
	return map[string]float64{
		"count":      float64(len(all)),
		"per_second": float64(len(all)) / seconds,
		"p50_us":     1e6 * all[len(all)/2],
		"p99_us":     1e6 * all[len(all)*99/100],
	}, nil
}

// runWatches writes one key repeatedly, each time after all watchers have seen the previous write.
func runWatches(spec loadSpec) (map[string]float64, error) {
	ctx, cancel := context.WithTimeout(context.Background(), seconds(spec.Seconds)+60*time.Second)
	defer cancel()
	writer, err := connect(spec)
	if err != nil {
		return nil, err
	}
	defer writer.close()
	const key = "watched"
	if err := writer.put(ctx, key); err != nil {
		return nil, err
	}
	var ready sync.WaitGroup
	ready.Add(watchers)
	seen := make(chan struct{}, watchers)
	failures := make(chan error, watchers)
	for range watchers {
		go func() {
			failures <- writer.watch(ctx, key, ready.Done, func() { seen <- struct{}{} })
		}()
	}
	begun := make(chan struct{})
	go func() { ready.Wait(); close(begun) }()
	select {
	case <-begun:
	case err := <-failures:
		return nil, fmt.Errorf("failed to start a watch: %v", err)
	}
	var times []float64
	for end := time.Now().Add(seconds(spec.Seconds)); time.Now().Before(end); {
		began := time.Now()
		if err := writer.put(ctx, key); err != nil {
			return nil, err
		}
		for range watchers {
			select {
			case <-seen:
			case err := <-failures:
				return nil, fmt.Errorf("a watch ended unexpectedly: %v", err)
			}
		}
		times = append(times, time.Since(began).Seconds())
	}
	return summarize([][]float64{times}, spec.Seconds)
}
