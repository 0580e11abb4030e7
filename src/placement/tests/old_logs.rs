//! Logs of the placement driver, one for each rule that depends on the feature level.
//!
//! Release 0.8 has applied them to make the digests in `rules.rs`. So change none of their commands.

use crate::{
    Command, CreateKeyspace, Partition, RecoverPartition, RegisterNode, SplitPoints, State, Step,
    access::{ALL, EtcdUser, Grant, Right, Role, SetRole, SetUser, User},
    backups::{Incomplete, MarkKeyspace, Marking, Part},
    policies::{Dropped, SetQuota},
};
use meridian_base::{
    feature::Level,
    key::{KeyKind, Layout, NodeId, hex},
};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;

/// A state, and a hash of the entries that it has applied.
pub(super) struct Log {
    state: State,
    entries: Sha256,
}

/// Applies a log in a cluster with this level. The result is a hash of the entries, their refusals, and the final state.
pub(super) fn digest(level: u32, commands: fn(&mut Log)) -> String {
    let mut log = Log { state: State::new(), entries: Sha256::new() };
    log.apply(Command::Bootstrap {
        cluster_id: "c".to_owned(),
        node: process(1),
        replicas_default: 0,
        feature_level: Level::from_number(1),
        is_closed: false,
        requires_tls: false,
    });
    log.apply(Command::RaiseFeatureLevel(Level::from_number(level)));

    commands(&mut log);
    hex(&log.entries.chain_update(log.state.encode()).finalize()[..8])
}

impl Log {
    fn apply(&mut self, command: Command) {
        let entry = command.encode();
        let answer = self.state.apply(Command::decode(&entry).unwrap());
        self.entries.update(entry);
        self.entries.update([u8::from(answer.is_ok())]);
    }

    fn join_up_to(&mut self, last: u64) {
        (2..=last).for_each(|id| self.apply(Command::RegisterNode(process(id))));
    }

    fn set_user(&mut self, name: &str, user: Option<User>) {
        let was = self.state.map().users().account(name).map_or(0, |account| account.user.version);
        self.apply(Command::SetUser(SetUser { name: name.to_owned(), was, user, granted_in: String::new() }));
    }

    fn add_role(&mut self, name: &str, grants: Vec<Grant>) {
        let role = Some(Role { grants, ..Role::default() });
        self.apply(Command::SetRole(SetRole { name: name.to_owned(), was: 0, role }));
    }

    fn set_quota(&mut self, name: &str, is_user: bool) {
        let quota = SetQuota { name: name.to_owned(), is_user, rows_max: Some(5), ..SetQuota::default() };
        self.apply(Command::SetQuota(quota));
    }

    /// Sends each command that checks the name of a keyspace.
    fn use_keyspace(&mut self, name: &str) {
        self.set_user("reader", Some(may(Right::Read, name)));
        self.set_quota(name, false);
        let lacks = Incomplete { parts: vec![Part::default()], ..Incomplete::default() };
        self.apply(Command::MarkKeyspace(MarkKeyspace { name: name.to_owned(), marking: Some(Marking::Lacks(lacks)) }));

        self.apply(create(name, Layout::Ordered, 1));
        self.apply(Command::DropAndKeep(Dropped { name: name.to_owned(), kept_until_ms: 1 }));
        let keyspace = *self.state.map().keyspaces().keys().next_back().unwrap();
        self.apply(Command::RestoreKeyspace { keyspace, name: name.to_owned() });
        self.apply(Command::DropKeyspace { name: name.to_owned() });
    }

    /// Three nodes, and a partition on all of them that has reported its members.
    fn active_partition(&mut self) -> Partition {
        self.join_up_to(3);
        self.apply(create("rows", Layout::Ordered, 1));
        let last = |log: &Self| log.state.map().partitions().values().next_back().unwrap().clone();
        let Partition { id, members, .. } = last(self);
        self.apply(Command::ReportMembers { partition: id, members_epoch: 1, members });
        last(self)
    }
}

fn process(id: u64) -> RegisterNode {
    RegisterNode {
        cluster_id: String::new(),
        uuid: format!("00000000-0000-4000-8000-{id:012x}"),
        address: format!("h{id}:7700"),
        zone: String::new(),
        weight_milli: 0,
        previous: None,
        ephemeral: false,
    }
}

fn create(name: &str, layout: Layout, partitions: u32) -> Command {
    Command::CreateKeyspace(CreateKeyspace {
        name: name.to_owned(),
        kind: KeyKind::Bytes,
        layout,
        replicas: 0,
        split_points: SplitPoints::Even(partitions),
        avoid: BTreeSet::new(),
    })
}

fn may(right: Right, keyspace: &str) -> User {
    User { grants: vec![Grant::new(right, keyspace)], ..User::default() }
}

pub(super) fn may_require_tls(log: &mut Log) {
    log.apply(Command::RequireTls);
}

pub(super) fn may_create_leases(log: &mut Log) {
    log.apply(create("_leases", Layout::Hashed, 1));
}

pub(super) fn may_name_default_store(log: &mut Log) {
    log.use_keyspace("_etcd");
}

pub(super) fn may_name_other_stores(log: &mut Log) {
    log.use_keyspace("_etcd.events");
}

/// `meridian user add 7up --admin '*'`, and a quota for that user.
pub(super) fn user_may_begin_with_digit(log: &mut Log) {
    log.set_user("7up", Some(may(Right::Admin, ALL)));
    log.set_quota("7up", true);
}

pub(super) fn keyspaces_max(log: &mut Log) {
    (0..1_024).for_each(|number| log.apply(create(&format!("k{number}"), Layout::Ordered, 1)));
}

pub(super) fn users_max(log: &mut Log) {
    (0..=1_000).for_each(|number| log.set_user(&format!("u{number}"), Some(User::default())));
}

pub(super) fn roles_max(log: &mut Log) {
    (0..=1_000).for_each(|number| log.add_role(&format!("r{number}"), Vec::new()));
}

pub(super) fn quotas_max(log: &mut Log) {
    (0..=2_048).for_each(|number| log.set_quota(&format!("k{number}"), false));
}

pub(super) fn places_among_partners(log: &mut Log) {
    log.join_up_to(30);
    log.apply(create("rows", Layout::Hashed, 40));
}

pub(super) fn shrinking_may_choose_others(log: &mut Log) {
    let Partition { id, epoch, .. } = log.active_partition();
    for nodes in [&[1, 2][..], &[1, 3], &[1, 2, 3]] {
        let nodes = nodes.iter().copied().map(NodeId).collect();
        log.apply(Command::Step(Step::SetTarget { partition: id, epoch, nodes }));
    }
}

pub(super) fn nodes_may_share_address(log: &mut Log) {
    let at = |id, host, ephemeral| {
        Command::RegisterNode(RegisterNode { address: process(host).address, ephemeral, ..process(id) })
    };
    log.join_up_to(4);
    log.apply(at(2, 3, false));

    // `meridian node replace n4`, while a process without data has the address that it names.
    log.apply(at(5, 5, true));
    log.apply(at(4, 5, true));
}

pub(super) fn permissions_max(log: &mut Log) {
    for count in [100, 101, 1_000, 1_001] {
        log.add_role(&format!("r{count}"), vec![Grant::new(Right::Read, "_etcd"); count]);
    }
}

pub(super) fn remembers_revoked_names(log: &mut Log) {
    log.set_user("anna", Some(User::default()));
    log.set_user("anna", None);
}

pub(super) fn may_remove_any_missing_role(log: &mut Log) {
    log.apply(Command::SetRole(SetRole { name: format!("_etcd.a/{}", "r".repeat(64)), was: 0, role: None }));
}

pub(super) fn root_may_name_store(log: &mut Log) {
    let etcd = Some(EtcdUser { keyspace: "_etcd.a".to_owned(), roles: vec!["_etcd.b/root".to_owned()] });
    log.set_user("anna", Some(User { etcd, ..User::default() }));
}

pub(super) fn notes_recoveries(log: &mut Log) {
    let Partition { id, epoch, members, .. } = log.active_partition();
    log.apply(Command::RecoverPartition(RecoverPartition {
        partition: id,
        epoch,
        survivor: members[0].id,
        last_term: 1,
        last_index: 9,
        term: 1,
        wall_ms: 5_000,
    }));
}
