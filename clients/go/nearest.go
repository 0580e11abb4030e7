package meridian

import (
	"cmp"
	"maps"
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
	// The pause ends after this time if a read needs the distance of a new node.
	newNodePause = 200 * time.Millisecond
	// The time for a dial or a ping.
	probeMax = 2 * time.Second
	// A node gets between pingsMin and pingsMax pings, as many as fit into pingingTime.
	pingsMin, pingsMax, pingingTime = 4, 16, 50 * time.Millisecond
	// Round trips that differ by less than this, or by a tenth, count as equal.
	equalWithin = 300 * time.Microsecond
	// A linearizable get leaves the leader only if that saves this time, and half of the round trip.
	savingMin = time.Millisecond
	// A lone caller cannot use two replicas at once. So its turn at one lasts for this many messages on average.
	loneTurnMessages = 1024
)

// distance has the round trips to one node. The target is empty if the node has never answered.
type distance struct {
	address, target string
	least, median   time.Duration
}

// distances is the result of the surveys, by address. It never changes.
type distances map[string]distance

// ranking lists the nodes that can serve a read, the nearest first.
type ranking struct {
	source *distances
	nodes  []distance
	// This many nodes are equally near. They are in the order of their addresses, so partitions with the same members
	// share their messages.
	equals int
}

// nearest finds the nodes with the shortest round trip. It measures only nodes between which a read has to choose. No
// call waits for a survey, or for a link.
type nearest struct {
	client    *Client
	distances atomic.Pointer[distances]
	// The ranking of all known nodes.
	anyNode atomic.Pointer[ranking]
	// Chooses among equally near nodes.
	turn atomic.Uint32
	// Set during a survey and the pause after it. Only that goroutine uses `pause`.
	isBusy atomic.Bool
	pause  time.Duration
	// Gets a signal when a new node needs a survey.
	newNode chan struct{}

	mu sync.Mutex
	// The addresses for the next survey.
	wanted map[string]bool
}

func newNearest(c *Client) *nearest {
	n := &nearest{client: c, newNode: make(chan struct{}, 1), wanted: map[string]bool{}}
	n.distances.Store(&distances{})
	n.turn.Store(rand.Uint32())
	return n
}

// endTurn is called for each message, so that reads change their replica between messages and bundles stay large.
func (n *nearest) endTurn(isLone bool) {
	if !isLone || rand.N(loneTurnMessages) == 0 {
		n.turn.Store(rand.Uint32())
	}
}

// rank returns the cached ranking of some addresses. It makes a new one after each survey.
func (n *nearest) rank(cache *atomic.Pointer[ranking], addresses func() []string) *ranking {
	r := cache.Load()
	if known := n.distances.Load(); r == nil || r.source != known {
		all := addresses()
		n.want(*known, all)
		r = newRanking(known, all)
		cache.Store(r)
	}
	n.refresh()
	return r
}

func newRanking(known *distances, addresses []string) *ranking {
	r := &ranking{source: known}
	// The median keeps the noise of a busy machine from looking like distance.
	best := probeMax
	for _, address := range addresses {
		if d := (*known)[address]; d.target != "" {
			r.nodes = append(r.nodes, d)
			best = min(best, d.median)
		}
	}
	slices.SortFunc(r.nodes, func(a, b distance) int { return cmp.Compare(a.least, b.least) })
	for r.equals < len(r.nodes) && r.nodes[r.equals].least <= best+max(equalWithin, best/10) {
		r.equals++
	}
	slices.SortFunc(r.nodes[:r.equals], func(a, b distance) int { return cmp.Compare(a.address, b.address) })
	return r
}

// isNear reports whether no node is nearer than this one.
func (r *ranking) isNear(address string) bool {
	return slices.ContainsFunc(r.nodes[:r.equals], func(d distance) bool { return d.address == address })
}

// choose returns the link to the nearest node that is up, or nil. Asking for the link to a failed node makes the client
// dial it, so reads return there.
func (n *nearest) choose(r *ranking) (*link, distance) {
	turn := int(n.turn.Load() >> 8)
	for at, d := range r.nodes {
		if at < r.equals {
			d = r.nodes[(turn+at)%r.equals]
		}
		l, hasFailed := n.client.leaders.linkTo(d.address)
		// A name with several IP addresses may have led to another node this time.
		if l != nil && l.target == d.target {
			return l, d
		} else if hasFailed && n.client.nodes.current.Load().leadsTo(d.address) {
			// Only a call that goes home replaces the home link.
			break
		}
	}
	return nil, distance{}
}

func (n *nearest) want(known distances, addresses []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, address := range addresses {
		if len(n.wanted) == peersMax {
			return
		}
		n.wanted[address] = true
		if _, isTried := known[address]; !isTried {
			notify(n.newNode)
		}
	}
}

// refresh surveys the nodes in the background, unless that has just happened.
func (n *nearest) refresh() {
	if n.isBusy.Load() || n.isBusy.Swap(true) {
		return
	}
	go func() {
		defer n.isBusy.Store(false)
		found := n.survey()
		// The next rankings repeat the signal if it still holds.
		select {
		case <-n.newNode:
		default:
		}
		old := n.distances.Swap(&found)
		// A new node may seem far only because this client keeps it busy. Reads leave it now, so a second survey tells.
		if all := newRanking(&found, slices.Collect(maps.Keys(found))); len(found) > len(*old) && all.equals < len(all.nodes) {
			notify(n.newNode)
		}
		n.pause = min(max(2*n.pause, surveyPauseMin), surveyPauseMax)
		c := n.client.newCall(n.client.ctx)
		c.pause(newNodePause)
		c.await(n.newNode, n.pause-newNodePause)
	}()
}

func (n *nearest) survey() distances {
	n.mu.Lock()
	wanted := n.wanted
	n.wanted = map[string]bool{}
	n.mu.Unlock()
	found := maps.Clone(*n.distances.Load())
	if len(found) > 4*peersMax {
		clear(found)
	}
	for address := range wanted {
		// A node keeps its distance while it is down.
		if _, isTried := found[address]; !isTried {
			found[address] = distance{}
		}
	}
	probes := inParallel(slices.Collect(maps.Keys(wanted)), n.newProbe)
	// All nodes are pinged at the same time, so that the load of this process delays them alike.
	for _, d := range inParallel(probes, n.measure) {
		found[d.address] = d
	}
	return found
}

// probe is the link over which a node is measured.
type probe struct {
	address string
	link    *link
	// Whether calls use the link, too.
	isShared bool
}

func (n *nearest) newProbe(address string) (probe, bool) {
	if l := n.client.leaders.openLink(address); l != nil {
		return probe{address: address, link: l, isShared: true}, true
	}
	l, _ := (&dialer{nodes: n.client.nodes, patience: probeMax}).dialName(address)
	return probe{address: address, link: l}, l != nil
}

func (n *nearest) measure(p probe) (distance, bool) {
	l := p.link
	if !p.isShared {
		defer l.cancel()
	}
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
	// Earlier pings count, too. Otherwise a node would seem far because this client keeps it busy.
	return distance{p.address, l.target, l.leastRoundTrip(), times[len(times)/2]}, true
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
