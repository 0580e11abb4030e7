//! Visits all states of one merge on three nodes, with the loss of one or two disks, and with the recoveries after it.
//!
//! The placement driver and the state machines are the real ones. A command to the driver may arrive at any later time, and any number
//! of times. A replica that is behind catches up in one step, as a snapshot has the same effect as the entries of a merge.

use super::{QUORUM, driver_with, explore};
use crate::reshape::merge::step::{Step, sealing, step};
use meridian_base::key::{Layout, PartitionId};
use meridian_kv as kv;
use meridian_placement::{Command, Map, Partition, Phase, RecoverPartition, SplitPoints, State, recovery::Settled};
use std::{cell::RefCell, collections::BTreeSet};

const LEFT: usize = 0;
const RIGHT: usize = 1;
const TERM: u64 = 1;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Disk {
    /// The number of entries that it has of each log.
    applied: [usize; 2],
    has_right_replica: bool,
}

/// The numbers are positions in the lists of the [`Model`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Cluster {
    driver: usize,
    sent: BTreeSet<usize>,
    /// The committed entries of the left and the right log.
    logs: [Vec<usize>; 2],
    /// The disks that are not lost. They are sorted, because their order makes no difference.
    disks: Vec<Disk>,
}

struct Model {
    /// The two partitions before the merge.
    pair: Vec<Partition>,
    /// Whether a recovery ends the pending merge.
    settles: bool,
    drivers: RefCell<Vec<(bytes::Bytes, State)>>,
    commands: RefCell<Vec<Command>>,
    entries: RefCell<Vec<kv::Reshape>>,
}

/// The position of a value in a list. A new value is appended.
fn position<T>(list: &RefCell<Vec<T>>, value: T, is_same: impl Fn(&T, &T) -> bool) -> usize {
    let mut list = list.borrow_mut();
    list.iter().position(|known| is_same(known, &value)).unwrap_or_else(|| {
        list.push(value);
        list.len() - 1
    })
}

impl Model {
    fn map(&self, cluster: &Cluster) -> Map {
        self.drivers.borrow()[cluster.driver].1.map().clone()
    }

    fn store(&self, side: usize, entries: &[usize]) -> kv::Store {
        let span = self.pair[side].span.clone();
        let mut store =
            kv::Store::new(kv::StoreConfig { layout: Layout::Ordered, span, limits: kv::SessionLimits::default() });
        for (index, entry) in (1..).zip(entries) {
            assert!(store.reshape(index, TERM, &self.entries.borrow()[*entry]).is_none());
        }
        store
    }

    fn has_absorbed(&self, cluster: &Cluster, disk: &Disk) -> bool {
        self.store(LEFT, &cluster.logs[LEFT][..disk.applied[LEFT]]).span().end.is_none()
    }

    fn send(&self, cluster: &Cluster, commands: impl IntoIterator<Item = Command>) -> Cluster {
        let mut next = cluster.clone();
        next.sent.extend(commands.into_iter().map(|command| position(&self.commands, command, Command::eq)));
        next
    }

    fn deliver(&self, cluster: &Cluster, command: usize) -> Cluster {
        let mut driver = self.drivers.borrow()[cluster.driver].1.clone();
        let _refused = driver.apply(self.commands.borrow()[command].clone());
        assert_eq!(driver.map().check(), Ok(()));
        let driver = position(&self.drivers, (driver.map().encode(), driver), |one, other| one.0 == other.0);
        Cluster { driver, ..cluster.clone() }
    }

    /// Commits an entry on each quorum of the disks.
    fn commit(&self, cluster: &Cluster, side: usize, partition: &Partition, change: kv::Change) -> Vec<Cluster> {
        let entry = kv::Reshape { epoch: partition.epoch.bounds, term: TERM, change };
        let entry = position(&self.entries, entry, kv::Reshape::eq);
        let with_absent = |absent: usize| {
            let mut next = cluster.clone();
            next.logs[side].push(entry);
            for (_, disk) in next.disks.iter_mut().enumerate().filter(|(n, _)| *n != absent) {
                disk.applied[side] = next.logs[side].len();
            }
            next
        };
        // With two disks, the absent one is the lost one.
        (0..3).filter(|absent| cluster.disks.len() == 3 || *absent == 2).map(with_absent).collect()
    }

    fn steps_of_leader(&self, cluster: &Cluster, map: &Map, side: usize) -> Vec<Cluster> {
        let Some(partition) = map.partition(self.pair[side].id) else { return Vec::new() };
        match step(map.version(), partition, &self.store(side, &cluster.logs[side])) {
            None => Vec::new(),
            Some(Step::Report(command)) => vec![self.send(cluster, [command])],
            Some(Step::Propose(change)) => self.commit(cluster, side, partition, change),
            Some(Step::Absorb) => {
                let right = self.store(RIGHT, &cluster.logs[RIGHT]);
                if right.sealed().is_some() {
                    return self.commit(cluster, LEFT, partition, kv::Change::Absorb { state: right.export() });
                }
                let since = partition.merge.as_ref().unwrap().map_version;
                let (right, seal) = sealing(map, self.pair[RIGHT].id, since).unwrap();
                self.commit(cluster, RIGHT, right, seal)
            }
        }
    }

    /// An operator asks for the recovery of a partition from the last disk.
    fn recover(&self, cluster: &Cluster, map: &Map, id: PartitionId) -> Option<Cluster> {
        let known = map.partition(id).filter(|known| known.phase == Phase::Active)?;
        let unsettled = Settled { partition: known.clone(), commands: Vec::new() };
        let is_absorbed = self.has_absorbed(cluster, &cluster.disks[0]);
        let Settled { partition, commands } = if self.settles { Settled::of(map, id, is_absorbed)? } else { unsettled };

        let survivor = partition.members[0].id;
        let epoch = partition.epoch;
        let asked =
            RecoverPartition { partition: id, epoch, survivor, last_term: TERM, last_index: 1, term: TERM, wall_ms: 0 };
        Some(self.send(cluster, commands.into_iter().chain([Command::RecoverPartition(asked)])))
    }

    fn successors(&self, cluster: &Cluster) -> Vec<Cluster> {
        let map = self.map(cluster);
        let is_led = cluster.disks.len() >= QUORUM;
        let mut next: Vec<Cluster> = cluster.sent.iter().map(|command| self.deliver(cluster, *command)).collect();
        for side in [LEFT, RIGHT] {
            if is_led {
                next.extend(self.steps_of_leader(cluster, &map, side));
            } else {
                next.extend(self.recover(cluster, &map, self.pair[side].id));
            }
        }

        for (n, disk) in cluster.disks.iter().enumerate() {
            let mut when = |is_possible: bool, after: Option<Disk>| {
                let mut changed = cluster.clone();
                changed.disks.splice(n..=n, after);
                next.extend(is_possible.then_some(changed));
            };
            when(is_led, None);
            when(is_led, Some(Disk { applied: cluster.logs.each_ref().map(Vec::len), ..*disk }));
            let is_removed = map.partition(self.pair[RIGHT].id).is_none();
            when(
                is_removed && (is_led || self.has_absorbed(cluster, disk)),
                Some(Disk { has_right_replica: false, ..*disk }),
            );
        }

        next.iter_mut().for_each(|state| state.disks.sort_unstable());
        next
    }

    /// Whether each partition of the map serves, with the bounds that the map has.
    fn has_ended(&self, cluster: &Cluster) -> bool {
        let map = self.map(cluster);
        [LEFT, RIGHT].into_iter().all(|side| {
            let Some(partition) = map.partition(self.pair[side].id) else { return true };
            if cluster.disks.len() < QUORUM {
                return matches!(partition.phase, Phase::Recovering(..));
            }
            let store = self.store(side, &cluster.logs[side]);
            partition.is_stable() && store.sealed().is_none() && *store.span() == partition.span
        })
    }
}

/// Checks that a quorum always has the rows of the right partition. Returns whether the merge can always end.
fn search(settles: bool) -> bool {
    let (mut driver, partitions) = driver_with(SplitPoints::At(vec!["m".into()]));
    let pair = [partitions[LEFT].id, partitions[RIGHT].id];
    driver.apply(Command::StartMerge { pair, bounds: [1, 1] }).unwrap();
    let model = Model {
        pair: partitions,
        settles,
        drivers: vec![(driver.map().encode(), driver)].into(),
        commands: vec![Command::CancelMerge { pair }].into(),
        entries: RefCell::default(),
    };

    let disks = vec![Disk { applied: [0; 2], has_right_replica: true }; 3];
    let first = Cluster { driver: 0, sent: [0].into(), logs: Default::default(), disks };
    let found = explore(first, |state| model.successors(state), |state| model.has_ended(state));

    // The rule is about what nodes delete themselves, so lost disks do not count.
    let lacking = |state: &Cluster| {
        state.disks.iter().filter(|disk| !disk.has_right_replica && !model.has_absorbed(state, disk)).count()
    };
    assert_eq!(found.states.iter().map(lacking).max(), Some(3 - QUORUM));
    !found.has_dead_end
}

#[test]
fn a_merge_keeps_its_rows_on_a_quorum_and_can_end_only_if_a_recovery_ends_it() {
    assert!(search(true));
    assert!(!search(false));
}
