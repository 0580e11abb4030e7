//! Every node reports its figures to the members of the placement driver, and a node with an open page reads them there.
//!
//! | node | its history comes from |
//! |---|---|
//! | a member of the driver | the reports of all nodes, every two seconds |
//! | any other | a member of the driver, which it asks every two seconds while a page is open |
//!
//! A lost report does no harm: the next one has the latest figures, and the heat map lacks two seconds of one node.

use super::{
    super::Process,
    messages::{
        BudgetFigures, DecisionMessage, HistoryQuery, HistoryReply, NodeFigures, NodeReport, PartitionFigures,
        ReadFigures, RequestFigures, SyncFigures,
    },
    node_events::Sighting,
    recent::{History, REPORT_EVERY},
};
use bytes::Bytes;
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use meridian_env as env;
use meridian_node::{Node, ReplicaFigures, decisions_since, diagnose};
use meridian_placement::decisions::DecisionRecord;
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use parking_lot::Mutex;
use prost::Message as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Pause before a process that does not run as a node yet looks again whether it does.
const START_EVERY: Duration = Duration::from_millis(100);
/// The decisions of this time before the last report are sent again, because one may have been noted late.
const DECISIONS_AGAIN_MS: u64 = 1_000;
/// Most partitions in one message.
const PARTITIONS_PER_REPORT_MAX: usize = 4_096;
/// Longest wait for an answer of a member of the driver that does not move.
const QUERY_DEADLINE: Duration = Duration::from_secs(1);

/// The reports that this node has, for its pages.
pub(super) struct Reports {
    pub(super) history: Arc<Mutex<History>>,
    /// When a member of the driver was last asked.
    asked: tokio::sync::Mutex<Option<Instant>>,
}

impl Reports {
    /// Begins to send and receive reports, until the task is aborted.
    pub(super) fn start(process: Arc<Process>, http: SocketAddr) -> Arc<Self> {
        let history = Arc::<Mutex<History>>::default();
        env::spawn(run(process, http, Arc::clone(&history)));
        Arc::new(Self { history, asked: tokio::sync::Mutex::default() })
    }

    /// Brings the history of a node up to date that is no member of the driver. All pages share the answer.
    pub(super) async fn refresh(&self, node: &Node) {
        if node.driver_group().is_some() {
            return;
        }
        let mut asked = self.asked.lock().await;
        if asked.is_some_and(|at| at.elapsed() < REPORT_EVERY / 2) {
            return;
        }
        *asked = Some(Instant::now());
        let query = Bytes::from(self.history.lock().query().encode_to_vec());
        let leader = node.routing().leader(DRIVER).map(|leader| leader.node);
        let members = members(node).into_iter().filter(|member| Some(*member) != leader);
        let others = members.filter(|member| node.liveness().is_alive(*member));
        for member in leader.into_iter().chain(others).take(2) {
            let answer =
                node.endpoint().call_while_moving(member, Kind::HistoryQuery, query.clone(), QUERY_DEADLINE).await;
            if let Some(reply) = answer.ok().and_then(|answer| HistoryReply::decode(answer).ok()) {
                self.history.lock().merge(reply, node.clock().wall_ms());
                return;
            }
        }
    }
}

/// The members of the placement driver.
fn members(node: &Node) -> Vec<NodeId> {
    let map = node.routing().map();
    map.driver().map(|driver| driver.members.iter().map(|member| member.node).collect()).unwrap_or_default()
}

async fn run(process: Arc<Process>, http: SocketAddr, history: Arc<Mutex<History>>) {
    let mut ticks = interval(REPORT_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut last, mut last_ms) = (Instant::now(), 0_u64);
    let (mut known, mut seen) = (Weak::new(), 0);
    loop {
        let now = ticks.tick().await;
        let Some(running) = process.running.load_full() else {
            ticks.reset_after(START_EVERY);
            continue;
        };
        let node = running.responder.node();
        if !known.ptr_eq(&Arc::downgrade(node)) {
            known = Arc::downgrade(node);
            for kind in [Kind::NodeReport, Kind::HistoryQuery] {
                let service = Reporting { kind, node: Weak::clone(&known), history: Arc::clone(&history) };
                node.endpoint().register(kind, Arc::new(service));
            }
        }
        let mut figures = figures(&process, http, now.duration_since(last));
        let now_ms = node.clock().wall_ms();
        let made = decisions_since(node, last_ms.saturating_sub(DECISIONS_AGAIN_MS));
        let decisions: Vec<DecisionMessage> = made.into_iter().map(|one| decision(node, one)).collect();
        (last, last_ms) = (now, now_ms);
        let receivers = members(node);
        let partitions: Vec<PartitionFigures> = node.take_figures().into_iter().map(partition).collect();
        let mut decisions = Some(decisions);
        let mut chunks = partitions.chunks(PARTITIONS_PER_REPORT_MAX);
        while let Some(partitions) = chunks.next().or_else(|| figures.is_some().then_some(&[][..])) {
            let decisions = decisions.take().unwrap_or_default();
            let report = NodeReport { node: figures.take(), partitions: partitions.to_vec(), decisions };
            let report = Bytes::from(report.encode_to_vec());
            for to in &receivers {
                let _lost = node.endpoint().cast(*to, Kind::NodeReport, report.clone());
            }
        }
        let nodes = sightings(node);
        history.lock().node_events.follow(nodes, now_ms);
        if node.driver_group().is_some() {
            let changes = node.routing().changes();
            let (map, is_outage) = (node.routing().map(), is_outage(node));
            let mut history = history.lock();
            if std::mem::replace(&mut seen, changes) != changes {
                history.follow(&map, &node.routing().leader_table(), now_ms);
            }
            history.tick(&map, now_ms, is_outage);
        }
    }
}

fn sightings(node: &Node) -> BTreeMap<NodeId, Sighting> {
    let liveness = node.liveness();
    let sighting = |other: &meridian_placement::Node| {
        let silent_ms = liveness.is_silent(other.id).then(|| liveness.silence(other.id).as_millis() as u64);
        (other.id, Sighting { standing: other.standing, silent_ms })
    };
    node.routing().map().nodes().values().map(sighting).collect()
}

/// Whether a partition is without a quorum. The diagnosis looks at every partition, so it is made only if a node is silent.
fn is_outage(node: &Node) -> bool {
    let map = node.routing().map();
    map.nodes().values().any(|other| other.standing.is_present() && node.liveness().is_silent(other.id))
        && !diagnose(node, &BTreeSet::new()).figures.without_quorum().is_empty()
}

/// What this node reports of itself. `None` if it does not run.
fn figures(process: &Process, http: SocketAddr, elapsed: Duration) -> Option<NodeFigures> {
    let running = process.running().ok()?;
    let sync = |[count, total_us, longest_us]: [u64; 3]| SyncFigures { count, total_us, longest_us };
    let budget = |(name, used, limit): (&str, u64, u64)| BudgetFigures { name: name.to_owned(), used, limit };
    let reads = running.responder.read_stats().take().into_iter().map(|one| {
        let [by_leaders, by_followers, by_learners] = one.by;
        let (level, times, staleness_us) = (one.level, one.times, one.staleness_us);
        ReadFigures { level, by_leaders, by_followers, by_learners, times, staleness_us }
    });
    Some(NodeFigures {
        http: http.to_string(),
        version: meridian_base::version::of_build().to_owned(),
        elapsed_ms: elapsed.as_millis() as u64,
        syncs: running.syncs.as_ref().map(|syncs| sync(syncs.take())),
        budgets: running.responder.node().budgets().into_iter().map(budget).collect(),
        memory: Some(running.responder.node().memory_use()),
        certificate_s: process.security.certificates().and_then(|certificates| certificates.expires_in()),
        reads: reads.collect(),
        write_times: running.responder.read_stats().take_writes(),
        requests: Some(RequestFigures {
            keyspaces: running.responder.request_counts().take(),
            failures: running.responder.request_counts().take_failures(),
        }),
    })
}

fn partition((id, figures): (PartitionId, ReplicaFigures)) -> PartitionFigures {
    let ReplicaFigures { is_leader, bytes, rows, reads, writes } = figures;
    PartitionFigures { partition: id.0, is_leader, bytes, rows, reads, writes }
}

fn decision(node: &Node, record: DecisionRecord) -> DecisionMessage {
    let DecisionRecord { wall_ms, partition, what, why, result, times } = record;
    let keyspace = node.routing().map().partition(partition).map_or(0, |partition| partition.keyspace.0);
    DecisionMessage { wall_ms, partition: partition.0, what, why, result, times, keyspace }
}

/// Receives reports, and answers questions about them.
struct Reporting {
    kind: Kind,
    node: Weak<Node>,
    history: Arc<Mutex<History>>,
}

impl Service for Reporting {
    fn handle(&self, from: NodeId, body: Bytes, reply: Reply) {
        let Some(node) = self.node.upgrade() else { return };
        if self.kind == Kind::NodeReport {
            match NodeReport::decode(body) {
                Ok(report) => {
                    let now_ms = node.clock().wall_ms();
                    self.history.lock().receive(from, report, &node.routing().map(), now_ms);
                }
                Err(error) => tracing::error!(%from, %error, "an unreadable report of a node"),
            }
            return;
        }
        // Without a replica of the driver there are no reports here. The caller then asks another node.
        if node.driver_group().is_none() {
            return;
        }
        match HistoryQuery::decode(body) {
            Ok(query) => reply.send(self.history.lock().answer(query, node.clock().wall_ms()).encode_to_vec().into()),
            Err(error) => tracing::error!(%from, %error, "an unreadable question about reports"),
        }
    }
}
