//! Wrong clocks at a start, and partitions whose versions lie in the future.

pub(crate) mod watch_order;

use crate::{
    client::{DEADLINE, Level, Writer, ask, get},
    faults::Way,
    world::{Settings, World, simulate},
};
use meridian_base::key::{Layout, VERSION_COUNTER_BITS, version_at};
use meridian_kv as kv;
use meridian_log::memory::Lose;
use meridian_node::diagnose;
use meridian_placement::SplitPoints;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

crate::scenarios! {
    a_start_with_a_clock_a_day_ahead_expires_no_row,
    a_partition_that_is_ahead_is_named_and_has_snapshots,
    a_snapshot_has_no_write_that_began_after_it_was_opened,
}

const DAY_MS: u64 = 86_400_000;

/// Sends a node that has just started the requests that make it read its clock. They change no row, and may fail.
pub(crate) async fn ask_at_once(world: World, n: u64, keyspaces: Vec<&'static str>) {
    let tomorrow = v1::ReadOptions { at: version_at(world.wall_ms() + DAY_MS - 1_000), ..Default::default() };
    let of_keyspace = |keyspace: &'static str| {
        let (keyspace, key) = (keyspace.to_owned(), bytes::Bytes::from("00!probe"));
        let read = v1::GetRequest { keyspace: keyspace.clone(), key: key.clone(), options: Some(tomorrow.clone()) };
        [Op::Get(read), Op::Delete(v1::DeleteRequest { keyspace, key, ..Default::default() })]
    };
    let ops =
        [Op::OpenSession(v1::OpenSessionRequest {})].into_iter().chain(keyspaces.into_iter().flat_map(of_keyspace));
    let Some(life) = world.life(n) else { return };
    for op in ops {
        let (responder, request) =
            (life.responder.clone(), meridian_proto::op::Request { op: Some(op), ..Default::default() });
        life.scope.enter(|| meridian_env::spawn(async move { responder.reply(request).await }));
    }
}

/// Forms a cluster with the keyspace `k`, whose keys `a` and `z` lie in two partitions.
pub(crate) async fn two_partitions(world: &World) -> Writer {
    world.form(3).await;
    world.create_keyspace(1, "k", Layout::Ordered, SplitPoints::At(vec!["m".into()])).await;
    world.until_stable().await;
    Writer::open(world, "writer").await
}

async fn snapshot(world: &World) -> u64 {
    match ask(
        world,
        1,
        Op::Snapshot(v1::SnapshotRequest { keyspaces: vec!["k".into()], ..Default::default() }),
        DEADLINE,
    )
    .await
    {
        Ok(Answer::Snapshot(snapshot)) => snapshot.at,
        other => panic!("{other:?}"),
    }
}

async fn value_at(
    world: &World,
    key: &'static str,
    at: u64,
) -> Result<Option<bytes::Bytes>, meridian_base::error::Error> {
    let options = Some(v1::ReadOptions { at, ..Default::default() });
    match ask(world, 2, Op::Get(v1::GetRequest { keyspace: "k".into(), key: key.into(), options }), DEADLINE).await? {
        Answer::Get(reply) => Ok(reply.row.map(|row| row.value)),
        other => panic!("{other:?}"),
    }
}

fn a_start_with_a_clock_a_day_ahead_expires_no_row() {
    for (seed, alone_ms) in [(1, 0), (2, 400), (3, 8_000)] {
        simulate(seed, Settings::default(), async |world| {
            let mut writer = two_partitions(&world).await;
            let (keyspace, key, session) = ("k".into(), "a".into(), Some(writer.next()));
            writer
                .settle(Op::Put(v1::PutRequest { keyspace, key, ttl_ms: 3_600_000, session, ..Default::default() }))
                .await;
            sleep(Duration::from_secs(11)).await;
            let id = world.partition_of("k");
            let wrong = world.leader_of(id).expect("led");
            world.crash(wrong, Lose::All).await;
            world.clock(wrong).set_wall_off(DAY_MS as i64);
            world.isolate(wrong, Way::Both);
            world.restart(wrong);
            ask_at_once(world.clone(), wrong, vec!["k"]).await;
            sleep(Duration::from_millis(alone_ms)).await;
            world.heal();
            world.until_stable().await;
            while let Some(leader) = world.leader_of(id).filter(|leader| *leader != wrong) {
                let group = world.node(leader).partition(id).expect("led here").group().clone();
                let to = group.status().voters.into_iter().find(|voter| voter.node.0 == wrong).expect("a voter").id;
                let _refused = world.on(leader, async move { group.transfer(to).await }).await;
                sleep(Duration::from_millis(100)).await;
            }
            let written = writer.put("k", "b", "1").await;
            assert_eq!(written.info.unwrap().node, wrong);
            assert!((written.version >> VERSION_COUNTER_BITS).abs_diff(world.wall_ms()) < 1_000, "seed {seed}");
            assert!(get(&world, 1, "k", "a", &Level::Linearizable, DEADLINE).await.unwrap().found, "seed {seed}");
        });
    }
}

/// Release 0.3 could leave such a partition.
fn a_partition_that_is_ahead_is_named_and_has_snapshots() {
    simulate(1, Settings::default(), async |world| {
        let mut writer = two_partitions(&world).await;
        let (keyspace, key, session) = ("k".into(), "y".into(), Some(writer.next()));
        writer
            .settle(Op::Put(v1::PutRequest { keyspace, key, ttl_ms: 3_600_000, session, ..Default::default() }))
            .await;
        let id = world.partition_of("k");
        let leader = world.leader_of(id).expect("led");
        let group = world.node(leader).partition(id).expect("led here").group().clone();
        let entry = kv::Command { stamp: version_at(world.wall_ms() + DAY_MS), writes: Vec::new() }.encode();
        world.on(leader, async move { group.write(entry, Instant::now() + DEADLINE).await }).await.unwrap();
        let mut writer = Writer::open(&world, "later").await;
        writer.put("k", "a", "1").await;
        writer.put("k", "z", "1").await;
        sleep(Duration::from_secs(1)).await;
        for n in world.all() {
            let warnings = diagnose(&world.node(n), &[].into()).warnings();
            assert!(
                warnings.iter().any(|one| one.starts_with(&format!("the versions of {id} are up to 2"))),
                "{warnings:?}"
            );
        }
        let at = snapshot(&world).await;
        Writer::open(&world, "last").await.put("k", "z", "2").await;
        for key in ["a", "z"] {
            assert_eq!(value_at(&world, key, at).await, Ok(Some("1".into())));
        }
        assert!(get(&world, 1, "k", "y", &Level::Linearizable, DEADLINE).await.unwrap().found, "no row expires");
        let later = value_at(&world, "z", at + version_at(500)).await.unwrap_err();
        assert_eq!(later.kind(), meridian_base::error::ErrorKind::TooStale, "no read pushes a partition further");

        for n in world.all() {
            world.crash(n, Lose::All).await;
        }
        for n in world.all() {
            world.restart(n);
        }
        world.until_stable().await;
        Writer::open(&world, "restarted").await.put("k", "z", "3").await;
        let row = get(&world, 1, "k", "y", &Level::Linearizable, DEADLINE).await.unwrap();
        assert!(row.found, "a start of all nodes does not take the versions for the time");
    });
}

fn a_snapshot_has_no_write_that_began_after_it_was_opened() {
    simulate(1, Settings::default(), async |world| {
        let mut writer = two_partitions(&world).await;
        value_at(&world, "a", version_at(world.wall_ms() + 800)).await.unwrap();
        let at = snapshot(&world).await;
        for key in ["a", "z"] {
            writer.put("k", key, "later").await;
        }
        assert_eq!([value_at(&world, "a", at).await, value_at(&world, "z", at).await], [Ok(None), Ok(None)]);
    });
}
