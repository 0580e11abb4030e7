// Loads of one tenant that take a node's memory with few bytes on the wire, or for a long time. All go to the first node.

package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/emptypb"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

const (
	slowClients = 20
	// A slow client sends this many bytes at once, and then 2 KiB a second.
	slowFirstBytes = 20_000
	slowPieceBytes = 512
	slowPause      = 250 * time.Millisecond
	// In base64, this is just below the limit of a message.
	longBytes = 1_400 << 10
)

var stepsOfNeighbours = []step{
	{"slow senders", false, []load{several(slowClients, slowWebSocket), several(slowClients, slowPut)}},
	{"too many items", false, []load{emptyItems}},
	{"idle streams", false, []load{several(70, idleWebSocket), watchesWithLongKeys}},
	{"stopped process", false, []load{stoppedProcess}},
}

func several(count int, one load) load {
	return func(ctx context.Context, nodes *cluster) {
		var all sync.WaitGroup
		for range count {
			all.Go(func() { one(ctx, nodes) })
		}
		all.Wait()
	}
}

// slowLink is a connection that soon sends only 2 KiB a second.
type slowLink struct {
	net.Conn
	sent int
}

func (l *slowLink) Write(all []byte) (written int, err error) {
	for written < len(all) && err == nil {
		if l.sent >= slowFirstBytes {
			time.Sleep(slowPause)
		}
		var count int
		count, err = l.Conn.Write(all[written:min(len(all), written+slowPieceBytes)])
		written += count
		l.sent += count
	}
	return written, err
}

// open returns a connection that ends with the context.
func open(ctx context.Context, address string) net.Conn {
	link := must(net.Dial("tcp", address))
	context.AfterFunc(ctx, func() { _ = link.Close() })
	return link
}

// watchOver opens a WebSocket, sends these messages, and keeps it open. The node may close it instead.
func watchOver(ctx context.Context, link net.Conn, nodes *cluster, messages int, message func(int) string) {
	defer func() { <-ctx.Done() }()
	_, _ = fmt.Fprintf(link, "GET /v3/watch HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"+
		"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nAuthorization: %s\r\n\r\n", nodes.noisy.Token)
	answer, err := http.ReadResponse(bufio.NewReader(link), nil)
	if err != nil {
		return
	}
	if answer.StatusCode != http.StatusSwitchingProtocols {
		panic(answer.Status)
	}

	for number := 0; number < messages && err == nil; number++ {
		// A text frame with a length of 64 bits. Its mask of zeros changes no byte.
		text := message(number)
		head := binary.BigEndian.AppendUint64([]byte{0x81, 0xff}, uint64(len(text)))
		_, err = link.Write(append(append(head, 0, 0, 0, 0), text...))
	}
}

var longText = sync.OnceValue(func() string { return base64.StdEncoding.EncodeToString(make([]byte, longBytes)) })

// paddedWatch is a tiny watch, because the node ignores its long field.
func paddedWatch(int) string { return `{"create_request":{"key":"YQ=="},"note":"` + longText() + `"}` }

func slowWebSocket(ctx context.Context, nodes *cluster) {
	watchOver(ctx, &slowLink{Conn: open(ctx, nodes.Nodes[0].Etcd)}, nodes, 1, paddedWatch)
}

func idleWebSocket(ctx context.Context, nodes *cluster) {
	watchOver(ctx, open(ctx, nodes.Nodes[0].Etcd), nodes, 1, paddedWatch)
}

func watchesWithLongKeys(ctx context.Context, nodes *cluster) {
	watchOver(ctx, open(ctx, nodes.Nodes[0].Etcd), nodes, 110, func(number int) string {
		return fmt.Sprintf(`{"create_request":{"key":"%04d%s"}}`, number, longText())
	})
}

func slowPut(ctx context.Context, nodes *cluster) {
	slowly := grpc.WithContextDialer(func(_ context.Context, address string) (net.Conn, error) {
		return &slowLink{Conn: open(ctx, address)}, nil
	})
	connection := must(grpc.NewClient(nodes.Nodes[0].Address, grpc.WithTransportCredentials(insecure.NewCredentials()), slowly))
	defer connection.Close()
	// It would take eight minutes.
	_, _ = pb.NewKvClient(connection).Put(ctx, &pb.PutRequest{Key: []byte("slow"), Value: make([]byte, largeBytes)})
}

// emptyItems sends a batch of 8 MiB, and a Txn that gzip packs into 1.6 kB. The node must refuse both.
func emptyItems(ctx context.Context, nodes *cluster) {
	own, ofEtcd := dial(nodes.Nodes[0].Address), dial(nodes.Nodes[0].Etcd)
	defer own.Close()
	defer ofEtcd.Close()
	asTenant := metadata.AppendToOutgoingContext(ctx, "token", nodes.noisy.Token)

	// The items of both are field 2.
	batch, txn := &emptypb.Empty{}, &emptypb.Empty{}
	batch.ProtoReflect().SetUnknown(bytes.Repeat([]byte{0x12, 0}, 4<<20))
	txn.ProtoReflect().SetUnknown(bytes.Repeat([]byte{0x12, 0}, 3<<18))
	for ; ctx.Err() == nil; time.Sleep(100 * time.Millisecond) {
		if own.Invoke(ctx, "/meridian.v1.Kv/Write", batch, &emptypb.Empty{}) == nil ||
			ofEtcd.Invoke(asTenant, "/etcdserverpb.KV/Txn", txn, &emptypb.Empty{}, grpc.UseCompressor(gzip.Name)) == nil {
			panic("a request with too many items was accepted")
		}
	}
}

// stoppedProcess freezes 30 clients in the middle of their scans. Nothing empties their sockets then.
func stoppedProcess(ctx context.Context, nodes *cluster) {
	scanner := exec.CommandContext(ctx, must(os.Executable()), "-scan", nodes.Nodes[0].Address)
	scanner.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(0, scanner.Start())
	time.Sleep(2 * time.Second)

	// Both fail if the load has ended.
	_ = scanner.Process.Signal(syscall.SIGSTOP)
	_ = scanner.Wait()
}

func scanUntilKilled(address string) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	several(30, func(ctx context.Context, _ *cluster) {
		for reader := connectLibrary([]string{address}); ctx.Err() == nil; {
			_ = reader.scan(ctx, 0)
		}
	})(ctx, nil)
	os.Exit(0)
}
