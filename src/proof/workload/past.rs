//! Rows that are written and deleted while clients read snapshots, and one client makes backups.
//!
//! The operations `snapshot` and `backup` end with the value `{"at": VERSION, "moment": …, "rows": [[KEY, VALUE, VERSION], …]}`. Backups are
//! real ones, with tiny files. Some are interrupted, and some get pages that are newer than they asked for, as from a replica
//! that has forgotten the time.

use super::{Settings, client::Client};
use crate::{gateway::Gateway, history::Moment, operation};
use futures_util::future::BoxFuture;
use meridian_backup::{BackupError, Cluster, CreateOptions, Progress, Rows, Shape, Target, Timeline};
use meridian_base::{
    error::{Error, ErrorKind},
    key::Span,
};
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use rand::RngExt as _;
use serde_json::{Value as Json, json};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI32, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// The share of operations that read a snapshot.
const SNAPSHOT_SHARE: f64 = 0.05;
/// Others write for this long between a snapshot and its count.
const COUNT_AFTER_SNAPSHOT: Duration = Duration::from_millis(20);
const BACKUP_EVERY: Duration = Duration::from_millis(300);
/// A backup makes about ten calls in a row, and syncs its files. So it gets the deadline of a call this many times.
const DEADLINES_OF_BACKUP: u32 = 4;
/// How long backups are kept, and how often one is full.
const KEEP_MS: u64 = 4_000;

#[derive(Debug)]
pub(super) struct Past {
    target: Target,
    /// Even the shortest run reads a snapshot.
    has_read: AtomicBool,
}

impl Past {
    pub(super) fn new(settings: &Settings) -> Self {
        let folder = |folder: &String| Target::open(folder, true).expect("the folder of the history can be written");
        Self {
            target: settings.backups.as_ref().map_or_else(Target::in_memory, folder),
            has_read: AtomicBool::new(false),
        }
    }

    pub(super) async fn step(&self, client: &mut Client) {
        let keys = client.settings().keys;
        let through = Through::of(client);
        let rng = &mut client.rng;
        let (page_rows, reverse, wait) =
            (rng.random_range(4..30), rng.random_bool(0.5), Duration::from_millis(rng.random_range(0..100)));
        if client.number() == 0 {
            through.until_newer.store(client.rng.random_range(0..6), Ordering::Relaxed);
            let patience = if client.rng.random_bool(0.3) { wait } else { DEADLINES_OF_BACKUP * through.deadline };
            client.observe("backup", Box::pin(self.backup(&through, page_rows, patience))).await;
            sleep(BACKUP_EVERY).await;
        } else if !self.has_read.swap(true, Ordering::Relaxed) || client.rng.random_bool(SNAPSHOT_SHARE) {
            client.observe("snapshot", Box::pin(through.read_snapshot(wait, page_rows, reverse))).await;
        } else {
            let key = format!("{:02x}/past", client.rng.random_range(0..keys) * 256 / keys);
            // Reads show when a write had not taken effect yet.
            let op = match client.rng.random_range(0..10) {
                0..2 => operation::Op::Delete { key },
                2..5 => operation::Op::Read { key, mode: client.draw_level() },
                _ => operation::Op::Write { key, value: client.fresh_value() },
            };
            client.invoke(&op).await;
        }
    }

    /// Makes a backup, unless `patience` ends first, and reads its rows as a restore does.
    async fn backup(&self, through: &Through, page_rows: u32, patience: Duration) -> Result<Json, Error> {
        let options = CreateOptions { full_every_ms: KEEP_MS, page_rows, file_bytes: 400, ..CreateOptions::default() };
        let made = async {
            let made =
                timeout(patience, meridian_backup::create(through, &self.target, &options, &Progress::default())).await;
            let id =
                made.map_err(|_| Error::new(ErrorKind::DeadlineExceeded, "the backup was interrupted"))??.summary.id;
            let timeline = Timeline::read(&self.target).await?;
            let manifest = timeline.series.open(&self.target, &id, None).await?;
            let (mut reader, mut rows) =
                (Rows::new(&self.target, None, &manifest.keyspaces()[0], Span::all()), Vec::new());
            while let Some(more) = reader.next().await? {
                rows.extend(more);
            }
            timeline.remove_outdated(&self.target, KEEP_MS).await?;
            Ok(state(manifest.summary.version, through.moment(false), &rows))
        };
        made.await.map_err(|error| match error {
            BackupError::Cluster(error) => error,
            BackupError::Store(why) => Error::new(ErrorKind::Unreachable, why),
            other => Error::new(ErrorKind::Corrupt, other.to_string()),
        })
    }
}

/// Lets a client read a snapshot of its keyspace.
pub(super) async fn read_snapshot(client: &mut Client) {
    let through = Through::of(client);
    let (page_rows, reverse) = (client.rng.random_range(2..10), client.rng.random_bool(0.5));
    client.observe("snapshot", Box::pin(through.read_snapshot(Duration::from_millis(5), page_rows, reverse))).await;
}

/// Lets a client count the keys with a prefix, with a linearizable read or at a new snapshot.
///
/// The operation `count` ends with the value `{"prefix": PREFIX, "count": N, "snapshot": BOOL, "parts": [ID, …], "moment": …}`.
/// It has the id of a partition for each answer that was added up.
pub(super) async fn count(client: &mut Client, prefix: &str, at_snapshot: bool) {
    let through = Through::of(client);
    client.observe("count", Box::pin(through.count(prefix, at_snapshot))).await;
}

fn state(at: u64, moment: Moment, rows: &[v1::Row]) -> Json {
    let row = |row: &v1::Row| {
        json!([String::from_utf8_lossy(&row.key), String::from_utf8_lossy(&row.value), row.version.to_string()])
    };
    json!({ "at": at.to_string(), "moment": moment, "rows": rows.iter().map(row).collect::<Json>() })
}

/// The keyspace of the workload, through one gateway.
struct Through {
    gateway: Arc<dyn Gateway>,
    keyspace: String,
    deadline: Duration,
    /// Counts down to the page of a backup that is read at a later time.
    until_newer: AtomicI32,
    has_old_nodes: bool,
}

impl Through {
    fn of(client: &mut Client) -> Self {
        let Settings { keyspace, deadline, has_old_nodes, .. } = client.settings().clone();
        Self { gateway: client.any_gateway(), keyspace, deadline, until_newer: AtomicI32::new(-1), has_old_nodes }
    }

    /// `is_proved`: the node that has chosen the time says that it is a moment. That matters only beside release 0.8.
    const fn moment(&self, is_proved: bool) -> Moment {
        if is_proved || !self.has_old_nodes { Moment::One } else { Moment::Several }
    }

    async fn send(&self, op: Op) -> Result<Answer, Error> {
        self.gateway.execute(op::Request { op: Some(op), ..Default::default() }, Instant::now() + self.deadline).await
    }

    async fn open_snapshot(&self) -> Result<(v1::ReadOptions, Moment), Error> {
        match self
            .send(Op::Snapshot(v1::SnapshotRequest { keyspaces: vec![self.keyspace.clone()], ..Default::default() }))
            .await?
        {
            Answer::Snapshot(snapshot) => {
                Ok((v1::ReadOptions { at: snapshot.at, ..Default::default() }, self.moment(snapshot.one_moment)))
            }
            _ => Err(op::unknown()),
        }
    }

    async fn count(&self, prefix: &str, at_snapshot: bool) -> Result<Json, Error> {
        let mut count = v1::CountRequest {
            keyspace: self.keyspace.clone(),
            prefix: prefix.to_owned().into(),
            ..Default::default()
        };
        if at_snapshot {
            count.options = Some(self.open_snapshot().await?.0);
            sleep(COUNT_AFTER_SNAPSHOT).await;
        }
        let Answer::Count(reply) = self.send(Op::Count(count)).await? else { return Err(op::unknown()) };
        let parts: Json = reply.reads.iter().map(|read| read.partition).collect();
        let moment = operation::moment_of(&reply.reads, 1, self.has_old_nodes);
        Ok(json!({ "prefix": prefix, "count": reply.count, "snapshot": at_snapshot, "parts": parts, "moment": moment }))
    }

    /// Opens a snapshot, and reads all its rows. Others write for the time `wait` between two pages.
    async fn read_snapshot(&self, wait: Duration, page_rows: u32, reverse: bool) -> Result<Json, Error> {
        let (options, moment) = self.open_snapshot().await?;
        let (at, mut rows) = (options.at, Vec::new());
        let mut scan = v1::ScanRequest {
            keyspace: self.keyspace.clone(),
            page_rows,
            options: Some(options),
            ..Default::default()
        };
        scan.set_order(if reverse { v1::Order::Descending } else { v1::Order::Ascending });
        loop {
            let Answer::Scan(page) = self.send(Op::Scan(scan.clone())).await? else { return Err(op::unknown()) };
            rows.extend(page.rows);
            if page.next_page_token.is_empty() {
                return Ok(state(at, moment, &rows));
            }
            scan.page_token = page.next_page_token;
            sleep(wait).await;
        }
    }
}

impl Cluster for Through {
    fn execute(&self, mut op: Op) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(async move {
            if let Op::Scan(v1::ScanRequest { options: Some(options), .. }) = &mut op
                && self.until_newer.fetch_sub(1, Ordering::Relaxed) == 0
            {
                sleep(Duration::from_millis(30)).await;
                options.at = options.at.max(self.open_snapshot().await?.0.at);
            }
            self.send(op).await
        })
    }

    fn describe(&self) -> BoxFuture<'_, Result<(String, Vec<Shape>), Error>> {
        Box::pin(async { Ok((String::new(), vec![Shape::named(&self.keyspace)])) })
    }
}
