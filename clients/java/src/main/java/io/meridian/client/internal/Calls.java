package io.meridian.client.internal;

import io.meridian.client.MeridianException;
import io.meridian.client.MeridianException.Outcome;
import io.meridian.v1.OpenSessionRequest;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.WriteSession;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.BiFunction;
import java.util.function.Function;

/** Makes calls, with retries. */
public final class Calls {
    public static final long PAUSE_MAX = Duration.ofMillis(250).toNanos();
    private static final long PAUSE_STEP = Duration.ofMillis(10).toNanos();
    private static final long ATTEMPT_MAX = Duration.ofHours(1).toNanos();
    /** What a call needs beside its request, for {@link #pendingBytesMax}. */
    private static final int CALL_BYTES = 1 << 10;
    /** A write tries this many sessions. Partitions refuse old ones, and those of a node with a wrong clock. */
    private static final int SESSIONS_MAX = 3;

    private static final Request OPEN = Request.newBuilder()
            .setOpenSession(OpenSessionRequest.getDefaultInstance())
            .build();

    public final Nodes nodes;
    public final Duration timeout;
    private final long pendingBytesMax;
    private final AtomicLong pendingBytes = new AtomicLong();
    private final AtomicReference<Numbers> numbers = new AtomicReference<>();
    private final Set<CompletableFuture<MeridianException>> lives = ConcurrentHashMap.newKeySet();
    private volatile boolean isClosed;

    public Calls(List<String> addresses, Identity identity, Security security, Duration timeout, long pendingBytesMax) {
        this.nodes = new Nodes(addresses, identity, security);
        this.timeout = timeout;
        this.pendingBytesMax = pendingBytesMax;
    }

    /** Returns the future of some work in the background. It completes with the reason for its end, or with the client. */
    public CompletableFuture<MeridianException> newLife() {
        var life = new CompletableFuture<MeridianException>();
        lives.add(life);
        life.thenRun(() -> lives.remove(life));
        if (isClosed) {
            life.complete(Errors.cancelled());
        }
        return life;
    }

    public void close() {
        isClosed = true;
        lives.forEach(life -> life.complete(Errors.cancelled()));
        nodes.close();
    }

    /** Makes attempts until one succeeds, an error is final, or the deadline passes. Each gets a link and its limit. */
    public <T> CompletableFuture<T> retry(
            Plan plan, boolean isWrite, BiFunction<Link, Long, CompletableFuture<T>> attempt) {
        var call = new Call<>(plan, isWrite, attempt);
        call.next();
        return call;
    }

    private final class Call<T> extends CompletableFuture<T> {
        private final Plan plan;
        private final boolean isWrite;
        private final BiFunction<Link, Long, CompletableFuture<T>> attempt;
        private long limit;
        private int failures;
        private MeridianException last;
        private Outcome outcome = Outcome.NOT_APPLIED;

        Call(Plan plan, boolean isWrite, BiFunction<Link, Long, CompletableFuture<T>> attempt) {
            this.plan = plan;
            this.isWrite = isWrite;
            this.attempt = attempt;
            limit = plan.attempt;
        }

        boolean isOver() {
            return isClosed || plan.isCancelled() || plan.left() <= 0;
        }

        void next() {
            Link link = nodes.ready(failures > 0);
            if (isOver()) {
                giveUp();
            } else if (link == null) {
                await(nodes.search());
            } else {
                attemptAt(link);
            }
        }

        /** Polls, so that the deadline and a cancellation end the wait, too. */
        void await(CompletableFuture<Link> search) {
            if (isOver()) {
                giveUp();
            } else if (!search.isDone()) {
                Threads.after(PAUSE_STEP, () -> await(search));
            } else {
                search.whenComplete((link, thrown) -> {
                    if (thrown == null) {
                        attemptAt(link);
                    } else {
                        pause(Errors.unwrap(thrown));
                    }
                });
            }
        }

        void attemptAt(Link link) {
            // The node gives up a little earlier than the client, so that its error arrives.
            attempt.apply(link, Math.min(limit, plan.left() / 10 * 9)).whenComplete((result, thrown) -> {
                if (thrown == null) {
                    complete(result);
                    return;
                }
                MeridianException error = Errors.unwrap(thrown);
                Outcome told = error.outcome().orElse(Outcome.UNKNOWN);
                // The outcome of SESSION_EXPIRED allows for earlier attempts, which this client has counted itself.
                boolean wasRefused =
                        "not applied".equals(error.details().getMetadataMap().get("this_attempt"));
                outcome = told == Outcome.NOT_APPLIED || wasRefused ? outcome : told;
                // A new connection reads the token file again.
                if (Errors.blamesNode(error) && !plan.isCancelled()
                        || error.kind().equals("UNAUTHENTICATED")) {
                    nodes.leave(link);
                }
                pause(error);
            });
        }

        void pause(MeridianException error) {
            boolean isTimeout =
                    error.kind().equals("DEADLINE_EXCEEDED") || error.kind().equals("OUTCOME_UNKNOWN");
            limit = isTimeout ? Math.min(2 * limit, ATTEMPT_MAX) : limit;
            // NO_QUORUM tells the caller more than the timeout of the last attempt.
            last = last == null || !isTimeout ? error : last;
            long pause = Math.max(error.retryAfter().toNanos(), Math.min(++failures * PAUSE_STEP, PAUSE_MAX));
            pause += ThreadLocalRandom.current().nextLong(pause / 2);
            if (Errors.isBrief(error) && pause < plan.left() && !isOver()) {
                Threads.after(pause, this::next);
            } else {
                giveUp();
            }
        }

        void giveUp() {
            if (isClosed || plan.isCancelled()) {
                last = Errors.cancelled();
            } else if (last == null) {
                last = Errors.of("DEADLINE_EXCEEDED", "the timeout has passed");
            } else if (isWrite && outcome == Outcome.UNKNOWN && last.kind().equals("DEADLINE_EXCEEDED")) {
                last = Errors.of("OUTCOME_UNKNOWN", last.details().getMessage());
            }
            completeExceptionally(Errors.with(last, isWrite ? outcome : null));
        }
    }

    /** Sends a read over the pipeline. */
    public CompletableFuture<Reply> read(Plan plan, Request.Builder request) {
        return send(plan, request.build(), false);
    }

    private CompletableFuture<Reply> send(Plan plan, Request request, boolean isWrite) {
        long bytes = request.getSerializedSize() + CALL_BYTES;
        if (pendingBytes.addAndGet(bytes) > pendingBytesMax) {
            pendingBytes.addAndGet(-bytes);
            var error = Errors.builder("OVERLOADED", "too many calls of this client wait for answers")
                    .setRetryAfterMs((int) (PAUSE_MAX / 1_000_000));
            return CompletableFuture.failedFuture(
                    Errors.with(new MeridianException(error.build()), isWrite ? Outcome.NOT_APPLIED : null));
        }
        return retry(plan, isWrite, (link, limit) -> link.call(request, limit, plan))
                .whenComplete((reply, thrown) -> pendingBytes.addAndGet(-bytes));
    }

    /** Sends a write under one sequence number, so that it is applied once. */
    public CompletableFuture<Reply> write(Plan plan, Function<WriteSession, Request.Builder> request) {
        return write(plan, request, 1);
    }

    private CompletableFuture<Reply> write(Plan plan, Function<WriteSession, Request.Builder> request, int count) {
        Numbers session = numbers.get();
        WriteSession number = session == null ? null : session.next();
        if (number == null) {
            return send(plan, OPEN, false)
                    .exceptionally(thrown -> {
                        throw Errors.with(Errors.unwrap(thrown), Outcome.NOT_APPLIED);
                    })
                    .thenCompose(reply -> {
                        // Another write may have opened a session meanwhile.
                        numbers.updateAndGet(
                                now -> now != null && now.isUsable() ? now : new Numbers(reply.getOpenSession()));
                        return write(plan, request, count);
                    });
        }
        return send(plan, request.apply(number).build(), true)
                .whenComplete(
                        (reply, thrown) -> session.finish(number, thrown != null && isRefusal(Errors.unwrap(thrown))))
                .exceptionallyCompose(thrown -> {
                    MeridianException error = Errors.unwrap(thrown);
                    // A new session knows nothing of earlier attempts, so it may repeat only a write that was not
                    // applied.
                    if (!isRefusal(error)
                            || error.outcome().orElseThrow() != Outcome.NOT_APPLIED
                            || count == SESSIONS_MAX) {
                        throw error;
                    }
                    CompletableFuture<Link> moved = error.kind().equals("SESSION_AHEAD")
                            ? nodes.search()
                            : CompletableFuture.completedFuture(null);
                    return moved.exceptionally(failure -> null).thenCompose(link -> write(plan, request, count + 1));
                });
    }

    private static boolean isRefusal(MeridianException error) {
        return error.kind().equals("SESSION_EXPIRED") || error.kind().equals("SESSION_AHEAD");
    }
}
