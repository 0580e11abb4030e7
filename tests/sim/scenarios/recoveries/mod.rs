//! A partition whose quorum is lost for good is recovered from the remaining replica, even if that node crashes
//! meanwhile.

pub(crate) mod halves;

use crate::{
    client::{DEADLINE, Level, Writer, ask, get},
    dense::lost_majority::findings,
    faults::{Way, absences::Updates},
    world::{PATIENCE, Settings, World, eventually, simulate},
};
use bytes::Bytes;
use meridian_base::key::{Layout, NodeId, PartitionId};
use meridian_log::{LogCursor, LogEngine as _, NodeMeta as _, memory::Lose, snapshots::SnapshotStore as _};
use meridian_node::{SplitAt, merge_partitions, recover_partition, split_partition, survey_partition};
use meridian_placement::{Command, Partition, Phase, SplitPoints, Step, diagnosis::Kind};
use meridian_proto::{op::Op, v1};
use meridian_transport::memory::Shape;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

crate::scenarios! {
    a_partition_is_recovered_even_if_the_survivor_crashes_meanwhile,
    a_partition_is_recovered_that_lost_its_quorum_before_its_group_started,
    a_survivor_with_damaged_files_keeps_the_rows_in_its_memory,
    a_damaged_entry_without_a_quorum_is_written_again,
    a_replica_that_has_missed_a_split_gives_its_rows_although_its_snapshot_is_damaged,
    a_replica_that_has_missed_a_merge_is_repaired_before_it_stops,
    a_node_that_was_replaced_while_it_was_down_has_the_last_copy,
    an_old_copy_of_the_right_half_of_a_merge_is_recovered,
    an_old_copy_is_removed_only_when_a_quorum_returns,
    a_full_link_does_not_delay_the_confirmation_of_a_move,
    a_split_does_not_wait_for_the_confirmation_of_a_move,
    a_recovery_waits_for_a_slow_node_with_an_old_copy,
    a_recovery_waits_for_a_slow_member_with_more_rows,
    the_doctor_names_a_node_that_cannot_keep_an_old_copy,
}

const SEEDS: u64 = 8;
/// Number of rows that every replica has.
const ROWS: u64 = 12;
/// The survivor's node crashes at most this long after the request. By then it has started the new replica.
const DIES_MS_MAX: u64 = 60;
/// After this time, all nodes know who is in contact, and have followed the newest map.
const SETTLED_AFTER: Duration = Duration::from_secs(4);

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
            let id = fill(&world, 5).await;
            let survivor = world.leader_of(id).unwrap();
            let applied = strand_an_entry(&world, id, survivor).await;

            match damaged {
                Damaged::Snapshot => damage_snapshot(&world, survivor, id).await,
                Damaged::AppliedEntry => damage_entry(&world, survivor, id, applied),
                Damaged::UnappliedEntry => damage_entry(&world, survivor, id, applied + 1),
            }

            recover_soon(&world, id).await;
            has_all(&world, survivor).await.unwrap();
            assert!(get(&world, survivor, "rows", "late", &Level::Linearizable, DEADLINE).await.unwrap().found);
        });
    }
}

fn a_damaged_entry_without_a_quorum_is_written_again() {
    simulate(1, Settings::default(), async |world| {
        let id = fill(&world, 3).await;
        let survivor = world.leader_of(id).unwrap();
        let applied = strand_an_entry(&world, id, survivor).await;
        damage_entry(&world, survivor, id, applied + 1);

        world.disk(survivor).scrub(&mut LogCursor::default()).unwrap();
        assert!(world.disk(survivor).damage().is_some());
        eventually("the repair", || world.disk(survivor).damage().map_or(Ok(()), |damage| Err(damage.what))).await;

        world.crash(survivor, Lose::All).await;
        world.all().into_iter().for_each(|n| drop(world.restart(n)));
        world.until_stable().await;
        has_all(&world, survivor).await.unwrap();
    });
}

fn a_replica_that_has_missed_a_split_gives_its_rows_although_its_snapshot_is_damaged() {
    simulate(1, Settings::default(), async |world| {
        let parent = fill(&world, 5).await;
        let survivor = members(&world, parent)[0];
        world.isolate(survivor, Way::Both);
        sleep(SETTLED_AFTER).await;
        let child = split(&world, parent, survivor).await;

        crash_members(&world, parent, survivor).await;
        damage_snapshot(&world, survivor, parent).await;
        world.heal();

        recover_soon(&world, child).await;
        recover_soon(&world, parent).await;
        has_all(&world, survivor).await.unwrap();
    });
}

fn a_replica_that_has_missed_a_merge_is_repaired_before_it_stops() {
    simulate(1, Settings::default(), async |world| {
        let left = fill(&world, 5).await;
        let survivor = members(&world, left)[0];
        let right = split(&world, left, survivor).await;
        Writer::open(&world, "other").await.put("rows", "right", "kept").await;
        world.until_stable().await;

        world.isolate(survivor, Way::Both);
        sleep(SETTLED_AFTER).await;
        let (via, node) = other_node(&world, survivor);
        world.on(via, merge_partitions(&node, left, None, Instant::now() + 5 * DEADLINE)).await.unwrap();
        sleep(SETTLED_AFTER).await;

        crash_members(&world, left, survivor).await;
        let applied = world.node(survivor).partition(right).unwrap().group().applied().index;
        damage_entry(&world, survivor, right, applied);
        world.heal();

        recover_soon(&world, left).await;
        has_all(&world, survivor).await.unwrap();
    });
}

fn a_node_that_was_replaced_while_it_was_down_has_the_last_copy() {
    for (splits, goes_backwards) in [(false, false), (true, false), (true, true)] {
        simulate(1, Settings::default(), async |world| {
            let id = fill(&world, 7).await;
            let former = members(&world, id)[0];
            world.crash(former, Lose::All).await;
            sleep(SETTLED_AFTER).await;
            let mut ids = vec![id];
            if splits {
                ids.push(split(&world, id, former).await);
            }
            move_and_lose(&world, &ids, former).await;

            // The second start finds a map without the replica.
            world.restart(former);
            sleep(SETTLED_AFTER).await;
            world.crash(former, Lose::All).await;
            world.restart(former);
            sleep(SETTLED_AFTER).await;

            if goes_backwards {
                ids.reverse();
            }
            for id in ids {
                recover_soon(&world, id).await;
                sleep(2 * SETTLED_AFTER).await;
            }
            has_all(&world, former).await.unwrap();
            assert!(
                world.map().unwrap().policies().incomplete().any(|(name, _)| name == "rows"),
                "later writes are lost"
            );
        });
    }
}

fn an_old_copy_of_the_right_half_of_a_merge_is_recovered() {
    simulate(1, Settings::default(), async |world| {
        let left = fill(&world, 7).await;
        let former = members(&world, left)[0];
        let right = split(&world, left, former).await;
        move_away(&world, &[left], former).await;
        let is_gone = || world.node(former).partition(left).is_none();
        eventually("the removal", || is_gone().then_some(()).ok_or_else(|| "it runs".to_owned())).await;
        sleep(Duration::from_millis(100)).await;
        assert!(is_gone() && members(&world, right).contains(&former));

        world.crash(former, Lose::All).await;
        sleep(SETTLED_AFTER).await;
        move_away(&world, &[left, right], former).await;
        let (via, node) = other_node(&world, former);
        world.on(via, merge_partitions(&node, left, None, Instant::now() + 5 * DEADLINE)).await.unwrap();
        sleep(SETTLED_AFTER).await;
        move_and_lose(&world, &[left], former).await;

        world.restart(former);
        recover_soon(&world, left).await;
        for row in 0..ROWS {
            let found = get(&world, former, "rows", &format!("{row:02}"), &Level::Linearizable, DEADLINE).await;
            assert_eq!(found.unwrap().found, row >= ROWS / 2, "row {row}");
        }
    });
}

fn an_old_copy_is_removed_only_when_a_quorum_returns() {
    simulate(1, Settings::default(), async |world| {
        let id = fill(&world, 7).await;
        let former = members(&world, id)[0];
        let replica = world.node(former).partition(id).unwrap().group().replica().id;
        let is_destroyed = || world.disk(former).recover_replica(id, replica).unwrap().tombstone;
        world.crash(former, Lose::All).await;
        sleep(SETTLED_AFTER).await;
        move_and_lose(&world, &[id], former).await;

        world.restart(former);
        sleep(4 * SETTLED_AFTER).await;
        assert!(world.node(former).partition(id).is_none() && !is_destroyed());

        world.restart(members(&world, id)[0]);
        sleep(4 * SETTLED_AFTER).await;
        assert!(!is_destroyed());

        world.restart(members(&world, id)[1]);
        eventually("the removal", || is_destroyed().then_some(()).ok_or_else(|| "it is stored".to_owned())).await;
    });
}

fn a_full_link_does_not_delay_the_confirmation_of_a_move() {
    const BYTES_PER_S: usize = 100_000;

    simulate(1, Settings::default(), async |world| {
        let (id, former) = leave_an_old_copy(&world).await;
        world.restart(former);
        sleep(2 * SETTLED_AFTER).await;
        let is_stored = || world.disk(former).recover().unwrap().iter().any(|(key, it)| key.0 == id && !it.tombstone);
        assert!(is_stored());

        for n in members(&world, id) {
            world.restart(n);
            let shape = Shape { bytes_per_s: BYTES_PER_S as u64, ..Shape::default() };
            world.network().shape(NodeId(former), NodeId(n), shape);
        }

        // Frames for a minute wait before each question.
        for n in members(&world, id).into_iter().flat_map(|n| [n; 60]) {
            let ballast = vec![0; BYTES_PER_S].into();
            world.node(former).endpoint().cast(NodeId(n), meridian_transport::Kind::LoadReport, ballast).unwrap();
        }
        sleep(4 * SETTLED_AFTER).await;
        assert!(!is_stored());
    });
}

fn a_split_does_not_wait_for_the_confirmation_of_a_move() {
    simulate(1, Settings::default(), async |world| {
        let left = fill(&world, 7).await;
        let right = split(&world, left, 0).await;
        let hosts = world.running();
        let former = hosts[0];
        move_to(&world, &[(left, hosts[..3].to_vec()), (right, hosts[..3].to_vec())], 0).await;
        hosts.iter().for_each(|n| world.withheld().begin(*n, Updates::Surveys));
        move_to(&world, &[(right, hosts[1..4].to_vec())], 0).await;

        // The node asks before it stops its replica, and again when it has kept it.
        for (pause_ms, at) in [(50, "04"), (900, "02")] {
            sleep(Duration::from_millis(pause_ms)).await;
            let (via, node) = other_node(&world, former);
            let began = Instant::now();
            world.on(via, split_partition(&node, left, SplitAt::Position(at.into()), began + DEADLINE)).await.unwrap();
            sleep(Duration::from_millis(100)).await;

            let child = *node.routing().map().partition_table().keys().last().unwrap();
            assert!(world.node(former).partition(child).is_some(), "at {at}");
            assert!(began.elapsed() < Duration::from_millis(500), "at {at}: {:?}", began.elapsed());
        }
    });
}

fn a_recovery_waits_for_a_slow_node_with_an_old_copy() {
    simulate(1, Settings::default(), async |world| {
        let (id, former) = leave_an_old_copy(&world).await;
        world.restart(former);

        assert_waits_for(&world, id, former).await;

        recover_soon(&world, id).await;
        has_all(&world, former).await.unwrap();
    });
}

fn a_recovery_waits_for_a_slow_member_with_more_rows() {
    simulate(1, Settings::default(), async |world| {
        let id = fill(&world, 7).await;
        let keyspace = world.map().unwrap().partition(id).unwrap().keyspace;
        world.drive(1, Command::SetReplicas { keyspace, replicas: 5 }).await;
        let has_five = || (members(&world, id).len() == 5).then_some(()).ok_or_else(|| "too few".to_owned());
        eventually("five members", has_five).await;
        world.until_stable().await;

        // The driver keeps its quorum.
        let driver = members(&world, meridian_base::key::DRIVER);
        let mut hosts = members(&world, id);
        hosts.sort_by_key(|n| driver.contains(n));
        let [ref lost @ .., behind, slow] = hosts[..] else { panic!("{hosts:?}") };
        world.isolate(behind, Way::Both);
        sleep(SETTLED_AFTER).await;
        Writer::open(&world, "other").await.put("rows", "late", "kept").await;
        sleep(SETTLED_AFTER).await;
        for n in lost {
            world.crash(*n, Lose::All).await;
        }
        world.withheld().begin(behind, Updates::Logs);
        world.heal();

        assert_waits_for(&world, id, slow).await;

        recover_soon(&world, id).await;
        assert!(get(&world, slow, "rows", "late", &Level::Linearizable, DEADLINE).await.unwrap().found);
    });
}

fn the_doctor_names_a_node_that_cannot_keep_an_old_copy() {
    simulate(1, Settings::default(), async |world| {
        let (id, former) = leave_an_old_copy(&world).await;
        let is_reported = async || findings(&world).await.iter().any(|finding| finding.kind == Kind::FilesUnusable);
        world.disk(former).put_meta("kept-replicas", "no list".into()).unwrap();
        world.restart(former);
        sleep(2 * SETTLED_AFTER).await;
        assert!(is_reported().await);

        world.disk(former).put_meta("kept-replicas", "[]".into()).unwrap();
        sleep(2 * SETTLED_AFTER).await;
        assert!(!is_reported().await);
        recover_soon(&world, id).await;
        has_all(&world, former).await.unwrap();
    });
}

/// Loses all members of a partition. Returns it, and the stopped node that has its old copy.
async fn leave_an_old_copy(world: &World) -> (PartitionId, u64) {
    let id = fill(world, 7).await;
    let former = members(world, id)[0];
    world.crash(former, Lose::All).await;
    sleep(SETTLED_AFTER).await;
    move_and_lose(world, &[id], former).await;
    (id, former)
}

/// Checks that a recovery is refused while node `slow` is in contact, but does not answer its questions.
async fn assert_waits_for(world: &World, id: PartitionId, slow: u64) {
    world.withheld().begin(slow, Updates::Surveys);
    sleep(2 * SETTLED_AFTER).await;

    let (via, node) = other_node(world, slow);
    let refusal = world.on(via, survey_partition(&node, id, None)).await.unwrap_err();
    assert!(refusal.message.contains(&format!("n{slow} is ")) && refusal.message.contains("slow"), "{refusal}");
    world.withheld().end(slow, Updates::Surveys);
}

/// Forms a cluster in which each replica of one partition has [`ROWS`] rows.
async fn fill(world: &World, nodes: u64) -> PartitionId {
    world.form(nodes).await;
    world.create_keyspace(1, "rows", Layout::Ordered, SplitPoints::Even(1)).await;
    let mut writer = Writer::open(world, "writer").await;
    for row in 0..ROWS {
        writer.put("rows", &format!("{row:02}"), "kept").await;
    }
    world.until_stable().await;

    // A follower may apply an entry before its own disk has it.
    sleep(Duration::from_millis(200)).await;
    world.partition_of("rows")
}

fn members(world: &World, id: PartitionId) -> Vec<u64> {
    world.map().unwrap().partition(id).unwrap().members.iter().map(|member| member.node.0).collect()
}

fn other_node(world: &World, absent: u64) -> (u64, std::sync::Arc<meridian_node::Node>) {
    let n = world.running().into_iter().find(|n| *n != absent).unwrap();
    (n, world.node(n))
}

async fn crash_members(world: &World, id: PartitionId, survivor: u64) {
    for lost in members(world, id).into_iter().filter(|n| *n != survivor) {
        world.crash(lost, Lose::All).await;
    }
}

/// Leaves a leader alone, with an entry for the key `late` that finds no quorum. Returns the index before it.
async fn strand_an_entry(world: &World, id: PartitionId, leader: u64) -> u64 {
    crash_members(world, id, leader).await;
    let put = v1::PutRequest { keyspace: "rows".into(), key: "late".into(), ..Default::default() };
    ask(world, leader, Op::Put(put), Duration::from_millis(200)).await.unwrap_err();

    let group = world.node(leader).partition(id).unwrap().group().clone();
    assert!(group.last_log().index > group.applied().index);
    group.applied().index
}

fn middle() -> Bytes {
    format!("{:02}", ROWS / 2).into()
}

/// Splits the rows in the middle. Returns the child.
async fn split(world: &World, id: PartitionId, absent: u64) -> PartitionId {
    let (via, node) = other_node(world, absent);
    let at = SplitAt::Position(middle());
    world.on(via, split_partition(&node, id, at, Instant::now() + 5 * DEADLINE)).await.unwrap();
    sleep(SETTLED_AFTER).await;
    *world.map().unwrap().partition_table().keys().last().unwrap()
}

async fn move_and_lose(world: &World, ids: &[PartitionId], absent: u64) {
    let hosts = move_away(world, ids, absent).await;

    // The former members that run hear from the new ones, and destroy their replicas.
    sleep(Duration::from_millis(50)).await;
    assert!(ids.iter().all(|id| members(world, *id) == hosts));
    for n in hosts {
        world.crash(n, Lose::All).await;
    }
}

/// Moves partitions to three nodes without which the placement driver has a quorum. Returns these.
async fn move_away(world: &World, ids: &[PartitionId], absent: u64) -> Vec<u64> {
    let mut hosts = hosts_beside_driver(world);
    hosts.retain(|n| *n != absent);
    hosts.truncate(3);

    let moves: Vec<_> = ids.iter().map(|id| (*id, hosts.clone())).collect();
    move_to(world, &moves, absent).await;
    hosts
}

/// The running nodes, with the members of the placement driver last.
fn hosts_beside_driver(world: &World) -> Vec<u64> {
    let driver = members(world, meridian_base::key::DRIVER);
    let mut hosts = world.running();
    hosts.sort_by_key(|n| driver.contains(n));
    hosts
}

/// Returns when each of the partitions has these members.
async fn move_to(world: &World, moves: &[(PartitionId, Vec<u64>)], absent: u64) {
    let is_done =
        |id: PartitionId, hosts: &[u64]| BTreeSet::from_iter(&members(world, id)) == BTreeSet::from_iter(hosts);
    let give_up = Instant::now() + PATIENCE;

    // The balancer may undo a move.
    while let Some((partition, hosts)) = moves.iter().find(|(id, hosts)| !is_done(*id, hosts)) {
        let known = world.map().unwrap().partition(*partition).unwrap().clone();
        assert!(Instant::now() < give_up, "{hosts:?}: {known:?}");
        if known.is_stable() {
            let nodes = hosts.iter().copied().map(NodeId).collect();
            let step = Command::Step(Step::SetTarget { partition: *partition, epoch: known.epoch, nodes });
            let (via, node) = other_node(world, absent);
            let _asked_again = world.on(via, node.driver().execute(&step, Instant::now() + DEADLINE)).await;
        }
        sleep(Duration::from_millis(5)).await;
    }
}

/// Recovers a partition, in less time than a scrub needs to find damage.
async fn recover_soon(world: &World, id: PartitionId) {
    sleep(SETTLED_AFTER).await;
    recover(world, id).await;
    sleep(SETTLED_AFTER).await;
    assert_eq!(world.map().unwrap().partition(id).unwrap().phase, Phase::Active);
}

async fn damage_snapshot(world: &World, n: u64, id: PartitionId) {
    let group = world.node(n).partition(id).unwrap().group().clone();
    world.on(n, group.snapshot_now(Instant::now() + DEADLINE)).await.unwrap();
    assert_eq!(world.snapshots(n).list().unwrap().len(), 1);
    world.snapshots(n).inject_bit_rot(1).unwrap();
}

fn damage_entry(world: &World, n: u64, id: PartitionId, index: u64) {
    let hits = |seed| {
        world.disk(n).remove_bit_rot();
        world.disk(n).inject_bit_rot(seed).unwrap().starts_with(&format!("entry {index} of {id} "))
    };
    assert!((0..10_000).any(hits));
}
