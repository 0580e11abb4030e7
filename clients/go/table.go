package meridian

import (
	"bytes"
	"crypto/sha256"
	"sort"
	"sync/atomic"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// table says where the rows of one keyspace are. A fetch replaces it as a whole.
type table struct {
	list                      *leaderList
	isHashed, hasOrderedBytes bool
	mapVersion                uint64
	// In ascending order. Empty if the node could not list them.
	parts []*part
}

// part is a partition with the addresses of its replicas.
type part struct {
	*pb.Partition
	table *table
	// Neighbours with the same leader share it.
	led *pb.LeaderRange
	// Empty if no leader is known.
	leader string
	// Some are missing if a replica has moved between the two requests of the fetch.
	members []string
	ranking atomic.Pointer[ranking]
}

func newTable(list *leaderList, leaders *pb.ListLeadersReply, partitions *pb.ListPartitionsReply) *table {
	t := &table{list: list, isHashed: leaders.Hashed, mapVersion: partitions.MapVersion}
	for _, keyspace := range partitions.Keyspaces {
		t.hasOrderedBytes = !t.isHashed && keyspace.Keys == pb.KeyKind_KEY_KIND_BYTES
	}
	for _, partition := range partitions.Partitions {
		led := containing(leaders.Ranges, partition.Start)
		p := &part{Partition: partition, table: t, led: led, leader: leaders.Addresses[led.GetNode()]}
		for _, replica := range partition.Replicas {
			if address := leaders.Addresses[replica.Node]; address != "" {
				p.members = append(p.members, address)
			}
		}
		t.parts = append(t.parts, p)
	}
	return t
}

// partOf returns the partition of a key, or nil. The table may be nil.
func (t *table) partOf(key []byte) *part {
	if t == nil {
		return nil
	} else if t.isHashed {
		hash := sha256.Sum256(key)
		key = hash[:8]
	}
	return containing(t.parts, key)
}

// edge says where the read of a range begins.
type edge int

const (
	lowerEdge edge = iota
	upperEdge
	// Only nodes read page tokens.
	unknownEdge
)

// firstPartOf returns the partition with the first rows of a read, or nil if they may have several leaders. The table may
// be nil.
func (t *table) firstPartOf(keys *pb.KeyRange, begin edge) *part {
	if t == nil || len(t.parts) == 0 {
		return nil
	} else if t.isHashed {
		// Each partition has rows of each range.
		keys = nil
		begin = unknownEdge
	}
	first := atEdge(t.parts, keys, begin)
	if begin == unknownEdge && first.led != atEdge(t.parts, keys, upperEdge).led {
		return nil
	}
	return first
}

// atEdge returns the range with the highest of some keys for upperEdge, and otherwise that with the lowest.
func atEdge[R interface{ GetStart() []byte }](ranges []R, keys *pb.KeyRange, which edge) R {
	if which != upperEdge || len(ranges) == 0 {
		return containing(ranges, keys.GetLower().GetKey())
	}
	return ranges[sort.Search(len(ranges)-1, func(at int) bool { return isBeyond(ranges[at+1].GetStart(), keys.GetUpper()) })]
}

// containing returns the range with this position, or nil if there are none. The first begins with the lowest position.
func containing[R interface{ GetStart() []byte }](ranges []R, position []byte) (found R) {
	if len(ranges) == 0 {
		return found
	}
	return ranges[sort.Search(len(ranges)-1, func(at int) bool { return bytes.Compare(position, ranges[at+1].GetStart()) < 0 })]
}
