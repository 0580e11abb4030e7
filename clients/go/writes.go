package meridian

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// WriteEach has this many writes under way.
const writesAtOnce = 1000

// Write is a change of one row, for [Keyspace.Batch]. Make it with [Put], [Delete] or [Increment].
type Write struct {
	key               string
	value             []byte
	isPut, isDelete   bool
	isTouch, previous bool
	delta             int64
	condition         *pb.Condition
	ttlMs, lease      uint64
	leaseOwner        *Client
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

// IfVersion writes only if the row has this version. No row has the version 0: use [IfAbsent] for that.
func IfVersion(version uint64) WriteOption { return when(hasVersion(version)) }

// IfValue writes only if the row has this value: compare-and-set.
func IfValue(value []byte) WriteOption {
	return when(&pb.Condition{Must: &pb.Condition_Value{Value: value}})
}

// ReturnPrevious asks for [Written.Previous].
func ReturnPrevious() WriteOption { return writeOption(func(w *Write) { w.previous = true }) }

// TTL makes the row expire after this time, unless it is written again. An increment sets it only if the row does not
// expire yet, so the first increment of a counter starts its time.
func TTL(ttl time.Duration) WriteOption {
	return writeOption(func(w *Write) {
		if w.ttlMs = millis(ttl); w.ttlMs == 0 {
			w.err = invalid("ttl_ms", "a TTL must be positive")
		}
	})
}

// WithLease makes the row expire with the lease.
func WithLease(lease *Lease) WriteOption {
	return writeOption(func(w *Write) {
		w.lease = lease.id
		w.leaseOwner = lease.client
	})
}

func (w *Write) isIncrement() bool { return !w.isPut && !w.isDelete }

func (w Write) with(options []WriteOption) Write {
	if len(options) == 0 {
		return w
	}
	// Options make their write escape to the heap, so writes without them return before this copy.
	changed := w
	for _, option := range options {
		option.applyToWrite(&changed)
	}
	if w.isDelete && changed.ttlMs != 0 || !w.isPut && changed.lease != 0 {
		changed.err = invalid("ttl_ms", "only a put can have a lease, and only a put or an increment a TTL")
	} else if w.isIncrement() && changed.condition != nil {
		changed.err = invalid("condition", "an increment can have no condition")
	}
	return changed
}

// Put sets the value of a row.
func Put(key string, value []byte, options ...WriteOption) Write {
	return Write{key: key, value: value, isPut: true}.with(options)
}

// Delete removes a row, if there is one.
func Delete(key string, options ...WriteOption) Write {
	return Write{key: key, isDelete: true}.with(options)
}

// Increment adds to a number that is stored as decimal text. An absent row counts as 0.
func Increment(key string, delta int64, options ...WriteOption) Write {
	return Write{key: key, delta: delta}.with(options)
}

// fill makes a message the request of this put. It reuses the buffer of the key.
func (w *Write) fill(put *pb.PutRequest) {
	put.Key = append(put.Key, w.key...)
	put.Value = w.value
	put.Condition = w.condition
	put.ReturnPrevious = w.previous
	put.TtlMs = w.ttlMs
	put.Lease = w.lease
	put.Touch = w.isTouch
}

func (w *Write) deletion(keyspace string, session *pb.WriteSession) *pb.DeleteRequest {
	return &pb.DeleteRequest{
		Keyspace: keyspace, Key: []byte(w.key), Condition: w.condition, ReturnPrevious: w.previous, Session: session,
	}
}

func (w *Write) increment(keyspace string, session *pb.WriteSession) *pb.IncrementRequest {
	return &pb.IncrementRequest{
		Keyspace: keyspace, Key: []byte(w.key), Delta: w.delta, ReturnPrevious: w.previous, TtlMs: w.ttlMs, Session: session,
	}
}

func (w *Write) item() *pb.BatchItem {
	switch {
	case w.isPut:
		put := &pb.PutRequest{}
		w.fill(put)
		return &pb.BatchItem{Op: &pb.BatchItem_Put{Put: put}}
	case w.isDelete:
		return &pb.BatchItem{Op: &pb.BatchItem_Delete{Delete: w.deletion("", nil)}}
	}
	return &pb.BatchItem{Op: &pb.BatchItem_Increment{Increment: w.increment("", nil)}}
}

// check refuses a write that is wrong, or whose lease belongs to another cluster.
func (w *Write) check(c *Client) *Error {
	err := w.err
	if err == nil && w.leaseOwner != nil {
		err = c.checkOwner("lease", w.leaseOwner)
	}
	if err != nil {
		return err.with(NotApplied)
	}
	return nil
}

// sessionsFor keeps writes that return previous rows apart. A partition remembers 2 MiB of the answers of a session, so
// large rows would push out the answers that other writes need for their retries.
func (c *Client) sessionsFor(returnsPrevious bool) *writeSessions {
	if returnsPrevious {
		return &c.previousSessions
	}
	return &c.sessions
}

func (k Keyspace) written(w *Write, reply *pb.WriteReply) Written {
	k.client.observe(w.session, reply.GetInfo().GetSessionToken())
	return Written{
		Applied: reply.GetApplied(), Version: reply.GetVersion(), Existed: reply.GetExisted(),
		Previous: optionalRow(reply.GetPrevious()), Number: reply.GetNumber(),
	}
}

// writer has the messages of one write, so that they can be reused.
type writer struct {
	request pb.Request
	route   pb.Route
	op      pb.Request_Put
	put     pb.PutRequest
	number  pb.WriteSession

	reply  pb.Reply
	result pb.Reply_Write
	answer pb.WriteReply
	info   pb.WriteInfo
	epoch  pb.Epoch
}

var writers = sync.Pool{New: func() any { return &writer{} }}

// prepare makes the request, and the messages for its answer. It returns the key.
func (m *writer) prepare(keyspace string, w *Write) []byte {
	m.reply.Result = &m.result
	m.result.Write = &m.answer
	m.answer.Info = &m.info
	m.info.Epoch = &m.epoch
	switch {
	case w.isPut:
		w.fill(&m.put)
		m.put.Keyspace = keyspace
		m.put.Session = &m.number
		m.op.Put = &m.put
		m.request.Op = &m.op
		return m.put.Key
	case w.isDelete:
		deletion := w.deletion(keyspace, &m.number)
		m.request.Op = &pb.Request_Delete{Delete: deletion}
		return deletion.Key
	}
	increment := w.increment(keyspace, &m.number)
	m.request.Op = &pb.Request_Increment{Increment: increment}
	return increment.Key
}

func (m *writer) release() {
	key := reusable(m.put.Key)
	token := reusable(m.info.SessionToken)
	*m = writer{}
	m.put.Key = key
	m.info.SessionToken = token
	writers.Put(m)
}

func (k Keyspace) write(c call, w *Write) (Written, *Error) {
	if err := w.check(c.client); err != nil {
		return Written{}, err
	}
	m := writers.Get().(*writer)
	defer m.release()
	row := firstRow{k.name, m.prepare(k.name, w)}
	way := k.client.leaders.route(row.keyspace, row.key)
	c.first = way.link
	// A replica leaves the version of the map out of the token for a session.
	if way.hasReplica && w.session == nil {
		m.route.Partition = way.part.Id
		m.request.Route = &m.route
	}
	err := c.write(k.client.sessionsFor(w.previous), &m.request, &m.number, row, &m.reply)
	way.confirm(m.info.Node, err)
	if m.route.Partition != 0 && m.request.Route == nil {
		// The partition may have been split.
		way.part.table.list.refresh()
	}
	if err != nil {
		return Written{}, err
	}
	return k.written(w, &m.answer), nil
}

func (w *Write) operation() string {
	switch {
	case w.isTouch:
		return "touch"
	case w.isPut:
		return "put"
	case w.isDelete:
		return "delete"
	}
	return "increment"
}

// writeOne makes a write as a call of its own.
func (k Keyspace) writeOne(ctx context.Context, w Write) (Written, error) {
	c := k.begin(ctx, w.operation())
	written, err := k.write(c, &w)
	return written, c.end(err)
}

// Put sets the value of a row.
func (k Keyspace) Put(ctx context.Context, key string, value []byte, options ...WriteOption) (Written, error) {
	return k.writeOne(ctx, Put(key, value, options...))
}

// Delete removes a row, if there is one.
func (k Keyspace) Delete(ctx context.Context, key string, options ...WriteOption) (Written, error) {
	return k.writeOne(ctx, Delete(key, options...))
}

// Increment adds to a number that is stored as decimal text. An absent row counts as 0. It can have a [TTL].
func (k Keyspace) Increment(ctx context.Context, key string, delta int64, options ...WriteOption) (Written, error) {
	return k.writeOne(ctx, Increment(key, delta, options...))
}

// Touch gives a row a new [TTL] or lease, and keeps its value and version. It needs one of them: only a put makes
// a row stay.
func (k Keyspace) Touch(ctx context.Context, key string, options ...WriteOption) (Written, error) {
	return k.writeOne(ctx, Write{key: key, isPut: true, isTouch: true}.with(options))
}

// Batch applies all writes or none. If one condition does not hold, no result is Applied. The keys must be distinct.
func (k Keyspace) Batch(ctx context.Context, writes ...Write) ([]Written, error) {
	if len(writes) == 0 {
		return nil, nil
	}
	c := k.begin(ctx, "batch")
	batch := &pb.BatchRequest{Keyspace: k.name}
	returnsPrevious := false
	for _, w := range writes {
		if err := w.check(c.client); err != nil {
			return nil, c.end(err)
		}
		batch.Items = append(batch.Items, w.item())
		returnsPrevious = returnsPrevious || w.previous
	}
	reply, err := c.writeAtomically(k.client.sessionsFor(returnsPrevious), batch, writes[0].key)
	if err != nil {
		return nil, c.end(err)
	}
	results := make([]Written, len(writes))
	for index, item := range reply.GetItems() {
		results[index] = k.written(&writes[index], item.GetWrite())
	}
	return results, c.end(nil)
}

// writeAtomically sends a batch or a commit to the leader of its first key, which coordinates it.
func (c call) writeAtomically(sessions *writeSessions, batch *pb.BatchRequest, first string) (*pb.BatchReply, *Error) {
	batch.Atomic = true
	batch.Session = &pb.WriteSession{}
	row := firstRow{batch.Keyspace, []byte(first)}
	way := c.client.leaders.route(row.keyspace, row.key)
	c.first = way.link
	reply := &pb.Reply{}
	err := c.write(sessions, &pb.Request{Op: &pb.Request_Write{Write: batch}}, batch.Session, row, reply)
	info := reply.GetBatch().GetTransaction().GetInfo()
	if items := reply.GetBatch().GetItems(); len(items) > 0 {
		info = items[0].GetWrite().GetInfo()
	}
	way.confirm(info.GetNode(), err)
	return reply.GetBatch(), err
}

// WriteEach makes writes at the same time, in any order. Each is applied or fails on its own, and has its result and its
// error at its index. [errors.Join] combines the errors.
//
// Without a deadline of the context, the default timeout of a write that waits for its turn begins anew whenever the
// cluster has completed another one. So an outage ends all of them after one timeout.
func (k Keyspace) WriteEach(ctx context.Context, writes ...Write) ([]Written, []error) {
	results, failures := make([]Written, len(writes)), make([]error, len(writes))
	var running sync.WaitGroup
	slots := make(chan struct{}, writesAtOnce)
	// The deadline of the writes that have not begun.
	var deadline atomic.Pointer[time.Time]
	deadline.Store(new(k.client.newCall(ctx).deadline))
	for index, w := range writes {
		slots <- struct{}{}
		running.Add(1)
		go func() {
			defer running.Done()
			c := k.begin(ctx, w.operation())
			c.deadline = *deadline.Load()
			written, err := k.write(c, &w)
			if err == nil || !err.isBrief() {
				deadline.Store(new(c.afresh().deadline))
			}
			results[index] = written
			failures[index] = c.end(err)
			<-slots
		}()
	}
	running.Wait()
	return results, failures
}
