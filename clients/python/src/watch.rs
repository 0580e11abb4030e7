//! Watches, and the changes that they return one after the other.
//!
//! A change stays in the stream until Python takes it, and to take it needs no wait. So a task that is cancelled while it
//! waits loses no change, and the token always belongs to the last change that the program has seen.

use crate::{
    arguments::{KeyKind, Range, Seconds, to_bytes, to_prefix},
    client::{Call, Core, Deadline, Link},
    errors,
    output::{Output as _, ReadRow},
    process::OfProcess,
};
use bytes::Bytes;
use futures_util::future::{Either, select};
use meridian::client::{Client, Error, Event, Events, Keyspace, Running, Watch};
use parking_lot::Mutex;
use pyo3::{exceptions::PyRuntimeError, prelude::*, types::PyBytes};
use std::{
    future::{Future, poll_fn},
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{sync::Semaphore, time::timeout};

/// What a watch follows: a range or a prefix; then a token to continue from, whether the row before each change is wanted,
/// whether only keys are, and the options `ordered` and `unordered`.
pub(crate) type WatchOptions<'py> =
    (Range<'py>, Option<Bound<'py, PyAny>>, Option<Bound<'py, PyAny>>, bool, bool, bool, bool);

/// Returns the function that makes the watch.
pub(crate) fn prepare(
    kind: KeyKind,
    watch: WatchOptions<'_>,
) -> PyResult<impl FnOnce(&Keyspace) -> Watch + Clone + Send + Sync + use<>> {
    let (range, prefix, token, previous, keys_only, ordered, unordered) = watch;
    let range = kind.range(&range)?;
    let prefix = prefix.map(|prefix| to_prefix(&prefix)).transpose()?;
    let token = token.map(|token| to_bytes(&token)).transpose()?;
    Ok(move |rows: &Keyspace| {
        let mut watch = match prefix {
            Some(prefix) => rows.watch_prefix(prefix),
            None => rows.watch(range),
        };
        if let Some(token) = token {
            watch = watch.from(token);
        }
        if previous {
            watch = watch.previous();
        }
        if ordered {
            watch = watch.ordered();
        }
        if unordered {
            watch = watch.unordered();
        }
        if keys_only { watch.keys_only() } else { watch }
    })
}

/// Makes the watch of the Rust library, once there is a client.
type Begin = Arc<dyn Fn(&Client) -> Result<Watch, Error> + Send + Sync>;

/// The changes of one watch.
#[pyclass(frozen)]
pub(crate) struct Changes {
    core: Py<Core>,
    kind: KeyKind,
    begin: Begin,
    /// `None` before the first wait, so that a forked process can begin the watch. Locked only while Python is attached.
    state: Mutex<Option<OfProcess<Arc<Shared>>>>,
}

struct Shared {
    /// Held by the one who waits. The stream can wake only one. It has the wait for a connection, which goes on across short
    /// waits, so that one of them reports its error.
    turn: tokio::sync::Mutex<Option<Running<(Client, Deadline)>>>,
    /// Locked for moments only, so that changes and the token can be taken while another thread waits.
    stream: Mutex<Stream>,
    /// Has no permits. Closing it wakes those who wait.
    closed: Semaphore,
}

enum Stream {
    New,
    Begun(Box<Events>),
    /// Has the last token.
    Closed(Option<Bytes>),
}

/// Polls for something that a stream waits for.
type PollUntil = fn(&mut Events, &mut Context<'_>) -> Poll<Result<(), Error>>;

impl Stream {
    fn token(&self) -> Option<Bytes> {
        match self {
            Self::New => None,
            Self::Begun(events) => events.token(),
            Self::Closed(token) => token.clone(),
        }
    }
}

impl Shared {
    fn new() -> Arc<Self> {
        let stream = Mutex::new(Stream::New);
        Arc::new(Self { turn: tokio::sync::Mutex::default(), stream, closed: Semaphore::new(0) })
    }

    async fn wait(&self, link: Arc<Link>, begin: &Begin, until: PollUntil) -> Result<(), Error> {
        let mut turn = self.turn.lock().await;
        let connected = turn.get_or_insert_with(|| Box::pin(async move { link.client(Call::unlimited()).await })).await;
        *turn = None;
        let (client, _deadline) = connected?;
        poll_fn(|context| {
            let stream = &mut *self.stream.lock();
            if matches!(stream, Stream::New) {
                *stream = Stream::Begun(Box::new(begin(&client)?.events()));
            }
            match stream {
                Stream::Begun(events) => until(events, context),
                Stream::New | Stream::Closed(_) => Poll::Ready(Ok(())),
            }
        })
        .await
    }
}

impl Changes {
    /// Fails if the client is closed.
    pub(crate) fn new(
        core: Py<Core>,
        kind: KeyKind,
        begin: impl Fn(&Client) -> Result<Watch, Error> + Send + Sync + 'static,
    ) -> PyResult<Self> {
        core.get().handle()?;
        Ok(Self { core, kind, begin: Arc::new(begin), state: Mutex::default() })
    }

    /// The state of the watch, which belongs to this process from now on.
    fn shared(&self) -> PyResult<Arc<Shared>> {
        let mut state = self.state.lock();
        state.get_or_insert_with(|| OfProcess::new(Shared::new())).get().cloned().ok_or_else(errors::is_of_parent)
    }

    /// Uses the stream, without beginning the watch.
    fn with_stream<T>(&self, action: impl FnOnce(&mut Stream) -> T) -> PyResult<T> {
        match &*self.state.lock() {
            None => Ok(action(&mut Stream::New)),
            Some(shared) => Ok(action(&mut shared.get().ok_or_else(errors::is_of_parent)?.stream.lock())),
        }
    }

    /// Uses the changes that have come. `None`: the watch has not begun, or is closed.
    fn with_events<T>(&self, action: impl FnOnce(&mut Events) -> T) -> PyResult<Option<T>> {
        self.with_stream(|stream| if let Stream::Begun(events) = stream { Some(action(events)) } else { None })
    }

    fn to_python<'py>(&self, py: Python<'py>, change: Event) -> PyResult<Change<'py>> {
        let Event { key, version, value, previous, .. } = change;
        let previous = previous.map(|row| ReadRow(self.kind, row).into_python(py)).transpose()?;
        Ok((self.kind.to_python(py, &key)?, version, value.map(|value| PyBytes::new(py, &value)), previous))
    }

    /// Waits until the condition holds, the time has passed, or the watch is closed. The time includes connecting.
    fn wait(&self, py: Python<'_>, time: Option<Seconds>, until: PollUntil) -> PyResult<Py<PyAny>> {
        let shared = self.shared()?;
        if shared.closed.is_closed() {
            return Err(PyRuntimeError::new_err("the watch is closed"));
        }
        let handle = self.core.get().handle()?;
        let link = handle.link()?;
        let begin = Arc::clone(&self.begin);
        let time = time.map_or(Duration::MAX, |Seconds(time)| time);
        handle.wait(py, async move {
            let wait = pin!(timeout(time, shared.wait(link, &begin, until)));
            match select(wait, pin!(shared.closed.acquire())).await {
                Either::Left((Ok(result), _)) => result,
                Either::Left((Err(_), _)) | Either::Right(_) => Ok(()),
            }
        })
    }
}

#[pymethods]
impl Changes {
    /// Waits until the watch has begun.
    fn begin(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.wait(py, None, |events, context| pin!(events.started()).poll(context))
    }

    /// Waits until `take` has a change.
    fn ready(&self, py: Python<'_>, timeout: Option<Seconds>) -> PyResult<Py<PyAny>> {
        self.wait(py, timeout, |events, context| pin!(events.ready()).poll(context))
    }

    /// Waits until `take_group` has changes.
    fn group_ready(&self, py: Python<'_>, timeout: Option<Seconds>) -> PyResult<Py<PyAny>> {
        self.wait(py, timeout, |events, context| pin!(events.group_ready()).poll(context))
    }

    /// The next change, if it has come already, as a tuple: key, version, value, and the row before.
    fn take<'py>(&self, py: Python<'py>) -> PyResult<Option<Change<'py>>> {
        let change = self.with_events(Events::next_ready)?.flatten();
        let Some(change) = change else { return Ok(None) };
        self.to_python(py, change.map_err(|error| errors::to_python(py, &error))?).map(Some)
    }

    /// The same for the next change and those behind it with the same version.
    fn take_group<'py>(&self, py: Python<'py>) -> PyResult<Vec<Change<'py>>> {
        let group = self.with_events(Events::next_ready_group)?.unwrap_or(Ok(Vec::new()));
        let group = group.map_err(|error| errors::to_python(py, &error))?;
        group.into_iter().map(|change| self.to_python(py, change)).collect()
    }

    /// Where to continue after the last change that was taken. `None` before the watch has begun.
    #[getter]
    fn token<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyBytes>>> {
        Ok(self.with_stream(|stream| stream.token())?.map(|token| PyBytes::new(py, &token)))
    }

    #[getter]
    fn is_closed(&self) -> PyResult<bool> {
        self.with_stream(|stream| matches!(stream, Stream::Closed(_)))
    }

    fn close(&self) {
        // A forked process leaves the watch of its parent alone.
        let Ok(shared) = self.shared() else { return };
        let mut stream = shared.stream.lock();
        *stream = Stream::Closed(stream.token());
        shared.closed.close();
    }

    fn __reduce__(&self) -> PyResult<()> {
        Err(errors::cannot_be_pickled("a watch"))
    }
}

type Change<'py> = (Py<PyAny>, u64, Option<Bound<'py, PyBytes>>, Option<Py<PyAny>>);
