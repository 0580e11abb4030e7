//! What a cluster says of its own health.

use crate::support::{Cluster, eventually, virtual_time};
use meridian::{
    faults::{Disk, SimulatedFaults},
    proto::v1,
};
use std::path::Path;
use tempfile::TempDir;

async fn status(cluster: &Cluster, index: usize) -> v1::ClusterStatusReply {
    cluster.admin(index).await.cluster_status(v1::ClusterStatusRequest {}).await.unwrap().into_inner()
}

async fn diagnose(cluster: &Cluster, index: usize, if_lost: Vec<u64>) -> v1::DiagnoseReply {
    cluster.admin(index).await.diagnose(v1::DiagnoseRequest { if_lost }).await.unwrap().into_inner()
}

/// Kills two nodes of three. The survivor led the placement driver before, or followed.
async fn lose_two_of_three(survivor_led: bool) {
    let mut cluster = Cluster::start(3, 3).await;
    let leader = cluster.index_of(status(&cluster, 0).await.driver_leader);
    let survivor = if survivor_led { leader } else { (leader + 1) % 3 };
    let mut lost: Vec<usize> = (0..3).filter(|index| *index != survivor).collect();
    lost.sort_by_key(|index| cluster.id_of(*index));
    lost.iter().for_each(|index| cluster.dev.kill(*index));
    let [a, b] = [lost[0], lost[1]].map(|index| cluster.id_of(index));
    let said = eventually("a lost quorum", async || {
        let said = status(&cluster, survivor).await;
        (said.partitions_without_quorum.len() as u64 == said.partitions).then_some(said)
    })
    .await;
    let all = said.partitions;
    let partitions = if all == 1 { "1 partition has".to_owned() } else { format!("{all} partitions have") };
    let first = format!("{all} of {partitions} no quorum: no writes. Start n{a} or n{b}. ");
    assert!(said.problems[0].starts_with(&first), "{:?}", said.problems);
    assert_eq!((said.healthy, said.driver_leader, said.partitions_leaderless.len() as u64), (false, 0, all));
    eventually("the doctor and the status name the same problems", async || {
        let problems = diagnose(&cluster, survivor, Vec::new()).await.problems;
        let is_told = problems.first().is_some_and(|problem| problem.starts_with(&first));
        (is_told && problems == status(&cluster, survivor).await.problems).then_some(())
    })
    .await;
    cluster.dev.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_quorum_is_told_by_a_node_that_led() {
    let _time = virtual_time();
    lose_two_of_three(true).await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_quorum_is_told_by_a_node_that_followed() {
    let _time = virtual_time();
    lose_two_of_three(false).await;
}

/// Ends the simulated faults also if the test fails. Otherwise a stalled disk would keep the node from stopping.
struct Repair<'a>(&'a Path);

impl Drop for Repair<'_> {
    fn drop(&mut self) {
        SimulatedFaults::default().write(self.0).unwrap();
    }
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn a_replica_that_cannot_follow_is_named() {
        let faults = TempDir::new().unwrap();
        let path = faults.path().join("faults.toml");
        SimulatedFaults::default().write(&path).unwrap();
        let mut cluster = Cluster::on_disk(3, 3).await;
        let _repair = Repair(&path);
        cluster.dev.kill(2);
        cluster.dev.configure(2, |config| config.drill_control = Some(path.clone()));
        cluster.dev.restart(2).await.unwrap();
        cluster.dev.healthy().await.unwrap();
        // A drained node leads nothing.
        let [first, second, behind] = [0, 1, 2].map(|index| cluster.id_of(index));
        let drain = v1::SetNodeStandingRequest {
            node: behind,
            standing: v1::NodeStanding::Draining.into(),
            ..Default::default()
        };
        cluster.admin(0).await.set_node_standing(drain).await.unwrap();
        eventually("leaders elsewhere", async || {
            let nodes = cluster.admin(0).await.list_nodes(v1::ListNodesRequest {}).await.unwrap().into_inner().nodes;
            nodes
                .iter()
                .all(|one| one.leaders == 0 || one.node.as_ref().is_some_and(|node| node.id != behind))
                .then_some(())
        })
        .await;
        eventually("a drained node makes nothing unhealthy, but is not forgotten", async || {
            let said = status(&cluster, 0).await;
            let is_named = said.warnings.iter().any(|one| one.contains(&format!("n{behind} is drained")));
            (said.healthy && is_named).then_some(())
        })
        .await;

        SimulatedFaults { disk: Disk::Stalled, ..SimulatedFaults::default() }.write(&path).unwrap();
        let client = cluster.client().await;
        // Every node says so, not only the leader.
        for index in 0..2 {
            let said = eventually("a replica that is behind", async || {
                // The node reads the file of faults a little later, so the first writes may still reach its disk.
                client.keyspace("default").put("a", "1").await.unwrap();
                let said = status(&cluster, index).await;
                said.problems.iter().any(|one| one.contains(&format!("n{behind} has not caught up"))).then_some(said)
            })
            .await;
            assert!(!said.healthy && said.partitions_without_quorum.is_empty(), "{said:?}");
            let other = if index == 0 { second } else { first };
            eventually("the next failure would stop writes", async || {
                (!diagnose(&cluster, index, vec![other]).await.without_quorum.is_empty()).then_some(())
            })
            .await;
        }

        SimulatedFaults::default().write(&path).unwrap();
        eventually("it has caught up", async || status(&cluster, 0).await.healthy.then_some(())).await;
        cluster.dev.stop().await;
    }
}
