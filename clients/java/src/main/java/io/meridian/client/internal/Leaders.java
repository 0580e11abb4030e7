package io.meridian.client.internal;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.routing.Bounds;
import io.meridian.client.internal.threads.Threads;
import io.meridian.v1.BatchItem;
import io.meridian.v1.BatchRequest;
import io.meridian.v1.CountRequest;
import io.meridian.v1.KeyRange;
import io.meridian.v1.KeyedItem;
import io.meridian.v1.ListLeadersReply;
import io.meridian.v1.ListLeadersRequest;
import io.meridian.v1.Order;
import io.meridian.v1.ReadInfo;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.Role;
import io.meridian.v1.ScanRequest;
import io.meridian.v1.TopologyGrpc;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.time.Duration;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Predicate;
import java.util.function.ToIntFunction;
import java.util.stream.Stream;

/**
 * Finds the link to the leader for the first attempt of a request, which saves the nodes the forwarding. This is only a
 * hint: every node answers every request. So no call waits for a list of leaders or for a dial.
 */
final class Leaders {
    private static final int KEYSPACES_MAX = 1024;
    private static final int LINKS_MAX = 64;
    /** Instead of the index of a range: the first rows of a read may have several leaders. */
    private static final int SEVERAL = -1;
    /** The pause after a fetch or a dial. It doubles after each failure. */
    private static final long PAUSE_FIRST = Duration.ofSeconds(1).toNanos();

    private static final long PAUSE_MAX = Duration.ofMinutes(1).toNanos();
    /** A link is closed when it has not been used for this long. */
    private static final long IDLE_MAX = Duration.ofMinutes(1).toNanos();
    /** A link that ends earlier counts as a failed dial. */
    private static final long LIFE_MIN = Duration.ofSeconds(10).toNanos();

    private static final Duration FETCH_MAX = Duration.ofSeconds(10);
    private static final Comparator<ByteString> ORDER = ByteString.unsignedLexicographicalComparator();

    private final Calls calls;
    private final Map<String, Table> tables = new ConcurrentHashMap<>();
    private final Map<String, Peer> peers = new ConcurrentHashMap<>();

    /** The node that should lead a key. The link is null if there is none to that node yet. */
    record Route(Table table, long node, Link link) {
        /** Fetches the leaders again if another node has served the request. */
        Reply confirm(Reply reply) {
            if (isOutdatedBy(reply)) {
                table.fetch();
            }
            return reply;
        }

        /** A former leader answers as a follower. */
        private boolean isOutdatedBy(Reply reply) {
            List<ReadInfo> reads = reply.hasScan()
                    ? reply.getScan().getReadsList()
                    : reply.getCount().getReadsList();
            if (!reads.isEmpty()) {
                return reads.stream().noneMatch(read -> read.getNode() == node && read.getRole() != Role.ROLE_FOLLOWER);
            }
            long served = servedBy(reply);
            return served != 0 && served != node || reply.getGet().getRead().getRole() == Role.ROLE_FOLLOWER;
        }
    }

    Leaders(Calls calls) {
        this.calls = calls;
    }

    /** Null for a request that has no single leader, or whose leader is not known. */
    Route route(Request request) {
        if (request.hasScan()) {
            ScanRequest scan = request.getScan();
            return route(scan.getKeyspace(), leaders -> indexOf(leaders, scan));
        } else if (request.hasCount()) {
            CountRequest count = request.getCount();
            return route(count.getKeyspace(), leaders -> lowestIndex(leaders, count.getRange()));
        }
        Place place = placeOf(request);
        return place == null ? null : route(place.keyspace, leaders -> indexOf(leaders, place.key));
    }

    /** The row by which a request finds its partition. */
    record Place(String keyspace, ByteString key) {}

    /** Null for a request without such a row. */
    static Place placeOf(Request request) {
        return switch (request.getOpCase()) {
            case GET ->
                new Place(request.getGet().getKeyspace(), request.getGet().getKey());
            case PUT ->
                new Place(request.getPut().getKeyspace(), request.getPut().getKey());
            case DELETE ->
                new Place(request.getDelete().getKeyspace(), request.getDelete().getKey());
            case INCREMENT ->
                new Place(
                        request.getIncrement().getKeyspace(),
                        request.getIncrement().getKey());
            case WRITE -> placeOf(request.getWrite());
            default -> null;
        };
    }

    /** Returns the link to a peer if it is up. Otherwise dials in the background. */
    Link linkTo(String address) {
        Peer peer = peerOf(address);
        return peer == null ? null : peer.use();
    }

    /** The addresses of the peers. */
    Stream<String> addresses() {
        return peers.keySet().stream();
    }

    private static Place placeOf(BatchRequest batch) {
        if (batch.getTransaction().getWritesCount() > 0) {
            // The writes of a transaction are sorted.
            KeyedItem lowest = batch.getTransaction().getWrites(0);
            return new Place(lowest.getKeyspace(), keyOf(lowest.getItem()));
        }
        return batch.getItemsList().stream()
                .map(Leaders::keyOf)
                .min(ORDER)
                .map(key -> new Place(batch.getKeyspace(), key))
                .orElse(null);
    }

    private static ByteString keyOf(BatchItem item) {
        return switch (item.getOpCase()) {
            case PUT -> item.getPut().getKey();
            case DELETE -> item.getDelete().getKey();
            default -> item.getIncrement().getKey();
        };
    }

    /** 0 if the answer names no node. */
    private static long servedBy(Reply reply) {
        if (reply.hasGet()) {
            return reply.getGet().getRead().getNode();
        } else if (reply.hasWrite()) {
            return reply.getWrite().getInfo().getNode();
        } else if (reply.getBatch().getItemsCount() > 0) {
            return reply.getBatch().getItems(0).getWrite().getInfo().getNode();
        }
        return reply.getBatch().getTransaction().getInfo().getNode();
    }

    private Route route(String keyspace, ToIntFunction<ListLeadersReply> chooseRange) {
        Table table = tableOf(keyspace);
        ListLeadersReply leaders = table.leaders;
        int index = leaders.getRangesCount() > 1 ? chooseRange.applyAsInt(leaders) : 0;
        if (index == SEVERAL) {
            return null;
        }
        long node = leaders.getRangesCount() == 0 ? 0 : leaders.getRanges(index).getNode();
        String address = leaders.getAddressesOrDefault(node, null);
        if (address == null) {
            table.fetch();
            return null;
        }
        Link home = calls.nodes.home();
        if (home != null && (address.equals(home.address) || address.equals(home.target))) {
            return new Route(table, node, home);
        }
        Peer peer = peerOf(address);
        Link link = peer == null ? null : peer.use();
        if (link == null && peer != null && peer.hasFailed) {
            table.fetch();
        }
        return new Route(table, node, link);
    }

    private static int indexOf(ListLeadersReply leaders, ByteString key) {
        ByteString position = leaders.getHashed() ? hash(key) : key;
        return lastIndex(leaders, start -> ORDER.compare(start, position) <= 0);
    }

    /** The index for the first rows of a scan, or {@link #SEVERAL}. */
    private static int indexOf(ListLeadersReply leaders, ScanRequest scan) {
        int lowest = lowestIndex(leaders, scan.getRange());
        if (lowest == SEVERAL) {
            return SEVERAL;
        }
        int highest = lastIndex(leaders, start -> !Bounds.isBeyond(start, scan.getRange()));
        // Only nodes know where a page token continues.
        if (lowest != highest && !scan.getPageToken().isEmpty()) {
            return SEVERAL;
        }
        return scan.getOrder() == Order.ORDER_DESCENDING ? highest : lowest;
    }

    private static int lowestIndex(ListLeadersReply leaders, KeyRange keys) {
        return leaders.getHashed() ? SEVERAL : indexOf(leaders, keys.getLower().getKey());
    }

    /** The index of the last range whose start is low enough, or 0. */
    private static int lastIndex(ListLeadersReply leaders, Predicate<ByteString> isLowEnough) {
        int low = 0;
        int high = leaders.getRangesCount() - 1;
        while (low < high) {
            int middle = (low + high + 1) >>> 1;
            if (isLowEnough.test(leaders.getRanges(middle).getStart())) {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        return low;
    }

    private static ByteString hash(ByteString key) {
        try {
            return ByteString.copyFrom(MessageDigest.getInstance("SHA-256").digest(key.toByteArray()), 0, Long.BYTES);
        } catch (NoSuchAlgorithmException impossible) {
            throw new IllegalStateException("every JVM has SHA-256", impossible);
        }
    }

    private Table tableOf(String keyspace) {
        Table table = tables.get(keyspace);
        if (table != null) {
            return table;
        }
        if (tables.size() >= KEYSPACES_MAX) {
            tables.keySet().stream().findAny().ifPresent(tables::remove);
        }
        return tables.computeIfAbsent(keyspace, Table::new);
    }

    /** Null if the client has as many links as it may. */
    private Peer peerOf(String address) {
        Peer peer = peers.get(address);
        if (peer != null) {
            return peer;
        }
        synchronized (peers) {
            return peers.size() < LINKS_MAX ? peers.computeIfAbsent(address, Peer::new) : null;
        }
    }

    /** Lets one task run at a time, with a pause after each. */
    private static final class Pace {
        private volatile boolean isRunning;
        private volatile long next = System.nanoTime();
        private long pause = PAUSE_FIRST;

        boolean tryBegin() {
            return isDue() && claim();
        }

        private boolean isDue() {
            return !isRunning && System.nanoTime() - next >= 0;
        }

        private synchronized boolean claim() {
            boolean isDue = isDue();
            isRunning |= isDue;
            return isDue;
        }

        synchronized void end(boolean hasWorked) {
            pause = hasWorked ? PAUSE_FIRST : pause;
            next = System.nanoTime() + pause;
            pause = hasWorked ? pause : Math.min(2 * pause, PAUSE_MAX);
            isRunning = false;
        }
    }

    /** The leaders of one keyspace. */
    final class Table {
        private final ListLeadersRequest request;
        private final Pace pace = new Pace();
        private volatile ListLeadersReply leaders = ListLeadersReply.getDefaultInstance();

        Table(String keyspace) {
            request = ListLeadersRequest.newBuilder().setKeyspace(keyspace).build();
        }

        void fetch() {
            if (pace.tryBegin()) {
                calls.unary(new Plan(FETCH_MAX), TopologyGrpc.getListLeadersMethod(), request)
                        .thenAccept(reply -> leaders = reply)
                        .whenComplete((none, thrown) -> pace.end(thrown == null));
            }
        }
    }

    /** The link to a leader or to a near node. Its task is a dial together with the life of that link. */
    private final class Peer {
        private final String address;
        private final Pace pace = new Pace();
        private volatile Link link;
        private volatile boolean hasFailed;
        private volatile long used = System.nanoTime();
        private volatile boolean isForgotten;

        Peer(String address) {
            this.address = address;
            Threads.after(IDLE_MAX, this::forgetIfIdle);
        }

        /** Returns the link if it is up. Otherwise dials in the background. */
        Link use() {
            used = System.nanoTime();
            Link now = link;
            if (now != null && now.isUsable() && !now.hasTrouble) {
                return now;
            }
            if (now != null) {
                hasFailed = true;
                now.retire();
            }
            if (pace.tryBegin()) {
                CompletableFuture.supplyAsync(() -> calls.nodes.dial(address), Threads.WORKERS)
                        .whenComplete((found, thrown) -> keep(found));
            }
            return null;
        }

        /** The link is null if the dial has failed. */
        private void keep(Link found) {
            hasFailed = found == null;
            if (found == null) {
                pace.end(false);
                return;
            }
            long opened = System.nanoTime();
            found.hasTrouble |= !found.greeting.getTrouble().isEmpty();
            link = found;
            found.end.thenRun(() -> {
                link = null;
                hasFailed = true;
                pace.end(System.nanoTime() - opened > LIFE_MIN);
            });
            if (isForgotten) {
                found.drain();
            }
        }

        private void forgetIfIdle() {
            long left = used + IDLE_MAX - System.nanoTime();
            if (left > 0) {
                Threads.after(left, this::forgetIfIdle);
                return;
            }
            isForgotten = true;
            peers.remove(address);
            Link idle = link;
            if (idle != null) {
                idle.drain();
            }
        }
    }
}
