//! The `Admin` service: forms the cluster, describes it, and changes nodes, keyspaces and partitions.
//!
//! Most changes are commands for the placement driver. A call returns when its change is in [effect](crate::effect) on all living nodes.

pub(crate) mod alter;
pub(crate) mod backups;
mod busy_rows;
mod create;
mod crossings;
mod dispatch;
mod etcd_stores;
pub(crate) mod explain;
pub(crate) mod findings;
mod imports;
pub(crate) mod recover;
pub(crate) mod replace;
pub(crate) mod reshape;
pub(crate) mod restores;
pub(crate) mod standing;
pub(crate) mod upgrade;
pub(crate) mod users;
mod verify;

use super::{
    Process,
    access::Sender,
    dropped,
    effect::Ending,
    quotas, respond,
    rows::kv,
    topology::{find_keyspace, keyspace_to_pb, node_to_pb, partitions::check_whole, update_map, visible_keyspaces},
};
use meridian_base::{
    error::Error,
    key::{DRIVER, NodeId, PartitionId},
};
use meridian_client::query;
use meridian_node::{self as node, Node, Upgrade};
use meridian_placement::{
    self as placement,
    access::{ALL, Right},
    diagnosis::Diagnosis,
};
use meridian_proto::{status_of, v1};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// How long a request waits for the placement driver.
const DRIVER_DEADLINE: Duration = Duration::from_secs(10);
/// A node closes a plain connection a second after it has begun to require TLS. The answer must leave before.
const PLAIN_ANSWER_MAX: Duration = Duration::from_millis(500);

/// The service.
#[derive(Clone)]
pub(crate) struct AdminService(pub(crate) Arc<Process>);

impl AdminService {
    fn node(&self) -> Result<Arc<Node>, Error> {
        Ok(Arc::clone(self.0.running()?.responder.node()))
    }

    /// The node, for a list of what the map has. Without contact, it lists what it knows: operators need that in an outage.
    async fn updated_node(&self) -> Result<Arc<Node>, Error> {
        let node = self.node()?;
        update_map(&node).await;
        Ok(node)
    }

    /// Describes another node, with its name.
    fn named(&self, other: &placement::Node, here: &Node, found: &Diagnosis) -> v1::Node {
        let node = node_to_pb(other, here);
        // The process of a removed node may still run.
        let alive = if other.standing.is_present() { found.alive.contains(&other.id) } else { node.alive };
        let progress = node::progress_of(here, other.id).map(crate::process::progress::to_pb);
        v1::Node { name: self.0.name_of(here, other.id), alive, progress, ..node }
    }

    fn status(&self, sender: &Sender) -> v1::ClusterStatusReply {
        let node = match self.node().map_err(findings::not_running) {
            Ok(node) => node,
            Err(found) => {
                let findings = vec![findings::to_pb(&found)];
                return v1::ClusterStatusReply { problems: vec![found.what], findings, ..Default::default() };
            }
        };
        let map = node.routing().map();
        let found = findings::gather(&self.0, &node, sender, &BTreeSet::new());
        let figures = &found.figures;
        let ids = |partitions: &[PartitionId]| partitions.iter().map(|id| id.0).collect();
        let replica =
            |replica: &meridian_base::key::Replica| v1::Replica { replica: replica.id.0, node: replica.node.0 };
        let Upgrade { level, possible, .. } = Upgrade::look(&node);
        v1::ClusterStatusReply {
            cluster_id: map.cluster_id().to_owned(),
            node: node.id().0,
            driver_leader: figures.leaders.get(&DRIVER).map_or(0, |leader| leader.0),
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
            backup_unix_ms: map.policies().newest_backup().map_or(0, |(_, ms)| ms),
            backup: backups::newest_text(&map, sender, node.now_ms()),
            backup_targets: backups::targets(&map, sender, node.now_ms()),
            lacks_only_rows: found.lacks_only_rows(),
            findings: found.findings.iter().map(findings::to_pb).collect(),
            check_age_ms: found.checks.age_ms,
            repairs: found.checks.repairs,
            last_repairs: found.checks.last_repairs,
            rebalancing: found.rebalancing.map(findings::rebalancing_to_pb),
        }
    }

    async fn nodes(&self) -> Result<v1::ListNodesReply, Error> {
        let node = self.updated_node().await?;
        let map = node.routing().map();
        let mut replicas = BTreeMap::<NodeId, u64>::new();
        for partition in map.partition_table().values().filter(|partition| partition.id != DRIVER) {
            for member in &partition.members {
                *replicas.entry(member.node).or_default() += 1;
            }
        }
        let found = node::diagnose(&node, &BTreeSet::new());
        let leaders = found.figures.leaderships();
        let status = |other: &placement::Node| v1::NodeStatus {
            node: Some(self.named(other, &node, &found)),
            replicas: replicas.get(&other.id).copied().unwrap_or(0),
            leaders: leaders.get(&other.id).copied().unwrap_or(0),
            release: self.0.release_of(&node, other.id),
            round_trip_us: node.liveness().round_trip(other.id).map(|time| time.as_micros() as u64),
            memory: node.memory_use_of(other.id).map(explain::memory_to_pb),
        };
        Ok(v1::ListNodesReply { nodes: map.nodes().values().map(status).collect() })
    }

    async fn keyspaces(&self, sender: &Sender) -> Result<v1::ListKeyspacesReply, Error> {
        let node = self.updated_node().await?;
        let map = node.routing().map();
        let mut keyspaces: Vec<_> =
            visible_keyspaces(&map, sender).map(|keyspace| keyspace_to_pb(keyspace, &map)).collect();
        keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(v1::ListKeyspacesReply {
            keyspaces,
            dropped: dropped::list(&map, sender),
            incomplete: restores::list(&map, sender),
        })
    }

    async fn keyspace(&self, sender: &Sender, name: &str) -> Result<v1::GetKeyspaceReply, Error> {
        let node = self.node()?;
        let (map, keyspace) = find_keyspace(&node, name).await?;
        check_whole(explain::keyspace(&node, &map, &keyspace, sender).await)
    }
}

/// When to give up a command: after [`DRIVER_DEADLINE`], or earlier if the caller waits for less time. An eighth of
/// that time is left for the answer, which says more than the caller's own timeout would.
fn deadline_of<T>(request: &Request<T>) -> Instant {
    let patience = kv::grpc_timeout(request.metadata().as_ref());
    Instant::now() + patience.map_or(DRIVER_DEADLINE, |patience| DRIVER_DEADLINE.min(patience - patience / 8))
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
        request: Request<v1::ClusterStatusRequest>,
    ) -> Result<Response<v1::ClusterStatusReply>, Status> {
        Ok(Response::new(self.status(&Sender::of(&request))))
    }

    async fn list_nodes(
        &self,
        _request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesReply>, Status> {
        respond(self.nodes().await)
    }

    async fn set_node_standing(
        &self,
        request: Request<v1::SetNodeStandingRequest>,
    ) -> Result<Response<v1::SetNodeStandingReply>, Status> {
        let sender = Sender::of(&request);
        let deadline = deadline_of(&request);
        let request = request.into_inner();
        let given_up = (request.standing() == v1::NodeStanding::Leaving).then_some(NodeId(request.node));
        let ending = Ending { given_up, ..Ending::by(deadline) };
        let standing = request.standing().as_str_name().trim_start_matches("NODE_STANDING_").to_lowercase();
        let what = format!("make node n{} {standing}", request.node);
        let what = if request.dry_run { "" } else { &what };
        self.0.change(&sender, ALL, what, ending, Box::pin(self.0.set_standing(request))).await
    }

    async fn replace_node(
        &self,
        request: Request<v1::ReplaceNodeRequest>,
    ) -> Result<Response<v1::ReplaceNodeReply>, Status> {
        let sender = Sender::of(&request);
        let deadline = deadline_of(&request);
        let request = request.into_inner();
        let ending = Ending { given_up: Some(NodeId(request.node)), ..Ending::by(deadline) };
        let what = format!("replace node n{}", request.node);
        let what = if request.dry_run { "" } else { &what };
        self.0.change(&sender, ALL, what, ending, Box::pin(self.0.replace(request))).await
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
        self.0.change(&sender, ALL, what, Ending::by(deadline), raise).await
    }

    async fn require_tls(
        &self,
        request: Request<v1::RequireTlsRequest>,
    ) -> Result<Response<v1::RequireTlsReply>, Status> {
        let (sender, deadline, request) = (Sender::of(&request), deadline_of(&request), request.into_inner());
        let mut ending = Ending::by(deadline);
        if sender.is_anonymous() {
            ending.within = PLAIN_ANSWER_MAX;
        }
        let require = Box::pin(self.0.require_tls(request, deadline));
        self.0.change(&sender, ALL, "refuse plain connections", ending, require).await
    }

    async fn create_keyspace(
        &self,
        request: Request<v1::CreateKeyspaceRequest>,
    ) -> Result<Response<v1::CreateKeyspaceReply>, Status> {
        let (sender, deadline, request) = (Sender::of(&request), deadline_of(&request), request.into_inner());
        let (name, what) = (request.name.clone(), format!("create keyspace {:?}", request.name));
        let create = async { create::create(&*self.node()?, request, deadline).await };
        self.0.change(&sender, &name, &what, Ending::by(deadline), Box::pin(create)).await
    }

    async fn list_keyspaces(
        &self,
        request: Request<v1::ListKeyspacesRequest>,
    ) -> Result<Response<v1::ListKeyspacesReply>, Status> {
        respond(self.keyspaces(&Sender::of(&request)).await)
    }

    async fn get_keyspace(
        &self,
        request: Request<v1::GetKeyspaceRequest>,
    ) -> Result<Response<v1::GetKeyspaceReply>, Status> {
        let (sender, name) = (Sender::of(&request), request.into_inner().name);
        self.0.check_sees(&sender, &name).map_err(|error| status_of(&error))?;
        respond(self.keyspace(&sender, &name).await)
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
        self.0.change(&sender, &name, &what, Ending::by(deadline), split).await
    }

    async fn merge_partition(
        &self,
        request: Request<v1::MergePartitionRequest>,
    ) -> Result<Response<v1::MergePartitionReply>, Status> {
        let (sender, request) = (Sender::of(&request), request.into_inner());
        let keyspace =
            self.0.check_partition(&sender, request.partition, Right::Admin).map_err(|error| status_of(&error))?;
        let what = format!("merge partition p{}", request.partition);
        let deadline = Instant::now() + DRIVER_DEADLINE;
        let merge = async {
            let node = self.node()?;
            // The errors of the merge would tell a foreign partition from a missing one. An absorbed one is missing, too.
            let (id, with) = (PartitionId(request.partition), PartitionId(request.with));
            if request.with != 0 && self.0.changes.merged(&node.routing().map(), id, with).is_none() {
                self.0.check_partition(&sender, request.with, Right::Read)?;
            }
            reshape::merge(&node, &self.0.changes, request, deadline).await
        };
        self.0.change(&sender, &keyspace, &what, Ending::by(deadline), merge).await
    }

    async fn recover_partition(
        &self,
        request: Request<v1::RecoverPartitionRequest>,
    ) -> Result<Response<v1::RecoverPartitionReply>, Status> {
        let (sender, request) = (Sender::of(&request), request.into_inner());
        let keyspace =
            self.0.check_partition(&sender, request.partition, Right::Admin).map_err(|error| status_of(&error))?;
        let what = format!("recover partition p{}", request.partition);
        let what = if request.accept_data_loss { &*what } else { "" };
        let deadline = Instant::now() + DRIVER_DEADLINE;
        let recovery = async {
            let node = self.node()?;
            recover::partition(&node, &sender, &self.0.changes, request, deadline).await
        };
        self.0.change(&sender, &keyspace, what, Ending::by(deadline), recovery).await
    }

    pub(crate) async fn explain_partition(
        &self,
        request: Request<v1::ExplainPartitionRequest>,
    ) -> Result<Response<v1::ExplainPartitionReply>, Status> {
        let (sender, id) = (Sender::of(&request), PartitionId(request.into_inner().partition));
        let keyspace = self.0.check_partition(&sender, id.0, Right::Read).map_err(|error| status_of(&error))?;
        let explanation = async {
            let node = self.node()?;
            explain::partition(&node, id, (&sender, sender.reads_all(&keyspace))).await
        };
        respond(explanation.await)
    }

    pub(crate) async fn diagnose(
        &self,
        request: Request<v1::DiagnoseRequest>,
    ) -> Result<Response<v1::DiagnoseReply>, Status> {
        let sender = Sender::of(&request);
        respond(self.node().and_then(|node| explain::diagnose(&self.0, &node, &sender, &request.get_ref().if_lost)))
    }

    async fn list_users(
        &self,
        _request: Request<v1::ListUsersRequest>,
    ) -> Result<Response<v1::ListUsersReply>, Status> {
        respond(self.node().map(|node| users::list(&node.routing().map())))
    }

    async fn set_user(&self, request: Request<v1::SetUserRequest>) -> Result<Response<v1::SetUserReply>, Status> {
        self.set_etcd_user(request.map(|change| v1::SetEtcdUserRequest { change: Some(change), etcd: None })).await
    }

    async fn set_etcd_user(
        &self,
        request: Request<v1::SetEtcdUserRequest>,
    ) -> Result<Response<v1::SetUserReply>, Status> {
        let (sender, deadline, request) = (Sender::of(&request), deadline_of(&request), request.into_inner());
        let (request, anyway) = users::change_of_pb(request);
        let what = format!("{} user {:?}", if request.user.is_some() { "set" } else { "revoke" }, request.name);
        self.0.audited(&sender, ALL, &what, Box::pin(users::set(&self.0, request, anyway, deadline))).await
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
        self.0.change(&sender, &name, &what, Ending::by(deadline), alter::alter(&self.0, request, deadline)).await
    }

    async fn drop_keyspace(
        &self,
        request: Request<v1::DropKeyspaceRequest>,
    ) -> Result<Response<v1::DropKeyspaceReply>, Status> {
        let (sender, deadline, request) = (Sender::of(&request), deadline_of(&request), request.into_inner());
        let name = request.name.clone();
        let what = format!("drop keyspace {name:?}{}", if request.now { " for good" } else { "" });
        self.0
            .change(&sender, &name, &what, Ending::by(deadline), async {
                dropped::drop(&*self.node()?, request, deadline).await
            })
            .await
    }

    async fn set_replicas(
        &self,
        request: Request<v1::SetReplicasRequest>,
    ) -> Result<Response<v1::SetReplicasReply>, Status> {
        let (sender, deadline) = (Sender::of(&request), deadline_of(&request));
        let v1::SetReplicasRequest { name, replicas } = request.get_ref();
        let affected = if name == placement::limits::DEFAULT_KEYSPACE { ALL } else { name };
        let set = async { alter::set_replicas(&*self.node()?, name, *replicas, deadline).await };
        self.0
            .change(
                &sender,
                affected,
                &format!("set the replicas of keyspace {name:?} to {replicas}"),
                Ending::by(deadline),
                set,
            )
            .await
    }

    async fn set_leader_zones(
        &self,
        request: Request<v1::SetLeaderZonesRequest>,
    ) -> Result<Response<v1::SetLeaderZonesReply>, Status> {
        let sender = Sender::of(&request);
        let deadline = deadline_of(&request);
        let v1::SetLeaderZonesRequest { name, leaders_in } = request.get_ref();
        let affected = if name == placement::limits::DEFAULT_KEYSPACE { ALL } else { name };
        let set = async { alter::set_leader_zones(&*self.node()?, name, leaders_in, deadline).await };
        self.0
            .change(
                &sender,
                affected,
                &format!("lead keyspace {name:?} in the zones {leaders_in:?}"),
                Ending::by(deadline),
                set,
            )
            .await
    }

    async fn purge_keyspace(
        &self,
        request: Request<v1::PurgeKeyspaceRequest>,
    ) -> Result<Response<v1::PurgeKeyspaceReply>, Status> {
        let (sender, deadline, name) = (Sender::of(&request), deadline_of(&request), &request.get_ref().name);
        let purge = async { dropped::purge(&*self.node()?, request.get_ref(), deadline).await };
        self.0
            .change(
                &sender,
                name,
                &format!("delete the dropped keyspaces {name:?} for good"),
                Ending::by(deadline),
                purge,
            )
            .await
    }

    async fn restore_keyspace(
        &self,
        request: Request<v1::RestoreKeyspaceRequest>,
    ) -> Result<Response<v1::RestoreKeyspaceReply>, Status> {
        let (sender, deadline) = (Sender::of(&request), deadline_of(&request));
        let v1::RestoreKeyspaceRequest { name, new_name } = request.get_ref();
        let new_name = if new_name.is_empty() { name } else { new_name };
        self.0.check_admin(&sender, new_name).map_err(|error| status_of(&error))?;
        let restore = async { dropped::restore(&*self.node()?, name, new_name, deadline).await };
        self.0
            .change(&sender, name, &format!("restore keyspace {name:?} as {new_name:?}"), Ending::by(deadline), restore)
            .await
    }

    async fn set_quota(&self, request: Request<v1::SetQuotaRequest>) -> Result<Response<v1::SetQuotaReply>, Status> {
        let (sender, deadline, request) = (Sender::of(&request), deadline_of(&request), request.into_inner());
        let what = match request.user.is_empty() {
            true => format!("set the quota of keyspace {:?}", request.keyspace),
            false => format!("set the quota of user {:?}", request.user),
        };
        self.0
            .change(&sender, ALL, &what, Ending::by(deadline), async {
                Box::pin(quotas::set(&*self.node()?, request, deadline)).await
            })
            .await
    }

    async fn advance_etcd(
        &self,
        request: Request<v1::AdvanceEtcdRequest>,
    ) -> Result<Response<v1::AdvanceEtcdReply>, Status> {
        let keyspace = placement::ETCD_KEYSPACE.to_owned();
        self.advance_etcd_store(request.map(|asked| v1::AdvanceEtcdStoreRequest { keyspace, revision: asked.revision }))
            .await
    }

    async fn advance_etcd_store(
        &self,
        request: Request<v1::AdvanceEtcdStoreRequest>,
    ) -> Result<Response<v1::AdvanceEtcdReply>, Status> {
        let (sender, deadline) = (Sender::of(&request), deadline_of(&request));
        let v1::AdvanceEtcdStoreRequest { keyspace, revision } = request.get_ref();
        let advance = async {
            placement::limits::check_store(keyspace)?;
            let store = self.0.running()?.responder.etcd().store(keyspace);
            Ok(v1::AdvanceEtcdReply { revision: Box::pin(store.advance(*revision, deadline)).await? })
        };
        let what = format!("etcd.Advance to revision {revision} in {keyspace:?}");
        // This creates the default store if there is none.
        self.0.change(&sender, keyspace, &what, Ending::by(deadline), advance).await
    }

    async fn set_etcd_role(
        &self,
        request: Request<v1::SetEtcdRoleRequest>,
    ) -> Result<Response<v1::SetUserReply>, Status> {
        let (sender, deadline, request) = (Sender::of(&request), deadline_of(&request), request.into_inner());
        let what = format!("{} role {:?}", if request.role.is_some() { "set" } else { "remove" }, request.name);
        self.0
            .audited(&sender, ALL, &what, Box::pin(users::set_role(&self.0, users::role_of_pb(request), deadline)))
            .await
    }

    async fn list_quotas(
        &self,
        request: Request<v1::ListQuotasRequest>,
    ) -> Result<Response<v1::ListQuotasReply>, Status> {
        respond(self.node().map(|node| quotas::list(&node, &Sender::of(&request))))
    }

    async fn report_backup(
        &self,
        request: Request<v1::ReportBackupRequest>,
    ) -> Result<Response<v1::ReportBackupReply>, Status> {
        let sender = Sender::of(&request);
        let deadline = deadline_of(&request);
        let asked = request.get_ref();
        let noted = async { backups::report(&*self.node()?, &sender, asked.clone(), deadline).await }.await;
        if asked.ends_schedules {
            self.0.audit.change(sender.who(), "end the schedules of backups", &noted);
        }
        respond(noted)
    }

    async fn report_restore(
        &self,
        request: Request<v1::ReportRestoreRequest>,
    ) -> Result<Response<v1::ReportRestoreReply>, Status> {
        let asked = request.get_ref();
        let deadline = deadline_of(&request);
        let note = async { restores::report(&*self.node()?, asked.clone(), deadline).await };
        self.0
            .change(&Sender::of(&request), &asked.keyspace, &restores::action_of(asked), Ending::by(deadline), note)
            .await
    }

    async fn recover_cluster(
        &self,
        request: Request<v1::RecoverClusterRequest>,
    ) -> Result<Response<v1::RecoverClusterReply>, Status> {
        let (sender, request) = (Sender::of(&request), request.into_inner());
        let what = if request.accept_data_loss { "recover the cluster from this node" } else { "" };
        self.0.audited(&sender, ALL, what, Box::pin(self.0.recover_cluster(request))).await
    }
}
