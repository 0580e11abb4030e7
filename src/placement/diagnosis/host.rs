//! The findings about the surroundings of nodes: files, descriptors, certificates, name servers and the memory limit.

use super::{
    facts::HostFault,
    findings::{Finding, Level, alive_with, finding},
    view::{Availability, View, nodes_of},
    words::{self, verb},
};
use crate::partition::Partition;

pub(super) fn all(view: &View<'_>) -> Vec<Finding> {
    HostFault::ALL.into_iter().filter_map(|fault| one(view, fault)).collect()
}

/// The finding about all nodes with this fault. It has the cause that the first of them tells.
fn one(view: &View<'_>, fault: HostFault) -> Option<Finding> {
    let nodes = alive_with(view, |known| known.has(fault));
    let first = nodes.first()?;
    let cause = view.facts.nodes.get(first)?.host.as_ref()?.get(&fault)?;
    let place = if nodes.len() > 1 { format!("on {first}, ") } else { String::new() };
    let has = verb(nodes.len(), "has", "have");
    let what = format!("{} {has} {}: {place}{cause}", words::all_of(&nodes), fault.description());
    let (level, action, details) = advice(view, fault);
    Some(finding(level, what, action, details))
}

/// The level of a fault, what to do, and what else to know.
fn advice(view: &View<'_>, fault: HostFault) -> (Level, &'static str, &'static str) {
    const MORE_FILES: &str =
        "Find the program that leaks connections, or allow more open files (ulimit -n, LimitNOFILE=)";
    const RENEW: &str = "Renew it: see \"Renew certificates\" in docs/operate/security.md";
    match fault {
        HostFault::FilesLost if view.map.partition_table().values().any(|one| needs_lost_files(view, one)) => (
            Level::Outage,
            "Stop no node: first save the rows with `meridian backup create TARGET --from-memory --users`",
            "Some rows may exist only in memory; see \"Lost files\" in docs/operate/host-checks.md",
        ),
        HostFault::FilesLost => (
            Level::Problem,
            "Stop the process, run `meridian node replace`, and start it with an empty data directory",
            "Such a node acknowledges nothing, and the other nodes have all rows",
        ),
        HostFault::DiskUnchecked => {
            (Level::Problem, "Check the disk and the permissions", "Lost files and a full disk can go unnoticed")
        }
        HostFault::DescriptorsUsedUp => (Level::Problem, MORE_FILES, "New clients are refused, but nodes get in"),
        HostFault::DescriptorsLow => (Level::Warning, MORE_FILES, ""),
        HostFault::CertificateExpired => (Level::Problem, RENEW, "Programs that check it cannot connect"),
        HostFault::CertificateExpires => (Level::Warning, RENEW, ""),
        HostFault::TlsFilesUnusable => {
            (Level::Warning, "Correct them before the next restart", "The earlier files stay in use until then")
        }
        HostFault::WildcardCertificate => (
            Level::Warning,
            "Give all nodes certificates with the exact name",
            "Until then, every matching wildcard certificate of the CA has all permissions",
        ),
        HostFault::WildcardsAccepted => {
            (Level::Warning, "Remove it once all nodes have certificates with the exact name", "")
        }
        HostFault::NameLookups => (
            Level::Warning,
            "Check the name servers in /etc/resolv.conf, and the record",
            "Nodes use the last known addresses, but a restarted node knows none",
        ),
        HostFault::MemoryLimit => (
            Level::Warning,
            "Lower the setting, or give the node more memory",
            "The kernel would kill the node before it refuses writes",
        ),
        HostFault::CheckFailed => (Level::Warning, "", "See docs/operate/host-checks.md"),
    }
}

/// Whether a partition has no quorum, and a member that has lost files.
fn needs_lost_files(view: &View<'_>, partition: &Partition) -> bool {
    nodes_of(partition).any(|node| view.has_lost_files(node)) && view.availability(partition) < Availability::Fragile
}
