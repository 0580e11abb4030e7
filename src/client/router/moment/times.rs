//! Finds a time whose rows are a state that some ranges really had, for snapshots and for scans of several pages.
//!
//! Versions order writes as they were proposed, by the clocks of several leaders. So a time can have a write and lack an earlier
//! one, unless the rows were unchanged while it was chosen:
//!
//! 1. Each partition begins to keep a history, and tells its time when no transaction writes the keys. The latest one is chosen.
//! 2. When all have answered, each tells its time again.
//! 3. Each reaches the chosen time, and its history shows that the keys have not changed from its first answer until both times.
//!
//! Then the rows of step 1 all held between steps 1 and 2, and they are those of the chosen time. One partition needs only step 1.
//! If the rows have changed, a node chooses the time while the leaders [pause](super::pauses) the writes.

use super::{
    Backoff,
    pauses::PauseTerms,
    probes::{Probe, range_probe},
    steps::Steps,
};
use crate::{
    progress::range::{Coverage, Part},
    query,
    router::{
        KeyspaceInfo, Router,
        caller::{Caller, Outgoing},
        mismatched,
    },
};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{Layout, NodeId, Span, Version, position_of_token},
    plant::{Bug, planted},
};
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use std::collections::HashMap;
use tokio::time::{Instant, timeout_at};

/// Keyspaces that are asked at the same time.
const KEYSPACES_AT_ONCE: usize = 8;
/// Partitions that take step 3 at the same time.
const PROOFS_AT_ONCE: usize = 256;
/// How long a partition waits in step 3 for its log and for open transactions, before it is asked again.
const PROOF_WAIT_MS: u32 = 1_000;

/// Keys of one keyspace.
#[derive(Clone, Debug)]
pub(in crate::router) struct KeyScope {
    pub(in crate::router) keyspace: KeyspaceInfo,
    pub(in crate::router) name: String,
    pub(in crate::router) keys: Span,
}

/// The search for one time.
pub(in crate::router) struct TimeSearch<'a> {
    pub(in crate::router) scopes: Vec<KeyScope>,
    /// Positions whose partitions are not asked.
    pub(in crate::router) left_out: &'a [v1::LeftOut],
    pub(in crate::router) not_before: Version,
    /// The hold of a scan. Without one, partitions keep their history as for a watcher.
    pub(in crate::router) hold: Option<v1::ScanHold>,
    /// The same search as a request to a node.
    pub(in crate::router) request: Op,
    pub(in crate::router) steps: &'a Steps,
}

impl TimeSearch<'_> {
    fn leaves_out(&self, scope: &KeyScope, part: &Part) -> bool {
        let positions = match scope.keyspace.layout {
            Layout::Ordered => part.span.clone(),
            Layout::Hashed => {
                Span::new(position_of_token(part.tokens.first), part.tokens.last.checked_add(1).map(position_of_token))
            }
        };
        let of_keyspace = self.left_out.iter().filter(|out| out.keyspace == scope.keyspace.id.0);
        of_keyspace.map(|out| Span::new(out.start.clone(), out.end.clone())).any(|out| out.contains_span(&positions))
    }
}

/// The time that one partition has told.
pub(in crate::router) struct PartTime<'a> {
    scope: &'a KeyScope,
    /// What was asked for.
    part: Part,
    covered: Coverage,
    time: Version,
    node: Option<NodeId>,
}

impl PartTime<'_> {
    fn place(&self) -> (u64, &Span, u64, u64) {
        (self.scope.keyspace.id.0, &self.covered.span, self.covered.tokens.first, self.covered.tokens.last)
    }
}

/// In the options of a read, 0 would stand for the present.
fn latest(times: impl Iterator<Item = Version>) -> Version {
    if planted(Bug::MomentOfEarliestPart) { times.min() } else { times.max() }.unwrap_or(0).max(1)
}

/// The time in the answer of a node, if it has proved the moment. A node of release 0.8 has not.
fn proved_time(answer: &Answer) -> Option<Version> {
    match answer {
        Answer::Snapshot(reply) => reply.one_moment.then_some(reply.at),
        Answer::Scan(reply) => reply.reads.first().map(|read| read.moment).filter(|at| *at != 0),
        _ => None,
    }
}

impl<C: Caller> Router<C> {
    /// Returns a time that all partitions have reached, and whose rows they had at one moment of this call.
    pub(in crate::router) async fn find_moment(&self, search: &TimeSearch<'_>) -> Result<Version, Error> {
        let mut backoff = Backoff::until(search.steps.deadline());
        let began = Instant::now();
        let parts = self.times(search, search.not_before).await?;
        let terms = self.caller().pause_stamp().map(|since| PauseTerms::new(since, began.elapsed()));
        if let Some(at) = self.prove_time(search, &parts).await? {
            return Ok(at);
        }

        let found = Box::pin(self.find_busy_moment(search, parts, terms, &mut backoff)).await;
        found.map_err(|error| self.explain_busy(error))
    }

    /// Pauses the writers, and then takes the three steps, again and again.
    async fn find_busy_moment<'a>(
        &self,
        search: &'a TimeSearch<'_>,
        mut parts: Vec<PartTime<'a>>,
        mut terms: Option<PauseTerms>,
        backoff: &mut Backoff,
    ) -> Result<Version, Error> {
        loop {
            let found = match &mut terms {
                Some(terms) => self.time_of_paused(search, &parts, terms).await?,
                None => self.time_from_node(search, &parts).await,
            };
            if let Some(at) = found {
                self.caller().count_moment("paused");
                return Ok(at);
            }

            // Without a pause: if one partition hangs, this waits for it, and the writers of the others go on.
            backoff.wait().await?;
            parts = self.times(search, 0).await?;
            if let Some(at) = self.prove_time(search, &parts).await? {
                return Ok(at);
            }
        }
    }

    /// Returns a time that all partitions have reached, and that has all acknowledged writes. It need not be a moment.
    pub(in crate::router) async fn find_any_time(&self, search: &TimeSearch<'_>) -> Result<Version, Error> {
        let parts = self.times(search, search.not_before).await?;
        let at = latest(parts.iter().map(|part| part.time));
        if parts.iter().any(|part| part.time < at) {
            self.times(search, at).await?;
        }
        Ok(at)
    }

    /// Takes steps 2 and 3. `None`: rows have changed, or may have.
    async fn prove_time(&self, search: &TimeSearch<'_>, first: &[PartTime<'_>]) -> Result<Option<Version>, Error> {
        let at = latest(first.iter().map(|part| part.time));
        if first.len() <= 1 {
            return Ok(Some(at));
        } else if planted(Bug::TimeTakenForMoment) {
            return self.times(search, at).await.map(|_| Some(at));
        }

        let second = self.times(search, 0).await?;
        let first_times: HashMap<_, _> = first.iter().map(|part| (part.place(), part.time)).collect();
        let mut proofs = Vec::new();
        for part in &second {
            // Otherwise the partition was split or merged between the steps.
            let Some(&since) = first_times.get(&part.place()) else { return Ok(None) };
            let until = at.max(part.time);
            if since < until {
                proofs.push(self.is_unchanged_between(search, part, since, until).boxed());
            }
        }

        let all_hold =
            stream::iter(proofs).buffer_unordered(PROOFS_AT_ONCE).try_all(std::future::ready).boxed().await?;
        if all_hold {
            self.caller().count_moment("verified");
        }
        Ok(all_hold.then_some(at))
    }

    /// Makes a partition reach `until`, unless one of its keys has changed between the two times.
    async fn is_unchanged_between(
        &self,
        search: &TimeSearch<'_>,
        part: &PartTime<'_>,
        since: Version,
        until: Version,
    ) -> Result<bool, Error> {
        let deadline = search.steps.deadline();
        let mut after = Some(v1::ChangesPosition { version: since, key: None });
        while Instant::now() < deadline {
            let query = v1::ChangesQuery {
                after,
                keys_only: true,
                wait_ms: PROOF_WAIT_MS,
                until,
                hold: search.hold,
                previous: false,
            };
            let (covered, changes, _) = match self.ask_scope(part.scope, &part.part, query, deadline).await {
                // A pause needs neither the history nor right clocks.
                Err(error) if matches!(error.kind(), ErrorKind::HistoryCompacted | ErrorKind::TooStale) => break,
                answer => answer?,
            };

            let is_whole = covered.span.contains_span(&part.covered.span)
                && covered.tokens.intersect(&part.covered.tokens) == Some(part.covered.tokens);
            let position = changes.position.ok_or_else(mismatched)?;
            let is_at_end = position.version > until || position.version == until && position.key.is_none();
            match changes.changes.first() {
                Some(first) => return Ok(is_whole && first.version > until),
                None if is_at_end || !is_whole => return Ok(is_whole),
                None => after = Some(position),
            }
        }
        Ok(false)
    }

    /// Chooses the time while no row can change. `None`: one has changed anyway.
    async fn time_of_paused(
        &self,
        search: &TimeSearch<'_>,
        parts: &[PartTime<'_>],
        terms: &mut PauseTerms,
    ) -> Result<Option<Version>, Error> {
        let probe = |part: &PartTime<'_>| range_probe(part.scope.keyspace, &part.scope.name, &part.covered, 0, 0);
        let probes: Vec<Probe> = parts.iter().map(probe).collect();
        let began = Instant::now();
        let mut found = None;

        let level = v1::Consistency::Linearizable;
        if let Some(pauses) = self.begin_pauses(probes, level, terms, search.steps.deadline()).await? {
            let at = latest(pauses.times());
            found = pauses.end(at, search.steps.deadline()).await?.then_some(at);
        }
        terms.note_attempt(began.elapsed());
        Ok(found)
    }

    /// Lets a node search, because no client may pause writers. `None` after any failure: the next attempt finds the cause.
    async fn time_from_node(&self, search: &TimeSearch<'_>, parts: &[PartTime<'_>]) -> Option<Version> {
        // That node has just answered, but it may hang now.
        let node = parts.iter().find_map(|part| part.node)?;
        let until = search.steps.deadline_of_first_try();
        let sent = self.caller().send(node, Outgoing { route: None, op: &search.request }, until);
        proved_time(&timeout_at(until, sent).await.ok()?.ok()?.result?)
    }

    /// The time of each partition, once it has reached `until` and no transaction writes its keys.
    async fn times<'a>(&self, search: &'a TimeSearch<'_>, until: Version) -> Result<Vec<PartTime<'a>>, Error> {
        let asked: Vec<_> = search.scopes.iter().map(|scope| self.times_in(search, scope, until).boxed()).collect();
        stream::iter(asked).buffer_unordered(KEYSPACES_AT_ONCE).try_concat().boxed().await
    }

    async fn times_in<'a>(
        &self,
        search: &TimeSearch<'_>,
        scope: &'a KeyScope,
        until: Version,
    ) -> Result<Vec<PartTime<'a>>, Error> {
        let ask = |part: Part| async move {
            if search.leaves_out(scope, &part) {
                let covered = Coverage { span: part.span.clone(), tokens: part.tokens };
                return (part, Ok((covered, None)));
            }

            let query = v1::ChangesQuery { until, hold: search.hold, ..Default::default() };
            let answer = self.ask_scope(scope, &part, query, search.steps.deadline()).await;
            let told = answer.map(|(covered, changes, node)| {
                (covered.clone(), Some(PartTime { scope, part: part.clone(), covered, time: changes.resolved, node }))
            });
            (part, told)
        };

        let mut times = Vec::new();
        let asked =
            self.ask_all(scope.keyspace, scope.keys.clone(), (search.steps, false), ask, |told| times.extend(told));
        asked.await.map_err(|(error, _)| error)?;
        Ok(times)
    }

    /// Asks one partition for its position, or for its first change after one. Also returns the node that has answered.
    pub(in crate::router) async fn ask_scope(
        &self,
        scope: &KeyScope,
        part: &Part,
        query: v1::ChangesQuery,
        deadline: Instant,
    ) -> Result<(Coverage, v1::Changes, Option<NodeId>), Error> {
        let range = Some(query::range_of_span(&part.span));
        let watch = op::Watch { keyspace: scope.name.clone(), range, query, page_bytes: 1, ..Default::default() };
        let reply = self.poll_part(scope.keyspace, part, watch, deadline).await;
        let mut reply = reply.map_err(|error| self.name_silent_partition(error, scope.keyspace, part))?;

        let node = reply.reads.first().map(|read| NodeId(read.node));
        let changes = reply.changes.take().ok_or_else(mismatched)?;
        Ok((query::coverage_of_pb(reply.covered.as_ref())?, changes, node))
    }
}
