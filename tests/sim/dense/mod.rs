//! Dense plans: short runs with many splits, merges or moves, and with faults at the named points of these steps.
//!
//! A random plan has many features, and hits the milliseconds of a split only by chance. A dense plan has one workload, one
//! subject, and a few points that its faults aim at. It also checks the [`copies`] on the disks. Some end with a
//! [`lost_majority`].

pub(crate) mod contention;
pub(crate) mod copies;
pub(crate) mod lost_majority;
pub(crate) mod scenarios;

use crate::{
    backups::BackupPlan,
    faults::{
        Fault, Target,
        absences::Updates,
        points::{Effect, Named},
    },
    features::Features,
    plan::{Disks, FORM, Links, Plan, Planned, Raft, Work, stream, usual_down_after_ms},
    room::Room,
};
use lost_majority::LostMajority;
use meridian_base::points::Point;
use meridian_proof::workload::{Settings, Workload};
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use serde::{Deserialize, Serialize};

/// The time with faults. Two rounds of purges fit into it.
const CHAOS_MS: u64 = 11_000;
/// A plan that ends with a lost majority has no other faults.
const QUIET_MS: u64 = 300;
/// Each seed that is a multiple of this has the subject [`Subject::Commits`].
const COMMITS_EVERY: u64 = 8;
/// Each seed that lies halfway between two of them has the subject [`Subject::Watches`].
const WATCHES_AT: u64 = COMMITS_EVERY / 2;
/// Share of the plans with backups, or with reads at a snapshot.
const SHARE_WITH_HISTORY: f64 = 0.08;

/// What a dense plan has besides its faults.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Dense {
    pub(crate) ending: Option<LostMajority>,
}

/// What a plan is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Subject {
    Splits,
    Merges,
    Moves,
    Recovery,
    /// Transactions that meet each other's locks, beside splits and merges.
    Commits,
    /// Ordered watches and deletions of ranges, beside splits and merges.
    Watches,
}

impl Subject {
    fn own_points(self) -> Vec<Point> {
        points_of(match self {
            Self::Splits => "split/",
            Self::Merges => "merge/",
            Self::Moves => "move/",
            Self::Recovery => "recovery/",
            Self::Commits => "commit/",
            Self::Watches => "watch/",
        })
    }
}

/// The points whose names begin like this.
fn points_of(prefix: &str) -> Vec<Point> {
    Point::ALL.iter().copied().filter(|point| point.name().starts_with(prefix)).collect()
}

fn pick<T: Copy>(rng: &mut StdRng, among: &[T]) -> T {
    *among.choose(rng).expect("there is a choice")
}

/// The dense plan of a seed.
pub(crate) fn plan(seed: u64) -> Plan {
    use Subject::{Commits, Merges, Moves, Recovery, Splits, Watches};
    let rng = &mut stream(seed, "subject");
    let subject = pick(rng, &[Splits, Splits, Splits, Merges, Merges, Moves, Recovery, Recovery]);
    let subject = match seed % COMMITS_EVERY {
        0 => Commits,
        WATCHES_AT => Watches,
        _ => subject,
    };
    let mut plan = plan_about(seed, subject);

    // Backups and reads at a snapshot follow the bounds of partitions. Few plans have them, because they take longer.
    if !matches!(subject, Recovery | Watches) && rng.random_bool(SHARE_WITH_HISTORY) {
        plan.backups = BackupPlan::of(seed).map(|asked| BackupPlan { recovery: None, silence: false, ..asked });
        plan.features.positions = plan.backups.is_none();
        plan.features.reshape = plan.features.positions;
    }
    plan
}

pub(crate) fn plan_about(seed: u64, subject: Subject) -> Plan {
    let rng = &mut stream(seed, "dense");
    let ending = (subject == Subject::Recovery).then(|| LostMajority::draw(seed, rng));
    let nodes = match subject {
        // The placement driver must keep its quorum without two nodes.
        Subject::Recovery => 5,
        Subject::Moves => 4,
        Subject::Splits | Subject::Merges | Subject::Commits | Subject::Watches => pick(rng, &[3, 3, 4]),
    };
    let raft = Raft {
        heartbeat_ms: 100,
        election_ms: (400, 600),
        snapshot_bytes: 512,
        log_keep_bytes: 0,
        log_bytes_max: pick(rng, &[512, 2_048]),
        sleep_after_ms: pick(rng, &[0, 300]),
        is_soon_busy: rng.random_bool(0.3),
        has_tight_transfers: false,
    };
    let delay_max_us = pick(rng, &[1_000, 2_000, 5_000]);

    Plan {
        form: FORM,
        seed,
        nodes,
        counts_as_large: false,
        servers: false,
        replicas: 3,
        raft,
        timings: Vec::new(),
        links: Links { delay_min_us: 100, delay_max_us, loss: 0.0, duplicate: 0.0, reorder: 0.0 },
        disks: Disks { min_us: 300, max_us: 3_000, slow_share: 0.01, slow_max_us: 80_000 },
        clocks: Vec::new(),
        down_after_ms: usual_down_after_ms(),
        sizing: None,
        room: Room::default(),
        backups: None,
        workloads: vec![work(rng, subject)],
        chaos_ms: if ending.is_some() { QUIET_MS } else { CHAOS_MS },
        faults: if ending.is_some() { Vec::new() } else { timeline(rng, subject, nodes) },
        features: features(subject),
        lasting: None,
        spell: None,
        first_node: None,
        dense: Some(Dense { ending }),
    }
}

fn features(subject: Subject) -> Features {
    let watches = subject == Subject::Watches;
    Features { ordered_watch: watches, deletions: watches, reshape: watches, ..Features::default() }
}

fn work(rng: &mut StdRng, subject: Subject) -> Work {
    use Workload::{Counter, Levels, Register, Rows, Transactions, Transfers, Watch};
    let workload = pick(rng, &[Register, Levels, Counter, Rows, Transfers, Transactions, Watch]);
    // In a quiet plan, the other workloads may do too little for their checkers.
    let workload = if subject == Subject::Recovery { Register } else { workload };
    let workload = if subject == Subject::Commits { pick(rng, &[Transfers, Transactions]) } else { workload };
    let usual = Settings::new(workload, "", 0);
    let work = Work {
        workload,
        hashed: rng.random_bool(0.4),
        partitions: 2,
        clients: 2,
        keys: usual.keys,
        ops_per_key_max: usual.ops_per_key_max,
        pause_ms: (20, 200),
        deadline_ms: 500,
        page_rows: (1, 20),
        drop_replies: 0.1,
        across: 0.2,
        separate: 0.0,
        routers: 1,
        seed: rng.random_range(0..1 << 48),
    };
    if subject == Subject::Commits { Work { clients: 6, pause_ms: (1, 80), deadline_ms: 1_500, ..work } } else { work }
}

/// Requests, most with a fault at one of the plan's points. In half of the plans, one node is behind for seconds.
/// The rows of a quorum are then on two nodes only, so some of these plans take one of the two away, too.
fn timeline(rng: &mut StdRng, subject: Subject, nodes: u64) -> Vec<Planned> {
    // Snapshots take part in each change of a partition.
    let others = match subject {
        Subject::Commits => Vec::new(),
        Subject::Watches => points_of("commit/"),
        _ => points_of("snapshot/"),
    };
    let points = [subject.own_points(), others].concat();
    let points: Vec<Point> = points.sample(rng, 3).copied().collect();
    let mut faults = Vec::new();
    let mut add = |rng: &mut StdRng, at_ms, for_ms, fault| {
        faults.push(Planned { at_ms, for_ms, seed: rng.random_range(0..1 << 48), fault });
    };

    if rng.random_bool(0.5) {
        let target = Target::Node(rng.random_range(1..=nodes));
        let away = Fault::Crash { target: target.clone(), torn: false };
        let fault = if rng.random_bool(0.7) { away } else { Fault::Withhold { target, what: Updates::Logs } };
        let at_ms = rng.random_range(100..2_000);
        let for_ms = rng.random_range(2_000..8_000);
        add(rng, at_ms, for_ms, fault);

        if rng.random_bool(0.6) {
            let point = Named(pick(rng, &subject.own_points()));
            let effect = pick(rng, &[Effect::Crash, Effect::Lose]);
            let second = Fault::AtPoint { point, skips: pick(rng, &[0, 1]), effect, offset: pick(rng, &[0, 1, 2]) };
            add(rng, at_ms + for_ms / 3, CHAOS_MS, second);
        }
    }

    let mut at_ms = 500;
    while at_ms < CHAOS_MS - 1_000 {
        if rng.random_bool(0.8) {
            let (for_ms, fault) = at_point(rng, &points, nodes);
            add(rng, at_ms - 1, for_ms, fault);
        }
        let request = request(rng, subject);
        add(rng, at_ms, 1, request);
        at_ms += rng.random_range(150..600);
    }

    faults.sort_by_key(|planned| planned.at_ms);
    faults
}

/// Each subject has some requests of the others: a merge needs a split before it, and both meet moves.
fn request(rng: &mut StdRng, subject: Subject) -> Fault {
    let partition = rng.random_range(0..2);
    match rng.random_range(0..10) {
        0..6 if subject == Subject::Moves => Fault::Replicas { work: 0, replicas: rng.random_range(3..=4) },
        0..5 if subject == Subject::Merges => Fault::MergePartitions { work: 0, partition },
        0..4 if matches!(subject, Subject::Splits | Subject::Commits) => Fault::MergePartitions { work: 0, partition },
        6 | 7 if subject == Subject::Moves => Fault::MergePartitions { work: 0, partition },
        _ => Fault::SplitPartition { work: 0, partition },
    }
}

/// A fault at one of the points, and its length.
fn at_point(rng: &mut StdRng, points: &[Point], nodes: u64) -> (u64, Fault) {
    let effect = match rng.random_range(0..40) {
        0 => Effect::Lose,
        1..9 => Effect::Hold,
        9..13 => Effect::Isolate,
        _ => Effect::Crash,
    };
    let offset = if effect != Effect::Hold && rng.random_bool(0.3) { rng.random_range(1..nodes) } else { 0 };
    // A real child needs a minute to arrive, and so meets other steps.
    let for_ms = if effect == Effect::Hold || rng.random_bool(0.1) {
        rng.random_range(500..6_000)
    } else {
        pick(rng, &[100, 200, 400])
    };
    let point = Named(pick(rng, points));
    (for_ms, Fault::AtPoint { point, skips: pick(rng, &[0, 0, 1]), effect, offset })
}
