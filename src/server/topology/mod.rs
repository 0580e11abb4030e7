//! The `Topology` service: the map of nodes, keyspaces and partitions, and every change of it.

pub(crate) mod bounds;
mod leaders;
pub(crate) mod partitions;

use super::{Process, access::Sender, port::methods::methods, respond};
use futures_util::{Stream, StreamExt as _, stream};
use meridian_base::{
    error::Error,
    key::{self, KeyspaceId},
};
use meridian_client::{
    query,
    routing::{Leader, Leaders, Routing},
};
use meridian_node::{Node, confirm_map};
use meridian_placement::{self as placement, Map, Standing};
use meridian_proto::{
    status_of,
    stream::{BYTES_MAX_HEADER, MAP_CONFIRMED_HEADER, MAP_VERSION_HEADER},
    v1,
};
use meridian_service::{convert::Rules, executor::keyspace_unknown};
use partitions::PART_BYTES_MAX;
use std::{collections::BTreeSet, pin::Pin, sync::Arc, time::Duration};
use tokio::time::Instant;
use tonic::{Request, Response, Status, metadata::MetadataValue};
use v1::topology_server::Topology;

/// Most addresses in an answer to `ListEndpoints`.
const ENDPOINTS_MAX: usize = 8;
/// Most time for a confirmation of the map. Only on very long links does it not end earlier by itself.
const CONFIRM_MAX: Duration = Duration::from_secs(4);

/// The service.
#[derive(Clone)]
pub(crate) struct TopologyService(pub(crate) Arc<Process>);

impl TopologyService {
    async fn partitions(
        &self,
        sender: &Sender,
        request: v1::ListPartitionsRequest,
    ) -> Result<v1::ListPartitionsReply, Error> {
        let running = self.0.running()?;
        let routing = running.responder.node().routing();
        let v1::ListPartitionsRequest { keyspace: name, page_partitions, page_token } = request;
        let (map, keyspaces) = if name.is_empty() {
            let map = routing.map();
            let all = visible_keyspaces(&map, sender).cloned().collect();
            (map, all)
        } else {
            self.0.check_sees(sender, &name)?;
            let (map, keyspace) = find_keyspace(running.responder.node(), &name).await?;
            (map, vec![keyspace])
        };

        let partitions = keyspaces
            .iter()
            .flat_map(|keyspace| map.partitions_of(keyspace.id))
            .filter_map(|one| shown_partition(sender, &map, one, routing));
        let reply = v1::ListPartitionsReply {
            map_version: map.version(),
            keyspaces: keyspaces.iter().map(|keyspace| keyspace_to_pb(keyspace, &map)).collect(),
            ..Default::default()
        };
        partitions::list(reply, partitions, page_partitions, &page_token)
    }

    async fn partition_of_key(&self, sender: &Sender, request: v1::LocateRequest) -> Result<v1::LocateReply, Error> {
        self.0.check_sees(sender, query::keyspace_name(&request.keyspace))?;
        let running = self.0.running()?;
        let routing = running.responder.node().routing();
        let (map, keyspace) = find_keyspace(running.responder.node(), query::keyspace_name(&request.keyspace)).await?;
        let key = Rules::new(&keyspace, running.responder.limits()).key(request.key)?;

        // With the answers for other keys, a user could search for the bounds between them.
        let position = key::position(keyspace.layout, &key);
        let shown = bounds::ShownBounds::of(sender, &keyspace);
        let is_there = |one: &&placement::Partition| shown.span(&one.span).is_some_and(|span| span.contains(&position));
        let partition = match sender.reads_all(&keyspace.name) {
            true => map.locate(keyspace.id, &position),
            false => map.partitions_of(keyspace.id).find(is_there),
        };
        Ok(v1::LocateReply { partition: partition.and_then(|one| shown_partition(sender, &map, one, routing)) })
    }

    async fn leaders(&self, sender: &Sender, request: &v1::ListLeadersRequest) -> Result<v1::ListLeadersReply, Error> {
        let name = query::keyspace_name(&request.keyspace);
        self.0.check_sees(sender, name)?;
        let running = self.0.running()?;
        let here = running.responder.node();
        let (map, keyspace) = find_keyspace(here, name).await?;
        Ok(leaders::of_keyspace(here, &map, &keyspace, &bounds::ShownBounds::of(sender, &keyspace)))
    }

    fn endpoints(&self) -> Result<v1::ListEndpointsReply, Error> {
        let running = self.0.running()?;
        let here = running.responder.node();
        let map = here.routing().map();
        let is_usable = |node: &&placement::Node| {
            node.id != here.id() && node.standing == Standing::Active && here.liveness().is_alive(node.id)
        };
        let mut others: Vec<&placement::Node> = map.nodes().values().filter(is_usable).collect();
        others.sort_by_cached_key(|_| meridian_env::fast_random_u64());
        let addresses = others.iter().take(ENDPOINTS_MAX).map(|node| node.address.clone()).collect();
        let trouble = self.0.serves().err().unwrap_or_default();
        Ok(v1::ListEndpointsReply {
            addresses,
            trouble,
            cluster_id: running.cluster_id.clone(),
            message_bytes_max: self.0.message_bytes_max() as u64,
            feature_level: map.feature_level().number(),
        })
    }
}

/// What `watch` returns.
type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::TopologyUpdate, Status>> + Send>>;

impl TopologyService {
    async fn list_partitions(
        &self,
        request: Request<v1::ListPartitionsRequest>,
    ) -> Result<Response<v1::ListPartitionsReply>, Status> {
        respond(self.partitions(&Sender::of(&request), request.into_inner()).await)
    }

    async fn locate(&self, request: Request<v1::LocateRequest>) -> Result<Response<v1::LocateReply>, Status> {
        respond(self.partition_of_key(&Sender::of(&request), request.into_inner()).await)
    }

    async fn list_endpoints(
        &self,
        request: Request<v1::ListEndpointsRequest>,
    ) -> Result<Response<v1::ListEndpointsReply>, Status> {
        let mut answer = respond(self.endpoints())?;
        if request.metadata().contains_key(MAP_CONFIRMED_HEADER) {
            let running = self.0.running().map_err(|error| status_of(&error))?;
            let node = running.responder.node();
            let is_confirmed = if update_map(node).await { "true" } else { "false" };

            answer.metadata_mut().insert(MAP_CONFIRMED_HEADER, MetadataValue::from_static(is_confirmed));
            answer.metadata_mut().insert(MAP_VERSION_HEADER, node.routing().look().version().into());
        }
        Ok(answer)
    }

    async fn list_leaders(
        &self,
        request: Request<v1::ListLeadersRequest>,
    ) -> Result<Response<v1::ListLeadersReply>, Status> {
        respond(self.leaders(&Sender::of(&request), request.get_ref()).await)
    }

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<WatchStream>, Status> {
        let running = self.0.running().map_err(|error| status_of(&error))?;
        let node = Arc::clone(running.responder.node());
        let watcher = Watcher { node, process: Arc::clone(&self.0), sender: Sender::of(&request), sent: None };
        let updates = stream::unfold(Some(watcher), |watcher| async move {
            let mut watcher = watcher?;
            match watcher.next().await {
                Ok(update) => Some((Ok(update), Some(watcher))),
                Err(error) => Some((Err(status_of(&error)), None)),
            }
        });
        let bytes_max = if request.into_inner().parts { PART_BYTES_MAX } else { usize::MAX };
        let parts = updates.flat_map(move |update| {
            let parts = update.map(|update| partitions::parts_of(update, bytes_max));
            stream::iter(parts.map_or_else(|status| vec![Err(status)], |parts| parts.into_iter().map(Ok).collect()))
        });
        let mut answer = Response::new(Box::pin(parts) as WatchStream);
        answer.metadata_mut().insert(BYTES_MAX_HEADER, (self.0.message_bytes_max() as u64).into());
        Ok(answer)
    }
}

impl Topology for TopologyService {
    type WatchStream = WatchStream;

    methods! { TopologyService:
        list_partitions(v1::ListPartitionsRequest) -> v1::ListPartitionsReply,
        locate(v1::LocateRequest) -> v1::LocateReply,
        watch(v1::WatchRequest) -> WatchStream,
        list_endpoints(v1::ListEndpointsRequest) -> v1::ListEndpointsReply,
        list_leaders(v1::ListLeadersRequest) -> v1::ListLeadersReply,
    }
}

/// Makes the updates for one client that watches the map.
struct Watcher {
    node: Arc<Node>,
    process: Arc<Process>,
    /// The client, with the rights that it had at the beginning.
    sender: Sender,
    sent: Option<Sent>,
}

/// What the client has.
struct Sent {
    map: Arc<Map>,
    leaders: Leaders,
}

impl Watcher {
    /// Returns the whole map first. Later it waits until something has changed, and returns the changes.
    ///
    /// # Errors
    /// The rights of the client have changed. So it may know other keyspaces, and has to ask for the whole map again.
    async fn next(&mut self) -> Result<v1::TopologyUpdate, Error> {
        loop {
            let routing = self.node.routing();
            let seen = routing.changes();
            let now = Sent { map: routing.map(), leaders: routing.leader_table() };
            // After the map was taken. So the client learns of no keyspace that was created after it lost its rights.
            self.process.check_unchanged(&self.sender)?;
            let update = match &self.sent {
                // Only a whole map can tell a client that a node has left it.
                Some(sent) if !now.map.has_forgotten_since(&sent.map) => self.difference(sent, &now),
                _ => Some(self.whole(&now)),
            };
            self.sent = Some(now);
            if let Some(update) = update {
                return Ok(update);
            }
            routing.changed_since(seen).await;
        }
    }

    fn whole(&self, now: &Sent) -> v1::TopologyUpdate {
        let routing = self.node.routing();
        let map = &now.map;
        v1::TopologyUpdate {
            map_version: map.version(),
            full: true,
            feature_level: map.feature_level().number(),
            last_recovery_version: map.policies().last_recovery_version,
            cluster_id: map.cluster_id().to_owned(),
            nodes: map.nodes().values().map(|node| node_to_pb(node, &self.node)).collect(),
            keyspaces: visible_keyspaces(map, &self.sender).map(|keyspace| keyspace_to_pb(keyspace, map)).collect(),
            partitions: map
                .partition_table()
                .values()
                .filter(|partition| self.shows(map, partition))
                .filter_map(|partition| shown_partition(&self.sender, map, partition, routing))
                .collect(),
            leaders: now.leaders.iter().map(|(id, leader)| leader_to_pb(*id, *leader)).collect(),
            ..v1::TopologyUpdate::default()
        }
    }

    /// Whether the client may know of a partition.
    fn shows(&self, map: &Map, partition: &placement::Partition) -> bool {
        let keyspace = map.keyspaces().get(&partition.keyspace).filter(|keyspace| !keyspace.is_internal());
        keyspace.is_some_and(|keyspace| self.sender.sees(&keyspace.name))
    }

    fn difference(&self, sent: &Sent, now: &Sent) -> Option<v1::TopologyUpdate> {
        let routing = self.node.routing();
        let (old, new) = (&sent.map, &now.map);
        let leaders = now.leaders.changed_since(&sent.leaders).into_iter();
        let leaders: Vec<_> = leaders.filter_map(|id| Some(leader_to_pb(id, *now.leaders.get(&id)?))).collect();
        if old.version() == new.version() {
            return (!leaders.is_empty()).then(|| v1::TopologyUpdate {
                map_version: new.version(),
                cluster_id: new.cluster_id().to_owned(),
                leaders,
                ..v1::TopologyUpdate::default()
            });
        }
        let ids = (!new.has_keyspaces_of(old)).then(|| old.keyspaces().keys().chain(new.keyspaces().keys()));
        let mut keyspaces: BTreeSet<KeyspaceId> = ids.into_iter().flatten().copied().collect();
        keyspaces.retain(|id| old.keyspaces().get(id) != new.keyspaces().get(id));
        // A dropped keyspace stays in the map under an internal name, and may be restored under any name.
        let seen = |map: &Map, id: &KeyspaceId| {
            map.keyspaces().get(id).filter(|found| !found.is_internal() && self.sender.sees(&found.name)).cloned()
        };
        let is_seen = |map: &Map, id: &KeyspaceId| seen(map, id).is_some();
        let mut ids = BTreeSet::from_iter(new.partition_table().changed_since(old.partition_table()));
        let shown_or_hidden = keyspaces.iter().filter(|id| is_seen(old, id) != is_seen(new, id));
        ids.extend(shown_or_hidden.flat_map(|id| new.partitions_of(*id)).map(|partition| partition.id));
        let changed_nodes = new.nodes_changed_since(old);
        let changed_keyspaces = keyspaces.iter().filter_map(|id| seen(new, id));
        let changed_partitions = ids.iter().filter_map(|id| new.partition(*id)).filter(|one| self.shows(new, one));
        let gone_keyspace =
            |id: &&KeyspaceId| !new.keyspaces().contains_key(id) || is_seen(old, id) && !is_seen(new, id);
        let gone = |id: &&key::PartitionId| {
            let is_hidden = |now: &placement::Partition| bounds::shown_span(&self.sender, new, now).is_none();
            let is_gone = |now: &placement::Partition| gone_keyspace(&&now.keyspace) || is_hidden(now);
            old.partition(**id).is_some() && new.partition(**id).is_none_or(is_gone)
        };
        Some(v1::TopologyUpdate {
            map_version: new.version(),
            full: false,
            cluster_id: new.cluster_id().to_owned(),
            nodes: changed_nodes.map(|node| node_to_pb(node, &self.node)).collect(),
            keyspaces: changed_keyspaces.map(|keyspace| keyspace_to_pb(&keyspace, new)).collect(),
            partitions: changed_partitions.filter_map(|one| shown_partition(&self.sender, new, one, routing)).collect(),
            partitions_removed: ids.iter().filter(gone).map(|id| id.0).collect(),
            keyspaces_removed: keyspaces.iter().filter(gone_keyspace).map(|id| id.0).collect(),
            leaders,
            more: false,
            feature_level: new.feature_level().number(),
            last_recovery_version: new.policies().last_recovery_version,
        })
    }
}

/// The keyspaces that a client may know.
pub(super) fn visible_keyspaces<'a>(map: &'a Map, sender: &Sender) -> impl Iterator<Item = &'a placement::Keyspace> {
    map.keyspaces().values().filter(|keyspace| !keyspace.is_internal() && sender.sees(&keyspace.name))
}

/// The map, and the keyspace with this name, unless it is internal. Only a current map can say that there is none.
pub(crate) async fn find_keyspace(node: &Node, name: &str) -> Result<(Arc<Map>, placement::Keyspace), Error> {
    let mut map = node.routing().map();
    if map.keyspace_by_name(name).is_none() {
        confirm_map(node, Instant::now() + CONFIRM_MAX).await.map_err(|error| error.with("keyspace", name))?;
        map = node.routing().map();
    }

    let keyspace = map.keyspace_by_name(name).filter(|keyspace| !keyspace.is_internal()).cloned();
    Ok((map, keyspace.ok_or_else(|| keyspace_unknown(name))?))
}

/// Brings the map of a node up to date, if the node is in contact. Returns whether it is.
pub(crate) async fn update_map(node: &Node) -> bool {
    confirm_map(node, Instant::now() + CONFIRM_MAX).await.is_ok()
}

fn leader_to_pb(id: key::PartitionId, leader: Leader) -> v1::RouteHint {
    v1::RouteHint { partition: id.0, leader: leader.node.0, term: leader.term, map_version: 0 }
}

pub(crate) fn node_to_pb(node: &placement::Node, here: &Node) -> v1::Node {
    v1::Node {
        id: node.id.0,
        uuid: node.uuid.clone(),
        address: node.address.clone(),
        zone: node.zone.clone(),
        weight: node.weight(),
        alive: here.liveness().is_alive(node.id),
        last_contact_ms: here.liveness().last_heard(node.id).map(|silence| silence.as_millis() as u64),
        standing: standing_to_pb(node.standing).into(),
        name: String::new(),
        progress: None,
    }
}

pub(crate) fn standing_to_pb(standing: Standing) -> v1::NodeStanding {
    match standing {
        Standing::Active => v1::NodeStanding::Active,
        Standing::Draining => v1::NodeStanding::Draining,
        Standing::Leaving => v1::NodeStanding::Leaving,
        Standing::Removed => v1::NodeStanding::Removed,
        Standing::Gone => v1::NodeStanding::Gone,
    }
}

pub(crate) fn keyspace_to_pb(keyspace: &placement::Keyspace, map: &Map) -> v1::Keyspace {
    let (keys, max) = match keyspace.kind {
        key::KeyKind::Bytes => (v1::KeyKind::Bytes, 0),
        key::KeyKind::Integer { max } => (v1::KeyKind::Integer, max),
    };
    let layout = match keyspace.layout {
        key::Layout::Ordered => v1::Layout::Ordered,
        key::Layout::Hashed => v1::Layout::Hashed,
    };
    v1::Keyspace {
        history_ms: map.history_ms(keyspace.id),
        leaders_in: map.leader_zones(keyspace.id).names().to_vec(),
        id: keyspace.id.0,
        name: keyspace.name.clone(),
        keys: keys as i32,
        max,
        layout: layout as i32,
        replicas: keyspace.replicas,
        partitions: map.partition_count(keyspace.id) as u64,
    }
}

/// A partition with the bounds that the sender may know. `None` if the sender may read none of its keys.
pub(crate) fn shown_partition(
    sender: &Sender,
    map: &Map,
    partition: &placement::Partition,
    routing: &Routing,
) -> Option<v1::Partition> {
    Some(partition_to_pb(partition, bounds::shown_span(sender, map, partition)?, routing))
}

pub(crate) fn partition_to_pb(partition: &placement::Partition, span: key::Span, routing: &Routing) -> v1::Partition {
    let leader = routing.leader(partition.id);
    let replica = |replica: &key::Replica| v1::Replica { replica: replica.id.0, node: replica.node.0 };
    v1::Partition {
        id: partition.id.0,
        keyspace: partition.keyspace.0,
        start: span.start,
        end: span.end.unwrap_or_default(),
        epoch: Some(v1::Epoch { bounds: partition.epoch.bounds, members: partition.epoch.members }),
        replicas: partition.members.iter().map(replica).collect(),
        leader: leader.map_or(0, |leader| leader.node.0),
        term: leader.map_or(0, |leader| leader.term),
    }
}
