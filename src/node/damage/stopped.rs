//! The replicas that the map gives to this node, and that do not run.
//!
//! This list is in memory only. After a restart, the node finds the same damage again.

use super::incidents::shortened;
use meridian_base::{
    error::ErrorKind,
    key::{PartitionId, ReplicaId},
};
use meridian_log::is_obstacle;
use meridian_raft::AnyGroup;
use parking_lot::Mutex;
use std::{collections::BTreeMap, io, time::Duration};
use tokio::time::Instant;

/// A replica counts as damaged when all attempts to open it have failed for this long. A child may wait for its parent, for example.
const DAMAGED_AFTER: Duration = Duration::from_secs(4);
/// Pause between two later attempts. An operator may have put back a sound file.
const TRY_AGAIN_AFTER: Duration = Duration::from_secs(20);
/// Pause between two attempts while its files cannot be used.
const UNUSABLE_PAUSE: Duration = Duration::from_secs(2);
/// The reason of an attempt that has failed without any sign of damage.
pub(crate) const FILES_UNUSABLE: ErrorKind = ErrorKind::Unreachable;

/// The reason of an attempt that has failed with this error.
pub(crate) fn reason_of(error: &io::Error) -> ErrorKind {
    if is_obstacle(error) { FILES_UNUSABLE } else { ErrorKind::Corrupt }
}

pub(crate) type Key = (PartitionId, ReplicaId);

/// Why a replica does not run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    /// It has failed to open, but not for long.
    NotOpenYet,
    CannotOpen,
    /// The system does not let the node read its files. That is no damage, however long it lasts.
    Unusable,
    /// Its state differs from that of a majority. Its files may give the same state again, so it is not opened.
    Differs,
    /// Its rows have changed in memory. It is opened again from its files.
    BadMemory,
}

impl Cause {
    /// Whether the replica must be made again from the others.
    pub(crate) const fn needs_rebuild(self) -> bool {
        matches!(self, Self::CannotOpen | Self::Differs)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Stopped {
    pub(crate) cause: Cause,
    pub(crate) what: String,
    /// Older maps may not have the replica yet.
    pub(crate) known_from: u64,
    /// When it got this cause; for [`Cause::CannotOpen`], when it last failed.
    since: Instant,
}

#[derive(Default)]
pub(crate) struct StoppedReplicas(Mutex<BTreeMap<Key, Stopped>>);

impl StoppedReplicas {
    pub(crate) fn all(&self) -> BTreeMap<Key, Stopped> {
        self.0.lock().clone()
    }

    /// The error of the first replica whose files cannot be used.
    pub(crate) fn unusable(&self) -> Option<String> {
        self.0.lock().values().find(|one| one.cause == Cause::Unusable).map(|one| one.what.clone())
    }

    /// Whether the files of a partition from before this one cannot be used.
    pub(crate) fn is_any_older_unusable(&self, than: PartitionId) -> bool {
        self.0.lock().iter().any(|((id, _), one)| *id < than && one.cause == Cause::Unusable)
    }

    /// Stops a replica whose state is wrong. Returns false if it has stopped before.
    pub(crate) fn stop(&self, group: &AnyGroup, known_from: u64, cause: Cause, what: &str) -> bool {
        // Under the lock, so that `end_if` never sees a listed replica that still runs.
        let mut all = self.0.lock();
        if group.is_stopping() {
            return false;
        }
        group.stop();
        all.insert(
            (group.id(), group.replica().id),
            Stopped { cause, what: shortened(what), known_from, since: Instant::now() },
        );
        true
    }

    /// Notes that a replica has failed to open.
    pub(crate) fn note_failure(&self, key: Key, known_from: u64, kind: ErrorKind, what: &str) {
        let mut all = self.0.lock();
        let (cause, since) = match all.get(&key).map(|before| (before.cause, before.since)) {
            _ if kind == FILES_UNUSABLE => (Cause::Unusable, Instant::now()),
            None | Some((Cause::BadMemory | Cause::Unusable, _)) => (Cause::NotOpenYet, Instant::now()),
            Some((Cause::NotOpenYet, since)) if since.elapsed() < DAMAGED_AFTER => (Cause::NotOpenYet, since),
            Some(_) => (Cause::CannotOpen, Instant::now()),
        };
        all.insert(key, Stopped { cause, what: shortened(what), known_from, since });
    }

    /// Whether the node may try to open a replica now.
    pub(crate) fn may_open(&self, key: Key, may_repair: bool) -> bool {
        self.0.lock().get(&key).is_none_or(|stopped| match stopped.cause {
            Cause::NotOpenYet => true,
            Cause::CannotOpen => stopped.since.elapsed() >= TRY_AGAIN_AFTER,
            Cause::Unusable => stopped.since.elapsed() >= UNUSABLE_PAUSE,
            Cause::Differs => false,
            Cause::BadMemory => may_repair,
        })
    }

    /// Takes a replica off the list if it is on it, and `is_over`.
    pub(crate) fn end_if(&self, key: Key, is_over: impl FnOnce() -> bool) {
        let mut all = self.0.lock();
        if all.contains_key(&key) && is_over() {
            all.remove(&key);
        }
    }
}
