// Compares RangeStream with Range at each node, with and without gzip.

package main

import (
	"fmt"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcd "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/protobuf/proto"
)

// All keys together have 12 MB, which is more than one message between nodes holds.
const keys, valueBytes = 3000, 4000

func streams(urls []string) {
	writer := connect("go", urls)
	var revisions []int64
	for first := 0; first < keys; first += 100 {
		var puts []etcd.Op
		for number := first; number < first+100; number++ {
			puts = append(puts, etcd.OpPut(fmt.Sprintf("key%04d", number), fmt.Sprintf("%0*d", valueBytes, number)))
		}
		revisions = append(revisions, must(writer.Txn(ctx).Then(puts...).Commit()).Header.Revision)
	}
	must(writer.Compact(ctx, revisions[1]))
	for _, url := range urls {
		for _, options := range [][]grpc.CallOption{nil, {grpc.UseCompressor(gzip.Name)}} {
			client := connect("go", []string{url}, grpc.WithDefaultCallOptions(options...))
			compareRanges(client, revisions[5])
			expect(failure(streamed(client, etcd.WithRev(revisions[0]))), rpctypes.ErrCompacted)
			expect(failure(streamed(client, etcd.WithRev(1<<60))), rpctypes.ErrFutureRev)
			writeDuringStream(client)
			watchAndRenew(client)
			must(0, client.Close())
		}
	}
}

func streamed(client *etcd.Client, options ...etcd.OpOption) (*etcd.GetResponse, error) {
	return etcd.GetStreamToGetResponse(must(client.GetStream(ctx, "key", options...)))
}

func compareRanges(client *etcd.Client, old int64) {
	for name, options := range map[string][]etcd.OpOption{
		"a missing key":       nil,
		"all keys":            {etcd.WithPrefix()},
		"a limit":             {etcd.WithPrefix(), etcd.WithLimit(777)},
		"a limit of all keys": {etcd.WithPrefix(), etcd.WithLimit(keys), etcd.WithKeysOnly()},
		"a count":             {etcd.WithPrefix(), etcd.WithCountOnly()},
		"an old revision":     {etcd.WithPrefix(), etcd.WithRev(old)},
	} {
		whole, merged := must(client.Get(ctx, "key", options...)), must(streamed(client, options...))
		require(whole.Header.Revision == merged.Header.Revision, "both calls have the same revision for "+name)
		whole.Header, merged.Header = nil, nil
		require(proto.Equal((*pb.RangeResponse)(whole), (*pb.RangeResponse)(merged)), "both calls have the same reply for "+name)
	}
}

func writeDuringStream(client *etcd.Client) {
	parts := must(client.GetStream(ctx, "key", etcd.WithPrefix()))
	first := <-parts
	must(0, first.Err())
	require(len(first.Kvs) < keys, "a long reply has several parts")
	must(client.Put(ctx, "key9999", ""))
	require(len(first.Kvs)+len(must(etcd.GetStreamToGetResponse(parts)).Kvs) == keys, "all parts have the revision of the first")
	must(client.Delete(ctx, "key9999"))
}

// watchAndRenew uses the calls whose requests are streams.
func watchAndRenew(client *etcd.Client) {
	value, lease := strings.Repeat("v", 1<<20), must(client.Grant(ctx, 600)).ID
	must(client.KeepAliveOnce(ctx, lease))
	revision := must(client.Put(ctx, "large", value, etcd.WithLease(lease))).Header.Revision
	reply := <-client.Watch(ctx, "large", etcd.WithRev(revision))
	require(len(reply.Events) == 1 && string(reply.Events[0].Kv.Value) == value, "the event has the value")
	expect(failure(client.Put(ctx, "large", strings.Repeat("v", 1_700_000))), rpctypes.ErrRequestTooLarge)
}
