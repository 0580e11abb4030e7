//! What has ended goes away: sessions on full disks, and the nodes that a random plan has replaced or removed.

use crate::{
    client::DEADLINE,
    verdict::{Failure, Failures},
    world::{PATIENCE, Settings, World, simulate},
};
use meridian_base::{error::ErrorKind, key::NodeId};
use meridian_node::{Measured, limit_disk};
use meridian_placement::{Command, ended::Sweep};
use meridian_proto::{
    op::{self, Op},
    v1,
};
use std::time::Duration;
use tokio::time::{Instant, advance, sleep};

crate::scenarios! {
    sessions_end_while_all_disks_are_full,
}

const PAUSE: Duration = Duration::from_millis(100);

/// Sweeps the ended nodes without waiting for their hour, and checks that they leave the map of every node.
pub(crate) async fn forget_nodes(world: &World, failures: &Failures) {
    let Some(map) = world.map() else { return };
    let is_present = |id: NodeId| map.node(id).is_some_and(|node| node.standing.is_present());
    let mut ended: Vec<NodeId> = map.nodes().keys().copied().collect();
    ended.retain(|id| !is_present(*id) && map.partitions_on(*id).next().is_none());
    let members: Vec<u64> = world.awake().into_iter().filter(|n| is_present(NodeId(*n))).collect();
    let Some(first) = members.first().filter(|_| !ended.is_empty()) else { return };
    let node = world.node(*first);
    let sweep = Command::Sweep(Sweep { now_ms: u64::MAX, node_kept_ms: 0, quota_kept_ms: 0 });
    let deadline = Instant::now() + PATIENCE;
    let swept = world.on(*first, async move { node.driver().execute(&sweep, deadline).await }).await;
    let has_forgotten = |n: &u64| ended.iter().all(|id| world.node(*n).routing().map().has_forgotten(*id));
    while !members.iter().all(has_forgotten) {
        if Instant::now() >= deadline {
            return failures.add(Failure::liveness("the ended nodes leave the map", &format!("{ended:?}: {swept:?}")));
        }
        sleep(PAUSE).await;
    }
    world.count("ended/nodes-forgotten");
}

fn sessions_end_while_all_disks_are_full() {
    const LIMIT: u64 = 6 << 20;
    simulate(1, Settings::default(), async |world| {
        world.form(3).await;
        let put = async || {
            let responder = world.life(1).unwrap().responder;
            let op = Some(Op::Put(v1::PutRequest { key: "k".into(), ..Default::default() }));
            let request = op::Request { op, ..Default::default() };
            world.on(1, async move { responder.answer(request, Instant::now() + DEADLINE).await }).await
        };
        let run_with_full_disks = async || {
            let found = Measured { kept: 2 * LIMIT, free: 1 << 40, ..Measured::default() };
            for _ in 0..100 {
                for life in world.running().into_iter().filter_map(|n| world.life(n)) {
                    life.scope.enter(|| limit_disk(&life.node, &found, Some(LIMIT)));
                }
                sleep(PAUSE).await;
            }
        };
        let id = world.partition_of("default");
        let has_answers = || [1, 2, 3].map(|n| world.node(n).partition(id).unwrap().gauges().session_bytes > 0);
        put().await.unwrap();
        run_with_full_disks().await;
        assert_eq!(put().await.unwrap_err().kind(), ErrorKind::DiskFull);
        assert_eq!(has_answers(), [true; 3]);
        advance(Duration::from_secs(65 * 60)).await;
        run_with_full_disks().await;
        assert_eq!(has_answers(), [false; 3]);
    });
}
