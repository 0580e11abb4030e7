//! A leader is disconnected from the other nodes, in one direction or both. No read may be stale, and no write may be
//! lost.

use crate::{
    faults::{Fault, Target, Way},
    plan::{Planned, Work, stream},
    scenarios::background::BackgroundClients,
    world::{Settings, World, eventually, simulate},
};
use meridian_base::key::{DRIVER, Layout};
use meridian_log::memory::Lose;
use meridian_placement::SplitPoints;
use meridian_proof::workload::Workload;
use rand::RngExt as _;
use std::time::Duration;
use tokio::time::sleep;

crate::scenarios! {
    a_disconnected_leader_serves_no_stale_read_and_loses_no_write,
    a_leader_that_receives_nothing_serves_no_stale_read_and_loses_no_write,
    a_leader_that_can_send_nothing_serves_no_stale_read_and_loses_no_write,
    a_disconnected_node_answers_only_eventual_reads,
    a_leader_that_slept_when_it_lost_its_quorum_applies_no_write,
    a_new_leader_of_the_driver_sends_the_map_to_all_connected_nodes,
}

const PAUSE: Duration = Duration::from_millis(10);

/// In some random plans, the connections of living leaders are reset. The short resets end while the followers still doubt.
pub(crate) fn resets(seed: u64, workloads: &[Work], chaos_ms: u64) -> Vec<Planned> {
    let rng = &mut stream(seed, "resets");
    let count = if rng.random_bool(0.4) { rng.random_range(1..=3) } else { 0 };
    let draw = |_| {
        let work = rng.random_range(0..workloads.len());
        let target = Target::Leader { work, partition: rng.random_range(0..workloads[work].partitions) };
        let for_ms = if rng.random_bool(0.5) { rng.random_range(10..150) } else { rng.random_range(150..2_000) };
        Planned { at_ms: rng.random_range(300..chaos_ms), for_ms, seed: 0, fault: Fault::Reset { target } }
    };
    (0..count).map(draw).collect()
}

/// Disconnects the leader of the only partition three times, while clients use nodes on both sides.
async fn leader_is_disconnected(world: &World, way: Way) {
    world.form(3).await;
    let id = world.partition_of("default");
    let clients = BackgroundClients::start(world, Workload::Levels, 9, PAUSE).await;
    sleep(Duration::from_secs(1)).await;
    for _ in 0..3 {
        let leader = world.leader_of(id).expect("led");
        let before = clients.written();
        world.isolate(leader, way);
        eventually("the other nodes acknowledge writes", || match clients.written() >= before + 20 {
            true => Ok(()),
            false => Err(format!("{} acknowledged", clients.written() - before)),
        })
        .await;
        sleep(Duration::from_millis(500 + world.draw(1_500))).await;
        world.heal();
        sleep(Duration::from_millis(500 + world.draw(1_500))).await;
        world.until_healthy().await;
    }
    let sum = clients.finish().await;
    assert!(sum.ok_of("write") >= 60 && sum.ok_of("read") > 400 && sum.follower_reads > 50, "{sum:?}");
    world.until_stable().await;
}

fn over_seeds(way: Way) {
    for seed in 1..=4 {
        simulate(seed, Settings::default(), async |world| leader_is_disconnected(&world, way).await);
    }
}

fn a_disconnected_leader_serves_no_stale_read_and_loses_no_write() {
    over_seeds(Way::Both);
}

fn a_leader_that_receives_nothing_serves_no_stale_read_and_loses_no_write() {
    over_seeds(Way::To);
}

fn a_leader_that_can_send_nothing_serves_no_stale_read_and_loses_no_write() {
    over_seeds(Way::From);
}

fn a_disconnected_node_answers_only_eventual_reads() {
    use crate::client::{Level, get};
    use meridian_base::error::ErrorKind;
    simulate(9, Settings::default(), async |world| {
        world.form(3).await;
        let leader = world.leader_of(world.partition_of("default")).unwrap();
        let mut writer = crate::client::Writer::open(&world, "writer").await;
        writer.put("default", "key", "value").await;
        world.isolate(leader, Way::Both);
        sleep(Duration::from_secs(3)).await;
        for level in [Level::Linearizable, Level::Lease] {
            let error = get(&world, leader, "default", "key", &level, Duration::from_secs(5)).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::NoQuorum, "{error:?}");
        }
        assert!(get(&world, leader, "default", "key", &Level::Eventual, Duration::from_secs(1)).await.unwrap().found);
    });
}

fn a_leader_that_slept_when_it_lost_its_quorum_applies_no_write() {
    use crate::client::ask;
    use meridian_base::error::{ErrorKind, Outcome};
    use meridian_proto::{op::Op, v1::PutRequest};
    simulate(11, Settings::default(), async |world| {
        world.form(3).await;
        let leader = world.leader_of(world.partition_of("default")).unwrap();
        sleep(Duration::from_secs(12)).await;
        for other in world.running().into_iter().filter(|other| *other != leader) {
            world.crash(other, Lose::All).await;
        }
        sleep(Duration::from_secs(3)).await;
        for _ in 0..2 {
            let put = PutRequest { key: "key".into(), value: "value".into(), ..Default::default() };
            let error = ask(&world, leader, Op::Put(put), Duration::from_secs(5)).await.unwrap_err();
            assert_eq!((error.kind(), error.outcome), (ErrorKind::NoQuorum, Some(Outcome::NotApplied)), "{error:?}");
        }
    });
}

fn a_new_leader_of_the_driver_sends_the_map_to_all_connected_nodes() {
    simulate(10, Settings::default(), async |world| {
        world.form(5).await;
        let leader = world.leader_of(DRIVER).unwrap();
        world.isolate(leader, Way::Both);
        let other = world.all().into_iter().find(|n| *n != leader).unwrap();
        world.create_keyspace(other, "new", Layout::Ordered, SplitPoints::Even(1)).await;
        eventually("the map reaches all connected nodes", || {
            let version = world.node(other).routing().map().version();
            let behind = |n: &u64| *n != leader && world.node(*n).routing().map().version() < version;
            match world.all().into_iter().find(behind) {
                Some(n) => Err(format!("node {n} is behind")),
                None => Ok(()),
            }
        })
        .await;
        assert!(world.node(leader).routing().map().keyspace_by_name("new").is_none());
        world.heal();
        world.until_stable().await;
        assert!(world.node(leader).routing().map().keyspace_by_name("new").is_some());
    });
}
