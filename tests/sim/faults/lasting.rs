//! Faults that last: a full disk, a drained node and a lost link, all at once. Leaders may move, but must come to rest.

use crate::{
    faults::{
        Way,
        slow::{members, terms},
    },
    plan::{Plan, stream},
    verdict::{Failure, Failures},
    world::World,
};
use meridian_base::key::NodeId;
use meridian_node::{Measured, limit_disk};
use meridian_placement::{Command, Standing};
use rand::{RngExt as _, seq::IndexedRandom as _};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// No term may rise for this long. A leader waits ten seconds before it follows a preference.
const RESTS_FOR: Duration = Duration::from_secs(13);
/// The rest must begin within this time. A failed return to a preferred node is repeated after 30 s.
const RESTS_WITHIN: Duration = Duration::from_secs(60);

/// The faults of three members of one partition. The disk of the first, its leader, is full. The second is drained.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Lasting {
    /// Which messages between a member and the next one are lost.
    pub(crate) link: Option<(usize, Way)>,
}

impl Lasting {
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let rng = &mut stream(plan.seed, "lasting faults");
        let link = (rng.random_range(0..3), *[Way::Both, Way::To, Way::From].choose(rng)?);
        let link = rng.random_bool(0.6).then_some(link);
        // Small disks are measured all the time, which would end the fault.
        (plan.room.disks.is_none() && rng.random_bool(0.3)).then_some(Self { link })
    }

    /// Causes the faults, checks that terms stop rising, and heals the faults.
    pub(crate) async fn run(self, world: &World, failures: &Failures) {
        let Some(nodes @ [full, drained, _]) = three_members(world) else { return };
        set_standing(world, drained, Standing::Draining).await;
        set_full(world, full, true);
        if let Some((at, way)) = self.link {
            let [one, next] = [at, (at + 1) % 3].map(|at| NodeId(nodes[at]));
            if way != Way::To {
                world.network().block(one, next);
            }
            if way != Way::From {
                world.network().block(next, one);
            }
        }
        match until_terms_rest(world).await {
            Ok(()) => world.count("lasting/rested"),
            Err(why) => failures.add(Failure::new("terms-keep-rising", format!("{self:?} on {nodes:?}: {why}"))),
        }
        world.heal();
        set_full(world, full, false);
        set_standing(world, drained, Standing::Active).await;
    }
}

/// Three active members of a partition, its leader first.
fn three_members(world: &World) -> Option<[u64; 3]> {
    let map = world.map()?;
    let mut active = members(world);
    active.retain(|n| map.node(NodeId(*n)).is_some_and(|node| node.standing == Standing::Active));
    map.partition_table().values().rev().find_map(|partition| {
        let leader = world.leader_of(partition.id).filter(|leader| active.contains(leader))?;
        let mut others = active.iter().filter(|n| **n != leader && partition.replica_on(NodeId(**n)).is_some());
        Some([leader, *others.next()?, *others.next()?])
    })
}

pub(crate) async fn set_standing(world: &World, n: u64, standing: Standing) {
    world.drive(n, Command::SetStanding { node: NodeId(n), standing }).await;
}

/// Lets other files fill the disk of a node, or removes them.
pub(crate) fn set_full(world: &World, n: u64, is_full: bool) {
    let life = world.life(n).expect("it runs");
    let found = Measured { kept: u64::from(is_full) << 31, free: 1 << 40, ..Measured::default() };
    life.scope.enter(|| limit_disk(&life.node, &found, Some(1 << 30)));
}

/// Waits until no group has had an election for [`RESTS_FOR`], apart from groups that the map has changed.
pub(crate) async fn until_terms_rest(world: &World) -> Result<(), String> {
    let began = Instant::now();
    let mut rests_since = began;
    while rests_since.elapsed() < RESTS_FOR {
        let before = terms(world);
        sleep(Duration::from_secs(1)).await;
        let risen = terms(world)
            .into_iter()
            .find(|(id, (term, target))| before.get(id).is_some_and(|before| before.0 < *term && before.1 == *target));
        let Some((id, (term, target))) = risen else { continue };
        if began.elapsed() > RESTS_WITHIN {
            return Err(format!("{id} on {target:?} has reached term {term}"));
        }
        rests_since = Instant::now();
    }
    Ok(())
}
