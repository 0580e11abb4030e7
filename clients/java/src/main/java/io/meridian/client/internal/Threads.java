package io.meridian.client.internal;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** The threads of all clients. They are daemons, and end when they have no work. */
public final class Threads {
    /** Only hands work to other threads. */
    static final ScheduledThreadPoolExecutor TIMER = newTimer();

    /** The number of threads for work that does not block. */
    static final int CORES = Math.max(2, Math.min(Runtime.getRuntime().availableProcessors(), 8));

    /** For answers and timers. Their callbacks must not block, because further answers wait for them. */
    public static final Executor CALLBACKS = new Pool(CORES, work -> daemon(new CallbackThread(work)));
    /** For dials, tokens and mirrors, which block. */
    public static final Executor WORKERS =
            Executors.newCachedThreadPool(work -> daemon(new Thread(work, "meridian-worker")));

    private static final class CallbackThread extends Thread {
        CallbackThread(Runnable work) {
            super(work, "meridian-callback");
        }
    }

    private Threads() {}

    static Thread daemon(Thread thread) {
        thread.setDaemon(true);
        return thread;
    }

    private static ScheduledThreadPoolExecutor newTimer() {
        var timer = new ScheduledThreadPoolExecutor(1, work -> daemon(new Thread(work, "meridian-timer")));
        timer.setRemoveOnCancelPolicy(true);
        timer.setKeepAliveTime(10, TimeUnit.SECONDS);
        timer.allowCoreThreadTimeOut(true);
        return timer;
    }

    /** Runs a callback after some nanoseconds, unless the result is cancelled. */
    public static Future<?> after(long nanos, Runnable callback) {
        return TIMER.schedule(() -> CALLBACKS.execute(callback), nanos, TimeUnit.NANOSECONDS);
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
