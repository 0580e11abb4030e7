use super::*;
use crate::{
    Phase,
    planner::members::tests::{arrive, cluster, create, liveness},
    planner::split_work::spread,
    pressure::{Pressure, Resource},
    state::State,
};
use meridian_base::key::{integer_key, integer_of_key};

const MIB: u64 = 1 << 20;

fn loads(of: &[(PartitionId, PartitionLoad)]) -> Loads {
    Loads(of.iter().copied().collect())
}

fn bytes(bytes: u64) -> PartitionLoad {
    PartitionLoad { bytes, ..PartitionLoad::default() }
}

fn reads(reads_per_s: u32) -> PartitionLoad {
    PartitionLoad { reads_per_s, ..PartitionLoad::default() }
}

/// Up to three nodes, and some stable partitions.
fn world(nodes: usize) -> (State, Vec<PartitionId>) {
    let mut state = cluster(&["a", "b", "c"][..nodes]);
    create(&mut state, 3, 4);
    arrive(&mut state);
    let known = state.map().partitions().values().filter(|known| known.id != DRIVER && known.phase == Phase::Active);
    let ids = known.map(|known| known.id).collect();
    (state, ids)
}

/// Three nodes on different machines, of which n1 is short of CPU.
fn short_of_cpu() -> Liveness {
    let mut three = liveness(1..=3, &[]);
    three.pressures.machines = (1..=3).map(|n| (NodeId(n), n)).collect();
    three.pressures.pressed.insert(NodeId(1), Pressure { is_machine_wide: true, ..Pressure::of(Resource::Cpu) });
    three
}

fn partitions(proposals: &[SplitProposal]) -> Vec<(PartitionId, SplitBy)> {
    proposals.iter().map(|proposal| (proposal.partition, proposal.by)).collect()
}

#[test]
fn large_partitions_are_split_at_once_and_not_again_before_they_have_reported() {
    let (state, ids) = world(1);
    let (mut planner, one) = (SplitPlanner::new(Some(64 * MIB)), liveness(1..=1, &[]));
    let reported = loads(&[(ids[0], bytes(64 * MIB)), (ids[1], bytes(64 * MIB - 1)), (ids[2], bytes(200 * MIB))]);
    let proposals = planner.plan(state.map(), &one, &reported, 0);
    assert_eq!(partitions(&proposals), [(ids[2], SplitBy::Bytes), (ids[0], SplitBy::Bytes)]);
    assert_eq!(proposals[1].why, "it holds 67108864 bytes, and the limit is 67108864");
    assert_eq!(planner.plan(state.map(), &one, &reported, 1_000), [], "proposed already");
    planner.split_done(ids[2], ids[3], 2_000);
    planner.split_useless(ids[0], SplitBy::Bytes, 2_000);
    assert_eq!(planner.plan(state.map(), &one, &reported, 2_000 + AGAIN_MS - 1), []);
    assert_eq!(partitions(&planner.plan(state.map(), &one, &reported, 2_000 + AGAIN_MS)), [(ids[2], SplitBy::Bytes)]);
    let later = planner.plan(state.map(), &one, &reported, 2_000 + USELESS_MS);
    assert_eq!(partitions(&later), [(ids[2], SplitBy::Bytes), (ids[0], SplitBy::Bytes)]);
}

#[test]
fn a_partition_that_stays_busy_is_split_if_there_is_another_node() {
    let (state, ids) = world(3);
    let mut planner = SplitPlanner::new(Some(64 * MIB));
    let three = short_of_cpu();
    let reported = loads(&[(ids[0], reads(30_000)), (ids[1], reads(4_000)), (ids[2], reads(11_000))]);
    assert_eq!(planner.plan(state.map(), &three, &reported, 0), [], "it may be a short peak");
    assert_eq!(planner.due(0), [ids[0]].into());
    assert_eq!(planner.due(DUE_MS_MAX), [].into(), "the balancer does not wait for ever");
    let proposals = planner.plan(state.map(), &three, &reported, BUSY_MS);
    assert_eq!(partitions(&proposals), [(ids[0], SplitBy::Work)]);
    assert_eq!(proposals[0].why, "it has the work of about 30000 requests a second, and n1 is overloaded");
    planner.split_done(ids[0], ids[3], BUSY_MS);
    let later = planner.plan(state.map(), &three, &reported, BUSY_MS + AGAIN_MS - 1);
    assert_eq!(later, [], "the halves have yet to report");

    let (mut planner, alone) = (SplitPlanner::new(Some(64 * MIB)), liveness(1..=1, &[2, 3]));
    planner.plan(state.map(), &alone, &reported, 0);
    assert_eq!(planner.plan(state.map(), &alone, &reported, BUSY_MS), [], "no other node could take a half");
}

#[test]
fn partitions_with_a_small_part_of_a_share_are_not_split() {
    let (state, ids) = world(3);
    let mut planner = SplitPlanner::new(Some(64 * MIB));
    let three = short_of_cpu();
    // A share is 100,000 requests per second, and partitions up to two fifths of it are not split.
    let reported: Vec<_> = ids.iter().map(|id| (*id, reads(24_000))).collect();
    let mut reported = loads(&reported);
    reported.0.insert(ids[0], reads(228_000));
    planner.plan(state.map(), &three, &reported, 0);
    assert_eq!(partitions(&planner.plan(state.map(), &three, &reported, BUSY_MS)), [(ids[0], SplitBy::Work)]);
}

#[test]
fn work_that_moving_leaders_can_spread_splits_nothing() {
    let even = |parts: &[u64], nodes| spread(parts.iter().copied(), nodes).1;
    assert_eq!(even(&[100], 3), 1);
    assert_eq!(even(&[50, 50], 3), 2, "two of three nodes would do all the work");
    assert_eq!(even(&[50, 25, 25], 3), 1);
    assert_eq!(even(&[25; 4], 3), 1, "one node would lead two of four partitions");
    assert_eq!(even(&[25, 25, 25, 13, 12], 3), 0, "three eighths are 1.125 shares");
    assert_eq!(even(&[33, 33, 34], 3), 0);
    assert_eq!(even(&[100], 1), 0, "no other node could take a half");
    assert_eq!((even(&[], 3), even(&[], 0)), (0, 0));

    let (state, ids) = world(3);
    let mut planner = SplitPlanner::new(Some(64 * MIB));
    let three = short_of_cpu();
    let reported = loads(&[(ids[0], reads(50_000)), (ids[1], reads(50_000)), (ids[2], reads(50_000))]);
    planner.plan(state.map(), &three, &reported, 0);
    assert_eq!(planner.plan(state.map(), &three, &reported, BUSY_MS), [], "each node can lead one of them");
    let reported =
        loads(&[(ids[0], reads(50_000)), (ids[1], reads(50_000)), (ids[2], reads(49_000)), (ids[3], reads(49_500))]);
    planner.plan(state.map(), &three, &reported, 2 * BUSY_MS);
    let proposals = planner.plan(state.map(), &three, &reported, 3 * BUSY_MS);
    assert_eq!(
        partitions(&proposals),
        [(ids[0], SplitBy::Work)],
        "one node leads two of the four: one split is enough"
    );
}

#[test]
fn changing_and_missing_partitions_and_the_drivers_own_are_not_split() {
    let (mut state, ids) = world(3);
    let three = short_of_cpu();
    let reported =
        loads(&[(DRIVER, bytes(100 * MIB)), (PartitionId(999), bytes(100 * MIB)), (ids[0], bytes(100 * MIB))]);
    let known = state.map().partition(ids[0]).expect("just made").clone();
    let (at, bounds) = (Bytes::from_static(b"m"), known.epoch.bounds);
    let at = if known.span.contains(&at) && at > known.span.start {
        at
    } else {
        meridian_base::key::successor(&known.span.start)
    };
    state.apply(crate::Command::StartSplit { partition: ids[0], bounds, at }).expect("it is stable");
    assert_eq!(SplitPlanner::new(Some(64 * MIB)).plan(state.map(), &three, &reported, 0), []);
}

fn split_point_by_work(span: &Span, samples: &[Bytes]) -> Result<Bytes, NoSplitPoint> {
    super::split_point_by_work(span, samples, &[])
}

fn positions(keys: impl IntoIterator<Item = u32>) -> Vec<Bytes> {
    keys.into_iter().map(|key| Bytes::copy_from_slice(&key.to_be_bytes())).collect()
}

/// Numbers that look random, the same every time.
fn mixed(i: u32) -> u32 {
    i.wrapping_mul(2_654_435_761) >> 16
}

#[test]
fn evenly_spread_work_is_split_in_its_middle() {
    let samples = positions((0..128).map(|i| mixed(i) % 1_000));
    let at = split_point_by_work(&Span::all(), &samples).expect("there is a middle");
    let below = samples.iter().filter(|sample| **sample < at).count();
    assert!((44..=84).contains(&below), "{below} of 128");
    let right = Span::new(samples.iter().max().expect("some").clone(), None);
    assert_eq!(
        split_point_by_work(&right, &samples),
        Err(NoSplitPoint::NoPoint),
        "samples outside of the span give no split point"
    );
}

#[test]
fn the_error_says_why_no_split_would_help() {
    assert_eq!(split_point_by_work(&Span::all(), &positions(0..SAMPLES_MIN as u32 - 1)), Err(NoSplitPoint::Unknown));
    let single = positions((0..128).map(|i| if i % 8 == 0 { mixed(i) } else { 70_000 }));
    assert_eq!(split_point_by_work(&Span::all(), &single), Err(NoSplitPoint::SingleKey));
    assert_eq!(split_point_by_work(&Span::all(), &positions([7; 128])), Err(NoSplitPoint::SingleKey));
    assert_eq!(
        split_point_by_work(&Span::all(), &positions(0..128)),
        Err(NoSplitPoint::NoPoint),
        "the requested keys go up and up"
    );
}

#[test]
fn nothing_is_split_for_work_unless_another_node_can_help() {
    let (state, ids) = world(3);
    let reported = loads(&[(ids[0], reads(200_000))]);
    let splits = |change: fn(&mut crate::pressure::Pressures)| {
        let mut three = short_of_cpu();
        change(&mut three.pressures);
        let mut planner = SplitPlanner::new(None);
        planner.plan(state.map(), &three, &reported, 0);
        planner.plan(state.map(), &three, &reported, BUSY_MS).len()
    };
    assert_eq!(splits(|_| {}), 1);
    assert_eq!(splits(|all| all.pressed.clear()), 0);
    assert_eq!(splits(|all| all.pressed.extend([2, 3].map(|n| (NodeId(n), Pressure::of(Resource::Cpu))))), 0);
    assert_eq!(splits(|all| all.machines.values_mut().for_each(|machine| *machine = 7)), 0, "they share the cores");
    assert_eq!(splits(|all| all.machines.values_mut().for_each(|machine| *machine = 0)), 1, "unknown machines");
}

#[test]
fn a_split_for_work_divides_few_transactions() {
    let samples = positions((0..128).map(|i| mixed(i) % 1_000));
    let point = |count: usize, bounds: [u32; 2]| {
        super::split_point_by_work(&Span::all(), &samples, &vec![positions(bounds).try_into().unwrap(); count])
    };

    assert_eq!(point(40, [0, 999]), Err(NoSplitPoint::Transactions));
    assert_eq!(point(6, [0, 999]), split_point_by_work(&Span::all(), &samples), "so few cost little");
    assert!(point(40, [0, 650]).unwrap() > positions([650])[0]);
}

/// The partitions that three nodes with this pressure end with, if they begin with three and each one always fills its core.
fn partitions_under(pressures: [Pressure; 3]) -> usize {
    let mut state = cluster(&["a"; 3]);
    let keyspace = create(&mut state, 3, 3);
    arrive(&mut state);
    let mut three = short_of_cpu();
    three.pressures.pressed = (1..).map(NodeId).zip(pressures).collect();

    let mut planner = SplitPlanner::new(None);
    for now_ms in (0..300_000).step_by(1_000) {
        let start_of = |one: &Partition| integer_of_key(&one.span.start).unwrap_or(0);
        let keys_of = |one: &Partition| {
            one.span.end.as_ref().and_then(|end| integer_of_key(end)).unwrap_or(1 << 20) - start_of(one)
        };
        let reported =
            Loads(state.map().partitions_of(keyspace).map(|one| (one.id, reads(keys_of(one) as u32))).collect());

        for SplitProposal { partition, .. } in planner.plan(state.map(), &three, &reported, now_ms) {
            let known = state.map().partition(partition).unwrap();
            let at = integer_key(start_of(known) + keys_of(known) / 2);
            let started = state.apply(crate::Command::StartSplit { partition, bounds: known.epoch.bounds, at });
            let Ok(crate::Reply::Splitting { child }) = started else { panic!("{started:?}") };
            state.apply(crate::Command::ReportSplit { partition, child }).unwrap();
            planner.split_done(partition, child, now_ms);
        }
    }
    state.map().partitions_of(keyspace).count()
}

#[test]
fn idle_cores_get_one_busy_replica_for_two_workers() {
    let with = |workers| Pressure { workers, ..Pressure::of(Resource::Core) };
    assert_eq!([4, 8, 16, 32, 64].map(|workers| partitions_under([with(workers); 3])), [3, 4, 8, 16, 32]);

    assert_eq!(partitions_under([with(64), with(16), with(64)]), 8, "the smallest member counts");
    for without_relief in [with(0), Pressure { is_machine_wide: true, ..with(64) }, Pressure::of(Resource::Cpu)] {
        assert_eq!(partitions_under([with(64), without_relief, with(64)]), 3, "{without_relief:?}");
    }
}

#[test]
fn a_single_node_with_four_cores_splits_its_busy_partition_once() {
    let (state, ids) = world(1);
    let mut one = liveness(1..=1, &[]);
    one.pressures.pressed.insert(NodeId(1), Pressure { workers: 4, ..Pressure::of(Resource::Core) });
    for (other, expected) in [(900, vec![(ids[0], SplitBy::Work)]), (90_000, vec![])] {
        let reported = loads(&[(ids[0], reads(100_000)), (ids[1], reads(other))]);
        let mut planner = SplitPlanner::new(None);
        planner.plan(state.map(), &one, &reported, 0);
        assert_eq!(partitions(&planner.plan(state.map(), &one, &reported, BUSY_MS)), expected);
    }
}
