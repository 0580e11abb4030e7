//! How long writes wait while leadership or replicas are transferred.

use crate::{
    client::{DEADLINE, Writer},
    faults::absences::Updates,
    world::{Settings, simulate},
};
use meridian_base::key::NodeId;
use meridian_log::memory::Lose;
use meridian_node::{SplitAt, split_partition};
use meridian_placement::{Command, Step};
use meridian_transport::{Kind, memory::Shape};
use std::time::Duration;
use tokio::time::{Instant, sleep};

crate::scenarios! {
    a_transfer_of_leadership_delays_no_write_for_long,
    moves_take_turns_on_a_full_link_but_repairs_do_not,
}

/// A few messages through the network take less than this. An election after a failure takes much longer.
const SOON: Duration = Duration::from_millis(100);

fn a_transfer_of_leadership_delays_no_write_for_long() {
    for seed in 1..=20 {
        simulate(seed, Settings::default(), async |world| {
            world.form(3).await;
            let id = world.partition_of("default");
            let mut writer = Writer::open(&world, "writer").await;
            writer.put("default", "key", "value").await;
            world.until_stable().await;
            let from = world.leader_of(id).expect("led");
            let group = world.node(from).partition(id).expect("led here").group().clone();
            let to = group.status().voters.into_iter().find(|voter| voter.node.0 != from).expect("there are three");
            let mut longest = Duration::ZERO;
            let began = Instant::now();
            world.on(from, async move { group.transfer(to.id).await }).await.expect("it may lead");
            while began.elapsed() < Duration::from_secs(2) {
                let asked = Instant::now();
                writer.put("default", "key", "value").await;
                longest = longest.max(asked.elapsed());
            }
            assert_eq!(world.leader_of(id), Some(to.node.0), "seed {seed}");
            assert!(longest < SOON, "seed {seed}: a write took {longest:?}");
        });
    }
}

fn moves_take_turns_on_a_full_link_but_repairs_do_not() {
    const BYTES_PER_S: usize = 100_000;

    for (full_seconds, is_repair) in [(2, false), (30, true)] {
        simulate(1, Settings::default(), async |world| {
            world.form(4).await;
            world.until_stable().await;
            let id = world.partition_of("default");
            let leader = world.leader_of(id).unwrap();
            let node = world.node(leader);
            let splitting = split_partition(&node, id, SplitAt::Position("m".into()), Instant::now() + DEADLINE);
            world.on(leader, splitting).await.unwrap();

            let map = node.routing().map();
            let halves: Vec<_> = map.partitions_of(map.partition(id).unwrap().keyspace).collect();
            let mut nodes: Vec<NodeId> = halves[0].members.iter().map(|member| member.node).collect();
            let new = (1..=4).map(NodeId).find(|n| !nodes.contains(n)).unwrap();
            let leaving = nodes.iter_mut().rfind(|n| n.0 != leader).unwrap();
            let leaving = std::mem::replace(leaving, new);

            // No move ends, because the new node gets no entries.
            world.withheld().begin(new.0, Updates::Logs);
            world.network().shape(NodeId(leader), new, Shape { bytes_per_s: BYTES_PER_S as u64, ..Shape::default() });
            for _ in 0..10 * full_seconds {
                node.endpoint().cast(new, Kind::LoadReport, vec![0; BYTES_PER_S / 10].into()).unwrap();
            }
            sleep(Duration::from_millis(500)).await;
            for half in &halves {
                let step = Step::SetTarget { partition: half.id, epoch: half.epoch, nodes: nodes.clone() };
                let command = Command::Step(step);
                world.on(leader, node.driver().execute(&command, Instant::now() + DEADLINE)).await.unwrap();
            }

            let learners = |id| node.partition(id).unwrap().group().status().learners.len();
            let moves = || halves.iter().map(|half| learners(half.id)).sum::<usize>();
            sleep(Duration::from_secs(1)).await;
            assert_eq!(moves(), 1);

            if is_repair {
                world.crash(leaving.0, Lose::All).await;
            }
            sleep(Duration::from_secs(4)).await;
            assert_eq!(moves(), 2);
        });
    }
}
