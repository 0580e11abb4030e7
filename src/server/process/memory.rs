//! Measures this process for its node.

use crate::port::http2_sizes::SMALL_PROCESS_BYTES;
use meridian_env::os::{self, charges::Charges, memory_limit::machine_bytes};
use meridian_node::{
    Meter,
    config::{NodeConfig, Storage},
};
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

static IS_DEDICATED: AtomicBool = AtomicBool::new(false);

/// Says that this process runs one node and nothing else. `memory.bytes_max` then limits the whole process.
pub fn dedicate_process() {
    IS_DEDICATED.store(true, Ordering::Relaxed);
}

/// Whether the kernel allows this process less than 1 GiB.
#[must_use]
pub fn is_small_process() -> bool {
    machine_bytes(Path::new("/")).is_some_and(|bytes| bytes < SMALL_PROCESS_BYTES)
}

/// Measures this process for a node with these settings. Without a data directory, its files are in the process too.
pub(crate) fn meter(config: &NodeConfig, tmpfs: Option<Charges>) -> Meter {
    Meter {
        read: Arc::new(|| Some(os::process_status()?.anonymous_bytes)),
        read_files: tmpfs.map(|charges| Arc::new(move || charges.read().tmpfs) as _),
        is_alone: IS_DEDICATED.load(Ordering::Relaxed) && config.storage == Storage::Disk,
    }
}
