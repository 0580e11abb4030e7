//! What must be true at every moment of a run. Every 25 ms of virtual time, this looks into all nodes and checks:
//!
//! * a replica id is used for one partition and one node only;
//! * the log is purged only up to the snapshot, and only entries in the log are committed;
//! * while a node runs, its terms and applied log indexes do not go back;
//! * replicas that have applied the same log index have the same state, from the same log entry;
//! * no version comes from the clock of a node that has started with a wrong one, unless it could not check that clock;
//! * a node runs no replica that the map on its disk lacks, unless a split has made it;
//! * no node finds damage before any was caused, so a repair hides no bug;
//! * maps with the same version are equal, and cover every keyspace without gap or overlap.

use crate::{
    features::damage,
    plan::WRONG_START_MS,
    trace::fnv,
    verdict::{Failure, Failures},
    world::World,
};
use meridian_base::key::{DRIVER, NodeId, PartitionId, ReplicaId, VERSION_COUNTER_BITS};
use meridian_node::Node;
use meridian_placement::{Map, State};
use meridian_raft::{Compactions, Group, Leadership, LogPosition, Machine, Role, Status};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::sleep;

/// Time between two checks.
const EVERY: Duration = Duration::from_millis(25);

/// The effects of a wrong clock that a node could not check, as docs/use/leases.md describes them under "Clocks".
const AFTER_UNCHECKED_CLOCK: &[&str] =
    &["version-in-the-future", "past-is-lost", "lease-ended-early", "row-ended-early"];

/// A replica between a start and a crash of its node.
type Life = (PartitionId, ReplicaId, u64);

/// A replica whose [`Glance`] stays the same is checked fully only at one of this many checks.
const UNCHANGED_EVERY: u64 = 8;

/// What is cheap to read of a replica.
#[derive(Clone, Copy, PartialEq)]
struct Glance {
    /// The applied index, the term of that entry, and the digest of the state.
    state: (u64, u64, u64),
    leadership: Leadership,
    is_asleep: bool,
    kept_for_transfer: Option<u64>,
}

/// What earlier checks have found.
#[derive(Default)]
struct Seen {
    checks: u64,
    glances: BTreeMap<Life, Glance>,
    leaders: BTreeSet<(PartitionId, u64, ReplicaId)>,
    /// The partition and node of each replica id.
    places: BTreeMap<ReplicaId, (PartitionId, NodeId)>,
    lives: BTreeMap<Life, Status>,
    /// How many snapshots each has received.
    received: BTreeMap<Life, u64>,
    /// By node and life.
    compactions: BTreeMap<(u64, u64), Compactions>,
    /// The last digest of the driver's state, by node and life.
    drivers: BTreeMap<(u64, u64), (LogPosition, u64)>,
    /// For each log index, the term of its entry and the digest of the state after it.
    states: BTreeMap<(PartitionId, u64), (u64, u64)>,
    /// Partitions with versions in the future.
    ahead: BTreeSet<PartitionId>,
    /// Partitions whose rows a plan changes. Their replicas may differ, and are opened again while their node runs.
    tampered: BTreeSet<PartitionId>,
    maps: BTreeMap<u64, u64>,
    map_at: BTreeMap<(u64, u64), u64>,
}

/// Checks again and again, until it is dropped.
pub(crate) async fn watch(world: World, failures: Arc<Failures>) {
    watch_every(EVERY, world, failures).await;
}

/// The same with another pause, because a check of a large cluster takes long.
pub(crate) async fn watch_every(pause: Duration, world: World, failures: Arc<Failures>) {
    let mut seen = Seen::default();
    loop {
        look(&world, &mut seen, &failures);
        sleep(pause).await;
    }
}

/// Checks of a whole map look at every so many nodes: at all, unless there are hundreds.
pub(crate) fn sample_stride(world: &World) -> usize {
    if world.all().len() <= 100 { 1 } else { world.all().len() / 20 }
}

/// A snapshot that has waited this long for memory was refused at least once.
const REFUSED_AFTER: Duration = Duration::from_secs(1);

fn look(world: &World, seen: &mut Seen, failures: &Failures) {
    let stride = sample_stride(world);
    seen.checks += 1;
    for n in world.running() {
        let (Some(life), lives) = (world.life(n), world.lives(n)) else { continue };
        let map = life.node.routing().map();
        let is_sampled = (n + map.version()).is_multiple_of(stride as u64);
        if map.version() > 0 && is_sampled && seen.map_at.insert((n, lives), map.version()) != Some(map.version()) {
            seen.look_at_map(n, &map, failures);
            world.note_owned(&map);
        }
        if let Some(group) = life.node.driver_group() {
            let (at, digest) = group.read(|m, at| (at, seen.digest_of_driver((n, lives), at, m.state())));
            seen.look_at_group(world, &group, lives, (at.index, at.term, digest), failures);
        }
        seen.count_compactions(world, (n, lives), life.node.compactions());
        if life.node.incoming_snapshots().waited > REFUSED_AFTER {
            world.count("transfers/refused");
        }
        if life.node.damage_found() > 0 && !may_have_damage(world) {
            failures.add(Failure::new("false-alarm", format!("node {n} has found damage")));
        }
        let tampered = map.keyspace_by_name(damage::KEYSPACE).into_iter().flat_map(|space| map.partitions_of(space.id));
        seen.tampered.extend(tampered.flat_map(|one| one.split.iter().map(|split| split.child).chain([one.id])));
        let saved = world.saved_map(n);
        for partition in life.node.partitions() {
            let replica = Some(partition.group().replica());
            let has_it =
                |map: &Map| map.partition(partition.id).and_then(|known| known.replica_on(NodeId(n))) == replica;
            if !has_it(&saved) && has_it(&map) && map.partition_table()[&partition.id].epoch.bounds == 1 {
                failures.add(Failure::new("replica-not-saved", format!("{} on node {n}", partition.id)));
            }
            let (at, digest) = partition.group().read(|m, at| (at, m.store().digest()));
            seen.look_at_group(world, partition.group(), lives, (at.index, at.term, digest), failures);
            if is_far_ahead(world, life.node.now_ms()) && relies_on_own_clock(&life.node, partition.group()) {
                failures.excuse(AFTER_UNCHECKED_CLOCK);
            }
            let time_ms = partition.group().read(|m, _| m.store().last_version()) >> VERSION_COUNTER_BITS;
            if is_far_ahead(world, time_ms) && seen.ahead.insert(partition.id) {
                let what = format!("{} is {} ms ahead", partition.id, time_ms - world.wall_ms());
                failures.add(Failure::new("version-in-the-future", what));
            }
        }
    }
}

fn may_have_damage(world: &World) -> bool {
    world.counts().keys().any(|name| name.starts_with("damage/") || name.starts_with("rotten/"))
}

fn is_far_ahead(world: &World, time_ms: u64) -> bool {
    time_ms > world.wall_ms() + WRONG_START_MS.unsigned_abs() / 2
}

/// Whether this is the only voter of its group, on a node that has waited in vain for the clock of another one. Such a node
/// cannot tell a clock that is a day ahead from a day without power.
fn relies_on_own_clock<M: Machine>(node: &Node, group: &Group<M>) -> bool {
    !node.is_clock_checked() && node.is_clock_compared() && group.status().voters == [group.replica()]
}

impl Seen {
    /// Encoding is slow, so this encodes the state only if its log position has changed.
    fn digest_of_driver(&mut self, life: (u64, u64), at: LogPosition, state: &State) -> u64 {
        if let Some((_, digest)) = self.drivers.get(&life).filter(|(known, _)| *known == at) {
            return *digest;
        }

        let digest = fnv(1, &state.encode());
        self.drivers.insert(life, (at, digest));
        digest
    }

    fn count_compactions(&mut self, world: &World, life: (u64, u64), now: Compactions) {
        let before = self.compactions.insert(life, now).unwrap_or_default();
        (before.for_budget..now.for_budget).for_each(|_| world.count("budget/snapshots"));
        (before.purged_for_budget..now.purged_for_budget).for_each(|_| world.count("budget/purges"));
    }

    fn look_at_map(&mut self, n: u64, map: &Map, failures: &Failures) {
        if let Err(why) = map.check() {
            failures.add(Failure::new("map-broken", format!("node {n}, version {}: {why}", map.version())));
        }
        let hash = fnv(1, &map.encode());
        if *self.maps.entry(map.version()).or_insert(hash) != hash {
            failures.add(Failure::new("maps-differ", format!("node {n} has another map {}", map.version())));
        }
    }

    fn look_at_group<M: Machine>(
        &mut self,
        world: &World,
        group: &Group<M>,
        lives: u64,
        (index, term, digest): (u64, u64, u64),
        failures: &Failures,
    ) {
        let id = group.id();
        let me = group.replica();
        let glance = Glance {
            state: (index, term, digest),
            leadership: group.leadership(),
            is_asleep: group.is_asleep(),
            kept_for_transfer: group.kept_for_transfer(),
        };
        let is_unchanged = self.glances.insert((id, me.id, lives), glance) == Some(glance);
        if is_unchanged && !self.checks.is_multiple_of(UNCHANGED_EVERY) {
            return;
        }

        let status = group.status();
        if id != DRIVER && *self.places.entry(me.id).or_insert((id, me.node)) != (id, me.node) {
            failures.add(Failure::new("replica-id-reused", format!("{id} {me:?}")));
        }
        // A term can have several leaders, one after another in the order of their ids. Their entries are distinguished
        // by the id.
        if status.role == Role::Leader && self.leaders.insert((id, status.term, me.id)) {
            world.count("leader-changes");
        }
        if glance.kept_for_transfer.is_some_and(|after| after < status.snapshot) {
            world.count("transfers/log-kept");
        }
        if status.purged > status.snapshot || status.committed > status.last_log {
            failures.add(Failure::new("out-of-order", format!("{id} {me:?}: {status:?}")));
        }
        let (known_term, known) = *self.states.entry((id, index)).or_insert((term, digest));
        if known_term != term {
            let what = format!("{id} at {index}: entries of terms {known_term} and {term}; {me:?}");
            failures.add(Failure::new("logs-differ", what));
        } else if known != digest && !self.tampered.contains(&id) {
            failures.add(Failure::new("replicas-differ", format!("{id} at {index}: {me:?} has another state")));
        }
        let received = group.snapshots_received();
        for _ in self.received.insert((id, me.id, lives), received).unwrap_or(0).min(received)..received {
            world.count("snapshot-installs");
        }

        let before = self.lives.entry((id, me.id, lives)).or_insert_with(|| status.clone());
        let has_unapplied = before.applied.index > status.applied.index && !self.tampered.contains(&id);
        if before.term > status.term || has_unapplied {
            failures.add(Failure::new("went-back", format!("{id} {me:?}: {before:?}, then {status:?}")));
        }
        if status.asleep != before.asleep {
            world.count(if status.asleep { "fell-asleep" } else { "woke" });
        }
        *before = status;
    }
}
