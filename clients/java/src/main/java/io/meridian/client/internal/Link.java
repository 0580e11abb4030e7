package io.meridian.client.internal;

import io.grpc.Attributes;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptors;
import io.grpc.ClientTransportFilter;
import io.grpc.Context;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.stub.MetadataUtils;
import io.meridian.client.MeridianException;
import io.meridian.client.hooks.ConnectionEvent;
import io.meridian.client.internal.security.Tokens.Token;
import io.meridian.client.internal.threads.Threads;
import io.meridian.v1.ListEndpointsReply;
import io.meridian.v1.ListEndpointsRequest;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.RequestTrace;
import io.meridian.v1.TopologyGrpc;
import java.time.Duration;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;

/** The connection to one node. It pings the node, and tells {@link Nodes} when that is silent or has trouble. */
public final class Link {
    /** The longest deadline that a node is told. */
    static final long ATTEMPT_MAX = Duration.ofHours(1).toNanos();
    /** A link pings when it has waited for this long. It is also the shortest time between two pings. */
    private static final long PING_AFTER = Duration.ofMillis(500).toNanos();

    private static final Duration PING_MAX = Duration.ofSeconds(30);
    /** A watch is quiet for seconds, so only pings show that its node is frozen. */
    private static final long PING_EVERY = Duration.ofSeconds(1).toNanos();
    /** Without streams, one of this many pings is sent. */
    private static final int IDLE_PINGS = 30;
    /** The time for the attempts at a node with trouble to end. */
    private static final long GRACE = Duration.ofSeconds(2).toNanos();

    private static final Metadata.Key<String> AUTHORIZATION = header("authorization");
    private static final Metadata.Key<String> TRACEPARENT = header("traceparent");
    private static final Metadata.Key<String> TRACESTATE = header("tracestate");

    final String address;
    /** One of the results of {@code Names.resolve} for the address. */
    final String target;

    final Token token;
    /** Adds the token and the id of the cluster to each call. */
    final Channel channel;

    final Health health = new Health();
    final AtomicInteger streams = new AtomicInteger();
    /** Whether a replica of the node has lately failed a weak read. */
    final AtomicBoolean isSuspect = new AtomicBoolean();
    /** Completes with the reason when the link has ended. */
    final CompletableFuture<MeridianException> end = new CompletableFuture<>();
    /** The latest answer to a ping. */
    volatile ListEndpointsReply greeting;
    /** Whether the node has said that it cannot serve, or a ping has failed. */
    volatile boolean hasTrouble;

    private final Nodes nodes;
    private final ManagedChannel connection;
    private final Pipeline pipeline;
    private final Set<Unary<?, ?>> unaries = ConcurrentHashMap.newKeySet();
    /** Stays set until {@link #begin}, because a dial has a limit of its own. */
    private final AtomicBoolean isSweeping = new AtomicBoolean(true);

    private final AtomicBoolean isRetired = new AtomicBoolean();
    private volatile boolean isDraining;
    private volatile boolean wantsPing;
    private volatile boolean isPinging;
    private volatile long pinged;

    /** Keeps gRPC from reconnecting. The address may have a new owner, which only a new link checks. */
    private final class OneConnection extends ClientTransportFilter {
        private final AtomicBoolean isUsed = new AtomicBoolean();

        @Override
        public Attributes transportReady(Attributes attributes) {
            if (isUsed.getAndSet(true)) {
                throw Status.UNAVAILABLE
                        .withDescription("the connection has ended")
                        .asRuntimeException();
            }
            return attributes;
        }

        @Override
        public void transportTerminated(Attributes attributes) {
            if (isUsed.get()) {
                Threads.EVENTS.execute(() -> close("has ended"));
            }
        }
    }

    /** A call with one request and one answer, outside the pipeline. */
    private final class Unary<Q, A> extends ClientCall.Listener<A> {
        final long began = System.nanoTime();
        final CompletableFuture<A> answer = new CompletableFuture<>();
        final ClientCall<Q, A> call;
        final Plan plan;
        private A reply;

        Unary(MethodDescriptor<Q, A> method, Plan plan) {
            this.plan = plan;
            long limit = Math.min(plan.left(), ATTEMPT_MAX);
            call = newCall(method, CallOptions.DEFAULT.withDeadlineAfter(limit, TimeUnit.NANOSECONDS));
        }

        @Override
        public void onMessage(A message) {
            reply = message;
        }

        @Override
        public void onClose(Status status, Metadata trailers) {
            unaries.remove(this);
            if (reply != null) {
                answer.complete(reply);
            } else {
                answer.completeExceptionally(Errors.ofStatus(address, status.asException(trailers)));
            }
        }
    }

    Link(Nodes nodes, Sockets sockets, String address, String target, Token token) {
        this.nodes = nodes;
        this.address = address;
        this.target = target;
        this.token = token;
        connection = sockets.open(address, target, token, health.received)
                .addTransportFilter(new OneConnection())
                .build();
        var headers = new Metadata();
        if (token.text() != null) {
            headers.put(AUTHORIZATION, "Bearer " + token.text());
        }
        channel = ClientInterceptors.intercept(
                connection, nodes.identity, MetadataUtils.newAttachHeadersInterceptor(headers));
        pipeline = new Pipeline(this, nodes.seen, nodes.turns);
    }

    static Metadata.Key<String> header(String name) {
        return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
    }

    /** Starts to judge the node, which has proved its cluster. */
    void begin() {
        isSweeping.set(false);
        pingAndJudge();
        Threads.after(PING_EVERY, () -> monitor(0));
    }

    /** Nanoseconds. */
    public long roundTrip() {
        return health.roundTrip();
    }

    boolean isUsable() {
        return !end.isDone() && !isRetired.get();
    }

    /** Makes one attempt over the pipeline. An error has the outcome that a write would have. */
    CompletableFuture<Reply> call(Request request, Plan plan) {
        plan.countAttempt(address);
        CompletableFuture<Reply> answer = pipeline.call(request, plan);
        sweepLater();
        return answer;
    }

    /** Makes one attempt with a stream of its own. */
    public <Q, A> CompletableFuture<A> unary(MethodDescriptor<Q, A> method, Q request, Plan plan) {
        var unary = new Unary<>(method, plan);
        // gRPC allows no cancellation beside a send.
        synchronized (unary) {
            unaries.add(unary);
            start(unary.call, unary, request, plan);
            unary.call.request(1);
        }
        return unary.answer;
    }

    <Q, A> ClientCall<Q, A> newCall(MethodDescriptor<Q, A> method, CallOptions options) {
        // The caller may itself serve a gRPC call, whose end must not cancel this one.
        Context outer = Context.ROOT.attach();
        try {
            return channel.newCall(method, options);
        } finally {
            Context.ROOT.detach(outer);
        }
    }

    /** Starts a call with its only request. */
    <Q, A> void start(ClientCall<Q, A> call, ClientCall.Listener<A> listener, Q request, Plan plan) {
        plan.countAttempt(address);
        var headers = new Metadata();
        RequestTrace trace = plan.trace();
        if (trace != null) {
            headers.put(TRACEPARENT, trace.getTraceparent());
            if (!trace.getTracestate().isEmpty()) {
                headers.put(TRACESTATE, trace.getTracestate());
            }
        }
        noteSend();
        call.start(listener, headers);
        call.sendMessage(request);
        call.halfClose();
    }

    void noteSend() {
        health.noteSend();
        sweepLater();
    }

    CompletableFuture<ListEndpointsReply> ping(Duration timeout) {
        long began = System.nanoTime();
        var request = ListEndpointsRequest.getDefaultInstance();
        return unary(TopologyGrpc.getListEndpointsMethod(), request, new Plan(timeout))
                .thenApply(reply -> {
                    health.notePing(System.nanoTime() - began);
                    greeting = reply;
                    return reply;
                });
    }

    void pingSoon() {
        wantsPing = true;
        sweepLater();
    }

    private void pingAndJudge() {
        isPinging = true;
        wantsPing = false;
        pinged = System.nanoTime();
        ping(PING_MAX).whenComplete((reply, thrown) -> {
            isPinging = false;
            MeridianException error = thrown == null ? null : Errors.unwrap(thrown);
            if (error == null && reply.getTrouble().isEmpty()) {
                hasTrouble = false;
                nodes.learn(this);
            } else if (error != null && Errors.refusesToken(error)) {
                nodes.replaceToken(this);
            } else if (error == null || Errors.blamesNode(error) && !Errors.isTimeout(error)) {
                nodes.onTrouble(this);
            }
        });
    }

    private void monitor(long count) {
        if (end.isDone()) {
            return;
        }
        if (streams.get() > 0 || count % IDLE_PINGS == 0) {
            pingSoon();
        }
        Threads.after(PING_EVERY, () -> monitor(count + 1));
    }

    private void sweepLater() {
        if (!isSweeping.get() && !isSweeping.getAndSet(true)) {
            long since = System.nanoTime();
            Threads.after(Health.TICK, () -> sweep(since));
        }
    }

    private boolean hasAttempts() {
        return !pipeline.isIdle() || !unaries.isEmpty();
    }

    /** Ends the attempts that nobody waits for, and judges the node. One timer for all costs less than one for each. */
    private void sweep(long since) {
        if (end.isDone()) {
            return;
        }
        long oldest = Math.max(pipeline.sweep(), sweepUnaries());
        if (!hasAttempts() && (isRetired.get() || isDraining && streams.get() == 0)) {
            close("is not needed any more");
            return;
        }
        long now = System.nanoTime();
        boolean wasSilent = health.isSilent();
        health.tick(now - since, hasAttempts());
        boolean needsPing = wantsPing || Math.max(oldest, health.silence()) >= PING_AFTER;
        if (needsPing && !isPinging && now - pinged >= PING_AFTER) {
            pingAndJudge();
        }
        if (health.isSilent()) {
            if (!wasSilent) {
                nodes.hooks.tell(ConnectionEvent.Kind.SILENT, address, reason("is silent"));
            }
            nodes.onSilent(this);
        }
        isSweeping.set(false);
        if (hasAttempts() || health.isOwed() || health.silence() > 0 || wantsPing || isDraining) {
            sweepLater();
        }
    }

    /** Returns the age of the oldest call. */
    private long sweepUnaries() {
        long oldest = 0;
        for (Unary<?, ?> unary : unaries) {
            oldest = Math.max(oldest, System.nanoTime() - unary.began);
            if (unary.plan.isCancelled()) {
                synchronized (unary) {
                    unary.call.cancel("the call was cancelled", null);
                }
            }
        }
        return oldest;
    }

    /** Closes the link when its attempts and streams have ended. */
    void drain() {
        isDraining = true;
        sweepLater();
    }

    /** Closes the link when its attempts have ended, or after a short time. */
    void retire() {
        if (!isRetired.getAndSet(true)) {
            drain();
            Threads.after(GRACE, () -> close("was left, because the node has trouble"));
        }
    }

    private MeridianException reason(String why) {
        return Errors.of("UNREACHABLE", "the connection to " + address + " " + why);
    }

    boolean close(String why) {
        return close(reason(why));
    }

    /** Fails all attempts. Returns false if the link had ended already. */
    boolean close(MeridianException reason) {
        if (!end.complete(reason)) {
            return false;
        }
        connection.shutdownNow();
        pipeline.sweep();
        return true;
    }
}
