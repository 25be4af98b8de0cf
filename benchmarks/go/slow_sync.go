package main

import (
	"syscall"
	"time"

	"github.com/hashicorp/raft"
)

// boltdb syncs its data pages and then its meta page.
var syncsPerAppend = map[string]int{"boltdb": 2, "wal": 1}

// slowStore sleeps once for each sync of an append. Go bypasses libc, so slow_sync.c cannot do that.
type slowStore struct {
	raft.LogStore
	syncs int
	delay time.Duration
}

func (s slowStore) StoreLogs(logs []*raft.Log) error {
	err := s.LogStore.StoreLogs(logs)
	for range s.syncs {
		blockUntil(time.Now().Add(s.delay))
	}
	return err
}

func (s slowStore) IsMonotonic() bool {
	inner, ok := s.LogStore.(raft.MonotonicLogStore)
	return ok && inner.IsMonotonic()
}

// blockUntil blocks its thread, as a sync does. time.Sleep can be a millisecond late.
func blockUntil(end time.Time) {
	for left := time.Until(end); left > 0; left = time.Until(end) {
		timeout := syscall.NsecToTimeval(int64(left))
		syscall.Select(0, nil, nil, nil, &timeout)
	}
}
