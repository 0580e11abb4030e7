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
// A client sends all requests to one node, which finds their partitions. It leaves a node that is dead, frozen or
// disconnected, and retries each call until its deadline. A retried write is applied once. So an [Error] is final.
package meridian

import (
	"context"
	"net"
	"sync/atomic"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// Client is a connection to a cluster. All goroutines of a program can share one.
type Client struct {
	settings settings
	nodes    *nodes
	sessions writeSessions
	// The size of the calls that have not ended.
	pendingBytes atomic.Int64
	// Ends with Close.
	ctx    context.Context
	cancel context.CancelFunc
}

type settings struct {
	timeout                           time.Duration
	pendingBytesMax                   int64
	token, tokenFile, caFile, tlsName string
	cluster                           identity
}

// Option is a setting of [Connect].
type Option func(*settings)

// Timeout limits calls whose context has no deadline, with all their retries. The default is 10 seconds.
func Timeout(timeout time.Duration) Option { return func(s *settings) { s.timeout = timeout } }

// PendingBytesMax limits the size of all calls that wait for their answers. Each counts at least 1 KiB. Further calls
// fail with [ErrOverloaded]. The default is 256 MiB.
func PendingBytesMax(bytes int64) Option { return func(s *settings) { s.pendingBytesMax = bytes } }

// Token is the token of a user. If it names the CA of the nodes, connections are encrypted.
func Token(token string) Option { return func(s *settings) { s.token, s.tokenFile = token, "" } }

// TokenFile is a file with a [Token]. It is read for each new connection, so the token can be replaced.
func TokenFile(path string) Option { return func(s *settings) { s.token, s.tokenFile = "", path } }

// CAFile encrypts connections, and trusts the CA certificates in this PEM file instead of the CA that the token names.
func CAFile(path string) Option { return func(s *settings) { s.caFile = path } }

// TLSName is the name that the certificates of nodes must have. The default is "node.meridian".
func TLSName(name string) Option { return func(s *settings) { s.tlsName = name } }

// ClusterID is the id of the cluster to use, as `meridian cluster status` shows it. By default, it is that of the first
// node that answers. Nodes of other clusters get no request; if only they answer, calls fail with [ErrClusterMismatch].
func ClusterID(id string) Option { return func(s *settings) { s.cluster.id.Store(&id) } }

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
	c.nodes = newNodes(c.ctx, addresses, &c.settings)
	if err := c.retry(ctx, c.plan(ctx), func(*link, time.Duration) *Error { return nil }); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// ClusterID returns the id of the client's cluster. It never changes.
func (c *Client) ClusterID() string { return *c.settings.cluster.id.Load() }

// Close fails all calls, and ends all watches, mirrors and connections. Leases are not renewed any more.
func (c *Client) Close() { c.cancel() }

// Keyspace returns the rows of a keyspace. It sends no request.
func (c *Client) Keyspace(name string) Keyspace {
	if name == "" {
		name = "default"
	}
	return Keyspace{c, name}
}

// Snapshot returns a version at which all rows of these keyspaces can be read with [At], for five minutes. It has
// every write that was acknowledged before.
func (c *Client) Snapshot(ctx context.Context, keyspaces ...Keyspace) (version uint64, err error) {
	request := &pb.SnapshotRequest{}
	for _, keyspace := range keyspaces {
		request.Keyspaces = append(request.Keyspaces, keyspace.name)
	}
	err = c.unary(ctx, c.plan(ctx), func(ctx context.Context, kv pb.KvClient) error {
		reply, err := kv.Snapshot(ctx, request)
		version = reply.GetAt()
		return err
	})
	return version, err
}
