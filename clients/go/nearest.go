package meridian

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

const (
	// The pause after a survey doubles. The first survey is often disturbed by the start of the program.
	surveyPauseMin, surveyPauseMax = 10 * time.Second, time.Minute
	// The most addresses that one survey dials, and the time for a dial or a ping.
	surveyedMax, probeMax = 32, 2 * time.Second
	// A node gets between pingsMin and pingsMax pings, as many as fit into pingingTime.
	pingsMin, pingsMax, pingingTime = 4, 16, 500 * time.Millisecond
	// Round trips that differ by less than this, or by a tenth, count as equal.
	equalWithin = 300 * time.Microsecond
	// A linearizable get leaves the leader only if that saves this time, and half of the round trip.
	savingMin = time.Millisecond
)

// distance has the round trips to one node.
type distance struct {
	address, target string
	least, median   time.Duration
}

// ranking lists nodes, the nearest first. Those that are as near as the first are in random order.
type ranking []distance

// nearest finds the node with the shortest round trip. No call waits for a survey of the nodes, or for a link.
type nearest struct {
	client  *Client
	ranking atomic.Pointer[ranking]
	// Set during a survey and the pause after it. Only that goroutine uses `pause`.
	isBusy atomic.Bool
	pause  time.Duration
}

func newNearest(c *Client) *nearest {
	n := &nearest{client: c}
	n.ranking.Store(&ranking{})
	return n
}

func (d distance) isAsNearAs(other distance) bool {
	return d.least <= other.least+max(equalWithin, other.least/10)
}

func (r ranking) find(target string) (distance, bool) {
	for _, d := range r {
		if d.target == target {
			return d, true
		}
	}
	return distance{}, false
}

// choose returns the link to the nearest node that is up, or nil if that is the home node. Asking for the link to a
// failed node makes the client dial it, so reads return there.
func (n *nearest) choose() (*link, distance) {
	n.refresh()
	nodes := *n.ranking.Load()
	home, isHomeKnown := nodes.find(n.client.nodes.current.Load().target)
	for _, d := range nodes {
		if isHomeKnown && home.isAsNearAs(d) {
			break
		}
		// A name with several IP addresses may have led to another node this time.
		if l, _ := n.client.leaders.linkTo(d.address); l != nil && l.target == d.target {
			return l, d
		}
	}
	return nil, home
}

// insteadOf reports whether a linearizable get should go to the nearest node, and not to the leader at this target.
// The median keeps the noise of a busy machine from looking like distance.
func (n *nearest) insteadOf(leader string) (*link, bool) {
	n.refresh()
	nodes := *n.ranking.Load()
	far, isKnown := nodes.find(leader)
	if !isKnown || far.least <= savingMin {
		return nil, false
	}
	l, near := n.choose()
	return l, near.target != "" && far.least > near.median+max(savingMin, near.least)
}

// refresh surveys the nodes in the background, unless that has just happened.
func (n *nearest) refresh() {
	if n.isBusy.Load() || n.client.settings.isOneConnection || n.isBusy.Swap(true) {
		return
	}
	go func() {
		defer n.isBusy.Store(false)
		n.survey()
		n.pause = min(max(2*n.pause, surveyPauseMin), surveyPauseMax)
		sleep(n.client.ctx, n.pause)
	}()
}

func (n *nearest) survey() {
	old := *n.ranking.Load()
	home := n.client.nodes.current.Load()
	addresses := n.candidates(old)
	links := inParallel(addresses, func(address string) (*link, bool) {
		if address == home.address && home.isUsable() {
			return home, true
		}
		l, _ := (&dialer{nodes: n.client.nodes, patience: probeMax}).dialName(address)
		return l, l != nil
	})
	// All nodes are pinged at the same time, so that the load of this process delays them alike.
	found := ranking(inParallel(links, func(l *link) (distance, bool) {
		if l != home {
			defer l.cancel()
		}
		return n.measure(l)
	}))
	// The nearest node keeps its place while it is down.
	if len(old) > 0 && !slices.ContainsFunc(found, func(d distance) bool { return d.address == old[0].address }) {
		found = append(found, old[0])
	}
	found.sort()
	n.ranking.Store(&found)
}

// candidates begins with the nearest node so far, because a node names only some of the others.
func (n *nearest) candidates(old ranking) (addresses []string) {
	if len(old) > 0 {
		addresses = []string{old[0].address}
	}
	known := n.client.nodes.candidates()
	// The home node is the last one.
	slices.Reverse(known)
	for _, address := range slices.Concat(known, n.client.leaders.addresses()) {
		if len(addresses) < surveyedMax && !slices.Contains(addresses, address) {
			addresses = append(addresses, address)
		}
	}
	return addresses
}

func (n *nearest) measure(l *link) (distance, bool) {
	var times []time.Duration
	var reply *pb.ListEndpointsReply
	for end := time.Now().Add(pingingTime); len(times) < pingsMin || len(times) < pingsMax && time.Now().Before(end); {
		c := n.client.newCall(l.ctx).within(probeMax)
		began := time.Now()
		if c.invoke(l, probeMax, l.listEndpoints(&reply)) != nil {
			return distance{}, false
		}
		times = append(times, time.Since(began))
	}
	slices.Sort(times)
	return distance{l.address, l.target, times[0], times[len(times)/2]}, true
}

func (r ranking) sort() {
	slices.SortFunc(r, func(a, b distance) int { return cmp.Compare(a.least, b.least) })
	equals := 0
	for equals < len(r) && r[equals].isAsNearAs(r[0]) {
		equals++
	}
	// Spreads many clients over them.
	rand.Shuffle(equals, func(i, j int) { r[i], r[j] = r[j], r[i] })
}

// inParallel returns the results of the successful calls, in any order.
func inParallel[I, O any](inputs []I, try func(I) (O, bool)) (results []O) {
	var mu sync.Mutex
	var all sync.WaitGroup
	for _, input := range inputs {
		all.Go(func() {
			if result, ok := try(input); ok {
				mu.Lock()
				defer mu.Unlock()
				results = append(results, result)
			}
		})
	}
	all.Wait()
	return results
}
