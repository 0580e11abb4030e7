//! Requests to the other replicas of a group.
//!
//! [`client`] sends the requests that openraft makes ([`adapter`]), in the form of [`messages`]: entries and heartbeats through
//! [`appends`], and snapshots through [`pieces`]. The other files decide when:
//!
//! * [`fast_quorum`]: which voters get entries at once, and which get them in batches, by their [`ranking`];
//! * [`pace`]: for how long entries and the news of commits are held back;
//! * [`quorum_contact`]: when each follower last answered. The leader's lease is computed from this;
//! * [`pauses`]: a leader without a quorum stops sending for a while, so that the others can elect;
//! * [`rate_limit`]: how fast snapshots are sent;
//! * [`refusals`]: how long to wait after a replica has refused a snapshot;
//! * [`withheld`]: which nodes get no entries, because their disks are full.

mod adapter;
pub(crate) mod appends;
pub(crate) mod client;
pub(crate) mod fast_quorum;
pub(crate) mod messages;
pub(crate) mod pace;
pub(crate) mod pauses;
pub(crate) mod pieces;
mod portions;
pub(crate) mod quorum_contact;
mod ranking;
pub(crate) mod rate_limit;
pub(crate) mod refusals;
pub(crate) mod withheld;
