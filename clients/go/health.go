package meridian

import (
	"context"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/grpc"
)

const (
	// The period of the monitor while the link is in use. One timer for all attempts costs less than one for each.
	sweepEvery = 50 * time.Millisecond
	// A link that has waited this long pings its node. It is also the shortest time between two pings.
	pingAfter = 500 * time.Millisecond
	// A watch is quiet for seconds, so only pings show that its node is frozen.
	watchPingEvery = time.Second
	idlePingEvery  = 30 * time.Second
	pingMax        = time.Minute
	// A link is silent when it has expected a byte in vain for this long, and for three round trips.
	silenceMin   = 1500 * time.Millisecond
	roundTripMax = 2 * time.Second
	// A link other than the home link is closed when it has not been used for this long.
	unusedMax = time.Minute
)

// health is what the monitor of a link remembers. A link judges its node by the bytes that arrive, whatever limits its
// callers have set.
type health struct {
	sweptAt, pingedAt, usedAt time.Time
	// Those of the link at the last sweep.
	received, lastID uint64
	// The time for which the link has expected a byte in vain.
	silence time.Duration
	// The age of the oldest attempt.
	oldest time.Duration
	// Whether the link is in use or expects a byte.
	isBusy bool
}

// expectBytes notes that something is sent. The caller holds the mutex.
func (l *link) expectBytes() {
	l.hasAsked = true
	l.askedAt = l.received.Load()
	if !l.isMonitored {
		l.isMonitored = true
		notify(l.alert)
	}
}

// askForPing makes the link ping its node soon.
func (l *link) askForPing() {
	if !l.wantsPing.Swap(true) {
		notify(l.alert)
	}
}

func (l *link) leastRoundTrip() time.Duration { return time.Duration(l.roundTrip.Load()) }

// roundTrips returns the time of three round trips.
func (l *link) roundTrips() time.Duration { return 3 * l.leastRoundTrip() }

func (l *link) monitor() {
	h := health{usedAt: time.Now()}
	timer := time.NewTimer(0)
	for {
		select {
		case <-l.ctx.Done():
			return
		case <-timer.C:
		case <-l.alert:
		}
		now := time.Now()
		if l.sweep(&h, now) {
			l.close("was given up")
			return
		}
		l.judge(&h)
		if l.isPingDue(&h, now) && !l.isPinging.Swap(true) {
			h.pingedAt = now
			l.wantsPing.Store(false)
			go l.check()
		}
		if h.isBusy || l.wantsPing.Load() {
			timer.Reset(sweepEvery)
		} else {
			timer.Reset(watchPingEvery / 2)
		}
	}
}

// sweep fails the attempts that are late, and counts the silence. It reports whether the link is no longer needed.
func (l *link) sweep(h *health, now time.Time) bool {
	var tick time.Duration
	if h.isBusy {
		// A pause of this process must not count against the node.
		tick = min(now.Sub(h.sweptAt), 2*sweepEvery)
	}
	h.sweptAt = now
	h.oldest = 0
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, a := range l.pending {
		a.age += tick
		h.oldest = max(h.oldest, a.age)
		if now.After(a.deadline) {
			l.expire(a)
		}
	}

	received := l.received.Load()
	l.hasAsked = l.hasAsked && l.askedAt == received
	hasCalls := len(l.pending) > 0 || l.invoked > 0
	if received != h.received {
		h.silence = 0
	} else if hasCalls || l.hasAsked {
		h.silence += tick
	}
	h.received = received

	isUsed := l.lastID != h.lastID || len(l.pending) > 0
	h.lastID = l.lastID
	if isUsed {
		h.usedAt = now
	}
	h.isBusy = isUsed || hasCalls || l.hasAsked
	l.isMonitored = h.isBusy

	switch {
	case !l.closeAt.IsZero():
		return !hasCalls || now.After(l.closeAt)
	case l.isRetired.Load():
		return !hasCalls && l.streams.Load() == 0
	}
	return now.Sub(h.usedAt) > unusedMax && l != l.nodes.current.Load()
}

// judge leaves a node that is silent.
func (l *link) judge(h *health) {
	isSilent := h.silence >= silenceMin+l.roundTrips()
	if wasSilent := l.isSilent.Swap(isSilent); isSilent && !wasSilent {
		message := l.address + " has sent nothing for " + h.silence.Round(time.Millisecond).String()
		l.nodes.settings.report(Silent, l.address, &Error{Kind: ErrUnreachable, Message: message})
	}
	if isSilent {
		l.nodes.leave(l)
	}
}

func (l *link) isPingDue(h *health, now time.Time) bool {
	every := idlePingEvery
	if l.wantsPing.Load() || max(h.silence, h.oldest) >= pingAfter {
		every = pingAfter
	} else if l.streams.Load() > 0 {
		every = watchPingEvery
	}
	return now.Sub(h.pingedAt) >= every
}

// listEndpoints returns the method of a ping. It notes the round trip.
func (l *link) listEndpoints(reply **pb.ListEndpointsReply) method {
	return func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		began := time.Now()
		if *reply, err = pb.NewTopologyClient(conn).ListEndpoints(ctx, &pb.ListEndpointsRequest{}); err == nil {
			l.roundTrip.Store(min(l.roundTrip.Load(), int64(time.Since(began))))
		}
		return err
	}
}

// check pings the node, and leaves it if it cannot serve. Only the silence of the link judges a ping without an answer.
func (l *link) check() {
	defer l.isPinging.Store(false)
	c := l.nodes.client.newCall(l.ctx).within(pingMax)
	var reply *pb.ListEndpointsReply
	switch err := c.invoke(l, pingMax, l.listEndpoints(&reply)); {
	case err == nil:
		l.nodes.learn(reply.Addresses)
		if reply.Trouble != "" {
			l.nodes.leave(l)
		}
	case err.Kind == ErrUnauthenticated:
		l.nodes.rereadToken(&c, l)
	case err.isOfNode() || err.Kind == ErrUnreachable:
		l.nodes.leave(l)
	}
}
