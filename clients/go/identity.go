package meridian

import (
	"context"
	"fmt"
	"regexp"
	"sync/atomic"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

var clusterIDForm = regexp.MustCompile(`^[[:graph:]]{1,128}$`)

// identity is the cluster that a client belongs to. As gRPC credentials, it names the cluster in each call.
type identity struct {
	// Nil until the first node has answered, unless the user has set it. It never changes afterwards.
	id atomic.Pointer[string]
}

func (i *identity) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	if id := i.id.Load(); id != nil {
		return map[string]string{"meridian-cluster": *id}, nil
	}
	return nil, nil
}

func (i *identity) RequireTransportSecurity() bool { return false }

// check fails unless the node of a new link belongs to the cluster.
func (i *identity) check(l *link, patience time.Duration) *Error {
	theirs, err := clusterOf(l, patience)
	if err != nil {
		return errorOfStatus(l.address, err)
	}
	i.id.CompareAndSwap(nil, &theirs)
	if ours := *i.id.Load(); ours != theirs {
		message := fmt.Sprintf("%s belongs to cluster %s, not to %s", l.address, theirs, ours)
		return &Error{Kind: ErrClusterMismatch, Message: message}
	}
	return nil
}

// checkOwner fails if a keyspace, a lease or a lock comes from a client of another cluster. A cluster whose nodes have
// named no id counts as the same.
func (c *Client) checkOwner(what string, owner *Client) *Error {
	if owner == nil || owner == c {
		return nil
	}
	ours, theirs := c.ClusterID(), owner.ClusterID()
	if ours == theirs || ours == "" || theirs == "" {
		return nil
	}
	return &Error{Kind: ErrClusterMismatch, Message: fmt.Sprintf("the %s belongs to cluster %s, not to %s", what, theirs, ours)}
}

func clusterOf(l *link, patience time.Duration) (string, error) {
	if id := l.greeting.ClusterId; id != "" {
		return id, nil
	}
	// A node of release 0.4 names its cluster only in the map.
	ctx, cancel := context.WithTimeout(l.ctx, patience)
	defer cancel()
	updates, err := pb.NewTopologyClient(l.conn).Watch(ctx, &pb.WatchRequest{Parts: true})
	if err != nil {
		return "", err
	}
	first, err := updates.Recv()
	return first.GetClusterId(), err
}
