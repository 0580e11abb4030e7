//! Measures the memory of a node with each heartbeat, and shrinks logs and histories while it is scarce.

use super::{
    census::Census,
    defragment::{Defragmenter, Sample},
    retention,
    tidying::Tidying,
};
use crate::{MemoryUse, Meter, Node, Partition, ROW_BYTES};
use meridian_base::key::NodeId;
use meridian_placement::diagnosis::Kind;
use meridian_telemetry as telemetry;
use std::{collections::BTreeSet, sync::Arc};

/// The doctor tells of waiting clients after this many heartbeats (3 s).
const WAITING_BEATS_TOLD: u32 = 12;
/// It goes on for at most this many heartbeats (10 s) after their wait.
const WAITING_BEATS_MAX: u32 = 40;

impl Node {
    /// Lets the resident bytes of the process count for the memory limit, besides the bytes of rows and logs.
    pub fn measure_process(&self, meter: Meter) {
        self.admission.memory.set_meter(meter);
    }

    /// The bytes that this node may still take for rows. `None`: it has no limit.
    #[must_use]
    pub fn free_memory_bytes(&self) -> Option<u64> {
        self.admission.memory.free_bytes(0)
    }

    /// What the memory of this node is used for, as of the last heartbeat.
    #[must_use]
    pub fn memory_use(&self) -> MemoryUse {
        self.admission.memory.uses()
    }

    /// The same of any node. `None` if this one does not hear it.
    #[must_use]
    pub fn memory_use_of(&self, node: NodeId) -> Option<MemoryUse> {
        if node == self.id() {
            return Some(self.memory_use());
        }
        self.conditions.told_by(node, |told| told.memory)?.filter(|_| self.liveness.is_heard(node))
    }
}

/// Logs when the memory becomes full, and when it has room again.
#[derive(Default)]
pub(super) struct Watch {
    was_full: bool,
    /// Rises with each heartbeat at which clients wait for memory, and falls with each other one.
    waiting_beats: u32,
    defragmenter: Defragmenter,
    tidying: Tidying,
}

impl Watch {
    /// Measures, and tells the result to [`crate::limits::memory`], the other nodes, the metrics and the log.
    pub(super) fn look(&mut self, node: &Node, census: &Census, examined: &[Arc<Partition>]) {
        let guard = &node.admission.memory;
        measure(node, census);
        retention::limit_memory(node, census, examined);
        guard.keep_allowances(|other| node.liveness.is_alive(other));
        let raft = &node.replicas.raft;
        let free = guard.free_bytes(raft.incoming().held_bytes);
        // The rows of replicas that are not open yet will need that memory.
        raft.set_free_memory(free.map_or(u64::MAX, |bytes| if node.is_opening() { 0 } else { bytes }));
        let mut leaders = BTreeSet::new();
        leaders.extend(census.all().iter().filter_map(|figures| figures.leader));
        let allowance = guard.allowance_of_each(leaders.len());
        let uses = guard.uses();
        let dead = census.all().iter().map(|figures| figures.gauges.dead_bytes).sum();
        let loose = guard.own_resident_bytes().map(|_| uses.other);
        let is_short = guard.is_short();
        self.defragmenter.look(node, Sample { rows: uses.rows, dead, loose, is_short, is_peak: guard.is_peak() });
        self.tidying.look(node, census);
        self.report_waiting_clients(node);
        node.conditions.update(|own| {
            own.memory = Some(uses);
            own.write_allowance = allowance;
        });
        for (name, bytes) in uses.by_name() {
            metrics::gauge!(telemetry::MEMORY_BYTES, "use" => name).set(bytes as f64);
        }
        let is_full = guard.is_full();
        let MemoryUse { rows, history, sessions, log, other, limit, .. } = uses;
        match (std::mem::replace(&mut self.was_full, is_full), is_full) {
            (false, true) => tracing::warn!(
                limit,
                rows,
                history,
                sessions,
                log,
                other,
                "the memory is full; partitions here accept only reads and deletes"
            ),
            (true, false) => tracing::info!("the memory has room again"),
            _ => {}
        }
    }

    fn report_waiting_clients(&mut self, node: &Node) {
        let of_requests = node.request_budget().is_exhausted().then_some("large requests arrive faster than they fit");
        let of_answers = (!node.response_budget().has_room()).then_some("unread answers have used up their budget");

        if let Some(cause) = of_answers.or(of_requests) {
            self.waiting_beats = WAITING_BEATS_MAX.min(self.waiting_beats + 1);
            if self.waiting_beats == WAITING_BEATS_TOLD {
                node.set_host_fault(Kind::ClientsWait, Some(cause));
            }
        } else if self.waiting_beats > 0 {
            self.waiting_beats -= 1;
            if self.waiting_beats == 0 {
                node.set_host_fault(Kind::ClientsWait, None);
            }
        }
    }
}

/// Adds up what the replicas hold. If memory is scarce, most of the logs leave it first. Otherwise the logs of many
/// partitions could fill it, even without any rows.
fn measure(node: &Node, census: &Census) {
    let mut uses = MemoryUse::default();
    let mut stored = 0;
    for gauges in census.all().iter().map(|figures| &figures.gauges) {
        uses.rows += gauges.held_bytes;
        uses.history += gauges.history_bytes;
        uses.sessions += gauges.session_bytes;
        // A deletion makes room at once, so dead bytes do not count.
        // Rows never count for more than operators can plan with. The rest shows in the resident bytes.
        stored +=
            (gauges.held_bytes - gauges.dead_bytes).min(gauges.bytes + gauges.rows * ROW_BYTES) + gauges.session_bytes;
    }
    uses.log = census.all().iter().map(|figures| figures.log_bytes).sum();
    if let Some(most) = node.admission.memory.log_bytes_max(stored + uses.log) {
        let partitions = node.partitions();
        let share = most / partitions.len().max(1) as u64;
        partitions.iter().for_each(|partition| partition.group().shrink_log_memory(share));
        uses.log = partitions.iter().map(|partition| partition.group().log_memory_bytes()).sum();
    }
    node.admission.set_memory(uses, stored, census.all().len() as u64);
}
