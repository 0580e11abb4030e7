package io.meridian.client.internal;

import io.meridian.client.internal.threads.Threads;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;
import java.util.stream.Stream;

/**
 * Finds the node with the shortest round trip. No call waits for a survey of the nodes, or for a link. All times are
 * nanoseconds.
 */
final class Nearest {
    /** The pause after a survey doubles. The first survey is often disturbed by the start of the program. */
    private static final long SURVEY_PAUSE_MIN = Duration.ofSeconds(10).toNanos();

    private static final long SURVEY_PAUSE_MAX = Duration.ofMinutes(1).toNanos();
    /** The most addresses that one survey dials. */
    private static final int SURVEYED_MAX = 32;
    /** The time for a dial or a ping. */
    private static final Duration PROBE_MAX = Duration.ofSeconds(2);
    /** A node gets between {@link #PINGS_MIN} and {@link #PINGS_MAX} pings, as many as fit into this time. */
    private static final long PINGING_TIME = Duration.ofMillis(500).toNanos();

    private static final int PINGS_MIN = 4;
    private static final int PINGS_MAX = 16;
    /** Round trips that differ by less than this, or by a tenth, count as equal. */
    private static final long EQUAL_WITHIN = 300_000;
    /** A linearizable get leaves the leader only if that saves this time, and half of the round trip. */
    private static final long SAVING_MIN = Duration.ofMillis(1).toNanos();

    private final Nodes nodes;
    private final Leaders leaders;
    /** The nearest node comes first. Those that are as near as the first are in random order. */
    private volatile List<Distance> ranking = List.of();

    private final AtomicBoolean isSurveying = new AtomicBoolean();
    private volatile long nextSurvey = System.nanoTime();
    private long pause = SURVEY_PAUSE_MIN;

    /** The round trips to one node. */
    private record Distance(String address, String target, long least, long median) {
        boolean isAsNearAs(Distance other) {
            return least <= other.least + Math.max(EQUAL_WITHIN, other.least / 10);
        }
    }

    Nearest(Nodes nodes, Leaders leaders) {
        this.nodes = nodes;
        this.leaders = leaders;
    }

    /**
     * Returns the link to the nearest node that is up, or null if there is none. Asking for the link to a failed node
     * makes the client dial it, so reads return there.
     */
    Link link() {
        refresh();
        Link homeLink = nodes.home();
        Distance home = distanceOf(homeLink);
        for (Distance node : ranking) {
            if (home != null && home.isAsNearAs(node)) {
                break;
            }
            Link link = leaders.linkTo(node.address);
            // A name with several IP addresses may have led to another node this time.
            if (link != null && link.target.equals(node.target)) {
                return link;
            }
        }
        return homeLink;
    }

    /** Returns the link to the nearest node if a linearizable get should go there, and null if it goes to the leader. */
    Link insteadOf(Link leader) {
        refresh();
        Distance far = distanceOf(leader);
        if (far == null || far.least <= SAVING_MIN) {
            return null;
        }
        Link link = link();
        Distance near = distanceOf(link);
        // The median keeps the noise of a busy machine from looking like distance.
        return near != null && far.least > near.median + Math.max(SAVING_MIN, near.least) ? link : null;
    }

    private Distance distanceOf(Link link) {
        for (Distance node : ranking) {
            if (link != null && node.target.equals(link.target)) {
                return node;
            }
        }
        return null;
    }

    /** Surveys the nodes in the background, unless that has just happened. */
    void refresh() {
        if (System.nanoTime() - nextSurvey < 0 || isSurveying.getAndSet(true)) {
            return;
        }
        CompletableFuture.runAsync(this::survey, Threads.WORKERS).whenComplete((none, thrown) -> {
            nextSurvey = System.nanoTime() + pause;
            pause = Math.min(2 * pause, SURVEY_PAUSE_MAX);
            isSurveying.set(false);
        });
    }

    private void survey() {
        Distance first = ranking.isEmpty() ? null : ranking.get(0);
        Link home = nodes.home();
        List<Link> links = inParallel(
                candidates(),
                address -> home != null && address.equals(home.address) ? home : nodes.dial(address, PROBE_MAX));
        // All nodes are pinged at the same time, so that the load of this process delays them alike.
        var found = new ArrayList<>(inParallel(links, Nearest::measure));
        links.stream().filter(link -> link != home).forEach(Dialer::close);
        // The nearest node keeps its place while it is down.
        if (first != null && found.stream().noneMatch(node -> node.address.equals(first.address))) {
            found.add(first);
        }
        found.sort(Comparator.comparingLong(Distance::least));
        long equals =
                found.stream().filter(node -> node.isAsNearAs(found.get(0))).count();
        // Spreads many clients over them.
        Collections.shuffle(found.subList(0, (int) equals));
        ranking = found;
    }

    /** Begins with the nearest node so far, because a node names only some of the others. */
    private List<String> candidates() {
        Stream<String> nearest = ranking.stream().limit(1).map(Distance::address);
        return Stream.of(nearest, Stream.of(nodes.address()), nodes.candidates().stream(), leaders.addresses())
                .flatMap(Function.identity())
                .distinct()
                .limit(SURVEYED_MAX)
                .toList();
    }

    private static Distance measure(Link link) {
        var times = new ArrayList<Long>();
        long end = System.nanoTime() + PINGING_TIME;
        while (times.size() < PINGS_MIN || times.size() < PINGS_MAX && System.nanoTime() - end < 0) {
            long began = System.nanoTime();
            link.ping(PROBE_MAX).join();
            times.add(System.nanoTime() - began);
        }
        Collections.sort(times);
        return new Distance(link.address, link.target, times.get(0), times.get(times.size() / 2));
    }

    /** Returns the results of the steps that throw no exception. It blocks. */
    private static <I, O> List<O> inParallel(List<I> inputs, Function<I, O> step) {
        List<CompletableFuture<O>> running = inputs.stream()
                .map(input -> CompletableFuture.supplyAsync(() -> step.apply(input), Threads.WORKERS))
                .toList();
        return running.stream()
                .map(result -> result.exceptionally(thrown -> null).join())
                .filter(Objects::nonNull)
                .toList();
    }
}
