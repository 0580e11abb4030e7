//! Limits of settings, each with its reason. [`NodeConfig::validate`](super::NodeConfig::validate) checks them.

/// Smallest limit for keys: the length of an integer key.
pub const KEY_BYTES_MIN: u64 = 8;
/// Longest key that can be allowed. Every page token and error holds a copy of a key.
pub const KEY_BYTES_SET_MAX: u64 = meridian_client::query::KEY_BYTES_SET_MAX as u64;
/// Longest value that can be allowed. A row must fit into a page of a scan, and a page into a gRPC message.
pub const VALUE_BYTES_SET_MAX: u64 = meridian_client::query::VALUE_BYTES_SET_MAX as u64;
/// Most items of a batch that can be allowed. While a batch is applied, the other requests of the partition wait.
pub const BATCH_ITEMS_SET_MAX: u64 = meridian_client::query::BATCH_ITEMS_SET_MAX as u64;
/// Most bytes of a batch that can be allowed. A batch is one log entry.
pub const BATCH_BYTES_SET_MAX: u64 = meridian_client::query::BATCH_BYTES_SET_MAX as u64;
/// Shortest time between heartbeats. With less, the heartbeats of a few hundred groups use up a core.
pub const HEARTBEAT_MS_MIN: u64 = 10;
/// Heartbeats that must fit into the shortest election timeout, so that one lost message starts no election.
pub const HEARTBEATS_PER_ELECTION_MIN: u64 = 3;
/// Smallest growth of a log after which a snapshot can be taken.
pub const SNAPSHOT_BYTES_MIN: u64 = 4 << 10;
/// An item of a batch counts for at most this many bytes more than its key and value.
pub const ITEM_BYTES: u64 = 64;
/// Fewest writes that a node must accept at the same time. One partition may have half of them, at most 8,192.
pub const WRITES_MIN: u64 = 2;
/// Least memory for rows and logs.
pub const MEMORY_BYTES_MIN: u64 = 1 << 20;
/// Least room on the disk: for the reserve, and for two segments of the log with some rows.
pub const DISK_BYTES_MIN: u64 = 192 << 20;
/// Lowest rate for sending snapshots. With less, moving a partition takes minutes.
pub const SNAPSHOT_BYTES_PER_S_MIN: u64 = 1 << 20;
/// Longest name of a node.
pub const NAME_BYTES_MAX: usize = 64;
/// Shortest silence after which a node counts as lost. With less, a short pause would move data.
pub const DOWN_AFTER_MS_MIN: u64 = 2_000;
/// Smallest size at which partitions are split. With less, the groups cost more than the rows.
pub const SPLIT_BYTES_MIN: u64 = 64 << 10;
/// Shortest idle time after which neighbours are merged: it must span a few reports of their load.
pub const MERGE_AFTER_MS_MIN: u64 = 5_000;
/// Longest default deadline: an hour.
pub const DEADLINE_MS_MAX: u64 = 3_600_000;
/// Shorter windows would end the watches of programs that only pause for a moment.
pub const WATCH_WINDOW_MS_MIN: u64 = 1_000;

/// Most worker threads of a node.
pub const THREADS_MAX: u64 = 1_024;

/// Most operations in a branch of a transaction of etcd's API. The other requests of its store wait while it is applied.
pub const ETCD_TXN_OPS_SET_MAX: u64 = 100_000;
/// Longest request of etcd's API. etcd advises against more, and it must fit into the queue of 16 MiB to another node.
pub const ETCD_REQUEST_BYTES_SET_MAX: u64 = 10 << 20;
