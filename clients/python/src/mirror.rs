//! Mirrors: copies of some rows in memory that stay up to date.

use crate::{
    arguments::{KeyKind, Seconds},
    client::{Call, Handle},
    errors,
    keyspace::Rows,
    output::{Output, ReadRow, ReadRows},
    process::OfProcess,
    watch::{self, WatchOptions},
};
use futures_util::future::{Either, select};
use meridian::client;
use parking_lot::Mutex;
use pyo3::{IntoPyObjectExt as _, exceptions::PyRuntimeError, prelude::*};
use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};
use tokio::{sync::Semaphore, time::timeout};

/// A mirror of the Rust library.
#[pyclass(frozen)]
pub(crate) struct Mirror {
    handle: Handle,
    kind: KeyKind,
    /// `None` after `close`.
    open: OfProcess<Mutex<Option<Arc<Open>>>>,
}

struct Open {
    reading: client::Mirror,
    /// Remembers which changes `changed` has reported.
    waiting: tokio::sync::Mutex<client::Mirror>,
    /// Has no permits. Closing it wakes those who wait.
    closed: Semaphore,
}

impl Output for Mirror {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.into_py_any(py)
    }
}

impl Mirror {
    /// Fails if the copy is no longer followed, so that nobody reads old rows without knowing.
    fn opened(&self) -> PyResult<Arc<Open>> {
        let open = self.open.get().ok_or_else(errors::is_of_parent)?.lock().clone();
        self.handle.check_open()?;
        open.ok_or_else(|| PyRuntimeError::new_err("the mirror is closed"))
    }
}

#[pymethods]
impl Mirror {
    #[staticmethod]
    fn open(py: Python<'_>, rows: &Rows, watch: WatchOptions<'_>) -> PyResult<Py<PyAny>> {
        let (keyspace, kind, watch) = (rows.opener(), rows.kind, watch::prepare(rows.kind, watch)?);
        let handle = rows.core.get().handle()?;
        handle.clone().run(py, Call::read(None), move |client, _deadline| async move {
            let reading = client.mirror(watch(&keyspace(&client)?)).await?;
            let open = Open { waiting: reading.clone().into(), reading, closed: Semaphore::new(0) };
            Ok(Self { handle, kind, open: OfProcess::new(Mutex::new(Some(Arc::new(open)))) })
        })
    }

    fn get(&self, py: Python<'_>, key: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        self.opened()?.reading.get(self.kind.key(key)?).map(|row| ReadRow(self.kind, row)).into_python(py)
    }

    fn rows(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        ReadRows(self.kind, self.opened()?.reading.read(|rows| rows.values().cloned().collect())).into_python(py)
    }

    fn count(&self) -> PyResult<usize> {
        Ok(self.opened()?.reading.read(BTreeMap::len))
    }

    #[getter]
    fn version(&self) -> PyResult<u64> {
        Ok(self.opened()?.reading.time().version())
    }

    #[getter]
    fn age(&self) -> PyResult<f64> {
        Ok(self.opened()?.reading.age().as_secs_f64())
    }

    #[getter]
    fn error(&self, py: Python<'_>) -> PyResult<Option<PyErr>> {
        Ok(self.opened()?.reading.error().map(|error| errors::to_python(py, &error)))
    }

    /// Returns false if the time has passed without a change, or the mirror was closed meanwhile.
    fn changed(&self, py: Python<'_>, within: Option<Seconds>) -> PyResult<Py<PyAny>> {
        let (open, within) = (self.opened()?, within.map_or(Duration::MAX, |within| within.0));
        self.handle.wait(py, async move {
            let changed = pin!(timeout(within, async { open.waiting.lock().await.changed().await }));
            Ok(matches!(select(changed, pin!(open.closed.acquire())).await, Either::Left((Ok(_), _))))
        })
    }

    fn wait_for(&self, py: Python<'_>, version: u64) -> PyResult<Py<PyAny>> {
        let open = self.opened()?;
        self.handle.wait(py, async move { open.reading.wait_for(version).await })
    }

    fn close(&self) {
        if let Some(open) = self.open.get().and_then(|open| open.lock().take()) {
            open.closed.close();
        }
    }

    fn __reduce__(&self) -> PyResult<()> {
        Err(errors::cannot_be_pickled("a mirror"))
    }
}
