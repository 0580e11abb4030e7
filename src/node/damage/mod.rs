//! What a node knows of damage to its data. [`crate::verify`] finds and repairs it.

pub(crate) mod doubts;
pub(crate) mod incidents;
pub(crate) mod runs;
pub(crate) mod stopped;

use crate::config::VerifySettings;
use meridian_base::key::{PartitionId, Replica};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::{sync::Notify, time::Instant};

/// The state of the checks and repairs of one node. No two of its locks are held together.
#[derive(Default)]
pub(crate) struct Damage {
    pub(crate) settings: VerifySettings,
    pub(crate) incidents: Mutex<incidents::Incidents>,
    pub(crate) stopped: stopped::StoppedReplicas,
    pub(crate) doubts: doubts::Doubts,
    /// Why the node cannot keep a replica that the newest map removes. It does not follow that map meanwhile.
    pub(crate) keeping_error: Mutex<Option<String>>,
    pub(crate) runs: Mutex<runs::Runs>,
    /// The groups here whose replicas differ, each with those that differ from the majority. Empty: no majority agrees.
    pub(crate) differences: Mutex<BTreeMap<PartitionId, Vec<Replica>>>,
    /// The replicas that keep a trail of digests, each with the time of the last question about it.
    pub(crate) trails: Mutex<BTreeMap<PartitionId, Instant>>,
    /// These wake the two checks for a run of `meridian cluster verify`.
    pub(crate) scrub_now: Notify,
    pub(crate) compare_now: Notify,
}

impl Damage {
    /// Whether the settings or an operator allow repairs now.
    pub(crate) fn may_repair(&self) -> bool {
        self.settings.repair || self.runs.lock().is_repair_ordered()
    }
}
