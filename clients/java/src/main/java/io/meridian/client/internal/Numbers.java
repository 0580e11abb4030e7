package io.meridian.client.internal;

import io.meridian.v1.OpenSessionReply;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.WriteSession;
import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Set;

/** Gives writes their numbers in one session. */
final class Numbers {
    /**
     * A partition remembers the answers to this many numbers of a session. If more writes pass a slow one, they get a new
     * session, so that the slow one can still be retried.
     */
    private static final int NUMBERS_MAX = 4096;
    /**
     * A partition forgets a session after an idle hour. A deletion of a range that meets such a partition halfway
     * cannot be retried, so a session is used for less time.
     */
    private static final long AGE_MAX = Duration.ofMinutes(30).toNanos();

    private final OpenSessionReply session;
    private final long began = System.nanoTime();
    private final Set<Long> over = new HashSet<>();
    private final Remembered remembered = new Remembered();
    /** The writes below this number have ended. */
    private long lowest = 1;

    private long next = 1;
    private boolean isRefused;

    Numbers(OpenSessionReply session) {
        this.session = session;
    }

    synchronized boolean isUsable() {
        return !isRefused && next - lowest < NUMBERS_MAX && System.nanoTime() - began < AGE_MAX;
    }

    /** Returns null if the write needs another session. */
    synchronized WriteSession next() {
        return isUsable() ? take() : null;
    }

    private WriteSession take() {
        return WriteSession.newBuilder()
                .setClientId(session.getClientId())
                .setOpened(session.getOpened())
                .setSequence(next++)
                .setAcknowledgedBelow(lowest)
                .build();
    }

    /** Notes that the write will not be sent again. If a partition has refused the session, later writes get a new one. */
    synchronized void finish(WriteSession number, boolean wasRefused) {
        isRefused |= wasRefused;
        over.add(number.getSequence());
        while (over.remove(lowest)) {
            lowest++;
        }
    }

    /** Notes that a partition remembers the reply to this request. */
    synchronized void note(WriteSession number, Request request, Reply reply) {
        remembered.note(number, Leaders.placeOf(request), reply);
    }

    /** Returns the writes that let partitions forget the answers of this session. */
    synchronized List<Request> takeAcknowledgements() {
        return remembered.takeAcknowledgements().stream()
                .map(deletion -> deletion.setSession(take()))
                .map(deletion -> Request.newBuilder().setDelete(deletion).build())
                .toList();
    }
}
