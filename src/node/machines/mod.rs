//! The state machines that Raft replicates: the rows of a partition, and the state of the placement driver.

pub(crate) mod hold_users;
pub(crate) mod lock_waits;
pub(crate) mod pauses;
pub(crate) mod prepare_queue;
pub(crate) mod range_holds;
mod trail;
pub(crate) mod watchers;

use crate::loading::Loaded;
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use lock_waits::LockWaits;
use meridian_base::{
    key::{PartitionId, Span},
    plant::{Bug, planted},
};
use meridian_kv as kv;
use meridian_placement as placement;
use meridian_raft::{LogPosition, Machine, Restorer};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};
use trail::Trail;
use watchers::Watchers;

/// Why decoding a log entry cannot fail.
const WELL_FORMED: &str = "the log contains only commands that nodes have encoded";

/// About how many bytes a row takes in a snapshot besides its key and value.
pub(super) const SNAPSHOT_ROW_BYTES: u64 = 16;

/// A merge does not know its rows before it has decoded them. It counts one for each this many bytes.
const ABSORBED_BYTES_PER_ROW: u64 = 64;

/// A command for a partition that changes nothing. A leader writes it so that the other replicas learn at once that the
/// entries before it are committed.
pub(super) fn empty_command() -> Bytes {
    kv::Command { stamp: 0, writes: Vec::new() }.encode()
}

/// While this exists, the parent of a split takes no snapshot: see [`crate::reshape::held_logs`].
#[derive(Debug)]
pub(crate) struct HeldLog {
    /// The parent's machine and its admission of writes have weak references to this.
    pub(crate) child: Arc<PartitionId>,
    /// The version of the map that has asked for the split.
    pub(crate) map_version: u64,
    /// The counter of the parent, and its value at the split.
    pub(crate) parent: Arc<Loaded>,
    pub(crate) bytes_at_split: u64,
}

/// The children that splits have created on this node and that are not open yet (`reshape::children` opens them).
#[derive(Debug, Default)]
pub struct NewChildren {
    waiting: Mutex<Vec<NewChild>>,
    /// The logs of the parents whose children may lack a quorum.
    pub(super) held_logs: Mutex<Vec<HeldLog>>,
    /// Notified when there is a new child.
    added: Arc<Notify>,
    /// Notified after every change of a partition's bounds, because its leader may have to act on it.
    bounds_changed: Arc<Notify>,
    /// Notified when a row was written that ends before all others of its partition.
    rows_end_sooner: Arc<Notify>,
    /// Set when a snapshot has met rows that have changed in memory.
    pub(super) has_bad_rows: AtomicBool,
}

/// While a child holds a claim on its parent, the parent takes no snapshot. So the parent's log, which can create the
/// child again, is not purged.
pub(super) type Claim = watch::Receiver<()>;

/// A child of a split, with the claim that it holds until it is durable.
#[derive(Debug)]
pub(super) struct NewChild {
    pub(super) child: kv::Child,
    pub(super) claim: Claim,
    /// The counter of its parent, which identifies the parent while that is being opened.
    pub(super) parent: Arc<Loaded>,
}

impl NewChildren {
    /// None yet.
    #[must_use]
    pub fn new(added: Arc<Notify>, bounds_changed: Arc<Notify>) -> Arc<Self> {
        let (waiting, rows_end_sooner) = Default::default();
        Arc::new(Self {
            waiting,
            held_logs: Mutex::default(),
            added,
            bounds_changed,
            rows_end_sooner,
            has_bad_rows: AtomicBool::new(false),
        })
    }

    /// Notified when a row was written that ends before all others of its partition.
    pub(super) fn rows_end_sooner(&self) -> Arc<Notify> {
        Arc::clone(&self.rows_end_sooner)
    }

    /// The spans of the children.
    #[must_use]
    pub fn spans(&self) -> Vec<Span> {
        self.waiting.lock().iter().map(|new| new.child.store.span().clone()).collect()
    }

    pub(super) fn take(&self) -> Vec<NewChild> {
        std::mem::take(&mut *self.waiting.lock())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.lock().is_empty()
    }

    /// Adds a child that was just created, or that could not be opened and must be tried again.
    pub(super) fn add(&self, child: NewChild) {
        self.waiting.lock().push(child);
    }
}

/// The rows and sessions of one partition.
#[derive(Debug)]
pub struct PartitionMachine {
    store: kv::Store,
    new_children: Arc<NewChildren>,
    /// Each child that is not durable yet holds a [`Claim`] on this.
    claims: Arc<watch::Sender<()>>,
    /// The child of the latest split, while it [holds the log](HeldLog). A split begins only after the one before has ended.
    unconfirmed_child: Weak<PartitionId>,
    /// The requests that wait for changes of these rows. A machine that is restored from a snapshot gets the same ones.
    watchers: Arc<Watchers>,
    /// The requests that wait for locks. A restored machine gets the same ones, too.
    lock_waits: Arc<LockWaits>,
    /// Counts the entries and snapshots of this machine, and of those that replace it.
    loaded: Arc<Loaded>,
    trail: Mutex<Option<Trail>>,
    /// See [`Self::expiry_backlog`].
    expiry_step: Duration,
}

impl PartitionMachine {
    /// Replicates `store`. Splits add their children to `new_children`.
    #[must_use]
    pub fn new(store: kv::Store, new_children: Arc<NewChildren>) -> Self {
        let watchers = Arc::<Watchers>::default();
        watchers.note_time(&store);

        Self {
            store,
            new_children,
            claims: Arc::default(),
            unconfirmed_child: Weak::new(),
            watchers,
            lock_waits: Arc::default(),
            loaded: Arc::default(),
            trail: Mutex::default(),
            expiry_step: Duration::ZERO,
        }
    }

    pub(super) fn counted_in(self, loaded: Arc<Loaded>) -> Self {
        Self { loaded, ..self }
    }

    /// The requests that wait for changes of its rows.
    #[must_use]
    pub(super) const fn watchers(&self) -> &Arc<Watchers> {
        &self.watchers
    }

    /// The requests that wait for locks on its rows.
    pub(super) const fn lock_waits(&self) -> &Arc<LockWaits> {
        &self.lock_waits
    }

    fn apply_entry(&mut self, index: u64, entry: &kv::Entry) -> Vec<kv::Reply> {
        let end_before = self.store.next_row_end_ms();
        let began = (entry.is_empty() && self.store.has_expiry_backlog()).then(Instant::now);
        let replies = self.apply_writes(index, entry);
        self.expiry_step = began.map_or(self.expiry_step, |began| began.elapsed());
        self.extend_trail(index);

        let end = self.store.next_row_end_ms();
        if end != end_before && end.is_some_and(|end| end_before.is_none_or(|before| end < before)) {
            self.new_children.rows_end_sooner.notify_one();
        }
        replies
    }

    /// Applies writes, and wakes those who wait for changes or locks of the same keys.
    fn apply_writes(&mut self, index: u64, entry: &kv::Entry) -> Vec<kv::Reply> {
        if !self.lock_waits.pauses().is_empty() {
            self.lock_waits.pauses().note_entry(&self.store, index, entry);
        }

        let before = self.store.last_version();
        let replies = self.store.apply_with_planted_bug(index, entry);
        self.watchers.note_time(&self.store);
        if !self.watchers.is_empty() {
            // A transaction can commit below `before`. And its end makes the changes final that came after its lock.
            self.watchers.changed(self.store.changed_after(before).chain(self.store.released().into_iter().flatten()));
            self.store.cleared_after(before).for_each(|(version, keys)| self.watchers.cleared(version, keys));
            self.store.released_ranges().iter().for_each(|(at, keys)| self.watchers.cleared(*at, keys));
        }
        if self.store.released().is_some() {
            self.lock_waits.wake();
        }
        self.store.shrink_history(self.watchers.history_bytes_max());
        self.free_garbage();
        replies
    }

    /// Frees what the store no longer needs, on a thread for which no request waits. A tool that reads a stopped node may have
    /// no runtime.
    fn free_garbage(&mut self) {
        if let Some(garbage) = self.store.take_garbage()
            && tokio::runtime::Handle::try_current().is_ok()
        {
            meridian_env::spawn(async move { meridian_env::blocking(|| drop(garbage)) });
        }
    }

    /// While more rows have expired than the last entry could remove: how long the last empty entry took.
    pub(super) fn expiry_backlog(&self) -> Option<Duration> {
        self.store.has_expiry_backlog().then_some(self.expiry_step)
    }

    /// See [`kv::Store::tidy`]. Returns whether more steps are needed.
    pub(super) fn tidy(&mut self) -> bool {
        self.store.tidy();
        self.store.needs_tidying()
    }

    /// The rows and sessions.
    #[must_use]
    pub const fn store(&self) -> &kv::Store {
        &self.store
    }

    /// See [`kv::Store::shrink_history`].
    pub(super) fn shrink_history(&mut self, bytes_max: u64) {
        self.store.shrink_history(bytes_max);
        self.free_garbage();
    }

    /// See [`kv::Store::repack`].
    pub(super) fn repack(&mut self, from: &[u8], bytes_max: usize) -> Option<Bytes> {
        self.store.repack(from, bytes_max)
    }

    /// See [`kv::Store::sort_for_split`].
    pub(super) fn sort_for_split(&mut self, at: &[u8], from: &[u8]) -> Option<Bytes> {
        self.store.sort_for_split(at, from)
    }

    /// See [`kv::Store::sort_history_for_split`].
    pub(super) fn sort_history_for_split(&mut self, at: &[u8]) -> bool {
        self.store.sort_history_for_split(at)
    }

    /// The digests at `applied`, and at those of `indexes` that the trail has. Begins a trail if there is none.
    pub(super) fn digests(&self, applied: u64, indexes: &[u64]) -> BTreeMap<u64, u64> {
        let digest = self.store.digest();
        let mut trail = self.trail.lock();
        let trail = trail.get_or_insert_with(|| Trail::new(applied, digest));
        let earlier =
            indexes.iter().filter(|index| **index < applied).filter_map(|index| Some((*index, trail.at(*index)?)));
        earlier.chain([(applied, digest)]).collect()
    }

    fn extend_trail(&mut self, index: u64) {
        if let Some(trail) = self.trail.get_mut() {
            trail.add(index, self.store.digest());
        }
    }

    pub(super) fn end_trail(&self) {
        *self.trail.lock() = None;
    }

    /// For tests: see [`kv::Store::flip_bit`].
    pub fn flip_bit(&mut self, key: &[u8], is_in_sums: bool) -> bool {
        self.store.flip_bit(key, is_in_sums)
    }

    pub(super) fn into_store(self) -> kv::Store {
        self.store
    }

    /// See [`kv::Store::reset_bounds`].
    pub(super) fn reset_bounds(&mut self, index: u64, span: Span, epoch: u64) {
        self.store.reset_bounds(index, span, epoch);
    }

    fn reshape(&mut self, at: LogPosition, reshape: &kv::Reshape) {
        if let Some(child) = self.store.reshape(at.index, at.term, reshape) {
            self.hold_log(&child.split);
            self.new_children.add(NewChild { child, claim: self.claims.subscribe(), parent: Arc::clone(&self.loaded) });
            self.new_children.added.notify_one();
        }
        self.free_garbage();
        self.extend_trail(at.index);
        self.new_children.bounds_changed.notify_one();
        self.wake_all();
    }

    fn hold_log(&mut self, split: &kv::Split) {
        let child = Arc::new(split.child);
        self.unconfirmed_child = Arc::downgrade(&child);
        let parent = Arc::clone(&self.loaded);
        let held = HeldLog { child, map_version: split.map_version, bytes_at_split: parent.bytes(), parent };
        self.new_children.held_logs.lock().push(held);
    }

    fn restorer_with(&self, restore: kv::Restore) -> Box<dyn Restorer<Self>> {
        Box::new(PartitionRestorer {
            restore,
            bytes: 0,
            new_children: Arc::clone(&self.new_children),
            watchers: Arc::clone(&self.watchers),
            lock_waits: Arc::clone(&self.lock_waits),
            loaded: Arc::clone(&self.loaded),
        })
    }

    fn wake_all(&self) {
        self.watchers.note_time(&self.store);
        self.watchers.wake_all();
        self.lock_waits.wake();
    }
}

impl Machine for PartitionMachine {
    type Reply = Vec<kv::Reply>;

    /// Returns one reply per write. A change of bounds has no reply: its leader reads the result from the state.
    fn apply(&mut self, at: LogPosition, command: Bytes) -> Vec<kv::Reply> {
        self.loaded.count_entry(command.len());
        if let Some(reshape) = kv::Reshape::decode(&command).expect(WELL_FORMED) {
            self.reshape(at, &reshape);
            return Vec::new();
        }
        self.apply_entry(at.index, &kv::Entry::decode(&command).expect(WELL_FORMED))
    }

    fn apply_if_short(&mut self, at: LogPosition, command: &Bytes, rows_left: &mut u64) -> Option<Vec<kv::Reply>> {
        let before = self.store.rows_and_changes();
        if let Some(reshape) = kv::Reshape::decode(command).expect(WELL_FORMED) {
            let visited = match &reshape.change {
                kv::Change::Split(_) => before,
                kv::Change::Absorb { state } => state.len() as u64 / ABSORBED_BYTES_PER_ROW,
                _ => 0,
            };
            *rows_left = rows_left.checked_sub(visited)?;
            self.reshape(at, &reshape);
            return Some(Vec::new());
        }
        let entry = kv::Entry::decode(command).expect(WELL_FORMED);
        let expected = self.store.rows_to_visit(&entry, self.watchers.history_bytes_max(), *rows_left);
        if expected >= *rows_left {
            return None;
        }
        self.loaded.count_entry(command.len());
        let rows_before = self.store.rows();
        let replies = self.apply_entry(at.index, &entry);
        // With a history, a removed row becomes a change.
        let removed = rows_before.saturating_sub(self.store.rows());
        let forgotten = before.saturating_sub(self.store.rows_and_changes());
        *rows_left = rows_left.saturating_sub(expected.max(removed).max(forgotten));
        Some(replies)
    }

    fn has_backlog(&self) -> bool {
        self.store.has_expiry_backlog()
    }

    fn is_watched(&self) -> bool {
        !self.watchers.is_empty()
    }

    fn may_freeze(&self) -> bool {
        self.claims.receiver_count() == 0 || planted(Bug::ChildForgotten)
    }

    fn holds_log(&self) -> bool {
        let releasing = [Bug::ChildForgotten, Bug::ParentLogPurgedEarly, Bug::SkippedChildStaysClosed];
        self.unconfirmed_child.strong_count() > 0 && !releasing.into_iter().any(planted)
    }

    fn freezable(&self) -> BoxFuture<'static, ()> {
        let claims = Arc::clone(&self.claims);
        Box::pin(async move {
            if !planted(Bug::ChildForgotten) {
                claims.closed().await;
            }
        })
    }

    fn freeze(&mut self) {
        self.store.freeze_with_history();
    }

    fn freeze_next(&mut self, bytes_max: usize) -> Option<Bytes> {
        let chunk = self.store.freeze_next(bytes_max);
        if self.store.has_bad_rows() {
            self.new_children.has_bad_rows.store(true, Ordering::Release);
        }
        chunk
    }

    fn is_frozen(&self) -> bool {
        self.store.is_frozen() && !self.store.has_bad_rows()
    }

    fn is_snapshot_urgent(&self) -> bool {
        self.store.has_large_undo_log()
    }

    fn thaw(&mut self) {
        self.store.thaw();
        self.free_garbage();
    }

    fn restorer(&self) -> Box<dyn Restorer<Self>> {
        self.restorer_with(kv::Restore::new())
    }

    fn checker(&self) -> Option<Box<dyn Restorer<Self>>> {
        Some(self.restorer_with(kv::Restore::checking()))
    }

    fn installed(&self) {
        self.loaded.count_installed();
        self.wake_all();
    }

    fn bytes(&self) -> u64 {
        self.store.bytes()
    }

    fn snapshot_bytes(&self) -> u64 {
        let store = &self.store;
        store.bytes() + store.rows() * SNAPSHOT_ROW_BYTES + store.session_bytes() + store.history_bytes()
    }
}

/// Builds a machine that shares the last four fields with the one that it replaces.
struct PartitionRestorer {
    restore: kv::Restore,
    bytes: u64,
    new_children: Arc<NewChildren>,
    watchers: Arc<Watchers>,
    lock_waits: Arc<LockWaits>,
    loaded: Arc<Loaded>,
}

impl Restorer<PartitionMachine> for PartitionRestorer {
    fn feed(&mut self, chunk: Bytes) -> Result<(), String> {
        self.bytes += chunk.len() as u64;
        self.loaded.count_restored(self.bytes);
        self.restore.feed(&chunk).map_err(|error| error.to_string())
    }

    fn finish(self: Box<Self>) -> Result<PartitionMachine, String> {
        let Self { restore, new_children, watchers, lock_waits, loaded, .. } = *self;
        let store = restore.finish().map_err(|error| error.to_string())?;
        Ok(PartitionMachine { watchers, lock_waits, loaded, ..PartitionMachine::new(store, new_children) })
    }
}

/// The state of the placement driver: nodes, keyspaces and the map.
#[derive(Debug, Default)]
pub struct DriverMachine {
    state: placement::State,
    /// Notified after every command. A machine that is restored from a snapshot gets the same `Notify`, so that callers
    /// keep their access.
    changed: Arc<Notify>,
    /// While a snapshot is taken: the part of the encoded state that it does not contain yet.
    frozen: Option<Bytes>,
}

impl DriverMachine {
    /// A machine with this state.
    #[must_use]
    pub fn of(state: placement::State) -> Self {
        Self { state, ..Self::default() }
    }

    /// The state.
    #[must_use]
    pub const fn state(&self) -> &placement::State {
        &self.state
    }

    /// Notified after every command.
    #[must_use]
    pub fn changed(&self) -> Arc<Notify> {
        Arc::clone(&self.changed)
    }
}

impl Machine for DriverMachine {
    type Reply = placement::Answer;

    fn apply(&mut self, _at: LogPosition, command: Bytes) -> placement::Answer {
        let answer = self.state.apply(placement::Command::decode(&command).expect(WELL_FORMED));
        self.changed.notify_one();
        answer
    }

    /// Encodes the whole state at once, because it is small and changes rarely.
    fn freeze(&mut self) {
        self.frozen = Some(self.state.encode());
    }

    fn freeze_next(&mut self, bytes_max: usize) -> Option<Bytes> {
        let rest = self.frozen.as_mut().filter(|rest| !rest.is_empty())?;
        Some(rest.split_to(rest.len().min(bytes_max.max(1))))
    }

    fn thaw(&mut self) {
        self.frozen = None;
    }

    fn restorer(&self) -> Box<dyn Restorer<Self>> {
        Box::new(DriverRestorer { bytes: BytesMut::new(), changed: Arc::clone(&self.changed) })
    }

    fn bytes(&self) -> u64 {
        (self.state.map().partition_table().len() * size_of::<placement::Partition>()) as u64
    }

    fn installed(&self) {
        self.changed.notify_one();
    }
}

struct DriverRestorer {
    bytes: BytesMut,
    changed: Arc<Notify>,
}

impl Restorer<DriverMachine> for DriverRestorer {
    fn feed(&mut self, chunk: Bytes) -> Result<(), String> {
        self.bytes.extend_from_slice(&chunk);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<DriverMachine, String> {
        let state = placement::State::decode(&self.bytes).map_err(|error| error.to_string())?;
        Ok(DriverMachine { state, changed: self.changed, frozen: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::{Layout, NodeId, PartitionId, Replica, ReplicaId, Span};

    #[test]
    fn a_watcher_that_looks_while_a_snapshot_is_installed_skips_none_of_its_changes() {
        let new_children = Arc::<NewChildren>::default();
        let (layout, limits) = (Layout::Ordered, kv::SessionLimits::default());
        let old =
            PartitionMachine::new(kv::Store::new(kv::StoreConfig { layout, span: Span::all(), limits }), new_children);
        let watcher = old.watchers.watch(Span::all());
        let mut restorer = old.restorer();
        restorer.feed(old.store().export()).unwrap();
        let new = restorer.finish().unwrap();
        let _looked_at_the_old_state = watcher.unchanged_until(5);
        new.installed();
        assert_eq!(watcher.unchanged_until(9), None, "the snapshot can have changes between 5 and 9");
    }

    #[test]
    fn a_long_deletion_and_many_expiries_are_not_applied_as_short() {
        let new_children = Arc::<NewChildren>::default();
        let config =
            kv::StoreConfig { layout: Layout::Ordered, span: Span::all(), limits: kv::SessionLimits::default() };
        let mut machine = PartitionMachine::new(kv::Store::new(config), new_children);
        let command = |ms, ops: Vec<kv::Op>| {
            let writes = ops.into_iter().map(|op| kv::Write { session: None, op }).collect();
            kv::Command { stamp: meridian_base::key::version_at(ms), writes }.encode()
        };
        let put = |key: u8| {
            let action = kv::Action::PutFor { value: Bytes::new(), lifetime: kv::Lifetime { ms: 10, lease: 0 } };
            kv::Op::Single(kv::Item {
                key: vec![key].into(),
                condition: kv::Condition::Any,
                action,
                return_previous: false,
            })
        };
        let mut rows_left = 50;
        let mut apply = |index, command: Bytes| {
            let replies = machine.apply_if_short(LogPosition { index, term: 1 }, &command, &mut rows_left);
            (replies.is_some(), machine.store().rows())
        };
        assert_eq!(apply(1, command(1, (0..100).map(put).collect())), (true, 100));
        let delete = kv::Op::DeleteRange { span: Span::all(), tokens: None, versioned: true };
        assert_eq!(apply(2, command(2, vec![delete])), (false, 100));
        assert_eq!(apply(2, command(100, Vec::new())), (true, 0));
        assert_eq!(apply(3, command(101, Vec::new())), (false, 0), "the expired rows have used up the budget");
    }

    #[test]
    fn a_partition_takes_no_snapshot_before_its_child_is_durable() {
        let new_children = Arc::<NewChildren>::default();
        let (layout, limits) = (Layout::Ordered, kv::SessionLimits::default());
        let store = kv::Store::new(kv::StoreConfig { layout, span: Span::all(), limits });
        let mut machine = PartitionMachine::new(store, Arc::clone(&new_children));
        let split = kv::Split {
            at: Bytes::from_static(b"m"),
            child: PartitionId(2),
            members: vec![Replica { id: ReplicaId(9), node: NodeId(1) }],
            leader: ReplicaId(9),
            map_version: 3,
        };
        let reshape = kv::Reshape { epoch: 1, term: 4, change: kv::Change::Split(Box::new(split)) };
        assert!(machine.may_freeze());
        machine.apply(LogPosition { index: 1, term: 4 }, reshape.encode());
        assert!(!machine.may_freeze(), "only the log can create the child again");
        let children = new_children.take();
        assert!(!machine.may_freeze(), "the child is being made durable");
        drop(children);
        assert!(machine.may_freeze());
    }
}
