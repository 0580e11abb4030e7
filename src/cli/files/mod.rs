//! Reads and writes files of rows, and loads their rows into a cluster.

pub(crate) mod checked_rows;
pub(crate) mod cluster_clock;
mod duplicates;
pub mod encoding;
mod key_hash;
pub(crate) mod loader;
pub(crate) mod output_file;
pub mod records;
pub mod rows;
pub mod text_file;
