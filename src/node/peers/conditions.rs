//! The latest [`Condition`] of each node.

use super::{
    condition::{Condition, GroupBehind},
    hearsay::Hearsay,
    starts::Starts,
};
use meridian_base::key::{NodeId, PartitionId};
use meridian_placement::diagnosis::{Kind, NodeFacts, Progress};
use parking_lot::Mutex;
use prost::Message as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// How often a node renews the report that it shortens histories.
const SHORTENED_TOLD_EVERY_MS: u64 = 10_000;

/// In news, the time of the last whole check is rounded down to an hour.
const CHECK_TIME_STEP_MS: u64 = 3_600_000;

/// What a leader said of its followers still counts for this long after it has fallen silent. Its successor needs some
/// seconds to notice the same.
const REMEMBERED: Duration = Duration::from_secs(10);

/// The conditions of this node and of the others.
#[derive(Default)]
pub(crate) struct Conditions {
    hearsay: Arc<Hearsay>,
    own: Mutex<Condition>,
    others: Mutex<BTreeMap<NodeId, (Instant, Condition)>>,
    pub(crate) starts: Starts,
}

impl Conditions {
    /// Tells the log and the doctor that histories are shorter than asked for, because the memory or the disk is scarce.
    pub(crate) fn note_short_history(&self, scarce: &str, bytes_per_replica: u64) {
        self.update(|own| {
            if !own.shortens_history() {
                tracing::warn!(bytes_per_replica, "the {scarce} is nearly full; the oldest history is dropped");
            }
            // Each change of the condition is news in a large cluster.
            if own.history_shortened_ms.is_none_or(|at| own.runs_ms.saturating_sub(at) >= SHORTENED_TOLD_EVERY_MS) {
                own.history_shortened_ms = Some(own.runs_ms);
            }
        });
    }

    pub(crate) fn new(hearsay: Arc<Hearsay>) -> Self {
        Self { hearsay, ..Self::default() }
    }

    /// The version of the map that a node has told, if it has told one after `since`.
    pub(crate) fn map_version(&self, node: NodeId, since: Instant) -> Option<u64> {
        self.others.lock().get(&node).filter(|(at, _)| *at > since)?.1.map_version
    }

    /// The condition of another node, or of this one, for the news. See [`Self::of`].
    pub(crate) fn to_pass_on(&self, node: Option<NodeId>, is_heard: bool) -> Option<Condition> {
        let mut condition = match node {
            None => self.own.lock().clone(),
            Some(node) if is_heard => self.told_by(node, Condition::clone)?,
            Some(node) => self.of_silent(node)?,
        };
        // These change all the time, and each change would be news.
        if let Some(ms) = condition.checks.as_mut().and_then(|checks| checks.whole_at_ms.as_mut()) {
            *ms -= *ms % CHECK_TIME_STEP_MS;
        }
        Some(Condition { map_version: None, memory: None, write_allowance: None, log_next_frame: 0, ..condition })
    }

    /// What is known of a silent node: what it told lately, and how far it has come if it reads its log.
    fn of_silent(&self, node: NodeId) -> Option<Condition> {
        let progress = self.starts.progress(node).map(Into::into);
        let told =
            self.others.lock().get(&node).filter(|(at, _)| at.elapsed() < REMEMBERED).map(|(_, told)| told.clone());
        let told = told.or_else(|| progress.map(|_| Condition::default()))?;
        Some(Condition { progress, ..told })
    }

    /// For how long the start of a node has stood still, if it sends pings but does not get its replicas open. The planner treats
    /// it as absent.
    pub(crate) fn stalled_for(&self, node: NodeId) -> Option<Duration> {
        let progress = Progress::from(self.told_by(node, |told| told.progress)??);
        (progress.is_start() && !progress.advances()).then(|| Duration::from_millis(progress.still_ms))
    }

    /// Calls `look` with the latest condition of another node. `None` if it has told none.
    pub(crate) fn told_by<T>(&self, node: NodeId, look: impl FnOnce(&Condition) -> T) -> Option<T> {
        self.others.lock().get(&node).map(|(_, condition)| look(condition))
    }

    /// Calls `look` with the condition of this node.
    pub(crate) fn told_here<T>(&self, look: impl FnOnce(&Condition) -> T) -> T {
        look(&self.own.lock())
    }

    /// Whether another node has said that its disk hangs.
    pub(crate) fn is_hung(&self, node: NodeId) -> bool {
        self.told_by(node, |told| told.hung_since_ms.is_some()) == Some(true)
    }

    /// For how long another node has run without its files. The planner treats it as absent.
    pub(crate) fn without_files_for(&self, node: NodeId) -> Option<Duration> {
        self.told_by(node, |told| {
            let since_ms = told.hung_since_ms.filter(|_| told.host_faults.contains_key(Kind::FilesLost.name()))?;
            Some(Duration::from_millis(told.runs_ms.saturating_sub(since_ms)))
        })?
    }

    /// Whether this node, `me`, does not hear another one, or another one does not hear it.
    pub(crate) fn misses_a_link(&self, me: NodeId) -> bool {
        let misses_others = !self.own.lock().unheard.is_empty();
        let misses_me = |(at, told): &(Instant, Condition)| told.unheard.contains(&me.0) && at.elapsed() < REMEMBERED;
        misses_others || self.others.lock().values().any(misses_me)
    }

    /// Changes the condition of this node.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Condition)) {
        change(&mut self.own.lock());
    }

    /// The condition of this node, for the others.
    pub(crate) fn encode(&self) -> Vec<u8> {
        self.own.lock().encode_to_vec()
    }

    /// Drops the conditions of the nodes that have left the map.
    pub(crate) fn forget(&self, is_forgotten: &dyn Fn(NodeId) -> bool) {
        self.others.lock().retain(|node, _| !is_forgotten(*node));
    }

    /// Takes the condition of another node.
    pub(crate) fn receive(&self, from: NodeId, told: &[u8]) {
        self.starts.forget(from);
        match Condition::decode(told) {
            Ok(condition) => drop(self.others.lock().insert(from, (Instant::now(), condition))),
            Err(error) => {
                tracing::error!(%from, %error, "the status message of a node cannot be decoded; it is ignored")
            }
        }
    }

    /// The latest time that a node has reported of a partition, in milliseconds since 1970. 0 if none lies in the future.
    pub(crate) fn latest_partition_ms(&self) -> u64 {
        let latest = |condition: &Condition| condition.ahead.first().map_or(0, |one| one.time_ms);
        let mut known = latest(&self.own.lock());
        self.hearsay.for_each(|news| known = known.max(news.condition.as_ref().map_or(0, latest)));
        self.others.lock().values().map(|(_, condition)| latest(condition)).fold(known, u64::max)
    }

    /// What this node tells of itself.
    pub(crate) fn own(&self) -> NodeFacts {
        NodeFacts { unheard: None, ..self.own.lock().facts() }
    }

    /// The nodes that have the port of etcd's API. `me` is this node.
    pub(crate) fn etcd_ports(&self, me: NodeId) -> BTreeSet<NodeId> {
        let with_port = |id: NodeId, condition: &Condition| (condition.has_etcd_port == Some(true)).then_some(id);
        let mut nodes = BTreeSet::from_iter(with_port(me, &self.own.lock()));
        nodes.extend(self.others.lock().iter().filter_map(|(id, (_, condition))| with_port(*id, condition)));
        self.hearsay
            .for_each(|news| nodes.extend(news.condition.as_ref().and_then(|of| with_port(NodeId(news.node), of))));
        nodes
    }

    /// The names without a user that have lately used the default store of etcd's API, at any node.
    pub(crate) fn unknown_names(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        self.for_each_recent(|condition| names.extend(condition.unknown_names.keys().cloned()));
        names
    }

    /// The rows for which many transactions wait, at any node.
    pub(crate) fn busy_rows(&self) -> BTreeMap<PartitionId, bytes::Bytes> {
        let mut rows = BTreeMap::new();
        self.for_each_recent(|condition| {
            rows.extend(condition.busy_rows.iter().map(|row| (PartitionId(row.partition), row.key.clone())));
        });
        rows
    }

    /// Calls `look` with the condition of this node, and with those that it has lately heard of.
    fn for_each_recent(&self, mut look: impl FnMut(&Condition)) {
        look(&self.own.lock());
        self.others.lock().values().filter(|(at, _)| at.elapsed() < REMEMBERED).for_each(|(_, told)| look(told));
        self.hearsay.for_each(|news| news.condition.iter().for_each(&mut look));
    }

    /// For each group, the members that its leader has lately found behind.
    pub(crate) fn behind(&self) -> BTreeMap<PartitionId, BTreeSet<NodeId>> {
        let mut told = self.own.lock().behind.clone();
        let others = self.others.lock();
        let recent = others.values().filter(|(at, _)| at.elapsed() < REMEMBERED);
        told.extend(recent.flat_map(|(_, condition)| condition.behind.iter().cloned()));
        let mut behind = BTreeMap::<PartitionId, BTreeSet<NodeId>>::new();
        for GroupBehind { group, nodes } in told {
            behind.entry(PartitionId(group)).or_default().extend(nodes.into_iter().map(NodeId));
        }
        behind
    }

    /// What the placement driver has told of a node. `None` if there are no valid news.
    pub(crate) fn by_hearsay(&self, node: NodeId) -> Option<NodeFacts> {
        self.hearsay.of(node, |news, age| {
            let aged = |told: &Condition| Condition {
                runs_ms: told.runs_ms.saturating_add(age.as_millis() as u64),
                ..told.clone()
            };
            news.condition.as_ref().map_or_else(NodeFacts::default, |told| aged(told).facts())
        })
    }

    /// What another node has told, if it `is_heard` or has fallen silent only lately.
    pub(crate) fn of(&self, node: NodeId, is_heard: bool) -> NodeFacts {
        let known =
            if is_heard { self.told_by(node, Condition::facts) } else { self.of_silent(node).map(|told| told.facts()) };
        known.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_condition_arrives_as_it_was_told() {
        let (here, there) = (Conditions::default(), Conditions::default());
        let behind = BTreeMap::from([(PartitionId(7), BTreeSet::from([NodeId(3)]))]);
        here.update(|own| {
            own.runs_ms = 5;
            own.slow_sync_ms = Some(900);
            own.set_others([NodeId(4)].into_iter(), &behind);
        });
        there.receive(NodeId(1), &here.encode());
        let known = there.of(NodeId(1), true);
        assert_eq!(known.unheard, Some([NodeId(4)].into()));
        assert_eq!((&known.behind, known.runs_ms, known.slow_sync_ms), (&behind, 5, Some(900)));
        assert_eq!([here.behind(), there.behind()], [behind.clone(), behind.clone()]);
        tokio::time::advance(REMEMBERED).await;
        assert_eq!(there.behind(), BTreeMap::new());
        assert_eq!(there.of(NodeId(1), false), NodeFacts::default());
        there.receive(NodeId(1), b"\xff");
        assert_eq!(there.of(NodeId(1), true), known, "damaged bytes change nothing");
    }

    #[tokio::test(start_paused = true)]
    async fn few_and_short_unknown_names_are_told_until_they_are_no_longer_used() {
        let here = Conditions::default();
        let there = Conditions::default();
        here.update(|own| {
            own.note_unknown_name(&"€".repeat(1_000));
            (0..100).for_each(|number| own.note_unknown_name(&number.to_string()));
        });
        there.receive(NodeId(1), &here.encode());
        let names = there.unknown_names();
        assert!(names.len() == 8 && names.contains(&"€".repeat(21)), "{names:?}");
        here.update(|own| {
            own.runs_ms += 3_000_000;
            own.note_unknown_name("3");
            own.runs_ms += 3_000_000;
            own.expire_unknown_names();
        });
        assert_eq!(here.unknown_names(), ["3".to_owned()].into());
    }
}
