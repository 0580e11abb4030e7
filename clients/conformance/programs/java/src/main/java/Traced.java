import io.meridian.client.Meridian;
import io.opentelemetry.sdk.common.CompletableResultCode;
import io.opentelemetry.sdk.trace.SdkTracerProvider;
import io.opentelemetry.sdk.trace.data.SpanData;
import io.opentelemetry.sdk.trace.export.SimpleSpanProcessor;
import io.opentelemetry.sdk.trace.export.SpanExporter;
import java.time.Duration;
import java.util.Collection;
import java.util.List;

/** Makes a put and a get within one span, with the hook of the page. Prints the spans of the hook. */
public final class Traced implements SpanExporter {
    private Traced() {}

    /** The argument is the address of a node. */
    public static void main(String[] address) {
        var printer = SimpleSpanProcessor.create(new Traced());
        try (var provider =
                SdkTracerProvider.builder().addSpanProcessor(printer).build()) {
            var tracer = provider.get("traced");
            var builder = Meridian.builder(List.of(address)).timeout(Duration.ofMinutes(1));
            try (var client = builder.onCall(new Tracing(tracer)).connect()) {
                var parent = tracer.spanBuilder("parent").startSpan();
                var scope = parent.makeCurrent();
                client.keyspace("default").put("traced", "java");
                client.keyspace("default").get("traced");
                scope.close();
                parent.end();
            }
        }
    }

    @Override
    public CompletableResultCode export(Collection<SpanData> spans) {
        spans.stream()
                .filter(span -> span.getParentSpanContext().isValid())
                .forEach(span -> System.out.println(span.getName() + " " + span.getTraceId() + " " + span.getSpanId()));
        return CompletableResultCode.ofSuccess();
    }

    @Override
    public CompletableResultCode flush() {
        return CompletableResultCode.ofSuccess();
    }

    @Override
    public CompletableResultCode shutdown() {
        return CompletableResultCode.ofSuccess();
    }
}
