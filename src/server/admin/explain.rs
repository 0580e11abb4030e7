//! Explains the state of partitions, and what would be lost if nodes failed, for the `Admin` service.

use super::findings;
use crate::{
    Process,
    access::Sender,
    topology::{bounds::shown_span, keyspace_to_pb, partition_to_pb},
};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{NodeId, PartitionId, Span},
};
use meridian_node::{self as node, Node, ROW_BYTES, query_driver};
use meridian_placement::{
    self as placement, PartitionLoad,
    decisions::{DecisionRecord, ExplainQuery},
    diagnosis::{self, Availability, View},
};
use meridian_proto::v1;
use meridian_service::commits;
use std::collections::{BTreeMap, BTreeSet};

fn load_to_pb(load: PartitionLoad) -> v1::PartitionLoad {
    let PartitionLoad { bytes, rows, reads_per_s, writes_per_s, traffic_per_s, answer_bytes } = load;
    let memory_bytes = bytes + rows * ROW_BYTES;
    v1::PartitionLoad { bytes, rows, reads_per_s, writes_per_s, traffic_per_s, memory_bytes, answer_bytes }
}

pub(super) const fn memory_to_pb(uses: node::MemoryUse) -> v1::NodeMemory {
    v1::NodeMemory {
        rows_bytes: uses.rows,
        history_bytes: uses.history,
        sessions_bytes: uses.sessions,
        log_bytes: uses.log,
        other_bytes: uses.other,
        used_bytes: uses.used,
        limit_bytes: uses.limit,
    }
}

fn entry_to_pb(entry: DecisionRecord) -> v1::Decision {
    let DecisionRecord { wall_ms, what, why, result, times, .. } = entry;
    v1::Decision { unix_ms: wall_ms, what, why, result, times }
}

fn status(view: &View<'_>, partition: &placement::Partition, load: Option<PartitionLoad>) -> v1::PartitionStatus {
    let state = diagnosis::state_of(view, partition).to_owned();
    v1::PartitionStatus { partition: partition.id.0, state, load: load.map(load_to_pb) }
}

/// A partition for users. A leader that is out of contact or has lost its quorum is none.
fn shown(node: &Node, view: &View<'_>, partition: &placement::Partition, span: Span) -> v1::Partition {
    let leader = view.working_leader(partition).map_or(0, |leader| leader.0);
    v1::Partition { leader, ..partition_to_pb(partition, span, node.routing()) }
}

/// A keyspace, its partitions in order with their state and load, and the failures that it tolerates now.
pub(crate) async fn keyspace(
    node: &Node,
    map: &placement::Map,
    keyspace: &placement::Keyspace,
    sender: &Sender,
) -> v1::GetKeyspaceReply {
    let loads_of = map.partitions_of(keyspace.id).map(|partition| partition.id).collect();
    let reply = query_driver(node, &ExplainQuery { loads_of, decisions_of: None }).await.unwrap_or_default();
    let loads: BTreeMap<PartitionId, PartitionLoad> = reply.loads.into_iter().collect();
    let (facts, nobody) = (node::facts(node, map), BTreeSet::new());
    let view = View::new(map, &facts, &nobody);
    let describe = |one| {
        let span = shown_span(sender, map, one)?;
        Some((shown(node, &view, one, span), status(&view, one, loads.get(&one.id).copied())))
    };
    let (partitions, statuses) = map.partitions_of(keyspace.id).filter_map(describe).unzip();
    let (strong, eventual) = view.failures_tolerated(map.partitions_of(keyspace.id));
    let led_in_zone = map.partitions_of(keyspace.id).filter(|one| diagnosis::is_led_in_zone(&view, one));
    v1::GetKeyspaceReply {
        keyspace: Some(keyspace_to_pb(keyspace, map)),
        partitions,
        failures_tolerated_strong: strong as u32,
        failures_tolerated_eventual: eventual as u32,
        statuses,
        partitions_led_in_zone: led_in_zone.count() as u64,
    }
}

/// The state of one partition, the reasons for it, and what was decided about the partition lately. `shows_keys`:
/// the user may read all keys.
pub(crate) async fn partition(
    node: &Node,
    id: PartitionId,
    (sender, shows_keys): (&Sender, bool),
) -> Result<v1::ExplainPartitionReply, Error> {
    let map = node.routing().map();
    let partition = map.partition(id).ok_or_else(|| {
        let message = format!("there is no partition {id}; `meridian partition list --all` shows all");
        Error::new(ErrorKind::WrongPartition, message)
    })?;
    let reply = query_driver(node, &ExplainQuery { loads_of: vec![id], decisions_of: Some(id) }).await;
    let locks = commits::findings(node, id, shows_keys).await;
    let driver_answered = reply.is_some();
    let reply = reply.unwrap_or_default();
    let (facts, nobody) = (node::facts(node, &map), BTreeSet::new());
    let view = View::new(&map, &facts, &nobody);

    // The key of a split that is under way is a bound, too.
    let span = shown_span(sender, &map, partition).unwrap_or_else(Span::all);
    let told = placement::Partition { split: partition.split.clone().filter(|_| shows_keys), ..partition.clone() };
    Ok(v1::ExplainPartitionReply {
        partition: Some(shown(node, &view, partition, span)),
        keyspace: map.keyspaces().get(&partition.keyspace).map(|keyspace| keyspace.name.clone()).unwrap_or_default(),
        status: Some(status(&view, partition, reply.loads.first().map(|(_, load)| *load))),
        findings: [diagnosis::explain(&view, &told), locks].concat(),
        decisions: reply.decisions.into_iter().map(entry_to_pb).collect(),
        driver_answered,
    })
}

/// What is wrong in the cluster, or would be wrong if the nodes `if_lost` failed too.
pub(crate) fn diagnose(
    process: &Process,
    node: &Node,
    sender: &Sender,
    if_lost: &[u64],
) -> Result<v1::DiagnoseReply, Error> {
    let map = node.routing().map();
    if let Some(unknown) = if_lost.iter().find(|id| map.node(NodeId(**id)).is_none()) {
        return Err(Error::field("if_lost", format!("there is no node n{unknown}; `meridian node list` shows all")));
    }
    let found = findings::gather(process, node, sender, &if_lost.iter().copied().map(NodeId).collect());
    let figures = &found.figures;
    let ids = |partitions: &[PartitionId]| partitions.iter().map(|id| id.0).collect();
    Ok(v1::DiagnoseReply {
        problems: found.problems(),
        unreadable: ids(figures.with(Availability::Unavailable)),
        without_quorum: ids(figures.with(Availability::StaleReads)),
        fragile: ids(figures.with(Availability::Fragile)),
        underreplicated: ids(&figures.underreplicated),
        changing: ids(&figures.changing),
        in_one_zone: ids(&figures.in_one_zone),
        needed_nodes: figures.needed_nodes.keys().map(|node| node.0).collect(),
        driver_live: figures.driver.able as u32,
        driver_members: figures.driver.members as u32,
        warnings: found.warnings(),
        findings: found.findings.iter().map(findings::to_pb).collect(),
    })
}
