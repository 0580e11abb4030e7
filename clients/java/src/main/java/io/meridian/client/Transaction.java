package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.MeridianException.Outcome;
import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.Threads;
import io.meridian.v1.BatchItem;
import io.meridian.v1.BatchRequest;
import io.meridian.v1.Condition;
import io.meridian.v1.GetReply;
import io.meridian.v1.KeyedItem;
import io.meridian.v1.Order;
import io.meridian.v1.RangeCheck;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.RowCheck;
import io.meridian.v1.ScanReply;
import io.meridian.v1.TransactReply;
import io.meridian.v1.TransactRequest;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Function;
import java.util.function.Supplier;

/**
 * One run of a transaction. Its writes stay in this process until the end, and its reads see them. Only one thread may
 * use it at a time.
 *
 * <p>Each read but the first takes a second request, which checks that all rows read so far still exist together. So
 * prefer one {@link #getMany} to many {@link #get}.
 */
public final class Transaction {
    /** This many runs give way to another transaction whose turn it is. Later ones try their luck. */
    private static final int RUNS_THAT_YIELD = 2;
    /** Most rows that a run reserves. Each takes a round trip, while the earlier ones are held. */
    private static final int RESERVED_MAX = 8;

    private static final Comparator<Place> ORDER =
            Comparator.comparing(Place::keyspace).thenComparing(Place::key, Range.ORDER);

    private record Place(String keyspace, ByteString key) {}

    private final Calls calls;
    private final Plan plan;
    private final Map<Place, GetReply> reads = new HashMap<>();
    private final List<RangeCheck> ranges = new ArrayList<>();
    private final Map<Place, BatchItem> writes = new TreeMap<>(ORDER);
    private final List<RowCheck> required = new ArrayList<>();
    /** The rows at which another transaction had its turn. */
    private final Set<Place> taken = new HashSet<>();

    private Session session;
    private boolean isConflict;
    /** The first error. The run cannot commit then, whatever the function does with it. */
    private MeridianException failure;

    private Transaction(Calls calls, Plan plan) {
        this.calls = calls;
        this.plan = plan;
    }

    static <T> T run(Calls calls, Plan plan, Function<Transaction, T> body) {
        List<Place> hot = List.of();
        for (int run = 1; ; run++) {
            var t = new Transaction(calls, plan);
            try {
                t.reserve(hot);
                T result = body.apply(t);
                if (t.commit(run <= RUNS_THAT_YIELD)) {
                    return result;
                }
                hot = t.writes.keySet().stream()
                        .filter(t.reads::containsKey)
                        .limit(RESERVED_MAX)
                        .toList();
            } catch (RuntimeException error) {
                if (!t.isConflict) {
                    throw error;
                }
            }
            long pause = ThreadLocalRandom.current().nextLong(1_000_000L << Math.min(run - 1, 6));
            // A run that the deadline interrupts could end with an unknown outcome.
            if (plan.left() < pause + Calls.PAUSE_MAX / 2) {
                throw conflict();
            }
            if (!Threads.sleep(pause, new CompletableFuture<>()) || plan.isCancelled()) {
                throw Errors.with(Errors.cancelled(), Outcome.NOT_APPLIED);
            }
        }
    }

    private static MeridianException conflict() {
        return Errors.with(
                Errors.of("TRANSACTION_CONFLICT", "rows have changed since the transaction has read them"),
                Outcome.NOT_APPLIED);
    }

    /** Reads a row. One that this transaction has written has the version 0. */
    public <K> Optional<Row<K>> get(Keyspace<K> keyspace, K key) {
        return getMany(keyspace, List.of(key)).get(0);
    }

    /** Reads rows as {@link #get} does. Returns them in the order of the keys. */
    public <K> List<Optional<Row<K>>> getMany(Keyspace<K> keyspace, List<K> keys) {
        if (failure != null) {
            throw failure;
        }
        List<Place> places = keys.stream()
                .map(key -> new Place(keyspace.name(), Range.encode(key)))
                .toList();
        List<ByteString> missing = places.stream()
                .filter(at -> !reads.containsKey(at) && !writes.containsKey(at))
                .map(Place::key)
                .toList();
        if (!missing.isEmpty()) {
            Rows<?> rows = leaders(keyspace.name());
            // Only the answer to a single get says whether the row is reserved.
            List<GetReply> replies = await(() -> missing.size() == 1
                    ? rows.get(plan, missing.get(0), Read.DEFAULT).thenApply(List::of)
                    : rows.getMany(plan, missing, Read.DEFAULT));
            for (int index = 0; index < missing.size(); index++) {
                Place at = new Place(keyspace.name(), missing.get(index));
                reads.put(at, replies.get(index));
                if (replies.get(index).getRead().getIsReserved()) {
                    taken.add(at);
                }
            }
            verify();
        }
        return places.stream()
                .map(at -> writes.containsKey(at)
                        ? rowOf(writes.get(at)).map(keyspace.rows::row)
                        : keyspace.rows.row(reads.get(at)))
                .toList();
    }

    /** Reads the rows of a range. The transaction also runs again if a row is added there. Its ranges can have 16,384 rows. */
    public <K> List<Row<K>> scan(Keyspace<K> keyspace, Range<K> range) {
        var scan = range.scan.toBuilder().setWithChecks(true);
        long limit = scan.hasLimit() ? scan.getLimit() : Long.MAX_VALUE;
        if (scan.hasLimit()) {
            // Each write can hide one row.
            scan.setLimit(limit + writes.size());
        }
        var rows = new TreeMap<ByteString, io.meridian.v1.Row>(
                scan.getOrder() == Order.ORDER_DESCENDING ? Range.ORDER.reversed() : Range.ORDER);
        do {
            ScanReply page = await(() -> leaders(keyspace.name()).nextPage(plan, scan, Read.DEFAULT));
            ranges.addAll(page.getChecksList());
            page.getRowsList().forEach(row -> rows.put(row.getKey(), row));
        } while (!scan.getPageToken().isEmpty());
        verify();
        writes.forEach((at, item) -> {
            if (at.keyspace.equals(keyspace.name()) && range.contains(at.key)) {
                rows.compute(at.key, (key, row) -> rowOf(item).orElse(null));
            }
        });
        return rows.values().stream().limit(limit).map(keyspace.rows::row).toList();
    }

    /** Sets the value of a row to UTF-8 text when the transaction ends. */
    public <K> void put(Keyspace<K> keyspace, K key, String value) {
        write(keyspace, Write.put(key, value));
    }

    /** Removes a row when the transaction ends, if there is one. */
    public <K> void delete(Keyspace<K> keyspace, K key) {
        write(keyspace, Write.delete(key));
    }

    /** Makes a put or a delete when the transaction ends. It can have a TTL or a lease, but no condition. */
    public <K> void write(Keyspace<K> keyspace, Write<K> write) {
        if (write.hasCondition()
                || write.item.hasIncrement()
                || write.item.getPut().getTouch()) {
            throw new IllegalArgumentException("a transaction takes only puts and deletes without conditions");
        }
        writes.put(new Place(keyspace.name(), write.key), write.item);
    }

    /**
     * Lets the transaction end only if a row has this version, or with 0, if it is absent. Otherwise the error is
     * {@code REQUIREMENT_FAILED}, and the function does not run again.
     */
    public <K> void requireVersion(Keyspace<K> keyspace, K key, long version) {
        required.add(check(new Place(keyspace.name(), Range.encode(key)), version));
    }

    /** Lets the transaction end only if the lock is still held. So a holder that was paused changes nothing. */
    public void require(Lock lock) {
        requireVersion(lock.keyspace, lock.key, lock.version());
    }

    /** Makes later reads in this session see the writes of the transaction. */
    public void in(Session value) {
        session = value;
    }

    private static Optional<io.meridian.v1.Row> rowOf(BatchItem item) {
        var row = io.meridian.v1.Row.newBuilder()
                .setKey(item.getPut().getKey())
                .setValue(item.getPut().getValue());
        return item.hasPut() ? Optional.of(row.build()) : Optional.empty();
    }

    private static RowCheck check(Place at, long version) {
        var condition = version == 0
                ? Condition.newBuilder().setAbsent(true)
                : Condition.newBuilder().setVersion(version);
        return RowCheck.newBuilder()
                .setKeyspace(at.keyspace)
                .setKey(at.key)
                .setCondition(condition)
                .build();
    }

    /** The rows without a session, so that reads are linearizable. */
    private Rows<ByteString> leaders(String keyspace) {
        return new Rows<>(calls, keyspace, key -> key, null, calls.timeout);
    }

    private <T> T await(Supplier<CompletableFuture<T>> call) {
        if (failure != null) {
            throw failure;
        }
        try {
            return plan.await(call);
        } catch (MeridianException error) {
            failure = error;
            throw error;
        }
    }

    /**
     * Reads the rows that the last run wanted to change, each when it is the turn of this run. The leaders keep the
     * queues. A turn ends with the write, or after 50 ms.
     */
    private void reserve(List<Place> hot) {
        Read read = Read.reserving(ThreadLocalRandom.current().nextLong() | 1);
        for (Place at : hot) {
            // The function gets an error when it reads the row itself.
            GetReply reply =
                    await(() -> leaders(at.keyspace).get(plan, at.key, read).exceptionally(error -> null));
            if (reply == null) {
                break;
            }
            reads.put(at, reply);
        }
        verify();
    }

    /** Adds the checks of all reads to a request, and sends it. */
    private TransactReply end(TransactRequest.Builder transaction) {
        reads.forEach(
                (at, reply) -> transaction.addChecks(check(at, reply.getRow().getVersion())));
        var batch = BatchRequest.newBuilder().setAtomic(true).setTransaction(transaction.addAllRanges(ranges));
        Reply reply = await(() -> transaction.getWritesCount() == 0
                ? calls.read(plan, Request.newBuilder().setWrite(batch))
                : calls.write(
                        plan,
                        number -> Request.newBuilder()
                                .setWrite(batch.setKeyspace(
                                                transaction.getWrites(0).getKeyspace())
                                        .setSession(number))));
        return reply.getBatch().getTransaction();
    }

    /** Checks that all reads hold at one moment, so that the function never sees two. */
    private void verify() {
        if (reads.size() + ranges.size() > 1
                && !end(TransactRequest.newBuilder()).getApplied()) {
            isConflict = true;
            failure = conflict();
            throw failure;
        }
    }

    /** Returns false if the function must run again. */
    private boolean commit(boolean yields) {
        if (failure != null) {
            throw Errors.with(failure, Outcome.NOT_APPLIED);
        }
        if (writes.isEmpty() && required.isEmpty()) {
            return true;
        }
        if (yields && taken.stream().anyMatch(writes::containsKey)) {
            return false;
        }
        var transaction = TransactRequest.newBuilder().addAllChecks(required);
        writes.forEach((at, item) -> transaction.addWrites(
                KeyedItem.newBuilder().setKeyspace(at.keyspace).setItem(item)));
        TransactReply reply = end(transaction);
        if (reply.getChangedRowsList().stream().anyMatch(index -> index < required.size())) {
            throw Errors.with(
                    Errors.of("REQUIREMENT_FAILED", "a required row or lock has changed"), Outcome.NOT_APPLIED);
        }
        Session.observe(calls, session, reply.getInfo().getSessionToken());
        calls.nodes.see(reply.getVersion());
        return reply.getApplied();
    }
}
