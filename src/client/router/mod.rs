//! Routes requests of the API to the partitions that they concern, and puts the answers together.
//!
//! The same code runs in the client library, where requests travel over gRPC, and inside every server, where they
//! travel in the frames that nodes exchange. The [`Caller`] hides this difference.
//!
//! A request passes through these layers from top to bottom. Each layer owns the one below it and uses only its
//! methods:
//!
//! | layer | what it does |
//! |---|---|
//! | [`Router`] | finds the keyspace, decides which partitions to ask, and puts their answers together: `row.rs`, `batch_get.rs`, `batch_write.rs`, `ranges`, `moment`, `transact.rs`, `verify.rs`, `watch.rs` |
//! | `PartitionClient` | reads from one partition, in a weaker way if that was asked for; writes to one partition, in a session |
//! | `Dispatcher` | sends one request to one partition, and repeats it until a replica answers or none can |
//! | `Replicas` | chooses the next replica, and remembers which nodes are near and which do not answer |
//! | [`Caller`] | carries one request to one node |
//!
//! For example, a put of the key `k` while its partition elects a leader: the router finds the partition of `k` in its
//! map. The partition client gives the write the number 7 in its session. The dispatcher sends it to the last known
//! leader, which does not answer, then to the other replicas, which do not know a leader yet, and pauses. In the second
//! round a replica names the new leader, and the leader applies the write. If the old leader had applied it before it
//! stopped, the new one knows number 7 already, and returns the first answer.
//!
//! Invariants:
//! * every write has a session and a number in it, so that a repetition is not applied again;
//! * users never see `NOT_LEADER` or `WRONG_PARTITION`.

mod attempts;
mod batch_get;
mod batch_write;
mod caller;
mod clean_ups;
mod dispatcher;
mod distances;
mod fields;
mod map_version;
mod moment;
mod old_replicas;
mod partition_client;
mod partition_request;
mod ranges;
mod reach;
mod replicas;
mod row;
mod slow;
mod suspects;
#[cfg(test)]
mod tests;
mod transact;
mod verify;
mod watch;
mod write_sessions;

pub use crate::progress::watch::WatchPosition;
pub use attempts::PARTICIPANT_FACT;
pub use caller::{Awaited, Outgoing};
pub use caller::{Caller, Question};
pub use clean_ups::CleanUps;
pub(crate) use dispatcher::FirstAttempt;
pub use fields::newest_version;
pub(crate) use fields::time_of;
pub use moment::Steps;
pub(crate) use ranges::add_check;
pub use ranges::{ReadAhead, Renewal, SCAN_RESTARTS_MAX, may_restart, new_iterator};
pub use reach::Reach;
pub use slow::{reminder, window::Window};
pub use transact::{positions_of_deletion, positions_of_range};
pub use watch::{MemoryMeter, OLDEST_TOKEN_FACT, RowWatch, WatchBatch};

use self::{dispatcher::REFRESH_MAX, partition_client::PartitionClient};
use super::{query, routing::Routing};
use bytes::Bytes;
use futures_util::future::join_all;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    feature::Level,
    key::{KeyKind, KeyspaceId, Layout, PartitionId, position},
};
use meridian_map::{DRIVER_KEYSPACE, Map};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::{fmt, sync::Arc};
use tokio::time::{Instant, sleep_until, timeout_at};

/// Executes requests of the API by asking the nodes that can serve them. Cheap to clone; clones share their knowledge
/// of the cluster.
pub struct Router<C: Caller> {
    partitions: Arc<PartitionClient<C>>,
}

impl<C: Caller> Clone for Router<C> {
    fn clone(&self) -> Self {
        Self { partitions: Arc::clone(&self.partitions) }
    }
}

impl<C: Caller> fmt::Debug for Router<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").finish_non_exhaustive()
    }
}

/// What the router needs to know of a keyspace.
#[derive(Clone, Copy, Debug)]
struct KeyspaceInfo {
    id: KeyspaceId,
    kind: KeyKind,
    layout: Layout,
}

impl KeyspaceInfo {
    fn find(map: &Map, name: &str) -> Option<Self> {
        // Servers refuse requests of clients for other internal keyspaces, and clients do not know any.
        let found = map.keyspace_by_name(name).filter(|keyspace| keyspace.id != DRIVER_KEYSPACE);
        found.map(|keyspace| Self { id: keyspace.id, kind: keyspace.kind, layout: keyspace.layout })
    }

    /// As [`Self::find`], for an operation that has not [checked the level](Router::check_level).
    fn find_usable(map: &Map, name: &str) -> Option<Self> {
        Self::find(map, name).filter(|_| !is_level_too_low(map))
    }

    /// The partition of a key.
    fn locate(&self, map: &Map, key: &Bytes) -> Option<PartitionId> {
        let partition = match self.layout {
            // Without the copy that `position` makes.
            Layout::Ordered => map.locate(self.id, key),
            Layout::Hashed => map.locate(self.id, &position(self.layout, key)),
        };
        partition.map(|partition| partition.id)
    }
}

impl<C: Caller> Router<C> {
    /// Makes a router that reaches nodes through this caller.
    #[must_use]
    pub fn new(caller: C) -> Self {
        Self { partitions: Arc::new(PartitionClient::new(caller)) }
    }

    /// The caller that this router was made with.
    #[must_use]
    pub fn caller(&self) -> &C {
        self.partitions.caller()
    }

    /// The map of the cluster and the known leaders.
    #[must_use]
    pub fn routing(&self) -> &Routing {
        self.caller().routing()
    }

    pub(crate) fn clean_ups(&self) -> &CleanUps {
        &self.partitions.clean_ups
    }

    fn partitions(&self) -> &PartitionClient<C> {
        &self.partitions
    }

    /// Executes a request, at most until `deadline`. Ignores its route: the router finds the partitions itself.
    ///
    /// # Errors
    /// Any [`ErrorKind`]. The error of a write has the outcome of the write.
    pub async fn execute(&self, request: v1::Request, deadline: Instant) -> Result<v1::reply::Result, Error> {
        let Some(op) = request.op else { return Err(Error::field("op", "the request names no operation")) };
        self.execute_op(&mut op.into(), deadline).await?.into_api()
    }

    /// Executes an operation. Takes the content out of `op`.
    ///
    /// The futures of a plain read or write are kept small, because one exists for each request under way. So `op` is
    /// passed by reference, and the futures of all other operations are boxed, here and in the functions that this one
    /// calls.
    pub async fn execute_op(&self, op: &mut Op, deadline: Instant) -> Result<Answer, Error> {
        use std::mem::take;
        match op {
            Op::Get(_) => self.get(op, deadline).await.map(Answer::Get),
            Op::BatchGet(get) => Box::pin(self.batch_get(take(get), deadline)).await,
            Op::Watch(watch) => Box::pin(self.watch_once(take(watch), deadline)).await.map(Answer::Scan),
            Op::Scan(scan) => Box::pin(self.scan(take(scan), deadline)).await.map(Answer::Scan),
            Op::Count(_) | Op::Snapshot(_) | Op::DeleteRange(_) => {
                Box::pin(async { self.execute_in_steps(op, &Steps::until(deadline)).await }).await
            }
            Op::OpenSession(_) => {
                let opened = Box::pin(self.partitions.open_session(None, &[], deadline)).await;
                opened.map(|(_, reply)| Answer::OpenSession(reply))
            }
            Op::Transact(transact) => {
                let ended = Box::pin(self.end_transaction(take(&mut transact.request), deadline)).await;
                ended.map(Box::new).map(Answer::Transact)
            }
            Op::Verify(_) => Err(Error::field("verify", "is for requests that name a partition: call Transact")),
            Op::Write(batch) => {
                let written = Box::pin(self.batch_write(take(batch), deadline)).await;
                written.map(Answer::Batch).map_err(or_not_applied)
            }
            Op::Put(_) | Op::Delete(_) | Op::CompareAndSet(_) | Op::Increment(_) => {
                self.write_row(op, deadline).await.map(Answer::Write)
            }
        }
    }

    /// Executes a count, a range delete or a snapshot, as [`Self::execute_op`] does.
    pub async fn execute_in_steps(&self, op: &mut Op, steps: &Steps) -> Result<Answer, Error> {
        use std::mem::take;
        match op {
            Op::Count(count) => self.count(take(count), steps).await,
            Op::Snapshot(request) => self.snapshot(take(request), steps).await.map(Answer::Snapshot),
            Op::DeleteRange(delete) => {
                self.delete_range(take(delete), steps).await.map(Answer::DeleteRange).map_err(or_not_applied)
            }
            _ => Err(Error::new(ErrorKind::Internal, "this operation has no steps")),
        }
    }

    /// Executes a write to one row, as [`Self::execute_op`] does.
    pub async fn write_row(&self, op: &mut Op, deadline: Instant) -> Result<v1::WriteReply, Error> {
        let written = async {
            let keyspace = self.keyspace(op.keyspace(), deadline).await?;
            self.write_in(keyspace, op, deadline).await
        };
        written.await.map_err(or_not_applied)
    }

    /// Lets the partitions forget the answers to all writes that are over. If that fails, the answers end with their session.
    pub(crate) async fn acknowledge_answers(&self, deadline: Instant) {
        let mut writes = self.partitions.take_acknowledgements();
        join_all(writes.iter_mut().map(|(_, write)| self.write_row(write, deadline))).await;
    }

    /// Finds a keyspace by its name. If the map has none, makes sure that the map is current.
    ///
    /// Every operation on rows begins here, so this also checks the [level](Self::check_level) of the cluster.
    async fn keyspace(&self, name: &str, deadline: Instant) -> Result<KeyspaceInfo, Error> {
        let name = query::keyspace_name(name);
        if let Some(keyspace) = KeyspaceInfo::find_usable(&self.routing().look(), name) {
            return Ok(keyspace);
        }

        Box::pin(async {
            let found = self.keyspace_in_newer_map(name, deadline).await;
            self.check_level(deadline).await.and(found)
        })
        .await
    }

    async fn keyspace_in_newer_map(&self, name: &str, deadline: Instant) -> Result<KeyspaceInfo, Error> {
        let absence = async {
            // A keyspace that is just being created gets this time, whatever the current map says.
            let until = deadline.min(Instant::now() + REFRESH_MAX);
            if self.routing().map().version() == 0 {
                sleep_until(until).await;
            }
            if self.routing().map().version() == 0 {
                let message =
                    "the cluster has not been formed yet; `meridian cluster status` says what its nodes wait for";
                return Error::new(ErrorKind::NotInitialized, message);
            }

            if let Err(unconfirmed) = self.caller().confirm_map(deadline).await {
                return unconfirmed.with("keyspace", name);
            }
            sleep_until(until).await;
            Error::new(ErrorKind::KeyspaceUnknown, format!("there is no keyspace \"{name}\"")).in_field("keyspace")
        };

        tokio::select! {
            biased;
            Some(keyspace) = self.until_in_map(name) => Ok(keyspace),
            error = absence => self.find_keyspace(name).0.ok_or(error),
        }
    }

    /// Waits for newer maps until one has the keyspace. `None` if the caller can get no newer one.
    async fn until_in_map(&self, name: &str) -> Option<KeyspaceInfo> {
        let mut searched = None;
        loop {
            let (found, version) = self.find_keyspace(name);
            if found.is_some() || searched == Some(version) {
                return found;
            }
            searched = Some(version);
            self.caller().refresh(version).await;
        }
    }

    /// The keyspace, and the version of the map that was searched.
    fn find_keyspace(&self, name: &str) -> (Option<KeyspaceInfo>, u64) {
        let map = self.routing().look();
        (KeyspaceInfo::find(&map, name), map.version())
    }

    /// Refuses a cluster below [`Level::OLDEST`]. Its nodes may silently ignore a field, such as the TTL of an increment.
    ///
    /// The first map names the level, so this needs no request of its own. A refusal is not remembered: the same client works as
    /// soon as it has a map with a higher level.
    ///
    /// # Errors
    /// `VERSION_MISMATCH`, or why no node has confirmed the map.
    pub(crate) async fn check_level(&self, deadline: Instant) -> Result<(), Error> {
        if !is_level_too_low(&self.routing().look()) {
            return Ok(());
        }

        // The node that sends the map may have missed an upgrade, or the upgrade may be ending just now.
        let until = deadline.min(Instant::now() + REFRESH_MAX);
        let confirmed = self.caller().confirm_map(deadline).await;
        let mut map = self.routing().map();
        while is_level_too_low(&map) && timeout_at(until, self.routing().newer_than(map.version())).await.is_ok() {
            map = self.routing().map();
        }
        if !is_level_too_low(&map) {
            return Ok(());
        }

        let level = map.feature_level();
        let cause = format!("the cluster has feature level {level}, and this client needs level {}", Level::OLDEST);
        if let Err(error) = confirmed {
            let message = format!("no node has confirmed the map of this client, by which {cause}");
            return Err(Error { message: message.into(), ..error });
        }
        let message =
            format!("{cause}: upgrade the nodes that run an older release, then run `meridian cluster upgrade`");
        Err(Error::new(ErrorKind::VersionMismatch, message).with("feature_level", level))
    }
}

/// Whether this map names a level that this release cannot work with. The empty map of a new client names none.
fn is_level_too_low(map: &Map) -> bool {
    map.feature_level() < Level::OLDEST && map.version() > 0
}

/// Sets the outcome `NotApplied` unless the error already has one.
fn or_not_applied(mut error: Error) -> Error {
    error.outcome.get_or_insert(Outcome::NotApplied);
    error
}

/// Sets the outcome `Unknown`: for errors in the answer to a write, when the node has probably written.
pub(super) fn outcome_unknown(error: Error) -> Error {
    error.outcome(Outcome::Unknown)
}

/// The error for an answer that does not belong to the request.
pub(super) fn mismatched() -> Error {
    Error::new(ErrorKind::Internal, "a node's answer does not match the request")
}
