//! The quotas of keyspaces and users in a backup.

use meridian_placement::{Map, policies::Owner};
use meridian_proto::v1;
use serde::{Deserialize, Serialize};

/// The limits of a keyspace or a user. A limit of 0 is none.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SavedQuota {
    pub(crate) name: String,
    pub(crate) is_user: bool,
    pub(crate) bytes_max: u64,
    pub(crate) rows_max: u64,
    pub(crate) requests_per_s_max: u64,
}

impl SavedQuota {
    /// The quotas in the map of a node. The map of a client has none.
    #[must_use]
    pub fn all_in(map: &Map) -> Vec<Self> {
        let quotas = map.policies().quotas().map(|(owner, quota)| {
            let (Owner::Keyspace(name) | Owner::User(name)) = owner;
            Self {
                name: name.to_owned(),
                is_user: matches!(owner, Owner::User(_)),
                bytes_max: quota.bytes_max,
                rows_max: quota.rows_max,
                requests_per_s_max: quota.requests_per_s_max,
            }
        });
        quotas.collect()
    }

    pub(crate) fn of(quota: v1::Quota) -> Self {
        let v1::Quota { keyspace, user, bytes_max, rows_max, requests_per_s_max, .. } = quota;
        let is_user = keyspace.is_empty();
        Self { name: if is_user { user } else { keyspace }, is_user, bytes_max, rows_max, requests_per_s_max }
    }

    /// The request that sets it.
    pub(crate) fn request(&self) -> v1::SetQuotaRequest {
        let name_if = |is_user| if self.is_user == is_user { self.name.clone() } else { String::new() };
        v1::SetQuotaRequest {
            keyspace: name_if(false),
            user: name_if(true),
            bytes_max: Some(self.bytes_max),
            rows_max: Some(self.rows_max),
            requests_per_s_max: Some(self.requests_per_s_max),
        }
    }

    /// The options of the command that sets it, each after a space.
    pub(crate) fn options(&self) -> String {
        let limits = [("bytes", self.bytes_max), ("rows", self.rows_max), ("requests-per-s", self.requests_per_s_max)];
        let options = limits.iter().filter(|(_, limit)| *limit > 0).map(|(name, limit)| format!(" --{name} {limit}"));
        options.collect::<Vec<_>>().concat()
    }
}
