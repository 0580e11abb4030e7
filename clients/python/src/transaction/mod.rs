//! Transactions, whose code is a Python function.
//!
//! The Rust library calls a closure for each run of a transaction. Here the closure hands the run to Python, and waits
//! until Python says how the function has ended. The library runs as a task meanwhile.

mod guests;
mod task;

use crate::{
    arguments::{Condition, Expiry, Range, Seconds, to_bytes},
    client::{Call, Core, Deadline, Handle, Link},
    errors,
    keyspace::Rows,
    lock::Lock,
    output::{Output, ReadRow, ReadRows},
    process::OfProcess,
    session::Session,
};
use guests::Guests;
use meridian::{
    client::{Client, Error, ErrorKind, Keyspace, Outcome, Transaction},
    error,
};
use pyo3::{IntoPyObjectExt as _, exceptions::PyRuntimeError, prelude::*};
use std::sync::Arc;
use task::Task;
use tokio::sync::{Mutex, mpsc};

/// The runs of one transaction.
#[pyclass(frozen)]
pub(crate) struct Runs {
    handle: Handle,
    call: Call,
    /// `None` before the first run. A wait for the next run takes the state out, so its cancellation ends the transaction.
    state: OfProcess<Arc<Mutex<Option<State>>>>,
}

struct State {
    /// Runs that begin. Closed when the transaction has ended.
    begun: mpsc::Receiver<Run>,
    /// Whether the function has returned, for each run.
    returned: mpsc::Sender<bool>,
    end: Task<Result<(), Error>>,
}

/// One run of a transaction.
#[pyclass(frozen)]
pub(crate) struct Run(OfProcess<Parts>);

#[derive(Clone)]
struct Parts {
    transaction: Transaction,
    handle: Handle,
    client: Client,
    guests: Arc<Guests>,
}

/// Ends a transaction whose function has raised an exception. Python raises that one.
fn raised() -> Error {
    let error = error::Error::new(ErrorKind::Internal, "the function of the transaction has raised an exception");
    error.outcome(Outcome::NotApplied).into()
}

fn begin(handle: Handle, link: Arc<Link>, client: Client, deadline: Deadline) -> State {
    let (begin, begun) = mpsc::channel(1);
    let (returned, ends) = mpsc::channel(1);
    let ends = Arc::new(Mutex::new(ends));
    let end = Task::spawn(async move {
        let body = |transaction| {
            let guests = Arc::new(Guests::new(Arc::clone(&link), deadline));
            let parts =
                Parts { transaction, handle: handle.clone(), client: client.clone(), guests: Arc::clone(&guests) };
            let begin = begin.clone();
            let ends = Arc::clone(&ends);
            async move {
                let is_taken = begin.send(Run(OfProcess::new(parts))).await.is_ok();
                let has_returned = is_taken && ends.lock().await.recv().await == Some(true);
                if has_returned { guests.check().await } else { Err(raised()) }
            }
        };
        client.transaction_within(deadline.left(), body).await
    });
    State { begun, returned, end }
}

impl State {
    /// The next run, and the state for the one after it. `None`: the transaction has ended as the function did.
    async fn next(mut self) -> Result<Option<(Run, Self)>, Error> {
        if let Some(run) = self.begun.recv().await {
            return Ok(Some((run, self)));
        }
        match self.end.join().await? {
            Err(error) if error != raised() => Err(error),
            _ => Ok(None),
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
        let call = Call::write(deadline.map(|Seconds(time)| time));
        Ok(Self { handle: core.get().handle()?, call, state: OfProcess::new(Arc::default()) })
    }

    /// Ends the run before, and returns the next one. `has_returned`: whether the function of the run before has returned;
    /// otherwise it has raised an exception. `None` means that the transaction has ended.
    fn next(&self, py: Python<'_>, has_returned: bool) -> PyResult<Py<PyAny>> {
        let state = Arc::clone(self.state.get().ok_or_else(errors::is_of_parent)?);
        let handle = self.handle.clone();
        let link = handle.link()?;
        self.handle.run(py, self.call, move |client, deadline| async move {
            let mut kept = state.lock().await;
            let state = match kept.take() {
                Some(state) => {
                    // This fails if the transaction has reached its deadline. Then it has ended.
                    let _ended = state.returned.send(has_returned).await;
                    state
                }
                None => begin(handle, link, client, deadline),
            };
            let Some((run, state)) = state.next().await? else { return Ok(None) };
            *kept = Some(state);
            Ok(Some(run))
        })
    }
}

impl Run {
    fn parts(&self) -> PyResult<&Parts> {
        let parts = self.0.get().ok_or_else(errors::is_of_parent)?;
        if parts.transaction.has_ended() {
            return Err(PyRuntimeError::new_err("the transaction has ended: use it only inside its function"));
        }
        Ok(parts)
    }

    /// Opens a keyspace with the client of the transaction. Fails if it is known to belong to another cluster.
    fn open(&self, py: Python<'_>, rows: &Rows) -> PyResult<Keyspace> {
        let Parts { client, guests, .. } = self.parts()?;
        let opened = guests.admit(rows.core.get().cluster()?).and_then(|()| rows.opener()(client));
        opened.map_err(|error| errors::to_python(py, &error))
    }

    /// Runs a read, after the keyspace was shown to belong to the cluster of the transaction.
    fn read<T, F>(
        &self,
        py: Python<'_>,
        rows: &Rows,
        read: impl FnOnce(Transaction, Keyspace) -> F + Send + 'static,
    ) -> PyResult<Py<PyAny>>
    where
        T: Output,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let keyspace = self.open(py, rows)?;
        let Parts { transaction, handle, guests, .. } = self.parts()?.clone();
        handle.wait(py, async move {
            guests.check().await?;
            read(transaction, keyspace).await
        })
    }
}

#[pymethods]
impl Run {
    fn get(&self, py: Python<'_>, rows: &Rows, key: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let kind = rows.kind;
        let key = kind.key(key)?;
        self.read(py, rows, move |transaction, rows| async move {
            Ok(transaction.get(&rows, key).await?.map(|row| ReadRow(kind, row)))
        })
    }

    fn get_with_expiry(&self, py: Python<'_>, rows: &Rows, key: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let kind = rows.kind;
        let key = kind.key(key)?;
        self.read(py, rows, move |transaction, rows| async move {
            let found = transaction.get_with_expiry(&rows, key).await?;
            Ok(found.map(|(row, expiry)| (ReadRow(kind, row), (expiry.at_unix_ms, expiry.lease))))
        })
    }

    fn get_many(&self, py: Python<'_>, rows: &Rows, keys: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let kind = rows.kind;
        let keys = rows.keys(keys)?;
        self.read(py, rows, move |transaction, rows| async move {
            let found = transaction.get_many(&rows, keys).await?;
            Ok(found.into_iter().map(|row| row.map(|row| ReadRow(kind, row))).collect::<Vec<_>>())
        })
    }

    fn scan(
        &self,
        py: Python<'_>,
        rows: &Rows,
        range: Range<'_>,
        limit: Option<usize>,
        reverse: bool,
    ) -> PyResult<Py<PyAny>> {
        let kind = rows.kind;
        let range = kind.range(&range)?;
        self.read(py, rows, move |transaction, rows| async move {
            let limit = limit.unwrap_or(usize::MAX);
            let found = match reverse {
                true => transaction.scan_last(&rows, range, limit).await,
                false => transaction.scan_first(&rows, range, limit).await,
            };
            Ok(ReadRows(kind, found?))
        })
    }

    fn put(
        &self,
        rows: &Bound<'_, Rows>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        expiry: Expiry,
    ) -> PyResult<()> {
        let (rows, transaction) = (rows.get(), &self.parts()?.transaction);
        let (keyspace, key, value) = (self.open(key.py(), rows)?, rows.kind.key(key)?, to_bytes(value)?);
        match expiry {
            Expiry::Never => transaction.put(&keyspace, key, value),
            Expiry::After(ttl) => transaction.put_for(&keyspace, key, value, ttl),
            Expiry::With(lease) => transaction.put_with_lease(&keyspace, key, value, &lease),
        }
        Ok(())
    }

    fn increment(&self, rows: &Rows, key: &Bound<'_, PyAny>, delta: i64, ttl: Option<Seconds>) -> PyResult<()> {
        let transaction = &self.parts()?.transaction;
        let keyspace = self.open(key.py(), rows)?;
        let key = rows.kind.key(key)?;
        match ttl {
            Some(Seconds(ttl)) => transaction.increment_for(&keyspace, key, delta, ttl),
            None => transaction.increment(&keyspace, key, delta),
        }
        Ok(())
    }

    fn delete(&self, rows: &Bound<'_, Rows>, key: &Bound<'_, PyAny>) -> PyResult<()> {
        let (rows, transaction) = (rows.get(), &self.parts()?.transaction);
        transaction.delete(&self.open(key.py(), rows)?, rows.kind.key(key)?);
        Ok(())
    }

    fn delete_range(&self, py: Python<'_>, rows: &Rows, range: Range<'_>) -> PyResult<()> {
        self.parts()?.transaction.delete_range(&self.open(py, rows)?, rows.kind.range(&range)?);
        Ok(())
    }

    fn require(&self, rows: &Bound<'_, Rows>, key: &Bound<'_, PyAny>, condition: Condition) -> PyResult<()> {
        let (rows, transaction) = (rows.get(), &self.parts()?.transaction);
        let Some(expected) = condition.0 else {
            return Err(errors::value_error("say what the row must be like, with one of the arguments if_…"));
        };
        transaction.require(&self.open(key.py(), rows)?, rows.kind.key(key)?, expected);
        Ok(())
    }

    fn require_lock(&self, py: Python<'_>, lock: &Lock) -> PyResult<()> {
        let (rows, key, expected) = lock.row();
        self.parts()?.transaction.require(&self.open(py, rows)?, key, expected);
        Ok(())
    }

    fn discard_writes(&self) -> PyResult<()> {
        self.parts()?.transaction.discard_writes();
        Ok(())
    }

    fn session(&self, session: &Bound<'_, Session>) -> PyResult<()> {
        self.parts()?.transaction.session(session.get().inner());
        Ok(())
    }
}
