package io.meridian.client.internal.routing;

import java.util.concurrent.ThreadLocalRandom;

/** Chooses among equally near replicas. The choice changes only between messages, so that bundles stay large. */
public final class Turns {
    /** A lone caller cannot use two replicas at once. So its turn at one lasts for this many messages on average. */
    private static final int LONE_TURN_MESSAGES = 1024;

    private volatile double fraction = Math.random();

    /** An index below {@code count}. */
    public int of(int count) {
        return (int) (fraction * count);
    }

    public void noteMessage(boolean isLone) {
        var random = ThreadLocalRandom.current();
        if (!isLone || random.nextInt(LONE_TURN_MESSAGES) == 0) {
            fraction = random.nextDouble();
        }
    }
}
