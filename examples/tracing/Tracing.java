import io.meridian.client.hooks.CallHook;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.api.trace.Tracer;
import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.Context;
import java.util.HashMap;
import java.util.Map;

/** A hook that makes each call of the client a span of OpenTelemetry. */
public record Tracing(Tracer tracer) implements CallHook {
    @Override
    public Observer onStart(String operation, String keyspace) {
        var span = tracer.spanBuilder(operation)
                .setSpanKind(SpanKind.CLIENT)
                .setAttribute("db.namespace", keyspace)
                .startSpan();
        Map<String, String> headers = new HashMap<>();
        W3CTraceContextPropagator.getInstance().inject(Context.current().with(span), headers, Map::put);
        return new Observer() {
            @Override
            public String traceparent() {
                return headers.getOrDefault("traceparent", "");
            }

            @Override
            public String tracestate() {
                return headers.getOrDefault("tracestate", "");
            }

            @Override
            public void onEnd(End end) {
                span.setAttribute("server.address", end.address());
                end.error().ifPresent(error -> span.setStatus(StatusCode.ERROR, end.kind()));
                span.end();
            }
        };
    }
}
