//! The targets of backups: the newest moment in each, and when the next one is due.

/// Most targets that a cluster remembers.
pub const TARGETS_MAX: usize = 16;
/// A command is late after one and a half of its intervals, and this time.
const GRACE_MS: u64 = 600_000;

/// What is known of a folder or a bucket with backups.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct BackupTarget {
    /// Its newest moment that can be restored whole, in milliseconds since 1970. 0: none.
    #[prost(uint64, tag = "1")]
    pub newest_whole_ms: u64,
    /// False if its backups have only chosen keyspaces.
    #[prost(bool, tag = "2")]
    pub has_all_keyspaces: bool,
    /// The schedule of `backup create`.
    #[prost(message, optional, tag = "3")]
    pub create: Option<Schedule>,
    /// The schedule of the reports of `backup follow`.
    #[prost(message, optional, tag = "4")]
    pub follow: Option<Schedule>,
}

/// How often a command is expected to succeed.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Schedule {
    /// The interval, in milliseconds.
    #[prost(uint64, tag = "1")]
    pub every_ms: u64,
    /// When it last succeeded, or else when it was first announced.
    #[prost(uint64, tag = "2")]
    pub since_ms: u64,
    /// Why it has failed since then. Empty: it has not.
    #[prost(string, tag = "3")]
    pub failure: String,
}

/// The report of a command. `ReportBackupRequest` of the API describes the fields.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ReportBackup {
    /// The folder or bucket.
    #[prost(string, tag = "1")]
    pub target: String,
    /// Whether the command is `backup follow`.
    #[prost(bool, tag = "2")]
    pub follows: bool,
    /// [`Schedule::every_ms`]. 0: it stays.
    #[prost(uint64, tag = "3")]
    pub every_ms: u64,
    /// [`BackupTarget::newest_whole_ms`].
    #[prost(uint64, optional, tag = "4")]
    pub newest_whole_ms: Option<u64>,
    /// [`BackupTarget::has_all_keyspaces`].
    #[prost(bool, tag = "5")]
    pub has_all_keyspaces: bool,
    /// [`Schedule::failure`].
    #[prost(string, tag = "6")]
    pub failure: String,
    /// Ends both schedules of the target, or of all if that is empty.
    #[prost(bool, tag = "7")]
    pub ends_schedules: bool,
    /// When a node got the report.
    #[prost(uint64, tag = "8")]
    pub wall_ms: u64,
}

impl BackupTarget {
    /// The commands that have stopped or fail, by name.
    pub fn late(&self, now_ms: u64) -> impl Iterator<Item = (&'static str, &Schedule)> {
        let both = [("create", &self.create), ("follow", &self.follow)].into_iter();
        both.filter_map(move |(name, schedule)| Some((name, schedule.as_ref().filter(|one| one.is_late(now_ms))?)))
    }

    /// Whether a command is expected to report again.
    pub const fn is_scheduled(&self) -> bool {
        self.create.is_some() || self.follow.is_some()
    }

    /// Takes over the report of a command.
    pub fn note(&mut self, report: ReportBackup) {
        if let Some(newest_whole_ms) = report.newest_whole_ms {
            self.newest_whole_ms = newest_whole_ms;
            self.has_all_keyspaces = report.has_all_keyspaces;
        }
        let schedule = if report.follows { &mut self.follow } else { &mut self.create };
        if report.every_ms > 0 {
            let first = Schedule { since_ms: report.wall_ms, ..Schedule::default() };
            schedule.get_or_insert(first).every_ms = report.every_ms;
        }
        let Some(schedule) = schedule else { return };
        if !report.failure.is_empty() {
            schedule.failure = report.failure;
        } else if report.newest_whole_ms.is_some() {
            schedule.failure.clear();
            schedule.since_ms = report.wall_ms;
        }
    }
}

impl Schedule {
    /// A time far in the future counts as late, too: a clock that was ahead must not silence the warning.
    fn is_late(&self, now_ms: u64) -> bool {
        let allowed_ms = self.every_ms.saturating_add(self.every_ms / 2).saturating_add(GRACE_MS);
        !self.failure.is_empty() || now_ms.abs_diff(self.since_ms) > allowed_ms
    }
}
