//! Makes a backup.
//!
//! A *pass* opens a snapshot at a time T, and copies one layer of each keyspace: the difference between the layer below and
//! T. A replica that no longer remembers T answers with newer rows, so a pass may take hours. Another pass follows then,
//! with the difference since T, and is much shorter. The backup is complete when all pages of a pass had exactly its time.
//!
//! Newer pages in lower layers do no harm: each row in which they differ from T has changed since T, so the next difference
//! has it. For the same reason, an interrupted pass can be continued at any later time.

use super::{
    BackupError, Cluster, Key, Manifest, Progress, SavedKeyspace, Series, Shape, Summary, Target,
    cluster::{mismatched, now_ms},
    file::FileWriter,
    manifest::{Binary, Layer},
    progress::Pace,
    series::{begun_ms, manifest_path, progress_path},
};
use bytes::Bytes;
use futures_util::future::{BoxFuture, OptionFuture, join};
use meridian_base::{
    error::{Error, ErrorKind},
    key::Version,
    plant::{Bug, planted},
};
use meridian_client::Time;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use prost::Message as _;

const PASSES_MAX: usize = 8;
/// With this many layers, the next backup is a full one: a restore holds a file of each layer in memory.
const LAYERS_MAX: usize = 64;

/// What to back up, and how.
#[derive(Clone, Debug)]
pub struct CreateOptions {
    /// The keyspaces. Empty: all.
    pub keyspaces: Vec<String>,
    /// The backup is incremental if the last full one is younger than this.
    pub full_every_ms: u64,
    /// Copy the rows as they were at this time, in a full backup.
    pub at: Option<Time>,
    /// Encrypt all files.
    pub key: Option<Key>,
    /// Users to store with the rows.
    pub users: Option<Vec<v1::User>>,
    /// Most bytes of rows to read in a second.
    pub rate: Option<u64>,
    /// Most rows in a page. Writers of its partition wait while one is read.
    pub page_rows: u32,
    /// A file ends when its pages have this many bytes.
    pub file_bytes: usize,
}

impl Default for CreateOptions {
    fn default() -> Self {
        Self {
            keyspaces: Vec::new(),
            full_every_ms: 7 * 86_400_000,
            at: None,
            key: None,
            users: None,
            rate: None,
            page_rows: 2_000,
            file_bytes: 16 << 20,
        }
    }
}

/// Makes a backup, or continues one that was interrupted. The future may be dropped at any time.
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
    Box::pin(async move {
        let pace = Pace::new(options.rate);
        let mut backup = Backup { cluster, target, options, progress, pace, manifest: Manifest::default() };
        backup.begin().await?;
        for _ in 0..PASSES_MAX {
            if backup.pass().await? || planted(Bug::BackupOfTwoTimes) {
                return backup.complete().await;
            }
        }
        let message = format!(
            "rows change faster than they are copied: {PASSES_MAX} passes each took longer than nodes remember changes"
        );
        let next = "raise --rate, the setting history.bytes_max, or `meridian keyspace alter --history`";
        Err(Error::of_kind(ErrorKind::HistoryCompacted, message).with("next", next).into())
    })
}

/// A backup that is being made.
struct Backup<'a> {
    cluster: &'a dyn Cluster,
    target: &'a Target,
    options: &'a CreateOptions,
    progress: &'a Progress,
    pace: Pace,
    manifest: Manifest,
}

impl Backup<'_> {
    /// Decides whether to continue an interrupted backup, to build on the last one, or to make a full one.
    async fn begin(&mut self) -> Result<(), BackupError> {
        let (series, now_ms) = (Series::read(self.target).await?, now_ms(self.cluster).await?);
        let (key, new) =
            (self.options.key.as_ref(), new_summary(self.cluster, self.options, series.next_id(now_ms)).await?);
        let last = series.complete.last();
        last.map_or(Ok(()), |last| check_same_series(last, &new))?;
        let may_build_on = |old: &Manifest| {
            begun_ms(&old.summary.full).is_some_and(|ms| now_ms.saturating_sub(ms) < self.options.full_every_ms)
        };
        let usable = async |path: Option<String>| {
            let Some(path) = path.filter(|_| self.options.at.is_none()) else { return Ok(None) };
            match series.open_at(self.target, &path, key).await {
                Ok(old) => Ok(Some(old).filter(|old| {
                    check_same_series(&old.summary, &new).is_ok()
                        && old.keyspaces().iter().all(|keyspace| keyspace.layers.len() < LAYERS_MAX)
                })),
                Err(error @ BackupError::Store(_)) => Err(error),
                // It is damaged, or has another key.
                Err(_) => Ok(None),
            }
        };
        let interrupted = series.incomplete.last().filter(|id| last.is_none_or(|last| last.id < **id));
        let interrupted = usable(interrupted.map(|id| progress_path(id))).await?;
        if let Some(old) = interrupted.filter(|old| old.summary.full == old.summary.id || may_build_on(old)) {
            self.manifest = old;
            self.choose_keyspaces().await?;
            return self.copy_layers().await.map(drop);
        }
        self.manifest = match usable(last.map(|last| manifest_path(&last.id))).await?.filter(may_build_on) {
            Some(base) => Manifest { summary: Summary { full: base.summary.full.clone(), ..new }, ..base },
            None => Manifest { summary: new, ..Manifest::default() },
        };
        Ok(())
    }

    /// Lets the manifest have the keyspaces that exist now. Returns whether these are the same as before.
    async fn choose_keyspaces(&mut self) -> Result<bool, BackupError> {
        let shapes = chosen_shapes(self.cluster, &self.options.keyspaces).await?;
        let mut before = std::mem::take(&mut self.manifest.content.keyspaces);
        let are_same = before.iter().map(|saved| saved.shape.id).eq(shapes.iter().map(|shape| shape.id));
        let with_layers = |shape: Shape| {
            let saved = before.iter_mut().find(|saved| saved.shape.id == shape.id);
            let layers = saved.map(|saved| std::mem::take(&mut saved.layers)).unwrap_or_default();
            SavedKeyspace { shape, layers, changes: None }
        };
        self.manifest.content.keyspaces = shapes.into_iter().map(with_layers).collect();
        Ok(are_same)
    }

    /// Copies one more layer of each keyspace. Returns whether they show one moment.
    async fn pass(&mut self) -> Result<bool, BackupError> {
        self.choose_keyspaces().await?;
        let keyspaces = self.manifest.keyspaces().iter().map(|saved| saved.shape.name.clone()).collect();
        let Answer::Snapshot(snapshot) = self.cluster.execute(Op::Snapshot(v1::SnapshotRequest { keyspaces })).await?
        else {
            return Err(mismatched().into());
        };
        // The snapshot can be earlier than the last one, if the keyspace that gave that one its time was dropped.
        let last = self.manifest.keyspaces().iter().filter_map(|saved| saved.layers.last()).map(|layer| layer.at);
        let (at, time_ms) = match self.options.at {
            Some(at) => (at.version(), at.unix_ms()),
            None => (last.fold(snapshot.at, Version::max), now_ms(self.cluster).await?),
        };
        (self.manifest.summary.version, self.manifest.summary.time_ms) = (at, time_ms);
        for saved in &mut self.manifest.content.keyspaces {
            let since = saved.layers.last().map_or(0, |layer| layer.at);
            saved.layers.push(Layer { since, at, files: Vec::new(), next: Some(Binary::default()) });
        }
        // Rows are asked for by the name of their keyspace, which may have been dropped and created again meanwhile.
        Ok(self.copy_layers().await? && self.choose_keyspaces().await?)
    }

    /// Copies what the top layers lack. Returns whether all pages had the time of their layer.
    async fn copy_layers(&mut self) -> Result<bool, BackupError> {
        for saved in self.manifest.keyspaces().iter().filter(|saved| saved.layers.len() == 1) {
            let count = v1::CountRequest { keyspace: saved.shape.name.clone(), ..Default::default() };
            if let Answer::Count(all) = self.cluster.execute(Op::Count(count)).await? {
                self.progress.expect(all.count.saturating_sub(saved.rows_estimate()));
            }
        }
        let mut is_exact = true;
        for index in 0..self.manifest.keyspaces().len() {
            while let saved = &self.manifest.keyspaces()[index]
                && let Some(Layer { since, at, next: Some(next), .. }) = saved.layers.last()
            {
                let request = v1::ScanRequest {
                    keyspace: saved.shape.name.clone(),
                    page_rows: self.options.page_rows,
                    page_token: next.0.clone(),
                    options: Some(v1::ReadOptions { at: *at, ..Default::default() }),
                    packed: true,
                    since: Some(*since),
                    ..Default::default()
                };
                let (file, next, is_of_time) = self.read_file(request, *at).await?;
                if !is_of_time && self.options.at.is_some() {
                    let message = "rows may have changed since that time, and the history does not reach back to it";
                    return Err(Error::of_kind(ErrorKind::HistoryCompacted, message)
                        .with("next", "choose a later time, or restore an earlier backup")
                        .into());
                }
                is_exact &= is_of_time;
                self.store_file(index, file, next).await?;
            }
        }
        Ok(is_exact)
    }

    /// Reads the pages of one file. Also returns the token of the next page, and whether all had the time `at`.
    async fn read_file(
        &mut self,
        request: v1::ScanRequest,
        at: Version,
    ) -> Result<(FileWriter, Bytes, bool), BackupError> {
        let (mut file, mut is_exact) = (FileWriter::default(), true);
        let mut answer = self.cluster.execute(Op::Scan(request.clone())).await?;
        loop {
            let Answer::Scan(page) = answer else { return Err(mismatched().into()) };
            is_exact &= page.reads.iter().all(|read| read.at == at);
            let (bytes, token) = (page.packed_rows.len(), page.next_page_token.clone());
            self.pace.wait(bytes).await;
            let goes_on = !token.is_empty() && file.page_bytes + bytes < self.options.file_bytes;
            let next = goes_on.then(|| {
                self.cluster.execute(Op::Scan(v1::ScanRequest { page_token: token.clone(), ..request.clone() }))
            });
            // The node reads the next page while this one is compressed.
            let (next, rows) = join(OptionFuture::from(next), async { file.push(page) }).await;
            self.progress.add(rows?, bytes);
            let Some(next) = next else { return Ok((file, token, is_exact)) };
            answer = next?;
        }
    }

    /// Stores a file of the top layer of a keyspace, and notes where to go on after an interruption.
    async fn store_file(&mut self, keyspace: usize, file: FileWriter, next: Bytes) -> Result<(), BackupError> {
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
            self.target.put(&progress_path(&self.manifest.summary.id), self.manifest.encode(key)).await?;
        }
        Ok(())
    }

    async fn complete(mut self) -> Result<Manifest, BackupError> {
        let users = self.options.users.clone();
        self.manifest.content.users = users.map(|users| Binary(v1::ListUsersReply { users }.encode_to_vec().into()));
        self.manifest.set_quotas(self.cluster.quotas().await?);
        let id = &self.manifest.summary.id;
        self.target.put_new(&manifest_path(id), self.manifest.encode(self.options.key.as_ref())).await?;
        // The backup is complete, also in a bucket that lets nobody remove files.
        let _stays = self.target.remove(&progress_path(id)).await;
        Ok(self.manifest)
    }
}

/// The summary with which a full backup begins.
pub(crate) async fn new_summary(cluster: &dyn Cluster, options: &CreateOptions, id: String) -> Result<Summary, Error> {
    let (key, mut chosen) = (options.key.as_ref().map(|key| key.id.clone()), options.keyspaces.clone());
    chosen.sort();
    chosen.dedup();
    Ok(Summary { full: id.clone(), id, cluster: cluster.describe().await?.0, chosen, key, ..Summary::default() })
}

/// The keyspaces with these names; all if there are none.
pub(crate) async fn chosen_shapes(cluster: &dyn Cluster, chosen: &[String]) -> Result<Vec<Shape>, BackupError> {
    let mut shapes = cluster.describe().await?.1;
    if let Some(name) = chosen.iter().find(|name| shapes.iter().all(|shape| shape.name != **name)) {
        return Err(BackupError::NotFound(format!("there is no keyspace {name:?}, or this user may not read it")));
    }
    shapes.retain(|shape| chosen.is_empty() || chosen.contains(&shape.name));
    Ok(shapes)
}

/// Checks that a new backup may lie beside an old one.
pub(crate) fn check_same_series(old: &Summary, new: &Summary) -> Result<(), BackupError> {
    let advice = if old.cluster != new.cluster {
        "of another cluster, or only one of them comes from data directories: use another target for this one"
            .to_owned()
    } else if old.chosen != new.chosen {
        let chosen = if old.chosen.is_empty() { "all keyspaces".to_owned() } else { old.chosen.join(",") };
        format!("of {chosen}: use another target for other keyspaces")
    } else if old.key.is_some() && new.key.is_none() {
        "that are encrypted: add --key FILE".to_owned()
    } else {
        return Ok(());
    };
    Err(BackupError::Usage(format!("the target has backups {advice}")))
}
