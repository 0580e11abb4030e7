package io.meridian.client;

import io.meridian.v1.Consistency;
import io.meridian.v1.OnUnavailable;
import io.meridian.v1.ReadInfo;
import io.meridian.v1.ReadOptions;
import java.time.Duration;
import java.util.function.Consumer;
import java.util.function.UnaryOperator;

/** How a read is served. Immutable. */
public final class Read {
    /** Linearizable, or in a session if the keyspace has one. */
    static final Read DEFAULT = new Read(ReadOptions.getDefaultInstance(), info -> {});

    final ReadOptions options;
    final Consumer<ReadInfo> report;

    private Read(ReadOptions options, Consumer<ReadInfo> report) {
        this.options = options;
        this.report = report;
    }

    private Read with(UnaryOperator<ReadOptions.Builder> change) {
        return new Read(change.apply(options.toBuilder()).build(), report);
    }

    /** Sees every write that was acknowledged before. */
    public static Read linearizable() {
        return DEFAULT.with(o -> o.setConsistency(Consistency.CONSISTENCY_LINEARIZABLE));
    }

    /** Promises the same as {@link #linearizable} and costs less, but depends on the speed of the nodes' clocks. */
    public static Read lease() {
        return DEFAULT.with(o -> o.setConsistency(Consistency.CONSISTENCY_LEASE));
    }

    /** Misses no write that is older than this. Any replica can serve it. */
    public static Read bounded(Duration staleness) {
        return DEFAULT.with(
                o -> o.setConsistency(Consistency.CONSISTENCY_BOUNDED).setMaxStalenessMs(Write.millis(staleness)));
    }

    /** Sees what the session of {@link Keyspace#in} has seen. That is the default there. */
    public static Read session() {
        return DEFAULT.with(o -> o.setConsistency(Consistency.CONSISTENCY_SESSION));
    }

    /** Sees some earlier state. Works without a quorum. */
    public static Read eventual() {
        return DEFAULT.with(o -> o.setConsistency(Consistency.CONSISTENCY_EVENTUAL));
    }

    /** Reads the rows as they were at a version: that of a write, or of {@link Meridian#snapshot}. */
    public static Read at(long version) {
        // In a request, 0 would ask for the present.
        return DEFAULT.with(o -> o.setAt(version == 0 ? 1 : version));
    }

    /** Falls back to {@link #eventual} if the level cannot be reached. */
    public Read orDegrade() {
        return with(o -> o.setOnUnavailable(OnUnavailable.ON_UNAVAILABLE_DEGRADE));
    }

    /**
     * Makes a whole scan, count or get of many keys show one moment, or fail. The cursor of a page then has that moment too,
     * for four minutes.
     */
    public static Read snapshot() {
        return linearizable().with(o -> o.setSnapshot(true));
    }

    /**
     * Reads each partition at a moment of its own. That saves a round trip, but the result can miss a row that moves, or have it
     * twice.
     */
    public Read separateMoments() {
        return with(o -> o.setSeparateMoments(true));
    }

    /**
     * Calls a function for each replica that has served the read, with the level and the staleness of its answer.
     * {@link ReadInfo#getOneMoment} says whether the whole page, count or get of many keys shows one moment.
     */
    public Read onRead(Consumer<ReadInfo> listener) {
        return new Read(options, listener);
    }

    boolean needsSnapshot() {
        return options.getSnapshot();
    }

    /** For a result that is put together from several answers. Only a common time makes these one moment. */
    Read pieced() {
        if (needsSnapshot() || options.getAt() != 0 || report == DEFAULT.report) {
            return this;
        }
        return onRead(info -> report.accept(
                info.getMoment() != 0 ? info : info.toBuilder().clearOneMoment().build()));
    }

    /** Waits in the queue of a lock, or leaves it. */
    static Read waiting(long waiter, long since, boolean leaves) {
        return DEFAULT.with(o -> o.setLockWaiter(waiter).setWaitsSince(since).setRelease(leaves));
    }

    static Read reserving(long owner) {
        return DEFAULT.with(o -> o.setReserveFor(owner));
    }
}
