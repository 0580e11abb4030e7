//! The findings about settings that should be the same on every node.
//!
//! No promise rests on equal settings, and a rolling restart passes through unequal ones. So these are only warnings.

use super::{findings::Finding, kinds::Kind, view::View, words};
use meridian_base::key::NodeId;
use std::collections::BTreeMap;

/// Most values of a setting that a finding names.
const VALUES_MAX: usize = 5;

/// A setting that should be the same on every node. Nodes tell the values in this order, so new ones go to the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SharedSetting {
    /// `down_after_ms`.
    DownAfter,
    /// `split_bytes`, with 0 for `auto`.
    SplitBytes,
    /// `merge_after_ms`.
    MergeAfter,
    /// `watch.window_ms`.
    WatchWindow,
    /// `raft.heartbeat_ms`.
    Heartbeat,
    /// `raft.election_min_ms`.
    ElectionMin,
    /// `raft.election_max_ms`.
    ElectionMax,
}

impl SharedSetting {
    /// All of them, in order.
    pub const ALL: [Self; 7] = [
        Self::DownAfter,
        Self::SplitBytes,
        Self::MergeAfter,
        Self::WatchWindow,
        Self::Heartbeat,
        Self::ElectionMin,
        Self::ElectionMax,
    ];

    /// Its name in the configuration.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::DownAfter => "down_after_ms",
            Self::SplitBytes => "split_bytes",
            Self::MergeAfter => "merge_after_ms",
            Self::WatchWindow => "watch.window_ms",
            Self::Heartbeat => "raft.heartbeat_ms",
            Self::ElectionMin => "raft.election_min_ms",
            Self::ElectionMax => "raft.election_max_ms",
        }
    }

    /// Its value among those that a node has told. `None` if the node has not told this one.
    #[must_use]
    pub fn among(self, told: &[u64]) -> Option<u64> {
        told.get(self as usize).copied()
    }

    fn text(self, value: u64) -> String {
        if self == Self::SplitBytes && value == 0 { "auto".to_owned() } else { value.to_string() }
    }

    const fn effect(self) -> &'static str {
        match self {
            Self::DownAfter | Self::SplitBytes | Self::MergeAfter => {
                "The value of the placement driver's leader counts, so it can change with each election"
            }
            Self::WatchWindow => "A partition keeps the value of the node that led it when its first watch began",
            Self::Heartbeat | Self::ElectionMin | Self::ElectionMax => {
                "A failover can take as long as the highest values allow, and low values can cause needless elections"
            }
        }
    }
}

pub(super) fn all(view: &View<'_>) -> Vec<Finding> {
    SharedSetting::ALL.into_iter().filter_map(|setting| one(view, setting)).collect()
}

fn one(view: &View<'_>, setting: SharedSetting) -> Option<Finding> {
    let mut nodes_by_value = BTreeMap::<u64, Vec<NodeId>>::new();
    for node in &view.alive {
        if let Some(value) = view.facts.nodes.get(node).and_then(|known| setting.among(&known.settings)) {
            nodes_by_value.entry(value).or_default().push(*node);
        }
    }
    if nodes_by_value.len() < 2 {
        return None;
    }
    let describe =
        |(value, nodes): (&u64, &Vec<NodeId>)| format!("{} on {}", setting.text(*value), words::all_of(nodes));
    let values: Vec<String> = nodes_by_value.iter().take(VALUES_MAX).map(describe).collect();
    let more = if nodes_by_value.len() > VALUES_MAX { "; …" } else { "" };
    let what = format!("the setting {} differs between nodes: {}{more}", setting.name(), values.join("; "));
    Some(
        Kind::SettingsDiffer
            .finding(what, "Set the same value on every node", setting.effect())
            .on(nodes_by_value.values().flatten()),
    )
}

#[cfg(test)]
mod tests {
    use crate::{
        diagnosis::{Facts, NodeFacts, diagnose},
        planner::etcd::tests::with_store,
    };
    use meridian_base::key::NodeId;
    use std::collections::BTreeSet;

    fn differences(settings: [&[u64]; 4]) -> Vec<String> {
        let state = with_store(&["a"; 4]);
        let known = |told: &[u64]| NodeFacts { settings: told.to_vec(), ..NodeFacts::default() };
        let nodes = (1..).map(NodeId).zip(settings.map(known)).collect();
        let leaders = state.map().partition_table().values().map(|one| (one.id, one.members[0].node)).collect();
        let facts = Facts { me: NodeId(1), down_after_ms: 300_000, nodes, leaders };
        let found = diagnose(state.map(), &facts, &BTreeSet::new());
        assert!(found.is_healthy(), "{found:?}");
        found.findings.into_iter().map(|one| one.what).filter(|what| what.contains("setting")).collect()
    }

    #[test]
    fn settings_that_differ_are_named_with_their_values_and_nodes() {
        let usual = [300_000, 0, 3_600_000, 300_000, 150, 600, 900];
        let other = [300_000, 65_536, 3_600_000, 300_000, 150, 600, 4_500];
        assert_eq!(differences([&usual, &usual, &usual, &[]]), [""; 0], "n4 has told nothing yet");
        let expected = [
            "the setting split_bytes differs between nodes: auto on n2 and n3; 65536 on n1",
            "the setting raft.election_max_ms differs between nodes: 900 on n2 and n3; 4500 on n1",
        ];
        assert_eq!(differences([&other, &usual, &usual, &[]]), expected);
    }
}
