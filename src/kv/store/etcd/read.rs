//! Answers a range, or a transaction that only reads. Neither needs a log entry.

use super::{
    branches::{self, KeysRead},
    range::RangeRead,
    view::EtcdView,
};
use meridian_etcd::{
    Fault, Reply, header_at,
    pb::{self, request_op::Request, response_op::Response},
};

/// A request that is being answered. It shows the store as it was when it began.
#[derive(Debug)]
pub struct EtcdRead {
    ranges: Vec<RangeRead>,
    /// How many of them are read.
    done: usize,
    /// The reply without its ranges, if the request is a transaction.
    txn: Option<pb::TxnResponse>,
    /// The keys in the ranges of its compares.
    compared: u64,
}

impl EtcdView<'_> {
    /// Begins to read a range.
    ///
    /// # Errors
    /// When its revision is compacted, or lies in the future.
    pub fn range(self, range: &pb::RangeRequest) -> Result<EtcdRead, Fault> {
        Ok(EtcdRead { ranges: vec![RangeRead::new(self, range)?], done: 0, txn: None, compared: 0 })
    }

    /// Begins a transaction that only reads.
    ///
    /// # Errors
    /// As [`Self::range`], and when its compares cover too many keys.
    pub fn read(self, txn: &pb::TxnRequest) -> Result<EtcdRead, Fault> {
        let mut ops = Vec::new();
        let mut compared = KeysRead::default();
        let chosen = branches::choose(self, txn, &mut ops, &mut compared)?;
        let reply = pb::TxnResponse { header: header_at(self.revision()), ..chosen };
        let ranges = ops.into_iter().filter_map(|op| match op {
            Request::RequestRange(range) => Some(RangeRead::new(self, range)),
            _ => None,
        });
        Ok(EtcdRead { ranges: ranges.collect::<Result<_, _>>()?, done: 0, txn: Some(reply), compared: compared.0 })
    }

    /// Checks before a transaction is proposed that this replica remembers the revisions that it may read. Afterwards it
    /// would be too late: what an entry does must not depend on one replica.
    ///
    /// # Errors
    /// When a revision that is not compacted is forgotten here.
    pub fn check_remembered(self, txn: &pb::TxnRequest) -> Result<(), Fault> {
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
            Some(Request::RequestTxn(nested)) => self.check_remembered(nested),
            Some(Request::RequestRange(range)) if range.revision > 0 && range.revision >= self.compacted() => {
                if range.revision < self.remembered_after() { Err(Fault::COMPACTED) } else { Ok(()) }
            }
            _ => Ok(()),
        })
    }
}

impl EtcdRead {
    /// Does a part of the work, which takes about a millisecond at most. Returns whether all is done.
    ///
    /// # Errors
    /// When the replica has forgotten the revision.
    pub fn step(&mut self, view: EtcdView<'_>) -> Result<bool, Fault> {
        if let Some(range) = self.ranges.get_mut(self.done) {
            self.done += usize::from(range.step(view)?);
        }
        Ok(self.done == self.ranges.len())
    }

    /// Bytes that the reply takes so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.ranges.iter().map(RangeRead::bytes).sum()
    }

    /// The keys and changes that it has looked at so far.
    #[must_use]
    pub fn visited(&self) -> u64 {
        self.compared + self.ranges.iter().map(RangeRead::visited).sum::<u64>()
    }

    /// Whether [`Self::finish`] has to sort keys.
    #[must_use]
    pub fn is_sorted(&self) -> bool {
        self.ranges.iter().any(|range| range.order().is_some())
    }

    /// The reply, after the last step.
    #[must_use]
    pub fn finish(self) -> Reply {
        let mut ranges = self.ranges.into_iter().map(RangeRead::finish);
        let Some(mut txn) = self.txn else { return Reply::Range(ranges.next().unwrap_or_default()) };
        branches::fill(&mut txn, &mut ranges.map(Response::ResponseRange));
        Reply::Txn(txn)
    }
}
