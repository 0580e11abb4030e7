package io.meridian.client.internal;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import io.meridian.client.MeridianException;
import io.meridian.client.MeridianException.Outcome;
import io.meridian.client.internal.routing.Turns;
import io.meridian.client.internal.threads.Threads;
import io.meridian.v1.KvGrpc;
import io.meridian.v1.PipelineReply;
import io.meridian.v1.PipelineRequest;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.RequestTrace;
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
import java.util.concurrent.atomic.AtomicLong;

/** The Kv.Pipeline of a link, with the attempts that wait. Futures are never completed while its monitor is held. */
final class Pipeline {
    /** A message takes further requests while it stays below this size. */
    private static final int MESSAGE_BYTES = 256 << 10;
    /** Room in a message for the fields around a request. */
    private static final int ENVELOPE_BYTES = 64;
    /** A read that names its partition gets a quarter of the time, within these limits. */
    private static final long ROUTED_MIN = Duration.ofMillis(500).toNanos();

    private static final long ROUTED_MAX = Duration.ofMillis(2500).toNanos();

    private static final Metadata.Key<String> HEARTBEATS = Link.header("meridian-heartbeats");

    /** A request that waits for its answer. */
    private static final class Attempt extends CompletableFuture<Reply> {
        final long began = System.nanoTime();
        final Request request;
        final Plan plan;
        final int bytes;
        long id;
        boolean isSent;
        /** The nanoseconds that were left when the attempt was sent. */
        long left;

        Attempt(Request request, Plan plan) {
            this.request = request;
            this.plan = plan;
            RequestTrace trace = plan.trace();
            bytes = request.getSerializedSize() + ENVELOPE_BYTES + (trace == null ? 0 : trace.getSerializedSize());
        }

        int limitMillis() {
            // The node gives up a little earlier than the client, so that its error arrives.
            long limit = Math.min(left / 10 * 9, Link.ATTEMPT_MAX);
            // A write gets all its time, because a second attempt would load full links again.
            if (request.hasRoute() && (request.hasGet() || request.hasScan() || request.hasCount())) {
                // The node asks no other replica, so time must be left for an attempt without the route.
                limit = Math.min(Math.min(limit, ROUTED_MAX), Math.max(limit / 4, ROUTED_MIN));
            }
            return (int) Math.max(1, limit / 1_000_000);
        }
    }

    private final Link link;
    private final AtomicLong seen;
    private final Turns turns;
    private final Map<Long, Attempt> pending = new HashMap<>();
    private final Set<Attempt> unsent = new LinkedHashSet<>();
    private ClientCall<PipelineRequest, PipelineReply> stream;
    private long lastId;
    private boolean isFlushing;
    /** Whether the last request was answered in a message of its own, and no other one waits. */
    private boolean hasLoneCaller;

    /** {@code seen} has the highest version in any answer. */
    Pipeline(Link link, AtomicLong seen, Turns turns) {
        this.link = link;
        this.seen = seen;
        this.turns = turns;
    }

    /** Makes one attempt. An error has the outcome that a write would have. */
    CompletableFuture<Reply> call(Request request, Plan plan) {
        var attempt = new Attempt(request, plan);
        long bytesMax = link.greeting.getMessageBytesMax();
        if (attempt.bytes > bytesMax) {
            String message =
                    "the request has " + request.getSerializedSize() + " bytes, and a node accepts " + bytesMax;
            return CompletableFuture.failedFuture(
                    Errors.with(Errors.of("BATCH_TOO_LARGE", message), Outcome.NOT_APPLIED));
        }
        boolean sendsItself;
        synchronized (this) {
            if (link.end.isDone()) {
                return CompletableFuture.failedFuture(Errors.with(link.end.join(), Outcome.NOT_APPLIED));
            }
            attempt.id = ++lastId;
            pending.put(attempt.id, attempt);
            unsent.add(attempt);
            // A lone caller saves the change to another thread.
            sendsItself = hasLoneCaller && !isFlushing;
            hasLoneCaller = false;
            isFlushing |= sendsItself;
            flushLater();
        }
        if (sendsItself) {
            flushOnce();
        }
        return attempt;
    }

    synchronized boolean isIdle() {
        return pending.isEmpty();
    }

    private synchronized void flushLater() {
        if (!isFlushing) {
            isFlushing = true;
            Threads.EVENTS.execute(this::flush);
        }
    }

    private void flush() {
        if (stream == null) {
            var headers = new Metadata();
            headers.put(HEARTBEATS, "1");
            stream = link.newCall(KvGrpc.getPipelineMethod(), CallOptions.DEFAULT);
            stream.start(new Answers(), headers);
            stream.request(Integer.MAX_VALUE);
        }
        for (List<Attempt> attempts = take(); !attempts.isEmpty(); attempts = take()) {
            send(attempts);
        }
    }

    /** Sends one message, and leaves any others to {@link #flush}. */
    private void flushOnce() {
        List<Attempt> attempts = take();
        if (attempts.isEmpty()) {
            return;
        }
        send(attempts);
        synchronized (this) {
            isFlushing = false;
            if (!unsent.isEmpty()) {
                flushLater();
            }
        }
    }

    private void send(List<Attempt> attempts) {
        var message = PipelineRequest.newBuilder().setSeen(seen.get());
        for (Attempt attempt : attempts) {
            message.addRequests(attempt.request.toBuilder().setId(attempt.id).setDeadlineMs(attempt.limitMillis()));
            if (attempt.plan.trace() != null) {
                message.addTraces(attempt.plan.trace().toBuilder().setId(attempt.id));
            }
        }
        link.noteSend();
        stream.sendMessage(message.build());
    }

    /**
     * Returns the requests of the next message. With none, the flush is over. A late or cancelled attempt is left out, and
     * {@link #sweep} fails it.
     */
    private synchronized List<Attempt> take() {
        List<Attempt> attempts = new ArrayList<>();
        long bytes = 0;
        for (Iterator<Attempt> all = stream.isReady() ? unsent.iterator() : Collections.emptyIterator();
                all.hasNext();
                all.remove()) {
            Attempt attempt = all.next();
            attempt.left = attempt.plan.left();
            if (attempt.left <= 0 || attempt.plan.isCancelled()) {
                continue;
            }
            bytes += attempt.bytes;
            if (bytes > MESSAGE_BYTES && !attempts.isEmpty()) {
                break;
            }
            attempt.isSent = true;
            attempts.add(attempt);
        }
        isFlushing = !attempts.isEmpty();
        if (isFlushing) {
            turns.noteMessage(pending.size() == 1);
        }
        return attempts;
    }

    private final class Answers extends ClientCall.Listener<PipelineReply> {
        @Override
        public void onReady() {
            flushLater();
        }

        @Override
        public void onMessage(PipelineReply message) {
            // gRPC delivers further messages in the same event, for as long as they arrive.
            Threads.flushCallbacks();
            Attempt[] answered = new Attempt[message.getRepliesCount()];
            synchronized (Pipeline.this) {
                Arrays.setAll(
                        answered, at -> pending.remove(message.getReplies(at).getId()));
                hasLoneCaller = answered.length == 1 && pending.isEmpty();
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
            MeridianException error = Errors.ofStatus(link.address, status.asException(trailers));
            // Another status may blame one request, so its kind must not reach the others.
            link.close(
                    Errors.isMismatch(error)
                            ? error
                            : Errors.of("UNREACHABLE", link.address + ": " + status.getDescription()));
        }
    }

    /** Fails the attempts that are late, cancelled, or on a link that has ended. Returns the age of the oldest other one. */
    long sweep() {
        List<Attempt> failed = new ArrayList<>();
        long oldest = 0;
        MeridianException ended;
        synchronized (this) {
            ended = link.end.getNow(null);
            long now = System.nanoTime();
            for (Iterator<Attempt> all = pending.values().iterator(); all.hasNext(); ) {
                Attempt one = all.next();
                if (ended != null || one.plan.left() < 0 || one.plan.isCancelled()) {
                    all.remove();
                    unsent.remove(one);
                    failed.add(one);
                } else {
                    oldest = Math.max(oldest, now - one.began);
                }
            }
        }
        if (!failed.isEmpty()) {
            // The hooks of calls must not delay the verdict on the link.
            Threads.EVENTS.execute(() -> fail(failed, ended));
        }
        return oldest;
    }

    private void fail(List<Attempt> attempts, MeridianException ended) {
        var error = ended != null ? ended : Errors.of("DEADLINE_EXCEEDED", link.address + " has not answered in time");
        for (Attempt one : attempts) {
            // A node of another cluster refuses the pipeline before it reads a request.
            Outcome outcome = one.isSent && !Errors.isMismatch(error) ? Outcome.UNKNOWN : Outcome.NOT_APPLIED;
            one.completeExceptionally(Errors.with(error, outcome));
        }
    }
}
