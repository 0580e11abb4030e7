package meridian

import (
	"bytes"
	"context"
	"slices"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// DeleteRange removes the rows of a range at one moment, and returns their number. The range can lie in up to 1,000
// partitions. Later reads in the sessions see it. Only [All] deletes all rows: an empty [Prefix] is an error.
func (k Keyspace) DeleteRange(ctx context.Context, keys Range, sessions ...*Session) (uint64, error) {
	c := k.begin(ctx, "deleteRange")
	deletion, err := k.deletion(keys)
	if err != nil {
		return 0, c.end(err.with(NotApplied))
	}

	deletion.Session = &pb.WriteSession{}
	request := &pb.Request{Op: &pb.Request_DeleteRange{DeleteRange: deletion}}
	reply := &pb.Reply{}
	err = c.write(&k.client.sessions, request, deletion.Session, firstRow{}, reply)
	for _, info := range reply.GetDeleteRange().GetInfos() {
		k.client.observe(nil, info.SessionToken)
		for _, session := range sessions {
			k.client.observe(session, info.SessionToken)
		}
	}
	return reply.GetDeleteRange().GetDeleted(), c.end(err)
}

func (k Keyspace) deletion(keys Range) (*pb.DeleteRangeRequest, *Error) {
	if err := keys.check(k.client, forDeletion); err != nil {
		return nil, err
	}
	isOpen := keys.prefix == "" && keys.bounds.Upper == nil && len(keys.bounds.Lower.GetKey()) == 0
	if keys.hasEmptyPrefix || isOpen && keys.hasEmptyBound {
		return nil, invalid("range", "the prefix or the bound is empty; to delete all rows, use All")
	}
	return &pb.DeleteRangeRequest{Keyspace: k.name, Range: keys.keyRange(), All: isOpen, EachPartition: keys.eachPartition}, nil
}

// DeleteRange removes all rows of a range when the transaction ends, however many they are, and drops its earlier writes
// to them. It reads nothing, so a row that another client adds meanwhile causes no conflict, and is deleted too.
func (t *Txn) DeleteRange(k Keyspace, keys Range) {
	t.mustRun("DeleteRange")
	t.checkOwner("keyspace", k.client)
	deletion, err := k.deletion(keys)
	if t.fail(err); err != nil {
		return
	}

	for _, at := range t.writtenIn(k, keys) {
		delete(t.writes, at)
	}
	t.places = slices.DeleteFunc(t.places, func(at place) bool {
		_, isWritten := t.writes[at]
		return !isWritten
	})
	t.sorted = len(t.places)

	t.deleted = append(t.deleted, deletion)
	t.shared.hasWritten = true
}

// deletedRanges are the ranges that a transaction deletes when it ends. Its own reads leave them out.
type deletedRanges []*pb.DeleteRangeRequest

func (all deletedRanges) has(at place) bool {
	key := []byte(at.key)
	return slices.ContainsFunc(all, func(deleted *pb.DeleteRangeRequest) bool {
		return deleted.Keyspace == at.keyspace && !isBefore(key, deleted.Range.Lower) && !isBeyond(key, deleted.Range.Upper)
	})
}

// restOf returns the pieces of a range that are not deleted, in the order of its scan.
func (all deletedRanges) restOf(keyspace string, keys Range) []Range {
	pieces := []Range{keys}
	for _, deleted := range all {
		if deleted.Keyspace != keyspace || isEmpty(deleted.Range) {
			continue
		}
		var rest []Range
		for _, piece := range pieces {
			rest = append(rest, piece.without(deleted.Range)...)
		}
		pieces = rest
	}

	if keys.isReverse {
		slices.Reverse(pieces)
	}
	return pieces
}

// without returns the keys below and above another range. An inverted range stays, so that the node refuses it.
func (r Range) without(other *pb.KeyRange) []Range {
	if isInverted(r.bounds) {
		return []Range{r}
	}

	var pieces []Range
	if other.Lower != nil {
		pieces = append(pieces, r.narrow(nil, &pb.Bound{Key: other.Lower.Key, Inclusive: !other.Lower.Inclusive}))
	}
	if other.Upper != nil {
		pieces = append(pieces, r.narrow(&pb.Bound{Key: other.Upper.Key, Inclusive: !other.Upper.Inclusive}, nil))
	}
	return slices.DeleteFunc(pieces, func(piece Range) bool { return isEmpty(piece.keyRange()) })
}

// isBefore reports whether a lower bound, which may be nil, excludes a key.
func isBefore(key []byte, lower *pb.Bound) bool {
	order := bytes.Compare(key, lower.GetKey())
	return lower != nil && (order < 0 || order == 0 && !lower.Inclusive)
}

// isEmpty reports whether the bounds of a range exclude each other.
func isEmpty(keys *pb.KeyRange) bool {
	return isBeyond(keys.Lower.GetKey(), keys.Upper) || keys.Upper != nil && isBefore(keys.Upper.Key, keys.Lower)
}

func (all deletedRanges) items() []*pb.KeyedItem {
	items := make([]*pb.KeyedItem, len(all))
	for index, deleted := range all {
		items[index] = &pb.KeyedItem{Keyspace: deleted.Keyspace, DeleteRange: deleted}
	}
	return items
}
