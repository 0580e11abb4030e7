//! The method `Admin.CreateKeyspace`.

use super::alter::zone_warnings;
use crate::{effect::check_name_is_free, topology::keyspace_to_pb};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{KeyKind, KeyspaceId, Layout},
};
use meridian_node::Node;
use meridian_placement::{self as placement, Command, CreateKeyspace, Reply, SplitPoints};
use meridian_proto::v1;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long an answer waits until this node knows the leaders of the new keyspace.
const LED_WITHIN: Duration = Duration::from_secs(5);
/// How often a node that has just started checks whether it has heard the others.
const CHECK_CONTACTS_EVERY: Duration = Duration::from_millis(10);

/// Creates a keyspace, or finds the one with these settings.
pub(super) async fn create(
    node: &Node,
    request: v1::CreateKeyspaceRequest,
    deadline: Instant,
) -> Result<v1::CreateKeyspaceReply, Error> {
    let _late = timeout(deadline.saturating_duration_since(Instant::now()) / 4, until_contacts_are_known(node)).await;

    let name = request.name.clone();
    let command = command_of(request, node)?;
    check_name_is_free(node, &name, None, deadline).await?;
    let (keyspace, created, mut warnings) = match node.driver().execute(&command, deadline).await? {
        Reply::KeyspaceCreated { keyspace, created, warnings, .. } => (keyspace, created, warnings),
        other => return Err(Error::new(ErrorKind::Internal, format!("the placement driver answered {other:?}"))),
    };
    // A quarter of the time is left to ask the other nodes.
    let now = Instant::now();
    let patience = LED_WITHIN.min(deadline.saturating_duration_since(now) * 3 / 4);
    let _late = timeout(patience, until_led(node, keyspace.id)).await;
    let map = node.routing().map();
    warnings.extend(zone_warnings(node, &map, &keyspace));
    Ok(v1::CreateKeyspaceReply { keyspace: Some(keyspace_to_pb(&keyspace, &map)), created, warnings })
}

/// In its first second, a node takes all nodes for silent that it has not heard yet. A new keyspace would get no replicas there.
async fn until_contacts_are_known(node: &Node) {
    let liveness = node.liveness();
    while liveness.runs_for() < meridian_node::CONTACT_LOST_AFTER && !node.unreachable_nodes().is_empty() {
        sleep(CHECK_CONTACTS_EVERY).await;
    }
}

/// Waits until this node knows a keyspace and a leader of each of its partitions, because the caller may use it at once.
async fn until_led(node: &Node, keyspace: KeyspaceId) {
    let routing = node.routing();
    loop {
        let seen = routing.changes();
        let map = routing.map();
        let is_led = map.partitions_of(keyspace).all(|partition| routing.leader(partition.id).is_some());
        if map.keyspaces().contains_key(&keyspace) && is_led {
            return;
        }
        routing.changed_since(seen).await;
    }
}

fn command_of(mut request: v1::CreateKeyspaceRequest, node: &Node) -> Result<Command, Error> {
    let zones = std::mem::take(&mut request.leaders_in);
    let create = create_of(request, node)?;
    if zones.is_empty() {
        return Ok(Command::CreateKeyspace(create));
    }
    placement::leader_zones::check_list(&zones)?;
    Ok(Command::CreateWithLeaderZones { create, zones })
}

fn create_of(request: v1::CreateKeyspaceRequest, node: &Node) -> Result<CreateKeyspace, Error> {
    let kind = match v1::KeyKind::try_from(request.keys) {
        Ok(v1::KeyKind::Unspecified | v1::KeyKind::Bytes) if request.max != 0 => {
            return Err(Error::field("max", "is for integer keys only"));
        }
        Ok(v1::KeyKind::Unspecified | v1::KeyKind::Bytes) => KeyKind::Bytes,
        Ok(v1::KeyKind::Integer) => KeyKind::Integer { max: if request.max == 0 { u64::MAX } else { request.max } },
        Err(_) => return Err(Error::field("keys", format!("{} is not a kind that this server knows", request.keys))),
    };
    let layout = match v1::Layout::try_from(request.layout) {
        Ok(v1::Layout::Unspecified | v1::Layout::Ordered) => Layout::Ordered,
        Ok(v1::Layout::Hashed) => Layout::Hashed,
        Err(_) => {
            return Err(Error::field("layout", format!("{} is not a layout that this server knows", request.layout)));
        }
    };
    if request.partitions > 1 && !request.split_at.is_empty() {
        return Err(Error::field("partitions", "give a number of partitions or the keys to split at, not both"));
    }
    let split_points = if request.split_at.is_empty() {
        SplitPoints::Even(request.partitions)
    } else {
        SplitPoints::At(request.split_at)
    };
    // Internal keyspaces are not created by users.
    placement::limits::check_name(&request.name)?;
    let avoid = if request.name == placement::ETCD_KEYSPACE {
        node.avoided_by_etcd(request.replicas)
    } else {
        node.unreachable_nodes()
    };
    // A program that creates its keyspace at every start, without a number, must go on working after `SetReplicas`.
    let existing = || node.routing().map().keyspace_by_name(&request.name).map_or(0, |keyspace| keyspace.replicas);
    let replicas = if request.replicas == 0 { existing() } else { request.replicas };
    Ok(CreateKeyspace { name: request.name, kind, layout, replicas, split_points, avoid })
}
