//! Requests changes from the cluster, as a human operator does: split or merge partitions, drain a node, remove a lost
//! one.
//!
//! Each change runs in a task of its own. It sends a request, and then waits until the cluster's map shows the change.
//! The wait has no time limit, so the caller has to abort tasks that take too long.

use bytes::Bytes;
use meridian_base::words::counted;
use meridian_client::Client;
use meridian_env as env;
use meridian_proto::v1;
use std::{collections::BTreeSet, time::Duration};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

/// How often to check the map.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// Keyspaces with this number of partitions are not split any more. Many partitions would only slow the machine down.
const PARTITIONS_MAX: usize = 48;
/// How many partitions to try, if the cluster refuses to split or merge the first one.
const ATTEMPTS: usize = 4;
/// How often to repeat a request that fails because of another fault, and how long to wait in between. All attempts
/// together take less time than the nemesis allows for a change.
const REPETITIONS: usize = 10;
const REPEAT_AFTER: Duration = Duration::from_millis(500);

/// A requested change. Returns a description of the change, or why it did not happen.
pub type Change = JoinHandle<Result<String, String>>;

/// Repeats a request until it succeeds, but at most [`REPETITIONS`] times.
async fn repeat<T, F>(request: impl Fn() -> F) -> Result<T, String>
where
    F: Future<Output = Result<T, String>>,
{
    let mut reply = request().await;
    for _ in 1..REPETITIONS {
        if reply.is_ok() {
            break;
        }
        sleep(REPEAT_AFTER).await;
        reply = request().await;
    }
    reply
}

/// Requests changes through the client library.
#[derive(Clone, Debug)]
pub struct Operator {
    client: Client,
    /// Keyspaces whose partitions may be split and merged.
    keyspaces: Vec<String>,
}

impl Operator {
    /// Creates an operator that splits and merges only partitions of these keyspaces.
    #[must_use]
    pub const fn new(client: Client, keyspaces: Vec<String>) -> Self {
        Self { client, keyspaces }
    }

    /// Splits a partition in its middle. `random` chooses the partition.
    #[must_use]
    pub fn split(&self, random: u64) -> Change {
        let this = self.clone();
        env::spawn(async move {
            let (keyspace, ids) = this.choose(random).await?;
            if ids.len() >= PARTITIONS_MAX {
                return Err(format!("{keyspace} has {} partitions already", ids.len()));
            }
            let mut refused = format!("{keyspace} has no partitions");
            for id in ids.into_iter().take(ATTEMPTS) {
                match this.split_partition(&keyspace, id).await {
                    Ok(child) => return Ok(format!("p{id} was split: p{child} has its upper part")),
                    // The partition may be too small.
                    Err(why) => refused = why,
                }
            }
            Err(refused)
        })
    }

    /// Merges a partition with the one after it. `random` chooses the partition.
    #[must_use]
    pub fn merge(&self, random: u64) -> Change {
        let this = self.clone();
        env::spawn(async move {
            let (keyspace, ids) = this.choose(random).await?;
            let mut refused = format!("{keyspace} has one partition, which has no neighbour");
            let attempts = if ids.len() > 1 { ATTEMPTS } else { 0 };
            for id in ids.into_iter().take(attempts) {
                match this.merge_partition(&keyspace, id).await {
                    Ok(reply) => return Ok(format!("p{} was merged into p{}", reply.absorbed, reply.partition)),
                    // The partition may be the last one of the keyspace, or too large.
                    Err(why) => refused = why,
                }
            }
            Err(refused)
        })
    }

    /// Chooses a keyspace, and returns its partitions in the order in which to try them.
    async fn choose(&self, random: u64) -> Result<(String, Vec<u64>), String> {
        let count = self.keyspaces.len().max(1) as u64;
        let keyspace = self.keyspaces.get((random % count) as usize).ok_or("no keyspace may be split or merged")?;
        // No node answers while another fault has hit all of them.
        let mut ids: Vec<u64> = repeat(|| self.partitions(keyspace)).await?.into_iter().collect();
        let first = (random / count) as usize % ids.len().max(1);
        ids.rotate_left(first);
        Ok((keyspace.clone(), ids))
    }

    /// Splits a partition, and waits until the map shows the new one. Returns its id.
    async fn split_partition(&self, keyspace: &str, partition: u64) -> Result<u64, String> {
        let request = v1::SplitPartitionRequest { keyspace: keyspace.to_owned(), partition, at: Bytes::new() };
        let reply = self.client.admin().split_partition(request).await.map_err(|error| error.to_string())?;
        while !self.partitions(keyspace).await.is_ok_and(|ids| ids.contains(&reply.child)) {
            sleep(POLL_EVERY).await;
        }
        Ok(reply.child)
    }

    /// Merges a partition with the one after it, and waits until the map shows only one of them.
    async fn merge_partition(&self, keyspace: &str, partition: u64) -> Result<v1::MergePartitionReply, String> {
        let reply = self.client.admin().merge_partition(partition, 0).await.map_err(|error| error.to_string())?;
        while !self.partitions(keyspace).await.is_ok_and(|ids| !ids.contains(&reply.absorbed)) {
            sleep(POLL_EVERY).await;
        }
        Ok(reply)
    }

    async fn partitions(&self, keyspace: &str) -> Result<BTreeSet<u64>, String> {
        let listed = self.client.admin().partitions(keyspace).await.map_err(|error| error.to_string())?;
        Ok(listed.partitions.iter().map(|partition| partition.id).collect())
    }

    async fn nodes(&self) -> Result<Vec<v1::Node>, String> {
        let nodes = self.client.admin().nodes().await.map_err(|error| error.to_string())?;
        Ok(nodes.into_iter().filter_map(|status| status.node).collect())
    }

    /// Drains the node at an address.
    #[must_use]
    pub fn drain(&self, address: String) -> Change {
        let this = self.clone();
        env::spawn(async move {
            let id = this.id_at(&address).await?;
            // The cluster refuses while another fault disables too many other nodes.
            repeat(|| this.set_standing(id, v1::NodeStanding::Draining)).await?;
            let drains = |node: &v1::Node| node.id == id && node.standing() == v1::NodeStanding::Draining;
            while !this.nodes().await.is_ok_and(|nodes| nodes.iter().any(drains)) {
                sleep(POLL_EVERY).await;
            }
            Ok(format!("node {id} drains"))
        })
    }

    async fn set_standing(&self, id: u64, standing: v1::NodeStanding) -> Result<(), String> {
        let asked = self.client.admin().set_node_standing(id, standing, false).await;
        asked.map(drop).map_err(|error| error.to_string())
    }

    /// Resumes all draining nodes, and waits until the map shows none.
    ///
    /// # Errors
    /// When there is still one after `patience`.
    pub async fn resume_all(&self, patience: Duration) -> Result<(), String> {
        let deadline = Instant::now() + patience;
        loop {
            let problem = match self.resume().await {
                Ok(0) => return Ok(()),
                Ok(left) => format!("{} still drained a moment ago", counted(left, "node")),
                Err(why) => why,
            };
            if Instant::now() >= deadline {
                return Err(problem);
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Resumes all draining nodes. Returns how many there were.
    async fn resume(&self) -> Result<usize, String> {
        let mut drained = self.nodes().await?;
        drained.retain(|node| node.standing() == v1::NodeStanding::Draining);
        for node in &drained {
            self.set_standing(node.id, v1::NodeStanding::Active).await?;
        }
        Ok(drained.len())
    }

    /// Returns the id of the active node at an address.
    ///
    /// # Errors
    /// When there is none, or when the cluster does not reply.
    pub async fn id_at(&self, address: &str) -> Result<u64, String> {
        let is_wanted = |node: &&v1::Node| node.address == address && node.standing() == v1::NodeStanding::Active;
        let id = self.nodes().await?.iter().find(is_wanted).map(|node| node.id);
        id.ok_or_else(|| format!("no node at {address} is active"))
    }

    /// Removes a lost node from the cluster. Other nodes get its replicas, and then its address is free.
    #[must_use]
    pub fn remove(&self, id: u64) -> Change {
        let this = self.clone();
        env::spawn(async move {
            // The cluster refuses until all other nodes have noticed that the node is down.
            while this.set_standing(id, v1::NodeStanding::Leaving).await.is_err() {
                sleep(POLL_EVERY).await;
            }
            let removed = |node: &v1::Node| node.id == id && node.standing() == v1::NodeStanding::Removed;
            while !this.nodes().await.is_ok_and(|nodes| nodes.iter().any(removed)) {
                sleep(POLL_EVERY).await;
            }
            Ok(format!("node {id} is lost and removed"))
        })
    }

    /// Waits until the map shows a new living node at the address of the node `old`.
    #[must_use]
    pub fn wait_replaced(&self, address: String, old: u64) -> Change {
        let this = self.clone();
        env::spawn(async move {
            loop {
                let nodes = this.nodes().await.unwrap_or_default();
                let new = |node: &&v1::Node| node.address == address && node.id > old && node.alive;
                if let Some(node) = nodes.iter().find(new) {
                    return Ok(format!("node {} is at {address} now", node.id));
                }
                sleep(POLL_EVERY).await;
            }
        })
    }
}
