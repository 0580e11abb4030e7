//! The users and roles in the file of `etcdctl snapshot save`, as etcd stores them.

use super::{
    bolt::{BoltWriter, pages_of_bucket},
    pb,
};
use prost::Message as _;
use std::collections::BTreeMap;

/// Who may use the restored etcd. No user has a password, because etcd cannot check Meridian's hashes.
#[derive(Debug, Default)]
pub struct Logins {
    /// The names of each user's roles.
    pub users: BTreeMap<String, Vec<String>>,
    /// The permissions of each role.
    pub roles: BTreeMap<String, Vec<pb::Permission>>,
}

/// The records of the three buckets for logins. They are empty for an etcd that asks for no login.
#[derive(Debug, Default)]
pub(crate) struct LoginBuckets {
    settings: Records,
    roles: Records,
    users: Records,
}

/// Keys and values, in the order of the keys.
type Records = Vec<(String, Vec<u8>)>;

impl From<Logins> for LoginBuckets {
    fn from(Logins { users, roles }: Logins) -> Self {
        // etcd finds a user's roles and a role's permissions by binary search.
        let user = |(name, mut roles): (String, Vec<String>)| {
            roles.sort();
            roles.dedup();
            (name.clone(), StoredUser { name, roles, options: Some(pb::Empty {}) }.encode_to_vec())
        };
        let role = |(name, mut permissions): (String, Vec<pb::Permission>)| {
            permissions.sort_by(|one, other| one.key.cmp(&other.key));
            (name.clone(), StoredRole { name, permissions }.encode_to_vec())
        };

        Self {
            settings: vec![("authEnabled".into(), vec![1]), ("authRevision".into(), 1_u64.to_be_bytes().into())],
            roles: roles.into_iter().map(role).collect(),
            users: users.into_iter().map(user).collect(),
        }
    }
}

impl LoginBuckets {
    const fn named(&self) -> [(&'static str, &Records); 3] {
        [("auth", &self.settings), ("authRoles", &self.roles), ("authUsers", &self.users)]
    }

    /// The most pages that the buckets take.
    pub(crate) fn pages(&self) -> u64 {
        let bytes = |records: &Records| records.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
        self.named().into_iter().map(|(_, records)| pages_of_bucket(records.len() as u64, bytes(records))).sum()
    }

    pub(crate) fn write(&self, bolt: &mut BoltWriter) {
        for (bucket, records) in self.named() {
            for (key, value) in records {
                bolt.put(key.as_bytes(), |record| record.extend_from_slice(value));
            }
            bolt.end_bucket(bucket);
        }
    }
}

/// Its password, field 2, is empty and so matches no text.
#[derive(Clone, PartialEq, prost::Message)]
struct StoredUser {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
    /// Without the option `no_password`, with which etcd would never accept one.
    #[prost(message, optional, tag = "4")]
    options: Option<pb::Empty>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredRole {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<pb::Permission>,
}
