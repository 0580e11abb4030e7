package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.routing.Table.Part;
import io.meridian.v1.ReadInfo;
import java.nio.ByteBuffer;
import java.util.HexFormat;
import java.util.Map;
import java.util.TreeMap;

/**
 * Remembers what one user has written and read. With {@link Keyspace#in}, a read sees at least that, and any replica can
 * serve it. Threads can share a session.
 */
public final class Session {
    /** A token has a record for each partition: the format 1, and the partition, a log index and a version. */
    static final int RECORD_BYTES = 25;

    /** The record of this partition has a version of the map as its log index. */
    private static final long MAP_RECORD = 0;

    /** A record whose partition has this bit has an epoch of its bounds as its log index. */
    private static final long EPOCH_MARK = 1L << 62;

    private record Seen(long index, long version) {}

    private final Map<Long, Seen> partitions = new TreeMap<>();

    /** Begins a session that has seen nothing. */
    public Session() {}

    /** Continues a session from its token, which may come from a program in another language. */
    public Session(String token) {
        if (!token.replaceAll("\\G01\\p{XDigit}{48}", "").isEmpty()) {
            throw Errors.invalid("session_token", "the session token is damaged");
        }
        join(ByteString.fromHex(token));
    }

    /** What the session has seen, in hexadecimal. It grows by up to 100 digits for each partition. */
    public String token() {
        return HexFormat.of().formatHex(encode().toByteArray());
    }

    synchronized ByteString encode() {
        ByteBuffer token = ByteBuffer.allocate(RECORD_BYTES * partitions.size());
        partitions.forEach((id, seen) ->
                token.put((byte) 1).putLong(id).putLong(seen.index).putLong(seen.version));
        return ByteString.copyFrom(token.flip());
    }

    synchronized void join(ByteString token) {
        for (ByteBuffer records = token.asReadOnlyByteBuffer(); records.remaining() >= RECORD_BYTES; ) {
            records.get();
            partitions.merge(
                    records.getLong(),
                    new Seen(records.getLong(), records.getLong()),
                    (a, b) -> new Seen(Math.max(a.index, b.index), Math.max(a.version, b.version)));
        }
    }

    /** The oldest version of the map by which a read may be routed. */
    synchronized long mapVersion() {
        Seen map = partitions.get(MAP_RECORD);
        return map == null ? 0 : map.index;
    }

    /**
     * Keeps later reads of a session from being routed by a map from before the partition's last split or merge. For a request
     * that names no partition, the node does that.
     */
    static ReadInfo completeToken(ReadInfo info, Part named) {
        if (named == null) {
            return info;
        }
        long routed = named.partition.getEpoch().getBounds();
        ReadInfo withMap = routed > 1 ? withRecord(info, MAP_RECORD, named.table.mapVersion) : info;

        // After two changes that this client has missed, the keys may have left the partition and come back.
        long answered = info.getEpoch().getBounds();
        return answered >= routed + 2 ? withRecord(withMap, info.getPartition() | EPOCH_MARK, answered) : withMap;
    }

    private static ReadInfo withRecord(ReadInfo info, long partition, long index) {
        ByteBuffer added = ByteBuffer.allocate(RECORD_BYTES);
        added.put((byte) 1).putLong(partition).putLong(index);
        ByteString token = info.getSessionToken().concat(ByteString.copyFrom(added.array()));
        return info.toBuilder().setSessionToken(token).build();
    }

    /** Takes note of the token of an answer. The session may be null. */
    static void observe(Calls calls, Session session, ByteString token) {
        if (session != null) {
            session.join(token);
        }
        ByteBuffer records = token.asReadOnlyByteBuffer().slice();
        for (int end = RECORD_BYTES; end <= token.size(); end += RECORD_BYTES) {
            calls.nodes.see(records.getLong(end - Long.BYTES));
        }
    }
}
