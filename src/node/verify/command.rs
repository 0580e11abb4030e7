//! `meridian cluster verify`: has all nodes make their checks now.
//!
//! The client chooses an id for its run, and repeats one question until all nodes are done. A node begins its checks when it first
//! sees that id. So the node that passes the question on remembers nothing, and any other can take its place.

use crate::{
    damage::{incidents::Incident, stopped::Cause},
    parts::Node,
};
use bytes::Bytes;
use futures_util::future::join_all;
use meridian_base::key::{NodeId, PartitionId};
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use prost::Message;
use std::{sync::Weak, time::Duration};

/// How long a node has for one answer.
const PATIENCE_FOR_PROGRESS: Duration = Duration::from_secs(2);
/// Most incidents in one answer. Those that are not repaired come first.
const INCIDENTS_MAX: usize = 100;

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Question {
    #[prost(uint64, tag = "1")]
    run: u64,
    #[prost(bool, tag = "2")]
    orders_repair: bool,
}

/// How far one node has come with a run, and what it has found.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Verified {
    /// Whether its checks have ended. Repairs may go on.
    #[prost(bool, tag = "1")]
    pub is_done: bool,
    /// The bytes of files and rows that it has checked.
    #[prost(uint64, tag = "2")]
    pub done_bytes: u64,
    /// About how many it has.
    #[prost(uint64, tag = "3")]
    pub due_bytes: u64,
    /// The replicas that it has compared with the others.
    #[prost(uint64, tag = "4")]
    pub replicas: u64,
    /// The damage that it has, or has had during the run.
    #[prost(message, repeated, tag = "5")]
    pub incidents: Vec<Incident>,
    /// What it has left out, and why.
    #[prost(string, repeated, tag = "6")]
    pub unchecked: Vec<String>,
    /// Whether it may repair damage now.
    #[prost(bool, tag = "7")]
    pub may_repair: bool,
}

impl Node {
    /// Whether the run with this id has begun here.
    #[must_use]
    pub fn knows_verify_run(&self, run: u64) -> bool {
        self.damage.runs.lock().find(run).is_some()
    }
}

/// Begins the run with this id on all nodes, or asks how far it has come.
pub async fn verify_cluster(node: &Node, run: u64, orders_repair: bool) -> Vec<(NodeId, Verified)> {
    let map = node.routing.map();
    let present: Vec<NodeId> =
        map.nodes().values().filter(|other| other.standing.is_present()).map(|other| other.id).collect();
    let answers = join_all(present.iter().map(|id| ask(node, *id, Question { run, orders_repair }))).await;
    present.into_iter().zip(answers).collect()
}

async fn ask(node: &Node, to: NodeId, question: Question) -> Verified {
    let without =
        |is_done: bool, why: &str| Verified { is_done, unchecked: vec![why.to_owned()], ..Verified::default() };
    if to == node.id() {
        return answer(node, question);
    }
    if node.liveness.is_silent(to) {
        return without(true, "it is out of contact");
    }

    let answer = node.endpoint.call(to, Kind::Verify, question.encode_to_vec().into(), PATIENCE_FOR_PROGRESS).await;
    answer.ok().and_then(|body| Verified::decode(body).ok()).unwrap_or_else(|| without(false, "it does not answer"))
}

fn answer(node: &Node, question: Question) -> Verified {
    let damage = &node.damage;
    let mut verified = Verified::default();
    let mut runs = damage.runs.lock();
    let latest = runs.latest();
    let run = runs.join(question.run, question.orders_repair);
    if run.number > latest {
        damage.scrub_now.notify_one();
        damage.compare_now.notify_one();
    }
    let is_scrubbed = runs.scrubbed.run >= run.number;
    verified.done_bytes = if is_scrubbed { runs.scrubbed.amount } else { runs.done_bytes };
    verified.due_bytes = verified.done_bytes.max(if is_scrubbed { 0 } else { runs.due_bytes });
    if is_scrubbed && runs.compared.run >= run.number {
        verified.is_done = true;
        verified.replicas = runs.compared.amount;
        verified.unchecked.extend(runs.scrubbed.obstacle.iter().chain(&runs.compared.obstacle).cloned());
    }
    drop(runs);

    verified.may_repair = damage.may_repair();
    let mut stopped = damage.stopped.all();
    stopped.retain(|_, one| one.cause != Cause::Unusable);
    let differences = damage.differences.lock().clone();
    let incidents = damage.incidents.lock();
    // It takes some seconds until a replica that fails to open counts as damaged.
    verified.is_done &= stopped.values().all(|one| one.cause != Cause::NotOpenYet && !incidents.open.is_empty());
    let disputes = differences.iter().filter(|(_, minority)| minority.is_empty()).map(|(id, _)| dispute(*id));
    let repaired = incidents.repaired.iter().filter(|(at, _)| *at >= run.began).map(|(_, incident)| incident.clone());
    verified.incidents = incidents.open.values().cloned().chain(disputes).chain(repaired).take(INCIDENTS_MAX).collect();
    verified
}

/// Describes replicas that differ without a majority. If there is one, the others report their own damage.
fn dispute(id: PartitionId) -> Incident {
    let what = format!("the replicas of {id} differ, and no majority agrees");
    Incident { kind: "replica".to_owned(), what, is_repaired: false }
}

/// Answers the node that a client has asked.
pub(super) struct VerifyService(pub(super) Weak<Node>);

impl Service for VerifyService {
    fn handle(&self, _from: NodeId, body: Bytes, reply: Reply) {
        if let Some((node, question)) = self.0.upgrade().zip(Question::decode(body).ok()) {
            reply.send(answer(&node, question).encode_to_vec().into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorded::is_unchanged;

    #[test]
    fn the_messages_of_the_releases_are_unchanged() {
        is_unchanged(Kind::Verify, false, |body| Question::decode(body).unwrap().encode_to_vec().into());
    }
}
