//! Evaluates the compares of a transaction, and so chooses its operations.
//!
//! All compares see the state before the transaction, also those of nested transactions.

use super::view::EtcdView;
use crate::etcd::value::Value;
use meridian_etcd::{
    Fault,
    pb::{
        self,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    span_of,
};
use std::cmp::Ordering;

/// Most keys that a transaction may have to read in one step. Writes wait meanwhile. Part of the format.
const KEYS_READ_MAX: u64 = 65_536;

/// Counts the keys that a transaction reads in one step: those in the ranges of its compares, and if it writes, also those of
/// its operations.
#[derive(Default)]
pub(super) struct KeysRead(pub(super) u64);

impl KeysRead {
    pub(super) fn add(&mut self, keys: u64) -> Result<(), Fault> {
        self.0 += keys;
        if self.0 <= KEYS_READ_MAX {
            return Ok(());
        }
        Err(Fault::exhausted(format_args!(
            "a transaction may compare at most {KEYS_READ_MAX} keys, and if it writes, the keys that it reads count too; \
             use smaller ranges, or read them in another request"
        )))
    }
}

/// Adds the operations that a transaction executes to `ops`, in order. None of them is a transaction. Returns the reply, with
/// an empty place for each of them.
pub(super) fn choose<'a>(
    view: EtcdView<'_>,
    txn: &'a pb::TxnRequest,
    ops: &mut Vec<&'a Request>,
    keys: &mut KeysRead,
) -> Result<pb::TxnResponse, Fault> {
    for compare in txn.compare.iter().filter(|compare| !compare.range_end.is_empty()) {
        keys.add(view.count(&compare.key, &compare.range_end))?;
    }
    let succeeded = txn.compare.iter().all(|compare| holds(view, compare));
    let branch = if succeeded { &txn.success } else { &txn.failure };
    let responses = branch.iter().filter_map(|op| op.request.as_ref()).map(|op| {
        let response = match op {
            Request::RequestTxn(nested) => Some(Response::ResponseTxn(choose(view, nested, ops, keys)?)),
            _ => {
                ops.push(op);
                None
            }
        };
        Ok(pb::ResponseOp { response })
    });
    let responses = responses.collect::<Result<_, Fault>>()?;
    Ok(pb::TxnResponse { header: Some(pb::ResponseHeader::default()), succeeded, responses })
}

/// Puts the replies to the operations into the places that [`choose`] has left.
pub(super) fn fill(reply: &mut pb::TxnResponse, replies: &mut impl Iterator<Item = Response>) {
    for place in &mut reply.responses {
        match &mut place.response {
            Some(Response::ResponseTxn(nested)) => fill(nested, replies),
            empty => *empty = replies.next(),
        }
    }
}

/// A compare must hold for all keys of its range. If there is none, it sees zeros, and no value.
fn holds(view: EtcdView<'_>, compare: &pb::Compare) -> bool {
    let without_key = || compare.target != CompareTarget::Value as i32 && holds_for(compare, Value::default());
    if compare.range_end.is_empty() {
        return view.get(&compare.key).map_or_else(without_key, |value| holds_for(compare, value));
    }
    let span = span_of(&compare.key, &compare.range_end);
    if span.is_empty() || view.table.range(&span).next().is_none() {
        return without_key();
    }
    view.table.range(&span).all(|row| holds_for(compare, Value::of(row.row())))
}

fn holds_for(compare: &pb::Compare, value: Value<'_>) -> bool {
    use CompareTarget as Target;
    // An operand of another kind than the target counts as zero, as in etcd.
    let order = match (Target::try_from(compare.target), &compare.target_union) {
        (Ok(Target::Version), Some(TargetUnion::Version(operand))) => value.version.cmp(operand),
        (Ok(Target::Version), _) => value.version.cmp(&0),
        (Ok(Target::Create), Some(TargetUnion::CreateRevision(operand))) => value.created.cmp(operand),
        (Ok(Target::Create), _) => value.created.cmp(&0),
        (Ok(Target::Mod), Some(TargetUnion::ModRevision(operand))) => value.modified.cmp(operand),
        (Ok(Target::Mod), _) => value.modified.cmp(&0),
        (Ok(Target::Lease), Some(TargetUnion::Lease(operand))) => value.lease.cmp(operand),
        (Ok(Target::Lease), _) => value.lease.cmp(&0),
        (Ok(Target::Value), Some(TargetUnion::Value(operand))) => value.bytes.cmp(operand),
        (Ok(Target::Value), _) => value.bytes.len().cmp(&0),
        (Err(_), _) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Err(_) => true,
    }
}
