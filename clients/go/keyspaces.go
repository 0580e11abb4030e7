package meridian

import (
	"cmp"
	"context"
	"strings"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/grpc"
)

// Keyspace is a named collection of rows. Make it with [Client.Keyspace].
type Keyspace struct {
	client *Client
	name   string
}

// Keyspace returns the rows of a keyspace. It sends no request.
func (c *Client) Keyspace(name string) Keyspace {
	if name == "" {
		c.warnOnce("an empty name opens the keyspace default; if you mean that, name it")
	}
	return Keyspace{c, validText(cmp.Or(name, "default"))}
}

// validText makes a name valid UTF-8. A node refuses such a name like any wrong one. Other bytes would end the pipeline.
func validText(name string) string { return strings.ToValidUTF8(name, "\uFFFD") }

// Name returns the name of the keyspace.
func (k Keyspace) Name() string { return k.name }

// KeyspaceSettings describes a new keyspace. The zero value has one ordered partition for keys of any bytes.
type KeyspaceSettings struct {
	// Replicas is the number of replicas of each partition. 0: the default of the cluster.
	Replicas uint32
	// Hashed distributes the rows by a hash of their keys, and not by ranges.
	Hashed bool
	// IntegerKeys makes a keyspace for [IntKey]. Its keys are below IntegerLimit, unless that is 0.
	IntegerKeys  bool
	IntegerLimit uint64
	// Partitions is the number of partitions to begin with, in a hashed keyspace or one of integers.
	Partitions uint32
	// SplitAt has the keys at which partitions begin, in ascending order. It is for the other keyspaces.
	SplitAt []string
}

// CreateKeyspace creates a keyspace, and reports whether it did. One that exists with the same settings is no error.
func (c *Client) CreateKeyspace(ctx context.Context, name string, settings KeyspaceSettings) (created bool, err error) {
	request := &pb.CreateKeyspaceRequest{
		Name: validText(name), Max: settings.IntegerLimit, Replicas: settings.Replicas, Partitions: settings.Partitions,
	}
	if settings.Hashed {
		request.Layout = pb.Layout_LAYOUT_HASHED
	}
	if settings.IntegerKeys {
		request.Keys = pb.KeyKind_KEY_KIND_INTEGER
	}
	for _, key := range settings.SplitAt {
		request.SplitAt = append(request.SplitAt, []byte(key))
	}
	creation := c.begin(ctx, "createKeyspace", name)
	failure := creation.unary(func(ctx context.Context, conn *grpc.ClientConn) error {
		reply, err := pb.NewAdminClient(conn).CreateKeyspace(ctx, request)
		created = reply.GetCreated()
		return err
	})
	return created, creation.end(failure)
}

// Keyspaces returns the names of the keyspaces, in ascending order.
func (c *Client) Keyspaces(ctx context.Context) (names []string, err error) {
	listing := c.begin(ctx, "keyspaces", "")
	failure := listing.unary(func(ctx context.Context, conn *grpc.ClientConn) error {
		reply, err := pb.NewAdminClient(conn).ListKeyspaces(ctx, &pb.ListKeyspacesRequest{})
		for _, keyspace := range reply.GetKeyspaces() {
			names = append(names, keyspace.Name)
		}
		return err
	})
	return names, listing.end(failure)
}

// Snapshot returns a version at which all rows of these keyspaces can be read with [At], for five minutes. It has
// every write that was acknowledged before.
func (c *Client) Snapshot(ctx context.Context, keyspaces ...Keyspace) (version uint64, err error) {
	call := c.begin(ctx, "snapshot", "")
	var names []string
	for _, keyspace := range keyspaces {
		if failure := c.checkOwner("keyspace", keyspace.client); failure != nil {
			return 0, call.end(failure)
		}
		names = append(names, keyspace.name)
	}
	version, failure := call.snapshot(names)
	return version, call.end(failure)
}

func (c call) snapshot(keyspaces []string) (version uint64, err *Error) {
	err = c.unary(func(ctx context.Context, conn *grpc.ClientConn) error {
		reply, err := pb.NewKvClient(conn).Snapshot(ctx, &pb.SnapshotRequest{Keyspaces: keyspaces})
		version = reply.GetAt()
		return err
	})
	return version, err
}
