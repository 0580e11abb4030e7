package main

import (
	"context"
	"errors"
	"net"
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

// testEndings tests the endings that the tables of the suite cannot bring about.
func testEndings(t *testing.T, cluster *meridiantest.Cluster) {
	t.Run("a cancelled put is not sent", func(t *testing.T) { testCancelledPut(t, cluster) })
	t.Run("a cancelled context does not stop a release", func(t *testing.T) { testCancelledRelease(t, cluster) })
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

func testCancelledPut(t *testing.T, cluster *meridiantest.Cluster) {
	rows := cluster.Client.Keyspace("default")
	put(t, rows, "cancelled", "kept")
	_, err := rows.Put(&unnoticed{Context: t.Context()}, "cancelled", []byte("late"))
	if failure, ok := errors.AsType[*meridian.Error](err); !ok || failure.Kind != meridian.ErrCancelled || failure.Outcome != meridian.NotApplied {
		t.Error(err)
	}
	if value := get(t, rows, "cancelled"); string(value) != "kept" {
		t.Error(string(value))
	}
}

func testCancelledRelease(t *testing.T, cluster *meridiantest.Cluster) {
	rows := cluster.Client.Keyspace("default")
	lock, err := rows.Lock(t.Context(), "released", time.Hour)
	succeeds(t, err)
	over, cancel := context.WithCancel(t.Context())
	cancel()
	// On a machine that stands still for half a second, the release goes on in the background.
	began := time.Now()
	if err := lock.Unlock(over); err != nil && time.Since(began) < 500*time.Millisecond {
		t.Error(err)
	}
	_, err = rows.Lock(patiently(t), "released", time.Hour)
	succeeds(t, err)
}

// imitateNode returns a client of a mock. Its first list of keyspaces fails as gRPC reports ENHANCE_YOUR_CALM.
func imitateNode(t *testing.T) *meridian.Client {
	var wasAsked atomic.Bool
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		switch method, _ := grpc.MethodFromServerStream(stream); method {
		case pb.Topology_ListEndpoints_FullMethodName:
			return stream.SendMsg(&pb.ListEndpointsReply{ClusterId: "a", FeatureLevel: 9})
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
