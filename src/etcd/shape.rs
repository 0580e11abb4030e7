//! Checks a request before the store sees it: limits, empty keys, and keys that a transaction writes twice.
//!
//! Invariant: a transaction that passes changes each key at most once. The store's history relies on that.

use super::{
    command::Action,
    fault::Fault,
    import::{Import, LeaseRange},
    keys::span_of,
    pb::{self, range_request, request_op::Request as Op},
};
use meridian_base::key::Span;
use prost::Message as _;
use std::collections::BTreeSet;

/// Most bytes of a request by default, as in etcd.
pub const REQUEST_BYTES_MAX: usize = 3 << 19;
/// Most bytes of a key that is written.
pub const KEY_BYTES_MAX: usize = 64 << 10;
/// Most bytes of a key with its value, whatever the settings. Every cluster can restore such a row, in a message of 8 MiB.
pub const ROW_BYTES_MAX: usize = 7 << 20;
/// Most compares, and most operations of a branch by default, as in etcd. A nested transaction may have what its parents leave.
pub const TXN_OPS_MAX: usize = 128;
/// Most levels of transactions. prost decodes messages to a depth of 100, and each level takes two.
const DEPTH_MAX: usize = 32;
/// Most compares and operations of all levels together. Other writes wait while they are applied. A transaction of one
/// level has only the limit of its three lists.
const ALL_OPS_MAX: usize = 10_000;
/// Longest duration of a lease in seconds, as in etcd.
const TTL_S_MAX: i64 = 9_000_000_000;
/// Most keys, and most leases, of an import. Other groups of the node wait while it is applied.
const IMPORT_ITEMS_MAX: usize = 10_000;
/// Most bytes of an import. The largest key fits.
const IMPORT_BYTES_MAX: usize = ROW_BYTES_MAX + (1 << 10);

pub(crate) fn check_action(action: &Action, ops_max: usize) -> Result<(), Fault> {
    match action {
        Action::Put(put) => check_put(put),
        Action::Delete(delete) => check_key(&delete.key),
        Action::Txn(txn) => check_txn(txn, ops_max),
        Action::Enter(asked) => check_put(&asked.put()),
        Action::Grant(grant) if grant.ttl > TTL_S_MAX => Err(Fault::TTL_TOO_LARGE),
        _ => Ok(()),
    }
}

const fn check_key(key: &[u8]) -> Result<(), Fault> {
    if key.is_empty() { Err(Fault::EMPTY_KEY) } else { Ok(()) }
}

pub(crate) fn check_range(range: &pb::RangeRequest) -> Result<(), Fault> {
    check_key(&range.key)?;
    let is_known = range_request::SortOrder::try_from(range.sort_order).is_ok()
        && range_request::SortTarget::try_from(range.sort_target).is_ok();
    if is_known { Ok(()) } else { Err(Fault::INVALID_SORT) }
}

fn check_put(put: &pb::PutRequest) -> Result<(), Fault> {
    check_key(&put.key)?;
    match put {
        _ if put.ignore_value && !put.value.is_empty() => Err(Fault::VALUE_PROVIDED),
        _ if put.ignore_lease && put.lease != 0 => Err(Fault::LEASE_PROVIDED),
        _ if put.key.len() > KEY_BYTES_MAX || put.key.len() + put.value.len() > ROW_BYTES_MAX => Err(Fault::TOO_LARGE),
        _ => Ok(()),
    }
}

/// Most compares and operations of all levels together, if a branch may have `ops_max`.
#[must_use]
pub fn all_ops_max(ops_max: usize) -> usize {
    ALL_OPS_MAX.max(ops_max.saturating_mul(3))
}

pub(crate) fn check_txn(txn: &pb::TxnRequest, ops_max: usize) -> Result<(), Fault> {
    check_level(txn, ops_max, DEPTH_MAX, &mut all_ops_max(ops_max))?;
    let is_simple = |branch: &[pb::RequestOp]| {
        matches!(branch, [] | [pb::RequestOp { request: Some(Op::RequestPut(_) | Op::RequestRange(_)) }])
    };
    if is_simple(&txn.success) && is_simple(&txn.failure) { Ok(()) } else { Writes::of_txn(txn).map(drop) }
}

fn check_level(txn: &pb::TxnRequest, ops_max: usize, depth_max: usize, all_left: &mut usize) -> Result<(), Fault> {
    let counts = [txn.compare.len(), txn.success.len(), txn.failure.len()];
    *all_left = all_left.checked_sub(counts.iter().sum()).ok_or(Fault::TOO_MANY_OPS)?;
    let left = ops_max.checked_sub(counts.into_iter().max().unwrap_or(0));
    let left = left.filter(|_| depth_max > 0).ok_or(Fault::TOO_MANY_OPS)?;
    txn.compare.iter().try_for_each(|compare| check_key(&compare.key))?;
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
        Some(Op::RequestRange(range)) => check_range(range),
        Some(Op::RequestPut(put)) => check_put(put),
        Some(Op::RequestDeleteRange(delete)) => check_key(&delete.key),
        Some(Op::RequestTxn(txn)) => check_level(txn, left, depth_max - 1, all_left),
        None => Err(Fault::KEY_NOT_FOUND),
    })
}

/// What some operations may write.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletions: Vec<Span>,
}

impl<'a> Writes<'a> {
    /// The two branches may write the same key, because only one of them is executed.
    fn of_txn(txn: &'a pb::TxnRequest) -> Result<Self, Fault> {
        let mut writes = Self::of_branch(&txn.success)?;
        writes.add(Self::of_branch(&txn.failure)?);
        Ok(writes)
    }

    fn of_branch(branch: &'a [pb::RequestOp]) -> Result<Self, Fault> {
        // Halves are compared, because comparing each operation with all before it takes quadratic time.
        if branch.len() > 1 {
            let (first, second) = branch.split_at(branch.len() / 2);
            let mut all = Self::of_branch(first)?;
            let more = Self::of_branch(second)?;
            if !more.puts.is_disjoint(&all.puts) || more.deletes_put_of(&all) || all.deletes_put_of(&more) {
                return Err(Fault::DUPLICATE_KEY);
            }
            all.add(more);
            return Ok(all);
        }

        let mut own = Self::default();
        match branch.first().and_then(|op| op.request.as_ref()) {
            None | Some(Op::RequestRange(_)) => {}
            Some(Op::RequestPut(put)) => _ = own.puts.insert(&put.key),
            Some(Op::RequestDeleteRange(delete)) => own.deletions.push(span_of(&delete.key, &delete.range_end)),
            Some(Op::RequestTxn(txn)) => own = Self::of_txn(txn)?,
        }
        Ok(own)
    }

    fn deletes_put_of(&self, other: &Self) -> bool {
        self.deletions.iter().any(|span| other.puts.range::<[u8], _>(span.bounds()).next().is_some())
    }

    fn add(&mut self, other: Self) {
        self.puts.extend(other.puts);
        self.deletions.extend(other.deletions);
    }
}

impl Import {
    /// Whether a store with this limit for requests can hold this key with its value.
    #[must_use]
    pub fn fits(key: &pb::KeyValue, request_bytes_max: usize) -> bool {
        key.key.len() <= KEY_BYTES_MAX && key.key.len() + key.value.len() <= request_bytes_max.min(ROW_BYTES_MAX)
    }

    /// Checks what the store relies on.
    ///
    /// # Errors
    /// The rule that is broken.
    pub fn check(&self, revision_max: i64) -> Result<(), &'static str> {
        let leases = self.leases.as_ref().map_or(0, |range| range.ttls.len());
        let has_numbers = |key: &pb::KeyValue| {
            (1..=key.mod_revision).contains(&key.create_revision) && (1..revision_max).contains(&key.version)
        };
        let rules = [
            (self.keys.len().max(leases) <= IMPORT_ITEMS_MAX, "must have at most 10,000 keys and 10,000 leases"),
            (self.encoded_len() <= IMPORT_BYTES_MAX, "must have at most 7 MiB"),
            (self.keys.is_sorted_by(|a, b| a.key < b.key), "must have its keys in ascending order, each once"),
            (self.keys.iter().all(|key| !key.key.is_empty()), "must not have an empty key"),
            (
                self.keys.iter().all(|key| Self::fits(key, ROW_BYTES_MAX)),
                "must not have a key above 64 KiB, or above 7 MiB with its value",
            ),
            (
                self.keys.iter().all(|key| key.version == 0 || has_numbers(key)),
                "must have revisions that etcd can give",
            ),
            (self.newest_revision() < revision_max, "must have revisions below 2^53"),
            (self.leases.as_ref().is_none_or(LeaseRange::is_valid), "must have leases with a TTL, within their range"),
        ];
        rules.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, rule)| Err(rule))
    }
}

impl LeaseRange {
    fn is_valid(&self) -> bool {
        let is_valid = |(id, ttl_s): (&i64, &u64)| {
            *id != 0 && (self.first..=self.last).contains(id) && (1..=TTL_S_MAX.unsigned_abs()).contains(ttl_s)
        };
        self.first <= self.last && self.ttls.iter().all(is_valid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_txn(txn: &pb::TxnRequest) -> Result<(), Fault> {
        super::check_txn(txn, TXN_OPS_MAX)
    }

    fn put(key: &'static str) -> Op {
        Op::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() })
    }

    fn delete(key: &'static str, end: &'static str) -> Op {
        Op::RequestDeleteRange(pb::DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false })
    }

    fn txn(success: Vec<Op>, failure: Vec<Op>) -> pb::TxnRequest {
        let ops = |ops: Vec<Op>| ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
        pb::TxnRequest { compare: Vec::new(), success: ops(success), failure: ops(failure) }
    }

    fn nested(success: Op) -> Op {
        Op::RequestTxn(txn(vec![success], Vec::new()))
    }

    #[test]
    fn a_branch_changes_each_key_once() {
        for twice in [
            vec![put("b"), put("b")],
            vec![put("b"), delete("a", "c")],
            vec![delete("a", "\0"), put("b")],
            vec![nested(put("b")), nested(delete("b", ""))],
        ] {
            assert_eq!(check_txn(&txn(Vec::new(), twice)), Err(Fault::DUPLICATE_KEY));
        }
        let either = Op::RequestTxn(txn(vec![put("b")], vec![delete("b", "")]));
        let once = vec![either, put("c"), delete("d", "a"), delete("d", "f"), delete("e", "")];
        assert_eq!(check_txn(&txn(once, vec![put("c")])), Ok(()));
    }

    #[test]
    fn the_deepest_transaction_can_be_read_from_the_log() {
        let of_depth = |depth| txn(vec![(1..depth).fold(put("a"), |op, _| nested(op))], Vec::new());
        assert_eq!(check_txn(&of_depth(DEPTH_MAX + 1)), Err(Fault::TOO_MANY_OPS));
        assert_eq!(check_txn(&of_depth(DEPTH_MAX)), Ok(()));
        let command = crate::Command::from(Action::Txn(of_depth(DEPTH_MAX)));
        assert_eq!(crate::Command::decode(command.encode_to_vec().as_slice()), Ok(command));
    }

    #[test]
    fn nested_transactions_share_the_limits() {
        let reads = |count| vec![Op::RequestRange(pb::RangeRequest { key: "a".into(), ..Default::default() }); count];
        let wide = |outer, inner| txn(vec![Op::RequestTxn(txn(reads(inner), reads(inner))); outer], Vec::new());
        assert_eq!(check_txn(&wide(1, TXN_OPS_MAX - 1)), Ok(()));
        assert_eq!(check_txn(&wide(1, TXN_OPS_MAX)), Err(Fault::TOO_MANY_OPS));
        let (success, failure) = (wide(64, 64).success, wide(64, 64).success);
        assert_eq!(check_txn(&pb::TxnRequest { compare: Vec::new(), success, failure }), Err(Fault::TOO_MANY_OPS));
    }
}
