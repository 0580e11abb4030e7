package io.meridian.client.internal;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Leaders.Replica;
import io.meridian.client.internal.Leaders.Route;
import io.meridian.client.internal.routing.Bounds;
import io.meridian.client.internal.routing.Table;
import io.meridian.client.internal.routing.Table.Part;
import io.meridian.v1.BatchGetRequest;
import io.meridian.v1.Consistency;
import io.meridian.v1.CountRequest;
import io.meridian.v1.GetReply;
import io.meridian.v1.GetRequest;
import io.meridian.v1.KeyRange;
import io.meridian.v1.ReadOptions;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.Role;
import io.meridian.v1.ScanRequest;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/**
 * Sends each read to the leader of its first row, or to a near member. If it may, the first attempt names its partition, which
 * saves the node much work.
 */
public final class Reader {
    /** As the oldest version of the map for a read: it must name no partition. */
    public static final long UNROUTED = Long.MAX_VALUE;

    /** After a follower has found no row, this many eventual gets of the keyspace expect the same. So few are sent twice. */
    private static final int WARY_AFTER_MISS = 16;

    /** A reply with the partition that its request has named, or null. */
    public record Answer(Reply reply, Part named) {}

    private final Calls calls;
    /** Null if all requests go home. */
    private final Leaders leaders;

    private final Nearest nearest;

    Reader(Calls calls, Leaders leaders) {
        this.calls = calls;
        this.leaders = leaders;
        nearest = new Nearest(calls.nodes, leaders);
    }

    /** {@code mapVersion} is the oldest version of the map by which a read may name its partition. */
    public CompletableFuture<Answer> get(Plan plan, GetRequest get, long mapVersion) {
        ReadOptions options = get.getOptions();
        boolean isEventual = options.getConsistency() == Consistency.CONSISTENCY_EVENTUAL;
        Route usual = choose(get.getKeyspace(), options, table -> table.partOf(get.getKey()));
        Route route = isEventual ? allowForAbsentRow(usual) : usual;
        var request = Request.newBuilder().setGet(get);
        var first = send(plan, request, route, mayName(route, options, mapVersion));
        if (!isEventual) {
            return first;
        }
        return first.thenCompose(answer -> {
            GetReply reply = answer.reply.getGet();
            if (answer.named == null || reply.getFound() || reply.getRead().getRole() == Role.ROLE_LEADER) {
                return first;
            }
            answer.named.table.waryGets.set(WARY_AFTER_MISS);
            return send(plan, request, route, false);
        });
    }

    public CompletableFuture<Answer> getMany(Plan plan, BatchGetRequest get) {
        Route route = choose(get.getKeyspace(), get.getOptions(), table -> table.partOf(get.getKeys(0)));
        return send(plan, Request.newBuilder().setBatchGet(get), route, false);
    }

    /** {@code lastKey} is that of the last row before the page token, or null. */
    public CompletableFuture<Answer> scan(Plan plan, ScanRequest scan, ByteString lastKey, long mapVersion) {
        Route route = routeOf(scan, lastKey);
        boolean names = mayName(route, scan.getOptions(), mapVersion)
                && mayNameRange(route.part().table, scan.getRange(), scan.getOffset() != 0);
        return send(plan, Request.newBuilder().setScan(scan), route, names);
    }

    public CompletableFuture<Answer> count(Plan plan, CountRequest count, long mapVersion) {
        KeyRange keys = count.getRange();
        Route route = choose(count.getKeyspace(), count.getOptions(), table -> table.lowest(keys));
        boolean names = mayName(route, count.getOptions(), mapVersion) && mayNameRange(route.part().table, keys, true);
        var request = Request.newBuilder().setCount(count);
        return send(plan, request, route, names).thenCompose(answer -> {
            KeyRange covered = answer.reply.getCount().getCovered().getRange();
            if (answer.named == null || Bounds.restAbove(covered, keys) == null) {
                return CompletableFuture.completedFuture(answer);
            }
            // The partition was split.
            answer.named.table.refresh();
            return send(plan, request, route, false);
        });
    }

    Route routeOf(ScanRequest scan, ByteString lastKey) {
        return choose(scan.getKeyspace(), scan.getOptions(), table -> table.partOf(scan, lastKey));
    }

    private Route choose(String keyspace, ReadOptions options, Function<Table, Part> locate) {
        Table table = leaders == null ? null : leaders.table(keyspace);
        if (table == null) {
            return Route.HOME;
        }
        Part part = locate.apply(table);
        if (needsLeader(options) || part != null && part.partition.getReplicasCount() == 1) {
            return leaders.routeTo(part);
        } else if (part == null || !isLinearizable(options)) {
            return toNear(nearest.link(part), part);
        }
        Route route = leaders.routeTo(part);
        Link near = route.link() == null ? null : nearest.insteadOf(route.link(), part);
        // A follower gets only a read index from the leader, so the rows cross one link.
        return near == null ? route : toNear(near, part);
    }

    private static Route toNear(Link link, Part part) {
        boolean isMember = link != null && part != null && part.members != null && !link.isSuspect.get();
        return new Route(link, part, isMember ? Replica.MEMBER : Replica.UNKNOWN);
    }

    /** A follower may only lag, so its node must confirm an eventual get that finds no row. */
    private Route allowForAbsentRow(Route route) {
        Part part = route.part();
        if (route.replica() != Replica.MEMBER || part.table.waryGets.get() <= 0) {
            return route;
        }
        part.table.waryGets.decrementAndGet();
        return nearest.rankingOf(part).isNear(part.leader)
                ? leaders.routeTo(part)
                : new Route(route.link(), part, Replica.UNKNOWN);
    }

    /** A replica knows no fall-back, and asks no other one for older rows. */
    private static boolean mayName(Route route, ReadOptions options, long mapVersion) {
        boolean needsNode = options.getOnUnavailableValue() != 0
                || options.getAt() != 0
                || options.getLockWaiter() != 0
                || options.getSnapshot();
        if (needsNode || mapVersion == UNROUTED || route.link() == null || route.replica() == Replica.UNKNOWN) {
            return false;
        }
        // The session may have written to a partition that the table lacks.
        if (Long.compareUnsigned(mapVersion, route.part().table.mapVersion) > 0) {
            route.part().table.refresh();
            return false;
        }
        return true;
    }

    /** A replica would refuse neither inverted bounds nor wrong integers. */
    private static boolean mayNameRange(Table table, KeyRange keys, boolean needsOnePart) {
        return table.hasOrderedBytes
                && !Bounds.isBeyond(keys.getLower().getKey(), keys)
                && (!needsOnePart || table.isInOnePart(keys));
    }

    /** Only the leader has the lease, and the queues of rows. */
    private static boolean needsLeader(ReadOptions options) {
        boolean isQueued = options.getLockWaiter() != 0 || options.getReserveFor() != 0;
        return options.getAt() == 0 && (isQueued || options.getConsistency() == Consistency.CONSISTENCY_LEASE);
    }

    private static boolean isLinearizable(ReadOptions options) {
        return options.getAt() == 0 && options.getConsistencyValue() <= Consistency.CONSISTENCY_LINEARIZABLE_VALUE;
    }

    private CompletableFuture<Answer> send(Plan plan, Request.Builder request, Route route, boolean namesPartition) {
        var attempts = new Call.Attempts(plan, request.build(), route, namesPartition);
        return calls.admit(attempts.bytes(), null, () -> calls.retry(plan, false, route.link(), attempts::next))
                .thenApply(reply -> new Answer(reply, attempts.named()));
    }
}
