//! Decides whether this node is [pressed](meridian_placement::pressure).

use meridian_base::key::PartitionId;
use meridian_placement::{PartitionLoad, pressure::Pressure};

/// A node becomes pressed if it was short of something in 4 of the last 5 looks.
const BEGINS: (u32, u32) = (4, 5);
/// It stays pressed while it was short in 3 of the last 10. In an even cluster, the queue wanders from node to node.
const STAYS: (u32, u32) = (3, 10);
/// Pressure is lasting after this many looks.
const LASTING_LOOKS: u32 = 60;
/// Bytes that a request and its answer take on a link, besides values.
const FRAMING_BYTES: u64 = 128;
/// A partition with this much work, in requests per second, could use a noticeable part of a core.
const BUSY_WORK: u64 = 1_000;

/// What clients have lately asked of the replicas on a node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Served {
    /// In requests per second.
    work: u64,
    /// Bytes per second that were read and written.
    pub bytes_per_s: u64,
    /// Partitions with much work.
    pub busy_partitions: usize,
    /// The most work of one partition.
    busiest: Option<(u64, PartitionId)>,
}

impl Served {
    pub(crate) fn add(&mut self, id: PartitionId, load: &PartitionLoad) {
        let work = load.request_work();
        let requests = u64::from(load.reads_per_s) + u64::from(load.writes_per_s);
        self.work += work;
        self.bytes_per_s += u64::from(load.traffic_per_s) + requests * FRAMING_BYTES;
        self.busy_partitions += usize::from(work >= BUSY_WORK);
        self.busiest = self.busiest.max(Some((work, id)));
    }

    /// The partition with more than half of the work.
    pub(crate) fn main_partition(&self) -> Option<PartitionId> {
        self.busiest.filter(|(work, _)| 2 * work > self.work).map(|(_, id)| id)
    }

    /// Whether there are enough requests to be the cause of a lack of CPU.
    #[must_use]
    pub const fn needs_cpu(&self) -> bool {
        self.work >= BUSY_WORK
    }
}

/// The latest looks at the resources.
#[derive(Debug, Default)]
pub(crate) struct Shortages {
    /// A bit for each look that found a shortage. The lowest is the latest.
    looks: u32,
    latest: Option<Pressure>,
    /// Looks since the node became pressed.
    pressed_for: u32,
}

impl Shortages {
    pub(crate) fn add(&mut self, shortage: Option<Pressure>) -> Option<Pressure> {
        self.looks = self.looks << 1 | u32::from(shortage.is_some());
        self.latest = shortage.or(self.latest);
        let (least, of) = if self.pressed_for > 0 { STAYS } else { BEGINS };
        let is_pressed = (self.looks & ((1 << of) - 1)).count_ones() >= least;
        self.pressed_for = if is_pressed { self.pressed_for.saturating_add(1) } else { 0 };
        let latest = self.latest.filter(|_| is_pressed)?;
        Some(Pressure { is_lasting: self.pressed_for >= LASTING_LOOKS, ..latest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_placement::pressure::Resource;

    #[test]
    fn peaks_are_no_pressure_and_pauses_do_not_end_it() {
        let mut shortages = Shortages::default();
        let mut look = |sign: char| match shortages.add((sign == 'x').then(|| Pressure::of(Resource::Link))) {
            Some(pressure) if pressure.is_lasting => 'L',
            Some(_) => 'P',
            None => '.',
        };
        let found: String = "xxx..x.x..xxxx...xxx.........".chars().map(&mut look).collect();
        assert_eq!(found, ".............PPPPPPPPPPPPPP..");
        assert!("x".repeat(63).chars().map(look).collect::<String>().ends_with("PL"));
    }
}
