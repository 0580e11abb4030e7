package io.meridian.client;

import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.threads.Threads;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.function.Consumer;
import java.util.function.Function;

/**
 * The calls of a {@link Keyspace} that do not block. Calls that are made at the same time travel together, and
 * have no order: a get can miss a put that is not complete yet.
 *
 * <p>The futures complete on a thread that all answers share. So a callback must not block: use {@code thenApplyAsync}
 * for such work. Cancelling a future ends its retries; a write that was sent may still be applied.
 */
public final class AsyncKeyspace<K> {
    /** This many writes of one {@link #writeEach} are under way at a time. */
    private static final int WINDOW = 1000;

    private final Rows<K> rows;

    AsyncKeyspace(Rows<K> rows) {
        this.rows = rows;
    }

    private <T> CompletableFuture<T> start(String operation, Function<Plan, CompletableFuture<T>> call) {
        var plan = new Plan(rows.timeout());
        return plan.cancelWith(Threads.forProgram(rows.observe(operation, plan, () -> call.apply(plan))));
    }

    /** As {@link Keyspace#get(Object)}. */
    public CompletableFuture<Optional<Row<K>>> get(K key) {
        return get(key, Read.DEFAULT);
    }

    /** As {@link Keyspace#get(Object, Read)}. */
    public CompletableFuture<Optional<Row<K>>> get(K key, Read read) {
        return start("get", plan -> rows.get(plan, Range.encode(key), read).thenApply(rows::row));
    }

    /** As {@link Keyspace#getMany(List, Read)}. */
    public CompletableFuture<List<Optional<Row<K>>>> getMany(List<K> keys, Read read) {
        return start("getMany", plan -> rows.getRows(plan, keys, read));
    }

    /** As {@link Keyspace#put(Object, String)}. */
    public CompletableFuture<Written<K>> put(K key, String value) {
        return write(Write.put(key, value));
    }

    /** Makes any write of one row. */
    public CompletableFuture<Written<K>> write(Write<K> write) {
        return start(write.operation(), plan -> rows.write(plan, write));
    }

    /**
     * Makes writes in any order, up to 1,000 at a time. Each is applied or fails on its own. The timeout of a write that
     * waits for its turn begins anew whenever the cluster has completed another one. So an outage ends all of them
     * after one timeout.
     */
    public List<CompletableFuture<Written<K>>> writeEach(List<Write<K>> writes) {
        var turns = new Turns();
        var results = writes.stream().map(write -> writeInTurn(write, turns)).toList();
        turns.noteProgress();
        for (int count = 0; count < Math.min(writes.size(), WINDOW); count++) {
            turns.beginNext();
        }
        return results;
    }

    private CompletableFuture<Written<K>> writeInTurn(Write<K> write, Turns turns) {
        var turn = new CompletableFuture<Void>();
        turns.waiting.add(turn);
        return start(write.operation(), plan -> {
            var written = turn.thenCompose(begun -> {
                plan.restart(rows.timeout().minusNanos(System.nanoTime() - turns.progressed));
                return rows.write(plan, write);
            });
            written.whenCompleteAsync((result, thrown) -> turns.end(thrown), Threads.EVENTS);
            return written;
        });
    }

    /** The writes of one {@link #writeEach} that have not begun. */
    private static final class Turns {
        final Queue<CompletableFuture<Void>> waiting = new ConcurrentLinkedQueue<>();
        /** When a write last had its final answer, by {@link System#nanoTime}. */
        volatile long progressed;

        void noteProgress() {
            progressed = System.nanoTime();
        }

        /** Passes a turn on. The error may be null. */
        void end(Throwable thrown) {
            if (thrown == null || isRefusal(Errors.unwrap(thrown))) {
                noteProgress();
            }
            beginNext();
        }

        private static boolean isRefusal(MeridianException error) {
            return !Errors.isBrief(error) && !error.kind().equals("CANCELLED");
        }

        void beginNext() {
            Optional.ofNullable(waiting.poll()).ifPresent(turn -> turn.complete(null));
        }
    }

    /** As {@link Keyspace#batch}. */
    public CompletableFuture<List<Written<K>>> batch(List<Write<K>> writes) {
        return start("batch", plan -> rows.batch(plan, writes));
    }

    /** As {@link Keyspace#page(Range, int, String, Read)}. */
    public CompletableFuture<Page<K>> page(Range<K> range, int size, String cursor, Read read) {
        return start("page", plan -> rows.page(plan, range, size, cursor, read));
    }

    /** As {@link Keyspace#count(Range, Read)}. */
    public CompletableFuture<Long> count(Range<K> range, Read read) {
        return start("count", plan -> rows.count(plan, range, read));
    }

    /** As {@link Keyspace#deleteRange}. */
    public CompletableFuture<Long> deleteRange(Range<K> range) {
        return start("deleteRange", plan -> rows.deleteRange(plan, range, false));
    }

    /** As {@link Keyspace#deleteInEachPartition}. */
    public CompletableFuture<Long> deleteInEachPartition(Range<K> range) {
        return start("deleteRange", plan -> rows.deleteRange(plan, range, true));
    }

    /** As {@link Keyspace#lock(Object, Duration, Duration)}. Release the lock with {@link Lock#closeAsync}. */
    public CompletableFuture<Lock> lock(K key, Duration ttl, Duration wait) {
        var plan = new Plan(wait);
        var taken = rows.observe(
                "lock", plan, () -> new LockWaiter(rows, Range.encode(key), ttl, plan).take(wait, Threads.CALLBACKS));
        return plan.cancelWith(handOver(taken, Lock::closeAsync));
    }

    /** As {@link Keyspace#tryLock}. */
    public CompletableFuture<Optional<Lock>> tryLock(K key, Duration ttl) {
        var plan = new Plan(rows.timeout());
        var taken = rows.observe("tryLock", plan, () -> new LockWaiter(rows, Range.encode(key), ttl, plan).tryOnce());
        var held = Threads.forProgram(taken).thenApply(lock -> lock.filter(AsyncKeyspace::isHeldOrClose));
        return plan.cancelWith(handOver(held, lock -> lock.ifPresent(Lock::closeAsync)));
    }

    /** A lock can be lost while it waits for the callbacks of other calls. */
    private static boolean isHeldOrClose(Lock lock) {
        boolean isHeld = lock.isHeld();
        if (!isHeld) {
            lock.closeAsync();
        }
        return isHeld;
    }

    /** Returns a copy of the future. A result that comes after the caller has cancelled the copy is released. */
    private static <T> CompletableFuture<T> handOver(CompletableFuture<T> taken, Consumer<T> release) {
        var copy = new CompletableFuture<T>();
        taken.whenComplete((result, thrown) -> {
            if (thrown != null) {
                copy.completeExceptionally(new CompletionException(Errors.unwrap(thrown)));
            } else if (!copy.complete(result)) {
                release.accept(result);
            }
        });
        return copy;
    }
}
