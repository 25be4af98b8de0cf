package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"
)

// handle executes one request. The request names match the methods of RequestHandler in server.py.
func (n *node) handle(next request) (any, error) {
	switch next.Do {
	case "who_leads":
		if _, id := n.raft.LeaderWithID(); id != "" {
			return string(id), nil
		}
		return nil, nil
	case "last_index":
		if err := n.raft.Barrier(time.Minute).Error(); err != nil {
			return nil, err
		}
		return n.raft.LastIndex(), nil
	case "applied":
		var with struct {
			Index   uint64  `json:"index"`
			Seconds float64 `json:"seconds"`
		}
		if err := json.Unmarshal(next.With, &with); err != nil {
			return nil, err
		}
		return n.applied(with.Index, seconds(with.Seconds))
	case "snapshot":
		return nil, n.raft.Snapshot().Error()
	case "write_when_leading":
		var with struct {
			Dead    string  `json:"dead"`
			Seconds float64 `json:"seconds"`
		}
		if err := json.Unmarshal(next.With, &with); err != nil {
			return nil, err
		}
		return n.writeWhenLeading(with.Dead, seconds(with.Seconds))
	case "run":
		var with work
		if err := json.Unmarshal(next.With, &with); err != nil {
			return nil, err
		}
		return n.run(with)
	}
	return nil, fmt.Errorf("unsupported: %s", next.Do)
}

func seconds(number float64) time.Duration {
	return time.Duration(number * float64(time.Second))
}

// applied waits until this server has applied index, and returns its count and checksum.
func (n *node) applied(index uint64, limit time.Duration) (any, error) {
	for end := time.Now().Add(limit); n.raft.AppliedIndex() < index; time.Sleep(2 * time.Millisecond) {
		if time.Now().After(end) {
			return nil, fmt.Errorf("timed out after applying %d of %d entries", n.raft.AppliedIndex(), index)
		}
	}
	// AppliedIndex includes entries still queued for the FSM, so wait until the state stops changing.
	count, digest := n.fsm.state()
	for rest := 0; rest < 5; time.Sleep(2 * time.Millisecond) {
		now, other := n.fsm.state()
		if now != count || other != digest {
			count, digest, rest = now, other, 0
		} else {
			rest++
		}
	}
	return map[string]any{"count": count, "digest": digest}, nil
}

// writeWhenLeading returns true once this server commits a write, or false once a third
// server, not the dead one, is the leader.
func (n *node) writeWhenLeading(dead string, limit time.Duration) (any, error) {
	for end := time.Now().Add(limit); time.Now().Before(end); time.Sleep(2 * time.Millisecond) {
		if n.raft.State() == raft.Leader {
			if err := n.raft.Apply(newCommands(1<<40, 128).next(), time.Second).Error(); err == nil {
				return true, nil
			}
			continue
		}
		_, leader := n.raft.LeaderWithID()
		if string(leader) != "" && string(leader) != dead && string(leader) != n.id {
			return false, nil
		}
	}
	return nil, errors.New("timed out waiting for a new leader")
}
