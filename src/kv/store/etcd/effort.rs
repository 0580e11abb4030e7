//! Estimates how many keys a write has to visit. The node charges the store for them, and applies a long write on a thread of its own.

use super::view::EtcdView;
use meridian_etcd::{
    Action, candidates,
    pb::{self, request_op::Request},
};

impl EtcdView<'_> {
    /// The keys and changes that a write may visit, in whichever branch. It may stop counting above `most`.
    #[must_use]
    pub fn keys_to_visit(self, action: &Action, most: u64) -> u64 {
        match action {
            Action::Delete(delete) => self.count_many(&delete.key, &delete.range_end),
            Action::Txn(txn) => self.keys_of_txn(txn, most),
            Action::Revoke(revoke) => {
                self.table.of_lease(revoke.id.cast_unsigned()).take(most.saturating_add(1) as usize).count() as u64
            }
            Action::Enter(asked) => {
                let all = candidates(&asked.name);
                self.count(&all.key, &all.range_end)
            }
            _ => 0,
        }
    }

    /// A single key counts as none: the request names it.
    fn count_many(self, key: &bytes::Bytes, range_end: &bytes::Bytes) -> u64 {
        if range_end.is_empty() { 0 } else { self.count(key, range_end) }
    }

    fn keys_of_txn(self, txn: &pb::TxnRequest, most: u64) -> u64 {
        let compared = txn.compare.iter().map(|compare| self.count_many(&compare.key, &compare.range_end));
        let ops = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
        let operated = ops.map(|op| match op {
            Request::RequestRange(range) => self.keys_of_range(range),
            Request::RequestDeleteRange(delete) => self.count_many(&delete.key, &delete.range_end),
            Request::RequestTxn(nested) => self.keys_of_txn(nested, most),
            Request::RequestPut(_) => 0,
        });
        // Single keys add up to much only beyond the default limit.
        let named = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
        let mut keys = named.saturating_sub(meridian_etcd::TXN_OPS_MAX) as u64;
        for more in compared.chain(operated) {
            keys += more;
            if keys > most {
                break;
            }
        }
        keys
    }

    /// A range at an old revision may have to take back every change since.
    fn keys_of_range(self, range: &pb::RangeRequest) -> u64 {
        let is_old = range.revision > 0 && !range.range_end.is_empty();
        self.count_many(&range.key, &range.range_end) + if is_old { self.history.len() } else { 0 }
    }
}
