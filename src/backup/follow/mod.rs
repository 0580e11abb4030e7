//! Copies every change, so that any moment can be restored.
//!
//! Each *round* opens a snapshot, reads the changes since the last one from the history of the partitions, and stores them.
//! The target alone says how far they were copied, so the command can be killed at any time.
//!
//! If the history does not reach back far enough, there is a *gap*. An incremental backup ends it, because a difference needs no
//! history. Further backups are made beside the rounds, so that a restore needs few changes, and old ones can be removed.
//!
//! Invariant: the changes after a backup have the same keyspaces and the same holes as the backup, and no recovery lies between
//! them. So there is also a gap when any of these changes.

mod needed;
mod pending;
mod report;

pub use report::Report;

use super::{
    BackupError, Cluster, CreateOptions, Manifest, Missing, Moment, Progress, Series, Shape, Target, Timeline,
    changes::{ChangesFile, EPOCHS},
    cluster::{may_pass, mismatched, now_ms},
    create::{check_same_series, chosen_absent, chosen_shapes, create_without, new_summary},
    key::sha256,
    manifest::{Lineage, partial_id},
    view::View,
};
use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, select, try_join4};
use meridian_base::{
    error::{Error, ErrorKind},
    key::VERSION_COUNTER_BITS,
};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use needed::{Flaw, Needed};
use pending::Pending;
use prost::Message as _;
use std::{
    convert::Infallible,
    pin::pin,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, sleep_until, timeout_at},
};

/// While nothing changes, only one of this many rounds writes a file.
const QUIET_ROUNDS: u32 = 6;
/// Longest pause after a regular backup has failed.
const BACKUP_RETRY_MAX: Duration = Duration::from_secs(60);
/// Longest time between two checks of the target. With frequent rounds, it is checked after [`QUIET_ROUNDS`] of them.
const CHECK_EVERY_MAX: Duration = Duration::from_secs(30);
/// Time between two questions to the partitions that are left out.
const HOLES_EVERY: Duration = Duration::from_secs(1);
/// The user learns that a round is slow after this time, and then again after four times as long.
const SLOW_ROUND: Duration = Duration::from_secs(15);

// The reasons for gaps.
const NOT_FOLLOWED: &str = "nobody followed the changes";
const UNUSABLE: &str = "the last backup or its changes are damaged, or have another key";
const FORGOTTEN: &str = "the nodes no longer remember the changes";
const OTHER_KEYSPACES: &str = "a keyspace was created or dropped";
const OTHER_HOLES: &str = "a partition has stopped answering, or answers again";
const OTHER_ABSENT: &str = "a restore has begun or ended, or rows were lost";
const RECOVERED: &str = "a partition was recovered, or was merged unseen";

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

impl FollowOptions {
    /// The time between two files of changes while nothing changes.
    #[must_use]
    pub fn quiet_max(&self) -> Duration {
        self.every * QUIET_ROUNDS
    }
}

/// Copies changes until the future is dropped, which may happen at any time.
///
/// # Errors
/// At once if waiting cannot help. Otherwise when it is more than `behind_max` behind.
#[inline(never)]
pub fn follow<'a>(
    cluster: &'a dyn Cluster,
    target: &'a Target,
    options: &'a FollowOptions,
    reports: mpsc::Sender<Report>,
) -> BoxFuture<'a, Result<Infallible, BackupError>> {
    Box::pin(async move {
        let (view, (lineages, backing_up)) = (View::new(cluster, Vec::new()), Default::default());
        let follower = Follower { cluster, view, target, options, reports, lineages, backing_up };
        let place = follower.begin_when_cluster_answers().await?;
        let Err(error) = try_join4(follower.rounds(place), follower.backups(), follower.maps(), follower.holes()).await;
        Err(error)
    })
}

struct Follower<'a> {
    cluster: &'a dyn Cluster,
    view: View<'a>,
    target: &'a Target,
    options: &'a FollowOptions,
    reports: mpsc::Sender<Report>,
    /// Of the followed keyspaces. Their stale positions are those that were recovered since the last gap.
    lineages: Mutex<Vec<Lineage>>,
    /// Held while a backup is made.
    backing_up: tokio::sync::Mutex<()>,
}

/// How far the changes were stored.
struct Place {
    moment: Moment,
    keyspaces: Vec<Shape>,
    missing: Vec<Missing>,
    /// The [`View::revision`] that has these missing rows as its holes.
    revision: u64,
    /// Rounds that may still pass without a file.
    quiet_rounds: u32,
    needed: Needed,
    /// When to check that the target still has the needed files.
    check_at: Instant,
    /// The reason for a gap that has not ended yet.
    gap: Option<&'static str>,
    /// A later backup in the target. If the changes up to it cannot be copied, the gap ends there.
    later: Option<Box<Manifest>>,
}

/// A checksum that changes whenever a partition is split, merged or recovered.
fn epochs_of(lineages: &[Lineage]) -> Bytes {
    sha256(&lineages.iter().flat_map(Lineage::epochs).flat_map(u64::to_le_bytes).collect::<Vec<u8>>()).into()
}

impl Follower<'_> {
    async fn report(&self, report: Report) {
        let _nobody_listens = self.reports.send(report).await;
    }

    fn lineages(&self) -> MutexGuard<'_, Vec<Lineage>> {
        self.lineages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn begin_when_cluster_answers(&self) -> Result<Place, BackupError> {
        let FollowOptions { every, behind_max, .. } = *self.options;
        let mut first_failure = None;
        loop {
            let error = match self.begin().await {
                Err(error @ BackupError::Cluster(_)) => self.report_failure(error).await?,
                result => return result,
            };
            if first_failure.get_or_insert_with(Instant::now).elapsed() >= behind_max {
                return Err(too_far_behind(behind_max, Some(error)));
            }
            sleep(every.min(BACKUP_RETRY_MAX)).await;
        }
    }

    /// Goes on from the end of the files of changes, or else from the newest backup, or else from a new one.
    async fn begin(&self) -> Result<Place, BackupError> {
        let (timeline, create) = (Timeline::read(self.target).await?, &self.options.create);
        if let Some(last) = timeline.series.complete.last() {
            check_same_series(last, &new_summary(self.cluster, create).await?)?;
        }
        let (key, last) = (create.key.as_ref(), timeline.last_file());
        // The checksum of the epochs in the last file, or why that file cannot be used.
        let epochs = match last {
            Some(file) => self.target.get(&file.path()).await.and_then(|bytes| file.decode(bytes, EPOCHS, key)),
            None => Ok(None),
        };
        let (newest, why) = match (timeline.open(self.target, (None, None), key).await, &epochs) {
            (Err(error @ BackupError::Store(_)), _) => return Err(error),
            (Ok(newest), Ok(_)) => (newest, NOT_FOLLOWED),
            (Ok(newest), Err(_)) if newest.followed.is_none() => (newest, UNUSABLE),
            _ => (self.backup().await?, UNUSABLE),
        };
        let epochs = epochs.ok().flatten().and_then(|mut changes| changes.pop()).map(|change| change.key);
        let Some(from) = last.map(|file| file.to) else { return self.go_to(newest, None).await };
        if from.reaches(newest.moment()) {
            return self.go_to(newest, epochs.filter(|_| why == NOT_FOLLOWED)).await;
        }
        // A backup was made after the last file. The nodes may still have the changes in between.
        let may_lead_there = |base: &Manifest| {
            let ids = |manifest: &Manifest| manifest.keyspaces().iter().map(|saved| saved.shape.id).collect::<Vec<_>>();
            ids(base) == ids(&newest) && base.missing() == newest.missing()
        };
        if let Some(base) = timeline.followed_from().filter(|_| why == NOT_FOLLOWED) {
            match timeline.series.open(self.target, &base.id, key).await {
                Ok(base) if may_lead_there(&base) => {
                    let place = self.go_to(Manifest { followed: Some(from), ..base }, epochs).await?;
                    return Ok(Place { later: Some(Box::new(newest)), ..place });
                }
                Err(error @ BackupError::Store(_)) => return Err(error),
                _ => {}
            }
        }
        self.report(Report::Gap { from, to: newest.moment(), why }).await;
        self.go_to(newest, None).await
    }

    /// Begins to follow from the moment of a manifest. `epochs` are those of the file of changes that ends there.
    async fn go_to(&self, manifest: Manifest, epochs: Option<Bytes>) -> Result<Place, BackupError> {
        let keyspaces: Vec<Shape> = manifest.keyspaces().iter().map(|saved| saved.shape.clone()).collect();
        let (moment, missing, map) =
            (manifest.moment(), manifest.missing().to_vec(), self.view.map().unwrap_or_default());
        let mut lineages: Vec<Lineage> = keyspaces.iter().map(|shape| Lineage::of(shape.id, &map)).collect();
        if epochs != Some(epochs_of(&lineages)) {
            lineages = keyspaces.iter().map(|shape| manifest.lineage_of(shape.id).without_stale()).collect();
        }
        let needed = match manifest.followed {
            Some(_) => Needed::read(self.target, manifest).await?,
            None => Needed::of(manifest),
        };
        if !missing.is_empty() {
            self.report_whole().await?;
            self.report(Report::Missing(missing.clone())).await;
        }
        *self.lineages() = lineages;
        self.view.choose(keyspaces.iter(), Some(&missing));
        let (revision, check_at) = (self.view.revision(), Instant::now() + self.check_every());
        Ok(Place { moment, keyspaces, missing, revision, quiet_rounds: 0, needed, check_at, gap: None, later: None })
    }

    async fn report_whole(&self) -> Result<(), BackupError> {
        let (timeline, key) = (Timeline::read(self.target).await?, self.options.create.key.as_ref());
        let whole = timeline.newest_whole(self.target, key).await?;
        self.report(Report::WholeUntil(whole.unwrap_or_default().time_ms)).await;
        Ok(())
    }

    /// Looks at each new map. Between two rounds, a merge could hide a recovery.
    async fn maps(&self) -> Result<Infallible, BackupError> {
        let no_nodes = || BackupError::Usage("only the changes of a running cluster can be followed".to_owned());
        let routing = self.view.nodes().ok_or_else(no_nodes)?.link.routing();
        loop {
            let version = routing.map().version();
            self.is_recovered();
            routing.newer_than(version).await;
        }
    }

    /// Whether a partition may have been recovered since the last gap.
    fn is_recovered(&self) -> bool {
        let (map, mut lineages) = (self.view.map().unwrap_or_default(), self.lineages());
        for lineage in lineages.iter_mut() {
            lineage.advance(&map);
        }
        lineages.iter().any(|lineage| !lineage.stale.is_empty())
    }

    /// Notices when a partition that is left out answers again.
    async fn holes(&self) -> Result<Infallible, BackupError> {
        loop {
            sleep(HOLES_EVERY).await;
            self.view.close_holes().await;
        }
    }

    /// Why the changes that were read until now must not be stored.
    fn obstacle(&self, place: &Place) -> Option<&'static str> {
        let recovered = self.is_recovered().then_some(RECOVERED);
        recovered.or_else(|| (self.view.revision() != place.revision).then_some(OTHER_HOLES))
    }

    async fn rounds(&self, mut place: Place) -> Result<Infallible, BackupError> {
        let FollowOptions { every, behind_max, .. } = *self.options;
        let (mut succeeded, mut round_at, mut last_error) = (Instant::now(), Instant::now(), None);
        loop {
            let began = Instant::now();
            let is_round = round_at <= began;
            if is_round {
                round_at = began + every;
            }
            let step = timeout_at(succeeded + behind_max, self.step(&mut place, is_round)).await;
            let result = match (step, place.gap) {
                (Err(_late), _) => return Err(too_far_behind(behind_max, last_error)),
                (Ok(Err(error)), _) => Err(error),
                (Ok(Ok(())), None) => Ok(is_round.then_some(began)),
                (Ok(Ok(())), Some(why)) => self.end_gap(&mut place, why).await.map(|()| Some(Instant::now())),
            };
            match result {
                Ok(None) => {}
                Ok(Some(at)) => (succeeded, last_error) = (at, None),
                Err(error) => last_error = Some(self.report_failure(error).await?),
            }
            if succeeded + behind_max <= Instant::now() {
                return Err(too_far_behind(behind_max, last_error));
            }
            sleep_until(if last_error.is_some() { round_at } else { round_at.min(place.check_at) }).await;
        }
    }

    /// Reports an error that may pass, and fails with any other.
    async fn report_failure(&self, error: BackupError) -> Result<BackupError, BackupError> {
        if matches!(error, BackupError::Cluster(_)) {
            self.check_cluster().await?;
        }
        match &error {
            BackupError::Cluster(cause) if may_pass(cause) || cause.kind() == ErrorKind::KeyspaceUnknown => {}
            BackupError::Store(_) => {}
            _ => return Err(error),
        }
        self.report(Report::Failed(error.to_string())).await;
        Ok(error)
    }

    async fn check_cluster(&self) -> Result<(), BackupError> {
        if !self.cluster.is_replaced().await {
            return Ok(());
        }
        let why = "another cluster answers at these addresses now: restore from this target, and follow into a new one";
        Err(BackupError::Usage(why.to_owned()))
    }

    /// Checks the target if that is due, and makes a round. Sets [`Place::gap`] if a backup is needed.
    async fn step(&self, place: &mut Place, is_round: bool) -> Result<(), BackupError> {
        let work = async {
            if place.gap.is_none() && place.check_at <= Instant::now() {
                place.gap = self.check_target(place).await?;
            }
            if place.gap.is_none() && is_round {
                place.gap = self.round(place).await?;
            }
            Ok(())
        };
        let (Either::Left((result, _)) | Either::Right((result, _))) =
            select(pin!(work), pin!(self.warn_of_waiting())).await;
        result
    }

    /// Runs beside a round. It ends only if another cluster has taken the place of this one.
    async fn warn_of_waiting(&self) -> Result<(), BackupError> {
        let began = Instant::now();
        sleep(SLOW_ROUND).await;
        loop {
            let seconds = began.elapsed().as_secs();
            let why = format!(
                "no changes were stored for {seconds} s: the cluster or the target does not answer, or is slow"
            );
            self.report(Report::Failed(why)).await;
            self.check_cluster().await?;
            sleep(SLOW_ROUND * 4).await;
        }
    }

    fn check_every(&self) -> Duration {
        CHECK_EVERY_MAX.min(self.options.quiet_max())
    }

    /// Checks that the latest moment can still be restored. If not, returns the reason for the gap.
    async fn check_target(&self, place: &mut Place) -> Result<Option<&'static str>, BackupError> {
        let checked = place.needed.check(self.target, self.options.create.key.as_ref()).await;
        let why = match checked {
            Ok(None) => {
                place.check_at = Instant::now() + self.check_every();
                return Ok(None);
            }
            Ok(Some(Flaw::Lost(path))) => format!("the target has lost {path}"),
            Ok(Some(Flaw::OtherKey(id))) => {
                format!("the backup {id} has another key; give all commands of a target the same one")
            }
            Ok(Some(Flaw::Unfit(id))) => format!("the backup {id} is damaged, or lacks other rows than the changes do"),
            Err(error) => return Err(error),
        };
        self.report_whole().await?;
        self.report(Report::Warning(format!("{why}; making a new backup"))).await;
        // The backup that was later may be among the lost files.
        place.later = None;
        Ok(Some(UNUSABLE))
    }

    /// Stores the changes up to now. If that is not possible, returns the reason for the gap.
    async fn round(&self, place: &mut Place) -> Result<Option<&'static str>, BackupError> {
        // Before the snapshot, which thus has all writes that were acknowledged until this time.
        let (began, began_ms) = (Instant::now(), now_ms(self.cluster).await?);
        let keyspaces = place.keyspaces.iter().map(|shape| shape.name.clone()).collect();
        // A restore can name any time between two rounds, so a moment would not be worth a pause of all writers.
        let request = v1::SnapshotRequest { keyspaces, any_time: true, ..Default::default() };
        let snapshot = self.view.execute(Op::Snapshot(request)).await;
        let now = chosen_shapes(self.cluster, &self.options.create.keyspaces, false).await?;
        if !now.iter().map(|shape| (shape.id, &shape.name)).eq(place.keyspaces.iter().map(|old| (old.id, &old.name))) {
            return Ok(Some(OTHER_KEYSPACES));
        }
        if let Some(why) = self.obstacle(place) {
            return Ok(Some(why));
        }
        let absent = chosen_absent(self.cluster, &self.options.create.keyspaces).await?;
        if !absent.iter().eq(place.missing.iter().filter(|missing| missing.is_absent)) {
            return Ok(Some(OTHER_ABSENT));
        }
        let Answer::Snapshot(snapshot) = snapshot? else { return Err(mismatched().into()) };
        // If the snapshot has waited for a node, it has later writes, too.
        let waited_ms =
            (snapshot.at >> VERSION_COUNTER_BITS).saturating_sub(began_ms).min(began.elapsed().as_millis() as u64);
        let end = place.moment.joined(Moment { time_ms: began_ms + waited_ms, version: snapshot.at });
        match self.copy(place, end, began + Duration::from_millis(waited_ms)).await {
            Err(BackupError::Cluster(error)) if error.kind() == ErrorKind::HistoryCompacted => Ok(Some(FORGOTTEN)),
            result => result,
        }
    }

    /// Stores the changes up to `end`, in as many files as they need. It was `end` at the instant `began`.
    async fn copy(&self, place: &mut Place, end: Moment, began: Instant) -> Result<Option<&'static str>, BackupError> {
        let (since, mut pending, mut watches, mut bytes) = (place.moment.version, Vec::new(), Vec::new(), 0);
        for Shape { id, name, .. } in &place.keyspaces {
            pending.push(Pending::new(partial_id(*id, name, &place.missing).unwrap_or(*id), since));
            watches.push(self.view.changes(name, since, end.version).await?);
        }
        // The watches have found their keyspaces by name, and one may have been dropped and created again just now.
        let map = self.view.map().unwrap_or_default();
        if place.keyspaces.iter().any(|shape| map.keyspace_by_name(&shape.name).is_none_or(|now| now.id.0 != shape.id))
        {
            return Err(Error::new(ErrorKind::KeyspaceUnknown, "a keyspace was dropped").into());
        }
        // The keyspace that is furthest behind is read next, so that a file can end at any time.
        while let Some(slowest) = (0..pending.len()).min_by_key(|at| pending[*at].resolved)
            && let version = pending[slowest].resolved
            && version < end.version
        {
            if bytes >= self.options.create.file_bytes && version > place.moment.version {
                let to =
                    place.moment.joined(Moment { time_ms: end.time_ms.min(version >> VERSION_COUNTER_BITS), version });
                let behind = began.elapsed() + Duration::from_millis(end.time_ms - to.time_ms);
                if let Some(why) = self.store(place, to, &mut pending, behind).await? {
                    return Ok(Some(why));
                }
                bytes = 0;
                continue;
            }
            let Some(batch) = self.view.next(&mut watches[slowest]).await.transpose()? else {
                return Ok(Some(OTHER_HOLES));
            };
            bytes += batch.changes.iter().map(v1::RowChange::encoded_len).sum::<usize>();
            pending[slowest].resolved = batch.resolved;
            pending[slowest].batches.extend(Some(batch.changes).filter(|changes| !changes.is_empty()));
        }
        if place.quiet_rounds > 0 && pending.iter().all(|one| one.batches.is_empty()) {
            place.quiet_rounds -= 1;
            return Ok(None);
        }
        self.store(place, end, &mut pending, began.elapsed()).await
    }

    /// Stores one file. If that is not possible, returns the reason for the gap.
    async fn store(
        &self,
        place: &mut Place,
        to: Moment,
        pending: &mut [Pending],
        behind: Duration,
    ) -> Result<Option<&'static str>, BackupError> {
        if place.needed.has_other_backups(self.target).await?
            && let Some(why) = self.check_target(place).await?
        {
            return Ok(Some(why));
        }
        if let Some(why) = self.obstacle(place) {
            return Ok(Some(why));
        }
        let mut frames: Vec<_> = pending.iter_mut().flat_map(|one| one.take(to.version)).collect();
        let (file, count) = (ChangesFile { from: place.moment, to }, frames.iter().map(|(_, all)| all.len()).sum());
        frames.push((EPOCHS, vec![v1::RowChange { key: epochs_of(&self.lineages()), ..Default::default() }]));
        let stored = file.encode(frames, self.options.create.key.as_ref());
        let bytes = stored.len();
        self.target.put(&file.path(), stored).await?;
        place.needed.add(file, bytes as u64);
        (place.moment, place.quiet_rounds) = (to, QUIET_ROUNDS - 1);
        self.report(Report::Changes { to, count, bytes, behind, is_partial: !place.missing.is_empty() }).await;
        Ok(None)
    }

    async fn end_gap(&self, place: &mut Place, why: &'static str) -> Result<(), BackupError> {
        let (next, why) = match place.later.take().filter(|later| !place.moment.reaches(later.moment())) {
            Some(later) => (*later, NOT_FOLLOWED),
            None => (self.backup().await?, why),
        };
        // Of the moments since the last backup, any may need the file that was lost.
        let from = if why == UNUSABLE { place.needed.since() } else { place.moment };
        *place = self.go_to(next, None).await?;
        self.report(Report::Gap { from, to: place.moment, why }).await;
        Ok(())
    }

    async fn backup(&self) -> Result<Manifest, BackupError> {
        let _alone = self.backing_up.lock().await;
        let users = if self.options.users { Some(self.cluster.users().await?) } else { None };
        let options = CreateOptions { users, ..self.options.create.clone() };
        let manifest =
            create_without(self.view.holes(), self.cluster, self.target, &options, &Progress::default()).await?;
        self.report(Report::Backup(manifest.summary.clone())).await;
        for name in manifest.dropped() {
            self.report(Report::Warning(format!("the keyspace {name} no longer exists; going on without it"))).await;
        }
        if let Err(error) = self.remove_outdated().await {
            self.report(Report::Failed(format!("old backups were not removed: {error}"))).await;
        }
        Ok(manifest)
    }

    async fn remove_outdated(&self) -> Result<(), BackupError> {
        let Some(keep_ms) = self.options.keep_ms else { return Ok(()) };
        for (id, _) in Timeline::read(self.target).await?.remove_outdated(self.target, keep_ms).await?.backups {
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

fn too_far_behind(behind_max: Duration, last_error: Option<BackupError>) -> BackupError {
    let behind = format!("the copied changes are more than {behind_max:?} behind (--behind-max)");
    let why = match last_error {
        Some(BackupError::Store(why)) => return BackupError::Store(format!("{behind}: {why}")),
        Some(error) => error.to_string(),
        None => "the cluster or the target does not answer, or is too slow".to_owned(),
    };
    let next = "run `meridian cluster doctor`; the same command continues";
    Error::new(ErrorKind::DeadlineExceeded, format!("{behind}: {why}")).with("next", next).into()
}
