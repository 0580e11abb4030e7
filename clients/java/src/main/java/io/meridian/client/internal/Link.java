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
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import io.grpc.stub.StreamObserver;
import io.meridian.client.MeridianException;
import io.meridian.client.MeridianException.Outcome;
import io.meridian.v1.KvGrpc;
import io.meridian.v1.ListEndpointsReply;
import io.meridian.v1.ListEndpointsRequest;
import io.meridian.v1.PipelineReply;
import io.meridian.v1.PipelineRequest;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.TopologyGrpc;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.Iterator;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;

/** The connection to one node, with one Kv.Pipeline. Futures are never completed while its monitor is held. */
public final class Link {
    /** The largest answer is a batch of gets, or the changes of one transaction with their previous rows. */
    static final int ANSWER_BYTES_MAX = 64 << 20;
    /** One timer for all attempts costs less than one for each. */
    public static final long SWEEP_EVERY = Duration.ofMillis(50).toNanos();
    /** A message takes further requests while it stays below this size. */
    private static final int MESSAGE_BYTES = 256 << 10;
    /** Room in a message for the fields around a request. */
    private static final int ENVELOPE_BYTES = 64;
    /** A node answers when the limit of an attempt has passed. This is the time for that answer to arrive. */
    private static final long ANSWER_SLACK = Duration.ofMillis(250).toNanos();

    public final String address;
    /** One of the results of {@link Names#resolve} for the address. */
    final String target;
    /** Adds the token and the id of the cluster to each call. */
    public final Channel channel;

    public final AtomicInteger watches = new AtomicInteger();
    final long opened = System.nanoTime();
    /** Completes with the reason when the link has ended. */
    final CompletableFuture<MeridianException> end = new CompletableFuture<>();
    /** The first answer of the node. */
    volatile ListEndpointsReply greeting;

    private final ManagedChannel connection;
    private final AtomicLong seen;
    private final Map<Long, Attempt> pending = new HashMap<>();
    private final Set<Attempt> unsent = new LinkedHashSet<>();
    private ClientCall<PipelineRequest, PipelineReply> pipeline;
    private long lastId;
    private long heard = opened;
    private boolean isFlushing;
    private boolean isSweeping;
    private boolean isRetired;

    /** A request that waits for its answer. */
    private static final class Attempt extends CompletableFuture<Reply> {
        final long began = System.nanoTime();
        final Request request;
        final long limit;
        final Plan plan;
        long id;

        Attempt(Request request, long limit, Plan plan) {
            this.request = request;
            this.limit = limit;
            this.plan = plan;
        }
    }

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
                Threads.CALLBACKS.execute(Link.this::close);
            }
        }
    }

    /** {@code seen} has the highest version in any answer. */
    Link(String address, String target, Identity identity, Security security, AtomicLong seen) {
        Metadata headers = new Metadata();
        this.address = address;
        this.target = target;
        this.seen = seen;
        connection = security.open(address, target, headers)
                .addTransportFilter(new OneConnection())
                .build();
        channel =
                ClientInterceptors.intercept(connection, identity, MetadataUtils.newAttachHeadersInterceptor(headers));
    }

    CompletableFuture<ListEndpointsReply> ping(long limit) {
        return unary(TopologyGrpc.getListEndpointsMethod(), ListEndpointsRequest.getDefaultInstance(), limit);
    }

    public <Q, A> CompletableFuture<A> unary(MethodDescriptor<Q, A> method, Q request, long limit) {
        var answer = new CompletableFuture<A>();
        var options = CallOptions.DEFAULT.withDeadlineAfter(limit, TimeUnit.NANOSECONDS);
        // The caller may itself serve a gRPC call, whose end must not cancel this one.
        Context.ROOT.run(() ->
                ClientCalls.asyncUnaryCall(channel.newCall(method, options), request, new StreamObserver<A>() {
                    @Override
                    public void onNext(A reply) {
                        answer.complete(reply);
                    }

                    @Override
                    public void onError(Throwable error) {
                        answer.completeExceptionally(Errors.ofStatus(address, error));
                    }

                    @Override
                    public void onCompleted() {}
                }));
        return answer;
    }

    /** Makes one attempt, which may take {@code limit}. An error has the outcome that a write would have. */
    CompletableFuture<Reply> call(Request request, long limit, Plan plan) {
        if (request.getSerializedSize() + ENVELOPE_BYTES > greeting.getMessageBytesMax()) {
            String message = "the request has " + request.getSerializedSize() + " bytes, and a node accepts "
                    + greeting.getMessageBytesMax();
            return CompletableFuture.failedFuture(
                    Errors.with(Errors.of("BATCH_TOO_LARGE", message), Outcome.NOT_APPLIED));
        }
        var attempt = new Attempt(request, limit, plan);
        synchronized (this) {
            if (end.isDone()) {
                return CompletableFuture.failedFuture(Errors.with(end.join(), Outcome.NOT_APPLIED));
            }
            attempt.id = ++lastId;
            pending.put(attempt.id, attempt);
            unsent.add(attempt);
            sweepLater();
            flushLater();
        }
        return attempt;
    }

    private synchronized void flushLater() {
        if (!isFlushing) {
            isFlushing = true;
            Threads.CALLBACKS.execute(this::flush);
        }
    }

    private void flush() {
        if (pipeline == null) {
            pipeline = channel.newCall(KvGrpc.getPipelineMethod(), CallOptions.DEFAULT);
            pipeline.start(new Answers(), new Metadata());
            pipeline.request(Integer.MAX_VALUE);
        }
        for (List<Attempt> attempts = take(); !attempts.isEmpty(); attempts = take()) {
            var message = PipelineRequest.newBuilder().setSeen(seen.get());
            for (Attempt attempt : attempts) {
                message.addRequests(
                        attempt.request.toBuilder().setId(attempt.id).setDeadlineMs((int)
                                Math.max(1, attempt.limit / 1_000_000)));
            }
            pipeline.sendMessage(message.build());
        }
    }

    /** Returns the requests of the next message. With none, the flush is over. */
    private synchronized List<Attempt> take() {
        List<Attempt> attempts = new ArrayList<>();
        long bytes = 0;
        for (Iterator<Attempt> all = pipeline.isReady() ? unsent.iterator() : Collections.emptyIterator();
                all.hasNext();
                all.remove()) {
            Attempt attempt = all.next();
            bytes += attempt.request.getSerializedSize() + ENVELOPE_BYTES;
            if (bytes > MESSAGE_BYTES && !attempts.isEmpty()) {
                break;
            }
            attempts.add(attempt);
        }
        isFlushing = !attempts.isEmpty();
        return attempts;
    }

    private final class Answers extends ClientCall.Listener<PipelineReply> {
        @Override
        public void onReady() {
            flushLater();
        }

        @Override
        public void onMessage(PipelineReply message) {
            Attempt[] answered = new Attempt[message.getRepliesCount()];
            synchronized (Link.this) {
                heard = System.nanoTime();
                Arrays.setAll(
                        answered, at -> pending.remove(message.getReplies(at).getId()));
            }
            for (int at = 0; at < answered.length; at++) {
                Reply reply = message.getReplies(at);
                if (answered[at] != null && reply.hasError()) {
                    answered[at].completeExceptionally(new MeridianException(reply.getError()));
                } else if (answered[at] != null) {
                    answered[at].complete(reply);
                }
            }
        }

        @Override
        public void onClose(Status status, Metadata trailers) {
            MeridianException error = Errors.ofStatus(address, status.asException(trailers));
            // Another status may blame one request, so its kind must not reach the others.
            end.complete(
                    Errors.isMismatch(error)
                            ? error
                            : Errors.of("UNREACHABLE", address + ": " + status.getDescription()));
            close();
        }
    }

    private void sweepLater() {
        if (!isSweeping) {
            isSweeping = true;
            Threads.after(SWEEP_EVERY, this::sweep);
        }
    }

    /** Fails the attempts that are late, cancelled, or on a link that has ended. */
    private void sweep() {
        MeridianException error = end.getNow(Errors.of("DEADLINE_EXCEEDED", address + " has not answered in time"));
        Map<Attempt, Outcome> failed = new HashMap<>();
        boolean isOver;
        synchronized (this) {
            long now = System.nanoTime();
            for (Attempt one : pending.values()) {
                // While a node answers other requests, it is busy and not frozen.
                boolean isLate =
                        Math.min(now - one.began, now - heard) > one.limit + ANSWER_SLACK || one.plan.left() < 0;
                if (isLate || one.plan.isCancelled() || end.isDone()) {
                    boolean isUnsent = unsent.remove(one);
                    // A node of another cluster refuses the pipeline before it reads a request.
                    failed.put(one, isUnsent || Errors.isMismatch(error) ? Outcome.NOT_APPLIED : Outcome.UNKNOWN);
                }
            }
            failed.keySet().forEach(one -> pending.remove(one.id));
            isSweeping = false;
            isOver = isRetired && pending.isEmpty();
            if (!pending.isEmpty()) {
                sweepLater();
            }
        }
        if (isOver) {
            close();
        }
        failed.forEach((one, outcome) -> one.completeExceptionally(Errors.with(error, outcome)));
    }

    /** Closes the link when its attempts have ended. */
    synchronized void retire() {
        isRetired = true;
        sweepLater();
    }

    /** The next sweep fails its attempts. */
    void close() {
        end.complete(Errors.of("UNREACHABLE", "the connection to " + address + " was closed"));
        connection.shutdownNow();
    }
}
