package io.meridian.client;

import com.google.protobuf.ByteString;
import com.google.protobuf.TextFormat;
import io.meridian.client.MeridianException.Outcome;
import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Identity;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.routing.Bounds;
import io.meridian.client.internal.threads.Threads;
import io.meridian.client.internal.transactions.DeletedRanges;
import io.meridian.client.internal.transactions.Reads;
import io.meridian.client.internal.transactions.Reads.Place;
import io.meridian.client.internal.transactions.Transactions;
import io.meridian.v1.BatchItem;
import io.meridian.v1.BatchRequest;
import io.meridian.v1.GetReply;
import io.meridian.v1.KeyRange;
import io.meridian.v1.KeyedItem;
import io.meridian.v1.KvGrpc;
import io.meridian.v1.Order;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.RowCheck;
import io.meridian.v1.SnapshotRequest;
import io.meridian.v1.TransactReply;
import io.meridian.v1.TransactRequest;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Function;
import java.util.function.Supplier;

/**
 * One run of a transaction. Its writes stay in this process until the end, and its reads see them. Only one thread may
 * use it at a time, and only until its function returns: later calls throw {@link IllegalStateException}.
 *
 * <p>The function never sees two moments. A read takes a second request, which checks the earlier ones, only if its rows
 * may be newer than those. A run that would need many checks reads from a snapshot instead.
 */
public final class Transaction {
    /** This many runs give way to another transaction whose turn it is. Later ones try their luck. */
    private static final int RUNS_THAT_YIELD = 2;
    /** Most rows that a run reserves. Each takes a round trip, while the earlier ones are held. */
    private static final int RESERVED_MAX = 8;
    /** A transaction stops asking for its turn when only this part of its time is left, for its run and its commit. */
    private static final int RUN_PART = 4;
    /** Shortest time between two gets for one turn. A full queue answers at once. */
    private static final long TURN_ASK_INTERVAL = Duration.ofMillis(100).toNanos();

    /** A run takes a snapshot when it has sent more checks than this, plus {@link #CHECKS_PER_READ} for each read. */
    private static final int CHECKS_FREE = 1000;

    private static final int CHECKS_PER_READ = 4;
    /** A transaction that has not written takes a snapshot when this many runs have lost in a check. */
    private static final int LOSSES_MAX = 2;

    private static final long SNAPSHOT_MAX = Duration.ofSeconds(2).toNanos();
    /** Another run needs as much time as the last one took, but no more than this. */
    private static final long RUN_RESERVE_MAX = Duration.ofMillis(125).toNanos();

    private static final int KEY_SHOWN_MAX = 200;

    private static final Comparator<Place> ORDER =
            Comparator.comparing(Place::keyspace).thenComparing(Place::key, Range.ORDER);

    /** What the runs of a transaction have learnt. */
    private static final class Past {
        final Set<String> keyspaces = new HashSet<>();
        List<Place> hot = List.of();
        /** The owner of all its reservations. The leaders give a longer turn to an owner that comes back. */
        final long owner = ThreadLocalRandom.current().nextLong() | 1;
        /** It asks for no turn again when fewer nanoseconds are left. */
        long timeForRun;

        int losses;
        /** No snapshot is tried until this many runs have lost. */
        int retryPinAt;

        boolean hasWritten;
        /** The last row or range that has changed, for people. */
        String changed = "a row";

        void noteChange(String keyspace, ByteString key) {
            changed = describeRow(keyspace, key);
        }

        /** Returns whether all checks have held. If not, remembers the first that has failed. */
        boolean hasHeld(TransactRequest request, TransactReply reply) {
            if (reply.getChangedRowsCount() > 0) {
                RowCheck check = request.getChecks(reply.getChangedRows(0));
                noteChange(check.getKeyspace(), check.getKey());
            } else if (reply.getChangedRangesCount() > 0) {
                changed = "a range of "
                        + request.getRanges(reply.getChangedRanges(0)).getKeyspace();
            }
            return reply.getApplied();
        }
    }

    /**
     * How likely it is that other transactions write a row, too. The first write of the highest rank leads the commit,
     * because its partition can commit without locking it.
     */
    private enum Rank {
        NONE,
        OVERWRITTEN,
        READ_AND_WRITTEN,
        INCREMENTED
    }

    private final Calls calls;
    private final Plan plan;
    private final Past past;

    private final Reads reads = new Reads();
    private final NavigableMap<Place, BatchItem> writes = new TreeMap<>(ORDER);
    private final DeletedRanges deleted = new DeletedRanges();
    private final List<RowCheck> required = new ArrayList<>();
    /** The rows at which another transaction had its turn. */
    private final Set<Place> taken = new HashSet<>();

    /** The write that leads the commit, or null. */
    private Place anchor;

    private Rank anchorRank = Rank.NONE;
    private Session session;
    /** The time of the snapshot from which the run reads, or 0. */
    private long pinned;

    private long checksSent;
    private boolean isConflict;
    /** The first error. The run cannot commit then, whatever the function does with it. */
    private MeridianException failure;

    private volatile boolean isOver;

    private Transaction(Calls calls, Plan plan, Past past) {
        this.calls = calls;
        this.plan = plan;
        this.past = past;
    }

    static <T> T run(Calls calls, Plan plan, Function<Transaction, T> body) {
        var past = new Past();
        past.timeForRun = plan.left() / RUN_PART;
        for (int run = 1; ; run++) {
            long began = System.nanoTime();
            var t = new Transaction(calls, plan, past);
            try {
                T result = t.apply(body);
                if (t.commit(run <= RUNS_THAT_YIELD)) {
                    return result;
                }
                past.hot = t.writes.keySet().stream()
                        .filter(at -> t.reads.get(at) != null)
                        .limit(RESERVED_MAX)
                        .toList();
            } catch (RuntimeException error) {
                if (!t.isConflict) {
                    throw error;
                }
            }
            long pause = ThreadLocalRandom.current().nextLong(1_000_000L << Math.min(run - 1, 6));
            // A run that the deadline interrupts could end with an unknown outcome.
            if (plan.left() <= pause + Math.min(RUN_RESERVE_MAX, System.nanoTime() - began)) {
                throw Errors.conflict(past.changed);
            }
            pause(plan, pause);
        }
    }

    private static String describeRow(String keyspace, ByteString key) {
        ByteString shown = key.substring(0, Math.min(key.size(), KEY_SHOWN_MAX));
        return "the row \"" + TextFormat.escapeBytes(shown) + "\" of " + keyspace;
    }

    private static void pause(Plan plan, long nanos) {
        if (!Transactions.awaitCluster(() -> Threads.sleep(nanos, new CompletableFuture<>())) || plan.isCancelled()) {
            throw Errors.with(Errors.cancelled(), Outcome.NOT_APPLIED);
        }
    }

    private <T> T apply(Function<Transaction, T> body) {
        if (calls.isCancelled(plan)) {
            throw Errors.with(Errors.cancelled(), Outcome.NOT_APPLIED);
        }
        try {
            // Writers wait for their turns instead: a snapshot would turn the history of their hot rows on.
            if (past.losses >= LOSSES_MAX && !past.hasWritten) {
                pin();
            }
            reserve(past.hot);
            return body.apply(this);
        } finally {
            isOver = true;
        }
    }

    /** Reads a row. One that this transaction has written has the version 0, and no expiry yet. */
    public <K> Optional<Row<K>> get(Keyspace<K> keyspace, K key) {
        return getMany(keyspace, List.of(key)).get(0);
    }

    /** Reads rows as {@link #get} does. Returns them in the order of the keys. */
    public <K> List<Optional<Row<K>>> getMany(Keyspace<K> keyspace, List<K> keys) {
        checkUsable(keyspace);
        checkNoFailure();
        List<Place> places = keys.stream()
                .map(key -> new Place(keyspace.name(), Range.encode(key)))
                .toList();
        List<ByteString> missing = places.stream()
                .filter(at -> reads.get(at) == null && !writes.containsKey(at) && !deleted.has(at))
                .map(Place::key)
                .toList();
        if (!missing.isEmpty()) {
            fetch(keyspace.name(), missing);
        }
        return places.stream().map(at -> knownRow(keyspace, at)).toList();
    }

    private <K> Optional<Row<K>> knownRow(Keyspace<K> keyspace, Place at) {
        if (writes.containsKey(at)) {
            return rowOf(writes.get(at)).map(keyspace.rows::row);
        }
        return deleted.has(at) ? Optional.empty() : keyspace.rows.row(reads.get(at));
    }

    private void fetch(String keyspace, List<ByteString> keys) {
        Read read = prepareRead(keyspace);
        Rows<?> rows = leaders(keyspace);
        // Only the answer to a single get says whether the row is reserved. The transaction verifies its reads by
        // itself.
        List<GetReply> replies = await(() -> keys.size() == 1
                ? rows.get(plan, keys.get(0), read).thenApply(List::of)
                : rows.getMany(plan, keys, read.separateMoments()));
        for (int index = 0; index < keys.size(); index++) {
            Place at = new Place(keyspace, keys.get(index));
            reads.addRow(at, replies.get(index), pinned);
            if (replies.get(index).getRead().getIsReserved()) {
                taken.add(at);
            }
        }
        prove(keys.size() == 1 ? new Place(keyspace, keys.get(0)) : null);
    }

    /** Reads the rows of a range. The transaction also runs again if a row is added there. Its ranges can have 16,384 rows. */
    public <K> List<Row<K>> scan(Keyspace<K> keyspace, Range<K> range) {
        checkUsable(keyspace);
        var scan = range.plainScan().setWithChecks(true);
        Read read = prepareRead(keyspace.name());
        List<Map.Entry<Place, BatchItem>> own = writesIn(keyspace.name(), scan.getRange());
        long limit = scan.hasLimit() ? scan.getLimit() : Long.MAX_VALUE;
        // Each write can hide one row.
        long wanted = Math.min(limit, Long.MAX_VALUE - own.size()) + own.size();

        boolean isReverse = scan.getOrder() == Order.ORDER_DESCENDING;
        var rows = new TreeMap<ByteString, Row<ByteString>>(isReverse ? Range.ORDER.reversed() : Range.ORDER);
        Rows<ByteString> source = leaders(keyspace.name());
        List<KeyRange> pieces = deleted.restOf(keyspace.name(), scan.getRange());
        for (KeyRange piece : isReverse ? pieces.reversed() : pieces) {
            if (rows.size() == wanted) {
                break;
            }
            var part = scan.clone().setRange(piece);
            var scanner = new Scanner(source, scan.hasLimit() ? part.setLimit(wanted - rows.size()) : part, read);
            do {
                ScanPage page = await(() -> scanner.next(plan));
                reads.addPage(page.reply(), pinned);
                page.rows().forEach(row -> rows.put(row.key(), row));
            } while (scanner.hasMore());
        }

        prove(null);
        own.forEach(write -> rows.compute(
                write.getKey().key(),
                (key, row) -> rowOf(write.getValue()).map(source::row).orElse(null)));
        return rows.values().stream()
                .limit(limit)
                .map(keyspace.rows::withTypedKey)
                .toList();
    }

    private List<Map.Entry<Place, BatchItem>> writesIn(String keyspace, KeyRange range) {
        var start = new Place(keyspace, range.getLower().getKey());
        // A stream of a part of a TreeMap would count all its entries first.
        List<Map.Entry<Place, BatchItem>> inside = new ArrayList<>();
        for (var write :
                writes.tailMap(start, !Bounds.isBefore(start.key(), range)).entrySet()) {
            if (!write.getKey().keyspace().equals(keyspace)
                    || Bounds.isBeyond(write.getKey().key(), range)) {
                break;
            }
            inside.add(write);
        }
        return inside;
    }

    /** Sets the value of a row to UTF-8 text when the transaction ends. */
    public <K> void put(Keyspace<K> keyspace, K key, String value) {
        write(keyspace, Write.put(key, value));
    }

    /** Removes a row when the transaction ends, if there is one. */
    public <K> void delete(Keyspace<K> keyspace, K key) {
        write(keyspace, Write.delete(key));
    }

    /**
     * Removes all rows of a range when the transaction ends, however many they are, and drops its earlier writes to them. It
     * reads nothing, so a row that another client adds meanwhile causes no conflict, and is deleted too.
     */
    public <K> void deleteRange(Keyspace<K> keyspace, Range<K> range) {
        checkUsable(keyspace);
        var deletion = range.deletion().setKeyspace(keyspace.name()).build();
        // A TreeMap reuses its entries when it removes one.
        List<Place> dropped = writesIn(keyspace.name(), deletion.getRange()).stream()
                .map(Map.Entry::getKey)
                .toList();
        dropped.forEach(writes::remove);

        deleted.add(deletion);
        past.hasWritten = true;
    }

    /**
     * Adds to a counter when the transaction ends. It reads nothing, so concurrent increments cause no conflict. The
     * transaction fails with {@code INVALID_FIELD} if it also puts or deletes the row, or reads it afterwards.
     */
    public <K> void increment(Keyspace<K> keyspace, K key, long delta) {
        write(keyspace, Write.increment(key, delta));
    }

    /** Makes a put, a delete or an increment when the transaction ends. Puts and increments can have a TTL, and puts a lease. */
    public <K> void write(Keyspace<K> keyspace, Write<K> write) {
        checkUsable(keyspace);
        if (write.leaseCluster != null) {
            checkCluster("the lease", write.leaseCluster);
        }
        if (write.hasCondition() || write.item.getPut().getTouch()) {
            throw new IllegalArgumentException("a transaction takes no condition and no touch");
        }

        var at = new Place(keyspace.name(), write.key);
        writes.merge(at, write.item, this::combine);
        Rank rank = write.item.hasIncrement()
                ? Rank.INCREMENTED
                : reads.get(at) != null ? Rank.READ_AND_WRITTEN : Rank.OVERWRITTEN;
        if (rank.compareTo(anchorRank) > 0) {
            anchor = at;
            anchorRank = rank;
        }
        past.hasWritten = true;
    }

    private BatchItem combine(BatchItem earlier, BatchItem later) {
        if (earlier.hasIncrement() != later.hasIncrement()) {
            throw refuseMixedIncrement();
        } else if (!later.hasIncrement()) {
            return later;
        }

        try {
            long sum = Math.addExact(
                    earlier.getIncrement().getDelta(), later.getIncrement().getDelta());
            // As with single increments, the first TTL counts.
            BatchItem first = earlier.getIncrement().getTtlMs() != 0 ? earlier : later;
            return BatchItem.newBuilder()
                    .setIncrement(first.getIncrement().toBuilder().setDelta(sum))
                    .build();
        } catch (ArithmeticException overflow) {
            throw refuse(Errors.of("NUMBER_OVERFLOW", "the increments of a row add up to more than 64 bits"));
        }
    }

    private MeridianException refuseMixedIncrement() {
        return refuse(
                Errors.invalid(
                        "key",
                        "a transaction cannot put or delete a row that it increments, nor read it afterwards; use get and put"));
    }

    /** Ends the run, whatever the function does with the error. */
    private MeridianException refuse(MeridianException error) {
        checkNoFailure();
        failure = Errors.with(error, Outcome.NOT_APPLIED);
        return failure;
    }

    /**
     * Lets the transaction end only if a row has this version, or with 0, if it is absent. Otherwise the error is
     * {@code REQUIREMENT_FAILED}, and the function does not run again.
     */
    public <K> void requireVersion(Keyspace<K> keyspace, K key, long version) {
        checkUsable(keyspace);
        required.add(Reads.check(new Place(keyspace.name(), Range.encode(key)), version)
                .build());
    }

    /** Lets the transaction end only if the lock is still held. So a holder that was paused changes nothing. */
    public void require(Lock lock) {
        checkOpen();
        checkCluster("the lock", lock.rows.cluster());
        requireVersion(new Keyspace<>(lock.rows), lock.key, lock.version());
    }

    /** Makes later reads in this session see the writes of the transaction. */
    public void in(Session value) {
        checkOpen();
        session = value;
    }

    private void checkOpen() {
        if (isOver) {
            throw new IllegalStateException("the transaction has ended: use it only within its function");
        }
    }

    private void checkUsable(Keyspace<?> keyspace) {
        checkOpen();
        checkCluster("the keyspace", keyspace.rows.cluster());
    }

    /** Ends the run if an object is of another cluster. Requests have only its name, which would mean other rows here. */
    private void checkCluster(String object, Identity owner) {
        Identity own = calls.nodes.identity;
        if (own.differsFrom(owner)) {
            throw refuse(own.refusal(object, owner));
        }
    }

    private void checkNoFailure() {
        if (failure != null) {
            throw failure;
        }
    }

    private Optional<io.meridian.v1.Row> rowOf(BatchItem item) {
        if (item.hasIncrement()) {
            throw refuseMixedIncrement();
        }
        var row = io.meridian.v1.Row.newBuilder()
                .setKey(item.getPut().getKey())
                .setValue(item.getPut().getValue());
        return item.hasPut() ? Optional.of(row.build()) : Optional.empty();
    }

    /** The rows without a session, so that reads are linearizable. */
    private Rows<ByteString> leaders(String keyspace) {
        return new Rows<>(calls, keyspace, key -> key, null, calls.timeout);
    }

    /** Waits for a call that writes nothing. Its error ends the run. */
    private <T> T await(Supplier<CompletableFuture<T>> call) {
        checkNoFailure();
        try {
            return Transactions.awaitCluster(() -> plan.await(call));
        } catch (MeridianException error) {
            isConflict = pinned != 0 && error.kind().equals("HISTORY_COMPACTED");
            failure = isConflict ? Errors.conflict(past.changed) : Errors.with(error, Outcome.NOT_APPLIED);
            throw failure;
        }
    }

    /**
     * Reads the rows that the last run wanted to change, each when it is the turn of this run. The leaders keep the
     * queues. A turn ends with the write, or when its time is over.
     *
     * <p>Fails if a turn does not come in time. A commit out of turn would make the owner of the row lose, and the
     * deadline could leave its own outcome unknown.
     */
    private void reserve(List<Place> hot) {
        for (Place at : hot) {
            // The function gets an error when it reads the row itself.
            GetReply reply = waitForTurn(at);
            if (reply == null) {
                break;
            }
            reads.addRow(at, reply, 0);
        }
        prove(null);
    }

    /** Reads a row until it is no longer reserved for another owner. Returns null if a get fails. */
    private GetReply waitForTurn(Place at) {
        Read read = Read.reserving(past.owner);
        while (true) {
            long asked = System.nanoTime();
            GetReply reply =
                    await(() -> leaders(at.keyspace()).get(plan, at.key(), read).exceptionally(error -> null));
            if (reply == null || !reply.getRead().getIsReserved()) {
                return reply;
            }

            long pause = Math.max(0, TURN_ASK_INTERVAL - (System.nanoTime() - asked));
            if (plan.left() - pause <= past.timeForRun) {
                throw Errors.tooManyWaiters(describeRow(at.keyspace(), at.key()));
            }
            pause(plan, pause);
        }
    }

    /** Returns how to read from a keyspace. A snapshot holds only for the keyspaces that it has named. */
    private Read prepareRead(String keyspace) {
        if (past.keyspaces.add(keyspace) && pinned != 0) {
            pin();
        }
        return pinned == 0 ? Read.DEFAULT : Read.at(pinned);
    }

    /**
     * Makes sure that all reads hold at one moment, so that the function never sees two. {@code lastGet} is null unless the
     * last read was a single get.
     */
    private void prove(Place lastGet) {
        if (reads.isProved()) {
            return;
        }
        if (checksSent > CHECKS_FREE + (long) CHECKS_PER_READ * reads.size()) {
            pin();
        }
        if (pinned == 0 && reads.size() > 1) {
            verify(reads.mayLeaveOut(lastGet) ? lastGet : null);
        }
        reads.prove();
    }

    /** Lets the run read from a snapshot. Rows that are unchanged after the snapshot was taken are the same in it. */
    private void pin() {
        pinned = 0;
        if (past.losses < past.retryPinAt) {
            return;
        }
        pinned = await(this::snapshot);
        if (pinned == 0) {
            // The cause may last, such as a missing permission. So the run goes on with checks, and tries get rarer.
            past.retryPinAt = Math.max(1, 2 * past.losses);
        } else if (reads.size() > 0) {
            verify(null);
        }
    }

    /** Returns the time of a new snapshot, or 0 if there is none soon. */
    private CompletableFuture<Long> snapshot() {
        var request =
                SnapshotRequest.newBuilder().addAllKeyspaces(past.keyspaces).build();
        Plan step = plan.step(Duration.ofNanos(Math.min(plan.left() / 4, SNAPSHOT_MAX)));
        return calls.unary(step, KvGrpc.getSnapshotMethod(), request)
                .handle((reply, thrown) -> thrown == null ? reply.getAt() : 0);
    }

    /** Ends the run unless all its reads still hold. */
    private void verify(Place leftOut) {
        checksSent += reads.size();
        var batch = BatchRequest.newBuilder()
                .setAtomic(true)
                .setTransaction(reads.addChecks(TransactRequest.newBuilder(), pinned != 0, leftOut));
        var request = Request.newBuilder().setWrite(batch);
        TransactReply reply =
                await(() -> calls.verify(plan, request)).getBatch().getTransaction();
        if (!past.hasHeld(batch.getTransaction(), reply)) {
            past.losses++;
            isConflict = true;
            failure = Errors.conflict(past.changed);
            throw failure;
        }
    }

    private Reply send(TransactRequest transaction) {
        var batch = BatchRequest.newBuilder().setAtomic(true).setTransaction(transaction);
        if (transaction.getWritesCount() == 0) {
            return await(() -> calls.verify(plan, Request.newBuilder().setWrite(batch)));
        }
        batch.setKeyspace(transaction.getWrites(0).getKeyspace());
        var outgoing = new Calls.Outgoing(
                transaction.getSerializedSize(),
                writes.values().stream().anyMatch(Write::returnsRow),
                number -> Request.newBuilder().setWrite(batch.setSession(number)));
        return Transactions.awaitCluster(() -> plan.await(() -> calls.write(plan, outgoing)));
    }

    /** Returns false if the function must run again. */
    private boolean commit(boolean yields) {
        if (failure != null) {
            throw failure;
        }
        if (writes.isEmpty() && deleted.isEmpty() && required.isEmpty()) {
            return true;
        }
        for (Place at : taken) {
            if (yields && writes.containsKey(at)) {
                past.noteChange(at.keyspace(), at.key());
                return false;
            }
        }
        var transaction = TransactRequest.newBuilder().addAllChecks(required);
        writes.forEach((at, item) -> transaction.addWrites(
                at.equals(anchor) ? 0 : transaction.getWritesCount(),
                KeyedItem.newBuilder().setKeyspace(at.keyspace()).setItem(item)));
        transaction.addAllWrites(deleted.writes());
        reads.addChecks(transaction, false, null);
        TransactRequest request = transaction.build();
        TransactReply reply = send(request).getBatch().getTransaction();
        if (reply.getChangedRowsList().stream().anyMatch(index -> index < required.size())) {
            throw Errors.with(
                    Errors.of("REQUIREMENT_FAILED", "a required row or lock has changed"), Outcome.NOT_APPLIED);
        }
        Session.observe(calls, session, reply.getInfo().getSessionToken());
        calls.nodes.see(reply.getVersion());
        return past.hasHeld(request, reply);
    }
}
