// A hook that makes each call of the client a span of OpenTelemetry.
import { SpanKind, SpanStatusCode, context, propagation, trace } from '@opentelemetry/api';
import { type CallObserver, type CallStart, MeridianError } from 'meridian-kv';

export function traceCall({ operation, keyspace }: CallStart): CallObserver {
  const attributes = { 'db.system.name': 'meridian', 'db.namespace': keyspace };
  const span = trace.getTracer('meridian-kv').startSpan(operation, { kind: SpanKind.CLIENT, attributes });
  const headers: Record<string, string> = {};
  propagation.inject(trace.setSpan(context.active(), span), headers);
  return {
    traceparent: headers['traceparent'],
    tracestate: headers['tracestate'],
    onEnd({ error, attempts, address }) {
      span.setAttributes({ 'server.address': address, 'meridian.attempts': attempts });
      if (error) span.setStatus({ code: SpanStatusCode.ERROR });
      if (error instanceof MeridianError) span.setAttribute('error.type', error.kind);
      span.end();
    },
  };
}
