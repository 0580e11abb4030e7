package io.meridian.client.internal;

import io.meridian.client.MeridianException;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.function.Supplier;

/** The limits of one call. All times are nanoseconds. */
public final class Plan {
    /** The limit of the first attempt. It doubles after each timeout, so that slow requests end, too. */
    public static final long ATTEMPT_FIRST = Duration.ofSeconds(2).toNanos();

    private static final Duration LONGEST = Duration.ofDays(3650);

    final long attempt;
    private final long deadline;
    private volatile boolean isCancelled;

    public Plan(Duration timeout) {
        this(timeout, ATTEMPT_FIRST);
    }

    public Plan(Duration timeout, long attempt) {
        this.deadline = System.nanoTime() + (timeout.compareTo(LONGEST) < 0 ? timeout : LONGEST).toNanos();
        this.attempt = attempt;
    }

    public long left() {
        return deadline - System.nanoTime();
    }

    /** The call notices this within about 50 ms. */
    public void cancel() {
        isCancelled = true;
    }

    public boolean isCancelled() {
        return isCancelled;
    }

    /** Waits for the result of the call. An interrupt cancels it, and stays set. */
    public <T> T await(Supplier<CompletableFuture<T>> call) {
        Threads.checkMayBlock();
        isCancelled |= Thread.currentThread().isInterrupted();
        CompletableFuture<T> future = call.get();
        try {
            try {
                return future.get();
            } catch (InterruptedException interrupted) {
                cancel();
                Thread.currentThread().interrupt();
                // Only the call knows the outcome of a write.
                return future.join();
            }
        } catch (ExecutionException | CompletionException failed) {
            // The trace of this thread shows the caller.
            throw (MeridianException) Errors.unwrap(failed).fillInStackTrace();
        }
    }
}
