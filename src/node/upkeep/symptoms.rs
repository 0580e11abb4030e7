//! Looks for a hung disk, full links, a far quorum, frequent elections, waiting snapshots, stuck splits, failing reads and busy
//! rows on this node. It puts them into the node's condition, its metrics and its log.
//!
//! The condition gets only values that stay the same while a symptom lasts, because each change is news in a large cluster.

mod busy_rows;

use super::settings;
use crate::{
    Node,
    peers::{condition::Condition, liveness::PING_EVERY},
    reshape::{held_logs, stuck::StuckChanges},
};
use meridian_base::key::NodeId;
use meridian_placement::{Standing, diagnosis::Kind};
use meridian_telemetry as telemetry;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// After this many pings (1 s), the disk is probed and the links are examined.
const ROUND_EVERY_PINGS: u64 = 4;
/// Writes pause for five to ten syncs during a hand-over. With such syncs, that is worse than a leader in the wrong place.
const SLOW_SYNC: Duration = Duration::from_millis(250);
/// A link is reported when it has been full for this long.
const FULL_LINK_AFTER: Duration = Duration::from_secs(4);
/// A quorum is reported when it was too far in this many rounds in a row. A busy node delays single round trips.
const FAR_ROUNDS_MIN: u32 = 8;
/// The round trip to a far quorum is rounded up to a multiple of this.
const FAR_STEP_MS: u32 = 100;
/// Snapshots are reported when one has waited this long for memory. Shorter waits are usual on a node that returns.
const SNAPSHOTS_WAIT_AFTER: Duration = Duration::from_secs(60);
/// Most links and most groups in the condition.
const REPORTED_MAX: usize = 8;

impl Node {
    /// See [`meridian_raft::RaftHub::fork`]. The node must not go on with one.
    #[must_use]
    pub fn fork(&self) -> Option<&str> {
        self.replicas.raft.fork()
    }

    /// The snapshots that this node receives or waits for.
    #[must_use]
    pub fn incoming_snapshots(&self) -> meridian_raft::Incoming {
        self.replicas.raft.incoming()
    }

    /// Notes that a strong read of busy rows, which this node has routed, has reached its deadline.
    pub fn note_failed_read(&self) {
        self.failing_reads.lock().add(Instant::now());
    }
}

fn look_at_reads(node: &Node) {
    let are_failing = node.failing_reads.lock().are_reported(Instant::now());
    node.set_host_fault(Kind::FailingReads, are_failing.then_some("their rows change during each attempt"));
}

/// Reports snapshots that wait for memory, from a long wait on until none waits.
fn look_at_snapshots(node: &Node) {
    let incoming = node.incoming_snapshots();
    let is_long = incoming.waited >= SNAPSHOTS_WAIT_AFTER;
    node.conditions.update(|own| {
        if is_long && !own.snapshots_wait {
            tracing::warn!(waiting = incoming.waiting, "snapshots wait for memory, so this node catches up slowly");
        }
        own.snapshots_wait = is_long || (own.snapshots_wait && incoming.waiting > 0);
    });
}

#[derive(Default)]
pub(super) struct Symptoms {
    pings: u64,
    /// The age of the running sync, without the time in which this process was paused.
    waited: Duration,
    far_rounds: u32,
    /// The nodes whose links are in the metrics.
    published: BTreeSet<NodeId>,
    stuck_changes: StuckChanges,
    busy_rows: busy_rows::BusyRows,
}

impl Symptoms {
    /// To be called with every ping.
    pub(super) fn look(&mut self, node: &Node, partners: &BTreeSet<NodeId>) {
        self.look_at_disk(node);
        held_logs::review(node);
        self.pings += 1;
        if self.pings.is_multiple_of(ROUND_EVERY_PINGS) {
            node.replicas.raft.storage.engine.probe();
            self.look_at_links(node, partners);
            self.look_at_quorums(node, partners);
            look_at_elections(node);
            look_at_snapshots(node);
            self.stuck_changes.look(node);
            look_at_reads(node);
            self.busy_rows.look(node);
            settings::publish(node);
            settings::follow_leases(node, partners);
            node.conditions.update(Condition::expire_unknown_names);
        }
    }

    fn look_at_disk(&mut self, node: &Node) {
        let wait = node.replicas.raft.storage.engine.disk_wait();
        self.waited = wait.running.min(self.waited + 2 * PING_EVERY);
        // After a loss the log answers nothing. All nodes treat that as a hung disk, but operators get the real cause.
        let loss = node.lost_files();
        node.set_host_fault(Kind::FilesLost, loss);
        if loss.is_some() {
            node.admission.set_files_lost();
        }
        metrics::gauge!(telemetry::LOG_SYNC_RUNNING_SECONDS).set(loss.map_or(self.waited, |_| Duration::ZERO));
        let hung_for = (loss.is_some() || self.waited >= wait.hung_after).then_some(self.waited);
        match (node.liveness.disk_hung_for(), hung_for) {
            (None, Some(time)) if loss.is_none() => {
                tracing::warn!("the disk hangs: a sync has not returned for {} s", time.as_secs())
            }
            (Some(time), None) => tracing::info!("the disk answers again, after {} s", time.as_secs()),
            _ => {}
        }
        node.liveness.set_disk_hung_for(hung_for);
        let began_ms = hung_for.map(|time| node.liveness.runs_for().saturating_sub(time).as_millis() as u64);
        node.conditions.update(|own| {
            own.hung_since_ms = began_ms.map(|ms| own.hung_since_ms.unwrap_or(ms));
            own.has_slow_syncs = wait.running.max(wait.latest).max(wait.usual) >= SLOW_SYNC;
        });
    }

    fn look_at_links(&mut self, node: &Node, partners: &BTreeSet<NodeId>) {
        let mut links = node.endpoint.transport().links().figures();
        links.retain(|id, _| partners.contains(id) && node.liveness.is_alive(*id));
        self.published.extend(links.keys());
        let map = node.routing.map();
        // The gauges of a lost link become 0, and go when their node is replaced or removed.
        self.published.retain(|id| {
            let is_present = map.standing_of(*id).is_none_or(Standing::is_present);
            if is_present {
                let link = links.get(id).copied().unwrap_or_default();
                telemetry::links::set(*id, link.round_trip.unwrap_or_default(), link.full_for);
            } else {
                telemetry::links::remove(*id);
            }
            is_present
        });
        let full = links.iter().filter(|(_, link)| link.full_for >= FULL_LINK_AFTER).take(REPORTED_MAX);
        node.conditions.update(|own| {
            for (to, link) in full.clone().filter(|(to, _)| !own.full_links.contains(&to.0)) {
                tracing::warn!(%to, bytes_per_s = link.bytes_per_s, "the link to a node is full");
            }
            own.full_links = full.map(|(to, _)| to.0).collect();
        });
    }

    fn look_at_quorums(&mut self, node: &Node, partners: &BTreeSet<NodeId>) {
        let far = far_quorum(node, partners);
        self.far_rounds = if far.is_some() { self.far_rounds.saturating_add(1) } else { 0 };
        let far_ms = far.filter(|_| self.far_rounds >= FAR_ROUNDS_MIN).map(|time| time.as_millis() as u32);
        if self.far_rounds == FAR_ROUNDS_MIN {
            tracing::warn!(
                round_trip_ms = far_ms,
                "a quorum is too far for this node to lead; see `meridian cluster doctor`"
            );
        }
        metrics::gauge!(telemetry::QUORUM_TOO_FAR).set(u32::from(far_ms.is_some()));
        node.conditions.update(|own| own.far_quorum_ms = far_ms.map(|ms| ms.next_multiple_of(FAR_STEP_MS)));
    }
}

/// The longest round trip from a replica here to its quorum, if two of them do not fit into a leader's lease.
fn far_quorum(node: &Node, partners: &BTreeSet<NodeId>) -> Option<Duration> {
    let is_far = |round_trip: &Duration| 2 * *round_trip >= node.replicas.raft.config().lease();
    let farthest = partners.iter().filter_map(|id| node.liveness.round_trip(*id)).max().filter(is_far)?;
    let partitions = node.partitions().into_iter().map(|partition| partition.group().quorum_round_trip());
    let longest = partitions.chain(node.driver_group().map(|group| group.quorum_round_trip())).max()?;
    Some(longest.min(farthest)).filter(is_far)
}

fn look_at_elections(node: &Node) {
    let groups = node.elections.lock().unsteady();
    metrics::gauge!(telemetry::RAFT_GROUPS_UNSTEADY).set(groups.len() as f64);
    node.conditions.update(|own| {
        if own.unsteady.is_empty() && !groups.is_empty() {
            tracing::warn!(groups = groups.len(), "elections are frequent: this node repeatedly loses leaderships");
        }
        own.unsteady = groups.iter().take(REPORTED_MAX).map(|group| group.0).collect();
    });
}
