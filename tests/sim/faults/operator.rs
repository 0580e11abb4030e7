//! The simulated operator of the cluster. It drains and removes nodes while faults happen. In the end, it removes the
//! lost nodes.
//!
//! A partition that is created while too few nodes are there has fewer replicas than intended. If one of these is lost,
//! the partition has no quorum, and only a user can recover it. The operator does so.
//!
//! Invariants:
//! * nodes are asked to leave, or lost for good, only if enough nodes stay for the replicas of every partition;
//! * requests that failed are repeated after all faults are healed, so that every run ends in a known state.

use crate::world::World;
use meridian_base::error::{Error, ErrorKind};
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use meridian_env::spawn;
use meridian_node::{RecoverySource, recover_partition, survey_partition};
use meridian_placement::{Command, Map, Partition, Reply, Standing};
use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Deadline of a request to the placement driver.
const DRIVE_DEADLINE: Duration = Duration::from_secs(5);
/// Time between two checks of what is left to do.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The operator. Clones share their state.
#[derive(Clone)]
pub(crate) struct Operator(Arc<Inner>);

struct Inner {
    world: World,
    replicas: usize,
    /// Whether the cluster replaces lost replicas within the run.
    repairs: bool,
    /// Number of requests to the placement driver that are not answered yet.
    open: AtomicUsize,
    /// Nodes that may be draining.
    drained: Mutex<BTreeSet<u64>>,
    /// Nodes that were asked to leave.
    leaving: Mutex<BTreeSet<u64>>,
}

/// A request that is not answered yet. Dropped with the answer, or when the asked node crashes.
struct Open(Operator);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Operator {
    pub(crate) fn new(world: &World, replicas: u32, repairs: bool) -> Self {
        let (drained, leaving) = (Mutex::default(), Mutex::default());
        let (world, replicas, open) = (world.clone(), replicas as usize, AtomicUsize::new(0));
        Self(Arc::new(Inner { world, replicas, repairs, open, drained, leaving }))
    }

    /// Drains a node. The request may fail.
    pub(crate) fn drain(&self, n: u64) {
        self.0.drained.lock().unwrap().insert(n);
        self.ask(n, Standing::Draining);
    }

    /// Ends the drain of a node. The request may fail.
    pub(crate) fn resume(&self, n: u64) {
        self.ask(n, Standing::Active);
    }

    /// Asks a node to leave for good. Returns false if the cluster needs it.
    pub(crate) fn decommission(&self, n: u64) -> bool {
        let can = self.can_spare(n);
        if can {
            self.0.leaving.lock().unwrap().insert(n);
            self.ask(n, Standing::Leaving);
        }
        can
    }

    /// Whether enough nodes stay for the replicas of every partition without this one.
    pub(crate) fn can_spare(&self, n: u64) -> bool {
        let stay = self.staying();
        stay.contains(&n) && stay.len() > self.0.replicas
    }

    /// The same, or no node is leaving. (A leaving node could not leave if this one were damaged.)
    pub(crate) fn can_damage(&self, n: u64) -> bool {
        self.can_spare(n) || self.0.leaving.lock().unwrap().is_empty()
    }

    /// Nodes that are neither lost nor asked to leave.
    fn staying(&self) -> BTreeSet<u64> {
        let (lost, leaving) = (self.0.world.lost(), self.0.leaving.lock().unwrap());
        self.0.world.all().into_iter().filter(|n| !lost.contains(n) && !leaving.contains(n)).collect()
    }

    /// Lost nodes whose replicas can be placed on other nodes.
    fn given_up(&self) -> Vec<u64> {
        if self.staying().len() >= self.0.replicas { self.0.world.lost() } else { Vec::new() }
    }

    /// Sends a request through a running node, and does not wait for the answer.
    fn ask(&self, n: u64, standing: Standing) {
        let world = self.0.world.clone();
        let Some(life) = world.awake().first().and_then(|via| world.life(*via)) else { return };
        self.0.open.fetch_add(1, Ordering::Relaxed);
        let open = Open(self.clone());
        let (node, command) = (Arc::clone(&life.node), Command::SetStanding { node: NodeId(n), standing });
        life.scope.enter(|| {
            spawn(async move {
                let answer = node.driver().execute(&command, Instant::now() + DRIVE_DEADLINE).await;
                if matches!(answer, Ok(Reply::StandingSet { changed: true, .. })) {
                    world.count(&format!("stands/{standing}"));
                }
                world.note(format_args!("{command:?}: {answer:?}"));
                drop(open);
            })
        });
    }

    /// Completes all that is left to do after the faults are healed. Runs until it is dropped.
    pub(crate) async fn tidy_up(self) {
        let world = &self.0.world;
        loop {
            // A late answer to an old request could revert a new one.
            if self.0.open.load(Ordering::Relaxed) == 0
                && let Some(via) = world.awake().first()
            {
                for (n, standing) in self.wanting() {
                    let (node, command) = (world.node(*via), Command::SetStanding { node: NodeId(n), standing });
                    let asked = async move { node.driver().execute(&command, Instant::now() + DRIVE_DEADLINE).await };
                    if world.on(*via, asked).await.is_ok() {
                        self.0.drained.lock().unwrap().remove(&n);
                    }
                }
                for id in self.stranded() {
                    let node = world.node(*via);
                    let recovered = async move {
                        let survey = survey_partition(&node, id, None).await?;
                        if let RecoverySource::Empty(_) | RecoverySource::OldCopy(_) = survey.choice {
                            return Err(Error::new(ErrorKind::Unreachable, "the survivor is not back yet"));
                        }
                        recover_partition(&node, &survey, Instant::now() + DRIVE_DEADLINE).await
                    };
                    let recovered = world.on(*via, recovered).await;
                    world.note(format_args!("{id} is recovered from one replica: {recovered:?}"));
                    if recovered.is_ok() {
                        world.count("stranded-and-recovered");
                    }
                }
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Partitions that were created with too few replicas, and have lost their quorum for good. If the members of a
    /// partition have ever changed, it is not recovered: a lost quorum would then be a bug in the repair.
    fn stranded(&self) -> Vec<PartitionId> {
        let (Some(map), lost) = (self.0.world.map(), self.0.world.lost()) else { return Vec::new() };
        let is_stranded = |partition: &&Partition| {
            let (members, as_it_began) = (partition.members.len(), partition.epoch.members == 0);
            let left = partition.members.iter().filter(|member| !lost.contains(&member.node.0)).count();
            partition.id != DRIVER && as_it_began && members < self.0.replicas && 2 * left <= members
        };
        map.partition_table().values().filter(is_stranded).map(|partition| partition.id).collect()
    }

    /// Nodes whose standing must still change, and the intended standing.
    fn wanting(&self) -> Vec<(u64, Standing)> {
        let Some(map) = self.0.world.map() else { return Vec::new() };
        let (drained, leaving) = (self.0.drained.lock().unwrap().clone(), self.0.leaving.lock().unwrap().clone());
        let out: BTreeSet<u64> = if self.check_rebuilt().is_ok() { self.given_up() } else { Vec::new() }
            .into_iter()
            .chain(leaving)
            .collect();
        let wanting = |node: &meridian_placement::Node| {
            let n = node.id.0;
            match node.standing {
                Standing::Active | Standing::Draining if out.contains(&n) => Some((n, Standing::Leaving)),
                Standing::Active if drained.contains(&n) => Some((n, Standing::Active)),
                Standing::Draining => Some((n, Standing::Active)),
                _ => None,
            }
        };
        map.nodes().values().filter_map(wanting).collect()
    }

    /// Checks that the cluster has replaced all replicas of lost nodes by itself.
    pub(crate) fn check_rebuilt(&self) -> Result<(), String> {
        let given_up = self.given_up();
        if !self.0.repairs || given_up.is_empty() {
            return Ok(());
        }
        let map = self.0.world.map().ok_or("no node runs")?;
        let on_lost = |id: NodeId| given_up.contains(&id.0);
        let thin = map.partition_table().values().filter(|partition| partition.id != DRIVER).find(|partition| {
            !partition.is_stable()
                || partition.members.len() != map.keyspaces()[&partition.keyspace].replicas as usize
                || partition.members.iter().any(|member| on_lost(member.node))
        });
        thin.map_or(Ok(()), |partition| Err(format!("{given_up:?} are lost: {partition:?}")))
    }

    /// Checks that no node is draining, and that all leaving and lost nodes have been removed.
    pub(crate) fn check_left(&self) -> Result<(), String> {
        let map = self.0.world.map().ok_or("no node runs")?;
        let (open, wanting) = (self.0.open.load(Ordering::Relaxed), self.wanting());
        if open > 0 || !wanting.is_empty() {
            return Err(format!("{open} requests are open, these are left: {wanting:?}"));
        }
        let leaving = |map: &Map| map.nodes().values().find(|node| node.standing == Standing::Leaving).cloned();
        leaving(&map).map_or(Ok(()), |node| Err(format!("{} has not left", node.id)))
    }

    /// Stops the processes of removed nodes for good.
    pub(crate) async fn retire(&self) {
        let world = &self.0.world;
        let Some(map) = world.map() else { return };
        let lost = world.lost();
        for node in map.nodes().values().filter(|node| node.standing == Standing::Removed) {
            let n = node.id.0;
            if lost.contains(&n) {
                world.count(if self.0.repairs { "lost-and-rebuilt" } else { "lost-and-removed" });
                continue;
            }
            world.count("left");
            world.retire(n).await;
        }
    }
}
