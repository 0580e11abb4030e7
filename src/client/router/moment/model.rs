//! A model of how a [time](super::times) is found for two partitions, tried in every order of events.
//!
//! Partition 0 has the rows `a` and `c`, and may be split between them. Partition 1 has `b`, and a clock of its own. Each row is put
//! once, and a transaction may write `a` and `b`. The promise: the writes up to a reader's time were all committed writes at some
//! moment of its call. Each rule that is left out must break it.

use std::collections::HashSet;

/// The writes, as bits of a state of the rows.
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const TRANSACTION: usize = 3;

#[derive(Clone, Copy)]
struct Rules {
    /// Without it, only changes up to the chosen time count.
    tells_time_again: bool,
    looks_for_changes: bool,
    awaits_locks: bool,
    checks_pause: bool,
    checks_bounds: bool,
    closes_time: bool,
}

const RULES: Rules = Rules {
    tells_time_again: true,
    looks_for_changes: true,
    awaits_locks: true,
    checks_pause: true,
    checks_bounds: true,
    closes_time: true,
};

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Entry {
    Put { row: u8, stamp: u8 },
    Prepare { stamp: u8 },
    Close { until: u8 },
}

/// The entries that are proposed, and not applied yet. All of a world is `Copy`, so that the search allocates little.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Log([Option<Entry>; 4]);

impl Log {
    fn push(&mut self, entry: Entry) {
        *self.0.iter_mut().find(|slot| slot.is_none()).expect("few entries are in flight") = Some(entry);
    }

    fn pop(&mut self) -> Option<Entry> {
        let first = self.0[0].take();
        self.0.rotate_left(1);
        first
    }

    fn entries(self) -> impl Iterator<Item = Entry> {
        self.0.into_iter().flatten()
    }

    const fn is_empty(self) -> bool {
        self.0[0].is_none()
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Partition {
    time: u8,
    clock_offset: u8,
    log: Log,
    is_prepare_due: bool,
    prepared_at: Option<u8>,
    is_locked: bool,
}

/// What a reader has got from one partition.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Asked {
    /// The number of its steps there, up to [`DONE`].
    steps: u8,
    first_time: u8,
    second_time: u8,
    holds_writes: bool,
    is_pause_intact: bool,
}

const DONE: u8 = 4;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Reader {
    is_used: bool,
    pauses: bool,
    asked: [Asked; 2],
    must_begin_again: bool,
    /// One bit for each state that the rows have had during its call.
    states: u16,
}

impl Reader {
    fn time(&self) -> u8 {
        self.asked[0].first_time.max(self.asked[1].first_time)
    }

    fn has_taken(&self, steps: u8) -> bool {
        self.asked.iter().all(|asked| asked.steps >= steps)
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct World {
    partitions: [Partition; 3],
    is_split: bool,
    readers: [Reader; 2],
    clock: u8,
    is_put_due: [bool; 3],
    /// When the transaction has prepared in a partition that is not read.
    prepared_elsewhere_at: u8,
    versions: [Option<u8>; 4],
    is_aborted: bool,
    may_split: bool,
    may_fail_over: bool,
    may_lapse: bool,
}

impl World {
    fn home(&self, row: usize) -> usize {
        if row == C && self.is_split { 2 } else { usize::from(row == B) }
    }

    /// The writes with versions up to `at`.
    fn state(&self, at: u8) -> u8 {
        (0..4).filter(|write| self.versions[*write].is_some_and(|version| version <= at)).map(|write| 1 << write).sum()
    }

    fn is_paused(&self, index: usize) -> bool {
        self.readers.iter().any(|reader| reader.asked.get(index).is_some_and(|asked| asked.holds_writes))
    }

    fn break_pauses(&mut self, index: usize) {
        let pauses = self.readers.iter_mut().filter_map(|reader| reader.asked.get_mut(index));
        pauses.for_each(|asked| asked.is_pause_intact = false);
    }

    fn stamp(&mut self, index: usize) -> u8 {
        self.clock += 1;
        self.clock + self.partitions[index].clock_offset
    }

    fn put(mut self, row: usize) -> Option<Self> {
        let index = self.home(row);
        (!self.is_paused(index) && std::mem::take(&mut self.is_put_due[row])).then_some(())?;
        let stamp = self.stamp(index);
        self.partitions[index].log.push(Entry::Put { row: row as u8, stamp });
        Some(self)
    }

    fn prepare(mut self, index: usize) -> Option<Self> {
        std::mem::take(&mut self.partitions[index].is_prepare_due).then_some(())?;
        if self.is_paused(index) {
            self.is_aborted = true;
        } else {
            let stamp = self.stamp(index);
            self.partitions[index].log.push(Entry::Prepare { stamp });
        }
        Some(self)
    }

    fn apply(mut self, index: usize) -> Option<Self> {
        let partition = &mut self.partitions[index];
        match partition.log.pop()? {
            Entry::Close { until } => {
                partition.time = partition.time.max(until);
                return Some(self);
            }
            Entry::Put { row, .. } if partition.is_locked && usize::from(row) != C => {}
            Entry::Put { row, stamp } => {
                partition.time = stamp.max(partition.time + 1);
                self.versions[usize::from(row)] = Some(partition.time);
            }
            Entry::Prepare { stamp } => {
                partition.time = stamp.max(partition.time + 1);
                partition.prepared_at = Some(partition.time);
                partition.is_locked = true;
                let times = self.partitions[0].prepared_at.zip(self.partitions[1].prepared_at);
                self.versions[TRANSACTION] = times.map(|(one, other)| one.max(other).max(self.prepared_elsewhere_at));
            }
        }
        self.break_pauses(index);
        Some(self)
    }

    fn finish(mut self, index: usize) -> Option<Self> {
        let version = self.versions[TRANSACTION].or_else(|| self.is_aborted.then_some(0))?;
        let partition = &mut self.partitions[index];
        std::mem::take(&mut partition.is_locked).then_some(())?;
        partition.time = partition.time.max(version);
        Some(self)
    }

    /// A split before the first answer would only be another layout.
    fn split(mut self) -> Option<Self> {
        let is_asked = self.readers[0].asked[0].steps > u8::from(self.readers[0].pauses);
        (is_asked && self.partitions[0].log.is_empty() && std::mem::take(&mut self.may_split)).then_some(())?;
        self.partitions[2].time = self.partitions[0].time;
        self.is_split = true;
        Some(self)
    }

    /// The new leader knows no pause, has another clock, and has lost the entries of writers in flight or not.
    fn fail_over(mut self, index: usize, loses_writes: bool) -> Option<Self> {
        std::mem::take(&mut self.may_fail_over).then_some(())?;
        let partition = &mut self.partitions[index];
        partition.clock_offset = if partition.clock_offset == 0 { 9 } else { 0 };
        let entries = std::mem::take(&mut partition.log).entries();
        entries
            .filter(|entry| !loses_writes || !matches!(entry, Entry::Put { .. }))
            .for_each(|entry| partition.log.push(entry));
        self.break_pauses(index);
        self.readers.iter_mut().for_each(|reader| reader.asked[index].holds_writes = false);
        Some(self)
    }

    fn lapse(mut self, reader: usize, index: usize) -> Option<Self> {
        (self.may_lapse && std::mem::take(&mut self.readers[reader].asked[index].holds_writes)).then_some(self)
    }

    /// Takes the next step of a reader in a partition, unless that has to wait.
    fn read(mut self, rules: Rules, number: usize, index: usize) -> Option<Self> {
        let reader = Some(self.readers[number]).filter(|reader| reader.is_used)?;
        let partition = self.partitions[index];
        let is_free = !partition.is_locked || !rules.awaits_locks;
        let mut asked = reader.asked[index];

        match (asked.steps, reader.pauses) {
            (0, true) => asked.holds_writes = true,
            (1, true) if is_free && partition.log.is_empty() => {
                asked.first_time = partition.time;
                asked.is_pause_intact = true;
            }
            (0, false) if is_free => asked.first_time = partition.time,
            (1, false) if is_free && reader.has_taken(1) => asked.second_time = partition.time,
            (2, _) if reader.has_taken(2) => {
                let until = if rules.closes_time { reader.time() } else { 0 };
                if partition.time < until {
                    self.partitions[index].log.push(Entry::Close { until });
                }
            }
            (3, _) if !partition.log.entries().any(|entry| matches!(entry, Entry::Close { .. })) => {
                self.readers[number].must_begin_again |= !self.is_proved(rules, &reader, index)?;
                asked.holds_writes = false;
            }
            _ => return None,
        }
        self.readers[number].asked[index] = Asked { steps: asked.steps + 1, ..asked };
        Some(self)
    }

    /// The last answer of a partition. `None` while an open transaction delays it.
    fn is_proved(&self, rules: Rules, reader: &Reader, index: usize) -> Option<bool> {
        let asked = reader.asked[index];
        if rules.checks_bounds && index == 0 && self.is_split {
            return Some(false);
        } else if reader.pauses {
            return Some(asked.is_pause_intact || !rules.checks_pause);
        }

        let until = reader.time().max(if rules.tells_time_again { asked.second_time } else { 0 });
        let partition = &self.partitions[index];
        if partition.is_locked && partition.prepared_at <= Some(until) {
            return None;
        }
        let own = (0..4).filter(|write| *write == TRANSACTION || self.home(*write) == index);
        let has_changed = own.filter_map(|write| self.versions[write]).any(|at| asked.first_time < at && at <= until);
        Some(!has_changed || !rules.looks_for_changes)
    }

    fn successors(&self, rules: Rules) -> Vec<Self> {
        let mut all: Vec<_> = [A, B, C].map(|row| self.put(row)).into();
        all.push(self.split());
        for index in 0..self.partitions.len() {
            all.extend([self.prepare(index), self.apply(index), self.finish(index)]);
        }
        for index in 0..2 {
            all.extend([false, true].map(|loses_writes| self.fail_over(index, loses_writes)));
            for reader in 0..self.readers.len() {
                all.extend([self.read(rules, reader, index), self.lapse(reader, index)]);
            }
        }

        let mut all: Vec<Self> = all.into_iter().flatten().collect();
        for world in &mut all {
            let state = world.state(u8::MAX);
            for (reader, before) in world.readers.iter_mut().zip(&self.readers) {
                if reader.asked.iter().any(|asked| asked.steps > 0) && !before.has_taken(DONE) {
                    reader.states |= 1 << state;
                }
            }
        }
        all
    }

    /// Checked until the end, because a later write must not get into the rows of a time either.
    fn is_wrong(&self) -> bool {
        let mut answered = self.readers.iter().filter(|reader| reader.has_taken(DONE) && !reader.must_begin_again);
        answered.any(|reader| reader.states & (1 << self.state(reader.time())) == 0)
    }
}

/// What all orders of events have in common.
#[derive(Default, PartialEq, Eq, Debug)]
struct Verdict {
    is_wrong: bool,
    is_stuck: bool,
    may_begin_again: bool,
    may_succeed: bool,
}

fn explore(rules: Rules, start: &World) -> Verdict {
    let mut verdict = Verdict::default();
    let mut known = HashSet::new();
    let mut open = Vec::new();
    for clock_offset in [0, 6] {
        open.push(*start);
        open.last_mut().unwrap().partitions[1].clock_offset = clock_offset;
    }

    while let Some(world) = open.pop() {
        if world.is_wrong() {
            return Verdict { is_wrong: true, ..verdict };
        }
        let following = world.successors(rules);
        if following.is_empty() {
            verdict.is_stuck |= world.readers.iter().any(|reader| reader.is_used && !reader.has_taken(DONE));
            verdict.may_begin_again |= world.readers.iter().any(|reader| reader.must_begin_again);
            verdict.may_succeed |= world.readers.iter().all(|reader| !reader.must_begin_again);
        }
        open.extend(following.into_iter().filter(|next| known.insert(*next)));
    }
    verdict
}

/// Readers that pause or not, beside puts of these rows.
fn world(readers: &[bool], puts: &[usize], has_transaction: bool) -> World {
    let reader = |number| Reader {
        is_used: number < readers.len(),
        pauses: readers.get(number) == Some(&true),
        ..Reader::default()
    };
    World {
        partitions: [has_transaction, has_transaction, false]
            .map(|is_prepare_due| Partition { is_prepare_due, ..Partition::default() }),
        readers: [0, 1].map(reader),
        is_put_due: [A, B, C].map(|row| puts.contains(&row)),
        ..World::default()
    }
}

fn with_split(pauses: bool) -> World {
    World { may_split: true, may_lapse: true, ..world(&[pauses], &[A, B, C], false) }
}

fn with_failover(pauses: bool) -> World {
    World { may_fail_over: true, ..world(&[pauses], &[A, B], false) }
}

fn with_transaction(pauses: bool) -> World {
    World { may_lapse: true, prepared_elsewhere_at: 8, ..world(&[pauses], &[B, C], true) }
}

#[test]
fn a_time_is_a_moment_beside_another_reader_a_transaction_a_split_and_a_failover() {
    let right = Verdict { may_begin_again: true, may_succeed: true, ..Verdict::default() };
    assert_eq!(explore(RULES, &world(&[false, true], &[A, B], false)), right);

    for pauses in [false, true] {
        for start in [with_split(pauses), with_failover(pauses), with_transaction(pauses)] {
            assert_eq!(explore(RULES, &start), right, "pauses: {pauses}");
        }
    }
}

#[test]
fn readers_that_pause_succeed_at_once_unless_a_pause_lapses() {
    let succeeds = Verdict { may_succeed: true, ..Verdict::default() };
    assert_eq!(explore(RULES, &world(&[true, true], &[B], true)), succeeds);
}

#[test]
fn each_rule_is_needed() {
    let cases = [
        (Rules { looks_for_changes: false, ..RULES }, with_split(false)),
        (Rules { tells_time_again: false, ..RULES }, with_split(false)),
        (Rules { closes_time: false, ..RULES }, with_split(false)),
        (Rules { closes_time: false, ..RULES }, with_split(true)),
        (Rules { checks_bounds: false, ..RULES }, with_split(false)),
        (Rules { checks_bounds: false, ..RULES }, with_split(true)),
        (Rules { checks_pause: false, ..RULES }, with_split(true)),
        (Rules { checks_pause: false, ..RULES }, with_failover(true)),
        (Rules { awaits_locks: false, ..RULES }, with_transaction(true)),
    ];
    for (number, (rules, start)) in cases.iter().enumerate() {
        assert!(explore(*rules, start).is_wrong, "case {number}");
    }
}
