package io.meridian.client;

import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.Threads;
import io.meridian.v1.KvGrpc;
import io.meridian.v1.LeaseReply;
import io.meridian.v1.LeaseRequest;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;

/**
 * Lasts while this program renews it, which the client does in the background. When it ends, the rows that were written
 * with it are removed.
 */
public final class Lease implements AutoCloseable {
    final CompletableFuture<MeridianException> life;
    private final Calls calls;
    private final long ttl;
    private final long id;
    /** The lease is sure to last until then, by {@link System#nanoTime}. */
    private volatile long until;

    Lease(Calls calls, Duration time) {
        this.calls = calls;
        ttl = time.toNanos();
        id = call(LeaseRequest.newBuilder().setTtlMs(Write.millis(time)), calls.timeout)
                .getId();
        life = calls.newLife();
        Threads.WORKERS.execute(this::renew);
    }

    /** Grants, renews or revokes the lease. Its attempts are short, so that another node can renew it in time. */
    private LeaseReply call(LeaseRequest.Builder request, Duration timeout) {
        var plan = new Plan(timeout, Math.min(Plan.ATTEMPT_FIRST, Math.max(ttl, 1_000_000_000) / 4));
        return plan.await(() -> calls.retry(plan, false, (link, limit) -> {
            long asked = System.nanoTime();
            return link.unary(KvGrpc.getLeaseMethod(), request.build(), limit).thenApply(reply -> {
                until = reply.getTtlMs() > 0 ? asked + ttl : asked;
                return reply;
            });
        }));
    }

    private long left() {
        return until - System.nanoTime();
    }

    private void renew() {
        try {
            while (Threads.sleep(left() - ttl / 3 * 2, life)) {
                if (call(LeaseRequest.newBuilder().setId(id), Duration.ofNanos(left()))
                                .getTtlMs()
                        == 0) {
                    life.complete(Errors.of("LEASE_ENDED", "the lease has ended"));
                }
            }
        } catch (MeridianException error) {
            life.complete(Errors.of("LEASE_ENDED", "the lease could not be renewed in time: " + error.getMessage()));
        }
    }

    /** The id of the lease, as {@link Row#lease} has it. */
    public long id() {
        return id;
    }

    /** Whether the lease is sure to last at this moment. */
    public boolean isValid() {
        return !life.isDone() && left() > 0;
    }

    /** Completes with the reason when the lease has ended or could not be renewed in time. */
    public CompletableFuture<MeridianException> ended() {
        return life.copy();
    }

    /** Revokes the lease, and removes its rows. If that fails, the lease ends after its TTL. */
    @Override
    public void close() {
        life.complete(Errors.of("LEASE_ENDED", "the lease was revoked"));
        call(LeaseRequest.newBuilder().setId(id).setRevoke(true), calls.timeout);
    }
}
