package meridian

import (
	"sync"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// A partition remembers the answers to this many numbers of a session. If more writes pass a slow one, they get a new
// session, so that the slow one can still be retried.
const numbersMax = 4096

// A partition forgets a session after an idle hour. A deletion of a range that meets such a partition halfway
// cannot be retried, so a session is used for less time.
const sessionAgeMax = 30 * time.Minute

// writeSessions gives each write a session and a number in it.
type writeSessions struct {
	mu      sync.Mutex
	current *writeSession
	// The latest sessions, the oldest first.
	latest []*writeSession
	// Not nil while a call opens a session. It is closed when that has succeeded or failed.
	opening chan struct{}
}

type writeSession struct {
	opened *pb.OpenSessionReply
	began  time.Time
	// The writes from `lowest` up to `next` may still be sent. `isOver` is a ring that marks those that have ended.
	lowest, next uint64
	isOver       [numbersMax]bool
	// By the id of the partition.
	remembered map[uint64]*answers
}

func (s *writeSession) hasRoom() bool {
	return s != nil && s.next-s.lowest < numbersMax && time.Since(s.began) < sessionAgeMax
}

// next sets the next number. If there is no session with room, one call opens one, and the others wait for it.
func (w *writeSessions) next(c *call, number *pb.WriteSession) (*writeSession, *Error) {
	w.mu.Lock()
	for !w.current.hasRoom() {
		opening := w.opening
		if opening == nil {
			w.opening = make(chan struct{})
		}
		w.mu.Unlock()
		if opening == nil {
			if err := w.open(c); err != nil {
				return nil, err
			}
		} else if !c.await(opening, time.Until(c.deadline)) {
			return nil, c.final(nil, NotApplied)
		}
		w.mu.Lock()
	}
	defer w.mu.Unlock()
	w.current.take(number)
	return w.current, nil
}

// take sets the next number of the session.
func (s *writeSession) take(number *pb.WriteSession) {
	number.ClientId = s.opened.GetClientId()
	number.Opened = s.opened.GetOpened()
	number.Sequence = s.next
	number.AcknowledgedBelow = s.lowest
	s.next++
}

func (w *writeSessions) open(write *call) *Error {
	c := call{client: write.client, ctx: write.ctx, deadline: write.deadline}
	reply, err := c.ask(&pb.Request{Op: &pb.Request_OpenSession{OpenSession: &pb.OpenSessionRequest{}}})
	w.mu.Lock()
	defer w.mu.Unlock()
	if err == nil {
		w.current = &writeSession{opened: reply.GetOpenSession(), began: time.Now(), lowest: 1, next: 1}
		w.current.remembered = map[uint64]*answers{}
		w.latest = append(w.latest[max(0, len(w.latest)+1-latestSessionsMax):], w.current)
	}
	close(w.opening)
	w.opening = nil
	return err
}

// finish notes that the write will not be sent again. If a partition has refused its session, later writes get a new one.
func (w *writeSessions) finish(s *writeSession, sequence uint64, isRefused bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	s.isOver[sequence%numbersMax] = true
	for s.isOver[s.lowest%numbersMax] {
		s.isOver[s.lowest%numbersMax] = false
		s.lowest++
	}
	if isRefused && w.current == s {
		w.current = nil
	}
}
