//! Asks a node what it has of a partition, and answers such questions. Neither changes anything.
//!
//! A question ([`Kind::Survey`]) is the id of the partition (u64). [`OTHER_OWNER`] can follow, or [`OLD_COPIES`] and a
//! [`Wanted`]. The answer to the latter is a [`Holding`].

use super::{
    donors::{self, Donor},
    sources::Offer,
};
use crate::{Node, Partition, health};
use bytes::{Buf as _, Bytes};
use meridian_base::key::{KeyspaceId, NodeId, PartitionId, Span};
use meridian_env as env;
use meridian_placement::{
    self as placement, Map,
    recovery::{SurveyReply, SurveyedReplica},
};
use meridian_raft::Role;
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use prost::Message as _;
use std::{io, sync::Weak, time::Duration};

/// Most time for the answer of one node.
pub(super) const SURVEY_DEADLINE: Duration = Duration::from_millis(1_000);
/// In a question: asks for the replica of another partition that has the first key of this one.
const OTHER_OWNER: u8 = 1;
/// In a question: asks for all replicas that have rows of the partition.
const OLD_COPIES: u8 = 2;

/// Answers what this node knows about a partition that may have lost its quorum.
pub(crate) struct SurveyService(pub(crate) Weak<Node>);

impl Service for SurveyService {
    fn handle(&self, _from: NodeId, mut body: Bytes, reply: Reply) {
        let (Some(node), Ok(id)) = (self.0.upgrade(), body.try_get_u64()) else { return };
        // In a task of its own: reading the state waits for entries that are being applied, and would delay other
        // frames.
        let question = Question { id: PartitionId(id), is_for_other_owner: body.first() == Some(&OTHER_OWNER) };
        env::spawn(async move {
            if body.try_get_u8() != Ok(OLD_COPIES) {
                reply.send(survey_here(&node, question).encode());
            } else if let Ok(wanted) = Wanted::decode(body) {
                reply.send(holding_here(&node, wanted).await.encode_to_vec().into());
            }
        });
    }
}

#[derive(Clone, Copy)]
pub(super) struct Question {
    pub(super) id: PartitionId,
    pub(super) is_for_other_owner: bool,
}

impl Question {
    pub(super) const fn about(id: PartitionId) -> Self {
        Self { id, is_for_other_owner: false }
    }
}

/// The rows of a partition. The map of the asked node may not have it yet.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Wanted {
    #[prost(uint64, tag = "1")]
    keyspace: u64,
    #[prost(bytes = "bytes", tag = "2")]
    start: Bytes,
    #[prost(bytes = "bytes", optional, tag = "3")]
    end: Option<Bytes>,
}

/// What a node has of the rows of a partition.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Holding {
    #[prost(message, repeated, tag = "1")]
    pub(super) offers: Vec<Offer>,
    /// The node may have rows, but cannot describe them yet.
    #[prost(bool, tag = "2")]
    pub(super) is_late: bool,
}

impl Holding {
    pub(super) const LATE: Self = Self { offers: Vec::new(), is_late: true };
}

/// What this node knows about a partition.
fn survey_here(node: &Node, Question { id, is_for_other_owner }: Question) -> SurveyReply {
    let map = node.routing.map();
    let known = donors::described_by(&map, id);
    let silence = |other: NodeId| {
        let silence =
            if health::is_starting(node, other) { Some(Duration::ZERO) } else { node.liveness.contact(other) };
        (other, silence.map(|silence| silence.as_millis() as u64))
    };
    let silence_ms =
        known.iter().flat_map(placement::Partition::replicas).map(|replica| silence(replica.node)).collect();

    let running = |id| node.partition(id).filter(|here| !here.group().is_stopping());
    let donor = || {
        let owner = known.as_ref()?;
        donors::find(donors::stored(node, &map, owner.keyspace, &owner.span).ok()?, owner)
    };
    let other_owner = || {
        let owner = known.as_ref()?;
        let others = donors::running(node, &map, owner.keyspace, &owner.span);
        running(donors::find(others, owner)?.key().0)
    };
    let held = match running(id) {
        // Such a node can build no replica. If it were chosen, the map would remove the replicas that still have files.
        _ if node.lost_files().is_some() => None,
        _ if is_for_other_owner => other_owner().map(|here| describe(&here)),
        Some(here) if donors::is_empty(&here) => match donor() {
            Some(donor) => Some(describe(&here).with_rows_of_ancestor(donor.last_index)),
            None if known.is_some_and(|known| is_ancestor_opening(node, &map, &known)) => None,
            None => Some(describe(&here)),
        },
        running => running.map(|here| describe(&here)),
    };
    SurveyReply { held, silence_ms }
}

fn describe(here: &Partition) -> SurveyedReplica {
    let status = here.group().status();
    let last = here.group().last_log();
    let is_recent = |acked: Duration| acked < crate::CONTACT_LOST_AFTER;
    SurveyedReplica {
        replica: here.group().replica().id,
        last_term: last.term,
        last_index: last.index,
        applied: status.applied.index,
        term: status.term,
        bounds: here.group().read(|machine, _| machine.store().epoch()),
        confirmed: status.role == Role::Leader && status.quorum_acked.is_some_and(is_recent),
    }
}

/// Whether a replica that may have the rows of `child` is about to run here. Until then, the child must not pass for empty.
fn is_ancestor_opening(node: &Node, map: &Map, child: &placement::Partition) -> bool {
    let damaged = node.damage.stopped.all();
    let mut older =
        map.partitions_on(node.id()).filter(|other| other.keyspace == child.keyspace && other.id < child.id);
    child.is_new_child()
        && older.any(|other| node.partition(other.id).is_none() && !damaged.keys().any(|(id, _)| *id == other.id))
}

async fn holding_here(node: &Node, wanted: Wanted) -> Holding {
    if node.lost_files().is_some() {
        return Holding::default();
    }
    let map = node.routing.map();
    let span = Span { start: wanted.start, end: wanted.end };

    // The keyspace of such a replica is not known here, until the node has followed the map that removes it or names it.
    let is_undescribed = |here: &Partition| {
        donors::described_by(&map, here.id).is_none()
            && !donors::is_kept(&node.replicas, (here.id, here.group().replica().id))
            && here.group().read(|machine, _| machine.store().span().overlaps(&span))
    };
    if node.is_opening() || node.partitions().iter().any(|here| is_undescribed(here)) {
        return Holding::LATE;
    }

    match offers_here(node, &map, KeyspaceId(wanted.keyspace), &span).await {
        Ok(offers) => Holding { offers, is_late: false },
        Err(error) => {
            tracing::error!(%error, "a recovery asks for rows, and the replicas that may have them cannot be read");
            Holding::LATE
        }
    }
}

async fn offers_here(node: &Node, map: &Map, keyspace: KeyspaceId, span: &Span) -> io::Result<Vec<Offer>> {
    let mut offers = Vec::new();
    for donor in donors::stored(node, map, keyspace, span)? {
        offers.extend(with_repaired_log(node, donor).await?.offers(span));
    }
    Ok(offers)
}

/// As [`Donor::with_unapplied`]. The memory of the replica still has the entries that are damaged on the disk.
async fn with_repaired_log(node: &Node, donor: Donor) -> io::Result<Donor> {
    if let Ok(donor) = donor.clone().with_unapplied(node).await {
        return Ok(donor);
    }
    donors::secure(node, donor.key().0).await.map_err(io::Error::other)?;
    donor.with_unapplied(node).await
}

/// What a node knows about a partition. `None` if it does not answer.
pub(super) async fn ask(node: &Node, of: NodeId, question: Question) -> Option<SurveyReply> {
    if of == node.id() {
        return Some(survey_here(node, question));
    }

    let mut body = question.id.0.to_be_bytes().to_vec();
    body.extend(question.is_for_other_owner.then_some(OTHER_OWNER));
    SurveyReply::decode(&call(node, of, body).await?).ok()
}

/// What a node has of the rows of a partition. `None` if it does not answer.
pub(super) async fn ask_holding(node: &Node, of: NodeId, partition: &placement::Partition) -> Option<Holding> {
    let Span { start, end } = partition.span.clone();
    let wanted = Wanted { keyspace: partition.keyspace.0, start, end };
    if of == node.id() {
        return Some(holding_here(node, wanted).await);
    }

    let body = [&partition.id.0.to_be_bytes()[..], &[OLD_COPIES], &wanted.encode_to_vec()].concat();
    Holding::decode(call(node, of, body).await?).ok()
}

async fn call(node: &Node, of: NodeId, body: Vec<u8>) -> Option<Bytes> {
    node.endpoint.call_while_moving(of, Kind::Survey, body.into(), SURVEY_DEADLINE).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorded::bodies_in;

    #[test]
    fn questions_for_old_copies_and_their_answers_are_unchanged() {
        const FILE: &str = "old-copies/frames.bin";
        for mut body in bodies_in(FILE, Kind::Survey, false) {
            let _partition = body.get_u64();
            assert_eq!(body.get_u8(), OLD_COPIES);
            assert_eq!(Wanted::decode(body.clone()).unwrap().encode_to_vec(), body);
        }

        let mut offers = 0;
        for body in bodies_in(FILE, Kind::Survey, true) {
            let holding = Holding::decode(body.clone()).unwrap();
            assert_eq!(holding.encode_to_vec(), body);
            offers += holding.offers.len();
        }
        assert!(offers > 0);
    }
}
