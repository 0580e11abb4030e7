package io.meridian.client;

import com.google.protobuf.ByteString;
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
}
