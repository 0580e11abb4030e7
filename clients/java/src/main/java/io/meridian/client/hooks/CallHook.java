package io.meridian.client.hooks;

import io.meridian.client.MeridianException;
import java.util.Optional;

/**
 * Sees each call of a client, for metrics and traces. Its methods must not block. If they throw, the call goes on.
 *
 * <p>A transaction is one call, and so is each page of a scan. Renewals of leases and checks of locks are no calls.
 */
@FunctionalInterface
public interface CallHook {
    /**
     * Runs in the caller's thread when a call starts. It may return null.
     *
     * @param operation such as {@code get}, {@code put}, {@code batch} or {@code transaction}
     * @param keyspace empty if the call is not about one keyspace
     */
    Observer onStart(String operation, String keyspace);

    /** Follows one call. */
    @FunctionalInterface
    interface Observer {
        /** Runs once, in any thread, before the caller gets the result. */
        void onEnd(End end);

        /** The header {@code traceparent} of W3C Trace Context, which the nodes get. Empty: the call has no trace. */
        default String traceparent() {
            return "";
        }

        /** The header {@code tracestate}. */
        default String tracestate() {
            return "";
        }
    }

    /**
     * How a call has ended.
     *
     * @param error a {@link MeridianException}, or what the function of a transaction has thrown
     * @param attempts the number of requests for the call, with all retries
     * @param address the node of the last request; empty if there was none
     */
    record End(Optional<Throwable> error, int attempts, String address) {
        /** The kind of the error, or the class name of another exception. Empty after a success. */
        public String kind() {
            return error.map(one -> one instanceof MeridianException known
                            ? known.kind()
                            : one.getClass().getName())
                    .orElse("");
        }
    }
}
