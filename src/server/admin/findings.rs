//! Gathers all findings. The doctor, the status, the console and the metrics show these, so they cannot contradict each other.
//!
//! Invariant: gathering reads only what this node knows. It sends no message, so it needs no leader and wakes no group.

use super::{backups, busy_rows, crossings, restores, upgrade};
use crate::{Process, access::Sender};
use meridian_base::{error::Error, key::NodeId};
use meridian_node::{self as node, Node};
use meridian_placement::{
    Map,
    access::ALL,
    diagnosis::{Diagnosis, Finding, Kind},
    pressure::Rebalancing,
};
use meridian_proto::v1;
use meridian_telemetry as telemetry;
use metrics::gauge;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Scrapes of the metrics share a diagnosis for this long.
const PUBLISHED_FOR: Duration = Duration::from_secs(1);

/// What is wrong, or would be if the nodes in `lost` failed too. Findings that name keyspaces, targets or users depend on `sender`.
pub(crate) fn gather(process: &Process, node: &Node, sender: &Sender, lost: &BTreeSet<NodeId>) -> Diagnosis {
    let map = node.routing().map();
    let mut found = node::diagnose(node, lost);
    if !sender.administers(ALL) {
        found
            .findings
            .retain(|finding| !matches!(finding.kind, Kind::ClientCertificateExpires | Kind::EtcdRevisionLarge));
    }
    found.findings.iter_mut().for_each(|finding| name_keyspace(finding, &map, sender));

    found.findings.extend(restores::findings(&map, sender));
    found.findings.extend(backups::findings(&map, sender, node.now_ms()));
    found.findings.extend(crossings::findings(map.users(), &node.unknown_etcd_names(), sender));
    found.findings.extend(busy_rows::findings(node, sender));
    found.findings.extend(upgrade::reminder(node));
    found.findings.extend(process.openness_warnings());
    found.findings.sort_by_key(|finding| finding.level);
    found
}

/// Completes the command of a finding about keyspaces with the first name that the sender may see.
fn name_keyspace(finding: &mut Finding, map: &Map, sender: &Sender) {
    let advice = match finding.kind {
        Kind::SmallKeyspace => &mut finding.details,
        Kind::LeaderZone => &mut finding.action,
        _ => return,
    };

    let mut keyspaces = finding.partitions.iter().filter_map(|id| map.keyspaces().get(&map.partition(*id)?.keyspace));
    if let Some(keyspace) = keyspaces.find(|keyspace| !keyspace.is_internal() && sender.sees(&keyspace.name)) {
        *advice = advice.replace("alter NAME", &format!("alter {}", keyspace.name));
    }
}

/// The only finding of a process that does not run as a node.
pub(super) fn not_running(why: Error) -> Finding {
    Kind::NotRunning.finding(why.message, "", "")
}

pub(super) fn to_pb(finding: &Finding) -> v1::Finding {
    v1::Finding {
        kind: finding.kind.name().to_owned(),
        level: finding.level.name().to_owned(),
        text: finding.to_string(),
        nodes: finding.nodes.iter().map(|id| id.0).collect(),
        partitions: finding.partitions.iter().map(|id| id.0).collect(),
    }
}

pub(super) fn rebalancing_to_pb(progress: Rebalancing) -> v1::Rebalancing {
    v1::Rebalancing {
        spread_percent: progress.spread_percent,
        partitions_moving: progress.moving,
        partitions_splitting: progress.splitting,
        summary: progress.to_string(),
    }
}

/// Sets the metrics of the whole cluster. This looks at every partition, so it is done only when the metrics are read.
pub(crate) async fn publish(process: &Arc<Process>) {
    let mut published_at = process.published_at.lock().await;
    if published_at.is_some_and(|at| at.elapsed() < PUBLISHED_FOR) {
        return;
    }
    let findings = match process.running() {
        Ok(running) => {
            let map = running.responder.node().routing().map();
            let process = Arc::clone(process);
            node::with_whole(&map, move || publish_figures(&process, running.responder.node())).await
        }
        Err(why) => match process.progress() {
            Some(progress) if progress.advances() => vec![Kind::Loading.finding(why.message, "", "")],
            Some(_) => vec![Kind::Stalled.finding(why.message, "", "")],
            None => vec![not_running(why)],
        },
    };
    for kind in Kind::ALL {
        for (level, _) in kind.levels() {
            let count = findings.iter().filter(|one| one.kind == *kind && one.level == *level).count();
            gauge!(telemetry::FINDINGS, "kind" => kind.name(), "level" => level.name()).set(count as f64);
        }
    }
    *published_at = Some(Instant::now());
}

/// Sets the metrics that count partitions and backups, and returns the findings.
fn publish_figures(process: &Process, node: &Node) -> Vec<Finding> {
    let Diagnosis { figures, findings, .. } = gather(process, node, &Sender::of_metrics(), &BTreeSet::new());
    let driver_stopped = findings.iter().any(|one| one.kind == Kind::DriverNoQuorum);
    let without_quorum = figures.without_quorum().len() + usize::from(driver_stopped);
    gauge!(telemetry::PARTITIONS_WITHOUT_QUORUM).set(without_quorum as f64);
    gauge!(telemetry::PARTITIONS_LEADERLESS).set(figures.leaderless.len() as f64);
    gauge!(telemetry::PARTITIONS_UNDERREPLICATED).set(figures.underreplicated.len() as f64);
    gauge!(telemetry::REPLICAS_BEHIND).set(figures.behind.values().map(Vec::len).sum::<usize>() as f64);
    let map = node.routing().map();
    let policies = map.policies();
    gauge!(telemetry::CLUSTER_BACKUP_SECONDS).set(policies.newest_backup().map_or(0, |(_, ms)| ms / 1_000) as f64);
    gauge!(telemetry::BACKUP_SCHEDULES_LATE).set(policies.late_schedules(node.now_ms()) as f64);
    gauge!(telemetry::KEYSPACES_INCOMPLETE).set(policies.incomplete().count() as f64);
    findings
}
