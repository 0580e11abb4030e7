//! A model of transactions over several partitions: real stores and real decisions, and a network that does its worst.
//!
//! A client sends the same write several times, and in some attempts the anchor commits last.
//! Coordinators, their successors and participants act in random order.
//! Their steps are late, lost and repeated, and partitions are split and merged meanwhile. In the end the write must be
//! applied once or not at all, as the client was told, and no lock may be left.
//!
//! The write raises four counters, or deletes a range into which other clients put rows all the time.

use super::*;
use meridian_base::{
    key::{KeyspaceId, PartitionId, SEED_INDEX, Version, position},
    plant::{self, Bug, planted},
};
use std::collections::BTreeMap;

const KEYS: [&str; 4] = ["c", "a", "e", "g"];
const SPLITS: [&str; 3] = ["b", "d", "f"];
/// Number of rows that other clients have put before a deletion begins.
const FIRST_ROWS: usize = 16;
/// Number of random runs.
const RUNS: u64 = 3_000;

fn deleted() -> Span {
    span("a", Some("h"))
}

/// Who waits for the vote on a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Sender {
    /// The coordinator of an attempt, for a part.
    Coordinator(usize, usize),
    /// A successor, for a part.
    Successor(usize, usize),
    /// Somebody who has sent a verdict for an attempt. `true`: its coordinator.
    Decider(usize, bool),
    /// A participant that asks for the outcome of an attempt.
    Asker(usize),
    Nobody,
}

struct Attempt {
    id: TransactionId,
    plan: Plan,
    votes: Vec<Option<Vote>>,
    /// Whether the anchor is to commit last, and has not been asked yet.
    anchor_waits: bool,
    concluded: Option<Conclusion>,
    /// What a successor has heard.
    cancelled: Vec<Option<Vote>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Workload {
    Increments,
    Deletion(Layout),
}

struct World {
    random: u64,
    layout: Layout,
    /// The positions at which partitions are split and merged.
    splits: [Bytes; 3],
    /// The position whose partition decides.
    anchor: Bytes,
    /// The rows of other clients, with their versions.
    others: BTreeMap<Bytes, Version>,
    /// By their first keys.
    partitions: BTreeMap<Bytes, Log>,
    write: Write,
    attempts: Vec<Attempt>,
    steps: Vec<(Sender, Step)>,
    votes: Vec<(Sender, Vote)>,
    /// The answers that the client has got.
    told: Vec<Answer>,
    /// The attempts of which the client was told that they are not applied.
    denied: Vec<usize>,
    /// The attempts that have written a row.
    applied: Vec<TransactionId>,
}

impl World {
    fn new(seed: u64, workload: Workload) -> Self {
        let layout = if let Workload::Deletion(layout) = workload { layout } else { Layout::Ordered };
        let splits = match layout {
            Layout::Ordered => SPLITS.map(Bytes::from),
            Layout::Hashed => [1, 2, 3].map(|quarters| position_of_token(quarters << 62)),
        };
        let mut world = Self {
            random: seed,
            layout,
            splits,
            anchor: Bytes::new(),
            others: BTreeMap::new(),
            partitions: BTreeMap::from([(Bytes::new(), Log::new(layout, Span::all()))]),
            write: Write { session: Some(session(7, 1)), op: Op::Batch(Vec::new()) },
            attempts: Vec::new(),
            steps: Vec::new(),
            votes: Vec::new(),
            told: Vec::new(),
            denied: Vec::new(),
            applied: Vec::new(),
        };

        world.write.op = if workload == Workload::Increments { world.increments() } else { world.deletion() };
        let items = world.write.op.items();
        world.anchor = world.home().of_item(&items[anchor_item(items)]).start;
        world.reshape(1);
        world
    }

    fn increments(&mut self) -> Op {
        let mut items: Vec<Item> = KEYS.iter().map(|key| increment(*key, 1)).collect();
        if self.draw(2) != 0 {
            items[2].condition = Condition::Absent;
        }
        Op::Batch(items)
    }

    /// Puts the first rows of other clients, and returns the write. It may raise a counter in its range.
    fn deletion(&mut self) -> Op {
        (0..FIRST_ROWS).for_each(|_| self.put_other());
        let mut items = vec![Item::delete_range(RowRange { span: deleted(), tokens: None })];
        items.extend((self.draw(2) == 0).then(|| increment(KEYS[0], 1)));
        Op::Transaction(Box::new(Transaction { fingerprint: 7, checks: Checks::default(), items }))
    }

    /// Another client puts a new row, unless it is locked.
    fn put_other(&mut self) {
        let key = Bytes::from(format!("{}{}", char::from(b"abcdefgh"[self.draw(8)]), self.others.len()));
        let answer = self.owner(&position(self.layout, &key)).op(Op::Single(put(key.clone(), "")));
        if let Ok(Effect::Single(result)) = answer {
            self.others.insert(key, result.version);
        }
    }

    const fn home(&self) -> Home {
        Home { keyspace: KeyspaceId(1), layout: self.layout }
    }

    fn draw(&mut self, below: usize) -> usize {
        self.random = codec::mix(self.random);
        self.random as usize % below
    }

    fn owner(&mut self, position: &[u8]) -> &mut Log {
        self.partitions.values_mut().find(|log| log.store.span().contains(position)).expect("all keys have a partition")
    }

    /// Splits at one of the three positions, or merges the partitions on its two sides.
    fn reshape(&mut self, number: usize) {
        let at = self.splits[number].clone();
        let right = self.partitions.remove(&at);
        let change = match &right {
            Some(right) => Change::Absorb { state: right.store.export() },
            None => {
                let (child, members, leader) = (PartitionId(1), Vec::new(), Default::default());
                Change::Split(Box::new(Split { at: at.clone(), child, members, leader, map_version: 1 }))
            }
        };
        let (_, left) = self.partitions.range_mut(..at.clone()).next_back().expect("one begins with the empty key");
        left.index += 1;
        let (reshape, now_ms) = (Reshape { epoch: left.store.epoch(), term: 1, change }, left.now_ms);
        if let Some(Child { store, .. }) = left.store.reshape(left.index, 1, &reshape) {
            self.partitions.insert(at, Log { store, index: SEED_INDEX, now_ms: now_ms + 3 });
        }
    }

    fn begin(&mut self) {
        let homes = Homes { items: vec![self.home(); KEYS.len()], ..Homes::default() };
        let locate = |_, at: &Bytes| {
            let spans = self.partitions.values().map(|log| log.store.span().clone());
            (0..).map(PartitionId).zip(spans).find(|(_, span)| span.contains(at))
        };
        let plan = Plan::new(&self.write, &homes, 1, locate).unwrap();
        let (number, parts) = (self.attempts.len(), plan.outline.parts.len());
        let id = TransactionId { session: 100 + number as u128, opened: version_at(START_MS), sequence: 1 };
        let anchor_waits = parts > 1 && self.draw(2) == 0;
        let asked = usize::from(anchor_waits)..parts;
        self.steps.extend(asked.map(|part| (Sender::Coordinator(number, part), plan.prepare(id, part, 0))));
        self.attempts.push(Attempt {
            id,
            plan,
            votes: vec![None; parts],
            anchor_waits,
            concluded: None,
            cancelled: vec![None; parts],
        });
    }

    fn send(&mut self, sender: Sender, attempt: usize, position: Bytes, phase: Phase) {
        self.steps.push((sender, Step { id: self.attempts[attempt].id, position, phase }));
    }

    fn send_verdict(&mut self, attempt: usize, verdict: Verdict, is_coordinator: bool) {
        self.send(Sender::Decider(attempt, is_coordinator), attempt, self.anchor.clone(), Phase::Decide(verdict));
    }

    fn send_finish(&mut self, attempt: usize, commit: Option<Version>) {
        for position in [Bytes::new()].into_iter().chain(self.splits.clone()) {
            self.send(Sender::Nobody, attempt, position, Phase::Finish { commit });
        }
    }

    fn apply(&mut self, sender: Sender, step: &Step) {
        // Steps and votes travel between nodes.
        let step = Step::decode(&step.encode()).unwrap();
        let log = self.owner(&step.position);
        let before = rows(&log.store);
        let answer = log.op(Op::Step(Box::new(step.clone())));
        if rows(&log.store) != before {
            self.applied.push(step.id);
        }
        if let Ok(Effect::Step(vote)) = answer {
            self.votes.push((sender, Vote::decode(&vote.encode()).unwrap()));
        }
    }

    fn hear(&mut self, sender: Sender, vote: Vote) {
        let commit = if let Vote::Committed(version) = vote { Some(version) } else { None };
        match sender {
            Sender::Coordinator(attempt, part) => {
                self.attempts[attempt].votes[part].get_or_insert(vote);
                self.ask_anchor_last(attempt);
                if self.attempts[attempt].votes.iter().all(Option::is_some) {
                    self.conclude(attempt);
                }
            }
            Sender::Successor(attempt, part) => {
                let found = &mut self.attempts[attempt];
                found.cancelled[part] = Some(vote);
                if let Some(verdict) = found.plan.outline.succeed(&found.cancelled) {
                    self.send_verdict(attempt, verdict, false);
                }
            }
            Sender::Decider(attempt, is_coordinator) => {
                match (self.attempts[attempt].concluded.clone().filter(|_| is_coordinator), vote) {
                    (Some(Conclusion::Abort { .. }), Vote::Aborted) => self.denied.push(attempt),
                    (Some(Conclusion::Decline(_, answer)), Vote::Aborted)
                    | (Some(Conclusion::Decline(..)), Vote::Answered(answer)) => {
                        self.told.push(answer);
                    }
                    _ => {}
                }
                self.send_finish(attempt, commit);
            }
            Sender::Asker(attempt) if commit.is_some() || matches!(vote, Vote::Over { .. }) => {
                self.send_finish(attempt, commit)
            }
            Sender::Asker(_) | Sender::Nobody => {}
        }
    }

    fn ask_anchor_last(&mut self, attempt: usize) {
        let Attempt { id, plan, votes, anchor_waits, .. } = &mut self.attempts[attempt];
        if *anchor_waits && votes[1..].iter().all(Option::is_some) {
            *anchor_waits = false;
            let step = plan.commit(*id, 0, votes).unwrap_or_else(|| plan.prepare(*id, 0, 0));
            self.steps.push((Sender::Coordinator(attempt, 0), step));
        }
    }

    /// The coordinator has all votes, or does not wait any longer.
    fn conclude(&mut self, attempt: usize) {
        let found = &mut self.attempts[attempt];
        if found.concluded.is_some() {
            return;
        }
        if std::mem::take(&mut found.anchor_waits) {
            found.votes[0] = Some(Vote::Wanted);
        }
        match found.concluded.insert(found.plan.conclude(&found.votes)).clone() {
            Conclusion::Commit(verdict, answer) => {
                self.told.push(answer);
                self.send_verdict(attempt, verdict, true);
            }
            Conclusion::Decline(verdict, _) => self.send_verdict(attempt, verdict, true),
            Conclusion::Replay(answer) => {
                self.told.push(answer);
                self.send_finish(attempt, None);
            }
            Conclusion::Abort { needs_verdict: true } => self.send_verdict(attempt, Verdict::default(), true),
            Conclusion::Abort { needs_verdict: false } => {
                self.denied.push(attempt);
                self.send_finish(attempt, None);
            }
        }
    }

    /// The leader of the anchor does what the server's keeper does.
    fn succeed(&mut self, attempt: usize) {
        let id = self.attempts[attempt].id;
        let anchor = self.owner(&self.anchor.clone());
        let Some((_, found)) = anchor.store.coordinations().find(|(other, _)| *other == id) else { return };
        let Coordination { outline, committed, .. } = found.clone();
        if committed.is_none() {
            for (part, of) in outline.parts.into_iter().enumerate() {
                self.send(Sender::Successor(attempt, part), attempt, of.head, Phase::Cancel { part: part as u32 });
            }
        } else if self.has_record(id) {
            self.send_finish(attempt, committed);
        } else {
            self.owner(&self.anchor.clone()).op(Op::Forget(vec![id])).unwrap();
        }
    }

    fn has_record(&self, id: TransactionId) -> bool {
        self.partitions.values().any(|log| log.store.open_transactions().any(|open| open.id == id))
    }

    fn ask(&mut self, attempt: usize) {
        if self.has_record(self.attempts[attempt].id) && !planted(Bug::LostCoordinatorIgnored) {
            self.send(Sender::Asker(attempt), attempt, self.anchor.clone(), Phase::Cancel { part: 0 });
        }
    }

    fn act(&mut self) {
        if !self.others.is_empty() && self.draw(3) == 0 {
            self.put_other();
        }

        let attempt = self.draw(self.attempts.len());
        match self.draw(24) {
            0 if self.attempts.len() < 3 => self.begin(),
            1 => self.conclude(attempt),
            2 => self.succeed(attempt),
            3 => self.ask(attempt),
            4 | 5 => {
                let number = self.draw(SPLITS.len());
                self.reshape(number);
            }
            6..15 if !self.steps.is_empty() => {
                let at = self.draw(self.steps.len());
                let (sender, step) = self.steps.swap_remove(at);
                // The coordinator proposes part 0 once.
                if self.draw(4) == 0 && !matches!(sender, Sender::Coordinator(_, 0)) {
                    self.steps.push((sender, step.clone()));
                }
                if self.draw(12) > 0 {
                    self.apply(sender, &step);
                }
            }
            15.. if !self.votes.is_empty() => {
                let at = self.draw(self.votes.len());
                let (sender, vote) = self.votes.swap_remove(at);
                self.hear(sender, vote);
            }
            _ => {}
        }
    }

    /// Lets the network work, and the keepers end what is left.
    fn heal(&mut self) {
        for _ in 0..4 {
            while !self.steps.is_empty() || !self.votes.is_empty() {
                std::mem::take(&mut self.steps).iter().for_each(|(sender, step)| self.apply(*sender, step));
                std::mem::take(&mut self.votes).into_iter().for_each(|(sender, vote)| self.hear(sender, vote));
            }
            for attempt in 0..self.attempts.len() {
                self.ask(attempt);
                self.succeed(attempt);
            }
        }
    }

    /// Returns whether the write was applied, or what is wrong.
    fn judge(&mut self) -> Result<bool, String> {
        let is_open = |log: &Log| log.store.has_locks() || log.store.coordinations().next().is_some();
        if self.partitions.values().any(is_open) {
            return Err("a lock stays".to_owned());
        }
        if self.denied.iter().any(|attempt| self.applied.contains(&self.attempts[*attempt].id)) {
            return Err("told \"not applied\", and it is".to_owned());
        }
        if self.others.is_empty() { self.judge_increments() } else { self.judge_deletion() }
    }

    fn judge_increments(&mut self) -> Result<bool, String> {
        let found = KEYS.map(|key| self.owner(key.as_bytes()).store.get(&key.into()).unwrap());
        let stored: u64 = self.partitions.values().map(|log| log.store.rows()).sum();
        if found.iter().any(|row| *row != found[0]) || found[0].as_ref().is_some_and(|row| row.value != "1") {
            return Err(format!("applied in part or twice: {found:?}"));
        }
        let version = found[0].as_ref().map(|row| row.version);
        if stored != version.map_or(0, |_| KEYS.len() as u64) {
            return Err(format!("{stored} rows are stored"));
        }
        for answer in &self.told {
            let Ok(Effect::Batch { applied, items }) = answer else { return Err(format!("told {answer:?}")) };
            if applied.then_some(items[0].version) != version {
                return Err(format!("told {answer:?}, and the rows have version {version:?}"));
            }
        }
        Ok(version.is_some())
    }

    /// Exactly the rows of the range that are older than the commit must be gone.
    fn judge_deletion(&self) -> Result<bool, String> {
        let stored: BTreeMap<Bytes, Row> = self.partitions.values().flat_map(|log| rows(&log.store)).collect();
        let gone: Vec<&Bytes> = self.others.keys().filter(|key| !stored.contains_key(*key)).collect();
        if self.applied.iter().any(|id| *id != self.applied[0]) {
            return Err("applied twice".to_owned());
        }
        let has_counter = self.write.op.items().len() > 1 && !gone.is_empty();
        if stored.get(KEYS[0].as_bytes()).map(|row| &*row.value) != has_counter.then_some(b"1") {
            return Err(format!("the counter does not fit {gone:?}"));
        }

        let older = |version: Version| -> Vec<&Bytes> {
            self.others
                .iter()
                .filter(|(key, at)| deleted().contains(key) && **at < version)
                .map(|(key, _)| key)
                .collect()
        };
        let newest_gone = gone.iter().map(|key| self.others[*key] + 1).max();
        if newest_gone.is_some_and(|version| older(version) != gone) {
            return Err(format!("applied in part: {gone:?}"));
        }

        for answer in &self.told {
            let Ok(Effect::Transaction(result)) = answer else { return Err(format!("told {answer:?}")) };
            let is_right =
                |told: &Committed| older(told.version) == gone && told.items[0].number == Some(gone.len() as i64);
            if !result.as_ref().as_ref().is_ok_and(is_right) {
                return Err(format!("told {answer:?}, and {gone:?} are deleted"));
            }
        }
        Ok(!gone.is_empty())
    }
}

fn run(seed: u64, workload: Workload) -> Result<bool, String> {
    let mut world = World::new(seed, workload);
    world.begin();
    (0..world.draw(150)).for_each(|_| world.act());
    world.heal();
    world.judge().map_err(|wrong| format!("{workload:?}, seed {seed}: {wrong}"))
}

#[test]
fn in_any_order_of_steps_a_write_is_applied_once_as_told_and_no_lock_stays() {
    for workload in [Workload::Increments, Workload::Deletion(Layout::Ordered), Workload::Deletion(Layout::Hashed)] {
        let applied = (0..RUNS).filter(|seed| run(*seed, workload).unwrap()).count() as u64;
        assert!((RUNS / 10..RUNS * 9 / 10).contains(&applied), "{applied} of {RUNS} runs have committed");
    }
}

/// Two transactions in two partitions each read the row that the other one writes. Returns whether some order of their four
/// `Prepare`s commits both.
fn has_write_skew() -> bool {
    let home = vec![Home { keyspace: KeyspaceId(1), layout: Layout::Ordered }];
    let homes = Homes { rows: home.clone(), items: home, ..Homes::default() };
    let plans = [("a", "z"), ("z", "a")].map(|(read, written)| {
        let rows = vec![RowCheck { key: read.into(), condition: Condition::Absent, read_at: 0 }];
        let transaction =
            Transaction { fingerprint: 0, checks: Checks { rows, ranges: Vec::new() }, items: vec![put(written, "")] };
        let write = Write { session: None, op: Op::Transaction(Box::new(transaction)) };
        Plan::new(&write, &homes, 1, |_, at| Some((PartitionId(u64::from(at > "d")), Span::all()))).unwrap()
    });
    (0..200).any(|seed| {
        let mut world = World::new(seed, Workload::Increments);
        let mut left = vec![(0, 0), (0, 1), (1, 0), (1, 1)];
        while !left.is_empty() {
            let (of, part) = left.swap_remove(world.draw(left.len()));
            let id = TransactionId { session: of as u128 + 1, opened: version_at(START_MS), sequence: 1 };
            world.apply(Sender::Nobody, &plans[of].prepare(id, part, 0));
        }
        world.votes.iter().all(|(_, vote)| matches!(vote, Vote::Prepared { .. }))
    })
}

#[test]
fn rows_that_were_only_read_stay_locked() {
    assert!(!has_write_skew());
    #[cfg(debug_assertions)]
    {
        plant::set(Some(Bug::SharedLockIgnored));
        assert!(has_write_skew());
        plant::set(None);
    }
}

#[cfg(debug_assertions)]
#[test]
fn each_rule_is_needed() {
    use Bug::*;
    let bugs = [
        CommitBeforeAllPrepared,
        LatePrepareAccepted,
        RecordRemovedEarly,
        SplitCopiesRecords,
        ToldBeforeLogged,
        LastCommitIgnoresTimes,
        LastCommitRepeatsWrite,
        AbortedWithoutRefusal,
        LostCoordinatorIgnored,
        SnapshotWithoutRecords,
    ];
    let of_deletions =
        [DeletedRangeUnlocked, DeletionWithoutTokens].map(|bug| (bug, Workload::Deletion(Layout::Hashed)));
    for (bug, workload) in bugs.map(|bug| (bug, Workload::Increments)).into_iter().chain(of_deletions) {
        plant::set(Some(bug));
        // A store with rows of another partition cannot be merged.
        let is_found =
            (0..10 * RUNS).any(|seed| !matches!(std::panic::catch_unwind(|| run(seed, workload)), Ok(Ok(_))));
        plant::set(None);
        assert!(is_found, "{bug:?} is not detected");
    }
}
