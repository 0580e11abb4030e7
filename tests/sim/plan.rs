//! A plan: everything that determines one run, as data.
//!
//! [`Plan::of`] makes a random plan from a seed. The run uses only the plan. So a stored plan that found a bug still
//! finds it after [`Plan::of`] has changed, and `shrink` can remove parts of a plan.
//!
//! Each part of a plan and of a run has its own stream of random numbers ([`stream`]). So if one fault is removed, the
//! others stay the same. The names of the streams and the order in which numbers are drawn must not change, as seeds
//! would then give other plans.

use crate::{
    backups::BackupPlan,
    faults::{
        Fault, Target, Way,
        first_node::FirstNodeLost,
        lasting::Lasting,
        slow::{self, Spell},
        timings::Timing,
    },
    features::Features,
    room::Room,
    trace::fnv,
};
use meridian_node::config::NodeConfig;
use meridian_proof::workload::{Settings, Workload};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Version of the format of plans.
pub(crate) const FORM: u32 = 1;

/// The default setting. It is longer than any run, so no node counts as down.
pub(crate) fn usual_down_after_ms() -> u64 {
    NodeConfig::default().down_after_ms
}

fn is_within_a_run(down_after_ms: u64) -> bool {
    down_after_ms < usual_down_after_ms()
}

/// One run.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Plan {
    /// [`FORM`].
    pub(crate) form: u32,
    /// The seed of all random numbers in the run.
    pub(crate) seed: u64,
    /// Number of nodes at the start.
    pub(crate) nodes: u64,
    /// Whether the nodes behave as those of a large cluster: they ping only their partners, and save maps late.
    #[serde(default)]
    pub(crate) counts_as_large: bool,
    /// Whether clients reach the nodes through the real server, with the connections of the real Rust client.
    #[serde(default)]
    pub(crate) servers: bool,
    pub(crate) replicas: u32,
    pub(crate) raft: Raft,
    /// If there are any, they replace the times of `raft` on node 1, 2, and so on. A restart takes the next one.
    #[serde(default)]
    pub(crate) timings: Vec<Timing>,
    pub(crate) links: Links,
    pub(crate) disks: Disks,
    /// The clocks of node 1, 2, and so on. Further nodes have correct clocks.
    pub(crate) clocks: Vec<NodeClock>,
    /// After this silence, the replicas of a node are replaced.
    #[serde(default = "usual_down_after_ms")]
    pub(crate) down_after_ms: u64,
    /// When the cluster splits and merges partitions by itself, if it does.
    #[serde(default)]
    pub(crate) sizing: Option<Sizing>,
    /// Small disks and histories.
    #[serde(default)]
    pub(crate) room: Room,
    #[serde(default)]
    pub(crate) backups: Option<BackupPlan>,
    pub(crate) workloads: Vec<Work>,
    /// Length of the part of the run with faults.
    pub(crate) chaos_ms: u64,
    pub(crate) faults: Vec<Planned>,
    #[serde(default)]
    pub(crate) features: Features,
    /// Faults that last, after the other checks.
    #[serde(default)]
    pub(crate) lasting: Option<Lasting>,
    /// Slow links and disks at the end of the run.
    #[serde(default)]
    pub(crate) spell: Option<Spell>,
    /// With servers: clients lose their first node at the end of the run.
    #[serde(default)]
    pub(crate) first_node: Option<FirstNodeLost>,
    /// Set in [dense plans](crate::dense).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) dense: Option<crate::dense::Dense>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raft {
    pub(crate) heartbeat_ms: u64,
    pub(crate) election_ms: (u64, u64),
    pub(crate) snapshot_bytes: u64,
    pub(crate) log_keep_bytes: u64,
    pub(crate) log_bytes_max: u64,
    /// Idle groups sleep after this time; 0 means never.
    #[serde(default)]
    pub(crate) sleep_after_ms: u64,
    /// Whether one entry makes a node count as busy, so that it holds back the news of commits.
    #[serde(default)]
    pub(crate) is_soon_busy: bool,
    /// Whether snapshots travel slowly, and a node has memory for only one at a time.
    #[serde(default)]
    pub(crate) has_tight_transfers: bool,
}

/// When the cluster splits and merges partitions by itself.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Sizing {
    pub(crate) split_bytes: u64,
    pub(crate) merge_after_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Links {
    pub(crate) delay_min_us: u64,
    pub(crate) delay_max_us: u64,
    pub(crate) loss: f64,
    pub(crate) duplicate: f64,
    pub(crate) reorder: f64,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Disks {
    pub(crate) min_us: u64,
    pub(crate) max_us: u64,
    pub(crate) slow_share: f64,
    pub(crate) slow_max_us: u64,
}

#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NodeClock {
    pub(crate) wall_off_ms: i64,
    pub(crate) rate_ppm: i64,
}

/// A workload, in a keyspace of its own.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Work {
    #[serde(with = "by_name")]
    pub(crate) workload: Workload,
    pub(crate) hashed: bool,
    pub(crate) partitions: u32,
    pub(crate) clients: u32,
    pub(crate) keys: u32,
    pub(crate) ops_per_key_max: u32,
    pub(crate) pause_ms: (u64, u64),
    pub(crate) deadline_ms: u64,
    pub(crate) page_rows: (u32, u32),
    /// Share of answers that clients ignore, so that they repeat the request.
    pub(crate) drop_replies: f64,
    /// Share of single writes that are parts of transactions over several partitions.
    #[serde(default)]
    pub(crate) across: f64,
    /// Share of these that are parts of batches which are not atomic instead.
    #[serde(default)]
    pub(crate) separate: f64,
    /// Number of routers of the client library, each with its own map. The other clients use one node each.
    pub(crate) routers: u32,
    pub(crate) seed: u64,
}

impl Work {
    /// Name of its keyspace.
    pub(crate) fn keyspace(&self) -> &'static str {
        self.workload.name()
    }

    pub(crate) fn settings(&self) -> Settings {
        let ms = Duration::from_millis;
        Settings {
            clients: self.clients,
            keys: self.keys,
            ops_per_key_max: self.ops_per_key_max,
            pause: ms(self.pause_ms.0)..=ms(self.pause_ms.1),
            deadline: ms(self.deadline_ms),
            page_rows: self.page_rows.0..=self.page_rows.1,
            drop_replies: self.drop_replies,
            across: self.across,
            separate: self.separate,
            positions: true,
            ..Settings::new(self.workload, self.keyspace(), self.seed)
        }
    }
}

/// A workload as the text of its name.
mod by_name {
    use super::Workload;
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub(super) fn serialize<S: Serializer>(workload: &Workload, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(workload.name())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Workload, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}

/// One fault of the timeline.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Planned {
    pub(crate) at_ms: u64,
    pub(crate) for_ms: u64,
    /// The seed for random choices of the fault itself.
    pub(crate) seed: u64,
    #[serde(flatten)]
    pub(crate) fault: Fault,
}

/// A stream of random numbers that depends only on a seed and a name.
pub(crate) fn stream(seed: u64, name: &str) -> StdRng {
    StdRng::seed_from_u64(fnv(fnv(0xcbf2_9ce4_8422_2325, &seed.to_le_bytes()), name.as_bytes()))
}

fn chance(rng: &mut StdRng, share: f64) -> bool {
    rng.random_bool(share)
}

impl Plan {
    /// The plan of a seed.
    pub(crate) fn of(seed: u64) -> Self {
        let mut shape = stream(seed, "shape");
        let nodes = [3, 3, 3, 4, 4, 5, 5, 6, 6, 7][shape.random_range(0..10)];
        let down_after_ms = down_after_ms(&mut stream(seed, "repair"));
        // To replace a replica, the cluster needs more nodes than replicas.
        let (nodes, five) = if is_within_a_run(down_after_ms) { (nodes.max(4), 6) } else { (nodes, 5) };
        let large = &mut stream(seed, "large");
        let counts_as_large = large.random_bool(0.35);
        // Five nodes are in the driver, and are partners of all.
        let nodes = if counts_as_large && large.random_bool(0.4) { 8 } else { nodes };
        let replicas = if nodes >= five && chance(&mut shape, 0.3) { 5 } else { 3 };
        let chaos_ms = shape.random_range(8_000..18_000);
        let workloads = workloads(seed);
        let mut faults = timeline(seed, nodes, &workloads, chaos_ms, down_after_ms);
        faults.extend(replica_changes(&mut stream(seed, "replicas"), nodes, &workloads, chaos_ms));
        faults.extend(slow::faults(seed, chaos_ms));
        faults.extend(crate::faults::addresses::faults(seed, nodes, chaos_ms));
        faults.extend(wrong_starts(&mut stream(seed, "wrong starts"), nodes, &workloads, chaos_ms));
        faults.extend(crate::scenarios::disconnects::resets(seed, &workloads, chaos_ms));
        faults.extend(crate::faults::parts::faults(seed, nodes, chaos_ms));
        faults.extend(crate::scenarios::starts::faults(seed, nodes, chaos_ms));
        faults.extend(crate::faults::moments::faults(seed, &workloads, chaos_ms));
        faults.retain(|_| !crate::faults::absences::is_alone(seed));
        faults.extend(crate::faults::absences::faults(seed, nodes, &workloads));
        faults.sort_by_key(|planned| planned.at_ms);
        let room = Room::of(seed, nodes, chaos_ms);
        let mut clocks = clocks(&mut stream(seed, "clocks"), nodes);
        // Leases keep their promise over a restart of all nodes only if most clocks of the nodes that return are right.
        // The same holds at the first start of a large cluster, where a node compares only the clocks of its partners.
        let restarts_all =
            faults.iter().any(|planned| matches!(planned.fault, Fault::PowerLoss { .. } | Fault::SwapAddresses { .. }));
        let has_strangers = counts_as_large && nodes > 6;
        if (restarts_all || has_strangers) && workloads.iter().any(|work| work.workload == Workload::Leases) {
            clocks.iter_mut().skip(1).for_each(|clock| clock.wall_off_ms = 0);
        }
        let plan = Self {
            form: FORM,
            seed,
            nodes,
            counts_as_large,
            servers: stream(seed, "servers").random_bool(0.5),
            replicas,
            raft: Raft {
                sleep_after_ms: sleep_after_ms(&mut stream(seed, "sleep")),
                is_soon_busy: stream(seed, "busy").random_bool(0.4),
                has_tight_transfers: stream(seed, "transfers").random_bool(0.4),
                ..raft(&mut stream(seed, "raft"))
            },
            timings: Vec::new(),
            links: links(&mut stream(seed, "links")),
            disks: disks(&mut stream(seed, "disks")),
            clocks,
            down_after_ms,
            sizing: sizing(&mut stream(seed, "sizing"), &workloads).or_else(|| room.past.then_some(ONLY_MERGES)),
            room,
            backups: BackupPlan::of(seed),
            faults,
            workloads,
            chaos_ms,
            features: Features::of(seed),
            lasting: None,
            spell: None,
            first_node: None,
            dense: None,
        };
        let plan = Self { lasting: Lasting::of(&plan), spell: Spell::of(&plan), ..plan };
        Self { timings: Timing::of(&plan), first_node: FirstNodeLost::of(&plan), ..plan }
    }

    /// Whether the cluster replaces replicas of silent nodes within the run.
    pub(crate) fn repairs(&self) -> bool {
        is_within_a_run(self.down_after_ms)
    }

    /// The plan as the text of a file.
    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("plain data") + "\n"
    }

    /// Reads the text of a file.
    pub(crate) fn from_json(text: &str) -> Result<Self, String> {
        let plan: Self = serde_json::from_str(text).map_err(|error| error.to_string())?;
        if plan.form != FORM {
            return Err(format!("the plan has form {}, this binary runs form {FORM}", plan.form));
        }
        Ok(plan)
    }
}

fn raft(rng: &mut StdRng) -> Raft {
    let (heartbeat_ms, election_ms) =
        [(150, (600, 900)), (150, (600, 900)), (100, (400, 600)), (225, (900, 1_350))][rng.random_range(0..4)];
    let plain = Raft {
        heartbeat_ms,
        election_ms,
        snapshot_bytes: 16 << 20,
        log_keep_bytes: 4 << 20,
        log_bytes_max: 128 << 20,
        sleep_after_ms: 0,
        is_soon_busy: false,
        has_tight_transfers: false,
    };
    match rng.random_range(0..3) {
        0 => plain,
        // Snapshots very often.
        1 => Raft { snapshot_bytes: 2 << 10, log_keep_bytes: 512, log_bytes_max: 4 << 10, ..plain },
        // Snapshots sometimes, and a node that was down for long gets one.
        _ => Raft { snapshot_bytes: 16 << 10, log_keep_bytes: 0, log_bytes_max: 24 << 10, ..plain },
    }
}

fn links(rng: &mut StdRng) -> Links {
    let delay_max_us = [1_000, 2_000, 2_000, 5_000, 15_000][rng.random_range(0..5)];
    let mut share = |often: f64, max: f64| if rng.random_bool(often) { rng.random_range(0.0..max) } else { 0.0 };
    let (loss, duplicate, reorder) = (share(0.3, 0.02), share(0.3, 0.05), share(0.3, 0.1));
    Links { delay_min_us: 100, delay_max_us, loss, duplicate, reorder }
}

fn disks(rng: &mut StdRng) -> Disks {
    let slow_max_us = [80_000, 80_000, 300_000][rng.random_range(0..3)];
    Disks { min_us: 300, max_us: [1_000, 3_000, 12_000][rng.random_range(0..3)], slow_share: 0.01, slow_max_us }
}

/// The wall clocks may lie minutes apart, but their median is right. A node that joins has a correct clock, and must not
/// move the median: if it does while all nodes start, rows expire early, and nothing else is promised.
fn clocks(rng: &mut StdRng, nodes: u64) -> Vec<NodeClock> {
    let (wrong, drifting) = (chance(rng, 0.4), chance(rng, 0.4));
    let clock = |_| NodeClock {
        wall_off_ms: if wrong { rng.random_range(-600_000..600_000) } else { 0 },
        rate_ppm: if drifting { rng.random_range(-500..500) } else { 0 },
    };
    let mut clocks: Vec<_> = (1..=nodes).map(clock).collect();
    let mut offsets: Vec<_> = clocks.iter().map(|clock| clock.wall_off_ms).collect();
    offsets.sort_unstable();
    let median = offsets[(offsets.len() - 1) / 2];
    clocks.iter_mut().for_each(|clock| clock.wall_off_ms -= median);
    clocks
}

/// In most plans idle groups sleep. In some, even the short pauses of clients are enough.
fn sleep_after_ms(rng: &mut StdRng) -> u64 {
    [0, 50, 300, 1_000, 5_000][rng.random_range(0..5)]
}

/// Idle partitions are merged, and no partition is large enough to be split.
pub(crate) const ONLY_MERGES: Sizing = Sizing { split_bytes: 64 << 20, merge_after_ms: 2_000 };

/// In some plans, small partitions are split already, and merged again when they are idle. Not with workloads that
/// need all rows in one partition.
fn sizing(rng: &mut StdRng, workloads: &[Work]) -> Option<Sizing> {
    let drawn = Sizing {
        split_bytes: [500, 1_000, 2_000][rng.random_range(0..3)],
        merge_after_ms: [500, 2_000, 8_000][rng.random_range(0..3)],
    };
    let needs_one = workloads.iter().any(|work| work.workload.needs_one_partition());
    (chance(rng, 0.3) && !needs_one).then_some(drawn)
}

/// In half of the plans, the cluster replaces the replicas of silent nodes within the run, also of nodes that come back
/// later.
fn down_after_ms(rng: &mut StdRng) -> u64 {
    if chance(rng, 0.5) { rng.random_range(1_500..5_000) } else { usual_down_after_ms() }
}

/// One to three of the first workloads, and in some plans each of the newer ones. These have streams of their own, so
/// that the plan of a seed otherwise stays the same when a workload is added.
fn workloads(seed: u64) -> Vec<Work> {
    let rng = &mut stream(seed, "workloads");
    let mut first = vec![Workload::Register, Workload::Levels, Workload::Counter, Workload::Rows, Workload::Bank];
    let count = rng.random_range(1..=3);
    let mut chosen = Vec::new();
    for _ in 0..count {
        let workload = first.remove(rng.random_range(0..first.len()));
        chosen.push(work(rng, workload));
    }
    // An absence is there to test the weak levels.
    if crate::faults::absences::is_alone(seed) && first.contains(&Workload::Levels) {
        chosen.push(work(rng, Workload::Levels));
    }
    for workload in [Workload::Transfers, Workload::Transactions, Workload::Leases, Workload::Watch, Workload::History]
    {
        let newer = &mut stream(seed, workload.name());
        if chance(newer, 0.3) {
            chosen.push(work(newer, workload));
        }
    }
    let across = &mut stream(seed, "across");
    chosen.iter_mut().for_each(|work| work.across = [0.0, 0.0, 0.2, 0.7][across.random_range(0..4)]);
    let separate = &mut stream(seed, "separate");
    for work in &mut chosen {
        work.separate = [0.0, 0.5][separate.random_range(0..2)];
    }
    chosen
}

fn work(rng: &mut StdRng, workload: Workload) -> Work {
    let usual = Settings::new(workload, "", 0);
    Work {
        workload,
        hashed: !workload.needs_one_partition() && rng.random_bool(0.4),
        partitions: rng.random_range(1..=4),
        clients: rng.random_range(3..=6),
        keys: rng.random_range(usual.keys.div_ceil(2)..=usual.keys),
        ops_per_key_max: usual.ops_per_key_max,
        pause_ms: [(2, 40), (10, 100), (50, 300)][rng.random_range(0..3)],
        deadline_ms: [500, 1_000, 3_000][rng.random_range(0..3)],
        page_rows: (1, rng.random_range(2..=30)),
        drop_replies: if rng.random_bool(0.5) { rng.random_range(0.0..0.2) } else { 0.0 },
        across: 0.0,
        separate: 0.0,
        routers: rng.random_range(0..=2),
        seed: rng.random_range(0..1 << 48),
    }
}

/// After a node counts as down, its replicas are replaced within this time if there are no other faults.
const AWAY_MORE_MS: u64 = 3_000;

/// The faults of a run: a random subset of the kinds, each fault from a stream of its own.
fn timeline(seed: u64, nodes: u64, workloads: &[Work], chaos_ms: u64, down_after_ms: u64) -> Vec<Planned> {
    let mut swarm = stream(seed, "swarm");
    let share = swarm.random_range(0.15..0.6);
    let mut kinds: Vec<&str> = KINDS.iter().copied().filter(|_| swarm.random_bool(share)).collect();
    // An absent node comes back after its replicas have been replaced.
    let away_ms = down_after_ms + AWAY_MORE_MS;
    kinds.retain(|kind| *kind != "absent" || away_ms + 1_000 < chaos_ms);
    if kinds.is_empty() {
        return Vec::new();
    }
    let tail_ms = if swarm.random_bool(0.4) { chaos_ms / 3 } else { 0 };
    let count = swarm.random_range(3..=12);
    let mut faults: Vec<Planned> = (0..count)
        .map(|n| {
            let mut rng = stream(seed, &format!("fault {n}"));
            let mut at_ms = rng.random_range(300..chaos_ms - tail_ms);
            let mut for_ms =
                if chance(&mut rng, 0.2) { rng.random_range(3_000..9_000) } else { rng.random_range(50..3_000) };
            let kind = kinds[rng.random_range(0..kinds.len())];
            let fault = fault(&mut rng, kind, nodes, workloads);
            if kind == "absent" {
                (at_ms, for_ms) = (at_ms.min(chaos_ms - away_ms), away_ms);
            }
            Planned { at_ms, for_ms, seed: rng.random_range(0..1 << 48), fault }
        })
        .collect();
    faults.sort_by_key(|planned| planned.at_ms);
    faults
}

/// In a third of the plans, keyspaces get other numbers of replicas.
fn replica_changes(rng: &mut StdRng, nodes: u64, workloads: &[Work], chaos_ms: u64) -> Vec<Planned> {
    let count = if chance(rng, 0.33) { rng.random_range(2..=6) } else { 0 };
    let change = |_| {
        let (work, replicas) = (rng.random_range(0..workloads.len()), rng.random_range(1..=nodes.min(5) as u32));
        Planned {
            at_ms: rng.random_range(300..chaos_ms),
            for_ms: 1,
            seed: 0,
            fault: Fault::Replicas { work, replicas },
        }
    };
    (0..count).map(change).collect()
}

/// In a third of the plans, nodes start with wrong clocks.
fn wrong_starts(rng: &mut StdRng, nodes: u64, workloads: &[Work], chaos_ms: u64) -> Vec<Planned> {
    let count = if chance(rng, 0.33) { rng.random_range(1..=2) } else { 0 };
    let start = |_| {
        let (at_ms, for_ms) = (rng.random_range(300..chaos_ms), rng.random_range(2_000..9_000));
        Planned {
            at_ms,
            for_ms,
            seed: rng.random_range(0..1 << 48),
            fault: fault(rng, "wrong-start", nodes, workloads),
        }
    };
    (0..count).map(start).collect()
}

/// How wrong the clock of a [`Fault::WrongStart`] is. No other fault comes near it.
pub(crate) const WRONG_START_MS: i64 = 86_400_000;

/// Kinds of faults that [`timeline`] draws, as [`Fault::kind`] names them.
pub(crate) const KINDS: [&str; 28] = [
    "crash",
    "power-loss",
    "pause",
    "isolate",
    "split",
    "one-way",
    "ring",
    "bridge",
    "clog",
    "disconnect",
    "bad-links",
    "slow-disk",
    "stalled-disk",
    "sync-error",
    "disk-full",
    "bit-rot",
    "wall-clock",
    "clock-rate",
    "drain",
    "decommission",
    "lose",
    "absent",
    "transfer",
    "divide",
    "merge",
    "snapshot",
    "join",
    "keyspace",
];

fn target(rng: &mut StdRng, nodes: u64, workloads: &[Work]) -> Target {
    match rng.random_range(0..6) {
        0 => Target::DriverLeader,
        1 | 2 => {
            let (work, partition) = partition(rng, workloads);
            Target::Leader { work, partition }
        }
        _ => Target::Node(rng.random_range(1..=nodes)),
    }
}

fn partition(rng: &mut StdRng, workloads: &[Work]) -> (usize, u32) {
    let work = rng.random_range(0..workloads.len());
    (work, rng.random_range(0..workloads[work].partitions))
}

/// Some random nodes, fewer than half.
fn minority(rng: &mut StdRng, nodes: u64) -> Vec<u64> {
    let mut all = shuffled(rng, nodes);
    all.truncate(rng.random_range(1..=((nodes - 1) / 2).max(1)) as usize);
    all.sort_unstable();
    all
}

fn shuffled(rng: &mut StdRng, nodes: u64) -> Vec<u64> {
    let mut all: Vec<u64> = (1..=nodes).collect();
    for last in (1..all.len()).rev() {
        all.swap(last, rng.random_range(0..=last));
    }
    all
}

pub(crate) fn fault(rng: &mut StdRng, kind: &str, nodes: u64, workloads: &[Work]) -> Fault {
    let target = target(rng, nodes, workloads);
    match kind {
        "crash" => Fault::Crash { target, torn: chance(rng, 0.5) },
        "power-loss" => Fault::PowerLoss { torn: chance(rng, 0.7) },
        "pause" => Fault::Pause { target },
        "isolate" => Fault::Isolate { target, way: [Way::Both, Way::To, Way::From][rng.random_range(0..3)] },
        "split" => Fault::PartitionNetwork { side: minority(rng, nodes) },
        "one-way" => {
            let all = shuffled(rng, nodes);
            let at = rng.random_range(1..all.len());
            Fault::OneWay { from: all[..at].to_vec(), to: all[at..].to_vec() }
        }
        "ring" => Fault::Ring { order: shuffled(rng, nodes) },
        "bridge" => Fault::Bridge { over: rng.random_range(1..=nodes), side: minority(rng, nodes) },
        "clog" => Fault::Clog { order: shuffled(rng, nodes), free: shuffled(rng, nodes) },
        "disconnect" => Fault::Disconnect { target },
        "bad-links" => Fault::BadLinks(Links {
            delay_min_us: 100,
            delay_max_us: rng.random_range(1_000..80_000),
            loss: rng.random_range(0.0..0.3),
            duplicate: rng.random_range(0.0..0.3),
            reorder: rng.random_range(0.0..0.3),
        }),
        "slow-disk" => Fault::SlowDisk { target, sync_ms: rng.random_range(20..400) },
        "stalled-disk" => Fault::StalledDisk { target },
        "sync-error" => Fault::SyncError { target },
        "disk-full" => Fault::DiskFull { target },
        "bit-rot" => Fault::BitRot { target },
        "wall-clock" => Fault::WallClock { target, jump_ms: rng.random_range(-4_000_000..600_000) },
        "wrong-start" => Fault::WrongStart {
            target,
            off_ms: if chance(rng, 0.8) { WRONG_START_MS } else { -WRONG_START_MS },
            alone_ms: [0, 300, 1_500, 6_000][rng.random_range(0..4)],
        },
        "clock-rate" => Fault::ClockRate { target, ppm: rng.random_range(-100_000..100_000) },
        "drain" => Fault::Drain { target },
        "decommission" => Fault::Decommission { target },
        "lose" => Fault::Lose { target },
        "absent" => Fault::Absent { target },
        "transfer" => {
            let (work, partition) = partition(rng, workloads);
            Fault::Transfer { work, partition }
        }
        "divide" => {
            let (work, partition) = partition(rng, workloads);
            Fault::SplitPartition { work, partition }
        }
        "merge" => {
            let (work, partition) = partition(rng, workloads);
            // The last partition has no next one to merge with.
            Fault::MergePartitions { work, partition: partition.min(workloads[work].partitions.saturating_sub(2)) }
        }
        "snapshot" => Fault::Snapshot { target },
        "join" => Fault::Join,
        "keyspace" => Fault::Keyspace {
            name: format!("made{}", rng.random_range(0..1_000)),
            hashed: chance(rng, 0.5),
            partitions: rng.random_range(1..=3),
        },
        other => unreachable!("no such kind of fault: {other}"),
    }
}
