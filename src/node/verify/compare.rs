//! Compares the replicas of this node with those of the others: each minute, and soon after one was opened.
//!
//! Each node judges for itself and stops only its own replicas, so no leader is needed or trusted. A comparison has rounds of one
//! question to each other node. One round settles an idle group, and two or three settle a busy one.

use super::{
    digests::{self, Digests, OfReplica},
    rebuild,
    verdict::{Samples, Verdict},
};
use crate::{
    damage::{
        runs::Checked,
        stopped::{Cause, Key},
    },
    parts::Node,
};
use futures_util::future::join_all;
use meridian_base::{
    key::{DRIVER, NodeId, PartitionId, Replica},
    words::counted,
};
use meridian_env as env;
use meridian_placement::{Partition, Phase};
use meridian_raft::AnyGroup;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// Pause between two looks for replicas that are new, or whose last comparison was not clear.
const LOOK_FOR_NEW_EVERY: Duration = Duration::from_secs(3);
/// A replica that lags by more than this is left out.
const COMPARISON_MAX: Duration = Duration::from_secs(10);
/// The pause between two rounds doubles from the first of these to the second.
const ROUND_PAUSE_MIN: Duration = Duration::from_millis(20);
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Most groups in one comparison, so that its messages stay short.
const GROUPS_AT_ONCE: usize = 1_000;

/// Compares for as long as the node runs.
pub(super) async fn run(node: Weak<Node>) {
    let Some(damage) = node.upgrade().map(|this| Arc::clone(&this.damage)) else { return };
    let every = Duration::from_millis(damage.settings.every_ms);
    // The replicas that have agreed with a majority since `cleared`.
    let mut confirmed = BTreeSet::new();
    let mut cleared = Instant::now();
    loop {
        let _either = timeout(LOOK_FOR_NEW_EVERY.min(every), damage.compare_now.notified()).await;
        let Some(this) = node.upgrade().filter(|this| !this.is_stopping()) else { return };
        let run = damage.runs.lock().latest();
        let is_asked = run > damage.runs.lock().compared.run;
        if is_asked || cleared.elapsed() >= every {
            confirmed.clear();
            cleared = Instant::now();
        }
        let checked = compare_all(&this, &mut confirmed).await;
        if is_asked {
            damage.runs.lock().compared = Checked { run, ..checked };
        }
    }
}

/// Compares the replicas that are not `confirmed`, and adds those that agree with a majority.
async fn compare_all(node: &Node, confirmed: &mut BTreeSet<Replica>) -> Checked {
    node.damage.differences.lock().retain(|id, _| node.replicas.any(*id).is_some());
    let map = node.routing.map();
    if map.version() > 0 {
        let is_here = |(id, replica): &Key| {
            map.partition(*id)
                .and_then(|partition| partition.replica_on(node.id()))
                .is_some_and(|own| own.id == *replica)
        };
        node.damage.doubts.change(|doubted| doubted.retain(is_here));
    }
    save_doubts(node);

    let is_due = |partition: &&Partition| partition.replica_on(node.id()).is_some_and(|own| !confirmed.contains(&own));
    let due: Vec<&Partition> = map.partitions_on(node.id()).filter(is_due).collect();
    let mut incomplete = Vec::new();
    let mut amount = 0;
    for some in due.chunks(GROUPS_AT_ONCE) {
        let begun = some.iter().filter_map(|partition| Some((partition.id, Comparison::begin(node, partition)?)));
        for ended in compare(node, begun.collect()).await {
            amount += 1;
            let Verdict::Equal(equal) = ended.verdict() else { continue };
            let are_all_equal = ended.partition.members.iter().all(|member| equal.contains(member));
            confirmed.extend(ended.is_majority(&equal).then(|| ended.own.replica()));
            incomplete.extend((!are_all_equal).then_some(ended.partition.id));
        }
    }
    let obstacle = incomplete.first().map(|first| {
        format!("not all members could be compared for {}, such as {first}", counted(incomplete.len(), "partition"))
    });
    Checked { run: 0, amount, obstacle }
}

/// After a failure, the next comparison tries again.
fn save_doubts(node: &Node) {
    let doubts = &node.damage.doubts;
    if doubts.is_unsaved()
        && node.lost_files().is_none()
        && let Err(error) = env::blocking(|| doubts.save(&*node.storage().engine))
    {
        tracing::warn!(%error, "the list of replicas that differ was not stored");
    }
}

/// The comparison of one group.
struct Comparison<'a> {
    partition: &'a Partition,
    own: AnyGroup,
    /// This replica, and the members that have answered each question so far.
    answering: BTreeSet<Replica>,
    samples: Samples,
}

impl<'a> Comparison<'a> {
    fn begin(node: &Node, partition: &'a Partition) -> Option<Self> {
        let own =
            node.replicas.any(partition.id).filter(|own| partition.replica_on(node.id()) == Some(own.replica()))?;
        let has_state = partition.phase == Phase::Active && node.replicas.status(partition.id)?.applied.index > 0;
        let alive = partition.members.iter().copied().filter(|member| node.liveness.is_alive(member.node));
        let answering = alive.chain([own.replica()]).collect();
        has_state.then(|| Self { partition, own, answering, samples: Samples::default() })
    }

    fn verdict(&self) -> Verdict {
        self.samples.judge(self.own.replica(), &self.partition.members)
    }

    /// Whether another round would tell nothing new.
    fn is_settled(&self) -> bool {
        match self.verdict() {
            Verdict::Minority(..) => true,
            Verdict::Equal(heard) | Verdict::Disputed(heard) => {
                heard.is_superset(&self.answering) || !self.answering.contains(&self.own.replica())
            }
        }
    }

    /// Whether these replicas include a majority of the members.
    fn is_majority(&self, replicas: &BTreeSet<Replica>) -> bool {
        let members = &self.partition.members;
        members.iter().filter(|member| replicas.contains(member)).count() > members.len() / 2
    }

    fn conclude(&self, node: &Node) {
        let id = self.partition.id;
        let key = (id, self.own.replica().id);
        let (is_doubted, differing) = match self.verdict() {
            Verdict::Minority(index, wrong) if wrong.contains(&self.own.replica()) => {
                let what = format!("the state of {id} differs from that of a majority, at log index {index}");
                rebuild::stop(node, &self.own, Cause::Differs, &what);
                (true, None)
            }
            Verdict::Minority(_, wrong) => (false, Some(wrong)),
            Verdict::Disputed(_) => (true, Some(Vec::new())),
            // The replica from which it has differed may only be absent.
            Verdict::Equal(equal) if !self.is_majority(&equal) && node.damage.doubts.has(|| key) => {
                (true, Some(Vec::new()))
            }
            Verdict::Equal(_) => (false, None),
        };

        // The driver has no rows. Without it, no failed node would be replaced.
        if is_doubted && id != DRIVER && !rebuild::is_test_of_checkers() {
            node.damage.doubts.change(|doubted| doubted.extend([key]));
            node.partition(id).iter().for_each(|here| here.watchers().wake_all());
        } else {
            node.damage.doubts.change(|doubted| doubted.retain(|other| *other != key));
        }

        let mut differences = node.damage.differences.lock();
        if differences.remove(&id).is_none()
            && let Some(minority) = &differing
        {
            tracing::error!(partition = %id, ?minority, "{}: replicas differ", meridian_telemetry::DAMAGE_FOUND);
        }
        differences.extend(differing.map(|minority| (id, minority)));
    }
}

/// Asks in rounds, and concludes each comparison as soon as it is settled.
async fn compare<'a>(node: &Node, mut open: BTreeMap<PartitionId, Comparison<'a>>) -> Vec<Comparison<'a>> {
    let began = Instant::now();
    let mut pause = ROUND_PAUSE_MIN;
    let mut ended = Vec::new();
    loop {
        ask_all(node, &mut open).await;
        for (id, comparison) in std::mem::take(&mut open) {
            if comparison.is_settled() || began.elapsed() >= COMPARISON_MAX {
                comparison.conclude(node);
                ended.push(comparison);
            } else {
                open.insert(id, comparison);
            }
        }
        save_doubts(node);
        if open.is_empty() {
            return ended;
        }
        sleep(pause).await;
        pause = ROUND_PAUSE_MAX.min(2 * pause);
    }
}

async fn ask_all(node: &Node, open: &mut BTreeMap<PartitionId, Comparison<'_>>) {
    let mut questions = BTreeMap::<NodeId, Digests>::new();
    for (id, comparison) in &*open {
        for replica in &comparison.answering {
            let asked =
                OfReplica { replica: replica.id.0, indexes: comparison.samples.indexes(), digests: BTreeMap::new() };
            questions.entry(replica.node).or_default().groups.insert(id.0, asked);
        }
    }
    let calls =
        questions.into_iter().map(|(to, question)| async move { Some((to, digests::ask(node, to, question).await?)) });
    let mut answers: BTreeMap<NodeId, Digests> = join_all(calls).await.into_iter().flatten().collect();
    for (id, comparison) in open {
        for replica in std::mem::take(&mut comparison.answering) {
            if let Some(told) = answers.get_mut(&replica.node).and_then(|answer| answer.groups.remove(&id.0)) {
                comparison.samples.add(replica, told.digests);
                comparison.answering.insert(replica);
            }
        }
    }
}
