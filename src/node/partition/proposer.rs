//! The one task of a node that proposes the waiting writes of all its partitions, and ends those that take too long.
//!
//! With many busy partitions, an entry has few writes. So a task, a timer and a channel for each step of each entry would cost
//! more than the writes. Here a round proposes the entries of all partitions, which then share syncs and packets, and one
//! timer serves all deadlines.
//!
//! Invariant: a [`Queue`] with writes is swept at their deadlines, and at least every [`SWEEP_EVERY`].

use meridian_env as env;
use parking_lot::Mutex;
use std::{
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

/// How often entries in flight check whether their group has lost its quorum.
pub(super) const SWEEP_EVERY: Duration = Duration::from_millis(200);
/// An entry with this many writes is not held back for more of them on a busy node.
pub(super) const COLLECTED_WRITES: usize = 32;

/// The writes of one partition.
pub(super) trait Queue: Send + Sync {
    /// Whether [`COLLECTED_WRITES`] wait.
    fn has_collected(&self) -> bool;

    /// Answers the entries that have failed, and proposes the waiting writes.
    fn serve(self: Arc<Self>);

    /// Answers the writes whose deadline has passed, and the entries of a group without a quorum. Returns the next deadline;
    /// `None` if the queue is empty, and needs no sweep until it asks for one.
    fn sweep(self: Arc<Self>, now: Instant) -> Option<Instant>;

    /// Drops all writes. Their callers learn that the node stops.
    fn abandon(&self);
}

#[derive(Default)]
pub(crate) struct Proposer {
    lists: Mutex<Lists>,
    woken: Notify,
    /// The number of queues with entries in flight.
    pub(super) busy_queues: AtomicUsize,
}

#[derive(Default)]
struct Lists {
    /// The queues that have something to do in the next round.
    ready: Vec<Weak<dyn Queue>>,
    /// The queues that may have writes, and when to look at them.
    swept: Vec<Weak<dyn Queue>>,
    sweep_at: Option<Instant>,
    has_ended: bool,
}

/// Answers all writes when the task of the proposer is aborted.
struct Running(Arc<Proposer>);

impl Drop for Running {
    fn drop(&mut self) {
        let ended = std::mem::replace(&mut *self.0.lists.lock(), Lists { has_ended: true, ..Lists::default() });
        ended.swept.iter().filter_map(Weak::upgrade).for_each(|queue| queue.abandon());
    }
}

impl Proposer {
    /// Starts the task in the scope of the caller.
    pub(crate) fn start() -> Arc<Self> {
        let proposer = Arc::<Self>::default();
        let running = Running(Arc::clone(&proposer));
        env::spawn(async move {
            let running = running;
            running.0.run().await;
        });
        proposer
    }

    pub(super) fn is_busy(&self, queues_min: usize) -> bool {
        self.busy_queues.load(Ordering::Relaxed) >= queues_min
    }

    /// Lets the next round serve this queue.
    pub(super) fn add_ready(&self, queue: Weak<dyn Queue>) {
        let mut lists = self.lists.lock();
        lists.ready.push(queue);
        if lists.ready.len() == 1 {
            self.woken.notify_one();
        }
    }

    /// Sweeps at this time at the latest, and from now on also the `new` queue. Returns false if the task has ended.
    pub(super) fn sweep_by(&self, at: Instant, new: Option<Weak<dyn Queue>>) -> bool {
        let mut lists = self.lists.lock();
        lists.swept.extend(new);
        if lists.sweep_at.is_none_or(|planned| at < planned) {
            lists.sweep_at = Some(at);
            self.woken.notify_one();
        }
        !lists.has_ended
    }

    async fn run(&self) {
        let mut timer = pin!(sleep_until(Instant::now()));
        loop {
            let sweep_at = self.lists.lock().sweep_at;
            if let Some(at) = sweep_at.filter(|at| *at != timer.deadline()) {
                timer.as_mut().reset(at);
            }
            tokio::select! {
                biased;
                () = &mut timer, if sweep_at.is_some() => self.sweep(),
                () = self.woken.notified() => self.round().await,
            }
        }
    }

    async fn round(&self) {
        if self.lists.lock().ready.is_empty() {
            return;
        }
        // The first write wakes this task. Other tasks that are ready to write run first, so that the entries grow.
        env::collect(|| {
            let lists = self.lists.lock();
            let (count, first) = (lists.ready.len(), lists.ready.first().and_then(Weak::upgrade));
            drop(lists);
            count >= COLLECTED_WRITES || first.is_some_and(|queue| queue.has_collected())
        })
        .await;
        let ready = std::mem::take(&mut self.lists.lock().ready);
        ready.iter().filter_map(Weak::upgrade).for_each(|queue| queue.serve());
    }

    fn sweep(&self) {
        let (swept, now) = {
            let mut lists = self.lists.lock();
            lists.sweep_at = None;
            (std::mem::take(&mut lists.swept), Instant::now())
        };
        for queue in swept {
            if let Some(deadline) = queue.upgrade().and_then(|queue| queue.sweep(now)) {
                self.sweep_by(deadline.min(now + SWEEP_EVERY), Some(queue));
            }
        }
    }
}
