//! One replica of one group, without the type of its machine.
//!
//! * [`hub`]: what all replicas of a node share;
//! * [`seed`] and [`recover`]: work on the stored data of a replica that is not running;
//! * [`promise`]: when a follower may vote before the lease is over;
//! * [`server`]: answers the requests of the other replicas;
//! * [`running`]: a running replica, and what can be done with it;
//! * [`failover`]: holds requests while a leader is replaced;
//! * [`campaign`]: replaces a leader soon after its process has died;
//! * [`maintenance`]: opens a replica and looks after it.

pub(crate) mod campaign;
pub(crate) mod failover;
pub(crate) mod hub;
pub(crate) mod maintenance;
pub(crate) mod promise;
pub(crate) mod recover;
pub(crate) mod running;
pub(crate) mod seed;
pub(crate) mod server;
