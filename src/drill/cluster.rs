//! The nodes of a drill together with the network between them: starts the cluster, heals its faults, and waits for its
//! recovery.

use super::{
    Error,
    access::Access,
    api,
    network::Network,
    process::{Node, StartCommand, State},
    settings::{Area, Fault, Settings},
};
use futures_util::future::join_all;
use meridian_proto::{internal::ReplicaDigest, v1::InitRequest};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value as Json, json};
use std::{collections::BTreeMap, fs, path::Path, time::Duration};
use tokio::time::{Instant, sleep};

/// Longest wait for a new cluster to become healthy.
const FORM_PATIENCE: Duration = Duration::from_secs(60);
/// How often to check the state of the cluster while waiting.
const POLL_EVERY: Duration = Duration::from_millis(50);
/// Upper limit for the duration of a sync in drills with power loss, in milliseconds.
const LOSSY_SYNC_MS_MAX: u64 = 50;
/// How many bytes of log cause a snapshot, and how many stay in the log after it. These values are low so that a node
/// that was down needs a snapshot, even if a slow machine writes only ten rows per second to a partition.
const SNAPSHOT_BYTES: std::ops::Range<u64> = 4 << 10..8 << 10;
const LOG_KEEP_BYTES: std::ops::Range<u64> = 512..2 << 10;
const LOG_BYTES_MAX: u64 = 2 << 10;
/// How long a partition must be idle to sleep. This value is low so that faults also hit sleeping partitions.
const SLEEP_AFTER_MS: u64 = 100;

/// A node whose process ended although no fault ended it.
#[derive(Clone, Debug)]
pub struct Crash {
    /// Its name.
    pub node: String,
    /// The exit status and the end of its log.
    pub how: String,
}

/// The cluster that is tested.
#[derive(Debug)]
pub struct Cluster {
    /// The nodes that the drill has started. Empty for a cluster that it has not started.
    pub nodes: Vec<Node>,
    /// How the drill itself reaches the nodes. It may do everything.
    pub access: Access,
    network: Option<Network>,
    addresses: Vec<String>,
    /// Upper limit for the duration of a sync without faults, in milliseconds. With 0, syncs are not delayed.
    sync_ms: u64,
    /// The indexes of nodes whose process may end because of a fault.
    may_exit: Vec<usize>,
    crashes: Vec<Crash>,
}

impl Cluster {
    /// Connects to a running cluster. Asks `endpoints` for the addresses of all nodes.
    ///
    /// # Errors
    /// When no endpoint answers.
    pub async fn connect(endpoints: &[String], access: Access) -> Result<Self, Error> {
        let replies = join_all(endpoints.iter().map(|endpoint| api::status(&access, endpoint))).await;
        let problems = replies.iter().filter_map(|reply| reply.as_ref().err().cloned()).collect::<Vec<_>>();
        let status = replies.into_iter().find_map(Result::ok).ok_or_else(|| Error::NotReady(problems.join("; ")))?;
        let addresses = status.nodes.into_iter().map(|node| node.address).collect();
        let (may_exit, crashes) = (Vec::new(), Vec::new());
        Ok(Self { nodes: Vec::new(), access, network: None, addresses, sync_ms: 0, may_exit, crashes })
    }

    /// Starts nodes, forms a cluster of them, and waits until it is healthy. All files of the nodes are in `dir`.
    ///
    /// # Errors
    /// When that fails.
    pub async fn start(settings: &Settings, dir: &Path, network: Network, access: Access) -> Result<Self, Error> {
        let mut rng = StdRng::seed_from_u64(settings.seed);
        let raft = [
            ("snapshot_bytes", rng.random_range(SNAPSHOT_BYTES)),
            ("log_node_bytes", 0),
            ("log_keep_bytes", rng.random_range(LOG_KEEP_BYTES)),
            ("log_bytes_max", LOG_BYTES_MAX),
            ("sleep_after_ms", SLEEP_AFTER_MS),
        ];
        let lossy = settings.faults.contains(&Fault::PowerLoss);
        let sync_ms = if lossy { rng.random_range(5..=LOSSY_SYNC_MS_MAX) } else { 0 };
        let addresses: Vec<String> = (0..settings.nodes).map(|index| network.address(index)).collect();
        let mut nodes = Vec::new();
        for (index, address) in addresses.iter().enumerate() {
            let others: Vec<&str> = addresses.iter().filter(|other| *other != address).map(String::as_str).collect();
            let mut arguments = ["start", "--listen", address, "--http", "127.0.0.1:0"].map(str::to_owned).to_vec();
            for (name, value) in raft {
                arguments.extend(["--set".to_owned(), format!("raft.{name}={value}")]);
            }
            if !others.is_empty() {
                arguments.extend(["--join".to_owned(), others.join(",")]);
            }
            arguments.extend(network.dial_arguments(index));
            arguments.extend(access.start_arguments());
            let command = StartCommand {
                prefix: network.command_prefix(index),
                program: settings.binary.clone(),
                beside: settings.beside.clone(),
                runs_beside: settings.feature_level.is_some() || settings.begins_beside(index),
                arguments,
            };
            let mut node = Node::new(format!("n{}", index + 1), address.clone(), dir, command)?;
            node.change_orders(|orders| orders.sync_ms = sync_ms)?;
            node.start()?;
            nodes.push(node);
        }
        let (may_exit, crashes) = (Vec::new(), Vec::new());
        let mut cluster = Self { nodes, access, network: Some(network), addresses, sync_ms, may_exit, crashes };
        cluster.form(settings).await?;
        Ok(cluster)
    }

    async fn form(&mut self, settings: &Settings) -> Result<(), Error> {
        let request = InitRequest { replicas: settings.replicas, feature_level: settings.feature_level.unwrap_or(0) };
        let deadline = Instant::now() + FORM_PATIENCE;
        while let Err(why) = api::init(&self.access, &self.addresses[0], request).await {
            if let Some(crash) = self.find_crashes().first() {
                return Err(Error::NotReady(format!("{} ended at once: {}", crash.node, crash.how)));
            }
            if Instant::now() >= deadline {
                return Err(Error::NotReady(format!("the cluster could not be formed: {why}")));
            }
            sleep(POLL_EVERY).await;
        }
        self.wait_healthy(FORM_PATIENCE).await.map(|_took| ()).map_err(Error::NotReady)
    }

    /// The addresses of all nodes as `host:port`.
    #[must_use]
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// The names of all nodes in histories: `n1`, `n2` and so on.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        (1..=self.addresses.len()).map(|number| format!("n{number}")).collect()
    }

    /// The network between the nodes. None for a cluster that the drill has not started.
    pub const fn network(&mut self) -> Option<&mut Network> {
        self.network.as_mut()
    }

    /// Kills a node and removes its data directory.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn destroy(&mut self, index: usize) -> Result<(), Error> {
        let node = &mut self.nodes[index];
        node.kill()?;
        fs::remove_dir_all(&node.data).map_err(Error::io(node.data.display().to_string()))
    }

    /// Whether a node that is killed loses the data that it has not synced.
    #[must_use]
    pub const fn is_lossy(&self) -> bool {
        self.sync_ms > 0
    }

    /// Allows the process of a node to end by itself, until processes are healed the next time.
    pub fn allow_exit(&mut self, index: usize) {
        self.may_exit.push(index);
    }

    /// Ends all faults in these areas. For [`Area::Processes`], that continues paused nodes and starts dead ones. Does
    /// nothing if there are no faults.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn heal(&mut self, areas: &[Area]) -> Result<(), Error> {
        if areas.contains(&Area::Network) {
            self.network.as_mut().map_or(Ok(()), Network::heal)?;
        }
        if areas.contains(&Area::Internals) {
            let sync_ms = self.sync_ms;
            self.nodes.iter_mut().try_for_each(|node| node.reset_orders(sync_ms))?;
        }
        if areas.contains(&Area::Processes) {
            self.find_crashes();
            self.may_exit.clear();
            self.nodes.iter_mut().try_for_each(|node| node.resume().and_then(|()| node.start()))?;
        }
        Ok(())
    }

    /// Returns the nodes that have crashed since the last call. They are down from then on.
    pub fn find_crashes(&mut self) -> Vec<Crash> {
        let mut found = Vec::new();
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let Some(status) = node.take_exit_status() else { continue };
            if !self.may_exit.contains(&index) {
                found.push(Crash { node: node.name.clone(), how: format!("{status}; {}", node.last_lines(5)) });
            }
        }
        self.crashes.extend(found.iter().cloned());
        found
    }

    /// All crashes that [`Cluster::find_crashes`] has found.
    #[must_use]
    pub fn crashes(&self) -> &[Crash] {
        &self.crashes
    }

    /// Waits until every node says that the cluster is healthy and all nodes are alive. Returns how long that took.
    ///
    /// # Errors
    /// When that is not so after `patience`. The error says what is wrong.
    pub async fn wait_healthy(&self, patience: Duration) -> Result<Duration, String> {
        let began = Instant::now();
        loop {
            let found = join_all(self.addresses.iter().map(|address| self.find_problem(address))).await;
            let problems: Vec<String> = found.into_iter().flatten().collect();
            if problems.is_empty() {
                return Ok(began.elapsed());
            }
            if began.elapsed() >= patience {
                return Err(format!("not healthy after {patience:?}: {}", problems.join("; ")));
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Asks one node for the status of the cluster. Returns what is wrong, or none.
    async fn find_problem(&self, address: &str) -> Option<String> {
        let status = match api::status(&self.access, address).await {
            Ok(status) => status,
            Err(why) => return Some(why),
        };
        let alive = status.nodes.iter().filter(|node| node.alive).count();
        if !status.healthy {
            return Some(format!("{address} says: {}", status.problems.join(", ")));
        }
        (alive < self.nodes.len()).then(|| format!("{address} knows {alive} of {} nodes", self.nodes.len()))
    }

    /// Finds the leader of a partition that `random` chooses, or of the placement driver. Returns the index of the
    /// node, and what it leads. Returns none if no running node knows the leader.
    pub async fn leader(&self, random: u64, of_driver: bool) -> Option<(usize, String)> {
        for node in self.nodes.iter().filter(|node| node.state() == State::Running) {
            let Ok(status) = api::status(&self.access, &node.address).await else { continue };
            let by_id: BTreeMap<u64, &str> = status.nodes.iter().map(|node| (node.id, node.address.as_str())).collect();
            let (leader, group) = if of_driver {
                (status.driver_leader, "the placement driver".to_owned())
            } else {
                let mut partitions = api::partitions(&self.access, &node.address).await.unwrap_or_default();
                partitions.retain(|partition| partition.leader != 0);
                let chosen = (random % partitions.len().max(1) as u64) as usize;
                let Some(partition) = partitions.get(chosen) else { continue };
                (partition.leader, format!("partition {}", partition.id))
            };
            let index = by_id.get(&leader).and_then(|address| self.nodes.iter().position(|n| n.address == *address));
            if let Some(index) = index {
                return Some((index, group));
            }
        }
        None
    }

    /// Waits until all replicas of each partition have applied the same log entries, but no longer than `patience`.
    /// Returns the last digests.
    pub async fn wait_equal_logs(&self, patience: Duration) -> ReplicaDigests {
        let began = Instant::now();
        loop {
            let replies = join_all(self.addresses.iter().map(|address| api::digests(&self.access, address))).await;
            let digests = ReplicaDigests::of(&self.names(), &replies);
            if digests.problem.is_none() || began.elapsed() >= patience {
                return digests;
            }
            sleep(POLL_EVERY).await;
        }
    }
}

/// The digests of all replicas of all partitions.
#[derive(Debug, Default)]
pub struct ReplicaDigests {
    /// For each partition `{"part", "applied": {node: log index}, "digests": {node: digest}}`, as in histories.
    pub partitions: Vec<Json>,
    /// Set if replicas of a partition have applied different numbers of log entries, or if a node has not answered. The
    /// digests are then not comparable.
    pub problem: Option<String>,
}

impl ReplicaDigests {
    /// Collects the replies of the nodes with these names.
    fn of(names: &[String], replies: &[Result<Vec<ReplicaDigest>, String>]) -> Self {
        let mut all = Self::default();
        let mut partitions: BTreeMap<u64, BTreeMap<&str, &ReplicaDigest>> = BTreeMap::new();
        for (name, reply) in names.iter().zip(replies) {
            match reply {
                Ok(replicas) => {
                    for replica in replicas {
                        partitions.entry(replica.partition).or_default().insert(name, replica);
                    }
                }
                Err(why) => all.problem = Some(why.clone()),
            }
        }
        for (partition, replicas) in partitions {
            let applied: BTreeMap<&str, u64> =
                replicas.iter().map(|(node, replica)| (*node, replica.applied)).collect();
            let digests: BTreeMap<&str, String> =
                replicas.iter().map(|(node, replica)| (*node, format!("{:016x}", replica.digest))).collect();
            if applied.values().any(|index| Some(index) != applied.values().next()) {
                all.problem = Some(format!("replicas of partition {partition} are at {applied:?}"));
            }
            all.partitions.push(json!({ "part": partition, "applied": applied, "digests": digests }));
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_comparable_when_all_nodes_answer_and_have_applied_the_same_entries() {
        let names = ["n1".to_owned(), "n2".to_owned()];
        let reply = |applied, digest| Ok(vec![ReplicaDigest { partition: 1, applied, digest }]);
        let collect = |first, second| ReplicaDigests::of(&names, &[first, second]);
        let comparable = collect(reply(5, 7), reply(5, 8));
        assert_eq!(comparable.problem, None, "the checker `replicas` decides whether they are equal");
        assert_eq!(comparable.partitions[0]["digests"]["n2"], "0000000000000008");
        assert!(collect(reply(5, 7), reply(6, 7)).problem.unwrap().contains("partition 1"));
        assert_eq!(collect(reply(5, 7), Err("gone".to_owned())).problem.unwrap(), "gone");
    }
}
