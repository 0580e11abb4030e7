//! How a process becomes a node of a cluster, or runs again as one.
//!
//! | the process | what it does |
//! |---|---|
//! | was a node before: its data directory has a node id | asks other nodes whether it may run again (`resume`), runs, and then tells the cluster its address, which may have changed |
//! | has addresses to join (`--join`) | asks them again and again until one admits it |
//! | has the address of a dead node, and no data | waits a minute for `meridian node replace`, and takes that node's place then |
//! | is told to form a cluster (`meridian init`) | forms one and becomes its first node, unless there is a cluster (`forming`) |
//!
//! Invariant: a process with rows never ends because another cluster refuses it. It goes on looking for its own, because
//! a stranger may have got the address of one of its nodes, and the other nodes may come back.

use crate::{
    Process, StartError,
    process::{Resumed, data_parts, waiting::Answer},
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use hyper_util::rt::TokioIo;
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::NodeId,
};
use meridian_client::channel::{needs_tls, refused, refuses_plain};
use meridian_env::{self as env, race::Race};
use meridian_node::{
    Node,
    identity::{DataDir, DataDirError, Identity},
};
use meridian_placement::{Map, RegisterNode};
use meridian_proto::{
    error_of,
    internal::{self as pb, internode_client::InternodeClient},
    v1,
};
use meridian_tls::{self as tls, Protocol};
use meridian_transport::{PROTOCOL_VERSION, starts::Conflict};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::transport::{Channel, Endpoint};

/// Each process in `--join` answers with the whole map. So this many are asked at once, and further ones a little later.
pub(super) const ASKED_AT_ONCE: usize = 5;
const NEXT_ASKED_AFTER: Duration = Duration::from_millis(20);
/// Largest answer to a process that joins. It holds the whole map.
const MAP_BYTES_MAX: usize = 32 << 20;
/// First pause between two attempts to join. Each pause is twice as long as the one before.
const JOIN_EVERY: Duration = Duration::from_millis(100);
/// Longest pause between two attempts.
const JOIN_EVERY_MAX: Duration = Duration::from_secs(2);
/// How long an attempt to join waits for answers.
const JOIN_DEADLINE: Duration = Duration::from_secs(6);
/// How long an attempt to connect takes.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// How long forming the cluster takes at most.
const CREATE_DEADLINE: Duration = Duration::from_secs(10);
/// How long a process with an empty data directory waits for `meridian node replace`, if its address belongs to a node.
/// Then it ends, so that a supervisor starts it again. Perhaps its data directory was not mounted yet.
const REPLACE_MAX: Duration = Duration::from_secs(60);
/// How often a node checks whether another process has taken its place.
const PLACE_EVERY: Duration = Duration::from_secs(2);
/// A node ends when this many checks in a row find that its data is outdated.
const OUTDATED_TIMES: u32 = 3;
/// A node ends when this many checks in a row find that another process runs with its identity. This takes longer, so
/// that only one of the two processes ends.
const RUNNING_TIMES: u32 = 10;
/// Id of the node that forms the cluster.
pub(crate) const FOUNDER: NodeId = NodeId(1);

impl Process {
    /// Checks the data directory, and records this start in it. Runs as the node that it names, if it names one.
    pub(crate) async fn resume(self: Arc<Self>) -> Result<(), StartError> {
        let identity = self.identity.lock().await;
        let node = identity.node.map_or_else(|| "new".to_owned(), |id| id.to_string());
        let data = if self.data.is_some() { self.config.data.display().to_string() } else { "in memory".to_owned() };
        tracing::info!(release = meridian_base::version::of_build(), node, address = self.advertised, data, "starting");
        let Some(data) = &self.data else { return Ok(()) };
        let map = match data.map() {
            // A founder without a map would form its cluster again if nobody admitted it.
            Err(error @ DataDirError::Damaged { .. }) if !identity.founder && !self.addresses_to_join().is_empty() => {
                tracing::error!(%error, "the map is fetched from the nodes in `join`");
                Map::default()
            }
            _ => saved_map(data, &identity)?,
        };
        map.feature_level().ensure_known().map_err(StartError::Refused)?;
        if map.version() > 0 {
            self.security.set_requires_tls(map.requires_tls());
            env::spawn(Arc::clone(&self).report_start(identity.clone(), map.clone()));
        }
        let log = env::blocking(|| -> Result<_, StartError> {
            let log = data_parts::check(data, &identity, &map, &self.scan)?;
            data.save_identity(&identity)?;
            self.start.iter().try_for_each(|start| data.save_start(start))?;
            Ok(log)
        })?;
        let (Some(cluster_id), Some(id)) = (identity.cluster_id.clone(), identity.node) else { return Ok(()) };
        self.accept_unnoted_wildcards(&map);
        let is_half_formed = identity.founder && map.version() == 0;
        if !is_half_formed {
            self.forming.set_cluster(&cluster_id);
        }
        if map.version() == 0 {
            // The process was stopped before it had saved a map. The function `run` of this module continues: the
            // process joins the cluster again as the same node, or goes on forming the cluster.
            return Ok(());
        }
        self.run(cluster_id, id, map, Some(Resumed { identity: &identity, log })).await?;
        Ok(())
    }

    pub(super) fn register(&self, uuid: &str, cluster_id: String, previous: Option<NodeId>) -> RegisterNode {
        RegisterNode {
            cluster_id,
            uuid: uuid.to_owned(),
            address: self.advertised.clone(),
            zone: self.config.zone.clone(),
            weight_milli: (self.config.weight * 1_000.0).round() as u32,
            previous,
            ephemeral: self.data.is_none(),
        }
    }

    /// Lets this node, the only one until now, create the first map of its cluster.
    pub(crate) async fn create_cluster(
        &self,
        node: &Arc<Node>,
        uuid: &str,
        cluster_id: String,
        request: v1::InitRequest,
    ) -> Result<(), Error> {
        let register = self.register(uuid, cluster_id.clone(), Some(FOUNDER));
        let level = match request.feature_level {
            0 => Level::LATEST,
            number => Level::from_number(number),
        };
        // A cluster that is formed with TLS is never open: neither to plain connections, nor to requests without a token.
        let is_secure = self.security.certificates().is_some();
        let deadline = Instant::now() + CREATE_DEADLINE;
        let found = node.found(cluster_id, register, request.replicas, level, is_secure, deadline);
        self.scope.run(found).await?;
        timeout(CREATE_DEADLINE, node.map_at_least(1)).await.map_err(|_| {
            Error::new(ErrorKind::Internal, "the cluster was formed, but its map has not come back; ask for its status")
        })?;
        self.security.set_requires_tls(is_secure);
        Ok(())
    }

    /// Runs `work` to its end, even if the caller stops waiting for it.
    pub(crate) async fn run_to_end<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let task = self.scope.enter(|| env::spawn(work));
        task.await.unwrap_or_else(|_aborted| Err(Error::new(ErrorKind::Stopping, "this node is stopping")))
    }

    /// Addresses of processes that may belong to a cluster.
    pub(crate) fn addresses_to_join(&self) -> Vec<String> {
        let asked_by = self.forming.asked_by().filter(|address| !self.config.join.contains(address));
        let others = self.config.join.iter().cloned().chain(asked_by);
        others.filter(|address| *address != self.advertised).collect()
    }

    /// Asks every address once to let this process join, and waits for up to `patience`. Returns whether the process
    /// belongs to a cluster now; if not, notes the reasons. It is an error if another process cannot be asked because only
    /// one of the two uses TLS: that process may belong to a cluster.
    pub(crate) async fn try_join(self: &Arc<Self>, patience: Duration) -> Result<bool, Error> {
        let until = Instant::now() + patience;
        let request = {
            let identity = self.identity.lock().await;
            if self.running.load().is_some() {
                return Ok(true);
            }
            self.join_request(&identity)
        };
        let addresses = self.addresses_to_join();
        let mut reasons: BTreeMap<_, _> = addresses.iter().map(|address| (address.clone(), Answer::late())).collect();
        let mut answers: FuturesUnordered<_> = addresses
            .into_iter()
            .enumerate()
            .map(async |(place, address)| {
                sleep(NEXT_ASKED_AFTER * (place / ASKED_AT_ONCE) as u32).await;
                let answer = self.ask_all(&address, &request).await;
                (address, answer)
            })
            .collect();
        let (mut about_tls, mut other_cluster) = (None, None);
        while let Ok(Some((address, answer))) = timeout_at(until, answers.next()).await {
            match answer {
                Ok(reply) => {
                    let process = Arc::clone(self);
                    self.run_to_end(async move { process.join(reply, &address).await }).await?;
                    return Ok(true);
                }
                // The process was a node before, and has no rows yet. Its own cluster may still answer.
                Err(error) if error.kind() == ErrorKind::ClusterMismatch => {
                    let message =
                        format!("{}; it has no rows yet, so it can join with a new data directory", error.message);
                    other_cluster = Some(Error { message: message.into(), ..error });
                }
                Err(error) if is_final(&error) => {
                    let error = with_replace_advice(error);
                    self.waiting.note(BTreeMap::from([(address, Answer::Failed(error.message.clone().into_owned()))]));
                    return Err(error);
                }
                Err(error) => {
                    tracing::debug!(%address, %error, "not admitted yet");
                    reasons.insert(address.clone(), Answer::of(&address, &error));
                    if is_about_tls(&error) {
                        about_tls = Some(with_tls_advice(error));
                    }
                }
            }
        }
        self.waiting.note(reasons);
        other_cluster.or(about_tls).map_or(Ok(false), Err)
    }

    /// Asks the processes behind a name until one admits this one. Otherwise returns the error that says the most.
    async fn ask_all(&self, name: &str, request: &pb::JoinRequest) -> Result<pb::JoinReply, Error> {
        let ask = |peer: String| async move { self.ask(&peer, request.clone()).await };
        Race::new(self.peers_at(name).await, ask).first().await.map_err(|errors| {
            let weight = |error: &Error| match error.kind() {
                ErrorKind::ClusterMismatch => 2,
                _ if is_final(error) || is_about_tls(error) => 3,
                ErrorKind::Unreachable => 0,
                ErrorKind::NotInitialized => 1,
                _ => 2,
            };
            errors.into_iter().max_by_key(weight).unwrap_or_else(|| self.waiting.explain())
        })
    }

    /// Runs as the node that the cluster has admitted this process as.
    async fn join(self: &Arc<Self>, reply: pb::JoinReply, via: &str) -> Result<(), Error> {
        let map = Map::decode(&reply.map)?;
        self.names.learn_missing(&reply.names);
        let mut identity = self.identity.lock().await;
        if self.running.load().is_some() {
            return Ok(());
        }
        self.security.set_requires_tls(map.requires_tls());
        let mut next = identity.clone();
        (next.cluster_id, next.node) = (Some(reply.cluster_id.clone()), Some(NodeId(reply.node)));
        self.save_identity(&next)?;
        *identity = next;
        self.forming.set_cluster(&reply.cluster_id);
        let ran = self.run(reply.cluster_id, NodeId(reply.node), map, None).await;
        ran.map_err(|error| Error::new(ErrorKind::Internal, error.to_string()))?;
        tracing::info!(node = reply.node, %via, "joined the cluster");
        Ok(())
    }

    pub(super) fn join_request(&self, identity: &Identity) -> pb::JoinRequest {
        pb::JoinRequest {
            cluster_id: identity.cluster_id.clone().unwrap_or_default(),
            uuid: identity.uuid.clone(),
            node: identity.node.map_or(0, |node| node.0),
            address: self.advertised.clone(),
            zone: self.config.zone.clone(),
            weight: self.config.weight,
            protocol_version: PROTOCOL_VERSION,
            ephemeral: self.data.is_none(),
            start: self.told_start().as_ref().map(Into::into),
            feature_level: Level::LATEST.number(),
        }
    }

    /// Connects to the process at an address.
    pub(crate) async fn channel(&self, address: &str) -> Result<Channel, Error> {
        let unreachable = |error: tonic::transport::Error| {
            Error::new(ErrorKind::Unreachable, format!("{address}: {}", refused(&error).message))
        };
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(unreachable)?;
        let endpoint = endpoint.connect_timeout(CONNECT_MAX).timeout(JOIN_DEADLINE);
        let via = self.config.dial.get(address).map_or(address, String::as_str);
        let (security, address, via) = (Arc::clone(&self.security), address.to_owned(), via.to_owned());
        let connect = move |_uri| {
            let (security, address, via) = (Arc::clone(&security), address.clone(), via.clone());
            async move { security.connect(&address, &via, Protocol::Grpc).await.map(TokioIo::new) }
        };
        endpoint.connect_with_connector(tower::service_fn(connect)).await.map_err(unreachable)
    }

    /// Asks the node at an address for its status. A node of another cluster counts as unreachable.
    pub(crate) async fn status_at(&self, address: &str) -> Result<v1::ClusterStatusReply, Error> {
        let mut admin = v1::admin_client::AdminClient::new(self.channel(address).await?);
        let status =
            admin.cluster_status(v1::ClusterStatusRequest {}).await.map_err(|status| error_of(&status))?.into_inner();
        if !status.cluster_id.is_empty() && self.forming.belongs_to(&status.cluster_id) != Some(true) {
            return Err(Error::new(ErrorKind::Unreachable, format!("{address}: a node of another cluster answers")));
        }
        Ok(status)
    }

    pub(super) async fn ask(&self, address: &str, request: pb::JoinRequest) -> Result<pb::JoinReply, Error> {
        let channel = self.channel(address).await?;
        let mut client = InternodeClient::new(channel).max_decoding_message_size(MAP_BYTES_MAX);
        let status = match client.join(request).await {
            Ok(reply) => return Ok(reply.into_inner()),
            Err(status) => status,
        };
        // A status with a source says that the connection has failed.
        let is_lost = std::error::Error::source(&status).is_some() && self.security.certificates().is_none();
        let via = self.config.dial.get(address).map_or(address, String::as_str);
        if needs_tls(&status) || (is_lost && refuses_plain(meridian_env::names::of_nodes(), via).await) {
            return Err(Error::new(ErrorKind::Unreachable, format!("{address} {}", tls::NEEDS_TLS)));
        }
        Err(error_of(&status))
    }

    /// Logs which addresses in `--join` lead nowhere and belong to no node, for example because of a typing error.
    async fn check_join(&self, node: &Node) {
        let map = node.routing().map();
        let is_known = |address: &String| map.nodes().values().any(|node| node.address == *address);
        for address in self.config.join.iter().filter(|address| **address != self.advertised && !is_known(address)) {
            if let Err(error) = self.identify(address).await {
                tracing::warn!(
                    "no node of this cluster has the address {address} in `join`, and nothing answers there: {error}"
                );
            }
        }
    }

    /// Logs that the process at `address` belongs to another cluster than this node, which has rows.
    pub(crate) fn report_stranger(&self, address: &str, refusal: &Error) {
        let fact = |name| refusal.metadata.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value.as_str());
        let (theirs, ours) = (fact("ours"), fact("theirs"));
        let text = format!(
            "the process at {address} belongs to another cluster, {theirs}. This node keeps its rows and stays in its own \
             cluster, {ours}. If {address} has never been a node of that, correct `join`. If a new cluster was formed there by \
             mistake, stop that process"
        );
        if self.waiting.is_news(address, &text) {
            tracing::error!("{text}");
        }
    }

    /// Logs why this process is not part of a cluster yet.
    fn log_wait(&self) {
        let why = self.not_running().message;
        match (self.waiting.is_news("join", &why), self.waiting.failures()) {
            (false, _) => {}
            (true, Some(_)) => tracing::warn!("{why}"),
            (true, None) => tracing::info!("{why}"),
        }
    }
}

/// The map in a data directory. It is empty if the process has not saved one.
fn saved_map(data: &DataDir, identity: &Identity) -> Result<Map, DataDirError> {
    let (Some(cluster_id), Some(bytes)) = (&identity.cluster_id, data.map()?) else { return Ok(Map::default()) };
    let damaged = |cause| DataDirError::Damaged { path: data.join("map.bin"), cause };
    let map = Map::decode(&bytes).map_err(|error| damaged(error.to_string()))?;
    if map.version() > 0 && map.cluster_id() != cluster_id {
        return Err(damaged(format!(
            "it is of the cluster {}, and identity.json names {cluster_id}",
            map.cluster_id()
        )));
    }
    Ok(map)
}

/// Whether the cluster refuses this process for good, so that repeating the request does not help.
pub(crate) fn is_final(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::ClusterMismatch | ErrorKind::IdentityMismatch | ErrorKind::VersionMismatch)
        || matches!(error.kind(), ErrorKind::InvalidField | ErrorKind::NodeRemoved)
        || matches!(error.kind(), ErrorKind::Unauthenticated | ErrorKind::PermissionDenied)
}

/// Whether two processes cannot talk because only one of them uses TLS.
fn is_about_tls(error: &Error) -> bool {
    [tls::NO_TLS, tls::NEEDS_TLS].iter().any(|text| error.message.contains(text))
}

fn with_tls_advice(error: Error) -> Error {
    let this_one = error.message.contains(tls::NEEDS_TLS);
    let advice = if this_one { "start this node with --tls" } else { "start it with --tls, or this node without" };
    Error { message: format!("{}; {advice}", error.message).into(), ..error }
}

/// The node that has the address of this process, if that is why the process was refused.
pub(super) fn owner_of_address(error: &Error) -> Option<&str> {
    let fact = |name| error.metadata.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str());
    fact("address").and_then(|_| fact("node")).filter(|_| error.kind() == ErrorKind::IdentityMismatch)
}

/// If a process was refused because a node has its address, adds to the error how the process can take that node's
/// place.
fn with_replace_advice(error: Error) -> Error {
    let Some(node) = owner_of_address(&error) else { return error };
    let message = format!(
        "{}; if the data of {node} is lost, run `meridian node replace {node}`, and this process takes its place",
        error.message
    );
    Error { message: message.into(), ..error }
}

/// Lets this process join its cluster, or tells the cluster that the node is back. After that it checks that no other
/// process takes the place of this one.
pub(crate) async fn run(process: Arc<Process>) {
    let (mut pause, mut refused_since, mut is_first) = (JOIN_EVERY, None, true);
    loop {
        let running = process.running.load_full();
        // This process was stopped while it formed the cluster, and has to finish that.
        let is_founder = running.is_none() && process.identity.lock().await.founder;
        let done = match &running {
            Some(running) => process.announce(running.responder.node(), std::mem::take(&mut is_first)).await,
            // It may have formed the cluster completely, at another address. So it announces itself next.
            None if is_founder => process.init(v1::InitRequest::default()).await.map(|_formed| false),
            None => process.try_join(JOIN_DEADLINE).await,
        };
        match done {
            Ok(true) => break,
            Ok(false) if running.is_none() && !is_founder => process.log_wait(),
            Ok(false) => {}
            Err(error) if is_about_tls(&error) => {
                if process.waiting.is_news("join", &error.message) {
                    tracing::error!(%error, "this process cannot join the cluster yet");
                }
            }
            // Another process may be forming the cluster, so a founder tries again.
            Err(error) if is_founder && !is_final(&error) => tracing::warn!(%error, "the cluster is not formed yet"),
            Err(error) => {
                let waits = running.is_none() && owner_of_address(&error).is_some();
                if waits && refused_since.is_none() {
                    tracing::error!(%error, "this process waits a minute for `meridian node replace`");
                }
                let since: &Instant = refused_since.get_or_insert_with(Instant::now);
                if !waits || since.elapsed() >= REPLACE_MAX {
                    let is_refused = is_final(&error);
                    tracing::error!(%error, is_refused, "this process cannot be a node of the cluster");
                    process.failed.send_replace(Some(error));
                    return;
                }
            }
        }
        tokio::select! {
            () = sleep(pause) => pause = (pause * 2).min(JOIN_EVERY_MAX),
            // Another process forms the cluster now.
            () = process.forming.reserved(), if running.is_none() => pause = JOIN_EVERY,
        }
    }
    if let Some(running) = process.running.load_full() {
        process.check_join(running.responder.node()).await;
    }
    end_if_replaced(&process).await;
}

/// Ends this process when another one has taken its place. That happens if this process was suspended or disconnected
/// while a copy of its data directory was started elsewhere.
async fn end_if_replaced(process: &Process) {
    let mut refusals = 0;
    loop {
        sleep(PLACE_EVERY).await;
        let Some(running) = process.running.load_full() else { return };
        let node = running.responder.node();
        // A request of the previous process may have reached the placement driver late.
        if node.has_moved_to(&process.advertised) {
            let _repeated = process.announce(node, false).await;
        }
        let map = node.routing().map();
        let present = map.nodes().values().filter(|node| node.standing.is_present()).map(|node| node.id);
        let Some((conflict, error)) = running.frames.conflict(present) else {
            refusals = 0;
            continue;
        };
        refusals += 1;
        if refusals >= if conflict == Conflict::Running { RUNNING_TIMES } else { OUTDATED_TIMES } {
            tracing::error!(%error, "another process has taken the place of this one");
            process.failed.send_replace(Some(error));
            return;
        }
    }
}
