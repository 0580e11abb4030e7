package io.meridian.client.internal.threads;

import java.time.Duration;
import java.util.concurrent.Executor;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Supplier;

/**
 * A fixed number of threads for the code of programs. That code may wait for a task that is still in the queue, which
 * would be a deadlock. So the pool adds threads while its queue stands still, unless its threads wait for the cluster.
 */
public final class Pool implements Executor {
    private static final long CHECK_EVERY = Duration.ofMillis(100).toNanos();
    private static final int THREADS_MAX = 4096;
    private static final int IDLE_SECONDS = 10;

    private final int size;
    private final ThreadPoolExecutor threads;
    private final AtomicBoolean isWatched = new AtomicBoolean();
    /** The number of threads in {@link #awaitCluster}. */
    private final AtomicInteger waiting = new AtomicInteger();

    private final AtomicLong endedWaits = new AtomicLong();
    private long lastProgress = -1;

    public Pool(int size, ThreadFactory factory) {
        this.size = size;
        threads = new ThreadPoolExecutor(
                size, THREADS_MAX, IDLE_SECONDS, TimeUnit.SECONDS, new LinkedBlockingQueue<>(), factory);
        threads.allowCoreThreadTimeOut(true);
    }

    @Override
    public void execute(Runnable task) {
        threads.execute(task);
        watch();
    }

    /** Takes a task out of the queue, if it is still there. */
    public void remove(Runnable task) {
        threads.remove(task);
    }

    /** Runs a wait that needs no other task of the pool to end. */
    public <T> T awaitCluster(Supplier<T> wait) {
        waiting.incrementAndGet();
        try {
            return wait.get();
        } finally {
            endedWaits.incrementAndGet();
            waiting.decrementAndGet();
        }
    }

    private void watch() {
        if (!isWatched.get() && !threads.getQueue().isEmpty() && !isWatched.getAndSet(true)) {
            Threads.TIMER.schedule(this::check, CHECK_EVERY, TimeUnit.NANOSECONDS);
        }
    }

    private void check() {
        long progress = threads.getCompletedTaskCount() + endedWaits.get();
        if (threads.getQueue().isEmpty()) {
            threads.setCorePoolSize(size);
        } else if (progress == lastProgress && waiting.get() < size / 2) {
            int more = Math.max(size, threads.getPoolSize()) + Math.max(1, size / 4);
            threads.setCorePoolSize(Math.min(more, THREADS_MAX));
        }
        lastProgress = progress;
        isWatched.set(false);
        watch();
    }
}
