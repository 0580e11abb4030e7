//! etcd's API: beside a real etcd, and with the things that only Meridian has.

mod beside;
mod operations;
mod port;
mod requests;
mod restores;
mod support;
