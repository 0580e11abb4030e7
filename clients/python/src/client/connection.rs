//! What a client has in one process, and the one function that runs its operations.

use super::{
    call::{Call, Deadline},
    engine::Engine,
    link::Link,
    mailbox::{Answer, Mailbox},
};
use crate::{errors, output::Output};
use futures_util::{
    FutureExt as _,
    future::{AbortHandle, Abortable},
};
use meridian::client::{Client, Error};
use parking_lot::Mutex;
use pyo3::{prelude::*, sync::PyOnceLock};
use std::sync::Arc;

/// What a client has in one process.
pub(super) struct Connection {
    pub(super) engine: Engine,
    pub(super) link: Arc<Link>,
    /// One for each event loop that uses the client.
    mailboxes: Mutex<Vec<Py<Mailbox>>>,
}

impl Connection {
    pub(super) fn new(engine: Engine, link: Link) -> Self {
        Self { engine, link: Arc::new(link), mailboxes: Mutex::default() }
    }

    /// See [`Core::run`](super::Core::run).
    pub(super) fn run<T, F>(
        &self,
        py: Python<'_>,
        call: Call,
        operation: impl FnOnce(Client, Deadline) -> F + Send + 'static,
    ) -> PyResult<Py<PyAny>>
    where
        T: Output,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let link = Arc::clone(&self.link);
        let connecting = (call.is_write() && !link.is_connected()).then(|| Arc::clone(&link));
        self.answer(py, connecting, async move {
            let (client, deadline) = link.client(call).await?;
            operation(client, deadline).await
        })
    }

    /// Returns the result of a future, or with an event loop a Python future for it. A signal or a cancellation drops the
    /// future. `connecting` is the link for which a write waits.
    pub(super) fn answer<T: Output>(
        &self,
        py: Python<'_>,
        connecting: Option<Arc<Link>>,
        answer: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> PyResult<Py<PyAny>> {
        let Some(mailbox) = self.mailbox(py)? else {
            let closed = || Err(connecting.map_or_else(errors::closed, |link| link.error_of_closed_write()));
            let answer = self.engine.wait(py, answer)?.unwrap_or_else(closed);
            return answer.map_err(|error| errors::to_python(py, &error))?.into_python(py);
        };
        let (stop, registration) = AbortHandle::new_pair();
        let (future, address) = mailbox.get().expect(py, stop, connecting)?;
        self.engine.submit(Box::pin(Abortable::new(answer, registration).map(|answer| {
            let answer: Answer = match answer {
                Ok(Ok(output)) => Ok(Box::new(|py: Python<'_>| output.into_python(py))),
                Ok(Err(error)) => Err(error),
                Err(_stopped) => return,
            };
            address.deliver(answer);
        })));
        Ok(future)
    }

    /// The mailbox of the running event loop. `None`: this client blocks.
    fn mailbox(&self, py: Python<'_>) -> PyResult<Option<Py<Mailbox>>> {
        static RUNNING_LOOP: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        if !self.engine.is_async() {
            return Ok(None);
        }
        let event_loop = RUNNING_LOOP.import(py, "asyncio", "get_running_loop")?.call0()?;
        let find = |mailboxes: &Vec<Py<Mailbox>>| {
            let found = mailboxes.iter().find(|mailbox| mailbox.get().event_loop().is(&event_loop));
            found.map(|mailbox| mailbox.clone_ref(py))
        };
        if let Some(mailbox) = find(&self.mailboxes.lock()) {
            return Ok(Some(mailbox));
        }
        let mailbox = Mailbox::new(&event_loop)?;
        let known = std::mem::take(&mut *self.mailboxes.lock());
        let mut open = vec![mailbox.clone_ref(py)];
        for mailbox in known {
            if !mailbox.get().event_loop().call_method0(py, "is_closed")?.is_truthy(py)? {
                open.push(mailbox);
            }
        }
        *self.mailboxes.lock() = open;
        Ok(Some(mailbox))
    }

    /// Ends all calls, and then all tasks.
    pub(super) fn close(&self) {
        self.mailboxes.lock().iter().for_each(|mailbox| mailbox.get().close());
        self.engine.close();
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close();
    }
}
