//! Checks that a strong scan or query of one page is [one moment](Moment::One), as a transaction without writes is.
//!
//! A write takes effect between its beginning and its end. So at each moment a row must exist, must be absent, or may be either.
//! The answer must fit these rows at some moment of its own call. A later moment allows more only when a write begins, so only
//! those moments are tried.
//!
//! Only rows that are written once and deleted at most once are judged. Any other row may always be there.

use super::{
    Findings,
    ops::{History, Op, Outcome},
    scans::{Scan, key_order},
    writes::{KeyWrites, WriteIndex},
};
use crate::{
    history::Moment,
    query::{KnownKeys, Query, QueryAnswer},
};
use serde::Deserialize as _;

pub(super) fn check<'a>(history: &History<'a>, scans: &[Scan<'a>], index: &WriteIndex<'a>, findings: &mut Findings) {
    let order = key_order(index);
    for scan in scans.iter().filter(|scan| scan.op.moment() == Some(Moment::One)) {
        let reads = scan.reads(&order);
        let rows: Vec<_> = reads
            .iter()
            .filter_map(|(key, read)| Some((index.keys.get(key.as_str())?, read.value.is_some())))
            .collect();
        let fits = |moment| rows.iter().all(|(writes, is_returned)| exists_at(writes, moment) != Some(!is_returned));
        judge(&scan.op, rows.iter().map(|(writes, _)| *writes), fits, findings);
    }

    let is_judged = |op: &&Op<'_>| op.f() == "query" && op.outcome() == Outcome::Ok && op.moment() == Some(Moment::One);
    for op in history.ops.iter().filter(is_judged) {
        check_query(op, index, findings);
    }
}

fn check_query(op: &Op<'_>, index: &WriteIndex<'_>, findings: &mut Findings) {
    // `states` reports a query that cannot be read.
    let answer = op.completion.and_then(|done| QueryAnswer::deserialize(&done.value["answer"]).ok());
    let (Ok(query), Some(answer)) = (Query::deserialize(&op.invoke.value), answer) else { return };
    let from = query.from.as_deref().unwrap_or_default();
    let is_in_range = |key: &str| query.to.as_deref().is_none_or(|to| key < to);
    let rows: Vec<_> = index.keys.range(from..).take_while(|(key, _)| is_in_range(key)).collect();

    let fits = |moment| {
        let mut keys = KnownKeys::default();
        for (key, writes) in &rows {
            let exists = exists_at(writes, moment);
            keys.certain.extend((exists == Some(true)).then(|| (**key).to_owned()));
            keys.possible.extend((exists != Some(false)).then(|| (**key).to_owned()));
        }
        query.allows(&answer, &keys)
    };
    judge(op, rows.iter().map(|(_, writes)| *writes), fits, findings);
}

/// Reports a read unless it `fits` one of its moments. `rows` are those that it has read.
fn judge<'a, 'b: 'a>(
    op: &Op<'b>,
    rows: impl Iterator<Item = &'a KeyWrites<'b>>,
    fits: impl Fn(u64) -> bool,
    findings: &mut Findings,
) {
    findings.count("reads of one moment", 1);
    let writes = rows.flat_map(|row| &row.writes).map(|write| write.op);
    let concurrent: Vec<Op<'_>> = writes.filter(|write| write.call() <= op.ret() && op.call() <= write.ret()).collect();
    let mut moments = concurrent.iter().map(|write| write.call().max(op.call())).chain([op.call()]);

    if !moments.any(fits) {
        let events: Vec<_> = concurrent.iter().chain([op]).flat_map(Op::events).collect();
        findings.violation("torn-read", None, format!("a {} shows rows that never existed together", op.f()), &events);
    }
}

/// Whether a row exists at a moment. `None`: both are possible.
fn exists_at(row: &KeyWrites<'_>, moment: u64) -> Option<bool> {
    let (put, delete) = match row.writes.as_slice() {
        [put] => (put, None),
        [put, delete] if delete.value.is_none() && put.op.ret() < delete.op.call() => (put, Some(delete)),
        _ => return None,
    };
    put.value.as_ref()?;

    let is_applied = |write: &Op<'_>| match write.outcome() == Outcome::Fail || moment < write.call() {
        true => Some(false),
        false => (write.ret() < moment).then_some(true),
    };
    match (is_applied(&put.op), delete.map_or(Some(false), |delete| is_applied(&delete.op))) {
        (Some(false), _) | (_, Some(true)) => Some(false),
        (Some(true), Some(false)) => Some(true),
        _ => None,
    }
}
