//! Which feature levels the nodes of the cluster know, see [`meridian_base::feature`].

use super::liveness::Liveness;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    feature::Level,
    key::NodeId,
};
use meridian_placement::Map;
use meridian_transport::endpoint::Endpoint;
use std::collections::BTreeMap;

/// The highest feature level that each node knows. `None`: the node is out of contact.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KnownLevels(BTreeMap<NodeId, Option<Level>>);

impl KnownLevels {
    /// The levels of this node and of those that belong to the cluster.
    ///
    /// A node that was removed may still run. It hears of no other node, so its own level shows that the cluster may lack
    /// the newest one.
    pub(crate) fn of(map: &Map, endpoint: &Endpoint, liveness: &Liveness) -> Self {
        let present = map.nodes().values().filter(|node| node.standing.is_present()).map(|node| node.id);
        let told = |id| liveness.hearsay.label(id).map(|label| Level::from_number(label.highest_level));
        let known = |id| endpoint.transport().highest_level(id).or_else(|| told(id)).filter(|_| liveness.is_alive(id));
        Self(present.chain([endpoint.me()]).map(|id| (id, known(id))).collect())
    }

    /// The highest level that all nodes know, but at least `now`, the level of the cluster.
    pub(crate) fn possible(&self, now: Level) -> Level {
        let lowest = self.0.values().copied().min().flatten();
        lowest.map_or(now, |lowest| lowest.max(now))
    }

    /// The highest level that any node knows, but at least `now`.
    pub(crate) fn newest(&self, now: Level) -> Level {
        self.0.values().copied().flatten().max().map_or(now, |newest| newest.max(now))
    }

    /// The nodes that do not know the newest level. None if the cluster has that level already.
    pub(crate) fn behind(&self, now: Level) -> Vec<(NodeId, Option<Level>)> {
        let newest = self.newest(now);
        let behind = self.0.iter().filter(|(_, known)| newest > now && **known < Some(newest));
        behind.map(|(node, known)| (*node, *known)).collect()
    }

    /// Checks that all nodes know a level.
    ///
    /// # Errors
    /// `VERSION_MISMATCH` with the nodes that run an older release, and those that are out of contact.
    pub(crate) fn require(&self, level: Level) -> Result<(), Error> {
        let names = |wanted: fn(Option<Level>) -> bool| {
            let found = self.0.iter().filter(|(_, known)| **known < Some(level) && wanted(**known));
            found.map(|(node, _)| node.to_string()).collect::<Vec<_>>().join(", ")
        };
        let (older, silent) = (names(|known| known.is_some()), names(|known| known.is_none()));
        let mut reasons = Vec::new();
        if !older.is_empty() {
            reasons.push(format!("these nodes run an older release, install the new one there: {older}"));
        }
        if !silent.is_empty() {
            reasons.push(format!(
                "these nodes are out of contact, start them, or decommission those that never come back: {silent}"
            ));
        }
        if reasons.is_empty() {
            return Ok(());
        }
        let message = format!("feature level {level} is not possible yet; {}", reasons.join("; "));
        let error = Error::new(ErrorKind::VersionMismatch, message).outcome(Outcome::NotApplied);
        let facts = [("older", older), ("out_of_contact", silent)].into_iter().filter(|(_, nodes)| !nodes.is_empty());
        Err(facts.fold(error, |error, (name, nodes)| error.with(name, nodes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn levels(known: &[Option<u32>]) -> KnownLevels {
        let nodes = (1..).map(NodeId).zip(known.iter().map(|level| level.map(Level::from_number)));
        KnownLevels(nodes.collect())
    }

    #[test]
    fn the_cluster_can_have_the_highest_level_that_all_nodes_know() {
        let now = Level::from_number(9);
        for (known, possible, behind) in [
            (&[Some(10), Some(10)][..], 10, &[][..]),
            (&[Some(11), Some(10)], 10, &[2]),
            (&[Some(10), Some(9), None], 9, &[2, 3]),
            (&[Some(10), None], 9, &[2]),
            // Nobody knows more than the cluster has, so it does not matter who is missing.
            (&[Some(9), None], 9, &[]),
            (&[Some(8), Some(9)], 9, &[]),
            (&[], 9, &[]),
        ] {
            let levels = levels(known);
            let found: Vec<u64> = levels.behind(now).iter().map(|(node, _)| node.0).collect();
            assert_eq!((levels.possible(now).number(), found.as_slice()), (possible, behind), "{known:?}");
        }
    }

    #[test]
    fn a_refusal_names_older_nodes_and_those_out_of_contact() {
        let levels = levels(&[Some(9), Some(8), None, Some(8)]);
        assert_eq!(
            levels.require(Level::from_number(8)).unwrap_err().metadata,
            [("out_of_contact".into(), "n3".to_owned())]
        );
        let refused = levels.require(Level::from_number(9)).unwrap_err();
        assert_eq!((refused.kind(), refused.outcome), (ErrorKind::VersionMismatch, Some(Outcome::NotApplied)));
        let facts = [("older".into(), "n2, n4".to_owned()), ("out_of_contact".into(), "n3".to_owned())];
        assert_eq!(refused.metadata, facts);
    }
}
