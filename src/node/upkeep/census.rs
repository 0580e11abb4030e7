//! The heartbeat's one walk over the replicas of its node.
//!
//! A sleeping replica applies no entry and keeps its leader. So its figures are taken over from the heartbeat before, and it costs
//! only the question whether it still sleeps. All replicas are examined every five seconds, and when the map has changed.

use crate::{Gauges, Node, Partition, peers::liveness::PING_EVERY};
use meridian_base::key::{NodeId, PartitionId};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// A sleeping replica is examined this often.
pub(super) const SLEEPERS_EVERY: Duration = PING_EVERY.saturating_mul(20);

/// The figures of one replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Figures {
    pub(super) id: PartitionId,
    pub(super) is_asleep: bool,
    pub(super) is_leader: bool,
    pub(super) leader: Option<NodeId>,
    pub(super) gauges: Gauges,
    pub(super) log_bytes: u64,
    pub(super) watchers: usize,
    pub(super) lock_waiters: usize,
}

impl Figures {
    fn of(partition: &Partition, is_asleep: bool) -> Self {
        let group = partition.group();
        let leader = group.leadership().leader;
        partition.lock_queues.forget_absent();
        Self {
            id: partition.id,
            is_asleep,
            is_leader: leader == Some(group.replica()),
            leader: leader.map(|leader| leader.node),
            gauges: partition.gauges(),
            log_bytes: group.log_memory_bytes(),
            watchers: partition.watchers().len(),
            lock_waiters: partition.lock_queues.waiters(),
        }
    }
}

/// The figures of all replicas, as of the last heartbeat.
#[derive(Default)]
pub(super) struct Census {
    /// In the order of their ids.
    figures: Vec<Figures>,
    /// When all replicas were last examined, and the version of the map then.
    complete: Option<(Instant, u64)>,
}

impl Census {
    /// Takes the figures anew. Returns the replicas that it has examined: only these can need any upkeep.
    pub(super) fn take(&mut self, node: &Node, map_version: u64) -> Vec<Arc<Partition>> {
        if self.complete.is_none_or(|(at, version)| at.elapsed() >= SLEEPERS_EVERY || version != map_version) {
            self.complete = Some((Instant::now(), map_version));
            self.figures.clear();
        }
        let mut examined = node.partitions();
        let mut before =
            std::mem::replace(&mut self.figures, Vec::with_capacity(examined.len())).into_iter().peekable();
        examined.retain(|partition| {
            while before.next_if(|known| known.id < partition.id).is_some() {}
            let is_asleep = partition.group().is_asleep();
            // Those who wait for a lock do not keep a group awake, and their turns can end.
            let is_quiet = is_asleep && partition.lock_queues.waiters() == 0;
            let kept = before.next_if(|known| known.id == partition.id && known.is_asleep && is_quiet);
            let figures = kept.map(|known| Figures { lock_waiters: 0, ..known });
            self.figures.push(figures.unwrap_or_else(|| Figures::of(partition, is_asleep)));
            kept.is_none()
        });
        examined
    }

    pub(super) fn all(&self) -> &[Figures] {
        &self.figures
    }

    /// The replicas that lead.
    pub(super) fn led(&self) -> impl Iterator<Item = &Figures> {
        self.figures.iter().filter(|figures| figures.is_leader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Disk, PATIENCE, founder, put};
    use meridian_base::feature::Level;
    use meridian_placement::Map;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn a_sleeping_replica_is_examined_rarely_and_a_waking_one_at_once() {
        let work = async |node: Arc<Node>| {
            node.found("c".into(), founder(), 1, Level::LATEST, false, Instant::now() + PATIENCE).await.unwrap();
            put(&node, "a").await;
            sleep(Duration::from_secs(30)).await;
            let mut census = Census::default();
            let mut take = |version| (census.take(&node, version).len(), census.all()[0].gauges.rows);
            assert_eq!([take(1), take(1), take(2), take(2)], [(1, 1), (0, 1), (1, 1), (0, 1)]);
            sleep(SLEEPERS_EVERY).await;
            assert_eq!([take(2), take(2)], [(1, 1), (0, 1)]);
            put(&node, "b").await;
            assert_eq!([take(2), take(2)], [(1, 2), (1, 2)]);
        };
        Disk::new().run_node(1, Map::default(), 0, work).await;
    }
}
