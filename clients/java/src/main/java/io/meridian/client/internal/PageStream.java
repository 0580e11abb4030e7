package io.meridian.client.internal;

import com.google.protobuf.ByteString;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import io.meridian.client.internal.threads.Threads;
import io.meridian.v1.KvGrpc;
import io.meridian.v1.ScanReply;
import io.meridian.v1.ScanRequest;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;

/** One call of {@code Kv.ScanStream}. It takes one page at a time from gRPC, so flow control limits the others. */
public final class PageStream extends ClientCall.Listener<ScanReply> {
    /** A stream ends when no page was taken for this long. It holds memory of its node, and few programs close a scan. */
    private static final long IDLE_MAX = Duration.ofSeconds(5).toNanos();

    private final Calls calls;
    private final Link link;
    private final ScanRequest request;
    /** Null until the first page is asked for. */
    private ClientCall<ScanRequest, ScanReply> call;

    private volatile CompletableFuture<ScanReply> asked;
    private Future<?> idleTimer = CompletableFuture.completedFuture(null);
    private boolean isClosed;

    private PageStream(Calls calls, Link link, ScanRequest request) {
        this.calls = calls;
        this.link = link;
        this.request = request;
    }

    /** Null if no link is up. */
    public static PageStream of(Calls calls, ScanRequest request, ByteString lastKey) {
        Link routed = calls.reader.routeOf(request, lastKey).link();
        Link link = routed != null ? routed : calls.nodes.home();
        return link == null ? null : new PageStream(calls, link, request);
    }

    /** Completes with null if the stream has ended, or the plan is over. Close the stream then. */
    public CompletableFuture<ScanReply> next(Plan plan) {
        return calls.within(plan, ask(plan)).exceptionally(over -> null);
    }

    private synchronized CompletableFuture<ScanReply> ask(Plan plan) {
        if (isClosed) {
            return CompletableFuture.completedFuture(null);
        }
        idleTimer.cancel(false);
        asked = new CompletableFuture<>();
        if (call == null) {
            call = link.newCall(KvGrpc.getScanStreamMethod(), CallOptions.DEFAULT);
            link.streams.incrementAndGet();
            link.start(call, this, request, plan);
        } else {
            plan.countAttempt(link.address);
        }
        call.request(1);
        return asked;
    }

    public synchronized void close() {
        isClosed = true;
        idleTimer.cancel(false);
        if (call != null) {
            call.cancel("the scan has left this stream", null);
        }
    }

    @Override
    public void onMessage(ScanReply page) {
        synchronized (this) {
            idleTimer = Threads.after(IDLE_MAX, this::close);
        }
        asked.complete(page);
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
        link.streams.decrementAndGet();
        close();
        asked.complete(null);
    }
}
