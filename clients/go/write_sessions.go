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
}

type writeSession struct {
	opened *pb.OpenSessionReply
	began  time.Time
	// The writes below `lowest` have ended. `isOver` tells that for each number from there on.
	lowest uint64
	isOver []bool
}

type ticket struct {
	session *writeSession
	number  *pb.WriteSession
}

// next returns the next number. If the current session has none, it begins `opened`, or fails if that is nil.
func (w *writeSessions) next(opened *pb.OpenSessionReply) (ticket, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.current == nil || len(w.current.isOver) >= numbersMax || time.Since(w.current.began) > sessionAgeMax {
		if opened == nil {
			return ticket{}, false
		}
		w.current = &writeSession{opened: opened, began: time.Now(), lowest: 1}
	}
	s := w.current
	sequence := s.lowest + uint64(len(s.isOver))
	s.isOver = append(s.isOver, false)
	return ticket{s, &pb.WriteSession{
		ClientId: s.opened.ClientId, Opened: s.opened.Opened, Sequence: sequence, AcknowledgedBelow: s.lowest,
	}}, true
}

// finish notes that the write will not be sent again. If a partition has refused its session, later writes get a new one.
func (w *writeSessions) finish(t ticket, isRefused bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := t.session
	s.isOver[t.number.Sequence-s.lowest] = true
	for len(s.isOver) > 0 && s.isOver[0] {
		s.lowest, s.isOver = s.lowest+1, s.isOver[1:]
	}
	if isRefused && w.current == s {
		w.current = nil
	}
}
