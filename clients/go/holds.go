package meridian

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/protobuf/proto"
)

// Partitions keep the rows of a moment for five times as long.
const renewEvery = time.Minute

// hold makes partitions keep the rows of one moment, while several answers are read at it.
type hold struct {
	client *Client
	// Has the iterator and the moment.
	scan  *pb.ScanRequest
	token atomic.Pointer[[]byte]
	stop  context.CancelFunc
}

// newIterator returns a number for ScanRequest.iterator.
func newIterator() uint64 { return rand.Uint64() | 1 }

// newHold renews the hold of a scan until `end` is called.
func newHold(client *Client, scan *pb.ScanRequest) *hold {
	ctx, stop := context.WithCancel(client.ctx)
	h := &hold{client: client, scan: proto.CloneOf(scan), stop: stop}
	h.advance(scan.PageToken)
	go func() {
		for sleep(ctx, renewEvery) {
			h.send(client.newCall(ctx), pb.HoldAction_HOLD_ACTION_RENEW)
		}
	}()
	return h
}

// advance notes the token of the next page, so that only the rows behind it are renewed.
func (h *hold) advance(token []byte) { h.token.Store(new(slices.Clone(token))) }

// end stops the renewals. The last page of a scan releases its hold by itself.
func (h *hold) end(releases bool) {
	h.stop()
	if releases {
		h.client.cleanUp(func(c call) { h.send(c, pb.HoldAction_HOLD_ACTION_RELEASE) })
	}
}

// send ignores errors: a hold expires by itself, and a page that lacks it fails.
func (h *hold) send(c call, action pb.HoldAction) {
	scan := proto.CloneOf(h.scan)
	scan.Hold = action
	scan.PageToken = *h.token.Load()
	_, _ = c.ask(&pb.Request{Op: &pb.Request_Scan{Scan: scan}})
}

// holdKeys finds a moment for rows that need several answers. It returns nil if the level promises none.
func (k Keyspace) holdKeys(c call, keys []string, r *reading) (*hold, *Error) {
	if !r.needsOneAnswer() || r.options.At != 0 {
		return nil, nil
	}
	lower := &pb.Bound{Key: []byte(slices.Min(keys)), Inclusive: true}
	upper := &pb.Bound{Key: []byte(slices.Max(keys)), Inclusive: true}
	scan := &pb.ScanRequest{
		Keyspace: k.name, Range: &pb.KeyRange{Lower: lower, Upper: upper}, Options: &r.options, Limit: new(uint64(1)),
		Iterator: newIterator(), Hold: pb.HoldAction_HOLD_ACTION_OPEN,
	}

	reply, err := c.ask(&pb.Request{Op: &pb.Request_Scan{Scan: scan}})
	if scan.Moment = momentOf(reply.GetScan().GetReads()); err != nil || scan.Moment == 0 {
		return nil, err
	}
	return newHold(k.client, scan), nil
}

// momentOf returns the time of all pages of a scan, or 0.
func momentOf(reads []*pb.ReadInfo) uint64 {
	if len(reads) == 0 {
		return 0
	}
	return reads[0].Moment
}
