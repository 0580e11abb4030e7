//! Users, their tokens and grants, and the check whether a user may do something.
//!
//! A *grant* gives a [`Right`] on a keyspace, on all keys of a keyspace with a certain prefix, or on everything. A
//! *token* proves who sends a request. A request without a token comes from the user [`ANONYMOUS`]. Until somebody
//! limits this user, it may do everything.
//!
//! The placement driver keeps the users, and sends them to all nodes together with the map. So each node checks
//! requests alone, also when the driver is out of contact.
//!
//! A [`Role`] of etcd's API is a list of grants that several users can have. The module `roles` says which store it belongs to.
//!
//! The records and their changes are stored as protobuf messages. Never change the number or the type of a field.
//!
//! Invariants:
//! * the cluster never has the secret of a token, only its SHA-256;
//! * a range is allowed only if the user's grants together cover all its keys;
//! * a right that this release does not know counts as none.

mod roles;
mod spans;

pub use roles::{is_plain_id, leave_root_at, role_id, role_name};
pub use spans::{joined, uncovered};

use super::codec::{self, DecodeError};
use bytes::Bytes;
use meridian_base::key::{Span, printable};
use std::{collections::BTreeMap, fmt, sync::Arc};

/// The user who sends the requests without a token.
pub const ANONYMOUS: &str = "anonymous";
/// Stands for all keyspaces in a [`Grant`].
pub const ALL: &str = "*";
/// The role that gives a user the right admin on a store. It needs no record.
pub const ROOT_ROLE: &str = "root";
/// Most revoked names that a cluster remembers. Part of the stored format.
pub const REVOKED_MAX: usize = 4_000;
/// The default store of etcd's API. It has one partition. Users see it, so that grants, quotas and
/// backups cover it.
pub const ETCD_KEYSPACE: &str = "_etcd";

/// What a grant allows. Each right includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum Right {
    /// Nothing.
    Nothing = 0,
    /// Read rows.
    Read = 1,
    /// Write rows. This includes reading them, because conditions and increments tell what a row holds.
    Write = 2,
    /// Also split, merge, recover, create and drop. On everything: also change nodes and users.
    Admin = 3,
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing => "nothing",
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        })
    }
}

/// A right of a user.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Grant {
    /// The [`Right`].
    #[prost(enumeration = "Right", tag = "1")]
    pub right: i32,
    /// Name of the keyspace, or [`ALL`]. It need not exist yet.
    #[prost(string, tag = "2")]
    pub keyspace: String,
    /// The grant covers only the keys that begin with this.
    #[prost(bytes = "bytes", tag = "3")]
    pub prefix: Bytes,
    /// Only in roles: the grant covers the keys from `prefix` up to this one instead. Empty: the range has no end.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub end: Option<Bytes>,
}

impl Grant {
    /// A grant on all keys of a keyspace, or on everything.
    #[must_use]
    pub fn new(right: Right, keyspace: &str) -> Self {
        Self { right: right.into(), keyspace: keyspace.to_owned(), prefix: Bytes::new(), end: None }
    }

    /// The keys that it covers.
    #[must_use]
    pub fn span(&self) -> Span {
        match &self.end {
            Some(end) => Span { start: self.prefix.clone(), end: Some(end.clone()).filter(|end| !end.is_empty()) },
            None => Span::prefix(&self.prefix),
        }
    }

    /// Whether it gives any right on this keyspace.
    #[must_use]
    pub fn is_for(&self, keyspace: &str) -> bool {
        self.right() != Right::Nothing && (self.keyspace == ALL || self.keyspace == keyspace)
    }

    fn covers(&self, keys: &Keys<'_>) -> bool {
        match keys {
            _ if self.prefix.is_empty() && self.end.is_none() => true,
            Keys::One(key) if self.end.is_some() => self.span().contains(key),
            Keys::One(key) => key.starts_with(&self.prefix),
            Keys::Range(range) => self.span().contains_span(range),
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.right(), self.keyspace)?;
        if let Some(end) = &self.end {
            return write!(f, ", keys from {} up to {}", printable(&self.prefix), printable(end));
        }
        if self.prefix.is_empty() { Ok(()) } else { write!(f, ", keys that begin with {}", printable(&self.prefix)) }
    }
}

/// What the cluster knows of a token.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Token {
    /// Its id, which is no secret. No two tokens of a cluster have the same one.
    #[prost(string, tag = "1")]
    pub id: String,
    /// SHA-256 of its secret.
    #[prost(bytes = "bytes", tag = "2")]
    pub sha256: Bytes,
    /// When it expires, in milliseconds since 1970. 0: never.
    #[prost(uint64, tag = "3")]
    pub expires_ms: u64,
}

/// The record of a user.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct User {
    /// What the user may do.
    #[prost(message, repeated, tag = "1")]
    pub grants: Vec<Grant>,
    /// The tokens that prove who the user is.
    #[prost(message, repeated, tag = "2")]
    pub tokens: Vec<Token>,
    /// Version of the map with which the record got this content. Later records of the user have higher versions.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// Its store and roles. From feature level 4 on.
    #[prost(message, optional, tag = "4")]
    pub etcd: Option<EtcdUser>,
    /// The grants of its roles. [`Users`] derives them, and never stores or sends them.
    #[prost(message, repeated, tag = "5")]
    pub role_grants: Vec<Grant>,
    /// From feature level 5 on. A stored record has no empty list.
    #[prost(message, optional, tag = "6")]
    pub common_names: Option<CommonNames>,
}

/// The common names of the certificates that stand for a user at etcd's port, besides its own name.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CommonNames {
    /// No other user has one of them, as its name or as a common name.
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
}

/// The settings of a user for etcd's API.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct EtcdUser {
    /// The store of its calls. Empty: the default one.
    #[prost(string, tag = "1")]
    pub keyspace: String,
    /// Ids of its roles.
    #[prost(string, repeated, tag = "2")]
    pub roles: Vec<String>,
}

/// The record of a role.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Role {
    /// What its users may do.
    #[prost(message, repeated, tag = "1")]
    pub grants: Vec<Grant>,
    /// As [`User::version`].
    #[prost(uint64, tag = "2")]
    pub version: u64,
    /// The store that has the role, and all its grants. From feature level 5 on. Empty: the role is shared.
    #[prost(string, tag = "3")]
    pub keyspace: String,
}

/// Changes the record of a role.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SetRole {
    /// Id of the role.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Version of the record that is replaced. 0: there is none.
    #[prost(uint64, tag = "2")]
    pub was: u64,
    /// The new record; its version is ignored. `None` removes the role, also from its users.
    #[prost(message, optional, tag = "3")]
    pub role: Option<Role>,
}

/// Keys that a request names. They are compared with grants in both layouts of a keyspace, because a hashed keyspace
/// differs only in where its rows are.
#[derive(Clone, Debug)]
pub enum Keys<'a> {
    /// A single key.
    One(&'a [u8]),
    /// All keys of a range.
    Range(Span),
}

impl User {
    /// Its own grants, and those of its roles.
    pub fn all_grants(&self) -> impl Iterator<Item = &Grant> {
        self.grants.iter().chain(&self.role_grants)
    }

    /// The ids of its roles.
    #[must_use]
    pub fn roles(&self) -> &[String] {
        self.etcd.as_ref().map_or(&[], |etcd| &etcd.roles)
    }

    /// The common names that stand for it, besides its own name.
    #[must_use]
    pub fn common_names(&self) -> &[String] {
        self.common_names.as_ref().map_or(&[], |common| &common.names)
    }

    /// The keyspace of the store that its calls of etcd's API use.
    #[must_use]
    pub fn etcd_store(&self) -> &str {
        self.etcd.as_ref().filter(|etcd| !etcd.keyspace.is_empty()).map_or(ETCD_KEYSPACE, |etcd| &etcd.keyspace)
    }

    /// Whether the user has a right on these keys of a keyspace.
    #[must_use]
    pub fn may(&self, right: Right, keyspace: &str, keys: &Keys<'_>) -> bool {
        let grants = || self.all_grants().filter(|grant| grant.right() >= right && grant.is_for(keyspace));
        // One grant nearly always decides, and that needs no sort.
        if grants().any(|grant| grant.covers(keys)) {
            return true;
        }
        let Keys::Range(range) = keys else { return false };
        let parts = grants().map(Grant::span).filter(|span| span.overlaps(range));
        joined(parts).iter().any(|span| span.contains_span(range))
    }

    /// Whether the user's grants allow all that this grant allows.
    #[must_use]
    pub fn includes(&self, grant: &Grant) -> bool {
        grant.right() == Right::Nothing || self.may(grant.right(), &grant.keyspace, &Keys::Range(grant.span()))
    }

    /// Whether the user administers a keyspace.
    #[must_use]
    pub fn administers(&self, keyspace: &str) -> bool {
        self.all_grants().any(|grant| grant.right() == Right::Admin && grant.is_for(keyspace))
    }

    /// Whether the user may do everything.
    #[must_use]
    pub fn may_everything(&self) -> bool {
        self.administers(ALL)
    }

    /// Whether the user may know that the keyspace exists, and how it is split into partitions.
    #[must_use]
    pub fn sees(&self, keyspace: &str) -> bool {
        self.all_grants().any(|grant| grant.is_for(keyspace))
    }
}

/// Changes the record of a user.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SetUser {
    /// Name of the user.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Version of the record that is replaced. 0: there is none.
    #[prost(uint64, tag = "2")]
    pub was: u64,
    /// The new record; its version is ignored. `None` removes the user. Without [`User::etcd`], the user keeps its store and
    /// roles: a program that only adds a token need not know them. The same holds for [`User::common_names`].
    #[prost(message, optional, tag = "3")]
    pub user: Option<User>,
    /// The store outside of which the user's new roles must give nothing. Another store may have got the id of a role since the
    /// command was made. From feature level 5 on. Empty: any role is accepted.
    #[prost(string, tag = "4")]
    pub granted_in: String,
}

/// All users of a cluster, as they are stored and sent.
#[derive(Clone, PartialEq, prost::Message)]
pub struct UsersMessage {
    #[prost(btree_map = "string, message", tag = "1")]
    users: BTreeMap<String, User>,
    #[prost(uint64, tag = "2")]
    version: u64,
    #[prost(btree_map = "string, message", tag = "3")]
    roles: BTreeMap<String, Role>,
    #[prost(btree_map = "string, uint64", tag = "4")]
    revoked: BTreeMap<String, u64>,
}

/// A user with the name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Account {
    /// The name.
    pub name: String,
    /// The record.
    pub user: User,
}

impl Account {
    fn with_roles(name: String, user: User, roles: &BTreeMap<String, Role>) -> Arc<Self> {
        let of_roles = user.roles().iter().filter_map(|role| roles.get(role)).flat_map(|role| role.grants.clone());
        let administered = user.roles().iter().filter_map(|id| roles::root_of(roles, &user, id));
        let role_grants = of_roles.chain(administered.map(|store| Grant::new(Right::Admin, store))).collect();
        Arc::new(Self { name, user: User { role_grants, ..user } })
    }

    /// All common names that stand for the user, its own name first.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.name).chain(self.user.common_names())
    }
}

/// Why a token is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TokenFault {
    /// No user has this token, or its secret is wrong.
    Unknown,
    /// It was valid, and has expired.
    Expired,
}

/// All users of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Users {
    accounts: BTreeMap<String, Arc<Account>>,
    roles: BTreeMap<String, Role>,
    /// The owner of each token, by the id of the token.
    by_token: BTreeMap<String, Arc<Account>>,
    /// The user for each of [`User::common_names`].
    by_common_name: BTreeMap<String, Arc<Account>>,
    /// The names and common names that users of an open cluster have lost, with the version of that change. From feature level 5 on.
    revoked: BTreeMap<String, u64>,
    /// Whether any user has a named store.
    have_named_stores: bool,
    /// Whether requests without a token are limited.
    is_closed: bool,
    /// Version of the map with which a user last changed.
    version: u64,
}

impl Users {
    fn new(
        accounts: BTreeMap<String, Arc<Account>>,
        roles: BTreeMap<String, Role>,
        mut revoked: BTreeMap<String, u64>,
        version: u64,
    ) -> Self {
        let tokens = |account: &Arc<Account>| {
            let account = Arc::clone(account);
            let ids: Vec<String> = account.user.tokens.iter().map(|token| token.id.clone()).collect();
            ids.into_iter().map(move |id| (id, Arc::clone(&account)))
        };
        let by_token = accounts.values().flat_map(tokens).collect();
        let is_closed = accounts.get(ANONYMOUS).is_some_and(|anonymous| !anonymous.user.may_everything());
        let mut by_common_name = BTreeMap::new();
        for account in accounts.values() {
            by_common_name.extend(account.user.common_names().iter().map(|name| (name.clone(), Arc::clone(account))));
        }
        revoked.retain(|name, _| !accounts.contains_key(name) && !by_common_name.contains_key(name));
        let have_named_stores = accounts.values().any(|account| account.user.etcd_store() != ETCD_KEYSPACE);
        Self { accounts, roles, by_token, by_common_name, revoked, have_named_stores, is_closed, version }
    }

    /// The users of a cluster that begins with this version of the map, and accepts no request without a token.
    #[must_use]
    pub fn closed(version: u64) -> Self {
        Self::default().with(ANONYMOUS.to_owned(), Some(User::default()), version)
    }

    /// All users that have a record, ordered by name.
    pub fn accounts(&self) -> impl Iterator<Item = &Arc<Account>> {
        self.accounts.values()
    }

    /// The user with this name, if there is a record.
    #[must_use]
    pub fn account(&self, name: &str) -> Option<&Arc<Account>> {
        self.accounts.get(name)
    }

    /// The user for a certificate with this common name.
    #[must_use]
    pub fn account_of_certificate(&self, common_name: &str) -> Option<&Arc<Account>> {
        self.accounts.get(common_name).or_else(|| self.by_common_name.get(common_name))
    }

    /// Whether a user has lost this name or common name while the cluster was open. A closed cluster refuses all unknown names.
    #[must_use]
    pub fn is_revoked(&self, name: &str) -> bool {
        self.revoked.contains_key(name)
    }

    /// Whether any user has another store than the default one.
    #[must_use]
    pub const fn have_named_stores(&self) -> bool {
        self.have_named_stores
    }

    /// The user who has a token with this id.
    #[must_use]
    pub fn owner_of_token(&self, id: &str) -> Option<&Arc<Account>> {
        self.by_token.get(id)
    }

    /// The user who sends a request with this token, and when the token expires (0: never). `now_ms` is the time. Both are
    /// in milliseconds since 1970.
    ///
    /// # Errors
    /// Why the token is refused.
    pub fn authenticate(&self, id: &str, sha256: &[u8], now_ms: u64) -> Result<(&Arc<Account>, u64), TokenFault> {
        let account = self.by_token.get(id).ok_or(TokenFault::Unknown)?;
        let token = account.user.tokens.iter().find(|token| token.id == id && token.sha256 == sha256);
        let token = token.ok_or(TokenFault::Unknown)?;
        let is_expired = token.expires_ms != 0 && token.expires_ms <= now_ms;
        if is_expired { Err(TokenFault::Expired) } else { Ok((account, token.expires_ms)) }
    }

    /// Whether everybody may do everything, also without a token.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        !self.is_closed
    }

    /// Version of the map with which a user last changed; 0 if there was never a user.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// The users after a change that comes with this version of the map. `None` removes the user.
    #[must_use]
    pub fn with(&self, name: String, user: Option<User>, version: u64) -> Self {
        let mut accounts = self.accounts.clone();
        match user {
            Some(user) => {
                let user = User { version, ..user };
                accounts.insert(name.clone(), Account::with_roles(name, user, &self.roles));
            }
            None => drop(accounts.remove(&name)),
        }
        Self::new(accounts, self.roles.clone(), self.revoked.clone(), version)
    }

    /// Remembers the names that a user has lost with the last change. The oldest ones make room.
    pub fn remember_revoked(&mut self, before: &Account) {
        for name in before.names() {
            if self.account_of_certificate(name).is_none() {
                self.revoked.insert(name.clone(), self.version);
            }
        }
        while self.revoked.len() > REVOKED_MAX
            && let Some((oldest, _)) = self.revoked.iter().min_by_key(|(_, version)| **version)
        {
            self.revoked.remove(&oldest.clone());
        }
    }

    /// The roles of etcd's API, by id.
    #[must_use]
    pub const fn roles(&self) -> &BTreeMap<String, Role> {
        &self.roles
    }

    /// The users after a change of a role that comes with this version of the map. `None` removes the role.
    #[must_use]
    pub fn with_role(&self, name: &String, role: Option<Role>, version: u64) -> Self {
        let (mut accounts, mut roles) = (self.accounts.clone(), self.roles.clone());
        // The users of a store may have its role `root` under either id.
        let before = roles.remove(name).unwrap_or_default();
        let ends_root = role.is_none() && !before.keyspace.is_empty() && role_name(&before.keyspace, name) == ROOT_ROLE;
        let is_meant = |user: &User, id: &String| {
            id == name || ends_root && id == ROOT_ROLE && user.etcd_store() == before.keyspace
        };
        roles.extend(role.map(|role| (name.clone(), Role { version, ..role })));
        let has_it = |user: &User| user.roles().iter().any(|id| is_meant(user, id));
        for account in accounts.values_mut().filter(|account| has_it(&account.user)) {
            let mut user = User { version, ..account.user.clone() };
            if let Some(etcd) = user.etcd.as_mut().filter(|_| !roles.contains_key(name)) {
                etcd.roles.retain(|id| !is_meant(&account.user, id));
            }
            *account = Account::with_roles(account.name.clone(), user, &roles);
        }
        Self::new(accounts, roles, self.revoked.clone(), version)
    }

    /// The users as bytes, for a node that comes back.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode_message(&self.to_message().unwrap_or_default())
    }

    /// Reads what [`Users::encode`] wrote.
    ///
    /// # Errors
    /// When the bytes are damaged or have another format.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let what = "users";
        let message = codec::decode_message(what, bytes)?;
        message.map(Self::of_message).ok_or_else(|| DecodeError { what, why: "an unknown format".to_owned() })
    }

    /// The users as a message. `None` if there was never one.
    #[must_use]
    pub fn to_message(&self) -> Option<UsersMessage> {
        let record = |user: &User| User { role_grants: Vec::new(), ..user.clone() };
        let users = || self.accounts.values().map(|account| (account.name.clone(), record(&account.user))).collect();
        (self.version != 0).then(|| UsersMessage {
            users: users(),
            version: self.version,
            roles: self.roles.clone(),
            revoked: self.revoked.clone(),
        })
    }

    /// Reads what [`Self::to_message`] made.
    #[must_use]
    pub fn of_message(message: UsersMessage) -> Self {
        let accounts = message.users.into_iter();
        let accounts =
            accounts.map(|(name, user)| (name.clone(), Account::with_roles(name, user, &message.roles))).collect();
        Self::new(accounts, message.roles, message.revoked, message.version)
    }
}

#[cfg(test)]
#[path = "tests/access.rs"]
mod tests;
