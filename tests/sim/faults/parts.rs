//! Starts of a node while a part of its files is missing, of another node, or older than the rest.
//!
//! Every start of a simulated node passes the check of [`FoundParts`], also as if an earlier release had written the files.
//! So the plans also show that no crash makes whole files fail it.

use crate::{
    faults::{Fault, Target},
    plan::{Planned, stream},
    world::World,
};
use meridian_base::{key::NodeId, plant::is_any_planted};
use meridian_log::{
    LogEngine as _, NodeMeta as _,
    memory::{Lose, MemoryLog},
    segments::LogEnd,
    snapshots::MemorySnapshots,
};
use meridian_node::identity::{
    owner::{Owners, Part},
    parts::{BadPart, Flaw, FoundParts, snapshot_indexes},
};
use meridian_placement::Map;
use rand::RngExt as _;
use std::{io, sync::Arc};

/// The data directory of a simulated machine. Clones share the log and the snapshots.
#[derive(Clone)]
pub(crate) struct Files {
    pub(crate) log: Arc<MemoryLog>,
    pub(crate) snapshots: MemorySnapshots,
    /// The node that the identity names.
    identity: Option<u64>,
    /// `None` until the first start. Each start counts as one frame.
    log_end: Option<LogEnd>,
    owners: Owners,
}

impl Files {
    /// The files of a node that has just been admitted.
    pub(crate) fn new(n: u64, snapshots: MemorySnapshots) -> Self {
        let log = Arc::new(MemoryLog::simulated());
        Self { log, snapshots, identity: Some(n), log_end: None, owners: Owners::default() }
    }

    /// A copy of everything that is durable.
    pub(crate) fn copy(&self) -> Self {
        Self { log: Arc::new(self.log.copy()), snapshots: self.snapshots.copy(), ..self.clone() }
    }

    /// Checks the parts as a starting process does, and writes the next round of owners.
    pub(crate) fn begin_start(&mut self, n: u64, map: &Map) -> io::Result<()> {
        let uuid = self.identity.map(|n| n.to_string());
        let found = FoundParts {
            uuid: uuid.as_deref(),
            node: self.identity.map(NodeId),
            map,
            owners: &self.owners,
            log: self.log_end,
            replicas: &self.log.recover()?,
            snapshots: &snapshot_indexes(&self.snapshots)?,
        };
        // A process that joins has checked its empty directory before, and saves its first map only when it has a log.
        let is_joining = self.log_end.is_none() && self.owners == Owners::default();
        if !is_joining {
            found.check().map_err(io::Error::other)?;
        }
        if self.log_end.is_some() {
            let of_earlier_release = FoundParts { owners: &Owners::default(), ..found };
            assert_eq!(of_earlier_release.check(), Ok(()), "whole files of n{n} are refused");
        }
        let end = self.log_end.get_or_insert(LogEnd { id: n, next_frame: 0 });
        end.next_frame += 1;
        for (part, owner) in self.owners.next_round(&n.to_string(), *end) {
            self.owners.0[part as usize] = Some(owner);
        }
        Ok(())
    }

    /// These files, with one part from `other`. `None` if the disk is full.
    fn with_part_of(&self, part: Part, other: Self) -> Option<Self> {
        let mut mixed = self.clone();
        mixed.owners.0[part as usize] = other.owners.of(part).cloned();
        match part {
            Part::Root => mixed.identity = other.identity,
            Part::Snapshots => mixed.snapshots = other.snapshots,
            Part::Log => {
                // The simulation keeps the map in the log.
                other.log.put_meta("map", self.log.get_meta("map")?).ok()?;
                mixed.log = other.log;
                mixed.log_end = other.log_end;
            }
        }
        Some(mixed)
    }
}

/// In a third of the plans, nodes start without a part of their files.
pub(crate) fn faults(seed: u64, nodes: u64, chaos_ms: u64) -> Vec<Planned> {
    let rng = &mut stream(seed, "parts");
    let count = if rng.random_bool(0.33) { rng.random_range(1..=2) } else { 0 };
    let draw = |_| {
        let target = Target::Node(rng.random_range(1..=nodes));
        let part = Part::ALL[rng.random_range(0..3)];
        let flaw = [Flaw::Missing, Flaw::Foreign, Flaw::Older][rng.random_range(0..3)];
        let fault = Fault::WithoutPart { target, part, flaw };
        Planned { at_ms: rng.random_range(300..chaos_ms), for_ms: rng.random_range(50..2_000), seed: 0, fault }
    };
    (0..count).map(draw).collect()
}

/// Replaces the faults of a plan: two of three nodes start with an empty log.
#[cfg(debug_assertions)]
pub(crate) fn without_logs(plan: &mut crate::plan::Plan) {
    let without_log = |n: u64| {
        let fault = Fault::WithoutPart { target: Target::Node(n), part: Part::Log, flaw: Flaw::Missing };
        Planned { at_ms: 5_000, for_ms: 1_000, seed: 0, fault }
    };
    plan.faults = vec![without_log(1), without_log(2)];
}

/// Crashes a node, and starts it with a wrong part. It must name that part and stay down. The right part is then put back.
pub(crate) async fn start_without(world: &World, n: u64, part: Part, flaw: Flaw) {
    world.crash(n, Lose::All).await;
    let whole = world.files(n);
    let other = match flaw {
        Flaw::Missing => Some(Files { identity: None, ..Files::new(n, MemorySnapshots::default()) }),
        Flaw::Foreign => {
            let is_stranger = |other: &u64| *other != n && !world.lost().contains(other);
            world.all().into_iter().find(is_stranger).map(|other| world.files(other).copy())
        }
        Flaw::Older => world.files_before_start(n),
    };
    // The log of a running node can have a flipped bit. A start refuses it for that damage, before it looks at its owner.
    let other = other.filter(|other| part != Part::Log || other.log.recover().is_ok());
    let Some(mixed) = other.and_then(|other| whole.with_part_of(part, other)) else { return };
    world.set_files(n, mixed);
    let Err(refusal) = world.try_restart(n) else {
        // The node goes on with the wrong part, so that the checkers can find the harm.
        assert!(is_any_planted(), "n{n} has started although its {part:?} is {flaw:?}");
        return;
    };
    let named = refusal.get_ref().and_then(|cause| cause.downcast_ref::<BadPart>()).map(|bad| bad.part);
    assert!(named == Some(part) || is_any_planted(), "the {part:?} of n{n} is {flaw:?}, and it says: {refusal}");
    world.count("refused-without-part");
    world.set_files(n, whole);
}
