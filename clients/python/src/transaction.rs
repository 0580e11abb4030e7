//! Transactions, whose code is a Python function.
//!
//! The Rust library calls a closure for each run of a transaction. Here the closure hands the run to Python, and waits
//! until Python says how the function has ended. The library runs as a task meanwhile.

use crate::{
    arguments::{Condition, Range, Seconds, to_bytes},
    client::{Core, Handle},
    errors,
    keyspace::Rows,
    lock::Lock,
    output::{Output, ReadRow, ReadRows},
    process::OfProcess,
    session::Session,
};
use meridian::{
    client::{Client, Error, Keyspace, Outcome, Reason, Transaction},
    error,
};
use pyo3::{IntoPyObjectExt as _, exceptions::PyRuntimeError, prelude::*};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Mutex, mpsc},
    task::JoinHandle,
};

/// The runs of one transaction.
#[pyclass(frozen)]
pub(crate) struct Runs {
    handle: Handle,
    deadline: Option<Duration>,
    /// `None` before the first run.
    state: OfProcess<Arc<Mutex<Option<State>>>>,
}

struct State {
    /// Runs that begin. Closed when the transaction has ended.
    begun: mpsc::Receiver<Run>,
    /// Whether the function has returned, for each run.
    returned: mpsc::Sender<bool>,
    end: JoinHandle<Result<(), Error>>,
}

/// One run of a transaction.
#[pyclass(frozen)]
pub(crate) struct Run(OfProcess<(Transaction, Client)>);

/// Ends a transaction whose function has raised an exception. Python raises that one.
fn raised() -> Error {
    let error = error::Error::new(Reason::Internal, "the function of the transaction has raised an exception");
    error.outcome(Outcome::NotApplied).into()
}

fn begin(client: Client, deadline: Option<Duration>) -> State {
    let (begin, begun) = mpsc::channel(1);
    let (returned, ends) = mpsc::channel(1);
    let ends = Arc::new(Mutex::new(ends));
    let end = tokio::spawn(async move {
        let of_run = client.clone();
        let body = move |transaction| {
            let (run, begin) = (Run(OfProcess::new((transaction, of_run.clone()))), begin.clone());
            let ends = Arc::clone(&ends);
            async move {
                let is_taken = begin.send(run).await.is_ok();
                let has_returned = is_taken && ends.lock().await.recv().await == Some(true);
                if has_returned { Ok(()) } else { Err(raised()) }
            }
        };
        match deadline {
            Some(deadline) => client.transaction_within(deadline, body).await,
            None => client.transaction(body).await,
        }
    });
    State { begun, returned, end }
}

impl State {
    /// The next run. `None`: the transaction has ended as the function did.
    async fn next(&mut self) -> Result<Option<Run>, Error> {
        if let Some(run) = self.begun.recv().await {
            return Ok(Some(run));
        }
        match (&mut self.end).await {
            Ok(Err(error)) if error != raised() => Err(error),
            Ok(_) => Ok(None),
            Err(_cancelled) => Err(errors::closed()),
        }
    }
}

impl Output for Run {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.into_py_any(py)
    }
}

#[pymethods]
impl Runs {
    #[new]
    fn new(core: &Bound<'_, Core>, deadline: Option<Seconds>) -> PyResult<Self> {
        let deadline = deadline.map(|Seconds(time)| time);
        Ok(Self { handle: core.get().handle()?, deadline, state: OfProcess::new(Arc::default()) })
    }

    /// Ends the run before, and returns the next one. `has_returned`: whether the function of the run before has returned;
    /// otherwise it has raised an exception. `None` means that the transaction has ended.
    fn next(&self, py: Python<'_>, has_returned: bool) -> PyResult<Py<PyAny>> {
        let state = Arc::clone(self.state.get().ok_or_else(errors::is_of_parent)?);
        let deadline = self.deadline;
        self.handle.run(py, move |client| async move {
            let mut state = state.lock().await;
            match &mut *state {
                // This fails if the transaction has reached its deadline. Then it has ended.
                Some(state) => drop(state.returned.send(has_returned).await),
                None => *state = Some(begin(client, deadline)),
            }
            match &mut *state {
                Some(state) => state.next().await,
                None => Ok(None),
            }
        })
    }
}

impl Run {
    fn parts(&self) -> PyResult<&(Transaction, Client)> {
        let parts = self.0.get().ok_or_else(errors::is_of_parent)?;
        if parts.0.has_ended() {
            return Err(PyRuntimeError::new_err("the transaction has ended: use it only inside its function"));
        }
        Ok(parts)
    }

    fn open(&self, py: Python<'_>, rows: &Rows) -> PyResult<Keyspace> {
        rows.opener()(&self.parts()?.1).map_err(|error| errors::to_python(py, &error))
    }
}

#[pymethods]
impl Run {
    fn get(&self, py: Python<'_>, rows: &Bound<'_, Rows>, key: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let (rows, transaction) = (rows.get(), self.parts()?.0.clone());
        let (open, kind, key) = (rows.opener(), rows.kind, rows.kind.key(key)?);
        rows.core.get().run(py, move |client| async move {
            Ok(transaction.get(&open(&client)?, key).await?.map(|row| ReadRow(kind, row)))
        })
    }

    fn scan(
        &self,
        py: Python<'_>,
        rows: &Bound<'_, Rows>,
        range: Range<'_>,
        limit: Option<usize>,
    ) -> PyResult<Py<PyAny>> {
        let (rows, transaction) = (rows.get(), self.parts()?.0.clone());
        let (open, kind, range) = (rows.opener(), rows.kind, rows.kind.range(&range)?);
        rows.core.get().run(py, move |client| async move {
            let rows = open(&client)?;
            let found = match limit {
                Some(limit) => transaction.scan_first(&rows, range, limit).await,
                None => transaction.scan(&rows, range).await,
            };
            Ok(ReadRows(kind, found?))
        })
    }

    fn put(
        &self,
        rows: &Bound<'_, Rows>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        ttl: Option<Seconds>,
    ) -> PyResult<()> {
        let (rows, transaction) = (rows.get(), &self.parts()?.0);
        let (keyspace, key, value) = (self.open(key.py(), rows)?, rows.kind.key(key)?, to_bytes(value)?);
        match ttl {
            Some(Seconds(ttl)) => transaction.put_for(&keyspace, key, value, ttl),
            None => transaction.put(&keyspace, key, value),
        }
        Ok(())
    }

    fn delete(&self, rows: &Bound<'_, Rows>, key: &Bound<'_, PyAny>) -> PyResult<()> {
        let (rows, transaction) = (rows.get(), &self.parts()?.0);
        transaction.delete(&self.open(key.py(), rows)?, rows.kind.key(key)?);
        Ok(())
    }

    fn require(&self, rows: &Bound<'_, Rows>, key: &Bound<'_, PyAny>, condition: Condition) -> PyResult<()> {
        let (rows, transaction) = (rows.get(), &self.parts()?.0);
        let Some(expected) = condition.0 else {
            return Err(errors::value_error("say what the row must be like, with one of the arguments if_…"));
        };
        transaction.require(&self.open(key.py(), rows)?, rows.kind.key(key)?, expected);
        Ok(())
    }

    fn require_lock(&self, rows: &Bound<'_, Rows>, lock: &Bound<'_, Lock>) -> PyResult<()> {
        let (key, expected) = lock.get().row();
        self.parts()?.0.require(&self.open(rows.py(), rows.get())?, key, expected);
        Ok(())
    }

    fn discard_writes(&self) -> PyResult<()> {
        self.parts()?.0.discard_writes();
        Ok(())
    }

    fn session(&self, session: &Bound<'_, Session>) -> PyResult<()> {
        self.parts()?.0.session(session.get().inner());
        Ok(())
    }
}
