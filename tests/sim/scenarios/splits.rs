//! Splits: how soon the map has the new partition, and where a busy partition is split.

use crate::{
    client::{DEADLINE, Level, Writer, ask, get},
    world::{Settings, World, eventually, simulate},
};
use meridian_node::{SplitAt, split_partition};
use meridian_placement::{
    diagnosis::Kind,
    pressure::{Pressure, Resource},
};
use meridian_proto::{op::Op, v1};
use std::time::Duration;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

crate::scenarios! {
    transactions_are_divided_for_a_full_link_but_not_for_cpu,
    the_map_has_a_new_partition_as_soon_as_a_quorum_has_opened_it,
    a_busy_partition_is_split_in_the_middle_of_its_work,
    the_doctor_names_a_single_key_that_overloads_a_node,
}

/// Much shorter than the interval at which nodes check by themselves what is left to do.
const SOON: Duration = Duration::from_millis(250);

fn the_map_has_a_new_partition_as_soon_as_a_quorum_has_opened_it() {
    for seed in 1..=10 {
        simulate(seed, Settings::default(), async |world| {
            world.form(3).await;
            let id = world.partition_of("default");
            let mut writer = Writer::open(&world, "writer").await;
            for key in ["a", "z"] {
                writer.put("default", key, "value").await;
            }
            world.until_stable().await;
            let node = world.node(world.leader_of(id).expect("led"));
            let begun = Instant::now();
            split_partition(&node, id, SplitAt::Position("m".into()), begun + Duration::from_secs(5))
                .await
                .expect("split");
            let took = begun.elapsed();
            assert!(took < SOON, "seed {seed}: {took:?} until the map had the new partition");
            world.until_stable().await;
        });
    }
}

/// Reads random rows, one after another, until the task is aborted.
async fn read_on(world: World, reader: u64, keys: u64) {
    loop {
        let key = format!("k{}", world.draw(keys));
        let read = get(&world, 1 + reader % 3, "default", &key, &Level::Linearizable, DEADLINE).await;
        assert!(read.expect("nothing fails here").found);
        sleep(Duration::from_millis(50)).await;
    }
}

/// Keeps a node short of its link, until the task is aborted.
async fn fill_link(world: World, n: u64) {
    loop {
        world.node(n).note_shortage(Some(Pressure::of(Resource::Link)));
        sleep(Duration::from_secs(1)).await;
    }
}

fn a_busy_partition_is_split_in_the_middle_of_its_work() {
    simulate(11, Settings::default(), async |world| {
        world.form(3).await;
        let mut writer = Writer::open(&world, "writer").await;
        // Reading many bytes counts as work, so a few readers of large rows are enough.
        for n in 0..8 {
            writer.put("default", &format!("k{n}"), &"v".repeat(20 << 10)).await;
        }
        let mut readers = JoinSet::new();
        for reader in 0..4 {
            readers.spawn(read_on(world.clone(), reader, 8));
        }
        let cut_at = || {
            let map = world.map()?;
            map.partition_table().values().map(|of| of.span.start.clone()).find(|start| !start.is_empty())
        };
        sleep(Duration::from_secs(15)).await;
        assert_eq!(cut_at(), None, "no node is pressed");
        readers.spawn(fill_link(world.clone(), world.leader_of(world.partition_of("default")).expect("led")));
        eventually("the partition is split", || cut_at().map(|_| ()).ok_or_else(|| "it is one partition".to_owned()))
            .await;
        readers.abort_all();
        while let Some(ended) = readers.join_next().await {
            assert!(ended.expect_err("it reads on").is_cancelled(), "a read failed");
        }
        let at = cut_at().expect("it was there");
        assert!([b"k2", b"k3", b"k4", b"k5", b"k6"].iter().any(|key| at.as_ref() == *key), "{at:?}");
    });
}

fn the_doctor_names_a_single_key_that_overloads_a_node() {
    simulate(12, Settings::default(), async |world| {
        world.form(3).await;
        Writer::open(&world, "writer").await.put("default", "k0", &"v".repeat(20 << 10)).await;
        sleep(Duration::from_secs(15)).await;
        let id = world.partition_of("default");
        let leader = world.leader_of(id).expect("led");
        let mut load = JoinSet::new();
        load.spawn(read_on(world.clone(), leader - 1, 1));
        load.spawn(fill_link(world.clone(), leader));
        let findings = || meridian_node::diagnose(&world.node(1 + leader % 3), &[].into()).findings;
        sleep(Duration::from_secs(55)).await;
        assert_eq!(findings(), [], "it may be a peak");
        sleep(Duration::from_secs(15)).await;
        let found = findings().pop().expect("a finding");
        assert_eq!(found.kind, Kind::Overloaded);
        assert_eq!(
            found.what,
            format!("n{leader} is short of network bandwidth: {id} gets most requests for a single key")
        );
        load.shutdown().await;
    });
}

/// Writes the last key together with one of the first, and reads one between them, until the task is aborted.
async fn write_pairs(world: World, id: meridian_base::key::PartitionId) {
    let put = |key: String| {
        let put = v1::PutRequest { key: key.into(), ..Default::default() };
        v1::BatchItem { op: Some(v1::batch_item::Op::Put(put)) }
    };
    loop {
        let items = vec![put(format!("k{}", world.draw(8))), put("z".into())];
        let batch = v1::BatchRequest { keyspace: "default".into(), items, atomic: true, ..Default::default() };
        let _any = ask(&world, 1, Op::Write(batch), DEADLINE).await;
        let _any = get(&world, world.leader_of(id).unwrap_or(1), "default", "y", &Level::Linearizable, DEADLINE).await;
        sleep(Duration::from_millis(50)).await;
    }
}

fn transactions_are_divided_for_a_full_link_but_not_for_cpu() {
    simulate(13, Settings::default(), async |world| {
        world.form(3).await;
        let id = world.partition_of("default");
        let is_split = || world.map().is_some_and(|map| map.partition(id).unwrap().span.end.is_some());
        let mut load = JoinSet::new();
        load.spawn(write_pairs(world.clone(), id));
        sleep(Duration::from_secs(15)).await;

        let leader = world.leader_of(id).expect("led");
        for _ in 0..70 {
            world.node(leader).note_shortage(Some(Pressure::of(Resource::Cpu)));
            sleep(Duration::from_secs(1)).await;
        }
        let findings = meridian_node::diagnose(&world.node(leader), &[].into()).findings;
        assert!(
            !is_split() && findings.iter().any(|one| one.what.contains("would span two partitions")),
            "{findings:?}"
        );

        load.spawn(fill_link(world.clone(), leader));
        eventually("the partition is split", || is_split().then_some(()).ok_or_else(String::new)).await;
        load.shutdown().await;
    });
}
