package meridian

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
)

const (
	// A message takes further requests while it stays below this size.
	messageBytes = 256 << 10
	// The largest answer is a batch of gets, or the changes of one transaction with their previous rows.
	answerBytesMax = 64 << 20
	// Room in a message for the fields around a request.
	envelopeBytes = 64
	// A node answers when the limit of an attempt has passed. This is the time for that answer to arrive.
	answerSlack = 250 * time.Millisecond
	// One timer for all attempts costs less than one for each.
	sweepEvery = 50 * time.Millisecond
)

// link is the connection to one node, with one Kv.Pipeline.
type link struct {
	address string
	// One of the results of resolve for the address.
	target string
	conn   *grpc.ClientConn
	// Carries the token, and ends with the link.
	ctx    context.Context
	cancel context.CancelFunc
	opened time.Time
	// The first answer of the node.
	greeting *pb.ListEndpointsReply
	watches  atomic.Int32
	wake     chan struct{}

	mu         sync.Mutex
	lastID     uint64
	pending    map[uint64]*attempt
	unsent     []*attempt
	heard      time.Time
	isSweeping bool
	isRetired  bool
	failure    *Error
}

// attempt is a request that waits for its answer.
type attempt struct {
	id uint64
	// The encoded request. Nil once it is sent or abandoned.
	body            []byte
	limit           time.Duration
	began, deadline time.Time
	reply           *pb.Reply
	err             *Error
	done            chan struct{}
}

// dial connects to a node, and returns when it has proved its cluster. The link ends with ctx.
func dial(ctx context.Context, address, target string, s *settings, patience time.Duration) (*link, *Error) {
	security, token, failure := s.secure(address)
	if failure != nil {
		return nil, failure
	}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(oneConnection{security, new(atomic.Bool)}),
		grpc.WithPerRPCCredentials(&s.cluster),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(answerBytesMax)),
	}
	if target != address {
		// NO_PROXY may have the name, and not its IP addresses.
		options = append(options, grpc.WithNoProxy())
	}
	if security.Info().SecurityProtocol != "tls" || s.tlsName == "" {
		options = append(options, grpc.WithAuthority(address))
	}
	conn, err := grpc.NewClient("passthrough:///"+target, options...)
	if err != nil {
		return nil, invalid("addresses", err.Error())
	}
	if token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token)
	}
	l := &link{address: address, target: target, conn: conn, wake: make(chan struct{}, 1), pending: map[uint64]*attempt{}}
	l.ctx, l.cancel = context.WithCancel(ctx)
	context.AfterFunc(l.ctx, func() {
		l.fail(&Error{Kind: ErrUnreachable, Message: "the connection to " + address + " was closed"})
		_ = conn.Close()
	})
	if l.greeting, failure = l.ping(patience); failure == nil {
		failure = s.cluster.check(l, patience)
	}
	if failure != nil {
		l.cancel()
		return nil, failure
	}
	l.opened = time.Now()
	return l, nil
}

func (l *link) ping(patience time.Duration) (*pb.ListEndpointsReply, *Error) {
	ctx, cancel := context.WithTimeout(l.ctx, patience)
	defer cancel()
	reply, err := pb.NewTopologyClient(l.conn).ListEndpoints(ctx, &pb.ListEndpointsRequest{})
	if err != nil {
		return nil, errorOfStatus(l.address, err)
	}
	return reply, nil
}

// call makes one attempt, which may take `limit`. An error has the outcome that a write would have.
func (l *link) call(ctx context.Context, body []byte, limit time.Duration, deadline time.Time) (*pb.Reply, *Error) {
	if most := l.greeting.MessageBytesMax; uint64(len(body)+envelopeBytes) > most {
		message := fmt.Sprintf("the request has %d bytes, and a node accepts %d", len(body), most)
		return nil, &Error{Kind: "BATCH_TOO_LARGE", Outcome: NotApplied, Message: message}
	}
	a := &attempt{body: body, limit: limit, began: time.Now(), deadline: deadline, done: make(chan struct{})}
	l.mu.Lock()
	if l.failure != nil {
		defer l.mu.Unlock()
		return nil, l.failure.with(NotApplied)
	}
	l.lastID++
	a.id = l.lastID
	l.pending[a.id], l.unsent = a, append(l.unsent, a)
	l.sweepLater()
	l.mu.Unlock()
	select {
	case l.wake <- struct{}{}:
	default:
	}
	select {
	case <-a.done:
	case <-ctx.Done():
		l.mu.Lock()
		l.abandon(a, errorOfContext(ctx))
		l.mu.Unlock()
	}
	return a.reply, a.err
}

// abandon fails an attempt unless it has ended. The caller holds the mutex.
func (l *link) abandon(a *attempt, err *Error) {
	if l.pending[a.id] == nil {
		return
	}
	delete(l.pending, a.id)
	// A node of another cluster refuses the pipeline before it reads a request.
	if a.err = err.with(Unknown); a.body != nil || err.Kind == ErrClusterMismatch {
		a.err.Outcome, a.body = NotApplied, nil
	}
	close(a.done)
}

// run carries requests and answers until the stream ends.
func (l *link) run(seen *atomic.Uint64) {
	stream, err := pb.NewKvClient(l.conn).Pipeline(l.ctx)
	if err == nil {
		go l.send(stream, seen)
		err = l.receive(stream)
	}
	failure := errorOfStatus(l.address, err)
	if failure.Kind != ErrClusterMismatch {
		// The status may blame one request, so its kind must not reach the others.
		failure = &Error{Kind: ErrUnreachable, Message: failure.Message}
	}
	l.fail(failure)
}

func (l *link) send(stream pb.Kv_PipelineClient, seen *atomic.Uint64) {
	for {
		select {
		case <-l.ctx.Done():
			return
		case <-l.wake:
		}
		// Callers that have just got their answers add their next requests to this message.
		runtime.Gosched()
		for requests := l.take(); len(requests) > 0; requests = l.take() {
			message := &pb.PipelineRequest{Seen: seen.Load()}
			message.ProtoReflect().SetUnknown(requests)
			if stream.Send(message) != nil {
				return
			}
		}
	}
}

// take returns the next requests, encoded as PipelineRequest.requests.
func (l *link) take() (requests []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	count, bytes := 0, 0
	for ; count < len(l.unsent) && (bytes == 0 || bytes+len(l.unsent[count].body) < messageBytes); count++ {
		if body := l.unsent[count].body; body != nil {
			bytes += len(body) + envelopeBytes
		}
	}
	requests = make([]byte, 0, bytes)
	for _, a := range l.unsent[:count] {
		if a.body == nil {
			continue
		}
		// Request.id and Request.deadline_ms.
		head := protowire.AppendVarint(protowire.AppendTag(make([]byte, 0, 24), 1, protowire.VarintType), a.id)
		head = protowire.AppendTag(head, 2, protowire.VarintType)
		head = protowire.AppendVarint(head, uint64(max(1, a.limit.Milliseconds())))
		requests = protowire.AppendTag(requests, 1, protowire.BytesType)
		requests = protowire.AppendVarint(requests, uint64(len(head)+len(a.body)))
		requests, a.body = append(append(requests, head...), a.body...), nil
	}
	clear(l.unsent[:count])
	l.unsent = l.unsent[count:]
	return requests
}

func (l *link) receive(stream pb.Kv_PipelineClient) error {
	for {
		message, err := stream.Recv()
		if err != nil {
			return err
		}
		l.mu.Lock()
		l.heard = time.Now()
		for _, reply := range message.Replies {
			if a := l.pending[reply.Id]; a != nil {
				delete(l.pending, a.id)
				if a.reply = reply; reply.GetError() != nil {
					a.reply, a.err = nil, errorOfReply(reply.GetError())
				}
				close(a.done)
			}
		}
		l.mu.Unlock()
	}
}

// sweepLater starts the timer of sweep. The caller holds the mutex.
func (l *link) sweepLater() {
	if !l.isSweeping {
		l.isSweeping = true
		time.AfterFunc(sweepEvery, l.sweep)
	}
}

// sweep fails the attempts that are late. While a node answers other requests, it is busy and not frozen.
func (l *link) sweep() {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	for _, a := range l.pending {
		if now.After(a.deadline) || min(now.Sub(a.began), now.Sub(l.heard)) > a.limit+answerSlack {
			l.abandon(a, &Error{Kind: ErrDeadlineExceeded, Message: l.address + " has not answered in time"})
		}
	}
	l.unsent = slices.DeleteFunc(l.unsent, func(a *attempt) bool { return a.body == nil })
	if l.isSweeping = false; len(l.pending) > 0 {
		l.sweepLater()
	} else if l.isRetired {
		l.cancel()
	}
}

// retire closes the link when its attempts have ended.
func (l *link) retire() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isRetired = true
	l.sweepLater()
}

func (l *link) fail(err *Error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.failure == nil {
		l.failure = err
	}
	for _, a := range l.pending {
		l.abandon(a, l.failure)
	}
	l.cancel()
}
