//! Writes damaged files again from memory. That needs no other node, so it also works if the files of all nodes are damaged.

use crate::{damage::incidents::Place, parts::Node};
use meridian_base::key::PartitionId;
use meridian_env as env;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::task::JoinHandle;

/// Pause after an attempt. It can fail on a full disk, or while the child of a split still needs the log.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(1);

/// Brings the incidents up to date with what the log and the snapshots know of their damage.
pub(super) fn note_damage(node: &Node) {
    let mut incidents = node.damage.incidents.lock();
    match node.storage().engine.damage() {
        Some(damage) => incidents.begin(Place::Log, &damage.what),
        None => incidents.end(&Place::Log),
    }
    let snapshots = node.replicas.raft.damaged_snapshots();
    for place in incidents.places() {
        if matches!(place, Place::Snapshot(id) if !snapshots.contains_key(&id)) {
            incidents.end(&place);
        }
    }
    for (id, what) in snapshots {
        incidents.begin(Place::Snapshot(id), &what);
    }
}

/// The snapshots that the system has refused. A full disk has a finding of its own, but the node cannot measure quotas and inodes.
pub(super) fn unwritten_snapshots(node: &Node) -> BTreeMap<PartitionId, String> {
    if node.admission.is_disk_full() { BTreeMap::new() } else { node.replicas.raft.unwritten_snapshots() }
}

/// Repairs one file at a time, because the disk is sure to have room for only one more snapshot.
#[derive(Default)]
pub(super) struct Repairs(Option<JoinHandle<()>>);

impl Repairs {
    pub(super) fn look(&mut self, node: &Arc<Node>) {
        note_damage(node);
        let mut places = node.damage.incidents.lock().places();
        places.retain(|place| !matches!(place, Place::Replica(..)) && node.damage.may_repair());
        // Only a snapshot that succeeds ends this finding, and none may be due any more.
        places.extend(unwritten_snapshots(node).into_keys().map(Place::Snapshot));
        if !places.is_empty() && self.0.as_ref().is_none_or(JoinHandle::is_finished) {
            self.0 = Some(env::spawn(attempt(Arc::clone(node), places)));
        }
    }
}

pub(super) async fn attempt(node: Arc<Node>, places: Vec<Place>) {
    for place in places {
        match (&place, &node.disk) {
            (Place::Log, _) => repair_log(&node).await,
            (Place::Snapshot(id), _) => {
                if let Some(group) = node.replicas.any(*id) {
                    group.replace_snapshot().await;
                }
            }
            (Place::File(path), Some(disk)) => {
                match env::blocking(|| disk.small_files.write_again(path, &disk.inventory)) {
                    Ok(()) => node.damage.incidents.lock().end(&place),
                    Err(error) => {
                        tracing::warn!(%error, path = %path.display(), "a damaged file could not be written again")
                    }
                }
            }
            (Place::File(_) | Place::Replica(..), _) => {}
        }
    }
    drop(node);
    tokio::time::sleep(ATTEMPT_PAUSE).await;
}

/// The log copies all that it can still read. It names the other entries, which their replicas then replace from memory.
async fn repair_log(node: &Node) {
    let log = &node.storage().engine;
    log.repair();
    for ((id, replica), first) in log.damage().unwrap_or_default().unreadable {
        if let Some(group) = node.replicas.any(id).filter(|group| group.replica().id == replica) {
            group.replace_entries(first).await;
        }
    }
}
