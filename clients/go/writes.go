package meridian

import (
	"context"
	"sync"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// Write is a change of one row, for [Keyspace.Batch]. Make it with [Put], [Delete] or [Increment].
type Write struct {
	key, value        []byte
	isPut, isDelete   bool
	isTouch, previous bool
	delta             int64
	condition         *pb.Condition
	ttlMs, lease      uint64
	session           *Session
	err               *Error
}

// Written says what became of a write.
type Written struct {
	// Applied is false if a condition did not hold. That is no error.
	Applied bool
	// Version is the new version of the row. If the write was not applied, it is that of the existing row, or 0.
	Version uint64
	// Existed says whether there was a row before.
	Existed bool
	// Previous is that row, with [ReturnPrevious].
	Previous *Row
	// Number is the result of an increment.
	Number int64
}

// WriteOption is a condition or another option of a write. A [*Session] is one, too.
type WriteOption interface{ applyToWrite(*Write) }

type writeOption func(*Write)

func (o writeOption) applyToWrite(w *Write) { o(w) }

func when(condition *pb.Condition) WriteOption {
	return writeOption(func(w *Write) {
		if w.condition != nil {
			w.err = invalid("condition", "a write can have only one condition")
		}
		w.condition = condition
	})
}

func isAbsent() *pb.Condition { return &pb.Condition{Must: &pb.Condition_Absent{Absent: true}} }

func hasVersion(version uint64) *pb.Condition {
	return &pb.Condition{Must: &pb.Condition_Version{Version: version}}
}

// IfAbsent writes only if there is no row with the key.
func IfAbsent() WriteOption { return when(isAbsent()) }

// IfPresent writes only if there is a row with the key.
func IfPresent() WriteOption { return when(&pb.Condition{Must: &pb.Condition_Present{Present: true}}) }

// IfVersion writes only if the row has this version.
func IfVersion(version uint64) WriteOption { return when(hasVersion(version)) }

// IfValue writes only if the row has this value: compare-and-set.
func IfValue(value []byte) WriteOption {
	return when(&pb.Condition{Must: &pb.Condition_Value{Value: value}})
}

// ReturnPrevious asks for [Written.Previous].
func ReturnPrevious() WriteOption { return writeOption(func(w *Write) { w.previous = true }) }

// TTL makes the row expire after this time, unless it is written again.
func TTL(ttl time.Duration) WriteOption {
	return writeOption(func(w *Write) {
		if w.ttlMs = millis(ttl); w.ttlMs == 0 {
			w.err = invalid("ttl_ms", "a TTL must be positive")
		}
	})
}

// WithLease makes the row expire with the lease.
func WithLease(lease *Lease) WriteOption { return writeOption(func(w *Write) { w.lease = lease.id }) }

func (w Write) with(options []WriteOption) Write {
	for _, option := range options {
		option.applyToWrite(&w)
	}
	if !w.isPut && (w.ttlMs != 0 || w.lease != 0) {
		w.err = invalid("ttl_ms", "only a put can have a TTL or a lease")
	} else if !w.isPut && !w.isDelete && w.condition != nil {
		w.err = invalid("condition", "an increment can have no condition")
	}
	return w
}

// Put sets the value of a row.
func Put(key string, value []byte, options ...WriteOption) Write {
	return Write{key: []byte(key), value: value, isPut: true}.with(options)
}

// Delete removes a row, if there is one.
func Delete(key string, options ...WriteOption) Write {
	return Write{key: []byte(key), isDelete: true}.with(options)
}

// Increment adds to a number that is stored as decimal text. An absent row counts as 0.
func Increment(key string, delta int64, options ...WriteOption) Write {
	return Write{key: []byte(key), delta: delta}.with(options)
}

func (w *Write) item(keyspace string) *pb.BatchItem {
	switch {
	case w.isPut:
		return &pb.BatchItem{Op: &pb.BatchItem_Put{Put: &pb.PutRequest{
			Keyspace: keyspace, Key: w.key, Value: w.value, Condition: w.condition, ReturnPrevious: w.previous,
			TtlMs: w.ttlMs, Lease: w.lease, Touch: w.isTouch,
		}}}
	case w.isDelete:
		return &pb.BatchItem{Op: &pb.BatchItem_Delete{Delete: &pb.DeleteRequest{
			Keyspace: keyspace, Key: w.key, Condition: w.condition, ReturnPrevious: w.previous,
		}}}
	}
	return &pb.BatchItem{Op: &pb.BatchItem_Increment{Increment: &pb.IncrementRequest{
		Keyspace: keyspace, Key: w.key, Delta: w.delta, ReturnPrevious: w.previous,
	}}}
}

func (k Keyspace) written(w *Write, reply *pb.WriteReply) Written {
	k.client.observe(w.session, reply.GetInfo().GetSessionToken())
	return Written{
		Applied: reply.GetApplied(), Version: reply.GetVersion(), Existed: reply.GetExisted(),
		Previous: optionalRow(reply.GetPrevious()), Number: reply.GetNumber(),
	}
}

func (k Keyspace) write(ctx context.Context, w Write) (Written, error) {
	if w.err != nil {
		return Written{}, w.err.with(NotApplied)
	}
	var request pb.Request
	var session **pb.WriteSession
	switch op := w.item(k.name).Op.(type) {
	case *pb.BatchItem_Put:
		request.Op, session = &pb.Request_Put{Put: op.Put}, &op.Put.Session
	case *pb.BatchItem_Delete:
		request.Op, session = &pb.Request_Delete{Delete: op.Delete}, &op.Delete.Session
	case *pb.BatchItem_Increment:
		request.Op, session = &pb.Request_Increment{Increment: op.Increment}, &op.Increment.Session
	}
	reply, err := k.client.write(ctx, k.client.plan(ctx), &request, session)
	if err != nil {
		return Written{}, err
	}
	return k.written(&w, reply.GetWrite()), nil
}

// Put sets the value of a row.
func (k Keyspace) Put(ctx context.Context, key string, value []byte, options ...WriteOption) (Written, error) {
	return k.write(ctx, Put(key, value, options...))
}

// Delete removes a row, if there is one.
func (k Keyspace) Delete(ctx context.Context, key string, options ...WriteOption) (Written, error) {
	return k.write(ctx, Delete(key, options...))
}

// Increment adds to a number that is stored as decimal text. An absent row counts as 0.
func (k Keyspace) Increment(ctx context.Context, key string, delta int64, options ...WriteOption) (Written, error) {
	return k.write(ctx, Increment(key, delta, options...))
}

// Touch gives a row a new [TTL] or lease, and keeps its value and version. With neither, the row stays for good.
func (k Keyspace) Touch(ctx context.Context, key string, options ...WriteOption) (Written, error) {
	return k.write(ctx, Write{key: []byte(key), isPut: true, isTouch: true}.with(options))
}

// Batch applies all writes or none. If one condition does not hold, no result is Applied. The keys must be distinct.
func (k Keyspace) Batch(ctx context.Context, writes ...Write) ([]Written, error) {
	if len(writes) == 0 {
		return nil, nil
	}
	batch := &pb.BatchRequest{Keyspace: k.name, Atomic: true}
	for _, w := range writes {
		if w.err != nil {
			return nil, w.err.with(NotApplied)
		}
		batch.Items = append(batch.Items, w.item(""))
	}
	request := &pb.Request{Op: &pb.Request_Write{Write: batch}}
	reply, err := k.client.write(ctx, k.client.plan(ctx), request, &batch.Session)
	if err != nil {
		return nil, err
	}
	results := make([]Written, len(writes))
	for index, item := range reply.GetBatch().GetItems() {
		results[index] = k.written(&writes[index], item.GetWrite())
	}
	return results, nil
}

// WriteEach makes writes at the same time, in any order. Each is applied or fails on its own, and has its result and its
// error at its index. [errors.Join] combines the errors.
func (k Keyspace) WriteEach(ctx context.Context, writes ...Write) ([]Written, []error) {
	results, failures := make([]Written, len(writes)), make([]error, len(writes))
	var running sync.WaitGroup
	slots := make(chan struct{}, keysMax)
	for index, w := range writes {
		slots <- struct{}{}
		running.Add(1)
		go func() {
			defer running.Done()
			results[index], failures[index] = k.write(ctx, w)
			<-slots
		}()
	}
	running.Wait()
	return results, failures
}
