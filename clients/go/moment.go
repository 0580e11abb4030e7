package meridian

import (
	"maps"
	"slices"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

const (
	// A transaction without writes takes a snapshot when this many runs have lost in a verify. A snapshot turns on the
	// history of its keyspaces, so writers of hot rows take none.
	lossesBeforePin = 2
	// A run also takes one when its verifies have sent this many checks, and this many more for each row or range.
	checksFree, checksPerRead = 1000, 4
	// A verify of one row with a value of up to this size is a get.
	rereadBytesMax = 1 << 10
	// The time for a snapshot, if the transaction has four times as much left.
	snapshotMax = 2 * time.Second
)

// moment makes sure that all reads of a run hold at one moment. It compares no clocks of different partitions.
//
// A *verify* asks the nodes whether all reads still hold. If so, they hold at a moment after all earlier reads. A row
// that is read later, and whose version is not above the partition time of such an earlier read, has not changed
// since before that moment. It is *proved*, and needs no verify. If verifies cost too much or keep failing, the run is
// *pinned*: it reads a snapshot.
type moment struct {
	// The latest partition times of the reads before the last verify, and of all reads.
	proved, seen map[partition]uint64
	// Whether a result since the last verify is not proved.
	isInDoubt bool
	// The row of the last read, if that was a single get.
	lastGet *place
	// The checks that the verifies have sent.
	checks int
	// The time of the snapshot, or 0.
	pinnedAt uint64
}

// partition includes the epoch of the bounds, because a merge brings rows of another clock.
type partition struct{ id, bounds uint64 }

func newMoment() moment {
	return moment{proved: map[partition]uint64{}, seen: map[partition]uint64{}}
}

// note takes a result that has not changed since the partition time `since`.
func (m *moment) note(info *pb.ReadInfo, since uint64) {
	if m.pinnedAt != 0 {
		return
	}
	at := partition{info.GetPartition(), info.GetEpoch().GetBounds()}
	if since == 0 || since > m.proved[at] {
		m.isInDoubt = true
	}
	// A transaction that holds locks can still write rows with versions below this time.
	if !info.GetHasLocks() {
		m.seen[at] = max(m.seen[at], partitionTime(info))
	}
}

// read runs a function that fetches rows, and makes sure that they belong to the moment of the run. It sets t.err.
func (t *Txn) read(k Keyspace, fetch func() *Error) {
	if !t.shared.keyspaces[k.name] {
		t.shared.keyspaces[k.name] = true
		if t.moment.pinnedAt != 0 {
			t.pin()
		}
	}
	if t.err != nil {
		return
	}
	t.moment.lastGet = nil
	switch err := fetch(); {
	case err == nil:
		t.settle()
	case err.Kind == ErrHistoryCompacted && t.moment.pinnedAt != 0:
		t.lose()
	default:
		t.fail(err)
	}
}

// settle verifies or pins the run, unless all its results are proved.
func (t *Txn) settle() {
	m := &t.moment
	if !m.isInDoubt {
		return
	}
	m.isInDoubt = false
	reads := len(t.rows) + len(t.ranges)
	if m.checks > checksFree+checksPerRead*reads && t.pin() {
		return
	}
	if reads <= 1 || t.verify(false) {
		maps.Copy(m.proved, m.seen)
	}
}

// pin takes a snapshot of all keyspaces that the transaction has read, and reports whether it got one. The earlier
// reads belong to the snapshot if they still hold afterwards.
func (t *Txn) pin() bool {
	if t.shared.lostVerifies < t.shared.retryPinAt {
		return false
	}
	c := t.shared.within(min(time.Until(t.shared.deadline)/4, snapshotMax))
	version, err := c.snapshot(slices.Sorted(maps.Keys(t.shared.keyspaces)))
	// The proofs were for an earlier moment.
	clear(t.moment.proved)
	t.moment.pinnedAt = version
	if err != nil {
		// The cause may last, such as a missing permission. So the run goes on with verifies, and tries get rarer.
		t.shared.retryPinAt = max(1, 2*t.shared.lostVerifies)
		return false
	}
	if len(t.rows)+len(t.ranges) > 0 {
		t.verify(true)
	}
	return true
}

// verify reports whether all reads hold at one moment. If not, it fails the run.
func (t *Txn) verify(sinceRead bool) bool {
	t.moment.checks += len(t.rows) + len(t.ranges)
	request := t.checks(nil, sinceRead)
	if !sinceRead {
		t.moment.leaveOutLastGet(request)
	}
	reply, err := t.sendVerify(request)
	if err != nil {
		t.fail(err)
	} else if !reply.GetApplied() {
		t.shared.lostVerifies++
		t.shared.noteChange(request, reply)
		t.lose()
	}
	return t.err == nil
}

// sendVerify checks a single small row by reading it again. A get shares its wait with all reads of its node, and so costs less.
func (t *Txn) sendVerify(request *pb.TransactRequest) (*pb.TransactReply, *Error) {
	if len(request.Checks) != 1 || len(request.Ranges) > 0 {
		return t.send(request)
	}
	at := place{request.Checks[0].Keyspace, string(request.Checks[0].Key)}
	row := t.rows[at]
	if !row.isFound || len(row.value) > rereadBytesMax {
		return t.send(request)
	}

	k := t.shared.client.Keyspace(at.keyspace)
	now, err := k.get(t.shared.call, at.key, k.newGetter())
	if err != nil {
		return nil, err
	} else if now.Row.GetVersion() != row.version {
		return &pb.TransactReply{ChangedRows: []uint32{0}}, nil
	}
	return &pb.TransactReply{Applied: true}, nil
}

// leaveOutLastGet saves a check, which often saves a partition. The other reads held before that get. If they still hold,
// they held at its moment, too. That is not true of an absent row, which may have existed in between.
func (m *moment) leaveOutLastGet(verify *pb.TransactRequest) {
	if m.lastGet == nil {
		return
	}
	isLast := func(check *pb.RowCheck) bool {
		return check.Keyspace == m.lastGet.keyspace && string(check.Key) == m.lastGet.key
	}
	isAbsentRow := func(check *pb.RowCheck) bool { return check.Condition.GetAbsent() && !isLast(check) }
	lacksTime := func(check *pb.RangeCheck) bool { return check.ReadAt == 0 }
	if !slices.ContainsFunc(verify.Checks, isAbsentRow) && !slices.ContainsFunc(verify.Ranges, lacksTime) {
		verify.Checks = slices.DeleteFunc(verify.Checks, isLast)
	}
}

// lose ends the run with a conflict.
func (t *Txn) lose() {
	t.isConflict = true
	t.fail(t.shared.conflict())
}
