//! The planners: what should change in the cluster next.
//!
//! The node that leads the placement driver runs them again and again, and performs what they return.
//!
//! | planner | what its proposals do | when it runs |
//! |---|---|---|
//! | [`plan_members`] | replaces replicas on failed and leaving nodes, adds missing ones, removes surplus ones, brings replicas and preferred leaders to the zones of leaders | after each change of the map, and every 200 ms |
//! | [`Balancer`] | moves replicas and preferred leaders from busy nodes to idle ones | every second |
//! | [`SplitPlanner`] | splits partitions that are too large or too busy | every second |
//! | [`MergePlanner`] | merges small idle neighbours | every second |
//!
//! [`plan_members`] is a function of its arguments alone. The other three remember what they saw, such as since when a
//! node has been overloaded, but only so that a short peak does not move data. A new leader starts with empty planners,
//! and loses nothing but time.
//!
//! Every step names the epoch of the partition that it was decided on. If the partition has changed since, the driver's
//! state refuses the step, so a late or repeated step does no harm.

pub mod balancer;
pub mod etcd;
mod leader_zones;
pub mod members;
pub mod merges;
pub mod split_size;
mod split_work;
pub mod splits;
mod surplus;

pub use balancer::{Balancer, MoveLimits};
pub use etcd::needless_for_etcd;
pub use members::{driver_replicas, plan_members};
pub use merges::{MERGE_AFTER_MS_DEFAULT, MergePlanner, MergeProposal};
pub use splits::{SplitBy, SplitPlanner, SplitProposal, split_point_by_work};

/// The limits of moves and splits for the whole cluster hold for each 64 nodes. Returns how often.
const fn times_for(nodes: usize) -> usize {
    if nodes == 0 { 1 } else { nodes.div_ceil(64) }
}

#[cfg(test)]
mod growth_tests;
#[cfg(test)]
mod partners_tests;
