//! The error of a request that a budget refuses.

use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_telemetry as telemetry;

/// Counts the refusal, and returns its error.
pub(crate) fn refusal(budget: &'static str, kind: ErrorKind, message: String) -> Error {
    metrics::counter!(telemetry::ADMISSION_REJECTED_TOTAL, "budget" => budget).increment(1);
    Error::new(kind, message).outcome(Outcome::NotApplied).with("budget", budget)
}
