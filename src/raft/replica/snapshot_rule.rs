//! Decides which replicas of a node take a snapshot. This is the only place that does, and it is pure.
//!
//! # Debt
//!
//! A replica's [debt](Debt) is what a start would read beyond its present rows: the log since its snapshot, and the part of
//! the snapshot that was deleted, has expired or has gone to the child of a split. A new snapshot costs the rows, and clears
//! the debt. So a snapshot is due when the debt has reached `snapshot_bytes`, and this multiple of the rows:
//!
//! | the replica | multiple | why |
//! |---|---|---|
//! | is written to, and the node's log is short | 16, but half of `log_node_bytes` is enough | the snapshot costs next to nothing |
//! | is written to | 1 | an overwritten byte is written twice; with a half it would be three times |
//! | is idle | 1/4 | otherwise the debt would stay until the next write |
//! | is on a scarce disk | 1/4, and 1/16 if it is idle | only a snapshot frees room, so 1 MiB is enough |
//! | is on a full disk | 1/64 | the same, and 32 KiB are enough |
//!
//! The log of a replica that only grows never catches up with its rows, and one core would replay all of it at a start. So from
//! [`LONG_DEBT_BYTES`] on, a debt as large as the stored snapshot is enough. Each of these snapshots is twice as large as the
//! last, so together they write a loaded row at most twice.
//!
//! All replicas of a partition have the same debt. If they wrote their snapshots together, every quorum would have a busy disk. So
//! each replica that is written to waits for up to a quarter more debt, by its [`stagger`].
//!
//! # The budget of the node
//!
//! A thousand small partitions would each stay below `snapshot_bytes`, and keep gigabytes together. So the sum of all debts has
//! a [budget](Budget). Above it there is no minimum: the replicas that hold the oldest segment of the log take a snapshot, and
//! then those with the largest debts, until the rest fits.

use crate::{config::RaftConfig, storage::growth::Growth};
use meridian_base::key::ReplicaId;
use std::cmp::Reverse;

/// Against the rows, an entry counts this much more than its size: a start applies many small entries slowly, and each has a
/// place in two indexes in memory.
const ENTRY_COST_BYTES: u64 = 896;

/// While the node's log is short, a replica that is written to waits for a debt of this many times its rows.
const CHEAP_TIMES: u64 = 16;

/// One core replays this much log in about ten seconds. It reads a snapshot of the same rows three times as fast.
const LONG_DEBT_BYTES: u64 = 1 << 30;

/// A quiet node's debt may be its rows divided by this, and a little more. A start reads the log twice, and its files have up
/// to half as much again. So the start reads less than one and a half times the rows.
const QUIET_PART: u64 = 6;

/// A receiver gets a new snapshot if the stored one and the log exceed the rows by the rows divided by this.
const TRANSFER_PART: u64 = 8;

/// The unit of [`stagger`]: this many are the whole debt.
const STAGGER_SCALE: u64 = 256;

/// How much more debt a replica waits for, from 0 to a quarter of [`STAGGER_SCALE`]. Replicas of one partition mostly have
/// successive ids, which Fibonacci hashing spreads far apart.
pub(crate) const fn stagger(replica: ReplicaId) -> u64 {
    const BITS: u32 = (STAGGER_SCALE / 4).ilog2();
    replica.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> (u64::BITS - BITS)
}

/// How much room the disk of a node has left.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Room {
    /// Logs may grow as the settings say.
    #[default]
    Enough,
    /// Replicas take snapshots early and one at a time, and keep little of their logs.
    Scarce,
    /// Writes of clients are refused. Replicas keep even less.
    Full,
}

/// What a replica has on the disk, beside what it needs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Debt {
    /// Size of a snapshot that is taken now.
    pub(crate) rows: u64,
    /// Size of the stored snapshot, estimated in the same way.
    pub(crate) stored: u64,
    /// The entries since the stored snapshot.
    pub(crate) log: Growth,
}

impl Debt {
    const fn dead_bytes(&self) -> u64 {
        self.stored.saturating_sub(self.rows)
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.log.bytes + self.dead_bytes()
    }

    /// The debt as it is compared with the rows.
    const fn cost(&self) -> u64 {
        self.bytes() + self.log.entries * ENTRY_COST_BYTES
    }

    /// Whether snapshots fall behind the writes. Then a snapshot does not pause, and a split for size waits for it.
    pub(crate) fn is_overdue(&self, config: &RaftConfig) -> bool {
        self.bytes() > (2 * self.rows).max(Budget::least(config))
    }

    /// Whether a replica that is about to get the stored snapshot should wait for a new one. If the last receiver has just
    /// got a new one (`is_repeated`), the log counts only if it doubles the transfer: writes would otherwise cause a snapshot
    /// for each attempt.
    pub(crate) fn is_stale_for_transfer(&self, config: &RaftConfig, is_repeated: bool) -> bool {
        let surplus = (self.stored + self.log.bytes).saturating_sub(self.rows);
        let surplus = if is_repeated && surplus < self.rows { self.dead_bytes() } else { surplus };
        surplus >= (self.rows / TRANSFER_PART).max(config.snapshot_bytes / 64).max(1)
    }
}

/// Whether a replica can take a snapshot now.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Readiness {
    #[default]
    Ready,
    /// It is taking one.
    Taking,
    /// Its log is needed for a child, or its last snapshot has just failed.
    Blocked,
}

/// What the rule knows of a replica.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicaFacts {
    pub(crate) debt: Debt,
    pub(crate) readiness: Readiness,
    /// It has applied no entry for some seconds.
    pub(crate) is_idle: bool,
    /// Something waits for its next snapshot: the parent of a child that has none, or a receiver.
    pub(crate) is_awaited: bool,
    /// It held the oldest segment of the log when the node was above its budget, and has taken no snapshot since. All such
    /// replicas take one, although the first ones bring the node below the budget: only then is the segment free.
    pub(crate) holds_oldest: bool,
    /// See [`stagger`].
    pub(crate) stagger: u64,
}

impl ReplicaFacts {
    pub(crate) fn is_taking(&self) -> bool {
        self.readiness == Readiness::Taking
    }
}

/// What the rule knows of the node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NodeFacts {
    pub(crate) room: Room,
    /// Next to nothing was written for some seconds.
    pub(crate) is_quiet: bool,
}

/// How much debt all replicas of a node may have together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    bytes: u64,
    /// Even above the budget, a snapshot must clear a debt of the rows divided by this. The smaller debts fit together.
    part: u64,
}

impl Budget {
    /// The budget of a node without rows that is written to.
    fn least(config: &RaftConfig) -> u64 {
        config.log_node_bytes.max(config.snapshot_bytes.saturating_mul(4))
    }

    /// Bytes that all replicas may keep before their snapshots, for members that lack them. Beyond that, the longest logs are
    /// purged. A quiet node keeps as much as a busy one, so that a member can be away for a restart.
    pub(crate) fn for_absent_members(config: &RaftConfig, replicas: &[ReplicaFacts]) -> u64 {
        let rows = replicas.iter().map(|replica| replica.debt.rows).sum();
        Self::of(config, NodeFacts::default(), rows).bytes.max(config.log_bytes_max)
    }

    /// The budget of a node with this many bytes of `rows`.
    fn of(config: &RaftConfig, node: NodeFacts, rows: u64) -> Self {
        if node.is_quiet || node.room != Room::Enough {
            Self { bytes: config.snapshot_bytes.saturating_mul(2).saturating_add(rows / QUIET_PART), part: QUIET_PART }
        } else {
            Self { bytes: Self::least(config).saturating_add(2 * rows), part: 1 }
        }
    }
}

/// Whether a replica's debt is large by itself; see the table at the top. `is_log_short` is about the node's log.
fn is_large(config: &RaftConfig, room: Room, replica: &ReplicaFacts, is_log_short: bool) -> bool {
    let debt = &replica.debt;
    let (least, part) = match (room, replica.is_idle) {
        (Room::Enough, false) if is_log_short => {
            let cheap = (CHEAP_TIMES * debt.rows).min(config.log_node_bytes / 2);
            (config.snapshot_bytes.max(cheap), 1)
        }
        (Room::Enough, false) => (config.snapshot_bytes, 1),
        (Room::Enough, true) => (config.snapshot_bytes, 4),
        (Room::Scarce, false) => (config.snapshot_bytes.min(1 << 20), 4),
        (Room::Scarce, true) => (config.snapshot_bytes.min(1 << 20), 16),
        (Room::Full, _) => (config.snapshot_bytes.min(32 << 10), 64),
    };

    // No client waits for an idle replica, and a scarce disk cannot wait.
    let stagger = if room == Room::Enough && !replica.is_idle { replica.stagger } else { 0 };
    let staggered = |bytes: u64| bytes.saturating_add(bytes / STAGGER_SCALE * stagger);

    let is_long = debt.bytes() >= staggered(debt.stored.max(LONG_DEBT_BYTES));
    debt.bytes() >= staggered(least.max(1)) && (is_long || debt.cost() >= staggered(debt.rows / part))
}

/// Whether the debts of a node exceed its budget.
pub(crate) fn is_over_budget(config: &RaftConfig, node: NodeFacts, replicas: &[ReplicaFacts]) -> bool {
    let rows = replicas.iter().map(|replica| replica.debt.rows).sum();
    replicas.iter().map(|replica| replica.debt.bytes()).sum::<u64>() > Budget::of(config, node, rows).bytes
}

/// The positions of the replicas whose running snapshots should not pause: those that are overdue. A parent cannot take one before
/// its child has its first. So the children also hurry if a parent is overdue, or is itself a child without a snapshot.
pub(crate) fn hurried(config: &RaftConfig, replicas: &[ReplicaFacts]) -> Vec<usize> {
    let is_urgent = |replica: &ReplicaFacts| replica.is_awaited || replica.debt.is_overdue(config);
    let holds_up_parent = replicas.iter().any(|replica| replica.readiness == Readiness::Blocked && is_urgent(replica));
    let is_hurried =
        |replica: &ReplicaFacts| replica.debt.is_overdue(config) || (holds_up_parent && replica.is_awaited);
    (0..replicas.len()).filter(|at| replicas[*at].is_taking() && is_hurried(&replicas[*at])).collect()
}

/// Why a snapshot is due.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    Awaited,
    Debt,
    Budget,
}

/// The positions of the replicas that should take a snapshot: those that are awaited, and then the largest debt first.
pub(crate) fn due(config: &RaftConfig, node: NodeFacts, replicas: &[ReplicaFacts]) -> Vec<(usize, Cause)> {
    let rows: u64 = replicas.iter().map(|replica| replica.debt.rows).sum();
    let budget = Budget::of(config, node, rows);
    let short_bytes = config.log_node_bytes / 2 + rows / 4;
    // The debt that stays when the running and the chosen snapshots are stored.
    let staying = replicas.iter().filter(|replica| !replica.is_taking());
    let mut rest: u64 = staying.map(|replica| replica.debt.bytes()).sum();
    let mut order: Vec<usize> = (0..replicas.len()).filter(|at| replicas[*at].readiness == Readiness::Ready).collect();
    order.sort_by_key(|at| Reverse((replicas[*at].is_awaited, replicas[*at].debt.bytes())));
    let mut due = Vec::new();
    for at in order {
        let replica = &replicas[at];
        let debt = replica.debt.bytes();
        let is_pressed = rest > budget.bytes || replica.holds_oldest;
        let cause = if replica.is_awaited {
            Cause::Awaited
        } else if is_large(config, node.room, replica, rest <= short_bytes) {
            Cause::Debt
        } else if is_pressed && debt >= (replica.debt.rows / budget.part).max(1) {
            Cause::Budget
        } else {
            continue;
        };
        rest -= debt;
        due.push((at, cause));
    }
    due
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const BUSY: NodeFacts = NodeFacts { room: Room::Enough, is_quiet: false };
    const QUIET: NodeFacts = NodeFacts { is_quiet: true, ..BUSY };
    const SCARCE: NodeFacts = NodeFacts { room: Room::Scarce, ..BUSY };
    const FULL: NodeFacts = NodeFacts { room: Room::Full, ..BUSY };

    fn config() -> RaftConfig {
        RaftConfig { log_node_bytes: 512 * MIB, ..RaftConfig::default() }
    }

    fn due(config: &RaftConfig, node: NodeFacts, replicas: &[ReplicaFacts]) -> Vec<usize> {
        super::due(config, node, replicas).into_iter().map(|(at, _)| at).collect()
    }

    /// A replica that is written to. The sizes are MiB.
    fn written(rows: u64, stored: u64, log: u64) -> ReplicaFacts {
        let debt = Debt { rows: rows * MIB, stored: stored * MIB, log: Growth { entries: 0, bytes: log * MIB } };
        ReplicaFacts { debt, ..ReplicaFacts::default() }
    }

    fn idle(rows: u64, stored: u64, log: u64) -> ReplicaFacts {
        ReplicaFacts { is_idle: true, ..written(rows, stored, log) }
    }

    #[test]
    fn one_replica_takes_a_snapshot_by_its_debt() {
        let mut single_puts = written(1_000, 1_000, 260);
        single_puts.debt.log.entries = 1_000_000;
        let cases = [
            ("below the minimum", BUSY, written(0, 0, 15), false),
            ("few rows, as in the driver's group", BUSY, written(0, 0, 16), true),
            ("a small partition may use the node's log", BUSY, written(4, 4, 63), false),
            ("until its snapshot is cheap", BUSY, written(4, 4, 64), true),
            ("a larger one may use half of it", BUSY, written(100, 100, 255), false),
            ("and no more", BUSY, written(100, 100, 256), true),
            ("a large one waits for its rows", BUSY, written(1_000, 1_000, 999), false),
            ("overwrites", BUSY, written(1_000, 1_000, 1_000), true),
            ("many small entries", BUSY, single_puts, true),
            ("the first snapshot of a load", BUSY, written(256, 0, 260), true),
            ("added rows are no waste", BUSY, written(1_000, 500, 510), false),
            ("the parent of a split", BUSY, written(500, 1_000, 0), true),
            ("idle, with little debt", BUSY, idle(1_000, 1_000, 249), false),
            ("idle, after a load", BUSY, idle(1_000, 500, 510), true),
            ("idle, after rows were deleted or have expired", BUSY, idle(30, 600, 0), true),
            ("a quiet node", QUIET, idle(1_000, 1_000, 200), true),
            ("a quiet node within its budget", QUIET, idle(1_000, 1_000, 190), false),
            ("a scarce disk", SCARCE, written(4, 4, 1), true),
            ("a scarce disk, and little to gain", SCARCE, written(160, 160, 39), false),
            ("a scarce disk, after a deletion", SCARCE, idle(160, 170, 0), true),
            ("a full disk, after a deletion", FULL, written(640, 650, 0), true),
            ("a full disk, and nothing to gain", FULL, idle(640, 640, 0), false),
            ("awaited", BUSY, ReplicaFacts { is_awaited: true, ..written(9, 0, 0) }, true),
            ("blocked", FULL, ReplicaFacts { readiness: Readiness::Blocked, ..idle(1, 1, 900) }, false),
            ("taking one", FULL, ReplicaFacts { readiness: Readiness::Taking, ..idle(1, 1, 900) }, false),
        ];
        for (name, node, replica, expected) in cases {
            assert_eq!(!due(&config(), node, &[replica]).is_empty(), expected, "{name}");
        }
    }

    #[test]
    fn the_replicas_of_a_partition_take_their_snapshots_one_after_the_other() {
        for first in 1..200 {
            let is_due = |id, log| {
                let replica = ReplicaFacts { stagger: stagger(ReplicaId(id)), ..written(1_000, 1_000, log) };
                !due(&config(), BUSY, &[replica]).is_empty()
            };
            let mut logs = [first, first + 1, first + 2].map(|id| (0..2_000).find(|log| is_due(id, *log)).unwrap());
            logs.sort_unstable();
            assert!(logs[0] >= 1_000 && logs[2] <= 1_250, "{logs:?}");
            assert!(logs[1] - logs[0] >= 50 && logs[2] - logs[1] >= 50, "{logs:?}");
        }
    }

    #[test]
    fn a_large_load_takes_a_snapshot_whenever_the_rows_have_doubled() {
        let mut snapshots = Vec::new();
        for rows in 1..=6 << 10 {
            let stored = snapshots.last().copied().unwrap_or(0);
            if !due(&config(), BUSY, &[written(rows, stored, rows - stored)]).is_empty() {
                snapshots.push(rows);
            }
        }
        assert_eq!(snapshots, [256, 1_280, 2_560, 5_120]);
    }

    #[test]
    fn without_a_log_for_the_node_the_rows_alone_count() {
        assert_eq!(due(&RaftConfig::default(), BUSY, &[written(20, 20, 19), written(20, 20, 20)]), [1]);
    }

    #[test]
    fn the_awaited_go_first_and_then_the_largest_debts() {
        let child = ReplicaFacts { is_awaited: true, ..written(500, 0, 0) };
        assert_eq!(due(&config(), BUSY, &[idle(1, 1, 20), idle(1, 90, 0), child, idle(1, 1, 40)]), [2, 1, 3, 0]);
    }

    #[test]
    fn small_partitions_share_the_budget_of_the_node() {
        let mut replicas = vec![written(0, 0, 8); 64];
        assert!(!is_over_budget(&config(), BUSY, &replicas));
        assert_eq!(due(&config(), BUSY, &replicas), [0; 0]);
        replicas[3] = written(0, 0, 9);
        assert!(is_over_budget(&config(), BUSY, &replicas));
        assert_eq!(due(&config(), BUSY, &replicas), [3]);
        replicas[3].readiness = Readiness::Taking;
        assert_eq!(due(&config(), BUSY, &replicas), [0; 0], "the rest fits");
        assert_eq!(due(&config(), QUIET, &replicas).len(), 59, "32 MiB stay");
        replicas[7].holds_oldest = true;
        replicas[9].holds_oldest = true;
        assert_eq!(due(&config(), BUSY, &replicas), [7, 9]);
    }

    #[test]
    fn a_large_partition_is_not_written_for_a_few_old_entries() {
        let mut replicas = vec![idle(0, 0, 8); 64];
        replicas[0] = ReplicaFacts { holds_oldest: true, ..idle(600, 600, 10) };
        let due = due(&config(), QUIET, &replicas);
        assert!(!due.is_empty() && !due.contains(&0));
    }

    #[test]
    fn a_receiver_waits_only_for_a_snapshot_that_saves_much() {
        let is_stale =
            |replica: ReplicaFacts| [false, true].map(|is| replica.debt.is_stale_for_transfer(&config(), is));
        assert_eq!(is_stale(written(80, 80, 9)), [false, false]);
        assert_eq!(is_stale(written(80, 40, 45)), [false, false], "the log has rows that it needs");
        assert_eq!(is_stale(written(80, 80, 10)), [true, false]);
        assert_eq!(is_stale(written(80, 160, 0)), [true, true]);
        assert_eq!(is_stale(written(80, 80, 79)), [true, false]);
        assert_eq!(is_stale(written(80, 80, 80)), [true, true], "the rows were overwritten since the last move");
    }

    #[test]
    fn a_snapshot_hurries_at_twice_the_debt_and_when_it_holds_up_a_chain() {
        let taking = |replica| ReplicaFacts { readiness: Readiness::Taking, ..replica };
        let replicas = [written(4, 4, 64), written(4, 4, 513), written(500, 500, 1_000), written(500, 1_000, 501)];
        assert_eq!(hurried(&config(), &replicas.map(taking)), [1, 3]);
        let child = ReplicaFacts { is_awaited: true, ..taking(written(500, 0, 0)) };
        let parent = ReplicaFacts { readiness: Readiness::Blocked, ..written(500, 500, 500) };
        assert_eq!(hurried(&config(), &[parent, child]), [0; 0]);
        assert_eq!(hurried(&config(), &[ReplicaFacts { is_awaited: true, ..parent }, child]), [1]);
    }
}
