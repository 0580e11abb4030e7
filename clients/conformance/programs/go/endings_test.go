package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
	"github.com/meridian-kv/meridian/clients/go/meridiantest"
	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// testEndings tests how calls and locks end.
func testEndings(t *testing.T, cluster *meridiantest.Cluster) {
	// A client of one node learns no address that leads around a relay.
	single := meridiantest.Start(t, "--nodes=1")
	t.Run("a cancelled put is not sent", func(t *testing.T) { testCancelledPut(t, single) })
	t.Run("a try returns no lost lock", func(t *testing.T) { testLateTry(t, single) })
	t.Run("a wait returns no lost lock", func(t *testing.T) { testLateWait(t, single) })
	t.Run("a lock is free after a failed release", func(t *testing.T) { testFailedRelease(t, single) })
	t.Run("a release tells of a loss", func(t *testing.T) { testRelease(t, single) })
	t.Run("objects of another cluster are refused", func(t *testing.T) { testOtherCluster(t, cluster, single) })
	t.Run("objects of another client work", func(t *testing.T) { testOtherClient(t, cluster) })
	t.Run("a peer that asks for calm is asked again", testCalm)
}

func listen(t *testing.T) net.Listener {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	succeeds(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	return listener
}

func connectTo(t *testing.T, listener net.Listener) *meridian.Client {
	t.Helper()
	client, err := meridian.Connect(t.Context(), []string{listener.Addr().String()}, meridian.OneConnection(), meridian.Timeout(patience))
	succeeds(t, err)
	t.Cleanup(client.Close)
	return client
}

func patiently(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	t.Cleanup(cancel)
	return ctx
}

// unnoticed is a context that is cancelled just after a call has begun, and whose caller has not woken yet.
type unnoticed struct {
	context.Context
	wasAsked atomic.Bool
}

func (u *unnoticed) Err() error {
	if u.wasAsked.Swap(true) {
		return context.Canceled
	}
	return nil
}

func testCancelledPut(t *testing.T, single *meridiantest.Cluster) {
	rows := single.Client.Keyspace("default")
	put(t, rows, "cancelled", "kept")
	_, err := rows.Put(&unnoticed{Context: t.Context()}, "cancelled", []byte("late"))
	if failure, ok := errors.AsType[*meridian.Error](err); !ok || failure.Kind != meridian.ErrCancelled || failure.Outcome != meridian.NotApplied {
		t.Error(err)
	}
	if value := get(t, rows, "cancelled"); string(value) != "kept" {
		t.Error(string(value))
	}
}

// relay leads to a node. From the write of a lock's row on, it holds all answers until `released` is closed.
type relay struct {
	holding, released chan struct{}
	hold              sync.Once
}

func (r *relay) serve(listener net.Listener, node string) {
	// The value of a lock's row has the id of the process.
	mark := fmt.Appendf(nil, ":%d ", os.Getpid())
	for near, err := listener.Accept(); err == nil; near, err = listener.Accept() {
		far, err := net.Dial("tcp", node)
		if err != nil {
			_ = near.Close()
			continue
		}
		go carry(near, far, func(request []byte) {
			if bytes.Contains(request, mark) {
				r.hold.Do(func() { close(r.holding) })
			}
		})
		go carry(far, near, func([]byte) {
			select {
			case <-r.holding:
				<-r.released
			default:
			}
		})
	}
}

func carry(source, sink net.Conn, before func([]byte)) {
	defer sink.Close()
	buffer := make([]byte, 1<<16)
	for count, err := source.Read(buffer); err == nil; count, err = source.Read(buffer) {
		before(buffer[:count])
		_, _ = sink.Write(buffer[:count])
	}
}

const shortTTL = 2 * time.Second

// overtake returns rows behind a relay. When they have written the row of a lock, a rival takes that lock. Only then do
// they get their answer, and the channel gets the rival's lock, or nil.
func overtake(t *testing.T, single *meridiantest.Cluster, key string) (meridian.Keyspace, <-chan *meridian.Lock) {
	r := &relay{holding: make(chan struct{}), released: make(chan struct{})}
	listener := listen(t)
	go r.serve(listener, single.Addresses[0])
	rivals := make(chan *meridian.Lock, 1)
	ctx := patiently(t)
	go func() {
		defer close(r.released)
		select {
		case <-r.holding:
		case <-ctx.Done():
		}
		// No renewal is answered, so the lease is over after this time.
		time.Sleep(shortTTL)
		rival, _ := single.Client.Keyspace("default").Lock(ctx, key, time.Hour)
		rivals <- rival
	}()
	return connectTo(t, listener).Keyspace("default"), rivals
}

func testLateTry(t *testing.T, single *meridiantest.Cluster) {
	rows, rivals := overtake(t, single, "try")
	// On a busy machine, the lease can end before the write arrives.
	if _, taken, err := rows.TryLock(t.Context(), "try", shortTTL); taken || err != nil && !errors.Is(err, meridian.ErrLeaseEnded) {
		t.Error(taken, err)
	}
	if <-rivals == nil {
		t.Error("the rival has not got the lock")
	}
}

func testLateWait(t *testing.T, single *meridiantest.Cluster) {
	rows, rivals := overtake(t, single, "wait")
	var lock *meridian.Lock
	ended := make(chan error, 1)
	ctx := patiently(t)
	go func() {
		var err error
		lock, err = rows.Lock(ctx, "wait", shortTTL)
		ended <- err
	}()
	rival := <-rivals
	if rival == nil {
		t.Fatal("the rival has not got the lock")
	}
	succeeds(t, rival.Unlock(ctx))
	succeeds(t, <-ended)
	if lock.Version() < rival.Version() {
		t.Error("the wait has returned the lock that it had before the rival")
	}
}

func testFailedRelease(t *testing.T, single *meridiantest.Cluster) {
	rows := single.Client.Keyspace("default")
	lock, err := rows.Lock(t.Context(), "failed", time.Hour)
	succeeds(t, err)
	over, cancel := context.WithCancel(t.Context())
	cancel()
	if err := lock.Unlock(over); !errors.Is(err, meridian.ErrCancelled) {
		t.Error(err)
	}
	_, err = rows.Lock(patiently(t), "failed", time.Hour)
	succeeds(t, err)
}

func testRelease(t *testing.T, single *meridiantest.Cluster) {
	rows := single.Client.Keyspace("default")
	for _, isLost := range []bool{false, true} {
		lock, err := rows.Lock(patiently(t), "released", time.Hour)
		succeeds(t, err)
		if isLost {
			put(t, rows, "released", "another holder")
		}
		for _, expected := range []bool{!isLost, false} {
			if wasHeld, err := lock.Release(t.Context()); wasHeld != expected || err != nil {
				t.Error(isLost, wasHeld, err)
			}
		}
		succeeds(t, lock.Unlock(t.Context()))
	}
}

// usesOf returns each call of a client that can take a keyspace, a lease or a lock of `owner`. Each transaction also
// writes the row `key`, and ignores the errors of its reads.
func usesOf(t *testing.T, client, owner *meridian.Client, key string) map[string]func() error {
	ctx := patiently(t)
	ours, theirs := client.Keyspace("default"), owner.Keyspace("default")
	lease, err := owner.Lease(ctx, time.Hour)
	succeeds(t, err)
	lock, err := theirs.Lock(ctx, key+"/lock", time.Hour)
	succeeds(t, err)
	leased := meridian.Put(key, nil, meridian.WithLease(lease))
	transaction := func(use func(*meridian.Txn)) func() error {
		return func() error {
			return client.Transact(ctx, func(txn *meridian.Txn) error {
				txn.Put(ours, key, nil)
				use(txn)
				return nil
			})
		}
	}
	return map[string]func() error{
		"Put":                func() error { _, err := ours.Put(ctx, key, nil, meridian.WithLease(lease)); return err },
		"Touch":              func() error { _, err := ours.Touch(ctx, key, meridian.WithLease(lease)); return err },
		"Batch":              func() error { _, err := ours.Batch(ctx, leased); return err },
		"WriteEach":          func() error { _, errs := ours.WriteEach(ctx, leased); return errs[0] },
		"Snapshot":           func() error { _, err := client.Snapshot(ctx, ours, theirs); return err },
		"Txn.Get":            transaction(func(txn *meridian.Txn) { _, _, _ = txn.Get(theirs, key) }),
		"Txn.Scan":           transaction(func(txn *meridian.Txn) { _, _ = txn.Scan(theirs, meridian.Only(key)) }),
		"Txn.Put":            transaction(func(txn *meridian.Txn) { txn.Put(theirs, key+"/moved", nil) }),
		"Txn.Put with lease": transaction(func(txn *meridian.Txn) { txn.Put(ours, key, nil, meridian.WithLease(lease)) }),
		"Txn.Delete":         transaction(func(txn *meridian.Txn) { txn.Delete(theirs, key+"/moved") }),
		"Txn.RequireVersion": transaction(func(txn *meridian.Txn) { txn.RequireVersion(theirs, key+"/absent", 0) }),
		"Txn.Require":        transaction(func(txn *meridian.Txn) { txn.Require(lock) }),
	}
}

func testOtherCluster(t *testing.T, ours, theirs *meridiantest.Cluster) {
	for name, use := range usesOf(t, ours.Client, theirs.Client, "foreign") {
		failure, ok := errors.AsType[*meridian.Error](use())
		if !ok || failure.Kind != meridian.ErrClusterMismatch || name != "Snapshot" && failure.Outcome != meridian.NotApplied {
			t.Error(name, failure)
		}
	}
	if count, err := ours.Client.Keyspace("default").Count(t.Context(), meridian.Prefix("foreign")); count != 0 || err != nil {
		t.Error(count, err)
	}
}

func testOtherClient(t *testing.T, cluster *meridiantest.Cluster) {
	other, _ := newClient(t, cluster)
	for name, use := range usesOf(t, cluster.Client, other, "shared") {
		if err := use(); err != nil {
			t.Error(name, err)
		}
	}
	nameless := imitateNode(t).Keyspace("default")
	succeeds(t, cluster.Client.Transact(t.Context(), func(txn *meridian.Txn) error { txn.Delete(nameless, "shared"); return nil }))
}

// imitateNode returns a client of a node that names no cluster. The first list of keyspaces fails as gRPC reports
// ENHANCE_YOUR_CALM.
func imitateNode(t *testing.T) *meridian.Client {
	var wasAsked atomic.Bool
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		switch method, _ := grpc.MethodFromServerStream(stream); method {
		case pb.Topology_ListEndpoints_FullMethodName:
			return stream.SendMsg(&pb.ListEndpointsReply{})
		case pb.Topology_Watch_FullMethodName:
			return stream.SendMsg(&pb.TopologyUpdate{})
		case pb.Admin_ListKeyspaces_FullMethodName:
			if wasAsked.Swap(true) {
				return stream.SendMsg(&pb.ListKeyspacesReply{})
			}
			return status.Error(codes.ResourceExhausted, "stream terminated by RST_STREAM with error code: ENHANCE_YOUR_CALM")
		}
		<-stream.Context().Done()
		return nil
	}))
	listener := listen(t)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return connectTo(t, listener)
}

func testCalm(t *testing.T) {
	_, err := imitateNode(t).Keyspaces(t.Context())
	succeeds(t, err)
}
