//! Batches of writes.

use crate::{
    arguments::{Condition, KeyKind, Seconds, WriteOptions, to_bytes, write_with},
    keyspace::Rows,
    output::WrittenBatch,
};
use bytes::Bytes;
use meridian::client::{self, Expected, RawKeys};
use parking_lot::Mutex;
use pyo3::prelude::*;

enum Item {
    Put(Bytes, Bytes, Option<Expected>, Option<Seconds>),
    Delete(Bytes, Option<Expected>),
    Increment(Bytes, i64, Option<Seconds>),
}

impl Item {
    fn add_to(self, batch: client::Batch<RawKeys>) -> client::Batch<RawKeys> {
        match self {
            Self::Put(key, value, expected, Some(Seconds(ttl))) => batch.put_for(key, expected, value, ttl),
            Self::Put(key, value, None, None) => batch.put(key, value),
            Self::Put(key, value, Some(expected), None) => batch.put_when(key, expected, value),
            Self::Delete(key, None) => batch.delete(key),
            Self::Delete(key, Some(expected)) => batch.delete_when(key, expected),
            Self::Increment(key, delta, None) => batch.increment(key, delta),
            Self::Increment(key, delta, Some(Seconds(ttl))) => batch.increment_for(key, delta, ttl),
        }
    }
}

/// Writes that are collected, and then sent in one request.
#[pyclass(frozen)]
pub(crate) struct Batch {
    rows: Py<Rows>,
    kind: KeyKind,
    items: Mutex<Vec<Item>>,
}

#[pymethods]
impl Batch {
    #[new]
    fn new(rows: Py<Rows>) -> Self {
        let kind = rows.get().kind;
        Self { rows, kind, items: Mutex::default() }
    }

    fn put(
        &self,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        condition: Condition,
        ttl: Option<Seconds>,
    ) -> PyResult<()> {
        let item = Item::Put(self.kind.key(key)?, to_bytes(value)?, condition.0, ttl);
        self.items.lock().push(item);
        Ok(())
    }

    fn delete(&self, key: &Bound<'_, PyAny>, condition: Condition) -> PyResult<()> {
        let item = Item::Delete(self.kind.key(key)?, condition.0);
        self.items.lock().push(item);
        Ok(())
    }

    fn increment(&self, key: &Bound<'_, PyAny>, delta: i64, ttl: Option<Seconds>) -> PyResult<()> {
        let item = Item::Increment(self.kind.key(key)?, delta, ttl);
        self.items.lock().push(item);
        Ok(())
    }

    fn __len__(&self) -> usize {
        self.items.lock().len()
    }

    /// Sends the items. The batch is empty afterwards.
    fn write(&self, py: Python<'_>, atomic: bool, options: WriteOptions) -> PyResult<Py<PyAny>> {
        let (rows, kind) = (self.rows.get(), self.kind);
        let open = rows.opener();
        let items = std::mem::take(&mut *self.items.lock());
        rows.core.get().run(py, move |client| async move {
            let batch = items.into_iter().fold(open(&client)?.batch(), |batch, item| item.add_to(batch));
            let batch = write_with!(batch, options);
            let batch = if atomic { batch.atomic() } else { batch };
            Ok(WrittenBatch(kind, batch.await?))
        })
    }
}
