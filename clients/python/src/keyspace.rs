//! The operations on the rows of a keyspace.
//!
//! Each method reads its arguments, builds the operation of the Rust library, and has the client run it. The Python
//! classes in `meridian_kv` document them.

use crate::{
    arguments::{
        Condition, Expiry, KeyKind, Range, ReadManyOptions, ReadOptions, Seconds, WriteOptions, is_single,
        read_many_with, read_with, to_bytes, write_with,
    },
    client::{Call, Core},
    errors::{self, value_error},
    messages::Message,
    output::{ReadPage, ReadRow, ReadRows, WrittenRow},
    scan::{self, Pages, ScanOptions},
    watch::{self, Changes, WatchOptions},
};
use bytes::Bytes;
use meridian::{
    client::{Client, Error, ErrorKind, Expected, Keyspace},
    error, key,
};
use pyo3::{exceptions::PyTypeError, prelude::*};

/// A keyspace with keys of one kind.
#[pyclass(frozen)]
pub(crate) struct Rows {
    pub(crate) core: Py<Core>,
    pub(crate) name: String,
    pub(crate) kind: KeyKind,
}

impl Rows {
    pub(crate) fn keys(&self, keys: &Bound<'_, PyAny>) -> PyResult<Vec<Bytes>> {
        if is_single(keys) {
            let message = format!("expected several keys, such as a list, not {}", keys.get_type().name()?);
            return Err(PyTypeError::new_err(message));
        }
        keys.try_iter()?.map(|key| self.kind.key(&key?)).collect()
    }

    /// Makes the handle of the Rust library, when there is a client. Fails if the keyspace has keys of the other kind.
    pub(crate) fn opener(&self) -> impl FnOnce(&Client) -> Result<Keyspace, Error> + Clone + Send + Sync + use<> {
        let (name, kind) = (self.name.clone(), self.kind);
        move |client: &Client| {
            if kind == KeyKind::Integers && client.has_integer_keys(&name) == Some(false) {
                let message = format!("the keys of the keyspace {name:?} are bytes; open it with client.keyspace()");
                return Err(error::Error::new(ErrorKind::KeyOutOfDomain, message).into());
            }
            Ok(client.keyspace(name))
        }
    }
}

fn read_infos<M>(reads: Vec<M>) -> Vec<Message<M>> {
    reads.into_iter().map(|read| Message("ReadInfo", read)).collect()
}

#[pymethods]
impl Rows {
    #[new]
    fn new(core: Py<Core>, name: String, has_integers: bool) -> PyResult<Self> {
        if name.is_empty() {
            return Err(value_error("the name of the keyspace is empty; leave it out for the keyspace \"default\""));
        }
        Ok(Self { core, name, kind: if has_integers { KeyKind::Integers } else { KeyKind::Bytes } })
    }

    fn get(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        options: ReadOptions,
        confirm_absent: Option<bool>,
    ) -> PyResult<Py<PyAny>> {
        let (open, kind, key) = (self.opener(), self.kind, self.kind.key(key)?);
        self.core.get().run(py, Call::read(options.deadline), move |client, deadline| async move {
            let get = read_with!(open(&client)?.get(key), options).deadline(deadline.left());
            let get = if let Some(confirm) = confirm_absent { get.confirm_absent(confirm) } else { get };
            Ok(get.await?.map(|row| ReadRow(kind, row)))
        })
    }

    fn get_with_info(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        options: ReadOptions,
        confirm_absent: Option<bool>,
    ) -> PyResult<Py<PyAny>> {
        let (open, kind, key) = (self.opener(), self.kind, self.kind.key(key)?);
        self.core.get().run(py, Call::read(options.deadline), move |client, deadline| async move {
            let get = read_with!(open(&client)?.get(key), options).deadline(deadline.left());
            let get = if let Some(confirm) = confirm_absent { get.confirm_absent(confirm) } else { get };
            let (row, info) = get.with_info().await?;
            Ok((row.map(|row| ReadRow(kind, row)), Message("ReadInfo", info)))
        })
    }

    fn get_with_expiry(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        options: ReadOptions,
        confirm_absent: Option<bool>,
    ) -> PyResult<Py<PyAny>> {
        let (open, kind, key) = (self.opener(), self.kind, self.kind.key(key)?);
        self.core.get().run(py, Call::read(options.deadline), move |client, deadline| async move {
            let get = read_with!(open(&client)?.get(key), options).deadline(deadline.left());
            let get = if let Some(confirm) = confirm_absent { get.confirm_absent(confirm) } else { get };
            let found = get.with_expiry().await?;
            Ok(found.map(|(row, expiry)| (ReadRow(kind, row), (expiry.at_unix_ms, expiry.lease))))
        })
    }

    fn get_many(&self, py: Python<'_>, keys: &Bound<'_, PyAny>, options: ReadManyOptions) -> PyResult<Py<PyAny>> {
        let open = self.opener();
        let kind = self.kind;
        let keys = self.keys(keys)?;
        self.core.get().run(py, Call::read(options.read.deadline), move |client, deadline| async move {
            let rows = read_many_with!(open(&client)?.get_many(keys), options).deadline(deadline.left()).await?;
            Ok(rows.into_iter().map(|row| row.map(|row| ReadRow(kind, row))).collect::<Vec<_>>())
        })
    }

    fn get_many_with_info(
        &self,
        py: Python<'_>,
        keys: &Bound<'_, PyAny>,
        options: ReadManyOptions,
    ) -> PyResult<Py<PyAny>> {
        let open = self.opener();
        let kind = self.kind;
        let keys = self.keys(keys)?;
        self.core.get().run(py, Call::read(options.read.deadline), move |client, deadline| async move {
            let get = read_many_with!(open(&client)?.get_many(keys), options).deadline(deadline.left());
            let (rows, reads) = get.with_info().await?;
            let rows: Vec<_> = rows.into_iter().map(|row| row.map(|row| ReadRow(kind, row))).collect();
            Ok((rows, read_infos(reads)))
        })
    }

    /// The page tokens of the parts of a scan.
    fn split(
        &self,
        py: Python<'_>,
        scan: ScanOptions<'_>,
        options: ReadManyOptions,
        parts: usize,
    ) -> PyResult<Py<PyAny>> {
        let call = Call::read(options.read.deadline);
        let (open, scan) = (self.opener(), scan::prepare(self.kind, scan, options)?);
        self.core.get().run(py, call, move |client, deadline| async move {
            scan(&open(&client)?).deadline(deadline.left()).tokens_of_parts(parts).await
        })
    }

    fn count(&self, py: Python<'_>, range: Range<'_>, options: ReadManyOptions) -> PyResult<Py<PyAny>> {
        let (open, range) = (self.opener(), self.kind.range(&range)?);
        self.core.get().run(py, Call::read(options.read.deadline), move |client, deadline| async move {
            read_many_with!(open(&client)?.count(range), options).deadline(deadline.left()).await
        })
    }

    fn count_with_info(&self, py: Python<'_>, range: Range<'_>, options: ReadManyOptions) -> PyResult<Py<PyAny>> {
        let open = self.opener();
        let range = self.kind.range(&range)?;
        self.core.get().run(py, Call::read(options.read.deadline), move |client, deadline| async move {
            let count = read_many_with!(open(&client)?.count(range), options).deadline(deadline.left());
            let (count, reads) = count.with_info().await?;
            Ok((count, read_infos(reads)))
        })
    }

    fn count_prefix(
        &self,
        py: Python<'_>,
        prefix: &Bound<'_, PyAny>,
        range: Range<'_>,
        options: ReadManyOptions,
    ) -> PyResult<Py<PyAny>> {
        let open = self.opener();
        let prefix = self.kind.prefix(prefix)?;
        let range = self.kind.range(&range)?;
        self.core.get().run(py, Call::read(options.read.deadline), move |client, deadline| async move {
            read_many_with!(open(&client)?.count(range).prefix(prefix), options).deadline(deadline.left()).await
        })
    }

    fn put(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        condition: Condition,
        expiry: Expiry,
        return_previous: bool,
        options: WriteOptions,
    ) -> PyResult<Py<PyAny>> {
        let (open, kind, key, value) = (self.opener(), self.kind, self.kind.key(key)?, to_bytes(value)?);
        self.core.get().run(py, Call::write(options.deadline), move |client, deadline| async move {
            let put = write_with!(open(&client)?.put(key, value), options).deadline(deadline.left());
            let put = if let Some(condition) = condition.0 { put.when(condition) } else { put };
            let put = expiry.applied_to(put);
            let put = if return_previous { put.return_previous() } else { put };
            Ok(WrittenRow(kind, put.await?))
        })
    }

    fn touch(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        condition: Condition,
        expiry: Expiry,
        options: WriteOptions,
    ) -> PyResult<Py<PyAny>> {
        let (open, kind, key) = (self.opener(), self.kind, self.kind.key(key)?);
        if matches!(expiry, Expiry::Never) {
            return Err(value_error("give ttl or lease; a put without them makes a row stay"));
        }
        self.core.get().run(py, Call::write(options.deadline), move |client, deadline| async move {
            let touch = expiry.applied_to(write_with!(open(&client)?.touch(key), options).deadline(deadline.left()));
            let touch = if let Some(condition) = condition.0 { touch.when(condition) } else { touch };
            Ok(WrittenRow(kind, touch.await?))
        })
    }

    /// The start and the end of the keys that begin with a prefix.
    fn range_of_prefix(&self, prefix: &Bound<'_, PyAny>) -> PyResult<(Vec<u8>, Option<Vec<u8>>)> {
        let prefix = self.kind.prefix(prefix)?;
        Ok((prefix.to_vec(), key::prefix_end(&prefix).map(Vec::from)))
    }

    fn delete(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        condition: Condition,
        must_exist: bool,
        return_previous: bool,
        options: WriteOptions,
    ) -> PyResult<Py<PyAny>> {
        let (open, kind, key) = (self.opener(), self.kind, self.kind.key(key)?);
        self.core.get().run(py, Call::write(options.deadline), move |client, deadline| async move {
            let delete = write_with!(open(&client)?.delete(key), options).deadline(deadline.left());
            let delete = if let Some(condition) = condition.0 { delete.when(condition) } else { delete };
            let delete = if must_exist { delete.must_exist() } else { delete };
            let delete = if return_previous { delete.return_previous() } else { delete };
            Ok(WrittenRow(kind, delete.await?))
        })
    }

    /// Sets the row to `value`, or deletes it if there is none. `expected` is the value before; `None`: no row.
    fn compare_and_set(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        expected: Option<Bound<'_, PyAny>>,
        value: Option<Bound<'_, PyAny>>,
        return_previous: bool,
        options: WriteOptions,
    ) -> PyResult<Py<PyAny>> {
        let (open, kind, key) = (self.opener(), self.kind, self.kind.key(key)?);
        let expected = expected.map_or(Ok(Expected::Absent), |value| to_bytes(&value).map(Expected::Value))?;
        let value = value.map(|value| to_bytes(&value)).transpose()?;
        self.core.get().run(py, Call::write(options.deadline), move |client, deadline| async move {
            let rows = open(&client)?;
            let write = match value {
                Some(value) => rows.compare_and_set(key, expected, value),
                None => rows.compare_and_delete(key, expected),
            };
            let write = write_with!(write, options).deadline(deadline.left());
            let write = if return_previous { write.return_previous() } else { write };
            Ok(WrittenRow(kind, write.await?))
        })
    }

    fn increment(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        delta: i64,
        ttl: Option<Seconds>,
        return_previous: bool,
        options: WriteOptions,
    ) -> PyResult<Py<PyAny>> {
        let (open, kind, key) = (self.opener(), self.kind, self.kind.key(key)?);
        self.core.get().run(py, Call::write(options.deadline), move |client, deadline| async move {
            let increment = write_with!(open(&client)?.increment(key, delta), options).deadline(deadline.left());
            let increment = if let Some(Seconds(ttl)) = ttl { increment.ttl(ttl) } else { increment };
            let increment = if return_previous { increment.return_previous() } else { increment };
            Ok(WrittenRow(kind, increment.await?))
        })
    }

    fn delete_range(
        &self,
        py: Python<'_>,
        range: Range<'_>,
        each_partition: bool,
        options: WriteOptions,
    ) -> PyResult<Py<PyAny>> {
        let (open, range) = (self.opener(), self.kind.range(&range)?);
        self.core.get().run(py, Call::write(options.deadline), move |client, deadline| async move {
            let delete = write_with!(open(&client)?.delete_range(range), options).deadline(deadline.left());
            if each_partition { delete.each_partition().await } else { delete.await }
        })
    }

    /// Reads all rows of a range at once.
    fn scan(&self, py: Python<'_>, scan: ScanOptions<'_>, options: ReadManyOptions) -> PyResult<Py<PyAny>> {
        let call = Call::read(options.read.deadline);
        let (open, kind, begin) = (self.opener(), self.kind, scan::prepare(self.kind, scan, options)?);
        self.core.get().run(py, call, move |client, deadline| async move {
            Ok(ReadRows(kind, scan::all(begin(&open(&client)?), deadline).await?))
        })
    }

    /// Reads one page of a range.
    fn page(&self, py: Python<'_>, scan: ScanOptions<'_>, options: ReadManyOptions) -> PyResult<Py<PyAny>> {
        let call = Call::read(options.read.deadline);
        let (open, kind, begin) = (self.opener(), self.kind, scan::prepare(self.kind, scan, options)?);
        self.core.get().run(py, call, move |client, deadline| async move {
            Ok(ReadPage(kind, begin(&open(&client)?).deadline(deadline.left()).page().await?))
        })
    }

    /// Begins to read a range page by page.
    fn pages(&self, scan: ScanOptions<'_>, options: ReadManyOptions) -> PyResult<Pages> {
        let deadline = options.read.deadline;
        let (open, begin) = (self.opener(), scan::prepare(self.kind, scan, options)?);
        Ok(Pages::new(self.core.get().handle()?, self.kind, deadline, move |client| {
            open(client).map(|rows| begin(&rows))
        }))
    }

    /// Prepares to follow the changes of a range.
    fn watch(&self, py: Python<'_>, watch: WatchOptions<'_>) -> PyResult<Changes> {
        let (open, begin) = (self.opener(), watch::prepare(self.kind, watch)?);
        Changes::new(self.core.clone_ref(py), self.kind, move |client| {
            open.clone()(client).map(|rows| begin.clone()(&rows))
        })
    }

    fn __reduce__(&self) -> PyResult<()> {
        Err(errors::cannot_be_pickled("a keyspace or a scan"))
    }
}
