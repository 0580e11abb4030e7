//! The time of a node, and the stamps that it gives to log entries.

pub(crate) mod ahead;
mod filter;
mod floor_hosts;
pub(crate) mod floors;
pub(crate) mod hlc;
mod stored_floors;
pub(crate) mod time;
