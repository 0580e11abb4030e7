package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Hooks;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.threads.Threads;
import io.meridian.client.internal.threads.Uptime;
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
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * A copy of some rows in memory that stays up to date. It always has the rows of one moment, with each transaction whole
 * or not at all. While the cluster does not answer, it keeps its rows. Threads can share it.
 */
public final class Mirror<K> implements AutoCloseable {
    /** After an error, mirrors read their rows again within this time, so that not all programs do so at once. */
    private static final long RELOAD_WITHIN = Duration.ofSeconds(2).toNanos();
    /** A wait for a version reads the keys of the range after this time, which grows with the copy. It doubles each time. */
    private static final long COMPARE_AFTER = Duration.ofMillis(100).toNanos();

    private static final long COMPARE_AFTER_PER_ROW = 1000;

    private final Rows<K> source;
    private final Range<K> range;
    private final CompletableFuture<MeridianException> life;
    private volatile Watch<K> watch;
    private volatile MeridianException error;
    /** When the copy was last known to be up to date, by {@link Uptime}. */
    private volatile long confirmed;

    private Map<ByteString, Row<K>> rows;
    private long version;
    /** The changes up to this version cancel each other, and a wait has returned for that reason. So none may be shown. */
    private long skipsUntil;
    /** The last result of {@link #version}. */
    private long told = -1;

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
        change(() -> {
            rows = read;
            skipsUntil = 0;
        });
    }

    private synchronized void change(Runnable apply) {
        apply.run();
        version = Math.max(watch.resolved, skipsUntil);
        confirmed = Uptime.nanos();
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
            confirmed = Uptime.nanos();
            return;
        }
        change(() -> changes.stream()
                .filter(one -> one.getVersion() > skipsUntil)
                .forEach(one -> rows.compute(one.getKey(), (key, old) -> one.getRemoved() ? null : watch.rowOf(one))));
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
        told = version;
        return version;
    }

    /** The time since the cluster has last confirmed the copy. It does so about every 10 seconds. */
    public Duration age() {
        return Duration.ofNanos(Uptime.nanos() - confirmed);
    }

    /**
     * Why the copy is not up to date: the cluster has refused, or has not answered for half a minute. The mirror keeps
     * trying, and this is empty again when it has succeeded.
     */
    public Optional<MeridianException> error() {
        return Optional.ofNullable(error);
    }

    /**
     * Waits until the copy has the write with this version. If that has changed no row of the copy, the wait ends after a
     * scan of the keys has shown so. With {@code version() + 1}, it waits for the next change. It fails after the timeout
     * of the keyspace.
     */
    public synchronized void waitFor(long wanted) {
        Threads.checkMayBlock();
        var plan = new Plan(source.timeout());
        var isSame = new AtomicBoolean();
        if (version < wanted && wanted != told + 1) {
            compareLater(plan, wanted, COMPARE_AFTER + COMPARE_AFTER_PER_ROW * rows.size(), isSame);
        }
        try {
            await(plan, wanted, isSame);
        } finally {
            plan.cancel();
        }
    }

    /** Compares until the plan is cancelled. After an error, the watch may still bring the version. */
    private void compareLater(Plan plan, long wanted, long pause, AtomicBoolean isSame) {
        if (source.calls().isCancelled(plan)) {
            return;
        }
        source.calls()
                .pause(plan, pause)
                .thenComposeAsync(none -> skipTo(plan, wanted), Threads.WORKERS)
                .whenCompleteAsync(
                        (same, thrown) -> {
                            if (thrown != null || !same) {
                                compareLater(plan, wanted, 2 * pause, isSame);
                                return;
                            }
                            synchronized (this) {
                                isSame.set(true);
                                notifyAll();
                            }
                        },
                        Threads.WORKERS);
    }

    /** Succeeds if the range had the rows of the copy at a later version: none is newer, and none is missing. */
    private synchronized CompletableFuture<Boolean> skipTo(Plan plan, long wanted) {
        if (plan.isCancelled()) {
            return CompletableFuture.completedFuture(false);
        }
        long copiedAt = version;
        var scanner = new Scanner(source, range.keysOnly().scan(), Read.at(wanted));
        return hasOnly(plan, scanner, rows.size(), copiedAt)
                .thenApplyAsync(isSame -> isSame && skip(copiedAt, wanted), Threads.WORKERS);
    }

    private synchronized boolean skip(long from, long to) {
        // After an error, the rows are being read again, possibly at an earlier version.
        if (version != from || error != null) {
            return false;
        }
        skipsUntil = Math.max(skipsUntil, to);
        return true;
    }

    private static CompletableFuture<Boolean> hasOnly(Plan plan, Scanner scanner, long size, long newest) {
        return scanner.next(plan).thenCompose(page -> {
            boolean hasNewer = page.rows().stream().anyMatch(row -> row.version() > newest);
            long missing = size - page.rows().size();
            if (hasNewer || !scanner.hasMore()) {
                return CompletableFuture.completedFuture(!hasNewer && missing == 0);
            }
            return hasOnly(plan, scanner, missing, newest);
        });
    }

    private void await(Plan plan, long wanted, AtomicBoolean isSame) {
        while (version < wanted && !isSame.get()) {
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
