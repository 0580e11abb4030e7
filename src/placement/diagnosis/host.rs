//! The findings about the surroundings of nodes: files, descriptors, certificates, name servers and the memory limit.

use super::{
    findings::{Finding, alive_with},
    kinds::{Kind, Level},
    view::{Availability, View, nodes_of},
    words::{self, verb},
};
use crate::partition::Partition;

impl Kind {
    /// For a fault in the surroundings of a node, the end of a sentence that begins with "the node has".
    #[must_use]
    pub const fn host_fault(self) -> Option<&'static str> {
        Some(match self {
            Self::FilesLost => "lost files",
            Self::FilesUnusable => "a file that it cannot use",
            Self::DiskUnchecked => "a data directory that cannot be checked",
            Self::OwnerUnwritten => "an owner.json that it could not write",
            Self::DescriptorsUsedUp => "no file descriptors left for clients",
            Self::DescriptorsLow => "few file descriptors left",
            Self::CertificateExpired => "an expired certificate",
            Self::CertificateExpires => "a certificate that expires soon",
            Self::ClientCertificateExpires => "a client whose certificate expires soon",
            Self::TlsFilesUnusable => "TLS files that cannot be used",
            Self::WildcardCertificate => "a wildcard certificate",
            Self::WildcardsAccepted => "a setting that makes wildcard certificates count as nodes",
            Self::NameLookups => "slow or failing look-ups of names",
            Self::UncleanStarts => "repeated unclean starts",
            Self::MemoryLimit => "less memory than the settings assume",
            Self::MemoryShared => "other processes or files that share its memory limit",
            Self::ClientsWait => "clients that wait for memory",
            Self::FailingReads => "strong reads of several partitions that reach their deadlines",
            Self::DroppedPurged => "a recent early deletion of a dropped keyspace",
            Self::DroppedKept => "a dropped keyspace that it cannot delete",
            Self::EtcdRevisionLarge => "a store whose revision has 15 or more digits",
            Self::ChangeStuck => "a split or merge that does not end",
            Self::ChildUnwritten => "a new partition that is not on its disk",
            Self::CheckFailed => "a host check that cannot run",
            _ => return None,
        })
    }

    /// All faults in the surroundings of a node.
    pub fn of_host() -> impl Iterator<Item = Self> {
        Self::ALL.iter().copied().filter(|kind| kind.host_fault().is_some())
    }
}

pub(super) fn all(view: &View<'_>) -> Vec<Finding> {
    Kind::of_host().filter_map(|fault| one(view, fault)).collect()
}

/// The finding about all nodes with this fault. It has the cause that the first of them tells.
fn one(view: &View<'_>, fault: Kind) -> Option<Finding> {
    let nodes = alive_with(view, |known| known.has(fault));
    let first = nodes.first()?;
    let cause = view.facts.nodes.get(first)?.host.as_ref()?.get(&fault)?;
    let place = if nodes.len() > 1 { format!("on {first}, ") } else { String::new() };
    let has = verb(nodes.len(), "has", "have");
    let what = format!("{} {has} {}: {place}{cause}", words::all_of(&nodes), fault.host_fault()?);
    let found = match fault {
        Kind::FilesLost if view.map.partition_table().values().any(|one| needs_lost_files(view, one)) => {
            let action = "Stop no node: first save the rows with `meridian backup create TARGET --from-memory --users`";
            let details = "Some rows may exist only in memory; see \"Lost files\" in docs/operate/host-checks.md \
                           (`meridian docs host-checks#lost-files`)";
            fault.finding(what, action, details)
        }
        Kind::FilesLost => {
            let action = format!(
                "Stop the process, run `meridian node replace {first}`, and start it with an empty data directory"
            );
            let details = "Such a node acknowledges nothing, and the other nodes have all rows";
            fault.finding(what, action, details).at(Level::Problem)
        }
        _ => {
            let (action, details) = advice(fault);
            fault.finding(what, action, details)
        }
    };
    Some(found.on(&nodes))
}

const MORE_FILES: &str = "Find the program that leaks connections, or allow more open files (ulimit -n, LimitNOFILE=)";
const RENEW: &str = "Renew it: see \"Renew certificates\" in docs/operate/security.md \
                     (`meridian docs security#renew-certificates`)";

/// What to do about a fault, and what else to know.
const fn advice(fault: Kind) -> (&'static str, &'static str) {
    match fault {
        Kind::DiskUnchecked => ("Check the disk and the permissions", "Lost files and a full disk can go unnoticed"),
        Kind::FilesUnusable => (
            "Remove that cause; if it is unclear, look at `journalctl -k` on that machine",
            "The node deletes nothing for it, and tries again by itself",
        ),
        Kind::OwnerUnwritten => (
            "Check the disk and the permissions, then restart the node",
            "Its next start may not notice an old copy of log/",
        ),
        Kind::ChangeStuck => (
            "Start the nodes that are down",
            "Calls for these keys fail meanwhile. If the nodes never come back, `partition recover` says what can be saved; a \
             recovery can lose writes",
        ),
        Kind::ChildUnwritten => {
            ("Check its disk, and start the nodes that are down", "Meanwhile it creates and destroys no replica")
        }
        Kind::DescriptorsUsedUp => (MORE_FILES, "New clients are refused, but nodes get in"),
        Kind::DescriptorsLow => (MORE_FILES, ""),
        Kind::NameLookups => (
            "Check the name servers in /etc/resolv.conf, and the record",
            "Nodes use the last known addresses, but a restarted node knows none",
        ),
        Kind::UncleanStarts => (
            "Look at the end of its earlier logs, and in `journalctl -k` for a kill for lack of memory",
            "A clean restart ends this warning",
        ),
        Kind::MemoryLimit => (
            "Lower the setting, or give the node more memory",
            "The kernel would kill the node before it refuses writes",
        ),
        Kind::MemoryShared => (
            "Give each node a container of its own, and keep its data on a disk",
            "The kernel may kill the node before it refuses writes",
        ),
        Kind::ClientsWait => (
            "Let clients send or ask for less at once, or give the node more memory",
            "Small requests of other clients go on; the node's log names the clients that it has disconnected",
        ),
        Kind::FailingReads => (
            "Give these reads a longer deadline, or the option `separate_moments` (`meridian docs history#busy-rows`)",
            "During an upgrade, this ends when all nodes run the new release",
        ),
        Kind::DroppedPurged => (
            "Delete rows, give the nodes more memory or disk space, or add nodes",
            "Only a backup can restore that keyspace",
        ),
        Kind::DroppedKept => (
            "Remove that cause, or run `meridian keyspace drop NAME --dropped --accept-data-loss`",
            "That can undo the keyspace's last transactions in other keyspaces; `meridian keyspace list --dropped` has the names",
        ),
        Kind::EtcdRevisionLarge => (
            "If programs in Lua, such as APISIX, use it, see `meridian docs etcd-backups#the-way-down`",
            "They round such revisions, and miss changes without an error. Kubernetes is not affected",
        ),
        _ => advice_on_certificates(fault),
    }
}

const fn advice_on_certificates(fault: Kind) -> (&'static str, &'static str) {
    match fault {
        Kind::CertificateExpired => (RENEW, "Clients that verify the certificate cannot connect"),
        Kind::CertificateExpires => (RENEW, ""),
        Kind::ClientCertificateExpires => (
            "Give the program a new one from `meridian cert renew DIR --keep-ca`, and restart it",
            "With an expired certificate it cannot connect again",
        ),
        Kind::TlsFilesUnusable => {
            ("Correct these files before the next restart", "The earlier files stay in use until then")
        }
        Kind::WildcardCertificate => (
            "Give all nodes certificates with the exact name",
            "Until then, every matching wildcard certificate of the CA has all permissions",
        ),
        Kind::WildcardsAccepted => ("Remove it once all nodes have certificates with the exact name", ""),
        _ => ("", "See docs/operate/host-checks.md (`meridian docs host-checks`)"),
    }
}

/// Whether a partition has no quorum, and a member that has lost files.
fn needs_lost_files(view: &View<'_>, partition: &Partition) -> bool {
    nodes_of(partition).any(|node| view.has_lost_files(node)) && view.availability(partition) < Availability::Fragile
}
