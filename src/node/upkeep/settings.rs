//! The settings that should be the same on every node. Each node tells its values in its condition.

use crate::Node;
use meridian_base::key::NodeId;
use meridian_placement::diagnosis::SharedSetting;
use std::{collections::BTreeSet, time::Duration};

/// Puts the values of this node into its condition.
pub(super) fn publish(node: &Node) {
    let raft = node.replicas.raft.config();
    let value = |setting| match setting {
        SharedSetting::DownAfter => node.planner.down_after.as_millis() as u64,
        SharedSetting::SplitBytes => node.planner.split_bytes.unwrap_or(0),
        SharedSetting::MergeAfter => node.planner.merge_after.as_millis() as u64,
        SharedSetting::WatchWindow => node.admission.watch_window_ms(),
        SharedSetting::Heartbeat => raft.heartbeat_ms,
        SharedSetting::ElectionMin => raft.election_ms.start,
        SharedSetting::ElectionMax => raft.election_ms.end,
    };
    node.conditions.update(|own| own.settings = SharedSetting::ALL.map(value).to_vec());
}

/// Tells the replicas of this node which leases its partners have.
pub(super) fn follow_leases(node: &Node, partners: &BTreeSet<NodeId>) {
    let lease_ms =
        |id: &NodeId| node.conditions.told_by(*id, |told| SharedSetting::ElectionMax.among(&told.settings))?;
    let leases: Vec<Duration> = partners.iter().filter_map(lease_ms).map(Duration::from_millis).collect();
    node.replicas.raft.set_leases_of_others(&leases);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;

    #[test]
    fn every_setting_that_should_be_the_same_is_compared() {
        let should_be_same =
            config::settings().filter(|one| one.description().contains("the same value on every node"));
        let described: BTreeSet<&str> = should_be_same.map(|one| one.name).collect();
        let mut compared = BTreeSet::from(SharedSetting::ALL.map(SharedSetting::name));
        // A node refuses another whose certificate lacks this name, so it never gets that node's condition.
        compared.insert("tls.name");
        assert_eq!(described, compared);
    }
}
