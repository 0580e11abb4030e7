//! Lets a part of a transaction wait for locked rows at its leader, before anything is logged.

use super::{
    messages::Voted,
    participant::{self, Urgency, lock_against},
};
use meridian_base::{
    error::Error,
    key::Version,
    points::{self, Point},
};
use meridian_kv::{self as kv, Vote};
use meridian_node::{Node, Partition};
use tokio::time::Instant;

/// How a part waits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Queueing {
    /// The age of its transaction. Older ones go first.
    pub(super) since: Version,
    pub(super) until: Instant,
}

/// Proposes a `Prepare` when its turn has come. If the time is over before, the vote needs no log entry.
pub(super) async fn prepare_in_turn(
    node: &Node,
    partition: &Partition,
    step: kv::Step,
    queueing: Queueing,
    deadline: Instant,
) -> Result<Voted, Error> {
    let Some(queued) = partition.lock_waits().enqueue(&step, queueing.since) else {
        return Ok(Voted::at_once(Vote::Full, partition.id, node));
    };
    if let Err(lock) = queued.wait(&step, queueing.until, || lock_against(node, partition, &step)).await {
        return Ok(Voted::at_once(lock.map_or(Vote::Wanted, Vote::Locked), partition.id, node));
    }

    points::pass(Point::TurnBegun, partition.id).await;
    if participant::is_outdated(partition, &step) {
        // It will lock nothing. If it kept its turn for a log round, a long queue of such parts would outlast their
        // deadlines, and no client would learn that it must read again.
        drop(queued);
        return participant::propose(node, partition, step, Urgency::Now, deadline).await;
    }
    let voted = participant::propose(node, partition, step, Urgency::Now, deadline).await?;

    // Successors wait for the end of this transaction, so its last steps must not be deferred.
    Ok(Voted { is_awaited: voted.is_awaited || queued.has_others(), ..voted })
}

/// Proposes a step that commits at the anchor. It locks nothing, so it goes before the queue, as a plain write does.
pub(super) async fn commit_when_free(
    node: &Node,
    anchor: &Partition,
    step: kv::Step,
    Queueing { since, until }: Queueing,
    deadline: Instant,
) -> Result<Voted, Error> {
    let waits = anchor.lock_waits();
    let obstacle = || lock_against(node, anchor, &step).or_else(|| waits.queue().coming_lock(&step));

    let mut waiter = None;
    while let Some(lock) = obstacle() {
        let waiter = waiter.get_or_insert_with(|| anchor.lock_waits().waiter("transaction", until));
        waiter.want(&lock.wanted, true);
        if !waiter.wait(|| obstacle().is_none_or(|now| now.wanted != lock.wanted)).await {
            return Ok(Voted::at_once(Vote::Locked(lock), anchor.id, node));
        }
    }

    if waits.pauses().refuses(&step, since) {
        return Ok(Voted::at_once(Vote::Wanted, anchor.id, node));
    }
    participant::propose(node, anchor, step, Urgency::Now, deadline).await
}
