//! Watches, and the changes that they return one after the other.
//!
//! A change stays in the stream until Python takes it, and to take it needs no wait. So a task that is cancelled while it
//! waits loses no change, and the token always belongs to the last change that the program has seen.

use crate::{
    arguments::{KeyKind, Range, Seconds, to_bytes},
    client::Handle,
    errors,
    output::{Output as _, ReadRow},
    process::OfProcess,
};
use meridian::client::{Client, Error, Event, Events, Keyspace, Watch};
use parking_lot::Mutex;
use pyo3::{prelude::*, types::PyBytes};
use std::{
    future::{Future, poll_fn},
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
};

/// What a watch follows: a range or a prefix; then a token to continue from, whether the row before each change is wanted,
/// whether only keys are, and whether the changes are ordered.
pub(crate) type WatchOptions<'py> =
    (Range<'py>, Option<Bound<'py, PyAny>>, Option<Bound<'py, PyAny>>, bool, bool, bool);

/// Returns the function that makes the watch.
pub(crate) fn prepare(
    kind: KeyKind,
    watch: WatchOptions<'_>,
) -> PyResult<impl FnOnce(&Keyspace) -> Watch + Send + use<>> {
    let (range, prefix, token, previous, keys_only, ordered) = watch;
    let range = kind.range(&range)?;
    let prefix = prefix.map(|prefix| to_bytes(&prefix)).transpose()?;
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
        if keys_only { watch.keys_only() } else { watch }
    })
}

/// The changes of one watch.
#[pyclass(frozen)]
pub(crate) struct Changes {
    handle: Handle,
    kind: KeyKind,
    state: OfProcess<Arc<Shared>>,
}

struct Shared {
    /// Held by the one who waits. The stream can wake only one.
    turn: tokio::sync::Mutex<()>,
    /// Locked for moments only, so that changes and the token can be taken while another thread waits.
    stream: Mutex<Stream>,
}

/// What follows the rows, once there is a client.
struct Stream {
    begin: Option<Box<dyn FnOnce(&Client) -> Result<Watch, Error> + Send>>,
    events: Option<Events>,
}

/// Polls for something that a stream waits for.
type PollUntil = fn(&mut Events, &mut Context<'_>) -> Poll<Result<(), Error>>;

impl Shared {
    async fn wait(&self, client: &Client, until: PollUntil) -> Result<(), Error> {
        let _turn = self.turn.lock().await;
        poll_fn(|context| {
            let Stream { begin, events } = &mut *self.stream.lock();
            if let Some(begin) = begin.take() {
                *events = Some(begin(client)?.events());
            }
            events.as_mut().map_or(Poll::Ready(Ok(())), |events| until(events, context))
        })
        .await
    }
}

impl Changes {
    pub(crate) fn new(
        handle: Handle,
        kind: KeyKind,
        begin: impl FnOnce(&Client) -> Result<Watch, Error> + Send + 'static,
    ) -> Self {
        let stream = Stream { begin: Some(Box::new(begin)), events: None };
        let shared = Shared { turn: tokio::sync::Mutex::default(), stream: Mutex::new(stream) };
        Self { handle, kind, state: OfProcess::new(Arc::new(shared)) }
    }

    fn shared(&self) -> PyResult<&Arc<Shared>> {
        self.state.get().ok_or_else(errors::is_of_parent)
    }

    fn to_python<'py>(&self, py: Python<'py>, change: Event) -> PyResult<Change<'py>> {
        let Event { key, version, value, previous, .. } = change;
        let previous = previous.map(|row| ReadRow(self.kind, row).into_python(py)).transpose()?;
        Ok((self.kind.to_python(py, &key)?, version, value.map(|value| PyBytes::new(py, &value)), previous))
    }

    /// Waits, for at most `timeout`. Returns false if that was not enough.
    fn wait(&self, py: Python<'_>, timeout: Option<Seconds>, until: PollUntil) -> PyResult<Py<PyAny>> {
        let shared = Arc::clone(self.shared()?);
        self.handle.run_until_cancelled(py, move |client| async move {
            let wait = shared.wait(&client, until);
            match timeout {
                None => wait.await.map(|()| true),
                Some(Seconds(time)) => {
                    tokio::time::timeout(time, wait).await.map_or(Ok(false), |done| done.map(|()| true))
                }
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

    /// The next change, if it has come already, as a tuple: key, version, value, and the row before.
    fn take<'py>(&self, py: Python<'py>) -> PyResult<Option<Change<'py>>> {
        let change = self.shared()?.stream.lock().events.as_mut().and_then(Events::next_ready);
        let Some(change) = change else { return Ok(None) };
        self.to_python(py, change.map_err(|error| errors::to_python(py, &error))?).map(Some)
    }

    /// The same for the next change and those behind it with the same version.
    fn take_group<'py>(&self, py: Python<'py>) -> PyResult<Vec<Change<'py>>> {
        let group = self.shared()?.stream.lock().events.as_mut().map_or(Ok(Vec::new()), Events::next_ready_group);
        let group = group.map_err(|error| errors::to_python(py, &error))?;
        group.into_iter().map(|change| self.to_python(py, change)).collect()
    }

    /// Where to continue after the last change that was taken. `None` before the watch has begun.
    #[getter]
    fn token<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyBytes>>> {
        let token = self.shared()?.stream.lock().events.as_ref().and_then(Events::token);
        Ok(token.map(|token| PyBytes::new(py, &token)))
    }
}

type Change<'py> = (Py<PyAny>, u64, Option<Bound<'py, PyBytes>>, Option<Py<PyAny>>);
