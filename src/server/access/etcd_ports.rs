//! The ports at which the nodes speak etcd's API.

use crate::Process;
use futures_util::{StreamExt as _, stream};
use meridian_base::key::NodeId;
use meridian_node::Node;
use meridian_placement::ETCD_KEYSPACE;
use meridian_proto::v1::{self, admin_client::AdminClient};
use std::time::Duration;
use tokio::time::timeout;

/// How long another node has to tell its ports, besides the round trips of a new connection.
const ASK_MAX: Duration = Duration::from_secs(2);
/// Round trips for TCP, TLS, HTTP/2 and the call.
const ROUND_TRIPS: u32 = 4;
const NODES_AT_ONCE: usize = 128;

/// The ports of all nodes.
#[derive(Default)]
pub(crate) struct Ports {
    pub(crate) ports: Vec<v1::EtcdPort>,
    /// The nodes that have not told theirs.
    pub(crate) nodes_unknown: Vec<NodeId>,
}

/// The ports of this node.
pub(crate) fn own(process: &Process) -> Vec<v1::EtcdPort> {
    let suffix = process.config.etcd_tls_suffix.as_ref().filter(|_| process.security.certificates().is_some());
    let port = |(store, url): (Option<String>, String)| {
        let tls_suffix = suffix.filter(|_| store.is_none()).cloned().unwrap_or_default();
        v1::EtcdPort {
            url,
            keyspace: store.unwrap_or_default(),
            tls_suffix,
            txn_ops_max: process.config.etcd_txn_ops_max as u64,
            request_bytes_max: process.config.etcd_request_bytes_max as u64,
        }
    };
    process.etcd_urls().into_iter().map(port).collect()
}

/// Asks all nodes that are in contact for their ports.
pub(crate) async fn of_cluster(process: &Process, node: &Node) -> Ports {
    let map = node.routing().map();
    let present = map.nodes().values().filter(|other| other.standing.is_present());
    let asked: Vec<_> = present.map(|other| ask(process, node, other.id, &other.address)).collect();
    let told: Vec<_> = stream::iter(asked).buffered(NODES_AT_ONCE).collect().await;
    let mut found = Ports::default();
    for (id, ports) in told {
        match ports {
            Some(ports) => found.ports.extend(ports),
            None => found.nodes_unknown.push(id),
        }
    }
    found
}

async fn ask(process: &Process, node: &Node, id: NodeId, address: &str) -> (NodeId, Option<Vec<v1::EtcdPort>>) {
    if id == node.id() {
        return (id, Some(own(process)));
    }
    if node.liveness().is_silent(id) {
        return (id, None);
    }
    let call = async {
        let request = v1::GetEtcdAccessRequest { keyspace: ETCD_KEYSPACE.to_owned(), only_own_ports: true };
        let mut admin = AdminClient::new(process.channel(address).await.ok()?);
        Some(admin.get_etcd_access(request).await.ok()?.into_inner().ports)
    };
    let patience = ASK_MAX + ROUND_TRIPS * node.liveness().round_trip(id).unwrap_or_default();
    (id, timeout(patience, Box::pin(call)).await.ok().flatten())
}
