//! The faults of a run, as data. Their names in JSON are part of stored plans and must not change.

pub(crate) mod absences;
pub(crate) mod addresses;
pub(crate) mod clock;
pub(crate) mod first_node;
pub(crate) mod lasting;
pub(crate) mod moments;
pub(crate) mod nemesis;
pub(crate) mod operator;
pub(crate) mod parts;
pub(crate) mod points;
pub(crate) mod replica_counts;
pub(crate) mod slow;
pub(crate) mod timings;

use crate::plan::Links;
use meridian_node::identity::{owner::Part, parts::Flaw};
use serde::{Deserialize, Serialize};

/// The node that a fault affects. A leader is looked up when the fault begins.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Target {
    Node(u64),
    /// The leader of a partition of a workload's keyspace.
    Leader {
        work: usize,
        partition: u32,
    },
    DriverLeader,
}

/// Which messages of a node are lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Way {
    Both,
    To,
    From,
}

/// A fault.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub(crate) enum Fault {
    /// A node loses power, and with it all data that was not synced. If `torn`, a random part of that data is on the
    /// disk.
    Crash { target: Target, torn: bool },
    /// All nodes lose power at once.
    PowerLoss { torn: bool },
    /// The process of a node stops for a while, as with `SIGSTOP`.
    Pause { target: Target },
    /// One node is disconnected from all others.
    Isolate { target: Target, way: Way },
    /// The network is partitioned into two sides.
    #[serde(rename = "split")]
    PartitionNetwork { side: Vec<u64> },
    /// Messages from the first nodes do not reach the second ones. The other direction works.
    OneWay { from: Vec<u64>, to: Vec<u64> },
    /// Each node is connected only with its two neighbours in a ring.
    Ring { order: Vec<u64> },
    /// The network is partitioned into two sides, but one node is connected with both.
    Bridge { over: u64, side: Vec<u64> },
    /// Messages to all nodes are held back, one node after another, and then delivered in another order of nodes.
    Clog { order: Vec<u64>, free: Vec<u64> },
    /// Every connection of a node breaks.
    Disconnect { target: Target },
    /// Every connection of a node breaks, and new ones are refused until the fault ends. The node lives and has clients.
    Reset { target: Target },
    /// All links are slow and lose messages.
    BadLinks(Links),
    /// The links to one node are long and thin.
    SlowLinks { target: Target, delay_ms: u64, bytes_per_s: u64 },
    /// One node gets no log entries, or no maps. All other messages reach it.
    Withhold { target: Target, what: absences::Updates },
    /// Syncs take this long.
    SlowDisk { target: Target, sync_ms: u64 },
    /// The nodes crash, and each comes back at the address of the next one.
    SwapAddresses { nodes: Vec<u64> },
    /// All links are long or thin, and all disks are slow.
    AllSlow(slow::Slowness),
    /// Syncs do not end.
    StalledDisk { target: Target },
    /// A sync fails, and the node ends itself.
    SyncError { target: Target },
    /// The disk is full, and the node ends itself.
    DiskFull { target: Target },
    /// One stored bit flips while the node is down. The node must refuse to start, and stays down.
    BitRot { target: Target },
    /// A node crashes, and is started with a wrong part of its files. It must refuse, and starts at the end of the fault.
    WithoutPart { target: Target, part: Part, flaw: Flaw },
    /// A node crashes, and starts with a disk that needs this long for each piece of a snapshot. If its start has not ended
    /// with the fault, it crashes again.
    SlowStart { target: Target, read_ms: u64 },
    /// The wall clock jumps.
    WallClock { target: Target, jump_ms: i64 },
    /// A node starts again with a wrong wall clock, and gets requests at once. It is disconnected for `alone_ms` first.
    WrongStart { target: Target, off_ms: i64, alone_ms: u64 },
    /// The clocks of a node run faster or slower by this many millionths.
    ClockRate { target: Target, ppm: i64 },
    /// A node is drained, and resumed at the end of the fault.
    Drain { target: Target },
    /// A node is asked to leave for good.
    Decommission { target: Target },
    /// A node is lost with its disk, and never comes back.
    Lose { target: Target },
    /// A node is down until its replicas have been replaced, and then comes back with its disk.
    Absent { target: Target },
    /// The leadership of a partition is transferred to another replica.
    Transfer { work: usize, partition: u32 },
    /// A partition is split in its middle.
    #[serde(rename = "divide")]
    SplitPartition { work: usize, partition: u32 },
    /// A partition is merged with the next one.
    #[serde(rename = "merge")]
    MergePartitions { work: usize, partition: u32 },
    /// A workload's keyspace gets another number of replicas.
    Replicas { work: usize, replicas: u32 },
    /// A node takes snapshots of all its replicas.
    Snapshot { target: Target },
    /// Waits until a node passes a point, after `skips` other passes. The effect lasts until the end of the fault. It is on that
    /// node, or on the one that comes `offset` places later.
    AtPoint { point: points::Named, skips: u32, effect: points::Effect, offset: u64 },
    /// A workload's keyspace has a quota of requests. Only the gRPC port applies it.
    RateQuota { work: usize, requests_per_s: u64 },
    /// A new node joins.
    Join,
    /// A keyspace is created, and dropped at the end of the fault.
    Keyspace { name: String, hashed: bool, partitions: u32 },
}

impl Fault {
    /// Its name in plans and reports.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Crash { .. } => "crash",
            Self::PowerLoss { .. } => "power-loss",
            Self::Pause { .. } => "pause",
            Self::Isolate { .. } => "isolate",
            Self::PartitionNetwork { .. } => "split",
            Self::OneWay { .. } => "one-way",
            Self::Ring { .. } => "ring",
            Self::Bridge { .. } => "bridge",
            Self::Clog { .. } => "clog",
            Self::Disconnect { .. } => "disconnect",
            Self::Reset { .. } => "reset",
            Self::BadLinks(_) => "bad-links",
            Self::SlowLinks { .. } => "slow-links",
            Self::Withhold { .. } => "withhold",
            Self::SlowDisk { .. } => "slow-disk",
            Self::SwapAddresses { .. } => "swap-addresses",
            Self::AllSlow(_) => "all-slow",
            Self::StalledDisk { .. } => "stalled-disk",
            Self::SyncError { .. } => "sync-error",
            Self::DiskFull { .. } => "disk-full",
            Self::BitRot { .. } => "bit-rot",
            Self::WithoutPart { .. } => "without-part",
            Self::SlowStart { .. } => "slow-start",
            Self::WallClock { .. } => "wall-clock",
            Self::WrongStart { .. } => "wrong-start",
            Self::ClockRate { .. } => "clock-rate",
            Self::Drain { .. } => "drain",
            Self::Decommission { .. } => "decommission",
            Self::Lose { .. } => "lose",
            Self::Absent { .. } => "absent",
            Self::Transfer { .. } => "transfer",
            Self::SplitPartition { .. } => "divide",
            Self::MergePartitions { .. } => "merge",
            Self::Replicas { .. } => "replicas",
            Self::Snapshot { .. } => "snapshot",
            Self::AtPoint { .. } => "at-point",
            Self::RateQuota { .. } => "rate-quota",
            Self::Join => "join",
            Self::Keyspace { .. } => "keyspace",
        }
    }
}
