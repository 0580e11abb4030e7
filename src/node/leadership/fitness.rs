//! Decides which voters of a group are fit to lead it, by their disks and by the voters that they reach.
//!
//! The leader decides from the conditions that come with pings. The voters of a group are partners, so this needs no
//! further message in a large cluster.
//!
//! Invariant: while the facts stay the same, a leadership never returns to a node that it has left.

use crate::{
    Node,
    limits::full::Full,
    peers::condition::{Condition, UNHEARD_IN_LARGE_MAX},
};
use meridian_base::key::{NodeId, Replica};
use meridian_placement::{Map, Partition};
use meridian_raft::Status;

/// Most entries that a voter may lack to be preferred for its zone. A group refuses to hand over to one that lacks more.
const ZONE_LAG_MAX: u64 = 128;

/// Whether a node has room on its disk, and is near enough to a quorum.
fn suits_leaders(node: &Node, id: NodeId) -> bool {
    node.liveness.full(id) != Some(Full::Disk)
        && node.conditions.told_by(id, |told| told.far_quorum_ms).flatten().is_none()
}

/// The [rank](meridian_placement::leader_zones::LeaderZones::rank) of a voter's zone, when a leader must hand over. The
/// zone gives no advantage to a voter that lags or would lead badly.
pub(super) fn zone_rank(node: &Node, map: &Map, partition: &Partition, voter: NodeId, lag: u64) -> usize {
    let zones = map.leader_zones(partition.keyspace);
    if lag <= ZONE_LAG_MAX && suits_leaders(node, voter) { zones.rank(voter) } else { zones.names().len() }
}

/// What the leader knows of one voter.
struct Voter {
    replica: Replica,
    /// The nodes that it does not hear. `None`: the leader does not know them.
    unheard: Option<Vec<NodeId>>,
    is_hung: bool,
    /// Whether it stays a member, is not drained, has room on its disk, and is near enough to a quorum.
    takes_leaders: bool,
    /// The number of entries that it lacks.
    lag: u64,
    /// Its [`zone_rank`].
    zone_rank: usize,
}

impl Voter {
    fn hears(&self, other: &Self) -> Option<bool> {
        self.unheard.as_ref().map(|unheard| !unheard.contains(&other.replica.node))
    }

    /// Whether neither of the two is known to miss the other.
    fn reaches(&self, other: &Self) -> bool {
        self.hears(other) != Some(false) && other.hears(self) != Some(false)
    }
}

/// The voters of a group that this node leads.
pub(super) struct Voters {
    leader: NodeId,
    all: Vec<Voter>,
}

impl Voters {
    pub(super) fn of(node: &Node, map: &Map, partition: &Partition, status: &Status) -> Self {
        let silent: Vec<NodeId> =
            status.voters.iter().map(|voter| voter.node).filter(|id| !node.liveness.is_alive(*id)).collect();
        let whole_list = |told: &Condition| {
            let is_whole = !told.may_miss_more || told.unheard.len() < UNHEARD_IN_LARGE_MAX;
            is_whole.then(|| told.unheard.iter().copied().map(NodeId).collect())
        };
        let voter = |replica: &Replica| {
            let id = replica.node;
            let (unheard, is_hung) = if id == node.id() {
                (Some(silent.clone()), node.liveness.disk_hung_for().is_some())
            } else {
                let told = node.conditions.told_by(id, whole_list).flatten();
                (told.filter(|_| !silent.contains(&id)), node.conditions.is_hung(id))
            };
            let takes_leaders = partition.target.contains(replica)
                && map.node(id).is_some_and(|known| known.standing.takes_replicas())
                && suits_leaders(node, id);
            let lag = status.lag.get(&replica.id).copied().unwrap_or(u64::MAX);
            let zone_rank = zone_rank(node, map, partition, id, lag);
            Voter { replica: *replica, unheard, is_hung, takes_leaders, lag, zone_rank }
        };
        Self { leader: node.id(), all: status.voters.iter().map(voter).collect() }
    }

    fn on(&self, node: NodeId) -> Option<&Voter> {
        self.all.iter().find(|voter| voter.replica.node == node)
    }

    /// The voters that any voter hears. The others count as dead.
    fn live(&self) -> impl Iterator<Item = &Voter> {
        self.all.iter().filter(|voter| self.all.iter().any(|other| other.hears(voter) == Some(true)))
    }

    /// The number of live voters that a voter does not reach.
    fn missed_by(&self, voter: &Voter) -> usize {
        self.live().filter(|other| !voter.reaches(other)).count()
    }

    /// Whether a voter can win an election now, which needs the disks of a quorum.
    fn can_take_over(&self, voter: &Voter, leader: &Voter) -> bool {
        let votes = self.live().filter(|other| !other.is_hung && voter.reaches(other)).count();
        voter.takes_leaders && !voter.is_hung && voter.reaches(leader) && votes > self.all.len() / 2
    }

    /// The voter that should lead instead, because the leader's disk hangs or the leader misses a live voter.
    pub(super) fn fitter(&self) -> Option<Replica> {
        let leader = self.on(self.leader).filter(|leader| leader.is_hung || self.missed_by(leader) > 0)?;
        let reaches_all = |voter: &Voter| voter.unheard.is_some() && self.missed_by(voter) == 0;
        let able = self.all.iter().filter(|voter| self.can_take_over(voter, leader));
        let fitter = able.filter(|voter| leader.is_hung || reaches_all(voter));
        fitter.min_by_key(|voter| (self.missed_by(voter), voter.zone_rank, voter.lag)).map(|voter| voter.replica)
    }

    /// Whether the voter on a node can take over, and reaches as many voters as the leader.
    pub(super) fn may_return_to(&self, node: NodeId) -> bool {
        let Some((voter, leader)) = self.on(node).zip(self.on(self.leader)) else { return false };
        self.can_take_over(voter, leader) && self.missed_by(voter) <= self.missed_by(leader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::ReplicaId;

    /// What the leader n1 knows of `count` voters, with these hung disks and disconnected pairs.
    fn voters(count: u64, hung: &[u64], disconnected: &[(u64, u64)]) -> Voters {
        let misses = |a, b| disconnected.contains(&(a, b)) || disconnected.contains(&(b, a));
        let voter = |id| Voter {
            replica: Replica { id: ReplicaId(id), node: NodeId(id) },
            unheard: (!misses(1, id)).then(|| (1..=count).filter(|other| misses(id, *other)).map(NodeId).collect()),
            is_hung: hung.contains(&id),
            takes_leaders: true,
            lag: id,
            zone_rank: 0,
        };
        Voters { leader: NodeId(1), all: (1..=count).map(voter).collect() }
    }

    #[test]
    fn a_sick_leader_hands_over_only_to_a_healthy_quorum() {
        for (case, voters, expected) in [
            ("healthy", voters(3, &[], &[]), None),
            ("its disk hangs", voters(3, &[1], &[]), Some(2)),
            ("another disk hangs", voters(3, &[2], &[]), None),
            ("two disks of three hang", voters(3, &[1, 2], &[]), None),
            ("two disks of five hang", voters(5, &[1, 2], &[]), Some(3)),
            ("its disk hangs and a node is dead", voters(3, &[1], &[(1, 3), (2, 3)]), None),
            ("it misses a voter", voters(3, &[], &[(1, 2)]), Some(3)),
            ("a node is dead", voters(3, &[], &[(1, 2), (3, 2)]), None),
            ("others miss each other", voters(3, &[], &[(2, 3)]), None),
            ("one reaches all", voters(5, &[], &[(1, 2), (3, 4)]), Some(5)),
            ("none reaches all", voters(5, &[], &[(1, 2), (3, 4), (4, 5)]), None),
        ] {
            assert_eq!(voters.fitter().map(|to| to.node.0), expected, "{case}");
        }
    }

    #[test]
    fn a_sick_leader_prefers_a_healthy_voter_in_the_zone_of_the_keyspace() {
        for (hung, expected) in [([1, 2], 5), ([1, 5], 2)] {
            let mut voters = voters(5, &hung, &[]);
            voters.all[..4].iter_mut().for_each(|voter| voter.zone_rank = 1);
            assert_eq!(voters.fitter().map(|to| to.node.0), Some(expected));
        }
    }

    #[test]
    fn a_leadership_does_not_return_to_a_sick_node() {
        assert!(voters(3, &[], &[]).may_return_to(NodeId(2)));
        assert!(voters(3, &[], &[(1, 3), (2, 3)]).may_return_to(NodeId(2)), "n3 is dead");
        assert!(!voters(3, &[2], &[]).may_return_to(NodeId(2)));
        assert!(!voters(3, &[], &[(2, 3)]).may_return_to(NodeId(2)));
    }
}
