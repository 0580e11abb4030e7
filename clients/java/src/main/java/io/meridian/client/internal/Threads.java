package io.meridian.client.internal;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** The threads of all clients. They are daemons, and end when they have no work. */
public final class Threads {
    /** For answers and timers. Their callbacks must not block, because further answers wait for them. */
    public static final Executor CALLBACKS = Executors.newCachedThreadPool(work -> daemon(new CallbackThread(work)));
    /** For work that blocks. */
    public static final Executor WORKERS =
            Executors.newCachedThreadPool(work -> daemon(new Thread(work, "meridian-worker")));

    private static final class CallbackThread extends Thread {
        CallbackThread(Runnable work) {
            super(work, "meridian-callback");
        }
    }

    private Threads() {}

    private static Thread daemon(Thread thread) {
        thread.setDaemon(true);
        return thread;
    }

    /** Runs a callback after some nanoseconds. */
    public static void after(long nanos, Runnable callback) {
        CompletableFuture.delayedExecutor(nanos, TimeUnit.NANOSECONDS, CALLBACKS)
                .execute(callback);
    }

    public static void checkMayBlock() {
        if (Thread.currentThread() instanceof CallbackThread) {
            throw new IllegalStateException("a callback of Meridian must not block: use thenApplyAsync or async()");
        }
    }

    /** Sleeps, and returns false as soon as {@code end} is complete or the thread is interrupted. */
    public static boolean sleep(long nanos, CompletableFuture<?> end) {
        try {
            end.get(nanos, TimeUnit.NANOSECONDS);
        } catch (TimeoutException slept) {
            return true;
        } catch (InterruptedException interrupted) {
            Thread.currentThread().interrupt();
        } catch (ExecutionException ended) {
            return false;
        }
        return false;
    }
}
