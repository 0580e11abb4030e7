package meridian

import (
	"context"
	"fmt"
	"regexp"
	"sync/atomic"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// The lowest feature level of a cluster that this library can use. Below it, nodes would ignore parts of requests.
const levelMin = 9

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

// check fails unless a greeting names the cluster, and a feature level that this library can use.
func (i *identity) check(address string, greeting *pb.ListEndpointsReply) *Error {
	if level := greeting.FeatureLevel; level < levelMin {
		const advice = "upgrade all nodes, then run `meridian cluster upgrade`"
		message := fmt.Sprintf("%s has feature level %d, and this library needs %d: %s", address, level, levelMin, advice)
		return &Error{Kind: ErrVersionMismatch, Message: message, RetryAfter: pauseMax}
	}

	theirs := greeting.ClusterId
	i.id.CompareAndSwap(nil, &theirs)
	if ours := *i.id.Load(); ours != theirs {
		message := fmt.Sprintf("%s belongs to cluster %s, not to %s", address, theirs, ours)
		return &Error{Kind: ErrClusterMismatch, Message: message}
	}
	return nil
}

// checkOwner fails if a keyspace, a lease or a lock comes from a client of another cluster.
func (c *Client) checkOwner(what string, owner *Client) *Error {
	if owner == nil || owner == c {
		return nil
	}
	ours, theirs := c.ClusterID(), owner.ClusterID()
	if ours == theirs {
		return nil
	}
	return &Error{Kind: ErrClusterMismatch, Message: fmt.Sprintf("the %s belongs to cluster %s, not to %s", what, theirs, ours)}
}
