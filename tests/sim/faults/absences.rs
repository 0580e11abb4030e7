//! A node misses several changes of the map, and returns slowly.
//!
//! Independent faults seldom do that: a split, a write and a merge would have to fall into one crash. And with the few rows of a
//! run, a node catches up in milliseconds. A real node has its new map long before its logs, or the other way round.

use crate::{
    faults::{Fault, Target, Way},
    plan::{Planned, Work, fault, stream},
    world::World,
};
use meridian_base::key::NodeId;
use meridian_transport::{Frame, Kind, memory::Shape};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Share of the plans that have an absence.
const SHARE: f64 = 0.4;
/// Share of those in which it is the only fault. Beside others, most of its splits and merges fail.
const ALONE_SHARE: f64 = 0.5;

/// The two ways in which a node learns of a split or a merge, and the questions before a recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Updates {
    Logs,
    Maps,
    Surveys,
}

/// The updates that nodes do not get now, once for each fault.
#[derive(Default)]
pub(crate) struct Withheld(Mutex<Vec<(u64, Updates)>>);

impl Withheld {
    pub(crate) fn begin(&self, n: u64, what: Updates) {
        self.0.lock().push((n, what));
    }

    pub(crate) fn end(&self, n: u64, what: Updates) {
        let mut all = self.0.lock();
        let at = all.iter().position(|one| *one == (n, what)).expect("it has begun");
        all.remove(at);
    }

    pub(crate) fn loses(&self, to: NodeId, frame: &Frame) -> bool {
        let what = match frame.kind {
            Kind::RaftAppend | Kind::RaftSnapshot => Updates::Logs,
            Kind::MapChange | Kind::LongMapChange => Updates::Maps,
            Kind::Survey => Updates::Surveys,
            _ => return false,
        };
        !frame.reply && self.0.lock().contains(&(to.0, what))
    }
}

/// Causes a [`Fault::SlowLinks`] or a [`Fault::Withhold`] at node `n`.
pub(super) fn install(world: &World, n: u64, fault: &Fault) {
    match *fault {
        Fault::Withhold { what, .. } => world.withheld().begin(n, what),
        Fault::SlowLinks { delay_ms, bytes_per_s, .. } => {
            let shape = Shape { bytes_per_s, ..Shape::delay(Duration::from_millis(delay_ms)) };
            others(world, n).for_each(|other| world.network().shape(other, NodeId(n), shape));
        }
        _ => unreachable!("delays no node: {fault:?}"),
    }
}

/// Ends such a fault at these nodes. Does nothing for other faults.
pub(super) fn undo(world: &World, nodes: &[u64], fault: &Fault) {
    match (fault, nodes) {
        (Fault::Withhold { what, .. }, &[n]) => world.withheld().end(n, *what),
        (Fault::SlowLinks { .. }, &[n]) => others(world, n).for_each(|other| world.network().unshape(other, NodeId(n))),
        _ => {}
    }
}

fn others(world: &World, n: u64) -> impl Iterator<Item = NodeId> {
    world.all().into_iter().filter(move |other| *other != n).map(NodeId)
}

/// Whether the plan of a seed has an absence, and no other fault.
pub(crate) fn is_alone(seed: u64) -> bool {
    stream(seed, "absence").random_bool(SHARE) && stream(seed, "absence alone").random_bool(ALONE_SHARE)
}

/// The absence of a seed, if it has one.
pub(crate) fn faults(seed: u64, nodes: u64, workloads: &[Work]) -> Vec<Planned> {
    let rng = &mut stream(seed, "absence");
    if rng.random_bool(SHARE) { draw(rng, nodes, workloads) } else { Vec::new() }
}

/// An absence, the changes during it, and the return.
pub(crate) fn draw(rng: &mut StdRng, nodes: u64, workloads: &[Work]) -> Vec<Planned> {
    let target = Target::Node(rng.random_range(1..=nodes));
    let planned = |at_ms, for_ms, fault| Planned { at_ms, for_ms, seed: 0, fault };
    let left_ms = rng.random_range(500..1_500);
    // The other nodes have elected new leaders by then.
    let first_ms = left_ms + 1_500;
    let second_ms = first_ms + rng.random_range(1_000..2_000);
    let back_ms = second_ms + rng.random_range(500..1_000);

    let mut faults = vec![planned(left_ms, back_ms - left_ms, departure(rng, target.clone()))];
    for (work, Work { partitions, .. }) in workloads.iter().enumerate() {
        let split = |partition| Fault::SplitPartition { work, partition };
        let merge = |partition| Fault::MergePartitions { work, partition };
        let one = rng.random_range(0..*partitions);
        let changes = match rng.random_range(0..8) {
            0 => vec![[merge(one), split(one)]],
            1 => vec![[split(one), split(one)]],
            // The splits double the position of each partition.
            _ => (0..*partitions).map(|each| [split(each), merge(2 * each)]).collect(),
        };
        for [first, second] in changes {
            faults.extend([planned(first_ms, 1, first), planned(second_ms, 1, second)]);
        }
    }
    faults.push(planned(first_ms, rng.random_range(1_000..6_000), fault(rng, "keyspace", nodes, workloads)));

    // A second node stays between the two changes, so that three maps are in use.
    if rng.random_bool(0.25) {
        let other = Target::Node(rng.random_range(1..=nodes));
        faults.push(planned(second_ms - 200, 3_000, departure(rng, other)));
    }

    let delay = match rng.random_range(0..7) {
        0 => Fault::Withhold { target, what: Updates::Maps },
        1 => Fault::SlowLinks { target, delay_ms: rng.random_range(20..200), bytes_per_s: 500_000 },
        _ => Fault::Withhold { target, what: Updates::Logs },
    };
    faults.push(planned(back_ms - 1, rng.random_range(2_500..5_000), delay));
    faults
}

fn departure(rng: &mut StdRng, target: Target) -> Fault {
    match rng.random_range(0..6) {
        0 => Fault::Isolate { target, way: Way::Both },
        1 => Fault::Pause { target },
        2 => Fault::Withhold { target, what: Updates::Logs },
        3 => Fault::Withhold { target, what: Updates::Maps },
        _ => Fault::Crash { target, torn: false },
    }
}
