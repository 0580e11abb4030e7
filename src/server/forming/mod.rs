//! `meridian init`: forms exactly one cluster, even if several processes are asked to form it at the same time.
//!
//! When a process gets the request, it tries to join an existing cluster. If there is none, it asks for reservations:
//! from every process in `--join` and from itself, in the order of their UUIDs. A process gives its reservation to one
//! process at a time, and only the process with all reservations forms the cluster.
//!
//! For example, A and B name each other in `--join`, and both are told to form the cluster. Both first ask A for its
//! reservation, because A has the lower UUID. If B gets it, A waits until it can join the cluster that B forms.
//!
//! The processes that gave their reservations then join in the order of their addresses. So the nodes get the same ids
//! whenever the same cluster is formed.
//!
//! No cluster is formed while a process in `--join` does not answer, because it may have the rows of a cluster that is
//! down. For example, all nodes are down, the first one has lost its disk, and the job that runs `meridian init` runs
//! again. A new cluster would then hide the old one. To begin with one node alone, start it without `--join`.
//!
//! A reservation ends after `RESERVED_FOR` (15 s). So if a process is restarted while it forms the cluster, it or
//! another one can begin again after that time.

mod announce;
pub(crate) mod founder;
pub(crate) mod join;
mod old_level;
mod peers;
pub(crate) mod resume;
mod starting;

use super::Process;
use founder::{Candidate, Founder, Peers};
use futures_util::future::join_all;
use join::FOUNDER;
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
};
use meridian_node::{Node, diagnose};
use meridian_placement::{Map, limits::DEFAULT_KEYSPACE};
use meridian_proto::{
    error_of,
    internal::{Reservation, ReserveReply, ReserveRequest, internode_client::InternodeClient},
    v1,
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// How long a process has to answer a request for its reservation. With TLS, that takes three round trips.
const RESERVE_DEADLINE: Duration = Duration::from_secs(2);
/// How long `init` waits for another process that forms the cluster. The command line waits ten seconds for `init`.
const INIT_MAX: Duration = Duration::from_secs(8);
/// How long `init` waits for processes in `--join` that do not answer.
const SILENT_MAX: Duration = Duration::from_secs(5);
/// How long each attempt of `init` to join another process takes.
const JOIN_MAX: Duration = Duration::from_secs(2);
/// Pause between two attempts.
const INIT_EVERY: Duration = Duration::from_millis(100);
/// How long `init` waits for the other nodes after it has formed the cluster.
const SETTLE_MAX: Duration = Duration::from_secs(4);
/// Pause between two checks whether they are there.
const SETTLE_EVERY: Duration = Duration::from_millis(20);

impl Process {
    /// Forms the cluster, unless there is one.
    pub(crate) async fn init(self: &Arc<Self>, request: v1::InitRequest) -> Result<v1::InitReply, Error> {
        if request.feature_level > Level::LATEST.number() {
            let message = format!("this release knows only the feature levels up to {}", Level::LATEST);
            return Err(Error::field("feature_level", message));
        }
        if (1..Level::OLDEST.number()).contains(&request.feature_level) {
            let message = format!(
                "this release cannot form a cluster below feature level {}; leave the level out to get the latest one",
                Level::OLDEST
            );
            return Err(Error::field("feature_level", message));
        }

        let began = Instant::now();
        loop {
            if let Some(reply) = self.existing_cluster(request).await? {
                return Ok(reply);
            }
            // One of the processes in `--join` may belong to a cluster already.
            if self.try_join(JOIN_MAX).await? {
                continue;
            }
            match self.reserve().await {
                Founder::This(until, others) => {
                    let process = Arc::clone(self);
                    return self.run_to_end(async move { process.form(request, until, &others).await }).await;
                }
                Founder::Other(address) if began.elapsed() >= INIT_MAX => {
                    let message = format!(
                        "{address} belongs to a cluster or is forming one, and has not let this node join yet; this node goes on \
                         trying by itself; see `meridian cluster status --endpoints {address}`"
                    );
                    return Err(Error::new(ErrorKind::NotInitialized, message).retry_after(1_000));
                }
                Founder::Other(address) => tracing::debug!(address, "another process forms the cluster"),
                Founder::Unknown(silent) if began.elapsed() >= SILENT_MAX => return Err(may_hide_a_cluster(&silent)),
                Founder::Unknown(silent) => tracing::debug!(?silent, "they may belong to a cluster"),
            }
            sleep(INIT_EVERY).await;
        }
    }

    /// Describes the cluster that this process belongs to, if there is one.
    async fn existing_cluster(&self, request: v1::InitRequest) -> Result<Option<v1::InitReply>, Error> {
        // Locked while this process becomes part of a cluster, so the answer waits until that is done.
        let identity = self.identity.lock().await;
        let Some(running) = self.running.load_full() else { return Ok(None) };
        // An earlier attempt may have been interrupted. It is finished here, with the same cluster id.
        let node = running.responder.node();
        if node.routing().map().version() == 0 {
            self.create_cluster(node, &identity.uuid, running.cluster_id.clone(), request).await?;
        }
        Ok(Some(v1::InitReply { cluster_id: running.cluster_id.clone(), created: false }))
    }

    /// Forms a cluster with this process as its first node, and waits until the processes with the UUIDs `others` have
    /// joined. If the process had begun to form one before it was restarted, it continues with that.
    async fn form(
        self: &Arc<Self>,
        request: v1::InitRequest,
        until: Instant,
        others: &[String],
    ) -> Result<v1::InitReply, Error> {
        let mut identity = self.identity.lock().await;
        if self.running.load().is_some() || Instant::now() >= until {
            // The process may have become part of a cluster by itself: it had begun to form one before it was restarted.
            drop(identity);
            let message = "this node was busy; run `meridian init` again";
            let busy = || Error::new(ErrorKind::NotInitialized, message).retry_after(500);
            return self.existing_cluster(request).await?.ok_or_else(busy);
        }
        let cluster_id = identity.cluster_id.clone().unwrap_or_else(|| uuid::Uuid::new_v4().to_string());
        let mut next = identity.clone();
        (next.cluster_id, next.node, next.founder) = (Some(cluster_id.clone()), Some(FOUNDER), true);
        self.save_identity(&next)?;
        *identity = next;
        self.forming.set_cluster(&cluster_id);
        let node = self.run(cluster_id.clone(), FOUNDER, Map::default(), None).await;
        let node = node.map_err(|error| Error::new(ErrorKind::Internal, error.to_string()))?;
        self.forming.open(Instant::now());
        self.create_cluster(&node, &identity.uuid, cluster_id.clone(), request).await?;
        drop(identity);
        if timeout(SETTLE_MAX, settle(&node, others)).await.is_err() {
            tracing::warn!("the cluster is formed, and not all nodes have joined it yet");
        }
        Ok(v1::InitReply { cluster_id, created: true })
    }

    /// Asks all processes in `--join` for their reservations.
    async fn reserve(&self) -> Founder {
        let (identity, others) = (self.identity.lock().await.clone(), self.addresses_to_join());
        if identity.node.is_some() && !identity.founder {
            // This process has been admitted to a cluster, and was stopped before it got the map.
            return Founder::Other(others.first().unwrap_or(&self.advertised).clone());
        }
        let mut peers = Vec::new();
        let mut unknown = Vec::new();
        for found in join_all(others.iter().map(|name| self.peers_to_reserve(name))).await {
            match found {
                Ok(found) => peers.extend(found),
                Err(why) => unknown.push(why),
            }
        }
        if !unknown.is_empty() && identity.cluster_id.is_none() {
            return Founder::Unknown(unknown);
        }
        let (forming, address, begun) = (&self.forming, self.advertised.as_str(), identity.cluster_id.as_deref());
        Candidate { forming, address, begun }.reserve(&peers, self).await
    }

    /// Asks the process at `address` which process it is, and whether it belongs to a cluster.
    ///
    /// # Errors
    /// Why it does not answer.
    pub(super) async fn identify(&self, address: &str) -> Result<ReserveReply, Error> {
        self.identify_within(address, RESERVE_DEADLINE).await
    }

    /// The same with another time limit.
    pub(super) async fn identify_within(&self, address: &str, limit: Duration) -> Result<ReserveReply, Error> {
        let want = Reservation::Unspecified.into();
        let request = ReserveRequest { uuid: self.forming.me.clone(), address: self.advertised.clone(), want };
        self.call_reserve(address, request, limit).await
    }

    async fn call_reserve(
        &self,
        address: &str,
        request: ReserveRequest,
        limit: Duration,
    ) -> Result<ReserveReply, Error> {
        let asked = async {
            let channel = self.channel(address).await?;
            match InternodeClient::new(channel).reserve(request).await {
                Ok(reply) => Ok(reply.into_inner()),
                Err(status) => {
                    let error = error_of(&status);
                    Err(Error { message: format!("{address}: {}", error.message).into(), ..error })
                }
            }
        };
        let late = |_elapsed| Err(Error::new(ErrorKind::DeadlineExceeded, format!("{address}: no answer")));
        timeout(limit, asked).await.unwrap_or_else(late)
    }
}

impl Peers for Process {
    async fn ask_to_reserve(&self, address: &str, request: ReserveRequest) -> Result<ReserveReply, Error> {
        self.call_reserve(address, request, RESERVE_DEADLINE).await
    }
}

/// The error if processes in `--join` do not answer. `silent` has their addresses with the reasons.
fn may_hide_a_cluster(silent: &[String]) -> Error {
    let message = format!(
        "no cluster was formed, because nodes in `join` do not answer and may have the rows of a cluster: {}",
        silent.join(", ")
    );
    let next = "start these nodes, or correct `join`, and run this again; to begin a new cluster with one node alone, start it \
                without `join`";
    Error::new(ErrorKind::NodeNeeded, message).with("next", next)
}

/// Waits until the processes with these UUIDs have joined the new cluster. If they are enough for all replicas, also
/// waits until the cluster is healthy, so that its status right after `init` does not frighten anybody.
async fn settle(node: &Node, others: &[String]) {
    loop {
        let map = node.routing().map();
        let is_member = |uuid: &String| map.nodes().values().any(|node| node.uuid == *uuid);
        let replicas = map.keyspace_by_name(DEFAULT_KEYSPACE).map_or(0, |keyspace| keyspace.replicas as usize);
        let has_enough = map.nodes().len() >= replicas;
        if others.iter().all(is_member) && (!has_enough || diagnose(node, &BTreeSet::new()).is_healthy()) {
            return;
        }
        sleep(SETTLE_EVERY).await;
    }
}
