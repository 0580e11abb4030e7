package io.meridian.client.internal.routing;

import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.Optional;

/**
 * The nodes that can serve a read, the nearest first.
 *
 * @param source the result of the survey from which it was made
 * @param equalCount this many are equally near. They are sorted by address, so partitions with the same members share their
 *     messages
 */
public record Ranking(Map<String, Optional<Distance>> source, List<Distance> nodes, int equalCount) {
    /** Round trips that differ by less than this, or by a tenth, count as equal. */
    private static final long EQUAL_WITHIN = 300_000;

    /** The round trips to one node, in nanoseconds. */
    public record Distance(String address, String target, long least, long median) {}

    public static Ranking of(Map<String, Optional<Distance>> source, List<String> addresses) {
        var nodes = new ArrayList<Distance>();
        addresses.forEach(
                address -> source.getOrDefault(address, Optional.empty()).ifPresent(nodes::add));
        nodes.sort(Comparator.comparingLong(Distance::least));
        // The median keeps the noise of a busy machine from looking like distance.
        long best = nodes.stream().mapToLong(Distance::median).min().orElse(0);
        long limit = best + Math.max(EQUAL_WITHIN, best / 10);
        int equalCount =
                (int) nodes.stream().filter(node -> node.least <= limit).count();
        nodes.subList(0, equalCount).sort(Comparator.comparing(Distance::address));
        return new Ranking(source, nodes, equalCount);
    }

    /** Whether no node is nearer than this one. */
    public boolean isNear(String address) {
        return nodes.stream().limit(equalCount).anyMatch(node -> node.address.equals(address));
    }
}
