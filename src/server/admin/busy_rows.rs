//! The findings about rows for which many transactions wait. They name only what the sender may see.

use crate::access::Sender;
use meridian_base::key::{NodeId, printable};
use meridian_node::Node;
use meridian_placement::diagnosis::{Finding, Kind};

/// Most findings.
const ROWS_MAX: usize = 10;

pub(super) fn findings(node: &Node, sender: &Sender) -> Vec<Finding> {
    let map = node.routing().map();
    let mut found = Vec::new();
    for (id, key) in node.busy_rows() {
        let keyspace = map.partition(id).and_then(|partition| map.keyspaces().get(&partition.keyspace));
        let Some(name) = keyspace.map(|keyspace| &keyspace.name).filter(|name| sender.sees(name)) else { continue };

        let row = if sender.reads_all(name) { format!("the row {}", printable(&key)) } else { "one row".to_owned() };
        let what = format!("many transactions wait for {row} of the keyspace {name}, in {id}");
        let action = "Change it with an increment instead of a get and a put, write it first in its transactions, or spread it \
                      over several rows";
        let details = "They take turns, so more clients only wait longer. A split does not help";
        let nodes: Vec<NodeId> = node.routing().leader(id).map(|leader| leader.node).into_iter().collect();
        found.push(Finding { nodes, partitions: vec![id], ..Kind::BusyRow.finding(what, action, details) });
    }
    found.truncate(ROWS_MAX);
    found
}
