package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.Threads;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/**
 * A row that only one program holds at a time, in any language. A holder that was paused may have lost it without
 * knowing. So make changes in a transaction with {@link Transaction#require}, or use {@link #version} as a fencing token.
 */
public final class Lock implements AutoCloseable {
    /** The holder reads its row this often, because somebody may have deleted or overwritten it. */
    private static final long CHECK_EVERY = Duration.ofSeconds(1).toNanos();

    final Keyspace<ByteString> keyspace;
    final ByteString key;
    private final Lease lease;
    private final long version;
    private final CompletableFuture<MeridianException> life;

    Lock(Keyspace<ByteString> keyspace, ByteString key, Duration ttl, Plan wait) {
        this.keyspace = keyspace;
        this.key = key;
        lease = new Lease(keyspace.rows.calls(), ttl);
        life = lease.ended();
        try {
            version = take(wait);
        } catch (RuntimeException error) {
            // This removes the row if a write with an unknown outcome has made it.
            CompletableFuture.runAsync(lease::close, Threads.WORKERS);
            throw error;
        }
        Threads.WORKERS.execute(this::check);
    }

    /** Writes the row as soon as there is none. Returns its version. */
    private long take(Plan wait) {
        // The number tells this attempt from all others, also if the answer to its write is lost.
        String value = "java:%d %016x".formatted(ProcessHandle.current().pid(), lease.id());
        var over = lease.ended()
                .completeOnTimeout(
                        Errors.of("DEADLINE_EXCEEDED", "the lock was not free in time"),
                        wait.left(),
                        TimeUnit.NANOSECONDS);
        Watch<ByteString> watch = null;
        try {
            do {
                try {
                    var written = keyspace.write(
                            Write.put(key, value).ifAbsent().lease(lease).returnPrevious());
                    if (written.applied()
                            || written.previous()
                                    .filter(row -> row.text().equals(value))
                                    .isPresent()) {
                        return written.version();
                    }
                    if (watch != null) {
                        watch.next();
                    } else {
                        // The row may go before the watch begins, so the put comes again first.
                        watch = keyspace.watch(Range.only(key).keysOnly());
                        over.thenRun(watch::close);
                    }
                } catch (MeridianException error) {
                    if (!error.isRetryable()
                            && !Errors.isMismatch(error)
                            && !error.kind().equals("HISTORY_COMPACTED")) {
                        throw over.getNow(error);
                    }
                    Optional.ofNullable(watch).ifPresent(Watch::close);
                    watch = null;
                    Threads.sleep(Calls.PAUSE_MAX, over);
                }
            } while (!over.isDone());
            throw over.join();
        } finally {
            over.complete(null);
        }
    }

    private void check() {
        while (Threads.sleep(CHECK_EVERY, life)) {
            // While the row cannot be read, only the lease tells whether the lock is held.
            long now = keyspace.async()
                    .get(key)
                    .handle((row, error) ->
                            error == null ? row.map(Row::version).orElse(0L) : version)
                    .join();
            if (now != version) {
                life.complete(Errors.of("REQUIREMENT_FAILED", "the lock was lost: its row was deleted or overwritten"));
            }
        }
    }

    /** The version of the lock's row. Each later holder has a higher one, so it is a fencing token. */
    public long version() {
        return version;
    }

    /** Whether the lock is held. A deleted row is noticed after about a second. */
    public boolean isHeld() {
        return !life.isDone() && lease.isValid();
    }

    /** Completes with the reason when the lock is lost or released. */
    public CompletableFuture<MeridianException> lost() {
        return life.copy();
    }

    /** Releases the lock. If that fails, it is free after its TTL. */
    @Override
    public void close() {
        life.complete(Errors.of("CANCELLED", "the lock was released"));
        try (lease) {
            keyspace.write(Write.delete(key).ifVersion(version));
        }
    }
}
