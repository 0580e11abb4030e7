//! Connects the client of the Rust library when the first call needs it.
//!
//! All calls that wait share one attempt, and each waits for its own time. The attempt also goes on without them until the
//! `connect_deadline`. Otherwise calls whose deadlines are shorter than a handshake would never connect.

use super::call::{Call, Deadline, Limit};
use crate::errors;
use meridian::{
    client::{Builder, Client, DEADLINE_DEFAULT, Error, ErrorKind, Outcome},
    error,
};
use parking_lot::Mutex;
use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};
use tokio::{runtime, sync::watch, time::timeout};

/// The time limits that the program has given to a client.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) deadline: Option<Duration>,
    pub(super) connect_deadline: Option<Duration>,
    pub(super) refused_deadline: Option<Duration>,
}

impl Limits {
    fn of_call(&self, call: &Call) -> Duration {
        match call.limit {
            Limit::Own(time) => time,
            Limit::OfClient(least) => self.deadline.unwrap_or(DEADLINE_DEFAULT).max(least),
        }
    }

    fn of_connecting(&self) -> Duration {
        self.connect_deadline.unwrap_or(DEADLINE_DEFAULT)
    }

    /// Whether the program has set a long `connect_deadline` and no deadline at all. It wants to wait for its cluster, so the
    /// default deadline begins after connecting.
    fn is_connecting_extra(&self, call: &Call) -> bool {
        matches!(call.limit, Limit::OfClient(_)) && self.deadline.is_none() && self.of_connecting() > self.of_call(call)
    }
}

/// An attempt to connect. It has a client, which dials, as soon as the settings and the token were read.
type Attempt = watch::Receiver<Option<Result<Client, Error>>>;

/// The client of the Rust library in one process.
pub(crate) struct Link {
    builder: Builder,
    limits: Limits,
    /// The cluster of the first connection. A forked process connects anew, and must find the same one.
    cluster_id: Arc<OnceLock<String>>,
    /// Runs the tasks of the client, also if a transaction of another client is the first to need it.
    runtime: runtime::Handle,
    attempt: Mutex<Option<Attempt>>,
    client: OnceLock<Client>,
}

impl Link {
    pub(super) fn new(
        builder: Builder,
        limits: Limits,
        cluster_id: Arc<OnceLock<String>>,
        runtime: runtime::Handle,
    ) -> Self {
        Self { builder, limits, cluster_id, runtime, attempt: Mutex::default(), client: OnceLock::new() }
    }

    /// The client, once it has connected.
    pub(super) fn connected(&self) -> Option<&Client> {
        self.client.get()
    }

    pub(super) fn is_connected(&self) -> bool {
        self.client.get().is_some()
    }

    /// The id of the cluster. `None`: there is no connection yet, or the nodes have not formed a cluster.
    pub(crate) fn cluster_id(&self) -> Option<&str> {
        if self.cluster_id.get().is_none() {
            let _known_already = self.cluster_id.set(self.client.get()?.cluster_id()?);
        }
        self.cluster_id.get().map(String::as_str)
    }

    /// The error of a write that began without a connection, and whose client was closed.
    pub(super) fn error_of_closed_write(&self) -> Error {
        if self.is_connected() {
            return errors::closed();
        }
        closed_while_connecting().outcome(Outcome::NotApplied).into()
    }

    /// Returns the client, and connects first if there is none.
    pub(crate) async fn client(self: &Arc<Self>, call: Call) -> Result<(Client, Deadline), Error> {
        match self.client.get() {
            Some(client) => {
                Ok((client.clone(), Deadline { call, time: self.limits.of_call(&call), has_waited: false }))
            }
            None => Box::pin(self.connect(call)).await,
        }
    }

    async fn connect(self: &Arc<Self>, mut call: Call) -> Result<(Client, Deadline), Error> {
        let time = self.limits.of_call(&call);
        let is_extra = self.limits.is_connecting_extra(&call);
        let connected = self.wait(self.join_attempt(), call.began, if is_extra { Duration::MAX } else { time }).await;
        let client = connected.map_err(|error| call.unsent(error))?;
        if is_extra {
            call.began = Instant::now();
        }
        Ok((client, Deadline { call, time, has_waited: true }))
    }

    /// Returns the attempt under way, or begins one.
    fn join_attempt(self: &Arc<Self>) -> Attempt {
        let mut current = self.attempt.lock();
        if let Some(attempt) = &*current {
            return attempt.clone();
        }
        let (dialed, attempt) = watch::channel(None);
        *current = Some(attempt.clone());
        self.runtime.spawn(Arc::clone(self).run_attempt(dialed));
        attempt
    }

    async fn run_attempt(self: Arc<Self>, dialed: watch::Sender<Option<Result<Client, Error>>>) {
        let builder = self.cluster_id.get().into_iter().fold(self.builder.clone(), Builder::cluster_id);
        dialed.send_replace(Some(builder.dial().await));
        let _reported_by_calls = self.wait(dialed.subscribe(), Instant::now(), Duration::MAX).await;
        self.forget(&dialed.subscribe());
    }

    /// Lets the next call begin a new attempt. Calls that wait for this one keep it going.
    fn forget(&self, attempt: &Attempt) {
        let _ended = self.attempt.lock().take_if(|current| current.same_channel(attempt));
    }

    /// Waits for an attempt, at most until `time` after `began`.
    async fn wait(&self, mut attempt: Attempt, began: Instant, time: Duration) -> Result<Client, Error> {
        let dialed = match timeout(time.saturating_sub(began.elapsed()), attempt.wait_for(Option::is_some)).await {
            Ok(dialed) => dialed.ok().and_then(|dialed| dialed.clone()),
            Err(_elapsed) => {
                let message = "the deadline passed before the client could connect";
                return Err(error::Error::new(ErrorKind::DeadlineExceeded, message).into());
            }
        };
        let dialed = dialed.unwrap_or_else(|| Err(closed_while_connecting().into()));
        let client = dialed.inspect_err(|_| self.forget(&attempt))?;
        // The token's function has a limit of its own, so `connect_deadline` begins here.
        let until = Instant::now() + self.limits.of_connecting().min(time.saturating_sub(began.elapsed()));
        let refused_max = self.limits.refused_deadline.unwrap_or(Duration::MAX);
        if let Err(error) = client.wait_contact(until.into(), refused_max).await {
            // An early error is a refusal, which the attempt would repeat to later calls.
            if Instant::now() < until {
                self.forget(&attempt);
            }
            return Err(error);
        }
        let client = self.client.get_or_init(|| client).clone();
        let _remembered = self.cluster_id();
        Ok(client)
    }
}

fn closed_while_connecting() -> error::Error {
    error::Error::new(ErrorKind::Unreachable, "the client was closed before it had connected")
}
