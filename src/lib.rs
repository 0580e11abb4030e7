//! Meridian: a strongly consistent, distributed, in-memory key-value store with range queries.
//!
//! Programs use the module [`client`]. The command `meridian` is in [`cli`]. All other modules are the server and its
//! tests. This page has the words, layers and rules that hold everywhere in the code. docs/internals/architecture.md explains how
//! writes, reads and splits work, and docs/internals/contributing.md how to change them.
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
//! | time | a version, as the moment at which rows are read |
//! | history | the rows that a partition has replaced lately, for watches and reads at a time |
//! | anchor | of the partitions of a transaction, the one with the first written key. Its leader coordinates, and its log decides |
//! | record | the locks and new values of a transaction in one partition, until it ends |
//! | store | in [`kv`], the state of any partition. In [`etcd`], a partition that stands for one etcd |
//! | revision | etcd's number of a transaction that changes keys |
//! | session | what a client has seen, so that its reads do not go back |
//! | write session | numbers the writes of a client, so that each is applied once |
//! | version | the time of a row's last write, as a number that only goes up for each key |
//!
//! # Layers
//!
//! Each folder of `src/` is a crate, which this one exports as a module: `meridian-kv` as [`kv`]. `meridian-base` has
//! [`key`], [`error`], [`feature`], [`plant`] and [`version`]. A module imports only from lower layers.
//!
//! | layer | modules | what they do |
//! |---|---|---|
//! | 4 | [`server`] | the process around a node: ports, access, forming a cluster, administration |
//! | | `service` | checks requests on rows, and executes them on the node; [`server`] exports its entry points |
//! | | [`cli`] | the command line |
//! | | [`backup`] | makes and restores backups, as a client |
//! | | [`proof`], [`drill`] | test workloads and checkers; faults on real processes |
//! | 3 | [`client`] | finds the right replica, retries, scans ranges; the server uses it, too |
//! | | [`node`] | one process: its replicas, and its part in the placement driver |
//! | 2 | [`raft`], [`log`], [`transport`] | consensus with openraft; the log on disk; messages between nodes |
//! | 1 | [`kv`], [`placement`] | the state that a partition replicates; the state of the placement driver, and its plans |
//! | | [`map`] | nodes, keyspaces, partitions and users; a client compiles only this part of layer 1 |
//! | 0 | [`key`], [`error`], [`mod@env`] | basic types; errors; clocks, random numbers and tasks |
//! | | [`feature`] | which formats the nodes may write during an upgrade |
//! | | [`proto`], [`telemetry`] | messages of the API, and operations; metrics and log lines |
//! | | [`etcd`] | messages and errors of etcd's API |
//! | | [`tls`] | encrypted connections, and certificates |
//! | | [`faults`], [`plant`] | simulated faults, and deliberate bugs, for tests |
//!
//! Layer 1 has only pure functions and data: no clock, random numbers, tasks, network or files. Layer 2 gets them as
//! arguments ([`mod@env`], [`transport::Transport`], [`log::LogEngine`]). So the simulation in `tests/sim` can run a
//! whole cluster of real nodes in one thread, and repeat each run from its seed. Only [`raft`] knows openraft.
//!
//! # Formats
//!
//! Users have data of all earlier releases, and during an upgrade nodes run beside those of the release before. So four
//! rules hold for everything that is stored or sent between nodes:
//!
//! 1. Code reads all that any release has stored, and replays it to the same state. Of messages, it reads only those of
//!    the release before. Each release deletes the branches for the one before that.
//! 2. An encoder never changes the bytes of a value, because digests and fingerprints are made of them. A new format is
//!    only for values that the old ones cannot hold, as in [`placement::State::encode`].
//! 3. What the release before cannot read is refused where it would be proposed or sent, until the cluster's [`feature`]
//!    level allows it.
//! 4. The effect of a log entry depends only on its bytes and the state. So constants that are used while an entry is
//!    applied are part of the format: those of [`kv::SessionLimits`], [`placement::limits`] and [`placement::Ring`]. If
//!    two releases that run together had different ones, their replicas would silently become different. Put a new
//!    value into the command instead.
//!
//! docs/internals/formats.md lists all formats. `tests/released` has files that the releases wrote.
//!
//! # Invariants
//!
//! 1. At any time, at most one group can acknowledge writes for a key.
//! 2. The partitions of a keyspace cover it without gap or overlap ([`map::Map::check`]).
//! 3. An acknowledged write survives the loss of any minority of the disks, and a crash of all nodes. (Nodes that keep
//!    no data on disk count as lost when they stop.)
//! 4. A write is applied once. If it is repeated, the client gets the first reply again.
//! 5. The version of a key only goes up.
//! 6. Replicas that have applied the same log index have equal rows.
//! 7. A read never reports less staleness than it may have.
//! 8. The id of a replica is never used twice.
//! 9. A transaction is applied in all its partitions or in none, with one version.

// Layer 0: basic types and what the outside world provides.
pub use meridian_base::{error, feature, key, plant, version};
pub use meridian_env as env;
#[cfg(feature = "server")]
pub use meridian_etcd as etcd;
#[cfg(feature = "server")]
pub use meridian_faults as faults;
pub use meridian_proto as proto;
#[cfg(feature = "server")]
pub use meridian_telemetry as telemetry;
pub use meridian_tls as tls;
// Layer 1: pure logic.
#[cfg(feature = "server")]
pub use meridian_kv as kv;
pub use meridian_map as map;
#[cfg(feature = "server")]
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
pub use meridian_backup as backup;
#[cfg(feature = "server")]
pub use meridian_cli as cli;
#[cfg(feature = "server")]
pub use meridian_drill as drill;
#[cfg(feature = "server")]
pub use meridian_proof as proof;
#[cfg(feature = "server")]
pub use meridian_server as server;
