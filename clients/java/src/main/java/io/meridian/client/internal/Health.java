package io.meridian.client.internal;

import java.time.Duration;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Tells a frozen node from a slow one, whatever limits the callers have.
 *
 * <p>A link expects bytes while an attempt waits, and from any send until the next byte. Its silence is the time for
 * which it has expected a byte in vain. All times are nanoseconds.
 */
final class Health {
    /** The period of {@link #tick}. */
    static final long TICK = Duration.ofMillis(50).toNanos();

    private static final long SILENCE_MAX = Duration.ofMillis(1500).toNanos();
    private static final long ROUND_TRIP_MAX = Duration.ofSeconds(2).toNanos();

    /** The number of bytes that have arrived. */
    final AtomicLong received = new AtomicLong();

    private final AtomicLong roundTrip = new AtomicLong(ROUND_TRIP_MAX);
    private volatile long receivedAtSend = -1;
    private volatile long receivedAtTick;
    private volatile long silence;
    private volatile boolean isSilent;

    /** Call this before the send, so that its answer cannot come first. */
    void noteSend() {
        receivedAtSend = received.get();
    }

    void notePing(long duration) {
        roundTrip.accumulateAndGet(duration, Math::min);
    }

    long roundTrip() {
        return roundTrip.get();
    }

    /** Whether no byte has arrived since the last send. */
    boolean isOwed() {
        return receivedAtSend == received.get();
    }

    long silence() {
        return silence;
    }

    boolean isSilent() {
        return isSilent;
    }

    void tick(long elapsed, boolean hasAttempts) {
        long now = received.get();
        if (now == receivedAtTick && (hasAttempts || isOwed())) {
            // A late tick means that this process was paused, which is not the fault of the node.
            silence += Math.min(elapsed, 2 * TICK);
        } else {
            silence = 0;
        }
        receivedAtTick = now;
        isSilent = silence >= SILENCE_MAX + 3 * roundTrip();
    }
}
