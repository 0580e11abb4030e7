//! What one replica stores: its log, the state of its machine, and its snapshots.
//!
//! openraft calls [`log`] and [`state_machine`]. The layers above implement the trait in [`machine`]. [`taker`]
//! takes the state of a machine, and [`snapshots`] replaces a machine by a received state.
//! [`intake`] decides how many states a node receives at once.

mod chunks;
pub(crate) mod growth;
pub(crate) mod intake;
pub(crate) mod log;
pub(crate) mod machine;
pub(crate) mod receivers;
pub(crate) mod replay;
pub(crate) mod snapshots;
mod state_lock;
pub(crate) mod state_machine;
pub(crate) mod stored;
pub(crate) mod taker;
pub(crate) mod vote_times;
