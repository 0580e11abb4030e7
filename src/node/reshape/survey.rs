//! The first step of a [recovery](super::recovery): finds out what is left of a partition. It changes nothing.
//!
//! A question ([`Kind::Survey`]) is the id of the partition (u64). [`OTHER_OWNER`] can follow, which releases before 0.8 ignore.
//! From feature level 8 on, so can [`old_copies::QUESTION`].

use super::{
    last_copies,
    old_copies::{self, Holding, SURVEY_DEADLINE},
};
use crate::{Node, Partition, health, verify::before_stop::SAVE_FROM_MEMORY};
use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    error::{Error, Outcome, Reason},
    key::{NodeId, PartitionId},
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_placement::{
    self as placement, Command, Map, MergeTask, Refusal,
    recovery::{
        BeginEmpty, Settled, SurveyReply, SurveyedReplica, Survivor, choose_survivor, is_all_lost, is_silent, stranded,
    },
};
use meridian_raft::Role;
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Weak,
    time::Duration,
};

/// In a question: asks for the replica of another partition that has the first key of this one.
const OTHER_OWNER: u8 = 1;

/// Answers what this node knows about a partition that may have lost its quorum.
pub(crate) struct SurveyService(pub(crate) Weak<Node>);

impl Service for SurveyService {
    fn handle(&self, _from: NodeId, mut body: Bytes, reply: Reply) {
        let (Some(node), Ok(id)) = (self.0.upgrade(), body.try_get_u64()) else { return };
        // In a task of its own: reading the state waits for entries that are being applied, and would delay other
        // frames.
        let question = Question { id: PartitionId(id), is_for_other_owner: body.first() == Some(&OTHER_OWNER) };
        env::spawn(async move {
            if body.first() == Some(&old_copies::QUESTION) {
                reply.send(Holding::here(&node, question.id).encode());
            } else {
                reply.send(survey_here(&node, question).encode());
            }
        });
    }
}

#[derive(Clone, Copy)]
struct Question {
    id: PartitionId,
    is_for_other_owner: bool,
}

/// What is left of a partition that may have lost its quorum.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The partition, as the map has it after `settling`.
    pub partition: placement::Partition,
    /// The commands that end its pending split or merge.
    pub settling: Vec<Command>,
    /// The replies of the nodes.
    pub replies: BTreeMap<NodeId, SurveyReply>,
    /// How it continues.
    pub choice: RecoverySource,
}

/// The first state of a recovered partition.
#[derive(Clone, Copy, Debug)]
pub enum RecoverySource {
    /// That of a replica.
    Survivor(Survivor),
    /// The old copy on this node, which has no replica of the partition.
    OldCopy(NodeId),
    /// No rows, on this node.
    Empty(NodeId),
}

impl RecoverySource {
    /// The node of the new replica.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        match self {
            Self::Survivor(chosen) => chosen.survivor.node,
            Self::OldCopy(node) | Self::Empty(node) => *node,
        }
    }
}

/// What this node knows about a partition.
fn survey_here(node: &Node, Question { id, is_for_other_owner }: Question) -> SurveyReply {
    let map = node.routing.map();
    let known = map.partition(id).cloned().or_else(|| map.parent_of(id)?.child());
    let silence = |other: NodeId| {
        let silence =
            if health::is_starting(node, other) { Some(Duration::ZERO) } else { node.liveness.contact(other) };
        (other, silence.map(|silence| silence.as_millis() as u64))
    };
    let silence_ms =
        known.iter().flat_map(placement::Partition::replicas).map(|replica| silence(replica.node)).collect();

    let running = |id| node.partition(id).filter(|here| !here.group().is_stopping());
    let donor = || known.as_ref().and_then(|owner| last_copies::find(node, &map, owner, &owner.span.start));
    let held = match running(id) {
        // Such a node can build no replica. If it were chosen, the map would remove the replicas that still have files.
        _ if node.lost_files().is_some() => None,
        _ if is_for_other_owner => donor().and_then(|donor| running(donor.key().0)).map(|here| describe(&here)),
        Some(here) if last_copies::is_empty(&here) => match donor() {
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

/// What another node knows. `None` if it does not answer.
async fn survey_node(node: &Node, of: NodeId, question: Question) -> Option<(NodeId, SurveyReply)> {
    if of == node.id() {
        return Some((of, survey_here(node, question)));
    }
    let mut body = question.id.0.to_be_bytes().to_vec();
    body.extend(question.is_for_other_owner.then_some(OTHER_OWNER));
    let answer = node.endpoint.call_while_moving(of, Kind::Survey, body.into(), SURVEY_DEADLINE).await.ok()?;
    Some((of, SurveyReply::decode(&answer).ok()?))
}

async fn survey_nodes(
    node: &Node,
    asked: impl IntoIterator<Item = NodeId>,
    question: Question,
) -> BTreeMap<NodeId, SurveyReply> {
    let answers: FuturesUnordered<_> = asked.into_iter().map(|of| survey_node(node, of, question)).collect();
    answers.filter_map(std::future::ready).collect().await
}

/// Whether a replica of `partition` has applied the split or merge that the map asks for.
async fn has_applied_change(node: &Node, partition: &placement::Partition) -> bool {
    // A cancelled merge raises the epoch, too. Only the keys of the right partition tell the two apart.
    let right = partition.merge.as_ref().map(|merge| merge.with);
    let question = Question { id: right.unwrap_or(partition.id), is_for_other_owner: right.is_some() };
    let nodes: Vec<NodeId> = partition.replicas().map(|replica| replica.node).collect();
    let replies = survey_nodes(node, nodes, question).await;

    let is_own = |held: &SurveyedReplica| partition.replicas().any(|replica| replica.id == held.replica);
    replies.values().filter_map(|reply| reply.held).filter(is_own).any(|held| held.bounds > partition.epoch.bounds)
}

/// The partition as a recovery would find it, after it has ended the pending split or merge.
async fn settle(node: &Node, map: &Map, id: PartitionId) -> Result<Settled, Error> {
    if let Some(known) = map.partition(id).filter(|_| planted(Bug::PendingChangeStopsRecovery)) {
        return Ok(Settled { partition: known.clone(), commands: Vec::new() });
    }

    // If the map had the child and the parent's log lacked the split, the parent could never serve again.
    if let Some(parent) = map.parent_of(id)
        && !has_applied_change(node, parent).await
    {
        let why = format!(
            "it is being split from {0}; if that has lost its quorum, run `meridian partition recover {0}` first",
            parent.id
        );
        return Err(Refusal::RecoverImpossible { partition: id, why }.into());
    }

    let is_left =
        |known: &&placement::Partition| known.merge.as_ref().is_some_and(|merge| merge.task != MergeTask::Seal);
    let is_absorbed = match map.partition(id).filter(is_left) {
        Some(left) => has_applied_change(node, left).await,
        None => false,
    };
    Settled::of(map, id, is_absorbed).ok_or_else(|| {
        let message = format!("there is no partition {id}; `meridian partition list` shows those of a keyspace");
        Error::field("partition", message)
    })
}

/// Finds out what is left of a partition, and from which replica it would continue: the one whose last log entry is the
/// latest by term and index, or the one on node `from`. Changes nothing.
///
/// # Errors
/// `INVALID_FIELD` if there is no such partition, if it may have a quorum, if another one must be recovered first, or if no
/// replica runs yet. `NO_QUORUM` if the placement driver has no quorum, because it must decide a recovery.
pub async fn survey_partition(node: &Node, id: PartitionId, from: Option<NodeId>) -> Result<Survey, Error> {
    let map = node.routing.map();
    let Settled { partition, commands: settling } = settle(node, &map, id).await?;

    let driver: BTreeSet<NodeId> = node.driver().members().iter().map(|member| member.node).collect();
    let asked: BTreeSet<NodeId> = partition.replicas().map(|replica| replica.node).chain(driver.clone()).collect();
    let replies = survey_nodes(node, asked, Question { id, is_for_other_owner: false }).await;
    let answered = driver.iter().filter(|node| replies.contains_key(node)).count();
    if answered <= driver.len() / 2 {
        let message = format!(
            "{answered} of the {} members of the placement driver answer, which is no quorum, and without one nothing can be \
             recovered; start their nodes again: {}; if they are lost for good, see `meridian cluster recover`",
            driver.len(),
            driver.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
        );
        return Err(Error::new(Reason::NoQuorum, message).outcome(Outcome::NotApplied));
    }

    let choice = choose(node, &map, (&partition, settling.is_empty()), &replies, from).await?;
    Ok(Survey { partition, settling, replies, choice })
}

/// Chooses the first state of a partition. `is_settled` says that the map has it without a pending change.
async fn choose(
    node: &Node,
    map: &Map,
    (partition, is_settled): (&placement::Partition, bool),
    replies: &BTreeMap<NodeId, SurveyReply>,
    from: Option<NodeId>,
) -> Result<RecoverySource, Error> {
    check_not_only_in_memory(node, map, partition, replies, from)?;

    if let Some(host) = node_for_empty(node, map, partition, replies) {
        if let Some(host) = old_copies::find_host(node, map, partition, from).await? {
            return Ok(RecoverySource::OldCopy(host));
        }
        if from.is_none() {
            let id = partition.id;
            let what =
                format!("no replica of {id} is left; start one of its nodes if you can, because beginning it empty");
            node.feature_level().require(BeginEmpty::LEVEL, &what)?;
            return Ok(RecoverySource::Empty(host));
        }
    }

    let mut unsound = unsound(node, map, partition, from);
    unsound.extend(stranded(partition, is_settled, replies));
    let chosen = choose_survivor(partition, replies, from, &unsound)?;
    if from.is_none() {
        check_none_is_late(node, map, partition, replies, &chosen)?;
    }

    // A replica that was only just added has no rows.
    let is_empty = chosen.held.last_index == 0;
    let host = if is_empty { old_copies::find_host(node, map, partition, from).await? } else { None };
    Ok(host.map_or(RecoverySource::Survivor(chosen), RecoverySource::OldCopy))
}

/// Refuses a recovery while a node that is in contact may have more rows than `chosen`, but has not described its replica.
fn check_none_is_late(
    node: &Node,
    map: &Map,
    partition: &placement::Partition,
    replies: &BTreeMap<NodeId, SurveyReply>,
    chosen: &Survivor,
) -> Result<(), Refusal> {
    let facts = health::node_facts(node, map);
    let unreadable = placement::diagnosis::View::new(map, &facts, &BTreeSet::new()).unreadable(partition);
    let is_late = |host: &NodeId| match replies.get(host) {
        None => !is_silent(replies, *host),
        Some(SurveyReply { held: Some(_), .. }) => false,
        Some(_) if unreadable.contains(host) => false,
        // A replica can stay closed for long, for example without a permission. That matters most if no other one has rows.
        Some(_) => health::is_starting(node, *host) || chosen.held.last_index == 0,
    };

    partition.replicas().map(|replica| replica.node).find(is_late).map_or(Ok(()), |late| {
        let best = chosen.survivor.node;
        let why = format!(
            "{late} is in contact and may have more rows than {best}, but is slow or does not run its replica; try again when it is \
             ready, or give up that replica with `--from {best}`"
        );
        Err(Refusal::RecoverImpossible { partition: partition.id, why })
    })
}

/// Refuses a recovery whose only source would be a node that has lost files.
fn check_not_only_in_memory(
    node: &Node,
    map: &Map,
    partition: &placement::Partition,
    replies: &BTreeMap<NodeId, SurveyReply>,
    from: Option<NodeId>,
) -> Result<(), Refusal> {
    let facts = health::node_facts(node, map);
    let view = placement::diagnosis::View::new(map, &facts, &BTreeSet::new());
    let has_other_source = replies.values().any(|reply| reply.held.is_some_and(|held| held.last_index > 0));

    let mut running = partition.replicas().map(|replica| replica.node).filter(|host| replies.contains_key(host));
    let needed =
        running.find(|host| view.has_lost_files(*host) && from.map_or(!has_other_source, |from| from == *host));
    needed.map_or(Ok(()), |host| {
        let why = format!("{host} has lost files. {SAVE_FROM_MEMORY}");
        Err(Refusal::RecoverImpossible { partition: partition.id, why })
    })
}

/// The node on which a partition begins empty. `None`: a replica may still have its rows.
fn node_for_empty(
    node: &Node,
    map: &Map,
    partition: &placement::Partition,
    replies: &BTreeMap<NodeId, SurveyReply>,
) -> Option<NodeId> {
    let facts = health::node_facts(node, map);
    let unreadable = placement::diagnosis::View::new(map, &facts, &BTreeSet::new()).unreadable(partition);
    // Below that level, the partition continues from an empty replica, and its keyspace is marked as incomplete.
    let is_any_running = replies.values().any(|reply| reply.held.is_some());
    if !is_all_lost(partition, replies, &unreadable)
        || is_any_running && !node.feature_level().is_at_least(BeginEmpty::LEVEL)
    {
        return None;
    }

    // The node of an old replica is in the right zone, and had the memory for the rows.
    let takes_replicas = |host: &NodeId| {
        let is_full = facts.nodes.get(host).is_some_and(|known| known.is_full || known.is_disk_full);
        !is_full && map.standing_of(*host).is_some_and(|standing| standing.takes_replicas())
    };
    replies.keys().copied().max_by_key(|host| (takes_replicas(host), unreadable.contains(host)))
}

/// The nodes whose replicas make no quorum, although they run. Of replicas that differ, the operator must have chosen one.
fn unsound(node: &Node, map: &Map, partition: &placement::Partition, chosen: Option<NodeId>) -> Vec<NodeId> {
    let facts = health::node_facts(node, map);
    let view = placement::diagnosis::View::new(map, &facts, &BTreeSet::new());
    if chosen.is_some() && view.disputed.contains(&partition.id) {
        view.live(partition)
    } else {
        view.damaged(partition)
    }
}
