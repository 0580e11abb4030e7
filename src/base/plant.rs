//! Planted bugs: deliberate mistakes that can be switched on, one at a time, to prove that the tests detect them.
//!
//! Each [`Bug`] is a mistake that a similar system has made. The product has it at a place of its own:
//!
//! ```text
//! if planted(Bug::AckBeforeFsync) { /* acknowledge the write now, although it is not on the disk */ }
//! ```
//!
//! In a build without debug assertions, [`planted`] is always false, and the compiler removes the bug. A simulation
//! plants a bug in its own thread (`set`), and a process in all its threads (the variable [`VARIABLE`]).
//!
//! `P1` to `P20` are numbers in the project's list of bugs. Some are missing because the feature does not exist: some
//! moves of partitions (P12, P19). Others are changes of the kind that `.ci/mutants.py` makes, such as a wrong bound (P11) or a
//! lookup that finds nothing (P14). Plant no bug of that kind.
//!
//! Invariants:
//! * a release build has no planted bugs;
//! * without faults and load, a cluster with any of these bugs starts and works. Only a test with faults and load can
//!   detect the bug.

#[cfg(debug_assertions)]
pub use planting::{is_any_planted, planted, reached, set, set_from_env};

/// The environment variable that plants a bug in a process, such as `MERIDIAN_PLANT=ack-before-fsync`.
pub const VARIABLE: &str = "MERIDIAN_PLANT";

macro_rules! bugs {
    ($($(#[doc = $doc:literal])+ $bug:ident = $name:literal, $like:literal, $noticed_by:literal;)*) => {
        /// A bug that can be planted.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Bug {
            $(
                $(#[doc = $doc])+
                #[doc = ""]
                #[doc = concat!("Known from: ", $like, ". Detected by: ", $noticed_by, ".")]
                $bug,
            )*
        }

        impl Bug {
            /// Every bug.
            pub const ALL: &[Self] = &[$(Self::$bug),*];

            /// The name of the bug. It never changes.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$bug => $name,)*
                }
            }

            /// One sentence that says what is wrong.
            #[must_use]
            pub const fn what(self) -> &'static str {
                match self {
                    $(Self::$bug => concat!($($doc),+).trim_ascii(),)*
                }
            }

            /// The number of the bug, if it has one, and a system that had the same mistake.
            #[must_use]
            pub const fn like(self) -> &'static str {
                match self {
                    $(Self::$bug => $like,)*
                }
            }

            /// The checks that can detect it.
            #[must_use]
            pub const fn noticed_by(self) -> &'static str {
                match self {
                    $(Self::$bug => $noticed_by,)*
                }
            }
        }
    };
}

bugs! {
    // Durability.

    /// A replica confirms log entries that are not on its disk yet.
    AckBeforeFsync = "ack-before-fsync", "P1; etcd #14370, NATS 2.12.1", "register, counter and durability after power loss";
    /// A vote is sent, but never written to the disk.
    VoteNotPersisted = "vote-not-persisted", "P2; etcd #14140", "election safety, register after power loss";
    /// A failed sync of the log counts as successful.
    FsyncErrorIgnored = "fsync-error-ignored", "P3; fsyncgate", "durability after power loss";
    /// After a failed sync, a restart treats data in the page cache as durable.
    PageCacheTrusted = "page-cache-trusted", "fsyncgate (PostgreSQL 2018): a second sync succeeds and writes nothing", "durability after power loss";
    /// A log with a damaged entry is truncated there, and used.
    DamageTakenForTornTail = "damage-taken-for-torn-tail", "P15; NATS 2.12.1 (one flipped bit deleted what followed)", "the refusal to start, durability";
    /// After a restart, all entries in the log count as committed.
    RestartAppliesUncommitted = "restart-applies-uncommitted", "etcd #13766", "equal replicas, register (values of failed writes)";
    /// The log on disk is purged beyond the last entry of the snapshot.
    PurgeBeyondSnapshot = "purge-beyond-snapshot", "P16; TiKV raft-log-gc", "recovery after the faults (the replica cannot be restored)";
    /// A node confirms a new cluster map, but does not store it.
    MapNotKept = "map-not-kept", "TiKV test_bootstrap_half_way_failure", "recovery after the faults (maps differ)";
    /// In a large cluster, a node does not save a change of its own replicas at once.
    OwnChangeNotSaved = "own-change-not-saved", "TiKV test_bootstrap_half_way_failure", "the saved map lacks a replica that runs";
    /// In a large cluster, a node takes the silence of a node that it does not watch for death.
    UnwatchedCountsAsDead = "unwatched-counts-as-dead", "Consul and Serf (a partial view taken for the whole)", "recovery after the faults (partitions seem to have no quorum)";

    // Consensus.

    /// If a follower does not answer in time, its entries count as confirmed.
    TimeoutCountsAsAck = "timeout-counts-as-ack", "openraft #1802 and cecb5de8 (commit without a quorum)", "register, durability after a leader change";
    /// A leader sends entries again when their answer is late, although they are still on their way.
    LateAnswerEndsSession = "late-answer-ends-session", "Meridian 0.4 on links of 10 Mbit/s", "progress on slow links and disks";
    /// A leader answers linearizable reads without the confirmation of a quorum.
    ReadIndexUnconfirmed = "read-index-unconfirmed", "P4; etcd and Consul 2014, VoltDB 6.3", "register (stale read)";
    /// A read uses a confirmation that started before the read arrived.
    ReadJoinsRoundUnderWay = "read-joins-round-under-way", "TiKV test_read_index_after_write", "register and levels (stale read on a follower)";
    /// A read does not wait until the confirmed log index is applied.
    ReadBeforeApplied = "read-before-applied", "etcd #20418", "register and levels (stale read)";
    /// A leader's lease never ends.
    LeaseNeverExpires = "lease-never-expires", "P5; TiKV test_node_lease_unsafe_during_leader_transfers", "register at the level lease";
    /// A follower votes as soon as its leader's connection has ended, although it has promised a lease.
    PromiseIgnored = "promise-ignored", "the warning of ForgetLeader in etcd's Raft", "register at the level lease";
    /// A leader takes itself and the follower that asks for a quorum, also among five voters.
    PairTakenForQuorum = "pair-taken-for-quorum", "a shortcut for three voters", "levels (stale read on a follower)";

    /// A sleeping replica does not wake up when its leader is gone.
    SleepsOnAlone = "sleeps-on-alone", "TiKV hibernated peers that nobody wakes", "recovery after the faults (a group without a leader)";

    // Read levels.

    /// A linearizable read is answered as an eventual one.
    LinearizableWeakened = "linearizable-weakened", "a default that weakens", "register (stale read)";
    /// A follower considers itself up to date without asking the leader.
    FreshWithoutProof = "fresh-without-proof", "CockroachDB #60520", "levels (stale beyond the bound)";
    /// A follower measures its staleness from the leader's answer, not from its own request.
    FreshNotedLate = "fresh-noted-late", "FaunaDB 2.5.4 (reads older than asked for)", "levels (stale beyond the bound)";
    /// Every bounded read reports a staleness of zero.
    StalenessClaimedZero = "staleness-claimed-zero", "FaunaDB 2.5.4", "levels (stale beyond what the answer says)";
    /// A replica answers a session read before it has applied the session's last write.
    SessionTokenIgnored = "session-token-ignored", "FaunaDB 2.5.4 (reads that go back)", "levels (session order)";
    /// A replica from before a split or a merge answers requests that were routed by a later map.
    OldBoundsAnswer = "old-bounds-answer", "Meridian 0.6 (a new map taken for a new replica)", "levels (a session misses its own write)";
    /// The child of a missed split is opened without rows, and answers weak reads.
    EmptyReplicaAnswers = "empty-replica-answers", "Meridian 0.6", "rows (a read without a state)";
    /// A client believes the map of its first node, also if that node is out of contact.
    MapOfOneNode = "map-of-one-node", "Meridian 0.6", "clients that have lost their first node";
    /// The session token of a write does not include the write itself.
    WriteTokenEarly = "write-token-early", "CockroachDB 65823", "levels (a session misses its own write)";

    // Writes.

    /// The condition of a repeated write is evaluated again, with the current row.
    RetryJudgedAgain = "retry-judged-again", "jetcd 0.8.2 (failed, and yet applied)", "register (value of a failed cas)";
    /// A repeated write is applied again if the partition no longer has its reply.
    LateDuplicateApplied = "late-duplicate-applied", "a dedupe entry that has expired", "counter, register (an old value returns)";
    /// The client library repeats a write under a new sequence number.
    RetryRenumbered = "retry-renumbered", "jetcd 0.8.2 (applied twice)", "counter (applied twice)";
    /// A row of a batch gets a new sequence number when it leaves its bundle to be repeated alone.
    UnbundledRowRenumbered = "unbundled-row-renumbered", "a batch that is split and numbered again", "counter (applied twice)";
    /// A write that the collector passes on to another node loses its session.
    CollectedWriteLosesSession = "collected-write-loses-session", "a proxy that drops a field", "counter (applied twice)";
    /// A row stays reserved if its transaction neither writes nor releases it.
    ReservationNeverEnds = "reservation-never-ends", "a lock without a timeout", "recovery after the faults (a row stays reserved)";
    /// A client that has died stays the first in the queue of a lock.
    DeadLockWaiterStays = "dead-lock-waiter-stays", "a queue without a timeout", "recovery after the faults (a free lock is not taken)";
    /// A write whose outcome is unknown is reported as not applied.
    UnknownToldAsNotApplied = "unknown-told-as-not-applied", "P18; openraft's ForwardToLeader, Redis-Raft", "register, counter (a failed write is seen)";
    /// If a condition in a batch is not met, the items before it are applied.
    BatchHalfApplied = "batch-half-applied", "Redis-Raft (aborted reads)", "bank (total changes)";
    /// A replica that catches up skips the last entry of each full batch.
    FullBatchLosesEntry = "full-batch-loses-entry", "etcd #14685 (entries skipped)", "equal replicas, register after a restart";
    /// Versions of rows follow the leader's clock, even if it is set back.
    VersionsGoBack = "versions-go-back", "etcd #17780 (revisions go back)", "versions only go up";

    // Rows that end by themselves.

    /// Rows end by the wall clock of their leader, even if that clock is set to another time.
    ExpiresByOwnClock = "expires-by-own-clock", "P10; Redis replicas that expired keys by their own clocks", "leases (ended too early)";

    /// A node that has just started keeps the stamps of a wrong wall clock, and writes them to logs.
    StampBeforeClockCheck = "stamp-before-clock-check", "hybrid clocks that never forget a wrong time", "stamps in the future, leases (ended too early)";

    // Full disks, and the history.

    /// Deleted rows stay in the history although the disk is full.
    HistoryFillsDisk = "history-fills-disk", "etcd, whose deletions free nothing before a compaction", "small disks (writes stay refused)";
    /// One full disk stops the writes of its partitions, although their other replicas are a quorum.
    OneFullDiskStopsWrites = "one-full-disk-stops-writes", "etcd's alarm NOSPACE, which one member raises for all", "small disks (writes are refused)";
    /// The cluster merges partitions although that cuts their history short.
    MergeShortensHistory = "merge-shortens-history", "a size that counts only current rows", "the past (a read at a time fails)";

    // Snapshots.

    /// A snapshot does not have the replies of earlier writes.
    SnapshotWithoutSessions = "snapshot-without-sessions", "P8; Redis-Raft", "equal replicas, counter (applied twice)";
    /// A snapshot loses its last row.
    SnapshotWithoutLastRow = "snapshot-without-last-row", "P9; TiKV test_correct_snapshot", "equal replicas, durability";
    /// A snapshot has rows that were written after its log index.
    SnapshotAhead = "snapshot-ahead", "P20; etcd #13766 (applied again after a crash)", "equal replicas, counter (applied twice)";
    /// Damaged snapshots are used.
    ChecksumIgnored = "checksum-ignored", "P15; Jepsen's Redis-Raft", "equal replicas, register (a value that nobody wrote)";

    // Range reads.

    /// The last row of a page comes again on the next one.
    PageRepeatsRow = "page-repeats-row", "FaunaDB 2.5.4", "rows (row seen twice)";
    /// A scan skips a partition that does not answer, and does not report it.
    ScanSkipsSilently = "scan-skips-silently", "a partial answer that looks whole", "rows (lost row)";
    /// A scan returns rows before the preceding ones have arrived.
    ScanOutOfOrder = "scan-out-of-order", "a merge of answers as they come", "rows (order, row seen twice)";

    // Watching keys.

    /// A replica answers a read at a time before it has all writes up to that time.
    TimeNotClosed = "time-not-closed", "reads from followers without a closed timestamp", "history (missing write)";
    /// A leader answers a write before the other partitions of a watched keyspace give higher versions.
    FloorNotRaised = "floor-not-raised", "release 0.8", "ordered (a later write comes first)";
    /// A leader gives versions without the leases of the other nodes, and without reading their floors.
    FloorNotRead = "floor-not-read", "a local read without a lease", "a scenario (a later write comes first)";
    /// A node follows the wall clocks although it does not hear the nodes whose writes a watch orders with its own.
    DividedClockSlews = "divided-clock-slews", "causal reversal", "a scenario (a later write comes first)";
    /// A leader confirms a version from memory while an entry with a lower one is in flight.
    ConfirmedBeforeEntries = "confirmed-before-entries", "a closed timestamp that overtakes a proposal", "ordered (lost event)";
    /// A new leader gives versions that the one before has confirmed to a watch.
    CeilingForgotten = "ceiling-forgotten", "a lease that ends with its leader", "the model (a change below a confirmed version)";
    /// A difference does not say where rows were removed.
    DifferenceWithoutRemovals = "difference-without-removals", "incremental backups that bring deleted rows back", "backup";
    /// A backup counts as complete although some of its pages are newer than the others.
    BackupOfTwoTimes = "backup-of-two-times", "dumps of a running database", "backup";
    /// A backup builds on the one before, although a recovery has undone writes since.
    BackupBridgesRecovery = "backup-bridges-recovery", "incremental backups across a forced failover", "backups (other rows than the cluster)";

    /// A replica forgets changes that watchers may still need, and does not tell them.
    HistoryDroppedEarly = "history-dropped-early", "etcd #18089 (events lost after a compaction)", "watch (lost event)";
    /// The changes of a page are sent in the reverse order.
    EventOutOfOrder = "event-out-of-order", "events of one key that arrive in another order", "watch (order)";

    // Transactions over several partitions.

    /// A coordinator commits a transaction although a participant has not answered.
    CommitBeforeAllPrepared = "commit-before-all-prepared", "a timeout that counts as a vote", "bank, cycles";
    /// A row that a transaction has only read can be written before the transaction ends.
    SharedLockIgnored = "shared-lock-ignored", "write skew under snapshot isolation", "the model (both commit)";
    /// A read does not wait for the transaction that writes its row.
    LockedRowRead = "locked-row-read", "reads that pass write intents", "cycles, register (stale read)";
    /// The check of a range that was read weakly ignores the transactions that were open then.
    RangeCheckIgnoresOpen = "range-check-ignores-open", "validation against a time that is not resolved", "cycles (lost update)";
    /// A verify leaves out the read that was answered last, although it was sent before another one was answered.
    VerifySkipsConcurrentRead = "verify-skips-concurrent-read", "read skew", "cycles";
    /// A verify leaves out the first read instead of the last.
    VerifySkipsEarlierRead = "verify-skips-earlier-read", "read skew", "cycles";
    /// A participant prepares a part again, or after it was cancelled.
    LatePrepareAccepted = "late-prepare-accepted", "a prewrite after its rollback", "the model (applied twice)";
    /// The anchor forgets a committed transaction before all participants have confirmed.
    RecordRemovedEarly = "record-removed-early", "a transaction record that is collected too soon", "bank, cycles";
    /// The new partition of a split gets the new values of all open transactions.
    SplitCopiesRecords = "split-copies-records", "intents that do not go with their rows", "the model (rows of another partition)";
    /// A coordinator answers "not applied" before the anchor's log says so.
    ToldBeforeLogged = "told-before-logged", "an abort that only its coordinator knows", "the model (told not applied)";
    /// An anchor that commits last takes its own time for the version.
    LastCommitIgnoresTimes = "last-commit-ignores-times", "a version below that of a prepared part", "the model (told another version)";
    /// An anchor that commits last does not look for an earlier attempt at the same write.
    LastCommitRepeatsWrite = "last-commit-repeats-write", "a one-phase commit that skips the session", "the model (applied twice)";
    /// The anchor says that a transaction is aborted, and still accepts its `Prepare` afterwards.
    AbortedWithoutRefusal = "aborted-without-refusal", "a status check that leaves no tombstone", "the model (half a commit)";
    /// Nobody ends a transaction whose coordinator is gone.
    LostCoordinatorIgnored = "lost-coordinator-ignored", "two-phase commit without recovery", "locks that stay";
    /// Watchers are told that changes are final although an open transaction can commit below that time.
    ChangesUntilTooHigh = "changes-until-too-high", "a resolved time that passes an intent", "watch (lost event)";
    /// A snapshot of a partition lacks the records of open transactions.
    SnapshotWithoutRecords = "snapshot-without-records", "locks outside of the replicated state", "equal replicas";

    // Splits, merges and replaced replicas.

    /// Reads of single rows do not check whether the partition still owns the key.
    BoundsIgnoredAtRead = "bounds-ignored-at-read", "P6; TiKV test_stale_peer (reads with an old epoch)", "register (a row that is not there)";
    /// A new partition after a split does not have the replies of earlier writes.
    ChildWithoutSessions = "child-without-sessions", "a dedupe table that does not go with its rows", "counter (applied twice)";
    /// The log of a partition is purged before the new partition of a split is durable.
    ChildForgotten = "child-forgotten", "a split whose upper half is only in memory", "recovery after the faults (a replica too few)";
    /// A partition takes a snapshot after a split before a quorum has the new partition.
    ParentLogPurgedEarly = "parent-log-purged-early", "release 0.7", "the copies on the disks";
    /// As [`Self::ParentLogPurgedEarly`], and a node that gets such a snapshot does not open the new partition before the map has it.
    SkippedChildStaysClosed = "skipped-child-stays-closed", "seed 9100147", "recovery after the faults (a split that never ends)";
    /// A partition cannot be recovered while a split or merge of it is pending.
    PendingChangeStopsRecovery = "pending-change-stops-recovery", "release 0.7", "a lost majority (no service after the doctor's advice)";
    /// A recovery overlooks the rows that a replica has of a split which it has missed.
    RecoveryDropsChild = "recovery-drops-child", "release 0.7", "a lost majority (rows of a surviving disk are gone)";
    /// A partition that is sealed for a merge still answers reads of single rows.
    SealIgnoredAtRead = "seal-ignored-at-read", "P7; TiKV test_merge (a source that still serves)", "register (stale read)";
    /// A node that comes back keeps a replica that was replaced meanwhile.
    ReplacedReplicaKept = "replaced-replica-kept", "P13; TiKV test_stale_peer_destroy_after_peer_removed", "recovery after the faults (a replica too many)";

    // etcd's API.

    /// A stream of watches reports its progress before all watches have their events up to there.
    ProgressBeforeEvents = "progress-before-events", "etcd #15220, kine #577", "the events of etcd's API";
    /// A compaction forgets one revision more than was asked for.
    CompactedTooFar = "compacted-too-far", "etcd #18089 (a watch at the compacted revision lost a deletion)", "the reads of etcd's API";
    /// A range at an old revision counts the keys beyond its limit as they are now.
    CountOfLatestRevision = "count-of-latest-revision", "no other system", "the reads of etcd's API";
    /// The renewal of a lease of etcd's API is confirmed, but does not move its end.
    RenewedLeaseEnds = "renewed-lease-ends", "etcd #15247 (a stuck leader revoked renewed leases)", "the leases of etcd's API";
    /// A node passes a call of etcd's API on without the name of its store, so the default store answers it.
    StoreNameDropped = "store-name-dropped", "no other system", "the replies of etcd's API";
    /// A repeated `Lock` of the holder takes the key over, and removes it when the call is cancelled.
    RepeatedLockReleases = "repeated-lock-releases", "no other system", "the locks of etcd's API";
    /// A store that is made again does not begin above the revisions of the one before.
    RevisionBeginsAgain = "revision-begins-again", "no other system", "the revisions of a store that is made again";

    // Locks of the client library.

    /// The library gives up the deletion of a lock's row after one try, although the lease lives on.
    LockCleanedUpOnce = "lock-cleaned-up-once", "release 0.5", "a lock that nobody holds";
    /// The clean-up of a lock does not stop a write of the row that is still on its way.
    LateLockWriteIgnored = "late-lock-write-ignored", "release 0.5", "a lock that nobody holds";
    /// The write of a lock's row goes on in the background after its call has ended.
    CancelledLockWriteSent = "cancelled-lock-write-sent", "release 0.5", "a write that is sent after its call has ended";

    // Changes of a running cluster.

    /// A member starts although a part of its files is missing, foreign or old.
    MissingPartIgnored = "missing-part-ignored", "release 0.5", "starts without a part, register (lost write)";
    /// A damaged replica is emptied and keeps its id, so it votes without the entries that it has acknowledged.
    RepairedReplicaVotesEarly = "repaired-replica-votes-early", "Protocol-Aware Recovery (FAST 2018)", "register (lost write)";
    /// A leader counts the promises of its followers by the length of its own lease.
    LeaseOfOwnLength = "lease-of-own-length", "release 0.5", "register (stale read)";
    /// A change of the map returns before the other nodes have it.
    ChangeReturnsEarly = "change-returns-early", "release 0.5", "the drill (a write in a dropped keyspace)";
    /// A strong read of several partitions shows each one at a moment of its own.
    TornReads = "torn-reads", "release 0.7", "bank (a sum or a count that never existed)";
    /// A read of busy rows returns them although a write has ended one of its pauses.
    BrokenPauseBelieved = "broken-pause-believed", "release 0.8", "bank (a sum or a count that never existed)";
    /// A snapshot takes the latest time of its partitions, although its rows have changed meanwhile.
    TimeTakenForMoment = "time-taken-for-moment", "release 0.8", "bank (a state that never existed)";
    /// Each page of an iterator has a moment of its own.
    PagesOfSeveralMoments = "pages-of-several-moments", "release 0.8", "bank (a sum that never existed)";
    /// A keyspace is purged although it takes part in a transaction.
    PurgedAtOnce = "purged-at-once", "release 0.8", "purges (a lost write in another keyspace)";
    /// Reads and writes pass the lock on a range that a transaction deletes.
    DeletedRangeUnlocked = "deleted-range-unlocked", "release 0.8", "deletions (half of a range is deleted)";
    /// A prepared deletion covers all tokens of its partition, also those that a merge brings.
    DeletionWithoutTokens = "deletion-without-tokens", "a late step after a merge", "the model (a later row is deleted)";
    /// A snapshot takes the earliest time of its partitions.
    MomentOfEarliestPart = "moment-of-earliest-part", "a stale snapshot", "bank (a read without an acknowledged batch)";
    /// A leader with a full disk overlooks that its successor is drained, and a drained leader that its successor is full.
    SuccessorByOneFault = "successor-by-one-fault", "release 0.5", "terms under faults that last";
}

/// Whether this bug is planted: never, in a build without debug assertions.
#[cfg(not(debug_assertions))]
#[must_use]
pub const fn planted(_bug: Bug) -> bool {
    false
}

/// Whether any bug is planted: never, in a build without debug assertions.
#[cfg(not(debug_assertions))]
#[must_use]
pub const fn is_any_planted() -> bool {
    false
}

#[cfg(debug_assertions)]
mod planting {
    use super::{Bug, VARIABLE};
    use std::{cell::Cell, sync::OnceLock};

    thread_local! {
        static HERE: Cell<Option<Bug>> = const { Cell::new(None) };
        static REACHED: Cell<u64> = const { Cell::new(0) };
    }
    static PROCESS: OnceLock<Bug> = OnceLock::new();

    /// Whether this bug is planted, in this thread or in the whole process.
    #[must_use]
    pub fn planted(bug: Bug) -> bool {
        let is = HERE.get().or_else(|| PROCESS.get().copied()) == Some(bug);
        if is {
            REACHED.set(REACHED.get() + 1);
        }
        is
    }

    /// Whether any bug is planted, in this thread or in the whole process.
    #[must_use]
    pub fn is_any_planted() -> bool {
        HERE.get().is_some() || PROCESS.get().is_some()
    }

    /// Plants a bug in this thread, instead of the one before. A simulation runs in a single thread.
    pub fn set(bug: Option<Bug>) {
        HERE.set(bug);
        REACHED.set(0);
    }

    /// How many times this thread has reached the planted bug.
    #[must_use]
    pub fn reached() -> u64 {
        REACHED.get()
    }

    /// Plants the bug that [`VARIABLE`] names in the whole process, if the variable is set.
    ///
    /// # Errors
    /// When there is no bug of this name.
    pub fn set_from_env() -> Result<(), super::UnknownBug> {
        if let Some(name) = std::env::var_os(VARIABLE).filter(|name| !name.is_empty()) {
            let bug = name.to_string_lossy().parse()?;
            eprintln!("planted: {bug:?}");
            let _again = PROCESS.set(bug);
        }
        Ok(())
    }
}

/// There is no bug with this name.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{VARIABLE}: there is no bug \"{0}\" to plant")]
pub struct UnknownBug(String);

impl std::str::FromStr for Bug {
    type Err = UnknownBug;

    fn from_str(name: &str) -> Result<Self, UnknownBug> {
        Self::ALL.iter().copied().find(|bug| bug.name() == name).ok_or_else(|| UnknownBug(name.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn names_are_unique_kebab_case_and_parse() {
        let names: BTreeSet<_> = Bug::ALL.iter().map(|bug| bug.name()).collect();
        assert_eq!(names.len(), Bug::ALL.len());
        for bug in Bug::ALL {
            assert_eq!(bug.name().parse(), Ok(*bug));
            assert!(bug.name().bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-'), "{bug:?}");
            assert!(bug.what().ends_with('.') && !bug.like().is_empty() && !bug.noticed_by().is_empty(), "{bug:?}");
        }
        assert!("no-such-bug".parse::<Bug>().unwrap_err().to_string().contains("no-such-bug"));
    }

    #[test]
    fn every_bug_has_a_place() {
        let mut sources = vec![std::path::PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))];
        let mut text = String::new();
        while let Some(path) = sources.pop() {
            if path.is_dir() {
                sources.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
            } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("plant.rs") {
                text += &std::fs::read_to_string(path).unwrap();
            }
        }
        for bug in Bug::ALL {
            assert!(text.contains(&format!("Bug::{bug:?}")), "{bug:?} is planted nowhere");
        }
    }

    #[cfg(not(debug_assertions))]
    #[test]
    fn nothing_is_planted() {
        const { assert!(!planted(Bug::AckBeforeFsync)) }
    }

    #[cfg(debug_assertions)]
    #[test]
    fn one_bug_is_planted_in_one_thread() {
        set(Some(Bug::AckBeforeFsync));
        assert!(planted(Bug::AckBeforeFsync) && !planted(Bug::VoteNotPersisted));
        assert_eq!(reached(), 1);
        assert!(std::thread::spawn(|| !planted(Bug::AckBeforeFsync)).join().unwrap());
        set(None);
        assert!(!planted(Bug::AckBeforeFsync) && reached() == 0);
    }
}
