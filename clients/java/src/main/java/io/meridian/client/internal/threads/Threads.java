package io.meridian.client.internal.threads;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;

/** The threads of all clients. They are daemons, and end when they have no work. */
public final class Threads {
    /** Only hands work to other threads. */
    static final ScheduledThreadPoolExecutor TIMER = newTimer();

    /** The number of threads for work that does not block. */
    public static final int CORES = Math.max(2, Math.min(Runtime.getRuntime().availableProcessors(), 8));

    /** Half of its threads may run callbacks after their events. */
    private static final Pool EVENT_POOL = new Pool(2 * CORES, work -> daemon(new EventThread(work)));

    private static final Pool CALLBACK_POOL = new Pool(CORES, work -> daemon(new CallbackThread(work)));
    /** The tasks with callbacks that run in either pool, or wait. */
    private static final AtomicInteger CALLBACK_TASKS = new AtomicInteger();

    /** For answers and timers. It has threads left however many callbacks block, so that none delays a renewal. */
    public static final Executor EVENTS = task -> EVENT_POOL.execute(() -> runEvent(task));
    /** Completes the futures of the program. A callback that blocks delays other callbacks. */
    public static final Executor CALLBACKS = task -> {
        CALLBACK_TASKS.incrementAndGet();
        CALLBACK_POOL.execute(() -> runCallbacks(task));
    };
    /** For dials, tokens and mirrors, which block. */
    public static final Executor WORKERS =
            Executors.newCachedThreadPool(work -> daemon(new Thread(work, "meridian-worker")));

    private static final class CallbackThread extends Thread {
        CallbackThread(Runnable work) {
            super(work, "meridian-callback");
        }
    }

    private static final class EventThread extends Thread {
        /** The futures of the program that are completed after the event. Null between events. */
        private List<Runnable> completions;

        EventThread(Runnable work) {
            super(work, "meridian-event");
        }
    }

    private Threads() {}

    private static void runEvent(Runnable task) {
        var thread = (EventThread) Thread.currentThread();
        thread.completions = new ArrayList<>();
        try {
            task.run();
        } finally {
            List<Runnable> completions = thread.completions;
            thread.completions = null;
            if (!completions.isEmpty()) {
                completeAfterEvent(() -> completions.forEach(Runnable::run));
            }
        }
    }

    /** A change of threads takes CPU time, so it is only made if this thread cannot be spared. */
    private static void completeAfterEvent(Runnable task) {
        if (CALLBACK_TASKS.incrementAndGet() <= CORES) {
            runCallbacks(task);
        } else {
            CALLBACK_POOL.execute(() -> runCallbacks(task));
        }
    }

    private static void runCallbacks(Runnable task) {
        try {
            task.run();
        } finally {
            CALLBACK_TASKS.decrementAndGet();
        }
    }

    /** Returns a copy of the future for the program. Its callbacks never run in the middle of an event. */
    public static <T> CompletableFuture<T> forProgram(CompletableFuture<T> source) {
        var copy = new CompletableFuture<T>();
        source.whenComplete((result, thrown) -> toProgram(() -> {
            if (thrown == null) {
                copy.complete(result);
            } else {
                copy.completeExceptionally(
                        thrown instanceof CompletionException ? thrown : new CompletionException(thrown));
            }
        }));
        return copy;
    }

    private static void toProgram(Runnable completion) {
        if (Thread.currentThread() instanceof EventThread thread && thread.completions != null) {
            thread.completions.add(completion);
        } else {
            completion.run();
        }
    }

    /** Passes the results that this event has for the program so far to {@link #CALLBACKS}. For events that go on. */
    public static void flushCallbacks() {
        if (Thread.currentThread() instanceof EventThread thread && !thread.completions.isEmpty()) {
            List<Runnable> completions = thread.completions;
            thread.completions = new ArrayList<>();
            CALLBACKS.execute(() -> completions.forEach(Runnable::run));
        }
    }

    public static Thread daemon(Thread thread) {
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

    /** Runs an event after some nanoseconds, unless the result is cancelled. */
    public static Future<?> after(long nanos, Runnable event) {
        return TIMER.schedule(() -> EVENTS.execute(event), nanos, TimeUnit.NANOSECONDS);
    }

    public static void checkMayBlock() {
        if (Thread.currentThread() instanceof CallbackThread || Thread.currentThread() instanceof EventThread) {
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
