//! etcd's API: beside a real etcd, and with the things that only Meridian has.

mod beside;
mod console;
mod elections;
mod forms;
mod limits;
mod monitoring;
mod neighbours;
mod operations;
mod port;
mod requests;
mod restores;
mod snapshots;
mod stores;
pub(crate) mod support;
mod users;
