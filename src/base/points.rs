//! Named points between the durable steps of splits, merges, snapshots, moves, recoveries and contended transactions.
//!
//! Such a step takes milliseconds, so a fault that comes by the clock rarely hits it. A simulation attaches its faults to these
//! points instead. It also counts them, and so shows that its plans have reached each one.
//!
//! Invariant: in a build without debug assertions, [`pass`] does nothing.

use crate::key::PartitionId;
use std::{cell::RefCell, pin::Pin, rc::Rc};

macro_rules! points {
    ($($(#[doc = $doc:literal])+ $point:ident = $name:literal;)*) => {
        /// A place between two durable steps.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Point { $($(#[doc = $doc])+ $point),* }

        impl Point {
            /// Every point.
            pub const ALL: &[Self] = &[$(Self::$point),*];

            /// Its name in stored plans. It never changes.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$point => $name),* }
            }
        }
    };
}

points! {
    /// The map asks for a split.
    SplitStarted = "split/started";
    /// The leader is about to write the split to its log.
    SplitProposing = "split/proposing";
    /// The leader has applied the split. The followers may not know that it is committed.
    SplitDecided = "split/decided";
    /// A replica has made the child in its memory.
    ChildCreated = "split/child-created";
    /// The node's log has the start of the child.
    ChildSeeded = "split/child-seeded";
    /// The child runs.
    ChildOpened = "split/child-opened";
    /// A quorum has the child, and the map does not.
    ChildConfirmed = "split/child-confirmed";
    /// The map has the child.
    ChildReported = "split/child-reported";

    /// The map asks for a merge.
    MergeStarted = "merge/started";
    /// The right partition is sealed, and its leader has not answered yet.
    MergeSealed = "merge/sealed";
    /// The left leader has the sealed state.
    MergeStateReceived = "merge/state-received";
    /// The left leader has applied the merge.
    MergeAbsorbed = "merge/absorbed";
    /// The left leader is about to tell the placement driver how the merge ends.
    MergeReporting = "merge/reporting";
    /// The placement driver has answered that report.
    MergeReported = "merge/reported";
    /// A node has noted whether it keeps the right replica, and has not saved the map without it.
    MergeFollowing = "merge/following";

    /// A replica has written its own snapshot, which has not replaced the stored one yet.
    SnapshotWritten = "snapshot/written";
    /// A snapshot has arrived completely, and openraft does not know of it yet.
    SnapshotReceived = "snapshot/received";
    /// An own or received snapshot has replaced the stored one. The log is not purged yet.
    SnapshotStored = "snapshot/stored";
    /// A replica is about to purge its log.
    LogPurging = "snapshot/purging";

    /// A node is about to open a replica that its saved map asks for.
    ReplicaOpening = "move/opening";
    /// A leader is about to change the members of its group.
    MembersChanging = "move/changing";
    /// The members have changed, and the map does not know it.
    MembersChanged = "move/changed";
    /// A node is about to destroy a replica that its saved map lacks.
    ReplicaDestroying = "move/destroying";
    /// The node has destroyed it.
    ReplicaDestroyed = "move/destroyed";

    /// A recovery has ended the pending split or merge, and the placement driver has not decided the recovery yet.
    RecoveryPrepared = "recovery/prepared";
    /// The old replica has stopped.
    RecoveryStopped = "recovery/stopped";
    /// The rows of the new replica are in memory.
    RecoveryRead = "recovery/read";
    /// The new replica is durable, and the old one is still stored.
    RecoverySeeded = "recovery/seeded";

    /// A part of a transaction has waited for its turn, and is about to be proposed.
    TurnBegun = "commit/turn-begun";
    /// All other parts have voted, and the anchor that commits last knows nothing of the transaction yet.
    OthersPrepared = "commit/others-prepared";
    /// That anchor has answered. Neither the client nor the participants know the outcome.
    AnchorAnswered = "commit/anchor-answered";

    /// A write to a watched keyspace is applied. The other nodes may not have its floor yet.
    FloorAwaited = "watch/floor-awaited";
    /// A leader has given its later entries the floor that a watch asks for, and has not confirmed that version yet.
    Confirming = "watch/confirming";
    /// It has confirmed the version from memory, and has not answered the watch yet.
    Confirmed = "watch/confirmed";
}

/// The time for which a task stays at a point.
pub type Wait = Pin<Box<dyn Future<Output = ()> + Send>>;
/// Called by the task that reaches a point.
pub type Hook = Rc<dyn Fn(Point, PartitionId) -> Option<Wait>>;

thread_local! {
    static HOOK: RefCell<Option<Hook>> = const { RefCell::new(None) };
}

/// Replaces the hook of this thread. A simulation runs in a single thread.
pub fn set_hook(hook: Option<Hook>) {
    HOOK.set(hook);
}

/// Marks that the work on a partition has reached a point. Waits as long as the [`Hook`] of this thread asks for.
pub async fn pass(point: Point, partition: PartitionId) {
    if !cfg!(debug_assertions) {
        return;
    }
    let wait = HOOK.with_borrow(Clone::clone).and_then(|hook| hook(point, partition));
    if let Some(wait) = wait {
        wait.await;
    }
}
