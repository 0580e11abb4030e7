//! The reads and writes that wait for rows which transactions over several partitions have locked.
//!
//! Locks are replicated state ([`meridian_kv::Step`]). Waiting is not: it happens on the node that has the request.
//!
//! New transactions could lock a row again and again before a waiting request gets it. So a request can say that it *wants*
//! some keys. The leader then prepares no transaction on them, until the request has ended.
//!
//! Parts of transactions come after these requests, in a [queue](super::prepare_queue).
//!
//! Invariant: a request waits for a second at most. Its router then sends it again.

use super::{
    pauses::{Pause, Pauses},
    prepare_queue::{Predecessor, PrepareQueue, Ticket},
};
use meridian_base::key::{Span, Version};
use meridian_kv as kv;
use meridian_telemetry as telemetry;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// Longest wait of a request that is executed alone.
const WAIT_ALONE_MAX: Duration = Duration::from_secs(1);
/// Longest wait of a request that is answered together with others.
const WAIT_TOGETHER_MAX: Duration = Duration::from_millis(100);

/// Until when a request may wait for locks. Some time is left, so that its client learns that nothing was applied.
#[must_use]
pub fn lock_deadline(deadline: Instant, is_alone: bool) -> Instant {
    let (now, longest) = (Instant::now(), if is_alone { WAIT_ALONE_MAX } else { WAIT_TOGETHER_MAX });
    now + longest.min(deadline.saturating_duration_since(now) / 2)
}

/// The requests that wait for locks in one partition.
#[derive(Debug, Default)]
pub struct LockWaits {
    ended: Notify,
    /// The wanted keys by a number, each with whether they are to be written.
    wanted: Mutex<BTreeMap<u64, (Span, bool)>>,
    next: AtomicU64,
    queue: PrepareQueue,
    pauses: Pauses,
}

impl LockWaits {
    /// Wakes all requests, because locks have ended or the partition has changed.
    pub(crate) fn wake(&self) {
        self.ended.notify_waiters();
    }

    /// Whether this step would lock keys that a request waits for.
    #[must_use]
    pub fn is_wanted(&self, step: &kv::Step) -> bool {
        self.wanted.lock().values().any(|(keys, is_write)| step.would_lock(keys, *is_write))
    }

    /// The parts of transactions that wait.
    #[must_use]
    pub const fn queue(&self) -> &PrepareQueue {
        &self.queue
    }

    /// The readers that pause writes.
    #[must_use]
    pub const fn pauses(&self) -> &Pauses {
        &self.pauses
    }

    /// Whether a waiting write goes before a pause. One that has met a lock always does, because transactions wait behind it.
    pub(crate) fn goes_before(&self, pause: &Pause) -> bool {
        let has_met_lock = self.wanted.lock().values().any(|(keys, is_write)| *is_write && pause.keys.overlaps(keys));
        has_met_lock
            || self.queue.has_older_writer(&pause.keys, pause.since)
            || self.pauses.has_older_writes(pause.since)
    }

    /// Waits until `is_free` is true. Returns false if the time is over before.
    pub(crate) async fn wait(&self, until: Instant, is_free: impl Fn() -> bool) -> bool {
        while Instant::now() < until {
            let ended = self.ended.notified();
            if is_free() {
                return true;
            }
            let _late = timeout_at(until, ended).await;
        }
        false
    }

    /// Puts a `Prepare` into the queue. `since` is the age of its transaction. `None`: the queue is full.
    #[must_use]
    pub fn enqueue(self: Arc<Self>, step: &kv::Step, since: Version) -> Option<QueuedPart> {
        let ticket = self.queue.join(step, since)?;
        metrics::counter!(telemetry::LOCK_WAITS_TOTAL, "kind" => "transaction").increment(1);
        Some(QueuedPart { waits: self, ticket })
    }

    /// Registers a request that waits until `until` at most. `kind` is its label in the metrics.
    #[must_use]
    pub fn waiter(self: Arc<Self>, kind: &'static str, until: Instant) -> LockWaiter {
        metrics::counter!(telemetry::LOCK_WAITS_TOTAL, "kind" => kind).increment(1);
        LockWaiter { waits: self, until, wanted: Vec::new() }
    }
}

/// A request that waits for locks, until this is dropped.
#[derive(Debug)]
pub struct LockWaiter {
    waits: Arc<LockWaits>,
    until: Instant,
    wanted: Vec<u64>,
}

impl LockWaiter {
    /// Keeps new transactions from writing these keys, and with `is_write` from reading them, too.
    pub fn want(&mut self, keys: &Span, is_write: bool) {
        let number = self.waits.next.fetch_add(1, Ordering::Relaxed);
        self.waits.wanted.lock().insert(number, (keys.clone(), is_write));
        self.wanted.push(number);
    }

    /// Waits until `is_free` is true. Returns false if the time is over before.
    pub async fn wait(&self, is_free: impl Fn() -> bool) -> bool {
        self.waits.wait(self.until, is_free).await
    }
}

impl Drop for LockWaiter {
    fn drop(&mut self) {
        let mut wanted = self.waits.wanted.lock();
        self.wanted.iter().for_each(|number| _ = wanted.remove(number));
        drop(wanted);

        // The first part in the queue, or a pause, may have let this request pass.
        let has_followers = !self.waits.queue.is_empty() || !self.waits.pauses.is_empty();
        if !self.wanted.is_empty() && has_followers {
            self.waits.wake();
        }
    }
}

/// A part of a transaction in the queue. It stays there until its vote is known and this is dropped.
#[derive(Debug)]
pub struct QueuedPart {
    waits: Arc<LockWaits>,
    ticket: Ticket,
}

impl QueuedPart {
    /// Waits until the step may be proposed. `lock` finds the lock that it would meet now.
    ///
    /// # Errors
    /// The time is over. The error has the lock in the way, or `None` if another request wants the rows.
    #[expect(clippy::result_large_err, reason = "it is returned once, after a wait")]
    pub async fn wait(
        &self,
        step: &kv::Step,
        until: Instant,
        lock: impl Fn() -> Option<kv::Lock>,
    ) -> Result<(), Option<kv::Lock>> {
        let queue = &self.waits.queue;
        loop {
            if let Some(Predecessor { lock, mut present }) = queue.predecessor(self.ticket) {
                queue.note_blocked(self.ticket, &lock.key);
                let _has_left = timeout_at(until, present.changed()).await.map_err(|_| Some(lock))?;
                continue;
            }

            let ended = self.waits.ended.notified();
            let met = lock();
            if let Some(met) = &met {
                queue.note_blocked(self.ticket, &met.key);
            } else if !self.waits.is_wanted(step) {
                if queue.begin_turn(self.ticket) {
                    return Ok(());
                }
                continue;
            }
            if Instant::now() >= until || timeout_at(until, ended).await.is_err() {
                return Err(met);
            }
        }
    }

    /// Whether further parts are in the queue.
    #[must_use]
    pub fn has_others(&self) -> bool {
        self.waits.queue.len() > 1
    }
}

impl Drop for QueuedPart {
    fn drop(&mut self) {
        // Requests wait for the lock that a proposed part is about to take. If it has taken none, nothing else wakes them.
        // A pause waits for the part itself.
        if self.waits.queue.leave(self.ticket) || !self.waits.pauses.is_empty() {
            self.waits.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use meridian_base::key::{KeyspaceId, Layout, PartitionId, successor};
    use std::cell::{Cell, RefCell};
    use tokio::time::sleep;

    const ROUND: Duration = Duration::from_millis(10);

    fn step(key: &'static str, sequence: u64) -> kv::Step {
        let action = kv::Action::Put { value: Bytes::new() };
        let item = kv::Item { key: key.into(), condition: kv::Condition::Any, action, return_previous: false };
        let write = kv::Write { session: None, op: kv::Op::Batch(vec![item]) };
        let items = vec![kv::Home { keyspace: KeyspaceId(1), layout: Layout::Ordered }];
        let plan = kv::Plan::new(&write, &kv::Homes { items, ..Default::default() }, 1, |_, _| {
            Some((PartitionId(1), Span::all()))
        });
        plan.unwrap().prepare(kv::TransactionId { session: 1, opened: 1, sequence }, 0, 0)
    }

    fn span_of(key: &'static str) -> Span {
        Span::new(key.into(), Some(successor(key.as_bytes())))
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_part_goes_first_and_only_it_looks_at_the_locks() {
        let waits = Arc::<LockWaits>::default();
        let is_locked = Cell::new(true);
        let looks = Cell::new(0);
        let served = RefCell::new(Vec::new());
        let release = async || {
            sleep(ROUND).await;
            is_locked.set(false);
            waits.wake();
        };

        let transact = async |since: u64| {
            let step = step("hot", since);
            let lock = || {
                looks.set(looks.get() + 1);
                is_locked.get().then(|| kv::Lock { holder: step.id, key: "hot".into(), wanted: span_of("hot") })
            };
            let queued = Arc::clone(&waits).enqueue(&step, since).unwrap();
            tokio::task::yield_now().await;
            queued.wait(&step, Instant::now() + 1_000 * ROUND, lock).await.unwrap();
            served.borrow_mut().push(since);

            sleep(ROUND).await;
            is_locked.set(true);
            drop(queued);
            release().await;
        };
        tokio::join!(biased; futures_util::future::join_all((1..=100).rev().map(transact)), release());

        assert_eq!(served.into_inner(), Vec::from_iter(1..=100));
        assert!(looks.get() <= 300 && waits.queue().is_empty(), "{looks:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_part_waits_for_a_request_that_wants_its_row_but_not_for_other_rows() {
        let waits = Arc::<LockWaits>::default();
        let began = Instant::now();
        let mut request = Arc::clone(&waits).waiter("write", began + ROUND);
        request.want(&span_of("hot"), true);

        let transact = async |key, since, rounds: u32| {
            let step = step(key, since);
            let waited =
                Arc::clone(&waits).enqueue(&step, since).unwrap().wait(&step, began + rounds * ROUND, || None).await;
            (waited.is_ok(), began.elapsed())
        };
        let end = async {
            sleep(2 * ROUND).await;
            drop(request);
        };
        let (first, impatient, other, ()) =
            tokio::join!(biased; transact("hot", 1, 9), transact("hot", 2, 1), transact("cold", 3, 9), end);
        assert_eq!([first, impatient, other], [(true, 2 * ROUND), (false, ROUND), (true, Duration::ZERO)]);
    }
}
