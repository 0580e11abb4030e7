package io.meridian.client.internal;

import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;

/**
 * Holds the threads of all clients, as slow callbacks or a busy machine do, so that a test chooses the order of their
 * work. It is in this package to reach the timer.
 */
public final class Stall implements AutoCloseable {
    /** More than there are threads for callbacks. The client adds some each second, unless the timer is held. */
    private static final int SLOW_CALLBACKS = 4096;

    private final CompletableFuture<Void> timerGate = new CompletableFuture<>();
    private final CompletableFuture<Void> callbackGate = new CompletableFuture<>();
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

    /** Makes all later work of the callback threads wait. */
    public void holdCallbacks() {
        for (int count = 0; count < SLOW_CALLBACKS; count++) {
            Threads.CALLBACKS.execute(() -> {
                held.add(Thread.currentThread());
                callbackGate.join();
            });
        }
    }

    /** Whether the callback threads have ended all earlier work. */
    public boolean holdsAllCallbacks() {
        return !held.isEmpty()
                && Thread.getAllStackTraces().keySet().stream()
                        .filter(thread -> thread.getName().equals("meridian-callback"))
                        .allMatch(held::contains);
    }

    public void releaseCallbacks() {
        callbackGate.complete(null);
    }

    @Override
    public void close() {
        releaseCallbacks();
        timerGate.complete(null);
    }
}
