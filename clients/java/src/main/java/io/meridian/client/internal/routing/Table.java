package io.meridian.client.internal.routing;

import com.google.protobuf.ByteString;
import io.meridian.v1.KeyKind;
import io.meridian.v1.KeyRange;
import io.meridian.v1.LeaderRange;
import io.meridian.v1.ListLeadersReply;
import io.meridian.v1.ListPartitionsReply;
import io.meridian.v1.Order;
import io.meridian.v1.Partition;
import io.meridian.v1.ScanRequest;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Predicate;

/** Says where the rows of one keyspace are. A fetch replaces it as a whole. */
public final class Table {
    private static final Comparator<ByteString> ORDER = ByteString.unsignedLexicographicalComparator();

    public final long mapVersion;
    public final boolean hasOrderedBytes;
    /** If it is positive, this many further eventual gets expect an absent row. */
    public final AtomicInteger waryGets = new AtomicInteger();

    private final boolean isHashed;
    private final List<Part> parts;
    private final Runnable refresh;

    /** A partition with the addresses of its replicas. */
    public final class Part {
        public final Table table = Table.this;
        public final Partition partition;
        /** Neighbours with the same leader share it. */
        public final LeaderRange led;
        /** Null if no leader is known. */
        public final String leader;
        /** Null unless all are known. A replica may have moved between the two requests of the fetch. */
        public final List<String> members;

        public final AtomicReference<Ranking> ranking = new AtomicReference<>();

        private Part(Partition partition, ListLeadersReply leaders) {
            this.partition = partition;
            led = last(leaders.getRangesList(), range -> ORDER.compare(range.getStart(), partition.getStart()) <= 0);
            leader = leaders.getAddressesOrDefault(led.getNode(), null);
            List<String> known = partition.getReplicasList().stream()
                    .map(replica -> leaders.getAddressesOrDefault(replica.getNode(), null))
                    .filter(Objects::nonNull)
                    .toList();
            members = known.size() == partition.getReplicasCount() ? known : null;
        }
    }

    public Table(ListLeadersReply leaders, ListPartitionsReply partitions, Runnable refresh) {
        this.refresh = refresh;
        mapVersion = partitions.getMapVersion();
        isHashed = leaders.getHashed();
        hasOrderedBytes = !isHashed
                && partitions.getKeyspacesList().stream().anyMatch(one -> one.getKeys() == KeyKind.KEY_KIND_BYTES);
        parts = partitions.getPartitionsList().stream()
                .map(one -> new Part(one, leaders))
                .toList();
    }

    /** Fetches the next table in the background, unless that has just happened. */
    public void refresh() {
        refresh.run();
    }

    /** Whether the node could not list the partitions. The other methods then find none. */
    public boolean isEmpty() {
        return parts.isEmpty();
    }

    public Part partOf(ByteString key) {
        ByteString position = isHashed ? hash(key) : key;
        return last(parts, part -> ORDER.compare(part.partition.getStart(), position) <= 0);
    }

    /** The partition with the first rows of a page, or null if they may have several leaders. {@code lastKey} may be null. */
    public Part partOf(ScanRequest scan, ByteString lastKey) {
        if (isHashed || isEmpty()) {
            return lowest(scan.getRange());
        } else if (lastKey != null) {
            return partOf(lastKey);
        } else if (!scan.getPageToken().isEmpty()) {
            // Only nodes know where a page token continues.
            return ifLedTogether(lowest(scan.getRange()), highest(scan.getRange()));
        }
        return scan.getOrder() == Order.ORDER_DESCENDING ? highest(scan.getRange()) : lowest(scan.getRange());
    }

    /** The partition with the lowest rows of a range, or null if they may have several leaders. */
    public Part lowest(KeyRange keys) {
        if (isHashed && !isEmpty()) {
            return ifLedTogether(parts.get(0), parts.get(parts.size() - 1));
        }
        return partOf(keys.getLower().getKey());
    }

    /** Whether a range of an ordered keyspace lies in one partition. */
    public boolean isInOnePart(KeyRange keys) {
        return lowest(keys) == highest(keys);
    }

    private Part highest(KeyRange keys) {
        return last(parts, part -> !Bounds.isBeyond(part.partition.getStart(), keys));
    }

    private static Part ifLedTogether(Part lowest, Part highest) {
        return lowest.led == highest.led ? lowest : null;
    }

    /** The last range whose start is low enough, or the first one. Null if there are none. */
    private static <R> R last(List<R> ranges, Predicate<R> isLowEnough) {
        int low = 0;
        int high = ranges.size() - 1;
        while (low < high) {
            int middle = (low + high + 1) >>> 1;
            if (isLowEnough.test(ranges.get(middle))) {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        return ranges.isEmpty() ? null : ranges.get(low);
    }

    private static ByteString hash(ByteString key) {
        try {
            return ByteString.copyFrom(MessageDigest.getInstance("SHA-256").digest(key.toByteArray()), 0, Long.BYTES);
        } catch (NoSuchAlgorithmException impossible) {
            throw new IllegalStateException("every JVM has SHA-256", impossible);
        }
    }
}
