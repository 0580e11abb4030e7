//! Looks once a second whether the node is short of CPU, link or disk.
//!
//! It reads counters that tokio, the kernel and the log keep anyway, so requests pay nothing for it. A lack of CPU or link
//! counts only if requests can be its cause: a node that sends or loads snapshots needs no split.

use super::blocking;
use crate::Process;
use meridian_env::os::{
    self,
    send_queues::{self, SendQueues},
};
use meridian_node::{Node, Served};
use meridian_placement::pressure::{Pressure, Resource};
use meridian_telemetry as telemetry;
use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    time::{Instant, sleep},
};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A resource is short if it is in use for this part of the time.
const BUSY_PART: f64 = 0.7;
/// One Raft group can use about this many cores, however many are free.
const CORES_PER_PARTITION: f64 = 1.5;
/// With fewer idle cores, another node on the same machine would not get a whole one.
const IDLE_CORES_MIN: f64 = 1.5;
/// A link is full if this many bytes wait, and at least what it carries in [`QUEUE_S_MIN`].
const QUEUE_BYTES_MIN: f64 = 4_096.0;
const QUEUE_S_MIN: f64 = 0.001;
/// Requests fill a link only if they have this part of its bytes. A leader of seven replicas sends each write six times.
const SERVED_PART_MIN: f64 = 0.125;
/// With fewer bytes of requests per second, the link is not examined.
const SERVED_BYTES_MIN: u64 = 16 << 10;

/// Looks until the task is aborted. The node listens on `address`.
pub(crate) async fn run(process: Arc<Process>, address: SocketAddr) {
    // Such a runtime belongs to a test, whose time may be virtual.
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return;
    }
    let machine = os::kernel_id().unwrap_or_else(|| address.ip().is_loopback().into());
    let mut meter = Meter { process, address, has_warned: false };
    let mut before = None;
    loop {
        sleep(LOOK_EVERY).await;
        let Ok(node) = meter.process.running().map(|running| Arc::clone(running.responder.node())) else { continue };
        let served = node.served();
        let now = meter.read(&node, &served).await;
        let shortage = before.replace(now).and_then(|before| now.shortage_since(&before));
        node.set_machine(machine);
        let short = node.note_shortage(shortage).map(|pressure| pressure.resource());
        for (resource, name) in [(Resource::Cpu, "cpu"), (Resource::Link, "link"), (Resource::Disk, "disk")] {
            metrics::gauge!(telemetry::PRESSURE, "kind" => name).set(u32::from(short == Some(resource)));
        }
    }
}

struct Meter {
    process: Arc<Process>,
    address: SocketAddr,
    has_warned: bool,
}

impl Meter {
    async fn read(&mut self, node: &Node, served: &Served) -> Reading {
        let uses_link = served.bytes_per_s >= SERVED_BYTES_MIN && !self.address.ip().is_loopback();
        let link = if uses_link { self.read_link(node).await } else { None };
        let runtime = Handle::current().metrics();
        let workers = runtime.num_workers();
        Reading {
            at: Instant::now(),
            workers,
            worked: (0..workers).map(|worker| runtime.worker_total_busy_duration(worker)).sum(),
            busy_partitions: served.needs_cpu().then_some(served.busy_partitions),
            idle_s: served.needs_cpu().then(os::idle_s).flatten(),
            logged: node.storage().engine.disk_wait().loaded,
            served_bytes_per_s: served.bytes_per_s,
            link,
        }
    }

    async fn read_link(&mut self, node: &Node) -> Option<SendQueues> {
        let mut ports = BTreeSet::from([self.address.port()]);
        ports.extend(self.process.config.etcd_listen.iter().map(|port| port.address.port()));
        let map = node.routing().map();
        ports.extend(map.nodes().values().filter_map(|other| other.address.rsplit(':').next()?.parse::<u16>().ok()));
        let measured = blocking(move || send_queues::measure(&ports)).await.ok()?;
        if let Err(error) = &measured
            && !std::mem::replace(&mut self.has_warned, true)
        {
            tracing::warn!(%error, "the queues of sockets cannot be read, so a full link will not spread the work");
        }
        measured.ok()
    }
}

/// The counters at one moment.
#[derive(Clone, Copy)]
struct Reading {
    at: Instant,
    workers: usize,
    /// The time in which the workers had something to do, also while they waited for a core.
    worked: Duration,
    /// `None` if there are too few requests to use up a core.
    busy_partitions: Option<usize>,
    idle_s: Option<f64>,
    /// The time in which the log wrote large batches.
    logged: Duration,
    served_bytes_per_s: u64,
    link: Option<SendQueues>,
}

impl Reading {
    /// CPU comes first: it makes everything else slow, too, and allows the fewest splits.
    fn shortage_since(&self, before: &Self) -> Option<Pressure> {
        let seconds = (self.at - before.at).as_secs_f64();
        let cores = self.worked.saturating_sub(before.worked).as_secs_f64() / seconds;
        let idle_cores = self.idle_s.zip(before.idle_s).map_or(0.0, |(now, before)| (now - before) / seconds);
        let of_cpu = |resource| Pressure { is_machine_wide: idle_cores < IDLE_CORES_MIN, ..Pressure::of(resource) };
        if self.busy_partitions.is_some() && cores >= BUSY_PART * self.workers as f64 {
            return Some(of_cpu(Resource::Cpu));
        }
        if self.logged.saturating_sub(before.logged).as_secs_f64() >= BUSY_PART * seconds {
            return Some(Pressure { is_machine_wide: true, ..Pressure::of(Resource::Disk) });
        }
        if let Some((now, before)) = self.link.zip(before.link) {
            let bytes_per_s = now.delivered.saturating_sub(before.delivered) as f64 / seconds;
            let is_full = now.waiting as f64 >= QUEUE_BYTES_MIN.max(bytes_per_s * QUEUE_S_MIN);
            if is_full && self.served_bytes_per_s as f64 >= SERVED_PART_MIN * bytes_per_s {
                return Some(Pressure::of(Resource::Link));
            }
        }
        let partitions = self.busy_partitions.filter(|count| *count > 0)?;
        (cores >= BUSY_PART * CORES_PER_PARTITION * partitions as f64)
            .then(|| Pressure { workers: self.workers as u32, ..of_cpu(Resource::Core) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resource_is_short_if_requests_use_it_up() {
        let before = Reading {
            at: Instant::now(),
            workers: 4,
            worked: Duration::ZERO,
            busy_partitions: Some(1),
            idle_s: Some(0.0),
            logged: Duration::ZERO,
            served_bytes_per_s: 1 << 20,
            link: Some(SendQueues::default()),
        };
        let calm = Reading { at: before.at + LOOK_EVERY, worked: LOOK_EVERY, ..before };
        let busy = Reading { worked: 3 * LOOK_EVERY, ..calm };
        let sending = |waiting, delivered| Reading { link: Some(SendQueues { waiting, delivered }), ..calm };
        for (case, now, expected) in [
            ("calm", calm, None),
            ("a full machine", busy, Some((Resource::Cpu, true))),
            ("idle cores", Reading { idle_s: Some(4.0), ..busy }, Some((Resource::Cpu, false))),
            ("few requests", Reading { busy_partitions: None, ..busy }, None),
            ("one partition", Reading { workers: 14, ..busy }, Some((Resource::Core, true))),
            ("three partitions", Reading { workers: 14, busy_partitions: Some(3), ..busy }, None),
            ("large batches", Reading { logged: LOOK_EVERY, ..calm }, Some((Resource::Disk, true))),
            ("a full link", sending(50_000, 2 << 20), Some((Resource::Link, false))),
            ("one packet", sending(1_500, 1 << 20), None),
            ("a snapshot", sending(1 << 20, 64 << 20), None),
        ] {
            let found = now.shortage_since(&before).map(|found| (found.resource(), found.is_machine_wide));
            assert_eq!(found, expected, "{case}");
        }
    }
}
