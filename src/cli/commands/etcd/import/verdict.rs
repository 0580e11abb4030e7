//! Decides whether the clients of the source can switch to the store, and which commands are missing otherwise.
//!
//! The store opens in either case, because a script may make its users after the import.

use super::{holders::Doubtful, protection::Protection, saved::Rights, users::Plan};
use crate::{
    commands::etcd::access::{Access, keys_of, some_of, span_text},
    text::visible,
};
use meridian_base::key::{Span, printable};
use meridian_placement::{
    ETCD_KEYSPACE,
    access::{ANONYMOUS, joined, uncovered},
    etcd_store_name,
};
use meridian_proto::v1::{EtcdStoreUser, Right};
use serde::Serialize;

const PUBLIC: &str = "public";

/// Something that must be done before the clients switch.
#[derive(Serialize, Debug)]
pub(super) struct Missing {
    /// A name for scripts, which never changes.
    kind: &'static str,
    pub(super) why: String,
    /// Words in capitals stand for values that only the operator knows.
    pub(super) commands: Vec<String>,
}

impl Missing {
    pub(super) fn new(kind: &'static str, why: String, commands: impl IntoIterator<Item = String>) -> Self {
        Self { kind, why, commands: commands.into_iter().collect() }
    }

    pub(super) fn is_public(&self) -> bool {
        self.kind == PUBLIC
    }

    /// The locks whose holders may still live.
    pub(super) fn locks(doubtful: &[Doubtful]) -> Option<Self> {
        let locks: Vec<(i64, &String)> = doubtful.iter().filter_map(|one| Some((one.id, one.lock.as_ref()?))).collect();
        let (first, _) = locks.first()?;
        let why = format!(
            "the holders of {} may still live, because no renewal of their leases was due yet. Stop the etcd, or check that \
             the remaining TTL falls below half there",
            some_of(locks.iter().map(|(_, key)| *key))
        );
        Some(Self::new("lock_holder", why, [format!("etcdctl --endpoints ETCD lease timetolive {first:016x}")]))
    }
}

/// The value of `--store`.
fn short_name(store: &str) -> &str {
    etcd_store_name(store).unwrap_or(store)
}

/// What is known about both sides.
pub(super) struct Facts<'a> {
    pub(super) access: &'a Access,
    pub(super) protection: Protection,
    pub(super) plan: &'a Plan,
}

impl Facts<'_> {
    /// Whether the clients are the users of the source, and these are known. Otherwise every client may use every key.
    fn has_users(&self) -> bool {
        self.protection == Protection::Users && !self.plan.rights.is_empty()
    }

    /// What is missing and does not depend on the copied keys and users. So the operator can mend it during the copy.
    pub(super) fn missing_before_copy(&self) -> Vec<Missing> {
        self.no_port().or_else(|| self.no_user()).into_iter().chain(self.public()).collect()
    }

    /// All that is missing. `stray_key` is a key of the store within [`Self::keys_without_writer`].
    pub(super) fn missing(&self, stray_key: Option<&[u8]>) -> Vec<Missing> {
        let mut missing = self.missing_before_copy();
        if self.has_users() {
            missing.extend([self.users_left_out(), self.rights_lost(), self.no_password()].into_iter().flatten());
        }
        missing.extend(stray_key.map(|key| {
            let why = format!("no user who reaches the store may write its key {}", printable(key));
            Missing::new("no_right", why, [format!("meridian user set USER --write {}", self.access.store)])
        }));
        missing
    }

    /// The users as which the clients of a source without users can work here. A grant on everything does not count, because an
    /// administrator is no client.
    fn writers(&self) -> impl Iterator<Item = &EtcdStoreUser> {
        self.access.reaching().filter(|user| {
            let is_copied = self.plan.users.values().any(|here| *here == user.name);
            let names_store = user.permissions.iter().any(|one| one.keyspace == self.access.store);
            let can_log_in = user.has_token || self.access.has_tls() && !is_copied;
            let is_client = match user.name.as_str() {
                ANONYMOUS => true,
                _ => names_store && can_log_in,
            };
            is_client && !keys_of(user, Right::Write).is_empty()
        })
    }

    /// The keys that the clients of a source without users could not write here.
    pub(super) fn keys_without_writer(&self) -> Vec<Span> {
        let written = joined(self.writers().flat_map(|user| keys_of(user, Right::Write)));
        if self.has_users() || written.is_empty() { Vec::new() } else { uncovered(&Span::all(), &written) }
    }

    /// The option that gives the store a port of its own.
    fn start_with_port(&self) -> String {
        match etcd_store_name(&self.access.store) {
            Some(name) => format!("meridian start --etcd-listen 0.0.0.0:2381={name}"),
            None => "meridian start --etcd-listen 0.0.0.0:2379".to_owned(),
        }
    }

    fn add_user(&self) -> String {
        format!("meridian user add USER --etcd-store {}", short_name(&self.access.store))
    }

    fn no_port(&self) -> Option<Missing> {
        let tenant = EtcdStoreUser { is_own_store: true, ..EtcdStoreUser::default() };
        let unknown = self.access.unknown_ports().map_or_else(String::new, |sentence| format!(" ({sentence})"));
        let why = format!(
            "no node has a port of etcd's API for this store{unknown}. Restart the nodes with this further option"
        );
        self.access.endpoints_of(&tenant).is_empty().then(|| Missing::new("no_port", why, [self.start_with_port()]))
    }

    fn no_user(&self) -> Option<Missing> {
        if self.has_users() || self.writers().next().is_some() {
            return None;
        }
        let user = "a user, named as its login or as the common name of its certificate";
        Some(match self.access.is_open() {
            true => Missing::new(
                "no_user",
                format!(
                    "no port, TLS name or user leads the clients to this store. Give each client {user}, or restart the nodes \
                     with a further port"
                ),
                [self.add_user(), self.start_with_port()],
            ),
            false => Missing::new(
                "no_user",
                format!("no user may write this store. Give each client {user}"),
                [self.add_user()],
            ),
        })
    }

    pub(super) fn public(&self) -> Option<Missing> {
        let asked = match self.protection {
            Protection::None => return None,
            Protection::Certificates => "a certificate",
            Protection::Users => "a login",
        };
        self.access.user(ANONYMOUS).filter(|anonymous| !anonymous.permissions.is_empty())?;
        let why = format!(
            "the etcd asks for {asked}, but here everybody who can connect to a node can read its keys. These commands end all \
             requests without a token, so give the other programs of this cluster tokens first; see docs/operate/security.md (`meridian docs security`)"
        );
        let encrypt = (!self.access.reply.requires_tls).then_some("meridian cluster encrypt");
        Some(Missing::new(
            PUBLIC,
            why,
            encrypt.into_iter().chain(["meridian user revoke anonymous"]).map(str::to_owned),
        ))
    }

    fn users_left_out(&self) -> Option<Missing> {
        let left_out: Vec<_> = self
            .plan
            .rights
            .keys()
            .filter(|name| !self.plan.users.contains_key(*name))
            .map(|name| visible(name))
            .collect();
        let why = format!("the clients of {} need other users, with the same rights", some_of(left_out.clone()));
        (!left_out.is_empty()).then(|| Missing::new("user_left_out", why, [self.add_user()]))
    }

    /// The copied users, each with the rights that it had.
    fn copied(&self) -> impl Iterator<Item = (&EtcdStoreUser, &Rights)> {
        self.plan.users.iter().filter_map(|(name, here)| self.access.user(here).zip(self.plan.rights.get(name)))
    }

    fn rights_lost(&self) -> Option<Missing> {
        let lost = |(user, had): (&EtcdStoreUser, &Rights)| {
            [("read", &had.reads, Right::Read), ("write", &had.writes, Right::Write)].into_iter().find_map(
                |(verb, had, right)| {
                    let has = keys_of(user, right);
                    let span = had.iter().flat_map(|span| uncovered(span, &has)).next()?;
                    Some(format!("{} may not {verb} {}", user.name, span_text(&span)))
                },
            )
        };
        let lost: Vec<String> = self.copied().filter_map(lost).collect();
        let why = format!("users have lost rights: {}", some_of(&lost));
        let command = format!("{} role grant-permission ROLE readwrite KEY END", self.etcdctl());
        (!lost.is_empty()).then(|| Missing::new("rights_lost", why, [command]))
    }

    fn no_password(&self) -> Option<Missing> {
        let names: Vec<&String> =
            self.copied().filter(|(user, _)| !user.has_token).map(|(user, _)| &user.name).collect();
        let why = format!(
            "etcd does not reveal passwords, so set those of {} again. A client with a certificate of this cluster's CA needs none",
            some_of(names.clone())
        );
        let token = self.root().map(|root| format!("meridian user token {}", root.name));
        let passwords = names.iter().map(|name| format!("{} user passwd {name}", self.etcdctl()));
        // A new password ends no token, so one token serves all these commands.
        (!names.is_empty()).then(|| Missing::new("no_password", why, token.into_iter().chain(passwords)))
    }

    fn root(&self) -> Option<&EtcdStoreUser> {
        self.copied().find(|(_, had)| had.is_root).map(|(user, _)| user)
    }

    /// etcdctl as the root of the store.
    fn etcdctl(&self) -> String {
        let endpoint = self.root().and_then(|root| self.access.endpoints_of(root).into_iter().next());
        let ca = if self.access.has_tls() { " --cacert CA" } else { "" };
        let user = self.root().map_or("ADMIN", |root| &root.name);
        format!("etcdctl --endpoints {}{ca} --user {user}:TOKEN", endpoint.as_deref().unwrap_or("NODE"))
    }

    /// What the import has changed for the other clients of the cluster. `others` are the keyspaces of the other stores.
    pub(super) fn changes_for_others(&self, others: &[String]) -> Vec<String> {
        let mut changes = Vec::new();
        let is_named = self.access.store != ETCD_KEYSPACE;
        let has_default = others.iter().any(|store| store == ETCD_KEYSPACE);
        if self.access.is_open() && !self.plan.users.is_empty() {
            let names = some_of(self.plan.users.values());
            changes.push(format!(
                "logins and certificates with the names {names} now get this store, and only their rights"
            ));
            if is_named && !self.plan.had_named_stores {
                changes.push("logins and certificates that name no user are refused".to_owned());
            }
        }
        let has_way =
            self.access.reply.users.iter().any(|user| user.is_own_store || !self.access.endpoints_of(user).is_empty());
        if is_named && !has_default && !has_way {
            changes.push(format!(
                "until a port, a TLS name or a user leads to this store, no read creates the default store; `meridian keyspace \
                 create {ETCD_KEYSPACE}` does"
            ));
        }
        if let [other] = others
            && other != ETCD_KEYSPACE
        {
            changes.push(format!(
                "{other} is no longer the only store, so the setting etcd.store_requests_per_s limits it"
            ));
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_proto::v1;

    const STORE: &str = "_etcd.a";

    fn user(name: &str, keyspace: &str, right: Right, is_own_store: bool) -> EtcdStoreUser {
        let permission = v1::EtcdPermission { right: right.into(), keyspace: keyspace.into(), ..Default::default() };
        EtcdStoreUser {
            name: name.into(),
            is_own_store,
            has_token: true,
            permissions: vec![permission],
            ..Default::default()
        }
    }

    /// `ports` has the store of each port.
    fn access(ports: &[&str], users: &[&EtcdStoreUser]) -> Access {
        let port =
            |store: &&str| v1::EtcdPort { url: "http://n1:1".into(), keyspace: (*store).into(), ..Default::default() };
        let users = users.iter().copied().cloned().collect();
        let reply = v1::GetEtcdAccessReply { ports: ports.iter().map(port).collect(), users, ..Default::default() };
        Access { store: STORE.into(), reply }
    }

    fn kinds(access: &Access, protection: Protection, plan: &Plan) -> Vec<&'static str> {
        Facts { access, protection, plan }.missing(None).iter().map(|missing| missing.kind).collect()
    }

    #[test]
    fn clients_without_users_need_a_way_to_write_the_store() {
        let anybody = user(ANONYMOUS, "*", Right::Admin, false);
        let admin = user("admin", "*", Right::Admin, false);
        let tenant = user("kube", STORE, Right::Write, true);
        let reader = user("monitor", STORE, Right::Read, true);
        let guest = user("guest", STORE, Right::Write, false);
        for (access, protection, missing) in [
            (access(&[], &[&anybody, &tenant]), Protection::None, vec!["no_port"]),
            (access(&["_etcd.b"], &[&tenant]), Protection::None, vec!["no_port"]),
            (access(&[""], &[&anybody]), Protection::None, vec!["no_user"]),
            (access(&[""], &[&reader, &guest]), Protection::None, vec!["no_user"]),
            (access(&[STORE], &[&admin]), Protection::None, vec!["no_user"]),
            (access(&[STORE], &[&anybody]), Protection::None, vec![]),
            (access(&[STORE], &[&anybody]), Protection::Certificates, vec!["public"]),
            (access(&[""], &[&anybody, &tenant]), Protection::Users, vec!["public"]),
            (access(&[""], &[&tenant]), Protection::Certificates, vec![]),
            (access(&[STORE], &[&guest]), Protection::Certificates, vec![]),
        ] {
            assert_eq!(kinds(&access, protection, &Plan::default()), missing, "{protection:?}, {:?}", access.reply);
        }
    }

    #[test]
    fn each_user_of_the_source_needs_its_rights_and_a_password() {
        let mut plan = Plan::default();
        let had = Rights { is_root: false, reads: vec![Span::all()], writes: vec![Span::all()] };
        plan.rights.insert("App".into(), had);
        let app = user("app", STORE, Right::Write, true);
        assert_eq!(kinds(&access(&[""], &[&app]), Protection::Users, &plan), ["user_left_out"]);
        plan.users.insert("App".into(), "app".into());
        assert_eq!(kinds(&access(&[""], &[&app]), Protection::Users, &plan), [""; 0]);
        let weaker = EtcdStoreUser { has_token: false, ..user("app", STORE, Right::Read, true) };
        assert_eq!(kinds(&access(&[""], &[&weaker]), Protection::Users, &plan), ["rights_lost", "no_password"]);
    }
}
