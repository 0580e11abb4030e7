//! Copies the rows of a node to new memory when the allocator keeps much more than they need.
//!
//! The allocator returns a page to the system only when all of it is free. After many rows were deleted, the survivors can keep
//! most pages. A *pass* copies all rows, block by block ([`meridian_kv::Store::repack`]). The copies lie close together, so
//! the old pages become free.
//!
//! The allocator does not say how much is lost in this way. So the node looks at its *loose* bytes: the resident bytes for which it
//! knows no use. Some of these are needed, for example by connections. The *floor* estimates them: it is the lowest amount that the
//! node has seen, and a pass that frees little raises it. A pass is due when the loose bytes stay well above the floor.
//!
//! A node that shares its process cannot measure loose bytes. It takes the bytes by which its rows have shrunk instead.

use crate::{Node, Partition, limits::admission::Admission};
use bytes::Bytes;
use meridian_base::effort;
use meridian_env as env;
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{task::JoinHandle, time::Instant};

/// The allocator returns free pages within this time. So a pass waits this long before it begins, and before it is judged.
const SETTLE: Duration = Duration::from_secs(3);
/// Old pages stay resident for a second. So a pass waits for them when the process has grown by a quarter of its spare memory, or by this.
const GROWTH_MIN: u64 = 6 << 20;
const RETURN_PAUSE: Duration = Duration::from_millis(100);
const RETURN_PAUSES_MAX: usize = 16;
/// A smaller gain is not worth a pass.
const GAIN_MIN: u64 = 4 << 20;
/// A pass may copy this many bytes for each one that it is expected to free; the second number applies while writes are refused.
const COPIED_PER_GAINED: [u64; 2] = [8, 64];

/// The memory of a node at one moment, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// What the rows hold.
    pub(super) rows: u64,
    /// The part of that which a pass surely frees.
    pub(super) dead: u64,
    /// `None` if the node shares its process.
    pub(super) loose: Option<u64>,
    /// Whether the node refuses writes because of its resident bytes.
    pub(super) is_short: bool,
    /// Whether clients or transfers explain the loose bytes. The copies of a pass would only add to them.
    pub(super) is_peak: bool,
}

/// Decides when a pass is due.
#[derive(Debug, Default)]
struct Rule {
    /// The most bytes that the rows have held.
    rows_max: u64,
    floor: Option<u64>,
    /// A pass has looked worthwhile at each sample since this time.
    worthwhile_since: Option<Instant>,
    /// The loose bytes and the rows at the beginning of the last pass, until it has been judged.
    last_pass: Option<(u64, u64)>,
}

impl Rule {
    /// Takes a sample that was made while no pass ran or settled. Returns whether a pass begins now.
    fn is_due(&mut self, sample: Sample, now: Instant) -> bool {
        self.rows_max = self.rows_max.max(sample.rows);
        let loose = sample.loose.unwrap_or(self.rows_max - sample.rows);
        let gain_min = GAIN_MIN.max(sample.rows / COPIED_PER_GAINED[usize::from(sample.is_short)]);
        // Rows that were deleted during the pass have left new holes, so that pass says nothing about the floor.
        let has_freed_little = |(loose_before, rows_before): (u64, u64)| {
            loose + gain_min > loose_before && sample.rows + gain_min > rows_before
        };
        let is_needed = self.last_pass.take().is_some_and(has_freed_little);
        let floor = self.floor.filter(|_| !is_needed).map_or(loose, |floor| floor.min(loose));
        self.floor = Some(floor);
        // The store frees its dead bytes by itself, unless there is no room to wait for that.
        let gain = loose - floor + if sample.is_short { sample.dead } else { 0 };
        if gain < gain_min || sample.is_peak && !sample.is_short {
            self.worthwhile_since = None;
            return false;
        }
        let is_due = now >= *self.worthwhile_since.get_or_insert(now) + SETTLE;
        if is_due {
            self.last_pass = Some((loose, sample.rows));
        }
        is_due
    }
}

/// Runs the passes of a node, one at a time.
#[derive(Debug, Default)]
pub(super) struct Defragmenter {
    rule: Rule,
    pass: Option<JoinHandle<()>>,
}

impl Defragmenter {
    /// Begins a pass if one is due.
    pub(super) fn look(&mut self, node: &Node, sample: Sample) {
        if self.pass.as_ref().is_none_or(JoinHandle::is_finished) && self.rule.is_due(sample, Instant::now()) {
            tracing::debug!(?sample, "the rows are copied to new memory");
            let partitions = node.partitions().iter().map(Arc::downgrade).collect();
            self.pass = Some(env::spawn(pass(partitions, Arc::clone(&node.admission))));
        }
    }
}

/// Copies the rows of these partitions. It keeps none of them open.
async fn pass(partitions: Vec<Weak<Partition>>, admission: Arc<Admission>) {
    let memory = &admission.memory;
    let mut lowest = u64::MAX;
    for partition in partitions {
        let mut next = Some(Bytes::new());
        while let Some((from, partition)) = next.take().zip(partition.upgrade()) {
            partition.group().until_free().await;
            partition.group().change_local(|machine| next = machine.repack(&from, effort::QUOTA_BYTES as usize));
            drop(partition);
            tokio::time::sleep(effort::PAUSE).await;
            lowest =
                limit_growth(lowest, GROWTH_MIN.max(memory.spare_bytes() / 4), || memory.read_resident_bytes()).await;
        }
    }
    tokio::time::sleep(SETTLE).await;
}

/// Waits a while if the process is more than `growth_max` above its `lowest` size. Returns the size to compare with next time.
async fn limit_growth(lowest: u64, growth_max: u64, resident_bytes: impl Fn() -> u64) -> u64 {
    for _ in 0..RETURN_PAUSES_MAX {
        let resident = resident_bytes();
        if resident.saturating_sub(lowest) <= growth_max {
            return lowest.min(resident);
        }
        tokio::time::sleep(RETURN_PAUSE).await;
    }

    // The growth has another cause.
    resident_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pass_waits_for_its_old_pages_but_not_for_ever() {
        for (returned_after_ms, expected) in [(0, (0, 90)), (1_000, (1_000, 90)), (9_000, (1_600, 120))] {
            let began = Instant::now();
            let resident = || if began.elapsed().as_millis() < returned_after_ms { 120 } else { 90 };
            let lowest = limit_growth(100, 10, resident).await;
            assert_eq!((began.elapsed().as_millis(), lowest), expected);
        }
    }

    const MIB: u64 = 1 << 20;

    /// A rule that gets a sample each second.
    struct Watched {
        rule: Rule,
        now: Instant,
    }

    impl Watched {
        /// A node that has loaded 800 MiB of rows.
        fn loaded(loose_mib: Option<u64>) -> Self {
            let mut watched = Self { rule: Rule::default(), now: Instant::now() };
            assert!(!watched.begins_pass(sample(0, loose_mib)) && !watched.begins_pass(sample(800, loose_mib)));
            watched
        }

        /// Whether a pass begins within this many seconds.
        fn begins_pass_within(&mut self, seconds: u64, sample: Sample) -> bool {
            (0..seconds).any(|_| {
                self.now += Duration::from_secs(1);
                self.rule.is_due(sample, self.now)
            })
        }

        fn begins_pass(&mut self, sample: Sample) -> bool {
            self.begins_pass_within(60, sample)
        }
    }

    fn sample(rows_mib: u64, loose_mib: Option<u64>) -> Sample {
        Sample { rows: rows_mib * MIB, dead: 0, loose: loose_mib.map(|mib| mib * MIB), is_short: false, is_peak: false }
    }

    #[test]
    fn passes_go_on_while_they_free_memory() {
        let mut node = Watched::loaded(Some(30));
        assert!(!node.begins_pass(sample(800, Some(100))), "little beside the rows");
        let passes = [600, 60, 55, 55].map(|loose| node.begins_pass(sample(80, Some(loose))));
        assert_eq!(passes, [true, true, false, false]);
    }

    #[test]
    fn memory_that_the_allocator_returns_by_itself_causes_no_pass() {
        let mut node = Watched::loaded(Some(30));
        assert!(!node.begins_pass_within(2, sample(80, Some(750))));
        assert!(!node.begins_pass(sample(80, Some(32))));
    }

    #[test]
    fn a_pass_beside_deletions_is_repeated() {
        let mut node = Watched::loaded(Some(30));
        let passes = [400, 80, 80].map(|rows| node.begins_pass(sample(rows, Some(300))));
        assert_eq!(passes, [true, true, false]);
    }

    #[test]
    fn a_node_that_refuses_writes_frees_its_dead_bytes() {
        let mut node = Watched::loaded(Some(30));
        let deleted = Sample { dead: 20 * MIB, ..sample(800, Some(30)) };
        assert!(!node.begins_pass(deleted));
        assert!(!node.begins_pass(Sample { is_peak: true, ..sample(800, Some(300)) }));
        assert!(node.begins_pass(Sample { is_short: true, ..deleted }));
        assert!(!node.begins_pass(Sample { is_short: true, ..sample(780, Some(30)) }));
    }

    #[test]
    fn in_a_shared_process_a_pass_follows_when_the_rows_have_shrunk() {
        let mut node = Watched::loaded(None);
        let passes = [780, 80, 80, 700, 80].map(|rows| node.begins_pass(sample(rows, None)));
        assert_eq!(passes, [false, true, false, false, true]);
    }
}
