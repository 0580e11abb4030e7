package io.meridian.client.internal;

import com.google.protobuf.Any;
import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.TextFormat;
import com.google.rpc.BadRequest;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import io.grpc.Status;
import io.grpc.protobuf.StatusProto;
import io.meridian.client.MeridianException;
import io.meridian.client.MeridianException.Outcome;
import io.meridian.client.internal.routing.Pauses;
import java.util.Set;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;

/** Makes errors, and tells which of them pass. */
public final class Errors {
    /** After these errors, another node may do better. */
    private static final Set<String> KINDS_OF_NODES = Set.of(
            ("NOT_LEADER WRONG_PARTITION LEADER_UNKNOWN NO_QUORUM UNREACHABLE STOPPING TOO_STALE NOT_INITIALIZED "
                            + "NODE_REMOVED OUTCOME_UNKNOWN DEADLINE_EXCEEDED")
                    .split(" "));

    /** These errors are about the node itself, and not about a partition. */
    private static final Set<String> KINDS_OF_TROUBLE =
            Set.of("STOPPING", "NOT_INITIALIZED", "NODE_REMOVED", "CLUSTER_MISMATCH");

    private Errors() {}

    static io.meridian.v1.Error.Builder builder(String kind, String message) {
        return io.meridian.v1.Error.newBuilder().setReason(kind).setMessage(message);
    }

    public static MeridianException of(String kind, String message) {
        return new MeridianException(builder(kind, message).build());
    }

    /** An error that may pass after {@link Pauses#PAUSE_MAX}. */
    public static MeridianException passing(String kind, String message) {
        int millis = (int) (Pauses.PAUSE_MAX / 1_000_000);
        return new MeridianException(
                builder(kind, message).setRetryAfterMs(millis).build());
    }

    public static MeridianException invalid(String field, String message) {
        return new MeridianException(
                builder("INVALID_FIELD", message).setField(field).build());
    }

    /** {@code step} is "encoded" or "decoded". */
    public static MeridianException ofCodec(String step, Object key, Exception cause) {
        String name = key instanceof ByteString bytes ? TextFormat.escapeBytes(bytes) : key.toString();
        // The message of the cause may quote the value.
        String why = cause.getClass().getSimpleName();
        var error = invalid("value", "the value of the row \"" + name + "\" cannot be " + step + ": " + why);
        error.initCause(cause);
        return error;
    }

    public static MeridianException cancelled() {
        return of("CANCELLED", "the call was cancelled, or the client is closed");
    }

    public static MeridianException conflict(String changed) {
        return with(
                of("TRANSACTION_CONFLICT", changed + " has changed since the transaction has read it"),
                Outcome.NOT_APPLIED);
    }

    public static MeridianException tooManyWaiters(String row) {
        return with(of("TRANSACTION_CONFLICT", "too many transactions wait for " + row), Outcome.NOT_APPLIED);
    }

    public static MeridianException late() {
        return of("DEADLINE_EXCEEDED", "the timeout has passed");
    }

    /** Returns a copy. The outcome is null for reads. */
    public static MeridianException with(MeridianException error, Outcome outcome) {
        var copy = new MeridianException(error.details().toBuilder()
                .setOutcomeValue(outcome == null ? 0 : outcome.ordinal() + 1)
                .build());
        copy.initCause(error.getCause());
        return copy;
    }

    /** The error with which a future has failed. */
    public static MeridianException unwrap(Throwable thrown) {
        Throwable cause = thrown instanceof CompletionException || thrown instanceof ExecutionException
                ? thrown.getCause()
                : thrown;
        if (cause instanceof MeridianException error) {
            return error;
        }
        MeridianException error = of("INTERNAL", cause.toString());
        error.initCause(cause);
        return error;
    }

    public static boolean isMismatch(MeridianException error) {
        return error.kind().equals("CLUSTER_MISMATCH");
    }

    public static boolean isTimeout(MeridianException error) {
        return error.kind().equals("DEADLINE_EXCEEDED") || error.kind().equals("OUTCOME_UNKNOWN");
    }

    static boolean isTrouble(MeridianException error) {
        return KINDS_OF_TROUBLE.contains(error.kind());
    }

    /** Whether a node has refused the token. A source of tokens that has failed asks for a retry instead. */
    static boolean refusesToken(MeridianException error) {
        return error.kind().equals("UNAUTHENTICATED") && error.retryAfter().isZero();
    }

    /** A node of another cluster counts as unreachable. */
    public static boolean blamesNode(MeridianException error) {
        return KINDS_OF_NODES.contains(error.kind()) || isMismatch(error);
    }

    /**
     * Whether a greeting has named too low a feature level. Calls retry, because the node's map may be stale, or the cluster
     * may be about to raise its level.
     */
    static boolean isBehind(MeridianException error) {
        return error.kind().equals("VERSION_MISMATCH") && error.retryAfter().isPositive();
    }

    /** Whether the error usually passes within the time of a call. A full disk does not. */
    public static boolean isBrief(MeridianException error) {
        return blamesNode(error)
                || isBehind(error)
                || Set.of("OVERLOADED", "RATE_LIMITED", "ROW_LOCKED").contains(error.kind())
                || error.kind().equals("UNAUTHENTICATED") && !refusesToken(error);
    }

    /** gRPC gives this error of HTTP/2 the same code as a message that is too large. Only the text tells them apart. */
    private static boolean asksForCalm(Status status) {
        return status.getDescription() != null && status.getDescription().contains("ENHANCE_YOUR_CALM");
    }

    /** Reads the error of a gRPC call. One that no node has made is UNREACHABLE, unless a limit has caused it. */
    public static MeridianException ofStatus(String address, Throwable thrown) {
        Status status = Status.fromThrowable(thrown);
        if (status.getCode() == Status.Code.UNIMPLEMENTED) {
            String advice = "check the address and any proxy, or upgrade the node";
            return of("VERSION_MISMATCH", address + " lacks a method of Meridian's API: " + advice);
        }
        String kind = switch (status.getCode()) {
            case DEADLINE_EXCEEDED -> "DEADLINE_EXCEEDED";
            case RESOURCE_EXHAUSTED -> asksForCalm(status) ? "UNREACHABLE" : "BATCH_TOO_LARGE";
            default -> "UNREACHABLE";
        };
        var error = builder(
                kind,
                address + ": "
                        + (status.getCause() == null
                                ? status.getDescription()
                                : status.getCause().getMessage()));
        var details = StatusProto.fromStatusAndTrailers(status, Status.trailersFromThrowable(thrown));
        try {
            for (Any detail : details.getDetailsList()) {
                if (detail.is(ErrorInfo.class)) {
                    ErrorInfo info = detail.unpack(ErrorInfo.class);
                    error.setReason(info.getReason())
                            .setMessage(details.getMessage())
                            .putAllMetadata(info.getMetadataMap());
                } else if (detail.is(RetryInfo.class)) {
                    var delay = detail.unpack(RetryInfo.class).getRetryDelay();
                    error.setRetryAfterMs((int) (delay.getSeconds() * 1000 + delay.getNanos() / 1_000_000));
                } else if (detail.is(BadRequest.class)) {
                    detail.unpack(BadRequest.class)
                            .getFieldViolationsList()
                            .forEach(one -> error.setField(one.getField()));
                }
            }
        } catch (InvalidProtocolBufferException damaged) {
            return unwrap(damaged);
        }
        return new MeridianException(error.build());
    }
}
