//! The attempts at one request that have no answer yet.
//!
//! Each attempt has the deadline of its request. It also has a *turn*, in which no other node is asked. The turn ends
//! early if another node leads, has no copy of the request, and has not answered `NO_QUORUM`.
//! It goes on for longer while the node answers [pings](super::pings) and has a quorum:
//!
//! | request | a live node has its turn |
//! |---|---|
//! | a write | until the deadline: no other replica could do it |
//! | a read of many rows | for half of the time: a second answer would share the link with the first |
//! | any other read | no longer than a silent node: a second copy costs little |
//!
//! Invariants:
//! * an attempt stays open after its turn, and its late answer counts;
//! * a replica gets no second copy of a request while the first one is open.

use super::pings::{Pings, ping_members};
use crate::{
    consistency::Serve,
    router::{
        caller::{Awaited, Caller},
        partition_request::{Effect, PartitionRequest},
        replicas::Replicas,
    },
};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{NodeId, PartitionId},
};
use meridian_map::{Map, Partition};
use meridian_proto::op::{self, Op};
use std::{future::poll_fn, sync::Arc, task::Poll, time::Duration};
use tokio::time::{Instant, timeout_at};

/// Pings begin after this part of a long turn.
const PINGS_AFTER: Duration = Duration::from_millis(500);
/// A node that has answered no ping for this long is silent.
const SILENT_AFTER: Duration = Duration::from_millis(750);
/// How often a slow request looks at the answers to pings.
const LOOK_AT_PINGS_EVERY: Duration = Duration::from_millis(100);

/// Where an attempt goes.
#[derive(Clone, Copy)]
pub(crate) struct Destination {
    pub(crate) partition: PartitionId,
    pub(crate) node: NodeId,
    /// Epoch of the partition's bounds.
    pub(crate) bounds: u64,
    /// Version of the map by which the node was chosen.
    pub(crate) map_version: u64,
    /// Whether the request has no route, so that the node forwards it to the leader.
    pub(crate) is_forwarded: bool,
}

impl Destination {
    /// The replica of a partition of this map.
    #[inline]
    pub(crate) fn of(map: &Map, partition: &Partition, node: NodeId) -> Self {
        let bounds = partition.epoch.bounds;
        Self { partition: partition.id, node, bounds, map_version: map.version(), is_forwarded: false }
    }
}

/// How a turn has ended.
#[expect(clippy::large_enum_variant, reason = "it is returned, and never stored")]
pub(crate) enum TurnEnd {
    /// This attempt or an earlier one has ended.
    Answered(Destination, Result<op::Reply, Error>),
    /// Another node should be asked, for this reason.
    Overdue(Error),
}

/// The open attempts, the oldest first.
#[derive(Default)]
pub(crate) struct OpenAttempts<'a>(Vec<(Destination, Awaited<'a>)>);

impl<'a> OpenAttempts<'a> {
    pub(crate) fn add(&mut self, to: Destination, answer: Awaited<'a>) {
        self.0.push((to, answer));
    }

    /// The open attempt at this replica.
    pub(crate) fn find(&self, partition: PartitionId, node: NodeId) -> Option<Destination> {
        self.0.iter().map(|(to, _)| *to).find(|to| to.partition == partition && to.node == node)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Waits until any attempt ends. Each does by the deadline of the request.
    pub(crate) fn next(&mut self) -> impl Future<Output = TurnEnd> {
        poll_fn(|cx| {
            for index in 0..self.0.len() {
                if let Poll::Ready(answer) = self.0[index].1.as_mut().poll(cx) {
                    return Poll::Ready(TurnEnd::Answered(self.0.remove(index).0, answer));
                }
            }
            Poll::Pending
        })
    }

    /// Waits during the turn of the attempt at `to`. If that node is near and silent, the turn lasts `until` then.
    pub(in crate::router) async fn wait<C: Caller>(
        &mut self,
        replicas: &Arc<Replicas<C>>,
        pings: &Arc<Pings>,
        request: &PartitionRequest<'_>,
        to: Destination,
        until: Instant,
        lacks_quorum: impl Fn(NodeId) -> bool,
    ) -> TurnEnd {
        let now = Instant::now();
        let distance = replicas.distance();
        let silent_end = until + distance;
        let live_end = end_of_live_turn(request, to, now).max(silent_end);
        let needs_leader = request.serve != Serve::NearestFirst;
        let quiet_max = if waits_on_purpose(request.op) { Duration::MAX } else { PINGS_AFTER };
        let mut look_at =
            now + until.saturating_duration_since(now + SILENT_AFTER).clamp(LOOK_AT_PINGS_EVERY, quiet_max);
        while look_at < request.deadline {
            if let Ok(answered) = timeout_at(look_at, self.next()).await {
                return answered;
            }
            let leader = replicas.trusted_leader(to.partition).filter(|leader| needs_leader && !lacks_quorum(*leader));
            if leader.is_some_and(|leader| self.find(to.partition, leader).is_none()) {
                let message = format!("{} has not answered, and does not lead", to.node);
                return TurnEnd::Overdue(Error::new(ErrorKind::NotLeader, message));
            }
            if look_at >= silent_end
                && let Some(error) = pings.no_quorum(to.partition, to.node, SILENT_AFTER + distance)
            {
                return TurnEnd::Overdue(error);
            }
            let is_alive = pings.has_answered(to.node, SILENT_AFTER + distance);
            let end = if is_alive { live_end } else { silent_end };
            if look_at >= end {
                replicas.note_silence(to.node);
                let message = format!("{} did not answer in time", to.node);
                return TurnEnd::Overdue(Error::new(ErrorKind::DeadlineExceeded, message));
            }
            if needs_leader || live_end > silent_end {
                ping_members(replicas, pings, to.partition);
            }
            look_at = end.min(Instant::now() + LOOK_AT_PINGS_EVERY);
        }
        self.next().await
    }
}

/// Whether a node holds this request until something happens: a watch, or a get in the queue of a lock.
fn waits_on_purpose(op: &Op) -> bool {
    matches!(op, Op::Watch(_)) || op.options().is_some_and(|options| options.waits_since != 0)
}

fn end_of_live_turn(request: &PartitionRequest<'_>, to: Destination, now: Instant) -> Instant {
    let is_write = request.effect != Effect::Read;
    // A live node may be cut off from the others. The pings then tell of its successor, so a write can wait.
    if is_write && !to.is_forwarded {
        request.deadline
    } else if is_write || matches!(request.op, Op::Scan(_) | Op::BatchGet(_)) {
        now + request.deadline.saturating_duration_since(now) / 2
    } else {
        now
    }
}
