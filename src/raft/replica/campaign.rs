//! Replaces a leader whose process has died. This takes less time than to replace a leader that is only silent.
//!
//! A silent leader may only be slow. Its followers have promised it a lease; they wait until the lease is over, and
//! then about as long again before they campaign. But when a process dies, its connections end at once. So a follower
//! campaigns as soon as the lease is over if its connection to the leader's node has ended and the node has not been
//! heard from since. The followers take turns of [`TURN`], so that they do not split the votes.
//!
//! Safety does not depend on this: votes are counted as always, and a voter that still hears from the leader grants
//! none.

use crate::{replica::running::RunningReplica, types::Leadership};
use meridian_base::key::{NodeId, ReplicaId};
use std::time::Duration;
use tokio::time::Instant;

/// The leases that the other followers promised may end this much later than this replica's. Before that, they do not
/// vote.
const LATER_MAX: Duration = Duration::from_millis(20);
/// Time between the campaigns of two followers, besides two round trips: enough for an election.
const TURN: Duration = Duration::from_millis(60);

/// A campaign that this replica begins at `at`, unless the leader is heard from again or is replaced before.
pub(crate) struct PlannedCampaign {
    /// The leader that has died, and its term.
    replaces: Leadership,
    pub(crate) at: Instant,
}

impl RunningReplica {
    /// Plans a campaign after a connection to `node` has ended. `None` if the leader is on another node, if this
    /// replica has no vote, or if the group sleeps.
    pub(crate) fn plan_campaign(&self, node: NodeId) -> Option<PlannedCampaign> {
        let replaces = *self.leadership.borrow();
        let leader = replaces.leader.filter(|leader| leader.node == node && leader.id != self.me.id)?;
        if self.reads.sleeper.is_asleep() {
            return None;
        }
        let turn = self.metrics(|metrics| {
            voters_before(self.me.id, leader.id, metrics.membership_config.membership().voter_ids().map(ReplicaId))
        })?;
        // `None` if the lease is over already: then the usual timeout is about to end anyway.
        let lease_left = self.hub.config.lease().checked_sub(self.hub.endpoint.last_contact(node)?)?;
        let at = Instant::now() + lease_left + LATER_MAX + (TURN + 2 * self.quorum_round_trip()) * turn;
        Some(PlannedCampaign { replaces, at })
    }

    /// Campaigns, unless the leader was heard from again or has been replaced.
    pub(crate) async fn campaign_if_silent(&self, planned: Option<PlannedCampaign>) {
        let Some(PlannedCampaign { replaces, .. }) = planned else { return };
        let Some(leader) = replaces.leader else { return };
        let silent =
            self.hub.endpoint.last_contact(leader.node).is_none_or(|silence| silence >= self.hub.config.lease());
        if silent && *self.leadership.borrow() == replaces {
            tracing::info!(group = %self.group, replica = %self.me.id, node = %leader.node, "the leader's process is gone: campaigning");
            self.campaign().await;
        }
    }
}

/// The number of voters that campaign before `me`: those with a lower id, without the leader. `None` if `me` is the
/// leader or has no vote.
fn voters_before(me: ReplicaId, leader: ReplicaId, voters: impl Iterator<Item = ReplicaId>) -> Option<u32> {
    let mut others: Vec<ReplicaId> = voters.filter(|voter| *voter != leader).collect();
    others.sort_unstable();
    others.iter().position(|other| *other == me).and_then(|turn| u32::try_from(turn).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_campaign_one_after_the_other() {
        let turn = |me, leader| voters_before(ReplicaId(me), ReplicaId(leader), [3, 1, 2].map(ReplicaId).into_iter());
        assert_eq!([turn(1, 2), turn(3, 2), turn(1, 1), turn(4, 2)], [Some(0), Some(1), None, None]);
    }
}
