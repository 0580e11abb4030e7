// The same calls in the Go libraries of both stores.

package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"meridian/benches/loopback"
)

type client interface {
	put(ctx context.Context, value []byte, keys ...string) error
	get(ctx context.Context, key string) error
	// scan reads all rows, and pauses after each.
	scan(ctx context.Context, pause time.Duration) error
	// askWithoutReading sends gets over plain gRPC, and returns when its context ends.
	askWithoutReading(ctx context.Context, key string, times int) error
	// hold takes a lock. The result says whether it is still held.
	hold(ctx context.Context) (isHeld func() bool)
	close()
}

func (c *cluster) connect() client {
	if *isEtcd {
		return c.connectAs(c.noisy)
	}
	return connectLibrary(c.Addresses()[:follower])
}

func (c *cluster) connectAs(tenant loopback.Tenant) etcdClient {
	return etcdClient{tenant.Connect(c.EtcdAddresses()[:follower]...)}
}

func connectLibrary(staying []string) (connected client) {
	insist(func(ctx context.Context) error {
		library, err := meridian.Connect(ctx, staying)
		connected = meridianClient{library, staying[0]}
		return err
	})
	return connected
}

// dial gives each stream a fixed window, so that unread answers stay at the node.
func dial(address string) *grpc.ClientConn {
	return must(grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStaticStreamWindowSize(1<<16)))
}

type meridianClient struct {
	*meridian.Client
	first string
}

func (c meridianClient) close() { c.Close() }

func (c meridianClient) hold(ctx context.Context) func() bool {
	return must(c.Keyspace("default").Lock(ctx, fmt.Sprint("lock/", rand.Uint64()), lockTTL)).Held
}

func (c meridianClient) put(ctx context.Context, value []byte, keys ...string) (err error) {
	if len(keys) == 1 {
		_, err = c.Keyspace("default").Put(ctx, keys[0], value)
		return err
	}

	var puts []meridian.Write
	for _, key := range keys {
		puts = append(puts, meridian.Put(key, value))
	}
	_, err = c.Keyspace("default").Batch(ctx, puts...)
	return err
}

func (c meridianClient) get(ctx context.Context, key string) error {
	_, _, err := c.Keyspace("default").Get(ctx, key)
	return err
}

func (c meridianClient) scan(ctx context.Context, pause time.Duration) error {
	for _, err := range c.Keyspace("default").Scan(ctx, meridian.Prefix("row")) {
		if err != nil || ctx.Err() != nil {
			return err
		}
		time.Sleep(pause)
	}
	return nil
}

func (c meridianClient) askWithoutReading(ctx context.Context, key string, times int) error {
	connection := dial(c.first)
	defer connection.Close()

	var gets pb.PipelineRequest
	for id := range uint64(times) {
		gets.Requests = append(gets.Requests, &pb.Request{Id: id, Op: &pb.Request_Get{Get: &pb.GetRequest{Key: []byte(key)}}})
	}
	pipeline, err := pb.NewKvClient(connection).Pipeline(ctx)
	if err != nil {
		return err
	}
	if err := pipeline.Send(&gets); err != nil {
		return err
	}

	<-ctx.Done()
	return nil
}

type etcdClient struct{ *etcd.Client }

func (c etcdClient) close() { _ = c.Close() }

func (c etcdClient) hold(ctx context.Context) func() bool {
	session := must(concurrency.NewSession(c.Client, concurrency.WithTTL(int(lockTTL.Seconds()))))
	must(0, concurrency.NewMutex(session, fmt.Sprint("lock/", rand.Uint64())).Lock(ctx))
	return func() bool { return session.Ctx().Err() == nil }
}

func (c etcdClient) put(ctx context.Context, value []byte, keys ...string) error {
	var puts []etcd.Op
	for _, key := range keys {
		puts = append(puts, etcd.OpPut(key, string(value)))
	}
	_, err := c.Txn(ctx).Then(puts...).Commit()
	return err
}

func (c etcdClient) get(ctx context.Context, key string) error {
	_, err := c.Get(ctx, key)
	return err
}

// scan asks for pages of the size that Meridian sends.
func (c etcdClient) scan(ctx context.Context, pause time.Duration) error {
	for from := "row"; ; {
		page, err := c.Get(ctx, from, etcd.WithRange(etcd.GetPrefixRangeEnd("row")), etcd.WithLimit((1<<20)/rowBytes))
		if err != nil || !page.More {
			return err
		}
		time.Sleep(time.Duration(len(page.Kvs)) * pause)
		from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
}

// askWithoutReading needs a call for each get, because etcd has no pipelines.
func (c etcdClient) askWithoutReading(ctx context.Context, key string, times int) error {
	connection := dial(c.Endpoints()[0])
	defer connection.Close()

	for range times {
		call, err := connection.NewStream(ctx, &grpc.StreamDesc{}, "/etcdserverpb.KV/Range")
		if err != nil {
			return err
		}
		if err := call.SendMsg(&etcdserverpb.RangeRequest{Key: []byte(key)}); err != nil {
			return err
		}
	}

	<-ctx.Done()
	return nil
}
