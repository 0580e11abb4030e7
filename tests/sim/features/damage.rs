//! Bits flip in the files of running nodes, and rows change in the memory of one node.
//!
//! Files of any keyspace are hit, and those of the placement driver. Rows change only in a keyspace of their own, because a
//! replica may answer with a wrong row until it is found.

use super::context::{Context, key_of, pause};
use crate::{
    damage::{change_row, check_repaired},
    faults::Fault,
};
use bytes::Bytes;
use meridian_base::key::NodeId;
use meridian_proto::{op::Op, v1};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use std::{sync::Arc, time::Duration};
use tokio::time::sleep;

pub(crate) const KEYSPACE: &str = "damaged";
/// `verify.every_ms` in all plans.
pub(crate) const VERIFY_EVERY_MS: u64 = 3_000;
const VALUE: &str = "right";

/// What is known about the rows.
#[derive(Default)]
pub(super) struct Rows {
    acknowledged: Mutex<Vec<Bytes>>,
    /// The row that was changed together with its sums. A leader can pass that on with a snapshot or a merge, before it is found.
    differing: Mutex<Option<Bytes>>,
}

/// The client. It writes each key once.
pub(super) async fn write(context: Arc<Context>, rows: Arc<Rows>) {
    let rng = &mut context.stream("the damaged keyspace");
    for count in (0_u64..).take_while(|_| context.goes_on()) {
        pause(rng, 100..400).await;
        let Some(n) = context.any_node(rng) else { continue };
        let key = key_of("", count);
        let put =
            v1::PutRequest { keyspace: KEYSPACE.into(), key: key.clone(), value: VALUE.into(), ..Default::default() };
        if context.send(n, Op::Put(put)).await.is_ok() {
            rows.acknowledged.lock().push(key);
        }
    }
}

/// Causes damage until the faults end. All damage that can cost a replica hits the same node, so a sound majority stays.
pub(super) async fn cause(context: Arc<Context>, rows: Arc<Rows>) {
    let world = &context.world;
    let rng = &mut context.stream("the damage");
    let victim = rng.random_range(1..=context.plan.nodes);
    loop {
        context.during_faults(rng.random_range(500..4_000)).await;
        if !context.has_faults() {
            return;
        }
        let done = match rng.random_range(0..4) {
            0 => context.any_node(rng).and_then(|n| Some(("log", n, world.disk(n).inject_bit_rot(rng.random())?))),
            _ if !can_lose_replica(&context, victim) => None,
            1 => world.snapshots(victim).inject_bit_rot(rng.random()).map(|place| ("snapshot", victim, place)),
            2 => change(&context, &rows, victim, false, rng).map(|place| ("memory", victim, place)),
            _ => change(&context, &rows, victim, true, rng).map(|place| ("state", victim, place)),
        };
        if let Some((kind, n, place)) = done {
            world.count(&format!("damage/{kind}"));
            world.note(format_args!("the {kind} of {} is damaged: {place}", NodeId(n)));
        }
    }
}

/// Whether all partitions of this node have a majority without it, now and for the rest of the plan.
fn can_lose_replica(context: &Context, n: u64) -> bool {
    let thins = |fault: &Fault| {
        matches!(fault, Fault::Lose { .. } | Fault::BitRot { .. } | Fault::Replicas { replicas: ..3, .. })
    };
    let is_thinned = context.plan.features.recovery || context.plan.faults.iter().any(|planned| thins(&planned.fault));
    let Some(map) = context.world.map().filter(|_| !is_thinned) else { return false };
    map.partitions_on(NodeId(n)).all(|partition| partition.members.len() >= 3)
}

fn change(context: &Context, rows: &Rows, n: u64, is_in_sums: bool, rng: &mut StdRng) -> Option<String> {
    let key = rows.acknowledged.lock().choose(rng)?.clone();
    let mut differing = rows.differing.lock();
    if (is_in_sums && differing.is_some()) || !change_row(&context.world, n, KEYSPACE, &key, is_in_sums) {
        return None;
    }
    if is_in_sums {
        *differing = Some(key.clone());
    }
    Some(format!("{key:?}"))
}

/// Waits for the checks that the nodes make by themselves, and for the repairs.
pub(super) async fn until_repaired(context: &Context) {
    sleep(Duration::from_millis(3 * VERIFY_EVERY_MS)).await;
    context.demand("all damage is repaired", || async { check_repaired(&context.world) }).await;
    for n in context.world.running().into_iter().filter(|n| context.world.disk(*n).remove_bit_rot()) {
        context.fail("damage-not-found", format!("the log of node {n} is still damaged"));
    }
}

/// Checks that all acknowledged rows are there, with their values.
pub(super) async fn check(context: &Context, rows: &Rows) {
    let Some(found) = context.demand("a repaired keyspace is read", || context.rows(KEYSPACE)).await else { return };
    for key in rows.acknowledged.lock().iter() {
        match (found.get(key), rows.differing.lock().as_ref() == Some(key)) {
            (Some(row), true) => {
                context.world.count(if row.value == VALUE { "damage/outvoted" } else { "damage/spread" })
            }
            (Some(row), false) if row.value == VALUE => {}
            (row, _) => context.fail("lost-by-damage", format!("{key:?} is {row:?}")),
        }
    }
}
