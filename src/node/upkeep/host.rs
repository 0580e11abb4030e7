//! Takes the results of the checks of this node's surroundings, and puts them into its condition, metrics and log.

use crate::{Budgets, Node};
use meridian_placement::diagnosis::Kind;
use meridian_telemetry as telemetry;

/// Most characters of a cause in the condition, which goes with every ping.
const CAUSE_CHARS_MAX: usize = 300;

impl Node {
    /// Says whether this node has a fault, and why. The cause should rarely change: each change is news in a large cluster.
    pub fn set_host_fault(&self, fault: Kind, cause: Option<&str>) {
        let kind = fault.name();
        let description = fault.host_fault().unwrap_or(kind);
        metrics::gauge!(telemetry::HOST_FAULT, "kind" => kind).set(u32::from(cause.is_some()));
        let mut before = None;
        self.conditions.update(|own| {
            before = own.host_faults.remove(kind);
            own.host_faults.extend(cause.map(|cause| (kind.to_owned(), cause.chars().take(CAUSE_CHARS_MAX).collect())));
        });
        match (before, cause) {
            (None, Some(cause)) if fault == Kind::FilesLost => tracing::error!(
                "this node has lost files, and acknowledges nothing more: {cause}; run `meridian cluster doctor` before you \
                 stop it, because its memory may have the only copy of rows"
            ),
            (None, Some(cause)) => tracing::warn!("this node has {description}: {cause}"),
            (Some(_), None) => tracing::info!("this node no longer has {description}"),
            _ => {}
        }
    }

    /// Says that the surroundings were checked once. Only then do other nodes rely on the absence of a fault.
    pub fn set_host_checked(&self) {
        self.conditions.update(|own| own.is_host_checked = true);
    }

    /// Changes the limits for rows and for the history, after the memory of the machine has changed.
    pub fn resize_memory(&self, budgets: &Budgets) {
        self.admission.memory.resize(budgets.of_memory());
    }
}
