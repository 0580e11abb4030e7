//! Backups and followed changes beside the workloads and faults of a plan, with the code of `src/backup` and a target in memory.
//!
//! | file | what it has |
//! |---|---|
//! | `source` | the simulated cluster, as a backup sees it |
//! | `compare` | checks that a moment of the target has the rows and settings of the cluster |
//! | `trials` | after the faults: a recovery that undoes writes, an unfinished restore, and a partition that does not answer |

mod compare;
mod source;
mod trials;

use crate::{
    plan::stream,
    verdict::{Failure, Failures},
    world::World,
};
use futures_util::future::{join, join3};
use meridian_backup::{
    self as backup, BackupError, CreateOptions, FollowOptions, Manifest, Moment, Progress, Report, Target, Timeline,
};
use meridian_base::key::Version;
use meridian_client::Time;
use meridian_env::spawn;
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use source::Source;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

/// The share of plans that have backups.
const SHARE: f64 = 0.4;
/// A follower that has ended is started again after this time, as a service would be.
const RESTART_AFTER: Duration = Duration::from_millis(500);
/// Least time between two comparisons of followed moments.
const COMPARE_EVERY: Duration = Duration::from_millis(1_500);

/// The backups of a plan.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BackupPlan {
    /// Pause between two runs of `create`. `None`: it runs only after the faults.
    pub(crate) create_every_ms: Option<u64>,
    /// Time between two rounds of `follow`. `None`: it does not run.
    pub(crate) follow_every_ms: Option<u64>,
    pub(crate) full_every_ms: u64,
    pub(crate) keep_ms: Option<u64>,
    /// A partition that is silent for this long is left out.
    pub(crate) patience_ms: u64,
    pub(crate) hashed: bool,
    /// After the faults, a recovery undoes writes that a backup has, and this follows.
    pub(crate) recovery: Option<Then>,
    /// After the faults, a node with the only replica of a partition is down for a while.
    pub(crate) silence: bool,
}

/// What happens to a recovered partition before the next backup.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Then {
    Nothing,
    Split,
    Merge,
}

impl BackupPlan {
    /// The backups of a seed, if it has any.
    pub(crate) fn of(seed: u64) -> Option<Self> {
        stream(seed, "has backups").random_bool(SHARE).then(|| Self::draw(seed))
    }

    fn draw(seed: u64) -> Self {
        let rng = &mut stream(seed, "backups");
        let (create_every_ms, follow_every_ms) = (rng.random_range(1_000..4_000), rng.random_range(300..1_500));
        let (creates, follows) = [(true, false), (false, true), (true, true)][rng.random_range(0..3)];
        Self {
            create_every_ms: creates.then_some(create_every_ms),
            follow_every_ms: follows.then_some(follow_every_ms),
            full_every_ms: [5_000, 3_600_000, 3_600_000][rng.random_range(0..3)],
            keep_ms: [None, Some(6_000)][rng.random_range(0..2)],
            patience_ms: [300, 1_000, 3_000][rng.random_range(0..3)],
            hashed: rng.random_bool(0.5),
            recovery: [None, Some(Then::Nothing), Some(Then::Split), Some(Then::Merge)][rng.random_range(0..4)],
            silence: rng.random_bool(0.4),
        }
    }
}

/// Changes a plan so that a recovery undoes writes between two backups of one chain.
#[cfg(debug_assertions)]
pub(crate) fn with_recovery(plan: &mut crate::plan::Plan) {
    let drawn = BackupPlan::draw(plan.seed);
    let recovery = drawn.recovery.or(Some(Then::Nothing));
    plan.backups = Some(BackupPlan { recovery, full_every_ms: 3_600_000, silence: false, ..drawn });
    (plan.chaos_ms, plan.down_after_ms) = (1_000, crate::plan::usual_down_after_ms());
}

/// The backups of a run.
struct Backups {
    plan: BackupPlan,
    world: World,
    failures: Arc<Failures>,
    source: Source,
    target: Target,
    /// The last changes that the follower has stored, and whether they are partial.
    followed: Mutex<Option<(Moment, bool)>>,
}

/// Backups that are being made.
pub(crate) struct Running {
    backups: Arc<Backups>,
    creating: JoinHandle<()>,
    following: JoinHandle<()>,
}

/// Begins to make backups and to follow changes.
pub(crate) async fn start(world: &World, plan: BackupPlan, failures: &Arc<Failures>) -> Running {
    let source = Source::new(world, Duration::from_millis(plan.patience_ms)).await;
    let (world, failures, target) = (world.clone(), Arc::clone(failures), Target::in_memory());
    let backups = Arc::new(Backups { plan, world, failures, source, target, followed: Mutex::default() });
    let (one, other) = (Arc::clone(&backups), Arc::clone(&backups));
    let following = spawn(async move {
        join(other.source.follow_map(), other.follow()).await;
    });
    Running { backups, creating: spawn(async move { one.create_regularly().await }), following }
}

impl Running {
    /// Ends the backups. If the cluster is sound, they must pass the trials first.
    pub(crate) async fn finish(self, is_sound: bool) {
        self.creating.abort();
        if is_sound {
            self.backups.pass_trials().await;
        }
        self.following.abort();
    }
}

impl Backups {
    fn fail(&self, kind: &str, what: String) {
        self.failures.add(Failure::new(kind, what));
    }

    /// Faults may cause errors of the cluster, and two commands may meet in the target. Nothing else may fail.
    fn judge(&self, command: &str, error: &BackupError) {
        self.world.note(format_args!("{command} fails: {error}"));
        if !matches!(error, BackupError::Cluster(_) | BackupError::Store(_)) {
            self.fail("backup-fails", format!("{command}: {error}"));
        }
    }

    fn options(&self) -> CreateOptions {
        let full_every_ms = self.plan.full_every_ms;
        CreateOptions { full_every_ms, page_rows: 40, file_bytes: 2_000, ..CreateOptions::default() }
    }

    async fn create_regularly(&self) {
        let Some(every_ms) = self.plan.create_every_ms else { return };
        loop {
            sleep(Duration::from_millis(every_ms)).await;
            // Some are interrupted, and the next one continues them.
            let patience_ms = if self.world.draw(4) == 0 { self.world.draw(150) } else { 20_000 };
            if timeout(Duration::from_millis(patience_ms), self.create()).await.is_err() {
                self.world.count("backups/interrupted");
            }
        }
    }

    /// Makes a backup, and compares it with the cluster. Also returns whether all its keyspaces could be compared.
    async fn create(&self) -> Option<(Manifest, bool)> {
        let began = Instant::now();
        let made = backup::create(&self.source, &self.target, &self.options(), &Progress::default()).await;
        let manifest = made.inspect_err(|error| self.judge("create", error)).ok()?;
        self.note_backup(&manifest.summary);
        let is_compared = self.compare(&manifest, began).await;
        if let Some(keep_ms) = self.plan.keep_ms {
            Timeline::read(&self.target).await.unwrap().remove_outdated(&self.target, keep_ms).await.unwrap();
        }
        Some((manifest, is_compared))
    }

    fn note_backup(&self, backup: &backup::Summary) {
        self.world.note(format_args!("{backup:?}"));
        self.world.count(if backup.full == backup.id { "backups/full" } else { "backups/incremental" });
        if backup.is_partial {
            self.world.count("backups/partial");
        }
    }

    /// Follows the changes, and compares some of their moments with the cluster.
    async fn follow(&self) {
        let Some(every_ms) = self.plan.follow_every_ms else { return };
        let options = FollowOptions {
            create: self.options(),
            users: false,
            every: Duration::from_millis(every_ms),
            behind_max: Duration::from_secs(20),
            backup_every: Duration::from_secs(7),
            keep_ms: self.plan.keep_ms,
        };
        let ((reports, received), (moments, mut chosen)) = (mpsc::channel(16), mpsc::channel(1));
        let following = async {
            loop {
                // Now and then it is killed.
                let life = Duration::from_millis(4_000 + self.world.draw(40_000));
                let work = backup::follow(&self.source, &self.target, &options, reports.clone());
                if let Ok(Err(error)) = timeout(life, work).await {
                    self.judge("follow", &error);
                }
                sleep(RESTART_AFTER).await;
            }
        };
        let comparing = async {
            while let Some((version, began)) = chosen.recv().await {
                self.compare_followed(Some(Time::from_version(version)), began).await;
                sleep(COMPARE_EVERY).await;
            }
        };
        join3(following, self.listen(received, moments), comparing).await;
    }

    /// Chooses a version in each file of changes. It is sent with an instant before its round began.
    async fn listen(&self, mut reports: mpsc::Receiver<Report>, moments: mpsc::Sender<(Version, Instant)>) {
        let mut before: Option<(Version, Instant)> = None;
        while let Some(report) = reports.recv().await {
            self.world.note(format_args!("follow: {report:?}"));
            match report {
                Report::Changes { to, is_partial, .. } => {
                    *self.followed.lock().unwrap() = Some((to, is_partial));
                    if let Some((from, began)) = before.replace((to.version, Instant::now())) {
                        let back = self.world.draw(2) * self.world.draw(to.version.saturating_sub(from).max(1));
                        let _busy = moments.try_send((to.version - back, began));
                    }
                }
                Report::Backup(backup) => self.note_backup(&backup),
                Report::Gap { why, .. } => {
                    let had_no_recovery = self.source.map().policies().last_recovery_version == 0;
                    if had_no_recovery && why.contains("merged unseen") {
                        self.fail("backup-gap-at-merge", why.to_owned());
                    }
                    self.world.count("backups/gaps");
                    before = None;
                }
                _ => {}
            }
        }
    }
}
