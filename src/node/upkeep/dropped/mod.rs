//! Purges dropped keyspaces, the oldest first.
//!
//! | who | when |
//! |---|---|
//! | the leader of the placement driver | their time is over, or the cluster has three quarters of the keyspaces or partitions that it can have |
//! | a node with a replica of one | rows leave less than a sixteenth of its memory, or its memory or disk stays full although the logs have shrunk |
//!
//! A node purges nothing for the buffers of its clients, and no keyspace that would free next to nothing. An early purge
//! waits for the keyspace's [transactions](unfinished).

pub(crate) mod unfinished;

use crate::Node;
use futures_util::FutureExt as _;
use meridian_base::{error::Error, key::KeyspaceId};
use meridian_env as env;
use meridian_placement::{Command, Map, diagnosis::Kind, limits};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{task::JoinHandle, time::Instant};
use unfinished::wait_for_transactions;

/// Pause after a node has asked for a purge: it should see the effect before it asks for the next.
const PAUSE: Duration = Duration::from_secs(1);
/// A full node gets this much time, in which the logs shrink.
const FULL_FOR: Duration = Duration::from_secs(10);
/// An early purge waits this long for transactions. If that fails, other keyspaces go first for the same time.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// Most keyspaces that are purged at a time.
const PURGED_MAX: usize = 64;
/// Early purges help if they can free this part of the limit, or [`HELPFUL_BYTES`].
const HELPFUL_PART: u64 = 256;
const HELPFUL_BYTES: u64 = 16 << 20;
/// For how long the doctor tells of an early purge.
const TOLD_FOR: Duration = Duration::from_secs(3_600);

/// What a node remembers between two looks.
#[derive(Default)]
pub(crate) struct Purger {
    asked_at: Option<Instant>,
    full_since: Option<Instant>,
    /// When this node last purged a keyspace early.
    purged_at: Option<Instant>,
    /// The purges that the map does not show yet. One can be committed after its call has timed out.
    asked: BTreeMap<KeyspaceId, AskedPurge>,
    /// The task that asks the placement driver. It returns the keyspaces whose transactions have not ended.
    purging: Option<JoinHandle<Vec<(KeyspaceId, Error)>>>,
    /// When the last early purge of these keyspaces has failed.
    kept: BTreeMap<KeyspaceId, Instant>,
}

struct AskedPurge {
    name: String,
    needs_room: bool,
}

impl Purger {
    /// Asks the placement driver to purge what is due. If that fails, a later look asks again.
    pub(crate) fn look(&mut self, node: &Arc<Node>, map: &Map) {
        let now = Instant::now();
        let is_full = node.admission.is_disk_full() || node.admission.memory.is_full_at_rest();
        self.full_since = is_full.then(|| self.full_since.unwrap_or(now));
        self.report(node, map);
        self.report_kept(node, map);

        let mut dropped = map.policies().dropped();
        dropped.retain(|(id, _)| self.kept.get(id).is_none_or(|at| now - *at >= WAIT_MAX));
        if dropped.is_empty() || self.purging.is_some() || self.asked_at.is_some_and(|at| now - at < PAUSE) {
            return;
        }

        let early = self.exhausted_limit(node).and_then(|limit| {
            let sizes = Vec::from_iter(dropped.iter().map(|(id, _)| (*id, bytes_here(node, map, *id))));
            oldest_that_helps(&sizes, limit)
        });
        let mut purged = Vec::from_iter(early);
        let knows_time = node.is_clock_checked() && node.is_clock_compared();
        if knows_time && node.driver_group().is_some_and(|group| group.is_leader()) {
            purged.extend(due(map, node.now_ms()));
        }
        if purged.is_empty() {
            return;
        }

        self.asked_at = Some(now);
        self.full_since = None;
        let mut steps = Vec::new();
        for (id, keyspace) in dropped.into_iter().filter(|(id, _)| purged.contains(id)) {
            steps.push((id, node.now_ms() < keyspace.kept_until_ms));
            self.asked.insert(id, AskedPurge { name: keyspace.name.clone(), needs_room: early == Some(id) });
        }

        self.purging = Some(env::spawn(purge(Arc::clone(node), steps)));
    }

    /// The limit of the memory or the disk, if the node has a lasting need for more.
    fn exhausted_limit(&self, node: &Node) -> Option<u64> {
        let admission = &node.admission;
        let stays_full = self.full_since.is_some_and(|at| at.elapsed() >= FULL_FOR);
        if stays_full && admission.is_disk_full() {
            return Some(admission.disk_bytes_max());
        }
        (stays_full || admission.memory.is_almost_full()).then(|| admission.memory.uses().limit)
    }

    /// Tells the log and the doctor why early purges have failed.
    fn report_kept(&mut self, node: &Node, map: &Map) {
        let ended = self.purging.take_if(|task| task.is_finished()).and_then(|task| task.now_or_never()?.ok());
        for (id, error) in ended.unwrap_or_default() {
            self.kept.insert(id, Instant::now());
            node.set_host_fault(Kind::DroppedKept, Some(&error.message));
        }

        // A node that still needs the space has tried again by then.
        let had_any = !self.kept.is_empty();
        self.kept.retain(|id, at| map.policies().dropped.contains_key(&id.0) && at.elapsed() < 3 * WAIT_MAX);
        if had_any && self.kept.is_empty() {
            node.set_host_fault(Kind::DroppedKept, None);
        }
    }

    /// Tells the log and the doctor of the purges that have taken effect.
    fn report(&mut self, node: &Node, map: &Map) {
        if self.purged_at.take_if(|at| at.elapsed() >= TOLD_FOR).is_some() {
            node.set_host_fault(Kind::DroppedPurged, None);
        }

        for (id, asked) in std::mem::take(&mut self.asked) {
            if map.keyspaces().contains_key(&id) {
                let is_dropped = map.policies().dropped().iter().any(|(dropped, _)| *dropped == id);
                self.asked.extend(is_dropped.then_some((id, asked)));
                continue;
            }

            let AskedPurge { name, needs_room } = asked;
            tracing::info!(keyspace = name, needs_room, "the rows of a dropped keyspace are deleted");
            if needs_room {
                self.purged_at = Some(Instant::now());
                // Any user may see findings, but not the names of all keyspaces.
                let cause = "its memory or disk was full; its log names the keyspace";
                node.set_host_fault(Kind::DroppedPurged, Some(cause));
            }
        }
    }
}

/// Purges keyspaces, each of which comes with whether that is early. Returns those that must stay, with the cause.
async fn purge(node: Arc<Node>, steps: Vec<(KeyspaceId, bool)>) -> Vec<(KeyspaceId, Error)> {
    let deadline = Instant::now() + WAIT_MAX;
    let mut kept = Vec::new();
    for (id, is_early) in steps {
        if is_early && let Err(error) = wait_for_transactions(&node, id, deadline.max(Instant::now() + PAUSE)).await {
            kept.push((id, error));
            continue;
        }
        let _seen_in_map = node.driver().execute(&Command::PurgeKeyspace(id), Instant::now() + PAUSE).await;
    }
    kept
}

/// About how many bytes the replicas of a keyspace take on this node.
fn bytes_here(node: &Node, map: &Map, keyspace: KeyspaceId) -> u64 {
    let replicas = map.partitions_of(keyspace).filter_map(|partition| node.partition(partition.id));
    replicas.map(|here| here.gauges()).map(|of| of.held_bytes + of.history_bytes + of.session_bytes).sum()
}

/// Chooses among keyspaces with these sizes, of which the oldest comes first. Many small ones can help together.
fn oldest_that_helps(sizes: &[(KeyspaceId, u64)], limit: u64) -> Option<KeyspaceId> {
    let helpful = (limit / HELPFUL_PART).clamp(1, HELPFUL_BYTES);
    let total: u64 = sizes.iter().map(|(_, bytes)| bytes).sum();
    if total < helpful {
        return None;
    }

    let least = helpful.min(total.div_ceil(sizes.len() as u64));
    sizes.iter().find(|(_, bytes)| *bytes >= least).map(|(id, _)| *id)
}

/// The dropped keyspaces whose time is over, or whose places the cluster needs.
fn due(map: &Map, now_ms: u64) -> Vec<KeyspaceId> {
    let (mut keyspaces, mut partitions) = (map.keyspaces().len(), map.partition_table().len());
    let due = map.policies().dropped().into_iter().take_while(|(id, dropped)| {
        let is_crowded = keyspaces > limits::KEYSPACES_MAX / 4 * 3 || partitions > limits::PARTITIONS_MAX / 4 * 3;
        (keyspaces, partitions) = (keyspaces - 1, partitions - map.partitions_of(*id).count());
        is_crowded || dropped.kept_until_ms <= now_ms
    });
    due.map(|(id, _)| id).take(PURGED_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::{KeyKind, Layout};
    use meridian_placement::{CreateKeyspace, SplitPoints, policies::Dropped};

    #[test]
    fn only_keyspaces_that_free_enough_are_purged_early() {
        let choice = |sizes: &[u64]| {
            let sizes = Vec::from_iter((1..).map(KeyspaceId).zip(sizes.iter().copied()));
            oldest_that_helps(&sizes, 1_000 * HELPFUL_PART).map(|id| id.0)
        };
        assert_eq!(choice(&[9, 900]), None);
        assert_eq!(choice(&[9, 1_000, 50_000]), Some(2));
        assert_eq!(choice(&[0, 400, 400, 400]), Some(2));
    }

    #[test]
    fn a_dropped_keyspace_is_due_when_its_time_is_over() {
        let mut state = crate::testing::formed_state();
        let (name, split_points, avoid) = ("rows".to_owned(), SplitPoints::Even(1), [].into());
        let (kind, layout) = (KeyKind::Bytes, Layout::Hashed);
        state
            .apply(Command::CreateKeyspace(CreateKeyspace { name, kind, layout, replicas: 1, split_points, avoid }))
            .unwrap();
        let id = state.map().keyspace_by_name("rows").unwrap().id;
        state.apply(Command::DropAndKeep(Dropped { name: "rows".into(), kept_until_ms: 5_000 })).unwrap();
        assert_eq!((due(state.map(), 4_999), due(state.map(), 5_000)), (vec![], vec![id]));
    }
}
