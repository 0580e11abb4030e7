//! What the leader of the placement driver does: it plans.
//!
//! The placement driver (Raft group 0) decides which replicas exist and where. Its leader looks at the driver's state
//! and at which nodes are alive, plans the next steps ([`placement::planner`]), and writes them to the driver's log.
//! The [`sender`] takes each change of the map to every node. Once a second, the leader also compares the loads. It then moves
//! replicas ([`Balancer`]), and starts [splits](split) and [merges](merge).
//!
//! Any other member can take over at any time, because the log contains all decisions. Losing what only the leader has
//! in memory does no harm.

use super::{
    Node,
    machines::DriverMachine,
    maps::{sender, with_whole},
    peers::held,
    reshape::{merge, split},
    soft_state::SoftState,
};
use meridian_base::key::NodeId;
use meridian_env as env;
use meridian_placement::{
    self as placement, Balancer, Command, Decision, Health, Map, Standing, State, policies::Quota,
};
use meridian_raft::{Group, Role};
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::Notify,
    task::JoinHandle,
    time::{Instant, timeout},
};

/// Longest pause before the leader plans again.
const PLAN_EVERY: Duration = Duration::from_millis(200);
/// Pause before the leader compares the loads of the nodes again.
const BALANCE_EVERY: Duration = Duration::from_secs(1);
/// Pause before the leader looks again for nodes and quotas that have ended.
const SWEEP_EVERY: Duration = Duration::from_secs(10);
/// Most time for one command, besides the time for links and disks.
const COMMAND_DEADLINE: Duration = Duration::from_millis(1_500);

/// The task of each replica of the placement driver. It waits until the replica leads.
pub(super) async fn run(node: Weak<Node>, group: Group<DriverMachine>) {
    let changed = group.read(|machine, _| machine.changed());
    let (mut leader, mut sending, to_send) = (Leader::default(), None, Arc::new(Notify::new()));
    loop {
        // Also plans without a change of the state, because a node may have died.
        let _elapsed = timeout(PLAN_EVERY, changed.notified()).await;
        let Some(node) = node.upgrade() else { return };
        if group.role() == Role::Stopped {
            return;
        }
        if !group.is_leader() {
            leader = Leader::default();
            *node.soft_state.lock() = SoftState::new(&node.planner);
            continue;
        }
        if sending.as_ref().is_none_or(JoinHandle::is_finished) {
            sending = Some(env::spawn(sender::run(Arc::downgrade(&node), group.clone(), Arc::clone(&to_send))));
        }
        to_send.notify_one();
        let (state, this) = (group.read(|machine, _| machine.state().without_history()), Arc::clone(&node));
        if held::is_old(state.map()) {
            continue;
        }

        let decisions;
        (decisions, leader) = with_whole(&state.map().clone(), move || (leader.decide(&this, &state), leader)).await;
        write_decisions(&node, &group, decisions).await;
        leader.merge_timeouts.cancel_late(&group).await;
        remove_departed(&group).await;
        if leader.swept.is_none_or(|at| at.elapsed() >= SWEEP_EVERY) {
            leader.swept = Some(Instant::now());
            sweep(&node, &group).await;
        }
    }
}

fn command_deadline(group: &Group<DriverMachine>) -> Instant {
    Instant::now() + COMMAND_DEADLINE + 3 * group.commit_time()
}

async fn write_decisions(node: &Node, group: &Group<DriverMachine>, decisions: Vec<Decision>) {
    for decision in decisions {
        tracing::info!(step = ?decision.step, why = %decision.why, "placement");
        let target = |map: &Map| Some(map.partition(decision.partition())?.target.iter().map(|one| one.node).collect());
        let before: Vec<NodeId> = group.read(|machine, _| target(machine.state().map())).unwrap_or_default();
        let command = Command::Step(decision.step.clone()).encode();
        let written = group.write(command, command_deadline(group)).await;
        let result = match &written {
            Ok((_at, Ok(_))) => "done".to_owned(),
            // The state has changed meanwhile. The next plan considers that.
            Ok((_at, Err(refusal))) => format!("refused: {refusal}"),
            Err(error) => format!("not performed: {error}"),
        };
        node.soft_state.lock().decision_log.note_step(node.clock.wall_ms(), &decision, &before, result);
        if written.is_err() {
            return;
        }
    }
}

/// Removes the nodes that were asked to leave and have no replicas any more.
async fn remove_departed(group: &Group<DriverMachine>) {
    for node in group.read(|machine, _| machine.state().departed()) {
        tracing::info!(%node, "the node has no replicas left and is removed from the cluster");
        let command = Command::SetStanding { node, standing: Standing::Removed }.encode();
        if let Err(error) = group.write(command, command_deadline(group)).await {
            tracing::debug!(?error, "a node was not removed yet");
            return;
        }
    }
}

/// Removes the nodes and quotas that [ended](placement::ended) long enough ago.
async fn sweep(node: &Node, group: &Group<DriverMachine>) {
    if !node.is_clock_checked() || !node.is_clock_compared() {
        return;
    }
    let now_ms = node.now_ms();
    let Some(command) = group.read(|machine, _| machine.state().due_sweep(now_ms)) else { return };
    let before = group.read(|machine, _| machine.state().map().clone());
    if let Err(error) = group.write(command.encode(), command_deadline(group)).await {
        return tracing::debug!(?error, "ended nodes and quotas were not swept yet");
    }
    let after = group.read(|machine, _| machine.state().map().clone());
    for id in before.nodes().keys().filter(|id| after.has_forgotten(**id)) {
        tracing::info!(node = %id, "the node left the cluster an hour ago, and is no longer listed");
    }
    for (owner, _) in before.policies().quotas().filter(|(owner, _)| after.policies().quota(*owner) == Quota::default())
    {
        tracing::info!("the quota of {owner} is removed, because nothing has had that name for long");
    }
}

/// What a leader remembers for as long as it leads.
#[derive(Default)]
struct Leader {
    /// Since when each node has been in contact without a break. Contains only nodes that are in contact now.
    alive_since: BTreeMap<NodeId, Instant>,
    /// When this leader began to plan. Silence before that does not count against other nodes, because this node itself
    /// may have been out of contact.
    began: Option<Instant>,
    /// Moves replicas and leaderships to nodes with less load.
    balancer: Balancer,
    /// When the balancer last ran.
    balanced: Option<Instant>,
    /// The map version and the health of the nodes when the latest plan was empty. While both stay the same, the next
    /// plan would be empty, too. With many partitions, planning takes much CPU time.
    nothing_to_do: Option<(u64, placement::liveness::Summary)>,
    /// When it last looked for nodes and quotas that have ended.
    swept: Option<Instant>,
    /// Cancels merges that take too long.
    merge_timeouts: merge::Timeouts,
}

impl Leader {
    /// The next steps. Also starts splits and merges.
    fn decide(&mut self, node: &Arc<Node>, state: &State) -> Vec<Decision> {
        let mut health = self.health(node, state.map());
        let mut decisions = self.plan(state, &health);
        if self.balanced.is_none_or(|at| at.elapsed() >= BALANCE_EVERY) {
            self.balanced = Some(Instant::now());
            let now_ms = self.began.map_or(0, |began| began.elapsed().as_millis() as u64);
            let loads = node.soft_state.lock().loads.clone();
            health.pressures = node.pressures(state.map(), &health);
            let due = split::start_planned(node, &node.routing.map(), &health);
            self.balancer.wait_for_splits(due);
            decisions.extend(self.balancer.plan(state, &health, &loads, now_ms));
            node.conditions.update(|own| own.rebalancing = self.balancer.progress());
            merge::start_planned(node, &node.routing.map());
        }

        split::postpone_large_moves(node, state.map(), &health, &mut decisions);
        decisions
    }

    fn plan(&mut self, state: &State, health: &placement::Liveness) -> Vec<Decision> {
        let now = (state.map().version(), health.summary());
        if self.nothing_to_do.as_ref() == Some(&now) {
            return Vec::new();
        }
        let decisions = placement::planner::plan_members(state, health);
        self.nothing_to_do = decisions.is_empty().then_some(now);
        decisions
    }

    /// Which nodes are alive, for the planner.
    fn health(&mut self, node: &Node, map: &Map) -> placement::Liveness {
        let nodes: Vec<NodeId> = map.nodes().keys().copied().collect();
        let now = Instant::now();
        let led_for = now.duration_since(*self.began.get_or_insert(now));
        let unfit_for = |id| node.conditions.without_files_for(id).max(node.conditions.stalled_for(id));
        // A node that has stopped is still in contact for a second. A move to it would block its partition's splits and merges.
        let stopping =
            |id| node.conditions.told_by(id, |told| told.is_stopping == Some(true))?.then_some(Duration::ZERO);
        let absence = |id| unfit_for(id).max(node.liveness.absence(id)).or_else(|| stopping(id));
        self.alive_since.retain(|id, _| absence(*id).is_none());
        let mut health = |id: NodeId| {
            if let Some(silence) = absence(id) {
                // A node that reads its log is silent, but reports its progress.
                let still_for = node.conditions.starts.still_for(id).unwrap_or(Duration::MAX);
                if silence.min(led_for).min(still_for) >= node.planner.down_after {
                    return Health::Down;
                }
                return Health::Silent { for_ms: silence.as_millis() as u64 };
            }
            let since = *self.alive_since.entry(id).or_insert(now);
            Health::Alive { for_ms: now.duration_since(since).as_millis() as u64 }
        };
        let health = nodes.iter().map(|id| (*id, health(*id))).collect();
        let is_full = |id: &NodeId| match *id == node.id() {
            true => node.admission.is_full() || node.admission.is_disk_full(),
            false => node.liveness.full(*id).is_some(),
        };
        placement::Liveness {
            health,
            etcd_ports: node.conditions.etcd_ports(node.id()),
            memory_limits: nodes.iter().filter_map(|id| Some((*id, node.memory_use_of(*id)?.limit))).collect(),
            full: nodes.into_iter().filter(is_full).collect(),
            behind: node.conditions.behind(),
            ..placement::Liveness::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{peers::condition::Condition, testing};
    use prost::Message as _;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_stops_gets_no_replica_although_it_is_still_in_contact() {
        let map = testing::formed_state().map().clone();
        let check = async |node: Arc<Node>| {
            let health_if = |is_stopping| {
                let told = Condition { is_stopping: Some(is_stopping), ..Condition::default() };
                node.conditions.receive(node.id(), &told.encode_to_vec());
                Leader::default().health(&node, &node.routing.map()).health[&node.id()]
            };
            assert_eq!([false, true].map(health_if), [Health::Alive { for_ms: 0 }, Health::Silent { for_ms: 0 }]);
        };
        testing::Disk::new().run_node(1, map, 0, check).await;
    }
}
