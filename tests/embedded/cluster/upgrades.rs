//! The cluster is upgraded: its feature level is raised while clients work, and older nodes are refused.

use crate::support::{Cluster, PATIENCE, eventually, refusal, virtual_time};
use meridian::{
    client::ErrorKind,
    env::spawn,
    feature::Level,
    proto::{
        internal::{JoinRequest, internode_client::InternodeClient},
        v1,
    },
    server::dev::DevConfig,
    transport::PROTOCOL_VERSION,
};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use tempfile::TempDir;
use tokio::time::timeout;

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
fn join(feature_level: u32) -> JoinRequest {
    JoinRequest {
        uuid: "00000000-0000-4000-8000-000000000009".into(),
        address: "127.0.0.1:9".into(),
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
    let request = v1::InitRequest { replicas: 1, feature_level: 9 };
    let error = refusal(cluster.admin(0).await.init(request).await);
    assert_eq!((error.kind(), error.field.as_ref()), (ErrorKind::InvalidField, "feature_level"));
    cluster.dev.stop().await;
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_cluster_is_upgraded_under_load_and_then_refuses_older_nodes() {
        let config = DevConfig { feature_level: 1, ..DevConfig::default() };
        let mut cluster = Cluster::of(config, Some(TempDir::new().unwrap())).await;
        let (client, ended) = (cluster.client().await, Arc::new(AtomicBool::new(false)));
        let load = spawn({
            let (rows, ended) = (client.keyspace("default"), Arc::clone(&ended));
            async move {
                let mut written = 0;
                while !ended.load(Ordering::Relaxed) {
                    assert_eq!(rows.increment("counter", 1).await.unwrap().number, Some(written + 1));
                    written += 1;
                }
                written
            }
        });

        healthy_at_level(&cluster, 1).await;
        let advice = eventually("no problems", async || {
            Some(client.admin().diagnose(&[]).await.unwrap()).filter(|advice| advice.problems.is_empty())
        })
        .await;
        // There can be other warnings, for example of the disk of this machine.
        let reminds = |found: &v1::DiagnoseReply| {
            found.warnings.iter().any(|warning| warning.contains("`meridian cluster upgrade`"))
        };
        assert!(reminds(&advice), "{advice:?}");
        let asked = client.admin().raise_feature_level(true).await.unwrap();
        assert_eq!((asked.feature_level, asked.possible, asked.changed, asked.behind.len()), (1, LATEST, false, 0));

        let past = client.keyspace("default").get("a").at(meridian::client::Time::from_version(1)).await.unwrap_err();
        let alter = v1::AlterKeyspaceRequest { name: "default".into(), history_ms: Some(1) };
        let altered = client.admin().alter_keyspace(alter).await.unwrap_err();
        let lowered = client.admin().set_replicas("default", 1).await.unwrap_err();
        let placed = client.admin().set_leader_zones("default", &["a".to_owned()]).await.unwrap_err();
        assert_eq!(
            [past.kind(), altered.kind(), lowered.kind(), placed.kind()],
            [ErrorKind::VersionMismatch; 4],
            "older nodes could not read the entries"
        );

        for changed in [true, false] {
            let raised = client.admin().raise_feature_level(false).await.unwrap();
            assert_eq!((raised.feature_level, raised.possible, raised.changed), (LATEST, LATEST, changed));
            healthy_at_level(&cluster, LATEST).await;
        }
        let mut node = InternodeClient::new(cluster.channel(0).await);
        let refused = refusal(node.join(join(0)).await);
        assert_eq!(refused.kind(), ErrorKind::VersionMismatch);
        assert!(refused.message.starts_with("127.0.0.1:9 runs an older release"), "{refused}");
        assert_eq!(status(&cluster, 0).await.nodes.len(), 3, "it has not joined");

        // All nodes start again, one after the other, with maps and snapshots in the new format.
        for index in 0..3 {
            cluster.dev.stop_node(index).await;
            cluster.dev.restart(index).await.unwrap();
            cluster.dev.healthy().await.unwrap();
            let after = status(&cluster, index).await;
            assert_eq!((after.feature_level, after.feature_level_possible), (LATEST, LATEST));
        }
        ended.store(true, Ordering::Relaxed);
        assert!(timeout(PATIENCE, load).await.unwrap().unwrap() > 0);
        assert!(!reminds(&client.admin().diagnose(&[]).await.unwrap()));
        cluster.dev.stop().await;
    }
}
