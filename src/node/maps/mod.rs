//! How the map gets from the placement driver to each node. [`crate::follow_map`] acts on it.

pub(crate) mod confirm;
pub(crate) mod copies;
pub(crate) mod detour;
pub(crate) mod fence;
pub(crate) mod offer;
pub(crate) mod sender;
pub(crate) mod versions;

use meridian_env as env;
use meridian_placement::Map;

/// Work on a whole map with more partitions than this would delay the other tasks of its thread by some milliseconds.
const QUICK_PARTITIONS_MAX: usize = 4_096;

/// Does work that takes the longer the larger the map is. With a large map, it runs on a thread of its own.
pub async fn with_whole<T: Send + 'static>(map: &Map, work: impl FnOnce() -> T + Send + 'static) -> T {
    if map.partition_table().len() <= QUICK_PARTITIONS_MAX { work() } else { on_own_thread(work).await }
}

/// Runs `work` in the scope of the caller, on a thread that has no other tasks.
pub(crate) async fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let scope = env::scope();
    let in_scope = move || match scope {
        Some(scope) => scope.enter(work),
        None => work(),
    };
    match tokio::task::spawn_blocking(in_scope).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(done) => done,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The process ends.
        Err(Err(_cancelled)) => std::future::pending().await,
    }
}
