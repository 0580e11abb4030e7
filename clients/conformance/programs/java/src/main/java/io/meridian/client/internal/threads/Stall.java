package io.meridian.client.internal.threads;

import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;

/**
 * Holds the threads of all clients, as slow hooks and callbacks or a busy machine do, so that a test chooses the order of their
 * work. It is in this package to reach the timer.
 */
public final class Stall implements AutoCloseable {
    /** More than a pool has threads. The client adds some each second, unless the timer is held. */
    private static final int SLOW_TASKS = 4096;

    private final CompletableFuture<Void> timerGate = new CompletableFuture<>();
    private final CompletableFuture<Void> poolGate = new CompletableFuture<>();
    private final Set<Thread> held = ConcurrentHashMap.newKeySet();

    /** Returns when no timer fires any more. */
    public void holdTimer() {
        var isHeld = new CompletableFuture<Void>();
        Threads.TIMER.execute(() -> {
            isHeld.complete(null);
            timerGate.join();
        });
        isHeld.join();
    }

    /** Makes all later work of a pool wait. */
    public void hold(Executor pool) {
        for (int count = 0; count < SLOW_TASKS; count++) {
            pool.execute(() -> {
                held.add(Thread.currentThread());
                poolGate.join();
            });
        }
    }

    /** Whether the threads for events have ended all earlier work. */
    public boolean holdsAllEvents() {
        return !held.isEmpty()
                && Thread.getAllStackTraces().keySet().stream()
                        .filter(thread -> thread.getName().equals("meridian-event"))
                        .allMatch(held::contains);
    }

    public void releasePools() {
        poolGate.complete(null);
    }

    @Override
    public void close() {
        releasePools();
        timerGate.complete(null);
    }
}
