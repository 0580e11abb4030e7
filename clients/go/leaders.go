package meridian

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/grpc"
)

const (
	keyspacesMax, peersMax = 1024, 256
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

// leaderList fetches the table of one keyspace.
type leaderList struct {
	client   *Client
	keyspace string
	table    atomic.Pointer[table]
	// If it is positive, this many further eventual gets expect an absent row.
	waryGets atomic.Int32
	// Set during a fetch and the pause after it. Only that goroutine uses `pause`.
	isBusy atomic.Bool
	pause  time.Duration
}

// peer is a node that has some rows, or is near.
type peer struct {
	link atomic.Pointer[link]
	// Gets a signal when a call has found no link.
	wanted chan struct{}
}

func newLeaders(c *Client) *leaders {
	return &leaders{client: c, keyspaces: map[string]*leaderList{}, peers: map[string]*peer{}}
}

// table returns nil until the first fetch has ended, and if the client uses one connection.
func (ls *leaders) table(keyspace string) *table {
	if ls.client.settings.isOneConnection {
		return nil
	}
	list := ls.list(keyspace)
	t := list.table.Load()
	if t == nil || len(t.parts) == 0 {
		list.refresh()
	}
	return t
}

// route returns the way to the leader of a row.
func (ls *leaders) route(keyspace string, key []byte) route {
	return ls.routeTo(ls.table(keyspace).partOf(key))
}

// routeTo returns the way to the leader of a partition, which may be nil.
func (ls *leaders) routeTo(p *part) route {
	if p == nil {
		return route{}
	} else if p.leader == "" {
		p.table.list.refresh()
		return route{}
	}
	l, hasFailed := ls.linkTo(p.leader)
	if hasFailed {
		// The node may lead no more.
		p.table.list.refresh()
	}
	return route{link: l, part: p, leader: p.led.Node, hasReplica: l != nil}
}

// linkTo returns the link to a node if it is up. Otherwise it asks for a dial, and reports whether a link has failed.
func (ls *leaders) linkTo(address string) (_ *link, hasFailed bool) {
	if home := ls.client.nodes.current.Load(); home.leadsTo(address) {
		if home.isUsable() {
			return home, false
		}
		return nil, true
	}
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

// openLink returns the link to a node if it is up, and dials nothing.
func (ls *leaders) openLink(address string) *link {
	if home := ls.client.nodes.current.Load(); home.leadsTo(address) && home.isUsable() {
		return home
	}
	ls.mu.RLock()
	defer ls.mu.RUnlock()
	if p := ls.peers[address]; p != nil && p.link.Load().isUsable() {
		return p.link.Load()
	}
	return nil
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
		// For this method, no name would mean all keyspaces.
		partitions, err := topology.ListPartitions(ctx, &pb.ListPartitionsRequest{Keyspace: cmp.Or(list.keyspace, "default")})
		if err == nil {
			list.table.Store(newTable(list, reply, partitions))
		}
		return err
	})
	if err == nil || err.isBrief() {
		list.pause = 0
	} else {
		list.table.Store(&table{list: list})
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
