//! Errors of the Rust library as exceptions.

use meridian::{
    client::{Error, ErrorKind, Outcome},
    error,
};
use pyo3::{
    exceptions::{PyRuntimeError, PyTypeError, PyValueError},
    prelude::*,
    sync::PyOnceLock,
    types::PyDict,
};
use std::fmt::Display;

/// Makes the exception for an error: `meridian_kv._errors.make`.
pub(crate) fn to_python(py: Python<'_>, error: &Error) -> PyErr {
    make(py, error).unwrap_or_else(|failure| failure)
}

fn make(py: Python<'_>, error: &Error) -> PyResult<PyErr> {
    static MAKE: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    let metadata = PyDict::new(py);
    for (name, value) in error.facts() {
        metadata.set_item(name, value)?;
    }
    let facts = PyDict::new(py);
    facts.set_item("message", error.message())?;
    facts.set_item("kind", error.kind().as_str())?;
    facts.set_item("outcome", error.outcome().map(|outcome| outcome.to_string()))?;
    facts.set_item("is_retryable", error.is_retryable())?;
    facts.set_item("retry_after", error.retry_after().map(|time| time.as_secs_f64()))?;
    facts.set_item("field", error.field())?;
    facts.set_item("metadata", metadata)?;
    let exception = MAKE.import(py, "meridian_kv._errors", "make")?.call1((facts,))?;
    Ok(PyErr::from_value(exception))
}

/// The error of a request whose client was closed before the answer came.
pub(crate) fn closed() -> Error {
    let error = error::Error::new(ErrorKind::OutcomeUnknown, "the client was closed before the answer came");
    error.outcome(Outcome::Unknown).into()
}

/// The exception for using a client after it was closed.
pub(crate) fn client_is_closed() -> PyErr {
    PyRuntimeError::new_err("the client is closed")
}

/// The exception for using something in a forked process that only its parent can use.
pub(crate) fn is_of_parent() -> PyErr {
    PyRuntimeError::new_err(
        "this belongs to the process that was forked; begin a new scan, transaction, watch, lease or lock here",
    )
}

/// The exception for pickling something that has a connection.
pub(crate) fn cannot_be_pickled(what: &str) -> PyErr {
    PyTypeError::new_err(format!(
        "{what} cannot be pickled, because it needs the connections of its process; \
         pass addresses, names and keys, and make a client in the other process"
    ))
}

/// The exception for arguments that do not go together.
pub(crate) fn value_error(message: impl Display) -> PyErr {
    PyValueError::new_err(message.to_string())
}

/// All kinds of errors.
#[pyfunction]
pub(crate) fn error_kinds() -> Vec<&'static str> {
    ErrorKind::ALL.iter().map(|kind| kind.as_str()).collect()
}
