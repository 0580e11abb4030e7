//! Periodic work of a node. `heartbeat` starts most of it.

mod census;
mod defragment;
pub(crate) mod dropped;
pub(crate) mod expiry;
pub(crate) mod followers;
pub(crate) mod heartbeat;
mod host;
pub(crate) mod leftovers;
pub(crate) mod load_reports;
mod memory;
pub(crate) mod news;
pub(crate) mod pings;
mod pressure;
pub(crate) mod progress;
pub(crate) mod read_holds;
pub(crate) mod retention;
mod settings;
mod symptoms;
mod tidying;
