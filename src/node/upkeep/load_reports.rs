//! Reports of loads: every two seconds, each node tells the placement driver's leader the size and the traffic of the
//! partitions that it leads. The driver's leader plans with them, and answers questions about them.
//!
//! A lost report does not matter, because the next one replaces it.

use crate::{Node, Served, machines::DriverMachine};
use bytes::Bytes;
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use meridian_placement::{
    Loads, PartitionLoad,
    decisions::{DecisionRecord, ExplainQuery, ExplainReply},
};
use meridian_raft::Group;
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use std::{sync::Weak, time::Duration};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Pause between two reports.
const REPORT_EVERY: Duration = Duration::from_secs(2);
/// Most partitions in one message.
const PARTITIONS_PER_REPORT_MAX: usize = 4_096;
/// Longest wait for an answer of the driver's leader that does not move.
const QUERY_DEADLINE: Duration = Duration::from_millis(1_000);

/// While this node leads the placement driver, receives reports and answers questions about loads and decisions.
/// Otherwise it does not answer, and the caller looks for another leader.
pub(crate) struct LoadService(pub(crate) Weak<Node>, pub(crate) Kind);

impl Service for LoadService {
    fn handle(&self, from: NodeId, body: Bytes, reply: Reply) {
        let Some(node) = self.0.upgrade() else { return };
        if !leads_driver(&node) {
            return;
        }
        if self.1 == Kind::LoadReport {
            match Loads::decode(&body) {
                Ok(report) => receive(&node, &report),
                Err(error) => tracing::error!(%from, %error, "a load report cannot be decoded; it is ignored"),
            }
            return;
        }
        match ExplainQuery::decode(&body) {
            Ok(question) => reply.send(answer(&node, &question).encode()),
            Err(error) => tracing::error!(%from, %error, "an unreadable question"),
        }
    }
}

fn leads_driver(node: &Node) -> bool {
    node.driver_group().is_some_and(|group| group.is_leader())
}

fn receive(node: &Node, report: &Loads) {
    node.soft_state.lock().note_loads(report, REPORT_EVERY.as_millis() as u64);
}

fn answer(node: &Node, question: &ExplainQuery) -> ExplainReply {
    let recoveries =
        |group: Group<DriverMachine>| group.read(|m, _| question.decisions_of.map(|id| m.state().recoveries_of(id)));
    let logged = node.driver_group().and_then(recoveries).unwrap_or_default();
    node.soft_state.lock().answer(question, logged)
}

/// Asks the placement driver's leader about loads and decisions. `None` if it does not answer.
pub async fn query_driver(node: &Node, question: &ExplainQuery) -> Option<ExplainReply> {
    let leader = node.routing.leader(DRIVER)?;
    if leader.node == node.id() {
        return leads_driver(node).then(|| answer(node, question));
    }
    let answer = node
        .endpoint
        .call_while_moving(leader.node, Kind::DriverQuery, question.encode(), QUERY_DEADLINE)
        .await
        .ok()?;
    ExplainReply::decode(&answer).ok()
}

/// Sends reports for as long as the node runs.
pub(crate) async fn run(node: Weak<Node>) {
    let mut ticks = interval(REPORT_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = Instant::now();
    loop {
        let now = ticks.tick().await;
        let Some(this) = node.upgrade() else { return };
        let elapsed = now.duration_since(last);
        let loads = measure(&this, elapsed);
        last = now;
        let map = this.routing.map();
        this.soft_state.lock().expire_loads(&map);

        let Some(leader) = this.routing.leader(DRIVER) else { continue };
        for chunk in loads.chunks(PARTITIONS_PER_REPORT_MAX) {
            let report = Loads(chunk.iter().copied().collect());
            if leader.node == this.id() {
                receive(&this, &report);
            } else {
                let _lost = this.endpoint.cast(leader.node, Kind::LoadReport, report.encode());
            }
        }
    }
}

/// The loads of the partitions that this node leads, over the time `elapsed`. The counters of the other partitions
/// start again, too, so that a new leader reports only its own time.
fn measure(node: &Node, elapsed: Duration) -> Vec<(PartitionId, PartitionLoad)> {
    let mut loads = Vec::new();
    let mut served = Served::default();
    let mut all = node.figures.lock();
    let before = std::mem::take(&mut *all);
    for partition in node.partitions() {
        let traffic = partition.counters().take();
        let mut figures = before.get(&partition.id).copied().unwrap_or_default();
        figures.is_leader = partition.group().is_leader();
        figures.reads = figures.reads.saturating_add(traffic.reads);
        figures.writes = figures.writes.saturating_add(traffic.writes);
        let [reads_per_s, writes_per_s, traffic_per_s] = traffic.per_second(elapsed);
        let rates = PartitionLoad { reads_per_s, writes_per_s, traffic_per_s, ..PartitionLoad::default() };
        served.add(partition.id, &rates);
        if figures.is_leader {
            let crate::Gauges { bytes, rows, session_bytes, .. } = partition.gauges();
            (figures.bytes, figures.rows) = (bytes, rows);
            let load = PartitionLoad { bytes, rows, answer_bytes: session_bytes, ..rates };
            loads.push((partition.id, load));
        }
        all.insert(partition.id, figures);
    }
    *node.served.lock() = served;
    loads
}

/// What this node has decided since `since_ms` as the leader of the placement driver, the oldest first. None if it does
/// not lead the driver.
#[must_use]
pub fn decisions_since(node: &Node, since_ms: u64) -> Vec<DecisionRecord> {
    if leads_driver(node) { node.soft_state.lock().decision_log.since(since_ms) } else { Vec::new() }
}
