//! The feature level of a new cluster, `cluster upgrade`, and nodes that do not know the level.

use crate::support::{Cluster, eventually, refusal, virtual_time};
use meridian::{
    client::ErrorKind,
    env::net,
    feature::Level,
    proto::{
        internal::{JoinRequest, internode_client::InternodeClient},
        v1,
    },
    transport::PROTOCOL_VERSION,
};

const LATEST: u32 = Level::LATEST.number();

/// The status of the cluster, as the node at `index` sees it.
async fn status(cluster: &Cluster, index: usize) -> v1::ClusterStatusReply {
    cluster.admin(index).await.cluster_status(v1::ClusterStatusRequest {}).await.unwrap().into_inner()
}

/// Waits until each node is healthy at this feature level, and knows that all nodes can have the latest one.
async fn healthy_at_level(cluster: &Cluster, level: u32) {
    for index in cluster.running() {
        eventually("the feature level at each node", async || {
            let now = status(cluster, index).await;
            (now.healthy && now.feature_level == level && now.feature_level_possible == LATEST).then_some(())
        })
        .await;
    }
}

/// The request of a process that wants to join, as a release sends it that knows this feature level.
fn join(address: &str, feature_level: u32) -> JoinRequest {
    JoinRequest {
        uuid: "00000000-0000-4000-8000-000000000009".into(),
        address: address.into(),
        weight: 1.0,
        protocol_version: PROTOCOL_VERSION,
        ephemeral: true,
        feature_level,
        ..Default::default()
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_cluster_begins_at_the_newest_level() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    assert_eq!(status(&cluster, 0).await.feature_level, LATEST);
    let request = v1::InitRequest { replicas: 1, feature_level: LATEST + 1 };
    let error = refusal(cluster.admin(0).await.init(request).await);
    assert_eq!((error.kind(), error.field.as_ref()), (ErrorKind::InvalidField, "feature_level"));
    cluster.dev.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_at_the_newest_level_changes_nothing() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    healthy_at_level(&cluster, LATEST).await;
    let client = cluster.client().await;
    for dry_run in [true, false] {
        let reply = client.admin().raise_feature_level(dry_run).await.unwrap();
        assert_eq!(
            (reply.feature_level, reply.possible, reply.changed, reply.behind.len()),
            (LATEST, LATEST, false, 0)
        );
    }
    let warnings = client.admin().diagnose(&[]).await.unwrap().warnings.concat();
    assert!(!warnings.contains("`meridian cluster upgrade`"), "{warnings}");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_does_not_know_the_level_cannot_join() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let port = net::Port::reserve("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = port.local_addr().unwrap().to_string();
    let mut node = InternodeClient::new(cluster.channel(0).await);
    for feature_level in [0, LATEST - 1] {
        let refused = refusal(node.join(join(&address, feature_level)).await);
        assert_eq!(refused.kind(), ErrorKind::VersionMismatch);
        assert!(refused.message.starts_with(&format!("{address} runs an older release")), "{refused}");
    }
    assert_eq!(status(&cluster, 0).await.nodes.len(), 1, "it has not joined");
}
