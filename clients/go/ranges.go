package meridian

import (
	"bytes"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// Range is a range of keys. Make it with [All], [Prefix], [Between] or [From], and narrow it with [Range.From],
// [Range.After], [Range.To] and [Range.Through]. The zero value is refused.
type Range struct {
	// The range has the keys between the bounds that begin with the prefix. Copies share the bounds, which never change.
	bounds              *pb.KeyRange
	prefix, delimiter   string
	isReverse, keysOnly bool
	eachPartition       bool
	limit               *uint64
	offset              int
	// These often come from a variable that is not set.
	hasEmptyPrefix, hasEmptyBound bool
}

var noBounds = &pb.KeyRange{}

// All has all keys.
func All() Range { return Range{bounds: noBounds} }

// From has this key and all higher ones.
func From(start string) Range { return All().From(start) }

// Between has the keys from start on that are lower than end.
func Between(start, end string) Range { return From(start).To(end) }

// Only has one key.
func Only(key string) Range {
	keys := From(key).Through(key)
	keys.hasEmptyBound = false
	return keys
}

// Prefix has the keys that begin with these bytes. An empty prefix has all keys, and logs a warning: use [All].
func Prefix(prefix string) Range {
	return Range{bounds: noBounds, prefix: prefix, hasEmptyPrefix: prefix == ""}
}

// From keeps this key and the higher ones. No bound changes its meaning with [Range.Reverse].
func (r Range) From(key string) Range {
	if key == "" {
		r.hasEmptyBound = true
		return r
	}
	return r.narrow(&pb.Bound{Key: []byte(key), Inclusive: true}, nil)
}

// After keeps the keys that are higher than this one.
func (r Range) After(key string) Range {
	r.hasEmptyBound = r.hasEmptyBound || key == ""
	return r.narrow(&pb.Bound{Key: []byte(key)}, nil)
}

// To keeps the keys that are lower than this one.
func (r Range) To(key string) Range { return r.narrow(nil, &pb.Bound{Key: []byte(key)}) }

// Through keeps this key and the lower ones.
func (r Range) Through(key string) Range {
	return r.narrow(nil, &pb.Bound{Key: []byte(key), Inclusive: true})
}

func (r Range) narrow(lower, upper *pb.Bound) Range {
	if r.bounds != nil {
		r.bounds = &pb.KeyRange{Lower: tighter(r.bounds.Lower, lower, 1), Upper: tighter(r.bounds.Upper, upper, -1)}
	}
	return r
}

// tighter returns the bound that leaves fewer keys. `inward` is 1 for lower bounds, and -1 for upper ones.
func tighter(a, b *pb.Bound, inward int) *pb.Bound {
	if a == nil {
		return b
	} else if b == nil {
		return a
	}
	if order := bytes.Compare(a.Key, b.Key); order == inward || order == 0 && !a.Inclusive {
		return a
	}
	return b
}

// Reverse makes scans and pages begin with the highest key.
func (r Range) Reverse() Range { r.isReverse = true; return r }

// KeysOnly makes scans, pages, watches and mirrors leave out the values.
func (r Range) KeysOnly() Range { r.keysOnly = true; return r }

// Limit makes scans, and all pages together, end after this number of rows. It must be positive.
func (r Range) Limit(rows int) Range {
	limit := uint64(max(rows, 0))
	r.limit = &limit
	return r
}

// Offset makes a scan, or the first page, skip this number of rows in its order. The nodes do not read them, except in a
// hashed keyspace, where the most is 10,000. It excludes [Range.Delimiter].
func (r Range) Offset(rows int) Range { r.offset = rows; return r }

// Delimiter makes scans and pages return only the first row of each group, in their order. Keys that agree up to the first
// delimiter after the [Prefix] are a group. With [Range.KeysOnly], a key ends after that delimiter, as the name of a folder.
// An empty delimiter makes no groups.
func (r Range) Delimiter(delimiter string) Range { r.delimiter = delimiter; return r }

// EachPartition makes [Keyspace.DeleteRange] delete in each partition by itself, and so in any number of them. Readers can
// see a part of the range, and an error can leave a part.
func (r Range) EachPartition() Range { r.eachPartition = true; return r }

// keyRange intersects the prefix with the bounds, because routing and transactions compare keys with bounds. Inverted bounds
// stay, so that the node refuses them.
func (r Range) keyRange() *pb.KeyRange {
	if r.prefix == "" || isInverted(r.bounds) {
		return r.bounds
	}
	keys := r.narrow(&pb.Bound{Key: []byte(r.prefix), Inclusive: true}, endOfPrefix(r.prefix)).bounds
	if isInverted(keys) {
		return Between(r.prefix, r.prefix).bounds
	}
	return keys
}

// endOfPrefix returns nil if all higher keys have the prefix.
func endOfPrefix(prefix string) *pb.Bound {
	for end := []byte(prefix); len(end) > 0; end = end[:len(end)-1] {
		if end[len(end)-1]++; end[len(end)-1] != 0 {
			return &pb.Bound{Key: end}
		}
	}
	return nil
}

func isInverted(keys *pb.KeyRange) bool {
	return keys.Upper != nil && bytes.Compare(keys.Lower.GetKey(), keys.Upper.Key) > 0
}

// isBeyond reports whether an upper bound, which may be nil, excludes a key.
func isBeyond(key []byte, upper *pb.Bound) bool {
	order := bytes.Compare(key, upper.GetKey())
	return upper != nil && (order > 0 || order == 0 && !upper.Inclusive)
}

// rangeUse says which options of a range a call obeys.
type rangeUse int

const (
	forKeys rangeUse = iota
	forDeletion
	forTransaction
	forScan
)

// check refuses the zero value, and options that the call would ignore.
func (r Range) check(c *Client, use rangeUse) *Error {
	if r.hasEmptyPrefix {
		c.warnOnce("an empty prefix matches all keys; if you mean that, use All")
	}
	if r.hasEmptyBound {
		c.warnOnce("an empty lower bound leaves the range open; if you mean that, leave it out")
	}

	switch {
	case r.bounds == nil:
		return invalid("range", "make the range with All, Prefix, Between or From")
	case r.limit != nil && (use == forKeys || use == forDeletion || *r.limit == 0):
		return invalid("limit", "a limit must be positive, and only scans and pages can have one")
	case r.offset < 0:
		return invalid("offset", "an offset must not be negative")
	case r.offset > 0 && use != forScan:
		return invalid("offset", "only scans and pages outside transactions can have an offset")
	case r.delimiter != "" && use != forScan:
		return invalid("delimiter", "only scans and pages outside transactions can have a delimiter")
	case r.eachPartition && use != forDeletion:
		return invalid("each_partition", "only a deletion can have EachPartition")
	}
	return nil
}
