//! Quotas: what a request counts for, and the methods `SetQuota` and `ListQuotas`. [`meridian_node::Quotas`] counts.

use super::{access::Sender, effect::everywhere, topology::find_keyspace};
use meridian_base::error::Error;
use meridian_node::{Demand, Node, QuotaUse, map_where};
use meridian_placement::{
    Command,
    access::{ALL, ANONYMOUS},
    policies::{Owner, Quota, SetQuota},
};
use meridian_proto::{
    op::{Op, Rows, keyspace_name},
    v1::{self, batch_item},
};
use tokio::time::Instant;

/// Counts a request of a client, unless it exceeds a quota. Watches and new sessions do not count.
///
/// # Errors
/// `QUOTA_EXCEEDED`, `RATE_LIMITED`.
#[inline]
pub(super) fn admit(node: &Node, sender: &Sender, op: &Op) -> Result<(), Error> {
    if node.quotas().has_any() { count(node, sender, op) } else { Ok(()) }
}

fn count(node: &Node, sender: &Sender, op: &Op) -> Result<(), Error> {
    let adds = |item: &v1::BatchItem| !matches!(item.op, Some(batch_item::Op::Delete(_)));
    let admit = |demands: &[Demand<'_>]| node.quotas().admit(sender.who().user, demands);
    let one =
        |requests: usize, adds| admit(&[Demand { keyspace: op.keyspace(), requests: requests.max(1) as u64, adds }]);
    let admitted = match op.facts().rows {
        _ if matches!(op, Op::Watch(_)) => Ok(()),
        Rows::None => Ok(()),
        Rows::One(_) => one(1, op.is_write() && !matches!(op, Op::Delete(_))),
        Rows::Range(..) | Rows::Keyspaces(_) => one(1, false),
        Rows::Many(keys) => one(keys.len(), false),
        Rows::Items(items) => one(items.len(), items.iter().any(adds)),
        Rows::Transaction(v1::TransactRequest { checks, ranges, writes, .. }) => {
            let read = checks.iter().map(|check| &check.keyspace).chain(ranges.iter().map(|check| &check.keyspace));
            let written = writes.iter().map(|write| (&write.keyspace, write.item.as_ref().is_some_and(adds)));
            let all = read.map(|name| (name, false)).chain(written);
            admit(
                &all.map(|(name, adds)| Demand { keyspace: keyspace_name(name), requests: 1, adds })
                    .collect::<Vec<_>>(),
            )
        }
    };
    admitted.map_err(|error| Error { outcome: error.outcome.filter(|_| op.is_write()), ..error })
}

/// Changes a quota, and waits until the nodes in contact have the change. The answer has the use, also of a new quota.
pub(super) async fn set(
    node: &Node,
    request: v1::SetQuotaRequest,
    deadline: Instant,
) -> Result<v1::SetQuotaReply, Error> {
    let v1::SetQuotaRequest { keyspace, user, bytes_max, rows_max, requests_per_s_max } = request;
    if keyspace.is_empty() == user.is_empty() {
        return Err(Error::field("keyspace", "name either a keyspace or a user"));
    }
    let is_user = !user.is_empty();
    let asked =
        SetQuota { name: if is_user { user } else { keyspace }, is_user, bytes_max, rows_max, requests_per_s_max };
    let (owner, name) = (asked.owner(), &asked.name);
    // A quota for a mistyped name would limit nothing. That of a dropped keyspace can still be changed.
    let is_known = |map: &meridian_placement::Map| match owner {
        _ if map.policies().quota(owner) != Quota::default() => true,
        Owner::Keyspace(_) => map.keyspace_by_name(name).is_some(),
        Owner::User(_) => name == ANONYMOUS || map.users().account(name).is_some(),
    };
    let map = map_where(node, deadline, is_known).await;
    if !is_known(&map) && is_user {
        return Err(Error::field("user", format!("there is no user {name:?}; `meridian user list` shows all")));
    } else if !is_known(&map) {
        find_keyspace(node, name).await?;
    }
    let is_new = map.policies().quota(owner) == Quota::default();
    node.driver().execute(&Command::SetQuota(asked.clone()), deadline).await?;
    let map = map_where(node, deadline, |map| {
        let now = map.policies().quota(owner);
        asked.applied_to(now) == now
    });
    let map = map.await;
    if is_new && map.policies().quota(owner) != Quota::default() {
        let behind = everywhere(node, deadline).await;
        let present = map.nodes().values().filter(|other| other.standing.is_present()).map(|other| other.id);
        let others: Vec<_> = present.filter(|id| *id != node.id() && !behind.contains(id)).collect();
        // The quota is set, so the answer must not come too late for the sake of its figures.
        let now = Instant::now();
        meridian_node::wait_for_quota_use(node, &others, now + deadline.saturating_duration_since(now) / 2).await;
    }
    Ok(v1::SetQuotaReply { quota: Some(quota_to_pb(node, owner, asked.applied_to(map.policies().quota(owner)))) })
}

/// The quotas of the keyspaces that a sender sees, and its own. For an administrator of everything, those of all users.
pub(super) fn list(node: &Node, sender: &Sender) -> v1::ListQuotasReply {
    let map = node.routing().map();
    let seen = map.policies().quotas().filter(|(owner, _)| match owner {
        Owner::Keyspace(name) => sender.sees(name),
        Owner::User(name) => *name == sender.who().user || sender.administers(ALL),
    });
    v1::ListQuotasReply { quotas: seen.map(|(owner, quota)| quota_to_pb(node, owner, quota)).collect() }
}

fn quota_to_pb(node: &Node, owner: Owner<'_>, quota: Quota) -> v1::Quota {
    let (Quota { bytes_max, rows_max, requests_per_s_max }, QuotaUse { size, requests_per_s }) =
        (quota, node.quotas().used(owner));
    let (keyspace, user) = match owner {
        Owner::Keyspace(name) => (name.to_owned(), String::new()),
        Owner::User(name) => (String::new(), name.to_owned()),
    };
    v1::Quota {
        keyspace,
        user,
        bytes_max,
        rows_max,
        requests_per_s_max,
        bytes: size.bytes,
        rows: size.rows,
        requests_per_s,
    }
}
