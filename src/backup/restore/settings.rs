//! Restores what a cluster has besides rows: users, quotas, histories and the zones of leaders. Names the settings that it
//! does not bring back.
//!
//! Invariant: a quota that the cluster has is never changed, except the default one of a store of etcd's API.

use super::roles::RolePlan;
use crate::{BackupError, Connected, Manifest, Shape, quota::SavedQuota};
use meridian_base::error::{Error, ErrorKind};
use meridian_placement::{access::ANONYMOUS, etcd_store_name, limits::STORE_QUOTA_BYTES};
use meridian_proto::v1;
use prost::Message as _;

/// A keyspace whose rows were restored.
pub(super) struct Filled<'a> {
    /// As in the backup.
    pub(super) saved: &'a Shape,
    pub(super) quota: Option<&'a SavedQuota>,
    /// As in the cluster.
    pub(super) now: &'a Shape,
    /// Whether it had no rows before. Otherwise programs may use it, and its settings stay.
    pub(super) is_new: bool,
    /// Whether the user has chosen the number of replicas.
    pub(super) has_chosen_replicas: bool,
    /// Whether [`lift_default_quota`] has removed its quota.
    pub(super) was_limited: bool,
}

impl Filled<'_> {
    /// Sets the history and the quota, and returns the warnings. This comes after the rows: the history would have to remember
    /// each of them, and the quota could refuse them.
    pub(super) async fn restore_settings(&self, cluster: &Connected) -> Result<Vec<String>, Error> {
        let (Self { saved, now, .. }, admin, mut warnings) = (self, cluster.client.admin(), Vec::new());
        let name = &now.name;
        if now.replicas < saved.replicas && !self.has_chosen_replicas {
            let (has, had) = (now.replicas, saved.replicas);
            warnings.push(format!(
                "{name} has {has} of the {had} replicas that it had; when the cluster has {had} nodes, run \
                 `meridian keyspace alter {name} --replicas {had}`"
            ));
        }
        if saved.history_ms > 0 && self.is_new {
            let request = v1::AlterKeyspaceRequest { name: name.clone(), history_ms: Some(saved.history_ms) };
            cluster.insist(|| admin.alter_keyspace(request.clone())).await?;
        } else if saved.history_ms > 0 && now.history_ms == 0 {
            warnings.push(format!(
                "{name} had a history, and has none; `meridian keyspace alter {name} --history {}ms` sets it",
                saved.history_ms
            ));
        }
        if self.was_limited {
            match self.quota {
                Some(quota) => _ = set_quota(cluster, &SavedQuota { name: name.clone(), ..quota.clone() }).await?,
                None => warnings
                    .push(format!("{name} has no quota, as in the backup; see `meridian keyspace quota {name}`")),
            }
            return Ok(warnings);
        }
        let Some(quota) = self.quota else { return Ok(warnings) };
        let has_one = cluster.insist(|| admin.quotas()).await?.iter().any(|other| other.keyspace == *name);
        // A quota outlives its keyspace. That of a copy would be in the way of the next copy with this name.
        let is_wanted = self.is_new && *name == saved.name;
        if !(has_one || is_wanted && set_quota(cluster, quota).await?) {
            warnings.push(format!(
                "{name} had a quota, and has none; `meridian keyspace quota {name}{}` sets it",
                quota.options()
            ));
        }
        Ok(warnings)
    }
}

/// Gives a keyspace without zones for its leaders those of the backup, as far as the cluster has them. Returns a warning if
/// it does not get all. This comes before the rows, while replicas are cheap to move.
pub(super) async fn restore_leader_zones(
    cluster: &Connected,
    saved: &Shape,
    now: &Shape,
    is_new: bool,
) -> Result<Option<String>, Error> {
    if saved.leaders_in.is_empty() || !now.leaders_in.is_empty() {
        return Ok(None);
    }
    let name = &now.name;
    let had = saved.leaders_in.join(",");
    let warning = |what: &str| {
        Some(format!(
            "{name} had its leaders in {had}, {what}; `meridian keyspace alter {name} --leaders-in {had}` sets that"
        ))
    };
    if !is_new {
        return Ok(warning("and has them anywhere"));
    }
    let admin = cluster.client.admin();
    let nodes = cluster.insist(|| admin.nodes()).await?;
    let nodes = nodes.iter().filter_map(|status| status.node.as_ref());
    let nodes = nodes.filter(|node| !matches!(node.standing(), v1::NodeStanding::Removed | v1::NodeStanding::Gone));
    let has_node = |zone: &String| nodes.clone().any(|node| node.zone == *zone);
    let (known, unknown): (Vec<String>, Vec<String>) = saved.leaders_in.iter().cloned().partition(has_node);
    // The rows matter more than their leaders, so a refusal does not stop the restore.
    if !known.is_empty()
        && let Err(error) = cluster.insist(|| admin.set_leader_zones(name, &known)).await
    {
        return Ok(warning(&format!("and has them anywhere ({})", error.message)));
    }
    if unknown.is_empty() {
        return Ok(None);
    }
    let has = if known.is_empty() { "anywhere".to_owned() } else { format!("in {}", known.join(",")) };
    Ok(warning(&format!("and has them {has}, because no node is in {} yet", unknown.join(","))))
}

/// Removes the quota with which a named store begins, because the backup may be larger. Returns whether it has done so.
pub(super) async fn lift_default_quota(cluster: &Connected, name: &str) -> Result<bool, Error> {
    let admin = cluster.client.admin();
    let is_default = |quota: &v1::Quota| {
        quota.keyspace == name
            && (quota.bytes_max, quota.rows_max, quota.requests_per_s_max) == (STORE_QUOTA_BYTES, 0, 0)
    };
    if etcd_store_name(name).is_none() || !cluster.insist(|| admin.quotas()).await?.iter().any(is_default) {
        return Ok(false);
    }
    set_quota(
        cluster,
        &SavedQuota { name: name.to_owned(), is_user: false, bytes_max: 0, rows_max: 0, requests_per_s_max: 0 },
    )
    .await
}

/// Returns whether this user may set quotas.
async fn set_quota(cluster: &Connected, quota: &SavedQuota) -> Result<bool, Error> {
    let admin = cluster.client.admin();
    match cluster.insist(|| admin.set_quota(quota.request())).await {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(false),
        result => result.map(|_| true),
    }
}

/// Adds the users of a backup that the cluster does not have, with their grants, tokens, roles and common names. Returns their names. Users
/// without a quota get that of the backup.
///
/// # Errors
/// When the cluster refuses one.
pub async fn restore_users(cluster: &Connected, manifest: &Manifest) -> Result<Vec<String>, BackupError> {
    let saved = v1::ListUsersReply::decode(manifest.content.users.clone().unwrap_or_default().0);
    let saved = saved.map_err(|error| BackupError::damaged("the manifest", error))?;
    let admin = cluster.client.admin();
    let existing = cluster.insist(|| admin.users_and_roles()).await?;
    let roles = RolePlan::new(&saved, &existing);
    for (id, role) in &roles.added {
        let request = v1::SetEtcdRoleRequest { name: id.clone(), role: Some(role.clone()), was: 0 };
        cluster.insist(|| admin.set_etcd_role(request.clone())).await?;
    }
    // A restore must not open or close the cluster.
    let mut added = saved.users.clone();
    added.retain(|user| user.name != ANONYMOUS && existing.users.iter().all(|other| other.name != user.name));
    for user in &added {
        let request = v1::SetUserRequest { name: user.name.clone(), user: Some(user.clone()), ..Default::default() };
        cluster.insist(|| admin.set_etcd_user(request.clone(), roles.etcd_user(&user.name))).await?;
    }
    let mut quotas: Vec<&SavedQuota> = manifest.content.quotas.iter().filter(|quota| quota.is_user).collect();
    if !quotas.is_empty() {
        let existing = cluster.insist(|| admin.quotas()).await?;
        quotas.retain(|quota| existing.iter().all(|other| other.user != quota.name));
    }
    for quota in quotas {
        cluster.insist(|| admin.set_quota(quota.request())).await?;
    }
    Ok(added.into_iter().map(|user| user.name).collect())
}
