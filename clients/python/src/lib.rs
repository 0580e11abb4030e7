//! The module `meridian_kv._core`: the Rust client library for Python.
//!
//! Users see the classes in `python/meridian_kv`, which have types and documentation. They call the classes of this module.
//!
//! | module | task |
//! |---|---|
//! | [`client`] | connects, runs operations within their deadlines, and brings answers to threads and event loops |
//! | [`keyspace`], [`scan`], [`batch`], [`transaction`], [`watch`], [`mirror`], [`lease`], [`lock`], [`admin`] | the operations |
//! | [`arguments`], [`output`], [`messages`], [`errors`] | convert between Python and Rust |
//!
//! To add an operation, add a method to `keyspace` or a class of its own, and call it in `python/meridian_kv/_async.py`.

mod admin;
mod arguments;
mod batch;
mod client;
mod errors;
mod keyspace;
mod lease;
mod lock;
mod messages;
mod mirror;
mod output;
mod process;
mod scan;
mod session;
mod token;
mod transaction;
mod watch;

/// The module `meridian_kv._core`.
#[pyo3::pymodule]
mod _core {
    #[pymodule_export]
    use super::{
        admin::admin,
        batch::Batch,
        client::Core,
        errors::error_kinds,
        keyspace::Rows,
        lease::Lease,
        lock::{Lock, holding::release_all},
        mirror::Mirror,
        output::{Row, Written},
        scan::Pages,
        session::Session,
        transaction::{Run, Runs},
        watch::Changes,
    };

    /// The conformance suite plants a bug in the client, and expects to find it.
    #[pymodule_init]
    fn plant(_module: &pyo3::Bound<'_, pyo3::types::PyModule>) -> pyo3::PyResult<()> {
        // `pymodule` calls this function in all builds, whatever `cfg` it has.
        #[cfg(debug_assertions)]
        meridian::plant::set_from_env()
            .map_err(|unknown| pyo3::exceptions::PyValueError::new_err(unknown.to_string()))?;
        Ok(())
    }
}
