//! Drops keyspaces, and restores or purges them. [`meridian_placement::policies`] says what a dropped keyspace is.

use super::{access::Sender, effect::check_name_is_free, topology::keyspace_to_pb};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::KeyspaceId,
};
use meridian_node::{Node, map_where, wait_for_transactions};
use meridian_placement::{
    Command, Map, Reply,
    policies::{DROPPED_KEPT_MS, Dropped},
};
use meridian_proto::v1;
use tokio::time::Instant;

/// The dropped keyspaces that had this name, the oldest first.
fn named(map: &Map, name: &str) -> Vec<KeyspaceId> {
    map.policies().dropped().into_iter().filter(|(_, dropped)| dropped.name == name).map(|(id, _)| id).collect()
}

pub(super) async fn drop(
    node: &Node,
    request: v1::DropKeyspaceRequest,
    deadline: Instant,
) -> Result<v1::DropKeyspaceReply, Error> {
    let v1::DropKeyspaceRequest { name, now } = request;
    node.wait_for_clock_check(deadline).await;
    Box::pin(meridian_service::etcd::retire_store(node, &name, deadline)).await?;
    // The clock of the node does not go back, so this also tells two commands apart.
    let kept_until_ms = node.now_ms() + DROPPED_KEPT_MS;
    let command = Command::DropAndKeep(Dropped { name: name.clone(), kept_until_ms });
    let mut dropped = node.driver().execute(&command, deadline).await? == Reply::KeyspaceDropped { dropped: true };
    let is_kept = |map: &Map| map.policies().dropped.values().any(|one| one.kept_until_ms == kept_until_ms);
    let map =
        map_where(node, deadline, |map| map.keyspace_by_name(&name).is_none() && (!now || !dropped || is_kept(map)))
            .await;
    if !now {
        return Ok(v1::DropKeyspaceReply { dropped, kept_until_unix_ms: if dropped { kept_until_ms } else { 0 } });
    }

    let all = named(&map, &name);
    let waited = match dropped && !is_kept(&map) && map.keyspace_by_name(&name).is_some() {
        true => Err(Error::new(ErrorKind::DeadlineExceeded, "this node has not learned of the drop in time")),
        false => wait_for_all(node, &all, deadline).await,
    };
    waited.map_err(|error| rows_are_kept(&name, error).outcome(Outcome::Applied))?;
    dropped |= purge_all(node, &name, &all, deadline).await? > 0;
    Ok(v1::DropKeyspaceReply { dropped, kept_until_unix_ms: 0 })
}

/// Deletes the dropped keyspaces that had this name. The command names them by id, so it cannot hit a live one.
pub(super) async fn purge(
    node: &Node,
    request: &v1::PurgeKeyspaceRequest,
    deadline: Instant,
) -> Result<v1::PurgeKeyspaceReply, Error> {
    // Another node may have dropped it a moment ago.
    let name = &request.name;
    let all = named(&*map_where(node, deadline, |map| !named(map, name).is_empty()).await, name);
    if !request.accept_data_loss {
        let waited = wait_for_all(node, &all, deadline).await;
        waited.map_err(|error| rows_are_kept(name, error).outcome(Outcome::NotApplied))?;
    }
    Ok(v1::PurgeKeyspaceReply { purged: purge_all(node, name, &all, deadline).await? })
}

async fn wait_for_all(node: &Node, keyspaces: &[KeyspaceId], deadline: Instant) -> Result<(), Error> {
    // The caller should get the cause, and not its own timeout.
    let until = deadline - deadline.saturating_duration_since(Instant::now()) / 4;
    for id in keyspaces {
        Box::pin(wait_for_transactions(node, *id, until)).await?;
    }
    Ok(())
}

fn rows_are_kept(name: &str, error: Error) -> Error {
    let message = format!(
        "{name} is dropped, but its rows are kept: {}, so deleting them could undo writes to other keyspaces",
        error.message
    );
    let next = format!("repeat this later, or run `meridian keyspace drop {name} --dropped --accept-data-loss`");
    Error::new(error.kind(), message).with("next", next)
}

async fn purge_all(node: &Node, name: &str, all: &[KeyspaceId], deadline: Instant) -> Result<u32, Error> {
    let mut purged = 0;
    for id in all {
        let reply = node.driver().execute(&Command::PurgeKeyspace(*id), deadline).await?;
        purged += u32::from(reply == Reply::KeyspaceDropped { dropped: true });
    }
    map_where(node, deadline, |map| !named(map, name).iter().any(|id| all.contains(id))).await;
    Ok(purged)
}

/// Brings back the keyspace that was dropped last under `name`, as `new_name`.
pub(super) async fn restore(
    node: &Node,
    name: &str,
    new_name: &str,
    deadline: Instant,
) -> Result<v1::RestoreKeyspaceReply, Error> {
    let gone = || {
        let message = format!(
            "there is no dropped keyspace {name:?}: its rows are deleted after a day, with --now or --dropped, or when a node needs their room"
        );
        let next =
            "`meridian keyspace list --dropped` shows the others; `meridian backup restore` brings back a backup";
        Error::new(ErrorKind::KeyspaceUnknown, message).with("keyspace", name).with("next", next)
    };
    // Another node may have dropped it a moment ago.
    meridian_node::confirm_map(node, deadline).await?;
    let map = node.routing().map();
    let keyspace = named(&map, name).pop().ok_or_else(gone)?;
    Box::pin(check_name_is_free(node, new_name, Some(keyspace), deadline)).await?;
    let reply =
        node.driver().execute(&Command::RestoreKeyspace { keyspace, name: new_name.to_owned() }, deadline).await;
    let next = match meridian_placement::is_etcd_store(new_name) {
        true => "restore the dropped store under another name, with --as _etcd.NAME",
        false => "restore the dropped one under another name, with --as NAME",
    };
    let reply = reply.map_err(|error| match error.kind() {
        ErrorKind::KeyspaceExists => {
            Error { message: format!("there is another keyspace {new_name:?} now").into(), ..error.with("next", next) }
        }
        _ => error,
    })?;
    if let Reply::KeyspaceDropped { .. } = reply {
        return Err(gone());
    }
    let restored = v1::Keyspace { name: new_name.to_owned(), ..keyspace_to_pb(&map.keyspaces()[&keyspace], &map) };
    map_where(node, deadline, |map| map.keyspace_by_name(new_name).is_some()).await;
    Ok(v1::RestoreKeyspaceReply { keyspace: Some(restored) })
}

/// The dropped keyspaces that a sender may know of.
pub(super) fn list(map: &Map, sender: &Sender) -> Vec<v1::DroppedKeyspace> {
    let seen = map.policies().dropped().into_iter().filter(|(_, dropped)| sender.sees(&dropped.name));
    let listed = seen.filter_map(|(id, dropped)| {
        let keyspace = v1::Keyspace { name: dropped.name.clone(), ..keyspace_to_pb(map.keyspaces().get(&id)?, map) };
        Some(v1::DroppedKeyspace { keyspace: Some(keyspace), kept_until_unix_ms: dropped.kept_until_ms })
    });
    listed.collect()
}
