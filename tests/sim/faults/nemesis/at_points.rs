//! The faults that begin when a node passes a named point.

use super::{Active, Nemesis};
use crate::{
    faults::{
        Fault, Target, Way,
        points::{Effect, Hit},
    },
    plan::Planned,
};
use meridian_placement::Map;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

impl Nemesis {
    /// Waits until a time, and meanwhile causes the faults whose points are passed.
    pub(super) async fn strike_until(&self, until: Instant, hits: &mut mpsc::UnboundedReceiver<Hit>) {
        loop {
            tokio::select! {
                biased;
                Some(hit) = hits.recv() => self.strike(hit).await,
                () = sleep_until(until) => return,
            }
        }
    }

    async fn strike(&self, hit: Hit) {
        let world = &self.0.world;
        let trap = hit.trap;
        let planned = &self.0.plan.faults[trap];
        let Fault::AtPoint { point, effect, offset, .. } = planned.fault else { unreachable!("only these are armed") };

        let n = 1 + (hit.node - 1 + offset) % world.all().len() as u64;
        let target = Target::Node(n);
        let fault = match effect {
            Effect::Crash => Some(Fault::Crash { target, torn: planned.seed.is_multiple_of(2) }),
            Effect::Isolate => Some(Fault::Isolate { target, way: Way::Both }),
            Effect::Lose if self.0.operator.can_spare(n) => Some(Fault::Lose { target }),
            // No other node could take its replicas.
            Effect::Lose => Some(Fault::BitRot { target }),
            Effect::Hold => None,
        };
        let is_in_window = world.map().is_some_and(|map| is_reshaping(&map));
        let active = match fault {
            Some(fault) => self.install(&Planned { fault, ..planned.clone() }).await,
            None => Some(Active { nodes: vec![hit.node], _held: Some(hit), ..Active::default() }),
        };
        let Some(active) = active else { return world.count("skipped/at-point") };

        world.count("fault/at-point");
        if matches!(effect, Effect::Crash | Effect::Lose) {
            (offset == 0).then(|| world.count(&format!("crash-at/{}", point.0.name())));
            is_in_window.then(|| world.count("crash-in-split-or-merge"));
        }
        self.say(trap, "installed", &active.nodes);
        self.0.active.lock().unwrap().insert(trap, active);
    }
}

fn is_reshaping(map: &Map) -> bool {
    map.partition_table().values().any(|partition| partition.split.is_some() || partition.merge.is_some())
}
