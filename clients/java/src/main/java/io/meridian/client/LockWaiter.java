package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Plan;
import io.meridian.v1.GetReply;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.ThreadLocalRandom;

/**
 * Takes a lock: it puts the row with a lease if that is absent. The leader's queue only says when to try, so the lock
 * also excludes clients that know no queue.
 */
final class LockWaiter {
    /** The least time for the first attempt, which takes three round trips. */
    private static final Duration FIRST_ROUND_MIN = Duration.ofSeconds(1);
    /** The pause after an error, or if the node has given the waiter no place in a queue. */
    private static final long PAUSE = Duration.ofMillis(200).toNanos();
    /** The node keeps a get for a fifth of its deadline, and 2 s at most. */
    private static final Duration GET_MAX = Duration.ofSeconds(12);

    private final Rows<ByteString> rows;
    private final Calls calls;
    private final ByteString key;
    private final Duration ttl;
    private final Plan wait;
    private final long waiter = ThreadLocalRandom.current().nextLong() | 1;
    private final CompletableFuture<Lock> result = new CompletableFuture<>();
    /** Ends each round. It also completes the result, so that no queue lies between the check of a lock and its holder. */
    private Executor finisher;
    /** Null while the waiter has none. */
    private Lease lease;

    private long waitsSince;
    private boolean hasAsked;

    LockWaiter(Rows<?> source, ByteString key, Duration ttl, Plan wait) {
        Write.millis(ttl);
        calls = source.calls();
        rows = new Rows<>(calls, source.name(), bytes -> bytes, null, source.timeout());
        this.key = key;
        this.ttl = ttl;
        this.wait = wait;
    }

    /** Makes one attempt, without the queue. */
    CompletableFuture<Optional<Lock>> tryOnce() {
        CompletableFuture<Optional<Lock>> tried = ensureLease(wait)
                .thenCompose(none -> put(wait))
                .thenCompose(lock -> lock.isPresent()
                        ? CompletableFuture.completedFuture(lock)
                        : lease.revoke(wait).handle((reply, thrown) -> lock))
                .whenComplete((lock, thrown) -> {
                    if (thrown != null) {
                        dropLease();
                    }
                });
        return calls.cleanUps.addIf(wait::isCancelled, tried);
    }

    /** Waits for the lock until the plan, which has this time, is over. It outlasts outages, and the end of its lease. */
    CompletableFuture<Lock> take(Duration time, Executor finisher) {
        this.finisher = finisher;
        // Even a wait that is shorter than one attempt takes a lock that is free.
        if (time.isZero() || time.isNegative()) {
            round(wait.step(rows.timeout()));
        } else {
            round(time.compareTo(FIRST_ROUND_MIN) < 0 ? wait.step(FIRST_ROUND_MIN) : wait);
        }
        return calls.cleanUps.addIf(wait::isCancelled, result);
    }

    private void round(Plan plan) {
        ensureLease(plan)
                .thenCompose(none -> ask(plan))
                .thenCompose(reply -> onAnswer(plan, reply))
                .exceptionallyCompose(thrown -> onError(Errors.unwrap(thrown)))
                .whenCompleteAsync(this::endRound, finisher);
    }

    private void endRound(Optional<Lock> lock, Throwable thrown) {
        if (thrown != null) {
            giveUp(Errors.unwrap(thrown));
        } else if (lock.isPresent() && lock.get().isHeld()) {
            // The lease may have ended while this step waited for a thread.
            result.complete(lock.get());
        } else if (calls.isCancelled(wait)) {
            giveUp(Errors.cancelled());
        } else if (wait.left() <= 0) {
            giveUp(Errors.of("DEADLINE_EXCEEDED", "the lock was not free in time"));
        } else {
            round(wait);
        }
    }

    private CompletableFuture<Void> ensureLease(Plan plan) {
        if (lease != null && lease.isValid()) {
            return CompletableFuture.completedFuture(null);
        }
        dropLease();
        return Lease.grant(calls, plan, ttl).thenAccept(granted -> lease = granted);
    }

    private CompletableFuture<GetReply> ask(Plan plan) {
        hasAsked = true;
        Plan get = plan.step(GET_MAX);
        return calls.within(plan, rows.get(get, key, Read.waiting(waiter, waitsSince, false)))
                .whenComplete((reply, thrown) -> get.cancel());
    }

    private CompletableFuture<Optional<Lock>> onAnswer(Plan plan, GetReply reply) {
        long place = reply.getRead().getWaitsSince();
        waitsSince = place != 0 ? place : waitsSince;
        if (reply.getRow().getValue().equals(value())) {
            return CompletableFuture.completedFuture(hold(reply.getRow().getVersion()));
        } else if (!reply.hasRow() && !reply.getRead().getIsReserved()) {
            return put(plan);
        }
        return place != 0 ? CompletableFuture.completedFuture(Optional.empty()) : pause(PAUSE);
    }

    private CompletableFuture<Optional<Lock>> onError(MeridianException error) {
        if (error.kind().equals("LEASE_ENDED")) {
            dropLease();
        } else if (!error.isRetryable()
                && !Errors.isMismatch(error)
                && !error.kind().equals("SESSION_EXPIRED")) {
            throw error;
        }
        return pause(Math.max(PAUSE, error.retryAfter().toNanos()));
    }

    private CompletableFuture<Optional<Lock>> pause(long nanos) {
        return calls.pause(wait, Math.min(nanos, wait.left())).thenApply(over -> Optional.empty());
    }

    /** The number tells this waiter from all others, also if the answer to its write is lost. */
    private ByteString value() {
        return ByteString.copyFromUtf8(
                "java:%d %016x".formatted(ProcessHandle.current().pid(), lease.id()));
    }

    private CompletableFuture<Optional<Lock>> put(Plan plan) {
        return rows.write(plan, Write.put(key, value()).ifAbsent().lease(lease))
                .thenApply(written -> written.applied() ? hold(written.version()) : Optional.empty());
    }

    /** A row whose lease may have ended is no lock. */
    private Optional<Lock> hold(long version) {
        return lease.isValid() ? Optional.of(new Lock(rows, key, lease, version)) : Optional.empty();
    }

    /** Revokes the lease in the background. That removes the row if a write with an unknown outcome has made it. */
    private void dropLease() {
        if (lease != null) {
            lease.revoke(new Plan(calls.timeout));
            lease = null;
        }
    }

    private void giveUp(MeridianException error) {
        dropLease();
        if (hasAsked) {
            calls.cleanUps.add(rows.get(new Plan(calls.timeout), key, Read.waiting(waiter, waitsSince, true)));
        }
        result.completeExceptionally(error);
    }
}
