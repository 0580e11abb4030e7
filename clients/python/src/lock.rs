//! Locks, as Python objects.

use crate::{
    arguments::{Seconds, to_bytes},
    client::Handle,
    keyspace::Rows,
    lease::{Held, Lease},
    output::Output,
};
use bytes::Bytes;
use meridian::client::{Expected, Guard};
use parking_lot::Mutex;
use pyo3::{IntoPyObjectExt as _, prelude::*};

/// A lock that this program holds.
#[pyclass(frozen)]
pub(crate) struct Lock {
    handle: Handle,
    /// `None` after it was released.
    held: Mutex<Option<Held<Guard>>>,
    key: Bytes,
    version: u64,
}

impl Output for Held<Guard> {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let guard = self.get()?;
        let (handle, key, version) = (self.handle().clone(), guard.key().clone(), guard.version());
        Lock { handle, held: Mutex::new(Some(self)), key, version }.into_py_any(py)
    }
}

impl Lock {
    /// The key of the lock's row, and what the row is like for as long as nobody else has taken the lock.
    pub(crate) fn row(&self) -> (Bytes, Expected) {
        (self.key.clone(), Expected::Version(self.version))
    }
}

#[pymethods]
impl Lock {
    #[staticmethod]
    fn take(
        rows: &Bound<'_, Rows>,
        key: &Bound<'_, PyAny>,
        lease: &Bound<'_, Lease>,
        holder: &Bound<'_, PyAny>,
        within: Option<Seconds>,
    ) -> PyResult<Py<PyAny>> {
        let py = rows.py();
        let rows = rows.get();
        let (open, key, holder) = (rows.opener(), rows.kind.key(key)?, to_bytes(holder)?);
        let (lease, handle) = (lease.get().inner()?.clone(), rows.core.get().handle()?);
        let of_lock = handle.clone();
        handle.run_until_cancelled(py, move |client| async move {
            let lock = open(&client)?.lock(key, &lease).holder(holder);
            let lock = if let Some(Seconds(time)) = within { lock.within(time) } else { lock };
            Ok(Held::new(of_lock, lock.await?))
        })
    }

    /// Returns `None` if somebody else holds the lock.
    #[staticmethod]
    fn try_take(
        rows: &Bound<'_, Rows>,
        key: &Bound<'_, PyAny>,
        lease: &Bound<'_, Lease>,
        holder: &Bound<'_, PyAny>,
    ) -> PyResult<Py<PyAny>> {
        let py = rows.py();
        let rows = rows.get();
        let open = rows.opener();
        let key = rows.kind.key(key)?;
        let holder = to_bytes(holder)?;
        let lease = lease.get().inner()?.clone();
        let handle = rows.core.get().handle()?;
        handle.clone().run_until_cancelled(py, move |client| async move {
            let guard = open(&client)?.lock(key, &lease).holder(holder).try_once().await?;
            Ok(guard.map(|guard| Held::new(handle, guard)))
        })
    }

    #[getter]
    fn version(&self) -> u64 {
        self.version
    }

    #[getter]
    fn is_held(&self) -> PyResult<bool> {
        self.held.lock().as_ref().map_or(Ok(false), |held| Ok(held.get()?.is_held()))
    }

    fn release(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let held = self.held.lock().take();
        self.handle.run(py, move |_client| async move {
            match held.and_then(Held::into_inner) {
                Some(guard) => guard.unlock().await,
                None => Ok(()),
            }
        })
    }
}
