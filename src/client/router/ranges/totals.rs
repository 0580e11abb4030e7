//! Counts and range deletes: each partition of a range is asked once, and many at the same time.

use super::super::{
    KeyspaceInfo, Router, Steps,
    attempts::ATTEMPT_FACT,
    caller::Caller,
    mismatched,
    moment::{self, Keys, PartKeys, PartRead, Promise, Reading, Target},
    outcome_unknown,
};
use crate::{
    consistency::ReadLevel,
    progress::range::{Coverage, Part, RangeProgress},
    query,
};
use bytes::Bytes;
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    feature::Level,
    key::{Layout, Span},
};
use meridian_map::Map;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use tokio::time::Instant;

/// This many partitions are asked at the same time for each node of the cluster, within [`WINDOW`].
const WINDOW_PER_NODE: usize = 8;
const WINDOW: (usize, usize) = (32, 1_024);

/// How often a range is counted at most, if it keeps being split and merged into one partition again.
const COUNT_ATTEMPTS_MAX: usize = 3;

/// The sum of the answers to a count.
pub(super) struct Counted {
    pub(super) total: v1::CountReply,
    pub(super) parts: Vec<PartRead>,
}

/// A count that can be repeated.
struct CountReading<'a, C: Caller> {
    router: &'a Router<C>,
    keyspace: KeyspaceInfo,
    whole: Span,
    request: v1::CountRequest,
    steps: &'a Steps,
}

impl<C: Caller> Reading for CountReading<'_, C> {
    fn target(&self) -> Target {
        Target::new(self.keyspace, &self.request.keyspace, self.request.options.as_ref())
    }

    fn deadline(&self) -> Instant {
        self.steps.deadline()
    }

    fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.keyspace.id, &self.whole.start, &self.whole.end).hash(&mut hasher);
        hasher.finish()
    }

    fn keys(&self, _: &Map, _: usize) -> Keys {
        Keys::Range(self.whole.clone())
    }

    fn read(&mut self) -> BoxFuture<'_, Result<(Answer, Vec<PartRead>), Error>> {
        Box::pin(async move {
            let counted = self.router.count_range(self.keyspace, &self.whole, &self.request, self.steps).await?;
            Ok((Answer::Count(counted.total), counted.parts))
        })
    }

    fn request(&mut self) -> Option<Op> {
        let range = Some(query::range_of_span(&self.whole));
        let options = moment::options_for_node(self.request.options.as_ref());
        Some(Op::Count(v1::CountRequest { range, options, ..self.request.clone() }))
    }
}

impl<C: Caller> Router<C> {
    /// Counts the rows of a range. If one partition has all of them, the count is of one moment at every level.
    pub(in crate::router) async fn count(&self, mut count: v1::CountRequest, steps: &Steps) -> Result<Answer, Error> {
        let keyspace = self.keyspace(&count.keyspace, steps.deadline()).await?;
        let whole = query::span_of_query(keyspace.kind, count.range.as_ref(), &count.prefix)?;
        ReadLevel::of(count.options.as_ref())?;
        let promise = Promise::of(count.options.as_mut());
        self.wait_for_map_of_session(count.options.as_ref(), steps.deadline()).await?;
        let count = v1::CountRequest { prefix: Bytes::new(), ..count };
        if promise.needs_parts() {
            return self
                .read_one_moment(&mut CountReading { router: self, keyspace, whole, request: count, steps })
                .await;
        }

        let mut answer = Answer::Count(self.count_range(keyspace, &whole, &count, steps).await?.total);
        moment::label(&mut answer, promise == Promise::AtTime);
        Ok(answer)
    }

    /// As [`Self::count_parts`], but counts again if a merge has made one partition answer twice.
    async fn count_range(
        &self,
        keyspace: KeyspaceInfo,
        whole: &Span,
        count: &v1::CountRequest,
        steps: &Steps,
    ) -> Result<Counted, Error> {
        let is_at_a_time = count.options.as_ref().is_some_and(|options| options.at != 0);
        for _ in 0..COUNT_ATTEMPTS_MAX {
            let counted = self.count_parts(keyspace, whole, count, steps).await?;
            if is_at_a_time || !is_torn_by_merge(&counted.total.reads) {
                return Ok(counted);
            }
        }
        Err(Error::new(ErrorKind::WrongPartition, "the range was split and merged during each count; count again"))
    }

    /// Adds up the answers of the partitions.
    pub(super) async fn count_parts(
        &self,
        keyspace: KeyspaceInfo,
        whole: &Span,
        count: &v1::CountRequest,
        steps: &Steps,
    ) -> Result<Counted, Error> {
        let mut total = v1::CountReply::default();
        let mut parts = Vec::new();
        let ask = |part: Part| async move {
            let range = Some(query::range_of_span(&part.span));
            let op = Op::Count(v1::CountRequest { range, ..count.clone() });
            let result =
                self.read_part(keyspace, &part, op, steps.deadline()).await.and_then(|served| match served.result {
                    Answer::Count(answer) => {
                        let covered = query::coverage_of_pb(answer.covered.as_ref())?;
                        Ok((covered.clone(), (covered, answer)))
                    }
                    _ => Err(mismatched()),
                });
            (part, result)
        };
        self.ask_all(keyspace, whole.clone(), (steps, false), ask, |(covered, answer): (Coverage, v1::CountReply)| {
            parts.push(PartRead::new(PartKeys::Range(covered, Some(answer.count)), answer.reads.first(), false));
            total.count += answer.count;
            total.reads.extend(answer.reads);
        })
        .await
        .map_err(|(error, _)| error)?;
        Ok(Counted { total, parts })
    }

    /// Deletes the rows of a range, as a transaction if the request and the feature level allow that.
    pub(in crate::router) async fn delete_range(
        &self,
        mut delete: v1::DeleteRangeRequest,
        steps: &Steps,
    ) -> Result<v1::DeleteRangeReply, Error> {
        query::check_deletion(&delete)?;
        let keyspace = self.keyspace(&delete.keyspace, steps.deadline()).await?;
        if delete.each_partition || self.routing().map().feature_level() < Level::RANGE_DELETIONS {
            return self.delete_in_each(keyspace, delete, steps).await;
        }

        let session = delete.session.take();
        let keyspace = std::mem::take(&mut delete.keyspace);
        let writes = vec![v1::KeyedItem { keyspace, item: None, delete_range: Some(Box::new(delete)) }];
        let request = v1::TransactRequest { writes, session, ..Default::default() };
        let reply = self.end_transaction(request, steps.deadline()).await?;

        let deleted = reply.writes.first().and_then(|write| write.number).zip(reply.info);
        let (deleted, info) = deleted.ok_or_else(|| outcome_unknown(mismatched()))?;
        let mut infos = reply.parts;
        match infos.first_mut() {
            Some(first) => first.session_token = info.session_token,
            None => infos.push(info),
        }
        Ok(v1::DeleteRangeReply { deleted: deleted.cast_unsigned(), infos, covered: None })
    }

    /// Deletes the rows of a range in each partition separately.
    async fn delete_in_each(
        &self,
        keyspace: KeyspaceInfo,
        delete: v1::DeleteRangeRequest,
        steps: &Steps,
    ) -> Result<v1::DeleteRangeReply, Error> {
        let whole = query::span_of_query(keyspace.kind, delete.range.as_ref(), &delete.prefix)?;
        let is_in_session_of_caller = delete.session.as_ref().is_some_and(|session| !session.client_id.is_empty());
        // In a session of the caller, all partitions get the same sequence, and the caller may repeat the request
        // through another router with another map. Two rules make the repetition harmless:
        // * each partition is asked for everything from where the last answer ends to the end of the caller's range. So it
        //   gets the same request again, whatever the map says about its end;
        // * one partition is asked after the other. If a partition was split since, its first answer also covers the
        //   new neighbour, which is then not asked. If it was merged, it has the answers of both.
        let end = is_in_session_of_caller.then(|| whole.end.clone());
        let mut total = v1::DeleteRangeReply::default();
        let (delete, end) = (&delete, &end);
        let ask = |part: Part| async move {
            let span = end.clone().map_or_else(|| part.span.clone(), |end| Span::new(part.span.start.clone(), end));
            let range = Some(query::range_of_span(&span));
            let mut op = Op::DeleteRange(v1::DeleteRangeRequest { range, prefix: Bytes::new(), ..delete.clone() });
            let locate = |map: &Map, _: &Op| Ok(query::partition_at(map, keyspace.id, &part.edge).map(|(id, _)| id));
            let tokens = match keyspace.layout {
                Layout::Ordered => None,
                Layout::Hashed if !is_in_session_of_caller => query::tokens_to_pb(&part.tokens),
                Layout::Hashed => Some(v1::Tokens { first: part.tokens.first, last: u64::MAX }),
            };
            let served = self.partitions().write(&locate, &mut op, tokens, steps.deadline()).await;
            let result = served.and_then(|served| match served.result {
                Answer::DeleteRange(answer) => {
                    Ok((query::coverage_of_pb(answer.covered.as_ref()).map_err(outcome_unknown)?, answer))
                }
                _ => Err(outcome_unknown(mismatched())),
            });
            (part, result)
        };
        let asked = self
            .ask_all(keyspace, whole, (steps, is_in_session_of_caller), ask, |answer: v1::DeleteRangeReply| {
                total.deleted += answer.deleted;
                total.infos.extend(answer.infos);
            })
            .await;
        match asked {
            Ok(()) => Ok(total),
            Err((error, was_alone)) if was_alone && total.infos.is_empty() => Err(error),
            // Other partitions have deleted rows, or may do so yet.
            Err((mut error, _)) => {
                error.metadata.retain(|(name, _)| name != ATTEMPT_FACT);
                Err(error.outcome(Outcome::Unknown).with("deleted_at_least", total.deleted))
            }
        }
    }

    /// Asks all partitions of a range with `ask`, perhaps one after the other, and gives each answer to `add`.
    ///
    /// # Errors
    /// The first error, and whether no other partition was being asked at that time.
    #[expect(clippy::result_large_err, reason = "it is returned once for a whole range")]
    pub(in crate::router) async fn ask_all<T, F>(
        &self,
        keyspace: KeyspaceInfo,
        whole: Span,
        (steps, is_in_turn): (&Steps, bool),
        ask: impl Fn(Part) -> F,
        mut add: impl FnMut(T),
    ) -> Result<(), (Error, bool)>
    where
        F: Future<Output = (Part, Result<(Coverage, T), Error>)>,
    {
        let map = self.routing().map();
        let window = if is_in_turn { 1 } else { (map.node_count() * WINDOW_PER_NODE).clamp(WINDOW.0, WINDOW.1) };
        let positions = if keyspace.layout == Layout::Ordered { whole.clone() } else { Span::all() };
        steps.expect(map.overlapping(keyspace.id, &positions).count() as u64);
        let mut progress = RangeProgress::new(keyspace.layout, whole, false, None);
        let mut flight = FuturesUnordered::new();
        while !progress.is_done() {
            let map = self.routing().map();
            while flight.len() < window {
                let bounds = |edge: &_| query::partition_at(&map, keyspace.id, edge).map(|(_, span)| span);
                let Some(part) = progress.next_part(bounds) else { break };
                flight.push(ask(part));
            }
            let Some((part, result)) = flight.next().await else {
                return Err((Error::new(ErrorKind::Internal, "a range has nothing to wait for"), true));
            };
            let (covered, answer) = result.map_err(|error| (error, flight.is_empty()))?;
            add(answer);
            steps.count_answer();
            progress.add_total(part.cell, &covered).map_err(|error| (error, false))?;
        }
        Ok(())
    }
}

/// Whether one partition gave all answers to a count, and gave several because the range was divided at the bounds before a
/// merge.
fn is_torn_by_merge(reads: &[v1::ReadInfo]) -> bool {
    let [first, _, ..] = reads else { return false };
    let is_one_partition = reads.iter().all(|read| read.partition == first.partition);

    // The last replica answers for both halves if it has missed their split. Its state does not change.
    let is_unchanged = |read: &v1::ReadInfo| {
        read.consistency() == v1::Consistency::Eventual && read.applied_index == first.applied_index
    };
    is_one_partition && !reads.iter().all(is_unchanged)
}
