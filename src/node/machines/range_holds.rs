//! The [holds of scans](kv::RangeHold) that a leader has not written to its log yet. Pure.
//!
//! A hold is needless while no row changes. So it waits here, and goes into the next entry of the write queue. A scan of a quiet
//! partition thus writes nothing, and no scan waits for the log.

use meridian_base::key::Version;
use meridian_kv as kv;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
};

/// Most holds in one entry. With the longest keys, they take half a megabyte.
const PER_ENTRY_MAX: usize = 64;
/// Most holds that a leader remembers.
const HOLDS_MAX: usize = 4_096;

/// The holds of one partition.
#[derive(Debug, Default)]
pub(crate) struct RangeHolds {
    /// Most entries look only at this.
    has_unwritten: AtomicBool,
    /// By owner and time.
    holds: Mutex<BTreeMap<(u64, Version), NotedHold>>,
}

#[derive(Debug)]
struct NotedHold {
    hold: kv::RangeHold,
    /// Whether the log lacks it, or has it with another end.
    is_unwritten: bool,
    is_in_log: bool,
}

impl RangeHolds {
    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<(u64, Version), NotedHold>) -> T) -> T {
        let mut holds = self.holds.lock();
        let result = change(&mut holds);
        self.has_unwritten.store(holds.values().any(|noted| noted.is_unwritten), Ordering::SeqCst);
        result
    }

    /// Begins or renews a hold. Returns false if there are too many.
    pub(crate) fn note(&self, hold: kv::RangeHold) -> bool {
        self.change(|holds| {
            let id = (hold.owner, hold.at);
            let known = holds.get(&id);
            let is_in_log = known.is_some_and(|known| known.is_in_log);
            let fits = known.is_some() || holds.len() < HOLDS_MAX;
            if fits {
                holds.insert(id, NotedHold { hold, is_unwritten: true, is_in_log });
            }
            fits
        })
    }

    /// Lets a hold end at `until`. One that the log does not have ends at once.
    pub(crate) fn release(&self, owner: u64, at: Version, until: Version) {
        self.change(|holds| match holds.get_mut(&(owner, at)) {
            Some(noted) if noted.is_in_log => {
                noted.hold.until = until;
                noted.is_unwritten = true;
            }
            _ => drop(holds.remove(&(owner, at))),
        });
    }

    /// Forgets the holds that have ended by `now`. Returns the earliest time of those that are unwritten.
    pub(crate) fn expire(&self, now: Version) -> Option<Version> {
        self.change(|holds| {
            holds.retain(|_, noted| now < noted.hold.until);
            holds.values().filter(|noted| noted.is_unwritten).map(|noted| noted.hold.at).min()
        })
    }

    #[inline]
    pub(crate) fn has_unwritten(&self) -> bool {
        self.has_unwritten.load(Ordering::SeqCst)
    }

    /// Appends unwritten holds to the writes of an entry.
    pub(crate) fn append_to(&self, writes: &mut Vec<kv::Write>) {
        self.change(|holds| {
            for noted in holds.values_mut().filter(|noted| noted.is_unwritten).take(PER_ENTRY_MAX) {
                noted.is_unwritten = false;
                noted.is_in_log = true;
                writes.push(kv::Write { session: None, op: kv::Op::HoldRange(Box::new(noted.hold.clone())) });
            }
        });
    }

    /// Takes back what [`Self::append_to`] has appended, because the entry has failed.
    pub(crate) fn take_back(&self, writes: &[kv::Write]) {
        self.change(|holds| {
            for write in writes {
                if let kv::Op::HoldRange(hold) = &write.op
                    && let Some(noted) = holds.get_mut(&(hold.owner, hold.at))
                {
                    noted.is_unwritten = true;
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::Span;

    fn hold(owner: u64) -> kv::RangeHold {
        kv::RangeHold { owner, at: 10, keys: Span::all(), reverse: false, until: 1_000 }
    }

    fn next_entry(holds: &RangeHolds) -> Vec<kv::Write> {
        let mut writes = Vec::new();
        holds.append_to(&mut writes);
        writes
    }

    #[test]
    fn only_a_hold_that_has_met_a_write_reaches_the_log_and_is_ended_there() {
        let holds = RangeHolds::default();
        holds.note(hold(7));
        holds.release(7, 10, 20);
        assert!(!holds.has_unwritten());

        holds.note(hold(8));
        let entry = next_entry(&holds);
        assert!(entry.len() == 1 && !holds.has_unwritten());
        holds.take_back(&entry);
        assert_eq!(next_entry(&holds), entry);

        holds.release(8, 10, 20);
        assert_eq!(holds.expire(19), Some(10));
        assert_eq!(next_entry(&holds)[0].op, kv::Op::HoldRange(Box::new(kv::RangeHold { until: 20, ..hold(8) })));
    }

    #[test]
    fn holds_are_bounded_in_an_entry_and_in_all_and_expire() {
        let holds = RangeHolds::default();
        assert_eq!((0..5_000).filter(|owner| holds.note(hold(*owner))).count(), HOLDS_MAX);
        assert_eq!(next_entry(&holds).len(), PER_ENTRY_MAX);
        assert_eq!((holds.expire(1_000), holds.has_unwritten()), (None, false));
    }
}
