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
	// A search asks the next node when the last one has not answered for this long.
	nextNodeAfter = 250 * time.Millisecond
	// The time for a node to accept a connection and to answer.
	dialMax = 5 * time.Second
	// A link that works is kept for this long. Otherwise a partition without a quorum would cause a storm of connections.
	linkAgeMin = time.Second
	// A watch is silent for seconds, so only pings show that its node is frozen. Without watches, every 30th is sent.
	pingEvery, idlePings = time.Second, 30
)

// nodes chooses the node that gets all requests.
type nodes struct {
	ctx      context.Context
	settings *settings
	seeds    []string
	// The highest version in any answer. Later writes get higher ones.
	seen atomic.Uint64

	mu      sync.Mutex
	current *link
	learned []string
	search  *search
}

// search is the work of finding a node. All calls share it.
type search struct {
	done chan struct{}
	link *link
	err  *Error
}

func newNodes(ctx context.Context, seeds []string, s *settings) *nodes {
	seeds = slices.Clone(seeds)
	// Spreads many clients over the nodes.
	rand.Shuffle(len(seeds), func(i, j int) { seeds[i], seeds[j] = seeds[j], seeds[i] })
	return &nodes{ctx: ctx, settings: s, seeds: seeds}
}

func (n *nodes) see(version uint64) {
	for old := n.seen.Load(); old < version && !n.seen.CompareAndSwap(old, version); {
		old = n.seen.Load()
	}
}

// link returns the link to use. A retry waits for a search that is under way.
func (n *nodes) link(ctx context.Context, deadline time.Time, isRetry bool) (*link, *Error) {
	n.mu.Lock()
	if l := n.current; l != nil && l.ctx.Err() == nil && (n.search == nil || !isRetry) {
		n.mu.Unlock()
		return l, nil
	}
	s := n.startSearch()
	n.mu.Unlock()
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	select {
	case <-s.done:
		return s.link, s.err
	case <-ctx.Done():
		return nil, errorOfContext(ctx)
	}
}

// leave looks for another node, unless that has happened already.
func (n *nodes) leave(l *link) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if l == n.current && time.Since(l.opened) > linkAgeMin {
		n.startSearch()
	}
}

// startSearch returns the search that is under way, or a new one. The caller holds the mutex.
func (n *nodes) startSearch() *search {
	if n.search != nil {
		return n.search
	}
	s, addresses := &search{done: make(chan struct{})}, n.candidates()
	n.search = s
	go func() {
		defer close(s.done)
		s.link, s.err = race(addresses, n.dialName)
		n.mu.Lock()
		defer n.mu.Unlock()
		n.search = nil
		old := n.current
		if s.link == nil {
			if old != nil && old.ctx.Err() == nil {
				s.link, s.err = old, nil
			}
			return
		}
		if old != nil {
			old.retire()
		}
		n.current = s.link
		n.learn(s.link.greeting.Addresses)
		go s.link.run(&n.seen)
		go n.monitor(s.link)
	}()
	return s
}

// learn keeps what it knows if the node reaches no other. The caller holds the mutex.
func (n *nodes) learn(addresses []string) {
	if len(addresses) > 0 {
		n.learned = addresses
	}
}

// candidates returns the addresses in a ring that begins after the current one. Seeds come before learned addresses,
// which may be unreachable behind a port forward.
func (n *nodes) candidates() []string {
	all := slices.Clone(n.seeds)
	for _, address := range n.learned {
		if !slices.Contains(all, address) {
			all = append(all, address)
		}
	}
	if n.current == nil {
		return all
	}
	at := slices.Index(all, n.current.address)
	return slices.Concat(all[at+1:], all[:max(at, 0)], []string{n.current.address})
}

// dialName races the IP addresses of a name, in a ring that begins after the current one.
func (n *nodes) dialName(address string) (*link, *Error) {
	targets, err := resolve(n.ctx, address)
	if err != nil {
		return nil, err
	}
	n.mu.Lock()
	if n.current != nil {
		next := slices.Index(targets, n.current.target) + 1
		targets = slices.Concat(targets[next:], targets[:next])
	}
	n.mu.Unlock()
	return race(targets, func(target string) (*link, *Error) { return dial(n.ctx, address, target, n.settings, dialMax) })
}

// race returns the first node that serves. If none does, one that has answered can still serve eventual reads.
func race(addresses []string, open func(string) (*link, *Error)) (best *link, err *Error) {
	type result struct {
		link *link
		err  *Error
	}
	results, waiting := make(chan result, len(addresses)), 0
	defer func() {
		go func() {
			for ; waiting > 0; waiting-- {
				if late := <-results; late.link != nil {
					late.link.cancel()
				}
			}
		}()
	}()
	for len(addresses) > 0 || waiting > 0 {
		var next <-chan time.Time
		isLast := len(addresses) == 0
		if !isLast || best != nil {
			next = time.After(nextNodeAfter)
		}
		if !isLast {
			waiting++
			go func(address string) {
				link, err := open(address)
				results <- result{link, err}
			}(addresses[0])
			addresses = addresses[1:]
		}
		select {
		case <-next:
			if isLast {
				return best, nil
			}
		case r := <-results:
			waiting--
			switch {
			case r.link == nil:
				// A refusal says more than silence.
				if err == nil || !r.err.isBrief() || err.isBrief() && r.err.Kind == ErrClusterMismatch {
					err = r.err
				}
			case r.link.greeting.Trouble == "":
				if best != nil {
					best.cancel()
				}
				return r.link, nil
			case best == nil:
				best = r.link
			default:
				r.link.cancel()
			}
		}
	}
	if best != nil {
		return best, nil
	}
	return nil, err
}

// monitor leaves a node that does not answer pings, and keeps the learned addresses up to date.
func (n *nodes) monitor(l *link) {
	for count := 1; sleep(l.ctx, pingEvery); count++ {
		if l.watches.Load() == 0 && count%idlePings != 0 {
			continue
		}
		reply, err := l.ping(attemptFirst)
		n.mu.Lock()
		n.learn(reply.GetAddresses())
		n.mu.Unlock()
		if err != nil || reply.Trouble != "" {
			n.leave(l)
		}
	}
}
