//! Chooses the node with the newest rows for each position of a lost partition. Pure logic.
//!
//! A recovery reads only the files of its own node. So where the next rows are on another node, the partition is split, and each
//! part continues by itself.
//!
//! Versions say which rows are newer, because a split or merge passes them on with the rows.

use bytes::Bytes;
use meridian_base::key::{NodeId, Replica, Span, Version};
use std::collections::BTreeSet;

/// A state that a node can build from the files of one replica.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Offer {
    #[prost(uint64, tag = "1")]
    pub(super) partition: u64,
    #[prost(uint64, tag = "2")]
    pub(super) replica: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) start: Bytes,
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub(super) end: Option<Bytes>,
    /// Its version after the whole log.
    #[prost(uint64, tag = "5")]
    pub(super) version: Version,
    /// Its version after the entries that are known to be committed.
    #[prost(uint64, tag = "6")]
    pub(super) applied_version: Version,
    /// The last entry of the log.
    #[prost(uint64, tag = "7")]
    pub(super) last_term: u64,
    #[prost(uint64, tag = "8")]
    pub(super) last_index: u64,
}

impl Offer {
    /// Higher for newer rows.
    pub(super) const fn rank(&self) -> (Version, u64, u64) {
        (self.version, self.partition, self.last_index)
    }

    fn contains(&self, position: &Bytes) -> bool {
        self.start <= *position && self.end.as_ref().is_none_or(|end| position < end)
    }

    /// Whether it has every committed write of `other`, and more. An entry that was never committed raises the version, too.
    fn supersedes(&self, other: &Self) -> bool {
        if self.partition == other.partition {
            (self.last_term, self.last_index) > (other.last_term, other.last_index)
        } else {
            self.applied_version >= other.version && self.version > other.version
        }
    }
}

/// Positions that continue on one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SourcedPart {
    /// The positions.
    pub span: Span,
    /// The node that has their rows.
    pub node: NodeId,
}

/// Where the rows of a partition are.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Sources {
    /// These cover the partition, in key order. None if no node has rows.
    pub(super) parts: Vec<SourcedPart>,
    /// Whether the first part begins with the rows of the survivor.
    pub(super) begins_with_survivor: bool,
    /// The positions of which no node has rows.
    pub(super) gaps: Vec<Span>,
}

type NodeOffer = (NodeId, Offer);

/// `offers` lie within `span`. Those of the `survivor` give way only to rows that are certainly newer.
pub(super) fn choose(span: &Span, offers: &[NodeOffer], survivor: Option<Replica>) -> Sources {
    let edges = offers.iter().flat_map(|(_, offer)| offer.end.iter().chain([&offer.start]));
    let edges: BTreeSet<&Bytes> = edges.chain([&span.start]).filter(|edge| span.contains(edge)).collect();
    let ends = edges.iter().skip(1).map(|edge| Some((*edge).clone())).chain([span.end.clone()]);

    let mut sources = Sources::default();
    let mut previous: Option<&NodeOffer> = None;
    for (&start, end) in edges.iter().zip(ends) {
        let Some(best @ (node, offer)) = newest_at(start, offers, survivor) else {
            sources.gaps.push(Span::new(start.clone(), end));
            continue;
        };

        // A node reads each of its replicas to the end, and only then goes on with the next one.
        let follows = |before: &NodeOffer| before == best || before.0 == *node && !before.1.contains(start);
        match (previous.replace(best), sources.parts.last_mut()) {
            (Some(before), _) if follows(before) => {}
            (_, Some(last)) => {
                let rest = Span::new(start.clone(), last.span.end.replace(start.clone()));
                sources.parts.push(SourcedPart { span: rest, node: *node });
            }
            (_, None) => {
                sources.begins_with_survivor = survivor.is_some_and(|survivor| survivor.id.0 == offer.replica);
                sources.parts.push(SourcedPart { span: span.clone(), node: *node });
            }
        }
    }
    sources
}

fn newest_at<'o>(position: &Bytes, offers: &'o [NodeOffer], survivor: Option<Replica>) -> Option<&'o NodeOffer> {
    let here = || offers.iter().filter(|(_, offer)| offer.contains(position));
    let is_own = |offer: &Offer| survivor.is_some_and(|survivor| survivor.id.0 == offer.replica);
    let own = here().filter(|(_, offer)| is_own(offer)).max_by_key(|(_, offer)| offer.rank());

    // Of equal rows, those on the survivor's node need no split.
    let newer = here().filter(|(_, offer)| own.is_none_or(|(_, own)| offer.supersedes(own)));
    let is_beside_survivor = |node: NodeId| survivor.is_some_and(|survivor| survivor.node == node);
    newer.max_by_key(|(node, offer)| (offer.rank(), is_beside_survivor(*node), *node)).or(own)
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::ReplicaId;

    const SURVIVOR: Replica = Replica { id: ReplicaId(11), node: NodeId(1) };

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start.into(), (!end.is_empty()).then(|| end.into()))
    }

    /// The replica of a partition on a node, with a committed log. That of p1 on n1 is the survivor.
    fn offer(node: u64, partition: u64, Span { start, end }: Span, version: Version) -> NodeOffer {
        let replica = 10 * node + partition;
        let applied_version = version;
        let offer =
            Offer { partition, replica, start, end, version, applied_version, last_term: 1, last_index: version };
        (NodeId(node), offer)
    }

    fn parts(offers: &[NodeOffer]) -> Vec<(Span, u64)> {
        choose(&Span::all(), offers, Some(SURVIVOR)).parts.into_iter().map(|part| (part.span, part.node.0)).collect()
    }

    #[test]
    fn a_partition_is_split_only_where_its_newest_rows_need_another_node() {
        let left = || offer(1, 1, span("", "m"), 5);
        let right = |node, version| offer(node, 2, span("m", ""), version);

        assert_eq!(parts(&[left(), right(1, 3)]), [(Span::all(), 1)]);
        assert_eq!(parts(&[left(), right(1, 3), right(4, 3)]), [(Span::all(), 1)]);
        assert_eq!(parts(&[left(), right(1, 3), right(4, 4)]), [(span("", "m"), 1), (span("m", ""), 4)]);
        assert_eq!(parts(&[left(), offer(4, 1, Span::all(), 2)]), [(span("", "m"), 1), (span("m", ""), 4)]);
        assert_eq!(parts(&[]), []);
    }

    #[test]
    fn the_survivor_gives_way_only_to_rows_that_are_certainly_newer() {
        let whole = || offer(1, 1, Span::all(), 5);
        let middle = |node, version| offer(node, 2, span("g", "m"), version);
        let uncommitted = |(node, offer): NodeOffer| (node, Offer { version: 9, ..offer });

        assert_eq!(parts(&[whole(), middle(4, 5)]), [(Span::all(), 1)]);
        assert_eq!(parts(&[whole(), uncommitted(middle(4, 4))]), [(Span::all(), 1)]);
        assert_eq!(parts(&[whole(), uncommitted(offer(4, 1, Span::all(), 4))]), [(Span::all(), 1)]);
        assert_eq!(parts(&[whole(), middle(4, 6)]), [(span("", "g"), 1), (span("g", "m"), 4), (span("m", ""), 1)]);
        assert_eq!(parts(&[whole(), middle(1, 6)]), [(span("", "g"), 1), (span("g", ""), 1)]);

        let former = choose(&Span::all(), &[whole(), offer(4, 1, Span::all(), 6)], Some(SURVIVOR));
        assert!(!former.begins_with_survivor && former.parts[0].node == NodeId(4));
    }

    #[test]
    fn positions_without_rows_are_named_and_still_belong_to_a_part() {
        let offers = [offer(3, 2, span("c", "g"), 1), offer(4, 3, span("m", "p"), 1)];
        assert_eq!(choose(&Span::all(), &offers, None).gaps, [span("", "c"), span("g", "m"), span("p", "")]);
        assert_eq!(parts(&offers), [(span("", "m"), 3), (span("m", ""), 4)]);
    }
}
