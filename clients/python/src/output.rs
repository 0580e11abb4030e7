//! Results of the Rust library as Python objects.

use crate::{arguments::KeyKind, errors, messages::Message};
use bytes::Bytes;
use meridian::{
    client::{self, BatchWritten, Error, RawKeys},
    proto::v1,
};
use prost::Message as _;
use pyo3::{
    IntoPyObjectExt as _,
    prelude::*,
    sync::PyOnceLock,
    types::{PyBytes, PyList, PyType},
};

/// A result that becomes a Python object when a thread that is attached to Python takes it.
pub(crate) trait Output: Send + 'static {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>>;
}

macro_rules! plain_output {
    ($($type:ty),*) => {
        $(impl Output for $type {
            fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
                self.into_py_any(py)
            }
        })*
    };
}

plain_output!(bool, u32, u64, String);

impl Output for () {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        Ok(py.None())
    }
}

impl<T: Output> Output for Option<T> {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.map_or_else(|| Ok(py.None()), |value| value.into_python(py))
    }
}

impl<T: Output> Output for Vec<T> {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let items: PyResult<Vec<_>> = self.into_iter().map(|item| item.into_python(py)).collect();
        PyList::new(py, items?)?.into_py_any(py)
    }
}

impl<T: Output, U: Output> Output for (T, U) {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        (self.0.into_python(py)?, self.1.into_python(py)?).into_py_any(py)
    }
}

/// One row: its key, its value, and the version of the last write to it.
///
/// The key is `bytes`, or `int` in a keyspace of integers. The value is `bytes`; `text` decodes it as UTF-8.
#[pyclass(frozen, eq, get_all, module = "meridian_kv")]
pub(crate) struct Row {
    /// The key.
    key: Py<PyAny>,
    /// The value; empty if only keys were asked for.
    value: Py<PyBytes>,
    /// The version of the last write. Each write gives the row a higher version.
    version: u64,
}

impl PartialEq for Row {
    fn eq(&self, other: &Self) -> bool {
        Python::attach(|py| {
            let keys_are_equal = self.key.bind(py).eq(&other.key).unwrap_or(false);
            keys_are_equal
                && self.version == other.version
                && self.value.bind(py).as_bytes() == other.value.bind(py).as_bytes()
        })
    }
}

#[pymethods]
impl Row {
    #[classattr]
    #[pyo3(name = "__match_args__")]
    const MATCH_ARGS: (&str, &str, &str) = ("key", "value", "version");

    /// Makes `Row[bytes]` possible in annotations.
    #[classmethod]
    fn __class_getitem__<'py>(class: &Bound<'py, PyType>, key: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        generic(class, key)
    }

    #[new]
    #[pyo3(signature = (key, value, version = 0))]
    fn new(key: Py<PyAny>, value: Py<PyBytes>, version: u64) -> Self {
        Self { key, value, version }
    }

    /// The value as text. Raises `UnicodeDecodeError` if it is not UTF-8.
    #[getter]
    fn text<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.value.bind(py).call_method0("decode")
    }

    /// Decodes the value as JSON. Raises `InvalidFieldError`, with the key in its message, if it is no JSON.
    fn json<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        static FROM_JSON: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        FROM_JSON.import(py, "meridian_kv._json", "from_json")?.call1((&self.key, &self.value))
    }

    fn __repr__(&self, py: Python<'_>) -> PyResult<String> {
        let (key, value) = (self.key.bind(py).repr()?, self.value.bind(py).repr()?);
        Ok(format!("Row(key={key}, value={value}, version={})", self.version))
    }

    fn __hash__(&self, py: Python<'_>) -> PyResult<isize> {
        (&self.key, &self.value, self.version).into_pyobject(py)?.hash()
    }

    fn __getnewargs__(&self, py: Python<'_>) -> (Py<PyAny>, Py<PyBytes>, u64) {
        (self.key.clone_ref(py), self.value.clone_ref(py), self.version)
    }
}

/// A row that was read from a keyspace with keys of this kind.
pub(crate) struct ReadRow(pub(crate) KeyKind, pub(crate) client::Row<RawKeys>);

impl ReadRow {
    fn into_row(self, py: Python<'_>) -> PyResult<Row> {
        let Self(kind, row) = self;
        Ok(Row {
            key: kind.to_python(py, &row.key)?,
            value: PyBytes::new(py, &row.value).unbind(),
            version: row.version,
        })
    }
}

impl Output for ReadRow {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.into_row(py)?.into_py_any(py)
    }
}

/// Rows that were read from a keyspace with keys of this kind.
pub(crate) struct ReadRows(pub(crate) KeyKind, pub(crate) Vec<client::Row<RawKeys>>);

impl Output for ReadRows {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let Self(kind, rows) = self;
        rows.into_iter().map(|row| ReadRow(kind, row)).collect::<Vec<_>>().into_python(py)
    }
}

/// The result of a write.
///
/// An unmet condition is no error: `applied` is false then, and nothing has changed. So is the result itself in an `if`.
#[pyclass(frozen, module = "meridian_kv")]
pub(crate) struct Written {
    /// Whether the write was applied. False if its condition was not met.
    #[pyo3(get)]
    applied: bool,
    /// The version of the write, also of a delete. If it was not applied, that of the existing row, or 0.
    #[pyo3(get)]
    version: u64,
    /// Whether the row existed before.
    #[pyo3(get)]
    existed: bool,
    /// The row as it was before, if `return_previous` was set and there was one.
    #[pyo3(get)]
    previous: Option<Py<Row>>,
    /// The value of a counter after `increment`.
    #[pyo3(get)]
    number: Option<i64>,
    info: v1::WriteInfo,
}

/// The fields of [`Written`] in a pickle. The last one is the encoded `info`.
type WrittenFields = (bool, u64, bool, Option<Py<Row>>, Option<i64>, Vec<u8>);

#[pymethods]
impl Written {
    /// Makes `Written[bytes]` possible in annotations.
    #[classmethod]
    fn __class_getitem__<'py>(class: &Bound<'py, PyType>, key: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        generic(class, key)
    }

    fn __bool__(&self) -> bool {
        self.applied
    }

    fn __reduce__<'py>(&self, py: Python<'py>) -> PyResult<(Bound<'py, PyAny>, (WrittenFields,))> {
        let previous = self.previous.as_ref().map(|row| row.clone_ref(py));
        let fields = (self.applied, self.version, self.existed, previous, self.number, self.info.encode_to_vec());
        Ok((py.get_type::<Self>().getattr("_unpickle")?, (fields,)))
    }

    #[classmethod]
    fn _unpickle(_class: &Bound<'_, PyType>, fields: WrittenFields) -> PyResult<Self> {
        let (applied, version, existed, previous, number, info) = fields;
        let info = v1::WriteInfo::decode(info.as_slice()).map_err(errors::value_error)?;
        Ok(Self { applied, version, existed, previous, number, info })
    }

    /// Which partition and which node applied the write.
    #[getter]
    fn info(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        Message("WriteInfo", self.info.clone()).into_python(py)
    }

    fn __repr__(&self, py: Python<'_>) -> PyResult<String> {
        let truth = |value: bool| if value { "True" } else { "False" };
        let (applied, existed) = (truth(self.applied), truth(self.existed));
        let mut text = format!("Written(applied={applied}, version={}, existed={existed}", self.version);
        if let Some(previous) = &self.previous {
            text += &format!(", previous={}", previous.bind(py).repr()?);
        }
        if let Some(number) = self.number {
            text += &format!(", number={number}");
        }
        Ok(text + ")")
    }
}

fn generic<'py>(class: &Bound<'py, PyType>, key: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    class.py().import("types")?.getattr("GenericAlias")?.call1((class, key))
}

/// The result of a write to a keyspace with keys of this kind.
pub(crate) struct WrittenRow(pub(crate) KeyKind, pub(crate) client::Written<RawKeys>);

impl Output for WrittenRow {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let Self(kind, client::Written { applied, version, existed, previous, number, info }) = self;
        let previous = previous.map(|row| Py::new(py, ReadRow(kind, row).into_row(py)?)).transpose()?;
        Written { applied, version, existed, previous, number, info }.into_py_any(py)
    }
}

/// The result of a batch: whether all items were applied, and the result or the error of each.
pub(crate) struct WrittenBatch(pub(crate) KeyKind, pub(crate) BatchWritten<RawKeys>, pub(crate) Option<Error>);

impl Output for WrittenBatch {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let Self(kind, BatchWritten { applied, items }, failure) = self;
        let item = |item: Result<_, Error>| match item {
            Ok(written) => WrittenRow(kind, written).into_python(py),
            Err(error) => errors::to_python(py, &error).into_value(py).into_py_any(py),
        };
        let items: PyResult<Vec<_>> = items.into_iter().map(item).collect();
        let failure = failure.map(|error| errors::to_python(py, &error).into_value(py));
        (applied, items?, failure).into_py_any(py)
    }
}

/// One page of a scan, as a tuple: rows, reads, missing ranges, and the token of the next page.
pub(crate) struct ReadPage(pub(crate) KeyKind, pub(crate) client::Page<RawKeys>);

impl Output for ReadPage {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let Self(kind, client::Page { rows, reads, missing, next }) = self;
        let rows = ReadRows(kind, rows).into_python(py)?;
        let reads = reads.into_iter().map(|read| Message("ReadInfo", read)).collect::<Vec<_>>().into_python(py)?;
        let missing = missing.into_iter().map(|range| Message("MissingRange", range)).collect::<Vec<_>>();
        (rows, reads, missing.into_python(py)?, next.into_python(py)?).into_py_any(py)
    }
}

impl Output for Bytes {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        PyBytes::new(py, &self).into_py_any(py)
    }
}
