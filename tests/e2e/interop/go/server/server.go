package main

import (
	"crypto/tls"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"time"

	transport "github.com/Jille/raft-grpc-transport"
	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	boltdb "github.com/hashicorp/raft-boltdb/v2"
	wal "github.com/hashicorp/raft-wal"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// settings configures one server. Durations are in seconds.
type settings struct {
	ID        string `json:"id"`
	Bind      string `json:"bind"`
	Advertise string `json:"advertise"`
	Path      string `json:"path"`
	Transport string `json:"transport"` // tcp, grpc
	Store     string `json:"store"`     // boltdb, wal, inmem

	Timeout           float64 `json:"timeout"` // heartbeat, election and leader lease timeout
	CommitTimeout     float64 `json:"commit_timeout"`
	SnapshotInterval  float64 `json:"snapshot_interval"`
	SnapshotThreshold uint64  `json:"snapshot_threshold"`
	TrailingLogs      uint64  `json:"trailing_logs"`
	MaxAppendEntries  int     `json:"max_append_entries"`
	PreVote           bool    `json:"pre_vote"`
	Pipeline          bool    `json:"pipeline"`
	Protocol          int     `json:"protocol"`
	CachedLogs        int     `json:"cached_logs"` // capacity of raft.LogCache; 0 disables the cache
	NewTimes          bool    `json:"new_times"`   // use the time format of newer go-msgpack versions

	TLS *pemValues `json:"tls"` // nil for plain text
}

type server struct {
	raft    *raft.Raft
	chain   *chain
	carrier raft.Transport
	store   raft.LogStore
}

func open(s settings) (*server, error) {
	logger := hclog.New(&hclog.LoggerOptions{Name: s.ID, Output: os.Stderr, Level: hclog.Debug})
	config := raft.DefaultConfig()
	config.LocalID = raft.ServerID(s.ID)
	config.Logger = logger
	config.HeartbeatTimeout = seconds(s.Timeout)
	config.ElectionTimeout = seconds(s.Timeout)
	config.LeaderLeaseTimeout = seconds(s.Timeout)
	config.CommitTimeout = seconds(s.CommitTimeout)
	config.SnapshotInterval = seconds(s.SnapshotInterval)
	config.SnapshotThreshold = s.SnapshotThreshold
	config.TrailingLogs = s.TrailingLogs
	config.MaxAppendEntries = s.MaxAppendEntries
	config.BatchApplyCh = true
	config.ProtocolVersion = raft.ProtocolVersion(s.Protocol)
	setPreVote(config, s.PreVote)

	logs, stable, err := openStore(s)
	if err != nil {
		return nil, err
	}
	quickLogs := logs
	if s.CachedLogs > 0 {
		if quickLogs, err = raft.NewLogCache(s.CachedLogs, logs); err != nil {
			return nil, err
		}
	}
	snapshots, err := raft.NewFileSnapshotStoreWithLogger(s.Path, 2, logger)
	if err != nil {
		return nil, err
	}
	carrier, err := openTransport(s, logger)
	if err != nil {
		return nil, err
	}
	state := &chain{}
	node, err := raft.NewRaft(config, state, quickLogs, stable, snapshots, carrier)
	if err != nil {
		return nil, err
	}
	return &server{node, state, carrier, logs}, nil
}

func openStore(s settings) (raft.LogStore, raft.StableStore, error) {
	if err := os.MkdirAll(s.Path, 0o755); err != nil {
		return nil, nil, err
	}
	switch s.Store {
	case "boltdb":
		store, err := boltdb.New(boltdb.Options{Path: filepath.Join(s.Path, "raft.db")})
		return store, store, err
	case "wal":
		store, err := wal.Open(s.Path)
		return store, store, err
	case "inmem":
		store := raft.NewInmemStore()
		return store, store, nil
	}
	return nil, nil, fmt.Errorf("there is no store %q", s.Store)
}

func openTransport(s settings, logger hclog.Logger) (raft.Transport, error) {
	advertise, err := net.ResolveTCPAddr("tcp", s.Advertise)
	if err != nil {
		return nil, err
	}
	switch s.Transport {
	case "tcp":
		inFlight := 0 // use the library's default
		if !s.Pipeline {
			inFlight = 1
		}
		config := &raft.NetworkTransportConfig{
			Logger: logger, MaxPool: 3, MaxRPCsInFlight: inFlight, Timeout: 5 * time.Second,
			MsgpackUseNewTimeFormat: s.NewTimes,
		}
		if s.TLS == nil {
			return raft.NewTCPTransportWithConfig(s.Bind, advertise, config)
		}
		listener, err := tls.Listen("tcp", s.Bind, s.TLS.config())
		if err != nil {
			return nil, err
		}
		config.Stream = tlsLayer{listener, advertise, s.TLS.config()}
		return raft.NewNetworkTransportWithConfig(config), nil
	case "grpc":
		return openGrpc(s)
	}
	return nil, fmt.Errorf("there is no transport %q", s.Transport)
}

func openGrpc(s settings) (raft.Transport, error) {
	listener, err := net.Listen("tcp", s.Bind)
	if err != nil {
		return nil, err
	}
	// Keep gRPC's default message limit of 4 MiB, but shorten its reconnect backoff, which by
	// default grows to two minutes.
	again := backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 500 * time.Millisecond}
	security := insecure.NewCredentials()
	if s.TLS != nil {
		security = credentials.NewTLS(s.TLS.config())
	}
	manager := transport.New(raft.ServerAddress(s.Advertise), []grpc.DialOption{
		grpc.WithTransportCredentials(security),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: again, MinConnectTimeout: 2 * time.Second}),
	}, transport.WithHeartbeatTimeout(seconds(s.Timeout)))
	serving := grpc.NewServer(grpc.Creds(security))
	manager.Register(serving)
	go serving.Serve(listener)
	return manager.Transport(), nil
}

func seconds(s float64) time.Duration {
	return time.Duration(s * float64(time.Second))
}

// setPreVote enables or disables pre-vote if this version of the library supports it.
func setPreVote(config *raft.Config, on bool) {
	disabled := reflect.ValueOf(config).Elem().FieldByName("PreVoteDisabled")
	if disabled.IsValid() {
		disabled.SetBool(!on)
	}
}
