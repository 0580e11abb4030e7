//! Measures the round trips to the nodes that reads could use, for the router's `Distances`.
//!
//! A client sends pings, on a connection where they wait behind no request. A node reads the round trips that its transport has
//! measured. Only reads start a measurement and none waits for it, so a router without reads sends nothing.

use crate::router::{
    Caller,
    replicas::{Replicas, is_contact_lost},
};
use meridian_base::{
    error::Error,
    key::{NodeId, PartitionId},
};
use meridian_env as env;
use meridian_map::Partition;
use meridian_proto::op::Answer;
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::Instant;

/// This many samples of a new node are taken in quick succession.
const FIRST_SAMPLES: usize = 8;
/// Time between these, if the caller measures.
const FIRST_SAMPLES_EVERY: Duration = Duration::from_millis(250);
/// Time between later samples.
const SAMPLE_EVERY: Duration = Duration::from_secs(4);
/// Time between pings to a node that does not answer. Reads return to it after its first answer.
const LOST_SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// Longest wait for one sample.
const SAMPLE_TIME_MAX: Duration = Duration::from_secs(5);

/// Measures those members of a partition that are due.
pub(in crate::router) fn measure_members<C: Caller>(replicas: &Arc<Replicas<C>>, partition: &Partition, now: Instant) {
    let members = partition.members.iter().map(|member| member.node);
    if replicas.distances().is_any_due(members.clone(), now) {
        for node in members {
            add(replicas, node, now);
            measure(replicas, partition.id, node, now);
        }
    }
}

/// Measures the node that gets a linearizable read, if it is due. While the leaders are near, no other node needs a ping.
///
/// This begins with the second read, so a program that reads one row opens no further connection.
#[inline]
pub(in crate::router) fn measure_leader<C: Caller>(
    replicas: &Arc<Replicas<C>>,
    partition: &Partition,
    leader: NodeId,
    now: Instant,
) {
    let is_due = partition.members.len() > 1 && replicas.distances().is_any_due(std::iter::once(leader), now);
    if is_due && !add(replicas, leader, now) {
        measure(replicas, partition.id, leader, now);
    }
}

/// Returns whether the node is new.
fn add<C: Caller>(replicas: &Replicas<C>, node: NodeId, now: Instant) -> bool {
    let map = replicas.routing().look();
    replicas.distances().add(node, now, |known| map.node(known).is_some())
}

fn measure<C: Caller>(replicas: &Arc<Replicas<C>>, partition: PartitionId, node: NodeId, now: Instant) {
    let distances = replicas.distances();
    let Some(samples) = distances.begin_measurement(node, now) else { return };
    let known = replicas.caller().round_trip_to(node);
    if replicas.caller().needs_pings() {
        if let Some(round_trip) = known {
            distances.guess(node, round_trip);
        }
        env::spawn(take_samples(Arc::downgrade(replicas), partition, node, samples));
        return;
    }
    if let Some(round_trip) = known {
        distances.record(node, round_trip);
    }
    distances.end_measurement(node, if samples < FIRST_SAMPLES { FIRST_SAMPLES_EVERY } else { SAMPLE_EVERY });
}

/// Pings a node of which there are this many `samples`. Ends early when the router is dropped.
async fn take_samples<C: Caller>(replicas: Weak<Replicas<C>>, partition: PartitionId, node: NodeId, samples: usize) {
    // The first ping to a node also makes the connection, so it is no sample.
    let connecting = usize::from(samples == 0);
    let pings = connecting + FIRST_SAMPLES.saturating_sub(samples).max(1);
    let mut pause = SAMPLE_EVERY;
    for number in 0..pings {
        let Some(replicas) = replicas.upgrade() else { return };
        let Some(round_trip) = time_ping(&replicas, partition, node).await else {
            pause = LOST_SAMPLE_EVERY;
            break;
        };
        replicas.note_answer(node);
        if number >= connecting {
            replicas.distances().record(node, round_trip);
        }
    }
    if let Some(replicas) = replicas.upgrade() {
        replicas.distances().end_measurement(node, pause);
    }
}

/// How long a node takes to answer a ping. `None`: it does not answer, or cannot serve anybody.
async fn time_ping<C: Caller>(replicas: &Replicas<C>, partition: PartitionId, node: NodeId) -> Option<Duration> {
    let began = Instant::now();
    let reply = replicas.ping(node, partition, began + SAMPLE_TIME_MAX).await?;
    let is_lost =
        matches!(&reply.result, Some(Answer::Error(error)) if is_contact_lost(Error::from(error.clone()).kind()));
    (!is_lost).then(|| began.elapsed())
}
