//! The state machine that a group replicates: the trait [`Machine`], and [`MachineCell`], which readers and openraft
//! share.
//!
//! openraft applies a limited number of commands at a time under the cell's write lock, and readers share the read
//! lock. A snapshot is taken in chunks, and commands are applied between them. It still holds the state as it was when
//! the snapshot began. Commands that visit many rows are [long work](super::state_lock).
//!
//! Invariants:
//! * the state and its position in the log change together, under one lock;
//! * a snapshot never mixes two machines: it is aborted when a received snapshot replaces the machine.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::effort;
use parking_lot::Mutex;
use std::{
    any::Any,
    collections::BTreeMap,
    io,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

use super::state_lock::StateLock;
use crate::types::{AnyReply, LogId, Types};

/// Most rows that the commands under one lock may visit on a thread that other groups share. They take a few milliseconds.
const SHORT_ROWS_MAX: u64 = 4_096;

/// A position in a group's log. The default is before the first entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct LogPosition {
    /// Index of the entry.
    pub index: u64,
    /// Term in which the entry was proposed.
    pub term: u64,
}

/// Converts openraft's position, which also names the leader.
#[must_use]
pub(crate) fn position(log_id: Option<&LogId>) -> LogPosition {
    log_id.map_or_else(LogPosition::default, |at| LogPosition { index: at.index, term: at.leader_id.term })
}

/// A deterministic state machine. All replicas of a group apply the same commands in the same order.
pub trait Machine: Send + Sync + Sized + 'static {
    /// The reply to a command.
    type Reply: Send + Sync + 'static;

    /// Applies the command at position `at`. The result may depend only on the state and the arguments. Must not panic:
    /// a command that makes no sense gets a reply that says so.
    fn apply(&mut self, at: LogPosition, command: Bytes) -> Self::Reply;

    /// As [`Self::apply`], unless the command would visit more rows than `rows_left`, besides those that it contains. Then it
    /// changes nothing and returns `None`. Subtracts the visited rows.
    fn apply_if_short(&mut self, at: LogPosition, command: &Bytes, _rows_left: &mut u64) -> Option<Self::Reply> {
        Some(self.apply(at, command.clone()))
    }

    /// Whether each of the next commands will do a step of upkeep. They are then applied one by one, and others run in between.
    fn has_backlog(&self) -> bool {
        false
    }

    /// Whether a snapshot may begin. False while the log is still needed to recreate something that is not durable
    /// elsewhere, such as the child of a split. The log is purged after a snapshot.
    fn may_freeze(&self) -> bool {
        true
    }

    /// Whether other replicas must get the entries of the log, and no snapshot in their place. Then no snapshot begins. A snapshot
    /// of the leader is still installed.
    fn holds_log(&self) -> bool {
        false
    }

    /// Ends when nothing that was applied before this call makes [`Self::may_freeze`] false any more.
    fn freezable(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Begins a snapshot of the current state. Commands may be applied while it is taken.
    fn freeze(&mut self);

    /// The next chunk of the snapshot, of about `bytes_max` bytes at most. `None` when the snapshot is complete.
    fn freeze_next(&mut self, bytes_max: usize) -> Option<Bytes>;

    /// Whether the snapshot is still valid. A command that changes too much at once may abort it; then it is taken
    /// again later.
    fn is_frozen(&self) -> bool {
        true
    }

    /// Whether the running snapshot should go on without pauses, because it holds much memory until it ends.
    fn is_snapshot_urgent(&self) -> bool {
        false
    }

    /// Ends the snapshot, whether it is complete or not.
    fn thaw(&mut self);

    /// Creates a restorer, which builds a machine like this one from a snapshot.
    fn restorer(&self) -> Box<dyn Restorer<Self>>;

    /// Creates a restorer that checks a snapshot without keeping its state. Its result is a placeholder that refuses all reads.
    /// `None`: the state is so small that it always fits twice.
    fn checker(&self) -> Option<Box<dyn Restorer<Self>>> {
        None
    }

    /// Called when this machine, which was built from a snapshot, has replaced the one before. No reader sees it earlier.
    /// Wake waiting readers here, and not in [`Restorer::finish`]: they would still find the old state then.
    fn installed(&self) {}

    /// Approximate size of the state in bytes.
    fn bytes(&self) -> u64;

    /// About how large a snapshot would be now. Must be cheap.
    fn snapshot_bytes(&self) -> u64 {
        self.bytes()
    }

    /// Whether somebody waits for changes of the state. A follower then asks for the news of commits without delay.
    fn is_watched(&self) -> bool {
        false
    }
}

/// Builds a machine from the chunks of a snapshot.
pub trait Restorer<M>: Send {
    /// Takes the next chunk, exactly as [`Machine::freeze_next`] returned it.
    ///
    /// # Errors
    /// When it is damaged.
    fn feed(&mut self, chunk: Bytes) -> Result<(), String>;

    /// Returns the machine.
    ///
    /// # Errors
    /// When chunks are missing or damaged.
    fn finish(self: Box<Self>) -> Result<M, String>;
}

/// The machine of a replica and its position in the log.
pub(crate) struct MachineCell<M> {
    state: StateLock<State<M>, Summary>,
    /// Callers can wait here until an index is applied.
    pub applied_index: AppliedIndex,
    has_backlog: AtomicBool,
}

struct State<M> {
    machine: M,
    applied: LogPosition,
    /// Increases when a received snapshot replaces the machine.
    generation: u64,
}

/// What Raft asks of a machine at any time, also during long work.
#[derive(Clone, Copy, Default)]
pub(crate) struct Summary {
    pub applied: LogPosition,
    pub bytes: u64,
    snapshot_bytes: u64,
    is_watched: bool,
    may_freeze: bool,
    holds_log: bool,
}

impl<M: Machine> State<M> {
    fn summary(&self) -> Summary {
        Summary {
            applied: self.applied,
            bytes: self.machine.bytes(),
            snapshot_bytes: self.machine.snapshot_bytes(),
            is_watched: self.machine.is_watched(),
            may_freeze: self.machine.may_freeze(),
            holds_log: self.machine.holds_log(),
        }
    }

    /// Notes that an entry is applied. Only the leader has a client to answer. On the other replicas the reply is dropped here.
    fn finish(&mut self, item: EntryToApply, reply: Option<M::Reply>, answers: &mut Answers) {
        self.applied = item.at;
        if let Some(responder) = item.responder {
            answers.push((responder, AnyReply(reply.map(|reply| Box::new(reply) as _))));
        }
    }
}

type Answers = Vec<(openraft::storage::ApplyResponder<Types>, AnyReply)>;

/// One entry to apply.
pub(crate) struct EntryToApply {
    pub at: LogPosition,
    /// The command; `None` for entries that only openraft uses.
    pub command: Option<Bytes>,
    /// On the leader: takes the reply.
    pub responder: Option<openraft::storage::ApplyResponder<Types>>,
}

/// The next step of a snapshot.
pub(crate) enum SnapshotStep {
    /// With [`Machine::is_snapshot_urgent`].
    Chunk { bytes: Bytes, is_urgent: bool },
    /// The snapshot is complete.
    End,
    /// The machine was replaced or has aborted the snapshot.
    Aborted,
}

/// A machine that was built from a snapshot and is not in use yet.
pub(crate) type Restored = Box<dyn Any + Send>;

fn machine_of<M: Machine>(restored: Restored) -> M {
    *restored.downcast::<M>().expect("a restorer of this cell makes machines of its type")
}

/// [`Restorer`] without the type of its machine.
pub(crate) trait AnyRestorer: Send {
    /// See [`Restorer::feed`].
    fn feed(&mut self, chunk: Bytes) -> Result<(), String>;
    /// See [`Restorer::finish`].
    fn finish(self: Box<Self>) -> Result<Restored, String>;
}

struct ErasedRestorer<M>(Box<dyn Restorer<M>>);

impl<M: Machine> AnyRestorer for ErasedRestorer<M> {
    fn feed(&mut self, chunk: Bytes) -> Result<(), String> {
        self.0.feed(chunk)
    }

    fn finish(self: Box<Self>) -> Result<Restored, String> {
        Ok(Box::new(self.0.finish()?))
    }
}

/// [`MachineCell`] without the type of its machine, because all groups share one instantiation of openraft.
pub(crate) trait AnyMachine: Send + Sync + 'static {
    /// Applies the entries in order, and then sends the replies.
    fn apply(&self, items: Vec<EntryToApply>);
    /// See [`Machine::has_backlog`]. This is as of the last [`Self::apply`], and takes no lock.
    fn has_backlog(&self) -> bool;
    /// See [`Machine::may_freeze`].
    fn may_freeze(&self) -> bool;
    /// See [`Machine::holds_log`].
    fn holds_log(&self) -> bool;
    /// See [`Machine::freezable`].
    fn freezable(&self) -> BoxFuture<'static, ()>;
    /// Begins a snapshot and returns the machine's generation. `None` if the machine allows no snapshot now.
    fn freeze(&self) -> Option<u64>;
    /// The next step of the snapshot that began in `generation`.
    fn freeze_next(&self, generation: u64, bytes_max: usize) -> SnapshotStep;
    /// Ends the snapshot that began in `generation`.
    fn thaw(&self, generation: u64);
    /// See [`Machine::restorer`].
    fn restorer(&self) -> Box<dyn AnyRestorer>;
    /// Replaces the machine by `restored`, which has applied everything up to `at`.
    fn replace(&self, restored: Restored, at: LogPosition);
    /// See [`Machine::checker`].
    fn checker(&self) -> Option<Box<dyn AnyRestorer>>;
    /// As [`Self::replace`], but drops the old machine before `restore` builds the new one. Readers wait meanwhile. Only after an
    /// error do they see the placeholder.
    fn rebuild(
        &self,
        placeholder: Restored,
        restore: Box<dyn FnOnce() -> io::Result<Restored>>,
        at: LogPosition,
    ) -> io::Result<()>;
    /// The number of times that the machine was replaced.
    fn generation(&self) -> u64;
    /// See [`Machine::bytes`].
    fn bytes(&self) -> u64;
    /// See [`Machine::snapshot_bytes`].
    fn snapshot_bytes(&self) -> u64;
    /// See [`Machine::is_watched`].
    fn is_watched(&self) -> bool;
    /// Index of the last entry whose effect readers can see.
    fn visible_index(&self) -> u64;
    fn applied_index(&self) -> &AppliedIndex;
}

impl<M: Machine> MachineCell<M> {
    /// A cell with `machine`, which has applied everything up to `applied`.
    pub(crate) fn new(machine: M, applied: LogPosition) -> Self {
        let applied_index = AppliedIndex { applied: applied.index.into(), ..AppliedIndex::default() };
        let state = StateLock::new(State { machine, applied, generation: 0 });
        Self { state, applied_index, has_backlog: AtomicBool::new(false) }
    }

    pub(crate) fn into_machine(self) -> M {
        self.state.into_inner().machine
    }

    /// Calls `read` with the state and the position up to which it was applied.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&M, LogPosition) -> T) -> T {
        let state = self.state.read();
        read(&state.machine, state.applied)
    }

    /// Calls `read` with the state, unless it would have to wait for long work.
    pub(crate) fn try_read<T>(&self, read: impl FnOnce(&M) -> T) -> Option<T> {
        self.state.try_read().map(|state| read(&state.machine))
    }

    /// Calls `read` as long work.
    pub(crate) async fn read_long<T>(&self, read: impl FnOnce(&M) -> T) -> T {
        self.state.read_long(State::summary, |state| read(&state.machine)).await
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.state.is_busy()
    }

    /// Waits until no long work holds the machine.
    pub(crate) async fn until_free(&self) {
        if self.state.is_busy() {
            Box::pin(self.state.until_free()).await;
        }
    }

    pub(crate) fn summary(&self) -> Summary {
        self.state.summary(State::summary)
    }

    /// Calls `change` with the machine, between two entries. It may take long.
    pub(crate) fn change(&self, change: impl FnOnce(&mut M)) {
        let mut state = self.state.write();
        self.state.long(state.summary(), || effort::step(|| change(&mut state.machine)));
    }

    /// Applies entries under one lock. From the first long one on, they are long work.
    fn apply_locked(&self, items: Vec<EntryToApply>) -> Answers {
        let mut answers = Vec::with_capacity(items.len());
        let mut state = self.state.write();
        let seen = state.applied;
        let mut rows_left = SHORT_ROWS_MAX;
        let mut items = items.into_iter();
        while let Some(item) = items.next() {
            let tried =
                item.command.as_ref().map(|command| state.machine.apply_if_short(item.at, command, &mut rows_left));
            if !matches!(tried, Some(None)) {
                state.finish(item, tried.flatten(), &mut answers);
                continue;
            }
            self.state.long(Summary { applied: seen, ..state.summary() }, || {
                for mut item in std::iter::once(item).chain(items) {
                    let reply = item.command.take().map(|command| state.machine.apply(item.at, command));
                    state.finish(item, reply, &mut answers);
                }
            });
            break;
        }

        self.has_backlog.store(state.machine.has_backlog(), Ordering::Relaxed);
        answers
    }
}

impl<M: Machine> AnyMachine for MachineCell<M> {
    fn apply(&self, items: Vec<EntryToApply>) {
        let Some(last) = items.last().map(|item| item.at) else { return };
        let answers = effort::step(|| self.apply_locked(items));
        self.applied_index.reach(last.index);
        for (responder, answer) in answers {
            responder.send(answer);
        }
    }

    fn has_backlog(&self) -> bool {
        self.has_backlog.load(Ordering::Relaxed)
    }

    fn may_freeze(&self) -> bool {
        self.summary().may_freeze
    }

    fn holds_log(&self) -> bool {
        self.summary().holds_log
    }

    fn freezable(&self) -> BoxFuture<'static, ()> {
        self.state.read().machine.freezable()
    }

    fn freeze(&self) -> Option<u64> {
        let mut state = self.state.write();
        if !state.machine.may_freeze() || state.machine.holds_log() {
            return None;
        }
        state.machine.freeze();
        Some(state.generation)
    }

    fn freeze_next(&self, generation: u64, bytes_max: usize) -> SnapshotStep {
        let mut state = self.state.write();
        if state.generation != generation || !state.machine.is_frozen() {
            return SnapshotStep::Aborted;
        }

        let is_urgent = state.machine.is_snapshot_urgent();
        state.machine.freeze_next(bytes_max).map_or(SnapshotStep::End, |bytes| SnapshotStep::Chunk { bytes, is_urgent })
    }

    fn thaw(&self, generation: u64) {
        let mut state = self.state.write();
        if state.generation == generation {
            effort::step(|| state.machine.thaw());
        }
    }

    fn restorer(&self) -> Box<dyn AnyRestorer> {
        Box::new(ErasedRestorer(self.state.read().machine.restorer()))
    }

    fn replace(&self, restored: Restored, at: LogPosition) {
        let machine = machine_of(restored);
        let replaced = {
            let mut state = self.state.write();
            state.generation += 1;
            state.applied = at;
            let replaced = std::mem::replace(&mut state.machine, machine);
            state.machine.installed();
            replaced
        };
        self.applied_index.reach(at.index);
        // Outside the lock, because dropping a large state takes time.
        meridian_env::blocking(|| drop(replaced));
    }

    fn checker(&self) -> Option<Box<dyn AnyRestorer>> {
        Some(Box::new(ErasedRestorer(self.state.read().machine.checker()?)))
    }

    fn rebuild(
        &self,
        placeholder: Restored,
        restore: Box<dyn FnOnce() -> io::Result<Restored>>,
        at: LogPosition,
    ) -> io::Result<()> {
        let mut state = self.state.write();
        self.state.long(state.summary(), || {
            state.generation += 1;
            state.applied = LogPosition::default();
            state.machine = machine_of(placeholder);

            state.machine = machine_of(restore()?);
            state.applied = at;
            state.machine.installed();
            io::Result::Ok(())
        })?;
        drop(state);

        self.applied_index.reach(at.index);
        Ok(())
    }

    fn generation(&self) -> u64 {
        self.state.read().generation
    }

    fn bytes(&self) -> u64 {
        self.summary().bytes
    }

    fn snapshot_bytes(&self) -> u64 {
        self.summary().snapshot_bytes
    }

    fn is_watched(&self) -> bool {
        self.summary().is_watched
    }

    fn visible_index(&self) -> u64 {
        self.summary().applied.index
    }

    fn applied_index(&self) -> &AppliedIndex {
        &self.applied_index
    }
}

/// The last applied index. Callers can wait until it reaches theirs; only these are woken.
#[derive(Default)]
pub(crate) struct AppliedIndex {
    applied: AtomicU64,
    /// Whether an applied entry or snapshot has named this replica as a member.
    pub(crate) has_joined: AtomicBool,
    waiters: Mutex<Waiters>,
}

#[derive(Default)]
struct Waiters {
    closed: bool,
    /// Number of the latest waiter.
    next: u64,
    /// By index, and then by number of the waiter.
    by_index: BTreeMap<(u64, u64), oneshot::Sender<()>>,
}

/// Why the index was not reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WaitError {
    /// The deadline passed.
    Timeout,
    /// The replica has stopped.
    Stopped,
}

/// Removes a waiter when its future is dropped.
struct Waiting<'a> {
    applied_index: &'a AppliedIndex,
    key: (u64, u64),
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.applied_index.waiters.lock().by_index.remove(&self.key);
    }
}

impl AppliedIndex {
    #[must_use]
    pub(crate) fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Waits until `index` is applied.
    ///
    /// # Errors
    /// When the deadline passes or the replica stops before.
    pub(crate) async fn reached(&self, index: u64, deadline: Instant) -> Result<(), WaitError> {
        if self.applied() >= index {
            return Ok(());
        }
        let (wake, woken) = oneshot::channel();
        let _waiting = {
            let mut waiters = self.waiters.lock();
            // Again, now under the lock that `reach` takes after it has raised the index. So no waiter is missed.
            if self.applied() >= index {
                return Ok(());
            }
            if waiters.closed {
                return Err(WaitError::Stopped);
            }
            waiters.next += 1;
            let key = (index, waiters.next);
            waiters.by_index.insert(key, wake);
            Waiting { applied_index: self, key }
        };
        match timeout_at(deadline, woken).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_closed)) => Err(WaitError::Stopped),
            Err(_elapsed) => Err(WaitError::Timeout),
        }
    }

    fn reach(&self, index: u64) {
        self.applied.fetch_max(index, Ordering::AcqRel);
        let reached = {
            let mut waiters = self.waiters.lock();
            if waiters.by_index.is_empty() {
                return;
            }
            let later = waiters.by_index.split_off(&(index + 1, 0));
            std::mem::replace(&mut waiters.by_index, later)
        };
        for wake in reached.into_values() {
            // The waiter may have given up.
            let _ = wake.send(());
        }
    }

    /// Ends all waits with [`WaitError::Stopped`].
    pub(crate) fn close(&self) {
        let waiters = {
            let mut waiters = self.waiters.lock();
            waiters.closed = true;
            std::mem::take(&mut waiters.by_index)
        };
        drop(waiters);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Counts how often it was installed.
    #[derive(Default)]
    struct Counting(AtomicU64);

    impl Machine for Counting {
        type Reply = ();
        fn apply(&mut self, _: LogPosition, _: Bytes) {}
        fn freeze(&mut self) {}
        fn freeze_next(&mut self, _: usize) -> Option<Bytes> {
            None
        }
        fn thaw(&mut self) {}
        fn restorer(&self) -> Box<dyn Restorer<Self>> {
            unreachable!("the test builds the machine")
        }
        fn installed(&self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
        fn bytes(&self) -> u64 {
            0
        }
    }

    #[test]
    fn a_machine_learns_that_it_has_replaced_another() {
        let cell = MachineCell::new(Counting::default(), LogPosition::default());
        cell.replace(Box::new(Counting::default()), LogPosition { index: 5, term: 1 });
        assert_eq!(cell.read(|machine, _| machine.0.load(Ordering::Relaxed)), 1);
    }

    #[test]
    fn after_a_failed_rebuild_readers_see_the_placeholder_at_no_position() {
        let cell = MachineCell::new(Counting::default(), LogPosition { index: 3, term: 1 });
        let unreadable = Box::new(|| Err(io::Error::other("bad sector")));
        cell.rebuild(Box::new(Counting(7.into())), unreadable, LogPosition { index: 5, term: 1 }).unwrap_err();
        assert_eq!(cell.read(|machine, at| (machine.0.load(Ordering::Relaxed), at.index)), (7, 0));
    }

    /// Notes for each command whether it was long work. The command `long` is not short.
    struct Noting(Vec<bool>);

    impl Machine for Noting {
        type Reply = ();
        fn apply(&mut self, _: LogPosition, _: Bytes) {
            self.0.push(true);
        }
        fn apply_if_short(&mut self, _: LogPosition, command: &Bytes, _: &mut u64) -> Option<()> {
            (command != "long").then(|| self.0.push(false))
        }
        fn freeze(&mut self) {}
        fn freeze_next(&mut self, _: usize) -> Option<Bytes> {
            None
        }
        fn thaw(&mut self) {}
        fn restorer(&self) -> Box<dyn Restorer<Self>> {
            unreachable!("the test takes no snapshot")
        }
        fn bytes(&self) -> u64 {
            0
        }
    }

    #[test]
    fn a_long_entry_and_those_behind_it_are_applied_once_as_long_work() {
        let cell = MachineCell::new(Noting(Vec::new()), LogPosition::default());
        let entry = |(index, command): (u64, Option<&'static str>)| EntryToApply {
            at: LogPosition { index, term: 1 },
            command: command.map(Bytes::from),
            responder: None,
        };
        cell.apply((1..).zip([Some("short"), None, Some("long"), Some("short"), None]).map(entry).collect());
        assert_eq!(cell.read(|machine, at| (machine.0.clone(), at.index)), (vec![false, true, true], 5));
        assert!(!cell.state.is_busy());
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_wake_when_their_index_is_applied() {
        let applied_index = std::sync::Arc::new(AppliedIndex::default());
        applied_index.reach(3);
        let deadline = Instant::now() + Duration::from_secs(1);
        assert_eq!(applied_index.reached(3, deadline).await, Ok(()));
        let wait = |index| {
            let applied_index = std::sync::Arc::clone(&applied_index);
            meridian_env::spawn(async move { applied_index.reached(index, deadline).await })
        };
        let (four, five, six) = (wait(4), wait(5), wait(6));
        tokio::task::yield_now().await;
        applied_index.reach(5);
        assert_eq!(four.await.unwrap(), Ok(()));
        assert_eq!(five.await.unwrap(), Ok(()));
        assert_eq!(six.await.unwrap(), Err(WaitError::Timeout));
        assert!(applied_index.waiters.lock().by_index.is_empty(), "those who gave up are forgotten");
        let seven = wait(7);
        tokio::task::yield_now().await;
        applied_index.close();
        assert_ne!(seven.await.unwrap(), Ok(()));
        assert_eq!(applied_index.reached(8, Instant::now() + Duration::from_secs(1)).await, Err(WaitError::Stopped));
    }
}
