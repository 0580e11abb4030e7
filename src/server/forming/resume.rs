//! A process asks other nodes whether it may run again as the node that it was.
//!
//! Its data directory may be a copy. If the original still runs, or has acknowledged more writes since, a process with
//! the copy must not vote or acknowledge anything: acknowledged writes could be lost. So the process asks before it
//! opens any replica, and ends if one node of its cluster refuses it. If none answers, it runs, because all nodes of the
//! cluster may be starting at the same time. A node that answers later still refuses the connections of a copy
//! ([`meridian_transport::starts`]). What nodes of other clusters say does not matter.

use super::join::is_final;
use crate::Process;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::{NodeId, PartitionId, ReplicaId},
};
use meridian_env::names;
use meridian_log::Recovered;
use meridian_node::{Scale, identity::Identity};
use meridian_placement::{Map, Refusal, Standing, access::Users};
use meridian_proto::{
    error_of,
    internal::{self as pb, internode_client::InternodeClient},
};
use meridian_raft::{self as raft, RaftHub};
use meridian_transport::starts::{Conflict, Start};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout, timeout_at};

/// How long the process waits for answers. A node that is connected to another process of the same identity needs more
/// than a second to answer, because it first waits to see whether that process ends.
const RESUME_MAX: Duration = Duration::from_secs(3);
/// How long it waits for their addresses before that. A dead name server costs 5 s.
const LOOK_UP_MAX: Duration = Duration::from_secs(6);
/// Most nodes that are asked.
const ASKED_MAX: usize = 16;
/// Most replicas whose logs the request describes, so that it fits into a message.
const LOGS_MAX: usize = 65_536;

/// What the log on disk holds of each replica, by partition and replica id.
pub(crate) type Found = BTreeMap<(PartitionId, ReplicaId), Recovered>;

impl Process {
    /// Asks whether this process may run as the node that its data directory names. Returns the map with the newest users
    /// that the other nodes have. So tokens that were revoked in the meantime are refused from the beginning.
    ///
    /// # Errors
    /// The reason of a node that refuses it.
    pub(crate) async fn ask_to_resume(
        &self,
        identity: &Identity,
        mut map: Map,
        hub: &Arc<RaftHub>,
        found: &Found,
    ) -> Result<Map, Error> {
        let (Some(cluster_id), Some(me)) = (identity.cluster_id.clone(), identity.node) else { return Ok(map) };
        let start = self.told_start().as_ref().map(Into::into);
        let logs = logs(hub, &map, me, found).await;
        let (uuid, feature_level) = (identity.uuid.clone(), Level::LATEST.number());
        let users_version = map.users().version();
        let request = pb::ResumeRequest { cluster_id, uuid, node: me.0, start, logs, feature_level, users_version };
        // If this node has a new address, the original may still run at the old one. Its answer is waited for.
        let old = map.node(me).map(|known| known.address.clone()).filter(|address| *address != self.advertised);
        let addresses = self.addresses_to_ask(&map, me, old.as_deref()).await;
        let enough = addresses.len().div_ceil(2);

        let mut answers: FuturesUnordered<_> = addresses
            .into_iter()
            .map(async |address| {
                let via = self.config.dial.get(&address).unwrap_or(&address);
                let _kept = names::of_nodes().addresses(via, LOOK_UP_MAX).await;
                let answer = timeout(RESUME_MAX, self.ask_one(&address, request.clone())).await;
                let late = |_| Error::new(ErrorKind::DeadlineExceeded, "no answer in time");
                (address, answer.unwrap_or_else(|elapsed| Err(late(elapsed))))
            })
            .collect();
        let (mut agreed, mut old_awaited) = (0, old.is_some());
        // Only the leaders know what this node has acknowledged. So the consent of others does not end the wait at once.
        let mut until = Instant::now() + LOOK_UP_MAX + RESUME_MAX;
        while let Ok(Some((address, answer))) = timeout_at(until, answers.next()).await {
            old_awaited &= old.as_deref() != Some(address.as_str());
            match answer {
                Ok(reply) => {
                    agreed += 1;
                    if let Ok(users) = Users::decode(&reply.users) {
                        map = map.with_newer_users(users);
                    }
                }
                Err(error) if error.kind() == ErrorKind::ClusterMismatch => self.report_stranger(&address, &error),
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => tracing::debug!(%address, %error, "it cannot say whether this node may run"),
            }
            if agreed >= enough && !old_awaited {
                until = until.min(Instant::now() + RESUME_MAX);
            }
        }
        Ok(map)
    }

    /// The addresses to ask: the old address of this node, then those in `--join`, then the members of the placement
    /// driver, then all other nodes. In a large cluster only the partners of a node hear it, and the consent of others would
    /// mean nothing.
    async fn addresses_to_ask(&self, map: &Map, me: NodeId, old: Option<&str>) -> Vec<String> {
        let joined = self.peers_in_join(|name| map.nodes().values().any(|node| node.address == name)).await;
        let drivers = map.driver().into_iter().flat_map(|driver| driver.members.iter().map(|member| member.node));
        let present = map.nodes().values().filter(|node| node.standing.is_present()).map(|node| node.id);
        let is_large = map.node_count() > Scale::default().all_ping_all_max;
        let known =
            if is_large { map.partners_of(me, Scale::default().neighbours) } else { drivers.chain(present).collect() };
        let known = known.into_iter().filter_map(|id| map.node(id)).map(|node| node.address.as_str());
        let joined = joined.iter().map(String::as_str).filter(|_| !is_large);
        let mut seen = BTreeSet::from([self.advertised.as_str()]);
        let all = old.into_iter().chain(joined).chain(known).filter(|address| seen.insert(address));
        all.take(ASKED_MAX).map(str::to_owned).collect()
    }

    async fn ask_one(&self, address: &str, request: pb::ResumeRequest) -> Result<pb::ResumeReply, Error> {
        let channel = self.channel(address).await?;
        let reply = InternodeClient::new(channel).resume(request).await;
        reply.map(tonic::Response::into_inner).map_err(|status| error_of(&status))
    }

    /// Checks whether another process may run as the node that it names.
    pub(crate) async fn may_resume(&self, request: pb::ResumeRequest) -> Result<pb::ResumeReply, Error> {
        let running = self.running_for(Level::from_number(request.feature_level))?;
        let node = running.responder.node();
        if request.cluster_id != running.cluster_id {
            let (ours, theirs) = (running.cluster_id.clone(), request.cluster_id);
            return Err(Refusal::ClusterMismatch { ours, theirs }.into());
        }
        let (id, start) = (NodeId(request.node), request.start.map(Start::from).unwrap_or_default());
        node.feature_level().admit(id, Level::from_number(request.feature_level))?;
        self.check_identity(id, &request.uuid, &start, true).await?;
        for log in request.logs {
            let (partition, replica) = (PartitionId(log.partition), ReplicaId(log.replica));
            let acknowledged = node.acknowledged(partition, replica, log.term).unwrap_or(0);
            if log.last_index < acknowledged {
                return Err(log_is_short(id, node.id(), partition, (log.last_index, acknowledged)));
            }
        }
        let map = node.routing().map();
        let has_newer = map.users().version() > request.users_version;
        Ok(pb::ResumeReply { users: if has_newer { map.users().encode() } else { Bytes::new() } })
    }

    /// Checks whether a process may run as node `id`, as far as this node knows. `keeps_data`: the process has a data
    /// directory. If this node's map has never had the node, the map is old, and nothing is refused.
    pub(crate) async fn check_identity(
        &self,
        id: NodeId,
        uuid: &str,
        start: &Start,
        keeps_data: bool,
    ) -> Result<(), Error> {
        let running = self.running_or_held()?;
        let node = running.responder.node();
        let map = node.routing().map();
        if map.has_forgotten(id) {
            return Err(Refusal::NodeRemoved(id).into());
        }
        let Some(known) = map.node(id) else { return Ok(()) };
        if known.uuid != uuid {
            let (uuid, known) = (uuid.to_owned(), known.uuid.clone());
            let known = format!("another node; {id} has UUID {known}");
            return Err(Refusal::IdentityMismatch { uuid, claimed: id, known }.into());
        }
        // The map says that a node with a data directory keeps no data only if the node was replaced (see `replace`).
        if known.standing == Standing::Removed || (keeps_data && known.ephemeral) {
            return Err(Refusal::NodeRemoved(id).into());
        }
        if id == node.id() {
            let is_self = self.start.as_ref().is_none_or(|own| own.process == start.process);
            return if is_self { Ok(()) } else { Err(Conflict::Running.explain(id, id)) };
        }
        self.starts.check(id, start).await.map_err(|conflict| conflict.explain(id, node.id()))
    }
}

/// Reads how far the logs of this node's replicas reach.
async fn logs(hub: &Arc<RaftHub>, map: &Map, me: NodeId, found: &Found) -> Vec<pb::ReplicaLog> {
    let mut logs = Vec::new();
    let mine = map.partitions_on(me).filter_map(|partition| Some((partition.id, partition.replica_on(me)?.id)));
    for (partition, replica) in mine.take(LOGS_MAX) {
        let Some(found) = found.get(&(partition, replica)) else { continue };
        match raft::stored_progress(hub, partition, replica, found).await {
            Ok((term, last_index)) => {
                logs.push(pb::ReplicaLog { partition: partition.0, replica: replica.0, last_index, term });
            }
            Err(error) => tracing::warn!(%partition, %error, "what a replica holds cannot be read"),
        }
    }
    logs
}

fn log_is_short(id: NodeId, leader: NodeId, partition: PartitionId, (stored, acknowledged): (u64, u64)) -> Error {
    let message = format!(
        "{id} has acknowledged the log of {partition} up to entry {acknowledged} to {leader}, and this data directory \
         has it up to entry {stored}: it is an old copy, or its disk has lost data, and must not be used; start {id} \
         with the latest copy; if that is lost, run `meridian node replace {id}` and start with an empty data directory"
    );
    Error::new(ErrorKind::IdentityMismatch, message).with("node", id).with("partition", partition)
}
