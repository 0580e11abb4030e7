//! Brings answers to an event loop.
//!
//! The thread that runs the requests never waits for the interpreter: it puts answers into a list and rings a [`Bell`].
//! Answers that arrive together ring once. The event loop then takes all of them
//! and sets the results of their futures.
//!
//! Each future can stop its request: see `python/meridian_kv/_answer.py`.

use super::{bell::Bell, link::Link};
use crate::errors;
use futures_util::future::AbortHandle;
use meridian::client::Error;
use parking_lot::Mutex;
use pyo3::{intern, prelude::*, sync::PyOnceLock};
use slab::Slab;
use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

/// Makes the Python object of an answer. It runs in the thread of the event loop.
pub(super) type Answer = Result<Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>, Error>;

/// The futures of one event loop that wait for answers.
#[pyclass(frozen)]
pub(super) struct Mailbox {
    event_loop: Py<PyAny>,
    waiting: Mutex<Slab<(Py<PyAny>, AbortHandle)>>,
    answers: Arc<Answers>,
}

/// The part of a mailbox that other threads use.
#[derive(Default)]
struct Answers {
    ready: Mutex<Vec<(usize, Answer)>>,
    /// Set right after the mailbox exists, because it calls the mailbox.
    bell: OnceLock<Bell>,
    is_closed: AtomicBool,
}

/// Where the answer to one request goes. If it is dropped without an answer, the request fails.
pub(super) struct Address {
    answers: Arc<Answers>,
    index: Option<usize>,
    /// For a write that began without a connection: the link for which it waits.
    connecting: Option<Arc<Link>>,
}

/// Stops a request when it is called.
#[pyclass(frozen)]
struct Stop(AbortHandle);

#[pymethods]
impl Stop {
    fn __call__(&self) {
        self.0.abort();
    }
}

impl Mailbox {
    /// Makes a mailbox for the running event loop, and has the loop watch its bell.
    pub(super) fn new(event_loop: &Bound<'_, PyAny>) -> PyResult<Py<Self>> {
        let py = event_loop.py();
        let empty =
            Self { event_loop: event_loop.clone().unbind(), waiting: Mutex::default(), answers: Arc::default() };
        let mailbox = Py::new(py, empty)?;

        let bell = Bell::new(event_loop, mailbox.getattr(py, intern!(py, "open"))?)?;
        mailbox.get().answers.bell.get_or_init(|| bell);
        Ok(mailbox)
    }

    /// The event loop to which the answers go.
    pub(super) fn event_loop(&self) -> &Py<PyAny> {
        &self.event_loop
    }

    /// Makes a future of the running event loop, and the address for its answer. Cancelling the future uses `stop`.
    pub(super) fn expect(
        &self,
        py: Python<'_>,
        stop: AbortHandle,
        connecting: Option<Arc<Link>>,
    ) -> PyResult<(Py<PyAny>, Address)> {
        static FUTURE: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        let future = FUTURE.import(py, "meridian_kv._answer", "Answer")?.call0()?.unbind();
        future.setattr(py, intern!(py, "stop"), Stop(stop.clone()))?;
        let index = self.waiting.lock().insert((future.clone_ref(py), stop));
        Ok((future, Address { answers: Arc::clone(&self.answers), index: Some(index), connecting }))
    }

    /// Stops all requests. The event loop forgets the mailbox when the last answer has come.
    pub(super) fn close(&self) {
        self.waiting.lock().iter().for_each(|(_, (_, stop))| stop.abort());
        self.answers.is_closed.store(true, Ordering::Release);
        self.answers.bell().ring();
    }
}

#[pymethods]
impl Mailbox {
    /// Takes out all answers. The event loop calls this after the bell has rung.
    fn open(&self, py: Python<'_>) -> PyResult<()> {
        self.answers.bell().clear();
        let ready = std::mem::take(&mut *self.answers.ready.lock());
        for (index, answer) in ready {
            let (future, stop) = self.waiting.lock().remove(index);
            // Closing the client also stops a request, but its future still needs the error.
            let is_cancelled = stop.is_aborted() && future.call_method0(py, intern!(py, "done"))?.is_truthy(py)?;
            if !is_cancelled {
                resolve(future.bind(py), answer)?;
            }
        }
        if self.answers.is_closed.load(Ordering::Acquire) && self.waiting.lock().is_empty() {
            self.answers.bell().remove(self.event_loop.bind(py))?;
        }
        Ok(())
    }
}

fn resolve(future: &Bound<'_, PyAny>, answer: Answer) -> PyResult<()> {
    let py = future.py();
    let result = answer.map_err(|error| errors::to_python(py, &error)).and_then(|make| make(py));
    let (method, result) = match result {
        Ok(result) => (intern!(py, "set_result"), result),
        Err(error) => (intern!(py, "set_exception"), error.into_value(py).into_any()),
    };
    future.call_method1(method, (result,))?;
    Ok(())
}

impl Answers {
    fn bell(&self) -> &Bell {
        self.bell.get().expect("`Mailbox::new` has set it")
    }
}

impl Address {
    /// Delivers the answer. Must be called in a task: the bell rings after the tasks that are ready now, so that answers
    /// that came in one message wake the event loop once.
    pub(super) fn deliver(mut self, answer: Answer) {
        if self.put(answer) {
            let answers = Arc::clone(&self.answers);
            tokio::spawn(async move { answers.bell().ring() });
        }
    }

    /// Returns whether the bell has to ring.
    fn put(&mut self, answer: Answer) -> bool {
        let Some(index) = self.index.take() else { return false };
        let mut ready = self.answers.ready.lock();
        ready.push((index, answer));
        ready.len() == 1
    }
}

impl Drop for Address {
    fn drop(&mut self) {
        if self.index.is_none() {
            return;
        }
        // The client was closed, or the future was cancelled and ignores this.
        let error = self.connecting.as_deref().map_or_else(errors::closed, Link::error_of_closed_write);
        if self.put(Err(error)) {
            self.answers.bell().ring();
        }
    }
}
