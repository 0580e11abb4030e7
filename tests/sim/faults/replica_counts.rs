//! Keyspaces get other numbers of replicas: the fault [`Fault::Replicas`], its check, and scenarios.
//!
//! Invariant: a plan that loses a disk never asks for fewer than three replicas, as no smaller group survives that.

use crate::{
    client::{DEADLINE, Level, Writer, get},
    faults::Fault,
    plan::Plan,
    world::{Settings, World, eventually, simulate},
};
use meridian_base::key::{DRIVER, Layout, NodeId, PartitionId};
use meridian_env::spawn;
use meridian_log::memory::Lose;
use meridian_placement::{Command, Partition, Reply, SplitPoints, Step};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

crate::scenarios! {
    the_replica_that_is_to_stay_alone_is_lost_before_the_others_go,
    a_follower_that_is_to_stay_is_lost_before_the_third_goes,
}

/// Deadline of a request to the placement driver.
const DRIVE_DEADLINE: Duration = Duration::from_secs(5);
/// After the faults, a request that had no effect is sent again after this time.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The number that a fault of this plan really asks for.
fn allowed(plan: &Plan, replicas: u32) -> u32 {
    let loses_disk =
        plan.faults.iter().any(|planned| matches!(planned.fault, Fault::Lose { .. } | Fault::BitRot { .. }));
    replicas.max(if loses_disk { 3 } else { 1 }).min(plan.nodes as u32)
}

/// The keyspaces and numbers that a plan asks for, in order.
fn asked(plan: &Plan) -> impl Iterator<Item = (&'static str, u32)> {
    plan.faults.iter().filter_map(|planned| match planned.fault {
        Fault::Replicas { work, replicas } => Some((plan.workloads.get(work)?.keyspace(), allowed(plan, replicas))),
        _ => None,
    })
}

/// The most replicas that any keyspace has during the run. The operator keeps this many nodes.
pub(crate) fn most(plan: &Plan) -> u32 {
    asked(plan).map(|(_, replicas)| replicas).fold(plan.replicas, u32::max)
}

/// Causes the fault, and returns the node that was asked. The request may fail.
pub(crate) fn change(world: &World, plan: &Plan, work: usize, replicas: u32) -> Option<u64> {
    ask(world, plan.workloads.get(work)?.keyspace(), allowed(plan, replicas))
}

fn ask(world: &World, name: &str, replicas: u32) -> Option<u64> {
    let n = *world.awake().first()?;
    let (world, life) = (world.clone(), world.life(n)?);
    let (node, before) = (life.node.clone(), life.node.routing().map().keyspace_by_name(name)?.clone());
    life.scope.enter(|| {
        spawn(async move {
            let command = Command::SetReplicas { keyspace: before.id, replicas };
            let answer = node.driver().execute(&command, Instant::now() + DRIVE_DEADLINE).await;
            if answer == Ok(Reply::Reported { changed: true }) {
                world.count(if replicas > before.replicas { "replicas-raised" } else { "replicas-lowered" });
            }
            world.note(format_args!("{command:?}: {answer:?}"));
        })
    });
    Some(n)
}

/// The check after all faults are healed: every partition has the number that the plan asks for last. It repeats requests
/// that were lost.
///
/// A single replica becomes two, so that the run can compare replicas. [`World::check_healthy`] has counted it before.
pub(crate) fn settled(world: &World, plan: &Plan) -> impl FnMut() -> Result<(), String> {
    let last: BTreeMap<_, _> = asked(plan).map(|(name, replicas)| (name, replicas.max(2))).collect();
    let mut asked_at = None::<Instant>;
    move || {
        let map = world.map().ok_or("no node runs")?;
        for (name, replicas) in &last {
            let keyspace = map.keyspace_by_name(name).ok_or("a keyspace is missing")?;
            if keyspace.replicas != *replicas {
                if asked_at.is_none_or(|at| at.elapsed() >= ASK_AGAIN_AFTER) {
                    asked_at = ask(world, name, *replicas).map(|_| Instant::now());
                }
                return Err(format!("{name} asks for {} replicas, not for {replicas}", keyspace.replicas));
            }
            map.partitions_of(keyspace.id).try_for_each(|partition| check(world, partition, *replicas as usize))?;
        }
        Ok(())
    }
}

/// Checks the members in the map, and the voters of the group itself.
fn check(world: &World, partition: &Partition, replicas: usize) -> Result<(), String> {
    // There may be no node to replace a lost one.
    if partition.replicas().any(|replica| world.lost().contains(&replica.node.0)) {
        return Ok(());
    }
    let leader = world.leader_of(partition.id).and_then(|n| world.node(n).partition(partition.id));
    let voters = leader.map_or(0, |here| here.group().status().voters.len());
    let expected = replicas.min(world.running().len());
    match partition.is_stable() && partition.members.len() == expected && voters == expected {
        true => Ok(()),
        false => Err(format!("{voters} voters instead of {expected}: {partition:?}")),
    }
}

fn in_map(world: &World, id: PartitionId) -> Partition {
    world.map().unwrap().partition(id).unwrap().clone()
}

/// Lowers three replicas to `replicas`. The last member that is to stay is lost for good before the group's leader learns of
/// the change. The partition must go on with other members.
async fn lose_a_chosen_member(world: &World, replicas: u32) {
    world.form(5).await;
    world.create_keyspace(1, "rows", Layout::Ordered, SplitPoints::Even(1)).await;
    world.until_stable().await;
    let mut writer = Writer::open(world, "writer").await;
    writer.put("rows", "a", "1").await;
    let Partition { id, keyspace, epoch, members, .. } = in_map(world, world.partition_of("rows"));
    let (leader, driver) = (world.leader_of(id).unwrap(), world.leader_of(DRIVER).unwrap());
    let lost = members.iter().map(|member| member.node).find(|node| ![leader, driver].contains(&node.0)).unwrap();
    world.crash(lost.0, Lose::All).await;
    // The group's leader needs a lease to miss the node.
    sleep(Duration::from_secs(1)).await;
    // A step that the planner decided just before the loss.
    let nodes = [NodeId(leader), lost][2 - replicas as usize..].to_vec();
    world.drive(driver, Command::Step(Step::SetTarget { partition: id, epoch, nodes })).await;
    world.drive(driver, Command::SetReplicas { keyspace, replicas }).await;
    eventually("other members stay", || {
        let now = in_map(world, id);
        now.replica_on(lost).map_or_else(|| check(world, &now, replicas as usize), |_| Err(format!("{now:?}")))
    })
    .await;
    writer.put("rows", "b", "2").await;
    assert!(get(world, driver, "rows", "a", &Level::Linearizable, DEADLINE).await.unwrap().found);
}

fn the_replica_that_is_to_stay_alone_is_lost_before_the_others_go() {
    simulate(1, Settings::default(), async |world| lose_a_chosen_member(&world, 1).await);
}

fn a_follower_that_is_to_stay_is_lost_before_the_third_goes() {
    simulate(2, Settings::default(), async |world| lose_a_chosen_member(&world, 2).await);
}
