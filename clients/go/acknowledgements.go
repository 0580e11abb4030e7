package meridian

import (
	"math"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// A partition remembers answers until a later write acknowledges them. So Close sends a last write, which changes nothing:
// it deletes a row that the session has written, if the row has a version that no row can have.
const (
	// About what a partition counts for one answer, besides previous rows.
	answerBytes = 128
	// An acknowledgement leaves an answer of its own. So a partition gets one only if it remembers more than this.
	unacknowledgedBytesMax = 2 * answerBytes
	// Close acknowledges this many sessions of each kind, in this many partitions each.
	latestSessionsMax, partitionsMax = 8, 1024
)

// firstRow is the row by which a write finds its partition.
type firstRow struct {
	keyspace string
	key      []byte
}

// answers is what one partition remembers of a session.
type answers struct {
	// That of the latest write.
	row             firstRow
	highestSequence uint64
	// The partition may remember this many bytes, or less.
	bytes int
}

// note records that a partition remembers this reply.
func (w *writeSessions) note(s *writeSession, number *pb.WriteSession, row firstRow, reply *pb.Reply) {
	partition, bytes := rememberedOf(reply)
	w.mu.Lock()
	defer w.mu.Unlock()
	known := s.remembered[partition]
	if known == nil {
		if partition == 0 || len(s.remembered) == partitionsMax {
			return
		}
		known = &answers{}
		s.remembered[partition] = known
	}
	if number.AcknowledgedBelow > known.highestSequence {
		known.bytes = 0
	}
	known.bytes += bytes
	known.highestSequence = max(known.highestSequence, number.Sequence)
	known.row = firstRow{row.keyspace, append(known.row.key[:0], row.key...)}
}

// rememberedOf returns the partition that remembers a reply, or 0, and about how many bytes that takes.
func rememberedOf(reply *pb.Reply) (partition uint64, bytes int) {
	add := func(write *pb.WriteReply) {
		bytes += answerBytes + len(write.GetPrevious().GetValue())
		if partition == 0 {
			partition = write.GetInfo().GetPartition()
		}
	}
	if write := reply.GetWrite(); write != nil {
		add(write)
	}
	for _, item := range reply.GetBatch().GetItems() {
		add(item.GetWrite())
	}
	for _, write := range reply.GetBatch().GetTransaction().GetWrites() {
		add(write)
	}
	return partition, bytes
}

// takeAcknowledgements returns a write for each partition that remembers much.
func (w *writeSessions) takeAcknowledgements() (writes []*pb.DeleteRequest) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, s := range w.latest {
		for _, known := range s.remembered {
			if known.bytes <= unacknowledgedBytesMax || s.next-s.lowest >= numbersMax {
				continue
			}
			number := &pb.WriteSession{}
			s.take(number)
			never := &pb.Condition{Must: &pb.Condition_Version{Version: math.MaxUint64}}
			writes = append(writes, &pb.DeleteRequest{
				Keyspace: known.row.keyspace, Key: known.row.key, Condition: never, Session: number,
			})
		}
		clear(s.remembered)
	}
	return writes
}

// acknowledge lets the partitions forget the answers to all writes that are over, in the background.
func (c *Client) acknowledge() {
	for _, deletion := range append(c.sessions.takeAcknowledgements(), c.previousSessions.takeAcknowledgements()...) {
		c.cleanUp(func(last call) { _, _ = last.ask(&pb.Request{Op: &pb.Request_Delete{Delete: deletion}}) })
	}
}
