//! Commands that manage the cluster.
//!
//! Any node can answer them, so the client asks another node when the first one is lost. Most commands can be executed
//! twice without harm. The others are not sent again once a node may have executed them; see [`Repeat`].

use super::{
    Client, Error,
    remote::{Repeat, unary::Unary},
    router::Caller as _,
};
use meridian_base::error::{self, ErrorKind, Outcome};
use meridian_proto::v1;
use prost::Message;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Least time for a command, even if the client's deadline is shorter: changes go through the placement driver's log,
/// and each partition then has to follow.
const DEADLINE_MIN: Duration = Duration::from_secs(10);
/// Longest wait until this client's own map has a new keyspace.
const IN_MAP_MAX: Duration = Duration::from_secs(2);

/// Commands that manage the cluster. Made by [`Client::admin`].
///
/// They also work in a cluster whose feature level is too low for all other calls, so that it can be upgraded.
///
/// Messages of the gRPC API come and go as they are; `proto/meridian/v1/admin.proto` describes their fields.
///
/// ```no_run
/// # async fn example(client: meridian::client::Client) -> Result<(), meridian::client::Error> {
/// use meridian::proto::v1;
///
/// let settings = v1::CreateKeyspaceRequest { name: "users".into(), partitions: 4, ..Default::default() };
/// client.admin().create_keyspace(settings).await?;
/// for node in client.admin().nodes().await? {
///     println!("{node:?}");
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Admin {
    client: Client,
    /// Time limit for each command.
    deadline: Duration,
    shares_connection: bool,
}

impl Admin {
    pub(super) fn new(client: Client) -> Self {
        let deadline = client.deadline().max(DEADLINE_MIN);
        Self { client, deadline, shares_connection: false }
    }

    /// Limits each command to this time. By default a command has the deadline of the client, and at least 10 s.
    pub fn within(self, deadline: Duration) -> Self {
        Self { deadline, ..self }
    }

    /// For short commands that follow each other: they share one connection, and so one node answers them.
    #[doc(hidden)]
    pub fn sharing_connection(self) -> Self {
        Self { shares_connection: true, ..self }
    }

    /// The map of this client.
    #[doc(hidden)]
    pub fn map(&self) -> std::sync::Arc<meridian_map::Map> {
        self.client.router().caller().routing().map()
    }

    /// Connects to one node, for calls that no other node can answer.
    #[doc(hidden)]
    pub async fn connect_to(&self, address: &str) -> Result<super::channel::Channel, error::Error> {
        self.client.remote().connector.connect_within(address, super::channel::ConnectLimit::LONGEST).await
    }

    /// Forms the cluster. If there is one already, returns that.
    ///
    /// `replicas` is the number of replicas for keyspaces that do not set their own; 0 means 3.
    ///
    /// # Errors
    /// `UNREACHABLE`; `INVALID_FIELD`.
    pub async fn init(&self, replicas: u32) -> Result<v1::InitReply, Error> {
        self.form(v1::InitRequest { replicas, feature_level: 0 }).await
    }

    /// Forms the cluster as the request says. If there is one already, returns that.
    #[doc(hidden)]
    pub async fn form(&self, request: v1::InitRequest) -> Result<v1::InitReply, Error> {
        self.call(Unary::new("Admin/Init", &request).repeat(Repeat::OnlyIfLost)).await
    }

    /// Returns the state of the cluster: its nodes, and the partitions that lack replicas.
    ///
    /// # Errors
    /// `UNREACHABLE`; `NOT_INITIALIZED`.
    pub async fn status(&self) -> Result<v1::ClusterStatusReply, Error> {
        self.call(Unary::new("Admin/ClusterStatus", &v1::ClusterStatusRequest {})).await
    }

    /// Lists the nodes with their load.
    ///
    /// # Errors
    /// `UNREACHABLE`; `NOT_INITIALIZED`.
    pub async fn nodes(&self) -> Result<Vec<v1::NodeStatus>, Error> {
        let reply: v1::ListNodesReply = self.call(Unary::new("Admin/ListNodes", &v1::ListNodesRequest {})).await?;
        Ok(reply.nodes)
    }

    /// Drains a node, removes it from the cluster, or makes it active again. With `dry_run`, only reports what stands
    /// in the way and what is left to do.
    ///
    /// The change goes on after this call. To wait for its end, repeat the call with `dry_run` until nothing is left.
    /// Ignore answers with a lower `map_version` than that of the first answer: they come from nodes that do not know
    /// the change yet.
    ///
    /// # Errors
    /// `NODE_UNKNOWN`; `NODE_REMOVED`; `NODE_NEEDED` with the partitions that would lose their quorum or their data.
    pub async fn set_node_standing(
        &self,
        node: u64,
        standing: v1::NodeStanding,
        dry_run: bool,
    ) -> Result<v1::SetNodeStandingReply, Error> {
        let request = v1::SetNodeStandingRequest { node, standing: standing.into(), dry_run };
        self.call(Unary::new("Admin/SetNodeStanding", &request)).await
    }

    /// Replaces a dead node that has lost its data: the next process that starts at its address, with an empty data
    /// directory, takes its place. With `dry_run`, only reports what stands in the way.
    ///
    /// # Errors
    /// `NODE_UNKNOWN`; `NODE_NEEDED` if the node is alive, or may have the only copy of acknowledged data.
    pub async fn replace_node(&self, node: u64, dry_run: bool) -> Result<v1::ReplaceNodeReply, Error> {
        self.call(Unary::new("Admin/ReplaceNode", &v1::ReplaceNodeRequest { node, dry_run })).await
    }

    /// Raises the feature level of the cluster to the highest one that all nodes know, after a newer release was installed
    /// on them. No node can go back to the older release afterwards. With `dry_run`, only reports what is possible.
    ///
    /// # Errors
    /// `VERSION_MISMATCH` if nodes run an older release or are out of contact.
    pub async fn raise_feature_level(&self, dry_run: bool) -> Result<v1::RaiseFeatureLevelReply, Error> {
        self.call(Unary::new("Admin/RaiseFeatureLevel", &v1::RaiseFeatureLevelRequest { dry_run })).await
    }

    /// Lists the users with their grants and tokens.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` unless this client may do everything.
    pub async fn users(&self) -> Result<Vec<v1::User>, Error> {
        Ok(self.users_and_roles().await?.users)
    }

    /// Adds, changes or removes a user, and waits until every node in contact has the change.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` unless this client may do everything; `INVALID_FIELD` if the user has changed in the meantime;
    /// `NO_QUORUM`.
    pub async fn set_user(&self, request: v1::SetUserRequest) -> Result<v1::SetUserReply, Error> {
        self.call(Unary::new("Admin/SetUser", &request).with_timeout()).await
    }

    /// Lets the cluster accept only encrypted connections from now on. This cannot be undone. With `anyway`, also if some
    /// nodes or clients will no longer reach the cluster. Returns false if it was so already.
    ///
    /// # Errors
    /// `INVALID_FIELD` if a node has no certificate or is out of contact, or a client was connected without TLS in the last
    /// minute.
    pub async fn require_tls(&self, anyway: bool) -> Result<bool, Error> {
        let reply: v1::RequireTlsReply =
            self.call(Unary::new("Admin/RequireTls", &v1::RequireTlsRequest { anyway })).await?;
        Ok(reply.changed)
    }

    /// Creates a keyspace, and waits until this client can use it. If there is one with the same settings, returns
    /// that.
    ///
    /// # Errors
    /// `KEYSPACE_EXISTS` if there is one with other settings; `NAME_INVALID`; `INVALID_FIELD`.
    pub async fn create_keyspace(&self, request: v1::CreateKeyspaceRequest) -> Result<v1::CreateKeyspaceReply, Error> {
        let until = Instant::now() + self.deadline;
        let reply: v1::CreateKeyspaceReply =
            self.call(Unary::new("Admin/CreateKeyspace", &request).with_timeout().repeat(Repeat::Reluctantly)).await?;
        self.wait_until_in_map(&request.name, until).await;
        Ok(reply)
    }

    /// Lists the keyspaces, ordered by name.
    ///
    /// # Errors
    /// `UNREACHABLE`; `NOT_INITIALIZED`.
    pub async fn keyspaces(&self) -> Result<Vec<v1::Keyspace>, Error> {
        let reply: v1::ListKeyspacesReply =
            self.call(Unary::new("Admin/ListKeyspaces", &v1::ListKeyspacesRequest {})).await?;
        Ok(reply.keyspaces)
    }

    /// Returns one keyspace with its partitions, and how many lost nodes it survives.
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN`.
    pub async fn keyspace(&self, name: &str) -> Result<v1::GetKeyspaceReply, Error> {
        self.call(Unary::new("Admin/GetKeyspace", &v1::GetKeyspaceRequest { name: name.to_owned() })).await
    }

    /// Splits a partition at a key, or in its middle if the request has no key, and waits until that is done.
    ///
    /// # Errors
    /// `INVALID_FIELD` if it cannot be split there; `DEADLINE_EXCEEDED` if the split is still going on;
    /// `OUTCOME_UNKNOWN` if the request has no key and the connection was lost during the call.
    pub async fn split_partition(&self, request: v1::SplitPartitionRequest) -> Result<v1::SplitPartitionReply, Error> {
        // Without a key, a second execution would split the lower half again.
        let repeat = if request.at.is_empty() { Repeat::IfNotExecuted } else { Repeat::Always };
        self.call(Unary::new("Admin/SplitPartition", &request).repeat(repeat)).await
    }

    /// Merges a partition with its neighbour `with`, and waits until that is done. If `with` is 0, the neighbour is the
    /// partition that follows in key order.
    ///
    /// # Errors
    /// `INVALID_FIELD` if they cannot be merged; `OVERLOADED` if the merge took too long and was cancelled;
    /// `DEADLINE_EXCEEDED` if it is still going on; `OUTCOME_UNKNOWN` if `with` is 0 and the connection was lost during
    /// the call.
    pub async fn merge_partition(&self, partition: u64, with: u64) -> Result<v1::MergePartitionReply, Error> {
        // Without a named neighbour, a second execution would merge the next partition as well.
        let repeat = if with == 0 { Repeat::IfNotExecuted } else { Repeat::Always };
        self.call(Unary::new("Admin/MergePartition", &v1::MergePartitionRequest { partition, with }).repeat(repeat))
            .await
    }

    /// Recovers a partition whose quorum is lost for ever: it continues from one replica that is left. Waits until that
    /// replica leads. Writes that only the lost replicas had are gone.
    ///
    /// If no replica is left, the partition begins empty, and refuses calls until it is restored from a backup.
    ///
    /// Without `accept_data_loss`, only reports what would be done and what may be lost.
    ///
    /// # Errors
    /// `INVALID_FIELD` if the partition may still have a quorum, or no replica can be used; `NO_QUORUM` if the placement
    /// driver has no quorum itself; `DEADLINE_EXCEEDED` if the recovery is still going on.
    pub async fn recover_partition(
        &self,
        request: v1::RecoverPartitionRequest,
    ) -> Result<v1::RecoverPartitionReply, Error> {
        self.call(Unary::new("Admin/RecoverPartition", &request)).await
    }

    /// Returns the state of one partition, with the latest decisions about it and their reasons.
    ///
    /// # Errors
    /// `WRONG_PARTITION` if there is no such partition.
    pub async fn explain_partition(&self, partition: u64) -> Result<v1::ExplainPartitionReply, Error> {
        self.call(Unary::new("Admin/ExplainPartition", &v1::ExplainPartitionRequest { partition })).await
    }

    /// Lists what is wrong in the cluster. With the ids of some nodes, also reports what would still work without them.
    ///
    /// # Errors
    /// `INVALID_FIELD` for a node that does not exist.
    pub async fn diagnose(&self, if_lost: &[u64]) -> Result<v1::DiagnoseReply, Error> {
        self.call(Unary::new("Admin/Diagnose", &v1::DiagnoseRequest { if_lost: if_lost.to_vec() })).await
    }

    /// Has all nodes check their data now, and returns at once with the progress. Repeat the call with the same random `run` until
    /// all nodes are done. With `repair`, also nodes that are set to only report damage repair it.
    ///
    /// # Errors
    /// `INVALID_FIELD` if `run` is 0.
    pub async fn verify_cluster(&self, run: u64, repair: bool) -> Result<v1::VerifyClusterReply, Error> {
        self.call(Unary::new("Admin/VerifyCluster", &v1::VerifyClusterRequest { run, repair })).await
    }

    /// Drops a keyspace with all its rows. Returns false if there was none. [`Self::restore_keyspace`] can undo this for a
    /// day.
    ///
    /// # Errors
    /// `NAME_INVALID` for a keyspace that cannot be dropped; `OUTCOME_UNKNOWN` if the connection was lost during the
    /// call.
    pub async fn drop_keyspace(&self, name: &str) -> Result<bool, Error> {
        Ok(self.drop_keyspace_with(v1::DropKeyspaceRequest { name: name.to_owned(), now: false }).await?.dropped)
    }

    /// Drops a keyspace, and deletes its rows at once. Also deletes those of keyspaces with this name that were dropped
    /// before. Returns false if there was none.
    ///
    /// # Errors
    /// As [`Self::drop_keyspace`].
    pub async fn drop_keyspace_now(&self, name: &str) -> Result<bool, Error> {
        Ok(self.drop_keyspace_with(v1::DropKeyspaceRequest { name: name.to_owned(), now: true }).await?.dropped)
    }

    /// Drops a keyspace as the request says.
    #[doc(hidden)]
    pub async fn drop_keyspace_with(&self, request: v1::DropKeyspaceRequest) -> Result<v1::DropKeyspaceReply, Error> {
        // A second execution could drop a new keyspace that somebody has created under the same name in the meantime.
        self.call(Unary::new("Admin/DropKeyspace", &request).with_timeout().repeat(Repeat::IfNotExecuted)).await
    }

    /// Lists the dropped keyspaces that can be restored, the oldest first.
    ///
    /// # Errors
    /// `UNREACHABLE`; `NOT_INITIALIZED`.
    pub async fn dropped_keyspaces(&self) -> Result<Vec<v1::DroppedKeyspace>, Error> {
        let reply: v1::ListKeyspacesReply =
            self.call(Unary::new("Admin/ListKeyspaces", &v1::ListKeyspacesRequest {})).await?;
        Ok(reply.dropped)
    }

    /// Deletes the rows of all dropped keyspaces that had this name, and returns how many keyspaces these were. A keyspace
    /// that has the name now stays.
    ///
    /// # Errors
    /// `OUTCOME_UNKNOWN` if the connection was lost during the call.
    pub async fn purge_keyspace(&self, name: &str) -> Result<u32, Error> {
        self.purge_keyspace_with(v1::PurgeKeyspaceRequest { name: name.to_owned(), ..Default::default() }).await
    }

    /// The same with all options.
    ///
    /// # Errors
    /// As [`Self::purge_keyspace`].
    pub async fn purge_keyspace_with(&self, request: v1::PurgeKeyspaceRequest) -> Result<u32, Error> {
        let call = Unary::new("Admin/PurgeKeyspace", &request).with_timeout();
        // A second execution could delete a keyspace that somebody has dropped in the meantime.
        let reply: v1::PurgeKeyspaceReply = self.call(call.repeat(Repeat::IfNotExecuted)).await?;
        Ok(reply.purged)
    }

    /// Brings back the keyspace of this name that was dropped last, and waits until this client can use it. It gets
    /// `new_name`, or its old name if that is empty.
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN` if its rows were deleted; `KEYSPACE_EXISTS` if another keyspace has the name.
    pub async fn restore_keyspace(&self, name: &str, new_name: &str) -> Result<v1::Keyspace, Error> {
        let request = v1::RestoreKeyspaceRequest { name: name.to_owned(), new_name: new_name.to_owned() };
        let until = Instant::now() + self.deadline;
        let reply: v1::RestoreKeyspaceReply = self
            .call(Unary::new("Admin/RestoreKeyspace", &request).with_timeout().repeat(Repeat::IfNotExecuted))
            .await?;
        let keyspace = reply.keyspace.unwrap_or_default();
        self.wait_until_in_map(&keyspace.name, until).await;
        Ok(keyspace)
    }

    /// Changes the quota of a keyspace or a user, and waits until every node in contact has the change.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` unless this client may do everything; `KEYSPACE_UNKNOWN`, `INVALID_FIELD`.
    pub async fn set_quota(&self, request: v1::SetQuotaRequest) -> Result<v1::Quota, Error> {
        let reply: v1::SetQuotaReply = self.call(Unary::new("Admin/SetQuota", &request).with_timeout()).await?;
        Ok(reply.quota.unwrap_or_default())
    }

    /// Raises the revision of the store behind etcd's API to `revision` if it is lower, and then forgets all earlier revisions.
    /// Returns the revision afterwards.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` unless this client administers the keyspace `_etcd`; `INVALID_FIELD` from 2^53 on.
    pub async fn advance_etcd(&self, revision: u64) -> Result<u64, Error> {
        let request = v1::AdvanceEtcdRequest { revision };
        let reply: v1::AdvanceEtcdReply = self.call(Unary::new("Admin/AdvanceEtcd", &request).with_timeout()).await?;
        Ok(reply.revision)
    }

    /// As [`Self::advance_etcd`], for the store in this keyspace: `_etcd` or `_etcd.NAME`.
    ///
    /// # Errors
    /// The same, and `NOT_INITIALIZED` if there is no such store.
    pub async fn advance_etcd_store(&self, keyspace: &str, revision: u64) -> Result<u64, Error> {
        let request = v1::AdvanceEtcdStoreRequest { keyspace: keyspace.to_owned(), revision };
        let reply: v1::AdvanceEtcdReply =
            self.call(Unary::new("Admin/AdvanceEtcdStore", &request).with_timeout()).await?;
        Ok(reply.revision)
    }

    /// The stores of etcd's API on which this client has a right, with their figures.
    ///
    /// # Errors
    /// When no node answers.
    pub async fn etcd_stores(&self) -> Result<Vec<v1::EtcdStore>, Error> {
        let reply: v1::ListEtcdStoresReply =
            self.call(Unary::new("Admin/ListEtcdStores", &v1::ListEtcdStoresRequest {}).with_timeout()).await?;
        Ok(reply.stores)
    }

    /// As [`Self::users`], with their stores and the roles of etcd's API.
    ///
    /// # Errors
    /// The same.
    pub async fn users_and_roles(&self) -> Result<v1::ListUsersReply, Error> {
        self.call(Unary::new("Admin/ListUsers", &v1::ListUsersRequest {})).await
    }

    /// As [`Self::set_user`]. With `etcd`, it also sets the store and the roles of the user.
    ///
    /// # Errors
    /// The same.
    pub async fn set_etcd_user(
        &self,
        change: v1::SetUserRequest,
        etcd: Option<v1::EtcdUser>,
    ) -> Result<v1::SetUserReply, Error> {
        if etcd.is_none() {
            return self.set_user(change).await;
        }
        let request = v1::SetEtcdUserRequest { change: Some(change), etcd };
        self.call(Unary::new("Admin/SetEtcdUser", &request).with_timeout()).await
    }

    /// Adds, changes or removes a role of etcd's API, and waits until every node in contact has the change.
    ///
    /// # Errors
    /// As [`Self::set_etcd_user`].
    pub async fn set_etcd_role(&self, request: v1::SetEtcdRoleRequest) -> Result<v1::SetUserReply, Error> {
        self.call(Unary::new("Admin/SetEtcdRole", &request).with_timeout()).await
    }

    /// Lists the quotas that this client may know of, with their use.
    ///
    /// # Errors
    /// `UNREACHABLE`.
    pub async fn quotas(&self) -> Result<Vec<v1::Quota>, Error> {
        let reply: v1::ListQuotasReply = self.call(Unary::new("Admin/ListQuotas", &v1::ListQuotasRequest {})).await?;
        Ok(reply.quotas)
    }

    /// Lets the cluster expect a backup in a target this often, and warn if there is none.
    #[doc(hidden)]
    pub async fn schedule_backups(&self, target: &str, every: Duration) -> Result<bool, Error> {
        let every_ms = every.as_millis().try_into().unwrap_or(u64::MAX);
        self.report_backup(v1::ReportBackupRequest { target: target.into(), every_ms, ..Default::default() }).await
    }

    /// Lets the cluster expect no more backups in a target. An empty one stands for all.
    #[doc(hidden)]
    pub async fn end_backup_schedules(&self, target: &str) -> Result<bool, Error> {
        let request = v1::ReportBackupRequest { target: target.into(), ends_schedules: true, ..Default::default() };
        self.report_backup(request).await
    }

    /// Tells the cluster of a backup. Returns whether that has changed something.
    #[doc(hidden)]
    pub async fn report_backup(&self, request: v1::ReportBackupRequest) -> Result<bool, Error> {
        let reply: v1::ReportBackupReply = self.call(Unary::new("Admin/ReportBackup", &request).with_timeout()).await?;
        Ok(reply.changed)
    }

    /// Tells the cluster how far a restore has come. Returns whether that has changed something.
    #[doc(hidden)]
    pub async fn report_restore(&self, request: v1::ReportRestoreRequest) -> Result<bool, Error> {
        let reply: v1::ReportRestoreReply =
            self.call(Unary::new("Admin/ReportRestore", &request).with_timeout()).await?;
        Ok(reply.changed)
    }

    /// One step of `meridian etcd import`. It is not repeated, because its own effect would look like that of another import.
    #[doc(hidden)]
    pub async fn import_etcd(&self, request: &v1::ImportEtcdRequest) -> Result<v1::ImportEtcdReply, Error> {
        self.call(Unary::new("Admin/ImportEtcd", request).with_timeout().repeat(Repeat::IfNotExecuted)).await
    }

    /// Who reaches a store of etcd's API.
    #[doc(hidden)]
    pub async fn etcd_access(&self, store: &str) -> Result<v1::GetEtcdAccessReply, Error> {
        let request = v1::GetEtcdAccessRequest { keyspace: store.to_owned(), only_own_ports: false };
        self.call(Unary::new("Admin/GetEtcdAccess", &request).with_timeout()).await
    }

    /// The keyspaces whose restore or import has not finished, or that have lost rows in a recovery.
    #[doc(hidden)]
    pub async fn incomplete_keyspaces(&self) -> Result<Vec<v1::IncompleteKeyspace>, Error> {
        let reply: v1::ListKeyspacesReply =
            self.call(Unary::new("Admin/ListKeyspaces", &v1::ListKeyspacesRequest {})).await?;
        Ok(reply.incomplete)
    }

    /// One request of `meridian cluster recover`.
    #[doc(hidden)]
    pub async fn recover_cluster(&self, request: v1::RecoverClusterRequest) -> Result<v1::RecoverClusterReply, Error> {
        self.call(Unary::new("Admin/RecoverCluster", &request).repeat(Repeat::OnlyIfLost)).await
    }

    /// Changes the settings of a keyspace: how long it remembers replaced rows.
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN`, `INVALID_FIELD`.
    pub async fn alter_keyspace(&self, request: v1::AlterKeyspaceRequest) -> Result<v1::AlterKeyspaceReply, Error> {
        self.call(Unary::new("Admin/AlterKeyspace", &request).with_timeout().repeat(Repeat::IfNotExecuted)).await
    }

    /// Changes the number of replicas of a keyspace, and returns at once. The cluster then adds or removes replicas while
    /// clients work. It is done when every partition in [`Self::keyspace`] has that many.
    ///
    /// The number of `default` also holds for leases, and for keyspaces that are created without a number later.
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN`; `INVALID_FIELD` for 0, above 9, or if it is raised above the number of nodes.
    pub async fn set_replicas(&self, name: &str, replicas: u32) -> Result<v1::SetReplicasReply, Error> {
        let request = v1::SetReplicasRequest { name: name.to_owned(), replicas };
        self.call(Unary::new("Admin/SetReplicas", &request).with_timeout()).await
    }

    /// Chooses the zones in which the partitions of a keyspace are led, in the order of preference, and returns at once.
    /// The cluster then moves replicas and leaders while clients work. Without zones, leaders may be anywhere.
    ///
    /// The zones of `default` also hold for leases.
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN`; `INVALID_FIELD` for more than five zones, or one without a node.
    pub async fn set_leader_zones(&self, name: &str, zones: &[String]) -> Result<v1::SetLeaderZonesReply, Error> {
        let request = v1::SetLeaderZonesRequest { name: name.to_owned(), leaders_in: zones.to_vec() };
        self.call(Unary::new("Admin/SetLeaderZones", &request).with_timeout()).await
    }

    /// Lists the partitions of a keyspace in key order. An empty name means all keyspaces.
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN`.
    pub async fn partitions(&self, keyspace: &str) -> Result<v1::ListPartitionsReply, Error> {
        let request = v1::ListPartitionsRequest { keyspace: keyspace.to_owned(), ..Default::default() };
        self.call(Unary::new("Topology/ListPartitions", &request)).await
    }

    async fn call<R: Message + Default>(&self, call: Unary) -> Result<R, Error> {
        if self.deadline.is_zero() {
            let error = error::Error::new(ErrorKind::DeadlineExceeded, "the deadline is zero, so nothing was sent");
            return Err(error.outcome(Outcome::NotApplied).into());
        }
        let call = if self.shares_connection { call.sharing_connection() } else { call };
        Ok(call.call(self.client.remote(), Instant::now() + self.deadline).await?)
    }

    /// Waits until this client's map has a new keyspace, but not longer than `until`.
    async fn wait_until_in_map(&self, name: &str, until: Instant) {
        let routing = self.client.router().caller().routing();
        let seen = async {
            loop {
                let map = routing.map();
                if map.keyspace_by_name(name).is_some() {
                    return;
                }
                routing.newer_than(map.version()).await;
            }
        };
        // If the map comes later than that, the keyspace is still found: a request for an unknown keyspace waits for a
        // newer map.
        let _ = timeout_at(until.min(Instant::now() + IN_MAP_MAX), seen).await;
    }
}
