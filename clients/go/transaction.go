package meridian

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// This many runs give way to another transaction whose turn it is. Later ones try their luck.
const runsThatYield = 2

// Most rows that a run reserves. Each takes a round trip, while the earlier ones are held.
const reservedMax = 8

// Txn is one run of a transaction. Its writes stay in this process until the end, and its reads see them. Only one
// goroutine may use it at a time.
//
// Each read but the first takes a second request, which checks that all rows read so far still exist together. So
// prefer one [Txn.GetMany] to many [Txn.Get].
type Txn struct {
	client *Client
	ctx    context.Context
	plan   plan
	// The rows that were read; nil for absent ones.
	rows     map[place]*pb.Row
	ranges   []*pb.RangeCheck
	writes   map[place]Write
	required []*pb.RowCheck
	// The rows at which another transaction had its turn.
	taken      []place
	session    *Session
	isConflict bool
	// The first error. The run cannot commit then.
	err *Error
}

type place struct{ keyspace, key string }

func comparePlaces(a, b place) int {
	return cmp.Or(cmp.Compare(a.keyspace, b.keyspace), cmp.Compare(a.key, b.key))
}

func conflict() *Error {
	return &Error{Kind: ErrTransactionConflict, Message: "rows have changed since the transaction has read them"}
}

// Transact runs a function as a transaction: all its writes are applied together, or none. The rows can lie in any
// partitions and keyspaces.
//
// If a row that the function has read changes before the end, the function runs again, until the deadline. So it must
// not have other effects. If it returns an error, nothing is written.
func (c *Client) Transact(ctx context.Context, body func(*Txn) error) error {
	p := c.plan(ctx)
	var hot []place
	for run := 1; ; run++ {
		t := &Txn{client: c, ctx: ctx, plan: p, rows: map[place]*pb.Row{}, writes: map[place]Write{}}
		if t.reserve(hot); !t.isConflict {
			if err := body(t); err != nil && !t.isConflict {
				return err
			}
		}
		if !t.isConflict {
			if err := t.commit(run <= runsThatYield); !t.isConflict {
				return err.orNil()
			}
			hot = slices.DeleteFunc(slices.SortedFunc(maps.Keys(t.writes), comparePlaces), func(at place) bool {
				_, isRead := t.rows[at]
				return !isRead
			})
		}
		pause := rand.N(time.Millisecond << min(run-1, 6))
		// A run that the deadline interrupts could end with an unknown outcome.
		if time.Until(p.deadline) < pause+pauseMax/2 || !sleep(ctx, pause) {
			return c.final(ctx, plan{isWrite: true}, conflict(), NotApplied)
		}
	}
}

// reserve reads the rows that the last run wanted to change, each when it is the turn of this run. The leaders keep
// the queues. A turn ends with the write, or after 50 ms.
func (t *Txn) reserve(hot []place) {
	r := &reading{client: t.client}
	r.options.ReserveFor = rand.Uint64() | 1
	for _, at := range hot[:min(len(hot), reservedMax)] {
		reply, err := t.client.Keyspace(at.keyspace).get(t.ctx, t.plan, at.key, r)
		if err != nil {
			// The function gets the error when it reads the row itself.
			break
		}
		t.rows[at] = reply.Row
	}
	_ = t.verify()
}

// fail ends the run, whatever the function does with the error.
func (t *Txn) fail(err *Error) error {
	t.err = cmp.Or(t.err, err)
	return t.err
}

// end sends the checks with these writes.
func (t *Txn) end(required []*pb.RowCheck, writes []*pb.KeyedItem) (*pb.TransactReply, *Error) {
	transaction := &pb.TransactRequest{Checks: slices.Clone(required), Ranges: t.ranges, Writes: writes}
	for at, row := range t.rows {
		check := &pb.RowCheck{Keyspace: at.keyspace, Key: []byte(at.key), Condition: isAbsent()}
		if row != nil {
			check.Condition = hasVersion(row.Version)
		}
		transaction.Checks = append(transaction.Checks, check)
	}
	batch := &pb.BatchRequest{Atomic: true, Transaction: transaction}
	request := &pb.Request{Op: &pb.Request_Write{Write: batch}}
	if len(writes) == 0 {
		reply, err := t.client.send(t.ctx, t.plan, request)
		return reply.GetBatch().GetTransaction(), err
	}
	batch.Keyspace = writes[0].Keyspace
	reply, err := t.client.write(t.ctx, t.plan, request, &batch.Session)
	return reply.GetBatch().GetTransaction(), err
}

// verify checks that all reads hold at one moment, so that the function never sees two.
func (t *Txn) verify() error {
	if len(t.rows)+len(t.ranges) < 2 {
		return nil
	}
	reply, err := t.end(nil, nil)
	if err != nil {
		return t.fail(err)
	} else if !reply.GetApplied() {
		t.isConflict = true
		return t.fail(conflict())
	}
	return nil
}

func (t *Txn) commit(yields bool) *Error {
	if t.err != nil {
		return t.err.with(NotApplied)
	} else if len(t.writes) == 0 && len(t.required) == 0 {
		return nil
	}
	var writes []*pb.KeyedItem
	for _, at := range slices.SortedFunc(maps.Keys(t.writes), comparePlaces) {
		w := t.writes[at]
		writes = append(writes, &pb.KeyedItem{Keyspace: at.keyspace, Item: w.item("")})
		t.isConflict = t.isConflict || yields && slices.Contains(t.taken, at)
	}
	if t.isConflict {
		return nil
	}
	reply, err := t.end(t.required, writes)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(reply.GetChangedRows(), func(index uint32) bool { return int(index) < len(t.required) }) {
		return &Error{Kind: ErrRequirementFailed, Outcome: NotApplied, Message: "a required row or lock has changed"}
	}
	t.isConflict = !reply.GetApplied()
	t.client.observe(t.session, reply.GetInfo().GetSessionToken())
	t.client.nodes.see(reply.GetVersion())
	return nil
}

// Get reads a row. One that this transaction has written has the version 0. Return any error from the function: after
// [ErrTransactionConflict], it runs again.
func (t *Txn) Get(k Keyspace, key string) (row Row, found bool, err error) {
	rows, err := t.GetMany(k, key)
	if err != nil || rows[0] == nil {
		return Row{}, false, err
	}
	return *rows[0], true, nil
}

// GetMany reads rows as [Txn.Get] does. It returns them in the order of the keys, with nil for an absent one.
func (t *Txn) GetMany(k Keyspace, keys ...string) ([]*Row, error) {
	if t.err != nil {
		return nil, t.err
	}
	missing := slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		_, isRead := t.rows[place{k.name, key}]
		_, isWritten := t.writes[place{k.name, key}]
		return isRead || isWritten
	})
	if err := t.read(k, missing); err != nil {
		return nil, err
	}
	rows := make([]*Row, len(keys))
	for index, key := range keys {
		if w, isWritten := t.writes[place{k.name, key}]; !isWritten {
			rows[index] = optionalRow(t.rows[place{k.name, key}])
		} else if w.isPut {
			rows[index] = &Row{Key: key, Value: w.value}
		}
	}
	return rows, nil
}

func (t *Txn) read(k Keyspace, keys []string) error {
	replies, err := make([]*pb.GetReply, 1), (*Error)(nil)
	switch len(keys) {
	case 0:
		return nil
	case 1:
		// Only this answer says whether the row is reserved.
		replies[0], err = k.get(t.ctx, t.plan, keys[0], k.reading(nil))
	default:
		replies, err = k.getMany(t.ctx, t.plan, keys, k.reading(nil))
	}
	if err != nil {
		return t.fail(err)
	}
	for index, reply := range replies {
		at := place{k.name, keys[index]}
		if t.rows[at] = reply.Row; reply.Read.GetIsReserved() {
			t.taken = append(t.taken, at)
		}
	}
	return t.verify()
}

// Scan reads the rows of a range. The transaction also runs again if a row is added there. All its ranges together can
// have 16,384 rows.
func (t *Txn) Scan(k Keyspace, keys Range) ([]Row, error) {
	if err := cmp.Or(t.err, keys.check(true)); err != nil {
		return nil, t.fail(err)
	}
	r, rows := k.reading(nil), map[string]Row{}
	scan := k.scanRequest(keys, r)
	scan.WithChecks = true
	if keys.limit != nil {
		// Each write can hide one row.
		limit := *keys.limit + uint64(len(t.writes))
		scan.Limit = &limit
	}
	for hasMore := true; hasMore; hasMore = len(scan.PageToken) > 0 {
		page, err := r.nextPage(t.ctx, t.plan, scan)
		if err != nil {
			return nil, t.fail(err)
		}
		t.ranges = append(t.ranges, page.Checks...)
		for _, row := range page.Rows {
			rows[string(row.Key)] = rowOf(row)
		}
	}
	if err := t.verify(); err != nil {
		return nil, err
	}
	for at, w := range t.writes {
		if at.keyspace == k.name && keys.contains(at.key) {
			if delete(rows, at.key); w.isPut {
				rows[at.key] = Row{Key: at.key, Value: w.value}
			}
		}
	}
	sorted := sortedRows(rows)
	if keys.isReverse {
		slices.Reverse(sorted)
	}
	if keys.limit != nil {
		sorted = sorted[:min(uint64(len(sorted)), *keys.limit)]
	}
	return sorted, nil
}

func sortedRows(rows map[string]Row) []Row {
	return slices.SortedFunc(maps.Values(rows), func(a, b Row) int { return cmp.Compare(a.Key, b.Key) })
}

// Put sets the value of a row when the transaction ends. The options can be [TTL] and [WithLease].
func (t *Txn) Put(k Keyspace, key string, value []byte, options ...WriteOption) {
	w := Put(key, bytes.Clone(value), options...)
	if w.condition != nil || w.previous || w.session != nil {
		w.err = invalid("options", "a put in a transaction can only have a TTL or a lease")
	}
	t.writes[place{k.name, key}], t.err = w, cmp.Or(t.err, w.err)
}

// Delete removes a row when the transaction ends, if there is one.
func (t *Txn) Delete(k Keyspace, key string) { t.writes[place{k.name, key}] = Delete(key) }

// RequireVersion lets the transaction end only if a row has this version, or with 0, if it is absent. Otherwise the
// error is [ErrRequirementFailed], and the function does not run again.
func (t *Txn) RequireVersion(k Keyspace, key string, version uint64) {
	check := &pb.RowCheck{Keyspace: k.name, Key: []byte(key), Condition: hasVersion(version)}
	if version == 0 {
		check.Condition = isAbsent()
	}
	t.required = append(t.required, check)
}

// Require lets the transaction end only if the lock is still held. So a holder that was paused changes nothing.
func (t *Txn) Require(lock *Lock) { t.RequireVersion(lock.keyspace, lock.key, lock.version) }

// Session makes later reads in this session see the writes of the transaction.
func (t *Txn) Session(session *Session) { t.session = session }
