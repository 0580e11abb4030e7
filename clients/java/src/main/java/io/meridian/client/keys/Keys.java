package io.meridian.client.keys;

import java.util.ArrayList;
import java.util.HexFormat;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Keys from parts. They sort as their parts do, and have the same bytes in all libraries.
 *
 * <pre>{@code
 * String key = Keys.key("city", "New York", -42); // city#New%20York#Y57#
 * List<Object> parts = Keys.parts(key, String.class, String.class, Long.class);
 * }</pre>
 */
public final class Keys {
    private static final long SIGN = Long.MIN_VALUE;
    private static final Pattern ESCAPE = Pattern.compile("%(\\p{XDigit}{2})");

    private Keys() {}

    /**
     * Makes a key from strings, ints, longs and doubles. A key of the first parts is a prefix.
     *
     * @throws IllegalArgumentException for another type, NaN, or a lone surrogate
     */
    public static String key(Object... parts) {
        var key = new StringBuilder();
        for (Object part : parts) {
            key.append(encode(part)).append('#');
        }
        return key.toString();
    }

    /**
     * A bound above all keys that begin with these parts, and below all higher ones. So the range from {@code key("score", 6)} to
     * {@code endOf("score", 8)} has the scores 6, 7 and 8.
     *
     * @throws IllegalArgumentException as {@link #key} does, and if there is no part
     */
    public static String endOf(Object... parts) {
        if (parts.length == 0) {
            throw new IllegalArgumentException("a bound needs at least one part");
        }
        // '$' follows '#', and parts have it only in an escaped form.
        String key = key(parts);
        return key.substring(0, key.length() - 1) + '$';
    }

    /**
     * The inverse of {@link #key}. Each type is {@code String.class}, {@code Long.class} or {@code Double.class}.
     *
     * @throws IllegalArgumentException unless {@link #key} makes exactly this key from parts of these types
     */
    public static List<Object> parts(String key, Class<?>... types) {
        String[] forms = key.split("#", -1);
        var parts = new ArrayList<>();
        RuntimeException cause = null;
        try {
            for (Class<?> type : types) {
                parts.add(decode(forms[parts.size()], type));
            }
            if (key(parts.toArray()).equals(key)) {
                return parts;
            }
        } catch (IllegalArgumentException | IndexOutOfBoundsException wrong) {
            cause = wrong;
        }
        throw new IllegalArgumentException("the key " + key + " has other parts", cause);
    }

    private static String encode(Object part) {
        if (part instanceof String text) {
            return escape(text);
        } else if (part instanceof Long || part instanceof Integer) {
            String digits = part.toString().replace("-", "");
            if (((Number) part).longValue() < 0) {
                return (char) ('Z' + 1 - digits.length()) + complement(digits);
            }
            return (char) ('a' - 1 + digits.length()) + digits;
        } else if (part instanceof Double number && !number.isNaN()) {
            long bits = Double.doubleToLongBits(number);
            // This also gives -0.0 the form of 0.0.
            return HexFormat.of().toHexDigits(number < 0 ? ~bits : bits | SIGN);
        }
        throw new IllegalArgumentException("a part of a key is a String, an int, a long, or a double other than NaN");
    }

    private static String escape(String text) {
        var form = new StringBuilder();
        text.codePoints().forEach(code -> {
            if (Character.getType(code) == Character.SURROGATE) {
                throw new IllegalArgumentException("a text in a key must have no lone surrogate");
            }
            form.append(code <= '%' ? "%%%02X".formatted(code) : Character.toString(code));
        });
        return form.toString();
    }

    /** May accept a wrong form, because {@link #parts} encodes the result again. */
    private static Object decode(String form, Class<?> type) {
        if (type == String.class) {
            return ESCAPE.matcher(form).replaceAll(found -> {
                int code = HexFormat.fromHexDigits(found.group(1));
                return Matcher.quoteReplacement(Character.toString(code));
            });
        } else if (type == Long.class) {
            String digits = form.substring(1);
            return Long.parseLong(form.charAt(0) >= 'a' ? digits : "-" + complement(digits));
        } else if (type == Double.class) {
            long ordered = HexFormat.fromHexDigitsToLong(form);
            return Double.longBitsToDouble((ordered & SIGN) == 0 ? ~ordered : ordered ^ SIGN);
        }
        throw new IllegalArgumentException("the type of a part is String.class, Long.class or Double.class");
    }

    private static String complement(String digits) {
        var result = new StringBuilder();
        digits.chars().forEach(digit -> result.append((char) ('9' - (digit - '0'))));
        return result.toString();
    }
}
