//! The node's heartbeat: every 250 ms it pings the other nodes, tells them its clocks and its condition, and measures
//! what it stores.

mod floors;
mod loading;

use self::loading::LoadingWatch;
use super::{
    census::{Census, Figures},
    dropped::Purger,
    followers::Followers,
    memory, news,
    pings::{self, Partners},
    retention,
    symptoms::Symptoms,
};
use crate::{
    Node, Partition,
    clock::hlc::AHEAD_MS_MAX,
    disk::FullMembers,
    health,
    leadership::leaders,
    limits::quotas::Size,
    maps::detour::MapDetour,
    peers::{
        condition::{PartitionAhead, UNHEARD_IN_LARGE_MAX},
        liveness::PING_EVERY,
    },
};
use meridian_base::key::{DRIVER, NodeId, VERSION_COUNTER_BITS};
use meridian_placement as placement;
use meridian_raft::{Group, Machine};
use meridian_telemetry as telemetry;
use std::{
    cmp::Reverse,
    collections::BTreeSet,
    sync::{Arc, Weak},
};
use tokio::time::{MissedTickBehavior, interval};

/// After this many pings (5 s), a node repeats to those that it pings which partitions it leads, in case a notice was lost.
const NOTICE_EVERY_PINGS: u64 = 20;
/// After this many pings (1 s), a node compares its wall clock with those of its partners.
const CLOCK_EVERY_PINGS: u64 = 4;
/// Most partitions with versions in the future that a node reports.
const AHEAD_LISTED_MAX: usize = 16;

/// Runs the heartbeat for as long as the node runs.
pub(crate) async fn run(node: Weak<Node>) {
    let mut alive_before = BTreeSet::new();
    let mut ticks = interval(PING_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut beats, mut partners) = (0_u64, Partners::default());
    let mut census = Census::default();
    let mut followers = Followers::default();
    let mut memory = memory::Watch::default();
    let mut was_wrong = false;
    let (mut purger, mut full_members) = (Purger::default(), FullMembers::default());
    let mut symptoms = Symptoms::default();
    let mut loading = LoadingWatch::default();
    let mut detour = MapDetour::default();
    let Some(ping_now) = node.upgrade().map(|this| Arc::clone(&this.ping_now)) else { return };
    loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => {}
            () = ping_now.notified() => {}
        }
        let Some(this) = node.upgrade() else { return };
        let map = this.routing.map();
        partners.follow(&this, &map);
        let examined = census.take(&this, map.version());
        this.admission.memory.note_strain(is_strained(&this, &partners.nodes), loading.is_catching_up(&this));
        memory.look(&this, &census, &examined);
        retention::release_unused(&examined);
        super::read_holds::follow_users(&this, &examined);
        retention::follow_settings(&map, &examined);
        watch_followers(&this, &examined, &mut followers);
        watch_others(&this, &map, &partners.nodes, &followers, &census);
        this.replicas.raft.note_absent(partners.nodes.iter().copied().filter(|id| is_absent(&this, *id)));
        note_versions_ahead(&this, &census);
        symptoms.look(&this, &partners.nodes);
        loading.look(&this, &map);
        full_members.look(&this, &followers.behind());
        crate::verify::report::publish(&this);
        purger.look(&this, &map);
        detour.look(&this, &map, &partners.nodes);
        floors::keep_up(&this, &map);
        pings::send(&this, &map, &measure_quotas(&this, &map, &census));
        news::post(&this, &map);
        // Without a map, it does not know yet whether there are others.
        if map.nodes().contains_key(&this.id()) {
            this.time.steer(partners.nodes.len() + 1);
        }
        let listeners = this.listeners(&map).into_iter();
        let alive_now: BTreeSet<_> = listeners.filter(|id| this.liveness.is_alive(*id)).collect();
        beats += 1;
        // Usually only the nodes that were out of contact at the last ping.
        let notified: Vec<_> = if beats.is_multiple_of(NOTICE_EVERY_PINGS) {
            alive_now.iter().copied().collect()
        } else {
            alive_now.difference(&alive_before).copied().collect()
        };
        if !notified.is_empty() {
            let led = this.replicas.led();
            for to in notified {
                leaders::announce(&this, &led, Some(to));
            }
        }
        alive_before = alive_now;
        publish_metrics(&this, &census);
        if beats.is_multiple_of(CLOCK_EVERY_PINGS) {
            let is_wrong = publish_clock(&this, &partners.nodes);
            warn_once(&mut was_wrong, is_wrong, "the wall clock is far from those of the other nodes");
        }
    }
}

/// Whether clients wait for memory, or this node or one of its partners catches up.
fn is_strained<'a>(node: &Node, partners: impl IntoIterator<Item = &'a NodeId>) -> bool {
    let is_here = node.replicas.raft.incoming().running > 0 || !node.loading.catching_up.lock().is_empty();
    // Under a crowd, the budgets can shrink so far that their bytes alone look harmless.
    let has_crowd = node.request_budget().is_exhausted() || !node.response_budget().has_room();
    has_crowd || is_here || partners.into_iter().any(|other| node.liveness.is_alive(*other) && is_absent(node, *other))
}

/// Whether another node is out of contact, or still loads or receives its replicas.
fn is_absent(node: &Node, other: NodeId) -> bool {
    !node.liveness.is_alive(other) || node.conditions.told_by(other, |told| told.progress.is_some()) == Some(true)
}

/// Writes a line to the log when something begins to be the case.
fn warn_once(was: &mut bool, is: bool, message: &str) {
    if is && !std::mem::replace(was, is) {
        tracing::warn!("{message}");
    }
    *was = is;
}

/// Looks whether the members of the groups that this node leads keep up.
fn watch_followers(node: &Node, examined: &[Arc<Partition>], followers: &mut Followers) {
    /// Returns the number of entries that a replica lacks at most.
    fn note<M: Machine>(node: &Node, followers: &mut Followers, group: &Group<M>) -> u64 {
        let status = (group.is_leader() && !group.is_asleep()).then(|| group.status());
        followers.note(group.id(), status.as_ref(), |id| node.liveness.is_alive(id));
        status.and_then(|status| status.lag.into_values().max()).unwrap_or(0)
    }
    followers.retain(|id| if id == DRIVER { node.driver_group().is_some() } else { node.partition(id).is_some() });
    let lags = examined.iter().map(|partition| note(node, followers, partition.group()));
    metrics::gauge!(telemetry::RAFT_LOG_LAG_ENTRIES).set(lags.max().unwrap_or(0) as f64);
    if let Some(driver) = node.driver_group() {
        note(node, followers, &driver);
    }
}

/// Looks which nodes are in contact, and updates the condition of this one.
fn watch_others(node: &Node, map: &placement::Map, others: &BTreeSet<NodeId>, followers: &Followers, census: &Census) {
    let mut unheard: Vec<NodeId> = others.iter().copied().filter(|id| node.liveness.is_silent(*id)).collect();
    let may_miss_more = node.needs_news() || node.is_large() && unheard.len() > UNHEARD_IN_LARGE_MAX;
    unheard.truncate(if may_miss_more { UNHEARD_IN_LARGE_MAX } else { usize::MAX });
    node.note_unreached(others);
    let ahead = partitions_ahead(node, census);
    let mut behind = followers.behind();
    // So the planner knows that it cannot count on these replicas.
    for (id, _) in node.damage.stopped.all().into_keys() {
        behind.entry(id).or_default().insert(node.id());
    }
    let leads_driver = node.driver_group().is_some_and(|group| group.is_leader());
    node.conditions.update(|own| {
        own.rebalancing.take_if(|_| !leads_driver);
        own.ahead = ahead;
        own.is_stopping = Some(node.hands_over());
        own.runs_ms = node.liveness.runs_for().as_millis() as u64;
        (own.map_version, own.may_miss_more) = (Some(map.version()), may_miss_more);
        own.set_others(unheard.into_iter(), &behind);
    });
}

/// The partitions that this node leads and whose versions lie in the future for any node, the latest first.
fn partitions_ahead(node: &Node, census: &Census) -> Vec<PartitionAhead> {
    let wall_ms = node.time.median_wall_ms();
    let usual_ms = wall_ms.min(node.time.earliest_ms()) + AHEAD_MS_MAX / 2;
    let ahead = census.led().filter_map(|here| {
        let time_ms = here.gauges.last_version >> VERSION_COUNTER_BITS;
        let ahead_ms = time_ms.saturating_sub(wall_ms);
        (time_ms > usual_ms).then_some(PartitionAhead { partition: here.id.0, time_ms, ahead_ms })
    });
    let mut ahead: Vec<PartitionAhead> = ahead.collect();
    ahead.sort_by_key(|one| Reverse(one.time_ms));
    ahead.truncate(AHEAD_LISTED_MAX);
    ahead
}

fn note_versions_ahead(node: &Node, census: &Census) {
    let highest = census.all().iter().map(|here| here.gauges.last_version).max();
    if let Some(highest) = highest.filter(|_| node.time.is_checked()) {
        node.time.versions_ahead.look(&node.storage().engine, highest, node.now_ms());
    }
}

/// Counts the use of all quotas anew. Returns what to tell the other nodes.
fn measure_quotas(node: &Node, map: &placement::Map, census: &Census) -> Vec<u8> {
    let led = || {
        census.led().filter_map(|here| {
            let crate::Gauges { bytes, rows, .. } = here.gauges;
            Some((map.partition(here.id)?.keyspace, Size { bytes, rows }))
        })
    };
    node.quotas.measure(map, led, |other| node.liveness.is_alive(other), node.needs_news())
}

fn publish_metrics(node: &Node, census: &Census) {
    let all = || census.all().iter();
    let asleep = all().filter(|figures| figures.is_asleep).count();
    let leaders = census.led().filter(|figures| !figures.is_asleep).count();
    metrics::gauge!(telemetry::RAFT_GROUPS, "state" => "leader").set(leaders as f64);
    metrics::gauge!(telemetry::RAFT_GROUPS, "state" => "follower").set((all().len() - asleep - leaders) as f64);
    metrics::gauge!(telemetry::RAFT_GROUPS, "state" => "asleep").set(asleep as f64);
    let sum = |of: fn(&Figures) -> u64| all().map(of).sum::<u64>() as f64;
    metrics::gauge!(telemetry::ROWS).set(sum(|one| one.gauges.rows));
    metrics::gauge!(telemetry::MEM_BYTES, "kind" => "rows").set(sum(|one| one.gauges.bytes));
    metrics::gauge!(telemetry::MEM_BYTES, "kind" => "history").set(sum(|one| one.gauges.history_bytes));
    metrics::gauge!(telemetry::MEM_BYTES, "kind" => "sessions").set(sum(|one| one.gauges.session_bytes));
    metrics::gauge!(telemetry::WATCHERS).set(sum(|one| one.watchers as u64));
    metrics::gauge!(telemetry::LOCK_WAITERS).set(sum(|one| one.lock_waiters as u64));
    let horizon = all().filter_map(|figures| figures.gauges.history_horizon).max();
    let reach_ms = horizon.map_or(0, |horizon| node.now_ms().saturating_sub(horizon >> VERSION_COUNTER_BITS));
    metrics::gauge!(telemetry::HISTORY_REACH_SECONDS).set(reach_ms as f64 / 1_000.0);
}

/// Publishes how far the wall clock of this node is ahead. Returns whether it is wrong.
fn publish_clock(node: &Node, partners: &BTreeSet<NodeId>) -> bool {
    let facts = health::facts_of(node, partners.iter().copied().chain([node.id()]));
    let ahead_ms = facts.clocks().get(&node.id()).copied().unwrap_or(0);
    metrics::gauge!(telemetry::CLOCK_AHEAD_SECONDS).set(ahead_ms as f64 / 1e3);
    facts.wrong_clocks().iter().any(|(id, _)| *id == node.id())
}
