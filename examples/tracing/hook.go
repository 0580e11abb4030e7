// A hook that makes each call of the client a span of OpenTelemetry.
package main

import (
	"context"

	meridian "github.com/meridian-kv/meridian/clients/go"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
)

func traceCalls(tracer trace.Tracer) meridian.CallHook {
	return func(ctx context.Context, call meridian.Call) (meridian.Trace, func(meridian.CallResult)) {
		ctx, span := tracer.Start(ctx, call.Operation, trace.WithSpanKind(trace.SpanKindClient))
		headers := propagation.MapCarrier{}
		propagation.TraceContext{}.Inject(ctx, headers)
		end := func(result meridian.CallResult) {
			span.SetAttributes(
				attribute.String("db.namespace", call.Keyspace),
				attribute.String("server.address", result.Address),
				attribute.Int("meridian.attempts", result.Attempts),
			)
			if result.Err != nil {
				span.SetStatus(codes.Error, result.Err.Error())
			}
			span.End()
		}
		return meridian.Trace{Parent: headers["traceparent"], State: headers["tracestate"]}, end
	}
}
