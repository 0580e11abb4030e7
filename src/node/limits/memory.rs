//! Keeps a node and the other members of its partitions within their memory. [`super::memory_rule`] decides what fits.
//!
//! The heartbeat reads the memory of the process four times a second, and a fast load writes hundreds of megabytes in that
//! time. So writes count from their admission on:
//! * here, until a reading has seen them. When they have used up the headroom, the process is read again at once;
//! * for each other member, until its next ping. The ping says how much each leader may send it.

use super::{
    memory_rule::{Bounds, COPIES, Reading, Rule, Verdict},
    memory_table::FreeMemory,
    memory_use::MemoryUse,
};
use meridian_base::key::NodeId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Writes of up to each of these sizes have an allowance of their own, which larger ones cannot use up.
const SMALL_WRITE_BYTES: [u64; 2] = [16 << 10, super::request_ledger::SMALL_CALL_BYTES];
const SMALL_ALLOWANCE: u64 = 256 << 10;
/// This many bytes of refused writes in one heartbeat are a crowd. If other nodes forward them, no budget here counts them.
const CROWD_BYTES: u64 = 4 << 20;
/// Freed buffers stay resident for about this long.
const RETURNED_AFTER: Duration = Duration::from_secs(3);

/// Measures the process in which a node runs.
#[derive(Clone)]
pub struct Meter {
    /// Returns the anonymous bytes of the process, in memory or in swap. It must not wait.
    pub read: Arc<dyn Fn() -> Option<u64> + Send + Sync>,
    /// Returns the bytes of files on tmpfs that count for the same limit. `None`: the node keeps no files there.
    pub read_files: Option<Arc<dyn Fn() -> u64 + Send + Sync>>,
    /// Whether the anonymous bytes belong to this node alone: not to other nodes, to a program, or to files in memory.
    pub is_alone: bool,
}

/// The budgets that follow the memory of the machine. The fields are those of [`crate::Budgets`].
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Limits {
    pub(super) memory_bytes_max: Option<u64>,
    pub(super) process_bytes_max: Option<u64>,
    pub(super) history_bytes_max: u64,
}

/// Why a write has to wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Shortage {
    Here,
    At(NodeId),
}

/// The bytes of writes that a node can take until it is measured again.
#[derive(Clone, Copy, Debug)]
struct Allowance {
    bytes_max: u64,
    admitted: u64,
    /// The parts of them in small writes, by [`SMALL_WRITE_BYTES`].
    small: [u64; 2],
}

impl Allowance {
    const fn of(bytes_max: u64) -> Self {
        Self { bytes_max, admitted: 0, small: [0; 2] }
    }

    /// A write that is larger than the whole allowance fits if it is the only one.
    fn fits(&self, more: u64) -> bool {
        let is_exempt = || small_class(more).is_some_and(|class| self.small[class] < SMALL_ALLOWANCE);
        self.bytes_max > 0 && (self.admitted == 0 || self.admitted + more <= self.bytes_max || is_exempt())
    }

    fn add(&mut self, more: u64) {
        self.admitted += more;
        if let Some(class) = small_class(more) {
            self.small[class] += more;
        }
    }
}

/// The index in [`SMALL_WRITE_BYTES`] of a write with this size. `None`: it is large.
fn small_class(bytes: u64) -> Option<usize> {
    SMALL_WRITE_BYTES.iter().position(|bytes_max| bytes <= *bytes_max)
}

/// The memory of a node, and what the other nodes have told of theirs.
pub(crate) struct MemoryGuard(Mutex<State>);

struct State {
    limits: Limits,
    meter: Option<Meter>,
    began: Instant,
    reading: Reading,
    rule: Rule,
    verdict: Verdict,
    uses: MemoryUse,
    /// The bytes of the history before the current peak.
    history_at_rest: u64,
    /// When the buffers of clients were as large as the reading says.
    buffers_at: Instant,
    /// When clients last waited, or a node was last seen to catch up.
    strained_at: Option<Instant>,
    /// The bytes of the writes that were refused since the last heartbeat.
    refused_bytes: u64,
    /// Counts the writes that were unanswered at the last reading, or were admitted since.
    own: Allowance,
    others: BTreeMap<NodeId, Allowance>,
}

impl State {
    /// Reads the memory of the process, and judges it.
    fn measure(&mut self, unanswered: u64) {
        self.reading.resident = self.meter.as_ref().and_then(|meter| (meter.read)());
        self.reading.files = self.meter.as_ref().and_then(|meter| meter.read_files.as_ref()).map_or(0, |read| read());
        self.own.admitted = unanswered;
        self.judge();
    }

    fn judge(&mut self) {
        let Limits { memory_bytes_max, process_bytes_max, .. } = self.limits;
        let is_alone = self.meter.as_ref().is_some_and(|meter| meter.is_alone);
        let bounds = memory_bytes_max.map(|limit| Bounds { limit, process_bytes_max, is_alone });
        let now = self.began.elapsed();
        self.verdict = bounds.map_or_else(Verdict::default, |bounds| self.rule.judge(&bounds, &self.reading, now));
        self.own.bytes_max = self.verdict.headroom / COPIES;
    }

    /// The counted bytes, or more if the process is nearer to its ceiling than they are to the limit.
    fn used(&self) -> u64 {
        let left = self.verdict.below_ceiling.max(u64::from(!self.verdict.is_at_ceiling));
        self.reading.counted().max(self.limits.memory_bytes_max.unwrap_or(0).saturating_sub(left))
    }
}

impl MemoryGuard {
    pub(super) fn new(limits: Limits) -> Self {
        Self(Mutex::new(State {
            limits,
            meter: None,
            began: Instant::now(),
            reading: Reading::default(),
            rule: Rule::default(),
            verdict: Verdict::default(),
            uses: MemoryUse::default(),
            history_at_rest: 0,
            buffers_at: Instant::now(),
            strained_at: None,
            refused_bytes: 0,
            own: Allowance::of(u64::MAX),
            others: BTreeMap::new(),
        }))
    }

    /// Takes new limits for the memory and the history.
    pub(crate) fn resize(&self, limits: Limits) {
        let mut state = self.0.lock();
        state.limits = limits;
        state.judge();
    }

    /// From the next reading on, the resident bytes count too.
    pub(crate) fn set_meter(&self, meter: Meter) {
        self.0.lock().meter = Some(meter);
    }

    /// Takes what the replicas hold, and reads the process. `stored` is what counts of their rows and sessions.
    pub(super) fn measure(&self, uses: MemoryUse, stored: u64, replicas: u64, unanswered: u64) {
        let mut state = self.0.lock();
        state.reading = Reading { stored, log: uses.log, written: 0, replicas, ..state.reading };
        state.own.small = [0; 2];
        state.measure(unanswered);
        if !state.verdict.is_peak {
            state.history_at_rest = uses.history;
        }

        let known = uses.rows + uses.history + uses.sessions + uses.log;
        state.uses = MemoryUse { other: state.reading.resident.unwrap_or(0).saturating_sub(known), ..uses };
    }

    /// Takes the bytes of requests and answers, for the next reading.
    pub(super) fn note_buffers(&self, bytes: u64) {
        let mut state = self.0.lock();
        if bytes >= state.reading.buffers || state.buffers_at.elapsed() >= RETURNED_AFTER {
            state.reading.buffers = bytes;
            state.buffers_at = Instant::now();
        }
    }

    /// Takes whether clients wait or any node catches up, and whether this one does, for the next reading.
    pub(crate) fn note_strain(&self, is_strained: bool, is_catching_up: bool) {
        let mut state = self.0.lock();
        state.reading.is_catching_up = is_catching_up;

        let has_crowd = std::mem::take(&mut state.refused_bytes) >= CROWD_BYTES;
        state.strained_at = (is_strained || has_crowd).then(Instant::now).or(state.strained_at);
        state.reading.is_strained = state.strained_at.is_some_and(|at| at.elapsed() < RETURNED_AFTER);
    }

    /// What the buffers of clients can share.
    pub(super) fn free_memory(&self) -> FreeMemory {
        self.0.lock().verdict.free
    }

    /// The memory that the kernel allows the process, if that is known.
    pub(crate) fn process_bytes_max(&self) -> Option<u64> {
        self.0.lock().limits.process_bytes_max
    }

    /// The memory that the kernel would give to more files on tmpfs now. `None`: the node keeps none there.
    pub(crate) fn bytes_for_files(&self) -> Option<u64> {
        let state = self.0.lock();
        let meter = state.meter.as_ref()?;
        let used = meter.read_files.as_ref()?() + (meter.read)()?;
        Some(state.limits.process_bytes_max?.saturating_sub(used))
    }

    /// The bytes that rows may still take, as of the last reading.
    pub(crate) fn spare_bytes(&self) -> u64 {
        self.free_memory().spare
    }

    /// Measures the process now. 0 if that is not possible.
    pub(crate) fn read_resident_bytes(&self) -> u64 {
        self.0.lock().meter.as_ref().and_then(|meter| (meter.read)()).unwrap_or(0)
    }

    /// The memory by use, and how much of the limit is used.
    pub(crate) fn uses(&self) -> MemoryUse {
        let state = self.0.lock();
        MemoryUse { used: state.used(), limit: state.limits.memory_bytes_max.unwrap_or(0), ..state.uses }
    }

    /// The bytes that the node may still take. `None`: it has no limit. `uncounted` are rows that no replica has yet.
    pub(crate) fn free_bytes(&self, uncounted: u64) -> Option<u64> {
        let state = self.0.lock();
        Some(state.limits.memory_bytes_max?.saturating_sub(state.used().max(state.reading.counted() + uncounted)))
    }

    /// Whether the node accepts only reads and deletes.
    pub(crate) fn is_full(&self) -> bool {
        self.free_bytes(0) == Some(0)
    }

    /// Whether other leaders must stop their writes. A node that catches up may exceed its limit by an eighth, because it can have
    /// rows that the others have deleted.
    pub(crate) fn stops_others(&self) -> bool {
        let state = self.0.lock();
        let Some(limit) = state.limits.memory_bytes_max else { return false };

        let excess = if state.reading.is_catching_up { limit / 8 } else { 0 };
        state.verdict.is_at_ceiling || state.reading.counted() >= limit.saturating_add(excess)
    }

    /// Whether clients or transfers take memory that will return.
    pub(crate) fn is_peak(&self) -> bool {
        self.0.lock().verdict.is_peak
    }

    /// Whether rows and sessions leave less than a sixteenth of the limit.
    pub(crate) fn is_almost_full(&self) -> bool {
        let state = self.0.lock();
        state.limits.memory_bytes_max.is_some_and(|most| state.reading.stored >= most - most / 16)
    }

    /// Whether the node is full, and would stay so if its clients left.
    pub(crate) fn is_full_at_rest(&self) -> bool {
        let state = self.0.lock();
        let Verdict { is_at_ceiling, is_peak, .. } = state.verdict;
        is_at_ceiling && !is_peak || state.limits.memory_bytes_max.is_some_and(|most| state.reading.counted() >= most)
    }

    /// The resident bytes of the process, if they belong to this node alone.
    pub(crate) fn own_resident_bytes(&self) -> Option<u64> {
        let state = self.0.lock();
        state.reading.resident.filter(|_| state.meter.as_ref().is_some_and(|meter| meter.is_alone))
    }

    /// Whether the node accepts no writes because of its resident bytes.
    pub(crate) fn is_short(&self) -> bool {
        self.0.lock().verdict.below_ceiling == 0
    }

    /// How many bytes of logs may stay in memory beside these counted bytes. `None`: all, because there is enough room.
    pub(crate) fn log_bytes_max(&self, counted: u64) -> Option<u64> {
        let state = self.0.lock();
        let limit = state.limits.memory_bytes_max?;
        let left = limit.saturating_sub(counted).min(state.verdict.below_ceiling);
        (left <= limit / 8).then_some(limit / 16)
    }

    /// How many bytes of replaced rows may be remembered. It is less if little room is left: history goes before a write is
    /// refused.
    pub(crate) fn history_bytes_max(&self) -> u64 {
        let state = self.0.lock();
        let Limits { memory_bytes_max, history_bytes_max, .. } = state.limits;
        let Some(limit) = memory_bytes_max else { return history_bytes_max };

        let Verdict { free, is_peak, headroom, .. } = state.verdict;
        let beside_process = free.spare.saturating_add(state.uses.history) / 2;
        // A peak only keeps the history from growing.
        let kept = if is_peak && headroom > 0 { state.history_at_rest } else { 0 };
        history_bytes_max.min(limit.saturating_sub(state.reading.counted()) / 2).min(beside_process.max(kept))
    }

    /// Whether this limit of the history is less than the setting.
    pub(crate) fn is_below_history_setting(&self, bytes_max: u64) -> bool {
        bytes_max < self.0.lock().limits.history_bytes_max
    }

    /// The bytes of writes that each of the leaders of this node's replicas may admit until the next ping. `None`: any.
    pub(crate) fn allowance_of_each(&self, leaders: usize) -> Option<u64> {
        let headroom = self.0.lock().verdict.headroom;
        (headroom < u64::MAX).then(|| headroom / COPIES / leaders.max(1) as u64)
    }

    /// Takes the allowance that another node has sent with its ping.
    pub(crate) fn renew_allowance(&self, from: NodeId, bytes_max: Option<u64>) {
        let others = &mut self.0.lock().others;
        match bytes_max {
            Some(bytes_max) => others.insert(from, Allowance::of(bytes_max)),
            None => others.remove(&from),
        };
    }

    /// Forgets the allowances of nodes that are out of contact, so that writes go on without them.
    pub(crate) fn keep_allowances(&self, is_alive: impl Fn(NodeId) -> bool) {
        let nodes = Vec::from_iter(self.0.lock().others.keys().copied());
        for node in nodes.into_iter().filter(|node| !is_alive(*node)) {
            self.renew_allowance(node, None);
        }
    }

    /// Counts a write of `more` bytes for a partition with these other members. `unanswered` is the size of the node's
    /// other unanswered writes.
    pub(super) fn admit(&self, more: u64, unanswered: u64, members: &[NodeId]) -> Result<(), Shortage> {
        let mut state = self.0.lock();
        if !state.own.fits(more) && state.own.admitted > unanswered {
            state.measure(unanswered);
        }

        let is_used_up = |member: &&NodeId| state.others.get(member).is_some_and(|allowance| !allowance.fits(more));
        let of_member = members.iter().find(is_used_up).map(|member| Shortage::At(*member));
        if let Some(shortage) = (!state.own.fits(more)).then_some(Shortage::Here).or(of_member) {
            state.refused_bytes += more;
            return Err(shortage);
        }

        state.own.add(more);
        state.reading.written += more;
        for member in members {
            state.others.entry(*member).and_modify(|allowance| allowance.add(more));
        }
        Ok(())
    }
}

impl fmt::Debug for MemoryGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.uses().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};

    const MIB: u64 = 1 << 20;

    /// A node with 100 MiB of rows and a limit of 256 MiB, so writes stop at 302 MiB. Also returns its resident bytes.
    fn guard() -> (MemoryGuard, Arc<AtomicU64>) {
        let guard = MemoryGuard::new(Limits {
            memory_bytes_max: Some(256 * MIB),
            history_bytes_max: 64 * MIB,
            ..Limits::default()
        });
        let resident = Arc::new(AtomicU64::new(200 * MIB));
        let seen = Arc::clone(&resident);
        guard.set_meter(Meter {
            read: Arc::new(move || Some(seen.load(Ordering::Relaxed))),
            read_files: None,
            is_alone: true,
        });
        guard.measure(MemoryUse { rows: 100 * MIB, history: 40 * MIB, ..MemoryUse::default() }, 100 * MIB, 0, 0);
        (guard, resident)
    }

    #[tokio::test(start_paused = true)]
    async fn a_load_between_two_heartbeats_stops_at_the_ceiling() {
        let (guard, resident) = guard();
        assert_eq!(guard.uses().other, 60 * MIB);
        let unanswered = (0..1_000).take_while(|count| guard.admit(MIB, count * MIB, &[]).is_ok()).count();
        assert_eq!(unanswered, 34, "a third of the room");
        for _ in (0..1_000).take_while(|_| guard.admit(MIB, 0, &[]).is_ok()) {
            resident.fetch_add(2 * MIB, Ordering::Relaxed);
        }
        assert!((302..312).contains(&(resident.load(Ordering::Relaxed) / MIB)), "{resident:?}");
        assert!(guard.is_short() && !guard.is_full());
        assert_eq!((guard.history_bytes_max(), guard.log_bytes_max(0)), (20 * MIB, Some(16 * MIB)));
        tokio::time::advance(Duration::from_secs(3)).await;
        guard.measure(MemoryUse::default(), 100 * MIB, 0, 0);
        assert!(guard.is_full() && guard.uses().used == guard.uses().limit);
    }

    #[tokio::test(start_paused = true)]
    async fn a_load_after_a_deletion_passes_the_ceiling_only_while_the_node_holds_little() {
        let (guard, resident) = guard();
        resident.store(320 * MIB, Ordering::Relaxed);
        for (stored_mib, expected_mib) in [(10, 6), (0, 16), (15, 1)] {
            guard.measure(MemoryUse::default(), stored_mib * MIB, 0, 0);
            let admitted_mib = (0..1_000).take_while(|_| guard.admit(MIB, 0, &[]).is_ok()).count();
            assert_eq!(admitted_mib, expected_mib);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_peak_costs_neither_history_nor_dropped_keyspaces() {
        let (guard, resident) = guard();
        resident.store(330 * MIB, Ordering::Relaxed);
        for _ in 0..30 {
            tokio::time::advance(Duration::from_secs(1)).await;
            guard.note_buffers(10 * MIB);
            guard.measure(guard.uses(), 100 * MIB, 0, 0);
            assert_eq!((guard.history_bytes_max(), guard.is_full_at_rest()), (40 * MIB, false));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_crowd_of_refused_writes_is_a_peak_in_which_small_ones_go_on() {
        let (guard, resident) = guard();
        resident.store(320 * MIB, Ordering::Relaxed);
        guard.measure(guard.uses(), 100 * MIB, 0, 0);
        for (writers, is_peak) in [(1, false), (5, true)] {
            assert!((0..writers).all(|_| guard.admit(MIB, 0, &[]).is_err()));
            guard.note_strain(false, false);
            guard.measure(guard.uses(), 100 * MIB, 0, 0);
            assert_eq!(guard.admit(1, 0, &[]).is_ok(), is_peak);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_member_that_catches_up_stops_no_writes_until_it_is_far_above_its_limit() {
        let (guard, _) = guard();
        let stops = [(true, 260), (true, 288), (false, 260)].map(|(is_catching_up, stored_mib)| {
            guard.note_strain(true, is_catching_up);
            guard.measure(MemoryUse::default(), stored_mib * MIB, 0, 0);
            guard.stops_others()
        });
        assert_eq!(stops, [false, true, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_gets_no_more_than_it_has_allowed() {
        let (guard, _) = guard();
        let members = [NodeId(2), NodeId(3)];
        guard.renew_allowance(NodeId(3), Some(2 * MIB));
        let admitted = [0; 3].map(|_| guard.admit(MIB, 0, &members));
        assert_eq!(admitted, [Ok(()), Ok(()), Err(Shortage::At(NodeId(3)))]);
        assert_eq!(guard.admit(MIB, 0, &members[..1]), Ok(()), "other partitions go on");
        guard.renew_allowance(NodeId(3), Some(1));
        assert_eq!(guard.admit(MIB, 0, &members), Ok(()), "one large write fits");
        let small = (0..1_000).take_while(|_| guard.admit(1 << 10, 0, &members).is_ok()).count();
        assert_eq!(small, 256, "it leaves small ones their own allowance");
        let medium = (0..1_000).take_while(|_| guard.admit(32 << 10, 0, &members).is_ok()).count();
        assert_eq!(medium, 8);
        guard.keep_allowances(|node| node != NodeId(3));
        assert_eq!(guard.admit(MIB, 0, &members), Ok(()), "a dead node stops no write");
    }
}
