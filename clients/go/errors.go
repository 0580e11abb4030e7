package meridian

import (
	"maps"
	"slices"
	"strings"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Kind is the cause of an [Error], as docs/use/errors.md names it. It is a target for [errors.Is].
type Kind string

func (k Kind) Error() string { return string(k) }

// The kinds that programs usually handle. For another one, write Kind("KEY_TOO_LARGE").
const (
	// ErrOutcomeUnknown matches every error of a write that may have been applied, whatever its kind.
	ErrOutcomeUnknown      Kind = "OUTCOME_UNKNOWN"
	ErrDeadlineExceeded    Kind = "DEADLINE_EXCEEDED"
	ErrUnreachable         Kind = "UNREACHABLE"
	ErrNoQuorum            Kind = "NO_QUORUM"
	ErrOverloaded          Kind = "OVERLOADED"
	ErrRateLimited         Kind = "RATE_LIMITED"
	ErrQuotaExceeded       Kind = "QUOTA_EXCEEDED"
	ErrUnauthenticated     Kind = "UNAUTHENTICATED"
	ErrPermissionDenied    Kind = "PERMISSION_DENIED"
	ErrInvalidField        Kind = "INVALID_FIELD"
	ErrKeyspaceUnknown     Kind = "KEYSPACE_UNKNOWN"
	ErrTransactionConflict Kind = "TRANSACTION_CONFLICT"
	ErrRequirementFailed   Kind = "REQUIREMENT_FAILED"
	ErrHistoryCompacted    Kind = "HISTORY_COMPACTED"
	ErrLeaseEnded          Kind = "LEASE_ENDED"
	ErrClusterMismatch     Kind = "CLUSTER_MISMATCH"
	ErrVersionMismatch     Kind = "VERSION_MISMATCH"
	// ErrCancelled says that the context was cancelled, or that the client, watch or lock was closed.
	ErrCancelled Kind = "CANCELLED"
)

// Outcome says whether a write that has failed was applied. It is empty for reads.
type Outcome string

// The outcomes.
const (
	Applied    Outcome = "applied"
	NotApplied Outcome = "not applied"
	Unknown    Outcome = "unknown"
)

// Error is the type of all errors of this package.
type Error struct {
	Kind    Kind
	Outcome Outcome
	Message string
	// Field names the part of the request that is wrong, if any.
	Field string
	// RetryAfter is the time to wait before the request is sent again. 0: waiting alone does not help.
	RetryAfter time.Duration
	// Metadata has the facts of the message, such as "limit".
	Metadata map[string]string
	cause    error
	// Whether the client or gRPC has made the error, and no node.
	isLocal bool
	// Whether it says only that the client has chosen the wrong replica.
	isMisrouted bool
}

func (e *Error) Error() string {
	if e.Outcome == "" {
		return string(e.Kind) + ": " + e.Message
	}
	return string(e.Kind) + ": " + e.Message + " (write: " + string(e.Outcome) + ")"
}

// Is compares the kind with a [Kind].
func (e *Error) Is(target error) bool {
	return target == e.Kind || target == ErrOutcomeUnknown && e.Outcome == Unknown
}

// Unwrap returns the error of the context, if the context has ended the call; or that of a [TokenFunc], or of JSON.
func (e *Error) Unwrap() error { return e.cause }

// Retryable reports whether the same request may succeed later. Look at the outcome, too: if it is [Unknown], the write
// may have been applied, and a new call can apply it a second time.
func (e *Error) Retryable() bool {
	return e.RetryAfter > 0 || slices.Contains(kindsOfNodes, e.Kind) || e.Kind == ErrTransactionConflict
}

// After these errors, another node may do better.
var kindsOfNodes = []Kind{
	"NOT_LEADER", "WRONG_PARTITION", "LEADER_UNKNOWN", ErrNoQuorum, ErrUnreachable, "STOPPING", "TOO_STALE",
	"NOT_INITIALIZED", "NODE_REMOVED", ErrOutcomeUnknown, ErrDeadlineExceeded,
}

// blamesNode counts a node of another cluster as unreachable.
func (e *Error) blamesNode() bool {
	return slices.Contains(kindsOfNodes, e.Kind) || e.Kind == ErrClusterMismatch
}

// isOfNode reports whether the node can serve no partition at all.
func (e *Error) isOfNode() bool {
	return e.Kind == "STOPPING" || e.Kind == "NOT_INITIALIZED" || e.Kind == "NODE_REMOVED" || e.Kind == ErrClusterMismatch
}

var kindsOfFailover = []Kind{ErrUnreachable, "STOPPING", "NOT_LEADER", "LEADER_UNKNOWN", "WRONG_PARTITION", ErrOutcomeUnknown}

// isOfFailover reports whether a failover can cause the error. A node asks for 50 ms if it knows no better pause.
func (e *Error) isOfFailover() bool {
	return slices.Contains(kindsOfFailover, e.Kind) && e.RetryAfter <= 50*time.Millisecond
}

// isBehind reports whether a greeting has named too low a feature level. Calls retry, because the node's map may be
// stale, or the cluster may be about to raise its level.
func (e *Error) isBehind() bool { return e.Kind == ErrVersionMismatch && e.RetryAfter > 0 }

// isBrief reports whether the error usually passes within the time of a call. A full disk does not.
func (e *Error) isBrief() bool {
	isOfTokenFunc := e.Kind == ErrUnauthenticated && e.isLocal
	isBusy := e.Kind == ErrOverloaded || e.Kind == ErrRateLimited || e.Kind == "ROW_LOCKED"
	return e.blamesNode() || e.isBehind() || isBusy || isOfTokenFunc
}

// with returns a copy, because many calls share the error of a connection.
func (e Error) with(outcome Outcome) *Error {
	e.Outcome = outcome
	return &e
}

// orNil keeps a nil pointer out of the interface.
func (e *Error) orNil() error {
	if e == nil {
		return nil
	}
	return e
}

func invalid(field, message string) *Error {
	return &Error{Kind: ErrInvalidField, Field: field, Message: message}
}

func closed(what string) *Error {
	return &Error{Kind: ErrCancelled, Message: "the " + what + " is closed"}
}

func kindOf(reason string, metadata map[string]string) Kind {
	if kind := metadata["kind"]; kind != "" {
		return Kind(kind)
	}
	return Kind(reason)
}

var outcomes = map[pb.Outcome]Outcome{
	pb.Outcome_OUTCOME_APPLIED: Applied, pb.Outcome_OUTCOME_NOT_APPLIED: NotApplied, pb.Outcome_OUTCOME_UNKNOWN: Unknown,
}

func errorOfReply(e *pb.Error) *Error {
	return &Error{
		Kind: kindOf(e.Reason, e.Metadata), Outcome: outcomes[e.Outcome], Message: e.Message, Field: e.Field,
		RetryAfter: time.Duration(e.RetryAfterMs) * time.Millisecond, Metadata: e.Metadata,
	}
}

// errorOfStatus reads the error of a gRPC call. One that no node has made is UNREACHABLE.
func errorOfStatus(address string, err error) *Error {
	s := status.Convert(err)
	e := &Error{Kind: ErrUnreachable, Message: address + ": " + s.Message(), isLocal: true}
	switch s.Code() {
	case codes.DeadlineExceeded:
		e.Kind = ErrDeadlineExceeded
	case codes.ResourceExhausted:
		// gRPC uses this code also for a peer that asks it to calm down. Only the text tells the two apart.
		if strings.Contains(s.Message(), "larger than") || strings.Contains(s.Message(), "too large") {
			e.Kind = "BATCH_TOO_LARGE"
		}
	case codes.Unimplemented:
		e.Kind, e.Message = ErrVersionMismatch, address+" lacks a method of Meridian's API: check the address and any proxy, or upgrade the node"
	}
	for _, detail := range s.Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			e.Kind = kindOf(detail.Reason, detail.Metadata)
			e.Message = s.Message()
			e.Metadata = maps.Clone(detail.Metadata)
			e.isLocal = false
		case *errdetails.RetryInfo:
			e.RetryAfter = detail.RetryDelay.AsDuration()
		case *errdetails.BadRequest:
			for _, violation := range detail.FieldViolations {
				e.Field = violation.Field
			}
		}
	}
	return e
}
