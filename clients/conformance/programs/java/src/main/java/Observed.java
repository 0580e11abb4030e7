import io.meridian.client.hooks.CallHook;
import io.meridian.client.hooks.ConnectionEvent;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.Locale;
import java.util.Map;

/** Remembers what the hooks of a client have seen. */
final class Observed implements CallHook {
    /** The trace of the request that a thread runs. */
    static final ThreadLocal<String> TRACEPARENT = ThreadLocal.withInitial(() -> "");

    private static final int KEPT = 1000;

    record Call(String op, String keyspace, String kind, String message, int attempts, String address) {}

    record Event(String event, String address) {}

    private final Deque<Call> calls = new ArrayDeque<>();
    private final Deque<Event> events = new ArrayDeque<>();

    @Override
    public Observer onStart(String operation, String keyspace) {
        String trace = TRACEPARENT.get();
        return new Observer() {
            @Override
            public String traceparent() {
                return trace;
            }

            @Override
            public void onEnd(End end) {
                add(
                        calls,
                        new Call(
                                operation,
                                keyspace,
                                end.kind(),
                                end.error().toString(),
                                end.attempts(),
                                end.address()));
            }
        };
    }

    void onConnection(ConnectionEvent event) {
        add(events, new Event(event.kind().name().toLowerCase(Locale.ROOT), event.address()));
    }

    private synchronized <T> void add(Deque<T> all, T one) {
        all.add(one);
        if (all.size() > KEPT) {
            all.remove();
        }
    }

    /** Returns what was seen, and forgets it. */
    synchronized Map<String, List<?>> take() {
        Map<String, List<?>> seen = Map.of("calls", List.copyOf(calls), "events", List.copyOf(events));
        calls.clear();
        events.clear();
        return seen;
    }
}
