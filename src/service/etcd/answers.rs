//! Gives each store a share of the node's [`ResponseBudget`], and counts its answers while they grow.
//!
//! An answer may grow while its store holds fewer bytes than the budget has left. So one store gets up to half of the budget, two get
//! a third each, and some is always left for a further one. Answers that grow together could all stop halfway. So they get only
//! half of that room, and then wait for their *turn*, in which one of them has all of it. An answer that is larger still takes the
//! node's only *overdraft*. Its bytes do not count, so that it blocks no other store.
//!
//! Invariant: the answers to reads take at most the budget, one answer, and one step for each thread.

use bytes::Bytes;
use meridian_base::error::Error;
use meridian_node::{HeldBytes, ResponseBudget};
use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Mutex, Notify, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

/// Shorter answers are not counted, as in the budget.
const COUNTED_BYTES_MIN: usize = 1 << 10;
/// How often the answer whose turn it is checks whether other stores and keyspaces have freed room.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// The answers of one store on one node.
pub(super) struct Answers {
    budget: Arc<ResponseBudget>,
    /// The stores of a node share this. It has one permit.
    overdraft: Arc<Semaphore>,
    used: AtomicU64,
    /// Rises whenever an answer grows or is dropped.
    moves: AtomicU64,
    turn: Arc<Mutex<()>>,
    freed: Notify,
}

impl Answers {
    pub(super) fn new(budget: &Arc<ResponseBudget>, overdraft: &Arc<Semaphore>) -> Arc<Self> {
        Arc::new(Self {
            budget: Arc::clone(budget),
            overdraft: Arc::clone(overdraft),
            used: AtomicU64::new(0),
            moves: AtomicU64::new(0),
            turn: Arc::default(),
            freed: Notify::new(),
        })
    }

    /// The room for a new answer.
    pub(super) fn room(self: &Arc<Self>) -> Room {
        Room { answers: Arc::clone(self), bytes: 0, held: None, turn: None, overdraft: None }
    }

    /// Whether the store holds less than this part of what the budget has left.
    fn is_below(&self, divisor: u64) -> bool {
        let (used, limit) = self.budget.used();
        self.used.load(Relaxed) * divisor < limit.saturating_sub(used)
    }

    /// Waits until the store has room, or the overdraft is free.
    async fn room_or_overdraft(&self) -> Option<OwnedSemaphorePermit> {
        let mut overdraft = pin!(Arc::clone(&self.overdraft).acquire_owned());
        while !self.is_below(1) {
            tokio::select! {
                biased;
                permit = &mut overdraft => return permit.ok(),
                _ = timeout(LOOK_EVERY, self.freed.notified()) => {}
            }
        }
        None
    }

    /// Runs `waiting` to its end, unless no answer of the store moves for the time `patience`.
    async fn while_moving<T>(&self, patience: Duration, waiting: impl Future<Output = T>) -> Result<T, Error> {
        let mut waiting = pin!(waiting);
        loop {
            let moves = self.moves.load(Relaxed);
            match timeout(patience, &mut waiting).await {
                Ok(done) => return Ok(done),
                Err(_) if self.moves.load(Relaxed) == moves => return Err(self.budget.overloaded()),
                Err(_) => {}
            }
        }
    }
}

/// The bytes of one answer.
pub(super) struct Room {
    answers: Arc<Answers>,
    /// The bytes that count for the store and the node.
    bytes: u64,
    held: Option<HeldBytes>,
    turn: Option<OwnedMutexGuard<()>>,
    overdraft: Option<OwnedSemaphorePermit>,
}

impl Room {
    /// Whether the answer may grow by a step.
    pub(super) fn is_open(&self) -> bool {
        self.overdraft.is_some() || self.answers.is_below(if self.turn.is_some() { 1 } else { 2 })
    }

    /// Waits until the answer may grow by a step.
    ///
    /// # Errors
    /// `OVERLOADED`, if no answer of the store has moved for the time `patience`.
    pub(super) async fn until_open(&mut self, patience: Duration) -> Result<(), Error> {
        if self.is_open() { Ok(()) } else { Box::pin(self.wait(patience)).await }
    }

    async fn wait(&mut self, patience: Duration) -> Result<(), Error> {
        let answers = Arc::clone(&self.answers);
        if self.turn.is_none() {
            self.turn = Some(answers.while_moving(patience, Arc::clone(&answers.turn).lock_owned()).await?);
        }
        self.overdraft = answers.while_moving(patience, answers.room_or_overdraft()).await?;
        self.count(self.bytes);
        Ok(())
    }

    /// Notes the size of the answer.
    pub(super) fn count(&mut self, bytes: u64) {
        let answers = &self.answers;
        let bytes = if self.overdraft.is_some() { 0 } else { bytes };
        let before = std::mem::replace(&mut self.bytes, bytes);
        self.held.get_or_insert_with(|| answers.budget.hold()).set(bytes);
        answers.used.fetch_add(bytes.wrapping_sub(before), Relaxed);
        if bytes != before || self.overdraft.is_some() {
            answers.moves.fetch_add(1, Relaxed);
        }
        if bytes < before {
            answers.freed.notify_waiters();
        }
    }

    /// Returns the same bytes, which keep the room until their last slice is dropped.
    pub(super) fn keep_for(mut self, answer: Bytes) -> Bytes {
        if answer.len() < COUNTED_BYTES_MIN {
            return answer;
        }
        self.count(answer.len() as u64);
        self.turn = None;
        Bytes::from_owner(Kept { answer, _room: self })
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        if self.held.is_some() {
            self.count(0);
        }
    }
}

struct Kept {
    answer: Bytes,
    _room: Room,
}

impl AsRef<[u8]> for Kept {
    fn as_ref(&self) -> &[u8] {
        &self.answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;
    use meridian_base::error::ErrorKind;
    use tokio::time::sleep;

    const STEP: u64 = 1 << 10;
    const PATIENCE: Duration = Duration::from_secs(1);

    fn two_stores() -> [Arc<Answers>; 2] {
        let budget = ResponseBudget::new(100 * STEP);
        let overdraft = Arc::new(Semaphore::new(1));
        [(); 2].map(|()| Answers::new(&budget, &overdraft))
    }

    /// `all` has the steps of all answers that exist.
    async fn list(answers: &Arc<Answers>, steps: u64, all: &AtomicU64) -> Result<Bytes, Error> {
        let mut room = answers.room();
        for step in 1..=steps {
            room.until_open(PATIENCE).await?;
            room.count(step * STEP);
            all.fetch_add(1, Relaxed);
            sleep(Duration::from_millis(1)).await;
        }
        Ok(room.keep_for(vec![0; (steps * STEP) as usize].into()))
    }

    #[tokio::test(start_paused = true)]
    async fn lists_that_grow_together_all_end_within_the_share_and_one_answer() {
        let [store, _] = two_stores();
        let all = AtomicU64::new(0);
        let read = async |_| {
            let _answer = list(&store, 30, &all).await.unwrap();
            sleep(PATIENCE / 2).await;
            all.fetch_sub(30, Relaxed)
        };
        let most = join_all((0..24).map(read)).await.into_iter().max().unwrap();
        assert!((60..=51 + 30).contains(&most), "{most}");
        assert_eq!(store.budget.used().0, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn answers_that_nobody_reads_stop_only_their_own_store() {
        let [tenant, neighbour] = two_stores();
        let all = AtomicU64::new(0);
        let huge = list(&tenant, 500, &all).await.unwrap();
        let _unread = list(&tenant, 50, &all).await.unwrap();
        assert_eq!(list(&tenant, 2, &all).await.unwrap_err().kind(), ErrorKind::Overloaded);
        list(&neighbour, 25, &all).await.unwrap();
        drop(huge);
        list(&tenant, 2, &all).await.unwrap();
    }
}
