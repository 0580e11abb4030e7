//! Wakes the requests that wait for changes of certain keys, when a log entry has changed one of them.
//!
//! A node can have many thousands of such requests, and apply thousands of writes per second. So a change does not look
//! at all of them: each request waits under the longest prefix that all its keys have in common. For a changed key, the
//! prefixes of this key are looked up, one for each length that is in use.
//!
//! Example: one request waits for `svc/a` to `svc/c`, another one for `job/7`. They wait under `svc/` and `job/7`. A
//! change of `svc/b/1` looks up `svc/b` and `svc/`, and wakes the first one.
//!
//! Invariant: a request that has registered before it looked at the partition's state misses no later change.

use super::{hold_users::ReadHolds, range_holds::RangeHolds};
use bytes::Bytes;
use meridian_base::key::{Span, Version, prefix_end, successor};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};
use tokio::{sync::Notify, time::Instant};

/// The hold that all watchers of a partition share.
pub(crate) const WATCH_HOLD: u64 = 1;
/// The hold for `meridian keyspace alter --history`.
pub(crate) const KEYSPACE_HOLD: u64 = 2;

/// The use of the hold that makes a partition remember changes; see [`crate::upkeep::retention`].
#[derive(Debug)]
pub(crate) struct HoldUse {
    /// When a watcher last asked here, or this replica last did not lead.
    pub(crate) last: Mutex<Instant>,
    /// Held while a hold or a release is being written, so that each is written once.
    pub(crate) writing: tokio::sync::Mutex<()>,
    pub(crate) reads: Mutex<ReadHolds>,
    /// Shared with the write queue.
    pub(crate) ranges: Arc<RangeHolds>,
}

impl Default for HoldUse {
    fn default() -> Self {
        Self {
            last: Mutex::new(Instant::now()),
            writing: tokio::sync::Mutex::default(),
            reads: Mutex::default(),
            ranges: Arc::default(),
        }
    }
}

/// The requests that wait for changes in one partition.
#[derive(Debug, Default)]
pub struct Watchers {
    waiting: Mutex<Waiting>,
    /// How many there are. Reading it takes no lock.
    count: AtomicUsize,
    /// Most bytes of changes that the partition may remember for them; 0 if that is not limited yet.
    history_bytes_max: AtomicU64,
    /// See [`Self::ordered_time`]. 0 stands for `None`.
    ordered_time: AtomicU64,
}

#[derive(Debug, Default)]
struct Waiting {
    /// By the prefix that all keys of the request have in common.
    by_prefix: BTreeMap<Bytes, Vec<Arc<Signal>>>,
    /// How many prefixes of each length there are.
    lengths: BTreeMap<usize, usize>,
}

/// Wakes one request.
#[derive(Debug)]
struct Signal {
    span: Span,
    /// Version of the first change since the request last looked; `u64::MAX` if there was none, 0 if it is not known.
    first: AtomicU64,
    woken: Notify,
    /// Notified instead, if the watcher belongs to a set; and its id there.
    set: Option<(Arc<WatcherSet>, i64)>,
    /// Its index in the list of its prefix. Changes only under the lock of that list.
    index: AtomicUsize,
}

impl Signal {
    fn wake(&self, version: Version) {
        let is_first = self.first.fetch_min(version, Ordering::AcqRel) == Version::MAX;
        let Some((set, id)) = &self.set else { return self.woken.notify_one() };
        if is_first {
            set.changed.lock().insert(*id);
        }
        set.woken.notify_one();
    }
}

/// Many watchers that one task serves. The set tells the task which of them have a change, so it need not ask them all.
#[derive(Debug, Default)]
pub struct WatcherSet {
    /// Notified when one of the watchers has a change.
    pub woken: Notify,
    changed: Mutex<BTreeSet<i64>>,
}

impl WatcherSet {
    /// Takes the ids of the watchers that have a change. A watcher reports its next change only after the caller has called
    /// its [`Watcher::unchanged_until`].
    #[must_use]
    pub fn take_changed(&self) -> BTreeSet<i64> {
        std::mem::take(&mut self.changed.lock())
    }
}

/// A request that waits for changes, until this is dropped.
#[derive(Debug)]
pub struct Watcher {
    prefix: Bytes,
    signal: Arc<Signal>,
    watchers: Arc<Watchers>,
}

impl Watcher {
    /// Waits until one of the keys has changed, or the partition itself.
    pub async fn changed(&self) {
        self.signal.woken.notified().await;
    }

    /// Returns a version up to which the keys have not changed since the last call. `None` if it is not known, and for the
    /// first call. To be called while no entry can be applied; `last` is the time up to which their changes are final.
    #[must_use]
    pub fn unchanged_until(&self, last: Version) -> Option<Version> {
        let first = self.signal.first.swap(Version::MAX, Ordering::AcqRel);
        first.checked_sub(1).map(|before| before.min(last))
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut waiting = self.watchers.waiting.lock();
        let Some(signals) = waiting.by_prefix.get_mut(&self.prefix) else { return };
        let index = self.signal.index.load(Ordering::Relaxed);
        let removed = signals.swap_remove(index);
        debug_assert!(Arc::ptr_eq(&removed, &self.signal), "a signal knows its index");
        if let Some(moved) = signals.get(index) {
            moved.index.store(index, Ordering::Relaxed);
        }
        if signals.is_empty() {
            waiting.by_prefix.remove(&self.prefix);
            let length = self.prefix.len();
            let left = waiting.lengths.get_mut(&length).map_or(0, |count| {
                *count -= 1;
                *count
            });
            if left == 0 {
                waiting.lengths.remove(&length);
            }
        }
        self.watchers.count.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Watchers {
    /// The time of the partition, if a watch may order its changes with those of another one. It takes no lock.
    pub(crate) fn ordered_time(&self) -> Option<Version> {
        Some(self.ordered_time.load(Ordering::Acquire)).filter(|time| *time > 0)
    }

    /// To be called after each change of the store, before its writes are answered.
    pub(super) fn note_time(&self, store: &meridian_kv::Store) {
        let is_held = store.hold(WATCH_HOLD).is_some() || store.hold(KEYSPACE_HOLD).is_some();
        let is_ordered = is_held && *store.span() != Span::all();
        self.ordered_time.store(if is_ordered { store.last_version() } else { 0 }, Ordering::Release);
    }

    /// Registers a request that waits for changes of these keys.
    #[must_use]
    pub fn watch(self: &Arc<Self>, span: Span) -> Watcher {
        self.register(span, None)
    }

    /// As [`Self::watch`], for the watcher with this id in a set. Changes notify the set, not [`Watcher::changed`].
    #[must_use]
    pub fn watch_in(self: &Arc<Self>, span: Span, set: Arc<WatcherSet>, id: i64) -> Watcher {
        self.register(span, Some((set, id)))
    }

    fn register(self: &Arc<Self>, span: Span, set: Option<(Arc<WatcherSet>, i64)>) -> Watcher {
        let prefix = common_prefix(&span);
        let mut waiting = self.waiting.lock();
        let signals = waiting.by_prefix.entry(prefix.clone()).or_default();
        let is_first = signals.is_empty();
        let signal = Arc::new(Signal { span, first: 0.into(), woken: Notify::new(), set, index: signals.len().into() });
        signals.push(Arc::clone(&signal));
        if is_first {
            *waiting.lengths.entry(prefix.len()).or_default() += 1;
        }
        self.count.fetch_add(1, Ordering::AcqRel);
        Watcher { prefix, signal, watchers: Arc::clone(self) }
    }

    /// Whether no request waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// How many requests wait.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Most bytes of changes that the partition may remember.
    pub(crate) fn history_bytes_max(&self) -> u64 {
        match self.history_bytes_max.load(Ordering::Relaxed) {
            0 => u64::MAX,
            limit => limit,
        }
    }

    pub(crate) fn set_history_bytes_max(&self, limit: u64) {
        self.history_bytes_max.store(limit, Ordering::Relaxed);
    }

    /// Wakes the requests that wait for these changes.
    pub(crate) fn changed<'a>(&self, changes: impl Iterator<Item = (Version, &'a [u8])>) {
        let waiting = self.waiting.lock();
        for (version, key) in changes {
            for length in waiting.lengths.range(..=key.len()).map(|(length, _)| *length) {
                let signals = waiting.by_prefix.get(&key[..length]).into_iter().flatten();
                signals.filter(|signal| signal.span.contains(key)).for_each(|signal| signal.wake(version));
            }
        }
    }

    /// Wakes the requests that wait for any of these keys. This looks at all requests, so it is for a deletion of many rows.
    pub(crate) fn cleared(&self, version: Version, keys: &Span) {
        let waiting = self.waiting.lock();
        let signals = waiting.by_prefix.values().flatten();
        signals.filter(|signal| signal.span.overlaps(keys)).for_each(|signal| signal.wake(version));
    }

    /// Wakes all requests, because the partition itself has changed.
    pub(crate) fn wake_all(&self) {
        // 0 is below every version: nothing is known of the changes until now.
        self.waiting.lock().by_prefix.values().flatten().for_each(|signal| signal.wake(0));
    }
}

/// The longest prefix that all keys of a span have.
fn common_prefix(span: &Span) -> Bytes {
    let start = &span.start;
    match &span.end {
        end if *end == prefix_end(start) => start.clone(),
        Some(end) if *end == successor(start) => start.clone(),
        Some(end) => start.slice(..start.iter().zip(end).take_while(|(one, other)| one == other).count()),
        None => Bytes::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    fn span(start: &'static str, end: Option<&'static str>) -> Span {
        Span::new(start.into(), end.map(Into::into))
    }

    #[test]
    fn a_change_wakes_exactly_those_who_wait_for_its_key() {
        let prefix = |text: &'static str| Span::prefix(&Bytes::from(text));
        let one = |key: &'static str| Span { start: key.into(), end: Some(successor(key.as_bytes())) };
        let spans = [
            Span::all(),
            prefix("svc/"),
            prefix("svc/a"),
            one("svc/a"),
            one("job/7"),
            span("svc/a", Some("svc/c")),
            span("a", Some("t")),
            span("t", None),
            prefix("\u{7f}"),
            Span::new(Bytes::from_static(&[0xFF]), None),
        ];
        for key in ["", "a", "job/7", "job/70", "svc", "svc/", "svc/a", "svc/a1", "svc/b", "svc/c", "t", "u", "\u{7f}x"]
        {
            let watchers = Arc::<Watchers>::default();
            let waiting: Vec<Watcher> = spans.iter().map(|span| watchers.watch(span.clone())).collect();
            assert!(waiting.iter().all(|watcher| watcher.unchanged_until(5).is_none()), "nothing is known before");
            watchers.changed([(7, key.as_bytes())].into_iter());
            for watcher in &waiting {
                let (woken, until) = (watcher.changed().now_or_never().is_some(), watcher.unchanged_until(9));
                let expected =
                    if watcher.signal.span.contains(key.as_bytes()) { (true, Some(6)) } else { (false, Some(9)) };
                assert_eq!((woken, until), expected, "{key:?} {:?}", watcher.signal.span);
            }
            watchers.wake_all();
            assert!(waiting.iter().all(|watcher| watcher.changed().now_or_never().is_some()));
            assert!(waiting.iter().all(|watcher| watcher.unchanged_until(9).is_none()));
            assert_eq!(watchers.len(), spans.len());
            drop(waiting);
            assert!(watchers.is_empty() && watchers.waiting.lock().by_prefix.is_empty());
            assert!(watchers.waiting.lock().lengths.is_empty());
        }
    }

    #[test]
    fn a_set_names_the_watchers_that_are_left_and_have_a_new_change() {
        let (watchers, set) = (Arc::<Watchers>::default(), Arc::<WatcherSet>::default());
        let watch = |id, start, end| (id, watchers.watch_in(span(start, Some(end)), Arc::clone(&set), id));
        let mut all: BTreeMap<i64, Watcher> =
            (0..5).map(|id| watch(id, "a", "b")).chain([watch(5, "b", "c")]).collect();
        assert!(all.values().all(|watcher| watcher.unchanged_until(1).is_none()));
        // The last of a list takes the place of the one that is removed.
        [1, 4, 0].iter().for_each(|id| drop(all.remove(id)));
        watchers.changed([(7, &b"a"[..])].into_iter());
        assert_eq!((set.woken.notified().now_or_never(), set.take_changed()), (Some(()), [2, 3].into()));
        assert_eq!(all[&2].unchanged_until(7), Some(6));
        watchers.changed([(8, &b"a"[..])].into_iter());
        assert_eq!((set.take_changed(), all[&3].unchanged_until(8)), ([2].into(), Some(6)));
    }

    #[test]
    fn a_change_before_the_wait_is_not_missed() {
        let watchers = Arc::<Watchers>::default();
        let watcher = watchers.watch(Span::all());
        assert!(watcher.changed().now_or_never().is_none() && watcher.unchanged_until(8).is_none());
        watchers.changed([(9, &b"a"[..]), (11, &b"b"[..])].into_iter());
        assert!(watcher.changed().now_or_never().is_some());
        assert_eq!((watcher.unchanged_until(11), watcher.unchanged_until(12)), (Some(8), Some(12)));
    }
}
