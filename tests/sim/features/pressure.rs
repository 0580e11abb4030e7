//! Nodes are short of a resource at times, so the planners split the partitions of the workloads, and move leaders and replicas.

use super::context::{Context, key_of};
use meridian_placement::pressure::{Pressure, Resource};
use rand::{RngExt as _, rngs::StdRng};
use std::{sync::Arc, time::Duration};
use tokio::time::sleep;

/// Runs are short, so nodes look more often than real ones.
const LOOK_EVERY_MS: u64 = 250;
/// After this many looks without a shortage, no node is pressed.
const CALMING_LOOKS: usize = 10;
/// A split needs five seconds under the same leaders, which the faults rarely leave. So a shortage outlasts them by 12 seconds.
const LOOKS_AFTER_FAULTS: usize = 48;

/// Counts large reads in the keyspace of the first workload. Real ones would make the run slow.
fn invent_reads(context: &Context, rng: &mut StdRng) {
    let partitions = context.plan.workloads.first().map(|work| context.partitions(work.keyspace())).unwrap_or_default();
    let Some(busy) = partitions.first() else { return };
    let replicas = context.world.awake().into_iter().filter_map(|n| context.world.node(n).partition(busy.id));
    for leader in replicas.filter(|replica| replica.group().is_leader()) {
        (0..16).for_each(|_| leader.counters().read(&key_of("pressure", rng.random_range(0..256)), 256 << 10));
    }
}

/// Keeps the node that serves the most bytes short of a resource, during the faults and after them. Now and then it chooses again.
pub(super) async fn cause(context: Arc<Context>) {
    if context.plan.workloads.iter().any(|work| work.workload.needs_one_partition()) {
        return;
    }
    let rng = &mut context.stream("pressure");
    let world = &context.world;
    let resource = [Resource::Cpu, Resource::Link, Resource::Disk][rng.random_range(0..3)];
    let mut short = None;
    let mut looks_after_faults = 0;
    while looks_after_faults < LOOKS_AFTER_FAULTS {
        looks_after_faults += usize::from(!context.has_faults());
        invent_reads(&context, rng);
        if short.is_none() || rng.random_bool(0.1) {
            short = world.awake().into_iter().max_by_key(|n| world.node(*n).served().bytes_per_s);
        }
        for n in world.awake() {
            world.node(n).note_shortage((short == Some(n)).then(|| Pressure::of(resource)));
        }
        sleep(Duration::from_millis(LOOK_EVERY_MS)).await;
    }
    for node in world.running().into_iter().map(|n| world.node(n)) {
        assert!((0..CALMING_LOOKS).any(|_| node.note_shortage(None).is_none()), "pressure ends");
        let decisions = meridian_node::decisions_since(&node, 0);
        for done in decisions.iter().filter(|one| one.why.contains("overloaded") && one.result.starts_with("done")) {
            world.count(if done.what.contains("split") { "pressure/split" } else { "pressure/moved" });
        }
    }
}
