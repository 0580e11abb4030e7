//! Whether the store works and is in use, as this node sees it.
//!
//! Invariant: a probe creates nothing, because it needs no token. A store that the next request would create is healthy.

use super::{
    forwarding::Call,
    replica::{full_members, store_of},
    service::{Etcd, check_may_create},
};
use meridian_base::error::ErrorKind;
use meridian_etcd::{Fault, Method, pb};
use meridian_proto::frame::PREFIX_BYTES;
use prost::Message as _;
use std::{sync::atomic::Ordering::Relaxed, time::Duration};
use tokio::time::{Instant, sleep};

/// A call that requires a leader fails when there was none for this long: about two elections.
pub(super) const NO_LEADER_MAX: Duration = Duration::from_secs(2);
/// How often such a call looks for a leader.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Limit of the read with which a probe finds out whether the store has a quorum.
const READ_MAX: Duration = Duration::from_secs(3);

/// What a probe requires.
#[derive(Clone, Copy, Default, Debug)]
pub struct Probe {
    /// Puts are not refused for lack of space.
    pub space: bool,
    /// Linearizable reads work.
    pub quorum: bool,
    /// This node serves watches: it has a replica, or reaches one.
    pub replica: bool,
}

impl Etcd {
    /// Answers a probe. The error is the reason for its failure.
    pub async fn probe(&self, probe: Probe) -> Result<(), String> {
        self.check_whole().map_err(|fault| fault.to_string())?;
        if probe.space && !full_members(&self.node, &self.name).is_empty() {
            // The text of etcd.
            return Err("ALARM NOSPACE".to_owned());
        }
        if store_of(&self.node, &self.name).is_none() {
            check_may_create(&self.node.routing().map(), &self.name).map_err(|error| Fault::from(error).to_string())?;
        } else if probe.replica && self.own_replica().is_none() {
            self.check_reads(true).await.map_err(|fault| fault.to_string())?;
        }
        if probe.quorum { self.check_reads(false).await.map_err(|fault| fault.to_string()) } else { Ok(()) }
    }

    async fn check_reads(&self, serializable: bool) -> Result<(), Fault> {
        let map = self.node.routing().map();
        if map.etcd_store(&self.name).is_none() {
            // The placement driver would have to create the store.
            let can_create = map.driver().is_some_and(|driver| !self.node.liveness().quorum_lost(&driver.members));
            return if can_create { Ok(()) } else { Err(Fault::NO_LEADER) };
        }
        match self.insist(&Call::probe(serializable), Instant::now() + READ_MAX).await {
            // The quorum has answered, but the store has had no request yet.
            Err(error) if error.kind() == ErrorKind::KeyspaceUnknown => Ok(()),
            answered => answered?.map(drop),
        }
    }

    /// Whether the store has or has had a key. That it exists says little, because any read creates the default store.
    ///
    /// # Errors
    /// When the store does not answer.
    pub async fn is_in_use(&self, deadline: Instant) -> Result<bool, Fault> {
        let (partition, floor) = {
            let map = self.node.routing().look();
            let Some(store) = map.etcd_store(&self.name) else { return Ok(false) };
            (store.id.0, map.policies().revision_floor(&self.name, store.keyspace))
        };
        if self.in_use.load(Relaxed) == partition {
            return Ok(true);
        }
        // The first read needs no quorum, but may miss the first key.
        for serializable in [true, false] {
            let Some(all) = self.count_all(serializable, deadline).await? else { return Ok(false) };
            if all.count > 0 || all.header.unwrap_or_default().revision > floor.max(1).cast_signed() {
                self.in_use.store(partition, Relaxed);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// `None`: the store has had no request yet.
    async fn count_all(&self, serializable: bool, deadline: Instant) -> Result<Option<pb::RangeResponse>, Fault> {
        let all = pb::RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            count_only: true,
            serializable,
            ..Default::default()
        };
        let mut call = Call::decode(Method::Range, all.encode_to_vec().into(), 0)?;
        call.creates_store = false;
        let (reply, _) = match self.insist(&call, deadline).await {
            Err(error) if error.kind() == ErrorKind::KeyspaceUnknown => return Ok(None),
            answered => answered??,
        };
        pb::RangeResponse::decode(reply.slice(PREFIX_BYTES..)).map(Some).map_err(Fault::unavailable)
    }

    /// For a call that requires a leader. Waits for an election, but not for a quorum that is lost.
    pub async fn check_leader(&self, deadline: Instant) -> Result<(), Fault> {
        let until = deadline.min(Instant::now() + NO_LEADER_MAX);
        loop {
            let map = self.node.routing().map();
            let Some(store) = map.etcd_store(&self.name) else { return Ok(()) };
            if self.node.liveness().quorum_lost(&store.members) {
                return Err(Fault::NO_LEADER);
            }
            if self.own_replica().is_none_or(|replica| replica.leader().is_some()) {
                return Ok(());
            }
            if Instant::now() + LOOK_EVERY >= until {
                return Err(Fault::NO_LEADER);
            }
            sleep(LOOK_EVERY).await;
        }
    }
}
