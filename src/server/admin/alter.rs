//! The methods that change the settings of a keyspace: `Admin.AlterKeyspace` for its history, `Admin.SetReplicas`, and
//! `Admin.SetLeaderZones`.

use crate::{
    Process,
    topology::{find_keyspace, keyspace_to_pb},
};
use meridian_base::error::Error;
use meridian_base::words::counted;
use meridian_node::{self as node, Node, map_where};
use meridian_placement::{
    Command, Keyspace, Map, Reply,
    diagnosis::{Availability, View, obstacle_to_zone},
    leader_zones,
    limits::{DEFAULT_KEYSPACE, HISTORY_MS_MAX},
};
use meridian_proto::{op::Op, v1};
use meridian_service::executor::keyspace_unknown;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// How long the answer waits until the change has taken effect.
const IN_EFFECT_MAX: Duration = Duration::from_secs(3);

pub(crate) async fn alter(
    process: &Process,
    request: v1::AlterKeyspaceRequest,
    deadline: Instant,
) -> Result<v1::AlterKeyspaceReply, Error> {
    let running = process.running()?;
    let (node, name) = (running.responder.node(), request.name);
    let history_ms = request.history_ms.ok_or_else(|| Error::field("history_ms", "the request changes nothing"))?;
    if history_ms > HISTORY_MS_MAX {
        return Err(Error::field("history_ms", "the longest history is one day: make backups to go further back"));
    }
    let (_, keyspace) = find_keyspace(node, &name).await?;
    node.driver().execute(&Command::SetHistory { keyspace: keyspace.id, history_ms }, deadline).await?;
    let until = deadline.min(Instant::now() + IN_EFFECT_MAX);
    map_where(node, until, |map| map.history_ms(keyspace.id) == history_ms).await;
    if history_ms > 0 {
        // Leaders follow the setting within a second. A snapshot lets their histories begin before the caller goes on.
        let mut snapshot =
            Op::Snapshot(v1::SnapshotRequest { keyspaces: vec![name], any_time: true, ..Default::default() });
        let _unavailable = Box::pin(running.responder.answer_op(&mut snapshot, until)).await;
    }
    Ok(v1::AlterKeyspaceReply {
        keyspace: Some(v1::Keyspace { history_ms, ..keyspace_to_pb(&keyspace, &node.routing().map()) }),
    })
}

pub(crate) async fn set_replicas(
    node: &Node,
    name: &str,
    replicas: u32,
    deadline: Instant,
) -> Result<v1::SetReplicasReply, Error> {
    let (_, before) = find_keyspace(node, name).await?;
    let reply = node.driver().execute(&Command::SetReplicas { keyspace: before.id, replicas }, deadline).await?;
    if let Reply::KeyspaceDropped { .. } = reply {
        return Err(keyspace_unknown(name));
    }
    let is_shown = |map: &Map| map.keyspaces().get(&before.id).is_none_or(|now| now.replicas == replicas);
    let map = map_where(node, deadline, is_shown).await;
    let facts = node::facts(node, &map);
    let warnings = warnings(&View::new(&map, &facts, &BTreeSet::new()), &before, replicas);
    Ok(v1::SetReplicasReply { keyspace: Some(keyspace_to_pb(&Keyspace { replicas, ..before }, &map)), warnings })
}

pub(crate) async fn set_leader_zones(
    node: &Node,
    name: &str,
    zones: &[String],
    deadline: Instant,
) -> Result<v1::SetLeaderZonesReply, Error> {
    // A malformed list must not get into the log of the placement driver. The driver checks that the zones have nodes.
    leader_zones::check_list(zones)?;
    let (_, keyspace) = find_keyspace(node, name).await?;
    let id = keyspace.id;
    let command = Command::SetLeaderZones { keyspace: id, zones: zones.to_vec() };
    if let Reply::KeyspaceDropped { .. } = node.driver().execute(&command, deadline).await? {
        return Err(keyspace_unknown(name));
    }
    let is_shown = |map: &Map| !map.keyspaces().contains_key(&id) || map.leader_zones(id).names() == zones;
    let map = map_where(node, deadline, is_shown).await;
    let keyspace_now = v1::Keyspace { leaders_in: zones.to_vec(), ..keyspace_to_pb(&keyspace, &map) };
    Ok(v1::SetLeaderZonesReply { keyspace: Some(keyspace_now), warnings: zone_warnings(node, &map, &keyspace) })
}

/// What keeps the leaders of a keyspace out of its zones.
pub(super) fn zone_warnings(node: &Node, map: &Map, keyspace: &Keyspace) -> Vec<String> {
    let zones = map.leader_zones(keyspace.id).names();
    let Some(first) = zones.first() else { return Vec::new() };
    let facts = node::facts(node, map);
    let view = View::new(map, &facts, &BTreeSet::new());
    let obstacle = map.partitions_of(keyspace.id).find_map(|partition| obstacle_to_zone(&view, partition));
    let mut found = Vec::from_iter(obstacle.map(|why| format!("leaders cannot go to the zone {first} now: {why}")));
    let replicas = keyspace.replicas as usize;
    if zones.len() > replicas {
        found.push(format!("there are more zones than replicas, so {} gets none", zones[replicas..].join(",")));
    }
    found
}

/// What a change to this number of replicas risks, or waits for.
fn warnings(view: &View<'_>, before: &Keyspace, replicas: u32) -> Vec<String> {
    let mut found = Vec::new();
    match replicas {
        1 => found.push("with 1 replica, the loss of a disk loses rows; 3 survive the loss of a node".to_owned()),
        2 => found.push("with 2 replicas, writes stop if either node fails; 3 survive the loss of a node".to_owned()),
        _ if replicas.is_multiple_of(2) => {
            found.push(format!("writes survive no more failures with {replicas} replicas than with {}", replicas - 1));
        }
        _ => {}
    }
    if before.name == DEFAULT_KEYSPACE && before.replicas != replicas {
        found.push("the number of `default` also holds for leases, and for new keyspaces without a number".to_owned());
    }
    let partitions = || view.map.partitions_of(before.id);
    let stopped = partitions().filter(|one| view.availability(one) < Availability::Fragile).count();
    if stopped > 0 {
        found.push(format!("partitions without a quorum keep their replicas until they have one again: {stopped} now"));
    }
    let has_room = |id: &&_| view.facts.nodes.get(id).is_some_and(|known| !known.is_full && !known.is_disk_full);
    let takes = |id: &&_| view.map.node(**id).is_some_and(|node| node.standing.takes_replicas());
    let open = view.alive.iter().filter(takes).filter(has_room).count();
    if open < replicas as usize && partitions().any(|one| one.target.len() < replicas as usize) {
        found.push(format!(
            "only {} can take a replica now; the change waits for nodes that are out of contact, drained or full",
            counted(open, "node")
        ));
    }
    found
}
