package meridian

import (
	"slices"
	"sync/atomic"
	"time"
)

// A race asks the next node when the last one has not answered for this long.
const nextNodeAfter = 250 * time.Millisecond

// dialer makes the connections of one search.
type dialer struct {
	nodes    *nodes
	patience time.Duration
	// A target that is not dialled.
	skipped     string
	hasTimedOut atomic.Bool
}

func (n *nodes) newDialer() *dialer {
	n.mu.Lock()
	defer n.mu.Unlock()
	return &dialer{nodes: n, patience: n.patience}
}

// dialName races the IP addresses of a name, in a ring that begins after that of the home link.
func (d *dialer) dialName(address string) (*link, *Error) {
	targets, err := resolve(d.nodes.ctx, address)
	if err != nil {
		d.nodes.settings.report(DialFailed, address, err)
		return nil, err
	}
	if current := d.nodes.current.Load(); current != nil {
		next := slices.Index(targets, current.target) + 1
		targets = slices.Concat(targets[next:], targets[:next])
	}
	return race(targets, func(target string) (*link, *Error) {
		if target == d.skipped {
			return nil, &Error{Kind: ErrUnreachable, Message: address + " is the home node"}
		}
		l, err := d.dialTarget(address, target)
		if err != nil && d.nodes.ctx.Err() == nil {
			d.hasTimedOut.CompareAndSwap(false, err.Kind == ErrDeadlineExceeded)
			d.nodes.settings.report(DialFailed, address, err)
		}
		return l, err
	})
}

// dialTarget dials a second time if the node refuses the token, and the source has another one by then.
func (d *dialer) dialTarget(address, target string) (*link, *Error) {
	c := d.nodes.client.newCall(d.nodes.ctx).within(tokenReadMax)
	tokens := &d.nodes.settings.tokens
	token, err := tokens.read(&c)
	if err != nil {
		return nil, err
	}
	l, err := d.nodes.dial(address, target, token, d.patience)
	if err != nil && err.Kind == ErrUnauthenticated {
		if other, failure := tokens.read(&c); failure == nil && other != token {
			return d.nodes.dial(address, target, other, d.patience)
		}
	}
	return l, err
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
				if err == nil || !r.err.isBrief() || err.isBrief() && (r.err.Kind == ErrClusterMismatch || r.err.isBehind()) {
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
