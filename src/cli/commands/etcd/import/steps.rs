//! The order of the steps of an import: with `--follow`, and up to the switch.

use super::{
    changes::Changes,
    holders::{self, Readings},
    leases::Leases,
    pass::{self, Oversized, Pass},
    progress::Progress,
    source::Source,
    target::Target,
};
use crate::failure::Failure;
use anyhow::anyhow;
use indicatif::HumanCount;
use meridian_base::{key::printable, words::counted};
use std::{convert::Infallible, time::Duration};
use tokio::time::{Instant, sleep};

/// How often the source is asked for its revision, and how often for its leases.
const LOOK_EVERY: Duration = Duration::from_millis(200);
const LEASES_EVERY: Duration = Duration::from_secs(3);
/// Without `--follow`: most passes that a compaction of the source may spoil, and most comparisons that may find differences.
const PASSES_MAX: usize = 3;
/// With `--follow`: the pause before the keys are compared again after a compaction.
const PASS_PAUSE: Duration = Duration::from_secs(1);
/// Most times that the leases are read while their holders are awaited. Two are usual.
pub(super) const READINGS_MAX: usize = 6;

/// An import that has begun.
pub(super) struct Steps<'a> {
    pub(super) source: &'a Source,
    pub(super) target: Target,
    pub(super) progress: &'a Progress,
    pub(super) leases: Leases,
    /// As of the latest pass.
    pub(super) oversized: Oversized,
    /// The leases when the clients were last known to run, or at the start.
    pub(super) first_readings: Readings,
}

impl Steps<'_> {
    /// Keeps the store current for as long as the command runs.
    pub(super) async fn follow(&mut self) -> Result<Infallible, Failure> {
        self.copy_leases().await?;
        loop {
            if let Some(revision) = self.pass(self.source.revision().await?, "copying").await?.revision {
                if self.oversized.count > 0 {
                    self.progress.say(&format!("warning: not copied: {}", self.oversized.text(&self.target)));
                }
                self.follow_from(revision).await?;
            }
            self.note_compaction();
            sleep(PASS_PAUSE).await;
        }
    }

    /// Returns when the source no longer has the next changes.
    async fn follow_from(&mut self, revision: i64) -> Result<(), Failure> {
        let mut changes = Changes::after(revision, false);
        let mut listed_at = None;
        while changes.catch_up(self.source, &mut self.target, self.progress).await? {
            if listed_at.is_none_or(|at: Instant| at.elapsed() >= LEASES_EVERY) {
                if self.leases.read(self.source).await? {
                    self.leases.write(&mut self.target).await?;
                }
                if listed_at.replace(Instant::now()).is_none() {
                    self.progress.say(&format!(
                        "{} is current, and follows the etcd. Do not switch yet: stop the clients of the etcd, end this \
                         command with Ctrl-C, and run it again without --follow",
                        self.target.name
                    ));
                }
            }
            let keys = HumanCount(self.target.state.keys);
            self.progress.set(format!("following: {}, at revision {}", counted(keys, "key"), changes.revision));
            sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    /// Makes the store equal to the source, and proves that by a comparison. Returns the changes that follow, and since when
    /// no client has written.
    pub(super) async fn copy_and_compare(&mut self) -> Result<(Changes, Instant), Failure> {
        self.copy_leases().await?;
        self.first_readings = Readings::take(self.source).await?;
        let (mut changes, mut is_compared, idle_since) = self.copy().await?;
        if changes.written.take().is_some() {
            self.first_readings = Readings::take(self.source).await?;
        }
        for _ in 0..PASSES_MAX {
            if is_compared {
                break;
            }
            let pass = self.pass(changes.revision, "comparing").await?;
            if pass.revision.is_none() {
                return Err(self.still_changes("it has compacted the revision that was being compared"));
            }
            is_compared = pass.differences == 0;
        }
        if !is_compared {
            return Err(anyhow!("{} differs from the etcd again after each repair", self.target.name).into());
        }
        Ok((changes, idle_since))
    }

    /// Brings the store to the current revision of the source. Also returns whether it was there already, and since when no
    /// client has written.
    async fn copy(&mut self) -> Result<(Changes, bool, Instant), Failure> {
        for _ in 0..PASSES_MAX {
            let first = self.source.revision().await?;
            let began = Instant::now();
            let pass = self.pass(first, "copying").await?;
            let mut changes = Changes::after(first, true);
            if pass.revision.is_some() && changes.catch_up(self.source, &mut self.target, self.progress).await? {
                let is_compared = pass.differences == 0 && changes.revision == first;
                let idle_since = if changes.written.is_some() { Instant::now() } else { began };
                return Ok((changes, is_compared, idle_since));
            }
            self.note_compaction();
        }
        Err(self.still_changes("it compacts its revisions faster than they are copied"))
    }

    /// Stays current until `until`. Fails as soon as a client writes to the source.
    pub(super) async fn stay_idle(&mut self, changes: &mut Changes, until: Instant) -> Result<(), Failure> {
        self.wait(changes, until, "writes to the etcd").await
    }

    /// Stays current until the leases with a short TTL are abandoned. Fails if a client renews a lease. Returns the last readings.
    pub(super) async fn await_holders(&mut self, changes: &mut Changes) -> Result<Readings, Failure> {
        let mut readings = Readings::default();
        for _ in 0..READINGS_MAX {
            readings = Readings::take(self.source).await?;
            if let Some(id) = readings.renewed_since(&self.first_readings) {
                return Err(self.still_held(id).await?);
            }
            let Some(until) = readings.awaited_until() else { break };
            self.wait(changes, until, "renews a lease").await?;
        }
        Ok(readings)
    }

    async fn still_held(&self, lease: i64) -> Result<Failure, Failure> {
        let keys = holders::keys_of(self.source, lease).await?;
        let key = keys.iter().min().map_or_else(String::new, |key| format!(", which has the key {}", printable(key)));
        Ok(Failure::ConditionNotMet(format!(
            "not safe to switch: a client of the etcd still renews the lease {lease:016x}{key}. A lock or an election would get \
             a second holder here. Stop that client, and run this command again. A new leader of the etcd also renews all leases"
        )))
    }

    /// `doing` is what no client may do meanwhile.
    async fn wait(&mut self, changes: &mut Changes, until: Instant, doing: &str) -> Result<(), Failure> {
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if !changes.catch_up(self.source, &mut self.target, self.progress).await? {
                return Err(self.still_changes("it has compacted new revisions"));
            }
            if let Some(key) = &changes.written {
                return Err(self.still_changes(&format!("a client has just written {key}")));
            }
            if left.is_zero() {
                return Ok(());
            }
            self.progress.set(format!("checking that no client {doing}: {} s left", left.as_secs() + 1));
            sleep(left.min(LOOK_EVERY)).await;
        }
    }

    /// Lets the store answer. No client may have written since the comparison.
    pub(super) async fn open(&mut self, changes: &mut Changes) -> Result<(), Failure> {
        // In this order, each lease that the list lacks has taken its keys with it.
        self.copy_leases().await?;
        self.stay_idle(changes, Instant::now()).await?;
        self.target.open().await
    }

    async fn copy_leases(&mut self) -> Result<(), Failure> {
        self.progress.set("copying the leases".to_owned());
        self.leases.read(self.source).await?;
        self.leases.write(&mut self.target).await
    }

    async fn pass(&mut self, revision: i64, doing: &str) -> Result<Pass, Failure> {
        let mut pass = pass::run(self.source, &mut self.target, revision, self.progress, doing).await?;
        self.oversized = std::mem::take(&mut pass.oversized);
        Ok(pass)
    }

    fn note_compaction(&self) {
        self.progress.say("the etcd no longer has the changes that the store lacks; comparing all keys to find them");
    }

    fn still_changes(&self, evidence: &str) -> Failure {
        Failure::ConditionNotMet(format!(
            "not safe to switch: the etcd still changes; {evidence}. Stop its clients, and run this command again. Until \
             then, --follow keeps {} current",
            self.target.name
        ))
    }
}
