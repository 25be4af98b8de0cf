package main

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// etcdStore accesses etcd through its official client.
type etcdStore struct {
	client *clientv3.Client
	size   int
}

func connectEtcd(spec loadSpec, server string) (store, error) {
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{server}, DialTimeout: 10 * time.Second, Logger: zap.NewNop(),
	})
	return &etcdStore{client, spec.Size}, err
}

func (s *etcdStore) put(ctx context.Context, key string) error {
	_, err := s.client.Put(ctx, key, string(value))
	return err
}

func (s *etcdStore) get(ctx context.Context, key string) error {
	_, err := s.client.Get(ctx, key)
	return err
}

func (s *etcdStore) batch(ctx context.Context) error {
	operations := make([]clientv3.Op, s.size)
	for number := range operations {
		operations[number] = clientv3.OpPut(fmt.Sprintf("batch/%d", number), string(value))
	}
	_, err := s.client.Txn(ctx).Then(operations...).Commit()
	return err
}

func (s *etcdStore) watch(ctx context.Context, key string, ready func(), seen func()) error {
	for response := range s.client.Watch(ctx, key, clientv3.WithCreatedNotify()) {
		if response.Created {
			ready()
		}
		for range response.Events {
			seen()
		}
	}
	return ctx.Err()
}

func (s *etcdStore) close() { s.client.Close() }

// findLeader polls the members until one of them is the leader.
func findLeader(members []string) (string, error) {
	for deadline := time.Now().Add(60 * time.Second); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		for _, member := range members {
			if isLeader(member) {
				return member, nil
			}
		}
	}
	return "", fmt.Errorf("timed out waiting for a leader")
}

func isLeader(member string) bool {
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{member}, DialTimeout: 2 * time.Second, Logger: zap.NewNop(),
	})
	if err != nil {
		return false
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	status, err := client.Status(ctx, member)
	return err == nil && status.Leader != 0 && status.Leader == status.Header.MemberId
}
