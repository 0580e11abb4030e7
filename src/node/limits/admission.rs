//! Limits the writes that a node accepts: their number, their bytes, their waiting time, its [memory](super::memory),
//! and the room on the disk. Answers that clients have not read yet have a budget of their own ([`ResponseBudget`]).
//!
//! Without limits, an overloaded node would queue more and more writes, and answer all of them too late. So a write
//! that exceeds a limit is refused at once, which costs little. The accepted ones are answered in time.
//!
//! Invariants:
//! * a write counts until it is answered or dropped, even if no caller waits for the answer any more;
//! * deletes that return no rows are counted but exceed no limit here, so that a full node can be emptied. Only the
//!   partition's queue ([`QUEUE_MAX`]) limits them;
//! * a write that returns the previous rows counts with their bytes, which are in memory until the answer is sent;
//! * one partition can use at most half of the node's budgets, so that a partition without a leader leaves room for
//!   others;
//! * a refused write was never queued, so its outcome is "not applied";
//! * only writes of clients are limited, never messages between nodes.

use super::{
    memory::{Limits, MemoryGuard, Shortage},
    memory_table::FreeMemory,
    memory_use::MemoryUse,
    refusal::refusal,
    request_budget::RequestBudget,
    response_budget::ResponseBudget,
};
use crate::limits::full::Full;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{NodeId, PartitionId},
};
use meridian_kv as kv;
use meridian_telemetry as telemetry;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// Most writes that wait for one partition.
pub(crate) const QUEUE_MAX: usize = 16_384;
/// Most unanswered writes of one partition. The other half of its queue is left to deletes.
const PARTITION_WRITES_MAX: u64 = QUEUE_MAX as u64 / 2;
/// A write is refused if it would wait this much longer than links and disks need.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// While a node has fewer unanswered writes and bytes than this, it refuses no write for its waiting time. The load is
/// so low that refusing writes would not make the others faster.
const LOW_LOAD: Amount = Amount { writes: 256, bytes: 4 << 20 };
/// The same limit for the writes of one partition, on a node with more load.
const LOW_LOAD_PARTITION_WRITES: u64 = 16;
/// Shortest and longest time after which a client should repeat a refused write.
const RETRY_MS: (u64, u64) = (10, 2_000);
/// Time after which a client should repeat a write that was refused because a node or a quota is full. It is long,
/// because rows must be deleted first.
pub(crate) const RETRY_FULL_MS: u32 = 2_000;
/// Time after which a client should repeat a write for which a node is short of memory. By then it has sent its next ping.
const RETRY_SHORT_MS: u32 = 250;
/// For this long, the members of a partition are not looked up again.
const MEMBERS_KEPT: Duration = Duration::from_secs(1);
/// The weight of a new value in a smoothed average is one eighth.
const SMOOTHING: u64 = 8;
/// Most bytes of memory that a row counts for besides its key and value.
pub const ROW_BYTES: u64 = 64;

/// How much a node accepts and stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Budgets {
    /// Most unanswered writes.
    pub writes_max: u64,
    /// Most bytes of unanswered writes.
    pub bytes_max: u64,
    /// Most bytes of large requests, and of unread answers, however much memory is free. Random plans lower it.
    pub buffer_bytes_max: u64,
    /// Most bytes of rows and logs. The process may take a little more. `None`: no limit.
    pub memory_bytes_max: Option<u64>,
    /// The memory that the kernel allows the process. `None`: not known.
    pub process_bytes_max: Option<u64>,
    /// Most bytes of replaced rows that are remembered for those who watch keys.
    pub history_bytes_max: u64,
    /// For how many milliseconds they are remembered.
    pub watch_window_ms: u64,
}

impl Budgets {
    pub(crate) const fn of_memory(&self) -> Limits {
        let Self { memory_bytes_max, process_bytes_max, history_bytes_max, .. } = *self;
        Limits { memory_bytes_max, process_bytes_max, history_bytes_max }
    }
}

impl Default for Budgets {
    fn default() -> Self {
        Self {
            writes_max: 65_536,
            bytes_max: 256 << 20,
            buffer_bytes_max: u64::MAX,
            memory_bytes_max: None,
            process_bytes_max: None,
            history_bytes_max: 256 << 20,
            watch_window_ms: 300_000,
        }
    }
}

/// A number of writes and their bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Amount {
    writes: u64,
    bytes: u64,
}

impl Amount {
    fn add(&mut self, more: Self) {
        self.writes += more.writes;
        self.bytes += more.bytes;
    }

    fn subtract(&mut self, less: Self) {
        self.writes -= less.writes;
        self.bytes -= less.bytes;
    }
}

/// The unanswered writes and the memory of a node.
#[derive(Debug)]
pub struct Admission {
    /// The budgets at the start. `memory` has those that follow the memory of the machine.
    budgets: Budgets,
    used: Mutex<Amount>,
    pub(crate) memory: MemoryGuard,
    /// Bytes that the node needs on its disk, and its limit. 0 if it has no disk.
    disk: Mutex<(u64, u64)>,
    is_disk_full: AtomicBool,
    has_lost_files: AtomicBool,
    pub(crate) requests: Arc<RequestBudget>,
    responses: Arc<ResponseBudget>,
}

/// The unanswered writes of one partition, and how long the last ones waited.
#[derive(Debug)]
struct Backlog {
    used: Amount,
    /// Smoothed time from admission to answer.
    wait_us: u64,
    /// Smoothed number of unanswered writes at the time when the answered ones were admitted.
    length: u64,
    /// When a write was last answered, or when the first one was admitted.
    progress_at: Instant,
    /// The time that links and disks need for these writes.
    travel_time: Duration,
    /// The other nodes that get these writes, and when they were looked up.
    members: Vec<NodeId>,
    members_at: Option<Instant>,
    /// Writes are refused while this child of a split lacks its quorum.
    awaited_child: Weak<PartitionId>,
}

impl Backlog {
    /// How long a new write would wait: as long as the last ones, or less if the backlog is shorter now.
    fn wait(&self) -> Duration {
        Duration::from_micros(self.wait_us.saturating_mul(self.used.writes.min(self.length)) / self.length.max(1))
    }

    fn enter(&mut self, more: Amount) {
        if self.used.writes == 0 {
            self.progress_at = Instant::now();
        }
        self.used.add(more);
    }

    fn leave(&mut self, less: Amount, waited: Duration, length: u64) {
        let smooth = |old: u64, new: u64| if old == 0 { new } else { old - old / SMOOTHING + new / SMOOTHING };
        self.wait_us = smooth(self.wait_us, waited.as_micros() as u64);
        self.length = smooth(self.length, length);
        self.used.subtract(less);
        self.progress_at = Instant::now();
    }
}

/// Admits the writes of one partition.
#[derive(Clone, Debug)]
pub(crate) struct PartitionAdmission {
    id: PartitionId,
    node: Arc<Admission>,
    backlog: Arc<Mutex<Backlog>>,
}

/// Counts writes of one partition that are answered together, until it is dropped.
#[derive(Debug)]
pub struct WritePermit {
    partition: PartitionAdmission,
    /// A member of the partition whose memory or disk is full.
    full_member: Option<(NodeId, Full)>,
    /// Whether the partition has a quorum without this node, if the disk here is full.
    ignores_disk: bool,
    admitted: Amount,
    /// The backlog of the partition after the last write was admitted.
    length: u64,
    began: Instant,
    deadline: Instant,
}

/// Why a write exceeds a limit.
#[derive(Debug)]
struct Refused {
    budget: &'static str,
    message: String,
    limit: u64,
    used: u64,
}

impl Admission {
    /// No write is admitted yet.
    #[must_use]
    pub fn new(budgets: Budgets) -> Arc<Self> {
        let requests = RequestBudget::new(FreeMemory::UNLIMITED.for_requests(budgets.bytes_max));
        let responses = ResponseBudget::new(budgets.bytes_max);
        let memory = MemoryGuard::new(budgets.of_memory());
        let (used, disk, is_disk_full, has_lost_files) = Default::default();
        Arc::new(Self { budgets, used, memory, disk, is_disk_full, has_lost_files, requests, responses })
    }

    /// The budget of answers that clients have not read yet. It has at most as many bytes as the one of writes.
    pub(crate) const fn response_budget(&self) -> &Arc<ResponseBudget> {
        &self.responses
    }

    /// Sets what the node stores, divides the rest of its memory, and publishes how much of each budget is used.
    pub(crate) fn set_memory(&self, uses: MemoryUse, stored: u64, replicas: u64) {
        // A request that came and went between two heartbeats is still resident. It must not look like lasting memory.
        self.memory.note_buffers(self.requests.take_peak_bytes() + self.responses.used().0);
        let unanswered = self.used.lock();
        self.memory.measure(uses, stored, replicas, unanswered.bytes);
        drop(unanswered);

        let free = self.memory.free_memory();
        let Budgets { bytes_max, buffer_bytes_max, .. } = self.budgets;
        self.requests.resize(free.for_requests(bytes_max).min(buffer_bytes_max));
        self.responses.resize(free.for_answers(bytes_max).min(buffer_bytes_max));

        for (budget, used, limit) in self.used() {
            metrics::gauge!(telemetry::ADMISSION_USED, "budget" => budget).set(used as f64);
            metrics::gauge!(telemetry::ADMISSION_LIMIT, "budget" => budget).set(limit as f64);
        }
    }

    /// Sets what the node needs on its disk, and its limit.
    pub(crate) fn set_disk(&self, used: u64, limit: u64) {
        *self.disk.lock() = (used, limit);
        self.is_disk_full.store(used >= limit, Ordering::Relaxed);
    }

    /// Refuses all writes from now on, also deletes.
    pub(crate) fn set_files_lost(&self) {
        self.has_lost_files.store(true, Ordering::Relaxed);
    }

    /// Each budget with its name in the metrics, the part that is used, and its limit. 0 means no limit.
    pub(crate) fn used(&self) -> [(&'static str, u64, u64); 6] {
        let Amount { writes, bytes } = *self.used.lock();
        let Budgets { writes_max, bytes_max, .. } = self.budgets;
        let (answer_bytes, answer_bytes_max) = self.responses.used();
        let (request_bytes, request_bytes_max) = self.requests.used();
        let memory = self.memory.uses();
        let (disk, disk_max) = *self.disk.lock();
        [
            ("node_writes", writes, writes_max),
            ("node_bytes", bytes, bytes_max),
            ("memory", memory.used, memory.limit),
            ("answer_bytes", answer_bytes, answer_bytes_max),
            ("disk", disk, disk_max),
            ("request_bytes", request_bytes, request_bytes_max),
        ]
    }

    /// For how long replaced rows are remembered for those who watch keys.
    pub(crate) fn watch_window_ms(&self) -> u64 {
        self.budgets.watch_window_ms
    }

    /// Whether the memory limit is reached.
    pub(crate) fn is_full(&self) -> bool {
        self.memory.is_full()
    }

    /// The limit of the disk. 0 if the node has none.
    pub(crate) fn disk_bytes_max(&self) -> u64 {
        self.disk.lock().1
    }

    /// Whether the limit of the disk is reached.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.is_disk_full.load(Ordering::Relaxed)
    }

    /// Admits the writes of a partition.
    pub(crate) fn for_partition(self: &Arc<Self>, id: PartitionId) -> PartitionAdmission {
        let backlog = Backlog {
            used: Amount::default(),
            wait_us: 0,
            length: 0,
            progress_at: Instant::now(),
            travel_time: Duration::ZERO,
            members: Vec::new(),
            members_at: None,
            awaited_child: Weak::new(),
        };
        PartitionAdmission { id, node: Arc::clone(self), backlog: Arc::new(Mutex::new(backlog)) }
    }
}

impl PartitionAdmission {
    /// Sets the time that links and disks need for the unanswered writes. It does not count as waiting.
    pub(crate) fn set_travel_time(&self, time: Duration) {
        self.backlog.lock().travel_time = time;
    }

    /// Refuses all writes until `child` is dropped.
    pub(crate) fn refuse_writes_for(&self, child: &Arc<PartitionId>) {
        self.backlog.lock().awaited_child = Arc::downgrade(child);
    }

    /// Asks `find` for the other nodes that have a replica, unless that was done lately.
    pub(crate) fn follow_members(&self, find: impl FnOnce() -> Vec<NodeId>) {
        let now = Instant::now();
        if self.backlog.lock().members_at.is_some_and(|at| now - at < MEMBERS_KEPT) {
            return;
        }
        let members = find();
        let mut backlog = self.backlog.lock();
        backlog.members = members;
        backlog.members_at = Some(now);
    }

    /// An empty permit, for writes that must be answered by `deadline`.
    pub(crate) fn permit(&self, deadline: Instant, full_member: Option<(NodeId, Full)>) -> WritePermit {
        let (partition, admitted) = (self.clone(), Amount::default());
        WritePermit {
            partition,
            full_member,
            ignores_disk: false,
            admitted,
            length: 0,
            began: Instant::now(),
            deadline,
        }
    }

    /// Checks whether one more write of `more` bytes fits. `node` is what the whole node has admitted, and `left` the
    /// time until the write's deadline.
    fn check_room(&self, node: Amount, backlog: &Backlog, more: u64, left: Duration) -> Result<(), Refused> {
        let Budgets { writes_max, bytes_max, .. } = self.node.budgets;
        let id = self.id;
        let counted = [
            ("node_writes", node.writes, 1, writes_max),
            ("node_bytes", node.bytes, more, bytes_max),
            ("partition_writes", backlog.used.writes, 1, (writes_max / 2).min(PARTITION_WRITES_MAX)),
            ("partition_bytes", backlog.used.bytes, more, bytes_max / 2),
        ];
        // A write that is larger than a whole budget is admitted when nothing else is.
        let is_over = |(_, used, more, limit): &(_, u64, u64, u64)| *used > 0 && used + more > *limit;
        if let Some((budget, used, _, limit)) = counted.into_iter().find(is_over) {
            let what = if budget.ends_with("writes") { "writes" } else { "bytes of writes" };
            let where_ = if budget.starts_with("node") { "on this node".to_owned() } else { format!("for {id}") };
            let message = format!("{used} {what} {where_} are not answered yet, and {limit} is the limit");
            return Err(Refused { budget, message, limit, used });
        }
        let low_load = node.writes < LOW_LOAD.writes && node.bytes < LOW_LOAD.bytes;
        if low_load || backlog.used.writes < LOW_LOAD_PARTITION_WRITES {
            return Ok(());
        }
        let wait = backlog.wait();
        let wait_max = WAIT_MAX + backlog.travel_time;
        let limit = wait_max.min(left / 2);
        if wait <= limit {
            return Ok(());
        }
        let (used, limit) = (wait.as_millis() as u64, limit.as_millis() as u64);
        let (budget, why) = match left / 2 < wait_max {
            true => ("deadline", "half of what is left of this one's deadline"),
            false => ("queue_time", "the limit"),
        };
        let message = format!("writes for {id} wait {used} ms at present, and {limit} ms is {why}");
        Err(Refused { budget, message, limit, used })
    }

    /// After how many milliseconds to repeat a refused write: the time that writes wait now, or the time since a write
    /// was last answered if that is longer.
    fn retry_ms(backlog: &Backlog) -> u32 {
        let stuck = if backlog.used.writes == 0 { Duration::ZERO } else { backlog.progress_at.elapsed() };
        (backlog.wait().max(stuck).as_millis() as u64).clamp(RETRY_MS.0, RETRY_MS.1) as u32
    }
}

impl WritePermit {
    /// When its writes must be answered.
    pub(crate) const fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Says whether writes are admitted although the disk of this node is full.
    pub(crate) const fn ignoring_disk(mut self, ignores_disk: bool) -> Self {
        self.ignores_disk = ignores_disk;
        self
    }

    /// Admits one more write. `previous_bytes` is the size of the previous rows that it returns.
    ///
    /// # Errors
    /// `MEMORY_FULL`, `DISK_FULL` or `OVERLOADED`: the write must not be queued. Never for deletes that return no rows.
    /// `LEADER_UNKNOWN` for every write if the node has lost files: another node may soon lead.
    pub fn admit(&mut self, write: &kv::Write, previous_bytes: u64) -> Result<(), Error> {
        self.admit_all([(write, previous_bytes)]).pop().map_or(Ok(()), |(_, error)| Err(error))
    }

    /// As [`Self::admit`] for the writes of a bundle, under one lock of the node. Returns the positions and the errors of the
    /// refused ones.
    pub fn admit_all<'a>(&mut self, writes: impl IntoIterator<Item = (&'a kv::Write, u64)>) -> Vec<(usize, Error)> {
        let mut refused = Vec::new();
        let mut node = self.partition.node.used.lock();
        let mut backlog = self.partition.backlog.lock();
        for (at, (write, previous_bytes)) in writes.into_iter().enumerate() {
            match self.find_room(write, previous_bytes, *node, &backlog) {
                Ok(more) => {
                    node.add(more);
                    backlog.enter(more);
                    self.length = backlog.used.writes;
                    self.admitted.add(more);
                }
                Err(error) => refused.push((at, error)),
            }
        }
        refused
    }

    /// Returns the room that a write takes. `node` is what the whole node has admitted.
    fn find_room(
        &self,
        write: &kv::Write,
        previous_bytes: u64,
        node: Amount,
        backlog: &Backlog,
    ) -> Result<Amount, Error> {
        if self.partition.node.has_lost_files.load(Ordering::Relaxed) {
            let message = format!("this member of {} has lost files; see `meridian cluster doctor`", self.partition.id);
            return Err(Error::new(ErrorKind::LeaderUnknown, message).outcome(Outcome::NotApplied).retry_after(100));
        }
        if let Some(child) = backlog.awaited_child.upgrade() {
            let message = format!(
                "{} keeps its log until {child}, which is split from it, has a quorum, and that log is full; see `meridian \
                 cluster doctor`; reads go on",
                self.partition.id
            );
            return Err(refusal("split_log", ErrorKind::Overloaded, message).retry_after(RETRY_SHORT_MS));
        }

        let adds = write.op.adds();
        if adds {
            self.check_memory()?;
            self.check_disk()?;
        }
        let more = Amount { writes: 1, bytes: write.bytes_max() as u64 + previous_bytes };
        if adds || previous_bytes > 0 {
            let left = self.deadline.saturating_duration_since(self.began);
            if let Err(refused) = self.partition.check_room(node, backlog, more.bytes, left) {
                let retry_ms = PartitionAdmission::retry_ms(backlog);
                let advice = "send less at once or spread it over more nodes; deletes and reads go on";
                let message = format!("{}; try again in {retry_ms} ms, {advice}", refused.message);
                return Err(refused.error(ErrorKind::Overloaded, message).retry_after(retry_ms));
            }
        }
        if adds && let Err(shortage) = self.partition.node.memory.admit(more.bytes, node.bytes, &backlog.members) {
            return Err(self.short_of_memory(shortage));
        }
        Ok(more)
    }

    fn check_memory(&self) -> Result<(), Error> {
        let guard = &self.partition.node.memory;
        let is_full = guard.is_full();
        let member = self.full_member.filter(|(_, full)| *full == Full::Memory);
        if !is_full && member.is_none() {
            return Ok(());
        }
        let MemoryUse { rows, history, sessions, log, other, used, limit } = guard.uses();
        let what = match member.filter(|_| !is_full) {
            Some((member, _)) => format!("{member} has a replica of {}, and its memory is full", self.partition.id),
            None => format!(
                "the memory of this node is full: rows take {rows} bytes, history {history}, sessions {sessions}, logs {log} \
                 and the rest of the process {other}, and {limit} is its limit"
            ),
        };
        let advice = guard.uses().advice();
        let message = format!("{what}: {advice}; deletes and reads go on");
        let limit = if limit == 0 { u64::MAX } else { limit };
        let refused = Refused { budget: "memory", message: String::new(), limit, used };
        Err(refused.error(ErrorKind::MemoryFull, message).retry_after(RETRY_FULL_MS))
    }

    fn short_of_memory(&self, shortage: Shortage) -> Error {
        let who = match shortage {
            Shortage::Here => "this node".to_owned(),
            Shortage::At(member) => format!("{member}, which has a replica of {},", self.partition.id),
        };
        let message = format!(
            "{who} has too little memory left for more writes at once; try again in {RETRY_SHORT_MS} ms; deletes and reads go on"
        );
        refusal("free_memory", ErrorKind::Overloaded, message).retry_after(RETRY_SHORT_MS)
    }

    fn check_disk(&self) -> Result<(), Error> {
        let node = &self.partition.node;
        let member = self.full_member.filter(|(_, full)| *full == Full::Disk);
        if self.ignores_disk || member.is_none() && !node.is_disk_full() {
            return Ok(());
        }
        let (used, limit) = *node.disk.lock();
        let what = match member {
            Some((member, _)) => format!("{member} has a replica of {}, and its disk is full", self.partition.id),
            None => format!("this node needs {used} bytes on its disk, and {limit} is its limit"),
        };
        let message = format!("{what}: delete rows, make room on the disk or add nodes; deletes and reads go on");
        let error = refusal("disk", ErrorKind::DiskFull, message).retry_after(RETRY_FULL_MS);
        Err(if member.is_some() { error } else { error.with("limit", limit).with("used", used) })
    }
}

impl Drop for WritePermit {
    fn drop(&mut self) {
        if self.admitted.writes > 0 {
            self.partition.node.used.lock().subtract(self.admitted);
            self.partition.backlog.lock().leave(self.admitted, self.began.elapsed(), self.length);
        }
    }
}

impl Refused {
    fn error(self, kind: ErrorKind, message: String) -> Error {
        refusal(self.budget, kind, message).with("limit", self.limit).with("used", self.used)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use kv::{Action, Condition, Item, Op};
    use meridian_base::error::ErrorKind;

    fn item(action: Action) -> Item {
        Item { key: "a".into(), condition: Condition::Any, action, return_previous: false }
    }

    fn of(op: Op) -> kv::Write {
        kv::Write { session: None, op }
    }

    fn put(bytes: usize) -> kv::Write {
        of(Op::Single(item(Action::Put { value: Bytes::from(vec![0; bytes]) })))
    }

    fn delete() -> kv::Write {
        of(Op::Single(item(Action::Delete { must_exist: false })))
    }

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(5)
    }

    fn budget(refused: &Error) -> &str {
        &refused.metadata.iter().find(|(name, _)| name == "budget").expect("every refusal names its budget").1
    }

    fn used(admission: &Admission) -> u64 {
        admission.used.lock().writes
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_counts_until_its_permit_is_dropped() {
        let admission = Admission::new(Budgets { writes_max: 6, ..Budgets::default() });
        let (one, two) = (admission.for_partition(PartitionId(1)), admission.for_partition(PartitionId(2)));
        let mut first = one.permit(soon(), None);
        (0..3).for_each(|_| first.admit(&put(1), 0).unwrap());
        let refused = first.admit(&put(1), 0).unwrap_err();
        assert_eq!((refused.kind(), refused.outcome), (ErrorKind::Overloaded, Some(Outcome::NotApplied)));
        assert_eq!(budget(&refused), "partition_writes", "a partition can use half of the budget");
        let mut second = two.permit(soon(), None);
        (0..3).for_each(|_| second.admit(&put(1), 0).unwrap());
        assert_eq!(budget(&second.admit(&put(1), 0).unwrap_err()), "node_writes");
        assert_eq!(used(&admission), 6);
        drop(first);
        assert_eq!(used(&admission), 3);
        one.permit(soon(), None).admit(&put(1), 0).unwrap();
        drop(second);
        assert_eq!(*admission.used.lock(), Amount::default());
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_are_counted_and_deletes_are_never_refused() {
        let admission =
            Admission::new(Budgets { bytes_max: 20_000, memory_bytes_max: Some(1_000), ..Budgets::default() });
        let partition = admission.for_partition(PartitionId(1));
        let mut permit = partition.permit(soon(), None);
        permit.admit(&put(9_000), 0).unwrap();
        assert_eq!(budget(&permit.admit(&put(9_000), 0).unwrap_err()), "partition_bytes");
        admission.set_memory(MemoryUse { rows: 1_000, ..MemoryUse::default() }, 1_000, 1);
        assert!(admission.is_full());
        let refused = permit.admit(&put(1), 0).unwrap_err();
        assert_eq!((refused.kind(), refused.retry_after_ms), (ErrorKind::MemoryFull, 2_000));
        assert!(refused.message.contains("rows take 1000 bytes"), "{refused}");
        let put_and_delete = vec![item(Action::Delete { must_exist: true }), item(Action::Increment { delta: 1 })];
        assert_eq!(permit.admit(&of(Op::Batch(put_and_delete)), 0).unwrap_err().kind(), ErrorKind::MemoryFull);
        let all = Op::DeleteRange { span: meridian_base::key::Span::all(), tokens: None, versioned: false };
        let deletes = [delete(), of(Op::Batch(vec![item(Action::Delete { must_exist: true })])), of(all)];
        deletes.iter().for_each(|write| permit.admit(write, 0).unwrap());
        assert_eq!(used(&admission), 4, "deletes are counted");
        admission.set_memory(MemoryUse::default(), 999, 1);
        permit.admit(&put(1), 0).unwrap();
        let refused = partition.permit(soon(), Some((NodeId(3), Full::Memory))).admit(&put(1), 0).unwrap_err();
        assert!(
            refused.kind() == ErrorKind::MemoryFull && refused.message.starts_with("n3 has a replica of p1"),
            "{refused}"
        );
    }

    /// Admits `count` writes, which are answered together after `wait`.
    async fn admit_and_answer(partition: &PartitionAdmission, count: u64, wait: Duration) {
        let mut permit = partition.permit(soon(), None);
        (0..count).for_each(|_| permit.admit(&put(1), 0).unwrap());
        tokio::time::sleep(wait).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_would_wait_too_long_is_refused_until_the_backlog_is_shorter() {
        let partition = Admission::new(Budgets::default()).for_partition(PartitionId(1));
        admit_and_answer(&partition, 1_000, Duration::from_millis(800)).await;
        let mut backlog = partition.permit(soon(), None);
        // The backlog is empty now, so the first ones are accepted although the last ones waited long.
        let fits = (0..1_000).take_while(|_| backlog.admit(&put(1), 0).is_ok()).count();
        assert_eq!(fits, 626, "5 of 8 writes, because 500 ms are 5/8 of 800 ms, and the one that reaches the limit");
        let refused = backlog.admit(&put(1), 0).unwrap_err();
        assert_eq!((budget(&refused), refused.retry_after_ms), ("queue_time", 500), "{refused}");
        assert_eq!(
            budget(&partition.permit(Instant::now() + Duration::from_millis(900), None).admit(&put(1), 0).unwrap_err()),
            "deadline"
        );
        partition.set_travel_time(Duration::from_millis(700));
        backlog.admit(&put(1), 0).expect("slow syncs explain the wait");
        partition.set_travel_time(Duration::ZERO);
        backlog.admit(&delete(), 0).unwrap();
        tokio::time::sleep(Duration::from_secs(9)).await;
        assert_eq!(
            partition.permit(soon(), None).admit(&put(1), 0).unwrap_err().retry_after_ms,
            2_000,
            "no write was answered for 9 s"
        );
        drop(backlog);
        partition.permit(Instant::now() + Duration::from_millis(10), None).admit(&put(1), 0).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn after_quick_answers_a_long_backlog_is_accepted_again() {
        let partition = Admission::new(Budgets::default()).for_partition(PartitionId(1));
        admit_and_answer(&partition, 1_000, Duration::from_secs(2)).await;
        for _ in 0..30 {
            admit_and_answer(&partition, LOW_LOAD.writes, Duration::from_millis(10)).await;
        }
        let mut backlog = partition.permit(soon(), None);
        (0..PARTITION_WRITES_MAX).for_each(|_| backlog.admit(&put(1), 0).unwrap());
    }

    #[test]
    fn a_new_memory_limit_takes_effect() {
        let admission = Admission::new(Budgets::default());
        admission.set_memory(MemoryUse::default(), 500, 1);
        for (limit, is_full) in [(400, true), (600, false)] {
            admission.memory.resize(Limits { memory_bytes_max: Some(limit), ..Limits::default() });
            assert_eq!(admission.is_full(), is_full);
        }
    }
}
