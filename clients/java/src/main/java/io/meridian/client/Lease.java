package io.meridian.client;

import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Hooks;
import io.meridian.client.internal.Identity;
import io.meridian.client.internal.Link;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.routing.Pauses;
import io.meridian.client.internal.threads.Threads;
import io.meridian.client.internal.threads.Uptime;
import io.meridian.v1.KvGrpc;
import io.meridian.v1.LeaseReply;
import io.meridian.v1.LeaseRequest;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * Lasts while this program renews it, which the client does in the background. When it ends, the rows that were written
 * with it are removed.
 */
public final class Lease implements AutoCloseable {
    /** The first attempt of a renewal has this time and three round trips, so that another one can follow in time. */
    private static final long ATTEMPT_FIRST = Duration.ofSeconds(1).toNanos();
    /** The limit of an attempt doubles after each timeout, at most this often. */
    private static final int DOUBLINGS_MAX = 10;
    /** Timers stand still while the machine is suspended, so a lease reads its clock this often. */
    private static final long CHECK_EVERY = Duration.ofSeconds(1).toNanos();

    private final CompletableFuture<MeridianException> life;
    /** Only serves to cancel renewals and their pauses. */
    private final Plan renewals = new Plan(Duration.ZERO);

    private final Calls calls;
    private final long ttl;
    private final long id;
    /** The lease is sure to last until then, by {@link Uptime}. */
    private volatile long until;

    private Lease(Calls calls, long id, long ttl, long asked) {
        this.calls = calls;
        this.id = id;
        this.ttl = ttl;
        until = asked + ttl;
        life = calls.newLife();
        life.thenRun(renewals::cancel);
        renewLater();
    }

    static CompletableFuture<Lease> grant(Calls calls, Plan plan, Duration ttl) {
        var request = LeaseRequest.newBuilder().setTtlMs(Write.millis(ttl)).build();
        return calls.retry(plan, link -> {
            long asked = Uptime.nanos();
            return link.unary(KvGrpc.getLeaseMethod(), request, plan)
                    .thenApply(reply -> new Lease(calls, reply.getId(), ttl.toNanos(), asked));
        });
    }

    Identity cluster() {
        return calls.nodes.identity;
    }

    private long left() {
        return until - Uptime.nanos();
    }

    private void renewLater() {
        if (calls.isCancelled(renewals)) {
            return;
        }
        long due = left() - ttl / 3 * 2;
        calls.pause(renewals, Math.min(due, CHECK_EVERY)).thenRun(due > CHECK_EVERY ? this::renewLater : this::renew);
    }

    /** Tries again after any error, until the time of the lease is over. */
    private void renew() {
        if (calls.isCancelled(renewals)) {
            return;
        }
        Plan plan = renewals.step(Duration.ofNanos(left()));
        var timeouts = new AtomicInteger();
        calls.retry(plan, link -> attempt(link, plan, timeouts)).whenComplete((reply, thrown) -> {
            if (thrown == null && reply.getTtlMs() > 0) {
                renewLater();
            } else if (thrown == null) {
                lose("the lease has ended");
            } else {
                retryOrLose(Errors.unwrap(thrown));
            }
        });
    }

    private CompletableFuture<LeaseReply> attempt(Link link, Plan plan, AtomicInteger timeouts) {
        long limit = (ATTEMPT_FIRST + 3 * link.roundTrip()) << Math.min(timeouts.get(), DOUBLINGS_MAX);
        Plan step = plan.step(Duration.ofNanos(Math.min(limit, plan.left())));
        long asked = Uptime.nanos();
        return link.unary(
                        KvGrpc.getLeaseMethod(),
                        LeaseRequest.newBuilder().setId(id).build(),
                        step)
                .whenComplete((reply, thrown) -> {
                    if (thrown == null) {
                        until = reply.getTtlMs() > 0 ? asked + ttl : asked;
                    } else if (Errors.isTimeout(Errors.unwrap(thrown))) {
                        timeouts.incrementAndGet();
                    }
                });
    }

    private void retryOrLose(MeridianException error) {
        calls.pause(renewals, Math.min(Pauses.PAUSE_MAX, left())).thenRun(() -> {
            if (left() > 0) {
                renew();
            } else {
                lose("the lease could not be renewed in time: " + error.getMessage());
            }
        });
    }

    /** Ends the lease, although the program has not asked for that. */
    void lose(String message) {
        if (!calls.isCancelled(renewals) && life.complete(Errors.of("LEASE_ENDED", message))) {
            Hooks.LOG.log(Level.WARNING, () -> "the lease %016x is lost, and so are its rows and locks".formatted(id));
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
        return Threads.forProgram(life);
    }

    /** As {@link #ended}, for a part of the client. */
    CompletableFuture<MeridianException> shareLife() {
        return life.copy();
    }

    CompletableFuture<LeaseReply> revoke(Plan plan) {
        life.complete(Errors.of("LEASE_ENDED", "the lease was revoked"));
        var request = LeaseRequest.newBuilder().setId(id).setRevoke(true).build();
        return calls.cleanUps.add(calls.unary(plan, KvGrpc.getLeaseMethod(), request));
    }

    /**
     * Revokes the lease, and removes its rows. If that fails, the lease ends after its TTL. An interrupt does not cancel
     * this call.
     */
    @Override
    public void close() {
        var plan = new Plan(calls.timeout);
        var revoked = calls.nodes.hooks.observe("revoke", "", plan, () -> revoke(plan));
        Threads.checkMayBlock();
        Plan.join(revoked);
    }
}
