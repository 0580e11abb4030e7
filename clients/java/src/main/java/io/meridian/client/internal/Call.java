package io.meridian.client.internal;

import io.meridian.client.MeridianException;
import io.meridian.client.MeridianException.Outcome;
import io.meridian.client.internal.routing.Pauses;
import io.meridian.client.internal.routing.Table.Part;
import io.meridian.client.internal.threads.Threads;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.Route;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/** Makes attempts until one succeeds, an error is final, or the deadline passes. Each has all the time that is left. */
final class Call<T> extends CompletableFuture<T> {
    /**
     * A call that has met a lock is not sent again with fewer nanoseconds than this. Its answer could come too late to say
     * that nothing was applied.
     */
    private static final long LOCKED_LEFT_MIN = 400_000_000;

    private final Calls calls;
    private final Plan plan;
    private final boolean isWrite;
    private final Function<Link, CompletableFuture<T>> attempt;
    private final Pauses pauses = new Pauses();
    private MeridianException last;
    private Outcome outcome = Outcome.NOT_APPLIED;

    /** The attempts of a request of the pipeline. The first may name its partition. Later ones leave that to the node. */
    static final class Attempts {
        /** After a replica has failed a weak read, its node chooses the replicas for this long. It knows which ones lag. */
        private static final long SUSPECT_FOR = Duration.ofSeconds(5).toNanos();
        /** A replica can answer so only because its node has another map than the client. */
        private static final Set<String> KINDS_OF_OTHER_MAP =
                Set.of("WRONG_PARTITION", "NOT_LEADER", "KEYSPACE_UNKNOWN");

        private final Plan plan;
        private final Leaders.Route route;
        private Request request;

        Attempts(Plan plan, Request request, Leaders.Route route, boolean namesPartition) {
            this.plan = plan;
            this.route = route;
            this.request = request;
            if (namesPartition) {
                var partition =
                        Route.newBuilder().setPartition(route.part().partition.getId());
                this.request = request.toBuilder().setRoute(partition).build();
            }
        }

        int bytes() {
            return request.getSerializedSize();
        }

        /** The partition that the last attempt has named, or null. */
        Part named() {
            return request.hasRoute() ? route.part() : null;
        }

        CompletableFuture<Reply> next(Link link) {
            return link.call(request, plan).handle((reply, thrown) -> {
                if (thrown != null) {
                    throw onError(link, Errors.unwrap(thrown));
                }
                return route.confirm(reply);
            });
        }

        private MeridianException onError(Link link, MeridianException error) {
            if (!request.hasRoute() || plan.isCancelled()) {
                return error;
            }
            request = request.toBuilder().clearRoute().build();
            // The partition may have been split or moved.
            route.part().table.refresh();
            if (route.replica() == Leaders.Replica.MEMBER && !link.isSuspect.getAndSet(true)) {
                Threads.after(SUSPECT_FOR, () -> link.isSuspect.set(false));
            }
            if (error.kind().equals("SESSION_EXPIRED")) {
                // A replica says "unknown" only because of earlier attempts, and this is the first.
                return Errors.with(error, Outcome.NOT_APPLIED);
            }
            if (!KINDS_OF_OTHER_MAP.contains(error.kind())) {
                return error;
            }
            var misrouted = Errors.of("LEADER_UNKNOWN", error.details().getMessage());
            misrouted.initCause(error);
            return Errors.with(misrouted, error.outcome().orElse(null));
        }

        /** Whether an error says only that the client has chosen the wrong replica. */
        static boolean isMisrouted(MeridianException error) {
            return error.getCause() instanceof MeridianException cause && KINDS_OF_OTHER_MAP.contains(cause.kind());
        }
    }

    Call(Calls calls, Plan plan, boolean isWrite, Function<Link, CompletableFuture<T>> attempt) {
        this.calls = calls;
        this.plan = plan;
        this.isWrite = isWrite;
        this.attempt = attempt;
    }

    /** Makes the next attempt over a link, or with null, at home. */
    void next(Link preferred) {
        Link link = preferred != null ? preferred : calls.nodes.home();
        if (isOver()) {
            giveUp();
        } else if (link != null) {
            attemptAt(link);
        } else {
            calls.within(plan, calls.nodes.awaitHome()).whenComplete((found, thrown) -> {
                if (thrown == null) {
                    next(found);
                } else {
                    pause(Errors.unwrap(thrown));
                }
            });
        }
    }

    private boolean isOver() {
        return calls.isCancelled(plan) || plan.left() <= 0;
    }

    private void attemptAt(Link link) {
        CompletableFuture<T> answer;
        try {
            answer = attempt.apply(link);
        } catch (RuntimeException thrown) {
            answer = failedFuture(thrown);
        }
        answer.whenComplete((result, thrown) -> {
            if (thrown == null) {
                complete(result);
            } else {
                onError(link, Errors.unwrap(thrown));
            }
        });
    }

    private void onError(Link link, MeridianException error) {
        Outcome told = error.outcome().orElse(Outcome.UNKNOWN);
        // The outcome of SESSION_EXPIRED allows for earlier attempts, which this client has counted itself.
        boolean wasRefused =
                "not applied".equals(error.details().getMetadataMap().get("this_attempt"));
        outcome = told == Outcome.NOT_APPLIED || wasRefused ? outcome : told;
        Hooks.LOG.log(Level.DEBUG, () -> "an attempt at " + link.address + " has failed: " + error.kind());
        if (Errors.refusesToken(error)) {
            calls.within(plan, calls.nodes.replaceToken(link)).whenComplete((hasChanged, thrown) -> {
                if (thrown == null) {
                    pause(error, hasChanged);
                } else {
                    pause(Errors.unwrap(thrown));
                }
            });
            return;
        }
        if (!calls.isCancelled(plan)) {
            calls.nodes.onError(link, error);
        }
        pause(error);
    }

    private void pause(MeridianException error) {
        pause(error, Errors.isBrief(error));
    }

    private void pause(MeridianException error, boolean mayPass) {
        // NO_QUORUM tells the caller more than the timeout of the last attempt.
        // The refusal of an outdated route tells less.
        last = last == null || Attempts.isMisrouted(last) || !Errors.isTimeout(error) ? error : last;
        long pause = pauses.after(error);
        long needed = error.kind().equals("ROW_LOCKED") ? pause + LOCKED_LEFT_MIN : pause;
        if (mayPass && needed < plan.left() && !isOver()) {
            calls.pause(plan, pause).thenRunAsync(() -> next(null), Threads.EVENTS);
        } else {
            giveUp();
        }
    }

    private void giveUp() {
        if (calls.isCancelled(plan)) {
            last = Errors.cancelled();
        } else if (last == null) {
            last = Errors.late();
        } else if (isWrite && outcome == Outcome.UNKNOWN && last.kind().equals("DEADLINE_EXCEEDED")) {
            last = Errors.of("OUTCOME_UNKNOWN", last.details().getMessage());
        }
        completeExceptionally(Errors.with(last, isWrite ? outcome : null));
    }
}
