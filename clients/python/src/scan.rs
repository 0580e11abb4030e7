//! Scans, and the pages that they fetch one after the other.

use crate::{
    arguments::{KeyKind, Range, ReadManyOptions, read_many_with, to_bytes, to_prefix},
    client::{Call, Deadline, Handle},
    errors,
    output::ReadPage,
    process::OfProcess,
};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use meridian::client::{Client, Error, Keyspace, Page, RawKeys, Row, Scan};
use pyo3::prelude::*;
use std::{pin::Pin, sync::Arc, time::Duration};
use tokio::sync::Mutex;

/// What a scan reads: a range and a prefix; then whether it is reversed, its limit, whether only keys are returned, rows
/// per page, the token of the first page, whether partitions that do not answer are left out, the offset, and the delimiter.
pub(crate) type ScanOptions<'py> = (
    Range<'py>,
    Option<Bound<'py, PyAny>>,
    bool,
    Option<u64>,
    bool,
    Option<u32>,
    Option<Bound<'py, PyAny>>,
    bool,
    i128,
    Option<Bound<'py, PyAny>>,
);

/// Returns the function that makes the scan.
pub(crate) fn prepare(
    kind: KeyKind,
    scan: ScanOptions<'_>,
    options: ReadManyOptions,
) -> PyResult<impl FnOnce(&Keyspace) -> Scan<RawKeys> + Send + use<>> {
    let (range, prefix, reverse, limit, keys_only, page_rows, page_token, skip_unavailable, offset, delimiter) = scan;
    let range = kind.range(&range)?;
    let prefix = prefix.map(|prefix| to_prefix(&prefix)).transpose()?;
    let page_token = page_token.map(|token| to_bytes(&token)).transpose()?;
    let offset = u64::try_from(offset)
        .map_err(|_| errors::value_error(format!("the offset {offset} is not an integer from 0 to 2^64 - 1")))?;
    let delimiter = delimiter.map(|delimiter| to_bytes(&delimiter)).transpose()?;
    Ok(move |rows: &Keyspace| {
        let scan = rows.scan(range).prefix(prefix.unwrap_or_default());
        let scan = scan.offset(offset).delimiter(delimiter.unwrap_or_default());
        let mut scan = read_many_with!(scan, &options);
        if let Some(deadline) = options.read.deadline {
            scan = scan.deadline(deadline);
        }
        if reverse {
            scan = scan.reverse();
        }
        if let Some(limit) = limit {
            scan = scan.limit(limit);
        }
        if keys_only {
            scan = scan.keys_only();
        }
        if let Some(rows) = page_rows {
            scan = scan.page_rows(rows);
        }
        if let Some(token) = page_token {
            scan = scan.page_token(token);
        }
        if skip_unavailable { scan.skip_unavailable() } else { scan }
    })
}

/// Reads all rows. `deadline` is that of the first page.
pub(crate) async fn all(scan: Scan<RawKeys>, deadline: Deadline) -> Result<Vec<Row<RawKeys>>, Error> {
    let read = async {
        let mut pages = scan.again().pages();
        let Some(Page { mut rows, .. }) = deadline.limit(pages.try_next()).await? else { return Ok(Vec::new()) };
        while let Some(page) = pages.try_next().await? {
            rows.extend(page.rows);
        }
        Ok(rows)
    };
    match read.await {
        Err(error) => scan.restart_after(error).await,
        rows => rows,
    }
}

type PageStream = Pin<Box<dyn Stream<Item = Result<Page<RawKeys>, Error>> + Send>>;

type MakeScan = Box<dyn FnOnce(&Client) -> Result<Scan<RawKeys>, Error> + Send>;

enum State {
    New(MakeScan),
    Begun(PageStream),
    Over,
}

/// The pages of one scan. Each is fetched when it is asked for.
#[pyclass(frozen)]
pub(crate) struct Pages {
    handle: Handle,
    kind: KeyKind,
    /// The time for each page, if it is not that of the client.
    deadline: Option<Duration>,
    state: OfProcess<Arc<Mutex<State>>>,
}

impl Pages {
    pub(crate) fn new(
        handle: Handle,
        kind: KeyKind,
        deadline: Option<Duration>,
        begin: impl FnOnce(&Client) -> Result<Scan<RawKeys>, Error> + Send + 'static,
    ) -> Self {
        let state = OfProcess::new(Arc::new(Mutex::new(State::New(Box::new(begin)))));
        Self { handle, kind, deadline, state }
    }
}

#[pymethods]
impl Pages {
    /// The next page; `None` after the last one.
    fn next(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let (kind, state) = (self.kind, Arc::clone(self.state.get().ok_or_else(errors::is_of_parent)?));
        self.handle.run(py, Call::read(self.deadline), move |client, deadline| async move {
            let mut state = state.lock().await;
            let mut pages = match std::mem::replace(&mut *state, State::Over) {
                State::New(begin) => begin(&client)?.pages().boxed(),
                State::Begun(pages) => pages,
                State::Over => return Ok(None),
            };
            let Some(page) = deadline.limit(pages.try_next()).await? else { return Ok(None) };
            *state = State::Begun(pages);
            Ok(Some(ReadPage(kind, page)))
        })
    }
}
