//! One replica of one group, without the type of its machine.
//!
//! * [`snapshot_rule`] and [`purge_rule`]: when a replica takes a snapshot, and how far it purges its log;
//! * [`compactor`]: the task of a node that applies these rules;
//! * [`silence`]: notices that a leader's node sends nothing;
//! * [`hub`]: what all replicas of a node share;
//! * [`seed`] and [`recover`]: work on the stored data of a replica that is not running;
//! * [`promise`]: when a follower may vote before the lease is over;
//! * [`server`]: answers the requests of the other replicas;
//! * [`running`]: a running replica, and what can be done with it;
//! * [`purge`]: what a replica does for the compactor;
//! * [`hold`]: makes requests wait for a moment;
//! * [`failover`]: holds requests while a leader is replaced;
//! * [`receiving`]: takes the pieces of snapshots;
//! * [`abandoned`]: ends a transfer whose sender will not finish it;
//! * [`campaign`]: replaces a leader soon after its process has died or its node has fallen silent;
//! * [`maintenance`]: opens a replica and looks after it.

mod abandoned;
pub(crate) mod campaign;
pub(crate) mod compactor;
pub(crate) mod failover;
mod hold;
pub(crate) mod hub;
pub(crate) mod maintenance;
pub(crate) mod promise;
pub(crate) mod purge;
pub(crate) mod purge_rule;
mod receiving;
pub(crate) mod recover;
pub(crate) mod running;
pub(crate) mod seed;
pub(crate) mod server;
mod silence;
pub(crate) mod snapshot_rule;
