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

// fields steps through an encoded message.
type fields struct {
	rest []byte
	err  error
	// The current field. Its type decides which of the two values is set.
	number  protowire.Number
	integer uint64
	bytes   []byte
}

// next returns false at the end of the message, and after an error.
func (f *fields) next() bool {
	if len(f.rest) == 0 {
		return false
	}
	number, kind, length := protowire.ConsumeTag(f.rest)
	if length < 0 {
		f.err = errDamaged
		return false
	}
	value := f.rest[length:]
	f.number = number
	f.integer = 0
	f.bytes = nil
	switch kind {
	case protowire.BytesType:
		f.bytes, length = protowire.ConsumeBytes(value)
	case protowire.VarintType:
		f.integer, length = protowire.ConsumeVarint(value)
	case protowire.Fixed64Type:
		f.integer, length = protowire.ConsumeFixed64(value)
	default:
		length = protowire.ConsumeFieldValue(number, kind, value)
	}
	if length < 0 {
		f.err = errDamaged
		return false
	}
	f.rest = value[length:]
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
