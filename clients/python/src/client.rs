//! The connection of a Python client to a cluster, and the one function that runs its operations.

use crate::{
    arguments::{Seconds, to_bytes},
    engine::Engine,
    errors,
    mailbox::{Answer, Mailbox},
    output::Output,
    process::OfProcess,
    token,
};
use futures_util::future::{AbortHandle, Abortable};
use meridian::client::{Builder, Client, Error};
use parking_lot::Mutex;
use pyo3::{intern, prelude::*, sync::PyOnceLock};
use std::{
    future::Future,
    path::PathBuf,
    sync::{Arc, Weak},
};
use tokio::sync::OnceCell;

/// A client that connects when it is used first, in each process anew.
#[pyclass(frozen)]
pub(crate) struct Core {
    builder: Builder,
    /// It is not part of `builder`, because a forked process must not wait for a call in its parent.
    token_callback: Option<Arc<Py<PyAny>>>,
    /// The cluster of the first connection. A forked process connects anew, and must find the same one.
    cluster_id: Arc<OnceCell<String>>,
    is_async: bool,
    /// Locked only while Python is attached. So a fork never finds it locked.
    state: Mutex<State>,
}

enum State {
    New,
    Open(Arc<OfProcess<Connection>>),
    Closed,
}

/// What a client has in one process.
pub(crate) struct Connection {
    engine: Engine,
    link: Arc<Link>,
    /// One for each event loop that uses the client.
    mailboxes: Mutex<Vec<Py<Mailbox>>>,
}

/// The client of the Rust library, once it is connected.
struct Link {
    builder: Builder,
    cluster_id: Arc<OnceCell<String>>,
    client: OnceCell<Client>,
}

impl Link {
    async fn client(&self) -> Result<Client, Error> {
        self.client.get_or_try_init(|| self.connect()).await.cloned()
    }

    async fn connect(&self) -> Result<Client, Error> {
        let mut builder = self.builder.clone();
        if let Some(id) = self.cluster_id.get() {
            builder = builder.cluster_id(id.clone());
        }
        let client = builder.connect().await?;
        if let Some(id) = client.cluster_id() {
            let _known_already = self.cluster_id.set(id);
        }
        Ok(client)
    }
}

impl Core {
    /// The connection of this process.
    pub(crate) fn connection(&self) -> PyResult<Arc<OfProcess<Connection>>> {
        let mut state = self.state.lock();
        match &*state {
            State::Closed => return Err(errors::client_is_closed()),
            State::Open(connection) if connection.get().is_some() => return Ok(Arc::clone(connection)),
            State::New | State::Open(_) => {}
        }
        let builder = self.token_callback.iter().fold(self.builder.clone(), token::with_callback);
        let link = Link { builder, cluster_id: Arc::clone(&self.cluster_id), client: OnceCell::new() };
        let engine = Engine::new(self.is_async)?;
        let connection = Connection { engine, link: Arc::new(link), mailboxes: Mutex::default() };
        let connection = Arc::new(OfProcess::new(connection));
        *state = State::Open(Arc::clone(&connection));
        Ok(connection)
    }

    /// See [`Handle`].
    pub(crate) fn handle(&self) -> PyResult<Handle> {
        Ok(Handle(Arc::downgrade(&self.connection()?)))
    }

    /// Runs an operation. Returns its result, or with an event loop a future for it.
    pub(crate) fn run<T, F>(
        &self,
        py: Python<'_>,
        operation: impl FnOnce(Client) -> F + Send + 'static,
    ) -> PyResult<Py<PyAny>>
    where
        T: Output,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let connection = self.connection()?;
        connection.get().ok_or_else(errors::client_is_closed)?.run(py, operation)
    }
}

/// The connection of something that goes on between calls: a scan, a transaction, a watch, a lease or a lock. It does not
/// keep the client open.
#[derive(Clone)]
pub(crate) struct Handle(Weak<OfProcess<Connection>>);

impl Handle {
    /// See [`Core::run`].
    pub(crate) fn run<T, F>(
        &self,
        py: Python<'_>,
        operation: impl FnOnce(Client) -> F + Send + 'static,
    ) -> PyResult<Py<PyAny>>
    where
        T: Output,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.connection()?.get().ok_or_else(errors::is_of_parent)?.run(py, operation)
    }

    fn connection(&self) -> PyResult<Arc<OfProcess<Connection>>> {
        self.0.upgrade().ok_or_else(errors::client_is_closed)
    }

    /// Fails if the client was closed.
    pub(crate) fn check_open(&self) -> PyResult<()> {
        self.connection().map(drop)
    }

    /// The same as [`Self::run`] for operations that may take long: they end when the task that waits for them is cancelled.
    pub(crate) fn run_until_cancelled<T, F>(
        &self,
        py: Python<'_>,
        operation: impl FnOnce(Client) -> F + Send + 'static,
    ) -> PyResult<Py<PyAny>>
    where
        T: Output,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let connection = self.connection()?;
        let connection = connection.get().ok_or_else(errors::is_of_parent)?;
        let (cancel, registration) = AbortHandle::new_pair();
        let answer = connection.run(py, move |client| async move {
            Abortable::new(operation(client), registration).await.unwrap_or_else(|_cancelled| Err(errors::closed()))
        })?;
        if connection.engine.is_async() {
            answer.call_method1(py, intern!(py, "add_done_callback"), (Cancel(cancel),))?;
        }
        Ok(answer)
    }

    /// Calls `drop` where it can begin tasks of the client, unless the client was closed.
    pub(crate) fn enter(&self, drop: impl FnOnce()) {
        let connection = self.0.upgrade();
        let _context = connection.as_deref().and_then(OfProcess::get).map(|connection| connection.engine.enter());
        drop();
    }
}

/// Ends an operation when the future for its answer is done, for example because it was cancelled.
#[pyclass(frozen)]
struct Cancel(AbortHandle);

#[pymethods]
impl Cancel {
    fn __call__(&self, _future: &Bound<'_, PyAny>) {
        self.0.abort();
    }
}

impl Connection {
    /// See [`Core::run`].
    pub(crate) fn run<T, F>(
        &self,
        py: Python<'_>,
        operation: impl FnOnce(Client) -> F + Send + 'static,
    ) -> PyResult<Py<PyAny>>
    where
        T: Output,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let link = Arc::clone(&self.link);
        let answer = async move { operation(link.client().await?).await };
        let Some(mailbox) = self.mailbox(py)? else {
            return self.engine.wait(py, answer)?.map_err(|error| errors::to_python(py, &error))?.into_python(py);
        };
        let (future, address) = mailbox.get().expect(py)?;
        self.engine.submit(Box::pin(async move {
            let answer: Answer = match answer.await {
                Ok(output) => Ok(Box::new(|py: Python<'_>| output.into_python(py))),
                Err(error) => Err(error),
            };
            address.deliver(answer);
        }));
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
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.mailboxes.lock().iter().for_each(|mailbox| mailbox.get().close());
    }
}

/// The settings of a client, as Python passes them: deadlines of operations, of connecting, and of connecting to nodes
/// that refuse; CA file, CA in PEM form, TLS folder, name in certificates; token, file with the token, function that
/// returns it.
type Settings<'py> = (
    Option<Seconds>,
    Option<Seconds>,
    Option<Seconds>,
    Option<PathBuf>,
    Option<Bound<'py, PyAny>>,
    Option<PathBuf>,
    Option<String>,
    Option<String>,
    Option<PathBuf>,
    Option<Py<PyAny>>,
);

/// Applies the settings that were given. Each is in a variable with the name of the method.
macro_rules! set {
    ($builder:ident, $($setting:ident),*) => {
        $(if let Some(value) = $setting {
            $builder = $builder.$setting(value);
        })*
    };
}

#[pymethods]
impl Core {
    #[new]
    fn new(
        addresses: Vec<String>,
        settings: Settings<'_>,
        cluster_id: Option<String>,
        is_async: bool,
    ) -> PyResult<Self> {
        let (
            deadline,
            connect_deadline,
            refused_deadline,
            ca_file,
            ca_pem,
            tls_dir,
            tls_name,
            token,
            token_file,
            callback,
        ) = settings;
        if u8::from(token.is_some()) + u8::from(token_file.is_some()) + u8::from(callback.is_some()) > 1 {
            return Err(errors::value_error("give only one of token, token_file and token_callback"));
        }
        if ca_file.is_some() && ca_pem.is_some() {
            return Err(errors::value_error("give only one of ca_file and ca_pem"));
        }
        let ca_pem = ca_pem.as_ref().map(to_bytes).transpose()?;
        let time = |time: Option<Seconds>| time.map(|Seconds(time)| time);
        let (deadline, connect_deadline) = (time(deadline), time(connect_deadline));
        let refused_deadline = time(refused_deadline);
        let mut builder = Client::builder(addresses);
        set!(builder, deadline, connect_deadline, refused_deadline, ca_file, tls_dir, tls_name, token, token_file);
        set!(builder, ca_pem, cluster_id);
        let token_callback = callback.map(Arc::new);
        Ok(Self { builder, token_callback, cluster_id: Arc::default(), is_async, state: Mutex::new(State::New) })
    }

    /// Connects, if the client is not connected yet.
    fn connect(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.run(py, |_client| async { Ok(()) })
    }

    fn cluster_id(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.run(py, |client| async move { Ok(client.cluster_id()) })
    }

    fn snapshot(&self, py: Python<'_>, keyspaces: Vec<String>) -> PyResult<Py<PyAny>> {
        self.run(py, move |client| async move { Ok(client.snapshot(keyspaces).await?.time().version()) })
    }

    /// Ends all connections. Requests that wait for an answer fail.
    fn close(&self) {
        // Dropped after the lock was released.
        let state = std::mem::replace(&mut *self.state.lock(), State::Closed);
        if let State::Open(connection) = state
            && let Some(connection) = connection.get()
        {
            connection.engine.close();
        }
    }
}
