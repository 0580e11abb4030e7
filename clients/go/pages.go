package meridian

import (
	"bytes"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/protobuf/encoding/protowire"
)

// The numbers of fields of Reply, ScanReply and Row. PackedRows has its rows in the same field as ScanReply.
const (
	fieldScan protowire.Number = 15

	fieldRows, fieldNextPageToken, fieldReads, fieldCovered protowire.Number = 1, 2, 3, 5
	fieldPackedRows, fieldChecks, fieldSkipped              protowire.Number = 6, 7, 11

	fieldKey, fieldValue, fieldVersion, fieldExpires, fieldLease protowire.Number = 1, 2, 3, 4, 5
)

// Values lie in copies of up to this size. So they take few allocations, and a row that the caller keeps does not keep its page.
const pieceBytes = 8 << 10

// scanPage is a ScanReply, read without a message for each row. The next page reuses its memory, except for the pieces.
type scanPage struct {
	// Each is an encoded PackedRows.
	pieces    [][]byte
	rowCount  uint64
	nextToken []byte
	reads     []*pb.ReadInfo
	checks    []*pb.RangeCheck
	// An encoded Covered. Few scans need it.
	covered []byte
	skipped uint64
	// The first element of `reads`.
	first readInfo
}

// readInfo is a ReadInfo with room for its parts.
type readInfo struct {
	info      pb.ReadInfo
	epoch     pb.Epoch
	staleness pb.Staleness
	cost      pb.ScanCost
}

func (r *readInfo) reset() *pb.ReadInfo {
	token := r.info.SessionToken[:0]
	*r = readInfo{}
	r.info.SessionToken = token
	r.info.Epoch = &r.epoch
	r.info.Staleness = &r.staleness
	r.info.Scan = &r.cost
	return &r.info
}

func (p *scanPage) reset() {
	clear(p.pieces)
	p.pieces = p.pieces[:0]
	p.rowCount = 0
	p.nextToken = nil
	p.reads = p.reads[:0]
	p.checks = nil
	p.covered = p.covered[:0]
	p.skipped = 0
}

// decodeReply is a decoder.
func (p *scanPage) decodeReply(answer []byte) *Error {
	reply := fields{message: answer}
	if !reply.find(fieldScan) {
		if err := decode(answer, &pb.Reply{}); err != nil {
			return err
		}
		return damaged(errDamaged)
	}
	if err := p.decode(reply.bytes()); err != nil {
		return damaged(err)
	}
	return nil
}

// decode reads an encoded ScanReply.
func (p *scanPage) decode(message []byte) (err error) {
	p.reset()
	f := fields{message: message}
	hasPlainRows := false
	for f.next() {
		switch f.number {
		case fieldRows:
			hasPlainRows = true
		case fieldPackedRows:
			err = p.addRows(f.bytes())
		case fieldNextPageToken:
			p.nextToken = bytes.Clone(f.bytes())
		case fieldReads:
			err = p.addRead(f.bytes())
		case fieldCovered:
			p.covered = append(p.covered, f.bytes()...)
		case fieldChecks:
			check := &pb.RangeCheck{}
			p.checks = append(p.checks, check)
			err = check.UnmarshalVT(f.bytes())
		case fieldSkipped:
			p.skipped = f.integer
		}
		if err != nil {
			return err
		}
	}
	if hasPlainRows {
		return p.addRows(message)
	}
	return f.err
}

func (p *scanPage) addRead(message []byte) error {
	if len(p.reads) == 0 {
		p.reads = append(p.reads, p.first.reset())
	} else {
		p.reads = append(p.reads, &pb.ReadInfo{})
	}
	return p.reads[len(p.reads)-1].UnmarshalVT(message)
}

// addRows copies the rows of a message into pieces. A larger row gets a piece of its own.
func (p *scanPage) addRows(message []byte) error {
	f := fields{message: message}
	for start := 0; f.next(); start = f.end {
		if f.number != fieldRows {
			continue
		}

		// Stepping through the message would wait for memory at each row. So the copy comes first, and is then in the cache.
		// It ends with a whole row if the rows are as long as this one.
		rowBytes := f.end - start
		end := min(start+rowBytes*max(1, pieceBytes/rowBytes), len(message))
		piece := fields{message: bytes.Clone(message[start:end])}
		for piece.find(fieldRows) {
			p.rowCount++
			f.end = start + piece.end
		}
		p.pieces = append(p.pieces, piece.message[:f.end-start])
	}
	return f.err
}

// each passes the rows to a function until that returns false. It reports whether the function has accepted all.
func (p *scanPage) each(take func(Row) bool) (bool, *Error) {
	for _, piece := range p.pieces {
		rows := fields{message: piece}
		for rows.find(fieldRows) {
			if row, err := decodeRow(rows.bytes()); err != nil {
				return false, damaged(err)
			} else if !take(row) {
				return false, nil
			}
		}
	}
	return true, nil
}

// lastKey needs a page with rows.
func (p *scanPage) lastKey() []byte {
	var row fields
	rows := fields{message: p.pieces[len(p.pieces)-1]}
	for rows.find(fieldRows) {
		row.message = rows.bytes()
	}
	if !row.find(fieldKey) {
		return nil
	}
	return row.bytes()
}

// decodeRow leaves the value in the message, without room for an append.
func decodeRow(message []byte) (Row, error) {
	var r Row
	f := fields{message: message}
	for f.next() {
		switch f.number {
		case fieldKey:
			r.Key = string(f.bytes())
		case fieldValue:
			r.Value = f.bytes()
		case fieldVersion:
			r.Version = f.integer
		case fieldExpires:
			r.Expires = timeOf(f.integer)
		case fieldLease:
			r.Lease = f.integer
		}
	}
	return r, f.err
}

// timeOf returns the zero time for 0.
func timeOf(millis uint64) time.Time {
	if millis == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(millis))
}
