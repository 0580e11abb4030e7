//! Recovers a partition that has lost its quorum for good, or describes what that would lose.
//!
//! If the answer to a request is lost, the client repeats the request at another node. By then the partition may have
//! been recovered and have a quorum again. The second node then does not recover it once more, but answers with the
//! recovery that was done (see `changes`).

use super::{
    backups::{change_policies, newest_target},
    restores,
};
use crate::{access::Sender, process::finished::PastChanges};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{NodeId, PartitionId, Span, printable},
};
use meridian_node::{Node, RecoverySource, SourcedPart, Survey, recover_partition, survey_partition};
use meridian_placement::{
    Command, Partition, Phase,
    backups::{Incomplete, MarkKeyspace, Marking, Part},
    recovery::{Survivor, silence_ms},
};
use meridian_proto::v1;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// After this silence here, the other nodes miss a node, too. They may have heard from it a little later.
const MISSED_BY_ALL_AFTER: Duration = Duration::from_millis(meridian_placement::recovery::SILENT_AFTER_MS + 500);

/// Chooses the replica that a partition continues from, and says what that loses. Recovers the partition only if the
/// request accepts the loss.
pub(crate) async fn partition(
    node: &Node,
    sender: &Sender,
    changes: &PastChanges,
    request: v1::RecoverPartitionRequest,
    deadline: Instant,
) -> Result<v1::RecoverPartitionReply, Error> {
    let id = PartitionId(request.partition);
    let recovery = async {
        let from = (request.from != 0).then_some(NodeId(request.from));
        until_losses_are_known(node, id).await;
        let survey = survey_partition(node, id, from).await?;
        let (restore_commands, mark) = way_back(node, sender, &survey);
        if request.accept_data_loss {
            if let Some(mark) = mark {
                change_policies(node, &Command::MarkKeyspace(mark), deadline).await?;
            }
            recover_partition(node, &survey, deadline).await?;
        }
        Ok::<_, Error>(v1::RecoverPartitionReply {
            recovered: request.accept_data_loss,
            survivor: survey.choice.node().0,
            begins_empty: matches!(survey.choice, RecoverySource::Empty(_)),
            replicas: replicas(&survey),
            losses: losses(&survey),
            restore_commands,
        })
    };
    match recovery.await {
        Err(error) if request.accept_data_loss => {
            // The placement driver has a newer map than this node. It may show that the partition was recovered.
            let news_until = if error.kind() == ErrorKind::WrongPartition { deadline } else { Instant::now() };
            done_before(node, changes, id, news_until, deadline).await.ok_or(error)
        }
        answer => answer,
    }
}

/// Whether the survivor was still being filled. It may lack any row then, and not only the last writes.
fn was_being_filled(partition: &Partition, chosen: &Survivor) -> bool {
    !partition.members.contains(&chosen.survivor) || chosen.held.last_index == 0
}

/// The commands that get lost rows from a backup, and the mark for a keyspace that is not whole without them.
///
/// A backup may be older than a survivor that lacks only the last writes. So it is restored beside the keyspace then.
fn way_back(node: &Node, sender: &Sender, survey: &Survey) -> (Vec<String>, Option<MarkKeyspace>) {
    let map = node.routing().map();
    let Some(keyspace) = map.keyspaces().get(&survey.partition.keyspace).filter(|found| !found.is_internal()) else {
        return (Vec::new(), None);
    };
    let part = Part::new(keyspace.layout, survey.partition.span.clone());
    let target = newest_target(&map, sender);
    let mark = Incomplete::lost(vec![part.clone()], node.now_ms());
    let commands = restores::commands(&map, &keyspace.name, &mark, target);

    match &survey.choice {
        // The placement driver sets that mark itself.
        RecoverySource::Empty(_) | RecoverySource::OldCopy(_) => (commands, None),
        RecoverySource::Survivor(chosen) if was_being_filled(&survey.partition, chosen) => {
            (commands, Some(MarkKeyspace { name: keyspace.name.clone(), marking: Some(Marking::Lacks(mark)) }))
        }
        RecoverySource::Survivor(_) => {
            let spans = survey.split_off.iter().map(|part| &part.span).chain(&survey.gaps);
            let lacking = spans.map(|span| Part::new(keyspace.layout, span.clone())).collect();
            let mark = Incomplete::lost(lacking, node.now_ms());

            let mut commands = restores::commands(&map, &keyspace.name, &mark, target);
            commands.push(restores::copy_command(keyspace, &part, node.now_ms(), target));
            let marking = (!mark.parts.is_empty()).then_some(Marking::Lacks(mark));
            (commands, marking.map(|marking| MarkKeyspace { name: keyspace.name.clone(), marking: Some(marking) }))
        }
    }
}

/// Waits until members that have died a moment ago count as lost. Until then, the partition seems to have a quorum.
async fn until_losses_are_known(node: &Node, id: PartitionId) {
    let (map, liveness) = (node.routing().map(), node.liveness());
    // The child of a pending split is on the nodes of its parent.
    let known = map.partition(id).or_else(|| map.parent_of(id));
    let members: Vec<NodeId> = known.into_iter().flat_map(Partition::replicas).map(|one| one.node).collect();
    liveness.until_current(&members).await;
    let silent = members.iter().filter(|member| !liveness.is_alive(**member));
    if let Some(shortest) = silent.map(|member| liveness.silence(*member)).min() {
        sleep(MISSED_BY_ALL_AFTER.saturating_sub(shortest)).await;
    }
}

/// The answer if an earlier request has recovered the partition. Waits until `news_until` for a map that shows the
/// recovery, and then until `deadline` for a leader of the partition.
async fn done_before(
    node: &Node,
    changes: &PastChanges,
    id: PartitionId,
    news_until: Instant,
    deadline: Instant,
) -> Option<v1::RecoverPartitionReply> {
    let routing = node.routing();
    let recovered = loop {
        let seen = routing.changes();
        if let Some(recovered) = changes.recovered(&routing.map(), id) {
            break recovered;
        }
        timeout_at(news_until, routing.changed_since(seen)).await.ok()?;
    };
    let is_led = || {
        let leader = routing.leader(id).map(|leader| leader.node);
        let is_led_by_member = |now: &Partition| now.members.iter().any(|member| Some(member.node) == leader);
        routing.map().partition(id).is_none_or(|now| now.phase == Phase::Active && is_led_by_member(now))
    };
    let mut seen = routing.changes();
    while !is_led() && timeout_at(deadline, routing.changed_since(seen)).await.is_ok() {
        seen = routing.changes();
    }
    let loss = format!(
        "{id} was recovered {} s ago, from what {} held; `meridian partition why {id}` tells what that may have lost",
        recovered.at.elapsed().as_secs(),
        recovered.survivor
    );
    let (survivor, losses) = (recovered.survivor.0, vec![loss]);
    let map = routing.map();
    let begins_empty = map.partition(id).is_some_and(|now| map.is_closed(now));
    Some(v1::RecoverPartitionReply { recovered: true, survivor, losses, begins_empty, ..Default::default() })
}

fn replicas(survey: &Survey) -> Vec<v1::SurveyedReplica> {
    let surveyed = |replica: meridian_base::key::Replica| {
        let held = survey.replies.get(&replica.node).and_then(|reply| reply.held);
        let held = held.filter(|held| held.replica == replica.id);
        v1::SurveyedReplica {
            replica: replica.id.0,
            node: replica.node.0,
            runs: held.is_some(),
            last_term: held.map_or(0, |held| held.last_term),
            last_index: held.map_or(0, |held| held.last_index),
            applied: held.map_or(0, |held| held.applied),
            silence_ms: silence_ms(&survey.replies, replica.node),
        }
    };
    survey.partition.replicas().map(surveyed).collect()
}

/// Describes what a recovery loses or may lose, with a line for each loss.
fn losses(survey: &Survey) -> Vec<String> {
    let mut losses = losses_of_choice(survey);
    for SourcedPart { span, node } in &survey.split_off {
        losses.push(format!(
            "the rows {} become a new partition, from an old copy on {node}; ALL writes since {node} last had these rows are lost, \
             and rows that were deleted since then come back",
            shown(span)
        ));
    }

    let gaps = survey.gaps.iter().filter(|gap| **gap != survey.partition.span);
    losses.extend(gaps.map(|gap| format!("ALL rows {} are lost, because no node in contact has them", shown(gap))));
    losses
}

fn shown(span: &Span) -> String {
    let start = if span.start.is_empty() { "the start".to_owned() } else { printable(&span.start) };
    let end = span.end.as_ref().map_or_else(|| "the end".to_owned(), |end| printable(end));
    format!("from {start} to {end}")
}

/// The losses of the part that keeps the id of the partition.
fn losses_of_choice(survey: &Survey) -> Vec<String> {
    let partition = &survey.partition;
    let id = partition.id;
    let given_up = || "all replicas are given up for good, even if their nodes come back with sound files".to_owned();
    let choice = match survey.choice {
        RecoverySource::Survivor(choice) => choice,
        RecoverySource::Empty(_) => {
            let lost = format!("ALL rows of {id} are lost, because each replica is damaged, empty or out of contact");
            return vec![lost, given_up()];
        }
        RecoverySource::OldCopy(host) => {
            let source = format!(
                "{id} continues from an old copy on {host}, because no replica has newer rows; ALL writes since {host} last had \
                 these rows are lost, and rows that were deleted since then come back"
            );
            return vec![source, given_up(), format!("to get exactly the rows of a backup instead, stop {host} first")];
        }
    };

    let (node, held) = (choice.survivor.node, choice.held);
    let mut silences: Vec<Option<u64>> =
        partition.members.iter().map(|member| silence_ms(&survey.replies, member.node)).collect();
    silences.sort_by_key(|silence| silence.unwrap_or(u64::MAX));
    let since = match silences[silences.len() / 2] {
        Some(ms) => format!("a quorum of its members was last heard from {} s ago", ms / 1_000),
        None => "it is not known when it lost its quorum".to_owned(),
    };
    let mut losses = vec![
        format!(
            "{since}; it continues from the replica on {node}, and all other replicas are given up for good, even if their nodes \
             come back"
        ),
        format!("acknowledged writes that {node} does not have are lost; it is not known how many these are"),
    ];
    if was_being_filled(partition, &choice) {
        losses.push(format!("the replica on {node} was still being filled, and may lack any row"));
    }
    if held.has_rows_of_ancestor() && !partition.members.contains(&choice.survivor) {
        losses.push(format!("{node} has only an old copy of the rows, from before it was replaced"));
    } else if held.has_rows_of_ancestor() {
        losses.push(format!(
            "{node} has missed the split that made {}: the rows are as they were before it",
            partition.id
        ));
    }
    let unsure = held.last_index.saturating_sub(held.applied);
    if unsure > 0 {
        losses.push(format!(
            "{unsure} log entries of {node} may not have been committed; their writes are applied now, also if they were answered \
             with an error"
        ));
    }
    let has_missed_change = held.bounds < partition.epoch.bounds && survey.settling.is_empty();
    if has_missed_change && !held.has_rows_of_ancestor() && survey.split_off.is_empty() && survey.gaps.is_empty() {
        losses.push(format!("{node} has missed the last split or merge: rows that a merge has added are lost, unless {node} had them before"));
    }
    losses.extend(survey.settling.last().and_then(settled));
    let longer = |other: &v1::SurveyedReplica| (other.last_term, other.last_index) > (held.last_term, held.last_index);
    if let Some(other) = replicas(survey).iter().find(|other| longer(other)) {
        losses.push(format!(
            "the replica on n{} has a longer log than that on {node}: leave out --from to use it",
            other.node
        ));
    }
    losses
}

/// Describes how the recovery ends a pending split or merge.
fn settled(command: &Command) -> Option<String> {
    match command {
        Command::ReportSplit { partition, child } => Some(format!(
            "the pending split of {partition} is completed; {partition} and the new {child} each need a quorum or a recovery"
        )),
        Command::ReportMerge { pair: [left, right], .. } => {
            Some(format!("the pending merge of {right} into {left} is completed"))
        }
        Command::ReportMergeCancelled { pair: [left, right], .. } => {
            Some(format!("the pending merge of {right} into {left} is cancelled"))
        }
        _ => None,
    }
}
