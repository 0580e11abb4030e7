//! Merges the changes of several partitions by version, for an ordered watch.
//!
//! Pure. A change waits here until every partition has sent all its changes up to that version. Then no earlier change can
//! come any more, and no other change of the same transaction. Quiet partitions send nothing by themselves, so they are
//! asked to reach the *wanted* version.
//!
//! Example: partition A has sent versions 7 and 9, and B is quiet at 3. The watch wants 9. B answers that it has no change
//! up to 9, and both changes are returned.
//!
//! The changes of one version are a *group*. The deletion of a range can make one of millions of rows. So a group that fills the
//! buffer is returned in pieces, by key, unless the watcher needs whole groups.
//!
//! Invariant: if a batch ends within a group, another change of that group waits.

use super::watch::{after, behind, complete, follows, rank};
use bytes::Bytes;
use meridian_base::{
    invariant,
    key::{Version, successor},
};
use meridian_proto::v1::{ChangesPosition, RowChange};
use prost::Message as _;
use std::collections::BTreeMap;

/// While this many bytes wait, only the partitions that are furthest behind are asked. Answers that are on their way still
/// come: two pages of each partition at most.
const WAITING_BYTES_MAX: usize = 8 << 20;
/// A batch ends with the version at which it has this many bytes.
const BATCH_BYTES: usize = 1 << 20;

/// The changes of an ordered watch that cannot be returned yet.
#[derive(Debug)]
pub(crate) struct Order {
    waiting: BTreeMap<(Version, Bytes), RowChange>,
    bytes: usize,
    /// All changes up to here were returned, or lie before the beginning of the watch.
    pub(crate) returned: ChangesPosition,
    /// The version that all partitions are asked to reach.
    pub(crate) wanted: Version,
    /// No later change is returned.
    pub(crate) end: Version,
    has_whole_groups: bool,
    /// While memory is scarce, any waiting change counts as a full buffer, but groups stay whole.
    pub(crate) saves_memory: bool,
}

impl Order {
    /// Begins behind a position.
    pub(crate) fn new(returned: ChangesPosition, has_whole_groups: bool) -> Self {
        let wanted = complete(&returned);
        Self {
            waiting: BTreeMap::new(),
            bytes: 0,
            wanted,
            returned,
            end: Version::MAX,
            has_whole_groups,
            saves_memory: false,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes the changes of one answer.
    pub(crate) fn add(&mut self, changes: Vec<RowChange>) {
        for change in changes.into_iter().filter(|change| follows(change, &self.returned)) {
            self.bytes += bytes_of(&change);
            self.waiting.insert((change.version, change.key.clone()), change);
        }
    }

    /// Returns the next changes. All partitions have sent those up to `lowest`.
    pub(crate) fn take(&mut self, lowest: &ChangesPosition) -> Vec<RowChange> {
        let groups = self.take_groups(complete(lowest));
        if groups.is_empty() && self.is_full() && !self.has_whole_groups { self.take_piece(lowest) } else { groups }
    }

    /// Takes the changes up to `lowest` of a group that is not complete. The last one stays, so that the group has an end.
    fn take_piece(&mut self, lowest: &ChangesPosition) -> Vec<RowChange> {
        let known = self.waiting.values().take_while(|change| !follows(change, lowest)).count();
        let piece: Vec<RowChange> = (1..known).filter_map(|_| Some(self.waiting.pop_first()?.1)).collect();
        self.bytes -= piece.iter().map(bytes_of).sum::<usize>();

        if let Some(last) = piece.last() {
            self.returned = behind(last);
            invariant!(self.is_within_group(), "the end of a group comes with a change");
        }
        piece
    }

    /// Whether more changes have the version of the last one that was returned.
    pub(crate) fn is_within_group(&self) -> bool {
        self.waiting.first_key_value().is_some_and(|((version, _), _)| *version == self.returned.version)
    }

    const fn is_full(&self) -> bool {
        self.bytes >= WAITING_BYTES_MAX
    }

    fn take_groups(&mut self, resolved: Version) -> Vec<RowChange> {
        let (mut until, mut changes, mut bytes) = (resolved.min(self.end), Vec::new(), 0);
        while let Some(first) = self.waiting.first_entry().filter(|first| first.key().0 <= until) {
            let change = first.remove();
            bytes += bytes_of(&change);
            if bytes >= BATCH_BYTES {
                until = change.version;
            }
            changes.push(change);
        }
        self.bytes -= bytes;
        if rank(&after(until)) > rank(&self.returned) {
            self.returned = after(until);
        }
        changes
    }

    /// The version to want next, if all partitions have reached the last one and changes wait for a later one.
    pub(crate) fn next_wanted(&self, resolved: Version) -> Option<Version> {
        let ((newest, _), _) = self.waiting.last_key_value()?;
        (self.wanted <= resolved && resolved < *newest).then_some(*newest)
    }

    /// Partitions that have sent all changes up to this position are not asked for more now.
    pub(crate) fn enough(&self, lowest: &ChangesPosition) -> ChangesPosition {
        let has_enough = self.is_full() || self.saves_memory && !self.is_empty();
        match &lowest.key {
            _ if !has_enough => after(self.end),
            Some(key) if !self.has_whole_groups => ChangesPosition { key: Some(successor(key)), ..*lowest },
            None if !self.has_whole_groups => ChangesPosition { version: lowest.version + 1, key: Some(Bytes::new()) },
            _ => after(self.end.min(complete(lowest).saturating_add(1))),
        }
    }
}

fn bytes_of(change: &RowChange) -> usize {
    size_of::<RowChange>() + change.encoded_len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(all: &[(Version, &'static str)], value_bytes: usize) -> Vec<RowChange> {
        let value = Bytes::from(vec![0; value_bytes]);
        let change = |&(version, key): &(Version, &'static str)| RowChange {
            key: key.into(),
            version,
            value: value.clone(),
            ..Default::default()
        };
        all.iter().map(change).collect()
    }

    #[test]
    fn with_scarce_memory_only_the_last_partitions_are_asked_and_groups_stay_whole() {
        let mut order = Order::new(after(4), false);
        order.saves_memory = true;
        assert_eq!(order.enough(&after(4)), after(Version::MAX));

        order.add(changes(&[(7, "a"), (7, "b"), (7, "c")], 0));
        assert_eq!(order.enough(&after(5)), ChangesPosition { version: 6, key: Some(Bytes::new()) });
        assert_eq!(order.take(&ChangesPosition { version: 7, key: Some("c".into()) }), []);
        assert_eq!((order.take(&after(7)).len(), order.bytes()), (3, 0));
    }

    #[test]
    fn changes_wait_for_the_partition_that_is_furthest_behind() {
        let mut order = Order::new(after(4), false);
        order.add(changes(&[(4, "before"), (7, "z"), (9, "y")], 0));
        assert_eq!((order.take(&after(3)), order.next_wanted(3), &order.returned), (vec![], None, &after(4)));
        assert_eq!((order.take(&after(6)), order.next_wanted(6)), (vec![], Some(9)));
        order.add(changes(&[(7, "a"), (8, "b")], 0));
        assert_eq!(order.take(&after(8)), changes(&[(7, "a"), (7, "z"), (8, "b")], 0));
        assert_eq!(order.returned, after(8));
    }

    #[test]
    fn a_full_buffer_stops_partitions_that_are_ahead_and_no_batch_ends_within_a_version() {
        let mut order = Order::new(after(1), true);
        order.add(changes(&[(5, "a"), (5, "b"), (6, "c")], 3 << 20));
        assert_eq!(order.enough(&after(2)), after(3));
        assert_eq!((order.take(&after(9)).len(), &order.returned), (2, &after(5)));
        assert_eq!(order.enough(&after(9)), after(Version::MAX));
    }

    #[test]
    fn a_group_that_fills_the_buffer_comes_in_pieces_unless_it_must_be_whole() {
        let within = |key: &'static str| ChangesPosition { version: 5, key: Some(key.into()) };
        let keys = |changes: Vec<RowChange>| changes.into_iter().map(|change| change.key).collect::<Vec<_>>();
        let filled = |has_whole_groups| {
            let mut order = Order::new(after(1), has_whole_groups);
            order.add(changes(&[(5, "a"), (5, "b"), (5, "c"), (5, "x"), (5, "y")], 3 << 20));
            order
        };
        assert!(filled(true).take(&within("c")).is_empty());

        let mut order = filled(false);
        assert_eq!(keys(order.take(&within("c"))), ["a", "b"]);
        assert_eq!((&order.returned, order.is_within_group()), (&within("b"), true));
        assert_eq!(order.enough(&within("c")), within("c\0"), "the partition of x and y is not asked");
        assert_eq!(keys(order.take(&after(5))), ["c", "x", "y"]);
        assert!(!order.is_within_group());
    }
}
