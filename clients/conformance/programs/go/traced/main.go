// Runs the OpenTelemetry hook of docs/use/go.md, which install.sh puts beside this file. Prints the spans of the hook.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
	sdk "go.opentelemetry.io/otel/sdk/trace"
)

type printer struct{}

func (printer) ExportSpans(_ context.Context, spans []sdk.ReadOnlySpan) error {
	for _, span := range spans {
		if span.Parent().IsValid() {
			fmt.Println(span.Name(), span.SpanContext().TraceID(), span.SpanContext().SpanID())
		}
	}
	return nil
}

func (printer) Shutdown(context.Context) error { return nil }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	tracer := sdk.NewTracerProvider(sdk.WithSyncer(printer{})).Tracer("meridian")
	ctx, parent := tracer.Start(context.Background(), "parent")
	defer parent.End()
	client, err := meridian.Connect(ctx, os.Args[1:], meridian.Timeout(time.Minute), meridian.OnCall(traceCalls(tracer)))
	check(err)
	defer client.Close()
	rows := client.Keyspace("default")
	_, err = rows.Put(ctx, "traced", []byte("1"))
	check(err)
	_, _, err = rows.Get(ctx, "traced")
	check(err)
}
