//! Drops what this process knows of the nodes that have [left the map](meridian_placement::ended).
//!
//! It looks regularly, and not only when the map changes: such a node may still run, and others may tell of it.

use super::Process;
use std::{sync::Arc, time::Duration};
use tokio::time::sleep;

/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_secs(60);

/// Runs until the task is aborted.
pub(crate) async fn run(process: Arc<Process>) {
    loop {
        sleep(LOOK_EVERY).await;
        let Ok(running) = process.running() else { continue };
        let node = running.responder.node();
        let map = node.routing().map();
        let is_forgotten = |id| map.has_forgotten(id);
        process.names.forget(&is_forgotten);
        process.releases.forget(&is_forgotten);
        running.frames.forget(&is_forgotten);
        node.forget_nodes(&is_forgotten);
    }
}
