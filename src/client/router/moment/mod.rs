//! Makes a strong read of many rows show one moment, although several partitions answer it.
//!
//! A page, a count and a get of many keys are each a [`Reading`]. It runs as a transaction without writes:
//!
//! 1. Read. If one answer of one partition is enough, that is all.
//! 2. Verify that the [`parts`] have not changed since they were read. Then they all held between the last read and the first
//!    verify. This writes no log entry, and assumes nothing about clocks.
//! 3. Otherwise ask the partitions for their times, and read again at the latest one. They keep their history for some seconds.
//!    Writers go on meanwhile, so this cannot fail because of them. It has the clock case of a snapshot (`CONSISTENCY.md`).
//!
//! A read that has needed step 3 [begins with it](contended) for a second. If step 3 is impossible, the caller gets the answer of
//! step 1, without `ReadInfo.one_moment`.
//!
//! Invariant: an answer has `one_moment` only if one of the three steps has proved it.

mod contended;
mod holds;
mod parts;
mod probes;

pub(super) use contended::Contended;
pub(super) use holds::new_owner;
pub(super) use parts::{PartKeys, PartRead, Parts};

use super::{KeyspaceInfo, Router, caller::Caller, fields::for_each_read, mismatched};
use crate::token::{Seen, SessionToken};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{PartitionId, Span, Version},
    plant::{Bug, planted},
};
use meridian_map::Map;
use meridian_proto::{
    op::{Answer, SHORT_HOLD},
    v1,
};
use tokio::time::{Instant, timeout_at};

/// Most reads at a time for one answer. One fails if a merge or a lack of memory has shortened a history.
const READS_AT_A_TIME_MAX: usize = 8;
/// If a page is not full at its time, it is read again from this many times more partitions.
const WIDENING: usize = 4;

/// What the options of a read promise about its moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Promise {
    /// Each partition is read at a moment of its own.
    Separate,
    /// The caller has named the time.
    AtTime,
    /// One moment, or the answer says that it is not.
    IfPossible,
    /// One moment, or the read fails.
    Required,
}

impl Promise {
    /// Also raises a weak level if the read asks for a snapshot, which has all acknowledged writes.
    pub(super) fn of(options: Option<&mut v1::ReadOptions>) -> Self {
        use v1::Consistency::{Lease, Linearizable, Unspecified};
        let Some(options) = options else { return Self::IfPossible };
        let is_strong = matches!(options.consistency(), Unspecified | Linearizable | Lease);

        if options.at != 0 {
            return Self::AtTime;
        }
        if !options.snapshot {
            return if is_strong && !options.separate_moments { Self::IfPossible } else { Self::Separate };
        }

        options.set_on_unavailable(v1::OnUnavailable::Fail);
        if !is_strong {
            options.set_consistency(Linearizable);
        }
        Self::Required
    }

    pub(super) const fn needs_parts(self) -> bool {
        matches!(self, Self::IfPossible | Self::Required)
    }
}

/// The keys that a read at a time may look at.
#[derive(Clone, Debug)]
pub(super) enum Keys {
    Range(Span),
    Rows(Vec<Bytes>),
}

/// Where and how strongly a [`Reading`] reads.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) keyspace: KeyspaceInfo,
    pub(super) name: String,
    pub(super) level: v1::Consistency,
    pub(super) is_required: bool,
}

impl Target {
    pub(super) fn new(keyspace: KeyspaceInfo, name: &str, options: Option<&v1::ReadOptions>) -> Self {
        let is_lease = options.is_some_and(|options| options.consistency() == v1::Consistency::Lease);
        Self {
            keyspace,
            name: name.to_owned(),
            level: if is_lease { v1::Consistency::Lease } else { v1::Consistency::Linearizable },
            is_required: options.is_some_and(|options| options.snapshot),
        }
    }
}

/// A read of many rows that can be repeated.
pub(super) trait Reading: Send + Sync {
    fn target(&self) -> Target;

    /// The deadline of a step that begins now.
    fn deadline(&self) -> Instant;

    /// A number that is the same for reads of the same rows.
    fn fingerprint(&self) -> u64;

    /// Its keys. A page, which may end early, names only those in its first `partitions`.
    fn keys(&self, map: &Map, partitions: usize) -> Keys;

    /// Reads each partition at a moment of its own.
    fn read_present(&mut self) -> BoxFuture<'_, Result<(Answer, Vec<PartRead>), Error>>;

    /// Reads these keys with options that name a time. `None`: the answer needs more keys.
    fn read_past(&mut self, options: v1::ReadOptions, keys: Keys) -> BoxFuture<'_, Result<Option<Answer>, Error>>;
}

/// Says in an answer whether it is one moment.
pub(super) fn label(answer: &mut Answer, is_one_moment: bool) {
    for_each_read(answer, |read| read.one_moment = is_one_moment);
}

/// Describes an answer at the time `at`, which the router has chosen, as one at the level of the request.
pub(super) fn label_as_present(answer: &mut Answer, level: v1::Consistency, at: Version) {
    for_each_read(answer, |read| {
        read.set_consistency(level);
        read.staleness = Some(v1::Staleness { known: Some(v1::staleness::Known::None(true)) });
        read.one_moment = true;
        read.moment = at;
        read.at = 0;

        // Transactions of the libraries take the time in the token for that of the rows.
        let seen = Seen { index: read.applied_index, version: at };
        read.session_token = SessionToken::of(PartitionId(read.partition), seen).encode();
    });
}

fn is_degraded(answer: &mut Answer) -> bool {
    let mut is_degraded = false;
    for_each_read(answer, |read| is_degraded |= read.degraded);
    is_degraded
}

/// The end of an effort for one moment. Unless that is required, half of the time is left for an answer without it.
fn end_of_effort(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 2
}

impl<C: Caller> Router<C> {
    /// Reads, and makes the answer one moment.
    pub(super) async fn read_one_moment(&self, reading: &mut dyn Reading) -> Result<Answer, Error> {
        if let Some(partitions) = self.partitions().contended.recall(|| reading.fingerprint()) {
            let until = end_of_effort(reading.deadline());
            if let Ok(Ok(answer)) = timeout_at(until, self.read_at_a_time(reading, partitions)).await {
                return Ok(answer);
            }
            self.partitions().contended.forget(reading.fingerprint());
        }

        let (answer, parts) = reading.read_present().await?;
        self.make_one_moment(reading, answer, parts).await
    }

    /// Goes on from the result of [`Reading::read_present`].
    pub(super) async fn make_one_moment(
        &self,
        reading: &mut dyn Reading,
        mut answer: Answer,
        parts: Vec<PartRead>,
    ) -> Result<Answer, Error> {
        let is_degraded = is_degraded(&mut answer);
        if is_degraded || parts.len() <= 1 || planted(Bug::TornReads) {
            label(&mut answer, !is_degraded);
            return Ok(answer);
        }
        Box::pin(self.make_one_of_parts(reading, answer, parts)).await
    }

    async fn make_one_of_parts(
        &self,
        reading: &mut dyn Reading,
        mut first: Answer,
        parts: Vec<PartRead>,
    ) -> Result<Answer, Error> {
        let is_required = reading.target().is_required;
        let until = end_of_effort(reading.deadline());
        let effort = self.verify_or_read_again(reading, &parts);
        let result = if is_required { Ok(effort.await) } else { timeout_at(until, effort).await };

        match result {
            Ok(Ok(Some(again))) => return Ok(again),
            Ok(Ok(None)) => label(&mut first, true),
            Ok(Err(error)) if is_required => return Err(error),
            failed => {
                let cause =
                    failed.map_or("DEADLINE_EXCEEDED", |ended| ended.err().map_or("", |error| error.kind().as_str()));
                tracing::debug!(cause, "a read of several partitions is not one moment");
                self.caller().count_moment("several");
                self.caller().note_torn_read(cause);

                // A page of rows that were fetched ahead has no `ReadInfo` to say that.
                if matches!(&first, Answer::Scan(page) if page.reads.is_empty()) {
                    first = reading.read_present().await?.0;
                }
                label(&mut first, false);
            }
        }
        Ok(first)
    }

    /// Returns `None` if the parts are unchanged, and otherwise a new answer.
    async fn verify_or_read_again(
        &self,
        reading: &mut dyn Reading,
        parts: &[PartRead],
    ) -> Result<Option<Answer>, Error> {
        if self.are_unchanged(reading, parts).await? {
            self.caller().count_moment("verified");
            return Ok(None);
        }

        let partitions = parts::partitions_of(parts);
        let answer = self.read_at_a_time(reading, partitions).await?;
        self.partitions().contended.remember(reading.fingerprint(), partitions);
        Ok(Some(answer))
    }

    /// Reads at a time that has all acknowledged writes. A page begins with this many partitions.
    fn read_at_a_time<'a>(
        &'a self,
        reading: &'a mut dyn Reading,
        mut partitions: usize,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        Box::pin(async move {
            let target = reading.target();
            let owner = if target.is_required { new_owner() } else { SHORT_HOLD };
            let mut last_error = mismatched();

            for _ in 0..READS_AT_A_TIME_MAX {
                let keys = reading.keys(&self.routing().map(), partitions);
                let at = self.hold_history(reading, &keys, owner).await?;
                let options = v1::ReadOptions { at, hold_for: SHORT_HOLD, ..Default::default() };
                let result = reading.read_past(options, keys.clone()).await;

                match result {
                    Ok(Some(mut answer)) => {
                        self.release_history(&target, &keys, owner).await;
                        self.caller().count_moment("at_time");
                        label_as_present(&mut answer, target.level, at);
                        return Ok(answer);
                    }
                    Ok(None) => partitions = partitions.saturating_mul(WIDENING),
                    Err(error) if error.kind() == ErrorKind::HistoryCompacted => last_error = error,
                    Err(error) => return Err(error),
                }
            }
            Err(last_error)
        })
    }
}
