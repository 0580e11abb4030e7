//! Lets the cluster forget the answers of a client that is closed. That goes on in the background, and the exit waits for it.

use super::engine::Engine;
use crate::process::OfProcess;
use futures_util::FutureExt as _;
use meridian::client::Client;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

/// The tasks that close clients. Locked only while Python is attached. So a fork never finds it locked.
static TASKS: Mutex<Vec<OfProcess<AbortHandle>>> = Mutex::new(Vec::new());

fn is_running(task: &OfProcess<AbortHandle>) -> bool {
    task.get().is_some_and(|task| !task.is_finished())
}

/// Begins to close the client of the Rust library. Most clients have nothing to send, and need no task.
pub(super) fn begin(engine: &Engine, client: Client) {
    let _context = engine.runtime().enter();
    let mut closing = Box::pin(client.close());
    if closing.as_mut().now_or_never().is_none() {
        let mut tasks = TASKS.lock();
        tasks.retain(is_running);
        tasks.push(OfProcess::new(engine.clean_up(closing).abort_handle()));
    }
}

/// Whether a client of this process is still being closed.
pub(crate) fn is_any_closing() -> bool {
    TASKS.lock().iter().any(is_running)
}
