//! The pauses of writes, for which strong reads of several partitions ask when their rows are busy.
//!
//! A pause has two halves:
//!
//! * **The proof.** Once no transaction locks its keys, the pause is *armed*. The machine shows it each entry before applying
//!   it, and an entry that can change the keys ends the pause. So an intact pause proves that the rows have not changed. That
//!   holds whoever has proposed the entries, and needs no clock.
//! * **The advice.** The leader [holds back](crate::partition) the writes that would end the pause, until it lapses.
//!
//! Readers and writers go by age. Each reader has one age for all its partitions. The writes that wait form a *group*, which is
//! younger than all pauses that existed when it formed. It waits for older readers, and younger readers wait for it. So no circle
//! forms, and readers and writers take turns.
//!
//! Invariant: a partition has at most [`PAUSES_MAX`] pauses.

use meridian_base::key::Version;
use meridian_kv as kv;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, futures::Notified},
    time::Instant,
};

/// Most pauses of a partition. Each entry is compared with all of them.
const PAUSES_MAX: usize = 1_024;
/// A pause that has lapsed stays a proof for this long, unless a write comes.
const KEPT_AFTER_LAPSE: Duration = Duration::from_secs(5);

/// What a reader asks for.
#[derive(Clone, Debug)]
pub struct Pause {
    /// A random number, by which the reader ends it.
    pub id: u64,
    /// The age of the reader.
    pub since: Version,
    /// The rows that it reads.
    pub keys: Arc<kv::KeySet>,
    /// When it lapses.
    pub until: Instant,
}

/// The log indexes between which the rows of a pause have not changed.
#[derive(Clone, Copy, Debug)]
struct Unchanged {
    from: u64,
    to: u64,
}

#[derive(Debug, Default)]
struct State {
    /// By id. The indexes are known once a pause is armed.
    pauses: BTreeMap<u64, (Pause, Option<Unchanged>)>,
    /// The number of requests in the group of waiting writes.
    group_size: usize,
    group_since: Version,
    /// The entries in flight that expire rows. They pass no queue.
    expiries: usize,
}

impl State {
    /// When the last pause lapses that is older than `since` and has keys which `is_written`.
    fn held_until(&self, since: Version, is_written: impl Fn(&kv::KeySet) -> bool) -> Option<Instant> {
        let now = Instant::now();
        let holds = |pause: &&Pause| pause.since < since && now < pause.until && is_written(&pause.keys);
        self.pauses.values().map(|(pause, _)| pause).filter(holds).map(|pause| pause.until).max()
    }
}

/// The pauses of one partition.
#[derive(Debug, Default)]
pub struct Pauses {
    /// Most writes look only at this.
    has_any: AtomicBool,
    state: Mutex<State>,
    ended: Notify,
}

impl Pauses {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_any.load(Ordering::SeqCst)
    }

    /// Adds a pause, and returns when it lapses. A repeated request does not prolong it. `None`: there are too many.
    pub(crate) fn add(&self, pause: Pause) -> Option<Instant> {
        self.retain(|_, _| true);
        let mut state = self.state.lock();
        if state.pauses.len() >= PAUSES_MAX {
            return None;
        }

        self.has_any.store(true, Ordering::SeqCst);
        Some(state.pauses.entry(pause.id).or_insert((pause, None)).0.until)
    }

    /// Begins the proof at the state of `store`, unless it has begun already. Returns false if the pause has ended.
    pub(crate) fn arm(&self, id: u64, store: &kv::Store) -> bool {
        let mut state = self.state.lock();
        let Some((_, unchanged)) = state.pauses.get_mut(&id) else { return false };
        unchanged.get_or_insert(Unchanged { from: store.applied(), to: store.applied() });
        true
    }

    /// Whether the rows of a pause are unchanged and unlocked from the log index `from` to the state of `store`.
    #[must_use]
    pub fn is_intact(&self, id: u64, from: u64, store: &kv::Store) -> bool {
        // A late copy of the first request can arm a new pause, after a write has ended the first one.
        let proves = |unchanged: Unchanged| unchanged.from <= from && unchanged.to == store.applied();
        self.state.lock().pauses.get(&id).and_then(|(_, unchanged)| *unchanged).is_some_and(proves)
    }

    /// Ends a pause.
    pub fn remove(&self, id: u64) {
        self.retain(|pause, _| pause.id != id);
    }

    /// Ends the armed pauses whose rows the entry at `index` can change. Call it before the entry is applied to `store`.
    pub(super) fn note_entry(&self, store: &kv::Store, index: u64, entry: &kv::Entry) {
        self.retain(|pause, unchanged| {
            let Some(unchanged) = unchanged else { return true };

            // A split, a merge or a snapshot moves the store to an index that no pause has seen.
            let has_seen_all = std::mem::replace(&mut unchanged.to, index) == store.applied();
            has_seen_all && !store.may_change(entry, &pause.keys)
        });
    }

    /// Also forgets the pauses that have lapsed long ago.
    fn retain(&self, mut stays: impl FnMut(&Pause, &mut Option<Unchanged>) -> bool) {
        let now = Instant::now();
        let mut state = self.state.lock();
        let count = state.pauses.len();
        state.pauses.retain(|_, (pause, unchanged)| now < pause.until + KEPT_AFTER_LAPSE && stays(pause, unchanged));

        self.has_any.store(!state.pauses.is_empty(), Ordering::SeqCst);
        if state.pauses.len() < count {
            self.ended.notify_waiters();
        }
    }

    /// Completes when a pause ends.
    pub(crate) fn ended(&self) -> Notified<'_> {
        self.ended.notified()
    }

    /// Until when a write of the age `since` is held back. `is_written` tells whether it writes some keys.
    pub(crate) fn held_until(&self, since: Version, is_written: impl Fn(&kv::KeySet) -> bool) -> Option<Instant> {
        if self.is_empty() { None } else { self.state.lock().held_until(since, is_written) }
    }

    /// Whether a step of a transaction with the age `since` has to be refused. It must not wait, because its transaction may
    /// lock rows in another partition, for which the reader waits.
    #[must_use]
    pub fn refuses(&self, step: &kv::Step, since: Version) -> bool {
        self.held_until(since, |keys| keys.is_written_by_any(step.items())).is_some()
    }

    /// Adds a write to the group if it has to wait, and returns the age of the group. `now` is the time of this node.
    pub(crate) fn join_group(&self, now: Version, is_written: impl Fn(&kv::KeySet) -> bool) -> Option<Version> {
        let mut state = self.state.lock();
        if state.group_size == 0 {
            // The clock of a reader's node may be ahead.
            state.group_since =
                state.pauses.values().map(|(pause, _)| pause.since.saturating_add(1)).fold(now, Ord::max);
        }

        state.held_until(state.group_since, is_written)?;
        state.group_size += 1;
        Some(state.group_since)
    }

    /// Returns whether the group is empty now.
    pub(crate) fn leave_group(&self) -> bool {
        let mut state = self.state.lock();
        state.group_size -= 1;
        state.group_size == 0
    }

    pub(crate) fn begin_expiry(&self) {
        self.state.lock().expiries += 1;
    }

    pub(crate) fn end_expiry(&self) {
        self.state.lock().expiries -= 1;
    }

    /// Whether a reader of the age `since` has to let writes go first.
    pub(crate) fn has_older_writes(&self, since: Version) -> bool {
        let state = self.state.lock();
        state.expiries > 0 || state.group_size > 0 && state.group_since <= since
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::{Layout, Span};

    const LAPSE: Duration = Duration::from_millis(200);

    fn pause(id: u64, since: Version) -> Pause {
        let row = kv::RowCheck { key: "read".into(), condition: kv::Condition::Any, read_at: 0 };
        let keys = kv::KeySet::of(&kv::Checks { rows: vec![row], ranges: Vec::new() });
        Pause { id, since, keys: Arc::new(keys), until: Instant::now() + LAPSE }
    }

    fn store() -> kv::Store {
        kv::Store::new(kv::StoreConfig { layout: Layout::Ordered, span: Span::all(), limits: Default::default() })
    }

    fn put(key: &'static str) -> kv::Entry {
        let action = kv::Action::Put { value: "1".into() };
        let item = kv::Item { key: key.into(), condition: kv::Condition::Any, action, return_previous: false };
        let writes = vec![kv::Write { session: None, op: kv::Op::Single(item) }];
        kv::Entry::decode(&kv::Command { stamp: 1, writes }.encode()).unwrap()
    }

    fn apply(pauses: &Pauses, store: &mut kv::Store, key: &'static str) {
        let index = store.applied() + 1;
        pauses.note_entry(store, index, &put(key));
        store.apply(index, &put(key));
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_proves_nothing_before_it_is_armed_or_after_a_write_of_its_row() {
        let pauses = Pauses::default();
        let mut store = store();
        pauses.add(pause(7, 1));
        apply(&pauses, &mut store, "read");
        assert!(!pauses.is_intact(7, 1, &store));

        assert!(pauses.arm(7, &store));
        apply(&pauses, &mut store, "other");
        assert!(pauses.is_intact(7, 1, &store));

        apply(&pauses, &mut store, "read");
        assert!(!pauses.is_intact(7, 1, &store) && pauses.is_empty());

        // A late copy of the request.
        pauses.add(pause(7, 1));
        assert!(pauses.arm(7, &store) && !pauses.is_intact(7, 1, &store));
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_that_has_missed_an_entry_proves_nothing() {
        let pauses = Pauses::default();
        let mut store = store();
        pauses.add(pause(7, 1));
        pauses.arm(7, &store);

        store.apply(1, &put("read"));
        assert!(!pauses.is_intact(7, 0, &store));
        apply(&pauses, &mut store, "other");
        assert!(!pauses.is_intact(7, 0, &store));
    }

    #[tokio::test(start_paused = true)]
    async fn a_group_of_writes_waits_for_older_readers_and_younger_readers_wait_for_it() {
        let pauses = Pauses::default();
        let lapse = pauses.add(pause(1, 100));
        assert_eq!(pauses.join_group(50, |keys| keys.contains(b"other")), None);
        assert_eq!(pauses.join_group(50, |keys| keys.contains(b"read")), Some(101), "the reader's clock is ahead");

        tokio::time::sleep(LAPSE / 2).await;
        pauses.add(pause(2, 200));
        assert_eq!(pauses.add(pause(1, 100)), lapse);
        assert_eq!(pauses.join_group(300, |_| true), Some(101), "a later write does not wait for the later reader");
        assert_eq!([100, 200].map(|since| pauses.has_older_writes(since)), [false, true]);
        assert_eq!(pauses.held_until(101, |_| true), lapse);

        tokio::time::sleep(LAPSE / 2).await;
        assert_eq!(pauses.held_until(101, |_| true), None);
        assert_eq!([pauses.leave_group(), pauses.leave_group()], [false, true]);
        assert!(!pauses.has_older_writes(200));
    }

    #[tokio::test(start_paused = true)]
    async fn the_pauses_of_readers_that_are_gone_are_bounded_and_forgotten() {
        let pauses = Pauses::default();
        let added = (0..2_000).filter_map(|id| pauses.add(pause(id, 1))).count();
        assert_eq!(added, PAUSES_MAX);

        tokio::time::sleep(LAPSE + KEPT_AFTER_LAPSE).await;
        apply(&pauses, &mut store(), "other");
        assert!(pauses.is_empty());
    }
}
