//! Makes a backup.
//!
//! A *pass* opens a snapshot at a time T, and copies one layer of each keyspace: the difference between the layer below and
//! T. A replica that no longer remembers T answers with newer rows, so a pass may take hours. Another pass follows then,
//! with the difference since T, and is much shorter. The backup is complete when all pages of a pass had exactly its time.
//!
//! Newer pages in lower layers do no harm: each row in which they differ from T has changed since T, so the next difference
//! has it. For the same reason, an interrupted pass can be continued at any later time.
//!
//! A difference is wrong for *stale* positions: where the layers below lack a partition that did not answer, or where a recovery
//! may have undone writes. There it only removes the rows below, and one more layer has all rows of these positions.
//!
//! A target has no lock, so a command can take a running backup for an interrupted one. The first of the two to finish writes
//! the manifest. The other then makes an incremental backup on top.

mod options;
mod start;

pub use options::CreateOptions;
pub(crate) use options::{check_same_series, chosen_absent, chosen_shapes, new_summary};

use super::{
    BackupError, Cluster, Manifest, Missing, Moment, Progress, SavedKeyspace, SavedQuota, Summary, Target, Timeline,
    cluster::{mismatched, now_ms},
    file::FileWriter,
    manifest::{Binary, DataFile, Layer, Lineage, Ranges},
    progress::Pace,
    series::{manifest_path, progress_path},
    view::View,
};
use bytes::Bytes;
use futures_util::future::{BoxFuture, OptionFuture, join, try_join, try_join3};
use meridian_base::{
    error::{Error, ErrorKind},
    key::Version,
    plant::{Bug, planted},
};
use meridian_client::router::{Reach, ReadAhead};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use prost::Message as _;
use start::Start;
use std::collections::{BTreeMap, BTreeSet};

const PASSES_MAX: usize = 8;
/// How often a backup is begun while other commands get in its way.
const ATTEMPTS_MAX: usize = 3;

/// Makes a backup, or continues one that was interrupted. The future may be dropped at any time.
///
/// It leaves out the partitions that do not answer, and the keyspaces that the user may no longer read:
/// see [`Manifest::missing`].
///
/// # Errors
/// See [`BackupError`]. The next call goes on with the files that were written.
#[inline(never)]
pub fn create<'a>(
    cluster: &'a dyn Cluster,
    target: &'a Target,
    options: &'a CreateOptions,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<Manifest, BackupError>> {
    create_without(Vec::new(), cluster, target, options, progress)
}

/// As [`create`], and does not wait for these partitions.
pub(crate) fn create_without<'a>(
    holes: Vec<Missing>,
    cluster: &'a dyn Cluster,
    target: &'a Target,
    options: &'a CreateOptions,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<Manifest, BackupError>> {
    Box::pin(async move {
        let view = &View::new(cluster, holes);
        if let Some(nodes) = view.nodes() {
            nodes.prepare();
        }
        let mut obstacle = String::new();
        for _ in 0..ATTEMPTS_MAX {
            let Start { manifest, is_interrupted, is_first, latest_ms, expected } =
                Start::find(cluster, target, options).await?;
            let pace = Pace::new(options.rate);
            let mut backup = Backup {
                cluster,
                view,
                target,
                options,
                progress,
                pace,
                manifest,
                is_first,
                latest_ms,
                expected,
                absent: Vec::new(),
                rows_left: BTreeMap::new(),
                quotas: Vec::new(),
            };
            if is_interrupted {
                backup.finish_layers().await?;
            }
            backup.copy_one_moment().await?;
            match backup.complete().await? {
                None => return Ok(backup.manifest),
                Some(why) => obstacle = why,
            }
        }
        Err(BackupError::Store(obstacle))
    })
}

/// The path of a file of rows that a backup needs, and that is missing or has another size.
pub(crate) async fn find_lost_rows(target: &Target, manifest: &Manifest) -> Result<Option<String>, BackupError> {
    let (folders, mut found) = (manifest.files().map(|file| &file.backup).collect::<BTreeSet<_>>(), BTreeMap::new());
    for folder in folders {
        found.extend(target.files(folder).await?);
    }
    Ok(manifest.files().find(|file| found.get(&file.path()) != Some(&file.bytes)).map(DataFile::path))
}

/// A backup that is being made.
struct Backup<'a> {
    cluster: &'a dyn Cluster,
    view: &'a View<'a>,
    target: &'a Target,
    options: &'a CreateOptions,
    progress: &'a Progress,
    pace: Pace,
    /// It has a lineage for each keyspace, in the same order.
    manifest: Manifest,
    /// As [`Start::is_first`].
    is_first: bool,
    /// As [`Start::latest_ms`].
    latest_ms: u64,
    /// As [`Start::expected`].
    expected: BTreeSet<String>,
    /// The rows that the cluster lacked during the last pass.
    absent: Vec<Missing>,
    /// The quotas during the last pass.
    quotas: Vec<SavedQuota>,
    /// About how many rows each keyspace lacks that is copied in full, by its id.
    rows_left: BTreeMap<u64, u64>,
}

impl Backup<'_> {
    async fn copy_one_moment(&mut self) -> Result<(), BackupError> {
        for _ in 0..PASSES_MAX {
            if self.pass().await? || planted(Bug::BackupOfTwoTimes) {
                return Ok(());
            }
        }
        let message = format!(
            "rows change faster than they are copied: {PASSES_MAX} passes each took longer than nodes remember changes"
        );
        let next = "raise --rate, the setting history.bytes_max, or `meridian keyspace alter --history`";
        Err(Error::new(ErrorKind::HistoryCompacted, message).with("next", next).into())
    }

    /// Lets the manifest have the keyspaces and partitions that exist now. Returns whether the keyspaces are the same as
    /// before, and no further positions are stale.
    async fn choose_keyspaces(&mut self) -> Result<bool, BackupError> {
        let shapes = chosen_shapes(self.cluster, &self.options.keyspaces, self.is_first).await?;
        self.view.choose(shapes.iter(), None);
        let lineages: Vec<Lineage> = shapes.iter().map(|shape| self.manifest.lineage_of(shape.id)).collect();
        let (content, map) = (&mut self.manifest.content, self.view.map());
        let mut before = std::mem::take(&mut content.keyspaces);
        content.lineages.clear();
        let mut is_same = before.iter().map(|saved| saved.shape.id).eq(shapes.iter().map(|shape| shape.id));
        self.expected.extend(before.iter().map(|saved| saved.shape.name.clone()));
        for (shape, mut lineage) in shapes.into_iter().zip(lineages) {
            let saved = before.iter_mut().find(|saved| saved.shape.id == shape.id);
            let layers = saved.map(|saved| std::mem::take(&mut saved.layers)).unwrap_or_default();
            is_same &= !map.as_ref().is_some_and(|map| lineage.advance(map));
            content.keyspaces.push(SavedKeyspace { shape, layers, changes: None });
            content.lineages.push(lineage);
        }
        Ok(is_same)
    }

    /// Copies what the layers of an interrupted backup lack. The next pass makes them show one moment.
    async fn finish_layers(&mut self) -> Result<(), BackupError> {
        self.choose_keyspaces().await?;
        for saved in &mut self.manifest.content.keyspaces {
            // A layer for stale positions is not continued. They are still noted as stale.
            let has_lower = saved.layers.len() > 1;
            saved.layers.pop_if(|top| has_lower && top.since == 0 && top.next.is_some());
        }
        self.rows_left = self.expect_rows().await?;
        for index in 0..self.manifest.keyspaces().len() {
            self.copy_layer(index).await?;
        }
        Ok(())
    }

    /// Copies one more difference of each keyspace. Returns whether they show one moment.
    async fn pass(&mut self) -> Result<bool, BackupError> {
        let Self { cluster, options, .. } = *self;
        let absent = || async { Ok(chosen_absent(cluster, &options.keyspaces).await?) };
        self.absent = try_join(self.choose_keyspaces(), absent()).await?.1;
        let Moment { time_ms, version: at } = self.open_snapshot().await?;
        (self.manifest.summary.version, self.manifest.summary.time_ms) = (at, time_ms);
        let (content, revision) = (&mut self.manifest.content, self.view.revision());
        for (saved, lineage) in content.keyspaces.iter_mut().zip(&mut content.lineages) {
            if lineage.stale.is_all() || saved.layers.is_empty() {
                (saved.layers, lineage.stale) = Default::default();
            }
            let since = saved.layers.last().map_or(0, |layer| layer.at);
            saved.layers.push(Layer { since, at, files: Vec::new(), next: Some(Binary::default()) });
        }
        if content.keyspaces.iter().all(|saved| saved.layers.len() == 1) {
            self.manifest.summary.full = self.manifest.summary.id.clone();
        }
        let quotas = async { Ok(cluster.quotas().await?) };
        // A restore may have begun just before the snapshot.
        let (mut newly_absent, rows_left, quotas) = try_join3(absent(), self.expect_rows(), quotas).await?;
        newly_absent.retain(|missing| !self.absent.contains(missing));
        self.absent.extend(newly_absent);
        self.rows_left = rows_left;
        self.quotas = quotas;
        let mut is_exact = true;
        for index in 0..self.manifest.keyspaces().len() {
            is_exact &= self.copy_keyspace(index, at).await?;
        }
        // A partition that fell silent meanwhile was copied in part. The next pass removes its rows.
        is_exact &= self.view.revision() == revision;
        // Rows are asked for by the name of their keyspace, which may have been dropped and created again meanwhile.
        Ok(is_exact && self.choose_keyspaces().await?)
    }

    /// Finds the moment of the next pass.
    async fn open_snapshot(&self) -> Result<Moment, BackupError> {
        let at = self.snapshot_time(0).await?;
        if let Some(at) = self.options.at {
            return Ok(Moment { time_ms: at.unix_ms(), version: at.version() });
        }

        // Only the time of a snapshot is a moment, so a later version needs another snapshot.
        let mut moment = self.after_earlier_moments(at).await?;
        if moment.version > at {
            moment.version = moment.version.max(self.snapshot_time(moment.version).await?);
        }
        Ok(moment)
    }

    async fn snapshot_time(&self, not_before: Version) -> Result<Version, BackupError> {
        let keyspaces = self.manifest.keyspaces().iter().map(|saved| saved.shape.name.clone()).collect();
        let any_time = self.options.at.is_some();
        let request = v1::SnapshotRequest { keyspaces, any_time, not_before, ..Default::default() };
        match self.view.execute(Op::Snapshot(request)).await? {
            Answer::Snapshot(snapshot) => Ok(snapshot.at),
            _ => Err(mismatched().into()),
        }
    }

    /// The present with the version `at`, raised as far as the earlier moments of the target require.
    async fn after_earlier_moments(&self, at: Version) -> Result<Moment, BackupError> {
        // The snapshot can be earlier than the last one, if the keyspace that gave that one its time was dropped.
        let last = self.manifest.keyspaces().iter().filter_map(|saved| saved.layers.last()).map(|layer| layer.at);
        let now = Moment { version: last.fold(at, Version::max), time_ms: now_ms(self.cluster).await? };
        let is_touched = |lineage: &Lineage| lineage.has_recovered() || !lineage.stale.is_empty();
        let lacks_rows =
            !(self.view.holes().is_empty() && self.absent.is_empty() && self.manifest.missing().is_empty());
        let has_time_gone_back = now.time_ms < self.latest_ms;
        let has_other_rows = lacks_rows || self.manifest.content.lineages.iter().any(is_touched);
        if !has_other_rows && !has_time_gone_back {
            return Ok(now);
        }

        // A recovery sets versions back. No file of changes from before it may lead to this moment, or begin there.
        // And after a clock was ahead, a restore would prefer the older backup with the later time.
        let timeline = Timeline::read(self.target).await?;
        let moments = timeline.series.complete.iter().map(Summary::moment).chain(timeline.followed_until());
        // A quiet cluster keeps its version, and one version must not name two states.
        let after = |old: Moment| Moment { time_ms: old.time_ms + 1, version: old.version + u64::from(has_other_rows) };
        Ok(moments.map(after).fold(now, Moment::joined))
    }

    /// Counts the rows of the keyspaces that are copied in full, for the progress. Returns [`Self::rows_left`].
    async fn expect_rows(&self) -> Result<BTreeMap<u64, u64>, BackupError> {
        let mut rows_left = BTreeMap::new();
        for saved in self.manifest.keyspaces().iter().filter(|saved| saved.layers.len() == 1) {
            let options = Some(v1::ReadOptions { separate_moments: true, ..Default::default() });
            let count = v1::CountRequest { keyspace: saved.shape.name.clone(), options, ..Default::default() };
            if let Answer::Count(all) = self.view.execute(Op::Count(count)).await? {
                let rows = all.count.saturating_sub(saved.rows_estimate());
                self.progress.expect(rows);
                rows_left.insert(saved.shape.id, rows);
            }
        }
        Ok(rows_left)
    }

    /// Copies the new difference of a keyspace, and all rows of its stale positions. Returns whether all pages had the time `at`.
    async fn copy_keyspace(&mut self, index: usize, at: Version) -> Result<bool, BackupError> {
        let Lineage { keyspace, stale, .. } = self.manifest.content.lineages[index].clone();
        self.view.leave_out(keyspace, &stale, true);
        let mut is_exact = self.copy_layer(index).await?;
        let mut unneeded = stale.others();
        unneeded.extend(self.holes_of(index).spans());
        if !unneeded.is_all() {
            let layer = Layer { since: 0, at, files: Vec::new(), next: Some(Binary::default()) };
            self.manifest.content.keyspaces[index].layers.push(layer);
            self.view.leave_out(keyspace, &unneeded, false);
            is_exact &= self.copy_layer(index).await?;
        }
        self.view.leave_out(keyspace, &Ranges::default(), false);
        self.manifest.content.lineages[index].stale = self.holes_of(index);
        Ok(is_exact)
    }

    fn holes_of(&self, index: usize) -> Ranges {
        let name = &self.manifest.keyspaces()[index].shape.name;
        self.view.holes().iter().filter(|hole| hole.keyspace == *name).map(Missing::span).collect()
    }

    /// Copies what the top layer of a keyspace lacks. Returns whether all pages had the time of the layer.
    async fn copy_layer(&mut self, index: usize) -> Result<bool, BackupError> {
        let saved = &self.manifest.keyspaces()[index];
        let Some(Layer { since, at, next: Some(next), .. }) = saved.layers.last().cloned() else { return Ok(true) };
        let request = v1::ScanRequest {
            keyspace: saved.shape.name.clone(),
            page_rows: self.options.page_rows,
            page_token: next.0,
            options: Some(v1::ReadOptions { at, ..Default::default() }),
            packed: true,
            since: Some(since),
            ..Default::default()
        };
        let reach = if self.options.rate.is_some() { Reach::of(1) } else { self.options.reach };
        let (view, mut is_exact) = (self.view, true);
        let round_trip = view.nodes().map(|nodes| nodes.link.round_trip()).unwrap_or_default();
        let rows = self.rows_left.remove(&saved.shape.id).unwrap_or(0);
        let mut pages = ReadAhead::new(request.clone(), reach).over(round_trip).expecting(rows);
        loop {
            let (file, next, is_of_time) = self.read_file(view, &mut pages, at).await?;
            if !is_of_time && self.options.at.is_some() {
                return Err(self.explain_forgotten(request).await.into());
            }
            is_exact &= is_of_time;
            let is_last = next.is_empty();
            self.store_file(index, file, next).await?;
            if is_last {
                return Ok(is_exact);
            }
        }
    }

    /// The error for a time that a replica no longer remembers. A count at that time says how far the history reaches.
    async fn explain_forgotten(&self, v1::ScanRequest { keyspace, options, .. }: v1::ScanRequest) -> Error {
        let count = v1::CountRequest { keyspace, options, ..Default::default() };
        let message = match self.view.execute(Op::Count(count)).await {
            Err(error) if error.kind() == ErrorKind::HistoryCompacted => error.message,
            _ => "rows may have changed since that time, and the history does not reach back to it".into(),
        };
        Error::new(ErrorKind::HistoryCompacted, message)
            .with("next", "choose a later time, or restore an earlier backup")
    }

    /// Reads the pages of one file. Also returns the token of the next page, and whether all had the time `at`.
    async fn read_file<'v>(
        &mut self,
        view: &'v View<'_>,
        pages: &mut ReadAhead<'v>,
        at: Version,
    ) -> Result<(FileWriter, Bytes, bool), BackupError> {
        let (mut file, mut is_exact, map) = (FileWriter::default(), true, view.map().unwrap_or_default());
        let read = |scan, is_awaited| view.page(scan, is_awaited);
        let mut page = pages.next(&map, read).await?;
        loop {
            is_exact &= page.reads.iter().all(|read| read.at == at);
            let (bytes, token) = (page.packed_rows.len(), page.next_page_token.clone());
            self.pace.wait(bytes).await;
            let goes_on = !token.is_empty() && file.page_bytes + bytes < self.options.file_bytes;
            let next = goes_on.then(|| pages.next(&map, read));
            // The node reads the next page while this one is compressed.
            let (next, rows) = join(OptionFuture::from(next), async { file.push(page) }).await;
            self.progress.add(rows?, bytes);
            let Some(next) = next else { return Ok((file, token, is_exact)) };
            page = next?;
        }
    }

    /// Stores a file of the top layer of a keyspace, and notes where to go on after an interruption.
    async fn store_file(&mut self, keyspace: usize, file: FileWriter, next: Bytes) -> Result<(), BackupError> {
        let holes = self.holes_of(keyspace);
        self.manifest.content.lineages[keyspace].stale.extend(holes.spans());
        let (key, summary) = (self.options.key.as_ref(), &mut self.manifest.summary);
        let (file, bytes) = file.finish(&summary.id, key);
        self.target.put(&file.path(), bytes).await?;
        (summary.rows, summary.bytes) = (summary.rows + file.rows, summary.bytes + file.bytes);
        let layer = self.manifest.content.keyspaces[keyspace].layers.last_mut().expect("it is being copied");
        layer.files.push(file);
        layer.next = (!next.is_empty()).then_some(Binary(next));
        // The note grows with the backup. So a large one writes it only after each hundredth of its files.
        let files = self.manifest.files().count();
        if files.is_multiple_of(1 + files / 100) {
            // Only the format of a partial backup can have stale positions.
            self.manifest.summary.is_partial = self.manifest.content.lineages.iter().any(|one| !one.stale.is_empty());
            self.target.put(&progress_path(&self.manifest.summary.id), self.manifest.encode(key)).await?;
        }
        Ok(())
    }

    /// The keyspaces of earlier backups that this one lacks because the user has lost the right on them.
    async fn denied(&self) -> Result<Vec<Missing>, Error> {
        let mut denied = Vec::new();
        for name in &self.expected {
            let is_there = self.manifest.keyspaces().iter().any(|saved| saved.shape.name == *name);
            if !is_there && !self.options.forgotten.contains(name) && self.cluster.is_denied(name).await? {
                denied.push(Missing::of_keyspace(name.clone()));
            }
        }
        Ok(denied)
    }

    /// The revision of each saved store. It can be far above those of its keys, for example after a jump.
    async fn etcd_revisions(&self) -> BTreeMap<String, u64> {
        let names = self.manifest.keyspaces().iter().map(|saved| &saved.shape.name);
        let stores: Vec<&String> = names.filter(|name| meridian_placement::is_etcd_store(name)).collect();
        if stores.is_empty() {
            return BTreeMap::new();
        }

        let told = self.cluster.etcd_revisions().await;
        let before = &self.manifest.content.etcd_revisions;
        let revision_of = |name: &String| {
            // An unknown revision counts as in the backups of older releases, whose restore warns of the large jump.
            let unknown = || before.get(name).copied().unwrap_or(0).max(meridian_kv::ETCD_REVISION_OF_OLD_COPY);
            told.get(name).copied().unwrap_or_else(unknown)
        };
        stores.into_iter().map(|name| (name.clone(), revision_of(name))).collect()
    }

    /// Writes the manifest. If another command has made that impossible, returns the reason.
    async fn complete(&mut self) -> Result<Option<String>, BackupError> {
        self.manifest.content.missing = [self.view.holes(), self.denied().await?, self.absent.clone()].concat();
        self.manifest.summary.is_partial = !self.manifest.missing().is_empty();
        let users = self.options.users.clone();
        self.manifest.content.users = users.map(|users| Binary(users.encode_to_vec().into()));
        self.manifest.set_quotas(std::mem::take(&mut self.quotas));
        self.manifest.content.etcd_revisions = self.etcd_revisions().await;
        // The target may have been emptied meanwhile, or another command may have removed the backup that this one builds on.
        if let Some(path) = find_lost_rows(self.target, &self.manifest).await? {
            return Ok(Some(format!("it has lost {path} while the backup was made; make another one")));
        }
        let id = &self.manifest.summary.id;
        let is_written =
            self.target.put_new(&manifest_path(id), self.manifest.encode(self.options.key.as_ref())).await?;
        // The backup is complete, also in a bucket that lets nobody remove files.
        let _stays = self.target.remove(&progress_path(id)).await;
        Ok((!is_written).then(|| format!("another command has written {} meanwhile", manifest_path(id))))
    }
}
