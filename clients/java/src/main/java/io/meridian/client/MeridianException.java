package io.meridian.client;

import io.meridian.client.internal.Errors;
import java.time.Duration;
import java.util.Optional;

/** An error of the cluster, or of the way to it. It is final: the client has retried the call already. */
public final class MeridianException extends RuntimeException {
    private static final long serialVersionUID = 1;

    /** Whether a write that has failed was applied. */
    public enum Outcome {
        APPLIED,
        NOT_APPLIED,
        UNKNOWN
    }

    private final io.meridian.v1.Error error;

    /** Makes an exception from an error of the API. */
    public MeridianException(io.meridian.v1.Error error) {
        super(error.getMetadataOrDefault("kind", error.getReason()) + ": " + error.getMessage());
        this.error = error;
    }

    /** The cause, as docs/use/errors.md names it. {@code CANCELLED}: the thread was interrupted, or the client is closed. */
    public String kind() {
        return error.getMetadataOrDefault("kind", error.getReason());
    }

    /** Whether the write was applied. Empty for reads. */
    public Optional<Outcome> outcome() {
        int number = error.getOutcomeValue();
        return number == 0 ? Optional.empty() : Optional.of(Outcome.values()[number - 1]);
    }

    /**
     * Whether the same request may succeed later. Check {@link #outcome} before you repeat a write: if that is
     * {@code UNKNOWN}, the write can be applied twice.
     */
    public boolean isRetryable() {
        return error.getRetryAfterMs() > 0
                || Errors.blamesNode(this) && !Errors.isMismatch(this)
                || kind().equals("TRANSACTION_CONFLICT");
    }

    /** The time to wait before the request is sent again. Zero: waiting alone does not help. */
    public Duration retryAfter() {
        return Duration.ofMillis(error.getRetryAfterMs());
    }

    /** The error as the API has it, with the field that is wrong and with facts such as the limit. */
    public io.meridian.v1.Error details() {
        return error;
    }
}
