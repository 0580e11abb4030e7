//! Puts the state of the checks into the node's condition and its metrics, and counts damage over restarts.

use super::files::unwritten_snapshots;
use crate::{
    damage::{incidents::Place, stopped::Cause},
    parts::Node,
    peers::condition::LISTED_MAX,
};
use meridian_env as env;
use meridian_placement::diagnosis::{Checks, Difference, Kind};
use meridian_telemetry as telemetry;
use std::time::Duration;
use tokio::time::Instant;

/// Most damaged files in the condition.
const FILES_MAX: usize = 2;
/// The last repair is told for this long.
const TOLD_FOR: Duration = Duration::from_secs(24 * 3_600);
/// The value in the log with the times of the latest incidents: milliseconds since 1970, eight little-endian bytes each.
const TIMES_NAME: &str = "damage";
const TIMES_MAX: usize = 100;
/// An incident counts as recent for a week.
const RECENT_MS: u64 = 7 * 24 * 3_600_000;
/// One event can damage many files. So the incidents within this time count once.
const ONE_EVENT: Duration = Duration::from_secs(60);

/// To be called before each ping.
pub(crate) fn publish(node: &Node) {
    let damage = &node.damage;
    let mut checks = Checks { only_reports: !damage.settings.repair, ..Checks::default() };
    let whole_at = damage.runs.lock().whole_at;
    metrics::gauge!(telemetry::VERIFY_AGE_SECONDS)
        .set(node.liveness.runs_for().saturating_sub(whole_at.unwrap_or_default()));
    checks.whole_at_ms = whole_at.map(|at| at.as_millis() as u64);
    checks.obstacle = damage.runs.lock().scrubbed.obstacle.clone().unwrap_or_default();

    let incidents = damage.incidents.lock();
    checks.repairs = incidents.repairs;
    let last = incidents.repaired.back().filter(|(at, _)| at.elapsed() < TOLD_FOR);
    checks.last_repair = last.map(|(_, incident)| incident.what.clone()).unwrap_or_default();
    let files = incidents.open.iter().filter(|(place, _)| !matches!(place, Place::Replica(..)));
    checks.files = files.take(FILES_MAX).map(|(_, incident)| incident.what.clone()).collect();
    drop(incidents);

    report_unusable_files(node);

    let mut stopped = damage.stopped.all();
    stopped.retain(|_, one| one.cause != Cause::Unusable);
    checks.stopped = stopped.keys().take(LISTED_MAX).map(|(id, _)| id.0).collect();
    let unreadable = stopped.iter().filter(|(_, one)| one.cause == Cause::CannotOpen);
    checks.unreadable = unreadable.take(LISTED_MAX).map(|((id, _), _)| id.0).collect();
    checks.cause = stopped.into_values().next().map(|first| first.what).unwrap_or_default();
    for (id, minority) in damage.differences.lock().iter().take(LISTED_MAX) {
        let replicas = minority.iter().map(|replica| Some(replica.id.0)).chain(minority.is_empty().then_some(None));
        checks.differences.extend(replicas.map(|replica| Difference { partition: id.0, replica }));
    }
    node.conditions.update(|own| {
        checks.recent = own.checks.as_ref().map_or(0, |before| before.recent);
        own.checks = Some(checks);
    });
}

fn report_unusable_files(node: &Node) {
    let of_scrub = node.damage.runs.lock().file_error.clone();
    let cause = node.damage.stopped.unusable().or(of_scrub).or_else(|| unwritten_snapshots(node).into_values().next());
    let cause = cause.or_else(|| node.damage.keeping_error.lock().clone());
    node.set_host_fault(Kind::FilesUnusable, cause.as_deref().filter(|_| node.lost_files().is_none()));
}

/// The times of the latest incidents. They outlive the process, because a bad machine is often restarted.
#[derive(Default)]
pub(super) struct Recent {
    /// The newest first. `None` before the first look.
    times_ms: Option<Vec<u64>>,
    /// How many incidents of this process they cover.
    noted: u64,
    /// When this process has last added one.
    noted_at: Option<Instant>,
}

impl Recent {
    pub(super) fn look(&mut self, node: &Node) {
        let times_ms = self.times_ms.get_or_insert_with(|| begin(node));
        let found = node.damage.incidents.lock().found();
        let is_new = std::mem::replace(&mut self.noted, found) < found;

        if is_new && self.noted_at.is_none_or(|at| at.elapsed() >= ONE_EVENT) {
            self.noted_at = Some(Instant::now());
            times_ms.insert(0, node.now_ms());
            times_ms.truncate(TIMES_MAX);
            let value = times_ms.iter().flat_map(|ms| ms.to_le_bytes()).collect();
            if let Err(error) = env::blocking(|| node.storage().engine.put_meta(TIMES_NAME, value)) {
                tracing::warn!(%error, "the time of the damage was not stored");
            }
        }
        let recent = times_ms.iter().filter(|ms| node.now_ms().abs_diff(**ms) < RECENT_MS).count();
        node.conditions.update(|own| own.checks.get_or_insert_default().recent = recent as u32);
    }
}

/// Returns the stored times. Also shows the counters at zero, so that their first step is an increase.
fn begin(node: &Node) -> Vec<u64> {
    for kind in Place::KINDS {
        metrics::counter!(telemetry::DAMAGE_FOUND_TOTAL, "kind" => kind).increment(0);
        metrics::counter!(telemetry::DAMAGE_REPAIRED_TOTAL, "kind" => kind).increment(0);
    }
    metrics::counter!(telemetry::VERIFIED_BYTES_TOTAL).increment(0);
    let stored = node.storage().engine.get_meta(TIMES_NAME).unwrap_or_default();
    stored.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
}
