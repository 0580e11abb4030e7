//! The queues in which transactions wait for hot rows, at the leader of a partition.
//!
//! Of many transactions that read a row at once, one can write it. The others have cost as much, and have to run again. So
//! a transaction that has lost *reserves* the row: it reads it when those before it have had their turns.
//!
//! A turn is short, because its owner may be dead. An owner that comes back has lost again, perhaps because it is slow. Its next
//! turn is twice as long as its last run. The time of a turn runs from the answer to its read, which may wait for a lock first.
//!
//! A reservation is only advice. It is not in the log, it refuses no write, and the checks at the commit still decide. So
//! a new leader or a split only costs another run.
//!
//! Invariants:
//! * a turn ends when the row is written, when its owner releases it, and after twice [`TURN_MAX`] at the latest;
//! * owners get their turns in the order in which they first asked. One that asks again keeps its place;
//! * at most [`ROWS_MAX`] rows are reserved, and at most [`WAITING_MAX`] requests wait.

use bytes::Bytes;
use meridian_base::{
    invariant,
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_kv as kv;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until, timeout_at},
};

/// The first turn of an owner, besides the round trips of a read and a write. A dead client delays the others by this much.
const FIRST_TURN: Duration = Duration::from_millis(50);
/// The longest turn, besides these round trips.
const TURN_MAX: Duration = Duration::from_secs(1);
/// The beginnings of this many turns are remembered at least, and of twice as many at most.
const REMEMBERED_TURNS: usize = 1_024;
/// Most reserved rows of a partition.
const ROWS_MAX: usize = 4_096;
/// Most waiting requests of a partition: a quarter of those that one pipeline executes, so that commits find room.
const WAITING_MAX: usize = 1_024;

/// The reserved rows of one partition.
#[derive(Debug, Default)]
pub struct Reservations {
    state: Mutex<State>,
    /// Whether there is a queue. Reading it takes no lock.
    is_any: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// Each queue has a task that ends its turns, and removes it.
    queues: BTreeMap<Bytes, Queue>,
    waiting: usize,
    turns: Turns,
}

/// Chooses the length of each turn.
#[derive(Debug, Default)]
struct Turns {
    /// What a turn gets for round trips.
    extra_time: Duration,
    /// When owners have last got their turns at rows: the newer half, and the older one.
    began: [BTreeMap<(u64, u64), Instant>; 2],
}

impl Turns {
    /// The length of the turn for which an owner asks now.
    fn length(&self, key: &[u8], owner: u64) -> Duration {
        let last = self.began.iter().find_map(|half| half.get(&(owner, kv::fingerprint(key))));
        last.map_or(FIRST_TURN, |began| (2 * began.elapsed()).clamp(FIRST_TURN, TURN_MAX)) + self.extra_time
    }

    /// Begins a turn, whose owner has yet to read the row.
    fn begin(&mut self, key: &[u8], owner: u64, length: Duration) -> CurrentTurn {
        if self.began[0].len() >= REMEMBERED_TURNS {
            self.began[1] = std::mem::take(&mut self.began[0]);
        }
        let now = Instant::now();
        self.began[0].insert((owner, kv::fingerprint(key)), now);
        CurrentTurn { owner, end: now + length.max(TURN_MAX), length_after_read: Some(length) }
    }
}

#[derive(Clone, Copy, Debug)]
struct CurrentTurn {
    owner: u64,
    end: Instant,
    /// `None`: the owner has read the row, and its time is running.
    length_after_read: Option<Duration>,
}

/// A get that reserves a row. Dropping it starts the time of its turn.
#[derive(Debug)]
pub struct ReservingRead {
    reservations: Arc<Reservations>,
    key: Bytes,
    owner: u64,
    has_turn: bool,
}

impl ReservingRead {
    /// Whether the wait has ended before the turn came. A row for which no queue is left makes nobody wait.
    #[must_use]
    pub fn is_out_of_turn(&self) -> bool {
        !self.has_turn && self.reservations.is_reserved(&self.key, self.owner)
    }
}

impl Drop for ReservingRead {
    fn drop(&mut self) {
        let mut state = self.reservations.state.lock();
        let turn = state.queues.get_mut(&self.key).and_then(|queue| queue.turn.as_mut());
        if let Some(turn) = turn.filter(|turn| turn.owner == self.owner)
            && let Some(length) = turn.length_after_read.take()
        {
            turn.end = Instant::now() + length;
        }
    }
}

#[derive(Debug)]
struct NextOwner {
    owner: u64,
    length: Duration,
    begin: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
struct Queue {
    /// Without a turn, nobody waits.
    turn: Option<CurrentTurn>,
    waiting: VecDeque<NextOwner>,
}

impl State {
    /// Gives the row to the next owner that still waits, if `is_over` is true of the current turn.
    fn end_turn(&mut self, key: &[u8], is_over: impl FnOnce(CurrentTurn) -> bool) {
        let Some(queue) = self.queues.get_mut(key).filter(|queue| queue.turn.is_some_and(is_over)) else { return };
        queue.turn = None;
        while queue.turn.is_none()
            && let Some(NextOwner { owner, length, begin }) = queue.waiting.pop_front()
        {
            self.waiting -= 1;
            queue.turn = begin.send(()).ok().map(|()| self.turns.begin(key, owner, length));
        }
    }
}

impl Reservations {
    /// Sets the round trip to the quorum. The client of a turn may be as far away, and needs the quorum twice.
    pub(super) fn set_round_trip(&self, round_trip: Duration) {
        self.state.lock().turns.extra_time = 4 * round_trip;
    }

    /// Waits for the turn of `owner`, at most `until` then. Keep the result until the row is read.
    pub async fn reserve(self: &Arc<Self>, key: &Bytes, owner: u64, until: Instant) -> ReservingRead {
        // It exists before the wait, so that a request which is cancelled just as its turn begins starts the time, too.
        let mut read = ReservingRead { reservations: Arc::clone(self), key: key.clone(), owner, has_turn: false };
        read.has_turn = match self.join(key, owner) {
            Ok(begun) => matches!(timeout_at(until, begun).await, Ok(Ok(()))),
            Err(has_turn) => has_turn,
        };
        read
    }

    /// Joins the queue of a row. The error means that there is nothing to wait for, and says whether `owner` has its turn.
    fn join(self: &Arc<Self>, key: &[u8], owner: u64) -> Result<oneshot::Receiver<()>, bool> {
        let State { queues, waiting, turns } = &mut *self.state.lock();
        if !queues.contains_key(key) && queues.len() < ROWS_MAX {
            // A copy: a slice would keep the whole message in memory.
            let key = Bytes::copy_from_slice(key);
            queues.insert(key.clone(), Queue::default());
            self.is_any.store(true, Ordering::Relaxed);
            env::spawn(Arc::clone(self).limit_turns(key));
        }
        let queue = queues.get_mut(key).ok_or(false)?;
        let length = turns.length(key, owner);
        if queue.turn.get_or_insert_with(|| turns.begin(key, owner, length)).owner == owner {
            return Err(true);
        }

        // One request waits only for a part of its deadline, so a long queue takes several.
        let (begin, begun) = oneshot::channel();
        if let Some(earlier) = queue.waiting.iter_mut().find(|next| next.owner == owner) {
            earlier.begin = begin;
        } else if *waiting < WAITING_MAX {
            queue.waiting.push_back(NextOwner { owner, length, begin });
            *waiting += 1;
        } else {
            return Err(false);
        }
        Ok(begun)
    }

    async fn limit_turns(self: Arc<Self>, key: Bytes) {
        while let Some(end) = self.next_end(&key) {
            // A long turn can end early, and a short one can follow.
            sleep_until(end.min(Instant::now() + FIRST_TURN)).await;
        }
    }

    /// Ends a turn that is over, and returns the end of the next one. Removes the queue if there is none.
    fn next_end(&self, key: &[u8]) -> Option<Instant> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        state.end_turn(key, |turn| turn.end <= now && !planted(Bug::ReservationNeverEnds));
        let end = state.queues.get(key)?.turn.map(|turn| turn.end);
        if end.is_none() {
            let queue = state.queues.remove(key);
            invariant!(queue.is_some_and(|queue| queue.waiting.is_empty()), "no request waits for a free row");
            self.is_any.store(!state.queues.is_empty(), Ordering::Relaxed);
        }
        end.filter(|end| *end > now)
    }

    /// Ends the turn of `owner`, if it has one.
    pub fn release(&self, key: &[u8], owner: u64) {
        self.state.lock().end_turn(key, |turn| turn.owner == owner);
    }

    /// Whether an owner other than this one has its turn.
    #[inline]
    #[must_use]
    pub fn is_reserved(&self, key: &[u8], owner: u64) -> bool {
        let turn = || self.state.lock().queues.get(key)?.turn;
        self.is_any() && turn().is_some_and(|turn| turn.owner != owner)
    }

    /// The row for which most owners wait, and their number.
    pub(super) fn busiest(&self) -> Option<(Bytes, usize)> {
        if !self.is_any() {
            return None;
        }
        let state = self.state.lock();
        let (key, queue) = state.queues.iter().max_by_key(|(_, queue)| queue.waiting.len())?;
        Some((key.clone(), queue.waiting.len()))
    }

    /// Whether a row is reserved, or was a moment ago.
    #[inline]
    #[must_use]
    pub fn is_any(&self) -> bool {
        self.is_any.load(Ordering::Relaxed)
    }

    /// Ends the turns for the rows that a log entry has written. A row that a transaction has locked counts, too: the next
    /// read waits for the lock.
    pub(super) fn end_written(&self, writes: &[kv::Write], replies: &[kv::Reply]) {
        if !self.is_any() {
            return;
        }
        let mut state = self.state.lock();
        for (write, _) in writes.iter().zip(replies).filter(|(_, reply)| has_written(reply)) {
            write.op.items().iter().filter_map(kv::Item::row_key).for_each(|key| state.end_turn(key, |_| true));
        }
    }
}

/// Whether a write has changed or locked its rows just now.
pub(super) fn has_written(reply: &kv::Reply) -> bool {
    !reply.replayed
        && match &reply.answer {
            Ok(kv::Effect::Single(kv::ItemResult { applied, .. }) | kv::Effect::Batch { applied, .. }) => *applied,
            Ok(kv::Effect::Transaction(result)) => result.is_ok(),
            Ok(kv::Effect::Step(vote)) => matches!(**vote, kv::Vote::Prepared { .. }),
            _ => false,
        }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use tokio::time::sleep;

    const KEY: &[u8] = b"hot";

    /// Whether the turn begins in time. The row is read at once.
    async fn has_turn(rows: &Arc<Reservations>, key: &[u8], owner: u64, until: Instant) -> bool {
        rows.reserve(&Bytes::copy_from_slice(key), owner, until).await.has_turn
    }

    #[tokio::test(start_paused = true)]
    async fn owners_get_their_turns_in_order_and_none_keeps_it() {
        let (rows, began) = (Arc::<Reservations>::default(), Instant::now());
        let reserve =
            async |owner, ms| (has_turn(&rows, KEY, owner, began + Duration::from_millis(ms)).await, began.elapsed());
        let released = async {
            sleep(FIRST_TURN / 5).await;
            rows.release(KEY, 2);
            assert!(rows.is_reserved(KEY, 2) && !rows.is_reserved(KEY, 1) && !rows.is_reserved(b"cold", 2));
            rows.release(KEY, 1);
        };
        let (first, second, impatient, last, ()) =
            tokio::join!(biased; reserve(1, 900), reserve(2, 900), reserve(3, 20), reserve(4, 900), released);
        let expected = [(true, 0), (true, 10), (false, 20), (true, 60)];
        assert_eq!([first, second, impatient, last].map(|(has_turn, at)| (has_turn, at.as_millis())), expected);
        sleep(2 * FIRST_TURN).await;
        assert!(!rows.is_any() && rows.state.lock().waiting == 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_owner_that_comes_back_gets_twice_the_time_of_its_last_run() {
        for (run_ms, turn_ms) in [(10, 50), (100, 200), (700, 1_000)] {
            let rows = Arc::<Reservations>::default();
            let reserve = async |owner| assert!(has_turn(&rows, KEY, owner, Instant::now() + 2 * TURN_MAX).await);
            reserve(1).await;
            sleep(Duration::from_millis(run_ms)).await;
            rows.release(KEY, 1);

            reserve(1).await;
            let began = Instant::now();
            reserve(2).await;
            assert_eq!(began.elapsed().as_millis(), turn_ms);
            reserve(3).await;
            assert_eq!(began.elapsed().as_millis(), turn_ms + 50);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_owner_that_asks_again_keeps_its_place() {
        let rows = Arc::<Reservations>::default();
        let began = Instant::now();
        let reserve = async |owner, ms| has_turn(&rows, KEY, owner, began + Duration::from_millis(ms)).await;
        let twice = async { (reserve(2, 20).await, reserve(2, 900).await, began.elapsed()) };

        let (_, second, _) = tokio::join!(biased; reserve(1, 900), twice, reserve(3, 900));
        assert_eq!(second, (false, true, FIRST_TURN));
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_of_a_turn_runs_from_the_answer_to_its_read() {
        for (read_ms, next_ms) in [(300, 350), (5_000, 1_000)] {
            let rows = Arc::<Reservations>::default();
            let began = Instant::now();
            let slow_read = async {
                let _read = rows.reserve(&Bytes::from_static(KEY), 1, began).await;
                sleep(Duration::from_millis(read_ms)).await;
            };
            let next = async { (has_turn(&rows, KEY, 2, began + 9 * TURN_MAX).await, began.elapsed().as_millis()) };
            assert_eq!(tokio::join!(biased; slow_read, next).1, (true, next_ms));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn rows_and_waiting_requests_are_bounded() {
        let rows = Arc::<Reservations>::default();
        let at_once = |key: &[u8], owner| has_turn(&rows, key, owner, Instant::now() + FIRST_TURN).now_or_never();
        assert_eq!([at_once(KEY, 1), at_once(KEY, 1)], [Some(true); 2], "a repeated request keeps its turn");
        assert!((3..).take(WAITING_MAX).all(|owner| at_once(KEY, owner).is_none()));
        assert_eq!([at_once(KEY, 2), at_once(KEY, 3)], [Some(false), None]);
        assert!((1..ROWS_MAX).all(|row| at_once(&row.to_be_bytes(), 1) == Some(true)));
        assert_eq!(at_once(b"one more", 1), Some(false));
    }
}
