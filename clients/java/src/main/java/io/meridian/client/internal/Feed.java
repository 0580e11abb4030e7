package io.meridian.client.internal;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import io.meridian.client.MeridianException;
import io.meridian.v1.KvGrpc;
import io.meridian.v1.WatchRowsReply;
import io.meridian.v1.WatchRowsRequest;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;

/**
 * The replies of one watch, from any node. It fetches one at a time, on demand.
 *
 * <p>Each reply is progress, except for the empty first one of a new stream: a node sends that even if it cannot follow
 * the rows.
 */
public final class Feed {
    /** A fetch fails when it has waited for this long without progress. Nodes send a reply every 10 s. */
    private static final Duration PATIENCE = Duration.ofSeconds(30);
    /** If the link has received this much meanwhile, a large reply may be on its way, and the fetch waits again. */
    private static final long BUSY_BYTES = 256 << 10;

    private static final int EXTRA_WAITS_MAX = 4;

    private final Calls calls;
    /** Has the token after the last whole reply. */
    private final WatchRowsRequest.Builder request;
    /** Only serves to cancel the plans of all fetches. */
    private final Plan life = new Plan(Duration.ZERO);
    /** Null after an error. */
    private volatile Stream stream;

    public Feed(Calls calls, WatchRowsRequest.Builder request) {
        this.calls = calls;
        this.request = request.setParts(true);
    }

    /** Opens the first stream. Returns its first reply if that is empty. Otherwise null, and {@link #next} returns it. */
    public CompletableFuture<WatchRowsReply> begin(Plan plan) {
        return calls.retry(plan, link -> {
            Stream opened = open(link, plan);
            return calls.within(plan, opened.peek())
                    .thenApply(first -> opened.isProgress(first) ? null : opened.take(first))
                    .whenComplete((first, thrown) -> dropAfter(thrown));
        });
    }

    /** Returns the next whole reply that is progress. After an error, the next call continues at the same place. */
    public CompletableFuture<WatchRowsReply> next() {
        Plan plan = life.step(PATIENCE);
        Link first = stream == null ? null : stream.link;
        var wait = new Wait(plan);
        return calls.retry(
                        plan,
                        false,
                        first,
                        link -> wait.at(stream == null ? open(link, plan) : stream)
                                .whenComplete((reply, thrown) -> dropAfter(thrown)))
                .exceptionally(thrown -> {
                    MeridianException error = Errors.unwrap(thrown);
                    throw Errors.isTimeout(error)
                            ? Errors.of(
                                    "UNREACHABLE", "no node has served the watch for " + PATIENCE.toSeconds() + " s")
                            : error;
                });
    }

    public void close() {
        life.cancel();
        Stream last = stream;
        if (last != null) {
            last.cancel();
        }
    }

    private Stream open(Link link, Plan plan) {
        var opened = new Stream(link, plan);
        stream = opened;
        if (life.isCancelled()) {
            opened.cancel();
        }
        return opened;
    }

    /** Ends the stream if there is an error. Its parts go with it. */
    private void dropAfter(Throwable error) {
        if (error != null) {
            stream.cancel();
            stream = null;
        }
    }

    /** One wait for a whole reply. */
    private final class Wait {
        private final Plan plan;
        private int extraWaits;

        Wait(Plan plan) {
            this.plan = plan;
        }

        CompletableFuture<WatchRowsReply> at(Stream source) {
            return peek(source).thenCompose(reply -> {
                boolean isProgress = source.isProgress(reply);
                WatchRowsReply whole = source.take(reply);
                if (isProgress) {
                    plan.restart(PATIENCE);
                    extraWaits = 0;
                }
                return isProgress && whole != null ? CompletableFuture.completedFuture(whole) : at(source);
            });
        }

        private CompletableFuture<WatchRowsReply> peek(Stream source) {
            long before = source.link.health.received.get();
            return calls.within(plan, source.peek()).exceptionallyCompose(thrown -> {
                boolean isBusy = source.link.health.received.get() - before >= BUSY_BYTES;
                if (plan.left() > 0 || !isBusy || extraWaits == EXTRA_WAITS_MAX) {
                    throw Errors.unwrap(thrown);
                }
                extraWaits++;
                plan.restart(PATIENCE);
                return peek(source);
            });
        }
    }

    /** The replies of one node. */
    private final class Stream extends ClientCall.Listener<WatchRowsReply> {
        final Link link;
        private final ClientCall<WatchRowsRequest, WatchRowsReply> call;
        private WatchRowsReply.Builder parts;
        /** The reply that was asked for and is not taken yet. */
        private CompletableFuture<WatchRowsReply> asked;

        private MeridianException ended;
        private boolean isNew = true;

        Stream(Link link, Plan plan) {
            this.link = link;
            call = link.newCall(KvGrpc.getWatchRowsMethod(), CallOptions.DEFAULT);
            link.streams.incrementAndGet();
            link.start(call, this, request.build(), plan);
        }

        /** Returns the same reply until {@link #take} is called. */
        synchronized CompletableFuture<WatchRowsReply> peek() {
            if (asked == null && ended != null) {
                return CompletableFuture.failedFuture(ended);
            } else if (asked == null) {
                asked = new CompletableFuture<>();
                call.request(1);
            }
            return asked;
        }

        boolean isProgress(WatchRowsReply reply) {
            return !isNew || reply.getChangesCount() > 0 || reply.getMore();
        }

        /** Returns the whole reply, or null if more parts follow. */
        synchronized WatchRowsReply take(WatchRowsReply reply) {
            asked = null;
            isNew = false;
            if (reply.getMore()) {
                parts = parts == null ? WatchRowsReply.newBuilder() : parts;
                parts.addAllChanges(reply.getChangesList());
                return null;
            }
            WatchRowsReply whole =
                    parts == null ? reply : parts.mergeFrom(reply).build();
            parts = null;
            request.setToken(whole.getToken());
            return whole;
        }

        synchronized void cancel() {
            call.cancel("the watch has left this stream", null);
        }

        @Override
        public void onMessage(WatchRowsReply reply) {
            CompletableFuture<WatchRowsReply> waiting;
            synchronized (this) {
                waiting = asked;
            }
            waiting.complete(reply);
        }

        @Override
        public void onClose(Status status, Metadata trailers) {
            link.streams.decrementAndGet();
            MeridianException error = Errors.ofStatus(link.address, status.asException(trailers));
            CompletableFuture<WatchRowsReply> waiting;
            synchronized (this) {
                ended = error;
                waiting = asked;
            }
            if (waiting != null) {
                waiting.completeExceptionally(error);
            }
        }
    }
}
