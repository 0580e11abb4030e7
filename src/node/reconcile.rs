//! Brings the groups that this node leads to the state that the map asks for.
//!
//! A group has little to do most of the time. When its leader or the map changes, [`next_task`] compares the two and
//! returns the next thing to do: wait for a hand-over, change the members, split, merge, or report to the placement
//! driver what the group has become. Then they are compared again. Followers only prepare their rows for a split.
//!
//! Tasks run at the same time, so that one that takes long, for example because a new member does not answer, delays no
//! other group. Only on a [full link](MOVES_ON_FULL_LINKS_MAX) do moves wait for each other.
//!
//! Invariant: the members that a leader reports are committed, and no change of them is under way.

use super::{
    Node,
    leadership::{
        hand_over::hand_over,
        rank::{Reason, Successor, Voters},
        voters::should_not_lead,
    },
    reshape::{merge, split},
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    key::{DRIVER, NodeId, PartitionId, Replica},
    points::{self, Point},
};
use meridian_placement::{Command, Map, Phase};
use meridian_raft::{Goal, MembersError, Role};
use meridian_transport::LaneId;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// A group that still differs from the map is looked at again after this time.
const RETRY_EVERY: Duration = Duration::from_millis(500);
/// Most time for one change of members.
const MEMBERS_DEADLINE: Duration = Duration::from_secs(30);
/// Most time for one report.
const REPORT_DEADLINE: Duration = Duration::from_secs(3);
/// Groups whose members this node changes at the same time.
const MEMBER_CHANGES_MAX: usize = 4;
/// The same for moves, while entries wait for a link. TCP gives each transfer as much of the node's network as it gives
/// the entries for a follower. Four transfers would leave so little for the writes of clients that these time out.
const MOVES_ON_FULL_LINKS_MAX: usize = 1;
/// Groups for which this node runs other tasks at the same time.
const OTHER_TASKS_MAX: usize = 64;

/// What to do for a group that this node leads.
enum Task {
    /// This node should not lead the group. Everything else is left to its successor.
    AwaitHandOver,
    /// Changes the members to the target. With `after`, the members are written to the log again after this index, even
    /// if they are the target already. From then on, a leader that still follows a cancelled target fails to change
    /// them, see [`Goal::after`].
    SetMembers { target: Vec<Replica>, after: Option<u64> },
    /// Reports the members to the placement driver, with the index at which they were committed.
    ReportMembers { at: u64, members: Vec<Replica> },
    /// The members differ from the map but are not committed yet. Nothing signals the commit, so this is checked again.
    AwaitCommit,
    /// Prepares the rows for the split that the map asks for. Followers do this, too.
    SortForSplit,
    /// Writes the split that the map asks for to the log.
    Split,
    /// The group is the child of a split, and the map does not contain it yet. Reports it.
    ReportChild { parent: PartitionId },
    /// Takes the next step of a merge.
    Merge(merge::Step),
}

/// Runs the tasks of the groups that this node leads, for as long as the node runs.
pub(super) async fn run(node: Weak<Node>) {
    let mut jobs = FuturesUnordered::new();
    let mut running = RunningTasks::default();
    loop {
        let Some(this) = node.upgrade() else { return };
        let waiting = groups_with_tasks(&this);
        let has_full_link = waiting.iter().any(|(_, kind)| *kind == TaskKind::Move) && has_full_link(&this);
        for id in running.start(waiting, has_full_link) {
            let this = Arc::clone(&this);
            jobs.push(async move {
                run_task(&this, id).await;
                id
            });
        }
        let changed = Arc::clone(&this.reconcile);
        drop(this);
        let idle = jobs.is_empty();
        let mut next_look = std::pin::pin!(async {
            let notified = changed.notified();
            if idle {
                notified.await;
            } else {
                let _either = timeout(RETRY_EVERY, notified).await;
            }
        });
        // A task that has failed is not started again before the next look.
        loop {
            tokio::select! {
                biased;
                Some(id) = jobs.next(), if !jobs.is_empty() => running.end(id),
                () = &mut next_look => break,
            }
        }
    }
}

/// Decides how many tasks of a kind run at the same time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TaskKind {
    /// A new replica takes the place of one that works, so it can wait.
    Move,
    /// Any other change of members, such as a repair.
    Members,
    Other,
}

impl TaskKind {
    fn changes_members(self) -> bool {
        self != Self::Other
    }
}

/// The groups for which a task runs.
#[derive(Debug, Default)]
struct RunningTasks {
    groups: BTreeMap<PartitionId, TaskKind>,
    /// The group whose task was started last. The next tasks are chosen from the ids behind it, so that groups whose
    /// tasks fail again and again leave room for the others.
    last: PartitionId,
}

impl RunningTasks {
    /// Chooses groups whose tasks can start now.
    fn start(&mut self, mut waiting: Vec<(PartitionId, TaskKind)>, has_full_link: bool) -> Vec<PartitionId> {
        let last = self.last;
        waiting.sort_by_key(|(id, _)| (*id <= last, *id));
        let mut started = Vec::new();
        for (id, kind) in waiting {
            let limit = match kind {
                TaskKind::Move if has_full_link => MOVES_ON_FULL_LINKS_MAX,
                TaskKind::Move | TaskKind::Members => MEMBER_CHANGES_MAX,
                TaskKind::Other => OTHER_TASKS_MAX,
            };
            let same_kind =
                self.groups.values().filter(|other| other.changes_members() == kind.changes_members()).count();
            if same_kind >= limit || self.groups.contains_key(&id) {
                continue;
            }
            self.groups.insert(id, kind);
            self.last = id;
            started.push(id);
        }
        started
    }

    fn end(&mut self, id: PartitionId) {
        self.groups.remove(&id);
    }
}

/// The groups for which this node has something to do.
fn groups_with_tasks(node: &Node) -> Vec<(PartitionId, TaskKind)> {
    let map = node.routing.map();
    let mut ids: Vec<_> = node.partitions().iter().map(|partition| partition.id).collect();
    ids.push(DRIVER);

    let kind_of = |id, task| match task {
        Task::SetMembers { target, .. } if is_move(node, id, &target) => TaskKind::Move,
        Task::SetMembers { .. } => TaskKind::Members,
        _ => TaskKind::Other,
    };
    ids.into_iter().filter_map(|id| Some((id, kind_of(id, next_task(node, &map, id)?)))).collect()
}

/// Whether a change of members copies rows for a group that has all its voters.
fn is_move(node: &Node, id: PartitionId, target: &[Replica]) -> bool {
    let Some(status) = node.replicas.status(id).filter(|_| id != DRIVER) else { return false };
    let lacks_voter = status.voters.len() < target.len();
    let has_silent_voter = status.voters.iter().any(|voter| node.liveness.is_silent(voter.node));
    !lacks_voter && !has_silent_voter && target.iter().any(|replica| !status.voters.contains(replica))
}

/// Whether entries or requests wait for the link to any node.
fn has_full_link(node: &Node) -> bool {
    let is_full = |to: NodeId| node.endpoint.link(to).figures_of(LaneId::Normal).bytes_per_s > 0;
    node.endpoint.transport().links().figures().into_keys().any(is_full)
}

/// What to do next for a group. `None` if it is as the map asks for, or the rest is up to a leader on another node.
fn next_task(node: &Node, map: &Map, id: PartitionId) -> Option<Task> {
    if split::is_unsorted(node, map, id) {
        return Some(Task::SortForSplit);
    }
    let status = node.replicas.status(id).filter(|status| status.role == Role::Leader)?;
    let Some(partition) = map.partition(id) else {
        return map.parent_of(id).map(|parent| Task::ReportChild { parent: parent.id });
    };
    let successor = || Voters::of(node, map, id, &status).successor(|_| false);
    if should_not_lead(node, map) && successor().is_some() {
        return Some(Task::AwaitHandOver);
    }
    // A merge comes before a change of members, which may take long, because clients wait for the merge.
    if let Some(step) = merge::next_step(node, map, partition) {
        return Some(Task::Merge(step));
    }
    let set = |replicas: &[Replica]| replicas.iter().copied().collect::<BTreeSet<_>>();
    let settled = !status.joint && status.learners.is_empty();
    let reached = settled && set(&status.voters) == set(&partition.target);
    // The driver must know the members before they are changed again: see `Partition::allows_member_change`.
    let unreported = status.members_at > partition.epoch.members || partition.phase != Phase::Active;
    if settled && unreported {
        return Some(if status.members_committed {
            Task::ReportMembers { at: status.members_at, members: status.voters }
        } else {
            Task::AwaitCommit
        });
    }
    // The map has cancelled an earlier target, but the group may have added replicas of it, or may still add them.
    let has_cancelled_target = !partition.cancelled.is_empty();
    if !reached || has_cancelled_target {
        let after = has_cancelled_target.then_some(partition.epoch.members);
        return Some(Task::SetMembers { target: partition.target.clone(), after });
    }
    split::is_due(node, partition).then_some(Task::Split)
}

async fn run_task(node: &Node, id: PartitionId) {
    // The task and its details must come from the same map.
    let map = node.routing.map();
    match next_task(node, &map, id) {
        None | Some(Task::AwaitCommit) => {}
        Some(Task::SortForSplit) => split::sort(node, &map, id).await,
        Some(Task::Split) => split::propose(node, &map, id).await,
        Some(Task::ReportChild { parent }) => split::report_child(node, parent, id).await,
        Some(Task::Merge(step)) => merge::take_step(node, &map, id, step).await,
        Some(Task::AwaitHandOver) => node.hand_overs.notify_one(),
        Some(Task::SetMembers { target, after }) => set_members(node, id, &target, after).await,
        Some(Task::ReportMembers { at, members }) => {
            points::pass(Point::MembersChanged, id).await;
            let report = Command::ReportMembers { partition: id, members_epoch: at, members };
            if let Err(error) = node.driver().execute(&report, Instant::now() + REPORT_DEADLINE).await {
                tracing::info!(partition = %id, %error, "the new members of a partition were not reported to the placement driver yet");
            }
        }
    }
}

async fn set_members(node: &Node, id: PartitionId, target: &[Replica], after: Option<u64>) {
    tracing::info!(partition = %id, ?target, "changing members");
    points::pass(Point::MembersChanging, id).await;
    let deadline = Instant::now() + MEMBERS_DEADLINE;
    let allows = |settled_at: Option<u64>| {
        let map = node.routing.map();
        let now = map.partition(id).filter(|now| now.target == target);
        now.is_some_and(|now| settled_at.is_none_or(|at| now.allows_member_change(at)))
    };
    let successors = || {
        let status = node.replicas.status(id);
        status.map(|status| Voters::of(node, &node.routing.map(), id, &status).in_order()).unwrap_or_default()
    };
    let goal = Goal { target, after, allows: &allows, successors: &successors };
    let done = if id == DRIVER {
        let Some(group) = node.driver_group() else { return };
        group.set_members(goal, deadline).await
    } else {
        let Some(partition) = node.partition(id) else { return };
        partition.group().set_members(goal, deadline).await
    };
    match done {
        Ok(()) => node.reconcile.notify_one(),
        Err(MembersError::MustHandOver { to }) => hand_over(node, id, Successor { to, reason: Reason::Removal }).await,
        Err(error) => tracing::info!(partition = %id, %error, "members are not changed yet"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_that_take_long_or_fail_again_and_again_delay_no_others() {
        let mut running = RunningTasks::default();
        let ids = |ids: &[u64]| ids.iter().map(|id| PartitionId(*id)).collect::<Vec<_>>();
        let changes = |ids: &[u64]| ids.iter().map(|id| (PartitionId(*id), TaskKind::Move)).collect::<Vec<_>>();
        let all = [1, 2, 3, 4, 5, 6];
        assert_eq!(running.start(changes(&all), false), ids(&[1, 2, 3, 4]), "four at the same time");
        let mut waiting = changes(&all);
        waiting.push((PartitionId(7), TaskKind::Other));
        assert_eq!(running.start(waiting, false), ids(&[7]), "a report does not wait for changes of members");
        running.end(PartitionId(1));
        running.end(PartitionId(7));
        assert_eq!(running.start(changes(&all), false), ids(&[1]), "after 7, it begins with 1 again");
        running.end(PartitionId(1));
        assert_eq!(running.start(changes(&all), false), ids(&[5]), "not 1, which has just failed");
        for id in 2..=5 {
            running.end(PartitionId(id));
        }
        assert_eq!(running.start(changes(&all), false), ids(&[6, 1, 2, 3]));
    }
}
