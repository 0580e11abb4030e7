//! Chooses the newest replica for each position of a keyspace.
//!
//! Replicas of different partitions overlap if one has applied a split or a merge and the other has not. The one that has
//! got the positions also got the highest version of the one that gave them. So the replica with the higher version is
//! the newer one.

use super::directory::Found;
use bytes::Bytes;
use meridian_base::key::{KeyspaceId, PartitionId, Span};
use meridian_kv as kv;
use meridian_placement::{Map, map::DRIVER_KEYSPACE};
use meridian_raft::LogPosition;
use std::{cmp::Reverse, collections::BTreeMap};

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

/// Returns pieces that do not overlap, and the positions that no replica has. The logs of the pieces begin at `index`.
pub(super) fn choose(map: &Map, mut replicas: Vec<Found>, index: u64) -> (Vec<Piece>, Vec<(KeyspaceId, Span)>) {
    let keyspaces = map.keyspaces().keys().filter(|id| **id != DRIVER_KEYSPACE);
    let mut gaps: BTreeMap<(KeyspaceId, Bytes), Span> =
        keyspaces.map(|id| ((*id, Bytes::new()), Span::all())).collect();
    replicas.sort_by_key(|found| {
        Reverse((found.store.last_version(), found.store.sealed().is_none(), found.store.epoch()))
    });
    let mut pieces = Vec::new();
    for Found { id, keyspace, last, store, .. } in replicas {
        let epoch = map.partition(id).map_or(0, |known| known.epoch.bounds).max(store.epoch()) + 1;
        let piece = |mut store: kv::Store, span, id| {
            store.reset_bounds(index, span, epoch);
            Piece { keyspace, store, id, last }
        };
        let mut spans = fill(&mut gaps, keyspace, store.span());
        let Some(first) = spans.pop() else { continue };
        pieces.extend(spans.into_iter().map(|span| piece(store.copy(), span, None)));
        pieces.push(piece(store, first, Some(id)));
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

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start.into(), (!end.is_empty()).then(|| end.into()))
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
