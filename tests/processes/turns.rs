//! Limits how many clusters of processes run at once. On a machine that is too busy, a cluster can seem unavailable.

use std::{
    cell::RefCell,
    num::NonZero,
    sync::{Arc, LazyLock, Weak},
    thread::available_parallelism,
};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Clusters that share one core.
const CLUSTERS_PER_CORE: u32 = 2;

static CORES: LazyLock<u32> = LazyLock::new(|| available_parallelism().map_or(1, NonZero::get) as u32);
static FREE: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new((*CORES * CLUSTERS_PER_CORE) as usize));

/// The part of the machine that a test needs.
#[derive(Clone, Copy)]
pub(crate) enum Share {
    /// For a cluster that mostly waits.
    HalfCore,
    /// For a drill, a browser, or a large cluster.
    Core,
    /// For a drill of many workloads over TLS. On one core, its writes take 300 ms, and hardly a backup ends between two faults.
    TwoCores,
}

/// A part of the machine, until it is dropped.
pub(crate) type Turn = SemaphorePermit<'static>;

/// Waits until this part of the machine is free.
pub(crate) async fn take(share: Share) -> Turn {
    // All tests share the descriptors of this process.
    meridian_env::os::raise_open_files_limit();

    let permits = match share {
        Share::HalfCore => 1,
        Share::Core => CLUSTERS_PER_CORE,
        Share::TwoCores => CLUSTERS_PER_CORE * (*CORES).min(2),
    };
    FREE.acquire_many(permits).await.unwrap()
}

/// The same for a test that is not async. Several calls of one test share a turn, so that it never waits for itself.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn take_blocking(share: Share) -> Arc<Turn> {
    thread_local!(static HELD: RefCell<Weak<Turn>> = RefCell::default());
    if let Some(turn) = HELD.with_borrow(Weak::upgrade) {
        return turn;
    }
    let turn = Arc::new(take(share).await);
    HELD.set(Arc::downgrade(&turn));
    turn
}
