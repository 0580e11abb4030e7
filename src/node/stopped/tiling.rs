//! Chooses the newest replica for each position of a keyspace.
//!
//! Replicas of different partitions overlap if one has applied a split or a merge and the other has not. The newest map
//! decides between them: see [`Age`]. Only between replicas of the same age, the higher version wins, because the partition
//! that got the positions also got the versions. Versions alone would be wrong: an entry that was never committed raises them, too.

use super::directory::Found;
use bytes::Bytes;
use meridian_base::key::{KeyspaceId, PartitionId, SEED_INDEX, Span};
use meridian_kv as kv;
use meridian_placement::{Map, map::DRIVER_KEYSPACE};
use meridian_raft::LogPosition;
use std::{
    cmp::{Ordering, Reverse},
    collections::BTreeMap,
};

/// The rows of an interval of a keyspace.
#[derive(Debug)]
pub struct Piece {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The rows. Its span is the interval.
    pub store: kv::Store,
    /// The partition that they come from, unless another piece has its id.
    pub(super) id: Option<PartitionId>,
    /// The last entry of that partition.
    pub(super) last: LogPosition,
}

/// How the bounds of a replica compare with the map, the oldest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Age {
    /// A split has made it, and neither the map nor an entry of its own shows that the split was committed. If the newest
    /// log of its parent lacks the split, the parent has these rows and all later ones.
    Unconfirmed,
    /// It lacks a split or a merge that the map has, or a map has removed it.
    Outdated,
    /// It has the bounds that the map has.
    Current,
    /// It has a split or a merge that the map lacks.
    Ahead,
}

fn age(map: &Map, found: &Found) -> Age {
    match map.partition(found.id).map(|known| found.store.epoch().cmp(&known.epoch.bounds)) {
        Some(Ordering::Less) => Age::Outdated,
        Some(Ordering::Equal) => Age::Current,
        Some(Ordering::Greater) => Age::Ahead,
        None if found.store.applied() <= SEED_INDEX => Age::Unconfirmed,
        None if found.known_from > map.version() || map.parent_of(found.id).is_some() => Age::Ahead,
        None => Age::Outdated,
    }
}

/// Returns pieces that do not overlap, and the positions that no replica has. The logs of the pieces begin at `index`.
/// `kept` are replicas that a map has removed.
pub(super) fn choose(
    map: &Map,
    replicas: Vec<Found>,
    kept: Vec<Found>,
    index: u64,
) -> (Vec<Piece>, Vec<(KeyspaceId, Span)>) {
    let keyspaces = map.keyspaces().keys().filter(|id| **id != DRIVER_KEYSPACE);
    let mut gaps: BTreeMap<(KeyspaceId, Bytes), Span> =
        keyspaces.map(|id| ((*id, Bytes::new()), Span::all())).collect();

    // A kept replica does not pass its id on, because a newer replica of its partition may have other positions.
    let current = replicas.into_iter().map(|found| (age(map, &found), Some(found.id), found));
    let mut replicas: Vec<_> = current.chain(kept.into_iter().map(|found| (Age::Outdated, None, found))).collect();
    replicas.sort_by_cached_key(|(age, _, found)| {
        Reverse((*age, found.store.last_version(), found.store.sealed().is_none(), found.store.epoch()))
    });

    let mut pieces = Vec::new();
    for (_, own_id, Found { id, keyspace, last, store, .. }) in replicas {
        let epoch = map.partition(id).map_or(0, |known| known.epoch.bounds).max(store.epoch()) + 1;
        let piece = |mut store: kv::Store, span, id| {
            store.reset_bounds(index, span, epoch);
            Piece { keyspace, store, id, last }
        };
        let mut spans = fill(&mut gaps, keyspace, store.span());
        let Some(first) = spans.pop() else { continue };
        pieces.extend(spans.into_iter().map(|span| piece(store.copy(), span, None)));
        pieces.push(piece(store, first, own_id));
    }
    (pieces, gaps.into_iter().map(|((keyspace, _), span)| (keyspace, span)).collect())
}

/// Takes `span` out of the gaps of a keyspace, which are found by their starts. Returns the parts that it fills, the last
/// one first.
fn fill(gaps: &mut BTreeMap<(KeyspaceId, Bytes), Span>, keyspace: KeyspaceId, span: &Span) -> Vec<Span> {
    let end = span.end.clone().map_or_else(|| (KeyspaceId(keyspace.0 + 1), Bytes::new()), |end| (keyspace, end));
    let touched = gaps.range((keyspace, Bytes::new())..end).rev().map(|(_, gap)| gap.clone());
    let touched: Vec<Span> = touched.take_while(|gap| gap.overlaps(span)).collect();
    for gap in &touched {
        gaps.remove(&(keyspace, gap.start.clone()));
        let before = Span::new(gap.start.clone(), Some(span.start.clone()));
        let after = span.end.clone().map(|end| Span::new(end, gap.end.clone()));
        let left = [before].into_iter().chain(after).filter(|left| !left.is_empty());
        gaps.extend(left.map(|left| ((keyspace, left.start.clone()), left)));
    }
    touched.iter().map(|gap| gap.intersect(span)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::Layout;

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start.into(), (!end.is_empty()).then(|| end.into()))
    }

    /// A replica with one entry, whose stamp is `time`.
    fn found(id: PartitionId, keyspace: KeyspaceId, (span, epoch): (Span, u64), time: u64) -> Found {
        let mut store =
            kv::Store::new(kv::StoreConfig { layout: Layout::Ordered, span: Span::all(), limits: Default::default() });
        store.reset_bounds(SEED_INDEX, span, epoch);
        let entry = kv::Entry::decode(&kv::Command { stamp: time, writes: Vec::new() }.encode()).unwrap();
        store.apply(SEED_INDEX + 1, &entry);
        Found { id, keyspace, last: LogPosition::default(), is_copying: false, known_from: 0, store }
    }

    #[test]
    fn the_map_decides_between_overlapping_replicas_and_not_their_times() {
        let state = crate::testing::formed_state();
        let map = state.map();
        let known = map.partition_table().values().find(|partition| partition.keyspace != DRIVER_KEYSPACE).unwrap();
        let (id, other, epoch) = (known.id, PartitionId(99), known.epoch.bounds);
        let whole = |epoch, time| found(id, known.keyspace, (Span::all(), epoch), time);
        let upper = |time| found(other, known.keyspace, (span("m", ""), epoch + 5), time);
        let owner_of_z = |replicas| {
            let pieces = choose(map, replicas, Vec::new(), 1_000).0;
            pieces.into_iter().find(|piece| piece.store.span().contains(b"z")).unwrap().id
        };
        assert_eq!(owner_of_z(vec![whole(epoch, 10), upper(20)]), Some(id), "the other one was merged into it");
        assert_eq!(owner_of_z(vec![whole(epoch + 1, 10), upper(20)]), Some(id));
        let newer_than_map = |found| Found { known_from: map.version() + 1, ..found };
        assert_eq!(owner_of_z(vec![whole(epoch, 20), newer_than_map(upper(10))]), Some(other), "it lacks the split");
        let mut unconfirmed = newer_than_map(upper(0));
        unconfirmed.store = kv::Store::new(kv::StoreConfig {
            layout: Layout::Ordered,
            span: span("m", ""),
            limits: Default::default(),
        });
        assert_eq!(owner_of_z(vec![whole(epoch, 0), unconfirmed]), Some(id), "the split was never committed");
    }

    #[test]
    fn an_older_replica_fills_only_what_newer_ones_have_left() {
        let (one, other) = (KeyspaceId(1), KeyspaceId(2));
        let mut gaps = BTreeMap::from([one, other].map(|id| ((id, Bytes::new()), Span::all())));
        assert_eq!(fill(&mut gaps, one, &span("g", "m")), [span("g", "m")]);
        assert_eq!(fill(&mut gaps, one, &span("h", "m")), []);
        assert_eq!(fill(&mut gaps, one, &span("c", "")), [span("m", ""), span("c", "g")]);
        assert_eq!(gaps.into_values().collect::<Vec<_>>(), [span("", "c"), Span::all()]);
    }
}
