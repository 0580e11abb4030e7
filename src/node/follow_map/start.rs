//! Opens the stored replicas when a node starts: as many at once as it has cores.
//!
//! The placement driver's replica comes first, and then the smallest, so that most partitions serve early. A child whose rows
//! are not durable is opened when the log of its parent has created it again ([`children`]). The parent module takes care of all
//! that is left afterwards: new replicas, recoveries, and replicas that have failed to open.
//!
//! Invariants:
//! * at most one task works on a partition;
//! * a child is opened only after its parent. If it fails, the parent runs, and can be restarted to create it again.

use super::{try_replica, wanted_replicas};
use crate::{Node, loading::Loaded, machines::NewChild, reshape::children};
use futures_util::{
    StreamExt as _,
    future::{BoxFuture, poll_fn},
    stream::FuturesUnordered,
    task::{ArcWake, waker},
};
use meridian_base::{
    invariant,
    key::{DRIVER, PartitionId, Replica},
};
use meridian_env as env;
use meridian_placement::{Map, Partition, Phase};
use meridian_raft::{self as raft, LogPosition};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Waker},
    time::Duration,
};
use tokio::{task::JoinHandle, time::Instant};

/// A replica with fewer bytes is opened on a worker thread. Changing threads would take longer than its replay.
const OWN_THREAD_BYTES: u64 = 256 << 10;
/// A replay on a thread of its own can be cancelled after this time.
const SLICE: Duration = Duration::from_millis(50);

/// A replica of which this node has data.
pub(crate) struct Stored {
    partition: Partition,
    replica: Replica,
    /// Of its snapshot, and of the log after that.
    bytes: u64,
    snapshot_bytes: u64,
}

/// The stored replicas in the order in which they are opened. From now on, the node says that they are not ready.
pub(crate) fn plan(node: &Node, map: &Map) -> VecDeque<Stored> {
    let replicas = &node.replicas;
    let stored = |(partition, replica): (Partition, Replica)| {
        let found = replicas.recovered(partition.id, replica.id)?;
        // Opening the replica reports an error.
        let snapshot = replicas.raft.storage.snapshots.latest(partition.id, replica.id).ok().flatten();
        let index = snapshot.as_ref().and_then(|snapshot| LogPosition::of_snapshot(snapshot).ok()).map(|at| at.index);
        let snapshot_bytes = snapshot.map_or(0, |snapshot| snapshot.len);
        let bytes = snapshot_bytes + found.bytes_after(index);
        (!matches!(partition.phase, Phase::Recovering(..))).then_some(Stored {
            partition,
            replica,
            bytes,
            snapshot_bytes,
        })
    };
    let wanted = wanted_replicas(node, map);
    if !wanted.iter().any(|(partition, replica)| replicas.has(partition.id, *replica)) {
        return VecDeque::new();
    }
    let mut plan: Vec<Stored> = env::blocking(|| wanted.into_iter().filter_map(stored).collect());
    plan.sort_by_key(|one| opening_rank(one.partition.id, one.bytes));
    warn_if_too_large(node, &plan);

    let mut opening = node.loading.opening.lock();
    plan.iter().for_each(|one| opening.add(one.partition.id, one.bytes, replicas.loaded(one.partition.id)));
    plan.into()
}

/// All nodes open their small replicas in the same order, although their sizes differ a little. A group sleeps only when all its
/// members run, and awake groups would take the CPU time that opening the others needs.
fn opening_rank(id: PartitionId, bytes: u64) -> impl Ord {
    (id != DRIVER, bytes.max(OWN_THREAD_BYTES), id)
}

/// The start goes on, because the machine may have swap, and a log may only overwrite or delete rows.
fn warn_if_too_large(node: &Node, plan: &[Stored]) {
    let stored: u64 = plan.iter().map(|one| one.bytes).sum();
    let Some(allowed) = node.admission.memory.process_bytes_max().filter(|allowed| stored > *allowed) else { return };

    let in_snapshots: u64 = plan.iter().map(|one| one.snapshot_bytes).sum();
    let verdict = if in_snapshots > allowed { "do not fit" } else { "may not fit" };
    tracing::warn!(
        "the stored rows {verdict} into memory: snapshots have {} MiB and logs {} MiB, and the process may use {} MiB; if the \
         kernel kills the node, give it more memory",
        in_snapshots >> 20,
        (stored - in_snapshots) >> 20,
        allowed >> 20
    );
}

/// Tries once to open each replica of the plan.
pub(super) async fn run(node: &Arc<Node>, map: &Arc<Map>, queue: VecDeque<Stored>) {
    let mut start =
        Start { node, map, queue, busy: BTreeMap::new(), tasks: FuturesUnordered::new(), failed: BTreeSet::new() };
    loop {
        if !node.is_stopping() && node.lost_files().is_none() {
            start.begin_children();
            start.begin_stored();
        }
        if start.tasks.is_empty() {
            break;
        }
        tokio::select! {
            biased;
            Some(ended) = start.tasks.next() => match ended.map_err(tokio::task::JoinError::try_into_panic) {
                Ok((id, outcome)) => start.note(id, outcome),
                Err(Ok(panic)) => std::panic::resume_unwind(panic),
                Err(Err(_cancelled)) => return,
            },
            // A partition that serves already may have been split.
            () = node.follow_map.notified() => {}
        }
    }
    node.loading.opening.lock().finish_all();
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// The replica runs, unless it waits for its parent, or is a child that has rows of its own.
    Done,
    Failed,
}

struct Start<'a> {
    node: &'a Arc<Node>,
    map: &'a Arc<Map>,
    queue: VecDeque<Stored>,
    /// The partitions that tasks work on.
    busy: BTreeMap<PartitionId, Arc<Loaded>>,
    tasks: FuturesUnordered<JoinHandle<(PartitionId, Outcome)>>,
    failed: BTreeSet<PartitionId>,
}

impl Start<'_> {
    /// Children do not wait for a free core: they hold their rows already, and clients may wait for them.
    fn begin_children(&mut self) {
        for new in self.node.replicas.new_children.take() {
            let id = new.child.split.child;
            let is_parent_busy = self.busy.values().any(|loaded| Arc::ptr_eq(loaded, &new.parent));
            if is_parent_busy || self.busy.contains_key(&id) || self.failed.contains(&id) {
                self.node.replicas.new_children.add(new);
            } else {
                self.spawn(id, true, Box::pin(open_child(Arc::clone(self.node), Arc::clone(self.map), new)));
            }
        }
    }

    fn begin_stored(&mut self) {
        while self.busy.len() < self.node.loading.cores {
            let next = self.queue.iter().position(|one| !self.busy.contains_key(&one.partition.id));
            let Some(stored) = next.and_then(|at| self.queue.remove(at)) else { return };
            let id = stored.partition.id;
            let is_long = stored.bytes >= OWN_THREAD_BYTES;
            self.spawn(id, is_long, Box::pin(open_stored(Arc::clone(self.node), Arc::clone(self.map), stored)));
        }
    }

    fn spawn(&mut self, id: PartitionId, is_long: bool, work: BoxFuture<'static, Outcome>) {
        let before = self.busy.insert(id, self.node.replicas.loaded(id));
        invariant!(before.is_none(), "at most one task works on a partition");
        // A simulation has no threads.
        let needs_thread = is_long && self.node.replicas.raft.storage.snapshots.blocking();
        self.tasks
            .push(env::spawn(async move { (id, if needs_thread { off_workers(work).await } else { work.await }) }));
    }

    fn note(&mut self, id: PartitionId, outcome: Outcome) {
        self.busy.remove(&id);
        if outcome == Outcome::Failed {
            self.failed.insert(id);
        }
        if outcome == Outcome::Failed || id == DRIVER || self.node.partition(id).is_some() {
            self.node.loading.opening.lock().finish(id);
        }
    }
}

async fn open_child(node: Arc<Node>, map: Arc<Map>, new: NewChild) -> Outcome {
    if children::open_one(&node, &map, new).await { Outcome::Done } else { Outcome::Failed }
}

async fn open_stored(node: Arc<Node>, map: Arc<Map>, Stored { partition, replica, .. }: Stored) -> Outcome {
    let purged = node.replicas.purged(partition.id, replica.id);
    let needs_parent = raft::lacks_first_snapshot(&node.replicas.raft, partition.id, replica.id, purged).await;
    // It runs already if its parent has created it again.
    if needs_parent.unwrap_or(false) || node.partition(partition.id).is_some() {
        return Outcome::Done;
    }
    if try_replica(&node, &map, &partition, replica).await { Outcome::Done } else { Outcome::Failed }
}

/// Notes that a future wants to go on, and wakes its task.
struct Woken {
    is_set: AtomicBool,
    task: Waker,
}

impl ArcWake for Woken {
    fn wake_by_ref(woken: &Arc<Self>) {
        woken.is_set.store(true, Ordering::Release);
        woken.task.wake_by_ref();
    }
}

/// Runs `work` so that it keeps no worker thread busy. Unlike a blocking task, it ends with the scope of its node.
async fn off_workers<T>(mut work: BoxFuture<'_, T>) -> T {
    poll_fn(|outer| {
        let woken = Arc::new(Woken { is_set: AtomicBool::new(false), task: outer.waker().clone() });
        let inner = waker(Arc::clone(&woken));
        let began = Instant::now();
        // A replay yields often. It keeps its thread then, because a change of threads takes long.
        env::blocking(|| {
            loop {
                let polled = work.as_mut().poll(&mut Context::from_waker(&inner));
                if polled.is_ready() || !woken.is_set.swap(false, Ordering::AcqRel) || began.elapsed() >= SLICE {
                    return polled;
                }
            }
        })
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn small_replicas_are_opened_in_the_order_of_their_ids_and_before_large_ones() {
        let mut stored = [(11, 9 << 20), (12, 1 << 20), (14, 100), (13, 900), (DRIVER.0, 20 << 20)];
        stored.sort_by_key(|(id, bytes)| opening_rank(PartitionId(*id), *bytes));
        assert_eq!(stored.map(|(id, _)| id), [DRIVER.0, 13, 14, 12, 11]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn two_replays_and_other_tasks_run_at_once_with_one_worker() {
        let (began, beginnings) = mpsc::channel();
        let replay = || {
            let (release, released) = mpsc::channel::<()>();
            let began = began.clone();
            let work = async move {
                tokio::task::yield_now().await;
                began.send(()).unwrap();
                released.recv_timeout(Duration::from_secs(60)).is_ok()
            };
            (release, env::spawn(off_workers(Box::pin(work))))
        };
        let replays = [replay(), replay()];
        (0..2).for_each(|_| beginnings.recv_timeout(Duration::from_secs(60)).unwrap());
        env::spawn(async {}).await.unwrap();
        for (release, task) in replays {
            release.send(()).unwrap();
            assert!(task.await.unwrap());
        }
    }
}
