//! Answers the two requests by which another node's router [pauses](meridian_node::Pauses) the writes of some rows.
//!
//! Each is a verify whose checks only name the rows. `applied` in the answer says whether the pause holds, and
//! `ReadInfo.is_reserved` that this node knows pauses: a node of release 0.8 answers as to any other verify.

use crate::{
    commits::hurry,
    executor::Call,
    read_point::{Freshness, as_error_of_read},
};
use meridian_base::error::{Error, ErrorKind};
use meridian_kv as kv;
use meridian_node::{Pause, close_at_once};
use meridian_proto::{
    op::{BeginPause, EndPause, PauseStep},
    v1,
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// A write in the queue can wait for the running sync, and for the entry before its own.
const COMMITS_PER_FLUSH: u32 = 3;

impl Call<'_> {
    /// Begins or ends a pause of the rows that `checks` name.
    pub(crate) async fn pause(
        &self,
        step: PauseStep,
        checks: &kv::Checks,
        options: Option<v1::ReadOptions>,
    ) -> Result<v1::TransactReply, Error> {
        match step {
            PauseStep::Begin(begin) => self.begin_pause(begin, checks).await,
            PauseStep::End(end) => {
                let reply = self.prove_unchanged(end, checks, options).await;

                // Only now: a write that was applied before the leadership check would spoil the proof.
                self.partition.lock_waits().pauses().remove(end.id);
                reply
            }
        }
    }

    /// Needs no leadership check. If this replica was deposed, the proof sees the entries of the new leader.
    async fn begin_pause(&self, begin: BeginPause, checks: &kv::Checks) -> Result<v1::TransactReply, Error> {
        let point = Freshness::OF_CONFIRMED_LEADER;
        self.check_leads()?;
        self.pause_reply(&point, checks, |_| false)?;

        // The reader does not know how long the writes in flight will take here.
        let lapse =
            Duration::from_millis(begin.lapse_ms.into()) + COMMITS_PER_FLUSH * self.partition.group().commit_time();
        let until = self.deadline.min(Instant::now() + lapse);
        let pause = Pause { id: begin.id, since: begin.since, keys: Arc::new(kv::KeySet::of(checks)), until };
        let is_armed = self.partition.begin_pause(pause, &|lock| hurry(self.node, &self.partition, lock)).await;
        self.pause_reply(&point, checks, |_| is_armed)
    }

    async fn prove_unchanged(
        &self,
        end: EndPause,
        checks: &kv::Checks,
        options: Option<v1::ReadOptions>,
    ) -> Result<v1::TransactReply, Error> {
        self.check_leads()?;
        let closed = close_at_once(&self.partition, end.close_at, self.deadline).await;
        closed.map_err(|error| as_error_of_read(self.node, &self.partition, error))?;
        let point = self.wait_until_fresh(options).await?;

        // The index is one of the log of that partition.
        let is_same_partition = end.partition == self.partition.id.0;
        let waits = self.partition.lock_waits();
        self.pause_reply(&point, checks, |store| is_same_partition && waits.pauses().is_intact(end.id, end.from, store))
    }

    /// A follower has no writes to pause.
    fn check_leads(&self) -> Result<(), Error> {
        if self.partition.group().is_leader() {
            return Ok(());
        }
        let id = self.partition.id;
        Err(Error::new(ErrorKind::NotLeader, format!("only the leader pauses partition {id}")).hint(self.node.hint(id)))
    }

    /// Fails if this partition does not have all the rows.
    fn pause_reply(
        &self,
        point: &Freshness,
        checks: &kv::Checks,
        holds: impl FnOnce(&kv::Store) -> bool,
    ) -> Result<v1::TransactReply, Error> {
        let (applied, read) = self.read_store(point, |store| store.verify(checks).map(|_| holds(store)));
        let applied = applied.map_err(|not_owned| self.no_rows(not_owned.into()))?;
        Ok(v1::TransactReply { applied, reads: vec![v1::ReadInfo { is_reserved: true, ..read }], ..Default::default() })
    }
}
