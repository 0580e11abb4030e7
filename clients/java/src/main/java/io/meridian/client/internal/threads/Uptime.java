package io.meridian.client.internal.threads;

import java.io.FileInputStream;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.OptionalLong;
import java.util.concurrent.TimeUnit;

/**
 * As {@link System#nanoTime}, but goes on while the machine is suspended.
 *
 * <p>A suspension makes the wall clock jump, and so does setting it. The uptime of Linux tells the two apart. On other
 * systems, each jump forward counts as a suspension.
 */
public final class Uptime {
    /** A smaller step between the wall clock and the monotonic one is noise. */
    private static final long STEP_MIN = TimeUnit.MILLISECONDS.toNanos(50);

    // How far two other clocks were ahead of nanoTime at the last step.
    private static long lastWall = wallAhead();
    private static OptionalLong lastBoot = bootAhead();
    private static long slept;

    private Uptime() {}

    public static synchronized long nanos() {
        long wall = wallAhead();
        if (Math.abs(wall - lastWall) > STEP_MIN) {
            OptionalLong boot = bootAhead();
            boolean hasUptime = boot.isPresent() && lastBoot.isPresent();
            slept += hasUptime ? boot.getAsLong() - lastBoot.getAsLong() : Math.max(0, wall - lastWall);
            lastWall = wall;
            lastBoot = boot;
        }
        return System.nanoTime() + slept;
    }

    private static long wallAhead() {
        return TimeUnit.MILLISECONDS.toNanos(System.currentTimeMillis()) - System.nanoTime();
    }

    private static OptionalLong bootAhead() {
        try (var file = new FileInputStream("/proc/uptime")) {
            byte[] line = file.readNBytes(64);
            long now = System.nanoTime();
            String seconds = new String(line, StandardCharsets.US_ASCII).split(" ")[0];
            return OptionalLong.of((long) (Double.parseDouble(seconds) * 1e9) - now);
        } catch (IOException | NumberFormatException | SecurityException unknown) {
            return OptionalLong.empty();
        }
    }
}
