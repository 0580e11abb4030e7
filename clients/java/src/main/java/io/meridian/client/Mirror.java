package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Hooks;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.threads.Threads;
import io.meridian.v1.RowChange;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;

/**
 * A copy of some rows in memory that stays up to date. It always has the rows of one moment, with each transaction whole
 * or not at all. While the cluster does not answer, it keeps its rows. Threads can share it.
 */
public final class Mirror<K> implements AutoCloseable {
    /** After an error, mirrors read their rows again within this time, so that not all programs do so at once. */
    private static final long RELOAD_WITHIN = Duration.ofSeconds(2).toNanos();

    private final Rows<K> source;
    private final Range<K> range;
    private final CompletableFuture<MeridianException> life;
    private volatile Watch<K> watch;
    private volatile MeridianException error;
    /** When the copy was last known to be up to date, by {@link System#nanoTime}. */
    private volatile long confirmed;

    private Map<ByteString, Row<K>> rows;
    private long version;

    Mirror(Rows<K> source, Range<K> range) {
        this.source = source.with(null, source.timeout());
        this.range = range;
        load();
        life = source.calls().newLife();
        life.thenRun(() -> {
            watch.close();
            synchronized (this) {
                notifyAll();
            }
        });
        Threads.WORKERS.execute(this::follow);
    }

    /** Begins a watch, and reads the rows as they were at that moment. */
    private void load() {
        watch = new Watch<>(source, "", range, List.of(Watch.Option.ORDERED));
        Map<ByteString, Row<K>> read = new TreeMap<>(Range.ORDER);
        try (var scan = new ReadAhead(source, range, Read.at(watch.resolved))) {
            scan.forEachRemaining(row -> read.put(row.key(), source.withTypedKey(row)));
        } catch (RuntimeException failure) {
            watch.close();
            throw failure;
        }
        change(() -> rows = read);
    }

    private synchronized void change(Runnable apply) {
        apply.run();
        version = watch.resolved;
        confirmed = System.nanoTime();
        error = null;
        notifyAll();
    }

    private void follow() {
        do {
            try {
                if (error != null) {
                    load();
                }
                while (!life.isDone()) {
                    apply(watch.receive());
                }
            } catch (MeridianException failure) {
                fail(failure);
            }
            watch.close();
        } while (Threads.sleep(ThreadLocalRandom.current().nextLong(RELOAD_WITHIN), life));
    }

    private void apply(List<RowChange> changes) {
        if (changes.isEmpty()) {
            confirmed = System.nanoTime();
            return;
        }
        change(() -> changes.forEach(
                one -> rows.compute(one.getKey(), (key, old) -> one.getRemoved() ? null : watch.rowOf(one))));
    }

    private void fail(MeridianException failure) {
        if (error == null && !failure.kind().equals("CANCELLED")) {
            Hooks.LOG.log(Level.WARNING, () -> "a mirror of " + source.name() + " is behind: " + failure.kind());
        }
        error = failure;
    }

    /** Returns a row of the copy. It sends no request. */
    public synchronized Optional<Row<K>> get(K key) {
        return Optional.ofNullable(rows.get(Range.encode(key)));
    }

    /** Returns all rows of one moment, in the order of their keys. */
    public synchronized List<Row<K>> rows() {
        return List.copyOf(rows.values());
    }

    /** A version at which the rows were as in the copy. */
    public synchronized long version() {
        return version;
    }

    /** The time since the cluster has last confirmed the copy. It does so at least every 10 seconds. */
    public Duration age() {
        return Duration.ofNanos(System.nanoTime() - confirmed);
    }

    /**
     * Why the copy is not up to date: the cluster has refused, or has not answered for half a minute. The mirror keeps
     * trying, and this is empty again when it has succeeded.
     */
    public Optional<MeridianException> error() {
        return Optional.ofNullable(error);
    }

    /**
     * Waits until the copy has the write with this version, which must have changed one of its rows. With
     * {@code version() + 1}, it waits for the next change. It fails after the timeout of the keyspace.
     */
    public synchronized void waitFor(long wanted) {
        Threads.checkMayBlock();
        for (var plan = new Plan(source.timeout()); version < wanted; ) {
            if (life.isDone() || Thread.currentThread().isInterrupted()) {
                throw Errors.cancelled();
            }
            if (plan.left() <= 0) {
                throw Errors.of("DEADLINE_EXCEEDED", "the mirror has not got the version " + wanted + " in time");
            }
            try {
                TimeUnit.NANOSECONDS.timedWait(this, plan.left());
            } catch (InterruptedException interrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    /** Stops following the rows. */
    @Override
    public void close() {
        life.complete(Errors.cancelled());
    }
}
