//! A node tells its cluster that it is back, and at which address.
//!
//! It tells the placement driver, and other processes, for three reasons:
//! * If many nodes have new addresses, the driver cannot be reached at the old ones. The other processes then learn where
//!   this node is, and that connects the nodes again.
//! * They call a new address back before it gets into the map.
//! * If one of them belongs to another cluster, the log says so: `join` is wrong, or a stranger has got the address.

use super::join::{ASKED_AT_ONCE, is_final, owner_of_address};
use crate::Process;
use futures_util::future::join_all;
use meridian_base::error::{Error, ErrorKind};
use meridian_node::{Node, apply_map, identity::Identity};
use meridian_placement::{Command, Map};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// How long a node that is back waits for the placement driver to take its address.
const ANNOUNCE_DEADLINE: Duration = Duration::from_secs(4);

impl Process {
    /// Makes one attempt. Returns whether the cluster knows the address now.
    pub(super) async fn announce(&self, node: &Node, is_first: bool) -> Result<bool, Error> {
        let identity = self.identity.lock().await.clone();
        let has_moved = node.has_moved_to(&self.advertised);
        let others = async {
            let addresses = self.addresses_to_tell(node, has_moved || !is_first).await;
            join_all(addresses.iter().map(|address| self.tell_process(node, &identity, address))).await
        };
        let driver = async {
            // The driver does not call back. So a new address goes through another node, if the driver needs one.
            let is_alone = node.driver().members().iter().all(|member| member.node == node.id());
            if has_moved && !is_alone {
                return Ok(false);
            }
            self.tell_driver(node, &identity, is_first).await
        };
        let (driver, others) = tokio::join!(driver, others);
        let driver_knows = driver?;
        if others.iter().any(|knows| matches!(knows, Ok(true))) {
            return Ok(true);
        }
        // No other process has accepted this node, so one refusal is enough to end it.
        others.into_iter().try_fold(driver_knows, |driver_knows, other| other.map(|_not_reached| driver_knows))
    }

    /// Some processes in `join`: several, because they may have been away too. A node that `searches` also uses its map.
    async fn addresses_to_tell(&self, node: &Node, searches: bool) -> BTreeSet<String> {
        let map = node.routing().map();
        let mut joined = self.peers_in_join(|name| map.nodes().values().any(|node| node.address == name)).await;
        joined.sort_by_cached_key(|_| meridian_env::fast_random_u64());
        let mut addresses = if searches { node.addresses_to_search() } else { BTreeSet::new() };
        addresses.extend(joined.into_iter().take(ASKED_AT_ONCE));
        addresses.remove(&self.advertised);
        addresses
    }

    /// A failure is logged, unless this `is_first` attempt: when all nodes start, they may still be electing a leader.
    async fn tell_driver(&self, node: &Node, identity: &Identity, is_first: bool) -> Result<bool, Error> {
        let register = self.register(&identity.uuid, identity.cluster_id.clone().unwrap_or_default(), identity.node);
        let deadline = Instant::now() + ANNOUNCE_DEADLINE;
        let Err(error) = node.driver().execute(&Command::RegisterNode(register), deadline).await else {
            return Ok(true);
        };
        if !is_first && !is_final(&error) {
            self.warn_of(
                "cluster",
                &format!("this node cannot reach its cluster yet: {}; trying again", error.message),
            );
        }
        go_on_after(error).map(|()| false)
    }

    async fn tell_process(&self, node: &Node, identity: &Identity, address: &str) -> Result<bool, Error> {
        match self.ask(address, self.join_request(identity)).await {
            Ok(reply) => {
                self.names.learn_missing(&reply.names);
                // With this map the node learns early which replicas it has lost while it was away.
                if let Ok(map) = Map::decode(&reply.map) {
                    let _applied = apply_map(node, map.full());
                }
                return Ok(true);
            }
            Err(error) if error.kind() == ErrorKind::ClusterMismatch => self.report_stranger(address, &error),
            Err(error) if error.kind() == ErrorKind::NodeNeeded => self.warn_of("address", &error.message),
            Err(error) => go_on_after(error)?,
        }
        Ok(false)
    }

    fn warn_of(&self, subject: &str, text: &str) {
        if self.waiting.is_news(subject, text) {
            tracing::warn!("{text}");
        }
    }
}

/// Returns the error if it must end this process.
fn go_on_after(error: Error) -> Result<(), Error> {
    tracing::debug!(%error, "the cluster does not know the address of this node yet");
    // A map of an old feature level gives no node the address of another. This node is about to raise that level.
    let ends = is_final(&error) && owner_of_address(&error).is_none();
    if ends { Err(error) } else { Ok(()) }
}
