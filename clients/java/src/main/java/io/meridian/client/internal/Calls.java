package io.meridian.client.internal;

import io.grpc.MethodDescriptor;
import io.meridian.client.MeridianException;
import io.meridian.client.MeridianException.Outcome;
import io.meridian.client.internal.threads.CleanUps;
import io.meridian.client.internal.threads.Threads;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.WriteSession;
import java.time.Duration;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Function;
import java.util.function.Supplier;
import java.util.stream.Stream;

/** Makes the calls of one client, and the waits between them. */
public final class Calls {
    /** What a call needs beside its request, for {@link #pendingBytesMax}. */
    private static final int CALL_BYTES = 1 << 10;
    /** A write tries this many sessions. Partitions refuse old ones, and those of a node with a wrong clock. */
    private static final int SESSIONS_MAX = 3;
    /** The longest wait of {@link #close}. */
    private static final Duration CLOSE_MAX = Duration.ofMillis(500);

    /** A write that has no number yet, with its approximate size. */
    public record Outgoing(
            long bytes,
            boolean returnsRows,
            Function<WriteSession, Request.Builder> request,
            boolean mayNamePartition) {
        public Outgoing(long bytes, boolean returnsRows, Function<WriteSession, Request.Builder> request) {
            this(bytes, returnsRows, request, false);
        }
    }

    public final Nodes nodes;
    public final Reader reader;
    public final Duration timeout;
    public final CleanUps cleanUps = new CleanUps();
    private final long pendingBytesMax;
    private final AtomicLong pendingBytes = new AtomicLong();
    /** Null if all requests go home. */
    private final Leaders leaders;

    private final Sessions plainSessions = new Sessions();
    /** A partition keeps 2 MiB of answers for a session. Previous rows must not push out the answers of other writes. */
    private final Sessions sessionsWithRows = new Sessions();

    private final Set<CompletableFuture<MeridianException>> lives = ConcurrentHashMap.newKeySet();
    private volatile boolean isClosed;

    public Calls(Nodes nodes, Duration timeout, long pendingBytesMax, boolean isOneConnection) {
        this.nodes = nodes;
        this.timeout = timeout;
        this.pendingBytesMax = pendingBytesMax;
        leaders = isOneConnection ? null : new Leaders(this);
        reader = new Reader(this, leaders);
    }

    /** Completes when a node has answered. */
    public CompletableFuture<?> connect(Plan plan) {
        return retry(plan, CompletableFuture::completedFuture);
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
        acknowledge();
        cleanUps.await(CLOSE_MAX);
        isClosed = true;
        lives.forEach(life -> life.complete(Errors.cancelled()));
        nodes.close();
    }

    /** Lets the partitions forget the answers to all writes that are over. If that fails, they end with their session. */
    private void acknowledge() {
        Stream.of(plainSessions, sessionsWithRows)
                .flatMap(sessions -> sessions.takeAcknowledgements().stream())
                .forEach(deletion -> cleanUps.add(send(new Plan(timeout), deletion, true, Leaders.Route.HOME)));
    }

    /** Whether the call is cancelled, or the client is closed. */
    public boolean isCancelled(Plan plan) {
        return isClosed || plan.isCancelled();
    }

    /** Completes after some nanoseconds, or when the call is cancelled. */
    public CompletableFuture<?> pause(Plan plan, long nanos) {
        CompletableFuture<?> pause = newLife();
        Future<?> timer = Threads.after(nanos, () -> pause.complete(null));
        pause.thenRun(() -> timer.cancel(false));
        plan.endOnCancel(pause);
        return pause;
    }

    /** Waits for work that others may share, until the call is over. The work goes on. */
    public <T> CompletableFuture<T> within(Plan plan, CompletableFuture<T> work) {
        CompletableFuture<?> pause = pause(plan, plan.left());
        work.whenComplete((result, thrown) -> pause.complete(null));
        return pause.thenComposeAsync(
                over -> {
                    if (work.isDone()) {
                        return work;
                    }
                    throw isCancelled(plan) ? Errors.cancelled() : Errors.late();
                },
                Threads.EVENTS);
    }

    /** Makes attempts of a call that may be repeated, at home. */
    public <T> CompletableFuture<T> retry(Plan plan, Function<Link, CompletableFuture<T>> attempt) {
        return retry(plan, false, null, attempt);
    }

    /** The first attempt uses {@code first}, unless that is null. */
    <T> CompletableFuture<T> retry(
            Plan plan, boolean isWrite, Link first, Function<Link, CompletableFuture<T>> attempt) {
        var call = new Call<>(this, plan, isWrite, attempt);
        call.next(first);
        return call;
    }

    /** Makes a call outside the pipeline that may be repeated. */
    public <Q, A> CompletableFuture<A> unary(Plan plan, MethodDescriptor<Q, A> method, Q request) {
        return retry(plan, link -> link.unary(method, request, plan));
    }

    /** Sends a transaction without writes. */
    public CompletableFuture<Reply> verify(Plan plan, Request.Builder builder) {
        Request request = builder.build();
        return admit(request.getSerializedSize(), null, () -> send(plan, request, false, routeOf(request)));
    }

    /** Makes a call unless too many bytes wait already. The outcome of that refusal is null for reads. */
    public <T> CompletableFuture<T> admit(long requestBytes, Outcome outcome, Supplier<CompletableFuture<T>> call) {
        long bytes = requestBytes + CALL_BYTES;
        if (pendingBytes.addAndGet(bytes) > pendingBytesMax) {
            pendingBytes.addAndGet(-bytes);
            var error = Errors.passing("OVERLOADED", "too many calls of this client wait for answers");
            return CompletableFuture.failedFuture(Errors.with(error, outcome));
        }
        return call.get().whenComplete((reply, thrown) -> pendingBytes.addAndGet(-bytes));
    }

    private Leaders.Route routeOf(Request request) {
        return leaders == null ? Leaders.Route.HOME : leaders.route(request);
    }

    private CompletableFuture<Reply> send(Plan plan, Request request, boolean isWrite, Leaders.Route route) {
        return retry(plan, isWrite, route.link(), new Call.Attempts(plan, request, route, false)::next);
    }

    /** Sends a write under one sequence number, so that it is applied once. */
    public CompletableFuture<Reply> write(Plan plan, Outgoing write) {
        Sessions sessions = write.returnsRows ? sessionsWithRows : plainSessions;
        return admit(write.bytes, Outcome.NOT_APPLIED, () -> write(plan, sessions, write, 1));
    }

    private CompletableFuture<Reply> write(Plan plan, Sessions sessions, Outgoing write, int count) {
        Numbers session = sessions.current();
        WriteSession number = session == null ? null : session.next();
        if (number == null) {
            return beforeWrite(plan, sessions::open).thenCompose(opened -> write(plan, sessions, write, count));
        }
        Request numbered = write.request.apply(number).build();
        Leaders.Route route = count == 1 ? routeOf(numbered) : Leaders.Route.HOME;
        var attempts = new Call.Attempts(plan, numbered, route, write.mayNamePartition && route.link() != null);
        return retry(plan, true, route.link(), attempts::next)
                .whenComplete((reply, thrown) -> {
                    session.finish(number, thrown != null && isRefusal(Errors.unwrap(thrown)));
                    if (reply != null) {
                        session.note(number, numbered, reply);
                    }
                })
                .exceptionallyCompose(thrown -> {
                    MeridianException error = Errors.unwrap(thrown);
                    // A new session knows nothing of earlier attempts. It may repeat only a write that was not applied.
                    if (!isRefusal(error)
                            || error.outcome().orElseThrow() != Outcome.NOT_APPLIED
                            || count == SESSIONS_MAX) {
                        throw error;
                    }
                    CompletableFuture<Link> moved = error.kind().equals("SESSION_AHEAD")
                            ? within(plan, nodes.search())
                            : CompletableFuture.completedFuture(null);
                    return moved.exceptionally(failure -> null)
                            .thenCompose(link -> write(plan, sessions, write, count + 1));
                });
    }

    /** Retries a step that a write needs first. */
    private <T> CompletableFuture<T> beforeWrite(Plan plan, Function<Link, CompletableFuture<T>> step) {
        return retry(plan, link -> within(plan, step.apply(link))).exceptionally(thrown -> {
            throw Errors.with(Errors.unwrap(thrown), Outcome.NOT_APPLIED);
        });
    }

    private static boolean isRefusal(MeridianException error) {
        return error.kind().equals("SESSION_EXPIRED") || error.kind().equals("SESSION_AHEAD");
    }
}
