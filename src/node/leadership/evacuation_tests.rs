//! Three idle nodes whose disks hang or whose links fail, in simulated time.

use crate::{
    Node, check_progress, check_serving, diagnose,
    testing::{FailingSnapshots, PATIENCE, founder, start_as},
};
use meridian_base::{
    feature::Level,
    key::{DRIVER, NodeId, PartitionId},
};
use meridian_env::{self as env, Clock, Scope};
use meridian_log::memory::{MemoryLog, SyncTime};
use meridian_placement::{Map, RegisterNode};
use meridian_transport::memory::{MemoryNetwork, Shape};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// The simulated time since an instant.
struct PausedClock(Instant);

impl Clock for PausedClock {
    fn wall_ms(&self) -> u64 {
        1_800_000_000_000 + self.elapsed().as_millis() as u64
    }

    fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }

    fn cpu(&self) -> Duration {
        Duration::ZERO
    }
}

struct Cluster {
    clock: Arc<dyn Clock>,
    network: MemoryNetwork,
    nodes: Vec<Arc<Node>>,
    logs: Vec<Arc<MemoryLog>>,
}

impl Cluster {
    fn add(&mut self, id: NodeId, map: Map) -> Arc<Node> {
        let log = Arc::new(MemoryLog::simulated());
        let node = start_as(
            id,
            Arc::clone(&self.clock),
            &self.network,
            &log,
            FailingSnapshots::new(Default::default(), 0),
            map,
        );
        self.nodes.push(Arc::clone(&node));
        self.logs.push(Arc::clone(&log));
        env::spawn(async move { log.run(SyncTime::default()).await });
        node
    }

    fn led(&self) -> Vec<Vec<(PartitionId, u64)>> {
        self.nodes.iter().map(|node| node.replicas.led()).collect()
    }

    fn headline(&self) -> String {
        diagnose(&self.nodes[2], &BTreeSet::new()).headline().1
    }

    /// Checks that n1 leads nothing after five seconds, and that the new leaders stay.
    async fn check_evacuated(&self, cause: &str) {
        let groups = self.led().concat().len();
        sleep(5 * SECOND).await;
        let led = self.led();
        assert!(led[0].is_empty() && led.concat().len() == groups, "{led:?}");
        assert!(self.headline().contains(cause), "{}", self.headline());
        assert_eq!(check_serving(&self.nodes[0]), Ok(()));
        sleep(90 * SECOND).await;
        assert_eq!(self.led(), led);
    }
}

/// Runs a test on a cluster in which n1 leads the placement driver.
async fn with_cluster(test: impl AsyncFnOnce(Cluster)) {
    let run = async {
        let clock = Arc::new(PausedClock(Instant::now()));
        let mut cluster = Cluster { clock, network: MemoryNetwork::new(1), nodes: Vec::new(), logs: Vec::new() };
        let deadline = Instant::now() + PATIENCE;
        let first = cluster.add(NodeId(1), Map::default());
        first.found("c".into(), founder(), 3, Level::LATEST, false, deadline).await.unwrap();
        for n in 2..=3 {
            let uuid = format!("00000000-0000-4000-8000-00000000000{n}");
            let process = RegisterNode { uuid, address: format!("node-{n}:7170"), previous: None, ..founder() };
            let (id, map) = first.admit(process, deadline).await.unwrap();
            cluster.add(id, Map::clone(&map));
        }
        sleep(60 * SECOND).await;
        assert!(cluster.led()[0].iter().any(|(id, _)| *id == DRIVER));
        test(cluster).await;
    };
    Scope::seeded(1).run(run).await;
}

#[tokio::test(start_paused = true)]
async fn leaders_leave_a_hung_disk_and_the_node_fails_its_checks() {
    with_cluster(async |cluster| {
        cluster.logs[0].stall(100 * SECOND);
        cluster.check_evacuated("disk of n1 hangs").await;
        let node = &cluster.nodes[0];
        assert!(node.partitions().iter().all(|partition| node.is_left_behind(partition)));
        assert!(check_serving(node).is_err() && check_progress(node).is_err());
        sleep(30 * SECOND).await;
        assert_eq!([check_serving(node), check_progress(node)], [Ok(()), Ok(())]);
        assert_eq!(diagnose(node, &BTreeSet::new()).findings, []);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leaders_go_to_the_node_that_reaches_all() {
    with_cluster(async |cluster| {
        cluster.network.block(NodeId(1), NodeId(2));
        cluster.network.block(NodeId(2), NodeId(1));
        cluster.check_evacuated("do not reach each other").await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leaders_stay_when_all_disks_hang() {
    with_cluster(async |cluster| {
        let led = cluster.led();
        cluster.logs.iter().for_each(|log| log.stall(30 * SECOND));
        sleep(5 * SECOND).await;
        assert!(cluster.headline().contains("disks of n1, n2 and n3 hang"), "{}", cluster.headline());
        sleep(40 * SECOND).await;
        assert_eq!(cluster.led(), led);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_quorum_is_live_and_moves_no_leader() {
    with_cluster(async |cluster| {
        let led = cluster.led().swap_remove(0);
        for other in [1, 2].map(NodeId) {
            cluster.network.block(other, NodeId(3));
            cluster.network.block(NodeId(3), other);
        }
        sleep(100 * SECOND).await;
        assert_eq!(check_progress(&cluster.nodes[2]), Ok(()));
        assert!(led.iter().all(|group| cluster.led()[0].contains(group)));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_quorum_is_too_far_at_600_ms_but_not_at_400() {
    with_cluster(async |cluster| {
        for (delay_ms, expected) in [(200, "All is well"), (300, "too far")] {
            cluster.network.shape_all(Shape::delay(Duration::from_millis(delay_ms)));
            sleep(30 * SECOND).await;
            assert!(cluster.headline().contains(expected), "{}", cluster.headline());
        }
    })
    .await;
}
