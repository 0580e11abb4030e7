//! Makes an event loop call a function. Any thread can ring, without waiting for the interpreter.

use parking_lot::Mutex;
use pyo3::{intern, prelude::*};
#[cfg(unix)]
use std::{
    io::{Read as _, Write as _},
    os::{fd::AsRawFd as _, unix::net::UnixStream},
};
use std::{
    sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    thread,
    time::Duration,
};

/// The thread of a bell looks this often whether its event loop was closed.
const LOOK_EVERY: Duration = Duration::from_secs(1);

pub(super) enum Bell {
    /// The event loop watches a socket.
    #[cfg(unix)]
    Socket { watched: UnixStream, rung: UnixStream },
    /// For event loops without `add_reader`, such as that of Windows: a thread uses `call_soon_threadsafe` until the sender is gone.
    Thread(Mutex<Option<SyncSender<()>>>),
}

impl Bell {
    pub(super) fn new(event_loop: &Bound<'_, PyAny>, function: Py<PyAny>) -> PyResult<Self> {
        #[cfg(unix)]
        match Self::with_socket(event_loop, &function) {
            Err(error) if error.is_instance_of::<pyo3::exceptions::PyNotImplementedError>(event_loop.py()) => {}
            made => return made,
        }

        let (sender, rings) = sync_channel(1);
        let event_loop = event_loop.clone().unbind();
        thread::Builder::new().name("meridian-bell".to_owned()).spawn(move || relay(&rings, &event_loop, &function))?;
        Ok(Self::Thread(Mutex::new(Some(sender))))
    }

    #[cfg(unix)]
    fn with_socket(event_loop: &Bound<'_, PyAny>, function: &Py<PyAny>) -> PyResult<Self> {
        let (watched, rung) = UnixStream::pair()?;
        watched.set_nonblocking(true)?;
        rung.set_nonblocking(true)?;

        event_loop.call_method1(intern!(event_loop.py(), "add_reader"), (watched.as_raw_fd(), function))?;
        Ok(Self::Socket { watched, rung })
    }

    /// If the socket or the channel is full, the event loop has enough rings to wake up. If it is closed, nobody waits.
    pub(super) fn ring(&self) {
        match self {
            #[cfg(unix)]
            Self::Socket { rung, .. } => {
                let _ = (&*rung).write(&[1]);
            }
            Self::Thread(sender) => {
                let _ = sender.lock().as_ref().map(|sender| sender.try_send(()));
            }
        }
    }

    /// The function must call this before it looks for its work.
    pub(super) fn clear(&self) {
        #[cfg(unix)]
        if let Self::Socket { watched, .. } = self {
            let mut rings = [0; 64];
            while (&*watched).read(&mut rings).is_ok_and(|count| count == rings.len()) {}
        }
    }

    /// Lets go of the function.
    #[cfg_attr(not(unix), expect(unused_variables, reason = "the event loop knows only a socket"))]
    pub(super) fn remove(&self, event_loop: &Bound<'_, PyAny>) -> PyResult<()> {
        match self {
            #[cfg(unix)]
            Self::Socket { watched, .. } => {
                event_loop.call_method1(intern!(event_loop.py(), "remove_reader"), (watched.as_raw_fd(),))?;
            }
            Self::Thread(sender) => *sender.lock() = None,
        }
        Ok(())
    }
}

/// Passes rings on, until the bell is removed, the event loop is closed, or Python ends.
fn relay(rings: &Receiver<()>, event_loop: &Py<PyAny>, function: &Py<PyAny>) {
    loop {
        let has_rung = match rings.recv_timeout(LOOK_EVERY) {
            Ok(()) => true,
            Err(RecvTimeoutError::Timeout) => false,
            Err(RecvTimeoutError::Disconnected) => return,
        };

        let is_closed = Python::try_attach(|py| {
            if has_rung {
                event_loop.call_method1(py, intern!(py, "call_soon_threadsafe"), (function,))?;
            }
            event_loop.call_method0(py, intern!(py, "is_closed"))?.is_truthy(py)
        });
        if !matches!(is_closed, Some(Ok(false))) {
            return;
        }
    }
}
