package io.meridian.client.internal;

import io.meridian.client.internal.routing.Ranking;
import io.meridian.client.internal.routing.Ranking.Distance;
import io.meridian.client.internal.routing.Table.Part;
import io.meridian.client.internal.threads.Threads;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Function;
import java.util.function.Predicate;
import java.util.stream.Stream;

/**
 * Finds the nodes with the shortest round trip. It measures only nodes between which a read has to choose. No call waits
 * for a survey, or for a link. All times are nanoseconds.
 */
final class Nearest {
    /** The pause after a survey doubles. The first survey is often disturbed by the start of the program. */
    private static final long SURVEY_PAUSE_MIN = Duration.ofSeconds(10).toNanos();

    private static final long SURVEY_PAUSE_MAX = Duration.ofMinutes(1).toNanos();
    /** The pause ends after this time if a read needs the distance of a new node. */
    private static final long NEW_NODE_PAUSE = Duration.ofMillis(200).toNanos();
    /** The time for a dial or a ping. */
    private static final Duration PROBE_MAX = Duration.ofSeconds(2);
    /** A node gets between {@link #PINGS_MIN} and {@link #PINGS_MAX} pings, as many as fit into this time. */
    private static final long PINGING_TIME = Duration.ofMillis(50).toNanos();

    private static final int PINGS_MIN = 4;
    private static final int PINGS_MAX = 16;
    /** A linearizable get leaves the leader only if that saves this time, and half of the round trip. */
    private static final long SAVING_MIN = Duration.ofMillis(1).toNanos();

    private final Nodes nodes;
    private final Leaders leaders;
    /** The result of the surveys, by address. A node that has never answered has no distance. It is replaced as a whole. */
    private volatile Map<String, Optional<Distance>> distances = Map.of();
    /** The ranking of all known nodes. */
    private final AtomicReference<Ranking> anyNode = new AtomicReference<>();
    /** The addresses for the next survey. */
    private final Set<String> wanted = ConcurrentHashMap.newKeySet();

    private final AtomicBoolean isSurveying = new AtomicBoolean();
    private volatile boolean wantsNewNode;
    private volatile long surveyed = System.nanoTime() - NEW_NODE_PAUSE;
    private volatile long pause;

    /** The link over which a node is measured. Calls use a shared one, too. */
    private record Probe(String address, Link link, boolean isShared) {}

    Nearest(Nodes nodes, Leaders leaders) {
        this.nodes = nodes;
        this.leaders = leaders;
    }

    /** Returns the link to the nearest member that is up, or null. The partition may be null. */
    Link link(Part part) {
        return link(rankingOf(part), node -> true);
    }

    /** Returns the link to a near node if a linearizable read should go there, and null if it goes to the leader. */
    Link insteadOf(Link leader, Part part) {
        long far = leader.roundTrip();
        if (far <= SAVING_MIN) {
            return null;
        }
        return link(
                rankingOf(part),
                near -> far > near.median() + Math.max(SAVING_MIN, near.least())
                        && !near.target().equals(leader.target));
    }

    /** Asking for the link to a failed node makes the client dial it, so reads return there. */
    private Link link(Ranking ranking, Predicate<Distance> accepts) {
        int equals = ranking.equalCount();
        int turn = nodes.turns.of(equals);
        for (int at = 0; at < ranking.nodes().size(); at++) {
            Distance node = ranking.nodes().get(at < equals ? (turn + at) % equals : at);
            Link link = accepts.test(node) ? leaders.linkTo(node.address()) : null;
            // A name with several IP addresses may have led to another node this time.
            if (link != null && link.target.equals(node.target())) {
                return link;
            }
        }
        return null;
    }

    /** Ranks the members of a partition, or all nodes if they are not known. */
    Ranking rankingOf(Part part) {
        boolean knowsMembers = part != null && part.members != null;
        AtomicReference<Ranking> cache = knowsMembers ? part.ranking : anyNode;
        Ranking ranking = cache.get();
        var known = distances;
        if (ranking == null || ranking.source() != known) {
            List<String> addresses = knowsMembers ? part.members : knownNodes();
            addresses.forEach(this::want);
            ranking = Ranking.of(known, addresses);
            cache.set(ranking);
        }
        refresh();
        return ranking;
    }

    private List<String> knownNodes() {
        return Stream.concat(Stream.of(nodes.address()), nodes.candidates().stream())
                .distinct()
                .toList();
    }

    private void want(String address) {
        if (wanted.size() < Leaders.LINKS_MAX) {
            wanted.add(address);
            if (!distances.containsKey(address)) {
                wantsNewNode = true;
            }
        }
    }

    /** Surveys the nodes in the background, unless that has just happened. */
    private void refresh() {
        if (System.nanoTime() - surveyed < (wantsNewNode ? NEW_NODE_PAUSE : pause) || isSurveying.getAndSet(true)) {
            return;
        }
        CompletableFuture.runAsync(this::survey, Threads.WORKERS).whenComplete((none, thrown) -> {
            surveyed = System.nanoTime();
            pause = Math.min(Math.max(2 * pause, SURVEY_PAUSE_MIN), SURVEY_PAUSE_MAX);
            isSurveying.set(false);
        });
    }

    private void survey() {
        List<String> addresses = List.copyOf(wanted);
        var found = new HashMap<>(distances);
        if (found.size() > 4 * Leaders.LINKS_MAX) {
            found.clear();
        }
        // A node keeps its distance while it is down.
        addresses.forEach(address -> found.putIfAbsent(address, Optional.empty()));
        List<Probe> probes = inParallel(addresses, this::probe);
        // All nodes are pinged at the same time, so that the load of this process delays them alike.
        inParallel(probes, Nearest::measure).forEach(node -> found.put(node.address(), Optional.of(node)));
        probes.stream().filter(probe -> !probe.isShared).map(Probe::link).forEach(Dialer::close);
        // The next rankings ask for their addresses again.
        wanted.clear();
        Ranking all = Ranking.of(found, addresses);
        // A new node may seem far only because this client keeps it busy. Reads leave it now, so a second survey tells.
        wantsNewNode = found.size() > distances.size()
                && all.equalCount() < all.nodes().size();
        distances = found;
    }

    private Probe probe(String address) {
        Link shared = leaders.openLink(address);
        return new Probe(address, shared != null ? shared : nodes.dial(address, PROBE_MAX), shared != null);
    }

    private static Distance measure(Probe probe) {
        Link link = probe.link;
        var times = new ArrayList<Long>();
        long end = System.nanoTime() + PINGING_TIME;
        while (times.size() < PINGS_MIN || times.size() < PINGS_MAX && System.nanoTime() - end < 0) {
            long began = System.nanoTime();
            link.ping(PROBE_MAX).join();
            times.add(System.nanoTime() - began);
        }
        Collections.sort(times);
        // Earlier pings count, too. Otherwise a node would seem far because this client keeps it busy.
        return new Distance(probe.address, link.target, link.roundTrip(), times.get(times.size() / 2));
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
