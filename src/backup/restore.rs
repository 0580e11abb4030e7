//! Writes the rows of a backup to a cluster, by ordinary batches.
//!
//! Rows get new versions, and end when they would have ended. Rows of leases are left out, because their programs write them.
//!
//! Invariants:
//! * no row is ever replaced: each is written on the condition that its key is free. So a batch can be sent again;
//! * all names are checked before anything is created or written.

use super::{
    BackupError, Cluster as _, Connected, Key, Manifest, Progress, Rows, SavedKeyspace, Shape, Target,
    cluster::{mismatched, now_ms},
    progress::Pace,
    revisions::Revisions,
    too_large::TooLarge,
};
use bytes::Bytes;
use futures_util::{
    TryStreamExt as _,
    future::LocalBoxFuture,
    stream::{self, StreamExt as _},
};
use meridian_base::{
    error::{Error, Reason},
    feature::Level,
    key::Span,
};
use meridian_placement::{
    ETCD_KEYSPACE,
    access::ANONYMOUS,
    limits::{self, PARTITIONS_PER_CREATE_MAX, SPLIT_POINT_BYTES_MAX},
};
use meridian_proto::{
    op::{Answer, Op},
    v1::{self, batch_item, batch_item_reply},
};
use prost::Message as _;
use std::cell::RefCell;
use tokio::time::Instant;

const BATCH_ROWS: usize = 1_000;
/// A batch ends when it has this many bytes.
const BATCH_BYTES: usize = 256 << 10;
const BATCHES_AT_ONCE: usize = 8;

/// What to restore, and where.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The keyspaces of the backup to restore. Empty: all.
    pub keyspaces: Vec<String>,
    /// Their new name, in which `{}` stands for the old one.
    pub rename: Option<String>,
    /// Only the rows whose keys begin with this.
    pub prefix: Bytes,
    /// Whether a keyspace may have rows already.
    pub missing: bool,
    /// Replicas of new keyspaces. By default as in the backup, if the cluster has enough nodes.
    pub replicas: Option<u32>,
    /// The key of the backup.
    pub key: Option<Key>,
    /// Most bytes of rows to write in a second.
    pub rate: Option<u64>,
}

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
}

impl Restored {
    const fn add(&mut self, other: &Self) {
        (self.written, self.existed) = (self.written + other.written, self.existed + other.existed);
        (self.ended, self.leased) = (self.ended + other.ended, self.leased + other.leased);
    }
}

/// Restores keyspaces. After an interruption, the same call with `missing` completes them.
///
/// # Errors
/// See [`BackupError`].
#[inline(never)]
pub fn restore<'a>(
    cluster: &'a Connected,
    target: &'a Target,
    manifest: &'a Manifest,
    options: &'a RestoreOptions,
    progress: &'a Progress,
) -> LocalBoxFuture<'a, Result<Vec<Restored>, BackupError>> {
    Box::pin(async move {
        let (chosen, existing) = (choose(manifest, options)?, cluster.describe().await?.1);
        let found = |name: &str| existing.iter().find(|shape| shape.name == name);
        for (saved, name) in &chosen {
            if let Some(found) = found(name) {
                check_existing(cluster, &saved.shape, found, options).await?;
            }
            progress.expect(if options.prefix.is_empty() { saved.rows_estimate() } else { 0 });
        }
        let (mut all, too_large) = (Vec::new(), RefCell::new(TooLarge::default()));
        for (saved, name) in chosen {
            if found(&name).is_none() {
                create_keyspace(cluster, &saved.shape, &name, options).await?;
            }
            let writer = Writer {
                cluster,
                saved: &saved.shape.name,
                keyspace: &name,
                clock: (now_ms(cluster).await?, Instant::now()),
                progress,
                revisions: (name == ETCD_KEYSPACE).then(|| Revisions::new(cluster, manifest.moment().time_ms)),
                too_large: &too_large,
            };
            // The store begins anew even if the backup has no row for it.
            if let Some(revisions) = writer.revisions.as_ref().filter(|_| found(&name).is_none() || !options.missing) {
                revisions.raise(0, writer.now_ms()).await?;
            }
            let rows = Rows::new(target, options.key.as_ref(), saved, Span::prefix(&options.prefix));
            all.push(writer.write_all(rows, Pace::new(options.rate)).await?);
            // Only now: the history would have to remember each restored row.
            if saved.shape.history_ms > 0 && (found(&name).is_none() || !options.missing) {
                let (admin, request) = (
                    cluster.client.admin(),
                    v1::AlterKeyspaceRequest { name, history_ms: Some(saved.shape.history_ms) },
                );
                cluster.insist(|| admin.alter_keyspace(request.clone())).await?;
            }
        }
        too_large.take().check()?;
        Ok(all)
    })
}

/// Adds the users of a backup that the cluster does not have, with their grants and tokens. Returns their names.
///
/// # Errors
/// When the cluster refuses one.
pub async fn restore_users(cluster: &Connected, manifest: &Manifest) -> Result<Vec<String>, BackupError> {
    let saved = v1::ListUsersReply::decode(manifest.content.users.clone().unwrap_or_default().0);
    let mut saved = saved.map_err(|error| BackupError::damaged("the manifest", error))?.users;
    let admin = cluster.client.admin();
    let existing = cluster.insist(|| admin.users()).await?;
    // A restore must not open or close the cluster.
    saved.retain(|user| user.name != ANONYMOUS && existing.iter().all(|other| other.name != user.name));
    for user in &saved {
        let request = v1::SetUserRequest { name: user.name.clone(), user: Some(user.clone()), ..Default::default() };
        cluster.insist(|| admin.set_user(request.clone())).await?;
    }
    Ok(saved.into_iter().map(|user| user.name).collect())
}

/// The keyspaces to restore, each with its new name.
fn choose<'a>(
    manifest: &'a Manifest,
    options: &RestoreOptions,
) -> Result<Vec<(&'a SavedKeyspace, String)>, BackupError> {
    let names: Vec<&str> = manifest.keyspaces().iter().map(|saved| &*saved.shape.name).collect();
    if let Some(name) = options.keyspaces.iter().find(|name| !names.contains(&name.as_str())) {
        return Err(BackupError::NotFound(format!("the backup has no keyspace {name:?}, only {}", names.join(", "))));
    }
    let (pattern, mut chosen) = (options.rename.as_deref().unwrap_or("{}"), Vec::new());
    for saved in manifest.keyspaces() {
        let old = &saved.shape.name;
        if !options.keyspaces.is_empty() && !options.keyspaces.contains(old) {
            continue;
        }
        if !chosen.is_empty() && !pattern.contains("{}") {
            return Err(BackupError::Usage(
                "several keyspaces need several names: write --as 'check-{}', or choose one with --keyspace".to_owned(),
            ));
        }
        if !options.prefix.is_empty() && saved.shape.integers_below.is_some() {
            return Err(BackupError::Usage(format!(
                "the keys of {old} are integers and have no prefix: choose others with --keyspace"
            )));
        }
        let name = pattern.replace("{}", old);
        limits::check_name(&name, Level::THIRD).map_err(|refusal| BackupError::Usage(refusal.to_string()))?;
        if name == ETCD_KEYSPACE && name != *old {
            return Err(BackupError::Usage(format!("only a backup of {name} can be restored as {name}")));
        }
        chosen.push((saved, name));
    }
    Ok(chosen)
}

/// Checks that rows may be restored into a keyspace that exists. Every cluster has `default`, so an empty one is accepted.
async fn check_existing(
    cluster: &Connected,
    saved: &Shape,
    found: &Shape,
    options: &RestoreOptions,
) -> Result<(), BackupError> {
    let name = &found.name;
    if saved.integers_below.is_some() != found.integers_below.is_some() || saved.integers_below > found.integers_below {
        return Err(BackupError::Usage(format!(
            "the keyspace {name} exists with another kind of keys: choose another name with --as"
        )));
    }
    if options.missing {
        return Ok(());
    }
    match cluster.execute(Op::Count(v1::CountRequest { keyspace: name.clone(), ..Default::default() })).await? {
        Answer::Count(rows) if rows.count == 0 => Ok(()),
        _ => Err(BackupError::Usage(format!(
            "the keyspace {name} has rows: add --missing to write only those that it lacks, or restore beside it with --as 'old-{{}}'"
        ))),
    }
}

async fn create_keyspace(
    cluster: &Connected,
    shape: &Shape,
    name: &str,
    options: &RestoreOptions,
) -> Result<(), Error> {
    let admin = cluster.client.admin();
    let nodes = cluster.insist(|| admin.nodes()).await?;
    let nodes = nodes
        .iter()
        .filter_map(|status| status.node.as_ref())
        .filter(|node| node.standing() != v1::NodeStanding::Removed);
    // 0 is the default of the cluster.
    let replicas = if nodes.count() >= shape.replicas as usize { shape.replicas } else { 0 };
    let mut request = v1::CreateKeyspaceRequest {
        name: name.to_owned(),
        max: shape.integers_below.unwrap_or(0),
        replicas: options.replicas.unwrap_or(replicas),
        ..Default::default()
    };
    request.set_keys(if shape.integers_below.is_some() { v1::KeyKind::Integer } else { v1::KeyKind::Bytes });
    request.set_layout(if shape.is_hashed { v1::Layout::Hashed } else { v1::Layout::Ordered });
    let starts = shape
        .split_at
        .iter()
        .step_by(1 + shape.split_at.len() / (PARTITIONS_PER_CREATE_MAX - 1))
        .map(|start| start.0.clone());
    if shape.is_hashed || shape.integers_below.is_some() {
        request.partitions = starts.count() as u32 + 1;
    } else {
        request.split_at =
            starts.filter(|start| start.len() <= SPLIT_POINT_BYTES_MAX && start.starts_with(&options.prefix)).collect();
    }
    cluster.insist(|| admin.create_keyspace(request.clone())).await.map(drop)
}

/// Writes rows to one keyspace.
struct Writer<'a> {
    cluster: &'a Connected,
    /// The name of the keyspace in the backup.
    saved: &'a str,
    keyspace: &'a str,
    /// The time of the cluster in milliseconds since 1970, and when it was that.
    clock: (u64, Instant),
    progress: &'a Progress,
    /// Set for the store of etcd's API.
    revisions: Option<Revisions<'a>>,
    too_large: &'a RefCell<TooLarge>,
}

impl Writer<'_> {
    fn now_ms(&self) -> u64 {
        self.clock.0 + self.clock.1.elapsed().as_millis() as u64
    }

    async fn write_all(&self, rows: Rows<'_>, pace: Pace) -> Result<Restored, BackupError> {
        let batches = stream::try_unfold((rows, pace), |(mut rows, mut pace)| async move {
            let Some(next) = rows.next().await? else { return Ok::<_, BackupError>(None) };
            pace.wait(next.iter().map(bytes_of).sum()).await;
            Ok(Some((stream::iter(batches(next)).map(Ok::<_, BackupError>), (rows, pace))))
        });
        let mut results =
            Box::pin(batches.try_flatten().map_ok(|batch| self.write(batch)).try_buffer_unordered(BATCHES_AT_ONCE));
        let mut all = Restored { keyspace: self.keyspace.to_owned(), ..Restored::default() };
        while let Some(batch) = results.try_next().await? {
            all.add(&batch);
        }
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
            let batch = v1::BatchRequest { keyspace: self.keyspace.to_owned(), items, atomic, ..Default::default() };
            self.cluster.client.run(Op::Write(batch), self.cluster.deadline)
        };
        // An atomic batch is one write, and costs much less. It needs one partition, in which all its keys are free.
        match send(true).await {
            Ok(Answer::Batch(reply)) if reply.applied => return Ok(Restored { written: count, ..left_out }),
            Ok(Answer::Batch(reply)) if reply.items.iter().all(has_existed) => {
                return Ok(Restored { existed: count, ..left_out });
            }
            Err(error) if !matches!(error.reason(), Reason::CrossPartition | Reason::BatchTooLarge) => {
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
