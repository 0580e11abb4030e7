//! What makes reads of several partitions tear, although no node fails: one slower disk, a node that stalls briefly and so reads
//! its pings late, and a quota of requests. Each is in half of the plans with the workload `transfers`.

use super::{Fault, Target};
use crate::plan::{Planned, Work, stream};
use meridian_proof::workload::Workload;
use rand::RngExt as _;

const STALLS: u64 = 4;

pub(crate) fn faults(seed: u64, workloads: &[Work], chaos_ms: u64) -> Vec<Planned> {
    let Some(work) = workloads.iter().position(|work| work.workload == Workload::Transfers) else { return Vec::new() };
    let rng = &mut stream(seed, "moments");
    let target = Target::Leader { work, partition: rng.random_range(0..workloads[work].partitions) };
    let mut faults = Vec::new();

    if rng.random_bool(0.5) {
        let fault = Fault::SlowDisk { target: target.clone(), sync_ms: rng.random_range(10..60) };
        faults.push(Planned { at_ms: 300, for_ms: chaos_ms / 2, seed: rng.random(), fault });
    }
    if rng.random_bool(0.5) {
        for number in 1..=STALLS {
            let at_ms = number * chaos_ms / (STALLS + 2);
            let fault = Fault::Pause { target: target.clone() };
            faults.push(Planned { at_ms, for_ms: rng.random_range(50..400), seed: rng.random(), fault });
        }
    }
    if rng.random_bool(0.5) {
        let fault = Fault::RateQuota { work, requests_per_s: rng.random_range(100..600) };
        faults.push(Planned { at_ms: chaos_ms / 4, for_ms: chaos_ms / 4, seed: rng.random(), fault });
    }
    faults
}
