//! The ending of a dense plan in which losses stay: two members of a partition are lost for good, in or after a split or a merge.
//!
//! An operator then does what the doctor says, with the real survey. Afterwards every partition must serve, and have each row that
//! the disk of a surviving node had.

use super::{
    Subject,
    copies::{Copies, durable},
    pick,
};
use crate::{
    client::{DEADLINE, Level, Writer, get},
    faults::points::{Hit, Named},
    plan::stream,
    verdict::{Failure, Failures},
    world::World,
};
use bytes::Bytes;
use meridian_base::key::{KeyspaceId, Layout, NodeId, PartitionId};
use meridian_env::spawn;
use meridian_log::memory::Lose;
use meridian_node::{SplitAt, diagnose, merge_partitions, recover_partition, split_partition, survey_partition};
use meridian_placement::{Command, Partition, SplitPoints, Step, diagnosis};
use rand::{RngExt as _, rngs::StdRng};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

const KEYSPACE: &str = "stranded";
/// The keyspace has one row for each of these. It begins with two partitions, and the first may be split in between.
const KEYS: [&str; 6] = ["a", "b", "h", "i", "x", "y"];
const SPLIT_AT: &str = "g";
const SECOND_AT: &str = "p";
/// The time in which the operator must have ended all outages. The doctor names a stuck split after 15 s.
const SERVES_WITHIN: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LostMajority {
    /// Whether the two partitions are merged. Otherwise the first is split.
    pub(crate) merges: bool,
    /// Where the two members are lost. `None`: after the change.
    pub(crate) lost_at: Option<Named>,
    /// The position of the survivor among the members.
    pub(crate) survivor: usize,
    /// Whether the survivor is down during the change.
    pub(crate) is_away: bool,
    /// Whether such a survivor is also removed from the members, so that it has only an old copy.
    #[serde(default)]
    pub(crate) is_replaced: bool,
    /// Whether the second partition is on another node in place of such a survivor, and that node is down, too.
    #[serde(default)]
    pub(crate) are_halves_apart: bool,
    /// Where a node crashes during the recoveries.
    pub(crate) crashes_at: Option<Named>,
    /// Whether the operator recovers the partitions from right to left, where the doctor lists several.
    pub(crate) goes_backwards: bool,
}

impl LostMajority {
    pub(super) fn draw(seed: u64, rng: &mut StdRng) -> Self {
        let merges = rng.random_bool(0.4);
        let change = if merges { Subject::Merges } else { Subject::Splits };
        let lost_at = Named(pick(rng, &change.own_points()));
        let crashes_at = Named(pick(rng, &Subject::Recovery.own_points()));

        // Members cannot change in the middle of a split or merge.
        let is_replaced = stream(seed, "old copy").random_bool(0.15);
        let are_halves_apart = merges && stream(seed, "halves apart").random_bool(0.4);
        Self {
            merges,
            lost_at: (rng.random_bool(0.8) && !is_replaced).then_some(lost_at),
            survivor: rng.random_range(0..3),
            is_away: rng.random_bool(0.4) || is_replaced || are_halves_apart,
            is_replaced,
            are_halves_apart,
            crashes_at: rng.random_bool(0.6).then_some(crashes_at),
            goes_backwards: rng.random_bool(0.5),
        }
    }

    pub(crate) async fn run(self, world: &World, copies: &Copies, failures: &Failures) {
        let first = fill(world).await;
        let members: Vec<u64> = first.members.iter().map(|member| member.node.0).collect();
        let survivor = members[self.survivor];
        let mut away = Vec::from_iter(self.is_away.then_some(survivor));
        if self.is_away && self.are_halves_apart {
            away.push(move_second(world, &first, survivor).await);
        }
        for n in &away {
            world.crash(*n, Lose::All).await;
        }

        let held = self.change(world, first.id, &members).await;
        if self.is_away && self.is_replaced {
            remove_member(world, first.keyspace, survivor).await;
        }
        copies.learn();
        // A recovery gives up rows that no quorum has.
        world.points().set_check(None);
        for n in members.iter().filter(|n| **n != survivor) {
            world.retire(*n).await;
        }
        drop(held);
        for n in &away {
            world.restart(*n);
        }

        let owed = owed_keys(world, copies, survivor, &away).await;
        let crashing = self.crashes_at.map(|at| spawn(crash_once(world.clone(), at)));
        match self.follow_doctor(world).await {
            Ok(found) => {
                world.count("lost-majority/recovered");
                let lacking: Vec<_> = owed.iter().filter(|key| !found.contains(key)).collect();
                if !lacking.is_empty() {
                    failures.add(Failure::new("recovery-dropped-rows", format!("a surviving disk had {lacking:?}")));
                }
            }
            Err(why) => failures.add(Failure::liveness("all partitions serve after the doctor's advice", &why)),
        }
        crashing.inspect(|task| task.abort());
    }

    /// Asks for the split or merge through a node without a replica. Returns at the point of the loss, with the task that is there.
    async fn change(self, world: &World, id: PartitionId, members: &[u64]) -> Option<Hit> {
        let (sender, mut hits) = mpsc::unbounded_channel();
        self.lost_at.inspect(|at| world.points().arm(usize::MAX, at.0, 0, &sender));

        let via = world.running().into_iter().find(|n| !members.contains(n)).expect("there are five nodes");
        let life = world.life(via).expect("it runs");
        let node = life.node;
        let deadline = Instant::now() + Duration::from_secs(10);
        let change = life.scope.enter(|| {
            spawn(async move {
                let _either = if self.merges {
                    merge_partitions(&node, id, None, deadline).await.map(drop)
                } else {
                    split_partition(&node, id, SplitAt::Position(SPLIT_AT.into()), deadline).await.map(drop)
                };
            })
        });

        let held = tokio::select! {
            biased;
            hit = hits.recv() => hit,
            _ended = change => None,
        };
        world.points().disarm(usize::MAX);
        held
    }

    /// Runs the recoveries that the doctor names, until it finds no outage and all keys are served. Returns the keys with rows.
    async fn follow_doctor(self, world: &World) -> Result<Vec<&'static str>, String> {
        let until = Instant::now() + SERVES_WITHIN;
        let mut refusal = String::new();
        loop {
            let outages = outages(world).await;
            let state = match outages.first() {
                Some(outage) => outage.to_string(),
                None => match read_all(world, world.running()[0]).await {
                    Ok(found) => return Ok(found),
                    Err(why) => why,
                },
            };
            if Instant::now() >= until {
                return Err(format!("{state}; the last refusal was: {refusal}"));
            }

            let mut advised: Vec<PartitionId> = outages.iter().filter_map(advised_recovery).collect();
            if self.goes_backwards && !advised.is_empty() {
                advised.splice(..0, outages.iter().flat_map(|outage| &outage.partitions).rev().copied());
            }
            for id in advised {
                if let Err(why) = recover(world, id).await {
                    refusal = why;
                }
            }
        }
    }
}

/// Creates the keyspace, and waits until all replicas have its rows. Returns its first partition.
async fn fill(world: &World) -> Partition {
    world.create_keyspace(1, KEYSPACE, Layout::Ordered, SplitPoints::At(vec![SECOND_AT.into()])).await;
    world.until_stable().await;
    let mut writer = Writer::open(world, "stranded").await;
    for key in KEYS {
        writer.put(KEYSPACE, key, "kept").await;
    }
    world.until_stable().await;

    // A follower may apply an entry before its own disk has it.
    sleep(Duration::from_millis(200)).await;
    world.map().expect("nodes run").partition(world.partition_of(KEYSPACE)).expect("it was made").clone()
}

/// Moves the second partition to the nodes of the first, with another node in place of `survivor`. Returns that node.
async fn move_second(world: &World, first: &Partition, survivor: u64) -> u64 {
    let other =
        world.running().into_iter().find(|n| first.replica_on(NodeId(*n)).is_none()).expect("there are five nodes");
    let shared = first.members.iter().map(|member| member.node).filter(|node| node.0 != survivor);
    let nodes: Vec<NodeId> = shared.chain([NodeId(other)]).collect();

    // The balancer may undo the move.
    let until = Instant::now() + DEADLINE;
    while Instant::now() < until {
        let map = world.map().expect("nodes run");
        let second = map.locate(first.keyspace, SECOND_AT.as_bytes()).expect("it tiles");
        if second.is_stable() && nodes.iter().all(|node| second.replica_on(*node).is_some()) {
            world.count("lost-majority/halves-apart");
            break;
        }
        if second.is_stable() {
            let step =
                Command::Step(Step::SetTarget { partition: second.id, epoch: second.epoch, nodes: nodes.clone() });
            let _asked_again = world.on(other, world.node(other).driver().execute(&step, until)).await;
        }
        sleep(Duration::from_millis(5)).await;
    }
    other
}

/// Takes a node out of the partitions that have no pending change. The planner adds another member at once, which may get the rows.
async fn remove_member(world: &World, keyspace: KeyspaceId, n: u64) {
    let map = world.map().expect("nodes run");
    let node = world.node(world.running()[0]);
    let mut asked = Vec::new();
    for known in map.partitions_of(keyspace).filter(|known| known.is_stable() && known.replica_on(NodeId(n)).is_some())
    {
        let nodes = known.members.iter().map(|member| member.node).filter(|other| other.0 != n).collect();
        let step = Command::Step(Step::SetTarget { partition: known.id, epoch: known.epoch, nodes });
        let answer = world.on(node.id().0, node.driver().execute(&step, Instant::now() + DEADLINE)).await;
        asked.extend(answer.ok().map(|_| known.id));
    }

    let has_left = |id: &PartitionId| {
        world.map().is_some_and(|map| map.partition(*id).is_none_or(|known| known.replica_on(NodeId(n)).is_none()))
    };
    let until = Instant::now() + DEADLINE;
    while !asked.iter().all(has_left) && Instant::now() < until {
        sleep(Duration::from_millis(5)).await;
    }
    if asked.iter().any(has_left) {
        world.count("lost-majority/old-copy");
    }
}

/// The keys whose rows are on the disk of a node that survives. The nodes in `away` have just started.
async fn owed_keys(world: &World, copies: &Copies, survivor: u64, away: &[u64]) -> Vec<&'static str> {
    let mut disks = Vec::new();
    for n in world.running() {
        // A node that was no member may have deleted the right half of a merge before the loss, when a quorum had its rows.
        let mut stored = copies.of(&durable(world, n)).await;
        stored.retain(|copy| n == survivor || !copies.is_given_up(n, copy));
        disks.push((NodeId(n), stored));
    }

    // A report that was under way may still change the map.
    sleep(Duration::from_secs(3)).await;
    let map = world.map().expect("three nodes run");

    // A node without a replica may have had a quorum's answer just before the loss. It has acted on that by now.
    let mut later = Vec::new();
    for n in world.running() {
        later.extend(copies.of(&durable(world, n)).await);
    }

    let keyspace = map.keyspace_by_name(KEYSPACE).expect("it was made").id;
    let is_owed = |key: &&str| {
        let owner = map.locate(keyspace, &Bytes::copy_from_slice(key.as_bytes())).expect("it tiles");
        let keeps_all = |node: NodeId| node.0 == survivor || away.contains(&node.0) || owner.replica_on(node).is_some();
        let at_loss = disks.iter().filter(|(node, _)| keeps_all(*node)).flat_map(|(_, copies)| copies);
        at_loss.chain(&later).any(|copy| copy.has(keyspace, key.as_bytes()))
    };

    let owed: Vec<_> = KEYS.into_iter().filter(is_owed).collect();
    assert!(owed.contains(&KEYS[0]), "the survivor has the first partition");
    owed
}

/// Crashes the first node that passes a point, and starts it again.
async fn crash_once(world: World, at: Named) {
    let (sender, mut hits) = mpsc::unbounded_channel();
    world.points().arm(usize::MAX, at.0, world.draw(3) as u32, &sender);
    let Some(hit) = hits.recv().await else { return };

    world.count(&format!("crash-at/{}", at.0.name()));
    world.crash(hit.node, Lose::All).await;
    world.restart(hit.node);
}

/// The outages that the doctor finds in half a second.
pub(super) async fn outages(world: &World) -> Vec<diagnosis::Finding> {
    let mut findings = findings(world).await;
    findings.retain(|finding| finding.level == diagnosis::Level::Outage);
    findings
}

pub(crate) async fn findings(world: &World) -> Vec<diagnosis::Finding> {
    // No simulated node checks its surroundings, and only a node that has done so tells its faults.
    world.running().into_iter().for_each(|n| world.node(n).set_host_checked());
    sleep(Duration::from_millis(500)).await;

    diagnose(&world.node(world.running()[0]), &[].into()).findings
}

/// The partition that a finding says to recover.
pub(super) fn advised_recovery(finding: &diagnosis::Finding) -> Option<PartitionId> {
    let text = finding.to_string();
    let (_, rest) = text.split_once("`meridian partition recover p")?;
    rest.split('`').next()?.parse().ok().map(PartitionId)
}

pub(super) async fn recover(world: &World, id: PartitionId) -> Result<(), String> {
    let life = world.life(world.running()[0]).expect("it runs");
    let node = life.node;
    let recovery = life.scope.enter(|| {
        spawn(async move {
            let survey = survey_partition(&node, id, None).await?;
            recover_partition(&node, &survey, Instant::now() + DEADLINE).await
        })
    });
    match timeout(5 * DEADLINE, recovery).await.expect("a recovery keeps its deadline") {
        Ok(done) => done.map_err(|error| error.to_string()),
        Err(ended) if ended.is_cancelled() => Err("its node has crashed".to_owned()),
        Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
    }
}

/// The keys that have rows. A partition that has lost all rows, and says so, has none.
async fn read_all(world: &World, via: u64) -> Result<Vec<&'static str>, String> {
    let map = world.node(via).routing().map();
    let keyspace = map.keyspace_by_name(KEYSPACE).expect("it was made").id;
    let is_closed = |key: &'static str| map.locate(keyspace, key.as_bytes()).is_some_and(|owner| map.is_closed(owner));

    let mut found = Vec::new();
    for key in KEYS {
        match get(world, via, KEYSPACE, key, &Level::Linearizable, DEADLINE).await {
            Ok(reply) => found.extend(reply.found.then_some(key)),
            Err(_) if is_closed(key) => {}
            Err(error) => return Err(format!("{key}: {error}")),
        }
    }
    Ok(found)
}
