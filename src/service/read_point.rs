//! Making a replica fresh enough for a read.
//!
//! [`ReadLevel::of`] decides how fresh an answer must be. Here the replica that is to answer reaches that level:
//! [`wait_for_level`] waits until the replica may read its rows, or says why it cannot be fresh enough in time. Below
//! `lease`, that begins with [`Partition::check_may_answer`].

use meridian_base::{
    error::{Error, ErrorKind},
    invariant,
    key::{PartitionId, Version},
    plant::{Bug, planted},
};
use meridian_client::{consistency::ReadLevel, token::SessionToken};
use meridian_node::{Node, OldBounds, Partition, close_time};
use meridian_placement::Map;
use meridian_proto::v1;
use meridian_raft::{LeadershipCheck, ReadIndexError};
use meridian_telemetry as telemetry;
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// How often a waiting read checks whether its group has lost its quorum.
const QUORUM_CHECK: Duration = Duration::from_millis(200);

/// What the map of this node says of a partition.
#[derive(Clone, Copy)]
pub(crate) struct InMap {
    pub(crate) map_version: u64,
    /// The epoch of its bounds.
    pub(crate) bounds: u64,
}

/// The state in which a replica may answer a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Freshness {
    pub(crate) level: v1::Consistency,
    pub(crate) role: v1::Role,
    staleness: Staleness,
    /// The time of a read of the past.
    pub(crate) at: Option<Version>,
}

/// How old the rows of the replica can be.
#[derive(Clone, Copy, Debug)]
enum Staleness {
    None,
    AtMost(Duration),
    Unknown,
}

impl Freshness {
    pub(crate) const OF_CONFIRMED_LEADER: Self =
        Self { level: v1::Consistency::Linearizable, role: v1::Role::Leader, staleness: Staleness::None, at: None };

    pub(crate) fn staleness_to_pb(self) -> v1::Staleness {
        use v1::staleness::Known;
        let known = match self.staleness {
            Staleness::None => Known::None(true),
            Staleness::AtMost(_) if planted(Bug::StalenessClaimedZero) => Known::AtMostUs(0),
            // Rounded up, so that the answer is never older than it says.
            Staleness::AtMost(at_most) => Known::AtMostUs(at_most.as_nanos().div_ceil(1_000) as u64),
            Staleness::Unknown => Known::Unknown(true),
        };
        v1::Staleness { known: Some(known) }
    }

    /// How old the rows can be, if that is known and they can be old at all.
    pub(super) const fn stated_staleness(&self) -> Option<Duration> {
        match self.staleness {
            Staleness::AtMost(at_most) => Some(at_most),
            Staleness::None | Staleness::Unknown => None,
        }
    }

    /// The level as a label of metrics.
    pub(crate) const fn level_name(self) -> &'static str {
        match self.level {
            _ if self.at.is_some() => "at",
            v1::Consistency::Unspecified | v1::Consistency::Linearizable => "linearizable",
            v1::Consistency::Lease => "lease",
            v1::Consistency::Bounded => "bounded",
            v1::Consistency::Session => "session",
            v1::Consistency::Eventual => "eventual",
        }
    }

    /// The role as a label of metrics.
    pub(crate) const fn role_name(self) -> &'static str {
        match self.role {
            v1::Role::Unspecified => "unknown",
            v1::Role::Leader => "leader",
            v1::Role::Follower => "follower",
            v1::Role::Learner => "learner",
        }
    }
}

/// A leadership check of one replica. It holds for the linearizable reads that arrived before it began.
#[derive(Clone)]
pub struct SharedCheck {
    pub(crate) partition: Arc<Partition>,
    pub(crate) began: Instant,
    pub(crate) result: Result<Freshness, Error>,
}

impl SharedCheck {
    /// `None` if another replica has taken the place of the checked one.
    pub(crate) fn result_for(&self, partition: &Arc<Partition>) -> Option<&Result<Freshness, Error>> {
        Arc::ptr_eq(&self.partition, partition).then_some(&self.result)
    }
}

impl std::fmt::Debug for SharedCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.result.fmt(f)
    }
}

/// The state of the replica, if it may answer at this level without any wait.
pub(crate) fn level_at_once(partition: &Partition, in_map: InMap, level: &ReadLevel) -> Option<Freshness> {
    let group = partition.group();
    if !matches!(level, ReadLevel::Linearizable | ReadLevel::Lease) {
        group.announce_reader();
        partition.may_answer_at_once(in_map.bounds).then_some(())?;
    }
    if group.is_busy() {
        return None;
    }
    let (level, staleness) = match level {
        ReadLevel::Linearizable | ReadLevel::At(_) => return None,
        ReadLevel::Lease => {
            let fresh = Freshness {
                level: v1::Consistency::Lease,
                role: v1::Role::Leader,
                staleness: Staleness::None,
                at: None,
            };
            return group.is_fresh_by_lease().then_some(fresh);
        }
        ReadLevel::Bounded(bound) => (v1::Consistency::Bounded, stated(group.staleness_within(*bound)?)),
        ReadLevel::Session(token) => {
            let token = SessionToken::decode(token.clone()).ok()?;
            let is_fresh =
                token.fits_every_map_of(in_map.map_version) && group.has_applied(index_of_session(partition, &token));
            is_fresh.then_some(())?;
            (v1::Consistency::Session, Staleness::Unknown)
        }
        ReadLevel::Eventual => (v1::Consistency::Eventual, Staleness::Unknown),
    };
    Some(Freshness { level, role: role_to_pb(group.role()), staleness, at: None })
}

/// Counts the staleness that an answer states.
fn stated(staleness: Duration) -> Staleness {
    telemetry::observe(telemetry::READ_STALENESS_SECONDS, staleness.as_secs_f64());
    Staleness::AtMost(staleness)
}

/// The log index that a replica must have applied for a session.
fn index_of_session(partition: &Partition, token: &SessionToken) -> u64 {
    token.seen(partition.id).filter(|_| !planted(Bug::SessionTokenIgnored)).map_or(0, |seen| seen.index)
}

/// Checks that the replica may answer, by the current map of this node.
async fn check_replica(node: &Node, partition: &Partition, old_bounds: OldBounds) -> Result<(), Error> {
    // The long entry may be the split that the map shows.
    partition.group().until_free().await;

    let id = partition.id;
    let merged =
        || Error::new(ErrorKind::WrongPartition, format!("partition {id} no longer exists")).hint(node.hint(id));
    partition.check_may_answer(node.routing().look().partition(id).ok_or_else(merged)?, old_bounds)
}

/// Waits until the replica has all that a session has seen of its keys, in whichever partition they were.
async fn wait_for_session(
    node: &Node,
    partition: &Partition,
    token: SessionToken,
    until: Instant,
) -> Result<(), Error> {
    // Only such a map shows whether the replica is from before a partition that the session has seen.
    let is_new_enough = |map: &Map| {
        let has_epoch = |(id, bounds)| map.partition(id).is_none_or(|known| known.epoch.bounds >= bounds);
        map.version() >= token.map_version() && token.epochs().all(has_epoch) || planted(Bug::OldBoundsAnswer)
    };
    if !is_new_enough(&node.routing().map()) {
        // A replica with all committed entries knows by itself which keys it has.
        return wait_for_read_index(node, partition, LeadershipCheck::Quorum, until).await.map_err(|_| {
            let message = format!("the session has seen a newer map than that of {}; ask another replica", node.id());
            Error::new(ErrorKind::TooStale, message).with("wanted", token.map_version())
        });
    }

    let old_bounds = if token.fits_every_map_of(0) { OldBounds::WithoutQuorum } else { OldBounds::Never };
    check_replica(node, partition, old_bounds).await?;

    let index = index_of_session(partition, &token);
    partition.group().wait_applied(index, until).await.map(drop).map_err(|_| {
        let applied = partition.group().applied().index;
        let message = format!(
            "this replica of partition {} has applied {applied}, the session has seen {index}; ask another replica",
            partition.id
        );
        Error::new(ErrorKind::TooStale, message).with("applied", applied).with("wanted", index)
    })
}

/// Waits until the replica may answer at this level, if [`level_at_once`] has not sufficed.
///
/// Each wait is boxed, so that reads that do not wait have no state for it.
pub(crate) async fn wait_for_level(
    node: &Node,
    partition: &Partition,
    level: ReadLevel,
    deadline: Instant,
) -> Result<Freshness, Error> {
    if matches!(level, ReadLevel::Bounded(_) | ReadLevel::Eventual | ReadLevel::At(_)) {
        Box::pin(check_replica(node, partition, OldBounds::WithoutQuorum)).await?;
    }

    let group = partition.group();
    let at = if let ReadLevel::At(at) = level { Some(at) } else { None };
    let (level, staleness) = match level {
        ReadLevel::At(at) => {
            Box::pin(wait_for_time(node, partition, at, deadline)).await?;
            (v1::Consistency::Eventual, Staleness::Unknown)
        }
        ReadLevel::Linearizable if planted(Bug::LinearizableWeakened) => {
            (v1::Consistency::Eventual, Staleness::Unknown)
        }
        ReadLevel::Linearizable => {
            Box::pin(wait_for_read_index(node, partition, LeadershipCheck::Quorum, deadline)).await?;
            (v1::Consistency::Linearizable, Staleness::None)
        }
        ReadLevel::Lease => {
            Box::pin(wait_for_read_index(node, partition, LeadershipCheck::Lease, deadline)).await?;
            (v1::Consistency::Lease, Staleness::None)
        }
        ReadLevel::Bounded(bound) => {
            let staleness =
                Box::pin(while_quorum(node, partition, group.fresh_within(bound, halfway_to(deadline)))).await;
            let staleness = staleness.map_err(|error| too_stale(partition.id, bound, &error))?;
            (v1::Consistency::Bounded, stated(staleness))
        }
        ReadLevel::Session(token) => {
            Box::pin(wait_for_session(node, partition, SessionToken::decode(token)?, halfway_to(deadline))).await?;
            (v1::Consistency::Session, Staleness::Unknown)
        }
        ReadLevel::Eventual => (v1::Consistency::Eventual, Staleness::Unknown),
    };
    group.until_free().await;
    Ok(Freshness { level, role: role_to_pb(group.role()), staleness, at })
}

/// The limit of a wait that ends with `TOO_STALE`. That answer must reach the client before its deadline.
fn halfway_to(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 2
}

/// Waits until the replica has all writes up to a time.
async fn wait_for_time(node: &Node, partition: &Partition, at: Version, deadline: Instant) -> Result<(), Error> {
    close_time(node, partition, at, deadline).await.map_err(|error| as_error_of_read(node, partition, error))
}

/// The error of a log entry that a read has needed. The client has only read, whatever became of the entry.
pub(crate) fn as_error_of_read(node: &Node, partition: &Partition, error: Error) -> Error {
    Error {
        kind: if error.kind() == ErrorKind::OutcomeUnknown { ErrorKind::LeaderUnknown } else { error.kind() },
        outcome: None,
        hint: Some(node.hint(partition.id)),
        ..error
    }
}

/// Runs `waiting` to its end, or until the group has lost its quorum: without a quorum it would wait in vain.
async fn while_quorum<T>(
    node: &Node,
    partition: &Partition,
    waiting: impl Future<Output = Result<T, ReadIndexError>>,
) -> Result<T, ReadIndexError> {
    let mut waiting = std::pin::pin!(waiting);
    loop {
        match tokio::time::timeout(QUORUM_CHECK, &mut waiting).await {
            Ok(done) => return done,
            Err(_waiting) if node.liveness().quorum_lost(&partition.group().status().voters) => {
                return Err(ReadIndexError::NoQuorum);
            }
            Err(_waiting) => {}
        }
    }
}

/// Waits until the leader is known to lead still, and this replica has applied what the leader had committed by then.
async fn wait_for_read_index(
    node: &Node,
    partition: &Partition,
    level: LeadershipCheck,
    deadline: Instant,
) -> Result<(), Error> {
    let group = partition.group();
    let quorum_lost = || node.liveness().quorum_lost(&group.status().voters);
    match while_quorum(node, partition, group.read_index(level, deadline)).await {
        Ok(at) => {
            invariant!(group.applied().index >= at.index, "a read waits until its read index is applied");
            Ok(())
        }
        Err(ReadIndexError::Timeout) if !quorum_lost() => Err(Error::new(
            ErrorKind::DeadlineExceeded,
            format!("partition {} confirmed no leader in time", partition.id),
        )),
        Err(ReadIndexError::NoLeader { hint: Some(leader) }) if leader != group.replica() && !quorum_lost() => {
            let message = format!("partition {} is led by node {}", partition.id, leader.node);
            Err(Error::new(ErrorKind::NotLeader, message).hint(node.hint(partition.id)))
        }
        Err(_) => Err(node.liveness().no_leader(partition.id, &group.status().voters, None)),
    }
}

fn too_stale(id: PartitionId, bound: Duration, error: &ReadIndexError) -> Error {
    let message = format!(
        "this replica of partition {id} cannot show that it is at most {} ms stale: {error}; ask for a larger bound, or \
         EVENTUAL",
        bound.as_millis()
    );
    Error::new(ErrorKind::TooStale, message).with("max_staleness_ms", bound.as_millis())
}

pub(crate) const fn role_to_pb(role: meridian_raft::Role) -> v1::Role {
    match role {
        meridian_raft::Role::Leader => v1::Role::Leader,
        meridian_raft::Role::Follower | meridian_raft::Role::Candidate => v1::Role::Follower,
        meridian_raft::Role::Learner => v1::Role::Learner,
        meridian_raft::Role::Stopped => v1::Role::Unspecified,
    }
}
