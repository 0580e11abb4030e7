//! The findings about the cluster, as sentences for users.

use super::{
    facts::{Contact, Facts, NodeFacts},
    figures::Figures,
    kinds::{Kind, Level},
    view::{Availability, View, nodes_of, quorum},
    words::{self, verb},
};
use crate::{
    map::Standing,
    partition::{Partition, Phase},
};
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use meridian_base::words::counted;
use std::collections::BTreeSet;

/// A node that has been silent for less than this may be restarting.
pub const RESTARTING_MS: u64 = 30_000;
/// A node that has run for less than this may still be catching up.
const CATCHING_UP_MS: u64 = 60_000;
/// Groups survive the loss of a node from this number of members on.
const REPLICAS_SAFE: u32 = 3;
/// Most findings of the same kind.
const NODES_MAX: usize = 10;
/// Most partitions that a finding lists, so that the answers of a large cluster stay small.
const PARTITIONS_MAX: usize = 1_000;
/// Most pairs of nodes that are named.
pub(super) const PAIRS_MAX: usize = 5;
/// Ends all advice that names a recovery.
pub(super) const LOSES_WRITES: &str = "a recovery can lose writes";

/// One thing that is wrong, should be done, or is changing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// What it is about.
    pub kind: Kind,
    /// How bad it is.
    pub level: Level,
    /// What is the case.
    pub what: String,
    /// What to do. Empty if there is nothing to do.
    pub action: String,
    /// What else is good to know. May be empty.
    pub details: String,
    /// The nodes that it is about.
    pub nodes: Vec<NodeId>,
    /// The first partitions that it is about.
    pub partitions: Vec<PartitionId>,
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.what)?;
        [&self.action, &self.details]
            .into_iter()
            .filter(|text| !text.is_empty())
            .try_for_each(|text| write!(f, ". {text}"))
    }
}

impl Kind {
    /// A finding of this kind, at its worst level.
    pub fn finding(self, what: impl Into<String>, action: impl Into<String>, details: impl Into<String>) -> Finding {
        Finding {
            kind: self,
            level: self.levels()[0].0,
            what: what.into(),
            action: action.into(),
            details: details.into(),
            nodes: Vec::new(),
            partitions: Vec::new(),
        }
    }
}

impl Finding {
    /// Sets the level. The table must list it, because the metrics and the alerts follow the table.
    #[must_use]
    pub fn at(self, level: Level) -> Self {
        debug_assert!(self.kind.levels().iter().any(|(listed, _)| *listed == level), "{self:?} at {level:?}");
        Self { level, ..self }
    }

    /// Names the nodes that it is about.
    pub(super) fn on<'a>(self, nodes: impl IntoIterator<Item = &'a NodeId>) -> Self {
        Self { nodes: nodes.into_iter().copied().collect::<BTreeSet<_>>().into_iter().collect(), ..self }
    }

    /// Names the partitions that it is about.
    pub(super) fn of(self, partitions: &[PartitionId]) -> Self {
        Self { partitions: partitions.iter().take(PARTITIONS_MAX).copied().collect(), ..self }
    }
}

/// The findings about nodes and partitions.
pub(super) fn all(view: &View<'_>, figures: &Figures) -> Vec<Finding> {
    let mut found: Vec<Finding> = [
        no_quorum(view, figures),
        driver_stopped(view, figures),
        no_leader(view, figures),
        memory_full(view),
        disk_full(view),
        not_heard_yet(view),
        unwatched(view),
        out_of_contact(view, figures),
        disconnected(view),
        slow_disks(view),
        few_replicas(view, figures),
        driver_members(view, figures),
        disks_almost_full(view.facts),
        history_shortened(view),
        snapshots_wait(view),
        drained(view),
        in_one_zone(figures),
        changing(figures),
    ]
    .into_iter()
    .flatten()
    .collect();
    found.extend(behind(view, figures));
    found.extend(fragile(view, figures));
    found.extend(clocks(view.facts));
    found.extend(versions_ahead(view.facts));
    found
}

/// What gives these partitions their quorums again.
pub(super) fn repair(view: &View<'_>, stopped: &[&Partition]) -> String {
    let is_loading = |node: &NodeId| view.is_loading(*node);
    let loading = |partition: &Partition| {
        let able = view.able(partition);
        Vec::from_iter(nodes_of(partition).filter(|node| is_loading(node) && !able.contains(node)))
    };
    let lacks =
        |partition: &Partition| quorum(partition).saturating_sub(view.able(partition).len() + loading(partition).len());
    let awaited: BTreeSet<NodeId> = stopped.iter().flat_map(|partition| loading(partition)).collect();
    if !awaited.is_empty() && stopped.iter().all(|partition| lacks(partition) == 0) {
        let is = verb(awaited.len(), "is", "are");
        return format!("Wait for {}, which {is} starting", words::all_of(&Vec::from_iter(awaited)));
    }
    let stopped: Vec<&Partition> = stopped.iter().copied().filter(|one| awaited.is_empty() || lacks(one) > 0).collect();
    // For each partition: its members that can be started, and how many of them it needs.
    let missing = |partition: &&Partition| {
        let dead: BTreeSet<NodeId> =
            nodes_of(partition).filter(|node| view.silent.contains(node) && !is_loading(node)).collect();
        (dead, lacks(partition))
    };
    let missing: Vec<(BTreeSet<NodeId>, usize)> = stopped.iter().map(missing).collect();
    let all: BTreeSet<NodeId> = missing.iter().flat_map(|(dead, _)| dead).copied().collect();
    let members: BTreeSet<NodeId> = stopped.iter().flat_map(|partition| nodes_of(partition)).collect();
    let hung = Vec::from_iter(&members & &view.hung);
    if all.is_empty() && hung.iter().any(|node| view.has_lost_files(*node)) {
        return "See \"Lost files\" in docs/operate/host-checks.md (`meridian docs host-checks#lost-files`)".to_owned();
    }
    if all.is_empty() && stopped.iter().any(|partition| !view.damaged(partition).is_empty()) {
        return "See \"No sound majority\" in docs/operate/damage.md \
                (`meridian docs damage#no-sound-majority`)"
            .to_owned();
    }
    if all.is_empty() && !hung.is_empty() {
        return format!("Check the {} of {}", verb(hung.len(), "disk", "disks"), words::all_of(&hung));
    }
    if all.is_empty() {
        let behind: BTreeSet<NodeId> = stopped.iter().flat_map(|partition| view.behind(partition)).collect();
        let behind: Vec<NodeId> = behind.into_iter().collect();
        let action = format!("{} must catch up first: look at the log there", words::one_of(&behind));
        return if behind.is_empty() { String::new() } else { action };
    }
    let suffices = |node: &NodeId| missing.iter().all(|(dead, needed)| *needed == 1 && dead.contains(node));
    let sufficient: Vec<NodeId> = all.iter().copied().filter(suffices).collect();
    let (all, needed) = (Vec::from_iter(all), missing[0].1);
    if !sufficient.is_empty() {
        format!("Start {}", words::one_of(&sufficient))
    } else if needed < all.len() && missing.iter().all(|one| *one == missing[0]) {
        format!("Start {needed} of {}", words::nodes(&all))
    } else {
        format!("Start {}", words::all_of(&all))
    }
}

const WATCHES_WAIT: &str = "Ordered watches of these keys wait, and other writes to a watched keyspace are slower";

fn no_quorum(view: &View<'_>, figures: &Figures) -> Option<Finding> {
    let stopped = figures.without_quorum();
    let partitions: Vec<&Partition> = stopped.iter().filter_map(|id| view.map.partition(*id)).collect();
    let (count, dead) = (stopped.len(), figures.with(Availability::Unavailable));
    let what =
        format!("{count} of {} {} no quorum: no writes", words::count(figures.count()), verb(count, "has", "have"));
    let reads = match dead.len() {
        0 => "EVENTUAL reads only".to_owned(),
        dead if dead == count => "No reads either".to_owned(),
        _ => format!("EVENTUAL reads only, and none from {}", words::partitions(dead)),
    };
    let details = format!("{reads}: {}. {WATCHES_WAIT}", words::partitions(&stopped));
    let has_driver = view.map.driver().is_some_and(|driver| !view.has_lost_majority(driver));
    let details = match partitions.iter().find(|partition| view.has_lost_majority(partition)) {
        None => details,
        Some(lost) if has_driver => format!(
            "{details}. If the nodes never come back, `meridian partition recover {}` says what can be saved; {LOSES_WRITES}",
            view.first_to_recover(lost)
        ),
        Some(_) => format!("{details}. {}", without_driver(view)),
    };
    (count > 0).then(|| Kind::NoQuorum.finding(what, repair(view, &partitions), details).of(&stopped))
}

/// The way out if the placement driver has lost its quorum for good.
fn without_driver(view: &View<'_>) -> String {
    match Vec::from_iter(&view.alive).as_slice() {
        [only] => format!(
            "If the nodes never come back, `meridian cluster recover` continues from {only} alone; {LOSES_WRITES}"
        ),
        _ => "If the nodes never come back, see \"Lost majority\" in docs/operate/operations.md \
              (`meridian docs operations#lost-majority`)"
            .to_owned(),
    }
}

fn driver_stopped(view: &View<'_>, figures: &Figures) -> Option<Finding> {
    let Some(driver) = view.map.driver() else {
        let what = "this node does not have the map of its cluster yet";
        return Some(Kind::JustStarted.finding(what, "", "").on([&view.facts.me]));
    };
    let effect = "nothing is repaired, moved or created, and no node can join";
    if !figures.driver.has_quorum {
        let what = format!("the placement driver has no quorum: {effect}");
        let needs_way_out = figures.without_quorum().is_empty() && view.has_lost_majority(driver);
        let details = if needs_way_out { without_driver(view) } else { String::new() };
        return Some(Kind::DriverNoQuorum.finding(what, repair(view, &[driver]), details));
    }
    let level = if view.facts.is_starting() { Level::Starting } else { Level::Outage };
    let what = format!("the placement driver has no leader: {effect}");
    (!figures.driver.is_led)
        .then(|| Kind::DriverNoLeader.finding(what, "", "An election takes about a second").at(level))
}

fn no_leader(view: &View<'_>, figures: &Figures) -> Option<Finding> {
    let stopped = figures.without_quorum();
    let led: Vec<PartitionId> =
        figures.leaderless.iter().copied().filter(|id| stopped.binary_search(id).is_err()).collect();
    let is_new = |id: &PartitionId| view.map.partition(*id).is_some_and(|partition| partition.phase == Phase::Creating);
    let is_starting = view.facts.is_starting() || led.iter().all(is_new);
    let level = if is_starting { Level::Starting } else { Level::Outage };
    let what = format!(
        "{} {} no leader yet: {}",
        words::count(led.len()),
        verb(led.len(), "has", "have"),
        words::partitions(&led)
    );
    (!led.is_empty()).then(|| {
        Kind::NoLeader.finding(what, "", "An election takes about a second; requests wait for it").at(level).of(&led)
    })
}

/// The live nodes for which this holds.
pub(super) fn alive_with(view: &View<'_>, holds: impl Fn(&NodeFacts) -> bool) -> Vec<NodeId> {
    let known = view.facts.nodes.iter().filter(|(id, known)| view.alive.contains(id) && holds(known));
    known.map(|(id, _)| *id).collect()
}

fn memory_full(view: &View<'_>) -> Option<Finding> {
    let full = alive_with(view, |known| known.is_full);
    let what =
        format!("the memory of {} is full: partitions there accept only reads and deletes", words::all_of(&full));
    (!full.is_empty()).then(|| Kind::MemoryFull.finding(what, "Delete rows, or add nodes", "").on(&full))
}

fn disk_full(view: &View<'_>) -> Option<Finding> {
    let full = alive_with(view, |known| known.is_disk_full);
    if full.is_empty() {
        return None;
    }
    let (disk, is) = (verb(full.len(), "disk", "disks"), verb(full.len(), "is", "are"));
    let stopped = view.map.partition_table().values().filter(|one| one.id != DRIVER && view.lacks_room(one));
    let stopped: Vec<PartitionId> = stopped.map(|partition| partition.id).collect();
    let (level, effect) = match stopped.len() {
        0 => (Level::Problem, "writes go on, but the replicas there fall behind".to_owned()),
        count => {
            let accept = verb(count, "accepts", "accept");
            (Level::Outage, format!("{} {accept} only reads and deletes", words::partitions(&stopped)))
        }
    };
    let what = format!("the {disk} of {} {is} full: {effect}", words::all_of(&full));
    let details = "Delete no file of a node; see \"Full disk\" in docs/operate/operations.md \
                   (`meridian docs operations#full-disk`)";
    let action = "Remove other files from the disk, delete rows, or add nodes";
    Some(Kind::DiskFull.finding(what, action, details).at(level).on(&full).of(&stopped))
}

fn history_shortened(view: &View<'_>) -> Option<Finding> {
    let nodes = alive_with(view, |known| known.shortens_history);
    let what =
        format!("within the last hour, {} gave up history for lack of memory or disk space", words::all_of(&nodes));
    let details = "Reads of the past and watches cannot go back as far as configured";
    (!nodes.is_empty()).then(|| {
        Kind::HistoryShortened
            .finding(what, "Delete rows, give the nodes more memory or disk space, or add nodes", details)
            .on(&nodes)
    })
}

fn snapshots_wait(view: &View<'_>) -> Option<Finding> {
    let nodes = alive_with(view, |known| known.snapshots_wait);
    let what = format!("snapshots for {} wait for memory, and are received one after the other", words::all_of(&nodes));
    let details = "No action is needed. A node with more free memory receives more snapshots at once";
    (!nodes.is_empty()).then(|| Kind::SnapshotsWait.finding(what, "", details).on(&nodes))
}

fn not_heard_yet(view: &View<'_>) -> Option<Finding> {
    let me = view.facts.me;
    let unheard = |node: &&NodeId| view.facts.contact(**node) == Contact::NotYet;
    let unheard: Vec<NodeId> = view.alive.iter().filter(unheard).copied().collect();
    let what = format!("{me} has just started, and has not heard from {} yet", words::all_of(&unheard));
    (!unheard.is_empty()).then(|| Kind::JustStarted.finding(what, "", "").on([&me]))
}

fn unwatched(view: &View<'_>) -> Option<Finding> {
    let count = view.facts.nodes.values().filter(|known| known.contact == Contact::Unwatched).count();
    let what = format!(
        "{} has not heard from the placement driver, and knows only the nodes that share its partitions",
        view.facts.me
    );
    let details = format!("{count} other {} as alive", verb(count, "node counts", "nodes count"));
    (count > 0)
        .then(|| Kind::NoNews.finding(what, "Ask a member of the placement driver", details).on([&view.facts.me]))
}

fn out_of_contact(view: &View<'_>, figures: &Figures) -> Option<Finding> {
    let since = |node: &NodeId| match view.facts.contact(*node) {
        Contact::Silent { for_ms } => for_ms,
        Contact::Heard | Contact::NotYet | Contact::Unwatched => 0,
    };
    // A node that reads its log has a finding of its own.
    let silent: Vec<NodeId> = view.silent.iter().copied().filter(|node| view.progress(*node).is_none()).collect();
    let shortest = silent.iter().map(since).min()?;
    let (them, they_are) = (verb(silent.len(), "it", "them"), verb(silent.len(), "it is", "they are"));
    let unless = if shortest < RESTARTING_MS { format!(", unless {they_are} being restarted") } else { String::new() };
    let partitions = view.map.partition_table().values().filter(|partition| partition.id != DRIVER);
    let mut held = partitions.filter(|one| nodes_of(one).any(|node| silent.binary_search(&node).is_ok())).peekable();
    let first = silent[0];
    let details = if held.peek().is_none() {
        format!("There are no replicas there. If {first} never comes back, run `meridian node decommission {first}`")
    } else if !figures.driver.has_quorum || !figures.without_quorum().is_empty() {
        String::new()
    } else if !held.any(|partition| view.has_spare(partition)) {
        format!(
            "No other node can take the replicas there. If the disk of {first} is lost, use `meridian node replace {first}`"
        )
    } else if shortest < view.facts.down_after_ms {
        format!("After {}, the replicas there are replaced on other nodes", words::time(view.facts.down_after_ms))
    } else {
        "The replicas there are being replaced on other nodes".to_owned()
    };
    let what = format!("{} {} out of contact", words::all_of(&silent), verb(silent.len(), "is", "are"));
    Some(Kind::OutOfContact.finding(what, format!("Start {them}{unless}"), details).on(&silent))
}

fn disconnected(view: &View<'_>) -> Option<Finding> {
    let pair = |(a, b): &(NodeId, NodeId)| format!("{a} and {b}");
    let all =
        Vec::from_iter(view.disconnected.iter().filter(|(a, b)| !view.is_unreached(*a) && !view.is_unreached(*b)));
    let pairs: Vec<String> = all.iter().copied().take(PAIRS_MAX).map(pair).collect();
    let more = if all.len() > PAIRS_MAX { ", …" } else { "" };
    let nodes = all.iter().flat_map(|(a, b)| [a, b]);
    let what = format!("these nodes do not reach each other, though others reach them: {}{more}", pairs.join(", "));
    (!pairs.is_empty()).then(|| Kind::Disconnected.finding(what, "Check the network between them", "").on(nodes))
}

/// Whether a node has just started, and may still be catching up.
fn is_catching_up(view: &View<'_>, node: NodeId) -> bool {
    view.facts.nodes.get(&node).is_some_and(|known| known.runs_ms < CATCHING_UP_MS)
}

/// Members that cannot take over because they lack log entries.
fn behind(view: &View<'_>, figures: &Figures) -> Vec<Finding> {
    let one = |(node, partitions): (&NodeId, &Vec<PartitionId>)| {
        let what = format!("{node} has not caught up, and cannot take over: {}", words::partitions(partitions));
        let found = match view.slowed_by(*node) {
            Some(cause) => Kind::Behind.finding(what, "", cause).at(Level::Problem),
            None if is_catching_up(view, *node) => {
                Kind::Behind.finding(what, "", "It has just started").at(Level::Starting)
            }
            None => Kind::Behind.finding(what, format!("Look at the log of {node}"), "").at(Level::Problem),
        };
        found.on([node]).of(partitions)
    };
    figures.behind.iter().take(NODES_MAX).map(one).collect()
}

fn slow_disks(view: &View<'_>) -> Option<Finding> {
    let slow = alive_with(view, |known| known.slow_sync_ms.is_some());
    let longest = slow.iter().filter_map(|node| view.facts.nodes.get(node)?.slow_sync_ms).max()?;
    // A write waits for the disks of a quorum.
    let waits = |partition: &&Partition| {
        let fast = view.able(partition).into_iter().filter(|node| !slow.contains(node)).count();
        fast < quorum(partition)
    };
    let slowed = view.map.partition_table().values().filter(|partition| partition.id != DRIVER).filter(waits);
    let slowed: Vec<PartitionId> = slowed.map(|partition| partition.id).collect();
    let (nodes, time) = (words::all_of(&slow), words::time(longest.into()));
    let what = format!(
        "the {} of {nodes} {} slow: a sync takes up to {time}",
        verb(slow.len(), "disk", "disks"),
        verb(slow.len(), "is", "are")
    );
    Some(if slowed.is_empty() {
        let details = "Writes do not wait for it, because the other replicas are faster";
        Kind::SlowDisk.finding(what, "", details).at(Level::Warning).on(&slow)
    } else {
        let what = format!("{what}, and writes to {} wait for that", words::count(slowed.len()));
        let action = "Find out what else uses the disk, or replace it";
        Kind::SlowDisk.finding(what, action, "").at(Level::Problem).on(&slow).of(&slowed)
    })
}

fn few_replicas(view: &View<'_>, figures: &Figures) -> Option<Finding> {
    let few = &figures.underreplicated;
    let first = view.map.partition(*few.first()?)?;
    let wanted = |partition: &Partition| {
        view.map.keyspaces().get(&partition.keyspace).map_or(0, |keyspace| keyspace.replicas as usize)
    };
    let has_place = |id: &PartitionId| {
        view.map
            .partition(*id)
            .is_some_and(|partition| partition.target.len() >= wanted(partition) || view.has_spare(partition))
    };
    let what = format!(
        "{} {} fewer replicas than {} should: {}",
        words::count(few.len()),
        verb(few.len(), "has", "have"),
        verb(few.len(), "it", "they"),
        words::partitions(few)
    );
    // The nodes of a new cluster join within seconds. Nodes that were removed, as by a recovery, need an operator.
    let have_place = few.iter().all(has_place);
    let has_lost_nodes = view.map.policies().highest_forgotten_node > 0
        || view.map.nodes().values().any(|node| node.standing == Standing::Removed);
    if view.facts.is_starting() && (have_place || !has_lost_nodes) {
        return Some(
            Kind::TooFewReplicas.finding(what, "", "They are created as nodes join").at(Level::Starting).of(few),
        );
    }
    let (action, details) = if have_place {
        ("", "The missing replicas are being created".to_owned())
    } else {
        (
            "Add nodes",
            format!("{} has {} of {}, each on a node of its own", first.id, view.remaining(first), wanted(first)),
        )
    };
    Some(Kind::TooFewReplicas.finding(what, action, details).at(Level::Problem).of(few))
}

/// The driver's group gets more members as nodes join.
fn driver_members(view: &View<'_>, figures: &Figures) -> Option<Finding> {
    let driver = figures.driver;
    if driver.remaining < driver.wanted.min(REPLICAS_SAFE as usize) {
        let level = if view.facts.is_starting() { Level::Starting } else { Level::Problem };
        let what = format!(
            "the placement driver has {} of {}, and is getting more",
            driver.remaining,
            counted(driver.wanted, "member")
        );
        return Some(Kind::DriverMembers.finding(what, "", "Until then, the loss of one node can stop it").at(level));
    }
    (!driver.is_stable).then(|| {
        Kind::DriverMembers.finding("the members of the placement driver are changing", "", "").at(Level::Change)
    })
}

/// Partitions that lose their quorum with the next node: because members are missing, or because they have too few.
fn fragile(view: &View<'_>, figures: &Figures) -> Vec<Finding> {
    let fragile = figures.with(Availability::Fragile).iter().filter_map(|id| view.map.partition(*id));
    let is_small = |partition: &&Partition| {
        let keyspace = view.map.keyspaces().get(&partition.keyspace);
        keyspace.is_some_and(|keyspace| keyspace.replicas < REPLICAS_SAFE)
    };
    let (small, thin): (Vec<&Partition>, Vec<&Partition>) = fragile.partition(is_small);
    let finding = |kind: Kind, level, partitions: &[&Partition], too: &str, details: &str| {
        let nodes: BTreeSet<NodeId> = partitions.iter().flat_map(|partition| view.able(partition)).collect();
        let nodes = Vec::from_iter(nodes);
        let (count, most) = (words::count(partitions.len()), verb(partitions.len(), "", "up to "));
        let what = format!("if {} fails{too}, {most}{count} will have no quorum", words::one_of(&nodes));
        kind.finding(what, "", details).at(level).on(&nodes).of(&Vec::from_iter(partitions.iter().map(|one| one.id)))
    };
    let mut found = Vec::new();
    if !thin.is_empty() {
        // Members that have just started will be able to take over soon.
        let is_temporary = |partition: &&Partition| {
            let able = view.able(partition);
            let behind = view.behind(partition);
            let comes = |node: NodeId| view.is_loading(node) || behind.contains(&node) && is_catching_up(view, node);
            able.len() < partition.members.len() && nodes_of(partition).all(|node| able.contains(&node) || comes(node))
        };
        let is_starting = view.facts.is_starting() || thin.iter().all(is_temporary);
        let level = if is_starting { Level::Starting } else { Level::Problem };
        found.push(finding(Kind::Fragile, level, &thin, " too", ""));
    }
    if !small.is_empty() {
        let details = "Their keyspaces have fewer than 3 replicas; after `meridian keyspace alter NAME --replicas 3` they \
                       survive the loss of a node";
        found.push(finding(Kind::SmallKeyspace, Level::Warning, &small, "", details));
    }
    found
}

fn drained(view: &View<'_>) -> Option<Finding> {
    let nodes = view.map.nodes().values().filter(|node| node.standing == Standing::Draining);
    let drained: Vec<NodeId> = nodes.map(|node| node.id).collect();
    let what =
        format!("{} {} drained, and will lead no partition", words::all_of(&drained), verb(drained.len(), "is", "are"));
    let action = format!("After the maintenance, run `meridian node resume {}`", drained.first()?);
    Some(Kind::Drained.finding(what, action, "").on(&drained))
}

fn clocks(facts: &Facts) -> Vec<Finding> {
    let wrong = facts.wrong_clocks();
    let details = "Rows and leases do not depend on it, but tokens, certificates and the times in logs do";
    if let [(a, ahead), (b, _)] = wrong.as_slice()
        && facts.clocks().len() == 2
    {
        let what = format!("the clocks of {a} and {b} differ by {}", words::time(ahead.unsigned_abs()));
        return vec![Kind::ClockWrong.finding(what, "Correct the clock that is wrong", details).on([a, b])];
    }
    let one = |(node, ahead): &(NodeId, i64)| {
        let side = if *ahead > 0 { "ahead" } else { "behind" };
        let what = format!("the clock of {node} is {} {side}", words::time(ahead.unsigned_abs()));
        Kind::ClockWrong.finding(what, "Set it", details).on([node])
    };
    wrong.iter().take(NODES_MAX).map(one).collect()
}

fn versions_ahead(facts: &Facts) -> Option<Finding> {
    let wrong = facts.wrong_versions();
    let (most_ms, ids) = (*wrong.values().max()?, Vec::from_iter(wrong.keys().copied()));
    let what =
        format!("the versions of {} are up to {} ahead of the clocks", words::partitions(&ids), words::time(most_ms));
    let details =
        "This ends when the clocks catch up. Until then, reads and restores at a time of day miss newer writes";
    Some(Kind::VersionsAhead.finding(what, "Check the clocks", details).of(&ids))
}

fn disks_almost_full(facts: &Facts) -> Option<Finding> {
    let full = facts.nodes.iter().filter(|(_, known)| known.contact == Contact::Heard && !known.is_disk_full);
    let full = full.filter_map(|(id, known)| Some((*id, known.disk_left_percent?)));
    let (nodes, left): (Vec<NodeId>, Vec<u32>) = full.unzip();
    let least = left.iter().min()?;
    let what = format!(
        "the {} of {} {} almost full: {least} % are left",
        verb(nodes.len(), "disk", "disks"),
        words::all_of(&nodes),
        verb(nodes.len(), "is", "are")
    );
    let details = "Partitions on a full disk accept only reads and deletes";
    Some(Kind::DiskAlmostFull.finding(what, "Make room there", details).on(&nodes))
}

fn in_one_zone(figures: &Figures) -> Option<Finding> {
    let found = &figures.in_one_zone;
    let (count, verb) = (words::count(found.len()), verb(found.len(), "has", "have"));
    let what =
        format!("{count} {verb} all replicas in one zone, though there are others: {}", words::partitions(found));
    (!found.is_empty()).then(|| Kind::InOneZone.finding(what, "", "").of(found))
}

fn changing(figures: &Figures) -> Option<Finding> {
    let found = &figures.changing;
    let (count, verb) = (words::count(found.len()), verb(found.len(), "is", "are"));
    let what = format!("{count} {verb} being created, moved, split or merged: {}", words::partitions(found));
    (!found.is_empty()).then(|| Kind::Changing.finding(what, "", "Requests are answered meanwhile").of(found))
}
