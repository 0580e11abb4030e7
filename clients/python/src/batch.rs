//! Batches of writes.
//!
//! A write takes the items out of the batch. If it fails and has applied nothing, the batch gets them back for a retry. A new
//! item discards them, because a program that goes on with other items was told that these will not be applied.

use crate::{
    arguments::{Condition, Expiry, KeyKind, Seconds, WriteOptions, to_bytes, write_with},
    client::Call,
    errors,
    keyspace::Rows,
    output::WrittenBatch,
};
use bytes::Bytes;
use meridian::client::{self, BatchWritten, Error, Expected, RawKeys};
use parking_lot::Mutex;
use pyo3::prelude::*;
use std::sync::Arc;

#[derive(Clone)]
enum Item {
    Put(Bytes, Bytes, Option<Expected>, Expiry),
    Delete(Bytes, Option<Expected>),
    Increment(Bytes, i64, Option<Seconds>),
}

impl Item {
    fn add_to(self, batch: client::Batch<RawKeys>) -> client::Batch<RawKeys> {
        match self {
            Self::Put(key, value, expected, Expiry::After(ttl)) => batch.put_for(key, expected, value, ttl),
            Self::Put(key, value, expected, Expiry::With(lease)) => batch.put_with_lease(key, expected, value, &lease),
            Self::Put(key, value, None, Expiry::Never) => batch.put(key, value),
            Self::Put(key, value, Some(expected), Expiry::Never) => batch.put_when(key, expected, value),
            Self::Delete(key, None) => batch.delete(key),
            Self::Delete(key, Some(expected)) => batch.delete_when(key, expected),
            Self::Increment(key, delta, None) => batch.increment(key, delta),
            Self::Increment(key, delta, Some(Seconds(ttl))) => batch.increment_for(key, delta, ttl),
        }
    }
}

#[derive(Default)]
struct Items {
    list: Vec<Item>,
    /// Whether `list` came back from a failed write.
    has_failed: bool,
    /// Counts all items that were ever added.
    added: u64,
}

impl Items {
    fn push(&mut self, item: Item) {
        if std::mem::take(&mut self.has_failed) {
            self.list.clear();
        }
        self.list.push(item);
        self.added += 1;
    }
}

/// The items of a write under way. Dropping this gives them back, unless one may have been applied.
struct Writing {
    batch: Arc<Mutex<Items>>,
    list: Vec<Item>,
    /// [`Items::added`] when the write began.
    added: u64,
    may_be_applied: bool,
}

impl Writing {
    fn begin(batch: &Arc<Mutex<Items>>) -> Self {
        let mut items = batch.lock();
        let list = std::mem::take(&mut items.list);
        Self { batch: Arc::clone(batch), list, added: items.added, may_be_applied: false }
    }

    async fn send(mut self, empty: client::Batch<RawKeys>) -> Result<BatchWritten<RawKeys>, Error> {
        let batch = self.list.iter().cloned().fold(empty, |batch, item| item.add_to(batch));
        self.may_be_applied = true;
        let written = batch.await;
        self.may_be_applied = written.as_ref().err().is_none_or(Error::maybe_applied);
        written
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        if self.may_be_applied || self.list.is_empty() {
            return;
        }
        let mut items = self.batch.lock();
        if items.added == self.added {
            items.list = std::mem::take(&mut self.list);
            items.has_failed = true;
        }
    }
}

/// Writes that are collected, and then sent in one request.
#[pyclass(frozen)]
pub(crate) struct Batch {
    rows: Py<Rows>,
    kind: KeyKind,
    items: Arc<Mutex<Items>>,
}

#[pymethods]
impl Batch {
    #[new]
    fn new(rows: Py<Rows>) -> Self {
        let kind = rows.get().kind;
        Self { rows, kind, items: Arc::default() }
    }

    fn put(
        &self,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        condition: Condition,
        expiry: Expiry,
    ) -> PyResult<()> {
        let item = Item::Put(self.kind.key(key)?, to_bytes(value)?, condition.0, expiry);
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
        self.items.lock().list.len()
    }

    fn write(&self, py: Python<'_>, atomic: bool, options: WriteOptions) -> PyResult<Py<PyAny>> {
        let (rows, kind) = (self.rows.get(), self.kind);
        let open = rows.opener();
        let writing = Writing::begin(&self.items);
        rows.core.get().run(py, Call::write(options.deadline), move |client, deadline| async move {
            let batch = write_with!(open(&client)?.batch(), options).deadline(deadline.left());
            let batch = if atomic { batch.atomic() } else { batch };
            match writing.send(batch).await {
                Ok(written) => Ok(WrittenBatch(kind, written, None)),
                Err(error) if error.items::<RawKeys>().is_empty() => Err(error),
                Err(error) => {
                    Ok(WrittenBatch(kind, BatchWritten { applied: false, items: error.items() }, Some(error)))
                }
            }
        })
    }

    fn __reduce__(&self) -> PyResult<()> {
        Err(errors::cannot_be_pickled("a batch"))
    }
}
