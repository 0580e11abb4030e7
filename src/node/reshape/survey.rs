//! The first step of a [recovery](super::recovery): finds out what is left of a partition. It changes nothing.

use super::{
    old_copies,
    questions::{self, Question},
    sources::{SourcedPart, Sources},
};
use crate::{Node, health, verify::before_stop::SAVE_FROM_MEMORY};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{NodeId, PartitionId, Span},
    plant::{Bug, planted},
};
use meridian_placement::{
    self as placement, Command, Map, MergeTask, Refusal,
    recovery::{Settled, SurveyReply, SurveyedReplica, Survivor, choose_survivor, is_all_lost, is_silent, stranded},
};
use std::collections::{BTreeMap, BTreeSet};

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
    /// Its upper parts that continue from old copies instead, each as a new partition. In key order.
    pub split_off: Vec<SourcedPart>,
    /// The positions of which no node has rows, if the nodes were asked for old copies.
    pub gaps: Vec<Span>,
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

async fn survey_nodes(
    node: &Node,
    asked: impl IntoIterator<Item = NodeId>,
    question: Question,
) -> BTreeMap<NodeId, SurveyReply> {
    let ask = async |of| Some((of, questions::ask(node, of, question).await?));
    let answers: FuturesUnordered<_> = asked.into_iter().map(ask).collect();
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
    let replies = survey_nodes(node, asked, Question::about(id)).await;
    let answered = driver.iter().filter(|node| replies.contains_key(node)).count();
    if answered <= driver.len() / 2 {
        let message = format!(
            "{answered} of the {} members of the placement driver answer, which is no quorum, and without one nothing can be \
             recovered; start their nodes again: {}; if they are lost for good, see `meridian cluster recover`",
            driver.len(),
            driver.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
        );
        return Err(Error::new(ErrorKind::NoQuorum, message).outcome(Outcome::NotApplied));
    }

    let (choice, sources) = choose(node, &map, (&partition, settling.is_empty()), &replies, from).await?;
    let split_off = sources.parts.into_iter().skip(1).collect();
    Ok(Survey { partition, settling, replies, choice, split_off, gaps: sources.gaps })
}

/// Chooses the first state of a partition. `is_settled` says that the map has it without a pending change.
async fn choose(
    node: &Node,
    map: &Map,
    (partition, is_settled): (&placement::Partition, bool),
    replies: &BTreeMap<NodeId, SurveyReply>,
    from: Option<NodeId>,
) -> Result<(RecoverySource, Sources), Error> {
    check_not_only_in_memory(node, map, partition, replies, from)?;

    if let Some(host) = node_for_empty(node, map, partition, replies) {
        let sources = old_copies::find(node, map, partition, None, from).await?;
        if let Some(first) = sources.parts.first() {
            return Ok((RecoverySource::OldCopy(first.node), sources));
        }
        if from.is_none() {
            return Ok((RecoverySource::Empty(host), sources));
        }
    }

    let mut unsound = unsound(node, map, partition, from);
    unsound.extend(stranded(partition, is_settled, replies));
    let chosen = choose_survivor(partition, replies, from, &unsound)?;
    if from.is_some() {
        return Ok((RecoverySource::Survivor(chosen), Sources::default()));
    }
    check_none_is_late(node, map, partition, replies, &chosen)?;

    // A long log alone proves nothing, because its last entries may never have been committed.
    let applied = SurveyedReplica { last_index: chosen.held.applied, ..chosen.held };
    if applied.has_last_change(partition) {
        return Ok((RecoverySource::Survivor(chosen), Sources::default()));
    }

    // An empty survivor takes the rows from the donors on its own node.
    let sources = old_copies::find(node, map, partition, Some(&chosen), None).await?;
    let is_own = |host| sources.begins_with_survivor || chosen.held.is_empty() && host == chosen.survivor.node;
    let other = sources.parts.first().map(|first| first.node).filter(|host| !is_own(*host));
    Ok((other.map_or(RecoverySource::Survivor(chosen), RecoverySource::OldCopy), sources))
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
    if !is_all_lost(partition, replies, &unreadable) {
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
