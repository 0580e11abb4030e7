//! What Python passes to operations: keys, values, ranges, times, and the options that reads and writes share.

use crate::{errors::value_error, lease::Lease, session::Session};
use bytes::Bytes;
use meridian::{
    client::{self, Consistency, Expected, Time},
    key,
};
use pyo3::{
    IntoPyObjectExt as _,
    exceptions::PyTypeError,
    prelude::*,
    types::{PyByteArray, PyBytes, PyMemoryView, PyString},
};
use std::{
    ops::Bound as End,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

/// Uses `logging`, because programs can turn the warnings of `warnings` into errors, and these calls must keep working.
fn warn_once(py: Python<'_>, has_warned: &AtomicBool, message: &str) -> PyResult<()> {
    if !has_warned.swap(true, Relaxed) {
        py.import("logging")?.call_method1("getLogger", ("meridian_kv",))?.call_method1("warning", (message,))?;
    }
    Ok(())
}

/// Reads a prefix. An empty one often comes from a variable that is not set.
pub(crate) fn to_prefix(prefix: &Bound<'_, PyAny>) -> PyResult<Bytes> {
    static HAS_WARNED: AtomicBool = AtomicBool::new(false);
    let bytes = to_bytes(prefix)?;
    if bytes.is_empty() {
        warn_once(
            prefix.py(),
            &HAS_WARNED,
            "an empty prefix matches all keys; if you mean that, use a range without bounds",
        )?;
    }
    Ok(bytes)
}

/// The kind of keys of a keyspace.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyKind {
    Bytes,
    Integers,
}

impl KeyKind {
    /// The stored bytes of a key.
    pub(crate) fn key(self, key: &Bound<'_, PyAny>) -> PyResult<Bytes> {
        match self {
            Self::Bytes if !is_single(key) && key.hasattr("__index__")? => Err(PyTypeError::new_err(
                "the keys of this keyspace are bytes or str, not int; client.integer_keyspace() opens one with integers",
            )),
            Self::Bytes => to_bytes(key),
            // Other types can be integers too, such as those of numpy.
            Self::Integers => match key.extract::<u64>() {
                Ok(number) => Ok(key::integer_key(number)),
                Err(error) if error.is_instance_of::<PyTypeError>(key.py()) => Err(PyTypeError::new_err(format!(
                    "the keys of this keyspace are integers, not {}; client.keyspace() opens one with bytes",
                    key.get_type().name()?
                ))),
                Err(_) => Err(value_error(format!("the key {key} is not an integer from 0 to 2^64 - 1"))),
            },
        }
    }

    /// A stored key as a Python object.
    pub(crate) fn to_python(self, py: Python<'_>, key: &[u8]) -> PyResult<Py<PyAny>> {
        match self {
            Self::Bytes => PyBytes::new(py, key).into_py_any(py),
            Self::Integers => match key::integer_of_key(key) {
                Some(number) => number.into_py_any(py),
                None => Err(value_error("this keyspace does not hold integers; open it with client.keyspace()")),
            },
        }
    }

    /// The bytes of a prefix.
    pub(crate) fn prefix(self, prefix: &Bound<'_, PyAny>) -> PyResult<Bytes> {
        match self {
            Self::Bytes => to_prefix(prefix),
            Self::Integers => Err(PyTypeError::new_err("integer keys have no prefix; give a start and an end")),
        }
    }

    /// One end of a range. `None` leaves it open.
    fn end(self, key: Option<&Bound<'_, PyAny>>, is_inclusive: bool) -> PyResult<End<Bytes>> {
        Ok(match key {
            None => End::Unbounded,
            Some(key) if is_inclusive => End::Included(self.key(key)?),
            Some(key) => End::Excluded(self.key(key)?),
        })
    }

    pub(crate) fn range(self, range: &Range<'_>) -> PyResult<(End<Bytes>, End<Bytes>)> {
        let (start, end, includes_start, includes_end) = range;
        let lower = self.end(start.as_ref(), *includes_start)?;
        let upper = self.end(end.as_ref(), *includes_end)?;

        let is_open = matches!(&lower, End::Included(key) | End::Excluded(key) if key.is_empty()) && lower != upper;
        if let Some(start) = start.as_ref().filter(|_| is_open) {
            static HAS_WARNED: AtomicBool = AtomicBool::new(false);
            warn_once(
                start.py(),
                &HAS_WARNED,
                "an empty lower bound leaves the range open; if you mean that, pass None",
            )?;
        }
        Ok((lower, upper))
    }
}

/// A range of keys: start, end, and whether each of them belongs to the range.
pub(crate) type Range<'py> = (Option<Bound<'py, PyAny>>, Option<Bound<'py, PyAny>>, bool, bool);

/// Whether this is one key of bytes or text, and not several keys.
pub(crate) fn is_single(keys: &Bound<'_, PyAny>) -> bool {
    keys.is_instance_of::<PyBytes>()
        || keys.is_instance_of::<PyString>()
        || keys.is_instance_of::<PyByteArray>()
        || keys.is_instance_of::<PyMemoryView>()
}

/// The bytes of a value or a key. Text is encoded as UTF-8.
pub(crate) fn to_bytes(value: &Bound<'_, PyAny>) -> PyResult<Bytes> {
    if let Ok(bytes) = value.cast::<PyBytes>() {
        return Ok(Bytes::copy_from_slice(bytes.as_bytes()));
    }
    if let Ok(text) = value.cast::<PyString>() {
        return Ok(Bytes::copy_from_slice(text.to_str()?.as_bytes()));
    }
    if value.is_instance_of::<PyByteArray>() || value.is_instance_of::<PyMemoryView>() {
        let bytes = value.py().get_type::<PyBytes>().call1((value,))?;
        return Ok(Bytes::copy_from_slice(bytes.cast::<PyBytes>()?.as_bytes()));
    }
    Err(PyTypeError::new_err(format!("expected bytes or str, not {}", value.get_type().name()?)))
}

/// A time: a number of seconds, or a `datetime.timedelta`.
#[derive(Clone, Copy)]
pub(crate) struct Seconds(pub(crate) Duration);

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(time: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let seconds: f64 = match time.extract() {
            Ok(seconds) => seconds,
            Err(error) => match time.call_method0("total_seconds") {
                Ok(seconds) => seconds.extract()?,
                Err(_) => return Err(error),
            },
        };
        let time = Duration::try_from_secs_f64(seconds);
        Ok(Self(time.map_err(|_| value_error(format!("{seconds} is not a number of seconds, 0 or more")))?))
    }
}

/// How fresh a read must be.
pub(crate) enum Freshness {
    At(Time),
    Level(Consistency),
    Session(client::Session),
}

/// What all reads can be told. In Python a tuple: consistency, greatest staleness, session, whether an eventual answer is
/// accepted instead, deadline.
pub(crate) struct ReadOptions {
    pub(crate) freshness: Option<Freshness>,
    pub(crate) or_degrade: bool,
    pub(crate) deadline: Option<Duration>,
}

impl FromPyObject<'_, '_> for ReadOptions {
    type Error = PyErr;

    fn extract(options: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        type Options<'py> =
            (Option<Bound<'py, PyAny>>, Option<Seconds>, Option<Py<Session>>, bool, Option<Seconds>, Option<u64>);
        let (level, staleness, session, or_degrade, deadline, at): Options<'_> = options.extract()?;
        let freshness = match (level, staleness, session) {
            (None, None, None) => at.map(|at| Freshness::At(Time::from_version(at))),
            _ if at.is_some() => {
                return Err(value_error("at takes the place of consistency, max_staleness and session"));
            }
            (None, None, Some(session)) => Some(Freshness::Session(session.get().inner().clone())),
            (None, Some(Seconds(staleness)), None) => Some(Freshness::Level(Consistency::Bounded(staleness))),
            (Some(level), None, None) => Some(Freshness::Level(consistency(&level)?)),
            _ => return Err(value_error("give only one of consistency, max_staleness and session")),
        };
        Ok(Self { freshness, or_degrade, deadline: deadline.map(|Seconds(time)| time) })
    }
}

fn consistency(level: &Bound<'_, PyAny>) -> PyResult<Consistency> {
    match level.extract::<&str>().unwrap_or_default() {
        "linearizable" => Ok(Consistency::Linearizable),
        "lease" => Ok(Consistency::Lease),
        "eventual" => Ok(Consistency::Eventual),
        _ => Err(value_error(format!(
            "consistency is \"linearizable\", \"lease\" or \"eventual\", not {}",
            level.repr()?
        ))),
    }
}

/// Applies [`ReadOptions`] to an operation, except the deadline.
macro_rules! read_with {
    ($operation:expr, $options:expr) => {{
        let (mut operation, options) = ($operation, $options);
        operation = match &options.freshness {
            None => operation,
            Some($crate::arguments::Freshness::At(time)) => operation.at(*time),
            Some($crate::arguments::Freshness::Level(level)) => operation.consistency(*level),
            Some($crate::arguments::Freshness::Session(session)) => operation.session(session),
        };
        if options.or_degrade {
            operation = operation.or_degrade();
        }
        operation
    }};
}
pub(crate) use read_with;

/// What reads of many rows can be told. In Python a tuple: [`ReadOptions`], snapshot, separate moments.
pub(crate) struct ReadManyOptions {
    pub(crate) read: ReadOptions,
    pub(crate) snapshot: bool,
    pub(crate) separate_moments: bool,
}

impl FromPyObject<'_, '_> for ReadManyOptions {
    type Error = PyErr;

    fn extract(options: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let (read, snapshot, separate_moments) = options.extract()?;
        Ok(Self { read, snapshot, separate_moments })
    }
}

/// Applies [`ReadManyOptions`] to an operation, except the deadline.
macro_rules! read_many_with {
    ($operation:expr, $options:expr) => {{
        let options = $options;
        let mut operation = $crate::arguments::read_with!($operation, &options.read);
        if options.snapshot {
            operation = operation.snapshot();
        }
        if options.separate_moments {
            operation = operation.separate_moments();
        }
        operation
    }};
}
pub(crate) use read_many_with;

/// What all writes can be told. In Python a tuple: session, deadline.
pub(crate) struct WriteOptions {
    pub(crate) session: Option<client::Session>,
    pub(crate) deadline: Option<Duration>,
}

impl FromPyObject<'_, '_> for WriteOptions {
    type Error = PyErr;

    fn extract(options: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let (session, deadline): (Option<Py<Session>>, Option<Seconds>) = options.extract()?;
        let session = session.map(|session| session.get().inner().clone());
        Ok(Self { session, deadline: deadline.map(|Seconds(time)| time) })
    }
}

/// Applies [`WriteOptions`] to an operation, except the deadline.
macro_rules! write_with {
    ($operation:expr, $options:expr) => {{
        let (mut operation, options) = ($operation, $options);
        if let Some(session) = &options.session {
            operation = operation.session(session);
        }
        operation
    }};
}
pub(crate) use write_with;

/// When a row that is written ends by itself. In Python a tuple: time to live, lease. At most one is set.
#[derive(Clone)]
pub(crate) enum Expiry {
    Never,
    After(Duration),
    With(client::Lease),
}

impl Expiry {
    pub(crate) fn applied_to(&self, put: client::Put<client::RawKeys>) -> client::Put<client::RawKeys> {
        match self {
            Self::Never => put,
            Self::After(ttl) => put.ttl(*ttl),
            Self::With(lease) => put.lease(lease),
        }
    }
}

impl FromPyObject<'_, '_> for Expiry {
    type Error = PyErr;

    fn extract(expiry: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        match expiry.extract::<(Option<Seconds>, Option<Py<Lease>>)>()? {
            (None, None) => Ok(Self::Never),
            (Some(Seconds(ttl)), None) => Ok(Self::After(ttl)),
            (None, Some(lease)) => Ok(Self::With(lease.get().inner()?.clone())),
            (Some(_), Some(_)) => Err(value_error("give only one of ttl and lease")),
        }
    }
}

/// The condition of a write. In Python a tuple: absent, present, version, value. At most one is set.
pub(crate) struct Condition(pub(crate) Option<Expected>);

impl FromPyObject<'_, '_> for Condition {
    type Error = PyErr;

    fn extract(condition: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let condition: (bool, bool, Option<u64>, Option<Bound<'_, PyAny>>) = condition.extract()?;
        Ok(Self(match condition {
            (false, false, None, None) => None,
            (true, false, None, None) => Some(Expected::Absent),
            (false, true, None, None) => Some(Expected::Present),
            (false, false, Some(version), None) => Some(Expected::Version(version)),
            (false, false, None, Some(value)) => Some(Expected::Value(to_bytes(&value)?)),
            _ => return Err(value_error("a write has one condition: give only one of the arguments if_…")),
        }))
    }
}
