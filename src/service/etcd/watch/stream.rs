//! A stream of watches: takes the requests of its client, and serves the watches whenever one of their keys has changed.
//!
//! The stream has no task of its own. It reads events only when the client has taken the earlier ones, so a slow client costs no
//! memory: its watches fall behind, and at worst end as compacted.

use super::watches::Watches;
use crate::etcd::{
    health::NO_LEADER_MAX,
    relay::CheckedRequest,
    replica::{Replica, store_of},
    service::{Etcd, wait_for_writes},
};
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use meridian_base::key::NodeId;
use meridian_etcd::{
    Fault,
    pb::{self, watch_request::RequestUnion},
};
use meridian_node::{PartitionMachine, WatcherSet};
use meridian_telemetry as telemetry;
use std::{pin::Pin, sync::Arc, time::Duration};
use tokio::time::{Instant, Sleep, sleep};

/// How often a stream checks its replica, even if nothing happens.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The messages to the client of a stream.
pub(super) type Replies = BoxStream<'static, Result<pb::WatchResponse, Fault>>;
/// The messages from it.
pub(super) type Requests = BoxStream<'static, Result<CheckedRequest, Fault>>;

/// What the client of a stream wants, as in `WatchOptions`.
pub(super) struct StreamOptions {
    /// The node that the client has called.
    pub(super) member: NodeId,
    pub(super) requires_leader: bool,
    pub(super) progress_every: Duration,
}

struct WatchStream {
    etcd: Arc<Etcd>,
    replica: Replica,
    options: StreamOptions,
    /// `None`: the client has sent its last request. Its watches go on.
    requests: Option<Requests>,
    watches: Watches,
    watchers: Arc<WatcherSet>,
    events_sent: metrics::Counter,
    check: Pin<Box<Sleep>>,
    last_leader: Instant,
    next_progress: Instant,
}

impl Etcd {
    /// Opens a stream of watches on this node's replica. The stream ends after its first error.
    pub(super) fn watch_here(
        self: Arc<Self>,
        replica: Replica,
        requests: Requests,
        options: StreamOptions,
    ) -> Result<Replies, Fault> {
        let now = Instant::now();
        // During an election, the stream opens and waits as others do. After `no leader`, the Go client gives its watches up.
        if options.requires_leader && self.node.liveness().quorum_lost(&replica.partition.group().status().voters) {
            return Err(Fault::NO_LEADER);
        }
        replica.check_floor()?;
        let stream = WatchStream {
            etcd: self,
            replica,
            requests: Some(requests),
            watches: Watches::default(),
            watchers: Arc::default(),
            events_sent: metrics::counter!(telemetry::WATCH_CHANGES_TOTAL),
            check: Box::pin(sleep(CHECK_EVERY.min(options.progress_every))),
            last_leader: now,
            next_progress: now + options.progress_every,
            options,
        };
        Ok(stream::try_unfold(stream, |mut stream| async move { Ok(Some((stream.next().await?, stream))) }).boxed())
    }
}

impl WatchStream {
    async fn next(&mut self) -> Result<pb::WatchResponse, Fault> {
        loop {
            if let Some(mut message) = self.watches.outbox.pop_front() {
                let revision = message.header.unwrap_or_default().revision;
                message.header =
                    Some(pb::ResponseHeader { revision, ..self.etcd.header(self.options.member, self.replica.term()) });
                self.events_sent.increment(message.events.len() as u64);
                return Ok(message);
            }
            let requests = &mut self.requests;
            let request = async move {
                match requests {
                    Some(requests) => requests.next().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = &mut self.check => self.check()?,
                request = request => match request {
                    Some(request) => self.take(request?).await?,
                    None => self.requests = None,
                },
                () = self.watchers.woken.notified() => {}
            }
            if !self.serve().await? {
                tokio::task::yield_now().await;
            }
        }
    }

    async fn take(&mut self, CheckedRequest { request, is_denied, written }: CheckedRequest) -> Result<(), Fault> {
        let revision = |replica: &Replica| replica.look(|view| view.revision());
        self.replica.partition.group().until_free().await;
        match request.request_union {
            Some(RequestUnion::CreateRequest(_)) if is_denied => {
                // The Go client compares this text.
                let reason = format!("rpc error: code = PermissionDenied desc = {}", Fault::DENIED);
                self.watches.refuse(reason, revision(&self.replica)?);
            }
            Some(RequestUnion::CreateRequest(create)) => {
                wait_for_writes(&self.replica, written, Instant::now() + CHECK_EVERY).await;
                let watchers = self.replica.partition.watchers();
                let register = |span, id| watchers.watch_in(span, Arc::clone(&self.watchers), id);
                let count = |keys: &_| self.etcd.watch_memory.count(keys, &self.etcd.node.memory_use());
                self.watches.create(&create, revision(&self.replica)?, count, register);
            }
            Some(RequestUnion::CancelRequest(cancel)) => self.watches.cancel(cancel.watch_id, revision(&self.replica)?),
            Some(RequestUnion::ProgressRequest(_)) => {
                wait_for_writes(&self.replica, written, Instant::now() + CHECK_EVERY).await;
                self.watches.ask_progress();
            }
            None => {}
        }
        Ok(())
    }

    /// Gives the watches one turn. Returns whether all have caught up.
    async fn serve(&mut self) -> Result<bool, Fault> {
        let Self { replica, watches, watchers, .. } = self;
        let group = replica.partition.group();
        group.until_free().await;
        self.etcd.check_whole()?;
        // The partition may serve under another name by now.
        if store_of(&replica.node, &replica.name) != Some(replica.partition.id) {
            return Err(Fault::STOPPED);
        }
        // The outer `None`: the turn would read a long revision, and must not do so on this thread.
        let mut turn = |machine: &PartitionMachine, may_take_long: bool| {
            let store = machine.store();
            watches.note_changed(watchers.take_changed());
            let is_possible = may_take_long || !watches.have_yet_to_read(store.last_long_etcd_revision());
            is_possible.then(|| store.etcd().map(|view| (watches.serve(view, store.last_version()), view.revision())))
        };
        let served = match group.read(|machine, _| turn(machine, false)) {
            Some(served) => served,
            None => Box::pin(group.read_long(|machine| turn(machine, true))).await.flatten(),
        };
        let (have_caught_up, revision) = served.ok_or(Fault::STOPPED)?;
        if Instant::now() >= self.next_progress {
            self.next_progress = Instant::now() + self.options.progress_every;
            self.watches.notify_progress(revision);
        }
        if !have_caught_up {
            self.watchers.woken.notify_one();
        }
        Ok(have_caught_up)
    }

    /// Ends the stream if its replica will get no more changes.
    fn check(&mut self) -> Result<(), Fault> {
        let (Replica { node, partition, name }, now) = (&self.replica, Instant::now());
        let is_stopping = partition.group().is_stopping() || node.is_stopping();
        if is_stopping || node.is_left_behind(partition) || store_of(node, name) != Some(partition.id) {
            return Err(Fault::STOPPED);
        }
        if !self.options.requires_leader || self.replica.leader().is_some() {
            self.last_leader = now;
        }
        self.watches.refresh();
        let next_progress =
            if self.next_progress > now { self.next_progress } else { now + self.options.progress_every };
        self.check.as_mut().reset(next_progress.min(now + CHECK_EVERY));
        if now - self.last_leader > NO_LEADER_MAX { Err(Fault::NO_LEADER) } else { Ok(()) }
    }
}
