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

// scanPage is a ScanReply, read without a message for each row. The next page reuses its memory, except for keys and
// values. Each of those has its own, so that a row which the caller keeps does not keep its page.
type scanPage struct {
	rows      []Row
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
	clear(p.rows)
	p.rows = p.rows[:0]
	p.nextToken = nil
	p.reads = p.reads[:0]
	p.checks = nil
	p.covered = p.covered[:0]
	p.skipped = 0
}

// decodeReply is a decoder.
func (p *scanPage) decodeReply(answer []byte) *Error {
	reply := fields{rest: answer}
	if !reply.find(fieldScan) {
		if err := decode(answer, &pb.Reply{}); err != nil {
			return err
		}
		return damaged(errDamaged)
	}
	if err := p.decode(reply.bytes); err != nil {
		return damaged(err)
	}
	return nil
}

// decode reads an encoded ScanReply.
func (p *scanPage) decode(message []byte) (err error) {
	p.reset()
	f := fields{rest: message}
	for f.next() {
		switch f.number {
		case fieldRows:
			err = p.addRow(f.bytes)
		case fieldPackedRows:
			err = p.addRows(f.bytes)
		case fieldNextPageToken:
			p.nextToken = bytes.Clone(f.bytes)
		case fieldReads:
			err = p.addRead(f.bytes)
		case fieldCovered:
			p.covered = append(p.covered, f.bytes...)
		case fieldChecks:
			check := &pb.RangeCheck{}
			p.checks = append(p.checks, check)
			err = check.UnmarshalVT(f.bytes)
		case fieldSkipped:
			p.skipped = f.integer
		}
		if err != nil {
			return err
		}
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

func (p *scanPage) addRows(packed []byte) error {
	f := fields{rest: packed}
	for f.find(fieldRows) {
		if err := p.addRow(f.bytes); err != nil {
			return err
		}
	}
	return f.err
}

func (p *scanPage) addRow(message []byte) error {
	p.rows = append(p.rows, Row{})
	row := &p.rows[len(p.rows)-1]
	f := fields{rest: message}
	for f.next() {
		switch f.number {
		case fieldKey:
			row.Key = string(f.bytes)
		case fieldValue:
			row.Value = bytes.Clone(f.bytes)
		case fieldVersion:
			row.Version = f.integer
		case fieldExpires:
			row.Expires = timeOf(f.integer)
		case fieldLease:
			row.Lease = f.integer
		}
	}
	return f.err
}

// timeOf returns the zero time for 0.
func timeOf(millis uint64) time.Time {
	if millis == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(millis))
}
