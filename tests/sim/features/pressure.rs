//! Nodes are short of a resource at times, so the planners split the partitions of the workloads, and move leaders and replicas.

use super::context::Context;
use meridian_placement::pressure::{Pressure, Resource};
use rand::RngExt as _;
use std::sync::Arc;

/// Runs are short, so nodes look more often than real ones.
const LOOK_EVERY_MS: u64 = 250;
/// After this many looks without a shortage, no node is pressed.
const CALMING_LOOKS: usize = 10;

/// Keeps the node that serves the most bytes short of a resource, until the faults end. Now and then it chooses again.
pub(super) async fn cause(context: Arc<Context>) {
    let rng = &mut context.stream("pressure");
    let world = &context.world;
    let resource = [Resource::Cpu, Resource::Link, Resource::Disk][rng.random_range(0..3)];
    let mut short = None;
    while context.has_faults() {
        if short.is_none() || rng.random_bool(0.1) {
            short = world.awake().into_iter().max_by_key(|n| world.node(*n).served().bytes_per_s);
        }
        for n in world.awake() {
            world.node(n).note_shortage((short == Some(n)).then(|| Pressure::of(resource)));
        }
        context.during_faults(LOOK_EVERY_MS).await;
    }
    for node in world.running().into_iter().map(|n| world.node(n)) {
        assert!((0..CALMING_LOOKS).any(|_| node.note_shortage(None).is_none()), "pressure ends");
        let decisions = meridian_node::decisions_since(&node, 0);
        for done in decisions.iter().filter(|one| one.why.contains("overloaded") && one.result.starts_with("done")) {
            world.count(if done.what.contains("split") { "pressure/split" } else { "pressure/moved" });
        }
    }
}
