//! What a node knows of the [floors](super::floors) on the other nodes of one keyspace, and of the leases between them.
//!
//! Pure. Times are those of the node's monotonic clock.
//!
//! Invariant: at most one announcement to each node is under way, and only its answer sends the next.

use crate::peers::liveness::CONTACT_LOST_AFTER;
use meridian_base::{
    invariant,
    key::{NodeId, Version},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// How long a node waits for the holder of a lease. That is the longest pause of its writes when the holder dies.
pub(super) const FLOOR_LEASE: Duration = Duration::from_millis(500);
/// The holder relies on four fifths of a lease, because the rates of two clocks may differ by a fifth.
const FLOOR_LEASE_USED: Duration = Duration::from_millis(400);
/// A node that owes an answer for this long gets no lease, because it would delay each write.
const ANSWER_DUE: Duration = Duration::from_millis(250);
/// An announcement without an answer is repeated after this time.
pub(super) const REPEAT_AFTER: Duration = Duration::from_millis(20);

/// The nodes with the voters of one partition.
pub(super) type VoterNodes = BTreeSet<NodeId>;

/// Asks a node to raise its floor, and to tell it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Announcement {
    pub(super) to: NodeId,
    /// A repetition has the same number.
    pub(super) number: u64,
    pub(super) version: Version,
}

/// What a write needs from the other nodes.
#[derive(Clone, Copy, Debug)]
pub(super) enum FloorNeed {
    /// Before it gets its version: their answers to an announcement with at least this number.
    Read(u64),
    /// Before it is acknowledged: that their floors have reached this version.
    Raise(Version),
}

/// How many partitions of the keyspace have a quorum that has met a [`FloorNeed`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum QuorumsMet {
    All,
    /// All but those whose quorum is silent.
    AllInReach,
    NotYet,
}

/// The other nodes of a keyspace.
pub(super) struct FloorHosts {
    me: NodeId,
    /// The different sets of voters of its partitions.
    voters: BTreeSet<VoterNodes>,
    /// All nodes with a replica, perhaps also this one.
    hosts: BTreeSet<NodeId>,
    /// The other hosts, and the holders of a lease that this node's map lacks.
    others: BTreeMap<NodeId, FloorHost>,
    /// The highest version that was announced, or waits for that.
    wanted_version: Version,
    /// All nodes are to answer an announcement with at least this number.
    wanted_number: u64,
    last_number: u64,
}

#[derive(Default)]
struct FloorHost {
    /// Its floor has reached this version.
    confirmed: Version,
    /// The number of the last announcement that it has answered.
    answered: u64,
    under_way: Option<Unanswered>,
    /// Until then, it acknowledges no write whose version this node lacks.
    leased_until: Duration,
    /// Until then, it may rely on this node in the same way.
    granted_until: Duration,
}

#[derive(Clone, Copy)]
struct Unanswered {
    number: u64,
    sent_at: Duration,
    repeated_at: Duration,
}

impl FloorHost {
    const fn has_met(&self, need: FloorNeed) -> bool {
        match need {
            FloorNeed::Read(number) => self.answered >= number,
            FloorNeed::Raise(version) => self.confirmed >= version,
        }
    }

    fn owes_answer_for(&self, now: Duration) -> Duration {
        self.under_way.map_or(Duration::ZERO, |unanswered| now.saturating_sub(unanswered.sent_at))
    }
}

impl FloorHosts {
    /// The announcements get numbers above `last_number`. Answers for an earlier process of this node must have lower ones.
    pub(super) fn new(me: NodeId, last_number: u64) -> Self {
        Self {
            me,
            voters: BTreeSet::new(),
            hosts: BTreeSet::new(),
            others: BTreeMap::new(),
            wanted_version: 0,
            wanted_number: 0,
            last_number,
        }
    }

    /// Takes the nodes of a new map.
    pub(super) fn set_nodes(&mut self, hosts: BTreeSet<NodeId>, voters: BTreeSet<VoterNodes>, now: Duration) {
        // An earlier process of this node may have granted leases. And nodes that did not know of this host have needed none from it.
        let is_new_host = hosts.contains(&self.me) && !self.hosts.contains(&self.me);
        for node in hosts.iter().filter(|node| **node != self.me) {
            let other = self.others.entry(*node).or_default();
            if is_new_host {
                other.granted_until = now + FLOOR_LEASE;
            }
        }

        self.hosts = hosts;
        self.voters = voters;
        self.forget_former_hosts(now);
    }

    pub(super) fn forget_former_hosts(&mut self, now: Duration) {
        self.others.retain(|node, other| self.hosts.contains(node) || other.granted_until > now);
    }

    /// Wants all floors to reach this version.
    pub(super) fn want_version(&mut self, version: Version) {
        self.wanted_version = self.wanted_version.max(version);
    }

    /// Wants a new answer from all nodes, which also renews their leases.
    pub(super) const fn want_answers(&mut self) -> FloorNeed {
        self.wanted_number = self.last_number + 1;
        FloorNeed::Read(self.wanted_number)
    }

    /// Gives the announcements and repetitions that are due to `send`.
    pub(super) fn send_due(&mut self, now: Duration, mut send: impl FnMut(Announcement)) {
        for (node, other) in &mut self.others {
            let is_behind = other.confirmed < self.wanted_version || other.answered < self.wanted_number;
            let unanswered = match &mut other.under_way {
                Some(unanswered) if now >= unanswered.repeated_at + REPEAT_AFTER => unanswered,
                none @ None if is_behind => {
                    self.last_number += 1;
                    none.insert(Unanswered { number: self.last_number, sent_at: now, repeated_at: now })
                }
                _ => continue,
            };

            invariant!(unanswered.number > other.answered, "an announcement that has its answer is not under way");
            unanswered.repeated_at = now;
            send(Announcement { to: *node, number: unanswered.number, version: self.wanted_version });
        }
    }

    /// Takes the answer to the announcement with this number. This node's floor must have reached the one in the answer.
    pub(super) fn take_answer(&mut self, from: NodeId, number: u64, floor: Version, has_lease: bool) {
        let Some(other) = self.others.get_mut(&from) else { return };
        other.confirmed = other.confirmed.max(floor);

        let Some(answered) = other.under_way.take_if(|unanswered| unanswered.number == number) else { return };
        other.answered = number;
        if has_lease {
            other.leased_until = answered.sent_at + FLOOR_LEASE_USED;
        }
    }

    /// Whether this node's floor has the version of each write that another node has acknowledged.
    pub(super) fn has_all_leases(&self, now: Duration) -> bool {
        self.others.values().all(|other| other.leased_until > now)
    }

    /// Grants a lease to a node, unless that is slow to answer. Returns whether it has.
    pub(super) fn grant_lease(&mut self, to: NodeId, now: Duration) -> bool {
        let other = self.others.entry(to).or_default();
        let is_prompt = other.owes_answer_for(now) < ANSWER_DUE;
        if is_prompt {
            other.granted_until = now + FLOOR_LEASE;
        }
        is_prompt
    }

    /// Ends the lease of a node that no longer relies on it.
    pub(super) fn end_lease(&mut self, holder: NodeId) {
        self.others.entry(holder).and_modify(|other| other.granted_until = Duration::ZERO);
    }

    /// The holders of a lease whose floors may be below this version.
    pub(super) fn holders_below(&self, version: Version, now: Duration) -> impl Iterator<Item = NodeId> {
        let is_awaited = move |other: &FloorHost| other.granted_until > now && other.confirmed < version;
        self.others.iter().filter(move |(_, other)| is_awaited(other)).map(|(node, _)| *node)
    }

    /// Whether a majority of these nodes has met a need. This node has.
    pub(super) fn has_quorum_met(&self, voters: &VoterNodes, need: FloorNeed) -> bool {
        is_majority(voters, |node| self.has_met(node, need))
    }

    /// Looks at the quorums of all partitions. A node also counts as silent if it owes an answer for long.
    pub(super) fn quorums_met(&self, need: FloorNeed, now: Duration, is_silent: impl Fn(NodeId) -> bool) -> QuorumsMet {
        let may_answer = |node: NodeId| {
            let is_overdue =
                self.others.get(&node).is_some_and(|other| other.owes_answer_for(now) >= CONTACT_LOST_AFTER);
            !is_overdue && !is_silent(node)
        };

        let mut met = QuorumsMet::All;
        for voters in self.voters.iter().filter(|voters| !self.has_quorum_met(voters, need)) {
            if is_majority(voters, |node| self.has_met(node, need) || may_answer(node)) {
                return QuorumsMet::NotYet;
            }
            met = QuorumsMet::AllInReach;
        }
        met
    }

    /// Whether this node can write to one partition, and does not reach the quorum of another.
    pub(super) fn is_divided(&self, is_absent: impl Fn(NodeId) -> bool) -> bool {
        let is_in_reach = |voters: &VoterNodes| is_majority(voters, |node| node == self.me || !is_absent(node));
        let can_write = || self.voters.iter().any(|voters| voters.contains(&self.me) && is_in_reach(voters));
        !self.voters.iter().all(is_in_reach) && can_write()
    }

    fn has_met(&self, node: NodeId, need: FloorNeed) -> bool {
        node == self.me || self.others.get(&node).is_some_and(|other| other.has_met(need))
    }
}

fn is_majority(voters: &VoterNodes, counts: impl Fn(NodeId) -> bool) -> bool {
    voters.iter().filter(|node| counts(**node)).count() > voters.len() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// The view of n1.
    fn hosts_of(partitions: &[&[u64]]) -> FloorHosts {
        let voters: BTreeSet<VoterNodes> =
            partitions.iter().map(|nodes| nodes.iter().copied().map(NodeId).collect()).collect();
        let mut hosts = FloorHosts::new(NodeId(1), 0);
        hosts.set_nodes(voters.iter().flatten().copied().collect(), voters, ms(0));
        hosts
    }

    fn due(hosts: &mut FloorHosts, now_ms: u64) -> Vec<Announcement> {
        let mut sent = Vec::new();
        hosts.send_due(ms(now_ms), |announcement| sent.push(announcement));
        sent
    }

    fn answer(hosts: &mut FloorHosts, announcement: Announcement) {
        hosts.take_answer(announcement.to, announcement.number, announcement.version, true);
    }

    #[test]
    fn steady_writes_over_a_far_link_do_not_multiply_the_announcements() {
        const ROUND_TRIP_MS: u64 = 100;
        let mut hosts = hosts_of(&[&[1, 2]]);
        let mut sent: Vec<(u64, Announcement)> = Vec::new();
        for now in 1..=10_000 {
            hosts.want_version(now);
            let answered: Vec<_> =
                sent.iter().filter(|(at, _)| at + ROUND_TRIP_MS == now).map(|(_, one)| *one).collect();
            for announcement in answered {
                answer(&mut hosts, announcement);
                sent.extend(due(&mut hosts, now).into_iter().map(|one| (now, one)));
            }
            sent.extend(due(&mut hosts, now).into_iter().map(|one| (now, one)));
        }

        assert_eq!(sent.len(), 500, "one in 20 ms");
        assert!(hosts.has_met(NodeId(2), FloorNeed::Raise(10_000 - 2 * ROUND_TRIP_MS)));
    }

    #[test]
    fn a_read_needs_the_answer_to_a_later_announcement() {
        let mut hosts = hosts_of(&[&[1, 2, 3]]);
        hosts.want_version(7);
        let earlier = due(&mut hosts, 1);
        let read = hosts.want_answers();
        assert_eq!(due(&mut hosts, 1), []);

        answer(&mut hosts, earlier[0]);
        assert_eq!(hosts.quorums_met(read, ms(2), |_| false), QuorumsMet::NotYet);
        let later = due(&mut hosts, 2);
        answer(&mut hosts, later[0]);
        assert_eq!(hosts.quorums_met(read, ms(3), |_| false), QuorumsMet::All);
    }

    #[test]
    fn a_lease_counts_from_the_first_sending_and_is_needed_from_all() {
        let mut hosts = hosts_of(&[&[1, 2, 3]]);
        hosts.want_answers();
        due(&mut hosts, 100);
        let repeated = due(&mut hosts, 200);

        answer(&mut hosts, repeated[0]);
        assert!(!hosts.has_all_leases(ms(300)));
        answer(&mut hosts, repeated[1]);
        assert!(hosts.has_all_leases(ms(499)) && !hosts.has_all_leases(ms(500)));
    }

    #[test]
    fn a_holder_is_awaited_until_its_lease_ends_and_a_slow_one_gets_no_new_lease() {
        let mut hosts = hosts_of(&[&[1, 2, 3]]);
        let awaited = |hosts: &FloorHosts, now| hosts.holders_below(7, ms(now)).map(|node| node.0).collect::<Vec<_>>();
        assert_eq!(awaited(&hosts, 499), [2, 3], "the leases of an earlier process");

        hosts.want_version(7);
        due(&mut hosts, 1_000);
        assert!(hosts.grant_lease(NodeId(2), ms(1_249)) && !hosts.grant_lease(NodeId(2), ms(1_250)));
        assert_eq!(awaited(&hosts, 1_748), [2]);
        assert_eq!(awaited(&hosts, 1_749), [0; 0]);

        assert!(hosts.grant_lease(NodeId(9), ms(2_000)));
        assert_eq!(awaited(&hosts, 2_000), [9], "a host of a newer map");
        hosts.end_lease(NodeId(9));
        assert_eq!(awaited(&hosts, 2_000), [0; 0]);
    }

    #[test]
    fn only_a_silent_quorum_is_left_out() {
        let mut hosts = hosts_of(&[&[1, 2, 3], &[3, 4, 5]]);
        hosts.want_version(7);
        let sent = due(&mut hosts, 0);
        answer(&mut hosts, sent[1]);

        let met =
            |now, silent: &[u64]| hosts.quorums_met(FloorNeed::Raise(7), ms(now), |node| silent.contains(&node.0));
        assert_eq!(met(999, &[4]), QuorumsMet::NotYet);
        assert_eq!(met(999, &[4, 5]), QuorumsMet::AllInReach);
        assert_eq!(met(1_000, &[]), QuorumsMet::AllInReach, "they do not hear this node");

        let is_divided = |absent: &[u64]| hosts.is_divided(|node| absent.contains(&node.0));
        assert!(is_divided(&[4, 5]) && !is_divided(&[2, 4]) && !is_divided(&[2, 3, 4]));
    }
}
