//! Ends a transfer whose sender will not finish it, so that the snapshots of other groups get its memory.
//!
//! A long pause between two pieces proves nothing, because the link or the sender's rate limit may be slow. So the
//! receiver asks the sender whether it still leads. It cannot wait for a new leader to replace the transfer: that one may
//! send entries instead of a snapshot.

use crate::{
    network::messages::{self, Address, Status},
    replica::{hub::RaftHub, receiving::Origin, running::RunningReplica},
};
use meridian_env as env;
use meridian_transport::Kind;
use std::{sync::Arc, time::Duration};

/// The sender is asked when no piece has come for this long.
const ASK_AFTER: Duration = Duration::from_secs(1);
/// Time limit for its answer. It is shorter than a round of the compactor, so one question is open at a time.
const ANSWER_MAX: Duration = Duration::from_secs(3);
/// A sender whose node is silent for this long loses its place to a transfer that waits.
const SILENCE_MAX: Duration = Duration::from_secs(3);

impl RunningReplica {
    /// Forgets the transfer to this replica if it has stalled, or if its sender has abandoned it.
    pub(super) fn look_after_transfer(&self) {
        self.server.receiving.forget_stalled();
        let Some(origin) = self.server.receiving.paused_for(ASK_AFTER) else { return };
        let address = Address { group: self.group, from: self.me.id, to: origin.sender.id };
        let hub = Arc::clone(&self.hub);
        let server = Arc::downgrade(&self.server);
        env::spawn(async move {
            if is_abandoned(&hub, address, origin).await
                && let Some(server) = server.upgrade()
            {
                server.receiving.forget(origin).await;
            }
        });
    }
}

async fn is_abandoned(hub: &RaftHub, address: Address, origin: Origin) -> bool {
    let node = origin.sender.node;
    let question = messages::encode_check(address, &origin.vote);
    match hub.endpoint.call(node, Kind::LeadershipCheck, question, ANSWER_MAX).await {
        Ok(answer) => answer != Status::Ok.body(),
        // If the connection returns, the sender continues where it was.
        Err(_) => hub.incoming().waiting > 0 && hub.silences.time_of(node).is_none_or(|time| time >= SILENCE_MAX),
    }
}
