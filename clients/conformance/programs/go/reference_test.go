package main

import (
	"errors"
	"testing"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
	"github.com/meridian-kv/meridian/clients/go/meridiantest"
)

func TestAMirrorOfIntegersAndTheFactsOfResults(t *testing.T) {
	ctx := t.Context()
	client := meridiantest.Start(t, "--nodes=1").Client
	if _, err := client.CreateKeyspace(ctx, "digits", meridian.KeyspaceSettings{IntegerKeys: true, IntegerLimit: 10}); err != nil {
		t.Fatal(err)
	}
	rows := client.Keyspace("digits")
	_, err := rows.Put(ctx, meridian.IntKey(10), nil)
	if refusal, _ := errors.AsType[*meridian.Error](err); refusal == nil || refusal.Metadata["max"] != "10" || refusal.Retryable() {
		t.Error(err)
	}

	nine := meridian.IntKey(9)
	mirror, err := rows.Mirror(ctx, meridian.Only(nine))
	if err != nil {
		t.Fatal(err)
	}
	for _, existed := range []bool{false, true} {
		changed := mirror.Changed()
		written, err := rows.Put(ctx, nine, nil, meridian.TTL(time.Hour), meridian.ReturnPrevious())
		if err != nil || written.Existed != existed || (written.Previous != nil) != existed {
			t.Fatal(written, err)
		}
		<-changed
		if row, _ := mirror.Get(nine); row.Version != written.Version || row.Expires.IsZero() {
			t.Error(row)
		}
	}
}
