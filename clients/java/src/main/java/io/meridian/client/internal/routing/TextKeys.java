package io.meridian.client.internal.routing;

import com.google.protobuf.ByteString;

/**
 * Turns keys into strings and back, without a loss. In a key that is not valid UTF-8, each byte from 0x80 on becomes a lone
 * surrogate from U+DC80 on, which no valid text has.
 */
public final class TextKeys {
    private static final int ESCAPE = 0xDC00;

    private TextKeys() {}

    public static String decode(ByteString key) {
        if (key.isValidUtf8()) {
            return key.toStringUtf8();
        }
        var text = new StringBuilder();
        for (byte code : key.toByteArray()) {
            text.append((char) (code < 0 ? ESCAPE + Byte.toUnsignedInt(code) : code));
        }
        return text.toString();
    }

    public static ByteString encode(String key) {
        if (!isEscaped(key)) {
            return encodeText(key);
        }
        byte[] bytes = new byte[key.length()];
        for (int at = 0; at < bytes.length; at++) {
            bytes[at] = (byte) key.charAt(at);
        }
        ByteString escaped = ByteString.copyFrom(bytes);
        // Surrogates must not spell the key of another, valid text.
        return escaped.isValidUtf8() ? encodeText(key) : escaped;
    }

    /** UTF-8 has no form for half of a character. All halves would become a question mark, and name the same row. */
    private static ByteString encodeText(String key) {
        for (int at = 0; at < key.length(); at += Character.charCount(key.codePointAt(at))) {
            if (Character.isSurrogate(key.charAt(at)) && Character.isBmpCodePoint(key.codePointAt(at))) {
                throw new IllegalArgumentException("a key must have no lone surrogate");
            }
        }
        return ByteString.copyFromUtf8(key);
    }

    private static boolean isEscaped(String key) {
        boolean hasEscape = false;
        for (int at = 0; at < key.length(); at++) {
            char code = key.charAt(at);
            if (code >= 0x80 && (code < ESCAPE + 0x80 || code > ESCAPE + 0xFF)) {
                return false;
            }
            hasEscape |= code >= 0x80;
        }
        return hasEscape;
    }
}
