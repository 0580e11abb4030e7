//! Connects the client library to a cluster, and keeps its map of the cluster up to date.
//!
//! The client *follows the map* at one node: `Topology.Watch` sends the whole map, and then each change. If that node
//! is lost, or a [survey] finds a newer map elsewhere, the client follows the map at another one.
//!
//! Invariant: no wait depends on a single node. When a node does not answer, the next one is asked.

mod any_node;
pub(crate) mod first_get;
pub(crate) mod node_calls;
mod survey;
pub(crate) mod unary;

pub(crate) use any_node::{Limits, Repeat};

use super::{
    channel::{
        ConnectLimit, Connector, RECEIVED_BYTES_MAX,
        attempts::{ConnectionErrors, race},
    },
    pipeline::is_denied,
    query::MESSAGE_BYTES_MAX,
    router::{Awaited, Caller, Outgoing, Question},
    routing::Routing,
};
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind},
    key::NodeId,
};
use meridian_env as env;
use meridian_map::DeltaResult;
use meridian_proto::{
    self as proto, op, stream,
    v1::{self, topology_client::TopologyClient},
};
use node_calls::{NodeCalls, RelayNode};
use parking_lot::Mutex;
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};
use survey::{Reached, Surveys};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout, timeout_at},
};
use tonic::Streaming;

/// First pause before the client looks for another node that sends the map. The pause doubles with each failure.
const WATCH_PAUSE_MIN: Duration = Duration::from_millis(20);
/// Longest pause.
const WATCH_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The connections and the map of one client.
#[derive(Debug)]
pub struct RemoteCaller {
    /// The addresses that the user gave.
    seeds: Vec<String>,
    pub(crate) connector: Connector,
    routing: Routing,
    nodes: NodeCalls,
    kept: unary::KeptChannel,
    contact: Mutex<Contact>,
    contact_changed: Notify,
    surveys: Surveys,
    /// Gets the names of the nodes that have not confirmed a change. Without it, they are logged.
    pub(crate) on_nodes_behind: OnceLock<fn(&str)>,
}

/// Whether the cluster was reached yet.
#[derive(Debug, Default)]
struct Contact {
    /// Whether a node has sent a map, or has said that there is no cluster yet.
    is_made: bool,
    /// Since when every address has refused.
    refused_since: Option<Instant>,
    /// Why the cluster accepts no request of this client. Waiting does not help then.
    denied: Option<Error>,
    /// The error of requests while only nodes of other clusters answer.
    mismatch: Option<Error>,
    errors: ConnectionErrors,
}

/// The stream of maps from one node.
struct MapStream {
    source: Reached,
    /// The largest message that the node accepts.
    message_bytes_max: usize,
    updates: Streaming<v1::TopologyUpdate>,
    /// Version of the map in the last update.
    version: u64,
    /// The first parts of an update that has not come completely.
    incomplete: Option<v1::TopologyUpdate>,
}

impl RemoteCaller {
    pub(crate) fn new(seeds: Vec<String>, connector: Connector) -> Arc<Self> {
        Arc::new(Self {
            seeds,
            nodes: NodeCalls::new(connector.clone()),
            connector,
            routing: Routing::new(),
            kept: unary::KeptChannel::default(),
            contact: Mutex::default(),
            contact_changed: Notify::new(),
            surveys: Surveys::default(),
            on_nodes_behind: OnceLock::new(),
        })
    }

    fn warn_of_nodes_behind(&self, nodes: &str) {
        match self.on_nodes_behind.get() {
            Some(warn) => warn(nodes),
            None => tracing::warn!(nodes, "these nodes have not confirmed a change of the cluster"),
        }
    }

    /// Waits until a node has answered, at most until `deadline`. Gives up earlier if every address has refused for
    /// `refused_max`.
    ///
    /// # Errors
    /// `UNREACHABLE`, with the cause at each address; `UNAUTHENTICATED`.
    pub(crate) async fn wait_contact(&self, deadline: Instant, refused_max: Duration) -> Result<(), Error> {
        loop {
            let changed = self.contact_changed.notified();
            let until = {
                let contact = self.contact.lock();
                if contact.is_made {
                    return Ok(());
                }
                if let Some(denied) = &contact.denied {
                    return Err(denied.clone());
                }
                // A time that is too long to be added has no end.
                let refused = contact.refused_since.and_then(|since| since.checked_add(refused_max));
                let until = refused.map_or(deadline, |refused| refused.min(deadline));
                if Instant::now() >= until {
                    return Err(contact.errors.unreached(&self.seeds));
                }
                until
            };
            // After the time is over, the loop looks at the contact once more.
            let _ = timeout_at(until, changed).await;
        }
    }

    /// Keeps the map up to date. Never returns.
    pub(crate) async fn follow_map(self: Arc<Self>) {
        let (mut last, mut pause, mut limit) = (None, WATCH_PAUSE_MIN, ConnectLimit::FIRST);
        loop {
            let version = self.routing.look().version();
            let token_changes = self.nodes.token_changes();
            match self.find_map(last.as_deref(), limit).await {
                Ok(stream) => {
                    limit = ConnectLimit::FIRST;
                    last = Some(self.follow(stream).await);
                }
                Err(reason) => {
                    limit = limit.after(reason);
                    self.renew_refused_token(token_changes).await;
                }
            }
            if self.routing.look().version() > version {
                pause = WATCH_PAUSE_MIN;
            }
            sleep(pause / 2 + env::jitter(pause / 2)).await;
            pause = (pause * 2).min(WATCH_PAUSE_MAX);
        }
    }

    /// Reads the token again if the nodes have refused it for the map.
    async fn renew_refused_token(&self, token_changes: u64) {
        let denied = self.contact.lock().denied.clone();
        if let Some(refusal) = denied.filter(|error| error.kind() == ErrorKind::Unauthenticated) {
            // The next search finds out whether this has helped.
            let _ = self.nodes.renew_token(token_changes, &refusal, Instant::now() + WATCH_PAUSE_MAX).await;
        }
    }

    /// Asks all addresses for the map, and takes it from the first one that sends it. The address of the node that was
    /// followed `last` comes at the end.
    ///
    /// # Errors
    /// `DeadlineExceeded` if a node did not answer in time, otherwise `Unreachable`.
    async fn find_map(&self, last: Option<&str>, limit: ConnectLimit) -> Result<MapStream, ErrorKind> {
        let mut addresses = self.addresses();
        addresses.sort_by_key(|address| Some(address.as_str()) == last);
        // Each step of connecting has its own limit. The map can be large, so the whole gets the longest one.
        let mut attempts = race(addresses, ConnectLimit::LONGEST, |address| self.open_map_stream(address, limit));
        let mut found = Err(ErrorKind::Unreachable);
        let (mut uninitialized, mut denied) = (false, None);
        while let Some((address, reached)) = attempts.next().await {
            match reached {
                Ok(stream) => {
                    self.relay_through(&stream);
                    found = Ok(stream);
                    break;
                }
                Err(error) => {
                    tracing::debug!(address, %error, "no map from there");
                    uninitialized |= error.kind() == ErrorKind::NotInitialized;
                    if error.kind() == ErrorKind::DeadlineExceeded {
                        found = Err(error.kind());
                    }
                    if is_denied(&error) {
                        denied = Some(error.clone());
                    }
                    self.contact.lock().errors.add(&address, error);
                }
            }
        }
        self.contact.lock().denied = denied;
        // A node that has not joined yet says that there is no cluster, even if the others have formed one. So its
        // answer counts only after all addresses were tried.
        self.note_contact(found.is_ok(), uninitialized);
        found
    }

    /// Notes whether any node has answered, after all addresses were tried.
    fn note_contact(&self, has_map: bool, is_uninitialized: bool) {
        let addresses = self.addresses();
        let mut contact = self.contact.lock();
        contact.is_made |= has_map || is_uninitialized;
        let has_only_strangers = !has_map && contact.errors.has_only_strangers(&addresses);
        contact.mismatch = has_only_strangers.then(|| contact.errors.unreached(&addresses));
        let is_refused = !contact.is_made && contact.errors.are_refusals(&self.seeds);
        contact.refused_since = is_refused.then(|| contact.refused_since.unwrap_or_else(Instant::now));
        drop(contact);
        self.contact_changed.notify_waiters();
    }

    /// Opens a stream of maps and takes the first one.
    async fn open_map_stream(&self, address: String, limit: ConnectLimit) -> Result<MapStream, Error> {
        let channel = self.connector.connect_within(&address, limit).await?;
        self.watch_map(Reached { address, channel }).await
    }

    /// The same on a connection that is open.
    async fn watch_map(&self, source: Reached) -> Result<MapStream, Error> {
        let mut client = TopologyClient::new(source.channel.clone()).max_decoding_message_size(RECEIVED_BYTES_MAX * 4);
        let updates =
            client.watch(v1::WatchRequest { parts: true }).await.map_err(|status| proto::error_of(&status))?;
        let told = updates.metadata().get(stream::BYTES_MAX_HEADER);
        let message_bytes_max = told.and_then(|bytes| bytes.to_str().ok()?.parse().ok()).unwrap_or(MESSAGE_BYTES_MAX);
        let updates = updates.into_inner();
        let mut stream = MapStream { source, message_bytes_max, updates, version: 0, incomplete: None };
        self.take_update(&mut stream).await?;
        Ok(stream)
    }

    /// The node that sends the map also passes on the requests for nodes that this client cannot reach.
    fn relay_through(&self, MapStream { source, message_bytes_max, .. }: &MapStream) {
        self.nodes.set_relay(RelayNode { address: source.address.clone(), message_bytes_max: *message_bytes_max });
        *self.nodes.round_trip.lock() = source.channel.round_trip();
    }

    /// Takes updates of the map, from this stream or better ones, until one fails. Returns its address.
    async fn follow(&self, mut stream: MapStream) -> String {
        loop {
            let source = stream.source.clone();
            stream = tokio::select! {
                biased;
                error = self.take_updates(stream) => {
                    tracing::debug!(address = source.address, %error, "no longer following the map");
                    return source.address;
                }
                better = self.open_better_stream(&source) => better,
            };
            self.relay_through(&stream);
        }
    }

    async fn take_updates(&self, mut stream: MapStream) -> Error {
        loop {
            if let Err(error) = self.take_update(&mut stream).await {
                return error;
            }
        }
    }

    /// Waits until another node has sent a map that `source` lacks.
    async fn open_better_stream(&self, source: &Reached) -> MapStream {
        loop {
            let better = self.find_better_source(source).await;
            if let Ok(Ok(stream)) = timeout(2 * ConnectLimit::LONGEST.step(), self.watch_map(better)).await {
                return stream;
            }
        }
    }

    /// Waits for the next update of the map and applies it. If this future is dropped, nothing is lost.
    async fn take_update(&self, stream: &mut MapStream) -> Result<(), Error> {
        let update = loop {
            let part = match stream.updates.message().await {
                Ok(Some(part)) => part,
                Ok(None) => return Err(Error::new(ErrorKind::Unreachable, "the node ended the stream of maps")),
                Err(status) => return Err(proto::error_of(&status)),
            };
            if let Some(update) = add_part(&mut stream.incomplete, part) {
                break update;
            }
        };
        let version = update.map_version;
        // Before the map has addresses, so that each connection to them names the cluster.
        if !update.cluster_id.is_empty() {
            self.connector.bind_to_cluster(&update.cluster_id)?;
        }
        match self.routing.apply_update(update, stream.version) {
            DeltaResult::Applied | DeltaResult::Old => stream.version = version,
            DeltaResult::Gap => {
                return Err(Error::new(ErrorKind::Unreachable, "the node left out a change of the map"));
            }
            DeltaResult::OtherCluster => return Err(stream::other_cluster(self.routing.look().cluster_id())),
        }
        Ok(())
    }

    pub(crate) fn cluster_id(&self) -> Option<&str> {
        self.connector.cluster_id()
    }

    /// Turns `UNREACHABLE` into `CLUSTER_MISMATCH` while only nodes of other clusters answer.
    fn explain(&self, error: Error) -> Error {
        match &self.contact.lock().mismatch {
            Some(mismatch) if error.kind() == ErrorKind::Unreachable => {
                Error { outcome: error.outcome, ..mismatch.clone() }
            }
            _ => error,
        }
    }

    /// All addresses at which a node may answer: first those that the user gave, then the others in the map.
    fn addresses(&self) -> Vec<String> {
        let map = self.routing.look();
        let known = map.nodes().values().map(|node| node.address.clone());
        let mut addresses: Vec<String> = self.seeds.clone();
        addresses.extend(known.filter(|address| !self.seeds.contains(address)));
        addresses
    }
}

/// Adds a part to an update that comes in parts. Returns the update once it is complete.
fn add_part(incomplete: &mut Option<v1::TopologyUpdate>, part: v1::TopologyUpdate) -> Option<v1::TopologyUpdate> {
    let more = part.more;
    let update = match incomplete.take() {
        None => part,
        Some(mut update) => {
            update.nodes.extend(part.nodes);
            update.keyspaces.extend(part.keyspaces);
            update.partitions.extend(part.partitions);
            update.partitions_removed.extend(part.partitions_removed);
            update.keyspaces_removed.extend(part.keyspaces_removed);
            update.leaders.extend(part.leaders);
            update
        }
    };
    if !more {
        return Some(update);
    }
    *incomplete = Some(update);
    None
}

impl Caller for Arc<RemoteCaller> {
    async fn call(&self, to: NodeId, question: Question<'_>, deadline: Instant) -> Result<v1::Reply, Error> {
        question.send_by(self, to, deadline).await
    }

    async fn send(&self, to: NodeId, request: Outgoing<'_>, deadline: Instant) -> Result<op::Reply, Error> {
        self.nodes.call(&self.routing, to, request, deadline).await.map_err(|error| self.explain(error))
    }

    fn send_bundle(
        &self,
        to: NodeId,
        route: v1::Route,
        writes: &[op::Op],
        deadline: Instant,
    ) -> Option<Vec<Awaited<'_>>> {
        self.nodes.call_bundle(&self.routing, to, route, writes, deadline)
    }

    fn prepare(&self, node: NodeId) {
        self.nodes.prepare(&self.routing, node);
    }

    fn routing(&self) -> &Routing {
        &self.routing
    }

    async fn refresh(&self, than: u64) {
        self.wait_for_newer_map(than).await;
    }

    fn confirm_map(&self, deadline: Instant) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move { self.wait_for_confirmed_map(deadline).await.map_err(|error| self.explain(error)) })
    }

    fn doubt_map(&self) {
        self.surveys.wanted.notify_one();
    }

    fn prefer(&self) -> Option<NodeId> {
        None
    }

    fn reminds(&self) -> bool {
        true
    }

    fn queues_requests(&self) -> bool {
        true
    }

    fn round_trip(&self) -> Duration {
        *self.nodes.round_trip.lock()
    }

    fn round_trip_to(&self, node: NodeId) -> Option<Duration> {
        self.nodes.handshake_time(&self.routing, node)
    }

    /// A TCP handshake can end at a proxy on this machine, and the way can change later.
    fn needs_pings(&self) -> bool {
        true
    }

    fn messages_sent(&self) -> Option<u64> {
        Some(self.nodes.messages.load(std::sync::atomic::Ordering::Relaxed))
    }

    fn may_omit_route(&self) -> bool {
        true
    }

    fn can_be_closed(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_time_for_refusals_begins_with_the_first_one() {
        let seeds = vec!["n1:1".to_owned()];
        let remote = RemoteCaller::new(seeds.clone(), Connector::default());
        let (began, second) = (Instant::now(), Duration::from_secs(1));
        let trying = async {
            // On a busy machine even the first refusal can come late.
            for _ in 0..5 {
                sleep(second * 2).await;
                remote.contact.lock().errors.add(&seeds[0], Error::new(ErrorKind::Unreachable, "connection refused"));
                remote.note_contact(false, false);
            }
        };
        let waiting = async {
            let error = remote.wait_contact(began + second * 10, second).await.unwrap_err();
            assert_eq!((error.kind(), began.elapsed()), (ErrorKind::Unreachable, second * 3));
        };
        tokio::join!(trying, waiting);
    }
}
