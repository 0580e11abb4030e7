//! Checks that atomic batches are visible completely or not at all. Clients transfer money between accounts with
//! batches, so the sum of all balances never changes.
//!
//! There are three checks:
//! * in every scan with a single page, at any consistency level, the balances must add up to the initial sum. Scans
//!   with several pages, and degraded ones, are not checked. Snapshots and reads of many keys are
//!   checked like scans;
//! * a count of one moment must have as many rows as were loaded. Batches move rows of an index, and keep their number. The
//!   workload also counts with offsets and with lists of folders;
//! * there must be a linearization of all batches, strong scans, strong reads and snapshots.
//!
//! The accounts are the keys that got a balance in the load phase. A balance is `AMOUNT` or `AMOUNT#TEXT`. The text can
//! make values unique, so that the last check finds more.

use super::{
    CheckResult, Findings,
    linear::CONFIGURATIONS_MAX,
    ops::{History, KeyOp, Op, Outcome, text},
    scans::{Scan, scans},
    search::{Entry, Role, SearchResult, search},
};
use crate::{
    history::{Moment, Phase},
    operation::INDEX_VALUE,
};
use serde_json::Value as Json;
use std::collections::{BTreeMap, BTreeSet};

/// The value of an account. None if the row is absent.
type Balance = Option<String>;

/// The balances that an operation reads and writes, with the numbers of the accounts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Transfer {
    read: Vec<(usize, Balance)>,
    written: Vec<(usize, Balance)>,
}

/// The amount of a balance, without the text after `#`.
fn amount(balance: &str) -> Option<i64> {
    balance.split('#').next()?.parse().ok()
}

/// Checks the sum of each scan, and searches for a linearization.
#[must_use]
pub fn check(history: &History<'_>) -> CheckResult {
    judge(history).result("bank", &["scans of one moment"])
}

/// The same for accounts in several partitions. While clocks are wrong, no snapshot may succeed.
#[must_use]
pub fn check_spread(history: &History<'_>) -> CheckResult {
    judge(history).result("bank", &["attempts at snapshots"])
}

fn judge(history: &History<'_>) -> Findings {
    let mut findings = Findings::default();
    let (accounts, loaded_ns) = accounts(history);
    if accounts.is_empty() {
        findings.unknown("nothing-to-judge", None, "no account was written in the load phase".to_owned());
        return findings;
    }
    let total: i64 = accounts.values().sum();
    findings.count("accounts", accounts.len() as u64);
    let scans = scans(history);
    for scan in &scans {
        check_scan(scan, &accounts, total, loaded_ns, &mut findings);
    }
    for snapshot in history.ops.iter().filter(|op| op.f() == "snapshot") {
        findings.count("attempts at snapshots", 1);
        let done = snapshot.completion.filter(|_| snapshot.outcome() == Outcome::Ok);
        let Some(rows) = done.and_then(|done| done.value["rows"].as_array()) else { continue };
        findings.count("snapshots", 1);
        let rows: Vec<_> = rows.iter().filter(|row| row[1] != INDEX_VALUE).collect();
        let sum: i64 = rows.iter().filter_map(|row| amount(row[1].as_str()?)).sum();
        if sum != total || rows.len() != accounts.len() {
            let what = format!("the {} accounts of a snapshot add up to {sum} and not to {total}", rows.len());
            findings.violation("broken-sum", None, what, &snapshot.events());
        }
    }
    check_counts(history, &mut findings);
    let batches = history.ops.iter().filter(|op| op.f() == "batch" && op.outcome() == Outcome::Ok).count();
    findings.count("batches", batches as u64);
    check_order(history, &scans, &accounts, &mut findings);
    findings
}

/// Returns the initial balances, and the time at which the last one was acknowledged.
fn accounts<'a>(history: &History<'a>) -> (BTreeMap<&'a str, i64>, u64) {
    let mut accounts = BTreeMap::new();
    let mut loaded_ns = 0;
    for op in history.ops.iter().filter(|op| op.invoke.phase == Phase::Load && op.outcome() == Outcome::Ok) {
        for (key, key_op) in op.key_ops() {
            if let KeyOp::Write(Some(value)) | KeyOp::Cas(_, Some(value)) = key_op
                && let Some(balance) = amount(&value)
            {
                accounts.insert(key, balance);
                loaded_ns = loaded_ns.max(op.ret());
            }
        }
    }
    (accounts, loaded_ns)
}

/// Checks that each count of one moment has as many rows as were loaded with its prefix.
fn check_counts(history: &History<'_>, findings: &mut Findings) {
    let succeeded = || history.ops.iter().filter(|op| op.outcome() == Outcome::Ok);
    let loads = succeeded().filter(|op| op.invoke.phase == Phase::Load);
    let loaded: BTreeSet<&str> = loads.filter_map(|op| op.invoke.key.as_deref()).collect();
    for op in succeeded().filter(|op| op.f() == "count") {
        let Some(result) = op.completion.map(|done| &done.value) else { continue };
        let parts = result["parts"].as_array().into_iter().flatten();
        let partitions: BTreeSet<u64> = parts.filter_map(|part| part.as_u64()).collect();
        let is_promised = op.moment().is_some_and(|moment| moment != Moment::Several);
        if result["snapshot"] != true && partitions.len() != 1 && !is_promised {
            findings.count("counts of several moments", 1);
            continue;
        }
        findings.count("counts of one moment", 1);
        let prefix = result["prefix"].as_str().unwrap_or_default();
        let rows = loaded.iter().filter(|key| key.starts_with(prefix)).count();
        if result["count"] != rows {
            let what = format!("a count found {} rows, but there are always {rows}", result["count"]);
            findings.violation("wrong-count", None, what, &op.events());
        }
    }
}

/// Checks that a scan returns all accounts, and that their balances add up to `total`.
fn check_scan(scan: &Scan<'_>, accounts: &BTreeMap<&str, i64>, total: i64, loaded_ns: u64, findings: &mut Findings) {
    let events = scan.op.events();
    let mut sum = 0;
    for (key, value) in scan.rows.iter().filter(|(key, _)| accounts.contains_key(key.as_str())) {
        match value.as_deref().and_then(amount) {
            Some(balance) => sum += balance,
            None => findings.violation("not-a-balance", Some(key), format!("an account holds {value:?}"), &events),
        }
    }
    let seen: BTreeMap<&str, ()> = scan.rows.iter().map(|(key, _)| (key.as_str(), ())).collect();
    let missing = accounts.keys().find(|key| !seen.contains_key(*key));
    let is_whole = scan.op.invoke.value["limit"].is_null();
    match missing {
        Some(key) if is_whole && scan.op.is_strong() && scan.op.call() > loaded_ns => {
            findings.violation("missing-row", Some(key), format!("a scan did not return account {key:?}"), &events);
        }
        Some(_) => findings.count("scans of some accounts", 1),
        None if scan.pages > 1 || scan.op.moment() == Some(Moment::Several) => {
            findings.count("scans of several moments", 1)
        }
        None => {
            findings.count("scans of one moment", 1);
            if sum != total {
                let what = format!("the accounts of a scan add up to {sum} and not to {total}");
                findings.violation("broken-sum", None, what, &events);
            }
        }
    }
}

/// Searches for a linearization of all operations. The state consists of the balances of all accounts.
fn check_order(history: &History<'_>, scans: &[Scan<'_>], accounts: &BTreeMap<&str, i64>, findings: &mut Findings) {
    let numbers: BTreeMap<&str, usize> = accounts.keys().enumerate().map(|(at, key)| (*key, at)).collect();
    let mut entries: Vec<Entry<Transfer>> = Vec::new();
    for op in history.ops.iter().filter(|op| op.f() != "read" || op.is_strong()) {
        entries.extend(entry(op, transfer(op, &numbers)));
    }
    for scan in scans.iter().filter(|scan| scan.pages <= 1 && scan.op.is_strong()) {
        let balance = |(key, value): &(String, Option<String>)| Some((*numbers.get(key.as_str())?, value.clone()));
        let read: Vec<_> = scan.rows.iter().filter_map(balance).collect();
        let together = if scan.op.moment().is_none_or(|moment| moment == Moment::One) { read.len().max(1) } else { 1 };
        for read in read.chunks(together) {
            entries.extend(entry(&scan.op, Transfer { read: read.to_vec(), written: Vec::new() }));
        }
    }
    for snapshot in history.ops.iter().filter(|op| op.f() == "snapshot" && op.moment() == Some(Moment::One)) {
        let rows = snapshot.completion.and_then(|done| done.value["rows"].as_array()).into_iter().flatten();
        let balance = |row: &Json| Some((*numbers.get(row[0].as_str()?)?, text(&row[1])));
        entries.extend(entry(snapshot, Transfer { read: rows.filter_map(balance).collect(), written: Vec::new() }));
    }

    // The search knows states by their number.
    let mut states: Vec<Vec<Balance>> = vec![vec![None; numbers.len()]];
    let mut numbers_of_states: BTreeMap<Vec<Balance>, i64> = BTreeMap::from([(states[0].clone(), 0)]);
    let apply = |state: i64, transfer: &Transfer| {
        let balances = &states[usize::try_from(state).ok()?];
        if transfer.read.iter().any(|(at, balance)| balances[*at] != *balance) {
            return None;
        }
        if transfer.written.is_empty() {
            return Some(state);
        }
        let mut after = balances.clone();
        for (at, balance) in &transfer.written {
            after[*at].clone_from(balance);
        }
        let next = numbers_of_states.len() as i64;
        Some(*numbers_of_states.entry(after).or_insert_with_key(|after| {
            states.push(after.clone());
            next
        }))
    };
    let mut budget = CONFIGURATIONS_MAX;
    match search(entries, 0, apply, &mut budget) {
        SearchResult::Linearizable => {}
        SearchResult::NotLinearizable => {
            let what =
                "no order of the batches explains what strong scans and reads found, and what batches found".to_owned();
            findings.violation("not-linearizable", None, what, &[]);
        }
        SearchResult::GaveUp => {
            let what = format!("gave up the search for an order after {CONFIGURATIONS_MAX} configurations");
            findings.unknown("gave-up", None, what);
        }
    }
    findings.count("configurations", CONFIGURATIONS_MAX - budget);
}

fn entry(op: &Op<'_>, transfer: Transfer) -> Option<Entry<Transfer>> {
    let role = if transfer.written.is_empty() { Role::Read } else { Role::Conditional };
    let is_empty = transfer.read.is_empty() && transfer.written.is_empty();
    (!is_empty).then(|| Entry { call: op.call(), ret: op.ret(), op: transfer, role })
}

/// The balances that an operation read and wrote.
fn transfer(op: &Op<'_>, numbers: &BTreeMap<&str, usize>) -> Transfer {
    let mut transfer = Transfer::default();
    for (key, key_op) in op.key_ops() {
        let Some(at) = numbers.get(key).copied() else { continue };
        match key_op {
            KeyOp::Read(value) => transfer.read.push((at, value)),
            KeyOp::Write(value) => transfer.written.push((at, value)),
            KeyOp::Cas(old, new) => {
                transfer.read.push((at, old));
                transfer.written.push((at, new));
            }
            KeyOp::ReadOther(_) | KeyOp::Increment(..) => {}
        }
    }
    transfer
}
