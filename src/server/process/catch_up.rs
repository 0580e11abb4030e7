//! Follows the replicas of a node until they have caught up after its start, for `/readyz`.
//!
//! Whoever restarts all nodes waits after each one until it is ready. If the next node stopped earlier, partitions with
//! replicas on both would lack a quorum, and their writes would wait.
//!
//! A replica has caught up once it has applied what its leader had committed when this node first heard of it. Newer
//! entries do not count, so a node under load becomes ready, too. But a replica that gets a snapshot begins anew: it has
//! caught up only when it follows the log, and needs no further snapshot.
//!
//! A partition without a leader does not make the node unready for longer than [`LEADERLESS_MAX`]. It does not answer
//! whatever happens to the next node, and the restart of that node may be its repair. If it gets a leader later, the
//! node is unready again until the replica has caught up.

use futures_util::{StreamExt as _, stream};
use meridian_base::key::PartitionId;
use meridian_node::{self as node, Lag, Node};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Pause before leaders are asked again: while the node is not ready, and while it is.
const ASK_EVERY: Duration = Duration::from_millis(100);
const ASK_EVERY_IF_READY: Duration = Duration::from_secs(1);
/// How long a leader may take to answer.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Most leaders that are asked at the same time.
const ASK_AT_ONCE: usize = 32;
/// How long the node waits for a partition whose leader does not answer. An election takes about a second.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);
/// How long the node looks for further replicas after all have caught up. If their logs contain splits, the new
/// partitions appear a moment later.
const LOOK_AFTERWARDS: Duration = Duration::from_secs(5);
/// Most partitions that an answer names.
const NAMED_MAX: usize = 10;

/// Which replicas have caught up since their node was started.
pub(crate) struct CatchUp(Mutex<Progress>);

struct Progress {
    /// The replicas that have not caught up.
    behind: BTreeMap<PartitionId, Behind>,
    caught_up: BTreeSet<PartitionId>,
}

/// A replica that has not caught up.
struct Behind {
    /// The log index that it has to apply. `None`: its leader has not answered yet.
    goal: Option<u64>,
    /// How many snapshots it had installed when the goal was set.
    snapshots: u64,
    /// The entries that it lacks for its goal.
    lacks: u64,
    /// Since when its leader has not answered. At first, the start of the node.
    silent_since: Instant,
}

impl Behind {
    fn new() -> Self {
        Self { goal: None, snapshots: 0, lacks: 0, silent_since: Instant::now() }
    }

    fn delays(&self) -> bool {
        self.silent_since.elapsed() < LEADERLESS_MAX
    }
}

impl CatchUp {
    /// Begins with the replicas that the node had when it stopped.
    pub(crate) fn new(replicas: impl IntoIterator<Item = PartitionId>) -> Arc<Self> {
        let behind = replicas.into_iter().map(|id| (id, Behind::new())).collect();
        Arc::new(Self(Mutex::new(Progress { behind, caught_up: BTreeSet::new() })))
    }

    /// Asks leaders until all replicas have caught up.
    pub(crate) async fn run(self: Arc<Self>, node: Arc<Node>) {
        // Partitions that are created from now on begin empty on all their nodes.
        if self.0.lock().behind.is_empty() {
            return;
        }
        let mut complete_since = Instant::now();
        while !node.is_stopping() && complete_since.elapsed() < LOOK_AFTERWARDS {
            let asked = stream::iter(self.open(&node::voters_here(&node))).map(|id| {
                let (this, node) = (Arc::clone(&self), Arc::clone(&node));
                async move { this.note(id, node::lag(&node, id, Instant::now() + ANSWER_MAX).await) }
            });
            asked.buffer_unordered(ASK_AT_ONCE).collect::<Vec<()>>().await;
            node.set_catching_up(self.lacking());
            if !self.0.lock().behind.is_empty() {
                complete_since = Instant::now();
            }
            sleep(if self.check().is_ok() { ASK_EVERY_IF_READY } else { ASK_EVERY }).await;
        }
    }

    /// Forgets replicas that the node has no more. Returns those whose leaders must be asked.
    fn open(&self, here: &BTreeSet<PartitionId>) -> Vec<PartitionId> {
        let mut progress = self.0.lock();
        progress.behind.retain(|id, _| here.contains(id));
        here.difference(&progress.caught_up).copied().collect()
    }

    /// Notes how far a replica is behind its leader.
    fn note(&self, id: PartitionId, lag: Lag) {
        let mut progress = self.0.lock();
        // A replica that needs no time is never among those behind. So a new partition does not make the node unready.
        let mut behind = progress.behind.remove(&id).unwrap_or_else(Behind::new);
        if lag != Lag::NoLeader {
            behind.silent_since = Instant::now();
        }
        behind.lacks = 0;
        if let Lag::Known { committed, applied, snapshots } = lag {
            if std::mem::replace(&mut behind.snapshots, snapshots) != snapshots {
                behind.goal = None;
            }
            // After a recovery of the partition, its log can be shorter than before.
            let goal = behind.goal.map_or(committed, |goal| goal.min(committed));
            if applied >= goal {
                progress.caught_up.insert(id);
                return;
            }
            behind.goal = Some(goal);
            behind.lacks = goal - applied;
        }
        progress.behind.insert(id, behind);
    }

    fn lacking(&self) -> BTreeMap<PartitionId, u64> {
        self.0.lock().behind.iter().map(|(id, behind)| (*id, behind.lacks)).collect()
    }

    /// Checks that all replicas have caught up, except those without a leader. The error names the others.
    pub(crate) fn check(&self) -> Result<(), String> {
        let progress = self.0.lock();
        let behind = Vec::from_iter(progress.behind.iter().filter(|(_, behind)| behind.delays()).map(|(id, _)| *id));
        check_none("replicas that have not caught up since the start", &behind)
    }
}

/// Checks that a node has the replicas of the one that it replaces. The error names the others.
pub(crate) fn check_inherited(node: &Node) -> Result<(), String> {
    check_none("replicas of the replaced node that are not here yet", &node::inherited(node))
}

/// Checks that the damaged replicas which a node has given up have successors. The error names the others.
pub(crate) fn check_rebuilt(node: &Node) -> Result<(), String> {
    check_none("damaged replicas that are being rebuilt", &node::being_rebuilt(node))
}

fn check_none(what: &str, partitions: &[PartitionId]) -> Result<(), String> {
    if partitions.is_empty() {
        return Ok(());
    }
    let more = if partitions.len() > NAMED_MAX { ", …" } else { "" };
    let named = Vec::from_iter(partitions.iter().take(NAMED_MAX).map(ToString::to_string)).join(", ");
    Err(format!("{what} ({}): {named}{more}", partitions.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const SECOND: Duration = Duration::from_secs(1);

    fn known(committed: u64, applied: u64) -> Lag {
        Lag::Known { committed, applied, snapshots: 0 }
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_has_not_caught_up_between_two_snapshots() {
        let catch_up = CatchUp::new([PartitionId(7)]);
        for (committed, applied, snapshots) in [(100, 10, 0), (500, 200, 1), (900, 600, 2), (950, 899, 2)] {
            catch_up.note(PartitionId(7), Lag::Known { committed, applied, snapshots });
            assert!(catch_up.check().is_err(), "at {applied}");
        }
        assert_eq!(catch_up.lacking(), [(PartitionId(7), 1)].into());
        catch_up.note(PartitionId(7), Lag::Known { committed: 990, applied: 900, snapshots: 2 });
        assert_eq!(catch_up.check(), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_has_to_apply_only_what_was_committed_at_first() {
        let catch_up = CatchUp::new([PartitionId(7), PartitionId(8)]);
        catch_up.note(PartitionId(8), known(5, 5));
        assert_eq!(catch_up.check().unwrap_err(), "replicas that have not caught up since the start (1): p7");
        catch_up.note(PartitionId(7), known(100, 10));
        catch_up.note(PartitionId(7), known(200, 99));
        assert!(catch_up.check().is_err());
        catch_up.note(PartitionId(7), known(300, 100));
        assert_eq!(catch_up.check(), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_partition_without_a_leader_delays_the_node_for_ten_seconds() {
        let catch_up = CatchUp::new([PartitionId(7)]);
        catch_up.note(PartitionId(7), Lag::NoLeader);
        advance(9 * SECOND).await;
        assert!(catch_up.check().is_err());
        advance(SECOND).await;
        assert_eq!(catch_up.check(), Ok(()));
        catch_up.note(PartitionId(7), known(100, 10));
        assert!(catch_up.check().is_err(), "there is a leader again");
        catch_up.note(PartitionId(7), known(50, 50));
        assert_eq!(catch_up.check(), Ok(()), "the partition was recovered from a shorter log");
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_whose_data_is_being_read_delays_the_node_without_a_limit() {
        let catch_up = CatchUp::new([PartitionId(7)]);
        for _ in 0..100 {
            advance(9 * SECOND).await;
            catch_up.note(PartitionId(7), Lag::Opening);
        }
        assert!(catch_up.check().is_err());
        assert!(catch_up.open(&BTreeSet::new()).is_empty());
        assert_eq!(catch_up.check(), Ok(()), "the partition has moved to another node");
    }

    #[tokio::test(start_paused = true)]
    async fn replicas_that_appear_later_count_only_if_they_are_behind() {
        let catch_up = CatchUp::new([]);
        assert_eq!(catch_up.open(&BTreeSet::from([PartitionId(7)])), [PartitionId(7)]);
        catch_up.note(PartitionId(7), known(5, 5));
        assert!(catch_up.open(&BTreeSet::from([PartitionId(7)])).is_empty());
        catch_up.note(PartitionId(8), known(5, 4));
        assert!(catch_up.check().is_err());
    }
}
