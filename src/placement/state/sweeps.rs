//! The command that removes [ended](crate::ended) nodes and quotas from the map.

use super::{ChangedIds, State};
use crate::{
    access::ANONYMOUS,
    command::{Command, Reply},
    ended::{CROWDED_QUOTA_KEPT_MS, Ended, NODE_KEPT_MS, QUOTA_KEPT_MS, Sweep},
    limits,
    map::ETCD_KEYSPACE,
    policies::{Owner, Quota},
};
use meridian_base::key::NodeId;
use std::collections::{BTreeMap, BTreeSet};

impl State {
    /// The sweep to propose at this time, if one would change anything.
    #[must_use]
    pub fn due_sweep(&self, now_ms: u64) -> Option<Command> {
        let is_crowded = self.map.policies().quotas().count() > limits::QUOTAS_MAX / 4 * 3;
        let quota_kept_ms = if is_crowded { CROWDED_QUOTA_KEPT_MS } else { QUOTA_KEPT_MS };
        let sweep = Sweep { now_ms, node_kept_ms: NODE_KEPT_MS, quota_kept_ms };
        let mut kept = self.find_ended(now_ms);
        take_due(&mut kept, sweep);
        (kept != self.ended).then_some(Command::Sweep(sweep))
    }

    pub(super) fn sweep(&mut self, sweep: Sweep, change: &mut ChangedIds) -> Reply {
        self.ended = self.find_ended(sweep.now_ms);
        let due = take_due(&mut self.ended, sweep);
        for id in due.nodes.into_keys() {
            self.map.remove_node(NodeId(id));
            self.map.policies_mut().highest_forgotten_node = self.map.policies().highest_forgotten_node.max(id);
            change.nodes.insert(NodeId(id));
        }
        let keyspaces = due.keyspace_quotas.keys().map(|name| Owner::Keyspace(name));
        for owner in keyspaces.chain(due.user_quotas.keys().map(|name| Owner::User(name))) {
            self.map.policies_mut().set_quota(owner, Quota::default());
            change.settings = true;
        }
        Reply::Reported { changed: change.len() > 0 }
    }

    /// Lets the time of a quota begin again, because its name is in use.
    pub(super) fn renew_quota(&mut self, owner: Owner<'_>) {
        match owner {
            Owner::Keyspace(name) => self.ended.keyspace_quotas.remove(name),
            Owner::User(name) => self.ended.user_quotas.remove(name),
        };
    }

    /// All that has ended. What no earlier sweep has found gets the time `now_ms`.
    fn find_ended(&self, now_ms: u64) -> Ended {
        let map = &self.map;
        let since = |known: Option<&u64>| known.copied().unwrap_or(now_ms);
        let mut ended = Ended::default();
        for node in map.nodes().values() {
            if !node.standing.is_present() && map.partitions_on(node.id).next().is_none() {
                ended.nodes.insert(node.id.0, since(self.ended.nodes.get(&node.id.0)));
            }
        }
        // A dropped keyspace can be restored, and the first request of etcd's API creates the default store.
        let dropped = map.policies().dropped.values().map(|dropped| dropped.name.as_str());
        let may_come: BTreeSet<&str> = dropped.chain([ETCD_KEYSPACE]).collect();
        for (owner, _) in map.policies().quotas() {
            match owner {
                Owner::Keyspace(name) if map.keyspace_by_name(name).is_none() && !may_come.contains(name) => {
                    ended.keyspace_quotas.insert(name.to_owned(), since(self.ended.keyspace_quotas.get(name)));
                }
                Owner::User(name) if map.users().account(name).is_none() && name != ANONYMOUS => {
                    ended.user_quotas.insert(name.to_owned(), since(self.ended.user_quotas.get(name)));
                }
                Owner::Keyspace(_) | Owner::User(_) => {}
            }
        }
        ended
    }
}

/// Removes and returns everything whose time is over.
fn take_due(ended: &mut Ended, sweep: Sweep) -> Ended {
    fn take<K: Ord>(times: &mut BTreeMap<K, u64>, kept_ms: u64, now_ms: u64) -> BTreeMap<K, u64> {
        let is_due = |(_, since_ms): &(K, u64)| since_ms.saturating_add(kept_ms) <= now_ms;
        let (due, kept) = std::mem::take(times).into_iter().partition(is_due);
        *times = kept;
        due
    }
    Ended {
        nodes: take(&mut ended.nodes, sweep.node_kept_ms, sweep.now_ms),
        keyspace_quotas: take(&mut ended.keyspace_quotas, sweep.quota_kept_ms, sweep.now_ms),
        user_quotas: take(&mut ended.user_quotas, sweep.quota_kept_ms, sweep.now_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        MapDelta, Refusal, RegisterNode, Standing,
        policies::{Dropped, SetQuota},
        state::{
            KeptPartition, Survival,
            tests::{changes_nothing, cluster, create},
        },
    };
    use meridian_base::key::hex;
    use meridian_base::key::{DRIVER, PartitionId, ReplicaId};

    /// Applies the sweep that is due, as a new leader that has started from a snapshot. Returns whether there was one.
    fn sweep_at(state: &mut State, now_ms: u64) -> bool {
        *state = State::decode(&state.encode()).unwrap();
        let Some(sweep) = state.due_sweep(now_ms) else { return false };
        let mut copy = state.map().clone();
        state.apply(Command::decode(&sweep.encode()).unwrap()).unwrap();
        let _applied = copy.apply(MapDelta::decode(&state.delta_since(copy.version()).unwrap().encode()).unwrap());
        assert_eq!(&copy, state.map());
        assert_eq!(state.due_sweep(now_ms), None);
        true
    }

    /// Start number `start` of a node that keeps no data.
    fn process(start: u64) -> RegisterNode {
        RegisterNode {
            cluster_id: String::new(),
            uuid: format!("ffffffff-0000-4000-8000-{start:012}"),
            address: "memory:7170".into(),
            zone: String::new(),
            weight_milli: 0,
            previous: None,
            ephemeral: true,
        }
    }

    fn restart(state: &mut State, start: u64) -> NodeId {
        match state.apply(Command::RegisterNode(process(start))) {
            Ok(Reply::Registered { node, .. }) => node,
            other => panic!("{other:?}"),
        }
    }

    fn set_quota(state: &mut State, name: &str, is_user: bool) {
        let quota = SetQuota { name: name.into(), is_user, rows_max: Some(5), ..SetQuota::default() };
        state.apply(Command::SetQuota(quota)).unwrap();
    }

    fn quotas(state: &State) -> Vec<Owner<'_>> {
        state.map().policies().quotas().map(|(owner, _)| owner).collect()
    }

    #[test]
    fn a_replaced_node_leaves_the_map_after_an_hour_and_is_still_refused() {
        let mut state = cluster(1);
        let old = restart(&mut state, 1);
        let new = restart(&mut state, 2);
        assert!(sweep_at(&mut state, 7));
        assert!(!sweep_at(&mut state, 7 + NODE_KEPT_MS - 1));
        assert!(state.map().node(old).is_some() && !state.map().has_forgotten(old));
        assert!(sweep_at(&mut state, 7 + NODE_KEPT_MS));
        assert_eq!(state.map().nodes().keys().collect::<Vec<_>>(), [&NodeId(1), &new]);
        let back = Command::RegisterNode(RegisterNode { previous: Some(old), ..process(1) });
        assert_eq!(changes_nothing(&mut state, back), Err(Refusal::NodeRemoved(old)));
        let resume = Command::SetStanding { node: old, standing: Standing::Active };
        assert_eq!(changes_nothing(&mut state, resume), Err(Refusal::NodeRemoved(old)));
        assert!(!state.map().has_forgotten(NodeId(new.0 + 1)));
    }

    #[test]
    fn a_node_stays_while_it_has_a_replica() {
        let mut state = cluster(1);
        let with_replica = restart(&mut state, 1);
        state.apply(create("rows", 2, 1)).unwrap();
        let without = restart(&mut state, 2);
        restart(&mut state, 3);
        assert!(sweep_at(&mut state, 0) && sweep_at(&mut state, NODE_KEPT_MS));
        assert!(state.map().node(with_replica).is_some() && state.map().has_forgotten(without));
    }

    #[test]
    fn more_nodes_than_the_limit_come_and_go() {
        let mut state = cluster(1);
        for start in 0..=limits::NODES_MAX as u64 {
            assert_eq!(restart(&mut state, start), NodeId(start + 2));
            if let Some(sweep) = state.due_sweep(start * NODE_KEPT_MS) {
                state.apply(sweep).unwrap();
            }
        }
        assert_eq!(state.map().nodes().len(), 3);
    }

    #[test]
    fn a_cluster_that_continues_from_one_node_does_not_use_a_forgotten_id_again() {
        let mut state = cluster(1);
        let node = restart(&mut state, 1);
        for standing in [Standing::Leaving, Standing::Removed] {
            state.apply(Command::SetStanding { node, standing }).unwrap();
        }
        assert!(sweep_at(&mut state, 0) && sweep_at(&mut state, NODE_KEPT_MS));
        let all = state.map().partition_table().values().filter(|partition| partition.id != DRIVER);
        let kept = all.map(|of| KeptPartition {
            id: Some(of.id),
            keyspace: of.keyspace,
            span: of.span.clone(),
            bounds: 1,
            last: (1, 1),
        });
        let highest = (PartitionId(9), ReplicaId(9));
        let survival = Survival { node: NodeId(1), partitions: kept.collect(), highest, index: 9, wall_ms: 0 };
        let mut state = State::of_survivor(state.map(), &survival).unwrap();
        assert!(restart(&mut state, 2) > node);
    }

    #[test]
    fn a_quota_goes_after_forty_days_without_its_owner() {
        let mut state = cluster(1);
        state.apply(create("dropped", 1, 1)).unwrap();
        for name in [ETCD_KEYSPACE, "default", "dropped", "gone", "monthly"] {
            set_quota(&mut state, name, false);
        }
        set_quota(&mut state, ANONYMOUS, true);
        set_quota(&mut state, "revoked", true);
        state.apply(Command::DropAndKeep(Dropped { name: "dropped".into(), kept_until_ms: 0 })).unwrap();
        assert!(sweep_at(&mut state, 0));
        assert!(!sweep_at(&mut state, QUOTA_KEPT_MS - 1));
        state.apply(create("monthly", 1, 1)).unwrap();
        state.apply(Command::DropKeyspace { name: "monthly".into() }).unwrap();
        assert!(sweep_at(&mut state, QUOTA_KEPT_MS));
        let keyspaces = [ETCD_KEYSPACE, "default", "dropped", "monthly"].map(Owner::Keyspace);
        assert_eq!(quotas(&state), [&keyspaces[..], &[Owner::User(ANONYMOUS)]].concat());
    }

    #[test]
    fn quotas_without_owners_go_after_an_hour_if_their_places_are_needed() {
        let mut state = cluster(1);
        for number in 0..=limits::QUOTAS_MAX / 4 * 3 {
            state
                .map
                .policies_mut()
                .set_quota(Owner::Keyspace(&format!("k{number}")), Quota { rows_max: 5, ..Quota::default() });
        }
        assert!(sweep_at(&mut state, 0) && sweep_at(&mut state, CROWDED_QUOTA_KEPT_MS));
        assert_eq!(quotas(&state), []);
    }

    #[test]
    fn a_sweep_keeps_its_bytes() {
        let command = Command::Sweep(Sweep { now_ms: 5, node_kept_ms: 6, quota_kept_ms: 7 });
        assert_eq!(hex(&command.encode()), "04c20106080510061807");
    }
}
