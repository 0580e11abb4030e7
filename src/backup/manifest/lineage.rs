//! Tells from two maps where a recovery may have undone writes in between. Pure.
//!
//! A difference has only the rows with new versions, and a watch only the changes of a log. Neither shows that a partition
//! has gone back to an older replica. So such rows must be copied anew.
//!
//! A recovery raises the *generation* of a partition: the upper half of the epoch of its members. A split leaves it with the
//! left part, and the right part begins with generation 0. A merge loses the generation of the right partition. So the rows
//! of a merge are in doubt, too, unless the map says that nothing was recovered in between. Otherwise a
//! merge is trusted only if the map has changed too few times for a recovery and a merge.

use super::Binary;
use meridian_base::{
    key::{KeyspaceId, Span},
    plant::{Bug, planted},
};
use meridian_placement::{Map, recovery::INDEX_GAP, state::is_recovered_since};
use serde::{Deserialize, Serialize};

/// A recovery and a merge each change the map when they begin and when they end.
const CHANGES_OF_RECOVERY_AND_MERGE: u64 = 4;
/// The epoch of the bounds of a partition that was never split or merged.
const AS_CREATED: u64 = 1;
/// The weight of a partition. Each split gives half of it to either part.
const WEIGHT: u128 = 1 << 100;

/// The number that goes up with each recovery, from the epoch of a partition's members or from an index of its log.
pub(crate) const fn generation(index: u64) -> u64 {
    index / INDEX_GAP
}

/// The partitions of one keyspace in one map. It has none if they are not known, as in a backup of release 0.3.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Lineage {
    pub(crate) keyspace: u64,
    map_version: u64,
    /// In the order of their positions.
    partitions: Vec<Mark>,
    /// The positions for which the layers of a backup lack rows, or may have wrong ones.
    #[serde(default, skip_serializing_if = "Ranges::is_empty")]
    pub(crate) stale: Ranges,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Mark {
    id: u64,
    start: Binary,
    bounds: u64,
    generation: u64,
}

impl Lineage {
    /// A keyspace whose partitions are not known.
    pub(crate) fn unknown(keyspace: u64) -> Self {
        Self { keyspace, ..Self::default() }
    }

    pub(crate) fn of(keyspace: u64, map: &Map) -> Self {
        let marks = map.partitions_of(KeyspaceId(keyspace)).map(|partition| Mark {
            id: partition.id.0,
            start: Binary(partition.span.start.clone()),
            bounds: partition.epoch.bounds,
            generation: generation(partition.epoch.members),
        });
        Self { keyspace, map_version: map.version(), partitions: marks.collect(), stale: Ranges::default() }
    }

    pub(crate) fn without_stale(self) -> Self {
        Self { stale: Ranges::default(), ..self }
    }

    /// Goes on to a newer map, and adds the positions in doubt to `stale`. Returns whether there are any.
    pub(crate) fn advance(&mut self, map: &Map) -> bool {
        let now = Self::of(self.keyspace, map);
        if now.partitions.is_empty() {
            return false;
        }
        let is_of_survivor = !self.partitions.is_empty() && is_recovered_since(map, self.map_version);
        let mut doubts = if is_of_survivor {
            vec![Span::all()]
        } else if self.has_seen_all_recoveries(map) {
            Vec::new()
        } else {
            self.doubts(&now)
        };
        if !doubts.is_empty() && planted(Bug::BackupBridgesRecovery) {
            doubts.clear();
        }
        (self.map_version, self.partitions) = (now.map_version, now.partitions);
        let has_doubts = !doubts.is_empty();
        self.stale.extend(doubts);
        has_doubts
    }

    fn has_seen_all_recoveries(&self, map: &Map) -> bool {
        let since_last = map.policies().last_recovery_version..=map.version();
        !self.partitions.is_empty() && since_last.contains(&self.map_version)
    }

    /// Whether it shows that a partition was ever recovered.
    pub(crate) fn has_recovered(&self) -> bool {
        self.partitions.iter().any(|mark| mark.generation > 0)
    }

    /// Numbers that are equal for two maps only if no partition was split, merged or recovered in between.
    pub(crate) fn epochs(&self) -> impl Iterator<Item = u64> {
        self.partitions.iter().flat_map(|mark| [mark.id, mark.bounds, mark.generation])
    }

    fn spans(&self) -> impl Iterator<Item = (&Mark, Span)> {
        let ends = self.partitions.iter().skip(1).map(|next| Some(next.start.0.clone())).chain([None]);
        self.partitions.iter().zip(ends).map(|(mark, end)| (mark, Span { start: mark.start.0.clone(), end }))
    }

    fn doubts(&self, now: &Self) -> Vec<Span> {
        if self.partitions.is_empty() {
            let is_as_created = now.partitions.iter().all(|mark| mark.bounds <= AS_CREATED && mark.generation == 0);
            return if is_as_created { Vec::new() } else { vec![Span::all()] };
        }
        let may_hide = now.map_version.abs_diff(self.map_version) >= CHANGES_OF_RECOVERY_AND_MERGE;
        let before = |position: &[u8]| now.partitions.partition_point(|mark| *mark.start.0 < *position);
        let mut doubts = Vec::new();
        for (old, span) in self.spans() {
            let parts = &now.partitions[before(&span.start)..span.end.as_deref().map_or(now.partitions.len(), before)];
            let is_recovered = |part: &Mark| part.generation != if part.id == old.id { old.generation } else { 0 };
            if parts.iter().any(is_recovered) || may_hide && !old.was_only_split_into(parts) {
                doubts.push(span);
            }
        }
        // A partition that was recovered after a merge also has the positions of its former neighbour.
        if !may_hide {
            let recovered = now.spans().filter(|(_, span)| doubts.iter().any(|doubt| doubt.overlaps(span)));
            doubts = recovered.map(|(_, span)| span).collect();
        }
        doubts
    }
}

impl Mark {
    /// A split raises the epoch of both parts, so their weights keep their sum. A merge lowers the sum for good.
    fn was_only_split_into(&self, parts: &[Self]) -> bool {
        let weight = |part: &Self| WEIGHT.checked_shr(part.bounds.checked_sub(self.bounds)?.try_into().ok()?);
        parts.first().is_some_and(|first| first.id == self.id)
            && parts.iter().map(weight).sum::<Option<u128>>() == Some(WEIGHT)
    }
}

/// Spans of positions in order, of which no two overlap or touch.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ranges(Vec<(Binary, Option<Binary>)>);

impl Ranges {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_all(&self) -> bool {
        self.spans().eq([Span::all()])
    }

    pub(crate) fn spans(&self) -> impl Iterator<Item = Span> {
        self.0.iter().map(|(start, end)| Span { start: start.0.clone(), end: end.clone().map(|end| end.0) })
    }

    /// All other positions.
    pub(crate) fn others(&self) -> Self {
        let starts = [Some(Binary::default())].into_iter().chain(self.0.iter().map(|(_, end)| end.clone()));
        let ends = self.0.iter().map(|(start, _)| Some(start.0.clone())).chain([None]);
        starts.zip(ends).filter_map(|(start, end)| Some(Span::new(start?.0, end))).collect()
    }
}

impl Extend<Span> for Ranges {
    fn extend<I: IntoIterator<Item = Span>>(&mut self, spans: I) {
        *self = self.spans().chain(spans).collect();
    }
}

impl FromIterator<Span> for Ranges {
    fn from_iter<I: IntoIterator<Item = Span>>(spans: I) -> Self {
        let mut spans: Vec<Span> = spans.into_iter().filter(|span| !span.is_empty()).collect();
        spans.sort_by(|one, other| one.start.cmp(&other.start));
        let mut joined: Vec<Span> = Vec::new();
        for span in spans {
            match joined.last_mut().filter(|last| last.end.as_ref().is_none_or(|end| span.start <= end)) {
                Some(last) => last.end = last.end.take().zip(span.end).map(|(one, other)| one.max(other)),
                None => joined.push(span),
            }
        }
        Self(joined.into_iter().map(|span| (Binary(span.start), span.end.map(Binary))).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The id, the start, the epoch of the bounds and the generation of each partition.
    type Marks<'a> = &'a [(u64, &'static str, u64, u64)];

    fn lineage(map_version: u64, marks: Marks<'_>) -> Lineage {
        let mark = |&(id, start, bounds, generation): &(u64, &'static str, u64, u64)| Mark {
            id,
            start: Binary(start.into()),
            bounds,
            generation,
        };
        Lineage { map_version, partitions: marks.iter().map(mark).collect(), ..Lineage::default() }
    }

    fn text(ranges: &Ranges) -> String {
        let key = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
        ranges.spans().map(|span| format!("[{}..{}]", key(&span.start), key(&span.end.unwrap_or_default()))).collect()
    }

    #[test]
    fn a_recovery_is_found_behind_splits_and_merges() {
        let old = lineage(10, &[(1, "", 1, 0), (2, "m", 1, 1)]);
        let cases: [(&str, u64, Marks<'_>, &str); 9] = [
            ("nothing", 99, &[(1, "", 1, 0), (2, "m", 1, 1)], ""),
            ("splits", 99, &[(1, "", 2, 0), (3, "c", 3, 0), (4, "f", 3, 0), (2, "m", 1, 1)], ""),
            ("a second recovery", 11, &[(1, "", 1, 0), (2, "m", 1, 2)], "[m..]"),
            ("a recovery, then a split", 99, &[(1, "", 2, 1), (3, "c", 2, 0), (2, "m", 1, 1)], "[..m]"),
            ("a split, then a recovery", 99, &[(1, "", 2, 0), (3, "c", 2, 1), (2, "m", 1, 1)], "[..m]"),
            ("a merge that can hide one", 14, &[(1, "", 2, 0)], "[..]"),
            ("a merge that cannot", 13, &[(1, "", 2, 0)], ""),
            ("a merge, then a recovery", 13, &[(1, "", 2, 1)], "[..]"),
            ("a split that was merged again", 99, &[(1, "", 3, 0), (2, "m", 1, 1)], "[..m]"),
        ];
        for (what, version, now, expected) in cases {
            assert_eq!(text(&old.doubts(&lineage(version, now)).into_iter().collect()), expected, "{what}");
        }
    }

    #[test]
    fn without_old_partitions_only_untouched_ones_are_trusted() {
        let doubts = |now: Marks<'_>| Lineage::unknown(0).doubts(&lineage(2, now)).len();
        assert_eq!([doubts(&[(1, "", 1, 0)]), doubts(&[(1, "", 1, 1)]), doubts(&[(1, "", 2, 0)])], [0, 1, 1]);
    }

    #[test]
    fn ranges_are_joined_and_inverted() {
        let span = |start: &'static str, end: Option<&'static str>| Span::new(start.into(), end.map(Into::into));
        let mut ranges: Ranges = [span("x", None), span("c", Some("f")), span("a", Some("c"))].into_iter().collect();
        assert_eq!((text(&ranges), text(&ranges.others())), ("[a..f][x..]".into(), "[..a][f..x]".into()));
        ranges.extend(ranges.others().spans());
        assert!(ranges.is_all() && ranges.others().is_empty());
    }
}
