package io.meridian.client.internal;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.routing.Table;
import io.meridian.client.internal.routing.Table.Part;
import io.meridian.client.internal.threads.Threads;
import io.meridian.v1.BatchItem;
import io.meridian.v1.BatchRequest;
import io.meridian.v1.KeyedItem;
import io.meridian.v1.ListLeadersReply;
import io.meridian.v1.ListLeadersRequest;
import io.meridian.v1.ListPartitionsReply;
import io.meridian.v1.ListPartitionsRequest;
import io.meridian.v1.RangeCheck;
import io.meridian.v1.ReadInfo;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.Role;
import io.meridian.v1.RowCheck;
import io.meridian.v1.TopologyGrpc;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;

/**
 * Finds the link to the leader for the first attempt of a request, which saves the nodes the forwarding. This is only a
 * hint: every node answers every request. So no call waits for a list of leaders or for a dial.
 */
final class Leaders {
    private static final int KEYSPACES_MAX = 1024;
    static final int LINKS_MAX = 256;
    /** The pause after a fetch or a dial. It doubles after each failure. */
    private static final long PAUSE_FIRST = Duration.ofSeconds(1).toNanos();

    private static final long PAUSE_MAX = Duration.ofMinutes(1).toNanos();
    /** A link is closed when it has not been used for this long. */
    private static final long IDLE_MAX = Duration.ofMinutes(1).toNanos();
    /** A link that ends earlier counts as a failed dial. */
    private static final long LIFE_MIN = Duration.ofSeconds(10).toNanos();

    private static final Duration FETCH_MAX = Duration.ofSeconds(10);

    private final Calls calls;
    private final Map<String, Listing> listings = new ConcurrentHashMap<>();
    private final Map<String, Peer> peers = new ConcurrentHashMap<>();

    /** Which replica a node has. With UNKNOWN, it chooses one itself. */
    enum Replica {
        LEADER,
        MEMBER,
        UNKNOWN
    }

    /** The way of a first attempt. Without a link, it leads home. The partition is that of the first row, or null. */
    record Route(Link link, Part part, Replica replica) {
        static final Route HOME = new Route(null, null, Replica.UNKNOWN);

        /** Fetches the table again if an answer shows that it has changed. */
        Reply confirm(Reply reply) {
            if (part != null && !expects(reply)) {
                part.table.refresh();
            }
            return reply;
        }

        private boolean expects(Reply reply) {
            return switch (reply.getResultCase()) {
                case GET -> expects(reply.getGet().getRead());
                case BATCH_GET -> expects(reply.getBatchGet().getItems(0).getRead());
                case SCAN -> expectsAny(reply.getScan().getReadsList());
                case COUNT -> expectsAny(reply.getCount().getReadsList());
                default -> writtenBy(reply) == 0 || writtenBy(reply) == part.led.getNode();
            };
        }

        private boolean expectsAny(List<ReadInfo> reads) {
            return reads.isEmpty() || expects(reads.get(0)) || reads.stream().anyMatch(this::expects);
        }

        private boolean expects(ReadInfo read) {
            if (replica == Replica.LEADER) {
                // A former leader answers as a follower.
                return read.getNode() == part.led.getNode() && read.getRole() != Role.ROLE_FOLLOWER;
            } else if (read.getRole() == Role.ROLE_LEADER && read.getNode() != part.led.getNode()) {
                return false;
            }
            return read.getPartition() == part.partition.getId()
                    && read.getEpoch().getMembers() <= part.partition.getEpoch().getMembers();
        }
    }

    Leaders(Calls calls) {
        this.calls = calls;
    }

    /** The way to the leader of the first row of a write or a verify. */
    Route route(Request request) {
        Place place = placeOf(request);
        Table table = place == null ? null : table(place.keyspace);
        return table == null ? Route.HOME : routeTo(table.partOf(place.key));
    }

    /** The way to the leader of a partition, which may be null. */
    Route routeTo(Part part) {
        if (part == null) {
            return Route.HOME;
        }
        Link link = part.leader == null ? null : linkTo(part.leader);
        if (link == null && (part.leader == null || hasFailed(part.leader))) {
            part.table.refresh();
        }
        return new Route(link, part, Replica.LEADER);
    }

    /** Null until the first fetch has ended. */
    Table table(String keyspace) {
        Listing listing = listingOf(keyspace);
        Table table = listing.table;
        if (table == null || table.isEmpty()) {
            listing.fetch();
        }
        return table;
    }

    /** The row by which a request finds its partition. */
    record Place(String keyspace, ByteString key) {}

    /** Null for a request without such a row. */
    static Place placeOf(Request request) {
        return switch (request.getOpCase()) {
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

    /** Returns the link to a node if it is up. Otherwise dials in the background. */
    Link linkTo(String address) {
        Link home = homeAt(address);
        Peer peer = home == null ? peerOf(address) : null;
        return peer == null ? home : peer.use();
    }

    /** Returns the link to a node if it is up, and dials nothing. */
    Link openLink(String address) {
        Peer peer = peers.get(address);
        Link link = peer == null ? null : peer.link;
        return link != null && link.isUsable() ? link : homeAt(address);
    }

    private Link homeAt(String address) {
        Link home = calls.nodes.home();
        return home != null && (address.equals(home.address) || address.equals(home.target)) ? home : null;
    }

    private boolean hasFailed(String address) {
        Peer peer = peers.get(address);
        return peer != null && peer.hasFailed;
    }

    private static Place placeOf(BatchRequest batch) {
        if (batch.getTransaction().getWritesCount() > 0) {
            // The leader of the first write coordinates.
            KeyedItem anchor = batch.getTransaction().getWrites(0);
            ByteString start = anchor.getDeleteRange().getRange().getLower().getKey();
            return new Place(anchor.getKeyspace(), anchor.hasDeleteRange() ? start : keyOf(anchor.getItem()));
        } else if (batch.getTransaction().getChecksCount() > 0) {
            RowCheck first = batch.getTransaction().getChecks(0);
            return new Place(first.getKeyspace(), first.getKey());
        } else if (batch.getTransaction().getRangesCount() > 0) {
            RangeCheck first = batch.getTransaction().getRanges(0);
            return new Place(
                    first.getKeyspace(), first.getPart().getRange().getLower().getKey());
        }
        return batch.getItemsList().stream()
                .map(Leaders::keyOf)
                .findFirst()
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
    private static long writtenBy(Reply reply) {
        if (reply.hasWrite()) {
            return reply.getWrite().getInfo().getNode();
        } else if (reply.getBatch().getItemsCount() > 0) {
            return reply.getBatch().getItems(0).getWrite().getInfo().getNode();
        }
        return reply.getBatch().getTransaction().getInfo().getNode();
    }

    private Listing listingOf(String keyspace) {
        Listing listing = listings.get(keyspace);
        if (listing != null) {
            return listing;
        }
        if (listings.size() >= KEYSPACES_MAX) {
            listings.keySet().stream().findAny().ifPresent(listings::remove);
        }
        return listings.computeIfAbsent(keyspace, Listing::new);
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

    /** Fetches the table of one keyspace. */
    private final class Listing {
        private final String keyspace;
        private final Pace pace = new Pace();
        private volatile Table table;

        Listing(String keyspace) {
            // For ListPartitions, no name would mean all keyspaces.
            this.keyspace = keyspace.isEmpty() ? "default" : keyspace;
        }

        void fetch() {
            if (!pace.tryBegin()) {
                return;
            }
            var plan = new Plan(FETCH_MAX);
            var ofLeaders =
                    ListLeadersRequest.newBuilder().setKeyspace(keyspace).build();
            var ofPartitions =
                    ListPartitionsRequest.newBuilder().setKeyspace(keyspace).build();
            calls.unary(plan, TopologyGrpc.getListLeadersMethod(), ofLeaders)
                    .thenCompose(leaders -> calls.unary(plan, TopologyGrpc.getListPartitionsMethod(), ofPartitions)
                            .thenApply(partitions -> new Table(leaders, partitions, this::fetch)))
                    .whenComplete(this::keep);
        }

        private void keep(Table fetched, Throwable thrown) {
            if (thrown == null) {
                table = fetched;
            } else if (!Errors.isBrief(Errors.unwrap(thrown))) {
                table = new Table(
                        ListLeadersReply.getDefaultInstance(), ListPartitionsReply.getDefaultInstance(), this::fetch);
            }
            pace.end(thrown == null);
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
