//! Chooses the next leader of a group.
//!
//! Each voter has a rank, whose parts are compared in the order of [`Reason`]. A leader hands over only to a voter with a
//! strictly better rank. Lag is no part of the rank, because it changes all the time.
//!
//! Invariant: while the facts stay the same, a leadership never returns to a node that it has left. Each leader judges
//! from its own view, so two more rules are needed for that:
//! * A leader that does not hear a voter cannot count the links that others miss. So only a voter that hears all live
//!   voters gets a leadership because of a link or a preference.
//! * A voter that is being removed must hand over, whatever its rank. So only a leader that stops chooses it.

use meridian_base::key::{NodeId, Replica, ReplicaId};
use meridian_raft::LAG_MAX;

/// Why a leader hands over: the first part of the rank in which its successor is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Reason {
    Stop,
    HungDisk,
    FullDisk,
    Drain,
    MissingLink,
    FarQuorum,
    Zone,
    /// The successor is the first member of the target in its zone. The placement driver balances leaders by that order.
    Balance,
    /// The leader is the next to be removed from the group. This is no part of the rank.
    Removal,
}

impl Reason {
    /// Its name in the log and in the metrics.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::HungDisk => "hung_disk",
            Self::FullDisk => "full_disk",
            Self::Drain => "drain",
            Self::MissingLink => "missing_link",
            Self::FarQuorum => "far_quorum",
            Self::Zone => "zone",
            Self::Balance => "balance",
            Self::Removal => "removal",
        }
    }

    /// Whether the hand-over can wait for a good moment.
    pub(super) const fn is_preference(self) -> bool {
        matches!(self, Self::FarQuorum | Self::Zone | Self::Balance)
    }
}

/// The voter that should lead next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Successor {
    pub(crate) to: Replica,
    pub(crate) reason: Reason,
}

/// What the leader knows of one voter.
#[derive(Clone, Debug, Default)]
pub(super) struct Voter {
    pub(super) id: ReplicaId,
    pub(super) node: NodeId,
    /// The nodes that it does not hear. `None`: the leader does not know them.
    pub(super) unheard: Option<Vec<NodeId>>,
    pub(super) is_stopping: bool,
    pub(super) is_hung: bool,
    pub(super) is_full: bool,
    /// Whether its node is drained or leaves the cluster.
    pub(super) is_drained: bool,
    pub(super) is_far: bool,
    /// The [rank](meridian_placement::leader_zones::LeaderZones::rank) of its zone.
    pub(super) zone: usize,
    pub(super) is_preferred: bool,
    pub(super) is_being_removed: bool,
    pub(super) has_slow_syncs: bool,
    /// The number of entries that it lacks.
    pub(super) lag: u64,
}

impl Voter {
    const fn replica(&self) -> Replica {
        Replica { id: self.id, node: self.node }
    }

    fn hears(&self, other: &Self) -> Option<bool> {
        self.unheard.as_ref().map(|unheard| !unheard.contains(&other.node))
    }

    /// Whether neither of the two is known to miss the other.
    fn reaches(&self, other: &Self) -> bool {
        self.hears(other) != Some(false) && other.hears(self) != Some(false)
    }
}

/// The voters of a group, as its leader sees them.
pub(crate) struct Voters {
    pub(super) leader: NodeId,
    pub(super) all: Vec<Voter>,
}

impl Voters {
    /// The voter to which the leader should hand over. One that lags comes last, and the group refuses it until it has
    /// caught up. A preference is only followed towards nodes for which `is_steady` holds.
    pub(crate) fn successor(&self, is_steady: impl Fn(NodeId) -> bool) -> Option<Successor> {
        let leader = self.all.iter().find(|voter| voter.node == self.leader)?;
        let better = self.all.iter().filter_map(|voter| Some((self.reason_for(voter, leader)?, voter)));
        let (reason, best) = better
            .filter(|(reason, voter)| {
                !reason.is_preference() || is_steady(voter.node) && self.is_quick_to_elect(voter, leader)
            })
            .min_by_key(|(reason, voter)| {
                (*reason, voter.lag > LAG_MAX, voter.is_being_removed, self.rank(voter), voter.lag)
            })?;
        Some(Successor { to: best.replica(), reason })
    }

    /// All voters, the best first. For a leader that must hand over because it is removed.
    pub(crate) fn in_order(&self) -> Vec<Replica> {
        let mut all: Vec<&Voter> = self.all.iter().collect();
        all.sort_by_key(|voter| (!self.can_win(voter), self.rank(voter), voter.lag));
        all.into_iter().map(Voter::replica).collect()
    }

    /// A lower rank is better.
    fn rank(&self, voter: &Voter) -> [(Reason, usize); 8] {
        [
            (Reason::Stop, voter.is_stopping.into()),
            (Reason::HungDisk, voter.is_hung.into()),
            (Reason::FullDisk, voter.is_full.into()),
            (Reason::Drain, voter.is_drained.into()),
            (Reason::MissingLink, self.live().filter(|other| !voter.reaches(other)).count()),
            (Reason::FarQuorum, voter.is_far.into()),
            (Reason::Zone, voter.zone),
            (Reason::Balance, (!voter.is_preferred).into()),
        ]
    }

    /// Why the leader may hand over to a voter. `None` if it may not.
    fn reason_for(&self, voter: &Voter, leader: &Voter) -> Option<Reason> {
        let mut parts = self.rank(voter).into_iter().zip(self.rank(leader));
        let ((reason, _), _) = parts.find(|(its, own)| its != own).filter(|(its, own)| its < own)?;
        let hears_all = || self.live().all(|other| voter.hears(other) != Some(false));
        let keeps_it = match reason {
            Reason::Stop => true,
            _ if voter.is_being_removed => false,
            Reason::HungDisk | Reason::FullDisk | Reason::Drain => true,
            Reason::MissingLink => voter.unheard.is_some() && hears_all(),
            _ => hears_all(),
        };
        (keeps_it && voter.reaches(leader) && self.can_win(voter)).then_some(reason)
    }

    /// The voters that any voter hears. The others count as dead.
    fn live(&self) -> impl Iterator<Item = &Voter> {
        self.all.iter().filter(|voter| self.all.iter().any(|other| other.hears(voter) == Some(true)))
    }

    /// Whether a voter reaches a quorum of voters for which `counts` holds, and is one of them.
    fn has_quorum(&self, voter: &Voter, counts: impl Fn(&Voter) -> bool) -> bool {
        counts(voter) && self.live().filter(|other| counts(other) && voter.reaches(other)).count() > self.all.len() / 2
    }

    /// Whether a voter can win an election now, which needs the disks of a quorum.
    fn can_win(&self, voter: &Voter) -> bool {
        self.has_quorum(voter, |one| !one.is_hung)
    }

    /// Whether writes would pause only briefly. A hand-over takes five to ten syncs.
    fn is_quick_to_elect(&self, voter: &Voter, leader: &Voter) -> bool {
        let is_quick = |one: &Voter| !one.is_hung && !one.has_slow_syncs;
        voter.lag <= LAG_MAX && is_quick(leader) && self.has_quorum(voter, is_quick)
    }
}

#[cfg(test)]
mod tests {
    use super::{Reason::*, *};

    /// What `leader` knows of `count` healthy voters, of which n1 is preferred. In each pair of `deaf`, the first does not
    /// hear the second.
    fn view(leader: u64, count: u64, deaf: &[(u64, u64)]) -> Voters {
        let unheard = |id| deaf.iter().filter(|(who, _)| *who == id).map(|(_, other)| NodeId(*other)).collect();
        let voter = |id| Voter {
            id: ReplicaId(id),
            node: NodeId(id),
            unheard: (!deaf.contains(&(leader, id))).then(|| unheard(id)),
            is_preferred: id == 1,
            lag: id,
            ..Voter::default()
        };
        Voters { leader: NodeId(leader), all: (1..=count).map(voter).collect() }
    }

    /// The choice of `leader`. Each word describes a voter, with a letter for each of its troubles.
    fn choice(leader: u64, words: &str, disconnected: &[(u64, u64)]) -> Option<(u64, Reason)> {
        let deaf: Vec<_> = disconnected.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]).collect();
        let mut voters = view(leader, words.split(' ').count() as u64, &deaf);
        for (voter, word) in voters.all.iter_mut().zip(words.split(' ')) {
            voter.is_stopping = word.contains('S');
            voter.is_hung = word.contains('H');
            voter.is_full = word.contains('F');
            voter.is_drained = word.contains('D');
            voter.is_far = word.contains('Q');
            voter.zone = word.matches('z').count();
            voter.is_being_removed = word.contains('r');
            voter.has_slow_syncs = word.contains('s');
            voter.lag += LAG_MAX * u64::from(word.contains('l'));
        }
        voters.successor(|_| true).map(|next| (next.to.node.0, next.reason))
    }

    #[test]
    fn a_leader_chooses_the_best_of_the_better_voters() {
        for (leader, words, expected) in [
            (1, "- - -", None),
            (1, "F D -", Some((3, FullDisk))),
            (1, "D F -", Some((3, Drain))),
            (1, "F D F", Some((2, FullDisk))),
            (1, "D F D", None),
            (1, "S F D", Some((3, Stop))),
            (1, "SH S -", Some((3, Stop))),
            (2, "S D D", None),
            (1, "H - -", Some((2, HungDisk))),
            (1, "H H -", None),
            (1, "H H z z -", Some((5, HungDisk))),
            (1, "Q z zz", Some((2, FarQuorum))),
            (3, "D z zz", Some((2, Zone))),
            (3, "- - -", Some((1, Balance))),
            (3, "H - -", None),
            (1, "D l z", Some((3, Drain))),
            (1, "D l D", Some((2, Drain))),
            (1, "D r D", None),
            (1, "S r H", Some((2, Stop))),
            (1, "H D F", Some((2, HungDisk))),
        ] {
            assert_eq!(choice(leader, words, &[]), expected, "n{leader} leads {words}");
        }
    }

    #[test]
    fn a_preference_waits_for_a_quick_election() {
        for words in ["l - -", "s - -", "- s -", "- - s s s"] {
            assert_eq!(choice(2, words, &[]), None, "{words}");
        }
        assert_eq!(choice(2, "- - s", &[]), Some((1, Balance)));
        assert_eq!(choice(2, "s Ds s", &[]), Some((1, Drain)));
        assert_eq!(view(2, 3, &[]).successor(|node| node != NodeId(1)), None);
    }

    #[test]
    fn a_leader_hands_over_to_a_voter_that_reaches_more() {
        for (case, leader, words, disconnected, expected) in [
            ("it misses a voter", 1, "- - -", &[(1, 2)][..], Some((3, MissingLink))),
            ("a node is dead", 1, "- - -", &[(1, 2), (3, 2)], None),
            ("a node is dead", 2, "- - -", &[(1, 3), (2, 3)], Some((1, Balance))),
            ("no quorum without its disk", 1, "H - -", &[(1, 3), (2, 3)], None),
            ("the preferred one misses a voter", 2, "- - -", &[(1, 3)], None),
            ("one reaches all", 1, "- - - - -", &[(1, 2), (3, 4)], Some((5, MissingLink))),
            ("none reaches all", 1, "- - - - -", &[(1, 2), (3, 4), (4, 5)], None),
        ] {
            assert_eq!(choice(leader, words, disconnected), expected, "{case}");
        }
    }

    /// Gives three voters the troubles that 15 bits name.
    fn set_troubles(voters: &mut Voters, bits: u32) {
        for (at, voter) in voters.all.iter_mut().enumerate() {
            let has = |trouble: usize| bits >> (5 * at + trouble) & 1 == 1;
            voter.is_stopping = has(0);
            voter.is_hung = has(1);
            voter.is_full = has(2);
            voter.is_drained = has(3);
            voter.is_far = has(4);
        }
    }

    /// Whether the leader may choose the voter at this place. The lags decide whether it does.
    fn may_choose(voters: &Voters, at: usize) -> bool {
        let leader = &voters.all[voters.leader.0 as usize - 1];
        voters.reason_for(&voters.all[at], leader).is_some()
    }

    /// The orders of three zones. The preferred voter is always in the best one.
    const ZONES: [[usize; 3]; 4] = [[0, 0, 0], [0, 0, 1], [0, 1, 1], [0, 1, 2]];

    #[test]
    fn no_state_of_three_voters_has_a_cycle() {
        let links = [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)];
        let mut hand_overs = 0;
        for (lost, zones) in (0..1 << links.len()).flat_map(|lost| ZONES.map(|zones| (lost, zones))) {
            let deaf: Vec<_> = (0..links.len()).filter(|at| lost >> at & 1 == 1).map(|at| links[at]).collect();
            let mut views = [1, 2, 3].map(|leader| view(leader, 3, &deaf));
            views.iter_mut().flat_map(|view| view.all.iter_mut().zip(zones)).for_each(|(one, zone)| one.zone = zone);
            for troubles in 0..1 << 15 {
                views.iter_mut().for_each(|view| set_troubles(view, troubles));
                let goes = |from: usize, to: usize| may_choose(&views[from], to);
                for cycle in [&[0, 1, 0][..], &[0, 2, 0], &[1, 2, 1], &[0, 1, 2, 0], &[0, 2, 1, 0]] {
                    let steps = cycle.windows(2).take_while(|step| goes(step[0], step[1])).count();
                    assert!(steps + 1 < cycle.len(), "{cycle:?} with the deaf {deaf:?}: {:#?}", views[0].all);
                    hand_overs += steps;
                }
            }
        }
        assert!(hand_overs > 1_000_000, "{hand_overs}");
    }
}
