//! Visits all states of one split on three nodes, with snapshots, elections and the loss of one disk.
//!
//! Entry 1 of the parent's log is the split, and entry 2 a later write. Any node may be slow for any time, also with its map.

use super::{QUORUM, driver_with, explore};
use crate::reshape::held_logs::is_needed;
use meridian_base::key::{PartitionId, SEED_INDEX};
use meridian_placement::{Command, Map, Reply, SplitPoints};

const LAST_ENTRY: u8 = 2;
const LEADER: usize = 0;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
enum Child {
    #[default]
    Absent,
    Empty,
    Seeded,
    /// It has applied an entry of its own log.
    Working,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Disk {
    stored: u8,
    applied: u8,
    snapshot: u8,
    child: Child,
    /// Whether the node's map has the child.
    knows_end: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Cluster {
    /// `None`: the disk is lost. The leader's comes first. The others are sorted, because their order makes no difference.
    disks: [Option<Disk>; 3],
    committed: u8,
    has_child_committed: bool,
    has_ended: bool,
}

/// Whether a replica holds its log, given whether it leads.
type Rule<'a> = &'a dyn Fn(&Disk, bool) -> bool;

impl Cluster {
    fn live(&self) -> impl Iterator<Item = (usize, Disk)> {
        self.disks.into_iter().enumerate().filter_map(|(n, disk)| Some((n, disk?)))
    }

    fn count(&self, holds: impl Fn(&Disk) -> bool) -> usize {
        self.live().filter(|(_, disk)| holds(disk)).count()
    }

    fn with(mut self, n: usize, disk: Option<Disk>) -> Self {
        self.disks[n] = disk;
        self.disks[1..].sort_unstable();
        let committed = (1..=LAST_ENTRY).rfind(|index| self.count(|disk| disk.stored >= *index) >= QUORUM);
        self.committed = self.committed.max(committed.unwrap_or(0));
        self.has_child_committed |= self.count(|disk| disk.child >= Child::Seeded) >= QUORUM;
        self
    }

    fn with_leader(mut self, n: usize) -> Self {
        self.disks.swap(LEADER, n);
        self.disks[1..].sort_unstable();
        self
    }

    /// What can happen to one disk.
    fn changes(&self, n: usize, disk: Disk, holds_log: Rule<'_>) -> Vec<Disk> {
        let mut next = Vec::new();
        let mut when = |is_possible: bool, after: Disk| {
            if is_possible && after != disk {
                next.push(after);
            }
        };

        when(!holds_log(&disk, n == LEADER), Disk { snapshot: disk.applied, ..disk });
        when(self.has_ended, Disk { knows_end: true, ..disk });

        let has_skipped = disk.child == Child::Absent && (disk.applied > 0 || disk.knows_end);
        when(has_skipped, Disk { child: Child::Empty, ..disk });
        let has_sender = self.count(|other| other.child >= Child::Seeded) > 0;
        when(disk.child == Child::Empty && has_sender, Disk { child: Child::Seeded, ..disk });
        when(disk.child == Child::Seeded && self.has_child_committed, Disk { child: Child::Working, ..disk });

        let child = if disk.applied == 0 && disk.child == Child::Absent { Child::Seeded } else { disk.child };
        when(disk.applied < disk.stored.min(self.committed), Disk { applied: disk.applied + 1, child, ..disk });

        if let Some(leader) = self.disks[LEADER] {
            let last = if n == LEADER { LAST_ENTRY } else { leader.stored };
            when((leader.snapshot..last).contains(&disk.stored), Disk { stored: disk.stored + 1, ..disk });

            // A new leader may not know what a follower has, so it may send its snapshot to each one that has applied less.
            let at = leader.snapshot;
            when(disk.applied < at, Disk { stored: disk.stored.max(at), applied: at, snapshot: at, ..disk });
        }
        next
    }

    fn successors(&self, holds_log: Rule<'_>) -> Vec<Self> {
        let mut next = vec![Self { has_ended: self.has_child_committed, ..*self }];
        for (n, disk) in self.live() {
            next.extend(self.changes(n, disk, holds_log).into_iter().map(|after| self.with(n, Some(after))));
            next.extend((self.live().count() == 3).then(|| self.with(n, None)));
            let gets_votes = self.count(|other| other.stored <= disk.stored) >= QUORUM;
            next.extend(gets_votes.then(|| self.with_leader(n)));
        }
        next
    }
}

/// Whether some order of events loses the rows of the child, and whether one leads to a split that can never end.
fn search(holds_log: Rule<'_>) -> (bool, bool) {
    let disks = [Some(Disk::default()); 3];
    let first = Cluster { disks, committed: 0, has_child_committed: false, has_ended: false };
    let has_rows = |disk: &Disk| disk.child >= Child::Seeded || disk.applied == 0;

    // The first loss ends the search.
    let mut has_lost = false;
    let successors = |state: &Cluster| {
        has_lost |= state.count(has_rows) == 0;
        if has_lost { Vec::new() } else { state.successors(holds_log) }
    };
    let found = explore(first, successors, |state| state.has_ended);
    (has_lost, found.has_dead_end)
}

/// The map that asks for a split, the one that has its child, and that child.
fn maps() -> ([Map; 2], PartitionId) {
    let (mut driver, made) = driver_with(SplitPoints::Even(1));
    let partition = made[0].id;
    let split = Command::StartSplit { partition, bounds: made[0].epoch.bounds, at: "m".into() };
    let Ok(Reply::Splitting { child }) = driver.apply(split) else { panic!("{:?}", driver.map()) };

    let pending = driver.map().clone();
    driver.apply(Command::ReportSplit { partition, child }).unwrap();
    ([pending, driver.map().clone()], child)
}

#[test]
fn a_split_loses_no_rows_and_can_end_only_if_every_replica_holds_its_log() {
    let (maps, child) = maps();
    let of_product = |disk: &Disk| {
        let applied = SEED_INDEX + u64::from(disk.child == Child::Working);
        disk.applied > 0 && is_needed(&maps[usize::from(disk.knows_end)], child, maps[0].version(), applied)
    };

    assert_eq!(search(&|disk, _| of_product(disk)), (false, false));
    assert!(search(&|_, _| false).0, "no replica holds its log");
    assert!(search(&|disk, leads| leads && of_product(disk)).0, "only the leader does");
}

#[test]
fn a_map_from_before_the_split_releases_no_log() {
    let ([pending, _], child) = maps();
    assert!(is_needed(&Map::default(), child, pending.version(), SEED_INDEX));
}
