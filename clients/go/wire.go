package meridian

import (
	"errors"
	"math/bits"
	"sync"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
)

var errDamaged = errors.New("a field of an answer is incomplete")

// encodedCodec passes on messages that are encoded already. It is an option of single calls.
type encodedCodec struct{}

// Name is empty, so that the content type stays application/grpc.
func (encodedCodec) Name() string { return "" }

func (encodedCodec) Marshal(message any) (mem.BufferSlice, error) {
	return mem.BufferSlice{message.(mem.SliceBuffer)}, nil
}

// Unmarshal returns a buffer that the receiver must free.
func (encodedCodec) Unmarshal(data mem.BufferSlice, message any) error {
	*message.(*mem.Buffer) = data.MaterializeToBuffer(&messages)
	return nil
}

// messagePool has buffers for each power of two. gRPC's pool would clear 1 MiB for each message above 32 KiB.
type messagePool [bits.UintSize]sync.Pool

var messages messagePool

func (p *messagePool) Get(length int) *[]byte {
	power := bits.Len(uint(length - 1))
	buffer, ok := p[power].Get().(*[]byte)
	if !ok {
		buffer = new(make([]byte, 1<<power))
	}
	*buffer = (*buffer)[:length]
	return buffer
}

func (p *messagePool) Put(buffer *[]byte) { p[bits.Len(uint(cap(*buffer)-1))].Put(buffer) }

// fields steps through an encoded message. It keeps positions, because writing a slice costs more during a garbage collection.
type fields struct {
	message []byte
	err     error
	// The current field: its value if that is a number, and otherwise the place of its bytes.
	number     protowire.Number
	integer    uint64
	start, end int
}

func (f *fields) bytes() []byte { return f.message[f.start:f.end:f.end] }

// next returns false at the end of the message, and after an error.
func (f *fields) next() bool {
	rest := f.message[f.end:]
	if len(rest) == 0 {
		return false
	}

	// Most fields are bytes, with a tag of one byte and a length of one or two.
	if len(rest) > 2 && rest[0]&0x87 == byte(protowire.BytesType) && rest[1]&rest[2] < 0x80 {
		head := 2
		length := int(rest[1])
		if length >= 0x80 {
			head = 3
			length += int(rest[2])<<7 - 0x80
		}
		if head+length <= len(rest) {
			f.number = protowire.Number(rest[0] >> 3)
			f.integer = 0
			f.start = f.end + head
			f.end = f.start + length
			return true
		}
	}

	// Most other tags have one byte, too.
	number, kind := protowire.DecodeTag(uint64(rest[0]))
	tagLength := 1
	if rest[0] >= 0x80 {
		number, kind, tagLength = protowire.ConsumeTag(rest)
	}
	var content []byte
	length := -1
	f.integer = 0
	switch {
	case tagLength < 0:
	case kind == protowire.BytesType:
		content, length = protowire.ConsumeBytes(rest[tagLength:])
	case kind == protowire.VarintType:
		f.integer, length = protowire.ConsumeVarint(rest[tagLength:])
	case kind == protowire.Fixed64Type:
		f.integer, length = protowire.ConsumeFixed64(rest[tagLength:])
	default:
		length = protowire.ConsumeFieldValue(number, kind, rest[tagLength:])
	}
	if length < 0 {
		f.err = errDamaged
		return false
	}
	f.number = number
	f.end += tagLength + length
	f.start = f.end - len(content)
	return true
}

// find moves on to the next field with this number, and reports whether there is one.
func (f *fields) find(number protowire.Number) bool {
	for f.next() {
		if f.number == number {
			return true
		}
	}
	return false
}
