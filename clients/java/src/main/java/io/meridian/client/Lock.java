package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Hooks;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.threads.Threads;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/**
 * A row that only one program holds at a time, in any language. A holder that was paused may have lost it without
 * knowing. So make changes in a transaction with {@link Transaction#require}, or use {@link #version} as a fencing token.
 */
public final class Lock implements AutoCloseable {
    /** The holder reads its row this often, because somebody may have deleted or overwritten it. */
    private static final long CHECK_EVERY = Duration.ofSeconds(1).toNanos();

    final Rows<ByteString> rows;
    final ByteString key;
    private final Lease lease;
    private final long version;
    private final CompletableFuture<MeridianException> life;

    Lock(Rows<ByteString> rows, ByteString key, Lease lease, long version) {
        this.rows = rows;
        this.key = key;
        this.lease = lease;
        this.version = version;
        life = lease.shareLife();
        Threads.after(CHECK_EVERY, this::check);
    }

    private void check() {
        if (life.isDone()) {
            return;
        }
        rows.get(new Plan(rows.timeout()), key, Read.DEFAULT).whenComplete((reply, thrown) -> {
            // While the row cannot be read, only the lease tells whether the lock is held.
            if (thrown != null || reply.getRow().getVersion() == version) {
                Threads.after(CHECK_EVERY, this::check);
            } else if (life.complete(
                    Errors.of("REQUIREMENT_FAILED", "the lock was lost: its row was deleted or overwritten"))) {
                Hooks.LOG.log(Level.WARNING, () -> "a lock in " + rows.name() + " is lost: its row has changed");
            }
        });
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
        return Threads.forProgram(life);
    }

    /** As {@link #release}, without blocking. Cancelling the future does not stop the release. */
    public CompletableFuture<Boolean> releaseAsync() {
        return Threads.forProgram(startRelease());
    }

    private CompletableFuture<Boolean> startRelease() {
        boolean wasHeld = isHeld();
        life.complete(Errors.of("CANCELLED", "the lock was released"));
        var plan = new Plan(rows.timeout());
        CompletableFuture<Boolean> released = rows.observe("unlock", plan, () -> {
            var deleted = rows.write(plan, Write.delete(key).ifVersion(version));
            return deleted.handle((written, thrown) -> plan)
                    .thenCompose(this::revokeLease)
                    .thenCompose(none -> deleted)
                    .thenApply(written -> wasHeld && written.applied());
        });
        return rows.calls().cleanUps.add(released);
    }

    /** Completes without an error, at the latest when the plan is over. The revocation goes on after that. */
    private CompletableFuture<Void> revokeLease(Plan plan) {
        Calls calls = rows.calls();
        Plan cleanUp = plan.step(Collections.max(List.of(rows.timeout(), calls.timeout)));
        return calls.within(plan, lease.revoke(cleanUp)).handle((reply, thrown) -> null);
    }

    /** As {@link #close}, and returns whether the lock was held until now. False: it was lost, or released before. */
    public boolean release() {
        CompletableFuture<Boolean> released = startRelease();
        Threads.checkMayBlock();
        return Plan.join(released);
    }

    /** As {@link #close}, without blocking. Cancelling the future does not stop the release. */
    public CompletableFuture<Void> closeAsync() {
        return releaseAsync().thenApply(wasHeld -> null);
    }

    /** Releases the lock. If that fails, it is free after its TTL. An interrupt does not cancel this call. */
    @Override
    public void close() {
        release();
    }
}
