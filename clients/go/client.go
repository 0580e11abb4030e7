// Package meridian is the client of Meridian, a strongly consistent, distributed, in-memory key-value store.
//
//	client, err := meridian.Connect(ctx, []string{"n1:7170", "n2:7170"})
//	if err != nil {
//		return err
//	}
//	defer client.Close()
//	rows := client.Keyspace("default")
//	_, err = rows.Put(ctx, "hello", []byte("world"))
//
// Keys are strings of any bytes. In a keyspace of integers, [IntKey] makes them.
//
// A client sends writes straight to the leaders of their rows, and reads to the leader or to the nearest replicas. All other
// requests, and all retries, go to its home node, which finds their partitions. It leaves a node that is dead, frozen or
// disconnected, and retries each call until its deadline. A retried write is applied once. So an [Error] is final.
// Concurrent calls have no order.
package meridian

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// Client is a connection to a cluster. All goroutines of a program can share one.
type Client struct {
	settings settings
	nodes    *nodes
	leaders  *leaders
	nearest  *nearest
	// See sessionsFor.
	sessions, previousSessions writeSessions
	// The size of the calls that have not ended.
	pendingBytes atomic.Int64
	// The messages of warnOnce.
	warned   sync.Map
	cleanUps cleanUps
	// Ends with Close.
	ctx    context.Context
	cancel context.CancelFunc
}

// Connect returns a client as soon as one of these nodes has answered. Addresses have the form host:port. The client
// learns other nodes by itself. The context limits only this call.
func Connect(ctx context.Context, addresses []string, options ...Option) (*Client, error) {
	c := &Client{settings: settings{timeout: 10 * time.Second, pendingBytesMax: 256 << 20, tlsName: "node.meridian"}}
	for _, option := range options {
		option(&c.settings)
	}
	if len(addresses) == 0 {
		return nil, invalid("addresses", "name at least one node")
	}
	for _, address := range addresses {
		if _, _, err := net.SplitHostPort(address); err != nil {
			return nil, invalid("addresses", "an address must have the form host:port: "+err.Error())
		}
	}
	if id := c.settings.cluster.id.Load(); id != nil && !clusterIDForm.MatchString(*id) {
		return nil, invalid("cluster_id", "this is no id of a cluster: `meridian cluster status` shows it")
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.nodes = newNodes(c, addresses)
	c.leaders = newLeaders(c)
	c.nearest = newNearest(c)
	first := c.newCall(ctx)
	if err := first.retry(func(*link) *Error { return nil }); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// ClusterID returns the id of the client's cluster. It never changes.
func (c *Client) ClusterID() string { return *c.settings.cluster.id.Load() }

// Address returns the address of the home node. It changes when the client leaves that node.
func (c *Client) Address() string { return c.nodes.current.Load().address }

// Close fails all calls, and ends all watches, mirrors and connections. Leases are not renewed any more.
//
// First it finishes the releases that have begun, and lets the cluster forget the answers to the latest writes. It waits for
// half a second at most.
func (c *Client) Close() {
	c.acknowledge()
	c.cleanUps.await()
	c.cancel()
}
