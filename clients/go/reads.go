package meridian

import (
	"context"
	"encoding/binary"
	"sync"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/protobuf/proto"
)

// The most keys in one BatchGet.
const keysMax = 1000

// Row is a key with its value.
type Row struct {
	Key   string
	Value []byte
	// Version rises with each write of the key.
	Version uint64
	// Expires is zero if the row stays until it is deleted. A row with a lease does not expire before its lease.
	Expires time.Time
	// Lease is the id of the row's lease, or 0.
	Lease uint64
}

// IntKey returns the key for a number, in a keyspace of integers.
func IntKey(number uint64) string { return string(binary.BigEndian.AppendUint64(nil, number)) }

// IntKey returns the key of a row from a keyspace of integers. It is false if the key does not have 8 bytes.
func (r Row) IntKey() (uint64, bool) {
	if len(r.Key) != 8 {
		return 0, false
	}
	return binary.BigEndian.Uint64([]byte(r.Key)), true
}

func rowOf(row *pb.Row) Row { return rowWithKey(string(row.GetKey()), row) }

func rowWithKey(key string, row *pb.Row) Row {
	return Row{Key: key, Value: row.GetValue(), Version: row.GetVersion(), Expires: timeOf(row.GetExpires()), Lease: row.GetLease()}
}

func optionalRow(row *pb.Row) *Row {
	if row == nil {
		return nil
	}
	r := rowOf(row)
	return &r
}

// ReadOption says how a read is served. Without one, it is linearizable. A [*Session] is one, too. Of several levels,
// the last one counts.
type ReadOption interface{ applyToRead(*reading) }

type readOption func(*reading)

func (o readOption) applyToRead(r *reading) { o(r) }

func level(consistency pb.Consistency, stalenessMs uint64) ReadOption {
	return readOption(func(r *reading) { r.options.Consistency, r.options.MaxStalenessMs = consistency, stalenessMs })
}

// Linearizable reads see every write that was acknowledged before.
func Linearizable() ReadOption { return level(pb.Consistency_CONSISTENCY_LINEARIZABLE, 0) }

// LeaderLease reads promise the same as [Linearizable] and cost less, but depend on the speed of the nodes' clocks.
func LeaderLease() ReadOption { return level(pb.Consistency_CONSISTENCY_LEASE, 0) }

// Bounded reads miss no write that is older than this. Any replica can serve them.
func Bounded(staleness time.Duration) ReadOption {
	return level(pb.Consistency_CONSISTENCY_BOUNDED, millis(staleness))
}

// Eventual reads see some earlier state. They work without a quorum.
func Eventual() ReadOption { return level(pb.Consistency_CONSISTENCY_EVENTUAL, 0) }

// OrDegrade falls back to [Eventual] if the level cannot be reached.
func OrDegrade() ReadOption {
	return readOption(func(r *reading) { r.options.OnUnavailable = pb.OnUnavailable_ON_UNAVAILABLE_DEGRADE })
}

// At reads the rows as they were at a version: that of a write, or of [Client.Snapshot].
func At(version uint64) ReadOption {
	// In a request, 0 would ask for the present.
	return readOption(func(r *reading) { r.options.At = max(version, 1) })
}

// Snapshot makes a whole scan, count or GetMany show one moment at any level, or fail. The cursor of a [Page] then has that
// moment too, for four minutes.
func Snapshot() ReadOption {
	return readOption(func(r *reading) { r.options.Snapshot = true })
}

// SeparateMoments reads each partition at a moment of its own. That saves a round trip, but the result can miss a row
// that moves, or have it twice.
func SeparateMoments() ReadOption {
	return readOption(func(r *reading) { r.options.SeparateMoments = true })
}

// OnRead calls a function for each replica that has served the read, with the level and the staleness of its answer.
// OneMoment says whether the whole page, count or GetMany shows one moment.
func OnRead(report func(*pb.ReadInfo)) ReadOption {
	return readOption(func(r *reading) { r.report = report })
}

// millis rounds up, because 0 means "none" in requests.
func millis(d time.Duration) uint64 {
	if d <= 0 {
		return 0
	}
	return uint64((d-1)/time.Millisecond) + 1
}

// reading is a read with its options.
type reading struct {
	client  *Client
	options pb.ReadOptions
	session *Session
	report  func(*pb.ReadInfo)
	// The partition that the last request has named, or nil.
	named *part
	// The result is put together from several answers.
	isPieced bool
}

func (k Keyspace) reading(options []ReadOption) *reading {
	r := &reading{}
	r.prepare(k.client, options)
	return r
}

func (r *reading) prepare(client *Client, options []ReadOption) {
	r.client = client
	for _, option := range options {
		option.applyToRead(r)
	}
	if r.options.Consistency == pb.Consistency_CONSISTENCY_SESSION {
		r.options.SessionToken = r.session.encode()
	}
}

// needsLeader reports whether only the leader can serve the read. It has the lease, and the queues of rows.
func (r *reading) needsLeader() bool {
	o := &r.options
	return o.At == 0 && (o.Consistency == pb.Consistency_CONSISTENCY_LEASE || o.LockWaiter != 0 || o.ReserveFor != 0)
}

func (r *reading) isLinearizable() bool {
	return r.options.At == 0 && r.options.Consistency <= pb.Consistency_CONSISTENCY_LINEARIZABLE
}

func (r *reading) isEventual() bool {
	return r.options.Consistency == pb.Consistency_CONSISTENCY_EVENTUAL
}

// needsOneAnswer reports whether a node must read all partitions, because only it can make them one moment.
func (r *reading) needsOneAnswer() bool {
	return r.options.Consistency <= pb.Consistency_CONSISTENCY_LEASE && !r.options.SeparateMoments
}

func (r *reading) needsSnapshot() bool { return r.options.Snapshot && r.options.At == 0 }

func (r *reading) observe(infos ...*pb.ReadInfo) {
	for _, info := range infos {
		if r.isPieced && r.options.At == 0 && info.Moment == 0 && !r.options.Snapshot {
			info.OneMoment = false
		}
		if r.named != nil {
			info.SessionToken = r.named.completeToken(info)
		}
		r.client.observe(r.session, info.GetSessionToken())
		if r.report != nil {
			// The function may keep its message.
			r.report(proto.CloneOf(info))
		}
	}
}

// getter has all messages of one get, so that they take one allocation, or none if it is reused.
type getter struct {
	reading
	request pb.Request
	route   pb.Route
	op      pb.Request_Get
	get     pb.GetRequest

	reply     pb.Reply
	result    pb.Reply_Get
	answer    pb.GetReply
	row       pb.Row
	info      pb.ReadInfo
	epoch     pb.Epoch
	staleness pb.Staleness
}

var getters = sync.Pool{New: func() any { return &getter{} }}

// release keeps the buffers that the caller has not seen.
func (g *getter) release() {
	asked := reusable(g.get.Key)
	answered := g.row.Key[:0]
	token := reusable(g.info.SessionToken)
	*g = getter{}
	g.get.Key = asked
	g.row.Key = answered
	g.info.SessionToken = token
	getters.Put(g)
}

// Get reads one row.
func (k Keyspace) Get(ctx context.Context, key string, options ...ReadOption) (row Row, found bool, err error) {
	c := k.begin(ctx, "get")
	g := getters.Get().(*getter)
	g.prepare(k.client, options)
	reply, failure := k.get(c, key, g)
	if found = reply.GetFound(); found {
		row = rowWithKey(key, reply.Row)
	}
	g.release()
	return row, found, c.end(failure)
}

func (k Keyspace) newGetter() *getter { return &getter{reading: reading{client: k.client}} }

// get returns an answer that lies in the getter.
func (k Keyspace) get(c call, key string, g *getter) (*pb.GetReply, *Error) {
	g.request.Op = &g.op
	g.op.Get = &g.get
	g.get.Keyspace = k.name
	g.get.Key = append(g.get.Key, key...)
	g.get.Options = &g.options

	g.reply.Result = &g.result
	g.result.Get = &g.answer
	g.answer.Row = &g.row
	g.answer.Read = &g.info
	g.info.Epoch = &g.epoch
	g.info.Staleness = &g.staleness

	way := g.routeOfGet(k.name, g.get.Key)
	if g.mayNamePartition(way) {
		g.route.Partition = way.part.Id
		g.request.Route = &g.route
	}
	err := g.send(c, way, &g.request, into(&g.reply))
	way.confirmRead(err, &g.info)
	if err == nil && g.isUnconfirmed() {
		way.part.table.list.waryGets.Store(waryAfterMiss)
		g.request.Route = nil
		g.info.Reset()
		err = g.send(c, way, &g.request, into(&g.reply))
	}
	if err != nil {
		return nil, err
	}
	if !g.answer.Found {
		g.answer.Row = nil
	}
	g.observe(&g.info)
	return &g.answer, nil
}

// isUnconfirmed reports whether the row may be absent only because the replica lags.
func (g *getter) isUnconfirmed() bool {
	return !g.answer.Found && g.request.Route != nil && g.isEventual() && g.info.Role != pb.Role_ROLE_LEADER
}

// GetMany returns rows in the order of the keys, with nil for an absent one. A linearizable or lease read shows one
// moment. Beyond 1,000 keys or 4 MiB, that needs the right to read all rows from the lowest key to the highest.
func (k Keyspace) GetMany(ctx context.Context, keys []string, options ...ReadOption) ([]*Row, error) {
	c := k.begin(ctx, "getMany")
	replies, err := k.getMany(c, keys, k.reading(options))
	if err != nil {
		return nil, c.end(err)
	}
	rows := make([]*Row, len(keys))
	for index, reply := range replies {
		rows[index] = optionalRow(reply.Row)
	}
	return rows, c.end(nil)
}

func (k Keyspace) getMany(c call, keys []string, r *reading) ([]*pb.GetReply, *Error) {
	if r.needsSnapshot() || len(keys) <= keysMax {
		if replies, err := k.getPieces(c, keys, r, 0); replies != nil || err != nil {
			return replies, err
		}
	}

	h, err := k.holdKeys(c, keys, r)
	if err != nil {
		return nil, err
	}
	r.isPieced = true
	if h == nil {
		r.options.SeparateMoments = true
		return k.getPieces(c, keys, r, 0)
	}
	defer h.end(true)
	return k.getPieces(c, keys, r, h.scan.Moment)
}

// getPieces reads rows at a moment, or with 0 at present. It returns nil if they need a moment first.
func (k Keyspace) getPieces(c call, keys []string, r *reading, moment uint64) ([]*pb.GetReply, *Error) {
	replies, missing := make([]*pb.GetReply, len(keys)), make([]int, len(keys))
	for index := range missing {
		missing[index] = index
	}
	for len(missing) > 0 {
		// A snapshot takes one request, which the node refuses if it is too large.
		asked := missing
		if !r.needsSnapshot() {
			asked = missing[:min(len(missing), keysMax)]
		}
		missing = missing[len(asked):]

		get := &pb.BatchGetRequest{Keyspace: k.name, Options: &r.options, Partial: !r.needsSnapshot(), Moment: moment}
		for _, index := range asked {
			get.Keys = append(get.Keys, []byte(keys[index]))
		}
		way := r.routeOfRow(k.name, get.Keys[0])
		c.first = way.link
		reply, err := c.ask(&pb.Request{Op: &pb.Request_BatchGet{BatchGet: get}})
		if err != nil {
			return nil, err
		}

		if !r.isPieced && len(reply.GetBatchGet().GetUnanswered()) > 0 {
			if r.needsOneAnswer() && r.options.At == 0 {
				return nil, nil
			}
			r.isPieced = true
		}
		for at, item := range reply.GetBatchGet().GetItems() {
			if item.Read == nil {
				// It did not fit into the answer.
				missing = append(missing, asked[at])
				continue
			}
			if at == 0 {
				way.confirmRead(nil, item.Read)
			}
			r.observe(item.Read)
			replies[asked[at]] = item
		}
	}
	return replies, nil
}
