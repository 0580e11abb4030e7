//! Placement: which nodes hold which partitions, and what should change next.
//!
//! One Raft group of the cluster, the *placement driver* (group 0), replicates the cluster map. Its log holds
//! [`Command`]s, and [`State`] applies them. The node that leads this group also runs the [`planner`]: it looks at the
//! map, at which nodes are alive and at the load of each partition, and proposes further commands. Every change of the
//! [`Map`] goes to all nodes and clients as a [`MapDelta`].
//!
//! The map says how the cluster should be. The leader of each partition then changes its own group, and reports what
//! its log has decided. Example: node 3 fails, and held a replica of partition 7.
//!
//! 1. [`planner::plan_members`] proposes [`Step::SetTarget`]: partition 7 should have replicas on the nodes 1, 2 and 4.
//! 2. The leader of partition 7 sees this in its new map. It adds a replica on node 4, waits until that has the data,
//!    and removes the one on node 3.
//! 3. The leader reports the new members with [`Command::ReportMembers`], and the map has them.
//!
//! | question | where |
//! |---|---|
//! | What does the map hold? | [`map`] |
//! | What can be asked of the driver, and what happens then? | [`command`], [`state`] |
//! | Where is a split planned? A merge? A repair? A move of load? | [`planner`]: `splits`, `merges`, `members`, `balancer` |
//! | Which nodes are short of CPU, link or disk? | [`pressure`] |
//! | Which nodes should hold a new partition? | [`ring`] |
//! | Why was something decided? | [`decisions`] |
//! | What is wrong with the cluster? | [`diagnosis`] |
//! | Can this node be drained or removed? | `standing` |
//! | How does a partition continue without its quorum? | [`recovery`] |
//! | When do removed nodes and unused quotas leave the map? | [`ended`] |
//!
//! This module is pure: it has no clock, no randomness, no input or output. Times and outside ids are arguments.
//!
//! # Invariants
//!
//! * The partitions of a keyspace cover all its positions without gap or overlap ([`Map::check`]).
//! * [`State::apply`] assigns the ids of nodes, keyspaces, partitions and replicas, and never assigns one twice.
//! * A command that changes the map raises the map's version by one. Any other command leaves the version as it is.
//! * The same commands in the same order give the same encoded state on every machine.
//! * No step of the planner leaves a partition with fewer live members above its quorum than before, unless it has
//!   more members than it should: a user has lowered the number of replicas, or nodes have left the driver's own group.

pub mod command;
pub mod decisions;
pub mod diagnosis;
pub mod ended;
pub mod leader_zones;
pub mod limits;
pub mod liveness;
pub mod load;
mod messages;
pub mod planner;
pub mod pressure;
pub mod recovery;
mod refusals;
pub mod ring;
mod standing;
pub mod state;

use meridian_map::codec;

// The map is a crate of its own, because clients need nothing else of this one.
pub use meridian_map as map;
pub use meridian_map::{access, backups, partition, policies, store_names};

pub use codec::DecodeError;
pub use command::{Answer, Command, CreateKeyspace, RecoverPartition, Refusal, RegisterNode, Reply, SplitPoints, Step};
pub use decisions::Decision;
pub use liveness::{Health, Liveness};
pub use load::{Loads, PartitionLoad};
pub use map::{
    ChunkedMap, DeltaResult, ETCD_COPY_SUFFIX, ETCD_KEYSPACE, Keyspace, LEASES_KEYSPACE, Map, MapDelta, Node, Standing,
    etcd_keyspace, etcd_store_name, is_etcd_store, is_internal,
};
pub use partition::{MergeTask, Partition, PendingMerge, PendingSplit, Phase};
pub use planner::{Balancer, MergePlanner, MergeProposal, SplitBy, SplitPlanner, SplitProposal};
pub use recovery::Recovery;
pub use ring::{Placer, Ring};
pub use standing::{Assessment, Blocker, assess, check_follows};
pub use state::State;
