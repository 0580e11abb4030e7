//! Makes sure that this node has the current map, before it says that something does not exist.
//!
//! A command returns when each node in contact has its change. These include a quorum of the placement driver's members. So the
//! node asks such a quorum for their versions, and waits for the highest one. Hearing them would not be enough: a node whose own
//! messages are lost gets no maps.
//!
//! Callers share rounds of questions, so a node has one under way at most.

use super::{offer::offer_through, sender::probe, versions::Versions};
use crate::{CONTACT_LOST_AFTER, Node};
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use meridian_base::{
    error::{Error, ErrorKind},
    key::NodeId,
};
use meridian_transport::Kind;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Pause before a member is asked again, and before a newer map is fetched that is probably on its way.
const PAUSE: Duration = Duration::from_millis(100);

/// Waits until the map of this node has every change whose command returned before this call.
///
/// # Errors
/// `NO_QUORUM` if too few members of the placement driver are in contact. `LEADER_UNKNOWN` if their answers or the map take more
/// than about a second.
#[inline(never)]
pub fn confirm_map(node: &Node, deadline: Instant) -> BoxFuture<'_, Result<(), Error>> {
    let called = Instant::now();
    let confirmed = async move {
        let mut latest = node.map_confirmation.lock().await;
        match &*latest {
            Some((round, Ok(()))) if round.start > called => return Ok(()),
            Some((round, Err(error))) if round.end > called => return Err(error.clone()),
            _ => {}
        }

        let began = Instant::now();
        let result = run_round(node).await;
        *latest = Some((began..Instant::now(), result.clone()));
        result
    };
    Box::pin(async move { timeout_at(deadline, confirmed).await.unwrap_or_else(|_late| Err(unconfirmed(node))) })
}

async fn run_round(node: &Node) -> Result<(), Error> {
    let members = node.driver().members();
    if members.is_empty() || node.liveness.quorum_lost(&members) {
        return Err(unconfirmed(node));
    }

    let round = async {
        let answers: FuturesUnordered<_> = members.iter().map(|member| version_at(node, member.node)).collect();
        let of_quorum: Vec<_> = answers.take(members.len() / 2 + 1).collect().await;
        let (version, holder) = of_quorum.into_iter().max().expect("there are members");

        // The driver's leader may not reach this node.
        while timeout(PAUSE, node.routing.newer_than(version.saturating_sub(1))).await.is_err() {
            if holder != node.id() {
                offer_through(node, holder, node.id(), version).await;
            }
        }
    };

    let round_trip = members.iter().filter_map(|member| node.liveness.round_trip(member.node)).max();
    timeout(CONTACT_LOST_AFTER + 4 * round_trip.unwrap_or_default(), round).await.map_err(|_late| unconfirmed(node))
}

/// Asks a member until it answers. Returns the highest version that it knows of, and the member.
async fn version_at(node: &Node, member: NodeId) -> (u64, NodeId) {
    loop {
        if let Some(versions) = ask_urgently(node, member).await {
            return (versions.used.max(versions.of_driver), member);
        }
        sleep(PAUSE).await;
    }
}

/// The question overtakes log entries, which can take many seconds on a thin link.
async fn ask_urgently(node: &Node, member: NodeId) -> Option<Versions> {
    if member == node.id() {
        return Some(Versions::with_driver(node));
    }

    let call = node.endpoint.begin_call(member, Kind::MapChange, probe(&node.routing.map()), true).ok()?;
    Versions::decode(call.await.ok()?)
}

fn unconfirmed(node: &Node) -> Error {
    let (kind, why) = if node.liveness.quorum_lost(&node.driver().members()) {
        (ErrorKind::NoQuorum, "it has no contact with a quorum of the placement driver")
    } else {
        (ErrorKind::LeaderUnknown, "the placement driver has not confirmed its map in time")
    };
    let message = format!("{} cannot tell which keyspaces exist now, because {why}", node.id());
    Error::new(kind, message).with("next", "check the name of the keyspace, and run `meridian cluster doctor`")
}
