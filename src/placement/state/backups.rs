//! Commands about backups, and about keyspaces that lack rows.

use super::{ChangedIds, State, check_room};
use crate::{
    backups::{Incomplete, MarkKeyspace, Marking, Part, ReportBackup, TARGETS_MAX},
    command::{Answer, Reply},
};
use meridian_base::key::{KeyspaceId, Span};
use prost::Message as _;
use std::collections::BTreeMap;

/// Most bytes of all marks. Each change of the map carries them.
const MARKS_BYTES_MAX: usize = 1 << 20;

impl State {
    pub(super) fn report_backup(&mut self, report: ReportBackup, change: &mut ChangedIds) -> Reply {
        let targets = &mut self.map.policies_mut().backups;
        let before = targets.clone();
        if report.ends_schedules {
            for (_, known) in targets.iter_mut().filter(|(name, _)| report.target.is_empty() || **name == report.target)
            {
                known.create = None;
                known.follow = None;
            }
        } else {
            targets.entry(report.target.clone()).or_default().note(report);
        }
        targets.retain(|_, known| known.is_scheduled() || known.newest_whole_ms > 0);
        let least =
            targets.iter().min_by_key(|(_, one)| (one.is_scheduled(), one.has_all_keyspaces, one.newest_whole_ms));
        if let Some(name) = least.filter(|_| targets.len() > TARGETS_MAX).map(|(name, _)| name.clone()) {
            targets.remove(&name);
        }
        change.settings = *targets != before;
        Reply::Reported { changed: change.settings }
    }

    pub(super) fn mark_keyspace(&mut self, asked: MarkKeyspace, change: &mut ChangedIds) -> Answer {
        let MarkKeyspace { name, marking } = asked;
        self.rules().check_name(&name)?;
        let marks = &mut self.map.policies_mut().incomplete;
        let old = marks.get(&name);
        let new = marking.and_then(|marking| marking.applied_to(old.cloned()));
        let bytes_of = |mark: Option<&Incomplete>| mark.map_or(0, Incomplete::encoded_len);
        let used: usize = marks.iter().map(|(name, mark)| name.len() + mark.encoded_len()).sum();
        let has_room = used < MARKS_BYTES_MAX || bytes_of(new.as_ref()) <= bytes_of(old);
        check_room("bytes that describe unfinished restores", has_room, MARKS_BYTES_MAX)?;
        change.settings = new.as_ref() != old;
        match new {
            Some(mark) => marks.insert(name, mark),
            None => marks.remove(&name),
        };
        Ok(Reply::Reported { changed: change.settings })
    }

    /// Lets the mark of a keyspace go with it to another name.
    pub(super) fn move_mark(&mut self, from: &str, to: &str) {
        let marks = &mut self.map.policies_mut().incomplete;
        match marks.remove(from) {
            Some(mark) => marks.insert(to.to_owned(), mark),
            None => marks.remove(to),
        };
    }

    /// Notes that the next version of the map may be the first with a recovery.
    pub(super) fn note_recovery(&mut self) {
        if self.rules().notes_recoveries {
            self.map.policies_mut().last_recovery_version = self.map.version() + 1;
        }
    }

    /// For a new state of [`State::of_survivor`]: marks the positions whose rows the survivor lacks.
    #[must_use]
    pub fn with_losses(mut self, losses: &[(KeyspaceId, Span)], wall_ms: u64) -> Self {
        let mut parts = BTreeMap::<String, Vec<Part>>::new();
        for (id, span) in losses {
            let keyspace = &self.map.keyspaces()[id];
            if !keyspace.is_internal() || self.map.policies().dropped.contains_key(&id.0) {
                parts.entry(keyspace.name.clone()).or_default().push(Part::new(keyspace.layout, span.clone()));
            }
        }
        let marks = &mut self.map.policies_mut().incomplete;
        for (name, parts) in parts {
            // Any mark closes a store of etcd's API to its clients.
            let closed = if crate::map::is_etcd_store(&name) { Vec::new() } else { parts.clone() };
            let lacks = Marking::Lacks(Incomplete { closed, ..Incomplete::lost(parts, wall_ms) });
            let mark = lacks.applied_to(marks.remove(&name));
            marks.extend(mark.map(|mark| (name, mark)));
        }
        self.map.policies_mut().last_recovery_version = self.map.version();
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Command,
        backups::{ImportSource, RestoreEnd},
        policies::Dropped,
        state::tests::{changes_nothing, cluster, create},
    };
    use meridian_base::key::hex;

    const HOUR: u64 = 3_600_000;

    fn with_rows() -> (State, KeyspaceId) {
        let mut state = cluster(3);
        state.apply(create("rows", 3, 1)).unwrap();
        let id = state.map().keyspace_by_name("rows").unwrap().id;
        (state, id)
    }

    fn keys(start: &'static str, end: &'static str) -> Part {
        Part { start: start.into(), end: end.into(), is_of_hashes: false }
    }

    fn mark(marking: Marking) -> Command {
        Command::MarkKeyspace(MarkKeyspace { name: "rows".into(), marking: Some(marking) })
    }

    fn begin(is_usable: bool) -> Command {
        mark(Marking::Lacks(Incomplete { parts: vec![Part::default()], is_usable, ..Incomplete::default() }))
    }

    fn end(part: Part, lost: &[Part], saved_ms: u64) -> Command {
        mark(Marking::Restored(RestoreEnd { part, lost: lost.to_vec(), saved_ms }))
    }

    fn import(cluster_id: u64, revision: i64) -> Command {
        mark(Marking::Lacks(Incomplete::imported(ImportSource { cluster_id, endpoints: "e".into(), revision })))
    }

    fn lacking(state: &State, name: &str) -> Vec<Part> {
        let stored = State::decode(&state.encode()).unwrap();
        stored.map().policies().unusable(name).map(|mark| mark.parts.clone()).unwrap_or_default()
    }

    fn report(target: &str, wall_ms: u64) -> ReportBackup {
        ReportBackup { target: target.into(), wall_ms, has_all_keyspaces: true, ..ReportBackup::default() }
    }

    #[test]
    fn a_keyspace_is_whole_when_restores_have_filled_all_its_parts() {
        let (mut state, _) = with_rows();
        state.apply(begin(false)).unwrap();
        state.apply(end(Part::default(), &[keys("c", "x")], 1)).unwrap();
        changes_nothing(&mut state, begin(true)).unwrap();
        state.apply(end(keys("", "m"), &[keys("a", "d")], 1)).unwrap();
        assert_eq!(lacking(&state, "rows"), [keys("c", "d"), keys("m", "x")]);
        changes_nothing(&mut state, end(Part { is_of_hashes: true, ..keys("a", "") }, &[], 1)).unwrap();
        state.apply(end(keys("a", ""), &[], 1)).unwrap();
        assert_eq!(state.map().policies().incomplete().count(), 0);
    }

    #[test]
    fn only_its_own_source_continues_an_import() {
        let (mut state, _) = with_rows();
        changes_nothing(&mut state, import(7, 5)).unwrap();
        state.apply(import(7, 0)).unwrap();
        state.apply(import(7, 5)).unwrap();
        for other in [import(8, 9), import(7, 4), begin(false), end(Part::default(), &[], 1)] {
            changes_nothing(&mut state, other).unwrap();
        }
        assert_eq!(lacking(&state, "rows"), [Part::default()]);
    }

    #[test]
    fn a_backup_from_after_a_loss_does_not_make_up_for_it() {
        let (state, id) = with_rows();
        let mut state = state.with_losses(&[(id, Span::all())], 50);
        changes_nothing(&mut state, begin(false)).unwrap();
        changes_nothing(&mut state, end(Part::default(), &[], 51)).unwrap();
        assert_eq!(lacking(&state, "rows"), [Part::default()]);
        state.apply(end(Part::default(), &[], 50)).unwrap();
        assert_eq!(lacking(&state, "rows"), []);
    }

    #[test]
    fn a_mark_goes_with_its_keyspace() {
        let (mut state, keyspace) = with_rows();
        state.apply(begin(false)).unwrap();
        state.apply(Command::DropAndKeep(Dropped { name: "rows".into(), kept_until_ms: 1 })).unwrap();
        assert_eq!(state.map().policies().incomplete().count(), 0);
        state.apply(Command::RestoreKeyspace { keyspace, name: "back".into() }).unwrap();
        assert_eq!(lacking(&state, "back"), [Part::default()]);
        state.apply(Command::DropKeyspace { name: "back".into() }).unwrap();
        assert!(state.map().policies().incomplete.is_empty());
    }

    #[test]
    fn only_a_success_or_its_end_silences_a_schedule() {
        let (mut state, _) = with_rows();
        let mut late_after = |report: ReportBackup, now_ms| {
            state.apply(Command::ReportBackup(report)).unwrap();
            state.map().policies().late_schedules(now_ms)
        };
        let announce = |wall_ms| ReportBackup { every_ms: 6 * HOUR, ..report("/b", wall_ms) };
        let succeed = |follows| ReportBackup { follows, newest_whole_ms: Some(1), ..report("/b", 10 * HOUR) };
        assert_eq!(late_after(announce(0), 9 * HOUR), 0);
        assert_eq!(late_after(announce(10 * HOUR), 10 * HOUR), 1);
        assert_eq!(late_after(succeed(true), 10 * HOUR), 1, "the other command has succeeded");
        assert_eq!(late_after(succeed(false), 19 * HOUR), 0);
        assert_eq!(late_after(ReportBackup { failure: "full".into(), ..succeed(false) }, 10 * HOUR), 1);
        assert_eq!(late_after(ReportBackup { ends_schedules: true, ..report("", 0) }, 99 * HOUR), 0);
        assert_eq!(state.map().policies().newest_backup(), Some(("/b", 1)));
    }

    #[test]
    fn many_targets_push_out_no_schedule() {
        let (mut state, _) = with_rows();
        state.apply(Command::ReportBackup(ReportBackup { every_ms: 1, ..report("/b", 0) })).unwrap();
        for ms in 1..40 {
            let single = ReportBackup { newest_whole_ms: Some(ms), ..report(&ms.to_string(), ms) };
            state.apply(Command::ReportBackup(single)).unwrap();
        }
        let policies = state.map().policies();
        assert_eq!(policies.backups().len(), TARGETS_MAX);
        assert_eq!(policies.late_schedules(HOUR), 1);
        assert_eq!(policies.newest_backup(), Some(("39", 39)));
    }

    #[test]
    fn the_commands_keep_their_bytes() {
        for (command, bytes) in [
            (Command::ReportBackup(report("/b", 7)), "049a01080a022f6228014007"),
            (begin(true), "04a2010c0a04726f777312040a001001"),
            (import(7, 5), "04a2011a0a04726f777312120a002a0e0907000000000000001201651805"),
            (end(keys("a", ""), &[], 7), "04a2010f0a04726f77731a070a030a01611807"),
        ] {
            assert_eq!(hex(&command.encode()), bytes);
            assert_eq!(Command::decode(&command.encode()), Ok(command));
        }
    }
}
