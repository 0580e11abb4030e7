//! Waits until a change of the map has reached all nodes.
//!
//! This is for changes that the cluster makes by itself, such as the end of a removal. A command needs no such wait.

use super::fleet::{PATIENCE, meridian};
use serde_json::Value;
use std::{thread::sleep, time::Duration};
use tokio::time::Instant;

const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Waits until each node has the newest map that any of them has now. Commas separate the endpoints.
pub(crate) fn same_map(endpoints: &str) {
    let versions: Vec<u64> = endpoints.split(',').map(|endpoint| version_at_least(endpoint, 0)).collect();
    let newest = *versions.iter().max().unwrap();
    for (endpoint, version) in endpoints.split(',').zip(versions) {
        if version < newest {
            version_at_least(endpoint, newest);
        }
    }
}

/// Waits until the map of a node has this version or a later one, and returns its version.
fn version_at_least(endpoint: &str, wanted: u64) -> u64 {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let output = meridian().args(["cluster", "status", "-o", "json", "--endpoints", endpoint]).output().unwrap();
        let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        match status["map_version"].as_u64() {
            Some(version) if version >= wanted => return version,
            _ => assert!(Instant::now() < deadline, "{endpoint} lacks version {wanted} of the map: {output:?}"),
        }
        sleep(LOOK_EVERY);
    }
}
