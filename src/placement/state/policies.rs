//! Commands about quotas, and about keyspaces that are dropped and can be restored.

use super::{ChangedIds, State, check_room};
use crate::{
    command::{Answer, Refusal, Reply},
    limits,
    map::{Keyspace, etcd_store_name, is_etcd_store},
    policies::{Dropped, Owner, Quota, SetQuota, dropped_name},
    store_names::RetireStore,
};
use meridian_base::key::KeyspaceId;

impl State {
    pub(super) fn set_quota(&mut self, asked: &SetQuota, change: &mut ChangedIds) -> Answer {
        match asked.is_user {
            true => self.rules().check_user_name(&asked.name)?,
            false => self.rules().check_name(&asked.name)?,
        }
        let old = self.map.policies().quota(asked.owner());
        let new = asked.applied_to(old);
        let most = self.rules().quotas_max;
        let has_room = old != Default::default() || self.map.policies().quotas().count() < most;
        check_room("quotas", has_room, most)?;
        change.settings = new != old;
        self.map.policies_mut().set_quota(asked.owner(), new);
        self.renew_quota(asked.owner());
        Ok(Reply::Reported { changed: new != old })
    }

    /// Hides a keyspace from clients, and keeps its partitions.
    pub(super) fn drop_and_keep(&mut self, dropped: Dropped, change: &mut ChangedIds) -> Answer {
        // The command was sent twice. Meanwhile there may be a new keyspace of this name.
        if self.map.policies().dropped.values().any(|known| *known == dropped) {
            return Ok(Reply::KeyspaceDropped { dropped: true });
        }
        let Some(keyspace) = self.droppable(&dropped.name)?.cloned() else {
            return Ok(Reply::KeyspaceDropped { dropped: false });
        };
        let id = keyspace.id;
        self.retire_unannounced(&keyspace.name, change);
        self.move_mark(&keyspace.name, &dropped_name(id));
        self.put_keyspace(Keyspace { name: dropped_name(id), ..keyspace }, change);
        self.map.policies_mut().dropped.insert(id.0, dropped);
        Ok(Reply::KeyspaceDropped { dropped: true })
    }

    pub(super) fn restore_keyspace(&mut self, id: KeyspaceId, name: String, change: &mut ChangedIds) -> Answer {
        self.rules().check_name(&name)?;
        if self.map.policies().dropped.contains_key(&id.0) && self.map.is_for_etcd(id) != is_etcd_store(&name) {
            let why = "a store of etcd's API can only be restored as _etcd or _etcd.NAME, and no other keyspace can"
                .to_owned();
            return Err(Refusal::NameInvalid(why));
        }
        match self.map.keyspace_by_name(&name) {
            Some(restored) if restored.id == id => return Ok(Reply::Reported { changed: false }),
            Some(_) => {
                let differs = "it is not the dropped one; restore that under another name".to_owned();
                return Err(Refusal::KeyspaceExists { name, differs });
            }
            None => {}
        }
        let Some(dropped) = self.map.policies_mut().dropped.remove(&id.0) else {
            return Ok(Reply::KeyspaceDropped { dropped: true });
        };
        self.limit_store(&name, self.map.policies().quota(Owner::Keyspace(&dropped.name)).bytes_max, change);
        self.assign_store_name(&name, change);
        self.move_mark(&dropped_name(id), &name);
        self.put_keyspace(Keyspace { name, ..self.map.keyspaces()[&id].clone() }, change);
        self.forget_store_quota(&dropped.name, change);
        Ok(Reply::Reported { changed: true })
    }

    /// Removes a dropped keyspace for good. A keyspace that was restored meanwhile stays.
    pub(super) fn purge_keyspace(&mut self, id: KeyspaceId, change: &mut ChangedIds) -> Reply {
        let dropped = self.map.policies_mut().dropped.remove(&id.0);
        if let Some(dropped) = &dropped {
            self.remove_keyspace(id, change);
            self.forget_store_quota(&dropped.name, change);
        }
        Reply::KeyspaceDropped { dropped: dropped.is_some() }
    }

    pub(super) fn retire_store(&mut self, asked: RetireStore, change: &mut ChangedIds) -> Reply {
        let Some(keyspace) = self.map.etcd_store(&asked.name).map(|store| store.keyspace) else {
            return Reply::Reported { changed: false };
        };
        let mut names = self.map.policies().store_names.clone().unwrap_or_default();
        names.retire(asked, keyspace, |name| self.map.keyspace_by_name(name).is_some());
        let changed = self.map.policies().store_names.as_ref() != Some(&names);
        change.settings |= changed;
        self.map.policies_mut().store_names = Some(names);
        Reply::Reported { changed }
    }

    /// To be called before each drop. A drop that was sent twice can hit a newer store, whose revision nobody has noted.
    pub(super) fn retire_unannounced(&mut self, name: &str, change: &mut ChangedIds) {
        if self.map.policies().store_names.as_ref().is_some_and(|names| names.knows(name)) {
            self.retire_store(RetireStore { name: name.to_owned(), revision: 0, counted_max: None }, change);
        }
    }

    pub(super) fn assign_store_name(&mut self, name: &str, change: &mut ChangedIds) {
        if let Some(names) = self.map.policies_mut().store_names.as_mut().filter(|_| is_etcd_store(name)) {
            change.settings |= names.assign(name);
        }
    }

    /// Gives a named store of etcd's API a quota of bytes, unless its name has one.
    pub(super) fn limit_store(&mut self, name: &str, bytes_max: u64, change: &mut ChangedIds) {
        let quota = self.map.policies().quota(Owner::Keyspace(name));
        if etcd_store_name(name).is_some() && quota.bytes_max == 0 {
            self.map.policies_mut().set_quota(Owner::Keyspace(name), Quota { bytes_max, ..quota });
            change.settings = true;
        }
    }

    /// Removes the default quota of a store that is gone for good. Otherwise stores that come and go would use up all quotas.
    pub(super) fn forget_store_quota(&mut self, name: &str, change: &mut ChangedIds) {
        let default = Quota { bytes_max: limits::STORE_QUOTA_BYTES, ..Quota::default() };
        if etcd_store_name(name).is_some()
            && self.map.policies().quota(Owner::Keyspace(name)) == default
            && self.map.keyspace_by_name(name).is_none()
            && self.map.policies().dropped.values().all(|dropped| dropped.name != name)
        {
            self.map.policies_mut().set_quota(Owner::Keyspace(name), Quota::default());
            change.settings = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Command, Map, MapDelta,
        policies::{Owner, Quota},
        state::tests::{changes_nothing, cluster, create},
    };
    use meridian_base::key::{KeyKind, hex};

    fn with_rows() -> (State, KeyspaceId) {
        let mut state = cluster(3);
        state.apply(create("rows", 3, 2)).unwrap();
        let id = state.map().keyspace_by_name("rows").unwrap().id;
        state.apply(Command::SetHistory { keyspace: id, history_ms: 9 }).unwrap();
        (state, id)
    }

    fn drop_rows(kept_until_ms: u64) -> Command {
        Command::DropAndKeep(Dropped { name: "rows".into(), kept_until_ms })
    }

    fn restore(keyspace: KeyspaceId, name: &str) -> Command {
        Command::RestoreKeyspace { keyspace, name: name.into() }
    }

    fn quota(bytes_max: Option<u64>, rows_max: Option<u64>) -> Command {
        Command::SetQuota(SetQuota { name: "rows".into(), bytes_max, rows_max, ..SetQuota::default() })
    }

    /// Checks that a copy of the map, and the state, come through their encodings.
    fn follow(copy: &mut Map, state: &State) {
        let delta = state.delta_since(copy.version()).unwrap().encode();
        let _applied = copy.apply(MapDelta::decode(&delta).unwrap());
        assert_eq!(copy, state.map());
        assert_eq!(State::decode(&state.encode()).unwrap().map(), state.map());
    }

    #[test]
    fn a_dropped_keyspace_frees_its_name_and_comes_back_whole() {
        let (mut state, old) = with_rows();
        let mut copy = state.map().clone();
        state.apply(drop_rows(1)).unwrap();
        assert!(state.map().keyspace_by_name("rows").is_none() && state.map().keyspaces()[&old].is_internal());
        state.apply(create("rows", 3, 1)).unwrap();
        changes_nothing(&mut state, drop_rows(1)).unwrap();
        assert!(matches!(changes_nothing(&mut state, restore(old, "rows")), Err(Refusal::KeyspaceExists { .. })));
        follow(&mut copy, &state);
        // One change of the map gives the name from the newer keyspace to the older one.
        state.apply(drop_rows(2)).unwrap();
        state.apply(restore(old, "rows")).unwrap();
        follow(&mut copy, &state);
        assert_eq!(copy.keyspace_by_name("rows").map(|keyspace| keyspace.id), Some(old));
        assert_eq!((copy.partitions_of(old).count(), copy.history_ms(old)), (2, 9));
        assert_eq!(changes_nothing(&mut state, restore(old, "rows")), Ok(Reply::Reported { changed: false }));
    }

    #[test]
    fn only_a_dropped_keyspace_is_purged() {
        let (mut state, id) = with_rows();
        changes_nothing(&mut state, Command::PurgeKeyspace(id)).unwrap();
        state.apply(drop_rows(1)).unwrap();
        state.apply(Command::PurgeKeyspace(id)).unwrap();
        assert!(state.map().partitions_of(id).next().is_none() && state.map().policies().dropped().is_empty());
        assert_eq!(changes_nothing(&mut state, restore(id, "rows")), Ok(Reply::KeyspaceDropped { dropped: true }));
    }

    #[test]
    fn limits_of_a_quota_change_one_by_one() {
        let (mut state, _) = with_rows();
        let mut copy = state.map().clone();
        state.apply(quota(Some(5), None)).unwrap();
        state.apply(quota(None, Some(7))).unwrap();
        follow(&mut copy, &state);
        let expected = Quota { bytes_max: 5, rows_max: 7, requests_per_s_max: 0 };
        assert_eq!(copy.policies().quotas().collect::<Vec<_>>(), [(Owner::Keyspace("rows"), expected)]);
        state.apply(quota(Some(0), Some(0))).unwrap();
        assert_eq!(state.map().policies().quotas().count(), 0);
    }

    fn create_store(name: &str) -> Command {
        let Command::CreateKeyspace(asked) = create(name, 3, 1) else { unreachable!("it creates a keyspace") };
        Command::CreateKeyspace(crate::CreateKeyspace { kind: KeyKind::Bytes, ..asked })
    }

    fn retire(state: &mut State, name: &str, revision: u64) -> KeyspaceId {
        let id = state.map().keyspace_by_name(name).unwrap().id;
        state.apply(Command::RetireStore(RetireStore { name: name.into(), revision, counted_max: None })).unwrap();
        state.apply(Command::DropAndKeep(Dropped { name: name.into(), kept_until_ms: revision })).unwrap();
        id
    }

    fn floor(state: &State, name: &str) -> u64 {
        state.map().policies().revision_floor(name, state.map().keyspace_by_name(name).unwrap().id)
    }

    #[test]
    fn a_store_begins_above_all_that_had_its_name_unless_its_drop_is_undone() {
        let mut state = cluster(3);
        let mut copy = state.map().clone();
        state.apply(create_store("_etcd.a")).unwrap();
        let first = retire(&mut state, "_etcd.a", 100);
        state.apply(restore(first, "_etcd.a")).unwrap();
        assert_eq!(floor(&state, "_etcd.a"), 0);
        retire(&mut state, "_etcd.a", 200);
        state.apply(create_store("_etcd.a")).unwrap();
        assert_eq!(floor(&state, "_etcd.a"), 200);
        let second = retire(&mut state, "_etcd.a", 300);
        state.apply(restore(second, "_etcd.a")).unwrap();
        assert_eq!(floor(&state, "_etcd.a"), 200, "it may never have been raised");
        retire(&mut state, "_etcd.a", 250);
        state.apply(restore(first, "_etcd.a")).unwrap();
        assert_eq!(floor(&state, "_etcd.a"), 1_000_000_200, "the second has counted from 200");
        follow(&mut copy, &state);
    }

    #[test]
    fn a_store_that_begins_empty_begins_above_its_lost_revisions() {
        let mut state = cluster(3);
        state.apply(create_store("_etcd.a")).unwrap();
        let mut copy = state.map().clone();
        let store = copy.etcd_store("_etcd.a").unwrap();
        let mut asked = crate::recovery::BeginEmpty::new(&copy, store, store.members[0].node, 5_000);
        asked.revision = Some(1 << 40);

        state.apply(Command::BeginEmpty(asked)).unwrap();
        assert_eq!(floor(&state, "_etcd.a"), 1 << 40);
        follow(&mut copy, &state);
    }

    /// A cluster that can remember two more names. The others have higher revisions, so they are forgotten last.
    fn with_many_unused_names() -> State {
        let mut state = cluster(3);
        let names = state.map.policies_mut().store_names.get_or_insert_default();
        for number in 2..crate::store_names::UNUSED_MAX {
            let asked = RetireStore { name: format!("_etcd.gone{number}"), revision: 1_000, counted_max: None };
            names.retire(asked, KeyspaceId(0), |_| true);
        }
        state
    }

    #[test]
    fn forgotten_names_raise_new_stores_only() {
        let mut state = with_many_unused_names();
        state.apply(create_store("_etcd.old")).unwrap();
        for number in 1..=4 {
            state.apply(create_store(&format!("_etcd.t{number}"))).unwrap();
            retire(&mut state, &format!("_etcd.t{number}"), 100 * number);
        }
        for name in ["_etcd.t1", "_etcd.new"] {
            state.apply(create_store(name)).unwrap();
        }
        assert_eq!(["_etcd.t1", "_etcd.new", "_etcd.old"].map(|name| floor(&state, name)), [100, 100, 0]);
    }

    #[test]
    fn the_revision_of_a_name_keeps_its_bytes() {
        let command = Command::RetireStore(RetireStore { name: "_etcd".into(), revision: 5, counted_max: None });
        assert_eq!(hex(&command.encode()), "04aa01090a055f657463641005");
        assert_eq!(Command::decode(&command.encode()), Ok(command));
    }

    #[test]
    fn the_commands_keep_their_bytes() {
        for (command, bytes) in [
            (quota(Some(5), None), "046a080a04726f77731805"),
            (drop_rows(1), "0472080a04726f77731001"),
            (restore(KeyspaceId(2), "rows"), "047a0808021204726f7773"),
            (Command::PurgeKeyspace(KeyspaceId(2)), "04800102"),
        ] {
            assert_eq!(hex(&command.encode()), bytes);
            assert_eq!(Command::decode(&command.encode()), Ok(command));
        }
    }

    #[test]
    fn dropped_keyspaces_are_listed_by_the_end_of_their_time() {
        let (mut state, _) = with_rows();
        state.apply(drop_rows(9)).unwrap();
        state.apply(create("rows", 3, 1)).unwrap();
        state.apply(drop_rows(4)).unwrap();

        let ends: Vec<_> = state.map().policies().dropped().iter().map(|(_, one)| one.kept_until_ms).collect();
        assert_eq!(ends, [4, 9]);
    }

    #[test]
    fn a_node_saves_a_changed_policy_at_once_but_not_an_equal_map() {
        let node = meridian_base::key::NodeId(2);
        let (mut state, _) = with_rows();
        let old = State::decode(&state.encode()).unwrap();
        assert!(!state.map().matters_to(node, old.map()));

        state.apply(quota(Some(5), None)).unwrap();
        assert!(state.map().matters_to(node, old.map()));
    }

    #[test]
    fn the_floor_of_a_forgotten_name_reaches_the_copies_of_the_map() {
        let mut state = with_many_unused_names();
        for number in 1..=4 {
            state.apply(create_store(&format!("_etcd.t{number}"))).unwrap();
            retire(&mut state, &format!("_etcd.t{number}"), 100 * number);
        }

        let mut copy = state.map().clone();
        state.apply(create_store("_etcd.t1")).unwrap();
        assert!(floor(&state, "_etcd.t1") >= 100);
        follow(&mut copy, &state);
    }
}
