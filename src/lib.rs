//! Meridian: a strongly consistent, distributed, in-memory key-value store with range queries.
//!
//! Programs use the module [`client`]. The command `meridian` is in [`cli`]. All other modules are the server and its
//! tests. This page explains how they work together; it is the place to start reading the code.
//!
//! For users: README.md says how to run Meridian, docs/ describes commands, settings and errors, and CONSISTENCY.md
//! says what each read level promises.
//!
//! # Words
//!
//! | word | meaning |
//! |---|---|
//! | keyspace | a named collection of rows, with its kind of keys, layout (`ordered` or `hashed`) and replication factor |
//! | partition | an interval `[start, end)` of a keyspace; each partition is replicated by a Raft group of its own |
//! | group | the Raft group of a partition; group 0 is the placement driver's |
//! | replica | a member of a group on one node; if it is removed and added again, it has a new id |
//! | node | a server process, with a UUID in its data directory and a small number as its id |
//! | placement driver | the group that decides which partitions exist, and which nodes have their replicas |
//! | map | all nodes, keyspaces and partitions; nodes and clients have copies, and find partitions with it |
//! | epoch | two counters of a partition: one for changes of its bounds, one for changes of its members |
//! | version | the time of a row's last write, as a number that only goes up for each key |
//!
//! # Layers
//!
//! A module imports only from lower layers. `tests/tidy` checks this.
//!
//! | layer | modules | what they do |
//! |---|---|---|
//! | 4 | [`server`] | the gRPC API: decodes and checks requests, and calls the node |
//! | | [`cli`] | the command line |
//! | | [`proof`], [`drill`] | test workloads and checkers; faults on real processes |
//! | 3 | [`client`] | finds the right replica, retries, scans ranges; the server uses it, too |
//! | | [`node`] | one process: its replicas, and its part in the placement driver |
//! | 2 | [`raft`], [`log`], [`transport`] | consensus with openraft; the log on disk; messages between nodes |
//! | 1 | [`kv`], [`placement`] | the state that a partition replicates; the state of the placement driver, and its plans |
//! | 0 | [`key`], [`error`], [`mod@env`] | basic types; errors; clocks, random numbers and tasks |
//! | | [`feature`] | which formats the nodes may write during an upgrade |
//! | | [`proto`], [`telemetry`] | generated code of the API; metrics and log lines |
//! | | [`tls`] | encrypted connections, and certificates |
//! | | [`control`], [`plant`] | simulated faults, and deliberate bugs, for tests |
//!
//! Layer 1 has only pure functions and data: no clock, random numbers, tasks, network or files. Layer 2 gets them as
//! arguments ([`mod@env`], [`transport::Transport`], [`log::LogEngine`]). So the simulation in `tests/sim` can run a
//! whole cluster of real nodes in one thread, and repeat each run from its seed. Only [`raft`] knows openraft.
//!
//! # How a write works
//!
//! ```text
//! client ──► server ──► node: leader's replica ──► log of the leader ──► reply
//!   finds      checks      batches writes             │      ▲
//!   the        the         into one entry             ▼      │ confirms after its sync
//!   leader     request                             log of a follower
//! ```
//!
//! 1. The client library finds the partition of the key in its map, and sends the write to the leader. Each write has a
//!    session and a sequence number, so that the library can safely send it again. Requests for the same node are sent
//!    together.
//! 2. The node checks whether it has room for the write ([`node::Admission`]), and refuses it otherwise.
//! 3. The leader puts all waiting writes of the partition into one log entry. It writes the entry to its disk, and
//!    sends it to the followers at the same time. One sync of the disk serves all groups of the node.
//! 4. When a quorum has the entry on disk, it is committed. Each replica applies it to its rows ([`kv::Store`]). Here,
//!    in the order of the log, it is decided whether the partition owns the key, whether a condition holds, and whether
//!    the write is a repetition. A repetition gets the same reply as the first time.
//!
//! A failed write is `not applied` only if it was never proposed or was refused in step 4. Otherwise its outcome is
//! `unknown`, and it is safe to send it again under the same sequence number.
//!
//! To save work, the leader sends an entry at once only to the smallest set of voters that completes the quorum. The
//! other voters get the entries of ten milliseconds together. Followers learn that an entry is committed with the next
//! entries, or after a millisecond. Of the applied entries, only the last megabyte of each
//! group stays in memory.
//!
//! # How a read works
//!
//! The client library chooses a replica by the read level. The replica waits until it is allowed to answer:
//!
//! | level | what the replica needs |
//! |---|---|
//! | linearizable | the leader confirms with a quorum, after the read has arrived, that it still leads; the replica has applied all that was committed then |
//! | lease | the leader's lease is valid |
//! | bounded | the replica knows that it misses no write older than the bound |
//! | session | the replica has applied everything that the session has seen |
//! | eventual | nothing |
//!
//! (`client::consistency` decides about the level.) Then it reads the rows, and checks at the same moment that the
//! partition still owns the key.
//!
//! A range read asks several partitions at once. Each answer says which interval it covers, and the next request starts
//! exactly at its end. So no row is lost or repeated when partitions are split, merged or moved in between.
//!
//! # How partitions are placed
//!
//! The placement driver is group 0. It replicates [`placement::State`] as other groups replicate rows. Its leader plans
//! changes ([`placement::planner`]), and sends each new version of the map to all nodes; clients get it from the nodes.
//! A node stores the map on disk before it creates new replicas.
//!
//! The map has a target for each partition. The leader of the partition changes the members of its group until they are
//! the target, and reports them. What the group's own log says about its members is always right, and the map follows
//! it. Leaders are not in the map. Each node tells the others which partitions it leads.
//!
//! # Splits
//!
//! Users can split a partition, and the driver does so if it is too large or too busy ([`placement::SplitPlanner`]).
//!
//! 1. The driver stores the split point and the ids of the new partition, the child ([`placement::PendingSplit`]).
//! 2. The leader of the partition proposes the split in the partition's log. Each replica that applies the entry
//!    divides its rows, and starts its replica of the child.
//! 3. The leader of the child reports to the driver when a quorum has started it. Then the map has both partitions.
//!
//! The child answers requests at once, while its rows are written to disk in the background. Until they are, the
//! parent's log is not purged: after a restart, a node replays it and makes the child again. A node keeps a new
//! partition that its map does not have, until the map is as new as the split.
//!
//! # Merges
//!
//! The driver marks two neighbours ([`placement::PendingMerge`]). The right partition is sealed: it answers no more
//! requests. The left partition absorbs its rows with one log entry, and its leader reports that. Then the map no
//! longer has the right partition, and its replicas are destroyed. If the merge takes too long, it is cancelled: after
//! a fence in the log of the left partition, the merge can no longer happen, and the right partition answers requests
//! again.
//!
//! # Lost quorums
//!
//! If a majority of a partition's replicas is lost for good, a user can recover it from one replica, and accepts that
//! data may be lost ([`placement::recovery`]). The driver gives up all old replicas. A new one takes the state of the
//! chosen replica, and its log starts far above the old one, so that no message of the old group can count as newer.
//! Invariants 1 and 3 below then hold only if the lost nodes stay away until they have heard of the recovery.
//!
//! # Idle partitions
//!
//! A group without requests sleeps: it has no timers and sends no heartbeats. The node of its leader names all sleeping
//! groups in one message to each other node, a few times per lease. A replica that gets no such message for a lease
//! wakes up and campaigns. The leader wakes up when a request arrives. The lease of a sleeping leader expires, so it
//! asks a quorum before it answers; sleep cannot cause stale reads.
//!
//! # Formats
//!
//! Users have data and programs of earlier releases, and during an upgrade nodes of different releases run together. So
//! four rules hold for everything that is stored or sent between nodes:
//!
//! 1. Code reads all formats since the first release.
//! 2. Code writes the oldest format that can hold the value, as [`placement::State::encode`] does. Encoders do not know
//!    which releases run in the cluster.
//! 3. What the first release cannot read is refused where it would be proposed or sent, until the cluster's [`feature`]
//!    level allows it.
//! 4. The effect of a log entry depends only on its bytes and the state. So constants that are used while an entry is
//!    applied are part of the format: those of [`kv::SessionLimits`], [`placement::limits`] and [`placement::Ring`]. If
//!    two releases that run together had different ones, their replicas would silently become different. Put a new
//!    value into the command instead.
//!
//! docs/compatibility.md lists all formats. `tests/released` has files that the releases wrote.
//!
//! # Invariants
//!
//! 1. At any time, at most one group can acknowledge writes for a key.
//! 2. The partitions of a keyspace cover it without gap or overlap ([`placement::Map::check`]).
//! 3. An acknowledged write survives the loss of any minority of the disks, and a crash of all nodes. (Nodes that keep
//!    no data on disk count as lost when they stop.)
//! 4. A write is applied once. If it is repeated, the client gets the first reply again.
//! 5. The version of a key only goes up.
//! 6. Replicas that have applied the same log index have equal rows.
//! 7. A read never reports less staleness than it may have.
//! 8. The id of a replica is never used twice.

// Layer 0: basic types and what the outside world provides.
pub use meridian_base::{error, feature, key, plant, version};
#[cfg(feature = "server")]
pub use meridian_control as control;
pub use meridian_env as env;
pub use meridian_proto as proto;
#[cfg(feature = "server")]
pub use meridian_telemetry as telemetry;
pub use meridian_tls as tls;
// Layer 1: pure logic.
#[cfg(feature = "server")]
pub use meridian_kv as kv;
pub use meridian_placement as placement;
// Layer 2: consensus, disk and network.
#[cfg(feature = "server")]
pub use meridian_log as log;
#[cfg(feature = "server")]
pub use meridian_raft as raft;
#[cfg(feature = "server")]
pub use meridian_transport as transport;
// Layer 3: the client library and the node.
#[doc(inline)]
pub use meridian_client as client;
#[cfg(feature = "server")]
pub use meridian_node as node;
// Layer 4: the API, the command line, and tools for tests.
#[cfg(feature = "server")]
pub use meridian_cli as cli;
#[cfg(feature = "server")]
pub use meridian_drill as drill;
#[cfg(all(feature = "server", debug_assertions, any(test, fuzzing)))]
pub mod fuzz;
#[cfg(feature = "server")]
pub use meridian_proof as proof;
#[cfg(feature = "server")]
pub use meridian_server as server;

#[cfg(all(test, feature = "server"))]
#[path = "../tests/released/recorded.rs"]
mod recorded;
#[cfg(all(test, feature = "server"))]
mod released_tests;
