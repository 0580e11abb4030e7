package meridian

import (
	"encoding/binary"
	"encoding/hex"
	"maps"
	"slices"
	"sync"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// A session token has a record for each partition: the format 1, and the partition, a log index and a version as
// big-endian numbers.
const recordBytes = 25

// The record of this partition has a version of the map as its log index.
const mapRecord = 0

// A record whose partition has this bit has an epoch of its bounds as its log index.
const epochMark = 1 << 62

// Session remembers what one user has written and read. Pass it as an option to writes and reads: a read then sees at
// least that, and any replica can serve it. The zero value has seen nothing. Goroutines can share a session. A nil
// session is no option: the read keeps its level.
type Session struct {
	mu   sync.Mutex
	seen map[uint64][2]uint64
}

// ResumeSession continues a session from its token, which may come from a program in another language.
func ResumeSession(token string) (*Session, error) {
	records, err := hex.DecodeString(token)
	isWhole := err == nil && len(records)%recordBytes == 0
	for record := range slices.Chunk(records, recordBytes) {
		isWhole = isWhole && record[0] == 1
	}
	if !isWhole {
		return nil, invalid("session_token", "the session token is damaged")
	}
	s := &Session{}
	s.join(records)
	return s, nil
}

// Token returns what the session has seen, in hexadecimal. It grows by up to 100 digits for each partition.
func (s *Session) Token() string { return hex.EncodeToString(s.encode()) }

func (s *Session) applyToWrite(w *Write) { w.session = s }

func (s *Session) applyToRead(r *reading) {
	if s != nil {
		r.session = s
		r.options.Consistency = pb.Consistency_CONSISTENCY_SESSION
		r.options.MaxStalenessMs = 0
	}
}

func (s *Session) encode() (token []byte) {
	if s == nil {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, partition := range slices.Sorted(maps.Keys(s.seen)) {
		token = append(token, 1)
		for _, number := range []uint64{partition, s.seen[partition][0], s.seen[partition][1]} {
			token = binary.BigEndian.AppendUint64(token, number)
		}
	}
	return token
}

func (s *Session) join(token []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.seen == nil {
		s.seen = map[uint64][2]uint64{}
	}
	for number := binary.BigEndian.Uint64; len(token) >= recordBytes; token = token[recordBytes:] {
		known := s.seen[number(token[1:])]
		s.seen[number(token[1:])] = [2]uint64{max(known[0], number(token[9:])), max(known[1], number(token[17:]))}
	}
}

// mapVersion returns the oldest version of the map by which a read of the session may be routed. The session may be nil.
func (s *Session) mapVersion() uint64 {
	if s == nil {
		return 0
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.seen[mapRecord][0]
}

// completeToken keeps later reads of a session from being routed by a map from before the partition's last split or merge.
// For a request without a Route, the node does that.
func (p *part) completeToken(info *pb.ReadInfo) []byte {
	token := info.SessionToken
	if p.Epoch.GetBounds() > 1 {
		token = appendRecord(token, mapRecord, p.table.mapVersion)
	}

	// After two changes that this client has missed, the keys may have left the partition and come back.
	if bounds := info.Epoch.GetBounds(); bounds >= p.Epoch.GetBounds()+2 {
		token = appendRecord(token, info.Partition|epochMark, bounds)
	}
	return token
}

func appendRecord(token []byte, partition, index uint64) []byte {
	record := [recordBytes]byte{1}
	binary.BigEndian.PutUint64(record[1:], partition)
	binary.BigEndian.PutUint64(record[9:], index)
	return append(token, record[:]...)
}

// partitionTime returns the version that the partition of a read had reached, or 0 if the answer does not say.
func partitionTime(info *pb.ReadInfo) uint64 {
	for token := info.GetSessionToken(); len(token) >= recordBytes; token = token[recordBytes:] {
		if binary.BigEndian.Uint64(token[1:]) == info.Partition {
			return binary.BigEndian.Uint64(token[17:])
		}
	}
	return 0
}

// observe takes note of the token of an answer. The session may be nil.
func (c *Client) observe(s *Session, token []byte) {
	if s != nil {
		s.join(token)
	}
	for ; len(token) >= recordBytes; token = token[recordBytes:] {
		c.nodes.see(binary.BigEndian.Uint64(token[17:]))
	}
}
