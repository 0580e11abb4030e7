package io.meridian.client.internal;

import io.meridian.v1.OpenSessionRequest;
import io.meridian.v1.Request;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;

/** Keeps a write session open. All writes that need a new one share one request. */
final class Sessions {
    /** The limit of that request. Each write waits for it only until its own timeout. */
    private static final Duration OPEN_MAX = Duration.ofMinutes(1);

    private static final Request OPEN = Request.newBuilder()
            .setOpenSession(OpenSessionRequest.getDefaultInstance())
            .build();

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
        opening =
                link.call(OPEN, new Plan(OPEN_MAX)).thenAccept(reply -> current = new Numbers(reply.getOpenSession()));
        return opening;
    }
}
