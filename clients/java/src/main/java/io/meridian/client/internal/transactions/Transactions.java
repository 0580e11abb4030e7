package io.meridian.client.internal.transactions;

import io.meridian.client.MeridianException;
import io.meridian.client.MeridianException.Outcome;
import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.threads.Pool;
import io.meridian.client.internal.threads.Threads;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;

/** Runs the asynchronous transactions of one client. They hold their threads during an outage, so clients share none. */
public final class Transactions {
    /** This many transactions run at a time. */
    private static final int RUNNING_MAX = 64;
    /** The pool of a thread, while that runs a transaction. */
    private static final ThreadLocal<Pool> RUNNING_IN = new ThreadLocal<>();

    private final Calls calls;
    private final Pool outer = newPool();
    /** For transactions that the function of another one starts. It may wait for them, so they skip the queue. */
    private final Pool nested = newPool();

    public Transactions(Calls calls) {
        this.calls = calls;
    }

    private static Pool newPool() {
        return new Pool(RUNNING_MAX, work -> Threads.daemon(new Thread(work, "meridian-transaction")));
    }

    /** Runs a transaction in the background. If its call is over before it gets a thread, it fails and never runs. */
    public <T> CompletableFuture<T> start(Plan plan, Supplier<T> transaction) {
        Pool pool = RUNNING_IN.get() == null ? outer : nested;
        var result = new CompletableFuture<T>();
        var hasLeftQueue = new AtomicBoolean();
        CompletableFuture<?> wait = calls.pause(plan, plan.left());
        Runnable task = () -> {
            if (plan.left() > 0 && !hasLeftQueue.getAndSet(true)) {
                wait.complete(null);
                result.completeAsync(() -> runIn(pool, transaction), Runnable::run);
            }
        };
        pool.execute(task);
        wait.thenRun(() -> {
            if (!hasLeftQueue.getAndSet(true)) {
                pool.remove(task);
                MeridianException error = calls.isCancelled(plan) ? Errors.cancelled() : Errors.late();
                result.completeExceptionally(Errors.with(error, Outcome.NOT_APPLIED));
            }
        });
        return result;
    }

    private static <T> T runIn(Pool pool, Supplier<T> transaction) {
        RUNNING_IN.set(pool);
        try {
            return transaction.get();
        } finally {
            RUNNING_IN.remove();
        }
    }

    /** Runs a wait of a transaction for its own request or pause, which is no reason for more threads. */
    public static <T> T awaitCluster(Supplier<T> wait) {
        Pool pool = RUNNING_IN.get();
        return pool == null ? wait.get() : pool.awaitCluster(wait);
    }
}
