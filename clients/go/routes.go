package meridian

import (
	"slices"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

const (
	// After a replica has failed a weak read, its node chooses the replicas for this long. It knows which ones lag.
	suspectFor = 5 * time.Second
	// After a follower has found no row, this many eventual gets of the keyspace expect the same. So few are sent twice.
	waryAfterMiss = 16
)

// route is the way of the first attempt of a request. The zero value leads home.
type route struct {
	// Nil: the home link.
	link *link
	// The partition of the first row, or nil.
	part *part
	// The node that should lead the partition. 0 if any replica may answer.
	leader uint64
	// Whether the node of the link should answer from its own replica.
	hasReplica bool
}

// confirm fetches the table again if another node has led the request, or if the leader may have failed.
func (w route) confirm(node uint64, err *Error) {
	if w.leader != 0 && (node != 0 && node != w.leader || err != nil && err.blamesNode()) {
		w.part.table.list.refresh()
	}
}

// confirmRead fetches the table again unless one of the replicas that have answered is the expected one.
func (w route) confirmRead(err *Error, reads ...*pb.ReadInfo) {
	w.confirm(0, err)
	if err == nil && w.part != nil && len(reads) > 0 && !slices.ContainsFunc(reads, w.expects) {
		w.part.table.list.refresh()
	}
}

func (w route) expects(read *pb.ReadInfo) bool {
	if w.leader != 0 {
		// A former leader answers as a follower.
		return read.Node == w.leader && read.Role != pb.Role_ROLE_FOLLOWER
	}
	if read.Role == pb.Role_ROLE_LEADER && read.Node != w.part.led.GetNode() {
		return false
	}
	return read.Partition == w.part.Id && read.Epoch.GetMembers() <= w.part.Epoch.GetMembers()
}

// routeOfChecks returns the way to the leader of the first row or range of a verify.
func (ls *leaders) routeOfChecks(verify *pb.TransactRequest) route {
	if len(verify.Checks) > 0 {
		return ls.route(verify.Checks[0].Keyspace, verify.Checks[0].Key)
	} else if len(verify.Ranges) > 0 {
		first := verify.Ranges[0]
		return ls.routeTo(ls.table(first.Keyspace).firstPartOf(first.Part.GetRange(), lowerEdge))
	}
	return route{}
}

// routeOfRow returns the way for a read that begins with this row.
func (r *reading) routeOfRow(keyspace string, key []byte) route {
	t := r.client.leaders.table(keyspace)
	return r.chooseRoute(t, t.partOf(key))
}

// chooseRoute decides between the leader of a partition and its nearest members. Table and partition may be nil.
func (r *reading) chooseRoute(t *table, p *part) route {
	switch {
	case t == nil || r.needsLeader() || p != nil && len(p.Replicas) == 1:
		return r.client.leaders.routeTo(p)
	case p == nil || !r.isLinearizable():
		way, _ := r.client.nearest.routeTo(p)
		return way
	}
	way := r.client.leaders.routeTo(p)
	if way.link == nil || way.link.leastRoundTrip() <= savingMin {
		return way
	}
	return r.client.nearest.orNearer(way)
}

// knowsMembers reports whether all members have addresses. The partition may be nil.
func (p *part) knowsMembers() bool { return p != nil && len(p.members) == len(p.Replicas) }

// rankingOf ranks the members of a partition, or all nodes if they are not known.
func (n *nearest) rankingOf(p *part) *ranking {
	if p.knowsMembers() {
		return n.rank(&p.ranking, func() []string { return p.members })
	}
	return n.rank(&n.anyNode, n.client.nodes.candidates)
}

// routeTo returns the way to a near member of a partition, or to a near node if the members are not known.
func (n *nearest) routeTo(p *part) (route, distance) {
	l, d := n.choose(n.rankingOf(p))
	return route{link: l, part: p, hasReplica: l != nil && p.knowsMembers() && !l.isSuspect.Load()}, d
}

// orNearer replaces the way to a far leader. A follower gets only a read index from there, so the rows cross one link.
func (n *nearest) orNearer(way route) route {
	far := way.link.leastRoundTrip()
	// The median keeps the noise of a busy machine from looking like distance.
	saves := func(near distance) bool {
		return near.target != way.link.target && far > near.median+max(savingMin, near.least)
	}
	if !slices.ContainsFunc(n.rankingOf(way.part).nodes, saves) {
		return way
	}
	if near, d := n.routeTo(way.part); near.link != nil && saves(d) {
		return near
	}
	return way
}

// routeOfGet allows for absent rows. A follower may only lag, so its node must confirm an eventual get that finds none.
func (r *reading) routeOfGet(keyspace string, key []byte) route {
	way := r.routeOfRow(keyspace, key)
	if !r.isEventual() || !way.hasReplica || way.leader != 0 || way.part.table.list.waryGets.Load() <= 0 {
		return way
	}
	way.part.table.list.waryGets.Add(-1)
	if r.client.nearest.rankingOf(way.part).isNear(way.part.leader) {
		return r.client.leaders.routeTo(way.part)
	}
	way.hasReplica = false
	return way
}

// mayNamePartition reports whether the request may have a Route. A replica knows no fall-back, and asks no other replica
// for older rows.
func (r *reading) mayNamePartition(way route) bool {
	o := &r.options
	if !way.hasReplica || o.OnUnavailable != 0 || o.At != 0 || o.LockWaiter != 0 {
		return false
	}
	// The session may have written to a partition that the table lacks.
	if t := way.part.table; r.session.mapVersion() > t.mapVersion {
		t.list.refresh()
		return false
	}
	return true
}

// send sends a read on its way. Afterwards, the request has a Route only if that partition has answered.
func (r *reading) send(c call, way route, request *pb.Request, decode decoder) *Error {
	hadRoute := request.Route != nil
	c.first = way.link
	err := c.send(request, decode)
	r.named = nil
	if request.Route != nil {
		r.named = way.part
	} else if hadRoute && c.isAlive() {
		// The partition may have been split or moved.
		way.part.table.list.refresh()
		if l := way.link; way.leader == 0 && !l.isSuspect.Swap(true) {
			time.AfterFunc(suspectFor, func() { l.isSuspect.Store(false) })
		}
	}
	return err
}
