//! Lets reads wait for the transactions over several partitions that write their rows.
//!
//! Such a transaction may be committed, and its client may know that, before this replica has its new rows.
//!
//! | a read that is | waits for the transactions that write its rows and |
//! |---|---|
//! | linearizable, or by the lease | are open at all. So its rows are exactly those of the partition time that it states |
//! | bounded, in a session, or that looks for a time | were open when it first looked |
//! | at a time | can commit at that time or before |
//! | eventual | none |

use crate::{commits::hurry, executor::Call, read_point::Freshness};
use meridian_base::{
    key::Version,
    plant::{Bug, planted},
};
use meridian_kv::{self as kv, Keys, NoRows};
use meridian_node::{LockWaiter, Node, Partition, lock_deadline};
use meridian_proto::v1::Consistency;
use tokio::time::Instant;

/// Which transactions a read waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Awaited {
    All,
    /// Those that were prepared up to this partition time.
    Until(Version),
    /// Those that are open at the first look. Then: the epoch and the time of the partition at that look.
    Open(Option<(u64, Version)>),
}

/// The waits of one read.
pub(crate) struct ReadLocks<'a> {
    node: &'a Node,
    partition: &'a Partition,
    awaited: Awaited,
    deadline: Instant,
    is_alone: bool,
    waiter: Option<LockWaiter>,
    /// Whether it has waited for its current rows before.
    has_waited: bool,
}

impl Call<'_> {
    /// `is_alone`: no other request is answered together with the read.
    pub(crate) fn read_locks(&self, point: &Freshness, is_alone: bool) -> ReadLocks<'_> {
        let awaited = match (point.at, point.level) {
            _ if planted(Bug::LockedRowRead) => Awaited::Until(0),
            // One more, so that a page of later rows never states the requested time (`Store::scan_at`).
            (Some(at), _) => Awaited::Until(at.saturating_add(1)),
            (None, Consistency::Eventual) => Awaited::Until(0),
            (None, Consistency::Bounded | Consistency::Session) => Awaited::Open(None),
            (None, _) => Awaited::All,
        };
        ReadLocks {
            node: self.node,
            partition: &self.partition,
            awaited,
            deadline: self.deadline,
            is_alone,
            waiter: None,
            has_waited: false,
        }
    }
}

impl ReadLocks<'_> {
    /// The read waits for the transactions that were prepared up to this time.
    pub(crate) fn until(&mut self, store: &kv::Store) -> Version {
        match self.awaited {
            Awaited::All => Version::MAX,
            Awaited::Until(until) => until,
            // A merge brings the transactions of another clock.
            Awaited::Open(Some((epoch, until))) if epoch == store.epoch() => until,
            Awaited::Open(_) => {
                self.awaited = Awaited::Open(Some((store.epoch(), store.last_version())));
                store.last_version()
            }
        }
    }

    /// Fails if the read of these keys has to wait.
    #[inline]
    pub(crate) fn check(&mut self, store: &kv::Store, keys: Keys<'_>) -> Result<(), NoRows> {
        if !store.has_locks() {
            return Ok(());
        }
        store.writer(keys, self.until(store)).map_or(Ok(()), |lock| Err(NoRows::Locked(Box::new(lock))))
    }

    /// Waits only for the transactions that are open at the first look. Afterwards, the time of the partition is above their
    /// commits.
    pub(crate) const fn await_only_open(&mut self) {
        self.awaited = Awaited::Open(None);
    }

    /// Turns to the next read of a bundle. That one has not waited yet, so it holds back no transaction.
    pub(crate) fn next_read(&mut self) {
        self.has_waited = false;
    }

    /// If a read has met a lock, waits for its end. Returns whether to read again.
    pub(crate) async fn wait_if_locked<T>(&mut self, read: &Result<T, NoRows>) -> bool {
        match read {
            Err(NoRows::Locked(lock)) => Box::pin(self.wait(lock)).await,
            _ => false,
        }
    }

    async fn wait(&mut self, lock: &kv::Lock) -> bool {
        let group = self.partition.group();
        let (until, now) = group.read(|machine, _| (self.until(machine.store()), machine.store().last_version()));
        // Most reads only have to wait for the transactions of this moment. A read holds back new ones if they came first.
        let is_again = std::mem::replace(&mut self.has_waited, true);
        let register = || self.partition.lock_waits().waiter("read", lock_deadline(self.deadline, self.is_alone));
        let (waiter, until) = (self.waiter.get_or_insert_with(register), if is_again { until } else { until.min(now) });
        if is_again && self.awaited == Awaited::All {
            waiter.want(&lock.wanted, false);
        }
        let writer = || group.read(|machine, _| machine.store().writer(Keys::Range(&lock.wanted), until));
        waiter.wait(|| writer().inspect(|lock| hurry(self.node, self.partition, lock)).is_none()).await
    }
}
