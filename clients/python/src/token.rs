//! Gets tokens from a function in Python.

use meridian::client::Builder;
use pyo3::prelude::*;
use std::{sync::Arc, thread};
use tokio::sync::oneshot;

/// Lets a client get its tokens from `function`.
pub(crate) fn with_callback(builder: Builder, function: &Arc<Py<PyAny>>) -> Builder {
    let function = Arc::clone(function);
    builder.token_callback(move || call(Arc::clone(&function)))
}

/// Calls the function on a thread of its own, because it may block. The runtime's pool of threads will not do: the end of a
/// runtime waits for these threads, and would hold the interpreter that they need.
async fn call(function: Arc<Py<PyAny>>) -> Result<String, String> {
    let (answer, answered) = oneshot::channel();
    let work = move || {
        let token = Python::try_attach(|py| {
            let token = function.call0(py).and_then(|token| token.extract::<String>(py));
            token.map_err(|error| error.to_string())
        });
        let _given_up = answer.send(token);
    };
    thread::Builder::new().name("meridian-token".to_owned()).spawn(work).map_err(|error| error.to_string())?;
    answered.await.ok().flatten().unwrap_or_else(|| Err("Python is shutting down".to_owned()))
}
