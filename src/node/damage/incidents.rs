//! The list of the damage that a node has found. Each incident is logged and counted once when it is found, and once when it ends.

use meridian_base::key::{PartitionId, ReplicaId};
use meridian_telemetry as telemetry;
use std::{
    collections::{BTreeMap, VecDeque},
    path::PathBuf,
};
use tokio::time::Instant;

/// Most repaired incidents that are remembered.
const REPAIRED_MAX: usize = 100;
/// Most characters of a description, which can go with every ping.
const DESCRIPTION_CHARS_MAX: usize = 400;

/// What is damaged.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Place {
    Log,
    Snapshot(PartitionId),
    /// A small file, such as the identity.
    File(PathBuf),
    Replica(PartitionId, ReplicaId),
}

impl Place {
    /// The values of [`Self::kind`].
    pub(crate) const KINDS: [&str; 4] = ["log", "snapshot", "file", "replica"];

    /// Its name in the API and in the metrics.
    const fn kind(&self) -> &'static str {
        Self::KINDS[match self {
            Self::Log => 0,
            Self::Snapshot(_) => 1,
            Self::File(_) => 2,
            Self::Replica(..) => 3,
        }]
    }
}

/// One case of damage. Nodes send it to each other.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Incident {
    /// `log`, `snapshot`, `file` or `replica`.
    #[prost(string, tag = "1")]
    pub kind: String,
    /// The file and the offset, or the partition and the cause.
    #[prost(string, tag = "2")]
    pub what: String,
    /// Whether it is over.
    #[prost(bool, tag = "3")]
    pub is_repaired: bool,
}

#[derive(Default)]
pub(crate) struct Incidents {
    pub(crate) open: BTreeMap<Place, Incident>,
    /// With the time of each repair, the oldest first.
    pub(crate) repaired: VecDeque<(Instant, Incident)>,
    /// The number of repairs since the start.
    pub(crate) repairs: u64,
}

/// A description that fits into a ping.
pub(crate) fn shortened(what: &str) -> String {
    what.chars().take(DESCRIPTION_CHARS_MAX).collect()
}

impl Incidents {
    /// The number of incidents since the start.
    pub(crate) fn found(&self) -> u64 {
        self.repairs + self.open.len() as u64
    }

    /// Notes damage, unless that place is known to be damaged.
    pub(crate) fn begin(&mut self, place: Place, what: &str) {
        let kind = place.kind();
        self.open.entry(place).or_insert_with(|| {
            tracing::error!(kind, "{}: {what}", telemetry::DAMAGE_FOUND);
            metrics::counter!(telemetry::DAMAGE_FOUND_TOTAL, "kind" => kind).increment(1);
            Incident { kind: kind.to_owned(), what: shortened(what), is_repaired: false }
        });
    }

    /// Notes that a place is no longer damaged.
    pub(crate) fn end(&mut self, place: &Place) {
        let Some(incident) = self.open.remove(place) else { return };
        tracing::info!(kind = place.kind(), "repaired: {}", incident.what);
        metrics::counter!(telemetry::DAMAGE_REPAIRED_TOTAL, "kind" => place.kind()).increment(1);
        self.repairs += 1;
        self.remember(incident);
    }

    /// Lists a repair for the runs of `meridian cluster verify`.
    fn remember(&mut self, incident: Incident) {
        if self.repaired.len() == REPAIRED_MAX {
            self.repaired.pop_front();
        }
        self.repaired.push_back((Instant::now(), Incident { is_repaired: true, ..incident }));
    }

    pub(crate) fn places(&self) -> Vec<Place> {
        self.open.keys().cloned().collect()
    }
}
