//! Has the damaged replicas of this node made again from the others.
//!
//! 1. The replica stops, and the node keeps its files [aside].
//! 2. When [`View::removal_of`] allows it, the node asks the placement driver to take the replica out of its group.
//! 3. When the map no longer has it, `follow_map` destroys it.
//! 4. The planner gives the partition a new replica, on this node or on another.

use crate::{
    damage::{
        incidents::Place,
        stopped::{Cause, Key},
    },
    health,
    parts::Node,
};
use meridian_base::{
    key::{PartitionId, Replica},
    plant::{self, Bug, planted},
};
use meridian_env as env;
use meridian_log::{Record, aside};
use meridian_placement::{Command, diagnosis::View};
use meridian_raft::AnyGroup;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// Most time for all requests of one look to the placement driver.
const REMOVALS_DEADLINE: Duration = Duration::from_secs(6);
/// Pause between two looks at the files that are kept aside.
const SWEEP_ASIDE_EVERY: Duration = Duration::from_secs(10);

/// A planted bug must reach the checkers that it is there to test.
pub(super) fn is_test_of_checkers() -> bool {
    plant::is_any_planted() && !planted(Bug::RepairedReplicaVotesEarly)
}

/// Stops a replica whose state is wrong. If it leads, the others elect a new leader.
pub(super) fn stop(node: &Node, group: &AnyGroup, cause: Cause, what: &str) {
    if is_test_of_checkers() || node.lost_files().is_some() {
        return;
    }
    let here = node.partition(group.id());
    if node.damage.stopped.stop(group, here.as_ref().map_or(0, |here| here.known_from), cause, what) {
        node.damage.incidents.lock().begin(Place::Replica(group.id(), group.replica().id), what);
        here.iter().for_each(|here| here.watchers().wake_all());
        node.follow_map.notify_one();
        node.ping_now.notify_one();
    }
}

/// The partitions that have given up a damaged replica of this node, and do not have its successor yet.
#[must_use]
pub fn being_rebuilt(node: &Node) -> Vec<PartitionId> {
    let map = node.routing.map();
    let has_left =
        |(id, replica): &Key| map.partition(*id).is_some_and(|now| now.target.iter().all(|one| one.id != *replica));
    damaged_replicas(node).into_iter().filter(has_left).map(|(id, _)| id).collect()
}

fn damaged_replicas(node: &Node) -> Vec<Key> {
    let key = |place| if let Place::Replica(id, replica) = place { Some((id, replica)) } else { None };
    node.damage.incidents.lock().places().into_iter().filter_map(key).collect()
}

#[derive(Default)]
pub(super) struct Rebuilds {
    /// The stopped replicas whose files are kept aside.
    kept: BTreeSet<Key>,
    swept_at: Option<Instant>,
}

impl Rebuilds {
    pub(super) async fn look(&mut self, node: &Node) {
        let stopped = node.damage.stopped.all();
        if !stopped.is_empty() {
            node.follow_map.notify_one();
        }
        self.kept.retain(|key| stopped.get(key).is_some_and(|one| one.cause.needs_rebuild()));
        for (key @ (id, replica), one) in stopped.iter().filter(|(_, one)| one.cause.needs_rebuild()) {
            node.damage.incidents.lock().begin(Place::Replica(*id, *replica), &one.what);
            if node.replicas.is_shut_down(*id, *replica) && self.kept.insert(*key) {
                keep_aside(node, *key);
                self.swept_at = None;
            }
        }
        if self.swept_at.is_none_or(|at| at.elapsed() >= SWEEP_ASIDE_EVERY) {
            self.swept_at = Some(Instant::now());
            sweep_aside(node);
        }
        if !self.kept.is_empty() && planted(Bug::RepairedReplicaVotesEarly) {
            return self.kept.iter().for_each(|key| empty_in_place(node, *key));
        }
        let deadline = Instant::now() + REMOVALS_DEADLINE;
        for command in self.next_steps(node) {
            let answer = node.driver().execute(&command, deadline).await;
            tracing::info!(?command, ?answer, "a damaged replica is removed from its partition, and rebuilt");
        }
    }

    /// Ends the incidents that are over, and returns the removals that are due.
    fn next_steps(&self, node: &Node) -> Vec<Command> {
        let damaged = damaged_replicas(node);
        if damaged.is_empty() {
            return Vec::new();
        }
        let stopped = node.damage.stopped.all();
        let map = node.routing.map();
        let facts = health::node_facts(node, &map);
        let view = View::new(&map, &facts, &BTreeSet::new());
        for (id, replica) in damaged.into_iter().filter(|key| !stopped.contains_key(key)) {
            if map.partition(id).is_none_or(|partition| view.is_complete(partition)) {
                node.damage.incidents.lock().end(&Place::Replica(id, replica));
            }
        }
        if !node.damage.may_repair() {
            return Vec::new();
        }

        let removal =
            |&(id, replica): &Key| view.removal_of(map.partition(id)?, Replica { id: replica, node: node.id() });
        self.kept.iter().filter_map(removal).map(Command::Step).collect()
    }
}

fn has_room(node: &Node) -> bool {
    !node.admission.is_disk_full() && node.conditions.told_here(|own| own.disk_left_percent.is_none())
}

/// A failure does not delay the repair: a sound majority has all that these files have.
fn keep_aside(node: &Node, key @ (id, replica): Key) {
    let Some(disk) = node.disk.as_ref().filter(|_| has_room(node)) else { return };
    let [.., snapshots] = &disk.folders;
    let found = node.replicas.recovered(id, replica).unwrap_or_default();
    match env::blocking(|| aside::keep_replica(&snapshots.path, &*node.storage().engine, key, &found, node.now_ms())) {
        Ok(path) => {
            tracing::info!(partition = %id, path = %path.display(), "the files of a damaged replica are kept aside")
        }
        Err(error) => tracing::warn!(partition = %id, %error, "the files of a damaged replica could not be kept aside"),
    }
}

fn sweep_aside(node: &Node) {
    let Some(disk) = &node.disk else { return };
    let sweep = || disk.folders.iter().try_for_each(|folder| aside::sweep(&folder.path, node.now_ms(), has_room(node)));
    if let Err(error) = env::blocking(sweep) {
        tracing::warn!(%error, "files that were kept aside could not be removed");
    }
}

/// The planted bug.
fn empty_in_place(node: &Node, key @ (id, replica): Key) {
    node.storage().engine.submit(id, replica, Record::Truncate { from: 0 }, None);
    node.replicas.forget_recovered(id, replica);
    node.damage.stopped.end_if(key, || true);
}
