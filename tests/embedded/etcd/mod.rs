//! etcd's API: beside a real etcd, and with the things that only Meridian has.

mod beside;
mod console;
mod elections;
mod neighbours;
mod operations;
mod port;
mod requests;
mod restores;
mod stores;
pub(crate) mod support;
mod users;
