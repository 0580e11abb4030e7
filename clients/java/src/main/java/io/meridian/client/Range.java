package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Hooks;
import io.meridian.client.internal.routing.Bounds;
import io.meridian.client.internal.routing.TextKeys;
import io.meridian.v1.DeleteRangeRequest;
import io.meridian.v1.KeyRange;
import io.meridian.v1.Order;
import io.meridian.v1.ScanRequest;
import java.nio.ByteBuffer;
import java.util.Comparator;

/**
 * A range of keys. {@link #startingAt}, {@link #after}, {@link #to} and {@link #through} narrow any range, also a prefix.
 * They keep their meaning with {@link #reverse}. Immutable.
 */
public final class Range<K> {
    static final Comparator<ByteString> ORDER = ByteString.unsignedLexicographicalComparator();

    /** The prefix, the bounds and the options, as the program has given them. */
    private final ScanRequest given;

    /** An empty prefix often comes from a variable that is not set. */
    private final boolean hasEmptyPrefix;

    private Range(ScanRequest.Builder given, boolean hasEmptyPrefix) {
        this.given = given.build();
        this.hasEmptyPrefix = hasEmptyPrefix;
    }

    /** All keys. */
    public static <K> Range<K> all() {
        return new Range<>(ScanRequest.newBuilder(), false);
    }

    /** This key and all higher ones. */
    public static <K> Range<K> from(K start) {
        return Range.<K>all().startingAt(start);
    }

    /** The keys from start on that are lower than end. */
    public static <K> Range<K> between(K start, K end) {
        return from(start).to(end);
    }

    /** One key. */
    public static <K> Range<K> only(K key) {
        KeyRange lower = Bounds.above(KeyRange.getDefaultInstance(), encode(key), true);
        return Range.<K>all().with(lower).through(key);
    }

    /** The keys that begin with this text or these bytes. An empty prefix has all keys, and logs a warning. */
    public static <K> Range<K> prefix(K prefix) {
        ByteString bytes = encode(prefix);
        if (bytes.isEmpty()) {
            Hooks.warnOnce("an empty prefix matches all keys; if you mean that, use Range.all()");
        }
        return new Range<>(ScanRequest.newBuilder().setPrefix(bytes), bytes.isEmpty());
    }

    /** Keeps this key and the higher ones. */
    public Range<K> startingAt(K key) {
        return above(encode(key), true);
    }

    /** Keeps the keys that are higher than this one. */
    public Range<K> after(K key) {
        return above(encode(key), false);
    }

    /** Keeps the keys that are lower than this one. */
    public Range<K> to(K key) {
        return with(Bounds.below(given.getRange(), encode(key), false));
    }

    /** Keeps this key and the lower ones. */
    public Range<K> through(K key) {
        return with(Bounds.below(given.getRange(), encode(key), true));
    }

    private Range<K> above(ByteString key, boolean isInclusive) {
        if (key.isEmpty()) {
            Hooks.warnOnce("an empty lower bound leaves the range open; if you mean that, leave it out");
        }
        return with(Bounds.above(given.getRange(), key, isInclusive));
    }

    private Range<K> with(KeyRange bounds) {
        return new Range<>(given.toBuilder().setRange(bounds), hasEmptyPrefix);
    }

    /** Makes scans and pages begin with the highest key. */
    public Range<K> reverse() {
        return new Range<>(given.toBuilder().setOrder(Order.ORDER_DESCENDING), hasEmptyPrefix);
    }

    /** Makes scans, pages, watches and mirrors leave out the values. */
    public Range<K> keysOnly() {
        return new Range<>(given.toBuilder().setKeysOnly(true), hasEmptyPrefix);
    }

    /** Makes scans, and all pages together, end after this number of rows. */
    public Range<K> limit(long rows) {
        if (rows < 1) {
            throw new IllegalArgumentException("a limit must be positive");
        }
        return new Range<>(given.toBuilder().setLimit(rows), hasEmptyPrefix);
    }

    /**
     * Makes a scan, or the first page, skip this number of rows in its order. The nodes do not read them, except in a hashed
     * keyspace, where the most is 10,000. Excludes {@link #delimiter}.
     */
    public Range<K> offset(long rows) {
        if (rows < 0) {
            throw new IllegalArgumentException("an offset must not be negative");
        }
        return new Range<>(given.toBuilder().setOffset(rows), hasEmptyPrefix);
    }

    /**
     * Makes scans and pages return only the first row of each group, in their order. Keys that agree up to the first
     * delimiter after the {@link #prefix} are a group. With {@link #keysOnly}, a key ends after that delimiter, as the name
     * of a folder. An empty delimiter makes no groups.
     */
    public Range<K> delimiter(K delimiter) {
        return new Range<>(given.toBuilder().setDelimiter(encode(delimiter)), hasEmptyPrefix);
    }

    /** Routing and transactions compare keys with bounds, so the prefix becomes bounds. Only groups still need it. */
    ScanRequest.Builder scan() {
        var scan = given.toBuilder().setRange(Bounds.withPrefix(given.getRange(), given.getPrefix()));
        return given.getDelimiter().isEmpty() ? scan.clearPrefix() : scan;
    }

    /** The scan, for calls that cannot skip rows. */
    ScanRequest.Builder plainScan() {
        if (given.getOffset() != 0 || !given.getDelimiter().isEmpty()) {
            throw new IllegalArgumentException(
                    "only scans and pages outside transactions can have an offset or a delimiter");
        }
        return scan();
    }

    /** The keys, for calls that would ignore a limit, too. */
    KeyRange keys() {
        if (given.hasLimit()) {
            throw new IllegalArgumentException("only scans and pages can have a limit");
        }
        return plainScan().getRange();
    }

    /** The deletion of the keys. Only {@link #all} may delete all rows. */
    DeleteRangeRequest.Builder deletion() {
        KeyRange keys = keys();
        boolean isOpen = !keys.hasUpper() && keys.getLower().getKey().isEmpty();
        if (hasEmptyPrefix || isOpen && given.hasRange()) {
            throw new IllegalArgumentException("the prefix or the bound is empty; to delete all rows, use Range.all()");
        }
        return DeleteRangeRequest.newBuilder().setRange(keys).setAll(isOpen);
    }

    static ByteString encode(Object key) {
        if (key instanceof String text) {
            return TextKeys.encode(text);
        } else if (key instanceof Long number) {
            return ByteString.copyFrom(
                    ByteBuffer.allocate(Long.BYTES).putLong(number).flip());
        } else if (key instanceof ByteString bytes) {
            return bytes;
        }
        throw new IllegalArgumentException("a key must be a String, a ByteString or a Long: " + key);
    }
}
