//! The queues in which clients wait for locks, at the leader of a partition.
//!
//! A lock is a row that a client writes if it is absent. Without a queue, each release wakes all waiters, and the quickest one
//! wins. Here the first waiter gets the *turn* when the row is absent, and the others go on waiting.
//!
//! A queue is only advice. It is not in the log and refuses no write, so the row alone decides who holds the lock. Each waiter
//! asks again every few seconds, and says since when it has waited. A new leader, or the new partition after a split, restores the
//! order from these times.
//!
//! Invariants:
//! * only the first waiter of a queue gets a turn;
//! * a waiter leaves when the row is written in its turn, when it says so, or [`ABSENT_MAX`] after its last answer;
//! * a partition has at most [`WAITERS_MAX`] waiters.

use super::reservations::has_written;
use bytes::Bytes;
use meridian_base::{
    invariant,
    key::Version,
    plant::{Bug, planted},
};
use meridian_kv as kv;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// The time for a waiter to write the row or to ask again. A dead waiter delays the others by this much.
const ABSENT_MAX: Duration = Duration::from_secs(2);
/// Most waiters of a partition.
const WAITERS_MAX: usize = 16_384;
/// The first two waiters look this often. Nothing wakes the first one when the row expires, or the second when the first has died.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The place of a waiter. Lower ones come first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Place {
    /// When it began to wait, by the clock of the leader of that time.
    pub since: Version,
    /// The random number of the client.
    pub waiter: u64,
}

/// The result of a wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Waited {
    /// [`Place::since`].
    pub since: Version,
    /// Whether the waiter should write the row now.
    pub has_turn: bool,
}

/// The queues of the locks in one partition.
#[derive(Debug, Default)]
pub struct LockQueues {
    queues: Mutex<BTreeMap<Bytes, Queue>>,
    /// Number of waiters. It changes under the lock of `queues`, and is read without it.
    count: AtomicUsize,
}

#[derive(Debug, Default)]
struct Queue {
    waiters: BTreeMap<Place, Waiter>,
    /// `since` for each waiter. A repeated first request does not know it.
    since: BTreeMap<u64, Version>,
}

#[derive(Debug)]
struct Waiter {
    woken: Arc<Notify>,
    has_turn: bool,
    leaves_at: Instant,
}

/// Where a waiter stands.
enum Rank {
    First,
    Second,
    Behind,
    /// It has left the queue.
    Gone,
}

impl Queue {
    fn remove(&mut self, waiter: u64) {
        if let Some(since) = self.since.remove(&waiter) {
            self.waiters.remove(&Place { since, waiter });
            self.wake_front();
        }
    }

    fn wake_front(&self) {
        self.waiters.values().take(2).for_each(|waiter| waiter.woken.notify_one());
    }

    /// Removes the first waiters, as long as they have not come back.
    fn skip_absent(&mut self, now: Instant) {
        while let Some((place, first)) = self.waiters.first_key_value()
            && first.leaves_at <= now
            && !planted(Bug::DeadLockWaiterStays)
        {
            self.remove(place.waiter);
        }
    }

    fn rank(&self, place: Place) -> Rank {
        match self.waiters.keys().take(2).position(|other| *other == place) {
            Some(0) => Rank::First,
            Some(_) => Rank::Second,
            None if self.waiters.contains_key(&place) => Rank::Behind,
            None => Rank::Gone,
        }
    }
}

impl LockQueues {
    /// Waits for the turn at a lock, at most `until` then. `is_free` says whether its row is absent. `None`: the queues are full.
    pub async fn wait(&self, key: &[u8], asked: Place, until: Instant, is_free: impl Fn() -> bool) -> Option<Waited> {
        let (place, woken) = self.join(key, asked, until)?;
        let has_turn = loop {
            let now = Instant::now();
            let rank = self.change(key, |queue| {
                queue.skip_absent(now);
                queue.rank(place)
            });
            let look_at = match rank.unwrap_or(Rank::Gone) {
                Rank::First if is_free() => break true,
                Rank::First | Rank::Second => now + LOOK_EVERY,
                Rank::Behind => until,
                Rank::Gone => break false,
            };
            if now >= until {
                break false;
            }
            let _not_woken = timeout_at(look_at.min(until), woken.notified()).await;
        };
        if has_turn {
            self.begin_turn(key, place);
        }
        Some(Waited { since: place.since, has_turn })
    }

    /// Enters a queue, or renews the place that the waiter has there.
    fn join(&self, key: &[u8], asked: Place, until: Instant) -> Option<(Place, Arc<Notify>)> {
        let mut queues = self.queues.lock();
        let known = queues.get(key).and_then(|queue| queue.since.get(&asked.waiter).copied());
        if known.is_none() && self.count.load(Ordering::Relaxed) >= WAITERS_MAX {
            return None;
        }
        // A copy: a slice would keep the whole message in memory.
        let queue = queues.entry(Bytes::copy_from_slice(key)).or_default();
        let place = Place { since: known.unwrap_or(asked.since), ..asked };
        let woken = Arc::<Notify>::default();
        queue.since.insert(place.waiter, place.since);
        queue
            .waiters
            .insert(place, Waiter { woken: Arc::clone(&woken), has_turn: false, leaves_at: until + ABSENT_MAX });
        self.count.fetch_add(usize::from(known.is_none()), Ordering::Relaxed);
        Some((place, woken))
    }

    fn begin_turn(&self, key: &[u8], place: Place) {
        self.change(key, |queue| {
            if let Some(waiter) = queue.waiters.get_mut(&place) {
                waiter.has_turn = true;
                waiter.leaves_at = Instant::now() + ABSENT_MAX;
            }
        });
    }

    /// Changes the queue of a key, if there is one. The change adds no waiter.
    fn change<T>(&self, key: &[u8], change: impl FnOnce(&mut Queue) -> T) -> Option<T> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(key)?;
        let before = queue.waiters.len();
        let result = change(queue);
        invariant!(queue.since.len() == queue.waiters.len(), "each waiter of a lock has one place");
        self.count.fetch_sub(before - queue.waiters.len(), Ordering::Relaxed);
        if queue.waiters.is_empty() {
            queues.remove(key);
        }
        Some(result)
    }

    /// Forgets any other place of a waiter that states its own. It got that one from another leader, after the answer of this
    /// one was lost.
    pub fn forget_other_place(&self, key: &[u8], stated: Place) {
        self.change(key, |queue| {
            if queue.since.get(&stated.waiter) != Some(&stated.since) {
                queue.remove(stated.waiter);
            }
        });
    }

    /// Takes a waiter out of a queue.
    pub fn leave(&self, key: &[u8], waiter: u64) {
        self.change(key, |queue| queue.remove(waiter));
    }

    /// Number of waiters.
    #[must_use]
    pub fn waiters(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Forgets the waiters that have not come back. No request does that for a queue whose waiters have all died.
    pub(crate) fn forget_absent(&self) {
        let keys: Vec<Bytes> = self.queues.lock().keys().cloned().collect();
        for key in keys {
            self.change(&key, |queue| queue.skip_absent(Instant::now()));
        }
    }

    /// Ends the turns at the rows that a log entry has written, and wakes the waiters for those that it has deleted.
    pub(super) fn note_written(&self, writes: &[kv::Write], replies: &[kv::Reply]) {
        if self.waiters() == 0 {
            return;
        }
        let written = writes.iter().zip(replies).filter(|(_, reply)| has_written(reply));
        for item in written.flat_map(|(write, _)| write.op.items()).filter(|item| item.range().is_none()) {
            self.change(&item.key, |queue| match (&item.action, queue.waiters.first_key_value()) {
                (kv::Action::Delete { .. }, _) => queue.wake_front(),
                (_, Some((place, first))) if first.has_turn => queue.remove(place.waiter),
                _ => {}
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use std::cell::Cell;
    use tokio::time::sleep;

    const KEY: &[u8] = b"lock";
    const LONG: Duration = Duration::from_secs(60);

    /// Tells the queues of an applied write to the row.
    fn write(queues: &LockQueues, action: kv::Action) {
        let item = kv::Item { key: KEY.into(), condition: kv::Condition::Any, action, return_previous: false };
        let result = kv::ItemResult { applied: true, version: 1, existed: true, previous: None, number: None };
        let reply = kv::Reply { answer: Ok(kv::Effect::Single(result)), replayed: false };
        queues.note_written(&[kv::Write { session: None, op: kv::Op::Single(item) }], &[reply]);
    }

    fn ask(queues: &LockQueues, key: &[u8], since: Version, waiter: u64) -> Option<Waited> {
        queues.wait(key, Place { since, waiter }, Instant::now(), || true).now_or_never().expect("it does not wait")
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_get_their_turns_by_their_times_and_a_dead_one_is_skipped() {
        let queues = LockQueues::default();
        let began = Instant::now();
        let is_free = Cell::new(false);
        let release = async || {
            sleep(Duration::from_millis(10)).await;
            is_free.set(true);
            write(&queues, kv::Action::Delete { must_exist: false });
        };
        let take = async |since, is_alive| {
            let place = Place { since, waiter: 100 - since };
            let waited = queues.wait(KEY, place, began + LONG, || is_free.get()).await;
            assert_eq!(waited, Some(Waited { since, has_turn: true }));
            let turn_at = began.elapsed().as_millis();
            if is_alive {
                is_free.set(false);
                write(&queues, kv::Action::Put { value: Bytes::new() });
                release().await;
            }
            turn_at
        };
        let turns = tokio::join!(biased; take(4, true), take(2, true), take(3, false), take(1, true), release());
        assert_eq!([turns.3, turns.1, turns.2], [10, 20, 30]);
        assert!((2_030..=2_130).contains(&turns.0), "{turns:?}");
        assert_eq!(queues.waiters(), 0);
        assert!(queues.queues.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_keeps_its_place_between_requests_until_it_leaves() {
        let queues = LockQueues::default();
        assert_eq!(ask(&queues, KEY, 5, 1), Some(Waited { since: 5, has_turn: true }));
        assert_eq!(ask(&queues, KEY, 6, 2), Some(Waited { since: 6, has_turn: false }));
        assert_eq!(ask(&queues, KEY, 7, 1), Some(Waited { since: 5, has_turn: true }), "a repeated first request");
        queues.leave(KEY, 1);
        assert_eq!(ask(&queues, KEY, 6, 2), Some(Waited { since: 6, has_turn: true }));
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_are_bounded_and_forgotten() {
        let queues = LockQueues::default();
        assert!((0..WAITERS_MAX as u64).all(|waiter| ask(&queues, &(waiter % 9).to_be_bytes(), 1, waiter).is_some()));
        assert_eq!(ask(&queues, KEY, 1, 1), None);
        sleep(ABSENT_MAX).await;
        queues.forget_absent();
        assert_eq!(queues.waiters(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn the_place_that_a_waiter_states_replaces_one_of_which_it_never_learned() {
        let queues = LockQueues::default();
        let ask = async |since| {
            queues.wait(b"lock", Place { since, waiter: 7 }, Instant::now(), || false).await.unwrap().since
        };
        assert_eq!([ask(10).await, ask(15).await], [10, 10], "a first request is repeated");
        queues.forget_other_place(b"lock", Place { since: 20, waiter: 7 });
        assert_eq!(ask(20).await, 20);
        assert_eq!(queues.waiters(), 1);
    }
}
