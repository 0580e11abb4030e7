//! Copies every change, so that any moment can be restored.
//!
//! Each *round* opens a snapshot, reads the changes since the last one from the history of the partitions, and stores them.
//! The target alone says how far they were copied, so the command can be killed at any time.
//!
//! If the history does not reach back far enough, or a keyspace was created or dropped, there is a *gap*. An incremental backup
//! ends it, because a difference needs no history. Further backups are made beside the rounds, so that a restore needs few
//! changes, and old ones can be removed.

use super::{
    BackupError, Cluster as _, Connected, CreateOptions, Manifest, Moment, Progress, Series, Shape, Summary, Target,
    Timeline,
    changes::ChangesFile,
    cluster::{may_pass, mismatched, now_ms},
    create::{check_same_series, chosen_shapes, create, new_summary},
};
use futures_util::future::{LocalBoxFuture, try_join};
use meridian_base::{
    error::{Error, ErrorKind, Reason},
    key::{VERSION_COUNTER_BITS, Version},
};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use prost::Message as _;
use std::{collections::VecDeque, convert::Infallible, time::Duration};
use tokio::{
    sync::{Mutex, mpsc},
    time::{Instant, sleep, sleep_until, timeout_at},
};

/// While nothing changes, only one of this many rounds writes a file.
const QUIET_ROUNDS: u32 = 6;
/// Longest pause after a regular backup has failed.
const BACKUP_RETRY_MAX: Duration = Duration::from_secs(60);
/// The reason for a gap that ends with a backup of another command.
const NOT_FOLLOWED: &str = "nobody followed the changes";

/// What to follow, and how.
#[derive(Clone, Debug)]
pub struct FollowOptions {
    /// The keyspaces, the key, the size of files, and how backups are made.
    pub create: CreateOptions,
    /// Whether backups have the users, too.
    pub users: bool,
    /// Time between two rounds.
    pub every: Duration,
    /// Give up when the last round that has succeeded began this long ago.
    pub behind_max: Duration,
    /// Make a backup when the newest one is this old.
    pub backup_every: Duration,
    /// After a backup, remove what is not needed to go back this many milliseconds.
    pub keep_ms: Option<u64>,
}

/// What [`follow`] has done.
#[derive(Debug)]
pub enum Report {
    /// It has stored changes.
    Changes {
        /// The latest moment that can be restored now.
        to: Moment,
        /// How many changes.
        count: usize,
        /// The size of their file.
        bytes: usize,
        /// How long ago that moment is.
        behind: Duration,
    },
    /// It has made a backup.
    Backup(Summary),
    /// No moment between these two can be restored.
    Gap {
        /// The last moment before the gap.
        from: Moment,
        /// The first one after it.
        to: Moment,
        /// The reason.
        why: &'static str,
    },
    /// It has removed the backup with this id.
    Removed(String),
    /// Something has failed, and will be tried again.
    Failed(String),
}

/// Copies changes until the future is dropped, which may happen at any time.
///
/// # Errors
/// At once if waiting cannot help. Otherwise when it is more than `behind_max` behind.
#[inline(never)]
pub fn follow<'a>(
    cluster: &'a Connected,
    target: &'a Target,
    options: &'a FollowOptions,
    reports: mpsc::Sender<Report>,
) -> LocalBoxFuture<'a, Result<Infallible, BackupError>> {
    Box::pin(async move {
        let follower = Follower { cluster, target, options, reports, backing_up: Mutex::new(()) };
        let place = follower.begin().await?;
        Ok(try_join(follower.rounds(place), follower.backups()).await?.0)
    })
}

struct Follower<'a> {
    cluster: &'a Connected,
    target: &'a Target,
    options: &'a FollowOptions,
    reports: mpsc::Sender<Report>,
    /// Held while a backup is made.
    backing_up: Mutex<()>,
}

/// How far the changes were stored.
struct Place {
    moment: Moment,
    keyspaces: Vec<Shape>,
    /// Rounds that may still pass without a file.
    quiet_rounds: u32,
    /// A later backup in the target. If the changes up to it cannot be copied, the gap ends there.
    later: Option<Box<Place>>,
}

impl Place {
    fn of(manifest: &Manifest) -> Self {
        let keyspaces = manifest.keyspaces().iter().map(|saved| saved.shape.clone()).collect();
        Self { moment: manifest.moment(), keyspaces, quiet_rounds: 0, later: None }
    }
}

impl Follower<'_> {
    async fn report(&self, report: Report) {
        let _nobody_listens = self.reports.send(report).await;
    }

    /// Goes on from the end of the files of changes, or else from the newest backup, or else from a new one.
    async fn begin(&self) -> Result<Place, BackupError> {
        let (timeline, create) = (Timeline::read(self.target).await?, &self.options.create);
        if let Some(last) = timeline.series.complete.last() {
            check_same_series(last, &new_summary(self.cluster, create, String::new()).await?)?;
        }
        let (manifest, why) = match timeline.open(self.target, (None, None), create.key.as_ref()).await {
            Ok(manifest) => (manifest, NOT_FOLLOWED),
            Err(error @ BackupError::Store(_)) => return Err(error),
            Err(_) => (self.backup().await?, "the last backup or its changes are damaged, or have another key"),
        };
        let place = Place::of(&manifest);
        let Some(from) = timeline.followed_until().filter(|from| !from.reaches(place.moment)) else { return Ok(place) };
        // A backup was made after the last file. The nodes may still have the changes in between.
        if let Some(base) = timeline.followed_from().filter(|_| why == NOT_FOLLOWED) {
            match timeline.series.open(self.target, &base.id, create.key.as_ref()).await {
                Ok(base) => return Ok(Place { moment: from, later: Some(Box::new(place)), ..Place::of(&base) }),
                Err(error @ BackupError::Store(_)) => return Err(error),
                Err(_damaged) => {}
            }
        }
        self.report(Report::Gap { from, to: place.moment, why }).await;
        Ok(place)
    }

    async fn rounds(&self, mut place: Place) -> Result<Infallible, BackupError> {
        let FollowOptions { every, behind_max, .. } = *self.options;
        let (mut succeeded, mut last_error) = (Instant::now(), None);
        loop {
            let began = Instant::now();
            let result = match timeout_at(succeeded + behind_max, self.round(&mut place)).await {
                Err(_late) => return Err(too_far_behind(behind_max, last_error)),
                Ok(Ok(None)) => Ok(began),
                Ok(Ok(Some(why))) => self.end_gap(&mut place, why).await.map(|()| Instant::now()),
                Ok(Err(error)) => Err(error),
            };
            match result {
                Ok(at) => (succeeded, last_error) = (at, None),
                Err(BackupError::Cluster(error)) if !may_pass(&error) && error.reason != Reason::KeyspaceUnknown => {
                    return Err(error.into());
                }
                Err(error @ (BackupError::Cluster(_) | BackupError::Store(_))) => {
                    self.report(Report::Failed(error.to_string())).await;
                    last_error = Some(error);
                }
                Err(error) => return Err(error),
            }
            sleep_until(began + every).await;
        }
    }

    /// Stores the changes up to now. If that is not possible, returns the reason for the gap.
    async fn round(&self, place: &mut Place) -> Result<Option<&'static str>, BackupError> {
        const OTHER_KEYSPACES: &str = "a keyspace was created or dropped";
        // Before the snapshot, which thus has all writes that were acknowledged until this time.
        let (began, time_ms) = (Instant::now(), now_ms(self.cluster).await?);
        let keyspaces = place.keyspaces.iter().map(|shape| shape.name.clone()).collect();
        let snapshot = self.cluster.execute(Op::Snapshot(v1::SnapshotRequest { keyspaces })).await;
        let now = chosen_shapes(self.cluster, &self.options.create.keyspaces).await?;
        if !now.iter().map(|shape| shape.id).eq(place.keyspaces.iter().map(|shape| shape.id)) {
            return Ok(Some(OTHER_KEYSPACES));
        }
        let Answer::Snapshot(snapshot) = snapshot? else { return Err(mismatched().into()) };
        match self.copy(place, place.moment.joined(Moment { time_ms, version: snapshot.at }), began).await {
            Err(BackupError::Cluster(error)) if error.kind() == ErrorKind::HistoryCompacted => {
                Ok(Some("the nodes no longer remember the changes"))
            }
            result => result.map(|()| None),
        }
    }

    /// Stores the changes up to `end`, in as many files as they need. It was `end` at the instant `began`.
    async fn copy(&self, place: &mut Place, end: Moment, began: Instant) -> Result<(), BackupError> {
        let (router, since) = (self.cluster.client.router(), place.moment.version);
        let mut pending: Vec<Pending> = place.keyspaces.iter().map(|shape| Pending::new(shape.id, since)).collect();
        let (mut watches, mut bytes) = (Vec::new(), 0);
        for shape in &place.keyspaces {
            watches.push(router.changes_between(shape.name.clone(), since, end.version).await?);
        }
        // The watches have found their keyspaces by name, and one may have been dropped and created again just now.
        let map = router.routing().map();
        if place.keyspaces.iter().any(|shape| map.keyspace_by_name(&shape.name).is_none_or(|now| now.id.0 != shape.id))
        {
            return Err(Error::new(Reason::KeyspaceUnknown, "a keyspace was dropped").into());
        }
        // The keyspace that is furthest behind is read next, so that a file can end at any time.
        while let Some((slowest, watch)) = pending.iter_mut().zip(&mut watches).min_by_key(|(one, _)| one.resolved)
            && slowest.resolved < end.version
        {
            if bytes >= self.options.create.file_bytes && slowest.resolved > place.moment.version {
                let (version, time_ms) = (slowest.resolved, end.time_ms.min(slowest.resolved >> VERSION_COUNTER_BITS));
                let to = place.moment.joined(Moment { time_ms, version });
                let behind = began.elapsed() + Duration::from_millis(end.time_ms - to.time_ms);
                self.store(place, to, &mut pending, behind).await?;
                bytes = 0;
                continue;
            }
            let batch = watch.next().await?;
            bytes += batch.changes.iter().map(v1::RowChange::encoded_len).sum::<usize>();
            slowest.resolved = batch.resolved;
            slowest.batches.extend(Some(batch.changes).filter(|changes| !changes.is_empty()));
        }
        if place.quiet_rounds > 0 && pending.iter().all(|one| one.batches.is_empty()) {
            place.quiet_rounds -= 1;
            return Ok(());
        }
        self.store(place, end, &mut pending, began.elapsed()).await
    }

    async fn store(
        &self,
        place: &mut Place,
        to: Moment,
        pending: &mut [Pending],
        behind: Duration,
    ) -> Result<(), BackupError> {
        let frames: Vec<_> = pending.iter_mut().flat_map(|one| one.take(to.version)).collect();
        let (file, count) = (ChangesFile { from: place.moment, to }, frames.iter().map(|(_, all)| all.len()).sum());
        let bytes = file.encode(frames, self.options.create.key.as_ref());
        let report = Report::Changes { to, count, bytes: bytes.len(), behind };
        self.target.put(&file.path(), bytes).await?;
        (place.moment, place.quiet_rounds) = (to, QUIET_ROUNDS - 1);
        self.report(report).await;
        Ok(())
    }

    async fn end_gap(&self, place: &mut Place, why: &'static str) -> Result<(), BackupError> {
        let (next, why) = match place.later.take().filter(|later| !place.moment.reaches(later.moment)) {
            Some(later) => (*later, NOT_FOLLOWED),
            None => (Place::of(&self.backup().await?), why),
        };
        let from = std::mem::replace(place, next).moment;
        self.report(Report::Gap { from, to: place.moment, why }).await;
        Ok(())
    }

    async fn backup(&self) -> Result<Manifest, BackupError> {
        let _alone = self.backing_up.lock().await;
        let admin = self.cluster.client.admin();
        let users = if self.options.users { Some(self.cluster.insist(|| admin.users()).await?) } else { None };
        let options = CreateOptions { users, ..self.options.create.clone() };
        let manifest = create(self.cluster, self.target, &options, &Progress::default()).await?;
        self.report(Report::Backup(manifest.summary.clone())).await;
        if let Err(error) = self.remove_outdated().await {
            self.report(Report::Failed(format!("old backups were not removed: {error}"))).await;
        }
        Ok(manifest)
    }

    async fn remove_outdated(&self) -> Result<(), BackupError> {
        let Some(keep_ms) = self.options.keep_ms else { return Ok(()) };
        for id in Timeline::read(self.target).await?.remove_outdated(self.target, keep_ms).await? {
            self.report(Report::Removed(id.to_owned())).await;
        }
        Ok(())
    }

    /// Makes the regular backups. Their errors do not stop the rounds.
    async fn backups(&self) -> Result<Infallible, BackupError> {
        loop {
            match self.backup_if_due().await {
                Ok(pause) => sleep(pause).await,
                Err(error) => {
                    self.report(Report::Failed(format!("no backup was made: {error}"))).await;
                    sleep(self.options.backup_every.min(BACKUP_RETRY_MAX)).await;
                }
            }
        }
    }

    /// Returns how long it is until the next one is due. Those of other commands count, too.
    async fn backup_if_due(&self) -> Result<Duration, BackupError> {
        let newest_ms = Series::read(self.target).await?.complete.iter().map(|backup| backup.time_ms).max();
        let age = Duration::from_millis(now_ms(self.cluster).await?.saturating_sub(newest_ms.unwrap_or(0)));
        match self.options.backup_every.checked_sub(age) {
            Some(left) => Ok(left),
            None => self.backup().await.map(|_| self.options.backup_every),
        }
    }
}

/// The changes of one keyspace that were read, and are not stored yet.
struct Pending {
    keyspace: u64,
    /// All changes up to this version were read.
    resolved: Version,
    batches: VecDeque<Vec<v1::RowChange>>,
}

impl Pending {
    const fn new(keyspace: u64, resolved: Version) -> Self {
        Self { keyspace, resolved, batches: VecDeque::new() }
    }

    /// Takes the changes up to a version, as at least one frame.
    fn take(&mut self, until: Version) -> Vec<(u64, Vec<v1::RowChange>)> {
        let mut frames = Vec::new();
        while let Some(mut batch) = self.batches.pop_front() {
            let later = batch.split_off(batch.partition_point(|change| change.version <= until));
            frames.push((self.keyspace, batch));
            if !later.is_empty() {
                self.batches.push_front(later);
                break;
            }
        }
        if frames.is_empty() { vec![(self.keyspace, Vec::new())] } else { frames }
    }
}

fn too_far_behind(behind_max: Duration, last_error: Option<BackupError>) -> BackupError {
    let behind = format!("the copied changes are more than {behind_max:?} behind (--behind-max)");
    let why = match last_error {
        Some(BackupError::Store(why)) => return BackupError::Store(format!("{behind}: {why}")),
        Some(error) => error.to_string(),
        None => "the cluster or the target does not answer, or is too slow".to_owned(),
    };
    let next = "run `meridian cluster doctor`; the same command continues";
    Error::new(Reason::DeadlineExceeded, format!("{behind}: {why}")).with("next", next).into()
}
