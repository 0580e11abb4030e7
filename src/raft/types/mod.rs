//! The types with which openraft is instantiated, once for all machines.
//!
//! Commands are bytes, and replies have no static type. So groups of different machines share one instantiation of
//! openraft, which takes most of a minute to compile; a second one would double the size of the binary.

pub(crate) mod channel;
pub(crate) mod codec;
pub(crate) mod runtime;
pub mod watch;

use crate::types::runtime::Runtime;
use bytes::Bytes;
use meridian_base::key::{NodeId, Replica, ReplicaId};
use meridian_transport::endpoint::Endpoint;
use openraft::{
    RaftMetrics, alias,
    raft::{ClientWriteResult, responder::Responder},
};
use std::{
    any::Any,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// A command of a machine, as the log holds it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Cmd(pub Bytes);

impl fmt::Display for Cmd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} B", self.0.len())
    }
}

impl fmt::Debug for Cmd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The reply of a machine, without its type; [`Group`](crate::Group) knows the type. `None` for entries that are
/// not commands.
#[derive(Debug)]
pub(crate) struct AnyReply(pub Option<Box<dyn Any + Send + Sync>>);

/// The types of openraft's instantiation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Types;

impl openraft::RaftTypeConfig for Types {
    type D = Cmd;
    type R = AnyReply;
    type NodeId = u64;
    type Node = NodeId;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, NodeId>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = OutcomeSender<T>
    where
        T: Send + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// Term and replica id of a leader. openraft's node ids are replica ids here.
pub(crate) type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
pub(crate) type Vote = openraft::impls::Vote<LeaderId>;
/// The content of a log entry.
pub(crate) type Payload = openraft::EntryPayload<Cmd, Membership>;
pub(crate) type Entry = openraft::Entry<LeaderId, Payload>;
/// Position of an entry, with the leader that proposed it.
pub(crate) type LogId = openraft::LogId<LeaderId>;
/// The voters and learners of a group.
pub(crate) type Membership = openraft::Membership<u64, NodeId>;
/// A membership with its position in the log.
pub(crate) type StoredMembership = alias::StoredMembershipOf<Types>;
/// Describes a snapshot: the last entry and the members.
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<Types>;

/// The leader of a group, as far as one replica knows. If two replicas disagree, the higher term is the newer one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Leadership {
    /// Latest term that this replica has seen.
    pub term: u64,
    /// The replica that was elected in this term, if known.
    pub leader: Option<Replica>,
}

/// The position of the entry at `index` that `replica` proposed as the leader of `term`.
#[must_use]
pub(crate) fn log_id(term: u64, replica: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: replica }, index)
}

/// All members, with and without a vote.
pub(crate) fn replicas(membership: &Membership) -> impl Iterator<Item = Replica> {
    membership.nodes().map(|(id, node)| Replica { id: ReplicaId(*id), node: *node })
}

/// On the leader: whether this member has answered a heartbeat within the last `time`.
pub(crate) fn answered_within(metrics: &RaftMetrics<Types>, member: u64, time: Duration) -> bool {
    let at = metrics.heartbeat.as_ref().and_then(|times| *times.get(&member)?);
    at.is_some_and(|at| openraft::Instant::elapsed(&at.into_inner()) < time)
}

/// A node that was silent for this long does not count in [`of_quorum`].
const SILENT_FROM: Duration = Duration::from_secs(2);

/// Ranks the nodes of the other voters by a figure, and returns the figure of the one that completes this replica's
/// quorum. `None` if it needs no other voter, or too few of them are in contact.
pub(crate) fn of_quorum<T: Ord>(
    metrics: &RaftMetrics<Types>,
    endpoint: &Endpoint,
    figure: impl Fn(NodeId) -> T,
) -> Option<T> {
    let membership = metrics.membership_config.membership();
    let voters = membership.get_joint_config().last()?;
    let nodes = voters.iter().filter(|id| **id != metrics.id).filter_map(|id| membership.get_node(id).copied());
    let in_contact = nodes.filter(|node| endpoint.last_contact(*node).is_some_and(|silence| silence < SILENT_FROM));
    let mut figures: Vec<T> = in_contact.map(figure).collect();
    figures.sort_unstable();
    figures.into_iter().nth((voters.len() / 2).checked_sub(1)?)
}

/// The round trip to the voter that completes this replica's quorum.
pub(crate) fn quorum_round_trip(metrics: &RaftMetrics<Types>, endpoint: &Endpoint) -> Duration {
    of_quorum(metrics, endpoint, |node| endpoint.link(node).round_trip()).unwrap_or_default()
}

/// Takes the outcome of a write. `None`: openraft has stopped, and the outcome is unknown.
type OnOutcome<T> = Box<dyn FnOnce(Option<T>) + Send + Sync>;

/// openraft sends the outcome of a write here, or drops it.
pub(crate) struct OutcomeSender<T> {
    on_outcome: Option<OnOutcome<T>>,
    /// Held for as long as the proposal exists in openraft.
    share: Option<BudgetShare>,
}

/// The part that one proposal takes of its group's budget of proposed bytes. Dropping it gives the bytes back.
pub(crate) struct BudgetShare {
    used_bytes: Arc<AtomicU64>,
    bytes: u64,
}

impl BudgetShare {
    /// Takes `bytes` of a budget of `max_bytes`. `None` if too little is left. If nothing else is proposed, a command
    /// of any size is admitted.
    #[must_use]
    pub(crate) fn take(used_bytes: &Arc<AtomicU64>, bytes: u64, max_bytes: u64) -> Option<Self> {
        let admit =
            |used: u64| (used == 0 || used.saturating_add(bytes) <= max_bytes).then(|| used.saturating_add(bytes));
        used_bytes.try_update(Ordering::AcqRel, Ordering::Acquire, admit).ok()?;
        Some(Self { used_bytes: Arc::clone(used_bytes), bytes })
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

impl OutcomeSender<ClientWriteResult<Types>> {
    /// Holds `share`, and calls `on_outcome` once.
    #[must_use]
    pub(crate) fn new(share: BudgetShare, on_outcome: OnOutcome<ClientWriteResult<Types>>) -> Self {
        Self { on_outcome: Some(on_outcome), share: Some(share) }
    }
}

impl<T> OutcomeSender<T> {
    fn send(&mut self, outcome: Option<T>) {
        self.share = None;
        if let Some(on_outcome) = self.on_outcome.take() {
            on_outcome(outcome);
        }
    }
}

impl<T: Send + 'static> Responder<Types, T> for OutcomeSender<T> {
    fn on_complete(mut self, result: T) {
        self.send(Some(result));
    }
}

impl<T> Drop for OutcomeSender<T> {
    fn drop(&mut self) {
        self.send(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_admits_what_fits_and_one_command_of_any_size() {
        let used = Arc::new(AtomicU64::new(0));
        let large = BudgetShare::take(&used, 1000, 10).expect("nothing else is proposed");
        assert!(BudgetShare::take(&used, 1, 10).is_none());
        drop(large);
        let shares: Vec<_> = (0..10).filter_map(|_| BudgetShare::take(&used, 3, 10)).collect();
        assert_eq!(shares.len(), 3);
        drop(shares);
        assert_eq!(used.load(Ordering::Relaxed), 0);
    }
}
