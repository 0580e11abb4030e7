//! The checks of a scan in a transaction.
//!
//! Partitions can answer with more rows than a page returns. A page checks only the keys that it has passed, so that a
//! transaction does not fail for rows that it never saw.

use crate::{query, router::mismatched};
use bytes::Bytes;
use meridian_base::{error::Error, key::Span};
use meridian_proto::v1;

/// The checks of answers, as far as no page has passed their keys.
#[derive(Default)]
pub(super) struct OpenChecks(Vec<OpenCheck>);

struct OpenCheck {
    of_answer: v1::RangeCheck,
    /// The keys that are left.
    span: Span,
    /// The keys of the answer's rows.
    keys: Vec<Bytes>,
}

impl OpenChecks {
    /// Adds the answer of a partition, which covers `span`.
    pub(super) fn add(&mut self, span: &Span, answer: &v1::ScanReply) -> Result<(), Error> {
        let keys = answer.rows.iter().map(|row| row.key.clone()).collect();
        let of_answer = answer.checks.first().ok_or_else(mismatched)?.clone();
        self.0.push(OpenCheck { of_answer, span: span.clone(), keys });
        Ok(())
    }

    /// Removes and returns the checks for a page that has passed these keys.
    pub(super) fn take(&mut self, passed: &Span, reverse: bool) -> Vec<v1::RangeCheck> {
        let mut checks = Vec::new();
        for open in self.0.iter_mut().filter(|open| open.span.overlaps(passed)) {
            let span = open.span.intersect(passed);
            let mut check = open.of_answer.clone();
            check.rows = open.keys.iter().filter(|key| span.contains(key)).count() as u64;
            check.part.get_or_insert_default().range = Some(query::range_of_span(&span));
            add_check(&mut checks, check);
            open.span = open.span.after(passed, reverse);
        }
        self.0.retain(|open| !open.span.is_empty());
        checks
    }
}

/// Adds a check to those of the same scan. If it continues the last check of its hashed partition, and has the same time, the two
/// become one. Otherwise each page would use one of the transaction's checks for each partition.
pub(crate) fn add_check(checks: &mut Vec<v1::RangeCheck>, check: v1::RangeCheck) {
    let tokens =
        |check: &v1::RangeCheck| query::tokens_to_pb(&query::tokens_of_pb(check.part.as_ref()?.tokens.as_ref()));
    if let Some(own) = tokens(&check)
        && let Some(last) = checks.iter_mut().rfind(|last| tokens(last) == Some(own))
        && last.read_at == check.read_at
        && let Some(both) = joined(last, &check).or_else(|| joined(&check, last))
    {
        last.rows += check.rows;
        last.part.get_or_insert_default().range = Some(query::range_of_span(&both));
    } else {
        checks.push(check);
    }
}

/// The keys of two checks, if the second begins where the first ends.
fn joined(lower: &v1::RangeCheck, upper: &v1::RangeCheck) -> Option<Span> {
    let lower = query::coverage_of_pb(lower.part.as_ref()).ok()?.span;
    let upper = query::coverage_of_pb(upper.part.as_ref()).ok()?.span;
    (lower.end == Some(upper.start)).then(|| Span::new(lower.start, upper.end))
}
