package meridian

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// The time for a node to accept a connection and to answer. It doubles after a search in which it was too short.
	dialMin, dialMax = 5 * time.Second, 20 * time.Second
	// The time between two searches while the home link is open.
	searchEvery = time.Second
	// The same if only errors of partitions speak against the home node. Other nodes will probably have them, too.
	lookAroundEvery = 10 * time.Second
	// The time for the attempts on a link whose node cannot serve.
	retireWithin = 2 * time.Second
)

// nodes chooses the home node, which gets all requests that do not go straight to a leader or to the nearest node.
type nodes struct {
	client   *Client
	ctx      context.Context
	settings *settings
	seeds    []string
	// The highest version in any answer. Later writes get higher ones.
	seen atomic.Uint64
	// The home link. It changes under the mutex.
	current atomic.Pointer[link]

	mu       sync.Mutex
	learned  []string
	patience time.Duration
	search   *search
	// When the last search has ended, and when lookAround has last begun.
	searchedAt, lookedAt time.Time
}

// search is the work of finding a home node. All calls share it.
type search struct {
	done chan struct{}
	link *link
	err  *Error
}

func newNodes(c *Client, seeds []string) *nodes {
	seeds = slices.Clone(seeds)
	// Spreads many clients over the nodes.
	rand.Shuffle(len(seeds), func(i, j int) { seeds[i], seeds[j] = seeds[j], seeds[i] })
	return &nodes{client: c, ctx: c.ctx, settings: &c.settings, seeds: seeds, patience: dialMin}
}

func (n *nodes) see(version uint64) {
	for old := n.seen.Load(); old < version && !n.seen.CompareAndSwap(old, version); {
		old = n.seen.Load()
	}
}

// home returns the home link. If there is none, it waits for a search.
func (n *nodes) home(c *call) (*link, *Error) {
	if l := n.current.Load(); l.isUsable() {
		return l, nil
	}
	n.mu.Lock()
	if l := n.current.Load(); l.isUsable() {
		n.mu.Unlock()
		return l, nil
	}
	s := n.startSearch()
	n.mu.Unlock()
	if !c.await(s.done, time.Until(c.deadline)) {
		return nil, errorOfContext(c.ctx)
	}
	return s.link, s.err
}

// leave gives up a link whose node is silent or cannot serve. The home link stays until a search has found another
// one; leave returns that search if it is under way.
func (n *nodes) leave(l *link) *search {
	n.mu.Lock()
	if l != n.current.Load() {
		n.mu.Unlock()
		n.drop(l)
		return nil
	}
	defer n.mu.Unlock()
	if l.ctx.Err() == nil && time.Since(n.searchedAt) > searchEvery {
		n.startSearch()
	}
	return n.search
}

// drop closes a link that is not the home link.
func (n *nodes) drop(l *link) {
	if !l.isSilent.Load() {
		l.retire(retireWithin)
	} else if l.close("was silent") {
		n.settings.log().Warn("meridian: leaving a silent node", "address", l.address)
	}
}

// rereadToken is called when a node has refused the token of a link. It reports whether a retry may have another one.
func (n *nodes) rereadToken(c *call, l *link) bool {
	if l.hasOldToken.Load() {
		return true
	}
	token, err := n.settings.tokens.read(c)
	if err != nil {
		return err.isBrief()
	} else if token == l.token {
		return false
	}
	if !l.hasOldToken.Swap(true) {
		n.leave(l)
	}
	return true
}

// startSearch returns the search that is under way, or a new one. The caller holds the mutex.
func (n *nodes) startSearch() *search {
	if n.search == nil {
		n.search = &search{done: make(chan struct{})}
		go n.runSearch(n.search)
	}
	return n.search
}

func (n *nodes) runSearch(s *search) {
	defer close(s.done)
	d := n.newDialer()
	found, err := race(n.candidates(), d.dialName)

	n.mu.Lock()
	n.search = nil
	n.searchedAt = time.Now()
	if found != nil {
		n.patience = min(max(dialMin, 2*found.dialTook), dialMax)
	} else if d.hasTimedOut.Load() {
		n.patience = min(2*n.patience, dialMax)
	}
	old := n.current.Load()
	isBetter := found != nil && (!old.isUsable() || old.isSilent.Load() || found.greeting.Trouble == "")
	if isBetter {
		n.current.Store(found)
	}
	n.mu.Unlock()

	if !isBetter {
		if found != nil {
			found.cancel()
		}
		if found != nil || old.isUsable() {
			s.link = old
		} else {
			s.err = err
		}
		return
	}
	s.link = found
	n.learn(found.greeting.Addresses)
	found.start()
	if old != nil {
		n.drop(old)
	}
}

// lookAround moves to another home node, if there is one, after an error of a partition. The node may lack contact with
// the replicas. No call waits for this, and the old link finishes its work.
func (n *nodes) lookAround(old *link) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if old != n.current.Load() || n.search != nil || time.Since(n.lookedAt) < lookAroundEvery {
		return
	}
	n.lookedAt = time.Now()
	go func() {
		d := n.newDialer()
		d.skipped = old.target
		found, _ := race(n.candidates(), d.dialName)
		if found == nil {
			return
		}
		n.mu.Lock()
		isBetter := found.greeting.Trouble == "" && n.search == nil && n.current.CompareAndSwap(old, found)
		n.mu.Unlock()
		if isBetter {
			found.start()
			old.retire(0)
		} else {
			found.cancel()
		}
	}()
}

// learn keeps what it knows if the node reaches no other.
func (n *nodes) learn(addresses []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if len(addresses) > 0 {
		n.learned = addresses
	}
}

// candidates returns the addresses in a ring that begins after the current one. Seeds come before learned addresses,
// which may be unreachable behind a port forward.
func (n *nodes) candidates() []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	all := slices.Clone(n.seeds)
	for _, address := range n.learned {
		if !slices.Contains(all, address) {
			all = append(all, address)
		}
	}
	current := n.current.Load()
	if current == nil {
		return all
	}
	at := slices.Index(all, current.address)
	return slices.Concat(all[at+1:], all[:max(at, 0)], []string{current.address})
}
