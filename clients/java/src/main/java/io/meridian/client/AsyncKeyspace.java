package io.meridian.client;

import io.meridian.client.internal.Plan;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/**
 * The calls of a {@link Keyspace} that do not block. Calls that are made at the same time travel together.
 *
 * <p>The futures complete on a thread that all answers share. So a callback must not block: use {@code thenApplyAsync}
 * for such work. Cancelling a future ends its retries; a write that was sent may still be applied.
 */
public final class AsyncKeyspace<K> {
    private final Rows<K> rows;

    AsyncKeyspace(Rows<K> rows) {
        this.rows = rows;
    }

    static <T> CompletableFuture<T> start(Duration timeout, Function<Plan, CompletableFuture<T>> call) {
        var plan = new Plan(timeout);
        CompletableFuture<T> future = call.apply(plan);
        future.whenComplete((result, thrown) -> plan.cancel());
        return future;
    }

    /** As {@link Keyspace#get(Object)}. */
    public CompletableFuture<Optional<Row<K>>> get(K key) {
        return get(key, Read.DEFAULT);
    }

    /** As {@link Keyspace#get(Object, Read)}. */
    public CompletableFuture<Optional<Row<K>>> get(K key, Read read) {
        return start(
                rows.timeout(), plan -> rows.get(plan, Range.encode(key), read).thenApply(rows::row));
    }

    /** As {@link Keyspace#getMany(List, Read)}. */
    public CompletableFuture<List<Optional<Row<K>>>> getMany(List<K> keys, Read read) {
        return start(rows.timeout(), plan -> rows.getRows(plan, keys, read));
    }

    /** As {@link Keyspace#put(Object, String)}. */
    public CompletableFuture<Written<K>> put(K key, String value) {
        return write(Write.put(key, value));
    }

    /** Makes any write of one row. */
    public CompletableFuture<Written<K>> write(Write<K> write) {
        return start(rows.timeout(), plan -> rows.write(plan, write));
    }

    /** Makes writes at the same time, in any order. Each is applied or fails on its own. */
    public List<CompletableFuture<Written<K>>> writeEach(List<Write<K>> writes) {
        return writes.stream().map(this::write).toList();
    }

    /** As {@link Keyspace#batch}. */
    public CompletableFuture<List<Written<K>>> batch(List<Write<K>> writes) {
        return start(rows.timeout(), plan -> rows.batch(plan, writes));
    }

    /** As {@link Keyspace#page(Range, int, String, Read)}. */
    public CompletableFuture<Page<K>> page(Range<K> range, int size, String cursor, Read read) {
        return start(rows.timeout(), plan -> rows.page(plan, range, size, cursor, read));
    }

    /** As {@link Keyspace#count(Range, Read)}. */
    public CompletableFuture<Long> count(Range<K> range, Read read) {
        return start(rows.timeout(), plan -> rows.count(plan, range, read));
    }

    /** As {@link Keyspace#deleteRange}. */
    public CompletableFuture<Long> deleteRange(Range<K> range) {
        return start(rows.timeout(), plan -> rows.deleteRange(plan, range));
    }
}
