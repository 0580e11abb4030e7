//! The size and the load of stores, for `meridian etcd list`, the console and `/metrics`.

use super::{
    relay::{self, Ask},
    replica::{Replica, members_of},
    service::Etcd,
};
use futures_util::{StreamExt as _, stream};
use meridian_base::key::NodeId;
use meridian_node::Node;
use meridian_placement::{Partition, policies::Owner};
use meridian_proto::v1;
use prost::Message as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};
use tokio::time::timeout;

/// Longest wait for the figures of a node.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Most nodes that are asked at the same time.
const NODES_AT_ONCE: usize = 64;

/// The figures of this node's replica, with the watches and requests that it serves.
pub(super) fn of_replica(etcd: &Etcd) -> Option<v1::EtcdStore> {
    let replica = Replica::of(&etcd.node, &etcd.name)?;
    let (leader, watchers) = (replica.leader().map_or(0, |leader| leader.0), replica.partition.watchers().len() as u64);
    // A replica that applies a long entry must not delay the figures of the others.
    let figures = replica.partition.group().try_read(|machine| {
        let (store, view) = (machine.store(), machine.store().etcd());
        v1::EtcdFigures {
            leader,
            revision: view.map_or(1, |view| view.revision().unsigned_abs()),
            keys: store.rows(),
            bytes: store.bytes(),
            history_bytes: store.history_bytes(),
            first_revision: view.map_or(1, |view| view.first_watchable().unsigned_abs()),
            is_compacted_early: view.is_some_and(|view| view.first_watchable() > view.compacted().max(1) + 1),
            leases: view.map_or(0, |view| view.lease_count() as u64),
            watchers,
            requests_per_s: etcd.requests.1.load(Relaxed),
        }
    });
    Some(v1::EtcdStore { keyspace: etcd.name.to_string(), figures, ..Default::default() })
}

/// Notes the revision, the leader and the links of this node's replica.
pub(super) fn sample(etcd: &Etcd) {
    let Some(replica) = Replica::of(&etcd.node, &etcd.name) else { return };
    let group = replica.partition.group();
    if let Some(revision) = group.try_read(|machine| machine.store().etcd().map_or(0, |view| view.revision())) {
        etcd.sampled_revision.store(revision.unsigned_abs(), Relaxed);
    }

    let liveness = etcd.node.liveness();
    let peers = members_of(&etcd.node, &etcd.name).into_iter().filter(|peer| *peer != etcd.node.id());
    let round_trips = peers.map(|peer| (peer, liveness.round_trip(peer).filter(|_| !liveness.is_silent(peer))));
    let leadership = group.leadership();
    let round_trips = round_trips.collect();
    etcd.series.lock().sample(leadership.leader.map(|_| leadership.term), round_trips);
}

/// Asks each node with a replica of a wanted store once.
pub(super) async fn list(node: &Node, is_wanted: &(dyn Fn(&str) -> bool + Sync)) -> Vec<v1::EtcdStore> {
    let map = node.routing().map();
    let described = |(name, partition): (&str, &Partition)| {
        let nodes = partition.members.iter().map(|member| member.node.0).collect();
        let quota_bytes = map.policies().quota(Owner::Keyspace(name)).bytes_max;
        let noted_revision = Some(map.policies().noted_revision(name));
        let store = v1::EtcdStore { keyspace: name.to_owned(), nodes, quota_bytes, figures: None, noted_revision };
        (name.to_owned(), store)
    };
    let mut stores: BTreeMap<_, _> = map.etcd_stores().filter(|(name, _)| is_wanted(name)).map(described).collect();
    let mut nodes: BTreeSet<NodeId> = stores.values().flat_map(|store| &store.nodes).copied().map(NodeId).collect();
    nodes.retain(|id| *id == node.id() || !node.liveness().is_silent(*id));
    let ask = |id| async move {
        v1::ListEtcdStoresReply::decode(
            timeout(ANSWER_MAX, relay::ask(node, id, 0, Ask::Figures(()))).await.ok()?.ok()?,
        )
        .ok()
    };
    let answers: Vec<_> = stream::iter(nodes).map(ask).buffer_unordered(NODES_AT_ONCE).collect().await;
    for told in answers.into_iter().flatten().flat_map(|answer| answer.stores) {
        if let Some((store, new)) = stores.get_mut(&told.keyspace).zip(told.figures) {
            let old = store.figures.unwrap_or_default();
            let newest = std::cmp::max_by_key(old, new, |figures| (figures.revision, figures.leader));
            let (watchers, requests_per_s) = (old.watchers + new.watchers, old.requests_per_s + new.requests_per_s);
            store.figures = Some(v1::EtcdFigures { watchers, requests_per_s, ..newest });
        }
    }
    stores.into_values().collect()
}
