//! Commands of an operator to nodes.

use crate::support::{Cluster, refusal, virtual_time};
use meridian::{error::ErrorKind, proto::v1};

fn set(node: u64, standing: v1::NodeStanding, dry_run: bool) -> v1::SetNodeStandingRequest {
    v1::SetNodeStandingRequest { node, standing: standing.into(), dry_run }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn each_node_shows_the_effect_of_a_command_that_has_returned() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    for index in 0..3 {
        // The command goes to a node that need not lead the placement driver, and concerns another one.
        let (mut admin, other) = (cluster.admin(index).await, cluster.id_of((index + 1) % 3));
        for standing in [v1::NodeStanding::Draining, v1::NodeStanding::Active] {
            let told = admin.set_node_standing(set(other, standing, false)).await.unwrap().into_inner();
            assert!(told.changed && told.map_version > 0, "{told:?}");
            for at in 0..3 {
                let asked = cluster.admin(at).await.set_node_standing(set(other, standing, true)).await;
                let asked = asked.unwrap().into_inner();
                assert_eq!(asked.standing(), standing, "{asked:?}");
                assert!(asked.map_version >= told.map_version);
            }
        }
    }
    cluster.dev.stop().await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_refusal_names_each_reason_once() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_even("many", 1 << 20, v1::Layout::Ordered, 24).await;
    let mut admin = cluster.admin(0).await;
    let error = refusal(admin.set_node_standing(set(cluster.id_of(1), v1::NodeStanding::Leaving, false)).await);
    assert_eq!(error.kind(), ErrorKind::NodeNeeded, "{error}");
    assert_eq!(error.message.matches("add a node first").count(), 1, "{error}");
    assert!(error.message.contains("and 15 more partitions"), "of 25 ten are named: {error}");
    cluster.dev.stop().await;
}
