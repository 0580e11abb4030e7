//! Processes that take more memory for a while, as their nodes measure it.

use super::{PAUSE, WITHIN, ask_any, create_keyspace, put, within};
use crate::{
    verdict::{Failure, Failures},
    world::World,
};
use bytes::Bytes;
use meridian_base::error::ErrorKind;
use meridian_env::spawn;
use meridian_node::{Budgets, Meter};
use meridian_proto::{op::Op, v1};
use rand::{RngExt as _, rngs::StdRng};
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex};
use tokio::time::{Instant, sleep};

const KEYSPACE: &str = "memory";
/// What the kernel allows each process. Writes stop at 271 MiB, and the ceiling is 280 MiB.
const ALLOWED_MIB: u64 = 320;
const USUAL_MIB: u64 = 40;
/// Sizes with little room, with none, and above the ceiling.
const SWOLLEN_MIB: [u64; 3] = [270, 275, 290];

/// The process of a node has another size from one millisecond until another.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Swelling {
    node: u64,
    mib: u64,
    from_ms: u64,
    until_ms: u64,
}

impl Swelling {
    pub(super) fn draw(rng: &mut StdRng, nodes: u64, chaos_ms: u64) -> Vec<Self> {
        let count = if rng.random_bool(0.15) { rng.random_range(1..=3) } else { 0 };
        let one = |_| {
            let from_ms = rng.random_range(0..chaos_ms);
            let until_ms = chaos_ms.min(from_ms + rng.random_range(300..6_000));
            let mib = SWOLLEN_MIB[rng.random_range(0..SWOLLEN_MIB.len())];
            Self { node: rng.random_range(1..=nodes), mib, from_ms, until_ms }
        };
        (0..count).map(one).collect()
    }
}

pub(super) struct Running {
    world: World,
    /// The node that the check keeps above the ceiling.
    short: Arc<Mutex<Option<u64>>>,
}

pub(super) fn start(world: &World, plan: Vec<Swelling>) -> Running {
    let short = Arc::<Mutex<Option<u64>>>::default();
    spawn(measure_all(world.clone(), plan, Arc::clone(&short)));
    Running { world: world.clone(), short }
}

/// Gives each node a limit, and the size of its process.
async fn measure_all(world: World, plan: Vec<Swelling>, short: Arc<Mutex<Option<u64>>>) {
    let allowed = ALLOWED_MIB << 20;
    let budgets =
        Budgets { memory_bytes_max: Some(allowed / 5 * 4), process_bytes_max: Some(allowed), ..Budgets::default() };
    let began = Instant::now();
    loop {
        let now_ms = began.elapsed().as_millis() as u64;
        for (n, life) in world.awake().into_iter().filter_map(|n| Some((n, world.life(n)?))) {
            let planned = plan.iter().find(|one| one.node == n && (one.from_ms..one.until_ms).contains(&now_ms));
            let unplanned = if *short.lock().unwrap() == Some(n) { SWOLLEN_MIB[2] } else { USUAL_MIB };
            let bytes = planned.map_or(unplanned, |one| one.mib) << 20;
            life.node.resize_memory(&budgets);
            life.node.measure_process(Meter { read: Arc::new(move || Some(bytes)), read_files: None, is_alone: true });
        }
        sleep(PAUSE).await;
    }
}

impl Running {
    /// Any member whose process is too large stops puts, but not deletes. Puts work again when it has shrunk.
    pub(super) async fn check(self, failures: &Failures) {
        let Self { world, short } = &self;
        create_keyspace(world, KEYSPACE).await;
        let send_put = || ask_any(world, put(KEYSPACE, "k", Bytes::from_static(b"v")));
        let is_refused = || async {
            let map = world.map().ok_or("no node has a map")?;
            let keyspace = map.keyspace_by_name(KEYSPACE).ok_or("the keyspace is missing")?;
            let mut members = map.partitions_of(keyspace.id).flat_map(|partition| &partition.members);
            let member = members.rfind(|member| world.life(member.node.0).is_some());
            *short.lock().unwrap() = member.map(|member| member.node.0);
            match send_put().await {
                Err(error) if error.kind() == ErrorKind::MemoryFull => Ok(()),
                other => Err(format!("a put ends with {:?}", other.map(drop))),
            }
        };
        let delete = || async {
            let delete = v1::DeleteRequest { keyspace: KEYSPACE.into(), key: "k".into(), ..Default::default() };
            ask_any(world, Op::Delete(delete)).await.map(drop).map_err(|error| error.to_string())
        };
        let refused = within(WITHIN, is_refused).await;
        let deleted = within(WITHIN, delete).await;
        *short.lock().unwrap() = None;
        let has_room = || async {
            let is_full = |n: &u64| world.node(*n).memory_use().used >= world.node(*n).memory_use().limit;
            if let Some(n) = world.running().into_iter().find(is_full) {
                return Err(format!("node {n} is full"));
            }
            send_put().await.map(drop).map_err(|error| error.to_string())
        };
        let steps = [
            ("a full member stops puts", refused),
            ("deletes work beside a full member", deleted),
            ("puts work when the memory has room again", within(WITHIN, has_room).await),
        ];
        for (what, result) in steps {
            match result {
                Ok(()) => world.count("memory/judged"),
                Err(why) => failures.add(Failure::liveness(what, &why)),
            }
        }
    }
}

/// To be called when the clients have left.
pub(crate) fn check_buffers_returned(world: &World) -> Result<(), String> {
    for node in world.running().into_iter().map(|n| world.node(n)) {
        let held = [node.request_budget().used().0, node.response_budget().used().0];
        if held != [0, 0] || node.request_budget().is_exhausted() {
            return Err(format!("requests and answers hold {held:?} bytes at {}", node.id()));
        }
    }
    Ok(())
}
