//! Changes on their way to a file.

use meridian_base::key::Version;
use meridian_proto::v1;
use std::collections::VecDeque;

/// The changes of one keyspace that were read, and are not stored yet.
pub(super) struct Pending {
    /// The id of its frames.
    keyspace: u64,
    /// All changes up to this version were read.
    pub(super) resolved: Version,
    pub(super) batches: VecDeque<Vec<v1::RowChange>>,
}

impl Pending {
    pub(super) const fn new(keyspace: u64, resolved: Version) -> Self {
        Self { keyspace, resolved, batches: VecDeque::new() }
    }

    /// Takes the changes up to a version, as at least one frame.
    pub(super) fn take(&mut self, until: Version) -> Vec<(u64, Vec<v1::RowChange>)> {
        let mut frames = Vec::new();
        while let Some(mut batch) = self.batches.pop_front() {
            let later = batch.split_off(batch.partition_point(|change| change.version <= until));
            frames.push((self.keyspace, batch));
            if !later.is_empty() {
                self.batches.push_front(later);
                break;
            }
        }
        if frames.is_empty() { vec![(self.keyspace, Vec::new())] } else { frames }
    }
}
