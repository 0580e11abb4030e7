//! The queue in which parts of transactions wait for locked rows, at the leader of a partition.
//!
//! A part waits for the nearest older part that wants one of its rows. Only a part without such a predecessor looks at the locks.
//! So the end of a lock wakes one waiter of a busy row, and nothing is logged until a part can be prepared.
//!
//! The queue is only advice. It is not in the log, and the store still checks the locks.
//!
//! Invariants:
//! * of two parts with a conflict, at most one is proposed at a time;
//! * a partition has at most [`WAITERS_MAX`] waiters.

use bytes::Bytes;
use meridian_base::key::{Span, Version, successor};
use meridian_kv::{self as kv, Footprint};
use meridian_raft::watch;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
};

/// Most waiters of a partition. Each new part is compared with all of them.
const WAITERS_MAX: usize = 4_096;

/// The position of a waiter. Lower ones come first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Ticket {
    /// When its transaction has first reached a coordinator.
    since: Version,
    number: u64,
}

#[derive(Debug)]
struct Waiter {
    id: kv::TransactionId,
    rows: Footprint,
    /// The key for which it has last waited.
    blocked_at: Option<Bytes>,
    is_proposed: bool,
    /// Nothing is sent. Successors wake when it is dropped, in a fixed order: with tokio's channel, a simulation would not repeat.
    present: watch::Sender<()>,
}

impl Waiter {
    /// Describes a conflict with this waiter as a lock of its transaction.
    fn lock_against(&self, rows: &Footprint) -> Option<kv::Lock> {
        let key = Bytes::copy_from_slice(self.rows.conflict(rows)?);
        let wanted = Span::new(key.clone(), Some(successor(&key)));
        Some(kv::Lock { holder: self.id, key, wanted })
    }
}

/// What the queue says of a part that is about to be proposed.
#[derive(Debug)]
pub enum Turn {
    /// It has waited here, and its turn has come. This is the age of its transaction.
    Own(Version),
    /// Another part waits for one of its rows.
    Other(kv::Lock),
    /// No part waits for its rows.
    Free,
}

/// A waiter that goes first.
pub(super) struct Predecessor {
    pub(super) lock: kv::Lock,
    pub(super) present: watch::Receiver<()>,
}

/// The waiting parts of one partition.
#[derive(Debug, Default)]
pub struct PrepareQueue {
    waiters: Mutex<BTreeMap<Ticket, Waiter>>,
    /// The number of waiters. Most transactions look only at this.
    count: AtomicUsize,
    next: AtomicU64,
}

impl PrepareQueue {
    pub(super) fn len(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// `None`: the queue is full.
    pub(super) fn join(&self, step: &kv::Step, since: Version) -> Option<Ticket> {
        let rows = Footprint::of(step);
        let waiter = Waiter { id: step.id, rows, blocked_at: None, is_proposed: false, present: watch::channel(()).0 };
        let ticket = Ticket { since, number: self.next.fetch_add(1, Ordering::Relaxed) };

        let mut waiters = self.waiters.lock();
        if waiters.len() >= WAITERS_MAX {
            return None;
        }
        waiters.insert(ticket, waiter);
        self.count.store(waiters.len(), Ordering::SeqCst);
        Some(ticket)
    }

    /// Returns whether the waiter was proposed.
    pub(super) fn leave(&self, ticket: Ticket) -> bool {
        let mut waiters = self.waiters.lock();
        let left = waiters.remove(&ticket);
        self.count.store(waiters.len(), Ordering::SeqCst);
        left.is_some_and(|waiter| waiter.is_proposed)
    }

    /// The nearest older waiter with a conflict, or else a younger one that is proposed already.
    pub(super) fn predecessor(&self, ticket: Ticket) -> Option<Predecessor> {
        predecessor(&self.waiters.lock(), ticket)
    }

    /// Marks a waiter as proposed, unless it has got a predecessor meanwhile.
    pub(super) fn begin_turn(&self, ticket: Ticket) -> bool {
        let mut waiters = self.waiters.lock();
        let is_first = predecessor(&waiters, ticket).is_none();
        waiters.entry(ticket).and_modify(|waiter| waiter.is_proposed = is_first);
        is_first
    }

    pub(super) fn note_blocked(&self, ticket: Ticket, key: &Bytes) {
        self.waiters.lock().entry(ticket).and_modify(|waiter| waiter.blocked_at = Some(key.clone()));
    }

    /// Whether a part that is not younger than `since` writes one of these keys.
    pub(super) fn has_older_writer(&self, keys: &kv::KeySet, since: Version) -> bool {
        let waiters = self.waiters.lock();
        let mut older = waiters.iter().take_while(|(ticket, _)| ticket.since <= since);
        older.any(|(_, waiter)| waiter.rows.writes_any(keys))
    }

    /// Whether a part may be proposed without waiting here.
    #[must_use]
    pub fn turn_of(&self, step: &kv::Step) -> Turn {
        if self.is_empty() {
            return Turn::Free;
        }

        let rows = Footprint::of(step);
        let waiters = self.waiters.lock();
        if let Some((ticket, _)) = waiters.iter().find(|(_, waiter)| waiter.is_proposed && waiter.id == step.id) {
            return Turn::Own(ticket.since);
        }
        waiters.values().find_map(|waiter| waiter.lock_against(&rows)).map_or(Turn::Free, Turn::Other)
    }

    /// The lock that a proposed waiter is about to take on a row of this step.
    #[must_use]
    pub fn coming_lock(&self, step: &kv::Step) -> Option<kv::Lock> {
        if self.is_empty() {
            return None;
        }
        let rows = Footprint::of(step);
        self.waiters.lock().values().filter(|waiter| waiter.is_proposed).find_map(|waiter| waiter.lock_against(&rows))
    }

    /// The key for which most parts wait, and their number.
    #[must_use]
    pub fn busiest(&self) -> Option<(Bytes, usize)> {
        if self.is_empty() {
            return None;
        }

        let mut counts = BTreeMap::new();
        for key in self.waiters.lock().values().filter_map(|waiter| waiter.blocked_at.clone()) {
            *counts.entry(key).or_default() += 1;
        }
        counts.into_iter().max_by_key(|(_, count)| *count)
    }
}

fn predecessor(waiters: &BTreeMap<Ticket, Waiter>, ticket: Ticket) -> Option<Predecessor> {
    let own = &waiters.get(&ticket)?.rows;
    let older = waiters.range(..ticket).rev();
    let proposed = waiters.range(ticket..).skip(1).filter(|(_, waiter)| waiter.is_proposed);
    older
        .chain(proposed)
        .find_map(|(_, other)| Some(Predecessor { lock: other.lock_against(own)?, present: other.present.subscribe() }))
}
