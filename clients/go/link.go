package meridian

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
)

const (
	// The largest answer is a batch of gets.
	answerBytesMax = 64 << 20
	// A stream receives this much in one round trip: 120 MB/s at 70 ms. Without fixed windows, gRPC measures the link
	// with a PING frame after nearly each message, which costs both sides CPU time.
	streamWindowBytes, connectionWindowBytes = 8 << 20, 16 << 20
)

// link is the connection to one node, with one Kv.Pipeline. pipeline.go has its traffic, and health.go its monitor.
type link struct {
	nodes   *nodes
	address string
	// One of the results of resolve for the address.
	target string
	token  string
	conn   *grpc.ClientConn
	// Carries the token, and ends with the link.
	ctx    context.Context
	cancel context.CancelFunc
	// The first answer of the node, and the time from the dial until then.
	greeting *pb.ListEndpointsReply
	dialTook time.Duration
	// Wake the sender and the monitor.
	wake, alert chan struct{}

	// The bytes that have arrived on the connection.
	received atomic.Uint64
	// The lowest time of a ping, in nanoseconds.
	roundTrip            atomic.Int64
	streams              atomic.Int32
	wantsPing, isPinging atomic.Bool
	isSilent             atomic.Bool
	// Whether the node has refused the token, and the source has another one.
	hasOldToken atomic.Bool
	// Whether the link gets no new calls.
	isRetired atomic.Bool
	// Whether a replica of the node has lately failed a weak read.
	isSuspect atomic.Bool

	// Held while a message is made and sent, and taken before `mu`. It guards the next two fields.
	sending sync.Mutex
	stream  grpc.ClientStream
	buffer  []byte

	mu sync.Mutex
	// The attempts with ids above sentID are not sent yet.
	lastID, sentID uint64
	pending        map[uint64]*attempt
	queued         int // how many of these wait in the queue of a row
	// Whether the last request was answered in a message of its own, and no other one waits. gRPC has then written all
	// messages, so it takes the next one without blocking.
	isIdle bool
	// The number of pings and unary calls that wait for answers.
	invoked int
	// Whether a byte must come because something was sent, and `received` at that moment.
	hasAsked bool
	askedAt  uint64
	// Whether the monitor runs at its short period.
	isMonitored bool
	// When a retired link is closed although it is in use. Zero: never.
	closeAt time.Time
	failure *Error
}

// dial connects to a node, and returns when it has proved its cluster.
func (n *nodes) dial(address, target, token string, patience time.Duration) (*link, *Error) {
	security, failure := n.settings.secure(address, token)
	if failure != nil {
		return nil, failure
	}
	l := &link{
		nodes: n, address: address, target: target, token: token, pending: map[uint64]*attempt{},
		wake: make(chan struct{}, 1), alert: make(chan struct{}, 1),
	}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(handshaker{security, new(atomic.Bool), &l.received}),
		grpc.WithPerRPCCredentials(&n.settings.cluster),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(answerBytesMax)),
		grpc.WithStaticStreamWindowSize(streamWindowBytes),
		grpc.WithStaticConnWindowSize(connectionWindowBytes),
	}
	if target != address {
		// NO_PROXY may have the name, and not its IP addresses.
		options = append(options, grpc.WithNoProxy())
	}
	if security.Info().SecurityProtocol != "tls" || n.settings.tlsName == "" {
		options = append(options, grpc.WithAuthority(address))
	}
	var err error
	if l.conn, err = grpc.NewClient("passthrough:///"+target, options...); err != nil {
		return nil, invalid("addresses", err.Error())
	}
	l.ctx, l.cancel = context.WithCancel(n.ctx)
	if token != "" {
		l.ctx = metadata.AppendToOutgoingContext(l.ctx, "authorization", "Bearer "+token)
	}
	context.AfterFunc(l.ctx, func() {
		l.close("was closed")
		_ = l.conn.Close()
	})
	if failure = l.greet(patience); failure != nil {
		l.cancel()
		return nil, failure
	}
	return l, nil
}

func (l *link) greet(patience time.Duration) (err *Error) {
	began := time.Now()
	l.roundTrip.Store(int64(roundTripMax))
	ctx, cancel := context.WithTimeout(l.ctx, patience)
	defer cancel()
	if err = l.invoke(ctx, l.listEndpoints(&l.greeting)); err != nil {
		return err
	}
	l.dialTook = time.Since(began)
	return l.nodes.settings.cluster.check(l.address, l.greeting)
}

// start makes the link carry calls.
func (l *link) start() {
	l.nodes.settings.report(Connected, l.address, nil)
	go l.run()
	go l.monitor()
}

// isUsable reports whether new calls may use the link, which may be nil.
func (l *link) isUsable() bool {
	return l != nil && l.ctx.Err() == nil && !l.hasOldToken.Load() && !l.isRetired.Load()
}

func (l *link) leadsTo(address string) bool { return address == l.address || address == l.target }

// invoke makes one unary call. Its context must derive from that of the link.
func (l *link) invoke(ctx context.Context, m method) *Error {
	l.mu.Lock()
	l.invoked++
	l.expectBytes()
	l.mu.Unlock()
	err := m(ctx, l.conn)
	l.mu.Lock()
	l.invoked--
	l.mu.Unlock()
	if err == nil {
		return nil
	}
	return errorOfStatus(l.address, err)
}

// retire closes the link when its attempts and streams have ended, or after the limit if that is not 0.
func (l *link) retire(limit time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isRetired.Store(true)
	if limit != 0 && l.closeAt.IsZero() {
		l.closeAt = time.Now().Add(limit)
	}
	notify(l.alert)
}

func (l *link) close(why string) bool {
	return l.fail(&Error{Kind: ErrUnreachable, Message: "the connection to " + l.address + " " + why, isLocal: true})
}

// fail ends the link and all its attempts. The first error counts; fail reports whether this is the first.
func (l *link) fail(err *Error) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.failure == nil {
		l.failure = err
	}
	l.cancel()
	for _, a := range l.pending {
		l.abandon(a, l.failure)
	}
	return l.failure == err
}

// notify fills a channel that has room for one signal. It reports whether the channel was empty.
func notify(channel chan struct{}) bool {
	select {
	case channel <- struct{}{}:
		return true
	default:
		return false
	}
}

// handshaker counts the bytes that a link receives, and keeps gRPC from reconnecting it. The address may have a new
// owner, which only a new link checks.
type handshaker struct {
	credentials.TransportCredentials
	isUsed   *atomic.Bool
	received *atomic.Uint64
}

func (h handshaker) ClientHandshake(ctx context.Context, name string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if h.isUsed.Swap(true) {
		return nil, nil, errors.New("the connection has ended")
	}
	return h.TransportCredentials.ClientHandshake(ctx, name, countingConn{conn, h.received})
}

func (h handshaker) Clone() credentials.TransportCredentials {
	h.TransportCredentials = h.TransportCredentials.Clone()
	return h
}

type countingConn struct {
	net.Conn
	received *atomic.Uint64
}

func (c countingConn) Read(buffer []byte) (int, error) {
	count, err := c.Conn.Read(buffer)
	c.received.Add(uint64(count))
	return count, err
}
