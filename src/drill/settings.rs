//! The settings of a drill, and the kinds of faults.

use crate::{Error, keyspaces};
use meridian_client::Builder;
use meridian_proof::{
    history::{Mode, ReadMode},
    workload::Workload,
};
use sha2::{Digest as _, Sha256};
use std::{fmt, path::PathBuf, str::FromStr, time::Duration};

/// Maximum number of nodes. All of them run on one machine.
pub const LOCAL_NODES_MAX: usize = 15;

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Fault {
    /// Kills a minority of the nodes with `kill -9`.
    Kill,
    /// Pauses a minority with SIGSTOP, and continues it later.
    Pause,
    /// Disconnects a minority from the other nodes, in both directions. Connections stay open, but no data arrives.
    Partition,
    /// Disconnects one node in one direction only: the others receive nothing from it, or it receives nothing from
    /// them.
    OneWay,
    /// Connects each node only to its neighbours in a ring. Each node sees a different majority.
    Ring,
    /// Disconnects the leader of a partition from all other nodes, but not from clients.
    IsolateLeader,
    /// The same for the leader of the placement driver.
    IsolateDriver,
    /// Delays or throttles the network of one node, or slows down its disk.
    Slow,
    /// Refuses the connections of one node, or stalls its disk.
    Stall,
    /// Changes the wall clocks of some or all nodes, forwards or backwards.
    Clock,
    /// Fills the disk of one node.
    DiskFull,
    /// Tells one node that its disk has no room left, although it still works.
    DiskNearlyFull,
    /// One node, several or all lose all data that they have not synced.
    PowerLoss,
    /// Kills all nodes at the same time with `kill -9`.
    RestartAll,
    /// Requests splits of partitions. Its name on the command line and in histories is `divide`.
    Split,
    /// Requests merges of neighbouring partitions.
    Merge,
    /// Requests that a node drains, and resumes it later.
    Drain,
    /// Destroys a node with its disk, and starts a new one at its address.
    Replace,
    /// Gives all links between nodes a long round trip and a low rate.
    SlowLinks,
    /// Slows down the syncs of all nodes.
    SlowDisks,
    /// Closes the connections between the leader of a partition and all other nodes, and refuses new ones. The leader
    /// lives and has clients, but its followers see what they would see after a crash.
    ResetLeader,
    /// Flips a bit in each kind of file, on a minority of the nodes or on all, while they run.
    FlipBit,
    /// Kills a node, and starts it with the program of the other release: see [`Settings::beside`].
    Swap,
}

/// The part of a cluster that a fault changes. Faults can overlap if they change different parts, because each part is
/// healed by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Area {
    /// Which processes run.
    Processes,
    /// The network between nodes.
    Network,
    /// The disks and clocks of nodes.
    Internals,
}

impl Area {
    /// All parts.
    pub const ALL: &[Self] = &[Self::Processes, Self::Network, Self::Internals];
}

impl Fault {
    /// All kinds of faults, except [`Self::Swap`], which needs a second program.
    pub const ALL: [Self; 22] = [
        Self::Kill,
        Self::Pause,
        Self::Partition,
        Self::OneWay,
        Self::Ring,
        Self::IsolateLeader,
        Self::IsolateDriver,
        Self::Slow,
        Self::Stall,
        Self::Clock,
        Self::DiskFull,
        Self::DiskNearlyFull,
        Self::PowerLoss,
        Self::RestartAll,
        Self::Split,
        Self::Merge,
        Self::Drain,
        Self::Replace,
        Self::SlowLinks,
        Self::SlowDisks,
        Self::ResetLeader,
        Self::FlipBit,
    ];

    /// The name on the command line and in histories.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Partition => "partition",
            Self::OneWay => "one-way",
            Self::Ring => "ring",
            Self::IsolateLeader => "isolate-leader",
            Self::IsolateDriver => "isolate-driver",
            Self::Slow => "slow",
            Self::Stall => "stall",
            Self::Clock => "clock",
            Self::DiskFull => "disk-full",
            Self::DiskNearlyFull => "disk-nearly-full",
            Self::PowerLoss => "power-loss",
            Self::RestartAll => "restart-all",
            Self::Split => "divide",
            Self::Merge => "merge",
            Self::Drain => "drain",
            Self::Replace => "replace",
            Self::SlowLinks => "slow-links",
            Self::SlowDisks => "slow-disks",
            Self::ResetLeader => "reset-leader",
            Self::FlipBit => "flip-bit",
            Self::Swap => "swap",
        }
    }

    /// Whether this fault makes some partitions change their leaders.
    #[must_use]
    pub const fn moves_leaders(self) -> bool {
        matches!(self, Self::Kill | Self::Pause | Self::Partition | Self::IsolateLeader | Self::RestartAll | Self::Swap)
    }

    /// Whether this is a request to the cluster, which the cluster may refuse. Only these also work with clusters that
    /// the drill has not started.
    #[must_use]
    pub const fn is_admin_request(self) -> bool {
        matches!(self, Self::Split | Self::Merge | Self::Drain)
    }

    /// The parts of the cluster that this fault changes.
    #[must_use]
    pub const fn areas(self) -> &'static [Area] {
        match self {
            Self::Kill | Self::Pause | Self::RestartAll | Self::Replace | Self::Swap => &[Area::Processes],
            Self::Partition
            | Self::OneWay
            | Self::Ring
            | Self::IsolateLeader
            | Self::IsolateDriver
            | Self::ResetLeader
            | Self::SlowLinks => &[Area::Network],
            Self::Slow | Self::Stall => &[Area::Network, Area::Internals],
            Self::Clock | Self::SlowDisks => &[Area::Internals],
            // The network is included because a disconnected node writes nothing, and so does not notice that its disk
            // is full.
            Self::DiskFull => &[Area::Processes, Area::Internals, Area::Network],
            // The node must run, so that it can say that its disk is full.
            Self::DiskNearlyFull => &[Area::Processes, Area::Internals],
            Self::PowerLoss => &[Area::Processes, Area::Internals],
            // A node that is killed before it has repaired its log needs an operator.
            Self::FlipBit => Area::ALL,
            Self::Split | Self::Merge | Self::Drain => &[],
        }
    }

    /// Whether the affected nodes cannot serve, so that the others have to do without them.
    #[must_use]
    pub const fn disables_nodes(self) -> bool {
        !(self.is_admin_request()
            || matches!(
                self,
                Self::Clock | Self::Ring | Self::RestartAll | Self::FlipBit | Self::SlowLinks | Self::SlowDisks
            ))
    }

    /// Whether the affected nodes fall so far behind that they need snapshots.
    #[must_use]
    pub const fn needs_snapshots(self) -> bool {
        matches!(self, Self::Kill | Self::Pause | Self::Partition | Self::IsolateLeader | Self::Replace | Self::Swap)
    }

    /// Whether this fault may begin while `first` is installed. Both together must not disable more nodes than one of
    /// them.
    #[must_use]
    pub fn may_overlap(self, first: Self) -> bool {
        // Every partition must have all its replicas when a node is destroyed.
        if self == Self::Replace {
            return false;
        }
        let share_area = self.areas().iter().any(|area| first.areas().contains(area));
        // In a ring, there is a majority only if all nodes run.
        let has_ring = self == Self::Ring || first == Self::Ring;
        let breaks_ring = has_ring && (self.disables_nodes() || first.disables_nodes());
        // These choose a node themselves. It may be another one than the one that is disabled already.
        let chooses =
            |fault| matches!(fault, Self::IsolateLeader | Self::IsolateDriver | Self::ResetLeader | Self::Swap);
        let hits_another = chooses(self) && first.disables_nodes();
        !(share_area || breaks_ring || hits_another)
    }

    /// Parses `all`, `none`, or names separated by commas.
    ///
    /// # Errors
    /// For an unknown name. The message lists the known ones.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, String> {
        let mut faults = match text {
            "all" => Self::ALL.to_vec(),
            "none" => Vec::new(),
            _ => text.split(',').map(|name| name.trim().parse()).collect::<Result<_, _>>()?,
        };
        faults.sort_unstable();
        faults.dedup();
        Ok(faults)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let all = || Self::ALL.into_iter().chain([Self::Swap]);
        all().find(|fault| fault.name() == name).ok_or_else(|| {
            let known: Vec<_> = all().map(Self::name).collect();
            format!("{name:?} is not one of {}, all, none", known.join(", "))
        })
    }
}

/// The settings of a drill.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The kinds of faults to install.
    pub faults: Vec<Fault>,
    /// The workloads, which all run at the same time.
    pub workloads: Vec<Workload>,
    /// Whether the workload [`keyspaces`] runs, too. It has no history of its own.
    pub recreates_keyspaces: bool,
    /// How long faults are installed. The drill goes on for longer until each fault has come.
    pub duration: Duration,
    /// Number of nodes.
    pub nodes: usize,
    /// Number of replicas of each partition.
    pub replicas: u32,
    /// The consistency levels of reads. Empty for the default of each workload.
    pub levels: Vec<ReadMode>,
    /// The seed of the schedule of faults and of the choices of clients.
    pub seed: u64,
    /// The folder for histories, logs and the report. It must be empty or not exist.
    pub out: PathBuf,
    /// Number of clients of each workload.
    pub clients: u32,
    /// Addresses of a running cluster to test. Empty if the drill starts its own.
    pub endpoints: Vec<String>,
    /// How to connect to `endpoints`.
    pub client: Builder,
    /// The options of the command line for `client`.
    pub client_options: Vec<String>,
    /// Whether the cluster that the drill starts is encrypted, and each workload is a user of its own.
    pub tls: bool,
    /// Whether nodes run in network namespaces, instead of behind proxies.
    pub netns: bool,
    /// The program for nodes.
    pub binary: PathBuf,
    /// The program of another release. Some nodes begin with it, and [`Fault::Swap`] changes which.
    pub beside: Option<PathBuf>,
    /// The feature level with which the other release forms the cluster, on all nodes. `None`: the highest that it knows.
    pub feature_level: Option<u32>,
}

impl Settings {
    /// The number of replicas that each partition can lose and still have a quorum.
    #[must_use]
    pub fn spare_replicas(&self) -> usize {
        (self.replicas as usize).min(self.nodes).saturating_sub(1) / 2
    }

    /// Whether this node runs the other release when the workloads begin. The first node does, because it forms the
    /// cluster, and so chooses a feature level that both releases know.
    pub(crate) const fn begins_beside(&self, index: usize) -> bool {
        self.beside.is_some() && index.is_multiple_of(2) && index + 1 < self.nodes
    }

    /// The command line that repeats this drill.
    #[must_use]
    pub fn command(&self) -> String {
        let faults: Vec<&str> = self.faults.iter().map(|fault| fault.name()).collect();
        let mut workloads: Vec<&str> = self.workloads.iter().map(|workload| workload.name()).collect();
        workloads.extend(self.recreates_keyspaces.then_some(keyspaces::NAME));
        let faults = if faults.is_empty() { "none".to_owned() } else { faults.join(",") };
        let seconds = self.duration.as_secs();
        let mut command = format!("meridian drill --seconds {seconds} --seed {} --faults {faults}", self.seed);
        command.push_str(&format!(" --workload {} --clients {}", workloads.join(","), self.clients));
        match self.endpoints.is_empty() {
            true => command.push_str(&format!(" --nodes {} --replicas {}", self.nodes, self.replicas)),
            false => {
                command.push_str(&format!(" --endpoints {}", self.endpoints.join(",")));
                self.client_options.iter().for_each(|option| command.push_str(&format!(" {option}")));
            }
        }
        if self.tls {
            command.push_str(" --tls");
        }
        for level in &self.levels {
            command.push_str(&format!(" --consistency {}", level.mode.name()));
            match level.mode {
                Mode::Bounded => command.push_str(&format!("={}ms", level.bound_ms.unwrap_or_default())),
                Mode::Session => command.push('='), // Without a token: each client of the drill collects its own.
                Mode::Linearizable | Mode::Lease | Mode::Eventual => {}
            }
        }
        if self.netns {
            command.push_str(" --netns");
        }
        if let Some(beside) = &self.beside {
            command.push_str(&format!(" --beside {}", beside.display()));
        }
        if let Some(level) = self.feature_level {
            command.push_str(&format!(" --feature-level {level}"));
        }
        command
    }

    /// A hash of the settings.
    #[must_use]
    pub fn plan_hash(&self) -> String {
        let digest = Sha256::digest(self.command());
        digest.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
    }

    /// Checks that the settings fit together.
    ///
    /// # Errors
    /// When they do not.
    pub fn validate(&self) -> Result<(), Error> {
        let refuse = |why: String| Err(Error::Impossible(why));
        if self.recreates_keyspaces && (self.workloads.is_empty() || !self.endpoints.is_empty()) {
            return refuse("--workload keyspaces needs another workload, and a cluster of the drill's own".to_owned());
        }
        if self.feature_level.is_some() && self.beside.is_none() {
            return refuse("--feature-level needs --beside with the program of another release".to_owned());
        }
        if !self.endpoints.is_empty() {
            let own = self.faults.iter().find(|fault| !fault.is_admin_request());
            if let Some(fault) = own {
                return refuse(format!(
                    "--faults {fault} is for a cluster of the drill's own; with --endpoints there are divide, merge and drain"
                ));
            }
            if self.netns {
                return refuse("--netns is for a cluster of the drill's own, not for --endpoints".to_owned());
            }
            if self.beside.is_some() {
                return refuse("--beside is for a cluster of the drill's own, not for --endpoints".to_owned());
            }
            return Ok(());
        }
        match &self.beside {
            None if self.faults.contains(&Fault::Swap) => {
                return refuse("--faults swap needs --beside with the program of another release".to_owned());
            }
            Some(beside) if !beside.is_file() => {
                return refuse(format!("--beside {}: there is no such program", beside.display()));
            }
            _ => {}
        }
        if self.replicas as usize > self.nodes {
            return refuse(format!("--replicas {} needs as many --nodes, not {}", self.replicas, self.nodes));
        }
        if self.spare_replicas() == 0
            && self
                .faults
                .iter()
                .any(|fault| !matches!(fault, Fault::Clock | Fault::RestartAll | Fault::Split | Fault::Merge))
        {
            return refuse("faults need --replicas 3 or more: with fewer, any of them is an outage".to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_overlap_only_if_they_change_different_areas_and_leave_a_majority() {
        assert!(Fault::Kill.may_overlap(Fault::Partition) && Fault::IsolateLeader.may_overlap(Fault::Clock));
        assert!(Fault::Ring.may_overlap(Fault::RestartAll) && !Fault::Ring.may_overlap(Fault::Kill));
        assert!(!Fault::Kill.may_overlap(Fault::Pause) && !Fault::IsolateLeader.may_overlap(Fault::Kill));
        assert!(Fault::Split.may_overlap(Fault::Replace) && Fault::Partition.may_overlap(Fault::Replace));
        assert!(Fault::Swap.may_overlap(Fault::Merge) && !Fault::Swap.may_overlap(Fault::Partition));
        let is_harmful = |fault: &Fault| !fault.is_admin_request();
        let alone = Fault::ALL
            .into_iter()
            .filter(|fault| !Fault::ALL.into_iter().filter(is_harmful).any(|other| fault.may_overlap(other)));
        assert_eq!(alone.collect::<Vec<_>>(), [Fault::DiskFull, Fault::Replace, Fault::FlipBit]);
    }

    #[test]
    fn a_list_of_faults_may_have_any_order_and_repetitions() {
        assert_eq!(Fault::parse_list("pause,kill,pause"), Ok(vec![Fault::Kill, Fault::Pause]));
        assert_eq!(Fault::parse_list("all").unwrap().len(), Fault::ALL.len());
        assert_eq!(Fault::parse_list("none"), Ok(vec![]));
        assert_eq!(Fault::parse_list("swap"), Ok(vec![Fault::Swap]));
        let error = Fault::parse_list("kill,meteor").unwrap_err();
        assert!(error.contains("meteor") && error.contains("isolate-driver"), "{error}");
    }
}
