//! All stores as one node sees them: finds the [`Etcd`] for a name, answers other nodes, and does the periodic work.

use super::{
    figures,
    forwarding::{self, List},
    lease_ends::{LOOK_EVERY_MS, LeaseEnds},
    members::Own,
    relay::{self, Ask, Outlets, Question},
    replica::{Replica, store_of},
    revision_floor,
    service::{Etcd, Shared},
};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use meridian_base::key::NodeId;
use meridian_client::routing::Routing;
use meridian_env as env;
use meridian_etcd::Fault;
use meridian_node::Node;
use meridian_placement::{ETCD_KEYSPACE, Partition};
use meridian_proto::v1;
use meridian_transport::{Kind, endpoint};
use parking_lot::RwLock;
use prost::Message as _;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

/// The rate of requests is the mean over this time.
const RATE_OVER: Duration = Duration::from_secs(2);
/// Most streams of watches that a node gets from others. Each can have two calls under way, and Raft needs calls, too.
const ALL_RELAYED_MAX: usize = endpoint::CALLS_MAX / 4;

/// The stores of etcd's API.
pub struct Stores {
    node: Arc<Node>,
    /// Those that were used on this node, by their keyspaces.
    used: RwLock<BTreeMap<Arc<str>, Arc<Etcd>>>,
    shared: Shared,
    outlets: Outlets,
}

impl std::fmt::Debug for Stores {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stores").field("node", &self.node.id()).finish_non_exhaustive()
    }
}

impl Stores {
    /// Answers for `node`, also the requests that other nodes pass on, for as long as the result exists.
    pub(crate) fn start(node: Arc<Node>) -> Arc<Self> {
        let shared = Shared {
            own: Arc::default(),
            relayed: Arc::new(Semaphore::new(ALL_RELAYED_MAX)),
            overdraft: Arc::new(Semaphore::new(1)),
            rate: Arc::default(),
        };
        let stores = Arc::new(Self { node, used: RwLock::default(), shared, outlets: Outlets::default() });
        for kind in [Kind::EtcdCalls, Kind::EtcdRelay] {
            stores.node.endpoint().register(kind, Arc::new(PassedOn(Arc::downgrade(&stores), kind)));
        }
        env::spawn(upkeep(Arc::downgrade(&stores), Arc::clone(stores.node.routing())));
        stores
    }

    /// Notes the name of this node and the URLs of its ports, for the lists of members. The key of a URL is the keyspace of its
    /// only store.
    pub fn describe(&self, name: &str, urls: BTreeMap<Option<String>, String>) {
        self.node.set_etcd_port(!urls.is_empty());
        let name = if name.is_empty() { self.node.id().to_string() } else { name.to_owned() };
        *self.shared.own.lock() = Own { name, urls };
    }

    /// Sets the requests per second that this node takes for each named store. 0: there is no limit.
    pub fn set_rate(&self, requests_per_s: u64) {
        self.shared.rate.requests_per_s.store(requests_per_s, Relaxed);
    }

    /// The store in this keyspace. If there is none, its requests fail.
    #[must_use]
    pub fn store(&self, name: &str) -> Arc<Etcd> {
        if let Some(etcd) = self.used.read().get(name) {
            return Arc::clone(etcd);
        }
        let etcd = Arc::new(Etcd::new(Arc::clone(&self.node), name, &self.shared));
        // Clients can invent any number of names.
        if !self.is_known(name) {
            return etcd;
        }
        Arc::clone(self.used.write().entry(Arc::clone(&etcd.name)).or_insert(etcd))
    }

    /// The stores whose keyspaces pass a test, with their figures.
    pub fn list<'a>(&'a self, is_wanted: &'a (dyn Fn(&str) -> bool + Sync)) -> BoxFuture<'a, Vec<v1::EtcdStore>> {
        Box::pin(figures::list(&self.node, is_wanted))
    }

    /// The stores with a replica here whose revisions some clients round.
    #[must_use]
    pub fn with_large_revisions(&self) -> Vec<String> {
        let is_large = |etcd: &&Arc<Etcd>| etcd.sampled_revision.load(Relaxed) >= meridian_kv::ETCD_REVISION_ROUNDED;
        self.here().iter().filter(is_large).map(|etcd| etcd.name.to_string()).collect()
    }

    fn is_known(&self, name: &str) -> bool {
        name == ETCD_KEYSPACE && !self.node.routing().look().cluster_id().is_empty()
            || store_of(&self.node, name).is_some()
    }

    /// The stores of which this node has a replica, or is to get one.
    fn here(&self) -> Vec<Arc<Etcd>> {
        let is_here =
            |store: &Partition| store.members.iter().chain(&store.target).any(|one| one.node == self.node.id());
        self.node
            .routing()
            .map()
            .etcd_stores()
            .filter(|(_, store)| is_here(store))
            .map(|(name, _)| self.store(name))
            .collect()
    }

    async fn answer_calls(&self, from: NodeId, calls: List) -> Bytes {
        let etcd = &self.store(calls.store());
        let answer = |call| async move {
            let answered = etcd.answer_node(from, call).await;
            forwarding::write_answer(
                answered.map(|reply| reply.map(|(reply, index)| (self.outlets.park(reply), index))),
            )
        };
        forwarding::write_list(join_all(calls.items.into_iter().map(answer)).await, None)
    }

    async fn answer_relay(&self, from: NodeId, body: Bytes) -> Result<Bytes, Fault> {
        let Question { id, ask } = Question::decode(body).map_err(Fault::unavailable)?;
        match ask.ok_or_else(|| Fault::unimplemented("the node with the replica does not know this call"))? {
            Ask::Watch(open) => self.store(&open.store).watch_for(from, id, open.progress_ms, &self.outlets)?,
            Ask::Export(store) => self.store(&store).export_for(id, &self.outlets)?,
            Ask::Push(request) => self.outlets.push(id, request).await?,
            Ask::Close(()) => self.outlets.close(id),
            Ask::Pull(()) => return self.outlets.pull(id).await,
            Ask::Figures(()) => {
                let stores = self.here().iter().filter_map(|etcd| figures::of_replica(etcd)).collect();
                return Ok(v1::ListEtcdStoresReply { stores }.encode_to_vec().into());
            }
        }
        Ok(Bytes::new())
    }
}

/// Follows the map, ends leases and counts requests, for as long as the node runs.
async fn upkeep(stores: Weak<Stores>, routing: Arc<Routing>) {
    let (mut lease_ends, mut here, mut seen, mut counted) = (LeaseEnds::default(), Vec::new(), 0, Instant::now());
    while let Some(stores) = stores.upgrade() {
        let version = routing.look().version();
        if std::mem::replace(&mut seen, version) != version {
            stores.used.write().retain(|name, _| stores.is_known(name));
            stores.shared.rate.stores.store(routing.look().etcd_stores().count(), Relaxed);
            here = stores.here().iter().map(|etcd| Arc::clone(&etcd.name)).collect();
        }
        let used: Vec<Arc<Etcd>> = here.iter().map(|name: &Arc<str>| stores.store(name)).collect();
        let replicas = used.iter().filter_map(|etcd| Some((Replica::of(&stores.node, &etcd.name)?, &etcd.last_look)));
        lease_ends.look(replicas, stores.node.now_ms());
        let elapsed = counted.elapsed();
        if elapsed >= RATE_OVER {
            counted += elapsed;
            stores.outlets.close_idle();
            used.iter().for_each(|etcd| figures::sample(etcd));
            used.iter().for_each(note_revision);
            for (requests, rate) in stores.used.read().values().map(|etcd| &etcd.requests) {
                rate.store((requests.swap(0, Relaxed) as f64 / elapsed.as_secs_f64()).ceil() as u64, Relaxed);
            }
        }
        let is_idle = here.is_empty() && stores.outlets.is_empty();
        drop((used, stores));
        sleep(Duration::from_millis(LOOK_EVERY_MS)).await;
        if is_idle {
            routing.newer_than(version).await;
        }
    }
}

/// Lets the leader of a store tell the placement driver of a revision that is ahead of the clock. The next round repeats a failure.
fn note_revision(etcd: &Arc<Etcd>) {
    let sampled = etcd.sampled_revision.load(Relaxed);
    let Some(revision) = revision_floor::revision_to_note(&etcd.node, &etcd.name, sampled) else { return };
    if Replica::of(&etcd.node, &etcd.name).and_then(|replica| replica.leader()) != Some(etcd.node.id()) {
        return;
    }

    let etcd = Arc::clone(etcd);
    env::spawn(async move {
        let _repeated = revision_floor::note(&etcd.node, &etcd.name, revision, Instant::now() + RATE_OVER).await;
    });
}

/// Answers the frames of one kind.
struct PassedOn(Weak<Stores>, Kind);

impl endpoint::Service for PassedOn {
    fn handle(&self, from: NodeId, body: Bytes, reply: endpoint::Reply) {
        let Some(stores) = self.0.upgrade() else { return };
        match self.1 {
            Kind::EtcdRelay => {
                env::spawn(async move { reply.send(relay::write_answer(stores.answer_relay(from, body).await)) })
            }
            _ => env::spawn(async move {
                match List::decode(body) {
                    Ok(calls) => reply.send(stores.answer_calls(from, calls).await),
                    Err(_) => tracing::error!(%from, "an unreadable bundle of etcd's calls was passed on; dropped"),
                }
            }),
        };
    }
}
