//! The findings about the port of etcd's API.
//!
//! Below feature level 4, a node without a replica of the store refuses watches. etcd's clients then try again for ever, and
//! tell their programs nothing. So only the cluster can say that a program gets no events.

use super::{
    facts::NodeFacts,
    findings::Finding,
    kinds::Kind,
    view::{View, nodes_of},
    words::{self, verb},
};
use crate::map::ETCD_KEYSPACE;
use meridian_base::key::NodeId;

/// Watches that are refused, or that no node could serve. These are warnings, because a client with a wrong address must not
/// hold up a rolling restart.
pub(super) fn watches(view: &View<'_>) -> Option<Finding> {
    let store = view.map.etcd_store(ETCD_KEYSPACE).filter(|store| view.map.is_pinned_for_etcd(store.keyspace))?;
    let members: Vec<NodeId> = nodes_of(store).collect();
    let others_with = |holds: fn(&NodeFacts) -> bool| -> Vec<NodeId> {
        let others = view.alive.iter().filter(|node| !members.contains(node));
        others.filter(|node| view.facts.nodes.get(node).is_some_and(holds)).copied().collect()
    };
    let lacks_port = |node: &NodeId| view.facts.nodes.get(node).is_some_and(|known| known.has_etcd_port == Some(false));
    let serving: Vec<NodeId> = members.iter().copied().filter(|node| !lacks_port(node)).collect();
    let refusing = others_with(|known| known.refuses_watches);
    let (what, action) = if serving.is_empty() && !others_with(|known| known.has_etcd_port == Some(true)).is_empty() {
        (
            "no node serves watches of etcd's API: those with a replica of the store do not have the port".to_owned(),
            format!("Set `etcd.listen` on {}, and give the clients these addresses", words::all_of(&members)),
        )
    } else if !refusing.is_empty() {
        let (nodes, has) = (words::all_of(&refusing), verb(refusing.len(), "has", "have"));
        (
            format!("{nodes} {has} no replica of the store of etcd's API, and {has} refused watches"),
            format!("Give the clients the addresses of {}", words::all_of(&serving)),
        )
    } else {
        return None;
    };
    let details = "A client whose watches are refused gets no events, and may report no error";
    Some(Kind::EtcdWatchesRefused.finding(what, action, details).on(&refusing).of(&[store.id]))
}

#[cfg(test)]
mod tests {
    use crate::{
        diagnosis::{Facts, NodeFacts, diagnose},
        planner::etcd::tests::with_store,
    };
    use meridian_base::key::NodeId;
    use std::collections::BTreeSet;

    /// The warnings of four nodes, of which n4 has no replica.
    fn warnings(ports: [Option<bool>; 4], refuses_watches: bool) -> String {
        let state = with_store(&["a"; 4]);
        let known = |has_etcd_port| NodeFacts { has_etcd_port, refuses_watches, ..NodeFacts::default() };
        let nodes = (1..).map(NodeId).zip(ports.map(known)).collect();
        let leaders = state.map().partition_table().values().map(|one| (one.id, one.members[0].node)).collect();
        let facts = Facts { me: NodeId(1), down_after_ms: 300_000, nodes, leaders };
        let found = diagnose(state.map(), &facts, &BTreeSet::new());
        assert!(found.is_healthy(), "{found:?}");
        found.warnings().join("\n")
    }

    #[test]
    fn refused_watches_are_named_with_the_nodes_that_serve_them() {
        let (port, none) = (Some(true), Some(false));
        assert_eq!(warnings([port; 4], false), "");
        assert_eq!(warnings([none; 4], false), "");
        assert_eq!(warnings([None, None, None, port], false), "", "nodes of an older release may have the port");
        let refused = warnings([none, port, none, port], true);
        assert!(refused.starts_with("n4 has no replica") && refused.contains("the addresses of n2."), "{refused}");
        assert!(warnings([none, none, none, port], false).starts_with("no node serves watches"));
    }
}
