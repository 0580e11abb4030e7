//! The kinds of findings, in one table.
//!
//! A row has the stable name, the heading in the manual, and each level at which the kind is found, the worst first, with its alert.
//! Its comment is the text of docs/operate/findings.md. Tests compare the table with that page and with `alerts.yaml`.
//!
//! Invariant: each level that makes the cluster unhealthy has an alert.

/// How bad a finding is, the worst first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Level {
    /// Requests fail, or wait.
    Outage,
    /// Requests are answered, but the next failure may stop them, or they are slow.
    Problem,
    /// Something has just started, and needs some seconds.
    Starting,
    /// The cluster is healthy, but somebody should look at this.
    Warning,
    /// A change that the cluster makes by itself.
    Change,
}

impl Level {
    /// Its name in the API and in the metrics. Never change one.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Outage => "outage",
            Self::Problem => "problem",
            Self::Starting => "starting",
            Self::Warning => "warning",
            Self::Change => "change",
        }
    }
}

/// A rule of `deploy/monitoring/alerts.yaml`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Alert {
    /// Its name.
    pub name: &'static str,
    /// How long its condition must hold before it fires, as Prometheus writes it.
    pub wait: &'static str,
}

#[expect(clippy::unnecessary_wraps, reason = "the table has `None` for no alert")]
const fn alert(name: &'static str, wait: &'static str) -> Option<Alert> {
    Some(Alert { name, wait })
}

/// The general alerts. They read `meridian_findings`, so a new kind needs no new rule. A kind names another alert only where
/// the finding implies that alert's condition.
const OUTAGE: Option<Alert> = alert("MeridianOutage", "30s");
const PROBLEM: Option<Alert> = alert("MeridianProblem", "5m");

macro_rules! kinds {
    ($(
        $(#[doc = $doc:literal])+
        $kind:ident = $name:literal, $heading:literal, $($($level:ident)|+ => $alert:expr),+;
    )*) => {
        /// What a finding is about.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Kind { $($(#[doc = $doc])+ $kind),* }

        impl Kind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// Its name in the API, in the metrics and between nodes. Never change one.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$kind => $name),* }
            }

            /// What it means, for the manual.
            #[must_use]
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$kind => concat!($($doc),+).trim_ascii()),* }
            }

            /// The heading that says what to do, as a link from `docs/operate`.
            #[must_use]
            pub const fn heading(self) -> &'static str {
                match self { $(Self::$kind => $heading),* }
            }

            /// The levels at which it is found, each with its alert.
            #[must_use]
            pub const fn levels(self) -> &'static [(Level, Option<Alert>)] {
                match self { $(Self::$kind => const { &[$($((Level::$level, $alert)),+),+] }),* }
            }
        }
    };
}

kinds! {
    /// Partitions have no quorum, and take no writes.
    NoQuorum = "no_quorum", "operations.md#lost-majority", Outage => alert("MeridianPartitionsWithoutQuorum", "10s");
    /// The placement driver has no quorum, so nothing is repaired, moved or created.
    DriverNoQuorum = "driver_no_quorum", "operations.md#lost-majority",
        Outage => alert("MeridianPartitionsWithoutQuorum", "10s");
    /// Partitions have a quorum, but no leader.
    NoLeader = "no_leader", "../../CONSISTENCY.md#failover",
        Outage | Starting => alert("MeridianPartitionsWithoutLeader", "30s");
    /// The placement driver has a quorum, but no leader.
    DriverNoLeader = "driver_no_leader", "../../CONSISTENCY.md#failover", Outage => OUTAGE, Starting => PROBLEM;
    /// A split or merge has not ended for 15 seconds, or a new partition has no rows. Calls for its keys fail.
    ChangeStuck = "change_stuck", "operations.md#a-split-or-merge-does-not-end", Outage => OUTAGE;
    /// A node cannot write the first snapshot of a new partition. Meanwhile it creates and destroys no replica.
    ChildUnwritten = "child_unwritten", "operations.md#a-split-or-merge-does-not-end", Problem => PROBLEM;
    /// Partitions lose their quorum if one more node fails.
    Fragile = "fragile", "nodes.md#a-node-fails", Problem | Starting => PROBLEM;
    /// A node lacks log entries, so it cannot take over.
    Behind = "behind", "operations.md#when-something-is-wrong",
        Problem | Starting => alert("MeridianReplicasBehind", "5m");
    /// Partitions have fewer replicas than their keyspaces ask for.
    TooFewReplicas = "too_few_replicas", "nodes.md#a-node-joins",
        Problem | Starting => alert("MeridianTooFewReplicas", "30m");
    /// The placement driver is getting other members. With fewer than three, the loss of one node can stop it.
    DriverMembers = "driver_members", "nodes.md#a-node-joins", Problem | Starting => PROBLEM, Change => None;
    /// Keyspaces with fewer than three replicas do not survive the loss of a node.
    SmallKeyspace = "small_keyspace", "keyspaces.md#change-the-number-of-replicas", Warning => None;
    /// Partitions have all replicas in one zone, although there are other zones.
    InOneZone = "in_one_zone", "keyspaces.md#balance", Warning => None;
    /// Partitions are not led in the first zone of their keyspace.
    LeaderZone = "leader_zone", "zones.md#leaders-are-not-in-their-zone", Warning | Change => None;
    /// Partitions are being created, moved, split or merged.
    Changing = "changing", "keyspaces.md#splits-and-merges", Change => None;

    /// The answering process is no running node: it waits for its cluster, or is stopping.
    NotRunning = "not_running", "nodes.md#a-node-joins", Problem => PROBLEM;
    /// The answering node has just started, and lacks the map or news of other nodes.
    JustStarted = "just_started", "nodes.md#a-node-is-restarted", Starting => PROBLEM;
    /// A node starts or receives replicas, and makes progress.
    Loading = "loading", "starts.md#progress", Starting => alert("MeridianUnhealthy", "1h"), Change => None;
    /// Such a node has made no progress for a minute.
    Stalled = "stalled", "starts.md#a-start-stands-still", Problem => PROBLEM, Warning => None;
    /// No node hears these nodes.
    OutOfContact = "out_of_contact", "nodes.md#a-node-fails", Problem => PROBLEM;
    /// Nodes run and send, but no other node reaches them.
    Unreached = "unreached", "networks.md#connections", Problem => PROBLEM;
    /// Nodes do not reach each other, although others reach them.
    Disconnected = "disconnected", "networks.md#connections", Problem => PROBLEM;
    /// In a large cluster, the answering node has no news from the placement driver.
    NoNews = "no_news", "../internals/architecture.md#large-clusters", Problem => PROBLEM;
    /// Nodes are drained, and lead no partition.
    Drained = "drained", "nodes.md#all-nodes-are-restarted", Warning => None;
    /// Nodes are too far from a quorum to lead.
    FarQuorum = "far_quorum", "networks.md#a-far-quorum", Outage => OUTAGE, Warning => alert("MeridianQuorumTooFar", "2m");
    /// Nodes have more to send than their links carry.
    FullLink = "full_link", "networks.md#a-full-link", Problem => PROBLEM, Warning => alert("MeridianLinkFull", "5m");
    /// Nodes have been short of CPU, link or disk for a minute, and no split or move relieves them.
    Overloaded = "overloaded", "growth.md#a-node-stays-overloaded", Warning => None;
    /// Nodes lose the leadership of the same groups again and again.
    FrequentElections = "frequent_elections", "nodes.md#leaders-move-again-and-again",
        Warning => alert("MeridianFrequentElections", "1m");

    /// The memory of nodes is full, so their partitions accept only reads and deletes.
    MemoryFull = "memory_full", "operations.md#full-memory", Outage => alert("MeridianMemoryFull", "30s");
    /// Snapshots have waited for a minute until they fit into a node's memory, so the node catches up slowly.
    SnapshotsWait = "snapshots_wait", "nodes.md#a-node-catches-up", Warning => None;
    /// Disks are full. Partitions whose quorum needs them accept only reads and deletes.
    DiskFull = "disk_full", "operations.md#full-disk", Outage | Problem => alert("MeridianDiskFull", "30s");
    /// Little room is left on disks.
    DiskAlmostFull = "disk_almost_full", "operations.md#full-disk", Warning => alert("MeridianDiskAlmostFull", "5m");
    /// Within the last hour, nodes gave up history for lack of memory or disk space.
    HistoryShortened = "history_shortened", "operations.md#full-disk", Warning => None;
    /// A sync has not returned.
    HungDisk = "hung_disk", "operations.md#hung-disk", Outage | Problem => alert("MeridianDiskHangs", "0s");
    /// Syncs are slow. This is a problem if writes wait for them.
    SlowDisk = "slow_disk", "networks.md#what-the-default-settings-need",
        Problem => PROBLEM, Warning => alert("MeridianSlowDisk", "10m");
    /// The wall clock of a node is wrong by more than a minute.
    ClockWrong = "clock_wrong", "operations.md#when-something-is-wrong", Warning => alert("MeridianClockWrong", "5m");
    /// The versions of partitions are more than a minute ahead of the clocks.
    VersionsAhead = "versions_ahead", "operations.md#when-something-is-wrong", Warning => None;

    /// Bytes of a file have changed. The node writes it again from memory. **Do not restart it before.**
    FileDamaged = "file_damaged", "damage.md#a-damaged-file", Problem => PROBLEM;
    /// Replicas cannot be opened, or were stopped because their rows are wrong.
    ReplicaDamaged = "replica_damaged", "damage.md#a-damaged-replica", Problem => PROBLEM;
    /// Replicas that still run have different states at one log index.
    ReplicasDiffer = "replicas_differ", "damage.md#no-sound-majority", Problem => PROBLEM;
    /// A node has found damage three times within a week.
    RepeatedDamage = "repeated_damage", "damage.md#repeated-damage", Warning => alert("MeridianRepeatedDamage", "0s");
    /// A node has not checked all its data within a week.
    CheckOverdue = "check_overdue", "damage.md#what-is-checked", Warning => None;

    /// Files of a data directory are gone. **Do not restart the node yet.**
    FilesLost = "files_lost", "host-checks.md#lost-files", Outage | Problem => alert("MeridianFilesLost", "0s");
    /// The system does not let a node read or write a file, which may well be sound.
    FilesUnusable = "files_unusable", "damage.md#errors-that-are-no-damage", Problem => PROBLEM;
    /// A node cannot check its data directory. Check the disk and the permissions. If only `LOCK` is missing, restart the node.
    DiskUnchecked = "disk_unchecked", "host-checks.md#lost-files", Problem => alert("MeridianCheckFailed", "5m");
    /// A node has failed to write an `owner.json`, so its next start may not notice an old copy of `log/`.
    OwnerUnwritten = "owner_unwritten", "replace-a-node.md#a-part-is-missing",
        Warning => alert("MeridianOwnerUnwritten", "5m");
    /// A node refuses clients for lack of file descriptors.
    DescriptorsUsedUp = "descriptors_used_up", "host-checks.md#open-files",
        Problem => alert("MeridianDescriptorsUsedUp", "30s");
    /// Clients use 80 % of the file descriptors meant for them.
    DescriptorsLow = "descriptors_low", "host-checks.md#open-files", Warning => alert("MeridianDescriptorsLow", "5m");
    /// The certificate of a node or its CA has expired.
    CertificateExpired = "certificate_expired", "security.md#renew-certificates",
        Problem => alert("MeridianCertificateExpired", "0s");
    /// The certificate of a node or its CA expires within two weeks.
    CertificateExpires = "certificate_expires", "security.md#renew-certificates",
        Warning => alert("MeridianCertificateExpires", "0s");
    /// A certificate that a client uses expires within two weeks, or has expired. Only administrators see this.
    ClientCertificateExpires = "client_certificate_expires", "security.md#certificates-of-clients",
        Warning => alert("MeridianClientCertificateExpires", "0s");
    /// A node uses its earlier TLS files, and would not start with the current ones.
    TlsFilesUnusable = "tls_files_unusable", "security.md#renew-certificates",
        Warning => alert("MeridianTlsFilesUnusable", "5m");
    /// The certificate of a node has the name of nodes only by a wildcard.
    WildcardCertificate = "wildcard_certificate", "security.md#wildcard-certificates",
        Warning => alert("MeridianWildcardCertificate", "1h");
    /// A setting makes wildcard certificates count as nodes.
    WildcardsAccepted = "wildcards_accepted", "security.md#wildcard-certificates",
        Warning => alert("MeridianWildcardCertificate", "1h");
    /// The lookup of a node's name has failed, or taken over two seconds, five times in a row.
    NameLookups = "name_lookups", "networks.md#names", Warning => alert("MeridianNameLookups", "2m");
    /// A node has started three times within half an hour after a kill or a crash.
    UncleanStarts = "unclean_starts", "host-checks.md#unclean-starts", Warning => alert("MeridianUncleanStarts", "0s");
    /// A node has less memory than `memory.bytes_max`.
    MemoryLimit = "memory_limit", "capacity.md#capacity", Warning => alert("MeridianMemoryLimit", "5m");
    /// Other processes or sockets fill the control group of a node, or its files on tmpfs take much of its memory.
    MemoryShared = "memory_shared", "capacity.md#what-the-kernel-counts", Warning => None;
    /// Large requests or answers have waited for memory for several seconds.
    ClientsWait = "clients_wait", "capacity.md#requests-and-answers", Warning => None;
    /// Strong reads of busy rows in several partitions have failed for ten seconds or more, within the last minute.
    FailingReads = "failing_reads", "../use/history.md#busy-rows", Warning => None;
    /// Within the last hour, a node deleted a dropped keyspace before its time was over.
    DroppedPurged = "dropped_purged", "capacity.md#what-a-node-deletes-by-itself", Warning => None;
    /// A dropped keyspace takes space that is needed, and stays because its transactions may not have ended.
    DroppedKept = "dropped_kept", "capacity.md#what-a-node-deletes-by-itself", Warning => None;
    /// A check cannot be made. Let the node read `/proc` and its control group, or reissue a CA of X.509 version 1 as version 3.
    CheckFailed = "check_failed", "host-checks.md#checks-of-the-host", Warning => alert("MeridianCheckFailed", "5m");

    /// Eight or more transactions have been waiting for one row for several seconds.
    BusyRow = "busy_row", "../use/transactions.md#hot-rows", Warning => None;
    /// A keyspace lacks rows after a recovery or an unfinished restore. This is an outage if it refuses calls.
    KeyspaceIncomplete = "keyspace_incomplete", "restore.md#incomplete-keyspaces",
        Outage | Warning => alert("MeridianKeyspaceIncomplete", "1h");
    /// An import from etcd has not finished, so its store refuses calls.
    ImportUnfinished = "import_unfinished", "../use/etcd-import.md#if-it-stops",
        Warning => alert("MeridianKeyspaceIncomplete", "1h");
    /// A scheduled backup has stopped or fails.
    BackupLate = "backup_late", "backup.md#monitoring", Warning => alert("MeridianBackupScheduleLate", "15m");
    /// A setting that should be the same on all nodes differs.
    SettingsDiffer = "settings_differ", "configuration.md#settings-of-a-node", Warning => None;
    /// All nodes know a higher feature level than the cluster has.
    UpgradeUnfinished = "upgrade_unfinished", "upgrade.md#upgrade-a-cluster", Warning => None;
    /// The answering node accepts plain connections from other machines.
    PlainConnections = "plain_connections", "security.md#encrypt-a-running-cluster",
        Warning => alert("MeridianClusterOpen", "15m");
    /// The answering node accepts requests without a token from other machines.
    AnonymousRequests = "anonymous_requests", "security.md#open-clusters", Warning => alert("MeridianClusterOpen", "15m");
    /// A store of etcd's API has a revision with 15 or more digits, which programs in Lua round.
    EtcdRevisionLarge = "etcd_revision_large", "../use/etcd-backups.md#the-way-down", Warning => None;
    /// Shared roles or `root` give permissions across etcd stores.
    EtcdRolesCross = "etcd_roles_cross", "upgrade.md#shared-roles", Warning => None;
    /// Clients of etcd's API are refused under names that no user has.
    EtcdNamesUnknown = "etcd_names_unknown", "../use/etcd-users.md#unknown-names-in-an-open-cluster", Warning => None;
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn names_are_unique() {
        let names: BTreeSet<&str> = Kind::ALL.iter().map(|kind| kind.name()).collect();
        assert_eq!(names.len(), Kind::ALL.len());
    }

    #[test]
    fn each_level_that_is_not_healthy_has_an_alert() {
        for kind in Kind::ALL {
            assert!(kind.levels().is_sorted_by_key(|(level, _)| level), "{kind:?}");
            for (level, alert) in kind.levels() {
                assert!(alert.is_some() || *level >= Level::Warning, "{kind:?} at {level:?}");
            }
        }
    }
}
