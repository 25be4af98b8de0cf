package main

import (
	"context"
	"fmt"
	"sort"
	"sync"
	"time"
)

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

func connect(spec loadSpec, server string) (store, error) {
	if spec.Kind == "etcd" {
		return connectEtcd(spec, server)
	}
	return connectPyraft(spec, server), nil
}

// mark tells the driver that the measured period starts or ends, so that it reads the servers' CPU time.
func mark() { fmt.Println("mark") }

// run executes the load and returns the count and the latencies of the requests in the measured period.
func run(spec loadSpec) (map[string]float64, error) {
	switch spec.Work {
	case "watch", "watch-shared":
		return runWatches(spec, spec.Server)
	case "follower-watch":
		return runWatches(spec, spec.Follower)
	}
	ctx, cancel := context.WithTimeout(context.Background(), seconds(spec.WarmUp+spec.Seconds)+60*time.Second)
	defer cancel()
	requests := make([]func() error, spec.Clients)
	for number := range requests {
		client, err := connect(spec, spec.Server)
		if err != nil {
			return nil, err
		}
		defer client.close()
		reader := client
		if spec.Work == "follower-get" {
			if reader, err = connect(spec, spec.Follower); err != nil {
				return nil, err
			}
			defer reader.close()
		}
		key := fmt.Sprintf("bench/%d", number)
		if err := putThenGet(ctx, client, reader, key); err != nil {
			return nil, err
		}
		requests[number] = func() error { return sendOne(ctx, client, reader, spec.Work, key) }
	}
	return repeat(spec, requests)
}

// repeat sends each request in a loop of its own, and summarizes those that complete in the measured period.
func repeat(spec loadSpec, requests []func() error) (map[string]float64, error) {
	begin := time.Now().Add(seconds(spec.WarmUp))
	end := begin.Add(seconds(spec.Seconds))
	times := make([][]float64, len(requests))
	failures := make(chan error, len(requests))
	var clients sync.WaitGroup
	for number, request := range requests {
		clients.Add(1)
		go func() {
			defer clients.Done()
			for began := time.Now(); began.Before(end); began = time.Now() {
				if err := request(); err != nil {
					failures <- err
					return
				}
				if now := time.Now(); now.After(begin) && now.Before(end) {
					times[number] = append(times[number], now.Sub(began).Seconds())
				}
			}
		}()
	}
	for _, moment := range []time.Time{begin, end} {
		time.Sleep(time.Until(moment))
		mark()
	}
	clients.Wait()
	select {
	case err := <-failures:
		return nil, err
	default:
	}
	return summarize(times, spec.Seconds)
}

func sendOne(ctx context.Context, client store, reader store, work string, key string) error {
	switch work {
	case "put":
		return client.put(ctx, key)
	case "get":
		return client.get(ctx, key)
	case "batch":
		return client.batch(ctx)
	case "follower-get":
		return putThenGet(ctx, client, reader, key)
	}
	return fmt.Errorf("unknown workload %q", work)
}

func putThenGet(ctx context.Context, writer store, reader store, key string) error {
	if err := writer.put(ctx, key); err != nil {
		return err
	}
	return reader.get(ctx, key)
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

// runWatches writes one key repeatedly, each time after all watches at server have seen the previous write.
func runWatches(spec loadSpec, server string) (map[string]float64, error) {
	ctx, cancel := context.WithTimeout(context.Background(), seconds(spec.WarmUp+spec.Seconds)+120*time.Second)
	defer cancel()
	writer, err := connect(spec, spec.Server)
	if err != nil {
		return nil, err
	}
	defer writer.close()
	shared, err := connect(spec, server)
	if err != nil {
		return nil, err
	}
	defer shared.close()
	// The read waits until server has applied the write. Otherwise a watch could receive that write as a
	// change, and would then be one write ahead of the count.
	const key = "watched"
	if err := putThenGet(ctx, writer, shared, key); err != nil {
		return nil, err
	}
	events := make(chan struct{}, spec.Clients)
	failures := make(chan error, spec.Clients)
	notify := func() { events <- struct{}{} }
	waitForAll := func() error {
		for range spec.Clients {
			select {
			case <-events:
			case err := <-failures:
				return fmt.Errorf("a watch failed: %v", err)
			}
		}
		return nil
	}
	for range spec.Clients {
		// etcd's client multiplexes its watches over one connection. HTTP/1.1 needs one for each watch.
		watcher := shared
		if spec.Work != "watch-shared" {
			if watcher, err = connect(spec, server); err != nil {
				return nil, err
			}
			defer watcher.close()
		}
		go func() { failures <- watcher.watch(ctx, key, notify, notify) }()
	}
	if err := waitForAll(); err != nil {
		return nil, err
	}
	return repeat(spec, []func() error{func() error {
		if err := writer.put(ctx, key); err != nil {
			return err
		}
		return waitForAll()
	}})
}
