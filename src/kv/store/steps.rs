//! Applies the steps of transactions over several partitions. [`crate::step`] explains the protocol.
//!
//! | the partition has | `Prepare` | `Cancel` | `Decide`, at the anchor | `Finish` |
//! |---|---|---|---|---|
//! | nothing; the sequence is new | judged | `Over` | `Aborted` | `Finished` |
//! | a record | the same vote | the same vote | the record ends | the record ends |
//! | a committed transaction, at the anchor | `Committed` | `Committed` | `Committed` | `Finished` |
//! | nothing; the sequence is used | `Over` | `Over` | `Over` | `Finished` |
//!
//! A `Prepare` that commits last is a `Prepare` and a `Decide` without anything between them.

use super::{
    Store,
    apply::{CLOSE_MAX, Decision, Edit},
};
use crate::{
    codec::copy_span,
    item::{Item, WriteId},
    lock::{Keys, TransactionId},
    records::{Coordination, NewRow, Record},
    reply::{Answer, Effect, ItemResult, Preview, Refusal, Vote},
    session::SESSION_AHEAD_MAX_MS,
    state::State,
    step::{Caller, Phase, Prepare, PreparedPart, Step, Verdict},
};
use bytes::Bytes;
use meridian_base::{
    invariant,
    key::{Version, version_at},
    plant::{Bug, planted},
};

impl Store {
    /// Executes a step whose position the partition owns.
    pub(super) fn execute_step(&mut self, step: &Step) -> Result<Vote, Refusal> {
        let id = step.id;
        match &step.phase {
            Phase::Prepare(prepare) => match self.vote_of(id, prepare.part) {
                Some(vote) => Ok(vote),
                None => {
                    let vote = self.prepare(step, prepare)?;
                    self.commit_if_last(id, prepare, &vote)?;
                    Ok(vote)
                }
            },
            Phase::Cancel { part } => Ok(self.vote_of(id, *part).unwrap_or_else(|| {
                if *part != 0 || !planted(Bug::AbortedWithoutRefusal) {
                    self.use_sequence(&id.of_part(*part, 0));
                }
                self.over()
            })),
            Phase::Decide(verdict) => self.decide_outcome(id, verdict),
            Phase::Finish { commit } => {
                self.finish(id, *commit);
                Ok(Vote::Finished { end: self.span().end.clone() })
            }
            Phase::Fence { map_version } => {
                self.state.records.raise_fence(*map_version);
                Ok(Vote::Finished { end: self.span().end.clone() })
            }
        }
    }

    /// The vote of a part that is prepared, or of an anchor that has committed.
    pub(super) fn vote_of(&self, id: TransactionId, part: u32) -> Option<Vote> {
        let records = &self.state.records;
        match records.coordinations().get(&id).filter(|_| part == 0).and_then(|found| found.committed) {
            Some(version) => Some(Vote::Committed(version)),
            None => {
                // A merge can bring a piece here whose head has ended already.
                let is_open = part != 0 || records.coordinations().contains_key(&id);
                let record = records.all().get(&(id, part)).filter(|_| is_open)?;
                Some(Vote::Prepared { at: record.at, previews: record.previews.clone() })
            }
        }
    }

    fn over(&self) -> Vote {
        Vote::Over { horizon: self.state.sessions.horizon() }
    }

    /// Uses up the sequence of a part. Returns whether it was new.
    fn use_sequence(&mut self, part: &WriteId) -> bool {
        let State { sessions, last_version, .. } = &mut self.state;
        // The session table would refuse the session now and accept it later. A commit would raise the time even further.
        *last_version =
            (*last_version).max(part.opened.saturating_sub(version_at(SESSION_AHEAD_MAX_MS)).min(CLOSE_MAX));
        let is_new = sessions.recall(part, 0, *last_version).is_none() && sessions.admit(part, *last_version).is_ok();
        if is_new {
            sessions.record(part, 0, Ok(Effect::Done), *last_version);
        }
        is_new
    }

    /// The answer that the session table has for the client's write. `None` if the write is surely new.
    fn recall_caller(&mut self, caller: &Caller) -> Result<Option<Answer>, Refusal> {
        let State { sessions, last_version, .. } = &mut self.state;
        match sessions.recall(&caller.session, caller.fingerprint, *last_version) {
            Some(Err(refusal)) if !refusal.is_final() => Err(refusal),
            Some(answer) => Ok(Some(answer)),
            None => sessions.admit(&caller.session, *last_version).map(|()| None),
        }
    }

    fn prepare(&mut self, step: &Step, prepare: &Prepare) -> Result<Vote, Refusal> {
        let Prepare { part, acknowledged_below, anchor, checks, items, outline, others } = prepare;
        items.iter().try_for_each(|item| self.state.bounds.check_item(item))?;
        checks.check_owned(&self.state.bounds)?;
        if !self.use_sequence(&step.id.of_part(*part, *acknowledged_below)) && !planted(Bug::LatePrepareAccepted) {
            return Ok(self.over());
        }
        if let Some(caller) = outline.as_ref().and_then(|outline| outline.caller.as_ref())
            && let Some(answer) = self.recall_caller(caller)?
            && (others.is_empty() || !planted(Bug::LastCommitRepeatsWrite))
        {
            return Ok(Vote::Answered(answer));
        }
        if anchor.map_version < self.fence() {
            return Ok(self.over());
        }
        // Two attempts at one write must not be open together. Their locks ensure that, unless the anchor is an empty range.
        let caller = outline.as_ref().and_then(|outline| outline.caller.as_ref());
        let begins_with_range = items.first().is_some_and(|item| item.range().is_some());
        let other_attempt = || self.lock_of_caller(caller.filter(|_| begins_with_range)?);
        if let Some(lock) = self.lock_against_step(step).or_else(other_attempt) {
            return Ok(Vote::Locked(lock));
        }
        if self.state.records.is_full() {
            return Ok(Vote::Full);
        }
        let mut failed = checks.failed(&self.state.bounds, &self.state.table);
        let Decision { edits, unmet } =
            self.decide_all(items).unwrap_or_else(|refusal| Decision { edits: Err(refusal), unmet: Vec::new() });
        failed.items = unmet;
        let edits = match edits {
            Ok(edits) if failed.is_empty() => edits,
            edits => {
                let previews = items.iter().map(|item| self.preview(item, None)).collect();
                return Ok(Vote::Unmet { failed, refusal: edits.err(), previews });
            }
        };
        let previews: Vec<Preview> =
            items.iter().zip(&edits).map(|(item, edit)| self.preview(item, Some(edit))).collect();
        let write = |(item, edit): (&Item, Edit<'_>)| Some((Bytes::copy_from_slice(&item.key), new_row(edit)?));
        let at = self.next_version();
        let record = Record {
            anchor: anchor.clone(),
            head: step.position.clone(),
            at,
            previews: previews.clone(),
            reads: checks.rows.iter().map(|row| Bytes::copy_from_slice(&row.key)).collect(),
            ranges: checks.ranges.iter().map(|range| copy_span(&range.span)).collect(),
            writes: items.iter().zip(edits).filter_map(write).collect(),
            deleted: items.iter().filter_map(|item| self.state.bounds.own_part(item.range()?)).collect(),
        };
        invariant!(
            record.writes.iter().all(|(key, _)| self.state.records.holder(Keys::One(key)).is_none()),
            "a key with an exclusive lock has no other lock"
        );
        self.state.records.insert((step.id, *part), record);
        if let Some(outline) = outline.clone() {
            let coordination = Coordination { map_version: anchor.map_version, outline, committed: None };
            self.state.records.coordinate(step.id, coordination);
        }
        Ok(Vote::Prepared { at, previews })
    }

    /// Decides a transaction whose anchor has just prepared the last part. The coordinator derives the same verdict from the vote.
    fn commit_if_last(&mut self, id: TransactionId, prepare: &Prepare, vote: &Vote) -> Result<(), Refusal> {
        let is_last = !prepare.others.is_empty() && matches!(vote, Vote::Prepared { .. });
        let Some(outline) = prepare.outline.as_ref().filter(|_| is_last) else { return Ok(()) };

        let vote_of = |other: &PreparedPart| {
            let at = if planted(Bug::LastCommitIgnoresTimes) { 0 } else { other.at };
            Vote::Prepared { at, previews: other.previews.clone() }
        };
        let votes: Vec<_> = [vote.clone()].into_iter().chain(prepare.others.iter().map(vote_of)).map(Some).collect();
        self.decide_outcome(id, &outline.succeed(&votes).unwrap_or_default()).map(drop)
    }

    fn preview(&self, item: &Item, edit: Option<&Edit<'_>>) -> Preview {
        let found = match edit {
            Some(Edit::Increment(number, _)) => ItemResult { number: Some(*number), ..self.not_applied(item) },
            Some(Edit::DeleteRange(rows)) => {
                ItemResult { existed: *rows > 0, number: Some(rows.cast_signed()), ..self.not_applied(item) }
            }
            _ => self.not_applied(item),
        };
        Preview { found, keeps_version: matches!(edit, Some(Edit::Touch(..))) }
    }

    /// Logs the outcome, unless the transaction has one.
    fn decide_outcome(&mut self, id: TransactionId, verdict: &Verdict) -> Result<Vote, Refusal> {
        let outcome = match (self.state.records.coordinations().get(&id).map(|found| found.committed), verdict.commit) {
            (Some(Some(version)), _) => return Ok(Vote::Committed(version)),
            (Some(None), commit) => {
                match commit {
                    Some(version) if !planted(Bug::RecordRemovedEarly) => self.state.records.commit(&id, version),
                    _ => self.state.records.forget(&id),
                }
                self.finish(id, commit);
                commit.map_or(Vote::Aborted, Vote::Committed)
            }
            (None, Some(_)) => return Ok(self.over()),
            (None, None) if self.use_sequence(&id.of_part(0, 0)) => Vote::Aborted,
            (None, None) => self.over(),
        };
        let Some((caller, answer)) = &verdict.answer else { return Ok(outcome) };
        let known = self.recall_caller(caller);
        if verdict.commit.is_none() {
            if let Some(earlier) = known.clone()? {
                return Ok(Vote::Answered(earlier));
            }
            // Another attempt at the same write may be committed already. It then locks the anchor.
            if let Some(lock) = self.lock_of_caller(caller) {
                return Ok(Vote::Locked(lock));
            }
        }
        // If the session is refused, so is each repetition.
        if known == Ok(None) {
            self.state.sessions.record(&caller.session, caller.fingerprint, answer.clone(), self.state.last_version);
        }
        Ok(if verdict.commit.is_none() { Vote::Aborted } else { outcome })
    }

    /// A lock of an open transaction that is an attempt at this write.
    fn lock_of_caller(&self, caller: &Caller) -> Option<crate::Lock> {
        let write = |caller: &Caller| (caller.session.client, caller.session.sequence);
        let records = &self.state.records;
        let (id, _) = records.coordinations().iter().find(|(_, other)| {
            other.committed.is_none()
                && other.outline.caller.as_ref().is_some_and(|other| write(other) == write(caller))
        })?;
        let record = records.all().get(&(*id, 0))?;
        let key = record.writes.first().map_or(&record.head, |(key, _)| key);
        Some(crate::Lock { holder: *id, key: key.clone(), wanted: Keys::One(key).to_span() })
    }

    /// Ends the records of a transaction. If it is committed, their new values become rows.
    pub(super) fn finish(&mut self, id: TransactionId, commit: Option<Version>) {
        let commit = commit.map(|version| version.min(CLOSE_MAX));
        for record in self.state.records.remove(id) {
            invariant!(commit.is_none_or(|version| version >= record.at), "a commit is not older than its parts");
            self.state.last_version = self.state.last_version.max(commit.unwrap_or(0));

            if let Some(version) = commit.filter(|_| !record.deleted.is_empty()) {
                let written = record.writes.iter().map(|(key, _)| &**key).collect();
                self.delete_ranges(record.deleted.iter().collect(), &written, version);
            }
            self.released_ranges.extend(record.deleted.into_iter().map(|range| (record.at, range.span)));

            let table = &mut self.state.table;
            let released = self.released.get_or_insert_default();
            for (key, row) in record.writes {
                match (commit, row) {
                    (None, _) => {}
                    (Some(version), NewRow::Put(value, expiry)) => _ = table.put(&key, &value, version, expiry),
                    (Some(version), NewRow::Delete) => _ = table.remove(&key, version),
                    (Some(_), NewRow::Touch(expiry)) => table.touch(&key, expiry),
                }
                released.push((record.at, key));
            }
        }
    }
}

/// `None` for a range.
fn new_row(edit: Edit<'_>) -> Option<NewRow> {
    Some(match edit {
        Edit::Put(value, expiry) => NewRow::Put(Bytes::copy_from_slice(value), expiry),
        Edit::Delete => NewRow::Delete,
        Edit::Increment(number, expiry) => NewRow::Put(number.to_string().into(), expiry),
        Edit::Touch(_, expiry) => NewRow::Touch(expiry),
        Edit::DeleteRange(_) => return None,
    })
}
