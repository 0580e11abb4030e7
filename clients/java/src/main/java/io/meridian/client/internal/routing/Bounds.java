package io.meridian.client.internal.routing;

import com.google.protobuf.ByteString;
import io.meridian.v1.Bound;
import io.meridian.v1.KeyRange;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;

/** Compares keys with the ends of ranges, and intersects ranges. */
public final class Bounds {
    private static final Comparator<ByteString> ORDER = ByteString.unsignedLexicographicalComparator();

    private Bounds() {}

    /** Whether the lower bound excludes a key. */
    public static boolean isBefore(ByteString key, KeyRange range) {
        Bound lower = range.getLower();
        return range.hasLower() && ORDER.compare(lower.getKey(), key) >= (lower.getInclusive() ? 1 : 0);
    }

    /** Whether the upper bound excludes a key. */
    public static boolean isBeyond(ByteString key, KeyRange range) {
        Bound upper = range.getUpper();
        return range.hasUpper() && ORDER.compare(key, upper.getKey()) >= (upper.getInclusive() ? 1 : 0);
    }

    /** The part of a range above a key. */
    public static KeyRange above(KeyRange range, ByteString key, boolean inclusive) {
        if (isBefore(key, range) || inclusive && key.isEmpty()) {
            return range;
        }
        return range.toBuilder().setLower(bound(key, inclusive)).build();
    }

    /** The part of a range below a key. */
    public static KeyRange below(KeyRange range, ByteString key, boolean inclusive) {
        if (isBeyond(key, range)) {
            return range;
        }
        return range.toBuilder().setUpper(bound(key, inclusive)).build();
    }

    /** The part of a range that has a prefix. Inverted bounds stay, so that the node refuses them. */
    public static KeyRange withPrefix(KeyRange range, ByteString prefix) {
        if (prefix.isEmpty() || isInverted(range)) {
            return range;
        }
        byte[] end = prefix.toByteArray();
        int length = end.length;
        while (length > 0 && ++end[length - 1] == 0) {
            length--;
        }
        KeyRange part = above(range, prefix, true);
        if (length > 0) {
            part = below(part, ByteString.copyFrom(end, 0, length), false);
        }
        return isInverted(part) ? emptyAt(prefix) : part;
    }

    /** The keys of a range above the part that one partition has answered. Null if there are none. */
    public static KeyRange restAbove(KeyRange covered, KeyRange range) {
        ByteString end = covered.getUpper().getKey();
        return covered.hasUpper() && !isBeyond(end, range) ? above(range, end, true) : null;
    }

    /** The same for a reverse scan. */
    public static KeyRange restBelow(KeyRange covered, KeyRange range) {
        ByteString first = range.getLower().getKey();
        if (isBefore(first, range)) {
            first = first.concat(ByteString.copyFrom(new byte[1]));
        }
        ByteString start = covered.getLower().getKey();
        return ORDER.compare(start, first) > 0 ? below(range, start, false) : null;
    }

    /** The keys of a range below and above another one. An inverted range stays, so that the node refuses it. */
    public static List<KeyRange> without(KeyRange range, KeyRange other) {
        if (isInverted(range) || hasNoKeys(other)) {
            return List.of(range);
        }

        List<KeyRange> pieces = new ArrayList<>();
        if (other.hasLower()) {
            pieces.add(below(range, other.getLower().getKey(), !other.getLower().getInclusive()));
        }
        if (other.hasUpper()) {
            pieces.add(above(range, other.getUpper().getKey(), !other.getUpper().getInclusive()));
        }
        pieces.removeIf(Bounds::hasNoKeys);
        return pieces;
    }

    /** Whether the bounds of a range exclude each other. */
    private static boolean hasNoKeys(KeyRange range) {
        return isBeyond(range.getLower().getKey(), range)
                || range.hasUpper() && isBefore(range.getUpper().getKey(), range);
    }

    private static KeyRange emptyAt(ByteString key) {
        return KeyRange.newBuilder()
                .setLower(bound(key, true))
                .setUpper(bound(key, false))
                .build();
    }

    private static boolean isInverted(KeyRange range) {
        return range.hasUpper()
                && ORDER.compare(range.getLower().getKey(), range.getUpper().getKey()) > 0;
    }

    private static Bound.Builder bound(ByteString key, boolean inclusive) {
        return Bound.newBuilder().setKey(key).setInclusive(inclusive);
    }
}
