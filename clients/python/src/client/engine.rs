//! Runs the futures of one client.
//!
//! A blocking client has no thread between Python and the socket: the thread that waits for an answer runs the client's
//! tasks itself, and so saves two changes of threads per request. While nobody waits, a thread in the background runs
//! them, because connections have timers and the map of the cluster changes.
//!
//! The client of an event loop may not block its thread, so the thread in the background runs all of its tasks. Requests
//! that are submitted while it works wake it once.
//!
//! After the client was closed, that thread gives releases of locks and acknowledgements a moment to finish. Then it drops all
//! tasks, and with them all connections and dials.

use parking_lot::Mutex;
use pyo3::{exceptions::PyOSError, prelude::*};
use std::{
    future::{Future, poll_fn},
    io,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::{Notify, watch},
    task::{JoinHandle, yield_now},
    time::timeout,
};

/// A waiting thread looks this often whether it got a signal, such as that of Ctrl-C.
const SIGNALS_EVERY: Duration = Duration::from_millis(50);
/// The thread in the background takes over when no caller has run the tasks for this time.
const IDLE: Duration = Duration::from_millis(50);
/// How long clean-ups go on after the client was closed, or after the program has ended.
pub(crate) const CLEAN_UP_MAX: Duration = Duration::from_millis(500);

/// A future without a result, which the thread in the background runs.
type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Runs the futures of one client. Dropping it ends them.
pub(super) struct Engine {
    is_async: bool,
    shared: Arc<Shared>,
}

struct Shared {
    runtime: Runtime,
    is_closed: AtomicBool,
    /// Wakes the thread in the background: a caller wants to run the tasks, there are new ones, or the end has come.
    wake: Notify,
    /// Counts the callers that had to wait, and so have run the tasks.
    waits: AtomicU64,
    submitted: Mutex<Vec<Task>>,
    /// Each clean-up under way has a receiver.
    clean_ups: watch::Sender<()>,
}

impl Engine {
    /// `is_async`: the client is used from event loops, with [`Self::submit`] instead of [`Self::wait`].
    pub(super) fn new(is_async: bool) -> PyResult<Self> {
        let shared = Shared {
            runtime: Builder::new_current_thread().enable_all().build()?,
            is_closed: AtomicBool::new(false),
            wake: Notify::new(),
            waits: AtomicU64::new(0),
            submitted: Mutex::default(),
            clean_ups: watch::Sender::new(()),
        };
        let shared = Arc::new(shared);
        let background = Arc::clone(&shared);
        let run = if is_async { Shared::run_submitted } else { Shared::run_while_idle };
        let thread = thread::Builder::new().name("meridian".to_owned()).spawn(move || {
            run(&background);
            background.finish_clean_ups();
        });
        thread.map_err(|error: io::Error| PyOSError::new_err(format!("cannot start a thread: {error}")))?;
        Ok(Self { is_async, shared })
    }

    /// Whether the client is used from event loops.
    pub(super) fn is_async(&self) -> bool {
        self.is_async
    }

    /// Waits for a future without holding the interpreter. Other threads of Python go on. `None`: the client was closed.
    ///
    /// # Errors
    /// What a signal handler raises, such as `KeyboardInterrupt`. The future is dropped then.
    pub(super) fn wait<T: Send>(&self, py: Python<'_>, future: impl Future<Output = T> + Send) -> PyResult<Option<T>> {
        // A future that is dropped early may begin tasks, for example to release a lock.
        let _context = self.shared.runtime.enter();
        let mut future = pin!(future);
        loop {
            if let Some(answer) = py.detach(|| self.shared.run_until_signals_are_due(future.as_mut())) {
                return Ok(Some(answer));
            }
            py.check_signals()?;
            if self.shared.is_closed() {
                return Ok(None);
            }
        }
    }

    pub(super) fn runtime(&self) -> &Handle {
        self.shared.runtime.handle()
    }

    /// Begins a task that frees something on the cluster. No cancellation ends it, and it outlasts [`Self::close`] by up to
    /// [`CLEAN_UP_MAX`].
    pub(super) fn clean_up<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let under_way = self.shared.clean_ups.subscribe();
        self.shared.runtime.spawn(async move {
            let _under_way = under_way;
            future.await
        })
    }

    /// Ends all waits and all tasks.
    pub(super) fn close(&self) {
        self.shared.is_closed.store(true, Ordering::Release);
        self.shared.wake.notify_one();
    }

    /// Has the thread in the background run a future. After the client was closed, drops it.
    pub(super) fn submit(&self, task: Task) {
        let mut submitted = self.shared.submitted.lock();
        if self.shared.is_closed() {
            return;
        }
        submitted.push(task);
        if submitted.len() == 1 {
            self.shared.wake.notify_one();
        }
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    fn run_until_signals_are_due<F: Future>(&self, mut future: Pin<&mut F>) -> Option<F::Output> {
        // A future that is ready at once runs no task, so it must leave them to the thread in the background.
        let mut has_waited = false;
        let future = poll_fn(|context| {
            let answer = future.as_mut().poll(context);
            if answer.is_pending() && !has_waited {
                has_waited = true;
                self.take_over();
            }
            answer
        });
        self.runtime.block_on(async {
            let answer = timeout(SIGNALS_EVERY, future).await.ok();
            if answer.is_none() {
                // Tokio lets parts of a large future wait for their next turn, and wakes them after this one. If the runtime
                // stopped before, it would forget to wake them, and the future would never end.
                yield_now().await;
            }
            answer
        })
    }

    /// Ends the turn of the thread in the background. If that thread misses this, the answer comes nevertheless: that thread
    /// then runs the tasks, and only this one request takes longer.
    fn take_over(&self) {
        self.waits.fetch_add(1, Ordering::Relaxed);
        self.wake.notify_waiters();
    }

    fn finish_clean_ups(&self) {
        // What is left ends with its lease.
        let _late = self.runtime.block_on(async { timeout(CLEAN_UP_MAX, self.clean_ups.closed()).await });
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    fn run_while_idle(&self) {
        let mut waits = 0;
        while !self.is_closed() {
            let now = self.waits.load(Ordering::Relaxed);
            if now == waits {
                self.runtime.block_on(self.wake.notified());
            } else {
                waits = now;
                thread::sleep(IDLE);
            }
        }
    }

    fn run_submitted(&self) {
        self.runtime.block_on(async {
            while !self.is_closed() {
                let tasks = std::mem::take(&mut *self.submitted.lock());
                if tasks.is_empty() {
                    self.wake.notified().await;
                }
                for task in tasks {
                    tokio::spawn(task);
                }
            }
        });
        self.submitted.lock().clear();
    }
}
