// Uses the OpenTelemetry example of the page, and prints the spans of its hook.
import { InMemorySpanExporter, NodeTracerProvider, SimpleSpanProcessor } from '@opentelemetry/sdk-trace-node';
import { connect } from 'meridian-kv';
import { traceCall } from './tracing.js';

const exporter = new InMemorySpanExporter();
const provider = new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] });
provider.register();

using client = await connect(process.argv.slice(2), { onCall: traceCall, timeoutMs: 60_000 });
await provider.getTracer('test').startActiveSpan('parent', async () => {
  await client.keyspace('default').put('traced', 'typescript');
  await client.keyspace('default').get('traced');
});
await provider.forceFlush();
for (const span of exporter.getFinishedSpans()) {
  console.log(span.name, span.spanContext().traceId, span.spanContext().spanId);
}
