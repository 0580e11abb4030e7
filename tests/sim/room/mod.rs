//! Small disks, scarce memory and histories in random plans, with the checks of what they promise.
//!
//! | choice | what happens | check |
//! |---|---|---|
//! | `histories` | the keyspaces of all workloads get a history | those of the workloads |
//! | `disks` | a client fills the disks and deletes its rows again; other files fill single disks | writes work after the deletion, and beside one full disk |
//! | `memory` | processes take more memory for a while | a full member stops puts but no deletes, and puts work again afterwards |
//! | `crowd` | servers have small budgets, and clients send or read large rows slowly, or stop | large rows arrive whole, also beside the stopped clients |
//! | `large_rows` | with tight transfers, snapshots have to wait for each other | all replicas become equal |
//! | `past` | a keyspace with a history is emptied, so the cluster wants to merge it | its rows can still be read at an earlier time |

mod crowd;
mod disks;
mod large_rows;
mod memory;
mod past;
pub(crate) mod upkeep;

#[cfg(debug_assertions)]
pub(crate) use disks::Holder;
pub(crate) use disks::SmallDisks;
pub(crate) use past::SCENARIOS;

use crate::{
    client::DEADLINE,
    plan::{Plan, stream},
    verdict::{Failure, Failures},
    world::World,
};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{KeyKind, Layout},
};
use meridian_env::spawn;
use meridian_placement::{Command, CreateKeyspace, SplitPoints};
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

const HISTORY_MS: u64 = 86_400_000;
/// Pause before a request is repeated.
const PAUSE: Duration = Duration::from_millis(100);
/// After the faults, each step must be done within this time.
const WITHIN: Duration = Duration::from_secs(40);

pub(crate) use crowd::budgets;
pub(crate) use memory::check_buffers_returned;

/// What a plan has chosen.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Room {
    pub(crate) histories: bool,
    pub(crate) disks: Option<SmallDisks>,
    pub(crate) past: bool,
    #[serde(default)]
    pub(crate) memory: Vec<memory::Swelling>,
    #[serde(default)]
    pub(crate) large_rows: bool,
    #[serde(default)]
    pub(crate) crowd: bool,
}

impl Room {
    pub(crate) fn of(seed: u64, nodes: u64, chaos_ms: u64) -> Self {
        let rng = &mut stream(seed, "room");
        let disks = SmallDisks::draw(rng, nodes, chaos_ms);
        Self {
            histories: rng.random_bool(0.25),
            disks: rng.random_bool(0.2).then_some(disks),
            past: rng.random_bool(0.1),
            memory: memory::Swelling::draw(&mut stream(seed, "memory"), nodes, chaos_ms),
            crowd: stream(seed, "crowd").random_bool(0.35),
            large_rows: stream(seed, "large rows").random_bool(0.5),
        }
    }
}

/// The clients of these choices, while they run.
pub(crate) struct Running {
    world: World,
    disks: Option<disks::Running>,
    memory: Option<memory::Running>,
    crowd: Option<JoinHandle<crowd::Stopped>>,
    past: Option<JoinHandle<Option<u64>>>,
}

pub(crate) fn start(world: &World, plan: &Arc<Plan>) -> Running {
    if plan.room.histories {
        let (world, plan) = (world.clone(), Arc::clone(plan));
        spawn(async move {
            for work in &plan.workloads {
                set_history(&world, work.keyspace()).await;
            }
        });
    }

    if plan.room.large_rows && plan.raft.has_tight_transfers && plan.room.disks.is_none() {
        spawn(large_rows::overwrite(world.clone(), plan.chaos_ms));
        world.count("transfers/large-rows");
    }

    Running {
        world: world.clone(),
        disks: plan.room.disks.clone().map(|disks| disks::start(world, disks, plan.chaos_ms)),
        memory: (!plan.room.memory.is_empty()).then(|| memory::start(world, plan.room.memory.clone())),
        crowd: crowd::is_in(plan).then(|| spawn(crowd::gather(world.clone(), plan.chaos_ms))),
        past: plan.room.past.then(|| spawn(past::write_and_delete(world.clone()))),
    }
}

impl Running {
    /// Waits for the clients, and checks the promises. To be called after all faults are healed.
    pub(crate) async fn check(self, failures: &Failures) {
        let written = match self.past {
            Some(past) => ended(past, "a keyspace with a history is filled and emptied", failures).await.flatten(),
            None => None,
        };
        if let Some(crowd) = self.crowd
            && let Some(stopped) = ended(crowd, "a crowd gathers", failures).await
        {
            crowd::check(&self.world, stopped, failures).await;
        }

        let may_give_way = self.disks.is_some() || self.memory.is_some();
        if let Some(disks) = self.disks {
            disks.check(failures).await;
        }
        if let Some(memory) = self.memory {
            memory.check(failures).await;
        }
        if let Some(version) = written {
            past::check(&self.world, version, may_give_way, failures).await;
        }
    }
}

async fn ended<T>(client: JoinHandle<T>, what: &str, failures: &Failures) -> Option<T> {
    let result = timeout(WITHIN, client).await;
    // A panic is reported by itself.
    result.inspect_err(|_| failures.add(Failure::liveness(what, "its client has not ended"))).ok()?.ok()
}

/// Repeats an attempt until it succeeds. Returns its last error if that takes too long.
async fn within<F>(time: Duration, attempt: impl Fn() -> F) -> Result<(), String>
where
    F: Future<Output = Result<(), String>>,
{
    let until = Instant::now() + time;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < until => sleep(PAUSE).await,
            result => return result,
        }
    }
}

/// Any node that runs and belongs to the cluster.
fn any_node(world: &World) -> Option<u64> {
    let (mut nodes, map) = (world.awake(), world.map()?);
    nodes.retain(|n| map.node(meridian_base::key::NodeId(*n)).is_some_and(|node| node.standing.is_present()));
    nodes.get(world.draw(nodes.len().max(1) as u64) as usize).copied()
}

/// Sends a request to any node, once.
async fn ask_any(world: &World, op: Op) -> Result<Answer, Error> {
    let silent = || Error::new(ErrorKind::Unreachable, "the node does not answer");
    let life = any_node(world).and_then(|n| world.life(n)).ok_or_else(silent)?;
    let (responder, request) = (life.responder, op::Request { op: Some(op), ..Default::default() });
    let asked = life.scope.enter(|| spawn(async move { responder.answer(request, Instant::now() + DEADLINE).await }));
    // The node may be paused, or crash.
    timeout(2 * DEADLINE, asked).await.map_err(|_| silent())?.map_err(|_| silent())?
}

fn put(keyspace: &str, key: &str, value: Bytes) -> Op {
    Op::Put(v1::PutRequest { keyspace: keyspace.into(), key: key.to_owned().into(), value, ..Default::default() })
}

async fn delete_all(world: &World, keyspace: &str) {
    let delete = v1::DeleteRangeRequest { keyspace: keyspace.into(), prefix: "k".into(), ..Default::default() };
    while ask_any(world, Op::DeleteRange(delete.clone())).await.is_err() {
        sleep(PAUSE).await;
    }
}

/// Repeats a command to the driver until it succeeds.
async fn drive(world: &World, command: Command) {
    loop {
        if let Some(life) = any_node(world).and_then(|n| world.life(n)) {
            let (node, command) = (Arc::clone(&life.node), command.clone());
            let asked = async move { node.driver().execute(&command, Instant::now() + DEADLINE).await };
            if let Ok(Ok(Ok(_))) = timeout(DEADLINE, life.scope.enter(|| spawn(asked))).await {
                return;
            }
        }
        sleep(PAUSE).await;
    }
}

async fn create_keyspace(world: &World, name: &str) {
    let (kind, layout, split_points) = (KeyKind::Bytes, Layout::Ordered, SplitPoints::At(Vec::new()));
    let create = CreateKeyspace { name: name.into(), kind, layout, replicas: 0, split_points, avoid: [].into() };
    drive(world, Command::CreateKeyspace(create)).await;
}

/// Gives a keyspace a history, as soon as a map has that keyspace.
async fn set_history(world: &World, name: &str) {
    loop {
        if let Some(keyspace) = world.map().and_then(|map| Some(map.keyspace_by_name(name)?.id)) {
            return drive(world, Command::SetHistory { keyspace, history_ms: HISTORY_MS }).await;
        }
        sleep(PAUSE).await;
    }
}
