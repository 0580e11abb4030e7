//! Makes a strong read of many rows show one moment, although several partitions answer it.
//!
//! A page, a count and a get of many keys are each a [`Reading`]. It runs as a transaction without writes:
//!
//! 1. Read. If one answer of one partition is enough, that is all.
//! 2. Verify that the [`parts`] have not changed since they were read. Then they all held between the last read and the first
//!    verify. This writes no log entry, and assumes nothing about clocks.
//! 3. Otherwise a node reads again, while the leaders [pause](pauses) the writes of these rows. The router of a client
//!    [hands the read over](hand_over) to a node for that.
//!
//! If that fails too, the read begins again, until its deadline. Snapshots, and scans of several pages, read [at a time](times).
//!
//! Invariant: a strong answer is returned only if one of the three steps has proved its moment, or if it is marked as degraded.

mod hand_over;
#[cfg(test)]
mod model;
mod parts;
mod pauses;
mod probes;
mod steps;
mod times;

pub(super) use hand_over::Contended;
pub(super) use parts::{PartKeys, PartRead, Parts};
pub use steps::Steps;
pub(super) use steps::halfway_to;
pub(super) use times::{KeyScope, TimeSearch};

use super::{KeyspaceInfo, Router, caller::Caller, fields::for_each_read, replicas::is_unavailable};
use crate::{
    consistency,
    token::{Seen, SessionToken},
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::{PartitionId, Span, Version},
    plant::{Bug, planted},
};
use meridian_map::Map;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use pauses::PauseTerms;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// A read begins again after this time. It doubles with each attempt, up to [`BACKOFF_MAX`].
const BACKOFF_FIRST: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(64);
/// No attempt begins in this last part of the time, so that the cause of the failure reaches the client.
const RESERVE_PART: u32 = 10;

/// What the options of a read promise about its moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Promise {
    /// Each partition is read at a moment of its own.
    Separate,
    /// The caller has named the time.
    AtTime,
    /// Each answer is one moment.
    EachAnswer,
    /// All pages of a scan are one moment together.
    AllPages,
}

impl Promise {
    /// Also raises a weak level if the read asks for a snapshot, which has all acknowledged writes.
    pub(super) fn of(options: Option<&mut v1::ReadOptions>) -> Self {
        use v1::Consistency::{Lease, Linearizable, Unspecified};
        let Some(options) = options else { return Self::EachAnswer };
        let is_strong = matches!(options.consistency(), Unspecified | Linearizable | Lease);

        if options.at != 0 {
            return Self::AtTime;
        }
        if !options.snapshot {
            return if is_strong && !options.separate_moments { Self::EachAnswer } else { Self::Separate };
        }

        options.set_on_unavailable(v1::OnUnavailable::Fail);
        if !is_strong {
            options.set_consistency(Linearizable);
        }
        Self::AllPages
    }

    pub(super) const fn needs_parts(self) -> bool {
        matches!(self, Self::EachAnswer | Self::AllPages)
    }
}

/// The keys that a read may look at.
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
    /// Whether the caller prefers a weaker answer to an error.
    pub(super) degrades: bool,
}

impl Target {
    pub(super) fn new(keyspace: KeyspaceInfo, name: &str, options: Option<&v1::ReadOptions>) -> Self {
        let is_lease = options.is_some_and(|options| options.consistency() == v1::Consistency::Lease);
        Self {
            keyspace,
            name: name.to_owned(),
            level: if is_lease { v1::Consistency::Lease } else { v1::Consistency::Linearizable },
            degrades: consistency::degrades(options),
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
    fn read(&mut self) -> BoxFuture<'_, Result<(Answer, Vec<PartRead>), Error>>;

    /// The same read as a request to a node, if there is such a request.
    fn request(&mut self) -> Option<Op>;

    /// Reads at a [time](times) instead, if the rows may be too large for one answer of a node.
    fn read_large(&mut self) -> Option<BoxFuture<'_, Result<Option<Answer>, Error>>> {
        None
    }
}

/// The options with which a node reads one answer. That needs no snapshot.
pub(super) fn options_for_node(options: Option<&v1::ReadOptions>) -> Option<v1::ReadOptions> {
    options.map(|options| v1::ReadOptions { snapshot: false, ..options.clone() })
}

/// Says in an answer whether it is one moment.
pub(super) fn label(answer: &mut Answer, is_one_moment: bool) {
    for_each_read(answer, |read| read.one_moment = is_one_moment);
}

/// Says that an answer is not one moment, although the request has asked for that.
pub(super) fn label_as_degraded(answer: &mut Answer) {
    for_each_read(answer, |read| read.degraded = true);
    label(answer, false);
}

/// Describes reads at the time `at`, which the router has chosen, as reads at the level of the request.
pub(super) fn label_as_present<'a>(
    reads: impl IntoIterator<Item = &'a mut v1::ReadInfo>,
    level: v1::Consistency,
    at: Version,
) {
    for read in reads {
        read.set_consistency(level);
        read.staleness = Some(v1::Staleness { known: Some(v1::staleness::Known::None(true)) });
        read.one_moment = true;
        read.moment = at;
        read.at = 0;

        // Transactions of the libraries take the time in the token for that of the rows.
        let seen = Seen { index: read.applied_index, version: at };
        read.session_token = SessionToken::of(PartitionId(read.partition), seen).encode();
    }
}

/// Labels an answer that needs no proof: one of a single part, or a degraded one. Returns false for any other.
fn conclude(answer: &mut Answer, parts: &[PartRead]) -> bool {
    let mut is_degraded = false;
    for_each_read(answer, |read| is_degraded |= read.degraded);

    let is_final = is_degraded || parts.len() <= 1 || planted(Bug::TornReads);
    if is_final {
        label(answer, !is_degraded);
    }
    is_final
}

/// The pauses between the attempts of one read.
struct Backoff {
    last_attempt: Instant,
    next: Duration,
}

impl Backoff {
    fn until(deadline: Instant) -> Self {
        let last_attempt = deadline - deadline.saturating_duration_since(Instant::now()) / RESERVE_PART;
        Self { last_attempt, next: BACKOFF_FIRST }
    }

    async fn wait(&mut self) -> Result<(), Error> {
        if Instant::now() + self.next >= self.last_attempt {
            return Err(Error::new(ErrorKind::DeadlineExceeded, "no time is left for another one"));
        }
        sleep(self.next).await;
        self.next = BACKOFF_MAX.min(2 * self.next);
        Ok(())
    }
}

impl<C: Caller> Router<C> {
    /// Explains the error with which the attempts at busy rows have ended.
    fn explain_busy(&self, last: Error) -> Error {
        if last.kind() != ErrorKind::DeadlineExceeded {
            return last;
        }
        self.caller().note_failed_read();

        let message = format!("the rows changed during each attempt to read them at one moment: {}", last.message);
        let next = match self.routing().look().feature_level() < Level::LATEST {
            true => "finish the upgrade: a leader of the last release cannot pause writers for a read",
            false => {
                "allow a longer deadline, or read fewer rows; with `separate_moments`, each partition is read on its own"
            }
        };
        // A partition that has not answered is still named.
        let facts = last.metadata.into_iter().filter(|(name, _)| name == "partition");
        facts
            .fold(Error::new(ErrorKind::DeadlineExceeded, message), |error, (_, id)| error.with("partition", id))
            .with("next", next)
    }

    /// Lets a node read rows that were busy a moment ago.
    pub(super) async fn read_if_contended(&self, reading: &mut dyn Reading) -> Option<Answer> {
        let node = self.partitions().contended.recall(|| reading.fingerprint())?;
        let answer = Box::pin(self.hand_over(reading, node)).await;
        if answer.is_none() {
            self.partitions().contended.forget(reading.fingerprint());
        }
        answer
    }

    /// Reads, and makes the answer one moment.
    pub(super) async fn read_one_moment(&self, reading: &mut dyn Reading) -> Result<Answer, Error> {
        if let Some(answer) = self.read_if_contended(reading).await {
            return Ok(answer);
        }

        let (answer, parts) = reading.read().await?;
        self.make_one_moment(reading, answer, parts).await
    }

    /// Goes on from the result of [`Reading::read`].
    pub(super) async fn make_one_moment(
        &self,
        reading: &mut dyn Reading,
        mut answer: Answer,
        parts: Vec<PartRead>,
    ) -> Result<Answer, Error> {
        if conclude(&mut answer, &parts) {
            return Ok(answer);
        }
        match reading.target().degrades {
            true => Box::pin(self.prove_or_degrade(reading, answer, parts)).await,
            false => self.prove(reading, answer, parts).await,
        }
    }

    async fn prove_or_degrade(
        &self,
        reading: &mut dyn Reading,
        answer: Answer,
        parts: Vec<PartRead>,
    ) -> Result<Answer, Error> {
        match timeout_at(halfway_to(reading.deadline()), self.prove(reading, answer, parts)).await {
            Ok(Err(error)) if is_unavailable(error.kind()) => {}
            Ok(proved) => return proved,
            Err(_late) => {}
        }

        // The attempts may have moved a cursor, so the first answer is of no use.
        let (mut answer, _) = reading.read().await?;
        label_as_degraded(&mut answer);
        Ok(answer)
    }

    /// Takes step 2 for an answer of several parts, and step 3 if they have changed.
    fn prove<'a>(
        &'a self,
        reading: &'a mut dyn Reading,
        mut answer: Answer,
        parts: Vec<PartRead>,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        Box::pin(async move {
            let began = Instant::now();
            if self.verify_parts(reading, &mut answer, &parts).await? {
                return Ok(answer);
            }

            let terms = self.caller().pause_stamp().map(|since| PauseTerms::new(since, began.elapsed()));
            Box::pin(self.read_until_proved(reading, parts, terms)).await.map_err(|error| self.explain_busy(error))
        })
    }

    /// Takes step 2. Returns whether it has proved the answer.
    async fn verify_parts(
        &self,
        reading: &dyn Reading,
        answer: &mut Answer,
        parts: &[PartRead],
    ) -> Result<bool, Error> {
        let are_unchanged = self.are_unchanged(reading, parts::to_verify(parts)).await?;
        if are_unchanged {
            self.caller().count_moment("verified");
            label(answer, true);
        }
        Ok(are_unchanged)
    }

    /// Takes step 3, and then all three again and again. `terms` is `None` in the router of a client.
    async fn read_until_proved(
        &self,
        reading: &mut dyn Reading,
        mut parts: Vec<PartRead>,
        mut terms: Option<PauseTerms>,
    ) -> Result<Answer, Error> {
        let mut backoff = Backoff::until(reading.deadline());
        loop {
            if let Some(proved) = self.read_busy(reading, &parts, terms.as_mut()).await? {
                self.caller().count_moment("paused");
                return Ok(proved);
            }

            backoff.wait().await?;

            // Without a pause: if one partition hangs, this waits for it, and the writers of the others go on.
            let mut answer;
            (answer, parts) = reading.read().await?;
            if conclude(&mut answer, &parts) || self.verify_parts(reading, &mut answer, &parts).await? {
                return Ok(answer);
            }
        }
    }

    /// Takes step 3 once.
    async fn read_busy(
        &self,
        reading: &mut dyn Reading,
        parts: &[PartRead],
        terms: Option<&mut PauseTerms>,
    ) -> Result<Option<Answer>, Error> {
        if let Some(terms) = terms {
            let began = Instant::now();
            let answer = Box::pin(self.read_paused(reading, parts, terms)).await;
            terms.note_attempt(began.elapsed());
            return answer;
        }

        if let Some(read) = reading.read_large() {
            return read.await;
        }

        // That node has just answered, and has some of the rows.
        let Some(node) = parts.iter().find_map(|part| part.node) else { return Ok(None) };
        let answer = Box::pin(self.hand_over(reading, node)).await;
        if answer.is_some() {
            self.partitions().contended.remember(reading.fingerprint(), node);
        }
        Ok(answer)
    }
}
