//! Makes new partitions from old ones: splits, merges and recoveries.

pub(crate) mod children;
pub(crate) mod donors;
pub(crate) mod held_logs;
pub(crate) mod last_copies;
pub(crate) mod merge;
pub(crate) mod missed_splits;
mod old_copies;
pub(crate) mod questions;
pub(crate) mod recovery;
pub(crate) mod sources;
pub(crate) mod split;
pub(crate) mod stuck;
pub(crate) mod survey;

#[cfg(test)]
mod tests;
