//! Finds the rows for which many transactions wait at the leaders on this node, and puts them into its condition.

use crate::{Node, peers::condition::BusyRow};
use bytes::Bytes;
use meridian_base::key::PartitionId;
use std::collections::BTreeMap;

/// A row is busy if this many transactions wait for it.
const WAITERS_MIN: usize = 8;
/// It is reported when that was so in this many looks more than it was not. So a burst is no finding, and a lull does not end one.
const LOOKS_MIN: u32 = 5;
/// Most rows in the condition.
const REPORTED_MAX: usize = 4;
/// Longer keys are shortened to this many bytes, because each ping carries them.
const KEY_BYTES_MAX: usize = 128;

/// A partition with a busy row.
struct Seen {
    /// It follows the looks until it is reported. Later changes would be news in a large cluster.
    key: Bytes,
    /// Rises with each look that finds a busy row, and falls with each other one.
    score: u32,
    is_reported: bool,
}

#[derive(Default)]
pub(super) struct BusyRows(BTreeMap<PartitionId, Seen>);

impl BusyRows {
    /// To be called about once a second.
    pub(super) fn look(&mut self, node: &Node) {
        let partitions = node.partitions();
        let busiest = partitions.iter().filter_map(|here| Some((here.id, here.busiest_row()?)));
        self.note(
            busiest.filter(|(_, (_, waiters))| *waiters >= WAITERS_MIN).map(|(id, (key, _))| (id, key)).collect(),
        );
        node.conditions.update(|own| own.busy_rows = self.reported());
    }

    fn note(&mut self, busy: BTreeMap<PartitionId, Bytes>) {
        self.0.retain(|id, seen| {
            seen.score -= u32::from(!busy.contains_key(id));
            seen.score > 0
        });

        for (id, key) in busy {
            let seen = self.0.entry(id).or_insert(Seen { key: Bytes::new(), score: 0, is_reported: false });
            if !seen.is_reported {
                seen.key = Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]);
            }
            seen.score = (seen.score + 1).min(2 * LOOKS_MIN);
            seen.is_reported |= seen.score >= LOOKS_MIN;
        }
    }

    fn reported(&self) -> Vec<BusyRow> {
        let reported = self.0.iter().filter(|(_, seen)| seen.is_reported).take(REPORTED_MAX);
        reported.map(|(id, seen)| BusyRow { partition: id.0, key: seen.key.clone() }).collect()
    }
}

impl Node {
    /// The partitions in which many transactions wait for one row, at any node, each with the beginning of that key.
    #[must_use]
    pub fn busy_rows(&self) -> BTreeMap<PartitionId, Bytes> {
        self.conditions.busy_rows()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the row is reported after these looks. `x` stands for one that finds it busy.
    fn is_reported(looks: &str) -> bool {
        let mut rows = BusyRows::default();
        for look in looks.chars() {
            rows.note((look == 'x').then(|| (PartitionId(1), "total".into())).into_iter().collect());
        }
        !rows.reported().is_empty()
    }

    #[test]
    fn a_burst_is_not_reported_and_a_lull_does_not_end_a_report() {
        assert!(!is_reported("xxxx") && !is_reported("xx..xx..xx..xx"));
        assert!(is_reported("xxxxx") && is_reported("xxx.xxx") && is_reported("xxxxx...."));
        assert!(!is_reported(&format!("{}..........", "x".repeat(100))));
    }
}
