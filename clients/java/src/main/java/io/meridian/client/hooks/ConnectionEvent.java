package io.meridian.client.hooks;

import io.meridian.client.MeridianException;
import java.util.Optional;

/**
 * A change of the connection to one node.
 *
 * @param cause empty for {@link Kind#CONNECTED}
 */
public record ConnectionEvent(Kind kind, String address, Optional<MeridianException> cause) {
    /** What has happened. */
    public enum Kind {
        /** The node has answered, and belongs to the client's cluster. */
        CONNECTED,
        /** No connection was made. */
        FAILED,
        /** The node owes an answer and sends nothing. It may be frozen or disconnected. */
        SILENT,
        /** A connection has ended. */
        CLOSED
    }
}
