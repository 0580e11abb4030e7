package io.meridian.client.internal.routing;

import io.meridian.client.MeridianException;
import java.time.Duration;
import java.util.Set;
import java.util.concurrent.ThreadLocalRandom;

/** The pauses between the attempts of one request. They stay short during a failover, and grow afterwards. */
public final class Pauses {
    /** The longest pause before a retry, unless a node asks for more. */
    public static final long PAUSE_MAX = Duration.ofMillis(250).toNanos();

    private static final long STEP = Duration.ofMillis(10).toNanos();
    /** Nodes usually replace a crashed leader within this time. */
    private static final long FAILOVER = Duration.ofMillis(500).toNanos();
    /** The pause that a node asks for if it knows no better one. */
    private static final long USUAL_RETRY_AFTER = Duration.ofMillis(50).toNanos();
    /** The errors that a failover causes. */
    private static final Set<String> KINDS_OF_FAILOVER =
            Set.of("UNREACHABLE", "STOPPING", "NOT_LEADER", "LEADER_UNKNOWN", "WRONG_PARTITION", "OUTCOME_UNKNOWN");

    private boolean hasFailed;
    private long firstFailure;
    private int steps;

    /** Returns the nanoseconds to wait after a failure. */
    public long after(MeridianException error) {
        boolean isFirst = !hasFailed;
        if (isFirst) {
            hasFailed = true;
            firstFailure = System.nanoTime();
        }
        long asked = error.retryAfter().toNanos();
        boolean isFailover = KINDS_OF_FAILOVER.contains(error.kind()) && asked <= USUAL_RETRY_AFTER;
        if (isFailover && System.nanoTime() - firstFailure < FAILOVER) {
            return isFirst ? 0 : withJitter(STEP);
        }
        steps++;
        return withJitter(Math.max(asked, Math.min(steps * STEP, PAUSE_MAX)));
    }

    private static long withJitter(long pause) {
        return pause + ThreadLocalRandom.current().nextLong(pause / 2);
    }
}
