//! Leases, as Python objects.

use crate::{
    arguments::Seconds,
    client::{Call, Core, Handle},
    errors,
    output::Output,
    process::OfProcess,
};
use meridian::client;
use pyo3::{IntoPyObjectExt as _, prelude::*};

/// Something of the Rust library that ends on the cluster when it is dropped: a lease or a lock.
pub(crate) struct Held<T> {
    handle: Handle,
    value: Option<OfProcess<T>>,
}

impl<T> Held<T> {
    pub(crate) fn new(handle: Handle, value: T) -> Self {
        Self { handle, value: Some(OfProcess::new(value)) }
    }

    pub(crate) fn get(&self) -> PyResult<&T> {
        self.value.as_ref().and_then(OfProcess::get).ok_or_else(errors::is_of_parent)
    }

    pub(crate) fn into_inner(mut self) -> Option<T> {
        self.value.take().and_then(OfProcess::into_inner)
    }

    /// The connection to which this belongs.
    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl<T> Drop for Held<T> {
    fn drop(&mut self) {
        let value = self.value.take();
        // It sends a request, which needs the tasks of the client. After the client was closed, it ends by itself later.
        self.handle.enter(|| drop(value));
    }
}

/// A lease that the client renews in the background.
#[pyclass(frozen)]
pub(crate) struct Lease(Held<client::Lease>);

impl Lease {
    pub(crate) fn inner(&self) -> PyResult<&client::Lease> {
        self.0.get()
    }
}

impl Output for Held<client::Lease> {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        Lease(self).into_py_any(py)
    }
}

#[pymethods]
impl Lease {
    #[staticmethod]
    fn grant(core: &Bound<'_, Core>, ttl: Seconds) -> PyResult<Py<PyAny>> {
        let (py, handle) = (core.py(), core.get().handle()?);
        let of_lease = handle.clone();
        handle.run(py, Call::grant(), move |client, deadline| async move {
            Ok(Held::new(of_lease, deadline.of_first_grant().limit(client.lease(ttl.0)).await?))
        })
    }

    #[getter]
    fn id(&self) -> PyResult<u64> {
        Ok(self.inner()?.id())
    }

    #[getter]
    fn ttl(&self) -> PyResult<f64> {
        Ok(self.inner()?.ttl().as_secs_f64())
    }

    #[getter]
    fn is_valid(&self) -> PyResult<bool> {
        Ok(self.inner()?.is_valid())
    }

    fn wait_until_ended(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let lease = self.inner()?.clone();
        self.0.handle().wait(py, async move {
            lease.ended().await;
            Ok(())
        })
    }

    fn revoke(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let task = self.0.handle().clean_up(self.inner()?.clone().revoke())?;
        self.0.handle().wait(py, async move { task.await.unwrap_or_else(|_cancelled| Err(errors::closed())) })
    }

    fn __reduce__(&self) -> PyResult<()> {
        Err(errors::cannot_be_pickled("a lease"))
    }
}
