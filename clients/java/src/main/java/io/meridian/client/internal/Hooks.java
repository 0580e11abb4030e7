package io.meridian.client.internal;

import io.meridian.client.MeridianException;
import io.meridian.client.hooks.CallHook;
import io.meridian.client.hooks.ConnectionEvent;
import io.meridian.v1.RequestTrace;
import java.lang.System.Logger.Level;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import java.util.function.Supplier;
import java.util.regex.Pattern;

/** Tells the program what the client does. */
public final class Hooks {
    /** Gets only the kinds of the errors of calls, because their messages can name keys. */
    public static final System.Logger LOG = System.getLogger("io.meridian.client");

    private static final Pattern HEADER = Pattern.compile("[ -~]{1,512}");
    private static final Set<String> WARNED = ConcurrentHashMap.newKeySet();

    private final CallHook onCall;
    private final Consumer<ConnectionEvent> onConnection;
    private final AtomicBoolean hasWarned = new AtomicBoolean();

    /** Each hook may be null. */
    public Hooks(CallHook onCall, Consumer<ConnectionEvent> onConnection) {
        this.onCall = onCall;
        this.onConnection = onConnection;
    }

    /** Logs a constant message, once in a process. */
    public static void warnOnce(String message) {
        if (WARNED.add(message)) {
            LOG.log(Level.WARNING, message);
        }
    }

    /** Makes a call between the two parts of the hook. */
    public <T> CompletableFuture<T> observe(
            String operation, String keyspace, Plan plan, Supplier<CompletableFuture<T>> call) {
        CallHook.Observer observer = start(operation, keyspace, plan);
        if (observer == null) {
            return call.get();
        }
        try {
            // A future that its caller cancels skips its own action, so the caller gets a copy.
            return call.get()
                    .whenComplete((result, thrown) -> end(observer, plan, thrown))
                    .copy();
        } catch (RuntimeException thrown) {
            end(observer, plan, thrown);
            throw thrown;
        }
    }

    /** Gives the plan its trace. Returns null if nothing follows the call. */
    public CallHook.Observer start(String operation, String keyspace, Plan plan) {
        CallHook.Observer observer = null;
        try {
            observer = onCall == null ? null : onCall.onStart(operation, keyspace);
            if (observer != null) {
                plan.observe(traceOf(observer));
            }
        } catch (Throwable thrown) {
            report(thrown);
        }
        return observer;
    }

    /** Leaves out text that is not valid in a header. */
    private static RequestTrace traceOf(CallHook.Observer observer) {
        String parent = observer.traceparent();
        if (parent == null || !HEADER.matcher(parent).matches()) {
            return null;
        }
        var trace = RequestTrace.newBuilder().setTraceparent(parent);
        String state = observer.tracestate();
        if (state != null && HEADER.matcher(state).matches()) {
            trace.setTracestate(state);
        }
        return trace.build();
    }

    /** The observer and the error may be null. */
    public void end(CallHook.Observer observer, Plan plan, Throwable error) {
        if (observer == null) {
            return;
        }
        Throwable cause = error instanceof CompletionException ? error.getCause() : error;
        if (cause instanceof MeridianException known && known.kind().equals("TRANSACTION_CONFLICT")) {
            // Only the caller learns the key.
            cause = Errors.conflict("a row");
        }
        try {
            observer.onEnd(new CallHook.End(Optional.ofNullable(cause), plan.attempts(), plan.address()));
        } catch (Throwable thrown) {
            report(thrown);
        }
    }

    /** The cause may be null. */
    void tell(ConnectionEvent.Kind kind, String address, MeridianException cause) {
        LOG.log(
                Level.DEBUG,
                () -> "connection to " + address + ": " + kind + (cause == null ? "" : ", " + cause.kind()));
        if (onConnection == null) {
            return;
        }
        try {
            onConnection.accept(new ConnectionEvent(kind, address, Optional.ofNullable(cause)));
        } catch (Throwable thrown) {
            report(thrown);
        }
    }

    private void report(Throwable thrown) {
        LOG.log(hasWarned.getAndSet(true) ? Level.DEBUG : Level.WARNING, "a hook has thrown", thrown);
    }
}
