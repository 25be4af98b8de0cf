package main

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
)

// pyraftStore accesses pyraft over plain HTTP/1.1, with one connection per client.
type pyraftStore struct {
	client   *http.Client
	base     string
	loadSpec loadSpec
}

func connectPyraft(spec loadSpec, server string) store {
	transport := &http.Transport{MaxIdleConnsPerHost: 1, DisableCompression: true}
	// Following a redirect would measure a different server than the one that the case names.
	noRedirect := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return &pyraftStore{&http.Client{Transport: transport, CheckRedirect: noRedirect}, "http://" + server, spec}
}

func (s *pyraftStore) put(ctx context.Context, key string) error {
	return s.send(ctx, http.MethodPut, "/v1/keys/"+key, value)
}

func (s *pyraftStore) get(ctx context.Context, key string) error {
	return s.send(ctx, http.MethodGet, "/v1/keys/"+key, nil)
}

func (s *pyraftStore) batch(ctx context.Context) error {
	return s.send(ctx, http.MethodPost, "/v1/apply", s.loadSpec.Batch)
}

func (s *pyraftStore) send(ctx context.Context, method string, path string, body []byte) error {
	request, err := http.NewRequestWithContext(ctx, method, s.base+path, bytes.NewReader(body))
	if err != nil {
		return err
	}
	response, err := s.client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode >= 300 {
		err = fmt.Errorf("%s %s: %s: %s", method, path, response.Status, text)
	}
	return err
}

func (s *pyraftStore) watch(ctx context.Context, key string, ready func(), seen func()) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, s.base+"/v1/watch?prefix="+key, nil)
	if err != nil {
		return err
	}
	response, err := s.client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("watch: %s", response.Status)
	}
	began := false
	lines := bufio.NewScanner(response.Body)
	lines.Buffer(nil, 1<<20)
	for lines.Scan() {
		if !strings.HasPrefix(lines.Text(), "data:") {
			continue
		}
		if began {
			seen()
		} else {
			began = true
			ready()
		}
	}
	return fmt.Errorf("the stream ended: %v", lines.Err())
}

func (s *pyraftStore) close() { s.client.CloseIdleConnections() }
