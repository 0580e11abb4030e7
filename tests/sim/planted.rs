//! Checks that the simulation detects every bug of [`meridian_base::plant`].
//!
//! For each bug there is a kind of plan that makes it likely to show ([`provocation`]). The test plants the bug, and
//! runs such plans with the seeds 1, 2, 3 and so on, until a run fails in a way that this bug is known to cause. This
//! must happen within [`Provocation::seeds_max`] seeds. Then the same plan must pass without the bug, so that the
//! failure has no other cause.
//!
//! `cargo sim --ignored planted` runs one test per bug and prints a table. With `SIM_PLANTED=30`, it runs 30 seeds
//! for each bug and prints how many of them detect it. Choose `seeds_max` by this number.

use crate::{
    artifacts::repeat,
    backups::with_recovery,
    dense::{self, Subject},
    faults::{
        Fault, Target, Way,
        absences::Updates,
        lasting::Lasting,
        slow::{Slowness, Spell},
        timings::Timing,
    },
    features::Features,
    plan::{Disks, Links, NodeClock, Plan, Planned, Raft, Work, fault, stream},
    room::{Holder, Room, SmallDisks},
    run::run,
    verdict::signature,
    world::expect_panics,
};
use Workload::{Bank, Counter, Leases, Levels, Register, Rows, Transactions, Transfers, Watch};
use libtest_mimic::{Failed, Trial};
use meridian_base::plant::{self, Bug};
use meridian_proof::workload::{Settings, Workload};
use rand::{RngExt as _, rngs::StdRng};
use std::{collections::BTreeMap, sync::OnceLock};

/// Number of nodes. Each has a replica of every partition.
const NODES: u64 = 3;
/// Length of the part of the run with faults.
const CHAOS_MS: u64 = 10_000;
/// Number of faults in a run.
const FAULTS: usize = 8;

/// The plans that detect a bug.
struct Provocation {
    /// The bug must be detected within this many seeds.
    seeds_max: u64,
    workloads: &'static [Workload],
    /// Kinds of faults. Without any, the run has no faults.
    faults: &'static [&'static str],
    /// Changes the plan so that the bug is more likely to show.
    shape: fn(&mut Plan),
    /// The kinds of failures that this bug causes, or how they begin. Other failures do not count.
    by: &'static [&'static str],
}

/// How a bug was detected.
struct Detection {
    seeds: u64,
    kinds: Vec<String>,
    /// How many times that run reached the bug.
    reached: u64,
}

const STALE: &[&str] = &["stale-read", "not-linearizable"];
const LEVELS: &[&str] = &["stale-beyond-bound", "stale-read", "session-went-back", "not-linearizable"];
const TWICE: &[&str] = &["applied-twice", "not-linearizable"];
const LOST: &[&str] = &["lost-", "stale-", "not-linearizable", "missing-row", "logs-differ", "replicas-differ"];
const APART: &[&str] =
    &["replicas-differ", "panic: replicas of", "lost-", "stale-", "not-linearizable", "applied-twice"];
const HALF: &[&str] = &["broken-sum", "not-linearizable"];
const EARLY: &[&str] = &["lease-ended-early", "row-ended-early"];
/// An assertion of openraft, which detects that a follower lost entries that it had confirmed.
const REVERSION: &str = "panic: follower log reversion";

/// These bugs need orders of messages that a whole cluster produces too rarely. The model of transactions in
/// `src/kv/tests/protocol.rs` and `src/kv/tests/ceiling.rs` detect them.
const IN_MODEL: [Bug; 9] = [
    Bug::CeilingForgotten,
    Bug::SharedLockIgnored,
    Bug::LatePrepareAccepted,
    Bug::SplitCopiesRecords,
    Bug::ToldBeforeLogged,
    Bug::LastCommitIgnoresTimes,
    Bug::LastCommitRepeatsWrite,
    Bug::DeletionWithoutTokens,
    Bug::AbortedWithoutRefusal,
];

/// The scenarios in `etcd` detect these bugs, each by this kind of failure.
pub(crate) const OF_ETCD: [(Bug, &str); 5] = [
    (Bug::StoreNameDropped, "wrong-store"),
    (Bug::ProgressBeforeEvents, "event-after-progress"),
    (Bug::CompactedTooFar, "revision-missing"),
    (Bug::CountOfLatestRevision, "wrong-count"),
    (Bug::RenewedLeaseEnds, "lease-ended-early"),
];

/// The scenarios in `clocks::watch_order` detect these bugs.
const OF_WATCH_ORDER: [Bug; 2] = [Bug::FloorNotRead, Bug::DividedClockSlews];

/// No workload of the simulation judges when administrative calls take effect. A drill in `tests/drill` detects this bug.
const IN_DRILL: Bug = Bug::ChangeReturnsEarly;

const CUTS: &[&str] = &["isolate", "isolate", "split", "pause", "one-way"];
const DEATHS: &[&str] = &["crash", "power-loss"];

fn provocation(bug: Bug) -> Provocation {
    let new = |seeds_max, workloads, faults, shape, by| Provocation { seeds_max, workloads, faults, shape, by };
    let nothing: fn(&mut Plan) = |_| {};
    match bug {
        Bug::LateAnswerEndsSession => new(2, &[Register], &[], thin_links, &["slow: bytes", "slow: call"]),
        Bug::SuccessorByOneFault => new(5, &[Register], &[], full_and_drained, &["terms-keep-rising"]),
        Bug::HistoryDroppedEarly => new(5, &[Watch], &[], nothing, &["lost-event"]),
        Bug::TimeNotClosed => new(20, &[Workload::History], &[], lagging_node, &["wrong-snapshot"]),
        Bug::DifferenceWithoutRemovals | Bug::BackupOfTwoTimes => {
            new(5, &[Workload::History], &[], nothing, &["wrong-backup"])
        }
        Bug::BackupBridgesRecovery => new(5, &[Register], &[], with_recovery, &["backup-differs"]),
        Bug::EventOutOfOrder => new(5, &[Watch], &[], nothing, &["event-out-of-order", "lost-event"]),
        Bug::AckBeforeFsync => new(5, &[Register, Counter], &["power-loss"], slow_disks, LOST),
        Bug::VoteNotPersisted => {
            new(5, &[Register], DEATHS, nothing, &["two-leaders", "logs-differ", "lost-", "panic: vote <"])
        }
        Bug::FsyncErrorIgnored => new(
            15,
            &[Register, Counter],
            &["sync-error", "sync-error", "crash"],
            no_snapshots,
            &["lost-", "stale-", "not-linearizable", "logs-differ", REVERSION],
        ),
        Bug::PageCacheTrusted => new(
            40,
            &[Register, Counter],
            &["sync-error", "sync-error", "power-loss"],
            no_snapshots,
            &["lost-", "stale-", "not-linearizable", "logs-differ", REVERSION],
        ),
        Bug::DamageTakenForTornTail => {
            new(5, &[Register], &["bit-rot"], no_snapshots, &["panic: assertion", REVERSION, "lost-"])
        }
        Bug::RestartAppliesUncommitted => new(
            20,
            &[Register, Counter],
            &["crash", "crash", "isolate", "power-loss"],
            no_snapshots,
            &[
                "replicas-differ",
                "phantom-",
                "aborted-",
                "not-linearizable",
                "logs-differ",
                "panic: assertion failed: Some(log_id",
            ],
        ),
        Bug::PurgeBeyondSnapshot => new(5, &[Register], DEATHS, snapshots_all_the_time, &["liveness: "]),
        Bug::MapNotKept => new(5, &[Register], &["crash", "keyspace", "power-loss"], nothing, &["liveness: "]),
        Bug::OwnChangeNotSaved => new(5, &[Register], &["keyspace"], large, &["replica-not-saved"]),
        Bug::UnwatchedCountsAsDead => new(5, &[Register], &[], large, &["liveness: no node that runs counts as dead"]),
        Bug::TimeoutCountsAsAck => new(
            5,
            &[Register],
            &["isolate", "split"],
            isolated_leaders,
            &["lost-", "stale-", "not-linearizable", "logs-differ", REVERSION],
        ),
        Bug::ReadIndexUnconfirmed => new(20, &[Register], CUTS, isolated_leaders, STALE),
        Bug::ReadJoinsRoundUnderWay => new(20, &[Levels], &[], very_slow_links, LEVELS),
        Bug::ReadBeforeApplied => new(10, &[Levels], &[], lossy_links, LEVELS),
        Bug::SleepsOnAlone => new(10, &[Register], &[], sleepy, &["liveness: "]),
        Bug::LeaseNeverExpires => new(20, &[Register], CUTS, isolated_leaders, STALE),
        Bug::PromiseIgnored => new(5, &[Register], &[], reset_leaders, STALE),
        Bug::PairTakenForQuorum => new(10, &[Levels], &[], pairs_of_five, LEVELS),
        Bug::LinearizableWeakened => new(10, &[Register], CUTS, isolated_leaders, STALE),
        Bug::FreshWithoutProof => new(10, &[Levels], CUTS, nothing, LEVELS),
        Bug::FreshNotedLate => new(20, &[Levels], &[], very_slow_links, LEVELS),
        Bug::StalenessClaimedZero => new(20, &[Levels], &[], very_slow_links, LEVELS),
        Bug::SessionTokenIgnored => new(10, &[Levels], CUTS, nothing, &["session-went-back"]),
        Bug::OldBoundsAnswer => new(25, &[Levels], &[], absence, &["session-went-back"]),
        Bug::EmptyReplicaAnswers => new(15, &[Rows], &[], absence, &["read-without-state"]),
        Bug::MapOfOneNode => new(5, &[Register], &[], first_node_lost, &["locked-out", "keyspace-denied"]),
        Bug::WriteTokenEarly => new(20, &[Levels], &[], slow_links, &["session-went-back"]),
        Bug::RetryJudgedAgain => {
            new(5, &[Register], &[], lost_answers, &["aborted-read", "not-linearizable", "phantom-"])
        }
        Bug::LateDuplicateApplied => new(
            25,
            &[Counter, Register],
            &["clog", "pause", "bad-links"],
            lost_answers,
            &["applied-twice", "not-linearizable", "stale-", "lost-", "version"],
        ),
        Bug::RetryRenumbered => new(5, &[Counter], &["bad-links", "one-way", "crash", "transfer"], lost_answers, TWICE),
        Bug::UnbundledRowRenumbered => new(15, &[Counter], &["transfer", "transfer", "crash"], separate_items, TWICE),
        Bug::CollectedWriteLosesSession => new(5, &[Counter], &[], lost_answers, TWICE),
        Bug::ReservationNeverEnds => new(5, &[Transactions], &[], nothing, &["liveness: no row stays reserved"]),
        Bug::RepeatedLockReleases => {
            new(2, &[Register], &[], |plan| plan.features.etcd_locks = true, &["etcd-lock-lost"])
        }
        Bug::RevisionBeginsAgain => {
            new(2, &[Register], &[], |plan| plan.features.etcd_again = true, &["etcd-revision-"])
        }
        Bug::LockCleanedUpOnce | Bug::LateLockWriteIgnored => {
            new(10, &[Register], &[], bad_endings, &["liveness: a lock that nobody holds"])
        }
        Bug::CancelledLockWriteSent => new(2, &[Register], &[], bad_endings, &["sent-after-the-end"]),
        Bug::DeadLockWaiterStays => {
            new(2, &[Register], &[], |plan| plan.features.coordination = true, &["liveness: a free lock goes"])
        }
        Bug::UnknownToldAsNotApplied => new(
            10,
            &[Register, Counter],
            &["one-way", "crash", "bad-links", "isolate"],
            impatient,
            &["aborted-", "applied-twice", "not-linearizable"],
        ),
        Bug::CommitBeforeAllPrepared => new(10, &[Transfers], CUTS, across, HALF),
        Bug::LockedRowRead => new(5, &[Register], &[], across, STALE),
        Bug::VerifySkipsConcurrentRead | Bug::VerifySkipsEarlierRead => {
            new(10, &[Transactions], &[], few_lists, &["cycle"])
        }
        Bug::RecordRemovedEarly => new(10, &[Transfers], &["crash"], many_open_transactions, HALF),
        Bug::LostCoordinatorIgnored => new(5, &[Transfers], DEATHS, across, &["liveness: "]),
        Bug::ChangesUntilTooHigh => new(5, &[Watch], &[], across, &["lost-event"]),
        Bug::SnapshotWithoutRecords => new(10, &[Transfers], DEATHS, across_with_snapshots, APART),
        Bug::ProgressBeforeEvents
        | Bug::CompactedTooFar
        | Bug::CountOfLatestRevision
        | Bug::RenewedLeaseEnds
        | Bug::StoreNameDropped => {
            unreachable!("the scenarios of etcd's API detect {bug:?}")
        }
        bug @ (Bug::SharedLockIgnored
        | Bug::LatePrepareAccepted
        | Bug::SplitCopiesRecords
        | Bug::ToldBeforeLogged
        | Bug::LastCommitIgnoresTimes
        | Bug::LastCommitRepeatsWrite
        | Bug::DeletionWithoutTokens
        | Bug::CeilingForgotten
        | Bug::AbortedWithoutRefusal) => {
            unreachable!("{bug:?} is in the list of the model")
        }
        Bug::MissingPartIgnored => new(
            5,
            &[Register, Counter],
            &[],
            crate::faults::parts::without_logs,
            &["lost-", "stale-", "not-linearizable", REVERSION],
        ),
        Bug::RepairedReplicaVotesEarly => new(10, &[Register], &[], changed_rows, &["lost-", "logs-differ", REVERSION]),
        Bug::LeaseOfOwnLength => new(10, &[Register], &[], one_long_lease, STALE),
        Bug::FloorNotRead | Bug::DividedClockSlews => unreachable!("a scenario detects {bug:?}"),
        Bug::ChangeReturnsEarly => unreachable!("the drill detects {bug:?}"),
        Bug::PurgedAtOnce => new(5, &[Register], &[], |plan| plan.features.purges = true, &["purge-"]),
        Bug::DeletedRangeUnlocked => new(10, &[Register], &[], |plan| plan.features.deletions = true, &["deletion-"]),
        Bug::FloorNotRaised => new(5, &[Register], &[], ordered_watches, &["ordered-against-real-time"]),
        Bug::ConfirmedBeforeEntries => new(20, &[Register], &["slow-disk"], ordered_watches, &["ordered-lost-event"]),
        Bug::TornReads => new(5, &[Transfers], &[], nothing, &["broken-sum", "wrong-count", "not-linearizable"]),
        Bug::BrokenPauseBelieved => {
            new(20, &[Transfers], CUTS, nothing, &["broken-sum", "wrong-count", "not-linearizable"])
        }
        Bug::TimeTakenForMoment => new(10, &[Workload::History], &[], one_slow_partition, &["reversed-"]),
        Bug::PagesOfSeveralMoments => new(5, &[Transfers], &[], nothing, &["broken-sum", "not-linearizable"]),
        Bug::MomentOfEarliestPart => new(20, &[Transfers], &[], quiet_partitions, &["not-linearizable"]),
        Bug::BatchHalfApplied => new(5, &[Bank], &[], nothing, &["broken-sum"]),
        Bug::FullBatchLosesEntry => new(5, &[Register, Counter], DEATHS, no_snapshots, APART),
        Bug::VersionsGoBack => new(5, &[Register], &["isolate", "transfer", "transfer"], wrong_clocks, &["version"]),
        Bug::ExpiresByOwnClock => new(15, &[Leases], &["crash", "crash", "isolate"], differing_clocks, EARLY),
        Bug::StampBeforeClockCheck => {
            new(5, &[Register], &["wrong-start", "transfer", "transfer"], nothing, &["version-in-the-future"])
        }
        Bug::HistoryFillsDisk => new(3, &[Register], &[], small_disks, &["disk-stays-full"]),
        Bug::OneFullDiskStopsWrites => new(3, &[Register], &[], small_disks, &["one-full-disk-stops-writes"]),
        Bug::MergeShortensHistory => new(3, &[Register], &[], emptied_keyspace, &["past-is-lost"]),
        Bug::RangeCheckIgnoresOpen => new(10, &[Transactions], &[], across, &["forked-list", "lost-append", "cycle"]),
        Bug::SnapshotWithoutSessions => new(5, &[Counter], DEATHS, snapshots_all_the_time, APART),
        Bug::SnapshotWithoutLastRow => new(5, &[Register], DEATHS, snapshots_all_the_time, APART),
        Bug::SnapshotAhead => new(5, &[Counter], DEATHS, snapshots_all_the_time, APART),
        Bug::ChecksumIgnored => new(
            40,
            &[Register, Rows],
            &["bit-rot"],
            rotten_snapshots,
            &["replicas-differ", "phantom-", "not-linearizable", "lost-", "logs-differ"],
        ),
        Bug::PageRepeatsRow => new(5, &[Rows], &[], nothing, &["duplicate-row", "out-of-order"]),
        Bug::ScanSkipsSilently => new(10, &[Rows], CUTS, impatient, &["missing-row"]),
        Bug::BoundsIgnoredAtRead => new(
            10,
            &[Register],
            &["divide", "divide", "clog"],
            routers_of_their_own,
            &["lost-", "stale-", "not-linearizable"],
        ),
        Bug::ChildWithoutSessions => new(10, &[Counter], &["divide"], lost_frames, TWICE),
        Bug::ChildForgotten => new(
            20,
            &[Register],
            &["divide", "power-loss"],
            cut_then_dark,
            &["false-alarm", "liveness: ", "lost-", "stale-"],
        ),
        Bug::ParentLogPurgedEarly => new(300, &[], &[], dense_splits, &["copy-given-up"]),
        Bug::SkippedChildStaysClosed => new(300, &[], &[], dense_splits, &["liveness: "]),
        Bug::PendingChangeStopsRecovery => new(10, &[], &[], dense_recovery, &["liveness: all partitions serve"]),
        Bug::RecoveryDropsChild => new(20, &[], &[], dense_recovery, &["recovery-dropped-rows"]),
        Bug::SealIgnoredAtRead => {
            new(10, &[Register], &[], merged_unheard, &["lost-write", "stale-read", "resurrected", "not-linearizable"])
        }
        Bug::ReplacedReplicaKept => new(10, &[Register], &["absent"], repairs, &["liveness: "]),
        Bug::ScanOutOfOrder => new(20, &[Rows], &[], nothing, &["out-of-order", "duplicate-row", "missing-row"]),
    }
}

/// Most writes are transactions over several partitions, and stay open for some time.
fn across(plan: &mut Plan) {
    plan.links = Links { delay_min_us: 1_000, delay_max_us: 10_000, loss: 0.0, duplicate: 0.0, reorder: 0.0 };
    plan.workloads.iter_mut().for_each(|work| (work.across, work.partitions) = (0.7, 4));
}

/// Transactions rarely conflict and their last steps travel for long, so a crash finds some that are committed but not finished.
fn many_open_transactions(plan: &mut Plan) {
    across(plan);
    slow_links(plan);
    for work in &mut plan.workloads {
        *work = Work { clients: 12, keys: 32, pause_ms: (1, 10), ..work.clone() };
    }
}

/// Transactions are fast, and often write the lists that others are reading.
fn few_lists(plan: &mut Plan) {
    plan.links = Links { delay_min_us: 100, delay_max_us: 2_000, loss: 0.0, duplicate: 0.0, reorder: 0.0 };
    for work in &mut plan.workloads {
        *work = Work { partitions: 3, keys: 3, pause_ms: (1, 10), ..work.clone() };
    }
}

fn across_with_snapshots(plan: &mut Plan) {
    across(plan);
    snapshots_all_the_time(plan);
}

/// The bugs that the simulation has to detect, with their positions in [`Bug::ALL`].
fn simulated() -> impl Iterator<Item = (usize, &'static Bug)> {
    Bug::ALL
        .iter()
        .enumerate()
        .filter(|(_, bug)| **bug != IN_DRILL && !OF_WATCH_ORDER.contains(bug))
        .filter(|(_, bug)| !IN_MODEL.contains(bug) && OF_ETCD.iter().all(|(other, _)| other != *bug))
}

fn ordered_watches(plan: &mut Plan) {
    plan.features.ordered_watch = true;
    plan.features.ttl = true;
}

fn bad_endings(plan: &mut Plan) {
    plan.features.endings = true;
    plan.chaos_ms = 3 * CHAOS_MS;
}

fn absence(plan: &mut Plan) {
    plan.faults = crate::faults::absences::draw(&mut stream(plan.seed, "absence"), plan.nodes, &plan.workloads);
    impatient(plan);
}

fn first_node_lost(plan: &mut Plan) {
    plan.servers = true;
    plan.chaos_ms = 1_000;
    plan.first_node = crate::faults::first_node::FirstNodeLost::of(plan);
}

fn changed_rows(plan: &mut Plan) {
    no_snapshots(plan);
    plan.features.damage = true;
}

fn small_disks(plan: &mut Plan) {
    plan.room.disks = Some(SmallDisks { holder: Holder::Setting, filled: Vec::new() });
}

fn emptied_keyspace(plan: &mut Plan) {
    (plan.room.past, plan.sizing) = (true, Some(crate::plan::ONLY_MERGES));
}

/// Syncs are slow, so at any moment much data is not synced.
fn slow_disks(plan: &mut Plan) {
    plan.disks = Disks { min_us: 20_000, max_us: 80_000, ..plan.disks };
}

/// Messages take long.
fn slow_links(plan: &mut Plan) {
    plan.links = Links { delay_min_us: 5_000, delay_max_us: 40_000, loss: 0.0, duplicate: 0.0, reorder: 0.0 };
}

/// One node gets no log entries for a while, again and again.
fn lagging_node(plan: &mut Plan) {
    let withhold = |number: u64| {
        let fault = Fault::Withhold { target: Target::Node(1 + number % NODES), what: Updates::Logs };
        Planned { at_ms: 500 + 1_000 * number, for_ms: 700, seed: number, fault }
    };
    plan.faults = (0..FAULTS as u64).map(withhold).collect();
}

/// The writes of one of two partitions get their versions long before they commit.
fn one_slow_partition(plan: &mut Plan) {
    plan.replicas = 1;
    for work in &mut plan.workloads {
        *work = Work { hashed: false, partitions: 2, clients: 16, keys: 8, pause_ms: (1, 20), ..work.clone() };
    }
    let fault = Fault::SlowDisk { target: Target::Leader { work: 0, partition: 0 }, sync_ms: 100 };
    plan.faults = vec![Planned { at_ms: 500, for_ms: CHAOS_MS - 1_000, seed: 0, fault }];
}

/// Each transfer leaves most partitions alone, so their times differ.
fn quiet_partitions(plan: &mut Plan) {
    for work in &mut plan.workloads {
        *work = Work { hashed: false, partitions: 8, clients: 3, keys: 16, ..work.clone() };
    }
}

/// Messages take even longer, and there are so many clients that reads overlap.
fn very_slow_links(plan: &mut Plan) {
    plan.links = Links { delay_min_us: 10_000, delay_max_us: 120_000, loss: 0.0, duplicate: 0.0, reorder: 0.0 };
    plan.raft = Raft { heartbeat_ms: 225, election_ms: (900, 1_350), ..plan.raft.clone() };
    plan.chaos_ms = 3 * CHAOS_MS;
    for work in &mut plan.workloads {
        *work = Work {
            partitions: 1,
            clients: 16,
            keys: 6,
            ops_per_key_max: 150,
            pause_ms: (1, 20),
            deadline_ms: 3_000,
            ..work.clone()
        };
    }
}

/// Followers lack entries and do not know what is committed, while answers of the leader reach them.
fn lossy_links(plan: &mut Plan) {
    plan.links = Links { delay_min_us: 1_000, delay_max_us: 10_000, loss: 0.15, duplicate: 0.0, reorder: 0.3 };
    plan.raft = Raft { heartbeat_ms: 225, election_ms: (1_350, 2_000), ..plan.raft.clone() };
    for work in &mut plan.workloads {
        *work = Work { partitions: 1, keys: 6, ops_per_key_max: 150, deadline_ms: 3_000, ..work.clone() };
    }
}

fn snapshots_all_the_time(plan: &mut Plan) {
    plan.raft = Raft { snapshot_bytes: 2 << 10, log_keep_bytes: 512, log_bytes_max: 4 << 10, ..plan.raft.clone() };
}

/// Again and again, a partition is split, and a moment later all nodes lose power. Disks are slow, so the new partition
/// is not completely on disk by then.
fn cut_then_dark(plan: &mut Plan) {
    snapshots_all_the_time(plan);
    slow_disks(plan);
    let rng = &mut stream(plan.seed, "cut then dark");
    for pair in plan.faults.chunks_mut(2) {
        let [cut, dark] = pair else { continue };
        cut.fault = Fault::SplitPartition { work: 0, partition: rng.random_range(0..2) };
        dark.fault = Fault::PowerLoss { torn: false };
        (dark.at_ms, dark.for_ms) = (cut.at_ms + rng.random_range(350..600), 200);
    }
}

/// Snapshots are frequent, and the damaged data is in one of them.
fn rotten_snapshots(plan: &mut Plan) {
    snapshots_all_the_time(plan);
    plan.faults.iter_mut().for_each(|planned| planned.seed |= 1);
}

/// No snapshots are taken, so all data is in the log.
fn no_snapshots(plan: &mut Plan) {
    plan.raft =
        Raft { snapshot_bytes: 16 << 20, log_keep_bytes: 4 << 20, log_bytes_max: 128 << 20, ..plan.raft.clone() };
}

/// Leaders are disconnected again and again, while clients still send them requests.
fn isolated_leaders(plan: &mut Plan) {
    for (n, planned) in plan.faults.iter_mut().enumerate() {
        if let Fault::Isolate { target, way } = &mut planned.fault {
            (*target, *way) = (Target::Leader { work: 0, partition: n as u32 % 2 }, Way::Both);
            planned.for_ms = 3_000;
        }
    }
}

/// Again and again, the connections of a leader are reset, while clients still send it requests.
fn reset_leaders(plan: &mut Plan) {
    let reset = |round: u32| Planned {
        at_ms: 1_500 + 2_000 * u64::from(round),
        for_ms: 1_200,
        seed: 0,
        fault: Fault::Reset { target: Target::Leader { work: 0, partition: round % 2 } },
    };
    plan.faults = (0..4).map(reset).collect();
    plan.workloads.iter_mut().for_each(|work| work.deadline_ms = 150);
}

/// Node 1 has a longer lease than the others. Again and again its connections are reset, while clients still send it requests.
fn one_long_lease(plan: &mut Plan) {
    plan.timings = [1_350, 600, 600].map(Timing::with_lease).to_vec();
    plan.chaos_ms = 2 * CHAOS_MS;
    let reset = |round: u64| Planned {
        at_ms: 1_500 + 5_000 * round,
        for_ms: 1_500,
        seed: 0,
        fault: Fault::Reset { target: Target::Node(1) },
    };
    plan.faults = (0..4).map(reset).collect();
    for work in &mut plan.workloads {
        *work = Work { partitions: 3, clients: 16, deadline_ms: 60, ..work.clone() };
    }
}

/// Of five replicas, two and then two others are disconnected from the rest.
fn pairs_of_five(plan: &mut Plan) {
    plan.nodes = 5;
    plan.replicas = 5;
    plan.clocks.clear();
    let pair = |round: u64| Planned {
        at_ms: 500 + 4_500 * round,
        for_ms: 4_000,
        seed: 0,
        fault: Fault::PartitionNetwork { side: vec![1 + 2 * round, 2 + 2 * round] },
    };
    plan.faults = (0..2).map(pair).collect();
    plan.workloads.iter_mut().for_each(|work| work.deadline_ms = 300);
}

/// Clients ignore many answers, so writes are repeated.
fn lost_answers(plan: &mut Plan) {
    plan.workloads.iter_mut().for_each(|work| work.drop_replies = 0.3);
}

/// Each write is an item of a batch that is not atomic. Most go through routers, and many are repeated by their clients.
fn separate_items(plan: &mut Plan) {
    lost_answers(plan);
    for work in &mut plan.workloads {
        work.across = 1.0;
        work.separate = 1.0;
        work.routers = 12;
    }
}

/// Some answers are lost on the way. Their writes are repeated so late that a split can happen in between.
fn lost_frames(plan: &mut Plan) {
    plan.clocks.clear();
    plan.links = Links { delay_min_us: 100, delay_max_us: 2_000, loss: 0.05, duplicate: 0.0, reorder: 0.0 };
    plan.raft = Raft { heartbeat_ms: 225, election_ms: (1_350, 2_000), ..plan.raft.clone() };
    for work in &mut plan.workloads {
        *work =
            Work { clients: 24, keys: 36, pause_ms: (1, 10), deadline_ms: 4_000, drop_replies: 0.3, ..work.clone() };
    }
}

/// Clients have short deadlines.
fn impatient(plan: &mut Plan) {
    plan.workloads.iter_mut().for_each(|work| work.deadline_ms = 400);
}

/// Clients have maps of their own, so they learn late that a partition was split.
fn routers_of_their_own(plan: &mut Plan) {
    plan.chaos_ms = 2 * CHAOS_MS;
    plan.faults.iter_mut().for_each(|planned| planned.at_ms *= 2);
    plan.workloads.iter_mut().for_each(|work| (work.routers, work.partitions, work.hashed) = (8, 1, false));
}

/// Again and again, two partitions are merged, and the leader of the right one is disconnected before it hears that.
/// Until its lease ends, it would answer clients with an old map.
fn merged_unheard(plan: &mut Plan) {
    plan.chaos_ms = 2 * CHAOS_MS;
    plan.raft = Raft { heartbeat_ms: 225, election_ms: (900, 1_350), ..plan.raft.clone() };
    plan.links = Links { delay_min_us: 2_000, delay_max_us: 15_000, loss: 0.0, duplicate: 0.0, reorder: 0.0 };
    for work in &mut plan.workloads {
        *work = Work { clients: 24, keys: 8, pause_ms: (1, 10), deadline_ms: 300, routers: 8, ..work.clone() };
    }
    let rng = &mut stream(plan.seed, "merged unheard");
    for round in 0..7 {
        let at_ms = 500 + 2_500 * round;
        let planned = |at_ms, for_ms, fault| Planned { at_ms, for_ms, seed: round, fault };
        let right = Target::Leader { work: 0, partition: 1 };
        plan.faults.extend([
            planned(at_ms, 1, Fault::MergePartitions { work: 0, partition: 0 }),
            planned(at_ms + rng.random_range(70..170), 1_200, Fault::Isolate { target: right, way: Way::Both }),
            planned(at_ms + 1_700, 1, Fault::SplitPartition { work: 0, partition: 0 }),
        ]);
    }
}

/// There is one more node than replicas, and the replicas of a node that is down for long are replaced.
fn repairs(plan: &mut Plan) {
    plan.nodes = NODES + 1;
    plan.down_after_ms = 1_500;
    for (planned, at_ms) in plan.faults.iter_mut().zip([500, 6_000]) {
        (planned.at_ms, planned.for_ms) = (at_ms, 5_000);
    }
    plan.faults.truncate(2);
    plan.chaos_ms = 12_000;
}

/// Clients pause so long that groups fall asleep, and a node that leads some of them is lost. It loses power first, so
/// no connection ends that would wake its followers.
fn sleepy(plan: &mut Plan) {
    repairs(plan);
    let target = Target::Node(1 + plan.seed % plan.nodes);
    plan.faults = vec![
        Planned { at_ms: 500, for_ms: 5_000, seed: 0, fault: Fault::Crash { target: target.clone(), torn: true } },
        Planned { at_ms: 600, for_ms: 5_000, seed: 0, fault: Fault::Lose { target } },
    ];
    plan.raft.sleep_after_ms = 50;
    plan.workloads.iter_mut().for_each(|work| {
        (work.clients, work.partitions, work.pause_ms) = (1, 4, (1_500, 3_000));
    });
}

/// Leaders change, and the clocks of the nodes differ by a minute or more.
fn wrong_clocks(plan: &mut Plan) {
    isolated_leaders(plan);
    plan.clocks = [60_000, 0, -60_000].map(|wall_off_ms| NodeClock { wall_off_ms, rate_ppm: 0 }).to_vec();
}

/// Most nodes are no partners of each other.
fn large(plan: &mut Plan) {
    (plan.nodes, plan.counts_as_large) = (10, true);
    plan.clocks.clear();
}

/// There is time to renew leases before and after a fault.
fn longer(plan: &mut Plan) {
    plan.chaos_ms = 3 * CHAOS_MS;
    plan.faults.iter_mut().for_each(|planned| planned.at_ms *= 3);
}

/// The wall clocks of the nodes differ by a minute.
fn differing_clocks(plan: &mut Plan) {
    longer(plan);
    plan.clocks = [60_000, 0, -60_000].map(|wall_off_ms| NodeClock { wall_off_ms, rate_ppm: 0 }).to_vec();
}

fn work(workload: Workload, rng: &mut StdRng) -> Work {
    let usual = Settings::new(workload, "", 0);
    Work {
        workload,
        hashed: workload == Rows && rng.random_bool(0.5),
        partitions: if workload == Rows { 4 } else { 2 },
        clients: 8,
        keys: usual.keys,
        ops_per_key_max: usual.ops_per_key_max,
        pause_ms: (2, 30),
        deadline_ms: 1_500,
        page_rows: (1, 8),
        drop_replies: 0.05,
        across: 0.0,
        separate: 0.0,
        routers: 1,
        seed: rng.random_range(0..1 << 48),
    }
}

/// The plan of a seed for a bug.
pub(crate) fn plan(bug: Bug, seed: u64) -> Plan {
    let Provocation { workloads, faults, shape, .. } = provocation(bug);
    let rng = &mut stream(seed, "planted");
    let workloads: Vec<Work> = workloads.iter().map(|workload| work(*workload, rng)).collect();
    let count = if faults.is_empty() { 0 } else { FAULTS };
    let mut planned: Vec<Planned> = (0..count)
        .map(|_| Planned {
            at_ms: rng.random_range(500..CHAOS_MS - 1_000),
            for_ms: rng.random_range(200..3_000),
            seed: rng.random_range(0..1 << 48),
            fault: {
                let kind = faults[rng.random_range(0..faults.len())];
                fault(rng, kind, NODES, &workloads)
            },
        })
        .collect();
    planned.sort_by_key(|planned| planned.at_ms);
    let usual = Plan::of(seed);
    let clocks = usual.clocks.iter().copied().take(NODES as usize).collect();
    let mut plan = Plan {
        nodes: NODES,
        counts_as_large: false,
        replicas: NODES as u32,
        raft: Raft { sleep_after_ms: 0, is_soon_busy: false, has_tight_transfers: false, ..usual.raft.clone() },
        timings: Vec::new(),
        chaos_ms: CHAOS_MS,
        clocks,
        sizing: None,
        room: Room::default(),
        backups: None,
        workloads,
        faults: planned,
        lasting: None,
        spell: None,
        servers: false,
        first_node: None,
        features: Features::default(),
        ..usual
    };
    shape(&mut plan);
    plan
}

/// Runs a plan with a bug. If the bug was detected, returns the kinds of all failures, those that it is known to cause
/// first. Also returns how many times the bug was reached.
fn run_planted(bug: Bug, plan: &Plan) -> (Option<Vec<String>>, u64) {
    plant::set(Some(bug));
    expect_panics(true);
    let outcome = run(plan, false);
    let reached = plant::reached();
    plant::set(None);
    expect_panics(false);
    let by = provocation(bug).by;
    let tells = |kind: &String| by.iter().any(|begin| kind.starts_with(begin));
    let (mut kinds, others): (Vec<_>, Vec<_>) = signature(&outcome.failures).into_iter().partition(tells);
    let detected = !kinds.is_empty();
    kinds.extend(others);
    (detected.then_some(kinds), reached)
}

fn detect(bug: Bug) -> Result<Detection, String> {
    let seeds_max = provocation(bug).seeds_max;
    let mut reached_in_vain = 0;
    for seed in 1..=seeds_max {
        let plan = plan(bug, seed);
        let (kinds, reached) = run_planted(bug, &plan);
        let Some(kinds) = kinds else {
            reached_in_vain += reached;
            continue;
        };
        let without = run(&plan, false).failures;
        if !without.is_empty() {
            return Err(format!("seed {seed} fails without the bug: {without:?}\n{}", plan.to_json()));
        }
        return Ok(Detection { seeds: seed, kinds, reached });
    }
    Err(format!("{seeds_max} seeds have not detected it; they reached it {reached_in_vain} times"))
}

/// Prints how many of the seeds detect a bug.
fn rate(bug: Bug, seeds: u64) {
    let mut by_kind: BTreeMap<String, u64> = BTreeMap::new();
    let (mut detected, mut all, mut first) = (0, 0, None);
    for seed in 1..=seeds {
        let (kinds, reached) = run_planted(bug, &plan(bug, seed));
        all += reached;
        if let Some(kinds) = kinds {
            detected += 1;
            first.get_or_insert(seed);
            kinds.into_iter().for_each(|kind| *by_kind.entry(kind).or_default() += 1);
        }
    }
    println!("{:28} {detected} of {seeds}, first {first:?}, took effect {all} times: {by_kind:?}", bug.name());
}

fn line(bug: Bug, detection: &Result<Detection, String>) -> String {
    match detection {
        Ok(Detection { seeds, kinds, reached }) => {
            format!("{:28} seeds {seeds:2}  took effect {reached:6}  {}", bug.name(), kinds.join(", "))
        }
        Err(why) => format!("{:28} NOT DETECTED: {why}", bug.name()),
    }
}

/// The result for a bug. Only the first call runs the plans.
fn detection(n: usize) -> &'static Result<Detection, String> {
    static DETECTED: [OnceLock<Result<Detection, String>>; Bug::ALL.len()] =
        [const { OnceLock::new() }; Bug::ALL.len()];
    DETECTED[n].get_or_init(|| detect(Bug::ALL[n]))
}

/// The random plans that run twice rarely wake several waiters for a row at once.
fn contended_twice() -> Result<(), Failed> {
    repeat(&plan(Bug::VerifySkipsEarlierRead, 1))?;
    Ok(())
}

fn table() -> Result<(), Failed> {
    let lines: Vec<String> = simulated().map(|(n, bug)| line(*bug, detection(n))).collect();
    println!("{}", lines.join("\n"));
    Ok(())
}

pub(crate) fn trials() -> Vec<Trial> {
    let seeds: Option<u64> = std::env::var("SIM_PLANTED").ok().map(|seeds| seeds.parse().expect("a number of seeds"));
    let mut trials: Vec<Trial> = simulated()
        .map(|(n, bug)| {
            Trial::test(format!("planted::{}", bug.name()), move || match seeds {
                Some(seeds) => {
                    rate(*bug, seeds);
                    Ok(())
                }
                None => detection(n).as_ref().map(drop).map_err(|why| why.as_str().into()),
            })
        })
        .collect();
    if seeds.is_none() {
        trials.push(Trial::test("planted::table", table));
        trials.push(Trial::test("twice::transactions_that_wait_for_one_row_give_the_same_run", contended_twice));
    }
    trials
}

fn dense_splits(plan: &mut Plan) {
    *plan = dense::plan_about(plan.seed, Subject::Splits);
}

fn dense_recovery(plan: &mut Plan) {
    *plan = dense::plan_about(plan.seed, Subject::Recovery);
}

/// One node stays full, and another one drained.
fn full_and_drained(plan: &mut Plan) {
    plan.chaos_ms = 1_000;
    plan.lasting = Some(Lasting { link: None });
}

/// Values of a megabyte cross links of 10 Mbit/s.
fn thin_links(plan: &mut Plan) {
    plan.chaos_ms = 1_000;
    plan.raft = Raft { snapshot_bytes: 16 << 20, log_keep_bytes: 4 << 20, log_bytes_max: 128 << 20, ..plan.raft };
    let slowness = Slowness { round_trip_ms: 30, bytes_per_s: 1_250_000, sync_ms: 2 };
    plan.spell = Some(Spell { slowness, value_bytes: 1_000_000, stall_s: 0 });
}
