package meridian

import (
	"bytes"
	"math/rand/v2"
	"strconv"
	"testing"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/protobuf/proto"
)

func TestAPageHasRowsOfAnySizes(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	for range 500 {
		sent := &pb.ScanReply{NextPageToken: []byte("next"), Skipped: 300}
		bitsMax := 1 + random.IntN(16)
		for at := range 1 + random.IntN(100) {
			value := bytes.Repeat([]byte{byte(random.Uint32())}, random.IntN(1<<random.IntN(bitsMax)))
			sent.Rows = append(sent.Rows, &pb.Row{Key: []byte(strconv.Itoa(at)), Value: value, Version: random.Uint64()})
		}
		message, _ := proto.Marshal(sent)

		var page scanPage
		if err := page.decode(message); err != nil || page.rowCount != uint64(len(sent.Rows)) {
			t.Fatalf("%d of %d rows: %v", page.rowCount, len(sent.Rows), err)
		}
		left := sent.Rows
		isSame, err := page.each(func(row Row) bool {
			expected := left[0]
			left = left[1:]
			return row.Key == string(expected.Key) && bytes.Equal(row.Value, expected.Value) && row.Version == expected.Version
		})
		if !isSame || len(left) > 0 {
			t.Fatalf("a row is wrong or missing, %d before the end: %v", len(left), err)
		}

		onlyRows, _ := proto.Marshal(&pb.ScanReply{Rows: sent.Rows})
		if page.decode(onlyRows[:len(onlyRows)-1]) == nil {
			t.Fatal("a page without its last byte is accepted")
		}
	}
}
