package io.meridian.client.internal.threads;

import java.time.Duration;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;

/** The work of a client that frees something in the cluster, such as the release of a lock. Closing waits for it. */
public final class CleanUps {
    /** Each value says whether {@link #await} waits for that work. */
    private final Map<CompletableFuture<?>, BooleanSupplier> running = new ConcurrentHashMap<>();

    /** Lists work until it ends. Returns it. */
    public <T> CompletableFuture<T> add(CompletableFuture<T> work) {
        return addIf(() -> true, work);
    }

    /** The same for work that becomes a clean-up later, such as a wait for a lock when it is cancelled. */
    public <T> CompletableFuture<T> addIf(BooleanSupplier isDue, CompletableFuture<T> work) {
        running.put(work, isDue);
        work.whenComplete((result, thrown) -> running.remove(work));
        return work;
    }

    /** Returns when no work is left, or after the limit. One piece of work can begin another. */
    public void await(Duration limit) {
        long deadline = System.nanoTime() + limit.toNanos();
        for (long left = limit.toNanos(); left > 0; left = deadline - System.nanoTime()) {
            CompletableFuture<?>[] due = running.entrySet().stream()
                    .filter(work -> !work.getKey().isDone() && work.getValue().getAsBoolean())
                    .map(Map.Entry::getKey)
                    .toArray(CompletableFuture<?>[]::new);
            if (due.length == 0) {
                return;
            }

            CompletableFuture.allOf(due)
                    .exceptionally(failure -> null)
                    .completeOnTimeout(null, left, TimeUnit.NANOSECONDS)
                    .join();
        }
    }
}
