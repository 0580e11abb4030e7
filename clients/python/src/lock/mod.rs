//! Locks, as Python objects.

pub(crate) mod holding;

use crate::{
    arguments::{Seconds, to_bytes},
    client::{CONNECTING_MIN, Call, Deadline, Handle},
    errors,
    keyspace::Rows,
    lease::{Held, Lease},
    output::Output,
    process::OfProcess,
};
use bytes::Bytes;
use holding::Holding;
use meridian::client::{Expected, Guard};
use pyo3::{IntoPyObjectExt as _, prelude::*};
use std::{sync::Arc, time::Duration};

/// A lock that this program holds. Dropping it begins the release.
#[pyclass(frozen, weakref)]
pub(crate) struct Lock {
    handle: Handle,
    /// Keeps the client alive until the release has begun.
    rows: Py<Rows>,
    holding: OfProcess<Arc<Holding>>,
    key: Bytes,
    version: u64,
}

/// A lock on its way to Python.
struct Taken(Held<Guard>, Py<Rows>);

impl Output for Taken {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let Self(held, rows) = self;
        let handle = held.handle().clone();
        let guard = held.into_inner().ok_or_else(errors::is_of_parent)?;
        let key = guard.key().clone();
        let version = guard.version();
        let holding = OfProcess::new(Holding::new(handle.clone(), guard));
        Lock { handle, rows, holding, key, version }.into_py_any(py)
    }
}

impl Lock {
    /// The keyspace and the key of the lock's row, and what the row is like for as long as nobody else has taken the lock.
    pub(crate) fn row(&self) -> (&Rows, Bytes, Expected) {
        (self.rows.get(), self.key.clone(), Expected::Version(self.version))
    }

    fn holding(&self) -> PyResult<&Arc<Holding>> {
        self.holding.get().ok_or_else(errors::is_of_parent)
    }
}

/// What is left of the time to wait for a lock. It does not become zero, which has another meaning.
fn left(within: Duration, deadline: Deadline) -> Duration {
    within.saturating_sub(deadline.spent()).max(within.min(Duration::from_millis(1)))
}

impl Drop for Lock {
    fn drop(&mut self) {
        // The lock of a closed client ends with its lease.
        let _closed = self.holding.get().map(Holding::release);
    }
}

#[pymethods]
impl Lock {
    #[staticmethod]
    fn take(
        py: Python<'_>,
        rows: Py<Rows>,
        key: &Bound<'_, PyAny>,
        lease: &Lease,
        holder: &Bound<'_, PyAny>,
        within: Option<Seconds>,
    ) -> PyResult<Py<PyAny>> {
        let within = within.map(|Seconds(time)| time);
        let call = Call::write(match within {
            None => Some(Duration::MAX),
            // That is one attempt, with the deadline of the client.
            Some(Duration::ZERO) => None,
            Some(time) => Some(time.max(CONNECTING_MIN)),
        });
        let open = rows.get().opener();
        let key = rows.get().kind.key(key)?;
        let holder = to_bytes(holder)?;
        let lease = lease.inner()?.clone();
        let handle = rows.get().core.get().handle()?;
        handle.clone().run(py, call, move |client, deadline| async move {
            let lock = open(&client)?.lock(key, &lease).holder(holder);
            let lock = if let Some(time) = within { lock.within(left(time, deadline)) } else { lock };
            Ok(Taken(Held::new(handle, lock.await?), rows))
        })
    }

    /// Returns `None` if somebody else holds the lock.
    #[staticmethod]
    fn try_take(
        py: Python<'_>,
        rows: Py<Rows>,
        key: &Bound<'_, PyAny>,
        lease: &Lease,
        holder: &Bound<'_, PyAny>,
    ) -> PyResult<Py<PyAny>> {
        let open = rows.get().opener();
        let key = rows.get().kind.key(key)?;
        let holder = to_bytes(holder)?;
        let lease = lease.inner()?.clone();
        let handle = rows.get().core.get().handle()?;
        handle.clone().run(py, Call::write(None), move |client, deadline| async move {
            let guard = deadline.limit(open(&client)?.lock(key, &lease).holder(holder).try_once()).await?;
            Ok(guard.map(|guard| Taken(Held::new(handle, guard), rows)))
        })
    }

    #[getter]
    fn version(&self) -> u64 {
        self.version
    }

    #[getter]
    fn is_held(&self) -> PyResult<bool> {
        Ok(self.holding()?.is_held())
    }

    /// Whether this process holds the lock, and a wait for `key` in `rows` would wait for it.
    fn blocks(&self, rows: &Rows, key: &Bound<'_, PyAny>) -> PyResult<bool> {
        let own = self.rows.get();
        let is_same_row = own.name == rows.name && self.key == rows.kind.key(key)?;
        let is_held = self.holding.get().is_some_and(|holding| holding.is_held());
        Ok(is_same_row && is_held && own.core.get().cluster()? == rows.core.get().cluster()?)
    }

    fn wait_until_lost(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.handle.wait(py, self.holding()?.lost())
    }

    /// Returns whether the lock was held until now.
    fn release(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let task = self.holding()?.release()?;
        self.handle.wait(py, async move {
            let Some(task) = task else { return Ok(false) };
            task.await.unwrap_or_else(|_cancelled| Err(errors::closed()))
        })
    }

    fn __reduce__(&self) -> PyResult<()> {
        Err(errors::cannot_be_pickled("a lock"))
    }
}
