package meridian

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

const (
	// This many runs give way to another transaction whose turn it is. Later ones try their luck.
	runsThatYield = 2
	// Most rows that a run reserves. Each takes a round trip, while the earlier ones are held.
	reservedMax = 8
	// Another run needs as much time as the last one took, but at most this.
	runMarginMax = 125 * time.Millisecond
	// A transaction stops asking for its turn when only this part of its time is left. The rest is for its run and its commit.
	runPart = 4
	// Shortest time between two gets for one turn. A full queue answers at once.
	turnAskInterval = 100 * time.Millisecond
)

// transaction is what the runs of one Transact share.
type transaction struct {
	call
	// The keyspaces that any run has read.
	keyspaces map[string]bool
	// The number of runs that a verify has ended.
	lostVerifies int
	hasWritten   bool
	// No snapshot is tried until a verify has ended this many runs.
	retryPinAt int
	// The last row or range that has changed, for people.
	changed string
	// The owner of all its reservations, or 0. The leaders give a longer turn to an owner that comes back.
	owner uint64
	// It asks for no turn again after this time.
	waitUntil time.Time
}

// Txn is one run of a transaction. Its writes stay in this process until the end, and its reads see them. All its reads
// show the rows of one moment. It copies the values that it takes and returns. Only one goroutine may use it at a time,
// and only until the function returns.
type Txn struct {
	shared *transaction
	moment moment
	// The rows and ranges that were read.
	rows   map[place]readRow
	ranges []*pb.RangeCheck
	writes map[place]Write
	// The places of the writes. The first `sorted` of them are in order.
	places   []place
	sorted   int
	deleted  deletedRanges
	required []*pb.RowCheck
	session  *Session
	// The write that leads the commit, and its rank.
	anchor     place
	anchorRank rank

	isConflict bool
	isOver     atomic.Bool
	// The first error. The run cannot commit then.
	err *Error
}

// rank says how likely it is that other transactions write a row, too. The first write of the highest rank leads the
// commit, because its partition can commit without locking it.
type rank int

const (
	overwritten rank = iota + 1
	readAndWritten
	incremented
)

type readRow struct {
	value                   []byte
	version, expires, lease uint64
	isFound                 bool
	// Whether another transaction had its turn at the row.
	isTaken bool
	// The partition time of the read.
	readAt uint64
}

type place struct{ keyspace, key string }

func comparePlaces(a, b place) int {
	return cmp.Or(cmp.Compare(a.keyspace, b.keyspace), cmp.Compare(a.key, b.key))
}

func (at place) String() string { return fmt.Sprintf("the row %.200q of %s", at.key, at.keyspace) }

func (s *transaction) conflict() *Error {
	return &Error{Kind: ErrTransactionConflict, Message: cmp.Or(s.changed, "a row") + " has changed since the transaction has read it"}
}

// noteChange remembers the first check that has failed.
func (s *transaction) noteChange(request *pb.TransactRequest, reply *pb.TransactReply) {
	if rows := reply.GetChangedRows(); len(rows) > 0 && int(rows[0]) < len(request.Checks) {
		check := request.Checks[rows[0]]
		s.changed = place{check.Keyspace, string(check.Key)}.String()
	} else if ranges := reply.GetChangedRanges(); len(ranges) > 0 && int(ranges[0]) < len(request.Ranges) {
		s.changed = "a range of " + request.Ranges[ranges[0]].Keyspace
	}
}

// mixedIncrement is the error for a row whose value only the commit computes.
func mixedIncrement() *Error {
	return invalid("key", "a transaction cannot put or delete a row that it increments, nor read it afterwards; use Get and Put")
}

// Transact runs a function as a transaction: all its writes are applied together, or none. The rows can lie in any
// partitions and keyspaces of the client's cluster.
//
// If a row that the function has read changes before the end, the function runs again, until the deadline. So it must
// not have other effects. If it returns an error, nothing is written. A transaction that only reads takes a snapshot
// for its third run, so writers cannot starve it.
func (c *Client) Transact(ctx context.Context, body func(*Txn) error) error {
	shared := &transaction{call: c.begin(ctx, "transaction", ""), keyspaces: map[string]bool{}}
	shared.waitUntil = shared.deadline.Add(-time.Until(shared.deadline) / runPart)
	err := shared.runAll(body)
	if failure, isOurs := errors.AsType[*Error](err); isOurs {
		_ = shared.end(failure)
	} else {
		shared.observed.finish(err)
	}
	return err
}

func (s *transaction) runAll(body func(*Txn) error) error {
	var hot []place
	for run := 1; ; run++ {
		began := time.Now()
		t := &Txn{shared: s, moment: newMoment(), rows: map[place]readRow{}, writes: map[place]Write{}}
		if err := t.run(hot, body); err != nil && !t.isConflict {
			return err
		}
		if !t.isConflict {
			if err := t.commit(run <= runsThatYield); !t.isConflict {
				return err.orNil()
			}
			hot = slices.DeleteFunc(t.places, func(at place) bool {
				_, isRead := t.rows[at]
				return !isRead
			})
		}
		pause := rand.N(time.Millisecond << min(run-1, 6))
		// A run that the deadline interrupts could end with an unknown outcome.
		if time.Until(s.deadline) < pause+min(runMarginMax, time.Since(began)) || !s.pause(pause) {
			return s.final(s.conflict(), "").with(NotApplied)
		}
	}
}

func (t *Txn) run(hot []place, body func(*Txn) error) error {
	defer t.isOver.Store(true)
	if t.shared.lostVerifies >= lossesBeforePin && !t.shared.hasWritten {
		t.pin()
	}
	if err := t.reserve(hot); err != nil || t.isConflict {
		return err.orNil()
	}
	return body(t)
}

// reserve reads the rows that the last run wanted to change, each when it is the turn of this run. The leaders keep
// the queues. A turn ends with the write, or when its time is over.
//
// It fails if a turn does not come in time. A commit out of turn would make the owner of the row lose, and the deadline
// could leave its own outcome unknown.
func (t *Txn) reserve(hot []place) *Error {
	if t.shared.owner == 0 {
		t.shared.owner = rand.Uint64() | 1
	}
	for _, at := range hot[:min(len(hot), reservedMax)] {
		reply, err := t.shared.waitForTurn(at)
		if err != nil {
			// The function gets the error when it reads the row itself.
			break
		}
		if reply.Read.GetIsReserved() {
			busy := &Error{Kind: ErrTransactionConflict, Message: "too many transactions wait for " + at.String()}
			return t.shared.final(busy, "").with(NotApplied)
		}
		t.addRow(at, reply)
	}
	t.settle()
	return nil
}

// waitForTurn reads a row until its answer is no longer reserved for another owner, or the time to wait is over.
func (s *transaction) waitForTurn(at place) (*pb.GetReply, *Error) {
	k := s.client.Keyspace(at.keyspace)
	for {
		asked := time.Now()
		g := k.newGetter()
		g.options.ReserveFor = s.owner
		reply, err := k.get(s.call, at.key, g)
		if err != nil || !reply.Read.GetIsReserved() {
			return reply, err
		}

		pause := max(0, turnAskInterval-time.Since(asked))
		if time.Until(s.waitUntil) <= pause || !s.pause(pause) {
			return reply, nil
		}
	}
}

// fail ends the run, whatever the function does with the error.
func (t *Txn) fail(err *Error) {
	if t.err == nil && err != nil {
		t.err = err.with(NotApplied)
	}
}

// checks returns the request that checks what the run has read, after the required rows. With `sinceRead`, an absent
// row also fails its check if it has existed in the meantime.
func (t *Txn) checks(required []*pb.RowCheck, sinceRead bool) *pb.TransactRequest {
	request := &pb.TransactRequest{Checks: slices.Clone(required), Ranges: t.ranges}
	for at, row := range t.rows {
		check := &pb.RowCheck{Keyspace: at.keyspace, Key: []byte(at.key)}
		if row.isFound {
			check.Condition = hasVersion(row.version)
		} else {
			check.Condition = isAbsent()
		}
		if sinceRead && !row.isFound {
			check.ReadAt = row.readAt
		}
		request.Checks = append(request.Checks, check)
	}
	return request
}

// send sends checks, with the writes that they may have.
func (t *Txn) send(request *pb.TransactRequest) (*pb.TransactReply, *Error) {
	batch := &pb.BatchRequest{Atomic: true, Transaction: request}
	if len(request.Writes) == 0 {
		c := t.shared.call
		c.first = c.client.leaders.routeOfChecks(request).link
		reply, err := c.ask(&pb.Request{Op: &pb.Request_Write{Write: batch}})
		if err != nil {
			return nil, err.with(NotApplied)
		}
		return reply.GetBatch().GetTransaction(), nil
	}
	first := t.leadingRow()
	batch.Keyspace = first.keyspace
	reply, err := t.shared.writeAtomically(&t.shared.client.sessions, batch, first.key)
	return reply.GetTransaction(), err
}

// leadingRow returns the row whose partition coordinates the commit. The deletion of a range may have dropped the anchor.
func (t *Txn) leadingRow() place {
	if _, isWritten := t.writes[t.anchor]; isWritten {
		return t.anchor
	} else if len(t.places) > 0 {
		return t.places[0]
	}
	return place{t.deleted[0].Keyspace, string(t.deleted[0].Range.Lower.GetKey())}
}

func (t *Txn) commit(yields bool) *Error {
	if t.err != nil {
		return t.err
	} else if len(t.writes) == 0 && len(t.deleted) == 0 && len(t.required) == 0 {
		return nil
	}
	slices.SortFunc(t.places, comparePlaces)
	if taken := slices.IndexFunc(t.places, func(at place) bool { return t.rows[at].isTaken }); yields && taken >= 0 {
		t.shared.changed = t.places[taken].String()
		t.isConflict = true
		return nil
	}
	request := t.checks(t.required, false)
	for _, at := range t.places {
		w := t.writes[at]
		if err := w.check(t.shared.client); err != nil {
			return err
		}
		position := len(request.Writes)
		if at == t.anchor {
			position = 0
		}
		request.Writes = slices.Insert(request.Writes, position, &pb.KeyedItem{Keyspace: at.keyspace, Item: w.item()})
	}
	request.Writes = append(request.Writes, t.deleted.items()...)
	reply, err := t.send(request)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(reply.GetChangedRows(), func(index uint32) bool { return int(index) < len(t.required) }) {
		return &Error{Kind: ErrRequirementFailed, Outcome: NotApplied, Message: "a required row or lock has changed"}
	}
	t.shared.noteChange(request, reply)
	t.isConflict = !reply.GetApplied()
	t.shared.client.observe(t.session, reply.GetInfo().GetSessionToken())
	t.shared.client.nodes.see(reply.GetVersion())
	return nil
}

// checkOwner fails the run if a keyspace, a lease or a lock belongs to another cluster.
func (t *Txn) checkOwner(what string, owner *Client) { t.fail(t.shared.client.checkOwner(what, owner)) }

// readable returns why the run cannot read a keyspace, if it cannot.
func (t *Txn) readable(k Keyspace) *Error {
	if t.isOver.Load() {
		return closed("transaction")
	}
	t.checkOwner("keyspace", k.client)
	return t.err
}

func (t *Txn) refuseIncremented(at place) {
	if w, isWritten := t.writes[at]; isWritten && w.isIncrement() {
		t.fail(mixedIncrement())
	}
}

// Get reads a row. One that this transaction has written has the version 0, and no expiry yet. Return any error from
// the function: after [ErrTransactionConflict], it runs again.
func (t *Txn) Get(k Keyspace, key string) (row Row, found bool, err error) {
	rows, err := t.GetMany(k, key)
	if err != nil || rows[0] == nil {
		return Row{}, false, err
	}
	return *rows[0], true, nil
}

// GetMany reads rows as [Txn.Get] does, with one request. It returns them in the order of the keys, with nil for an
// absent one.
func (t *Txn) GetMany(k Keyspace, keys ...string) ([]*Row, error) {
	if err := t.readable(k); err != nil {
		return nil, err
	}
	for _, key := range keys {
		t.refuseIncremented(place{k.name, key})
	}
	missing := slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		_, isRead := t.rows[place{k.name, key}]
		_, isWritten := t.writes[place{k.name, key}]
		return isRead || isWritten || t.deleted.has(place{k.name, key})
	})
	if len(missing) > 0 {
		t.read(k, func() *Error { return t.fetchRows(k, missing) })
	}
	if t.err != nil {
		return nil, t.err
	}
	rows := make([]*Row, len(keys))
	for index, key := range keys {
		w, isWritten := t.writes[place{k.name, key}]
		if read := t.rows[place{k.name, key}]; read.isFound && !isWritten && !t.deleted.has(place{k.name, key}) {
			row := rowWithKey(key, &pb.Row{Value: bytes.Clone(read.value), Version: read.version, Expires: read.expires, Lease: read.lease})
			rows[index] = &row
		} else if w.isPut {
			rows[index] = &Row{Key: key, Value: bytes.Clone(w.value)}
		}
	}
	return rows, nil
}

func (t *Txn) fetchRows(k Keyspace, keys []string) *Error {
	g := k.newGetter()
	g.options.At = t.moment.pinnedAt
	if len(keys) == 1 {
		// Only this answer says whether the row is reserved.
		reply, err := k.get(t.shared.call, keys[0], g)
		if err == nil {
			t.moment.lastGet = &place{k.name, keys[0]}
			t.addRow(*t.moment.lastGet, reply)
		}
		return err
	}

	// The transaction verifies its reads by itself.
	g.options.SeparateMoments = true
	replies, err := k.getMany(t.shared.call, keys, &g.reading)
	for index, reply := range replies {
		t.addRow(place{k.name, keys[index]}, reply)
	}
	return err
}

func (t *Txn) addRow(at place, reply *pb.GetReply) {
	row := readRow{
		value: reply.Row.GetValue(), version: reply.Row.GetVersion(), expires: reply.Row.GetExpires(), lease: reply.Row.GetLease(),
		isFound: reply.Row != nil, isTaken: reply.Read.GetIsReserved(), readAt: cmp.Or(t.moment.pinnedAt, partitionTime(reply.Read)),
	}
	t.rows[at] = row
	t.moment.note(reply.Read, cmp.Or(row.version, row.readAt))
}

// Scan reads the rows of a range. The transaction also runs again if a row is added there. All its ranges together can
// have 16,384 rows.
func (t *Txn) Scan(k Keyspace, keys Range) ([]Row, error) {
	if err := t.readable(k); err != nil {
		return nil, err
	}
	if t.fail(keys.check(k.client, forTransaction)); t.err != nil {
		return nil, t.err
	}
	written := t.writtenIn(k, keys)
	for _, at := range written {
		t.refuseIncremented(at)
	}
	rows := map[string]Row{}
	for _, piece := range t.deleted.restOf(k.name, keys) {
		// Each write can hide one row.
		if keys.limit != nil {
			if piece.limit = new(*keys.limit + uint64(len(written)) - uint64(len(rows))); *piece.limit == 0 {
				break
			}
		}
		if t.read(k, func() *Error { return t.fetchRange(k, piece, rows) }); t.err != nil {
			break
		}
	}
	if t.err != nil {
		return nil, t.err
	}
	for _, at := range written {
		if w := t.writes[at]; w.isPut {
			rows[at.key] = Row{Key: at.key, Value: bytes.Clone(w.value)}
		} else {
			delete(rows, at.key)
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

// fetchRange adds the rows of a range to a map.
func (t *Txn) fetchRange(k Keyspace, keys Range, rows map[string]Row) *Error {
	s := k.newScanner(keys, nil)
	defer s.release()
	s.options.At = t.moment.pinnedAt
	s.scan.WithChecks = true
	add := func(row Row) bool {
		rows[row.Key] = row
		return true
	}
	for s.hasMore {
		if err := s.nextPage(t.shared.call); err != nil {
			return err
		}
		for _, check := range s.page.checks {
			check.ReadAt = cmp.Or(t.moment.pinnedAt, check.ReadAt)
			t.ranges = append(t.ranges, check)
		}
		for _, info := range s.page.reads {
			t.moment.note(info, partitionTime(info))
		}
		if _, err := s.page.each(add); err != nil {
			return err
		}
	}
	return nil
}

// writtenIn returns the places of the writes in a range. It finds them without looking at the other writes.
func (t *Txn) writtenIn(k Keyspace, keys Range) []place {
	for ; t.sorted < len(t.places); t.sorted++ {
		next := t.places[t.sorted]
		at, _ := slices.BinarySearchFunc(t.places[:t.sorted], next, comparePlaces)
		copy(t.places[at+1:], t.places[at:t.sorted])
		t.places[at] = next
	}
	bounds := keys.keyRange()
	first, isAtBound := slices.BinarySearchFunc(t.places, place{k.name, string(bounds.Lower.GetKey())}, comparePlaces)
	if isAtBound && bounds.Lower != nil && !bounds.Lower.Inclusive {
		first++
	}
	end := first
	for end < len(t.places) && t.places[end].keyspace == k.name && !isBeyond([]byte(t.places[end].key), bounds.Upper) {
		end++
	}
	return t.places[first:end]
}

func sortedRows(rows map[string]Row) []Row {
	return slices.SortedFunc(maps.Values(rows), func(a, b Row) int { return cmp.Compare(a.Key, b.Key) })
}

// mustRun panics after the end of the transaction. The methods that write have no error to return.
func (t *Txn) mustRun(method string) {
	if t.isOver.Load() {
		panic("meridian: " + method + " was called after the end of its transaction, and would have no effect")
	}
}

func (t *Txn) rankOf(at place, w *Write) rank {
	if w.isIncrement() {
		return incremented
	} else if _, isRead := t.rows[at]; isRead {
		return readAndWritten
	}
	return overwritten
}

func (t *Txn) write(k Keyspace, w Write) {
	at := place{k.name, w.key}
	if earlier, isWritten := t.writes[at]; !isWritten {
		t.places = append(t.places, at)
	} else if earlier.isIncrement() != w.isIncrement() {
		t.fail(mixedIncrement())
	}
	if rank := t.rankOf(at, &w); rank > t.anchorRank {
		t.anchor = at
		t.anchorRank = rank
	}
	t.writes[at] = w
	t.shared.hasWritten = true
	t.fail(w.err)
	t.checkOwner("keyspace", k.client)
	t.checkOwner("lease", w.leaseOwner)
}

// Put sets the value of a row when the transaction ends. The options can be [TTL] and [WithLease].
func (t *Txn) Put(k Keyspace, key string, value []byte, options ...WriteOption) {
	t.mustRun("Put")
	w := Put(key, bytes.Clone(value), options...)
	if w.condition != nil || w.previous || w.session != nil {
		w.err = invalid("options", "a put in a transaction can only have a TTL or a lease")
	}
	t.write(k, w)
}

// Delete removes a row when the transaction ends, if there is one.
func (t *Txn) Delete(k Keyspace, key string) {
	t.mustRun("Delete")
	t.write(k, Delete(key))
}

// Increment adds to a counter when the transaction ends. It reads nothing, so concurrent increments cause no conflict.
// The transaction fails with [ErrInvalidField] if it also puts or deletes the row, or reads it afterwards.
func (t *Txn) Increment(k Keyspace, key string, delta int64) {
	t.mustRun("Increment")
	t.increment(k, Increment(key, delta))
}

// IncrementFor is as [Txn.Increment]. A counter that does not expire yet is removed after the [TTL].
func (t *Txn) IncrementFor(k Keyspace, key string, delta int64, ttl time.Duration) {
	t.mustRun("IncrementFor")
	t.increment(k, Increment(key, delta, TTL(ttl)))
}

// increment adds a write to the earlier increments of its row. As with single increments, the first TTL counts.
func (t *Txn) increment(k Keyspace, w Write) {
	earlier := t.writes[place{k.name, w.key}]
	sum := earlier.delta + w.delta
	if (sum < earlier.delta) != (w.delta < 0) {
		t.fail(&Error{Kind: "NUMBER_OVERFLOW", Message: "the increments of a row add up to more than 64 bits"})
	}

	w.delta = sum
	w.ttlMs = cmp.Or(earlier.ttlMs, w.ttlMs)
	t.write(k, w)
}

// RequireVersion lets the transaction end only if a row has this version, or with 0, if it is absent. Otherwise the
// error is [ErrRequirementFailed], and the function does not run again.
func (t *Txn) RequireVersion(k Keyspace, key string, version uint64) {
	t.mustRun("RequireVersion")
	t.checkOwner("required row or lock", k.client)
	check := &pb.RowCheck{Keyspace: k.name, Key: []byte(key), Condition: hasVersion(version)}
	if version == 0 {
		check.Condition = isAbsent()
	}
	t.required = append(t.required, check)
}

// Require lets the transaction end only if the lock is still held. So a holder that was paused changes nothing.
func (t *Txn) Require(lock *Lock) { t.RequireVersion(lock.keyspace, lock.key, lock.version) }

// Session makes later reads in this session see the writes of the transaction.
func (t *Txn) Session(session *Session) {
	t.mustRun("Session")
	t.session = session
}
