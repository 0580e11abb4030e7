//! Reads a store as a snapshot file of etcd, from this node's replica or [through another node](super::relay).
//!
//! Invariant: a stream ends with a piece that has no remaining bytes, or with an error.

pub(super) mod logins;

use super::{
    answers::Room,
    forwarding::Call,
    relay::{Ask, Outlets},
    replica::{Replica, not_open, store_of},
    service::{Etcd, fault_after_retries},
};
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use meridian_env as env;
use meridian_etcd::{Fault, pb};
use meridian_kv::EtcdExport;
use meridian_proto::frame::{self, PREFIX_BYTES};
use prost::Message as _;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Longest wait for the newest writes, and for memory. A replica behind a slow link can lag by many seconds.
const BEGIN_MAX: Duration = Duration::from_secs(60);
/// The quorum counts as lost after this time without contact. A pause or a full link often interrupts the contact for less.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(15);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The window of keys has these bytes, if the budget for answers has eight times as many left.
const WINDOW_BYTES: u64 = 24 << 20;
const WINDOW_BYTES_MIN: u64 = 256 << 10;
/// The window of a large store is this part of it, which limits the passes.
const WINDOWS_PER_STORE: u64 = 32;
/// Memory for the pieces on their way to the socket.
const PIECES_BYTES: u64 = 512 << 10;

type Pieces = BoxStream<'static, Result<pb::SnapshotResponse, Fault>>;

impl Etcd {
    /// The pieces of a snapshot file, without its checksum.
    ///
    /// # Errors
    /// When no replica answers, or the store lacks keys.
    pub async fn export(self: Arc<Self>, deadline: Instant) -> Result<Pieces, Fault> {
        self.wait_until_whole(deadline).await?;
        self.insist(&Call::nothing(), deadline).await.map_err(fault_after_retries)??;
        if let Some(replica) = self.own_replica() {
            return Ok(self.export_here(replica));
        }

        let store = store_of(&self.node, &self.name).ok_or_else(not_open)?;
        let inlet = self.open_inlet(store, Ask::Export(self.name.to_string()), deadline).await?;
        let pieces = stream::try_unfold(Some(inlet), |inlet| async move {
            let Some(mut inlet) = inlet else { return Ok(None) };
            let piece =
                pb::SnapshotResponse::decode(inlet.next().await?.slice(PREFIX_BYTES..)).map_err(Fault::unavailable)?;
            let rest = (piece.remaining_bytes > 0).then_some(inlet);
            Ok(Some((piece, rest)))
        });
        Ok(pieces.boxed())
    }

    /// Opens a snapshot for a client of another node.
    pub(super) fn export_for(self: Arc<Self>, id: u64, outlets: &Outlets) -> Result<(), Fault> {
        let replica = self.own_replica().ok_or(Fault::STOPPED)?;
        outlets.open(id, self.export_here(replica).map_ok(|piece| frame::framed(&piece)).boxed(), None)
    }

    fn export_here(self: Arc<Self>, replica: Replica) -> Pieces {
        let next = |running: Option<RunningExport>| async move {
            let Some(mut running) = running else { return Ok(None) };
            let piece = running.next_piece().await?;
            let rest = (piece.remaining_bytes > 0).then_some(running);
            Ok(Some((piece, rest)))
        };
        let begun = stream::once(Box::pin(self.begin_export(replica)));
        begun.map_ok(move |running| stream::try_unfold(Some(running), next)).try_flatten().boxed()
    }

    /// Waits until the replica has all acknowledged writes. Without a quorum, a snapshot saves what this replica has, as in etcd.
    async fn wait_for_newest_writes(&self, replica: &Replica, deadline: Instant) -> Result<(), Fault> {
        let mut lost_since = None;
        while let Err(error) = self.bundles.wait_until_fresh(&self.node, &replica.partition, deadline).await {
            let now = Instant::now();
            let is_lost = self.node.liveness().quorum_lost(&replica.partition.group().status().voters);
            lost_since = is_lost.then_some(lost_since.unwrap_or(now));

            if lost_since.is_some_and(|since| now - since >= QUORUM_LOST_AFTER) {
                tracing::warn!(store = %self.name, "no quorum answers, so the snapshot may lack the newest writes");
                break;
            }
            if now >= deadline {
                return Err(error.into());
            }
            sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    async fn begin_export(self: Arc<Self>, replica: Replica) -> Result<RunningExport, Fault> {
        let deadline = Instant::now() + BEGIN_MAX;
        self.wait_for_newest_writes(&replica, deadline).await?;

        // A snapshot lasts long, so it takes neither the store's permit to grow nor the node's overdraft.
        let mut room = self.answers.room();
        while !room.is_open() {
            if Instant::now() >= deadline {
                return Err(Fault::TOO_MANY_REQUESTS);
            }
            sleep(LOOK_EVERY).await;
        }

        replica.partition.group().until_free().await;
        self.check_whole()?;
        replica.check_floor()?;
        let (used, limit) = self.node.response_budget().used();
        let wanted = WINDOW_BYTES.max(replica.look(|view| view.bytes())? / WINDOWS_PER_STORE);
        let window_bytes = wanted.min(limit.saturating_sub(used) / 8).max(WINDOW_BYTES_MIN);
        let logins = logins::logins_of(self.node.routing().map().users(), &self.name);
        let export = replica.look(|view| view.export(window_bytes, logins))?;
        room.count(export.lease_bytes() + window_bytes + PIECES_BYTES);
        Ok(RunningExport { replica, export, _room: room })
    }
}

struct RunningExport {
    replica: Replica,
    export: EtcdExport,
    _room: Room,
}

impl RunningExport {
    async fn next_piece(&mut self) -> Result<pb::SnapshotResponse, Fault> {
        loop {
            tokio::task::yield_now().await;
            if self.export.needs_sorting() {
                env::blocking(|| self.export.sort());
            }

            // A replica that has left, or was found damaged, must not answer.
            let Replica { node, name, partition } = &self.replica;
            partition.group().until_free().await;
            if Replica::of(node, name).is_none_or(|now| !Arc::ptr_eq(&now.partition, partition)) {
                return Err(Fault::unavailable("the replica has left during the snapshot; try again"));
            }
            if let Some(piece) = self.replica.look(|view| self.export.step(view))?? {
                return Ok(piece);
            }
        }
    }
}
