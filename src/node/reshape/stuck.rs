//! Tells clients and the doctor of a split or merge that does not end, and of a child that has no rows.
//!
//! Each member of the partition looks for itself, because only it knows what its replicas have applied.

use super::{donors, last_copies};
use crate::Node;
use meridian_base::{
    error::Error,
    key::{PartitionId, SEED_INDEX},
};
use meridian_placement::{MergeTask, Partition, diagnosis::Kind};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A split takes milliseconds, and a merge is cancelled after two seconds. This also allows for some elections.
const STUCK_AFTER: Duration = Duration::from_secs(15);

/// The partitions that wait, with the epoch of their bounds, and since when.
#[derive(Default)]
pub(crate) struct StuckChanges(BTreeMap<(PartitionId, u64), Instant>);

impl StuckChanges {
    /// To be called about once a second.
    pub(crate) fn look(&mut self, node: &Node) {
        let map = node.routing.map();
        let before = std::mem::take(&mut self.0);
        let mut cause = None;
        for partition in map.partitions_on(node.id()) {
            let Some(why) = why_waiting(node, partition) else { continue };
            let key = (partition.id, partition.epoch.bounds);
            let since = before.get(&key).copied().unwrap_or_else(Instant::now);
            self.0.insert(key, since);
            if since.elapsed() >= STUCK_AFTER {
                cause.get_or_insert(why);
            }
        }
        node.set_host_fault(Kind::ChangeStuck, cause.as_deref());
    }
}

impl Node {
    /// Completes the error for a key that the replica of a partition does not own. It gets a hint, and names a pending split.
    #[must_use]
    pub fn not_owned(&self, id: PartitionId, mut error: Error) -> Error {
        let map = self.routing.map();
        if let Some(split) = map.partition(id).and_then(|known| known.split.as_ref()) {
            let child = split.child;
            let advice = "if this lasts, see `meridian cluster doctor`";
            error.message = format!("{id} is being split, and the new {child} does not serve yet; {advice}").into();
        }
        error.hint(self.hint(id))
    }
}

/// What the clients of a partition wait for. The sentence ends with the command that helps if no node returns.
fn why_waiting(node: &Node, partition: &Partition) -> Option<String> {
    let id = partition.id;
    let here = node.partition(id)?;
    let with_command = |why: String, lost: PartitionId| Some(format!("{why} (`meridian partition recover {lost}`)"));

    // Before the split is in its log, the partition serves all its keys.
    if let Some(split) = partition.split.as_ref().filter(|_| here.epoch() > partition.epoch.bounds) {
        let child = split.child;
        if node.partition(child).is_some_and(|new| new.group().applied().index > SEED_INDEX) {
            return Some(format!("{id} is split, and the new {child} waits for its quorum or the placement driver"));
        }
        return with_command(format!("{id} is split, and the new {child} has no quorum"), child);
    }
    if let Some(merge) = partition.merge.as_ref().filter(|merge| merge.task == MergeTask::Seal) {
        let left = merge.with;
        return with_command(format!("{id} waits until {left} completes or cancels their merge"), left);
    }

    // An empty replica knows no leader before its snapshot has arrived, which can take long. The node knows that leader from its notice.
    let is_led = node.routing.leader(id).is_some_and(|leader| last_copies::is_in_contact(node, leader.node));
    if partition.is_new_child() && donors::is_empty(&here) && !is_led {
        return with_command(format!("{id} has no rows here, and no leader sends them"), id);
    }

    // A recovery has ended the change in the map, and has then failed. A leader that still replays its log is only slow.
    let has_applied_all = || here.group().applied().index == here.group().last_log().index;
    let is_stranded = here.group().is_leader() && has_applied_all() && here.epoch() < partition.epoch.bounds;
    is_stranded.then(|| format!("the log of {id} lacks its last split or merge")).and_then(|why| with_command(why, id))
}
