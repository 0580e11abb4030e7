//! The `Admin` service: forms the cluster, describes it, and changes nodes, keyspaces and partitions.
//!
//! Most changes are commands for the placement driver. A call returns when this node's own map shows the change, so
//! that the caller's next request to this node finds it.

use super::{
    Process,
    access::Sender,
    alter, explain, kv,
    methods::methods,
    partitions::check_whole,
    recover,
    releases::OWN_RELEASE,
    reshape, respond,
    topology::{keyspace_to_pb, node_to_pb, partition_to_pb, standing_to_pb, visible, visible_keyspaces},
    upgrade, users,
};
use meridian_base::{
    error::{Error, Outcome, Reason},
    key::{DRIVER, KeyKind, Layout, NodeId, PartitionId, reasons},
};
use meridian_client::query;
use meridian_node::{self as node, Node, Upgrade};
use meridian_placement::{
    self as placement, Assessment, Blocker, Command, CreateKeyspace, Partition, Refusal, Reply, SplitPoints, Standing,
    access::ALL, assess, diagnosis::Diagnosis,
};
use meridian_proto::{status_of, v1};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Request, Response, Status};
use v1::admin_server::Admin;

/// How long a request waits for the placement driver.
const DRIVER_DEADLINE: Duration = Duration::from_secs(10);
/// How long an answer waits until this node's own map shows the change.
const MAP_DEADLINE: Duration = Duration::from_secs(5);
/// How long a request to drain or remove a node waits for a newer map that allows it, before it is refused.
const REFUSED_AFTER: Duration = Duration::from_secs(2);
/// Most partitions that an answer about a node names.
const BLOCKERS_MAX: usize = 1_000;

/// The service.
#[derive(Clone)]
pub(crate) struct AdminService(pub(crate) Arc<Process>);

impl AdminService {
    fn node(&self) -> Result<Arc<Node>, Error> {
        Ok(Arc::clone(self.0.running()?.responder.node()))
    }

    /// Describes another node, with its name.
    fn named(&self, other: &placement::Node, here: &Node, found: &Diagnosis) -> v1::Node {
        let node = node_to_pb(other, here);
        // The process of a removed node may still run.
        let alive = if other.standing.is_present() { found.alive.contains(&other.id) } else { node.alive };
        v1::Node { name: self.0.names.of(other.id.0), alive, ..node }
    }

    async fn create(
        &self,
        request: v1::CreateKeyspaceRequest,
        deadline: Instant,
    ) -> Result<v1::CreateKeyspaceReply, Error> {
        let node = self.node()?;
        let create = create_of(request, &node)?;
        let command = Command::CreateKeyspace(create);
        match node.driver().execute(&command, deadline).await? {
            Reply::KeyspaceCreated { keyspace, created, warnings, .. } => {
                // Waits until this node knows the keyspace and its leaders, because the caller may use it here at once.
                let known = async {
                    let mut seen = node.routing().changes();
                    while !is_led(&node, &keyspace.name) {
                        node.routing().changed_since(seen).await;
                        seen = node.routing().changes();
                    }
                };
                let _late = timeout_at(deadline.min(Instant::now() + MAP_DEADLINE), known).await;
                let map = node.routing().map();
                let keyspace = keyspace_to_pb(&keyspace, &map);
                Ok(v1::CreateKeyspaceReply { keyspace: Some(keyspace), created, warnings })
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn set_standing(&self, request: v1::SetNodeStandingRequest) -> Result<v1::SetNodeStandingReply, Error> {
        let node = self.node()?;
        let (id, asked) = (NodeId(request.node), standing_of(request.standing)?);
        // Read before the rest of the map, so the answer is at least as new as this version says.
        let map_version = node.routing().map().version();
        let (mut now, mut found) = assessed(&node, id, asked)?;
        let is_refused = !request.dry_run && now != asked && !found.refused.is_empty();
        // A node that cannot leave may be dead, and a new process may be waiting for its place.
        if is_refused && asked == Standing::Leaving && Box::pin(self.0.replace_by_waiting(id)).await? {
            let standing = standing_to_pb(Standing::Gone).into();
            return Ok(v1::SetNodeStandingReply { standing, changed: true, ..Default::default() });
        }
        if is_refused {
            // This node's map may be old: another node may be active again, and allow the change.
            let allowed = async {
                while !found.refused.is_empty() {
                    node.routing().newer_than(node.routing().map().version()).await;
                    (now, found) = assessed(&node, id, asked)?;
                }
                Ok::<(), Error>(())
            };
            timeout(REFUSED_AFTER, allowed).await.unwrap_or(Ok(()))?;
        }
        if request.dry_run {
            return Ok(v1::SetNodeStandingReply {
                refused: blockers(&found.refused),
                ..standing_reply(now, &found, map_version)
            });
        }
        // If the node has this standing already, the change was allowed before.
        if now != asked && !found.refused.is_empty() {
            let error = needed(id, asked, &found.refused);
            return Err(if node.liveness().is_alive(id) {
                error
            } else {
                super::replace::with_replace_hint(error, id)
            });
        }
        let command = Command::SetStanding { node: id, standing: asked };
        match node.driver().execute(&command, Instant::now() + DRIVER_DEADLINE).await? {
            Reply::StandingSet { standing, changed } => {
                // Waits until this node's map shows the change, because the caller may ask here next how far it has
                // come.
                let version = timeout(MAP_DEADLINE, wait_for_standing(&node, id, standing)).await.unwrap_or(0);
                let (_, found) = assessed(&node, id, asked)?;
                Ok(v1::SetNodeStandingReply { changed, ..standing_reply(standing, &found, version) })
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn drop(&self, name: String, deadline: Instant) -> Result<v1::DropKeyspaceReply, Error> {
        let node = self.node()?;
        let command = Command::DropKeyspace { name: name.clone() };
        match node.driver().execute(&command, deadline).await? {
            Reply::KeyspaceDropped { dropped } => {
                let gone = async {
                    let mut version = node.routing().map().version();
                    while node.routing().map().keyspace_by_name(&name).is_some() {
                        node.routing().newer_than(version).await;
                        version = node.routing().map().version();
                    }
                };
                let _late = timeout_at(deadline.min(Instant::now() + MAP_DEADLINE), gone).await;
                Ok(v1::DropKeyspaceReply { dropped })
            }
            other => Err(unexpected(&other)),
        }
    }

    fn status(&self) -> v1::ClusterStatusReply {
        let Ok(node) = self.node() else {
            return v1::ClusterStatusReply {
                problems: vec![self.0.not_running().message.into_owned()],
                ..v1::ClusterStatusReply::default()
            };
        };
        let map = node.routing().map();
        let found = node::diagnose(&node, &BTreeSet::new());
        let figures = &found.figures;
        // A leader without followers does not know yet that it is none.
        let driver_leader = node.routing().leader(DRIVER).filter(|_| figures.driver.has_quorum);
        let ids = |partitions: &[PartitionId]| partitions.iter().map(|id| id.0).collect();
        let replica =
            |replica: &meridian_base::key::Replica| v1::Replica { replica: replica.id.0, node: replica.node.0 };
        let Upgrade { level, possible, .. } = Upgrade::look(&node);
        v1::ClusterStatusReply {
            cluster_id: map.cluster_id().to_owned(),
            node: node.id().0,
            driver_leader: driver_leader.map_or(0, |leader| leader.node.0),
            driver_members: node.driver().members().iter().map(replica).collect(),
            map_version: map.version(),
            nodes: map.nodes().values().map(|other| self.named(other, &node, &found)).collect(),
            partitions: figures.count() as u64,
            partitions_leaderless: ids(&figures.leaderless),
            partitions_underreplicated: ids(&figures.underreplicated),
            partitions_without_quorum: ids(&figures.without_quorum()),
            healthy: found.is_healthy(),
            problems: found.problems(),
            warnings: found.warnings(),
            starting: found.is_starting(),
            feature_level: level.number(),
            feature_level_possible: possible.number(),
            requires_tls: map.requires_tls(),
            has_certificate: self.0.security.certificates().is_some(),
            has_plain_clients: self.0.security.has_plain_clients(),
            has_anonymous_clients: self.0.audit.is_anonymous_used(),
        }
    }

    fn nodes(&self) -> Result<v1::ListNodesReply, Error> {
        let node = self.node()?;
        let map = node.routing().map();
        let (mut replicas, mut leaders) = (BTreeMap::<NodeId, u64>::new(), BTreeMap::<NodeId, u64>::new());
        for partition in map.partitions().values().filter(|partition| partition.id != DRIVER) {
            for member in &partition.members {
                *replicas.entry(member.node).or_default() += 1;
            }
            if let Some(leader) = node.routing().leader(partition.id) {
                *leaders.entry(leader.node).or_default() += 1;
            }
        }
        let found = node::diagnose(&node, &BTreeSet::new());
        let status = |other: &placement::Node| v1::NodeStatus {
            node: Some(self.named(other, &node, &found)),
            replicas: replicas.get(&other.id).copied().unwrap_or(0),
            leaders: leaders.get(&other.id).copied().unwrap_or(0),
            release: if other.id == node.id() { OWN_RELEASE.to_owned() } else { self.0.releases.of(other.id) },
        };
        Ok(v1::ListNodesReply { nodes: map.nodes().values().map(status).collect() })
    }

    /// The name of the keyspace to which a partition belongs.
    fn keyspace_of(&self, partition: u64) -> String {
        let map = self.node().map(|node| node.routing().map()).unwrap_or_default();
        let keyspace = map.partition(PartitionId(partition)).and_then(|known| map.keyspaces().get(&known.keyspace));
        // No keyspace can have the other name, so only those who may do everything learn that there is no partition.
        keyspace.map_or_else(|| "an unknown partition".to_owned(), |keyspace| keyspace.name.clone())
    }

    fn keyspaces(&self, sender: &Sender) -> Result<v1::ListKeyspacesReply, Error> {
        let node = self.node()?;
        let map = node.routing().map();
        let mut keyspaces: Vec<_> =
            visible_keyspaces(&map, sender).map(|keyspace| keyspace_to_pb(keyspace, &map)).collect();
        keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(v1::ListKeyspacesReply { keyspaces })
    }

    async fn keyspace(&self, name: &str) -> Result<v1::GetKeyspaceReply, Error> {
        let node = self.node()?;
        let map = node.routing().map();
        let keyspace = visible(&map, name)?;
        let partitions = map.partitions_of(keyspace.id).map(|partition| partition_to_pb(partition, node.routing()));
        check_whole(v1::GetKeyspaceReply {
            keyspace: Some(keyspace_to_pb(keyspace, &map)),
            partitions: partitions.collect(),
            failures_tolerated_strong: (keyspace.replicas - 1) / 2,
            failures_tolerated_eventual: keyspace.replicas - 1,
            statuses: explain::statuses(&node, keyspace.id).await,
        })
    }
}

/// When to give up a command: after [`DRIVER_DEADLINE`], or earlier if the caller waits for less time. An eighth of
/// that time is left for the answer, which says more than the caller's own timeout would.
fn deadline_of<T>(request: &Request<T>) -> Instant {
    let patience = kv::grpc_timeout(request.metadata().as_ref());
    Instant::now() + patience.map_or(DRIVER_DEADLINE, |patience| DRIVER_DEADLINE.min(patience - patience / 8))
}

/// Waits until this node's map shows that a node has this standing, or has left the cluster since. Returns the map's
/// version.
async fn wait_for_standing(node: &Node, id: NodeId, standing: Standing) -> u64 {
    loop {
        let map = node.routing().map();
        let now = map.node(id).map_or(Standing::Gone, |node| node.standing);
        if now == standing || !now.is_present() {
            return map.version();
        }
        node.routing().newer_than(map.version()).await;
    }
}

fn standing_reply(standing: Standing, found: &Assessment, map_version: u64) -> v1::SetNodeStandingReply {
    v1::SetNodeStandingReply {
        standing: standing_to_pb(standing).into(),
        changed: false,
        replicas: found.replicas,
        leaders: found.leaders,
        refused: Vec::new(),
        waiting: blockers(&found.waiting),
        map_version,
    }
}

/// The standing of a node, and what prevents the standing `asked`, as this node sees it now.
pub(super) fn assessed(node: &Node, id: NodeId, asked: Standing) -> Result<(Standing, Assessment), Error> {
    let map = node.routing().map();
    let now = map.node(id).ok_or(Refusal::NodeUnknown(id))?.standing;
    let leads = |partition| node.routing().leader(partition).is_some_and(|leader| leader.node == id);
    let liveness = node.liveness().known(map.nodes().keys().copied());
    let mut found = assess(&map, id, asked, &liveness, leads);
    if asked == Standing::Draining {
        // The node may lead the partitions whose leader is not known here, so these are not reported as handed over.
        let held = map.partitions().values().filter(|partition| partition.replica_on(id).is_some());
        let unknown = held.filter(|partition| node.routing().leader(partition.id).is_none());
        let blocker =
            |partition: &Partition| Blocker { partition: partition.id, why: "its leader is not known yet".into() };
        found.waiting.extend(unknown.map(blocker));
    }
    Ok((now, found))
}

fn standing_of(standing: i32) -> Result<Standing, Error> {
    match v1::NodeStanding::try_from(standing) {
        Ok(v1::NodeStanding::Active) => Ok(Standing::Active),
        Ok(v1::NodeStanding::Draining) => Ok(Standing::Draining),
        Ok(v1::NodeStanding::Leaving) => Ok(Standing::Leaving),
        _ => Err(Error::field("standing", "can be set to ACTIVE, DRAINING or LEAVING only")),
    }
}

fn blockers(blockers: &[Blocker]) -> Vec<v1::NodeBlocker> {
    let blocker = |blocker: &Blocker| v1::NodeBlocker { partition: blocker.partition.0, why: blocker.why.clone() };
    blockers.iter().take(BLOCKERS_MAX).map(blocker).collect()
}

/// The error for a node that cannot be drained or removed, with the partitions that need it.
fn needed(node: NodeId, asked: Standing, refused: &[Blocker]) -> Error {
    let what = if asked == Standing::Draining { "be drained" } else { "leave" };
    let reasons = reasons(refused.iter().map(|blocker| (blocker.partition, blocker.why.as_str())));
    Error::new(Reason::NodeNeeded, format!("{node} cannot {what}: {}", reasons.join("; ")))
        .with("node", node)
        .outcome(Outcome::NotApplied)
}

/// Whether this node knows a leader for every partition of a keyspace.
fn is_led(node: &Node, name: &str) -> bool {
    let map = node.routing().map();
    map.keyspace_by_name(name).is_some_and(|keyspace| {
        map.partitions_of(keyspace.id).all(|partition| node.routing().leader(partition.id).is_some())
    })
}

fn unexpected(reply: &Reply) -> Error {
    Error::new(Reason::Internal, format!("the placement driver answered {reply:?}"))
}

fn create_of(request: v1::CreateKeyspaceRequest, node: &Node) -> Result<CreateKeyspace, Error> {
    let kind = match v1::KeyKind::try_from(request.keys) {
        Ok(v1::KeyKind::Unspecified | v1::KeyKind::Bytes) if request.max != 0 => {
            return Err(Error::field("max", "is for integer keys only"));
        }
        Ok(v1::KeyKind::Unspecified | v1::KeyKind::Bytes) => KeyKind::Bytes,
        Ok(v1::KeyKind::Integer) => KeyKind::Integer { max: if request.max == 0 { u64::MAX } else { request.max } },
        Err(_) => return Err(Error::field("keys", format!("{} is no kind that this server knows", request.keys))),
    };
    let layout = match v1::Layout::try_from(request.layout) {
        Ok(v1::Layout::Unspecified | v1::Layout::Ordered) => Layout::Ordered,
        Ok(v1::Layout::Hashed) => Layout::Hashed,
        Err(_) => {
            return Err(Error::field("layout", format!("{} is no layout that this server knows", request.layout)));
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
    let map = node.routing().map();
    let avoid = map.nodes().keys().copied().filter(|id| !node.liveness().is_alive(*id)).collect();
    Ok(CreateKeyspace { name: request.name, kind, layout, replicas: request.replicas, split_points, avoid })
}

impl AdminService {
    async fn init(&self, request: Request<v1::InitRequest>) -> Result<Response<v1::InitReply>, Status> {
        let sender = Sender::of(&request);
        let formed = self.0.init(request.into_inner()).await;
        if formed.as_ref().is_ok_and(|formed| formed.created) {
            self.0.audit.change(sender.who(), "form the cluster", &formed);
        }
        respond(formed)
    }

    async fn cluster_status(
        &self,
        _request: Request<v1::ClusterStatusRequest>,
    ) -> Result<Response<v1::ClusterStatusReply>, Status> {
        Ok(Response::new(self.status()))
    }

    async fn list_nodes(
        &self,
        _request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesReply>, Status> {
        respond(self.nodes())
    }

    async fn set_node_standing(
        &self,
        request: Request<v1::SetNodeStandingRequest>,
    ) -> Result<Response<v1::SetNodeStandingReply>, Status> {
        let (sender, request) = (Sender::of(&request), request.into_inner());
        let standing = request.standing().as_str_name().trim_start_matches("NODE_STANDING_").to_lowercase();
        let what = format!("make node n{} {standing}", request.node);
        let what = if request.dry_run { "" } else { &what };
        self.0.change(&sender, ALL, what, Box::pin(self.set_standing(request))).await
    }

    async fn replace_node(
        &self,
        request: Request<v1::ReplaceNodeRequest>,
    ) -> Result<Response<v1::ReplaceNodeReply>, Status> {
        let (sender, request) = (Sender::of(&request), request.into_inner());
        let what = format!("replace node n{}", request.node);
        let what = if request.dry_run { "" } else { &what };
        self.0.change(&sender, ALL, what, Box::pin(self.0.replace(request))).await
    }

    async fn raise_feature_level(
        &self,
        request: Request<v1::RaiseFeatureLevelRequest>,
    ) -> Result<Response<v1::RaiseFeatureLevelReply>, Status> {
        let (sender, deadline, request) = (Sender::of(&request), deadline_of(&request), request.into_inner());
        let what = if request.dry_run { "" } else { "raise the feature level" };
        let raise = async {
            let node = self.node()?;
            upgrade::raise(&node, request, deadline).await
        };
        self.0.change(&sender, ALL, what, raise).await
    }

    async fn require_tls(
        &self,
        request: Request<v1::RequireTlsRequest>,
    ) -> Result<Response<v1::RequireTlsReply>, Status> {
        let (sender, deadline, request) = (Sender::of(&request), deadline_of(&request), request.into_inner());
        self.0.change(&sender, ALL, "refuse plain connections", Box::pin(self.0.require_tls(request, deadline))).await
    }

    async fn create_keyspace(
        &self,
        request: Request<v1::CreateKeyspaceRequest>,
    ) -> Result<Response<v1::CreateKeyspaceReply>, Status> {
        let (sender, deadline, request) = (Sender::of(&request), deadline_of(&request), request.into_inner());
        let (name, what) = (request.name.clone(), format!("create keyspace {:?}", request.name));
        self.0.change(&sender, &name, &what, self.create(request, deadline)).await
    }

    async fn list_keyspaces(
        &self,
        request: Request<v1::ListKeyspacesRequest>,
    ) -> Result<Response<v1::ListKeyspacesReply>, Status> {
        respond(self.keyspaces(&Sender::of(&request)))
    }

    async fn get_keyspace(
        &self,
        request: Request<v1::GetKeyspaceRequest>,
    ) -> Result<Response<v1::GetKeyspaceReply>, Status> {
        let (sender, name) = (Sender::of(&request), request.into_inner().name);
        self.0.check_sees(&sender, &name).map_err(|error| status_of(&error))?;
        respond(self.keyspace(&name).await)
    }

    async fn split_partition(
        &self,
        request: Request<v1::SplitPartitionRequest>,
    ) -> Result<Response<v1::SplitPartitionReply>, Status> {
        let (sender, request) = (Sender::of(&request), request.into_inner());
        // A partition of another keyspace is refused.
        let name = query::keyspace_name(&request.keyspace).to_owned();
        let what = format!("split partition p{} of {name:?}", request.partition);
        let deadline = Instant::now() + DRIVER_DEADLINE;
        let split = async {
            let node = self.node()?;
            reshape::split(&node, request, deadline).await
        };
        self.0.change(&sender, &name, &what, split).await
    }

    async fn merge_partition(
        &self,
        request: Request<v1::MergePartitionRequest>,
    ) -> Result<Response<v1::MergePartitionReply>, Status> {
        let (sender, request) = (Sender::of(&request), request.into_inner());
        let what = format!("merge partition p{}", request.partition);
        let deadline = Instant::now() + DRIVER_DEADLINE;
        let merge = async {
            let node = self.node()?;
            reshape::merge(&node, &self.0.changes, request, deadline).await
        };
        self.0.change(&sender, &self.keyspace_of(request.partition), &what, merge).await
    }

    async fn recover_partition(
        &self,
        request: Request<v1::RecoverPartitionRequest>,
    ) -> Result<Response<v1::RecoverPartitionReply>, Status> {
        let (sender, request) = (Sender::of(&request), request.into_inner());
        let what = format!("recover partition p{}", request.partition);
        let what = if request.accept_data_loss { &*what } else { "" };
        let deadline = Instant::now() + DRIVER_DEADLINE;
        let recovery = async {
            let node = self.node()?;
            recover::partition(&node, &self.0.changes, request, deadline).await
        };
        self.0.change(&sender, &self.keyspace_of(request.partition), what, recovery).await
    }

    async fn explain_partition(
        &self,
        request: Request<v1::ExplainPartitionRequest>,
    ) -> Result<Response<v1::ExplainPartitionReply>, Status> {
        let (sender, id) = (Sender::of(&request), PartitionId(request.into_inner().partition));
        self.0.check_sees(&sender, &self.keyspace_of(id.0)).map_err(|error| status_of(&error))?;
        let explanation = async {
            let node = self.node()?;
            explain::partition(&node, id, sender.reads_all(&self.keyspace_of(id.0))).await
        };
        respond(explanation.await)
    }

    async fn diagnose(&self, request: Request<v1::DiagnoseRequest>) -> Result<Response<v1::DiagnoseReply>, Status> {
        let mut found = respond(self.node().and_then(|node| explain::diagnose(&node, &request.into_inner().if_lost)))?;
        let warnings = &mut found.get_mut().warnings;
        warnings.extend(self.0.openness_warnings());
        warnings.extend(self.0.certificate_warning());
        Ok(found)
    }

    async fn list_users(
        &self,
        _request: Request<v1::ListUsersRequest>,
    ) -> Result<Response<v1::ListUsersReply>, Status> {
        respond(self.node().map(|node| users::list(&node)))
    }

    async fn set_user(&self, request: Request<v1::SetUserRequest>) -> Result<Response<v1::SetUserReply>, Status> {
        let (sender, deadline, request) = (Sender::of(&request), deadline_of(&request), request.into_inner());
        let what = format!("{} user {:?}", if request.user.is_some() { "set" } else { "revoke" }, request.name);
        self.0.change(&sender, ALL, &what, Box::pin(users::set(&self.0, request, deadline))).await
    }

    async fn alter_keyspace(
        &self,
        request: Request<v1::AlterKeyspaceRequest>,
    ) -> Result<Response<v1::AlterKeyspaceReply>, Status> {
        let (sender, deadline, request) = (Sender::of(&request), deadline_of(&request), request.into_inner());
        let (name, what) = (
            request.name.clone(),
            format!("set the history of keyspace {:?} to {} ms", request.name, request.history_ms()),
        );
        self.0.change(&sender, &name, &what, alter::alter(&self.0, request, deadline)).await
    }

    async fn drop_keyspace(
        &self,
        request: Request<v1::DropKeyspaceRequest>,
    ) -> Result<Response<v1::DropKeyspaceReply>, Status> {
        let (sender, deadline, name) = (Sender::of(&request), deadline_of(&request), request.into_inner().name);
        let what = format!("drop keyspace {name:?}");
        self.0.change(&sender, &name, &what, self.drop(name.clone(), deadline)).await
    }
}

impl Admin for AdminService {
    methods! { AdminService:
        init(v1::InitRequest) -> v1::InitReply,
        cluster_status(v1::ClusterStatusRequest) -> v1::ClusterStatusReply,
        list_nodes(v1::ListNodesRequest) -> v1::ListNodesReply,
        set_node_standing(v1::SetNodeStandingRequest) -> v1::SetNodeStandingReply,
        replace_node(v1::ReplaceNodeRequest) -> v1::ReplaceNodeReply,
        raise_feature_level(v1::RaiseFeatureLevelRequest) -> v1::RaiseFeatureLevelReply,
        require_tls(v1::RequireTlsRequest) -> v1::RequireTlsReply,
        create_keyspace(v1::CreateKeyspaceRequest) -> v1::CreateKeyspaceReply,
        alter_keyspace(v1::AlterKeyspaceRequest) -> v1::AlterKeyspaceReply,
        list_keyspaces(v1::ListKeyspacesRequest) -> v1::ListKeyspacesReply,
        get_keyspace(v1::GetKeyspaceRequest) -> v1::GetKeyspaceReply,
        split_partition(v1::SplitPartitionRequest) -> v1::SplitPartitionReply,
        merge_partition(v1::MergePartitionRequest) -> v1::MergePartitionReply,
        recover_partition(v1::RecoverPartitionRequest) -> v1::RecoverPartitionReply,
        explain_partition(v1::ExplainPartitionRequest) -> v1::ExplainPartitionReply,
        diagnose(v1::DiagnoseRequest) -> v1::DiagnoseReply,
        list_users(v1::ListUsersRequest) -> v1::ListUsersReply,
        set_user(v1::SetUserRequest) -> v1::SetUserReply,
        drop_keyspace(v1::DropKeyspaceRequest) -> v1::DropKeyspaceReply,
    }
}
