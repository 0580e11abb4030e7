//! Reads and writes of rows: what each request promises.

mod across;
mod answers;
mod bundles;
mod edges;
mod endings;
mod hot_rows;
mod items;
mod leases;
mod locks;
pub(crate) mod ordered;
mod overload;
mod past;
mod positions;
mod ranges;
mod reads;
mod sessions;
mod transactions;
mod watch;
