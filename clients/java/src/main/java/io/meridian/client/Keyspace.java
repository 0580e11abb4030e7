package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.threads.Threads;
import io.meridian.v1.GetReply;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.Spliterator;
import java.util.Spliterators;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;

/** A named collection of rows, with blocking calls. Immutable. Make it with {@link Meridian#keyspace}. */
public final class Keyspace<K> {
    final Rows<K> rows;

    Keyspace(Rows<K> rows) {
        this.rows = rows;
    }

    /** The name of the keyspace. */
    public String name() {
        return rows.name();
    }

    /** The same rows, with calls that return a {@link java.util.concurrent.CompletableFuture}. */
    public AsyncKeyspace<K> async() {
        return new AsyncKeyspace<>(rows);
    }

    /** The same rows in a session. It remembers all answers, and reads without another level see what it has seen. */
    public Keyspace<K> in(Session session) {
        return new Keyspace<>(rows.with(session, rows.timeout()));
    }

    /** The same rows, with another limit for each call and its retries. */
    public Keyspace<K> withTimeout(Duration timeout) {
        return new Keyspace<>(rows.with(rows.session(), timeout));
    }

    /** Reads one row. Without a session, the read is linearizable. */
    public Optional<Row<K>> get(K key) {
        return get(key, Read.DEFAULT);
    }

    /** Reads one row at a level. */
    public Optional<Row<K>> get(K key, Read read) {
        GetReply reply = rows.await("get", plan -> rows.get(plan, Range.encode(key), read));
        return rows.row(reply);
    }

    /**
     * Returns rows in the order of the keys. A linearizable or lease read shows one moment. Beyond 1,000 keys or 4 MiB, that
     * needs the right to read all rows from the lowest key to the highest.
     */
    public List<Optional<Row<K>>> getMany(List<K> keys) {
        return getMany(keys, Read.DEFAULT);
    }

    /** Reads rows at a level. */
    public List<Optional<Row<K>>> getMany(List<K> keys, Read read) {
        return rows.await("getMany", plan -> rows.getRows(plan, keys, read));
    }

    /** Sets the value of a row to UTF-8 text. */
    public Written<K> put(K key, String value) {
        return write(Write.put(key, value));
    }

    /** Sets the value of a row. */
    public Written<K> put(K key, ByteString value) {
        return write(Write.put(key, value));
    }

    /** Sets the value of a row to an object. {@link Row#decode} returns it again. */
    public <V> Written<K> put(K key, V value, Codec<V> codec) {
        return write(Write.put(key, value, codec));
    }

    /** Removes a row, if there is one. */
    public Written<K> delete(K key) {
        return write(Write.delete(key));
    }

    /** Adds to a number that is stored as decimal text, and returns the sum. An absent row counts as 0. */
    public long increment(K key, long delta) {
        return write(Write.increment(key, delta)).number();
    }

    /** As {@link #increment(Object, long)}, and gives the row this TTL unless it expires already. */
    public long increment(K key, long delta, Duration ttl) {
        return write(Write.increment(key, delta).ttl(ttl)).number();
    }

    /** Makes a write that has a condition or other options. */
    public Written<K> write(Write<K> write) {
        return rows.await(write.operation(), plan -> rows.write(plan, write));
    }

    /** Applies all writes or none. If one condition does not hold, no result is applied. The keys must be distinct. */
    public List<Written<K>> batch(List<Write<K>> writes) {
        return rows.await("batch", plan -> rows.batch(plan, writes));
    }

    /**
     * Returns the rows of a range in the order of their keys. It fetches them in pages. At a strong level, all pages show one
     * moment, however slow the reader is. A long scan reads up to 8 MiB ahead. If you stop early, close the stream: that
     * frees this memory, and the old rows that nodes keep for it.
     */
    public Stream<Row<K>> scan(Range<K> range) {
        return scan(range, Read.DEFAULT);
    }

    /** Returns the rows of a range at a level. */
    public Stream<Row<K>> scan(Range<K> range, Read read) {
        var scan = new ReadAhead(rows, range, read);
        return StreamSupport.stream(Spliterators.spliteratorUnknownSize(scan, Spliterator.ORDERED), false)
                .onClose(scan::close)
                .map(rows::withTypedKey);
    }

    /**
     * Returns the next rows of a range: exactly {@code size}, unless the range ends. The cursor is empty or null for the
     * first page, and {@link Page#next} for the others. It works at any later time, and in programs in other languages.
     * At a strong level, each page shows a moment of its own.
     */
    public Page<K> page(Range<K> range, int size, String cursor) {
        return page(range, size, cursor, Read.DEFAULT);
    }

    /** Returns the next rows of a range at a level. */
    public Page<K> page(Range<K> range, int size, String cursor, Read read) {
        return rows.await("page", plan -> rows.page(plan, range, size, cursor, read));
    }

    /** Returns the number of rows in a range. */
    public long count(Range<K> range) {
        return count(range, Read.DEFAULT);
    }

    /** Returns the number of rows in a range at a level. */
    public long count(Range<K> range, Read read) {
        return rows.await("count", plan -> rows.count(plan, range, read));
    }

    /** Removes the rows of a range at one moment, and returns their number. The range can lie in up to 1,000 partitions. */
    public long deleteRange(Range<K> range) {
        return rows.await("deleteRange", plan -> rows.deleteRange(plan, range, false));
    }

    /**
     * As {@link #deleteRange}, but each partition deletes by itself, so there can be any number of them. Readers can see a
     * part of the range, and an error can leave a part.
     */
    public long deleteInEachPartition(Range<K> range) {
        return rows.await("deleteRange", plan -> rows.deleteRange(plan, range, true));
    }

    /** Returns when the watch has begun: from then on it misses no change. */
    public Watch<K> watch(Range<K> range, Watch.Option... options) {
        return watchAfter("", range, options);
    }

    /** Continues a watch after its token, which may come from another language. The range must be the same. */
    public Watch<K> watchAfter(String token, Range<K> range, Watch.Option... options) {
        return new Watch<>(rows, token, range, List.of(options));
    }

    /** Reads the rows of a range into memory, and follows them until the mirror is closed. */
    public Mirror<K> mirror(Range<K> range) {
        return new Mirror<>(rows, range);
    }

    /**
     * Waits until it holds the lock with this key. Waiters are served in their order. If this program dies, the lock is free
     * after the TTL.
     */
    public Lock lock(K key, Duration ttl) {
        return lock(key, ttl, Duration.ofSeconds(Long.MAX_VALUE));
    }

    /**
     * As {@link #lock(Object, Duration)}, but fails with {@code DEADLINE_EXCEEDED} after a time, which includes all
     * requests. A wait of zero makes one attempt, within the timeout of the keyspace.
     */
    public Lock lock(K key, Duration ttl, Duration wait) {
        return rows.await(
                "lock", wait, plan -> new LockWaiter(rows, Range.encode(key), ttl, plan).take(wait, Threads.EVENTS));
    }

    /** Takes the lock if it is free now, also ahead of waiters. */
    public Optional<Lock> tryLock(K key, Duration ttl) {
        return rows.await("tryLock", plan -> new LockWaiter(rows, Range.encode(key), ttl, plan).tryOnce());
    }
}
