package io.meridian.client.internal;

import io.meridian.v1.OpenSessionReply;
import io.meridian.v1.OpenSessionRequest;
import io.meridian.v1.Request;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/** Keeps a write session open. All writes that need a new one share one request. */
final class Sessions {
    /** The limit of that request. Each write waits for it only until its own timeout. */
    private static final Duration OPEN_MAX = Duration.ofMinutes(1);
    /** A client that is closed acknowledges the answers of this many sessions. */
    private static final int LATEST_SESSIONS_MAX = 8;

    private static final Request OPEN = Request.newBuilder()
            .setOpenSession(OpenSessionRequest.getDefaultInstance())
            .build();

    /** The latest sessions, the oldest first. */
    private final Deque<Numbers> latest = new ArrayDeque<>();

    private volatile Numbers current;
    private CompletableFuture<Void> opening = CompletableFuture.completedFuture(null);

    /** Null before the first session is open. */
    Numbers current() {
        return current;
    }

    /** Makes one attempt to open a session, unless that is under way or done. */
    synchronized CompletableFuture<Void> open(Link link) {
        if (!opening.isDone()) {
            return opening;
        }
        if (current != null && current.isUsable()) {
            return CompletableFuture.completedFuture(null);
        }
        opening = link.call(OPEN, new Plan(OPEN_MAX)).thenAccept(reply -> begin(reply.getOpenSession()));
        return opening;
    }

    private void begin(OpenSessionReply session) {
        var numbers = new Numbers(session);
        synchronized (latest) {
            if (latest.size() == LATEST_SESSIONS_MAX) {
                latest.removeFirst();
            }
            latest.addLast(numbers);
        }
        current = numbers;
    }

    /** Returns the writes that let partitions forget the answers of the latest sessions. */
    List<Request> takeAcknowledgements() {
        synchronized (latest) {
            return latest.stream()
                    .flatMap(numbers -> numbers.takeAcknowledgements().stream())
                    .toList();
        }
    }
}
