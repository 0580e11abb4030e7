//! The transactions that this node works on, and its session as a coordinator.
//!
//! No promise depends on this list. It keeps the keeper from aborting transactions that still have their coordinator.

use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{PartitionId, Version},
};
use meridian_env as env;
use meridian_kv::TransactionId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// Most transactions in the list. Coordinators use half of it, so that the keeper always finds room.
const RUNNING_MAX: usize = 1 << 17;
/// After how many milliseconds to repeat a transaction that found no room.
pub(super) const RETRY_MS: u32 = 50;

/// A transaction, and the participant that asks for its outcome. `None`: the work of the anchor.
type Task = (TransactionId, Option<PartitionId>);

/// The list.
#[derive(Debug, Default)]
pub(super) struct Running(Mutex<List>);

#[derive(Debug, Default)]
struct List {
    /// For each: whether all participants have confirmed, so that the anchor can forget it.
    tasks: BTreeMap<Task, bool>,
    /// The id of the next transaction. `None`: it begins a new session.
    next: Option<TransactionId>,
}

/// Keeps a task in the list until it is dropped.
#[derive(Debug)]
pub(super) struct Listed {
    running: Arc<Running>,
    task: Task,
    is_confirmed: bool,
}

impl Running {
    /// Lists a new transaction. Also returns the lowest sequence of its session that may still be prepared.
    ///
    /// # Errors
    /// `OVERLOADED`.
    pub(super) fn begin(self: &Arc<Self>, parts: usize, now: Version) -> Result<(Listed, u64), Error> {
        let mut list = self.0.lock();
        if list.tasks.len() >= RUNNING_MAX / 2 {
            let message = format!("this node coordinates {} transactions already; slow down", list.tasks.len());
            return Err(Error::new(ErrorKind::Overloaded, message).outcome(Outcome::NotApplied).retry_after(RETRY_MS));
        }
        let random = || u128::from(env::random_u64()) << 64 | u128::from(env::random_u64());
        // A session from the future was opened by a clock that has been corrected since.
        let next = list.next.filter(|next| next.opened <= now);
        let id = next.unwrap_or_else(|| TransactionId { session: random(), opened: now, sequence: 1 });
        list.next = Some(TransactionId { sequence: id.sequence + parts as u64, ..id });
        list.tasks.insert((id, None), false);
        let lowest = list.tasks.range((TransactionId { sequence: 0, ..id }, None)..).next();
        let lowest = lowest.map_or(id.sequence, |((lowest, _), _)| lowest.sequence);
        Ok((self.listed((id, None)), lowest))
    }

    /// Begins a new session with the next transaction, because a partition has forgotten that of this one.
    pub(super) fn abandon_session(&self, id: TransactionId) {
        self.0.lock().next.take_if(|next| next.session == id.session);
    }

    /// Lists a task of the keeper, unless it is listed or there is no room.
    pub(super) fn try_begin(self: &Arc<Self>, task: Task) -> Option<Listed> {
        let mut list = self.0.lock();
        let is_new = list.tasks.len() < RUNNING_MAX && !list.tasks.contains_key(&task);
        is_new.then(|| {
            list.tasks.insert(task, false);
            self.listed(task)
        })
    }

    /// Whether this node works on the outcome of a transaction.
    pub(super) fn has(&self, id: TransactionId) -> bool {
        self.0.lock().tasks.get(&(id, None)) == Some(&false)
    }

    /// Takes over the transactions whose participants have all confirmed.
    pub(super) fn take_confirmed(self: &Arc<Self>) -> BTreeMap<TransactionId, Listed> {
        let mut list = self.0.lock();
        let confirmed =
            list.tasks.iter_mut().filter_map(|(task, is_confirmed)| std::mem::take(is_confirmed).then_some(*task));
        confirmed.map(|task| (task.0, self.listed(task))).collect()
    }

    fn listed(self: &Arc<Self>, task: Task) -> Listed {
        Listed { running: Arc::clone(self), task, is_confirmed: false }
    }
}

impl Listed {
    pub(super) const fn id(&self) -> TransactionId {
        self.task.0
    }

    /// Leaves the transaction to the keeper, which lets the anchor forget many of them with one write.
    pub(super) fn confirmed(mut self) {
        self.is_confirmed = true;
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        let mut list = self.running.0.lock();
        if self.is_confirmed {
            list.tasks.insert(self.task, true)
        } else {
            list.tasks.remove(&self.task)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_has_a_sequence_of_its_own_until_its_transaction_has_left_the_list() {
        let running = Arc::<Running>::default();
        let (first, _) = running.begin(3, 7).unwrap();
        let (second, lowest) = running.begin(2, 8).unwrap();
        assert_eq!((second.id().sequence, second.id().opened, lowest), (4, 7, 1));
        let id = first.id();
        assert!(running.has(id) && running.try_begin((id, None)).is_none());
        first.confirmed();
        assert_eq!(running.take_confirmed().into_keys().collect::<Vec<_>>(), [id]);
        assert!(!running.has(id));
        assert_eq!(running.begin(1, 9).unwrap().1, 4);

        running.abandon_session(id);
        let (third, lowest) = running.begin(1, 9).unwrap();
        assert_eq!((third.id().sequence, third.id().opened, lowest), (1, 9, 1));
        assert_ne!(third.id().session, id.session);
    }
}
