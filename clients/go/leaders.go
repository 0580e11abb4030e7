package meridian

import (
	"bytes"
	"context"
	"crypto/sha256"
	"maps"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/grpc"
)

const (
	keyspacesMax, peersMax = 1024, 64
	// The pause after a fetch of leaders, or after a link to one has ended. It doubles with each failure.
	leaderPauseMin, leaderPauseMax = time.Second, time.Minute
)

// leaders sends the first attempt of a request to the node that leads its row. That is only a hint: every node still
// routes and retries. So no call waits for a list of leaders, or for a link to one.
type leaders struct {
	client *Client

	mu        sync.RWMutex
	keyspaces map[string]*leaderList
	peers     map[string]*peer
}

// leaderList has the leaders of one keyspace.
type leaderList struct {
	client   *Client
	keyspace string
	// Nil until the first fetch has succeeded.
	known      atomic.Pointer[pb.ListLeadersReply]
	partitions atomic.Pointer[pb.ListPartitionsReply]
	// The number of further reads of ranges that name no partition, if it is positive.
	unroutedReads atomic.Int32
	// Set during a fetch and the pause after it. Only that goroutine uses `pause`.
	isBusy atomic.Bool
	pause  time.Duration
}

// peer is a node that leads some rows, or is near.
type peer struct {
	link atomic.Pointer[link]
	// Gets a signal when a call has found no link.
	wanted chan struct{}
}

// route is the way of one request. The zero value leads home.
type route struct {
	// Nil: the home link.
	link *link
	list *leaderList
	node uint64
	// The target of the link, if that leads to `node`.
	target string
	// The partition of the row, if the link leads to `node`. Otherwise 0.
	partition uint64
}

func newLeaders(c *Client) *leaders {
	return &leaders{client: c, keyspaces: map[string]*leaderList{}, peers: map[string]*peer{}}
}

func (ls *leaders) route(keyspace string, key []byte) route {
	if ls.client.settings.isOneConnection {
		return route{}
	}
	list := ls.list(keyspace)
	known := list.known.Load()
	if known.GetHashed() {
		hash := sha256.Sum256(key)
		key = hash[:8]
	}
	partition := containing(list.partitions.Load().GetPartitions(), key).GetId()
	return ls.routeTo(list, known, containing(known.GetRanges(), key).GetNode(), partition)
}

// edge says where the read of a range begins.
type edge int

const (
	lowerEdge edge = iota
	upperEdge
	// Only nodes read page tokens.
	unknownEdge
)

// rangeRoute returns the way to the leader of the first rows of a read. It leads home if they may have several leaders.
func (ls *leaders) rangeRoute(keyspace string, keys *pb.KeyRange, begin edge) route {
	if ls.client.settings.isOneConnection {
		return route{}
	}
	list := ls.list(keyspace)
	known := list.known.Load()
	if known.GetHashed() {
		// Each partition has rows of each range.
		keys = nil
		begin = unknownEdge
	}
	leader := atEdge(known.GetRanges(), keys, begin)
	if begin == unknownEdge && leader != atEdge(known.GetRanges(), keys, upperEdge) {
		return route{}
	}
	return ls.routeTo(list, known, leader.GetNode(), 0)
}

func (ls *leaders) routeTo(list *leaderList, known *pb.ListLeadersReply, node, partition uint64) route {
	way := route{list: list, node: node}
	if node == 0 {
		list.refresh()
		return way
	}
	address := known.Addresses[way.node]
	if home := ls.client.nodes.current.Load(); address == home.address || address == home.target {
		way.target = home.target
		way.partition = partition
	} else if l, hasFailed := ls.linkTo(address); l != nil {
		way.link = l
		way.target = l.target
		way.partition = partition
	} else if hasFailed {
		// The node may lead no more.
		way.list.refresh()
	}
	return way
}

// linkTo returns the link to a peer if it is up. Otherwise it asks for a dial, and reports whether a link has failed.
func (ls *leaders) linkTo(address string) (_ *link, hasFailed bool) {
	p := ls.peer(address)
	if p == nil {
		return nil, false
	}
	l := p.link.Load()
	if l.isUsable() {
		return l, false
	}
	return nil, notify(p.wanted) && l != nil
}

// addresses returns those of the peers.
func (ls *leaders) addresses() []string {
	ls.mu.RLock()
	defer ls.mu.RUnlock()
	return slices.Collect(maps.Keys(ls.peers))
}

// confirm fetches the leaders again if another node has answered, or if the leader may have failed.
func (r route) confirm(node uint64, err *Error) {
	if r.node != 0 && (node != 0 && node != r.node || err != nil && err.blamesNode()) {
		r.list.refresh()
	}
}

// confirmRange is confirm for a read that several partitions may have answered.
func (r route) confirmRange(reply *pb.Reply, err *Error) {
	r.confirm(0, err)
	reads := reply.GetScan().GetReads()
	if count := reply.GetCount(); count != nil {
		reads = count.Reads
	}
	// A former leader answers as a follower.
	hasLed := func(read *pb.ReadInfo) bool { return read.Node == r.node && read.Role != pb.Role_ROLE_FOLLOWER }
	if r.node != 0 && len(reads) > 0 && !slices.ContainsFunc(reads, hasLed) {
		r.list.refresh()
	}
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

func (ls *leaders) list(keyspace string) *leaderList {
	ls.mu.RLock()
	list := ls.keyspaces[keyspace]
	ls.mu.RUnlock()
	if list != nil {
		return list
	}
	ls.mu.Lock()
	defer ls.mu.Unlock()
	if ls.keyspaces[keyspace] == nil {
		if len(ls.keyspaces) == keyspacesMax {
			// Forgets a random one.
			for name := range ls.keyspaces {
				delete(ls.keyspaces, name)
				break
			}
		}
		ls.keyspaces[keyspace] = &leaderList{client: ls.client, keyspace: keyspace}
	}
	return ls.keyspaces[keyspace]
}

// refresh fetches the leaders in the background, unless that has just happened.
func (list *leaderList) refresh() {
	if !list.isBusy.Load() && !list.isBusy.Swap(true) {
		go list.fetch()
	}
}

func (list *leaderList) fetch() {
	defer list.isBusy.Store(false)
	ctx := list.client.ctx
	err := list.client.newCall(ctx).within(dialMax).unary(func(ctx context.Context, conn *grpc.ClientConn) error {
		topology := pb.NewTopologyClient(conn)
		reply, err := topology.ListLeaders(ctx, &pb.ListLeadersRequest{Keyspace: list.keyspace})
		if err != nil {
			return err
		}
		list.known.Store(reply)
		partitions, err := topology.ListPartitions(ctx, &pb.ListPartitionsRequest{Keyspace: list.keyspace})
		list.partitions.Store(partitions)
		return err
	})
	if err == nil || err.isBrief() {
		list.pause = 0
	}
	list.pause = min(max(2*list.pause, leaderPauseMin), leaderPauseMax)
	sleep(ctx, list.pause)
}

// peer returns nil if the client has too many.
func (ls *leaders) peer(address string) *peer {
	ls.mu.RLock()
	p := ls.peers[address]
	isFull := len(ls.peers) >= peersMax
	ls.mu.RUnlock()
	if p != nil || isFull {
		return p
	}
	ls.mu.Lock()
	defer ls.mu.Unlock()
	if ls.peers[address] == nil && len(ls.peers) < peersMax {
		ls.peers[address] = &peer{wanted: make(chan struct{}, 1)}
		go ls.keep(address, ls.peers[address])
	}
	return ls.peers[address]
}

// keep connects to a peer whenever calls want that. It forgets the peer when none has done so for a while.
func (ls *leaders) keep(address string, p *peer) {
	defer func() {
		ls.mu.Lock()
		defer ls.mu.Unlock()
		delete(ls.peers, address)
	}()
	c := ls.client.newCall(ls.client.ctx)
	for pause := leaderPauseMin; c.await(p.wanted, unusedMax); pause = min(2*pause, leaderPauseMax) {
		l, _ := ls.client.nodes.newDialer().dialName(address)
		if l != nil && l.greeting.Trouble != "" {
			l.cancel()
		} else if l != nil {
			l.start()
			p.link.Store(l)
			// Calls have asked for this link during the dial.
			select {
			case <-p.wanted:
			default:
			}
			<-l.ctx.Done()
			pause = leaderPauseMin
		}
		if !c.pause(pause) {
			return
		}
	}
}
