//! Writes rows to one keyspace, in batches.

use super::{revisions::Revisions, too_large::TooLarge};
use crate::{BackupError, Connected, Loss, Progress, Rows, cluster::mismatched, progress::Pace};
use futures_util::{
    TryStreamExt as _,
    stream::{self, StreamExt as _},
};
use meridian_base::error::{Error, ErrorKind};
use meridian_placement::backups::Part;
use meridian_proto::{
    op::{Answer, Op},
    v1::{self, batch_item, batch_item_reply},
};
use std::cell::RefCell;
use tokio::time::Instant;

const BATCH_ROWS: usize = 1_000;
/// A batch ends when it has this many bytes.
const BATCH_BYTES: usize = 256 << 10;
const BATCHES_AT_ONCE: usize = 8;

/// What became of the rows of one keyspace.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct Restored {
    /// The keyspace in the cluster.
    pub keyspace: String,
    /// Rows that were written.
    pub written: u64,
    /// Rows whose keys had a row already.
    pub existed: u64,
    /// Rows whose time to live has ended.
    pub ended: u64,
    /// Rows of leases and locks.
    pub leased: u64,
    /// The rows that need a missing or damaged file.
    #[serde(skip)]
    pub losses: Vec<Loss>,
    /// The settings that differ from those in the backup, a sentence each.
    #[serde(skip)]
    pub warnings: Vec<String>,
}

impl Restored {
    /// What became of the parts of a keyspace together.
    pub(super) fn sum(parts: Vec<Self>) -> Self {
        let sum = parts.into_iter().reduce(|mut sum, part| {
            sum.add(&part);
            sum.losses.extend(part.losses);
            sum
        });
        sum.unwrap_or_default()
    }

    const fn add(&mut self, other: &Self) {
        (self.written, self.existed) = (self.written + other.written, self.existed + other.existed);
        (self.ended, self.leased) = (self.ended + other.ended, self.leased + other.leased);
    }
}

/// Writes rows to one keyspace.
pub(super) struct Writer<'a> {
    pub(super) cluster: &'a Connected,
    /// The name of the keyspace in the backup.
    pub(super) saved: &'a str,
    pub(super) keyspace: &'a str,
    /// As `RestoreOptions::hashes`.
    pub(super) hashes: Option<&'a Part>,
    /// The time of the cluster in milliseconds since 1970, and when it was that.
    pub(super) clock: (u64, Instant),
    pub(super) progress: &'a Progress,
    /// Set for the store of etcd's API.
    pub(super) revisions: Option<Revisions<'a>>,
    pub(super) too_large: &'a RefCell<TooLarge>,
}

impl Writer<'_> {
    pub(super) fn now_ms(&self) -> u64 {
        self.clock.0 + self.clock.1.elapsed().as_millis() as u64
    }

    pub(super) async fn write_all(&self, mut rows: Rows<'_>, pace: Pace) -> Result<Restored, BackupError> {
        let batches = stream::try_unfold((&mut rows, pace), |(rows, mut pace)| async move {
            let Some(mut next) = rows.next_intact().await? else { return Ok::<_, BackupError>(None) };
            next.retain(|row| self.hashes.is_none_or(|hashes| hashes.contains(&row.key)));
            pace.wait(next.iter().map(bytes_of).sum()).await;
            Ok(Some((stream::iter(batches(next)).map(Ok::<_, BackupError>), (rows, pace))))
        });
        let mut results =
            Box::pin(batches.try_flatten().map_ok(|batch| self.write(batch)).try_buffer_unordered(BATCHES_AT_ONCE));
        let mut all = Restored { keyspace: self.keyspace.to_owned(), ..Restored::default() };
        while let Some(batch) = results.try_next().await? {
            all.add(&batch);
        }
        drop(results);
        all.losses = rows.losses().to_vec();
        if let Some(revisions) = &self.revisions {
            revisions.finish(self.now_ms()).await?;
        }
        Ok(all)
    }

    /// Writes one batch. If the cluster's limits are too low for it, writes its halves.
    async fn write(&self, rows: Vec<v1::Row>) -> Result<Restored, BackupError> {
        if let Some(revisions) = &self.revisions {
            revisions.prepare(&rows, self.now_ms()).await?;
        }
        let (mut all, mut parts) = (Restored::default(), vec![rows.as_slice()]);
        while let Some(part) = parts.pop() {
            match (self.cluster.insist(|| self.attempt(part)).await, part) {
                (Ok(restored), _) => {
                    all.add(&restored);
                    self.progress.add(part.len(), part.iter().map(bytes_of).sum());
                }
                (Err(error), _) if !TooLarge::is_cause_of(&error) => return Err(error.into()),
                (Err(error), [row]) => self.too_large.borrow_mut().add((self.saved, self.keyspace), row, error),
                (Err(_), _) => parts.extend(part.chunks(part.len().div_ceil(2)).rev()),
            }
        }
        Ok(all)
    }

    async fn attempt(&self, rows: &[v1::Row]) -> Result<Restored, Error> {
        let now_ms = self.now_ms();
        let live = || rows.iter().filter(|row| row.lease == 0 && (row.expires == 0 || row.expires > now_ms));
        let (count, leased) = (live().count() as u64, rows.iter().filter(|row| row.lease != 0).count() as u64);
        let left_out = Restored { leased, ended: rows.len() as u64 - count - leased, ..Restored::default() };
        if count == 0 {
            return Ok(left_out);
        }
        let send = |atomic| {
            let items = live().map(|row| put(row, now_ms)).collect();
            let batch = v1::BatchRequest {
                keyspace: self.keyspace.to_owned(),
                items,
                atomic,
                restores: true,
                ..Default::default()
            };
            self.cluster.client.run(Op::Write(batch), self.cluster.deadline)
        };
        // An atomic batch is one write, and costs much less. It needs one partition, in which all its keys are free.
        match send(true).await {
            Ok(Answer::Batch(reply)) if reply.applied => return Ok(Restored { written: count, ..left_out }),
            Ok(Answer::Batch(reply)) if reply.items.iter().all(has_existed) => {
                return Ok(Restored { existed: count, ..left_out });
            }
            Err(error) if !matches!(error.kind(), ErrorKind::CrossPartition | ErrorKind::BatchTooLarge) => {
                return Err(error.into());
            }
            _ => {}
        }
        let Answer::Batch(reply) = send(false).await? else { return Err(mismatched()) };
        let mut written = 0;
        for item in reply.items {
            match item.result.ok_or_else(mismatched)? {
                batch_item_reply::Result::Write(reply) => written += u64::from(reply.applied),
                batch_item_reply::Result::Error(error) => return Err(error.into()),
            }
        }
        Ok(Restored { written, existed: count - written, ..left_out })
    }
}

fn put(row: &v1::Row, now_ms: u64) -> v1::BatchItem {
    let condition = Some(v1::Condition { must: Some(v1::condition::Must::Absent(true)) });
    let (key, value, ttl_ms) = (row.key.clone(), row.value.clone(), row.expires.saturating_sub(now_ms));
    v1::BatchItem {
        op: Some(batch_item::Op::Put(v1::PutRequest { key, value, condition, ttl_ms, ..Default::default() })),
    }
}

const fn has_existed(item: &v1::BatchItemReply) -> bool {
    matches!(&item.result, Some(batch_item_reply::Result::Write(reply)) if reply.existed)
}

fn bytes_of(row: &v1::Row) -> usize {
    row.key.len() + row.value.len()
}

fn batches(rows: Vec<v1::Row>) -> Vec<Vec<v1::Row>> {
    let (mut batches, mut bytes) = (Vec::<Vec<v1::Row>>::new(), 0);
    for row in rows {
        bytes += bytes_of(&row);
        match batches.last_mut() {
            Some(batch) if batch.len() < BATCH_ROWS && bytes <= BATCH_BYTES => batch.push(row),
            _ => {
                bytes = bytes_of(&row);
                batches.push(vec![row]);
            }
        }
    }
    batches
}
