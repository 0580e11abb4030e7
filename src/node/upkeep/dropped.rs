//! Purges dropped keyspaces, the oldest first.
//!
//! | who | when |
//! |---|---|
//! | the leader of the placement driver | their time is over, or the cluster has three quarters of the keyspaces or partitions that it can have |
//! | a node with a replica of one | less than a sixteenth of its memory is left, or its memory or disk stays full although the logs have shrunk |

use crate::Node;
use meridian_base::key::KeyspaceId;
use meridian_env as env;
use meridian_placement::{Command, Map, limits};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// Pause after a node has asked for a purge: it should see the effect before it asks for the next.
const PAUSE: Duration = Duration::from_secs(1);
/// A full node gets this much time, in which the logs shrink.
const FULL_FOR: Duration = Duration::from_secs(10);
/// Most keyspaces that are purged at a time.
const PURGED_MAX: usize = 64;

/// What a node remembers between two looks.
#[derive(Default)]
pub(crate) struct Purger {
    asked_at: Option<Instant>,
    full_since: Option<Instant>,
}

impl Purger {
    /// Asks the placement driver to purge what is due. If that fails, a later look asks again.
    pub(crate) fn look(&mut self, node: &Arc<Node>, map: &Map) {
        let now = Instant::now();
        self.full_since = node.full().is_some().then(|| self.full_since.unwrap_or(now));
        let dropped = map.policies().dropped();
        if dropped.is_empty() || self.asked_at.is_some_and(|at| now - at < PAUSE) {
            return;
        }
        let is_here = |id: &KeyspaceId| map.partitions_of(*id).any(|partition| node.partition(partition.id).is_some());
        let needs_room =
            node.admission.memory.is_almost_full() || self.full_since.is_some_and(|at| now - at >= FULL_FOR);
        let mut purged: Vec<_> =
            dropped.iter().map(|(id, _)| *id).filter(|id| needs_room && is_here(id)).take(1).collect();
        let knows_time = node.is_clock_checked() && node.is_clock_compared();
        if knows_time && node.driver_group().is_some_and(|group| group.is_leader()) {
            purged.extend(due(map, node.now_ms()));
        }
        if purged.is_empty() {
            return;
        }
        (self.asked_at, self.full_since) = (Some(now), None);
        let named = dropped.into_iter().filter(|(id, _)| purged.contains(id));
        let (node, named): (_, Vec<_>) = (Arc::clone(node), named.map(|(id, of)| (id, of.name.clone())).collect());
        env::spawn(async move {
            for (id, name) in named {
                if node.driver().execute(&Command::PurgeKeyspace(id), now + PAUSE).await.is_ok() {
                    tracing::info!(keyspace = name, needs_room, "the rows of a dropped keyspace are deleted");
                }
            }
        });
    }
}

/// The dropped keyspaces whose time is over, or whose places the cluster needs.
fn due(map: &Map, now_ms: u64) -> Vec<KeyspaceId> {
    let (mut keyspaces, mut partitions) = (map.keyspaces().len(), map.partition_table().len());
    let due = map.policies().dropped().into_iter().take_while(|(id, dropped)| {
        let is_crowded = keyspaces > limits::at_level(limits::KEYSPACES_MAX, map.feature_level()) / 4 * 3
            || partitions > limits::PARTITIONS_MAX / 4 * 3;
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
