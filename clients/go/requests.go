package meridian

import (
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

const (
	// What a call needs beside its request, for PendingBytesMax.
	callBytes = 1 << 10
	// A write tries this many sessions. Partitions refuse old ones, and those of a node with a wrong clock.
	sessionsMax = 3
)

// send sends a request over a pipeline, with retries.
// A Route saves the node much work. After a failure it is removed, and the node finds the partition itself.
func (c call) send(request *pb.Request, decode decoder) *Error {
	size := request.SizeVT()
	bytes := int64(size + callBytes)
	defer c.client.pendingBytes.Add(-bytes)
	if c.client.pendingBytes.Add(bytes) > c.client.settings.pendingBytesMax {
		err := &Error{Kind: ErrOverloaded, Message: "too many calls of this client wait for answers", RetryAfter: pauseMax}
		if c.isWrite {
			err.Outcome = NotApplied
		}
		return err
	}
	a := newAttempt(size)
	defer a.release()
	if _, err := request.MarshalToSizedBufferVT(a.body); err != nil {
		return c.final(invalid("request", err.Error()), NotApplied)
	}
	a.trace = c.observed.trace()
	a.ctx = c.ctx
	a.deadline = c.deadline
	options := request.GetGet().GetOptions()
	a.isQueued = options.GetReserveFor() != 0 || options.GetLockWaiter() != 0
	return c.retry(func(l *link) *Error {
		// The leader limits the wait for a turn by the deadline that it gets.
		a.isRoutedRead = request.Route != nil && !c.isWrite && !a.isQueued
		err := l.exchange(a)
		if err == nil {
			err = decode(a.answer)
			a.message.Free()
		}
		if err != nil && request.Route != nil {
			err = errorOfReplica(err)
			request.Route = nil
			a.body = a.body[:request.SizeVT()]
			// It was encoded before.
			_, _ = request.MarshalToSizedBufferVT(a.body)
		}
		return err
	})
}

// errorOfReplica interprets the error of an attempt that has named its partition.
func errorOfReplica(err *Error) *Error {
	switch err.Kind {
	case "WRONG_PARTITION", "NOT_LEADER", ErrKeyspaceUnknown:
		// The node may only have another map than the client.
		return &Error{Kind: "LEADER_UNKNOWN", Outcome: err.Outcome, Message: err.Message, isMisrouted: true}
	case "SESSION_EXPIRED":
		// A replica says "unknown" only because of earlier attempts, and this is the first.
		return err.with(NotApplied)
	}
	return err
}

// decoder reads an encoded Reply. It must keep none of these bytes.
type decoder func(answer []byte) *Error

// into decodes into the messages that `reply` has already.
func into(reply *pb.Reply) decoder {
	return func(answer []byte) *Error { return decode(answer, reply) }
}

func damaged(err error) *Error {
	return &Error{Kind: "INTERNAL", Message: "the answer of the node is damaged: " + err.Error()}
}

func decode(answer []byte, reply *pb.Reply) *Error {
	prepared := reply.Result
	if err := reply.UnmarshalVT(answer); err != nil {
		return damaged(err)
	}
	if failure := reply.GetError(); failure != nil {
		reply.Result = prepared
		return errorOfReply(failure)
	}
	return nil
}

// ask sends a request that is no write, and returns its answer.
func (c call) ask(request *pb.Request) (*pb.Reply, *Error) {
	reply := &pb.Reply{}
	return reply, c.send(request, into(reply))
}

// write sends a write under one sequence number, so that it is applied once. `number` is the session in the request.
func (c call) write(sessions *writeSessions, request *pb.Request, number *pb.WriteSession, row firstRow, reply *pb.Reply) *Error {
	c.isWrite = true
	for count := 1; ; count++ {
		session, err := sessions.next(&c, number)
		if err != nil {
			return err.with(NotApplied)
		}
		sequence := number.Sequence
		err = c.send(request, into(reply))
		isRefused := err != nil && (err.Kind == "SESSION_EXPIRED" || err.Kind == "SESSION_AHEAD")
		sessions.finish(session, sequence, isRefused)
		if err == nil {
			sessions.note(session, number, row, reply)
		}
		// A new session knows nothing of earlier attempts, so it may repeat only a write that was not applied.
		if !isRefused || err.Outcome != NotApplied || count == sessionsMax {
			return err
		}
		c.first = nil
		if err.Kind == "SESSION_AHEAD" {
			// The home node has opened the session, so its clock is wrong.
			if s := c.client.nodes.leave(c.client.nodes.current.Load()); s != nil {
				c.await(s.done, time.Until(c.deadline))
			}
		}
	}
}
