package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Errors;
import java.time.Instant;
import java.util.Optional;

/**
 * A key with its value.
 *
 * @param version rises with each write of the key
 * @param expires empty if the row stays until it is deleted. A row with a lease does not expire before its lease
 * @param lease the id of the row's lease, or 0
 */
public record Row<K>(K key, ByteString value, long version, Optional<Instant> expires, long lease) {
    /** The value, decoded as UTF-8. */
    public String text() {
        return value.toStringUtf8();
    }

    /** The value as an object. If the codec refuses it, the error is {@code INVALID_FIELD}, and names the key. */
    public <V> V decode(Codec<V> codec) {
        try {
            return codec.decode(value);
        } catch (Exception cause) {
            throw Errors.ofCodec("decoded", key, cause);
        }
    }
}
