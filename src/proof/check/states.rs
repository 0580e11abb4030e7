//! Checks that scans, counts, offsets and groups show states that their partitions really had, at every level.
//!
//! Each answer names the version up to which its replica has all writes ([`States`]). So an eventual read of one partition has
//! only one right answer, however old it is. If several replicas have answered, the writes between their versions may show or
//! not. Besides, a read must show the writes that its level or its session asks for.
//!
//! Only rows that are written once and deleted at most once are judged. Any other row may always be there.

use super::{
    Findings,
    ops::{History, Op, Outcome},
    scans::{Scan, key_order},
    writes::{KeyWrites, Write, WriteIndex, bound_ns},
};
use crate::{
    history::States,
    query::{KnownKeys, Query, QueryAnswer, QueryKind},
};
use serde::Deserialize as _;
use std::collections::BTreeMap;

/// By session and key: when a scan of that session first returned the row.
type SeenRows<'a> = BTreeMap<(&'a str, &'a str), u64>;

/// Checks all scans and queries.
pub(super) fn check<'a>(history: &History<'a>, scans: &[Scan<'a>], index: &WriteIndex<'a>, findings: &mut Findings) {
    let seen = seen_rows(scans);
    let order = key_order(index);
    for scan in scans {
        let view = ReadView::of(scan.op, &seen, findings);
        if view.states.is_some() || view.session.is_some() {
            for (key, read) in scan.reads(&order) {
                check_row(&view, &key, read.value.is_some(), index, findings);
            }
        }
    }

    for op in history.ops.iter().filter(|op| op.f() == "query" && op.outcome() == Outcome::Ok) {
        let view = ReadView::of(*op, &seen, findings);
        check_query(&view, index, findings);
    }
}

fn seen_rows<'a>(scans: &'a [Scan<'_>]) -> SeenRows<'a> {
    let mut seen = SeenRows::new();
    for scan in scans {
        let Some(session) = &scan.op.invoke.session else { continue };
        for (key, _) in &scan.rows {
            seen.entry((session, key)).or_insert_with(|| scan.op.ret());
        }
    }
    seen
}

fn check_row(view: &ReadView<'_>, key: &str, is_returned: bool, index: &WriteIndex<'_>, findings: &mut Findings) {
    let Some(writes) = index.keys.get(key) else { return };
    if view.shows_row(key, writes) != Some(!is_returned) {
        return;
    }

    let verb = if is_returned { "returned" } else { "left out" };
    let what =
        format!("a scan {verb} {key:?}, although its level, its session or the state of its replica rules that out");
    let ops = writes.writes.iter().map(|write| write.op).chain([view.op]);
    findings.violation("impossible-state", Some(key), what, &Vec::from_iter(ops.flat_map(|op| op.events())));
}

fn check_query(view: &ReadView<'_>, index: &WriteIndex<'_>, findings: &mut Findings) {
    let op = view.op;
    let answer = op.completion.and_then(|done| QueryAnswer::deserialize(&done.value["answer"]).ok());
    let (Ok(query), Some(answer)) = (Query::deserialize(&op.invoke.value), answer) else {
        return findings.unknown(
            "unreadable-query",
            None,
            format!("the query of event {} cannot be read", op.invoke.index),
        );
    };
    findings.count("queries", 1);

    let mut keys = KnownKeys::default();
    let from = query.from.as_deref().unwrap_or_default();
    let is_in_range = |key: &str| query.to.as_deref().is_none_or(|to| key < to);
    for (key, writes) in index.keys.range(from..).take_while(|(key, _)| is_in_range(key)) {
        let shows = view.shows_row(key, writes);
        keys.certain.extend((shows == Some(true)).then(|| (*key).to_owned()));
        keys.possible.extend((shows != Some(false)).then(|| (*key).to_owned()));
    }
    findings.count("queries with one right answer", u64::from(keys.certain.len() == keys.possible.len()));

    if !query.allows(&answer, &keys) {
        let kind = match query.kind {
            QueryKind::Count => "wrong-count",
            QueryKind::Offset(_) => "wrong-offset",
            QueryKind::Groups(_) => "wrong-groups",
        };
        let level = op.invoke.mode().mode.name();
        let [least, most] = [&keys.certain, &keys.possible].map(|keys| query.select(keys).len());
        let what = format!("a query at the level {level} gave {answer:?} of a range with {least} to {most} rows");
        findings.violation(kind, None, what, &op.events());
    }
}

/// Decides which writes one read shows.
struct ReadView<'a> {
    op: Op<'a>,
    states: Option<States>,
    session: Option<&'a str>,
    /// The read shows all writes that were acknowledged before this time.
    fresh_until: u64,
    seen: &'a SeenRows<'a>,
}

impl<'a> ReadView<'a> {
    /// Also reports a replica that had no state to show.
    fn of(op: Op<'a>, seen: &'a SeenRows<'a>, findings: &mut Findings) -> Self {
        let states = op.completion.and_then(|done| States::deserialize(&done.value["states"]).ok());
        if let Some(partition) = states.and_then(|states| states.without_state) {
            let what = format!("a replica of p{partition} answered before it had the rows with which it begins");
            findings.violation("read-without-state", None, what, &op.events());
        }

        let session = op.invoke.session.as_deref().filter(|_| !op.is_degraded());
        let fresh_until = bound_ns(&op).map_or(0, |bound| op.call().saturating_sub(bound));
        Self { op, states, session, fresh_until, seen }
    }

    /// Whether the read must have this row, or must not. `None`: both are right.
    fn shows_row(&self, key: &str, writes: &KeyWrites<'_>) -> Option<bool> {
        let (put, delete) = match writes.writes.as_slice() {
            [put] => (put, None),
            [put, delete] if delete.value.is_none() && put.op.ret() < delete.op.call() => (put, Some(delete)),
            _ => return None,
        };
        put.value.as_ref()?;

        let seen_at = self.session.and_then(|session| self.seen.get(&(session, key)));
        let is_put = if seen_at.is_some_and(|at| *at < self.op.call()) { Some(true) } else { self.shows_write(put) };
        match (is_put, delete.map_or(Some(false), |delete| self.shows_write(delete))) {
            (Some(false), _) | (_, Some(true)) => Some(false),
            (Some(true), Some(false)) => Some(true),
            _ => None,
        }
    }

    /// The same for the effect of one write.
    fn shows_write(&self, Write { op: write, .. }: &Write<'_>) -> Option<bool> {
        if write.outcome() == Outcome::Fail || write.call() > self.op.ret() {
            return Some(false);
        }

        let is_of_session = self.session.is_some() && write.invoke.session.as_deref() == self.session;
        if write.ret() < if is_of_session { self.op.call() } else { self.fresh_until } {
            return Some(true);
        }

        let (version, states) = write.version().zip(self.states)?;
        if version <= states.oldest { Some(true) } else { (version > states.newest).then_some(false) }
    }
}
