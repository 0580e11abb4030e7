// etcd, with its own client.

package main

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"meridian/benches/loopback"
)

type etcdStore struct {
	*nodes
	client *etcd.Client
}

func startEtcd(all *nodes) store {
	all.Flags = "--quota-backend-bytes 8589934592"
	all.StartEtcd(replicas)
	return &etcdStore{all, loopback.Tenant{}.Connect(all.EtcdAddresses()...)}
}

func (s *etcdStore) put(ctx context.Context, key string) error {
	_, err := s.client.Put(ctx, key, string(value()))
	return err
}

func (s *etcdStore) get(ctx context.Context, key string) error {
	_, err := s.client.Get(ctx, key)
	return err
}

func (s *etcdStore) putAll(keys []string) error { return s.putWith(keys) }

func (s *etcdStore) putWith(keys []string, options ...etcd.OpOption) error {
	var puts []etcd.Op
	for _, key := range keys {
		puts = append(puts, etcd.OpPut(key, string(value()), options...))
	}
	_, err := s.client.Txn(ctx).Then(puts...).Commit()
	return err
}

func (s *etcdStore) upkeep() []upkeep {
	compact := func() {
		must(s.client.Compact(ctx, must(s.client.Get(ctx, "k")).Header.Revision, etcd.WithCompactPhysical()))
	}
	hash := func() {
		for _, address := range s.EtcdAddresses()[:replicas] {
			must(s.client.HashKV(ctx, address, 0))
		}
	}

	// A lease for each batch spares etcd one long deletion.
	expiring := func(end time.Time) func([]string) error {
		return func(keys []string) error {
			return s.putWith(keys, etcd.WithLease(must(s.client.Grant(ctx, int64(time.Until(end).Seconds()))).ID))
		}
	}
	areGone := func() bool { return len(must(s.client.Leases(ctx)).Leases) == 0 }

	return slices.Concat([]upkeep{
		{"snapshot", nil, compact},
		{"scrub", nil, hash},
		{"backup", nil, s.save},
	}, expiries(expiring, areGone), []upkeep{{"move", nil, s.addMember}})
}

func (s *etcdStore) save() {
	file := must(os.Create(filepath.Join(s.Dir, "backup")))
	defer file.Close()
	snapshot := must(s.client.SnapshotWithVersion(ctx)).Snapshot
	defer snapshot.Close()
	must(io.Copy(file, snapshot))
	must(0, file.Sync())
}

func (s *etcdStore) addMember() {
	learner := must(s.client.MemberAddAsLearner(ctx, []string{"http://" + s.Add().Second})).Member.ID
	s.StartMember(replicas, "existing")
	loopback.Await("the learner has caught up", func() bool { _, err := s.client.MemberPromote(ctx, learner); return err == nil })
}
