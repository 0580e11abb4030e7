//! Consensus: a [`Group`] replicates a [`Machine`] over the nodes of its members. The protocol is Raft, by openraft.
//!
//! This is the only module that knows openraft. The groups of the partitions and the group of the placement driver have
//! different machines. All of them share one instantiation of openraft (`types`), and the groups of a node share one
//! log and one connection to each other node ([`RaftHub`]).
//!
//! Each module uses only those above it in this table:
//!
//! | module | content |
//! |---|---|
//! | `types` | the types and the runtime with which openraft is instantiated; the encoding of log entries |
//! | `lease_lengths` | how long the promises of this node last, also over a restart with other settings |
//! | `storage` | what one replica stores: its log, its machine, its snapshots |
//! | `network` | requests to the other replicas, and when they are sent |
//! | `sleep_timeout` | how long a message about sleep counts |
//! | `idle` | idle groups stop their heartbeats and timers |
//! | `reads` | read indexes, and the check that a leader still leads |
//! | `replica` | a running replica, how it begins with a state, and how it is recovered |
//! | `group` | the interface for the layers above; changes of members |
//!
//! Invariants, in addition to those of Raft:
//! * A write reports "not applied" only when it was refused before it was appended to the log.
//! * A follower that has promised its leader a lease votes for no other until that lease is over (`replica::promise`).
//! * A leader counts a promise for no longer than the follower has stated. The nodes may have different settings.
//! * A restarted replica neither votes nor campaigns until the lease that it may have promised is over. Otherwise two
//!   leaders could hold a lease at the same time.
//! * A restarted leader must be elected again, because it may not know which entries it had committed.
//! * Replica ids are never used twice. A destroyed replica is never opened again, and a message for one replica is
//!   never answered by a later one.
//! * A group that begins with a state begins with the same state on every member ([`seed`]), and is never initialized.

mod config;
#[cfg(debug_assertions)]
#[doc(hidden)]
pub mod fuzz;
mod group;
mod idle;
mod lease_lengths;
mod network;
mod reads;
#[cfg(test)]
#[path = "../../tests/released/recorded.rs"]
mod recorded;
#[cfg(test)]
mod released_tests;
mod replica;
mod sleep_timeout;
mod storage;
#[cfg(test)]
mod tests;
mod types;

pub use config::RaftConfig;
pub use group::{
    Group, ReadPoint, Role, Status, WriteError,
    links::Capacity,
    members::{Goal, LAG_MAX, MembersError},
    repair::AnyGroup,
};
pub use reads::{
    leadership_check::{LeadershipCheck, ReadIndexError},
    noted::NotedIndex,
};
pub use replica::{
    compactor::Compactions,
    hub::{Gate, RaftHub},
    recover::{destroy_stored, recover_machine, stored_progress, voted_term},
    running::OpenError,
    seed::{SEED_AT, Seed, lacks_first_snapshot, seed, seed_log},
    snapshot_rule::Room,
};
pub use storage::{
    intake::Incoming,
    machine::{LogPosition, Machine, Restorer},
    snapshots::Claim,
    stored::Storage,
};
pub use types::{Leadership, watch};
