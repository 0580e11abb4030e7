package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.v1.Bound;
import io.meridian.v1.KeyRange;
import io.meridian.v1.Order;
import io.meridian.v1.ScanRequest;
import java.nio.ByteBuffer;
import java.util.Comparator;

/** A range of keys. Immutable. */
public final class Range<K> {
    static final Comparator<ByteString> ORDER = ByteString.unsignedLexicographicalComparator();

    /** The range with its options. */
    final ScanRequest scan;

    private Range(ScanRequest.Builder scan) {
        this.scan = scan.build();
    }

    /** The end is null if there is none. */
    private static <K> Range<K> of(ByteString start, ByteString end, boolean hasEnd) {
        var range = KeyRange.newBuilder();
        if (!start.isEmpty()) {
            range.setLower(Bound.newBuilder().setKey(start).setInclusive(true));
        }
        if (end != null) {
            range.setUpper(Bound.newBuilder().setKey(end).setInclusive(hasEnd));
        }
        return new Range<>(ScanRequest.newBuilder().setRange(range));
    }

    /** All keys. */
    public static <K> Range<K> all() {
        return of(ByteString.EMPTY, null, false);
    }

    /** This key and all higher ones. */
    public static <K> Range<K> from(K start) {
        return of(encode(start), null, false);
    }

    /** The keys from start on that are lower than end. */
    public static <K> Range<K> between(K start, K end) {
        return of(encode(start), encode(end), false);
    }

    /** One key. */
    public static <K> Range<K> only(K key) {
        return of(encode(key), encode(key), true);
    }

    /** The keys that begin with this text or these bytes. */
    public static <K> Range<K> prefix(K prefix) {
        byte[] end = encode(prefix).toByteArray();
        int length = end.length;
        while (length > 0 && ++end[length - 1] == 0) {
            length--;
        }
        return of(encode(prefix), length == 0 ? null : ByteString.copyFrom(end, 0, length), false);
    }

    /** Makes scans and pages begin with the highest key. */
    public Range<K> reverse() {
        return new Range<>(scan.toBuilder().setOrder(Order.ORDER_DESCENDING));
    }

    /** Makes scans, pages, watches and mirrors leave out the values. */
    public Range<K> keysOnly() {
        return new Range<>(scan.toBuilder().setKeysOnly(true));
    }

    /** Makes scans, and all pages together, end after this number of rows. */
    public Range<K> limit(long rows) {
        if (rows < 1) {
            throw new IllegalArgumentException("a limit must be positive");
        }
        return new Range<>(scan.toBuilder().setLimit(rows));
    }

    /** The keys, for calls that would ignore a limit. */
    KeyRange keys() {
        if (scan.hasLimit()) {
            throw new IllegalArgumentException("only scans and pages can have a limit");
        }
        return scan.getRange();
    }

    boolean contains(ByteString key) {
        KeyRange range = scan.getRange();
        return ORDER.compare(key, range.getLower().getKey()) >= 0
                && (!range.hasUpper()
                        || ORDER.compare(key, range.getUpper().getKey())
                                < (range.getUpper().getInclusive() ? 1 : 0));
    }

    static ByteString encode(Object key) {
        if (key instanceof String text) {
            return ByteString.copyFromUtf8(text);
        } else if (key instanceof Long number) {
            return ByteString.copyFrom(
                    ByteBuffer.allocate(Long.BYTES).putLong(number).flip());
        } else if (key instanceof ByteString bytes) {
            return bytes;
        }
        throw new IllegalArgumentException("a key must be a String, a ByteString or a Long: " + key);
    }
}
