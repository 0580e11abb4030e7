//! Reads busy rows while their leaders pause the writes. Only the router of a node does this, so no client can hold up writers.
//!
//! 1. Each leader begins a pause, and answers when no write of the rows is under way and no transaction locks them.
//! 2. The rows are read as usual. For a snapshot, the latest time of the leaders is chosen instead.
//! 3. Each leader reaches that time, if there is one. It proves that the rows have not changed since its first answer, and ends the pause.
//!
//! So the rows had exactly this state, in all partitions, from the end of step 1 to the beginning of step 3.

use super::{
    Keys, Reading, conclude,
    parts::{self, PartRead},
    probes::{Probe, Probed, probes_of_keys},
};
use crate::router::{Router, caller::Caller};
use meridian_base::{
    error::{Error, ErrorKind},
    key::Version,
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_proto::{
    op::{Answer, BeginPause, EndPause, PauseStep},
    v1,
};
use std::time::Duration;
use tokio::time::Instant;

/// A pause lapses after this time at the earliest. It usually ends much earlier, unless this node stalls.
const LAPSE_MIN: Duration = Duration::from_millis(200);
/// The longest pause that a reader asks for. Each leader adds the time for its own writes in flight.
const LAPSE_MAX: Duration = Duration::from_secs(3);
/// A pause lasts for about three rounds like a verify, and a page reads its partitions one after the other.
const VERIFIES_PER_LAPSE: u32 = 6;
/// A page that has left its paused keys pauses this many times more partitions.
const WIDENING: usize = 4;

/// What the pauses of one read have in common.
pub(super) struct PauseTerms {
    /// The age of the read. It keeps that, so that it goes before more and more writers.
    since: Version,
    lapse: Duration,
    /// Once a page has left its paused keys: the number of partitions in which it pauses all its keys.
    partitions: Option<usize>,
}

impl PauseTerms {
    /// `verify_time` is how long the verify of the read took. It tells how far away the leaders are.
    pub(super) fn new(since: Version, verify_time: Duration) -> Self {
        Self { since, lapse: LAPSE_MAX.min(LAPSE_MIN + VERIFIES_PER_LAPSE * verify_time), partitions: None }
    }

    /// Lengthens the next pause. An attempt takes longer than its lapse if one of the leaders has a slow disk.
    pub(super) fn note_attempt(&mut self, took: Duration) {
        self.lapse = LAPSE_MAX.min(2 * self.lapse.max(took));
    }
}

/// The pauses that may have begun. If a read fails or its caller leaves, dropping this ends them.
pub(super) struct OpenPauses<C: Caller> {
    router: Router<C>,
    options: v1::ReadOptions,
    /// Each with the id of its pause.
    probes: Vec<(u64, Probe)>,
    /// The answer to each, once all have begun.
    begun: Vec<Probed>,
}

impl<C: Caller> OpenPauses<C> {
    fn requests(&self, step: impl Fn(usize, u64) -> PauseStep) -> Vec<Probe> {
        self.probes.iter().enumerate().map(|(at, (id, probe))| probe.with_pause(step(at, *id))).collect()
    }

    /// `None`: a partition was split meanwhile, or a leader has no pause that holds.
    async fn ask(&self, requests: Vec<Probe>, deadline: Instant) -> Result<Option<Vec<Probed>>, Error> {
        let holds = |answer: &Probed| answer.holds && answer.read.is_reserved;
        match self.router.probe_all(requests, &self.options, &|| deadline).await {
            Ok(answers) => Ok(answers.iter().all(holds).then_some(answers)),
            Err(error) if error.kind() == ErrorKind::CrossPartition => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The time of each partition. No paused row has a higher version.
    pub(super) fn times(&self) -> impl Iterator<Item = Version> {
        self.begun.iter().map(|answer| answer.time)
    }

    /// Takes step 3, with the time of a snapshot or with 0. Returns whether all rows are unchanged.
    pub(super) async fn end(mut self, close_at: Version, deadline: Instant) -> Result<bool, Error> {
        let ends = self.requests(|at, id| {
            let v1::ReadInfo { partition, applied_index, .. } = self.begun[at].read;
            PauseStep::End(EndPause { id, partition, from: applied_index, close_at })
        });
        let is_proved = self.ask(ends, deadline).await?.is_some();
        if is_proved {
            self.probes.clear();
        }
        Ok(is_proved || planted(Bug::BrokenPauseBelieved))
    }
}

impl<C: Caller> Drop for OpenPauses<C> {
    fn drop(&mut self) {
        if self.probes.is_empty() || tokio::runtime::Handle::try_current().is_err() {
            return;
        }

        // Each in a task of its own, so that a partition without a leader does not delay the others.
        let deadline = Instant::now() + LAPSE_MAX;
        for request in self.requests(|_, id| PauseStep::End(EndPause { id, ..Default::default() })) {
            let router = self.router.clone();
            let options = self.options.clone();
            self.router.clean_ups().spawn(async move {
                let _lapses = router.probe(request, &options, deadline).await;
            });
        }
    }
}

impl<C: Caller> Router<C> {
    /// Takes step 1 for the keys of these probes. `None`: one of the pauses has not begun.
    pub(super) async fn begin_pauses(
        &self,
        probes: Vec<Probe>,
        level: v1::Consistency,
        terms: &PauseTerms,
        deadline: Instant,
    ) -> Result<Option<OpenPauses<C>>, Error> {
        let options = v1::ReadOptions { consistency: level as i32, ..Default::default() };
        let probes = probes.into_iter().map(|probe| (env::random_u64(), probe)).collect();
        let mut open = OpenPauses { router: self.clone(), options, probes, begun: Vec::new() };

        let lapse_ms = terms.lapse.as_millis() as u32;
        let begins = open.requests(|_, id| PauseStep::Begin(BeginPause { id, since: terms.since, lapse_ms }));
        let Some(begun) = open.ask(begins, deadline).await? else { return Ok(None) };
        open.begun = begun;
        Ok(Some(open))
    }

    /// Reads again the rows of `earlier`, which have changed. `None`: they have changed again.
    pub(super) async fn read_paused(
        &self,
        reading: &mut dyn Reading,
        earlier: &[PartRead],
        terms: &mut PauseTerms,
    ) -> Result<Option<Answer>, Error> {
        let target = reading.target();
        let keys = self.keys_to_pause(reading, earlier, terms);
        let probes = probes_of_keys(&self.routing().map(), &target, &keys);
        let Some(open) = self.begin_pauses(probes, target.level, terms, reading.deadline()).await? else {
            return Ok(None);
        };

        let (mut answer, parts) = reading.read().await?;
        if conclude(&mut answer, &parts) {
            return Ok(Some(answer));
        }
        if !parts::to_verify(&parts).iter().all(|part| part.lies_in(&keys)) {
            let widened = terms.partitions.map(|partitions| partitions.saturating_mul(WIDENING));
            terms.partitions = widened.or_else(|| Some(parts::partitions_of(&parts)));
            return Ok(None);
        }

        super::label(&mut answer, true);
        Ok(open.end(0, reading.deadline()).await?.then_some(answer))
    }

    /// A page pauses only the keys that it has needed before, so that the rest of its range stays free.
    fn keys_to_pause(&self, reading: &dyn Reading, earlier: &[PartRead], terms: &PauseTerms) -> Keys {
        let map = self.routing().map();
        if let Some(partitions) = terms.partitions {
            return reading.keys(&map, partitions);
        }
        match (reading.keys(&map, usize::MAX), parts::hull_of(parts::to_verify(earlier))) {
            (Keys::Range(all), Some(needed)) => Keys::Range(all.intersect(&needed)),
            (all, _) => all,
        }
    }
}
