//! Waits in the queue that the leader of a partition keeps for the row of a lock (`ReadOptions.lock_waiter`).
//!
//! The queue is only advice. The row decides who holds the lock, so clients that know no queue are excluded, too.

use crate::{Client, Error, router::mismatched};
use bytes::Bytes;
use meridian_env as env;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::time::Duration;

/// Time limit of a question. The leader holds it for up to 2 s, and the router suspects a node after a quarter of the limit.
const QUESTION_MAX: Duration = Duration::from_secs(12);
/// Time limit for leaving the queue. The leader soon drops a waiter that does not ask any more.
const LEAVE_MAX: Duration = Duration::from_secs(1);

/// What a waiter has found.
pub(super) enum Turn {
    /// The lock has this row.
    Taken(v1::Row),
    /// The lock is free, and an earlier waiter may take it.
    OfAnother,
    /// The lock is free, and this waiter may take it.
    Ours,
}

/// A place in the queue of a lock. Dropping it leaves the queue.
pub(super) struct Waiter {
    client: Client,
    keyspace: String,
    key: Bytes,
    number: u64,
    /// The last place that a leader has named. A new leader accepts it.
    waits_since: u64,
    /// Whether the last answer had a place.
    is_queued: bool,
    /// Whether a leader may have this waiter in its queue.
    must_leave: bool,
}

impl Waiter {
    pub(super) fn new(client: Client, keyspace: String, key: Bytes) -> Self {
        let number = env::random_u64().max(1);
        Self { client, keyspace, key, number, waits_since: 0, is_queued: false, must_leave: false }
    }

    /// Reads the row of the lock. From the second question on, the leader first waits a while for the turn of this waiter.
    pub(super) async fn ask(&mut self) -> Result<Turn, Error> {
        self.must_leave = true;
        let limit = if self.waits_since == 0 { self.client.deadline() } else { QUESTION_MAX };
        let Answer::Get(reply) = self.client.run(self.question(false), limit).await? else {
            return Err(mismatched().into());
        };
        let read = reply.read.unwrap_or_default();
        self.is_queued = read.waits_since != 0;
        if self.is_queued {
            self.waits_since = read.waits_since;
        }
        Ok(match reply.row {
            Some(row) => Turn::Taken(row),
            None if read.is_reserved => Turn::OfAnother,
            None => Turn::Ours,
        })
    }

    /// Whether the next question waits at the leader. Otherwise the caller must pause before it.
    pub(super) fn is_queued(&self) -> bool {
        self.is_queued
    }

    /// Notes that this waiter has written the row in its turn. That has taken it out of the queue.
    pub(super) fn served(&mut self) {
        self.must_leave = false;
    }

    fn question(&self, release: bool) -> Op {
        let options =
            v1::ReadOptions { lock_waiter: self.number, waits_since: self.waits_since, release, ..Default::default() };
        Op::Get(v1::GetRequest { keyspace: self.keyspace.clone(), key: self.key.clone(), options: Some(options) })
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if self.must_leave && tokio::runtime::Handle::try_current().is_ok() {
            let client = self.client.clone();
            let leave = self.question(true);
            self.client.router().clean_ups().spawn(async move { drop(client.run(leave, LEAVE_MAX).await) });
        }
    }
}
