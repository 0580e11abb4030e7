//! Leases and locks, with which programs coordinate.

pub(crate) mod lease;
pub(crate) mod lock;
pub mod lock_row;
mod queue;
