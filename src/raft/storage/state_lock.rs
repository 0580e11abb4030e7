//! The lock around the state of a replica.
//!
//! All groups of a node share a few threads, and most work under this lock takes microseconds. But one entry can delete a million
//! rows. Such *long work* runs on a thread of its own, and the lock counts as *busy* meanwhile. A caller then has three choices:
//!
//! | the caller | uses |
//! |---|---|
//! | answers a request to this group | [`StateLock::until_free`], and then reads |
//! | looks after many groups | [`StateLock::try_read`], or the summary that [`StateLock::summary`] has kept |
//! | is rare | [`StateLock::read`], which waits on a thread of its own |
//!
//! Invariants:
//! * no thread of the runtime waits for long work;
//! * the lock is busy only while the long work holds it. So the summary is that of the last state that a reader could see.

use meridian_env as env;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::{
    pin::pin,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::sync::Notify;

/// How often a thread that waits for the lock checks whether long work has begun.
const CHECK_EVERY: Duration = Duration::from_millis(1);

/// A state `T`, with a summary `S` for the times in which it is busy.
pub(crate) struct StateLock<T, S> {
    state: RwLock<T>,
    is_busy: AtomicBool,
    /// The summary from the beginning of the last long work.
    kept: Mutex<S>,
    freed: Notify,
    /// Long reads take turns, because only one of them can mark the lock.
    long_read: tokio::sync::Mutex<()>,
}

/// Ends the mark, also after a panic.
struct Busy<'a, T, S>(&'a StateLock<T, S>);

impl<T, S> Drop for Busy<'_, T, S> {
    fn drop(&mut self) {
        self.0.is_busy.store(false, Ordering::SeqCst);
        self.0.freed.notify_waiters();
    }
}

impl<T, S: Copy + Default> StateLock<T, S> {
    pub(crate) fn new(state: T) -> Self {
        Self {
            state: RwLock::new(state),
            is_busy: AtomicBool::new(false),
            kept: Mutex::default(),
            freed: Notify::new(),
            long_read: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn into_inner(self) -> T {
        self.state.into_inner()
    }

    #[inline]
    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::SeqCst)
    }

    /// Repeats an attempt to get the lock, until long work holds it.
    #[cold]
    fn unless_busy<G>(&self, attempt: impl Fn() -> Option<G>) -> Option<G> {
        while !self.is_busy() {
            if let Some(guard) = attempt() {
                return Some(guard);
            }
        }
        None
    }

    /// `None`: the caller would have to wait for long work.
    #[inline]
    pub(crate) fn try_read(&self) -> Option<RwLockReadGuard<'_, T>> {
        self.state.try_read().or_else(|| self.unless_busy(|| self.state.try_read_for(CHECK_EVERY)))
    }

    #[inline]
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
        self.try_read().unwrap_or_else(|| env::blocking(|| self.state.read()))
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
        let guard = self.state.try_write().or_else(|| self.unless_busy(|| self.state.try_write_for(CHECK_EVERY)));
        guard.unwrap_or_else(|| env::blocking(|| self.state.write()))
    }

    /// The summary of the state. Never waits for long work.
    pub(crate) fn summary(&self, of: impl FnOnce(&T) -> S) -> S {
        self.try_read().map_or_else(|| *self.kept.lock(), |state| of(&state))
    }

    /// Does long work. The caller holds the lock.
    #[track_caller]
    pub(crate) fn long<R>(&self, summary: S, work: impl FnOnce() -> R) -> R {
        *self.kept.lock() = summary;
        self.is_busy.store(true, Ordering::SeqCst);
        let _busy = Busy(self);
        env::long_steps::timed(|| env::blocking(work))
    }

    /// Reads the state for long.
    pub(crate) async fn read_long<R>(&self, summary_of: impl FnOnce(&T) -> S, read: impl FnOnce(&T) -> R) -> R {
        let _turn = self.long_read.lock().await;
        self.until_free().await;
        let state = self.read();
        self.long(summary_of(&state), || read(&state))
    }

    /// Waits until no long work holds the lock.
    pub(crate) async fn until_free(&self) {
        loop {
            let mut freed = pin!(self.freed.notified());
            freed.as_mut().enable();
            if !self.is_busy() {
                return;
            }
            freed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, mpsc};
    use tokio::sync::oneshot;

    /// The runtime has one thread, so the test would hang if the work or the reader kept it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_beside_long_work_and_its_readers() {
        let lock = Arc::new(StateLock::<u32, u32>::new(1));
        let (begun, has_begun) = oneshot::channel();
        let (end, may_end) = mpsc::channel();
        let (reading, is_reading) = oneshot::channel();
        let [for_writer, for_reader, for_waiter, for_others] = [(); 4].map(|()| Arc::clone(&lock));
        env::spawn(async move {
            let mut state = for_writer.write();
            for_writer.long(*state, || {
                *state = 2;
                begun.send(()).unwrap();
                may_end.recv().unwrap();
            });
        });
        has_begun.await.unwrap();
        let reader = env::spawn(async move {
            reading.send(()).unwrap();
            *for_reader.read()
        });
        is_reading.await.unwrap();
        let waiter = env::spawn(async move {
            for_waiter.until_free().await;
            *for_waiter.read()
        });
        let others = env::spawn(async move { (for_others.try_read().is_some(), for_others.summary(|state| *state)) });
        assert_eq!(others.await.unwrap(), (false, 1));
        end.send(()).unwrap();
        assert_eq!([reader.await.unwrap(), waiter.await.unwrap(), lock.summary(|state| *state)], [2; 3]);
    }
}
