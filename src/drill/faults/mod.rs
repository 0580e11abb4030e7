//! Installs single faults: signals to processes, orders to their disks and clocks, and modes of the network.
//! [`super::nemesis`] decides when, and heals them.

pub(crate) mod damage;

use super::{Error, cluster::Cluster, proxy::Mode, settings::Fault};
use meridian_faults::Disk;
use rand::{
    RngExt as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use std::{ops::RangeInclusive, time::Duration};
use tokio::time::sleep;

/// Delay of slow links, in milliseconds.
const DELAY_MS: std::ops::Range<u64> = 20..300;
/// Rate of throttled links.
const THROTTLED_BYTES_PER_S: std::ops::Range<u32> = 4_000..64_000;
/// Duration of a sync on a slow disk, in milliseconds.
const SLOW_SYNC_MS: std::ops::Range<u64> = 50..500;
/// The round trip of [`Fault::SlowLinks`] in milliseconds, and its rate in Mbit/s.
const LINKS_ROUND_TRIP_MS: RangeInclusive<u64> = 30..=400;
const LINKS_MBIT: RangeInclusive<u32> = 2..=20;
/// The longest sync of [`Fault::SlowDisks`], in milliseconds.
const DISKS_SYNC_MS: RangeInclusive<u64> = 300..=1_000;
/// The share of power losses that hit all nodes.
const ALL_SHARE: f64 = 0.6;
/// The share of power losses before which the disks stall, and for how many milliseconds.
const STALL_SHARE: f64 = 0.7;
const STALL_MS: std::ops::Range<u64> = 100..600;
/// How far clocks are changed, in milliseconds. The logarithm is uniform, so small changes are as likely as large ones.
const CLOCK_CHANGE_MS: (f64, f64) = (50.0, 6.0 * 3_600_000.0);

/// What a fault does to the cluster.
pub(super) struct Effect {
    /// The indexes of the affected nodes.
    pub(super) nodes: Vec<usize>,
    /// A description for people.
    pub(super) what: String,
    /// Whether all nodes are hit, so that none can answer or accept writes.
    pub(super) outage: bool,
}

/// Why a fault is not possible.
pub(super) type Skipped = String;

/// Installs a fault that is not a request to the cluster.
pub(super) async fn install(
    cluster: &mut Cluster,
    fault: Fault,
    victims: Vec<usize>,
    rng: &mut StdRng,
) -> Result<Result<Effect, Skipped>, Error> {
    let all: Vec<usize> = (0..cluster.nodes.len()).collect();
    Ok(match fault {
        Fault::Kill => Ok(kill(cluster, victims, "kill -9 of")?),
        Fault::RestartAll => Ok(kill(cluster, all, "kill -9 of")?),
        Fault::Swap => swap(cluster, rng)?,
        Fault::PowerLoss if !cluster.is_lossy() => Err("the disks of these nodes are not lossy".to_owned()),
        Fault::PowerLoss => {
            let victims = if rng.random_bool(ALL_SHARE) { all } else { victims };
            Ok(power_loss(cluster, victims, rng).await?)
        }
        Fault::Pause => {
            victims.iter().try_for_each(|index| cluster.nodes[*index].pause())?;
            Ok(effect(cluster, victims, "SIGSTOP to"))
        }
        Fault::Partition => {
            isolate(cluster, &victims)?;
            Ok(effect(cluster, victims, "disconnected:"))
        }
        Fault::OneWay => Ok(disconnect_one_way(cluster, victims[0], rng)?),
        Fault::Ring => disconnect_to_ring(cluster, rng)?,
        Fault::IsolateLeader => isolate_leader(cluster, rng, false).await?,
        Fault::IsolateDriver => isolate_leader(cluster, rng, true).await?,
        Fault::ResetLeader => reset_leader(cluster, rng).await,
        Fault::Slow => Ok(slow_down(cluster, victims[0], rng)?),
        Fault::SlowLinks => slow_down_links(cluster, all, rng),
        Fault::SlowDisks => Ok(slow_down_disks(cluster, all, rng)?),
        Fault::Stall => Ok(stall(cluster, victims[0], rng)?),
        Fault::FlipBit => Ok(flip_bits(cluster, victims.len(), rng)?),
        Fault::Clock => Ok(change_clocks(cluster, rng)?),
        Fault::Split | Fault::Merge | Fault::Drain | Fault::Replace => {
            Err("this has to be requested from the cluster".to_owned())
        }
        Fault::DiskNearlyFull => {
            cluster.nodes[victims[0]].change_orders(|orders| orders.disk = Disk::NearlyFull)?;
            // Partitions that need it for their quorum accept no puts.
            Ok(Effect { outage: true, ..effect(cluster, vec![victims[0]], "disk nearly full:") })
        }
        Fault::DiskFull => {
            let victim = victims[0];
            cluster.allow_exit(victim);
            cluster.nodes[victim].change_orders(|orders| orders.disk = Disk::Full)?;
            Ok(effect(cluster, vec![victim], "disk full:"))
        }
    })
}

/// Destroys a node with its disk.
pub(super) fn lose(cluster: &mut Cluster, victim: usize) -> Result<Effect, Error> {
    cluster.destroy(victim)?;
    Ok(effect(cluster, vec![victim], "lost with its disk:"))
}

/// Describes a fault of these nodes. `what` comes before their names.
fn effect(cluster: &Cluster, nodes: Vec<usize>, what: &str) -> Effect {
    let names: Vec<&str> = nodes.iter().map(|index| cluster.nodes[*index].name.as_str()).collect();
    Effect { what: format!("{what} {}", names.join(", ")), outage: nodes.len() == cluster.nodes.len(), nodes }
}

/// Damages the files of this many nodes, or of all.
fn flip_bits(cluster: &Cluster, count: usize, rng: &mut StdRng) -> Result<Effect, Error> {
    let mut victims: Vec<usize> = (0..cluster.nodes.len()).collect();
    victims.shuffle(rng);
    if rng.random_bool(0.5) {
        victims.truncate(count);
    }
    victims.iter().try_for_each(|index| damage::flip_bits(&cluster.nodes[*index].data, rng))?;
    Ok(Effect { outage: false, ..effect(cluster, victims, "bits flipped in the files of") })
}

fn kill(cluster: &mut Cluster, victims: Vec<usize>, what: &str) -> Result<Effect, Error> {
    // Every process gets its signal before the first is waited for. Otherwise the others could sync data in the
    // meantime that a power loss has to destroy.
    victims.iter().try_for_each(|index| cluster.nodes[*index].send_kill())?;
    victims.iter().try_for_each(|index| cluster.nodes[*index].kill())?;
    Ok(effect(cluster, victims, what))
}

/// Kills a node, which will start with the program of the other release. The node is one of those that run the more
/// common release, so later swaps go in the other direction.
fn swap(cluster: &mut Cluster, rng: &mut StdRng) -> Result<Result<Effect, Skipped>, Error> {
    let (beside, own): (Vec<usize>, Vec<usize>) =
        (0..cluster.nodes.len()).partition(|index| cluster.nodes[*index].command.runs_beside);
    let candidates = if own.len() >= beside.len() { own } else { beside };
    let Some(victim) = candidates.choose(rng).copied() else { return Ok(Err("there are no nodes".to_owned())) };
    let command = &mut cluster.nodes[victim].command;
    command.runs_beside = !command.runs_beside;
    let release = if command.runs_beside { "other" } else { "tested" };
    let mut effect = kill(cluster, vec![victim], "kill -9 of")?;
    effect.what.push_str(&format!(", which starts with the {release} release"));
    Ok(Ok(effect))
}

/// Kills nodes with lossy disks. Usually the disks stall before that: whatever a node acknowledges in this time is
/// lost, so an acknowledgement without a sync is noticed.
async fn power_loss(cluster: &mut Cluster, victims: Vec<usize>, rng: &mut StdRng) -> Result<Effect, Error> {
    if rng.random_bool(STALL_SHARE) {
        for index in &victims {
            cluster.nodes[*index].change_orders(|orders| orders.disk = Disk::Stalled)?;
        }
        sleep(Duration::from_millis(rng.random_range(STALL_MS))).await;
    }
    kill(cluster, victims, "power loss of")
}

/// Stops data from `from` to `to`.
fn disconnect(cluster: &mut Cluster, from: usize, to: usize) -> Result<(), Error> {
    cluster.network().map_or(Ok(()), |network| network.disconnect(from, to))
}

/// Disconnects these nodes from all others, in both directions.
fn isolate(cluster: &mut Cluster, inside: &[usize]) -> Result<(), Error> {
    for other in (0..cluster.nodes.len()).filter(|other| !inside.contains(other)) {
        for node in inside {
            disconnect(cluster, *node, other)?;
            disconnect(cluster, other, *node)?;
        }
    }
    Ok(())
}

/// Stops either all data that a node sends to others, or all data that it receives from them.
fn disconnect_one_way(cluster: &mut Cluster, victim: usize, rng: &mut StdRng) -> Result<Effect, Error> {
    let stops_sending = rng.random_bool(0.5);
    for other in (0..cluster.nodes.len()).filter(|other| *other != victim) {
        let (from, to) = if stops_sending { (victim, other) } else { (other, victim) };
        disconnect(cluster, from, to)?;
    }
    let what = if stops_sending { "sends nothing to other nodes:" } else { "receives nothing from other nodes:" };
    Ok(effect(cluster, vec![victim], what))
}

/// Puts the nodes into a ring in random order, and connects each only to its nearest neighbours. Of any three nodes,
/// two are still connected.
fn disconnect_to_ring(cluster: &mut Cluster, rng: &mut StdRng) -> Result<Result<Effect, Skipped>, Error> {
    let count = cluster.nodes.len();
    if count < 3 {
        return Ok(Err("a ring needs three nodes".to_owned()));
    }
    let mut order: Vec<usize> = (0..count).collect();
    order.shuffle(rng);
    for (at, from) in order.iter().enumerate() {
        for (other, to) in order.iter().enumerate().filter(|(other, _)| *other != at) {
            let distance = at.abs_diff(other);
            // In a ring of three, all nodes are neighbours. So it is opened between the first and the last.
            let is_far = if count == 3 { distance == 2 } else { distance.min(count - distance) > count / 3 };
            if is_far {
                disconnect(cluster, *from, *to)?;
            }
        }
    }
    let mut effect = effect(cluster, order, "connected to neighbours only:");
    effect.outage = false;
    Ok(Ok(effect))
}

/// Isolates the leader of a random partition, or of the placement driver.
async fn isolate_leader(
    cluster: &mut Cluster,
    rng: &mut StdRng,
    of_driver: bool,
) -> Result<Result<Effect, Skipped>, Error> {
    let Some((leader, group)) = cluster.leader(rng.random(), of_driver).await else {
        return Ok(Err("no leader is known".to_owned()));
    };
    isolate(cluster, &[leader])?;
    let mut effect = effect(cluster, vec![leader], "disconnected:");
    effect.what.push_str(&format!(", leader of {group}"));
    Ok(Ok(effect))
}

/// Closes and refuses the connections of the leader of a random partition.
async fn reset_leader(cluster: &mut Cluster, rng: &mut StdRng) -> Result<Effect, Skipped> {
    if !cluster.network().is_some_and(|network| network.can_set_links()) {
        return Err("only proxies can reset connections".to_owned());
    }
    let (leader, group) = cluster.leader(rng.random(), false).await.ok_or("no leader is known")?;
    set_links(cluster, leader, Mode::Refuse);
    let mut effect = effect(cluster, vec![leader], "connections reset:");
    effect.what.push_str(&format!(", leader of {group}"));
    Ok(effect)
}

/// Delays or throttles the links of a node, or slows down its disk.
fn slow_down(cluster: &mut Cluster, victim: usize, rng: &mut StdRng) -> Result<Effect, Error> {
    let can_set_links = cluster.network().is_some_and(|network| network.can_set_links());
    let mode = match rng.random_range(0..3) {
        0 if can_set_links => Mode::Delayed { delay: Duration::from_millis(rng.random_range(DELAY_MS)) },
        1 if can_set_links => Mode::Throttled { bytes_per_s: rng.random_range(THROTTLED_BYTES_PER_S) },
        _ => {
            let sync_ms = rng.random_range(SLOW_SYNC_MS);
            cluster.nodes[victim].change_orders(|orders| orders.sync_ms = sync_ms)?;
            return Ok(effect(cluster, vec![victim], &format!("syncs take {sync_ms} ms:")));
        }
    };
    set_links(cluster, victim, mode);
    let what = match mode {
        Mode::Delayed { delay } => format!("links delayed by {} ms:", delay.as_millis()),
        _ => "links throttled:".to_owned(),
    };
    Ok(effect(cluster, vec![victim], &what))
}

/// Makes all links of these nodes long and thin. This is no outage: the cluster must go on answering.
fn slow_down_links(cluster: &mut Cluster, nodes: Vec<usize>, rng: &mut StdRng) -> Result<Effect, Skipped> {
    if !cluster.network().is_some_and(|network| network.can_set_links()) {
        return Err("only proxies can slow down links".to_owned());
    }
    let round_trip_ms = rng.random_range(LINKS_ROUND_TRIP_MS);
    let mbit = rng.random_range(LINKS_MBIT);
    let mode = Mode::Shaped { delay: Duration::from_millis(round_trip_ms) / 2, bytes_per_s: mbit * 1_000_000 / 8 };
    for index in &nodes {
        set_links(cluster, *index, mode);
    }
    Ok(Effect { nodes, what: format!("all links: round trips of {round_trip_ms} ms, {mbit} Mbit/s"), outage: false })
}

/// Slows down the syncs of these nodes. This is no outage: the cluster must go on answering.
fn slow_down_disks(cluster: &mut Cluster, nodes: Vec<usize>, rng: &mut StdRng) -> Result<Effect, Error> {
    let sync_ms = rng.random_range(DISKS_SYNC_MS);
    for index in &nodes {
        cluster.nodes[*index].change_orders(|orders| orders.sync_ms = sync_ms)?;
    }
    Ok(Effect { nodes, what: format!("all disks: syncs take up to {sync_ms} ms"), outage: false })
}

/// Refuses the connections of a node, or stalls its disk.
fn stall(cluster: &mut Cluster, victim: usize, rng: &mut StdRng) -> Result<Effect, Error> {
    let can_set_links = cluster.network().is_some_and(|network| network.can_set_links());
    if can_set_links && rng.random_bool(0.5) {
        set_links(cluster, victim, Mode::Refuse);
        return Ok(effect(cluster, vec![victim], "connections refused:"));
    }
    cluster.nodes[victim].change_orders(|orders| orders.disk = Disk::Stalled)?;
    Ok(effect(cluster, vec![victim], "syncs stalled:"))
}

/// Sets the mode of all links of a node, in both directions.
fn set_links(cluster: &mut Cluster, victim: usize, mode: Mode) {
    let count = cluster.nodes.len();
    let Some(network) = cluster.network() else { return };
    for other in (0..count).filter(|other| *other != victim) {
        network.set_link(victim, other, mode);
        network.set_link(other, victim, mode);
    }
}

/// Changes the wall clocks of some or all nodes, each by another amount.
fn change_clocks(cluster: &mut Cluster, rng: &mut StdRng) -> Result<Effect, Error> {
    let mut nodes: Vec<usize> = (0..cluster.nodes.len()).collect();
    nodes.shuffle(rng);
    nodes.truncate(rng.random_range(1..=nodes.len()));
    let mut what = Vec::new();
    for index in &nodes {
        let size = rng.random_range(CLOCK_CHANGE_MS.0.ln()..CLOCK_CHANGE_MS.1.ln()).exp() as i64;
        let offset = if rng.random_bool(0.5) { size } else { -size };
        let node = &mut cluster.nodes[*index];
        node.change_orders(|orders| orders.wall_offset_ms = offset)?;
        what.push(format!("{} {:+.1} s", node.name, offset as f64 / 1_000.0));
    }
    Ok(Effect { what: format!("clocks changed: {}", what.join(", ")), outage: false, nodes })
}
