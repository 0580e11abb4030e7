//! A partition whose quorum is lost for good is recovered from the remaining replica, even if that node crashes
//! meanwhile.

use crate::{
    client::{DEADLINE, Level, Writer, ask, get},
    world::{Settings, World, eventually, simulate},
};
use meridian_base::key::{Layout, NodeId, PartitionId};
use meridian_log::{memory::Lose, snapshots::SnapshotStore as _};
use meridian_node::{recover_partition, survey_partition};
use meridian_placement::{Partition, Phase, SplitPoints};
use meridian_proto::{op::Op, v1};
use std::time::Duration;
use tokio::time::{Instant, sleep};

crate::scenarios! {
    a_partition_is_recovered_even_if_the_survivor_crashes_meanwhile,
    a_partition_is_recovered_that_lost_its_quorum_before_its_group_started,
    a_survivor_with_damaged_files_keeps_the_rows_in_its_memory,
}

const SEEDS: u64 = 8;
/// Number of rows that every replica has.
const ROWS: u64 = 12;
/// The survivor's node crashes at most this long after the request. By then it has started the new replica.
const DIES_MS_MAX: u64 = 60;

/// Requests the recovery through one node after another, until one accepts it.
async fn recover(world: &World, id: PartitionId) {
    let give_up = Instant::now() + Duration::from_secs(30);
    loop {
        let mut refused = String::from("no node runs");
        for n in world.running() {
            let node = world.node(n);
            let ordered = world.on(n, async move {
                let survey = survey_partition(&node, id, None).await?;
                let deadline = Instant::now() + Duration::from_millis(50);
                // The map says below whether it has happened.
                let _late = recover_partition(&node, &survey, deadline).await;
                Ok::<_, meridian_base::error::Error>(())
            });
            if let Err(error) = ordered.await {
                refused = error.to_string();
            }
            let map = world.node(n).routing().map();
            if map
                .partition(id)
                .is_some_and(|partition| partition.members.len() == 1 || partition.phase != Phase::Active)
            {
                return;
            }
        }
        assert!(Instant::now() < give_up, "{refused}");
        sleep(Duration::from_millis(100)).await;
    }
}

async fn has_all(world: &World, n: u64) -> Result<(), String> {
    for row in 0..ROWS {
        let found = get(world, n, "rows", &format!("{row:02}"), &Level::Linearizable, DEADLINE).await;
        let found = found.map_err(|error| error.to_string())?;
        if !found.found {
            return Err(format!("row {row} is lost"));
        }
    }
    Ok(())
}

fn a_partition_is_recovered_even_if_the_survivor_crashes_meanwhile() {
    for seed in 1..=SEEDS {
        simulate(seed, Settings::default(), async |world| {
            world.form(5).await;
            world.create_keyspace(1, "rows", Layout::Ordered, SplitPoints::Even(1)).await;
            world.until_stable().await;
            let mut writer = Writer::open(&world, "writer").await;
            for row in 0..ROWS {
                writer.put("rows", &format!("{row:02}"), "kept").await;
            }
            let id = world.partition_of("rows");
            world.until_stable().await;
            let members: Vec<u64> = world
                .node(1)
                .routing()
                .map()
                .partition(id)
                .unwrap()
                .members
                .iter()
                .map(|member| member.node.0)
                .collect();
            let survivor = members[world.draw(3) as usize];
            let lost: Vec<u64> = members.into_iter().filter(|n| *n != survivor).collect();
            for n in &lost {
                world.crash(*n, Lose::Tail { seed }).await;
            }
            recover(&world, id).await;
            if seed % 2 == 0 {
                sleep(Duration::from_millis(world.draw(DIES_MS_MAX))).await;
                world.crash(survivor, Lose::Tail { seed }).await;
                sleep(Duration::from_millis(500)).await;
                world.restart(survivor);
            }
            eventually("the remaining replica leads", || match world.leader_of(id) {
                Some(n) if n == survivor => Ok(()),
                other => Err(format!("led by {other:?}")),
            })
            .await;
            // The lost nodes come back. Their old replicas must not matter.
            for n in &lost {
                world.restart(*n);
            }
            world.until_stable().await;
            writer.put("rows", "new", "1").await;
            for n in world.running() {
                has_all(&world, n).await.unwrap();
            }
            let term = world.node(survivor).routing().map().partition(id).unwrap().clone();
            assert_eq!(term.members.len(), 3, "{term:?}");
        });
    }
}

fn a_partition_is_recovered_that_lost_its_quorum_before_its_group_started() {
    simulate(1, Settings::default(), async |world| {
        world.form(5).await;
        let lost = [1, 2];
        for n in lost {
            world.crash(n, Lose::All).await;
        }
        // A recovery is refused until the dead nodes are out of contact.
        sleep(Duration::from_secs(2)).await;
        // `avoid` is empty, so the driver also places replicas on the dead nodes.
        world.create_keyspace(3, "rows", Layout::Ordered, SplitPoints::At(vec!["h".into(), "p".into()])).await;
        eventually("node 3 has the new map", || {
            world.node(3).routing().map().keyspace_by_name("rows").map(drop).ok_or_else(|| "no keyspace".to_owned())
        })
        .await;
        let map = world.node(3).routing().map();
        let rows = map.keyspace_by_name("rows").unwrap().id;
        let has_lost = |partition: &&Partition| lost.iter().all(|n| partition.replica_on(NodeId(*n)).is_some());
        let stranded: Vec<PartitionId> =
            map.partitions_of(rows).filter(has_lost).map(|partition| partition.id).collect();
        assert!(!stranded.is_empty(), "{map:?}");
        for id in stranded {
            assert_eq!(world.node(3).routing().map().partition(id).unwrap().phase, Phase::Creating);
            recover(&world, id).await;
        }
        let mut writer = Writer::open(&world, "writer").await;
        for key in ["a", "k", "z"] {
            writer.put("rows", key, "1").await;
        }
        // The dead nodes come back, and must not start their old replicas.
        for n in lost {
            world.restart(n);
        }
        world.until_stable().await;
        for key in ["a", "k", "z"] {
            assert!(get(&world, 1, "rows", key, &Level::Linearizable, DEADLINE).await.unwrap().found, "{key}");
        }
    });
}

fn a_survivor_with_damaged_files_keeps_the_rows_in_its_memory() {
    #[derive(Clone, Copy)]
    enum Damaged {
        Snapshot,
        AppliedEntry,
        UnappliedEntry,
    }

    for damaged in [Damaged::Snapshot, Damaged::AppliedEntry, Damaged::UnappliedEntry] {
        simulate(1, Settings::default(), async |world| {
            world.form(5).await;
            world.create_keyspace(1, "rows", Layout::Ordered, SplitPoints::Even(1)).await;
            let mut writer = Writer::open(&world, "writer").await;
            for row in 0..ROWS {
                writer.put("rows", &format!("{row:02}"), "kept").await;
            }
            world.until_stable().await;

            let id = world.partition_of("rows");
            let survivor = world.leader_of(id).unwrap();
            let members = world.map().unwrap().partition(id).unwrap().members.clone();
            for lost in members.iter().filter(|member| member.node.0 != survivor) {
                world.crash(lost.node.0, Lose::All).await;
            }

            // This entry finds no quorum.
            let put = v1::PutRequest { keyspace: "rows".into(), key: "late".into(), ..Default::default() };
            ask(&world, survivor, Op::Put(put), Duration::from_millis(200)).await.unwrap_err();
            let group = world.node(survivor).partition(id).unwrap().group().clone();
            let applied = group.applied().index;
            assert!(group.last_log().index > applied);

            match damaged {
                Damaged::Snapshot => {
                    world.on(survivor, group.snapshot_now(Instant::now() + DEADLINE)).await.unwrap();
                    assert_eq!(world.snapshots(survivor).list().unwrap().len(), 1);
                    world.snapshots(survivor).inject_bit_rot(1).unwrap();
                }
                Damaged::AppliedEntry => damage_entry(&world, survivor, id, applied),
                Damaged::UnappliedEntry => damage_entry(&world, survivor, id, applied + 1),
            }

            recover(&world, id).await;
            eventually("the recovery ends", || match world.map().unwrap().partition(id).unwrap().phase {
                Phase::Active => Ok(()),
                phase => Err(format!("{phase:?}")),
            })
            .await;
            has_all(&world, survivor).await.unwrap();
        });
    }
}

fn damage_entry(world: &World, n: u64, id: PartitionId, index: u64) {
    let hits = |seed| {
        world.disk(n).remove_bit_rot();
        world.disk(n).inject_bit_rot(seed).unwrap().starts_with(&format!("entry {index} of {id} "))
    };
    assert!((0..10_000).any(hits));
}
