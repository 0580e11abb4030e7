package io.meridian.client.internal.transactions;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Errors;
import io.meridian.v1.Condition;
import io.meridian.v1.GetReply;
import io.meridian.v1.RangeCheck;
import io.meridian.v1.ReadInfo;
import io.meridian.v1.RowCheck;
import io.meridian.v1.ScanReply;
import io.meridian.v1.TransactRequest;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/**
 * What one run of a transaction has read, and whether all of it is proved to be of one moment. It uses no clocks.
 *
 * <p>Each read names its partition time, and later writes there get higher versions. When a check shows that all reads
 * hold at one moment, the times that were seen before the check become the proved ones. A row that is read afterwards,
 * and whose version is not above the proved time, was the same at that moment. So it needs no check.
 */
public final class Reads {
    /** The key of a row in its keyspace. */
    public record Place(String keyspace, ByteString key) {}

    /** Times count only within the same bounds of a partition: a merge brings rows with other times. */
    private record Clock(long partition, long bounds) {
        Clock(ReadInfo info) {
            this(info.getPartition(), info.getEpoch().getBounds());
        }
    }

    private final Map<Place, GetReply> rows = new HashMap<>();
    private final List<RangeCheck> ranges = new ArrayList<>();
    private final Map<Clock, Long> proved = new HashMap<>();
    /** The times that were seen since the last proof. */
    private final Map<Clock, Long> seen = new HashMap<>();

    private boolean isProved = true;

    /** Null if the row was not read. */
    public GetReply get(Place at) {
        return rows.get(at);
    }

    /** The number of row checks and range checks. */
    public int size() {
        return rows.size() + ranges.size();
    }

    public boolean isProved() {
        return isProved;
    }

    /** Notes that all reads hold at one moment. */
    public void prove() {
        seen.forEach((clock, time) -> proved.merge(clock, time, Math::max));
        seen.clear();
        isProved = true;
    }

    /** {@code pinned} is the time of the snapshot that was read, or 0. */
    public void addRow(Place at, GetReply reply, long pinned) {
        rows.put(at, reply);
        if (pinned == 0) {
            note(reply.getRead(), reply.hasRow() ? reply.getRow().getVersion() : timeOf(reply.getRead()));
        }
    }

    public void addPage(ScanReply page, long pinned) {
        for (RangeCheck check : page.getChecksList()) {
            ranges.add(pinned == 0 ? check : check.toBuilder().setReadAt(pinned).build());
        }
        if (pinned == 0) {
            page.getReadsList().forEach(info -> note(info, timeOf(info)));
        }
    }

    /** Notes a result that has not changed after the partition time {@code changed}. */
    private void note(ReadInfo info, long changed) {
        var clock = new Clock(info);
        isProved &= changed <= proved.getOrDefault(clock, -1L);
        // A transaction that holds locks can still write with a version below the time of this read.
        if (!info.getHasLocks()) {
            seen.merge(clock, timeOf(info), Math::max);
        }
    }

    /** The version in the partition's record of the session token. */
    private static long timeOf(ReadInfo info) {
        var records = info.getSessionToken().asReadOnlyByteBuffer();
        while (records.hasRemaining()) {
            records.get();
            long partition = records.getLong();
            records.getLong();
            long time = records.getLong();
            if (partition == info.getPartition()) {
                return time;
            }
        }
        throw Errors.of("INTERNAL", "the answer does not name the time of its partition");
    }

    /**
     * Whether a verify can leave out the last read, if that was a single get and not null. That often saves a partition. The
     * other reads held before it. If they still hold, they held at its moment, too. That is not true of an absent row, which
     * may have existed in between.
     */
    public boolean mayLeaveOut(Place lastGet) {
        return lastGet != null
                && rows.entrySet().stream()
                        .allMatch(read ->
                                read.getValue().hasRow() || read.getKey().equals(lastGet))
                && ranges.stream().allMatch(range -> range.getReadAt() != 0);
    }

    /**
     * Adds a check for each read but {@code leftOut}, which may be null. With {@code sinceRead}, an absent row must also have
     * been absent all the time.
     */
    public TransactRequest.Builder addChecks(TransactRequest.Builder request, boolean sinceRead, Place leftOut) {
        rows.forEach((at, reply) -> {
            if (at.equals(leftOut)) {
                return;
            }
            RowCheck.Builder check = check(at, reply.getRow().getVersion());
            if (sinceRead && !reply.hasRow()) {
                ReadInfo info = reply.getRead();
                check.setReadAt(info.getAt() != 0 ? info.getAt() : Math.max(timeOf(info), 1));
            }
            request.addChecks(check);
        });
        return request.addAllRanges(ranges);
    }

    /** The version 0 stands for an absent row. */
    public static RowCheck.Builder check(Place at, long version) {
        var condition = version == 0
                ? Condition.newBuilder().setAbsent(true)
                : Condition.newBuilder().setVersion(version);
        return RowCheck.newBuilder().setKeyspace(at.keyspace).setKey(at.key).setCondition(condition);
    }
}
