//! A client: its settings, and its connection in each process.

mod bell;
mod call;
mod closing;
mod connection;
mod engine;
mod link;
mod mailbox;

pub(crate) use call::{CONNECTING_MIN, Call, Deadline};
pub(crate) use closing::is_any_closing;
pub(crate) use engine::CLEAN_UP_MAX;
pub(crate) use link::Link;

use crate::{
    arguments::{Seconds, to_bytes},
    errors,
    output::Output,
    process::OfProcess,
    token,
};
use connection::Connection;
use engine::Engine;
use link::Limits;
use meridian::client::{Builder, Client, Error};
use parking_lot::Mutex;
use pyo3::prelude::*;
use std::{
    path::PathBuf,
    sync::{Arc, OnceLock, Weak},
};
use tokio::task::JoinHandle;

/// A client that connects when it is used first, in each process anew.
#[pyclass(frozen)]
pub(crate) struct Core {
    builder: Builder,
    limits: Limits,
    /// It is not part of `builder`, because a forked process must not wait for a call in its parent.
    token_callback: Option<Arc<Py<PyAny>>>,
    /// The cluster of the first connection. A forked process connects anew, and must find the same one.
    cluster_id: Arc<OnceLock<String>>,
    is_async: bool,
    /// Locked only while Python is attached. So a fork never finds it locked.
    state: Mutex<State>,
}

enum State {
    New,
    Open(Arc<OfProcess<Connection>>),
    Closed,
}

/// The cluster of a client.
#[derive(Clone)]
pub(crate) enum Cluster {
    Known(String),
    /// This link will find out.
    Unknown(Arc<Link>),
}

impl PartialEq for Cluster {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Known(one), Self::Known(other)) => one == other,
            (Self::Unknown(one), Self::Unknown(other)) => Arc::ptr_eq(one, other),
            _ => false,
        }
    }
}

impl Core {
    /// The connection of this process.
    fn connection(&self) -> PyResult<Arc<OfProcess<Connection>>> {
        let mut state = self.state.lock();
        match &*state {
            State::Closed => return Err(errors::client_is_closed()),
            State::Open(connection) if connection.get().is_some() => return Ok(Arc::clone(connection)),
            State::New | State::Open(_) => {}
        }
        let builder = self.token_callback.iter().fold(self.builder.clone(), token::with_callback);
        let engine = Engine::new(self.is_async)?;
        let link = Link::new(builder, self.limits, Arc::clone(&self.cluster_id), engine.runtime().clone());
        let connection = Arc::new(OfProcess::new(Connection::new(engine, link)));
        *state = State::Open(Arc::clone(&connection));
        Ok(connection)
    }

    /// See [`Handle`].
    pub(crate) fn handle(&self) -> PyResult<Handle> {
        Ok(Handle(Arc::downgrade(&self.connection()?)))
    }

    /// The cluster of this client. Fails if the client was closed without knowing it.
    pub(crate) fn cluster(&self) -> PyResult<Cluster> {
        if let Some(id) = self.cluster_id.get() {
            return Ok(Cluster::Known(id.clone()));
        }
        let link = self.handle()?.link()?;
        let id = link.cluster_id().map(str::to_owned);
        Ok(id.map_or(Cluster::Unknown(link), Cluster::Known))
    }

    /// Runs an operation as soon as there is a connection. Returns its result, or with an event loop a future for it. A signal
    /// or a cancellation ends it.
    pub(crate) fn run<T, F>(
        &self,
        py: Python<'_>,
        call: Call,
        operation: impl FnOnce(Client, Deadline) -> F + Send + 'static,
    ) -> PyResult<Py<PyAny>>
    where
        T: Output,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let connection = self.connection()?;
        connection.get_checked_before().ok_or_else(errors::client_is_closed)?.run(py, call, operation)
    }
}

/// The connection of something that goes on between calls: a scan, a transaction, a watch, a lease or a lock. It does not
/// keep the client open.
#[derive(Clone)]
pub(crate) struct Handle(Weak<OfProcess<Connection>>);

impl Handle {
    fn with<T>(&self, action: impl FnOnce(&Connection) -> PyResult<T>) -> PyResult<T> {
        let connection = self.0.upgrade().ok_or_else(errors::client_is_closed)?;
        action(connection.get().ok_or_else(errors::is_of_parent)?)
    }

    /// See [`Core::run`].
    pub(crate) fn run<T, F>(
        &self,
        py: Python<'_>,
        call: Call,
        operation: impl FnOnce(Client, Deadline) -> F + Send + 'static,
    ) -> PyResult<Py<PyAny>>
    where
        T: Output,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.with(|connection| connection.run(py, call, operation))
    }

    /// As [`Self::run`], for a future that needs no client and has its own limit.
    pub(crate) fn wait<T: Output>(
        &self,
        py: Python<'_>,
        future: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> PyResult<Py<PyAny>> {
        self.with(|connection| connection.answer(py, None, future))
    }

    /// See [`Engine::clean_up`].
    pub(crate) fn clean_up<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> PyResult<JoinHandle<T>> {
        self.with(|connection| Ok(connection.engine.clean_up(future)))
    }

    pub(crate) fn link(&self) -> PyResult<Arc<Link>> {
        self.with(|connection| Ok(Arc::clone(&connection.link)))
    }

    /// Fails if the client was closed.
    pub(crate) fn check_open(&self) -> PyResult<()> {
        self.0.upgrade().map(drop).ok_or_else(errors::client_is_closed)
    }

    /// Calls `drop` where it can begin tasks of the client, unless the client was closed.
    pub(crate) fn enter(&self, drop: impl FnOnce()) {
        let connection = self.0.upgrade();
        let connection = connection.as_deref().and_then(OfProcess::get);
        let _context = connection.map(|connection| connection.engine.runtime().enter());
        drop();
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
        let deadline = time(deadline);
        let limits =
            Limits { deadline, connect_deadline: time(connect_deadline), refused_deadline: time(refused_deadline) };
        let mut builder = Client::builder(addresses);
        set!(builder, deadline, ca_file, tls_dir, tls_name, token, token_file, ca_pem, cluster_id);
        let token_callback = callback.map(Arc::new);
        Ok(Self {
            builder,
            limits,
            token_callback,
            cluster_id: Arc::default(),
            is_async,
            state: Mutex::new(State::New),
        })
    }

    /// Connects, if the client is not connected yet.
    fn connect(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.run(py, Call::unlimited(), |_client, _deadline| async { Ok(()) })
    }

    fn cluster_id(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.run(py, Call::unlimited(), |client, _deadline| async move { Ok(client.cluster_id()) })
    }

    fn snapshot(&self, py: Python<'_>, keyspaces: Vec<String>) -> PyResult<Py<PyAny>> {
        self.run(py, Call::read(None), move |client, deadline| async move {
            Ok(deadline.limit(client.snapshot(keyspaces)).await?.time().version())
        })
    }

    /// Ends all connections. Requests that wait for an answer fail.
    fn close(&self) {
        // Dropped after the lock was released.
        let state = std::mem::replace(&mut *self.state.lock(), State::Closed);
        if let State::Open(connection) = state
            && let Some(connection) = connection.get()
        {
            if let Some(client) = connection.link.connected() {
                closing::begin(&connection.engine, client.clone());
            }
            connection.close();
        }
    }

    fn __reduce__(&self) -> PyResult<()> {
        Err(errors::cannot_be_pickled("a client"))
    }
}
