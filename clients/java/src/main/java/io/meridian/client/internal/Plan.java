package io.meridian.client.internal;

import io.meridian.client.MeridianException;
import io.meridian.client.internal.threads.Threads;
import io.meridian.v1.RequestTrace;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.function.Supplier;

/** The limits of one call, and what its hook learns. All times are nanoseconds. */
public final class Plan {
    private static final Duration LONGEST = Duration.ofDays(3650);

    /** Null unless this is the plan of one step of a call. */
    private final Plan parent;

    private volatile long deadline;
    private volatile boolean isCancelled;
    /** The future that the caller has, or null. */
    private volatile CompletableFuture<?> result;
    /** The pauses that a cancellation ends. Null until there is one. */
    private List<CompletableFuture<?>> pauses;

    private volatile RequestTrace trace;
    private int attempts;
    private String address = "";

    public Plan(Duration timeout) {
        this(timeout, null);
    }

    private Plan(Duration timeout, Plan parent) {
        this.parent = parent;
        restart(timeout);
    }

    /** The plan of one step, with a timeout of its own. Cancelling this plan cancels the step, too. */
    public Plan step(Duration timeout) {
        return new Plan(timeout, this);
    }

    /** Sets the deadline anew. */
    public void restart(Duration timeout) {
        deadline = System.nanoTime() + (timeout.compareTo(LONGEST) < 0 ? timeout : LONGEST).toNanos();
    }

    public long left() {
        return deadline - System.nanoTime();
    }

    /** The call notices this within about 50 ms. */
    public void cancel() {
        List<CompletableFuture<?>> ended;
        synchronized (this) {
            isCancelled = true;
            ended = pauses == null ? List.of() : List.copyOf(pauses);
        }
        ended.forEach(pause -> pause.complete(null));
    }

    /** Cancels the call when the caller cancels or completes this future. Returns the future. */
    public <T> CompletableFuture<T> cancelWith(CompletableFuture<T> future) {
        result = future;
        future.whenComplete((value, thrown) -> cancel());
        return future;
    }

    public boolean isCancelled() {
        // A future runs the caller's own callbacks first, so cancel() can come much later.
        return isCancelled || result != null && result.isDone() || parent != null && parent.isCancelled();
    }

    /** Makes a cancellation complete the pause. */
    void endOnCancel(CompletableFuture<?> pause) {
        synchronized (this) {
            if (pauses == null) {
                pauses = new ArrayList<>();
            }
            pauses.removeIf(CompletableFuture::isDone);
            pauses.add(pause);
        }
        if (isCancelled) {
            pause.complete(null);
        } else if (parent != null) {
            parent.endOnCancel(pause);
        }
    }

    void observe(RequestTrace value) {
        trace = value;
    }

    /** Null if the call has no trace. */
    RequestTrace trace() {
        return parent == null ? trace : parent.trace();
    }

    synchronized void countAttempt(String node) {
        attempts++;
        address = node;
        if (parent != null) {
            parent.countAttempt(node);
        }
    }

    synchronized int attempts() {
        return attempts;
    }

    synchronized String address() {
        return address;
    }

    /** Waits for the result of the call. An interrupt cancels it, and stays set. */
    public <T> T await(Supplier<CompletableFuture<T>> call) {
        Threads.checkMayBlock();
        if (Thread.currentThread().isInterrupted()) {
            cancel();
        }
        CompletableFuture<T> future = call.get();
        try {
            return future.get();
        } catch (InterruptedException interrupted) {
            cancel();
            Thread.currentThread().interrupt();
        } catch (ExecutionException failed) {
            throw thrownHere(failed);
        }
        // Only the call knows the outcome of a write.
        return join(future);
    }

    /** Waits for a result, also if the thread is interrupted. The interrupt stays set. */
    public static <T> T join(CompletableFuture<T> future) {
        try {
            return future.join();
        } catch (CompletionException failed) {
            throw thrownHere(failed);
        }
    }

    /** The trace of this thread shows the caller. */
    private static MeridianException thrownHere(Exception failed) {
        return (MeridianException) Errors.unwrap(failed).fillInStackTrace();
    }
}
