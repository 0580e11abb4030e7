//! Lets open streams follow changes of their sender.
//!
//! Invariants:
//! * a new watch is checked against the rights that the sender has when its request is read;
//! * a stream ends when its sender loses any right that it has had since the stream began, because a watch may rest on that right;
//! * a stream ends when its sender gets another store, also if no message is due.

use super::{calls::Admitted, rights};
use crate::{Process, access::Sender};
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use meridian_etcd::{Fault, pb};
use meridian_placement::ETCD_KEYSPACE;
use meridian_service::etcd::{Lane, WatchOptions};
use parking_lot::Mutex;
use prost::Message;
use std::{future::pending, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// Longest wait of a message of a stream for its turn.
const STREAM_WAIT_MAX: Duration = Duration::from_secs(60);
/// How often [`announce_users`] looks for the node of its process.
const FIND_NODE_EVERY: Duration = Duration::from_secs(1);

type Stream<M> = BoxStream<'static, Result<M, Fault>>;

/// Publishes the version of the users. Streams wait for this instead of the map, which changes far more often. Never returns.
pub(super) async fn announce_users(process: &Process, announced: watch::Sender<u64>) {
    loop {
        let Ok(running) = process.running() else {
            sleep(FIND_NODE_EVERY).await;
            continue;
        };
        let routing = running.responder.node().routing();
        let map_version = routing.look().version();
        let version = routing.look().users().version();
        announced.send_if_modified(|known| std::mem::replace(known, version) != version);
        let _unchanged = timeout(FIND_NODE_EVERY, routing.newer_than(map_version)).await;
    }
}

/// The sender of an open stream.
pub(super) struct Subscriber {
    call: Arc<Admitted>,
    /// The sender as it was last looked up, or why the stream ends.
    latest: Mutex<Result<Sender, Fault>>,
}

impl Subscriber {
    pub(super) fn of(call: &Arc<Admitted>) -> Result<Arc<Self>, Fault> {
        // A call that waits for a lock opens streams long after it has begun.
        let sender = call.successor_of(&call.sender)?.unwrap_or_else(|| call.sender.clone());
        Ok(Arc::new(Self { call: Arc::clone(call), latest: Mutex::new(Ok(sender)) }))
    }

    /// Asks a question about the sender as it is now. After one error, all further questions fail.
    pub(super) fn ask<T>(&self, question: impl FnOnce(&Sender) -> T) -> Result<T, Fault> {
        let mut latest = self.latest.lock();
        let before = latest.as_ref().map_err(Fault::clone)?;
        match self.call.successor_of(before) {
            Ok(None) => {}
            Ok(Some(now)) if now.has_rights_of(before) => *latest = Ok(now),
            // Clients open the stream again after this error. Each watch is then checked against the new rights.
            Ok(Some(_)) => *latest = Err(Fault::unavailable("this user has lost a right: open the stream again")),
            Err(fault) => *latest = Err(fault),
        }
        latest.as_ref().map(question).map_err(Fault::clone)
    }

    pub(super) fn check(&self) -> Result<(), Fault> {
        self.ask(|_| ())
    }

    /// Waits until a change of the users ends the stream.
    async fn ended(self: Arc<Self>) -> Fault {
        let mut users = self.call.client.users_version.clone();
        loop {
            users.mark_unchanged();
            if let Err(fault) = self.check() {
                return fault;
            }
            if users.changed().await.is_err() {
                // The port is closing, which ends all its streams.
                return pending().await;
            }
        }
    }

    /// Ends the replies with an error when the sender loses a right or gets another store.
    pub(super) fn follow<M: Send + 'static>(self: Arc<Self>, replies: Stream<M>) -> Stream<M> {
        let open = Some((replies, Box::pin(self.ended())));
        let next = stream::unfold(open, |open| async move {
            let (mut replies, mut ended) = open?;
            tokio::select! {
                biased;
                reply = replies.next() => Some((reply?, Some((replies, ended)))),
                fault = &mut ended => Some((Err(fault), None)),
            }
        });
        next.fuse().boxed()
    }
}

impl Admitted {
    /// Opens a stream of watches on behalf of the sender.
    pub(super) async fn watch(
        self: Arc<Self>,
        requests: Stream<pb::WatchRequest>,
    ) -> Result<Stream<pb::WatchResponse>, Fault> {
        let deadline = Instant::now() + self.patience;
        let subscriber = Subscriber::of(&self)?;
        let reader = Arc::clone(&subscriber);
        let options = WatchOptions {
            requires_leader: self.requires_leader,
            progress_every: Duration::from_millis(self.process.config.etcd_progress_ms),
            may_read: Box::new(move |span| {
                let Admitted { process, etcd, .. } = &*reader.call;
                reader.ask(|sender| rights::may_read(process, etcd, sender, span)).unwrap_or(false)
            }),
        };
        self.wait_for_turn(Lane::Requests, 0, deadline).await?;
        let replies = Arc::clone(&self.etcd).watch(self.paced(Lane::Requests, requests), options, deadline).await?;
        let receiver = Arc::clone(&subscriber);
        let checked = self.paced(Lane::Events, replies).map(move |reply| receiver.check().and(reply));
        Ok(subscriber.follow(checked.boxed()))
    }

    pub(super) fn paced<M: Message + 'static>(self: &Arc<Self>, lane: Lane, messages: Stream<M>) -> Stream<M> {
        if *self.etcd.name == *ETCD_KEYSPACE {
            return messages;
        }
        let call = Arc::clone(self);
        let wait = move |message: M| {
            let call = Arc::clone(&call);
            let deadline = Instant::now() + STREAM_WAIT_MAX;
            async move { call.wait_for_turn(lane, message.encoded_len(), deadline).await.map(|()| message) }
        };
        messages.and_then(wait).boxed()
    }
}
