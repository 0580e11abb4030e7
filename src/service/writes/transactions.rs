//! Transactions, on the replica of the partition: their checks and writes as commands for the store, their results as
//! messages, and the check of those that only read.

use crate::{
    convert::{self, Rules},
    executor::Call,
    read_point::{Freshness, as_error_of_read},
    reads::locks::ReadLocks,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::Tokens,
};
use meridian_client::query;
use meridian_kv as kv;
use meridian_node::{hold_for_read, release_for_read};
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use prost::Message as _;

impl Rules<'_> {
    /// Turns a transaction into a command.
    pub(crate) fn transaction(&self, mut pb: v1::TransactRequest) -> Result<kv::Transaction, Error> {
        query::check_transaction(&pb, self.limits.batch_items_max, self.limits.batch_bytes_max)?;
        // The session is no part of the request that it identifies.
        pb.session = None;
        let fingerprint = kv::fingerprint(&pb.encode_to_vec());
        let item = |write: v1::KeyedItem| match (write.delete_range, write.item) {
            (Some(delete), _) => {
                let span = self.span_with_prefix(delete.range.as_ref(), &delete.prefix)?;
                Ok(kv::Item::delete_range(kv::RowRange { span, tokens: None }))
            }
            (None, Some(item)) => self.batch_item(item),
            (None, None) => Err(Error::field("writes", "a write of the transaction is empty")),
        };
        let items = std::mem::take(&mut pb.writes).into_iter().map(item).collect::<Result<Vec<_>, Error>>()?;
        Ok(kv::Transaction { fingerprint, checks: self.checks(pb)?, items })
    }

    /// The rows and ranges that a transaction depends on.
    fn checks(&self, pb: v1::TransactRequest) -> Result<kv::Checks, Error> {
        let row = |check: v1::RowCheck| {
            let condition = convert::condition(check.condition)?;
            if condition == kv::Condition::Any {
                return Err(Error::field("checks", "a check needs a condition: say what must hold for the row"));
            }
            Ok(kv::RowCheck { key: self.key(check.key)?, condition, read_at: check.read_at })
        };
        let range = |check: v1::RangeCheck| {
            let part = check.part.unwrap_or_default();
            let tokens = part.tokens.map(|tokens| Tokens { first: tokens.first, last: tokens.last });
            if tokens.is_some_and(|tokens| tokens.first > tokens.last) {
                return Err(Error::field("ranges", "the tokens of a range are in the wrong order"));
            }
            let span = self.span(part.range.as_ref())?;
            Ok(kv::RangeCheck { span, tokens, rows: check.rows, read_at: check.read_at })
        };
        Ok(kv::Checks {
            rows: pb.checks.into_iter().map(row).collect::<Result<_, Error>>()?,
            ranges: pb.ranges.into_iter().map(range).collect::<Result<_, Error>>()?,
        })
    }
}

/// The result of a transaction with writes, as a message. `keys` has the key of each write, and `info_of` says
/// where the write with a position was made.
pub(crate) fn reply_of(
    keys: &[Bytes],
    result: Result<kv::Committed, kv::Failed>,
    info_of: impl Fn(usize) -> v1::WriteInfo,
) -> v1::TransactReply {
    match result {
        Ok(kv::Committed { version, items }) => {
            let write = |(at, (key, item))| convert::written_to_pb(Some(key), item, info_of(at));
            let writes = keys.iter().zip(items).enumerate().map(write).collect();
            v1::TransactReply { applied: true, version, writes, info: Some(info_of(0)), ..Default::default() }
        }
        Err(failed) => v1::TransactReply { info: Some(info_of(0)), ..not_applied(failed) },
    }
}

fn not_applied(failed: kv::Failed) -> v1::TransactReply {
    let kv::Failed { rows: changed_rows, ranges: changed_ranges, items: unmet_writes } = failed;
    v1::TransactReply { changed_rows, changed_ranges, unmet_writes, ..Default::default() }
}

impl Call<'_> {
    /// Refuses a transaction with a range while nodes of the release before may run.
    pub(super) fn check_level(&self, op: &kv::Op) -> Result<(), Error> {
        match op.deleted_ranges().next() {
            Some(_) => self.node.feature_level().require(Level::RANGE_DELETIONS, "a transaction that deletes a range"),
            None => Ok(()),
        }
    }

    /// Answers verifies with the same options after one leadership check. Returns one answer for each, in order.
    #[inline(never)]
    pub(crate) fn verifies(&self, requests: Vec<op::Request>) -> BoxFuture<'_, Vec<Result<Answer, Error>>> {
        Box::pin(async move {
            let mut options = None;
            let mut pause = None;
            let checks_of = |request: op::Request| {
                let Some(Op::Verify(verify)) = request.op else { return Err(op::unknown()) };
                options = verify.options;
                pause = verify.pause;

                // With options, it belongs to a read of many rows, which lower limits for batches must not refuse.
                let is_of_read = options.is_some();
                self.checks_to_verify(verify.request, is_of_read)
            };
            let all: Vec<_> = requests.into_iter().map(checks_of).collect();
            if let (Some(step), [Ok(checks)]) = (pause, all.as_slice()) {
                return vec![Box::pin(self.pause(*step, checks, options)).await.map(Box::new).map(Answer::Verify)];
            }

            let ready = async {
                let is_held = self.change_hold(options.as_ref()).await?;
                Ok::<_, Error>((self.wait_until_fresh(options).await?, is_held))
            };
            let (point, is_held) = match ready.await {
                Ok(ready) => ready,
                Err(error) => return all.into_iter().map(|checks| checks.and_then(|_| Err(error.clone()))).collect(),
            };
            let mut locks = self.read_locks(&point, all.len() == 1);
            let mut answers = Vec::with_capacity(all.len());
            for checks in all {
                locks.next_read();
                if is_held {
                    locks.await_only_open();
                }
                let mut reply = match checks {
                    Ok(checks) => self.evaluate(&checks, &point, &mut locks).await,
                    Err(error) => Err(error),
                };
                reply.iter_mut().flat_map(|reply| &mut reply.reads).for_each(|read| read.is_reserved = is_held);
                answers.push(reply.map(Box::new).map(Answer::Verify));
            }
            answers
        })
    }

    /// Takes or releases the hold that a router of release 0.8 names in `ReadOptions.hold_for`. Returns whether it names one.
    async fn change_hold(&self, options: Option<&v1::ReadOptions>) -> Result<bool, Error> {
        let Some(options) = options.filter(|options| options.hold_for != 0 && options.at == 0) else {
            return Ok(false);
        };

        let owner = Some(options.hold_for).filter(|owner| *owner != op::SHORT_HOLD);
        let changed = match options.release {
            true => release_for_read(self.node, &self.partition, options.hold_for, 0),
            false => Box::pin(hold_for_read(self.node, &self.partition, owner, self.deadline)).await,
        };
        changed.map(|()| true).map_err(|error| as_error_of_read(self.node, &self.partition, error))
    }

    /// Checks what a transaction without writes has read in this partition.
    pub(crate) async fn verify(&self, checks: v1::TransactRequest) -> Result<v1::TransactReply, Error> {
        let checks = self.checks_to_verify(checks, false)?;
        let point = self.wait_until_fresh(None).await?;
        self.evaluate(&checks, &point, &mut self.read_locks(&point, true)).await
    }

    fn checks_to_verify(&self, checks: v1::TransactRequest, is_of_read: bool) -> Result<kv::Checks, Error> {
        if !checks.writes.is_empty() {
            return Err(Error::new(ErrorKind::Internal, "a check of a transaction has writes"));
        }
        let (items_max, bytes_max) = match is_of_read {
            true => (query::BATCH_ITEMS_MAX, query::MESSAGE_BYTES_MAX),
            false => (self.rules.limits.batch_items_max, self.rules.limits.batch_bytes_max),
        };
        query::check_transaction(&checks, items_max, bytes_max)?;
        self.rules.checks(checks)
    }

    /// Evaluates checks at one moment, when no transaction writes their rows.
    async fn evaluate(
        &self,
        checks: &kv::Checks,
        point: &Freshness,
        locks: &mut ReadLocks<'_>,
    ) -> Result<v1::TransactReply, Error> {
        let (failed, read) = loop {
            let (failed, read) =
                self.read_store(point, |store| match store.writer_of_checks(checks, locks.until(store)) {
                    Some(lock) => Err(kv::NoRows::Locked(Box::new(lock))),
                    None => Ok(store.verify(checks)?),
                });
            if !locks.wait_if_locked(&failed).await {
                break (failed, read);
            }
        };
        let failed = self.finish_read(point, failed)?;
        let applied = failed.is_empty();
        Ok(v1::TransactReply { applied, reads: vec![read], ..not_applied(failed) })
    }
}
