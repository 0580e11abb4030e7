package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Identity;
import io.meridian.v1.BatchItem;
import io.meridian.v1.Condition;
import io.meridian.v1.DeleteRequest;
import io.meridian.v1.IncrementRequest;
import io.meridian.v1.PutRequest;
import io.meridian.v1.Request;
import io.meridian.v1.WriteSession;
import java.time.Duration;
import java.util.function.UnaryOperator;

/** A change of one row, with its condition and options. Immutable. */
public final class Write<K> {
    final ByteString key;
    final BatchItem item;
    /** The cluster of the write's lease. Null without a lease. */
    final Identity leaseCluster;

    private Write(ByteString key, BatchItem.Builder item) {
        this(key, item.build(), null);
    }

    private Write(ByteString key, BatchItem item, Identity leaseCluster) {
        this.key = key;
        this.item = item;
        this.leaseCluster = leaseCluster;
    }

    /** Sets the value of a row. */
    public static <K> Write<K> put(K key, ByteString value) {
        ByteString bytes = Range.encode(key);
        return new Write<>(
                bytes,
                BatchItem.newBuilder()
                        .setPut(PutRequest.newBuilder().setKey(bytes).setValue(value)));
    }

    /** Sets the value of a row to UTF-8 text. */
    public static <K> Write<K> put(K key, String value) {
        return put(key, ByteString.copyFromUtf8(value));
    }

    /** Sets the value of a row to an object. If the codec refuses it, the error is {@code INVALID_FIELD}. */
    public static <K, V> Write<K> put(K key, V value, Codec<V> codec) {
        ByteString bytes;
        try {
            bytes = codec.encode(value);
        } catch (Exception cause) {
            throw Errors.with(Errors.ofCodec("encoded", key, cause), MeridianException.Outcome.NOT_APPLIED);
        }
        return put(key, bytes);
    }

    /** Removes a row, if there is one. */
    public static <K> Write<K> delete(K key) {
        ByteString bytes = Range.encode(key);
        return new Write<>(
                bytes,
                BatchItem.newBuilder().setDelete(DeleteRequest.newBuilder().setKey(bytes)));
    }

    /** Adds to a number that is stored as decimal text. An absent row counts as 0. */
    public static <K> Write<K> increment(K key, long delta) {
        ByteString bytes = Range.encode(key);
        return new Write<>(
                bytes,
                BatchItem.newBuilder()
                        .setIncrement(
                                IncrementRequest.newBuilder().setKey(bytes).setDelta(delta)));
    }

    /** Gives a row a new TTL or lease, and keeps its value and version. It needs one of them: only a put makes a row stay. */
    public static <K> Write<K> touch(K key) {
        return put(key, "").changePut(put -> put.setTouch(true));
    }

    /** Writes only if there is no row with the key. */
    public Write<K> ifAbsent() {
        return when(Condition.newBuilder().setAbsent(true));
    }

    /** Writes only if there is a row with the key. */
    public Write<K> ifPresent() {
        return when(Condition.newBuilder().setPresent(true));
    }

    /** Writes only if the row has this version. */
    public Write<K> ifVersion(long version) {
        return when(Condition.newBuilder().setVersion(version));
    }

    /** Writes only if the row has this value: compare-and-set. */
    public Write<K> ifValue(ByteString value) {
        return when(Condition.newBuilder().setValue(value));
    }

    /** Writes only if the row has this text. */
    public Write<K> ifValue(String value) {
        return ifValue(ByteString.copyFromUtf8(value));
    }

    /**
     * Makes the row expire after this time, unless it is written again. An increment sets the time only if the row does not
     * expire yet.
     */
    public Write<K> ttl(Duration ttl) {
        if (item.hasIncrement()) {
            return new Write<>(
                    key,
                    item.toBuilder()
                            .setIncrement(item.getIncrement().toBuilder().setTtlMs(millis(ttl))));
        }
        return changePut(put -> put.setTtlMs(millis(ttl)));
    }

    /** Makes the row expire with the lease. */
    public Write<K> lease(Lease lease) {
        return new Write<>(key, changePut(put -> put.setLease(lease.id())).item, lease.cluster());
    }

    /** Asks for {@link Written#previous}. */
    public Write<K> returnPrevious() {
        var changed = item.toBuilder();
        switch (item.getOpCase()) {
            case PUT -> changed.getPutBuilder().setReturnPrevious(true);
            case DELETE -> changed.getDeleteBuilder().setReturnPrevious(true);
            default -> changed.getIncrementBuilder().setReturnPrevious(true);
        }
        return new Write<>(key, changed.build(), leaseCluster);
    }

    /** The name for hooks. */
    String operation() {
        return switch (item.getOpCase()) {
            case PUT -> item.getPut().getTouch() ? "touch" : "put";
            case DELETE -> "delete";
            default -> "increment";
        };
    }

    static boolean returnsRow(BatchItem item) {
        return item.getPut().getReturnPrevious()
                || item.getDelete().getReturnPrevious()
                || item.getIncrement().getReturnPrevious();
    }

    boolean hasCondition() {
        return item.getPut().hasCondition() || item.getDelete().hasCondition();
    }

    private Write<K> when(Condition.Builder condition) {
        if (item.hasIncrement() || hasCondition()) {
            throw new IllegalStateException("a put or a delete can have one condition");
        }
        if (item.hasPut()) {
            return changePut(put -> put.setCondition(condition));
        }
        return new Write<>(
                key, item.toBuilder().setDelete(item.getDelete().toBuilder().setCondition(condition)));
    }

    private Write<K> changePut(UnaryOperator<PutRequest.Builder> change) {
        if (!item.hasPut()) {
            throw new IllegalStateException("only a put can have a lease, and a delete can have no TTL");
        }
        var changed = item.toBuilder().setPut(change.apply(item.getPut().toBuilder()));
        return new Write<>(key, changed.build(), leaseCluster);
    }

    Request.Builder toRequest(String keyspace, WriteSession session) {
        var request = Request.newBuilder();
        return switch (item.getOpCase()) {
            case PUT ->
                request.setPut(item.getPut().toBuilder().setKeyspace(keyspace).setSession(session));
            case DELETE ->
                request.setDelete(
                        item.getDelete().toBuilder().setKeyspace(keyspace).setSession(session));
            default ->
                request.setIncrement(
                        item.getIncrement().toBuilder().setKeyspace(keyspace).setSession(session));
        };
    }

    /** Rounds up, because 0 means "none" in requests. */
    static long millis(Duration time) {
        if (time.isNegative() || time.isZero()) {
            throw new IllegalArgumentException("the time must be positive: " + time);
        }
        return time.plusNanos(999_999).toMillis();
    }
}
