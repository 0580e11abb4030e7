package meridian

import (
	"context"
	"encoding/binary"
	"sync"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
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
	r := Row{Key: key, Value: row.GetValue(), Version: row.GetVersion(), Lease: row.GetLease()}
	if row.GetExpires() != 0 {
		r.Expires = time.UnixMilli(int64(row.Expires))
	}
	return r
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

// OnRead calls a function for each replica that has served the read, with the level and the staleness of its answer.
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

// isWeak reports whether any replica can answer without asking another node.
func (r *reading) isWeak() bool { return !r.needsLeader() && !r.isLinearizable() }

// mayNamePartition reports whether the request may have a Route. A replica knows no fall-back, and leaves the version of the
// map out of the token that OnRead would show.
func (r *reading) mayNamePartition() bool {
	return r.options.OnUnavailable == 0 && r.report == nil && r.session == nil && r.options.LockWaiter == 0
}

// nearRoute is the way of a read that has no use for one leader.
func (r *reading) nearRoute() route {
	if r.needsLeader() {
		return route{}
	}
	near, _ := r.client.nearest.choose()
	return route{link: near}
}

// chooseRoute decides between the leader of a row and the nearest node.
func (r *reading) chooseRoute(keyspace string, key []byte) route {
	if r.isWeak() {
		return r.nearRoute()
	}
	return r.orNearer(r.client.leaders.route(keyspace, key))
}

// chooseRangeRoute decides between the leader at which the read of a range begins and the nearest node.
func (r *reading) chooseRangeRoute(keyspace string, keys *pb.KeyRange, begin edge) route {
	if r.isWeak() {
		return r.nearRoute()
	}
	way := r.client.leaders.rangeRoute(keyspace, keys, begin)
	if way.target == "" {
		return r.nearRoute()
	}
	return r.orNearer(way)
}

// orNearer replaces the way to a far leader, if the read allows that.
func (r *reading) orNearer(way route) route {
	if r.needsLeader() {
		return way
	}
	if near, isBetter := r.client.nearest.insteadOf(way.target); isBetter {
		return route{link: near}
	}
	return way
}

func (r *reading) observe(infos ...*pb.ReadInfo) {
	for _, info := range infos {
		r.client.observe(r.session, info.GetSessionToken())
		if r.report != nil {
			r.report(info)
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
	// The function of OnRead may keep its message.
	if g.report == nil {
		g.release()
	}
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

	way := g.chooseRoute(k.name, g.get.Key)
	c.first = way.link
	if way.partition != 0 && g.mayNamePartition() {
		g.route.Partition = way.partition
		g.request.Route = &g.route
	}
	err := c.send(&g.request, &g.reply)
	way.confirm(g.info.Node, err)
	// A former leader answers as a follower.
	if way.node != 0 && g.info.Role == pb.Role_ROLE_FOLLOWER || g.route.Partition != 0 && g.request.Route == nil {
		way.list.refresh()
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

// GetMany reads rows, each at a moment of its own. It returns them in the order of the keys, with nil for an absent one.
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
	replies, missing := make([]*pb.GetReply, len(keys)), make([]int, len(keys))
	for index := range missing {
		missing[index] = index
	}
	for len(missing) > 0 {
		asked := missing[:min(len(missing), keysMax)]
		missing = missing[len(asked):]
		get := &pb.BatchGetRequest{Keyspace: k.name, Options: &r.options, Partial: true}
		for _, index := range asked {
			get.Keys = append(get.Keys, []byte(keys[index]))
		}
		// The rows may have several leaders.
		c.first = r.nearRoute().link
		reply, err := c.ask(&pb.Request{Op: &pb.Request_BatchGet{BatchGet: get}})
		if err != nil {
			return nil, err
		}
		for at, item := range reply.GetBatchGet().GetItems() {
			if item.Read == nil {
				// It did not fit into the answer.
				missing = append(missing, asked[at])
				continue
			}
			r.observe(item.Read)
			replies[asked[at]] = item
		}
	}
	return replies, nil
}
