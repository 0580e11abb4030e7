//! A held lock and its release, which goes on whatever happens to the call that began it.
//!
//! All locks of the process are listed here, so that its exit can release them.

use crate::{
    client::{CLEAN_UP_MAX, Handle, is_any_closing},
    process::OfProcess,
};
use meridian::client::{Error, Guard};
use parking_lot::Mutex;
use pyo3::prelude::*;
use std::{
    sync::{Arc, OnceLock, Weak},
    thread,
    time::{Duration, Instant},
};
use tokio::task::{AbortHandle, JoinHandle};

/// The exit looks this often whether the releases have ended.
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// Locked only while Python is attached. So a fork never finds it locked.
static ALL: Mutex<Vec<OfProcess<Weak<Holding>>>> = Mutex::new(Vec::new());

/// A lock, from the moment at which Python gets it until its release has ended.
pub(super) struct Holding {
    handle: Handle,
    /// `None` once the release has begun. Locked only while Python is attached.
    guard: Mutex<Option<Guard>>,
    release: OnceLock<AbortHandle>,
}

impl Holding {
    pub(super) fn new(handle: Handle, guard: Guard) -> Arc<Self> {
        let holding = Arc::new(Self { handle, guard: Mutex::new(Some(guard)), release: OnceLock::new() });
        let mut all = ALL.lock();
        if all.len() == all.capacity() {
            all.retain(|known| known.get().is_some_and(|known| known.strong_count() > 0));
            let count = all.len();
            all.reserve(count);
        }
        all.push(OfProcess::new(Arc::downgrade(&holding)));
        holding
    }

    pub(super) fn is_held(&self) -> bool {
        self.guard.lock().as_ref().is_some_and(Guard::is_held)
    }

    /// Waits until the lock is lost or released.
    pub(super) fn lost(&self) -> impl Future<Output = Result<(), Error>> + use<> {
        let loss = self.guard.lock().as_ref().map(Guard::loss);
        async move {
            if let Some(loss) = loss {
                loss.await;
            }
            Ok(())
        }
    }

    /// Begins the release, unless that was done before. The task returns whether the lock was held until then.
    pub(super) fn release(self: &Arc<Self>) -> PyResult<Option<JoinHandle<Result<bool, Error>>>> {
        let Some(guard) = self.guard.lock().take() else { return Ok(None) };
        // The exit finds the release as long as this reference exists.
        let listed = Arc::clone(self);
        let task = self.handle.clean_up(async move {
            let _listed = listed;
            guard.release().await
        })?;
        self.release.get_or_init(|| task.abort_handle());
        Ok(Some(task))
    }

    fn is_releasing(&self) -> bool {
        self.release.get().is_some_and(|task| !task.is_finished())
    }
}

/// Releases all locks of this process, and waits a moment for that and for the clients that are being closed. Only for the exit.
#[pyfunction]
pub(crate) fn release_all() {
    let all: Vec<_> = ALL.lock().iter().filter_map(|holding| holding.get()?.upgrade()).collect();
    for holding in &all {
        // The lock of a closed client ends with its lease.
        let _closed = holding.release();
    }
    let until = Instant::now() + CLEAN_UP_MAX;
    while (all.iter().any(|holding| holding.is_releasing()) || is_any_closing()) && Instant::now() < until {
        thread::sleep(LOOK_EVERY);
    }
}
