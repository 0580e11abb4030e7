//! `meridian init` and `meridian cluster`: forms a cluster, and shows its state and its problems.

pub mod recover;
pub mod upgrade;
pub mod verify;

use crate::{
    failure::Failure,
    names::{self, Names, NodeRef, is_present},
    options::{Format, Options},
    output::{Output, views::node_json},
    remote::Remote,
    row_end::utc_text,
};
use clap::{Args, Subcommand};
use meridian_base::words::counted;
use meridian_placement::diagnosis::{Kind, Level, duration_text};
use meridian_proto::v1;
use serde_json::{Value, json};
use upgrade::Upgrade;

/// Form a new cluster from the nodes that have been started.
#[derive(Args, Debug)]
pub struct Init {
    /// Replicas of each partition, for keyspaces that are created without --replicas
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=9))]
    replicas: u32,
    /// Feature level of the new cluster, for tests of upgrades; at least 8 [default: the newest]
    #[arg(long, value_name = "LEVEL", value_parser = clap::value_parser!(u32).range(1..))]
    feature_level: Option<u32>,
}

/// Commands about the whole cluster.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Show whether the cluster is healthy: all partitions have a quorum and all replicas; exit code 0 also if not
    Status,
    /// List what is wrong, or what would be wrong if certain nodes were lost
    Doctor(Doctor),
    /// Check all files and rows now, and compare the replicas; exit code 9 for damage, 8 if something was left out
    Verify(verify::Verify),
    /// Let the cluster use everything that a newer release has, after all nodes run it; no node can go back afterwards
    Upgrade(Upgrade),
    /// Refuse connections without TLS from now on; this cannot be undone
    Encrypt(Encrypt),
    /// Continue from the only node that is left, after all others are lost for good; first says what may be lost
    Recover(recover::Recover),
}

/// Refuse connections without TLS from now on.
#[derive(Args, Debug)]
pub struct Encrypt {
    /// Also if a node has no certificate or is out of contact, or clients were connected without TLS in the last minute
    #[arg(long)]
    anyway: bool,
}

/// List what is wrong, or what would be wrong if certain nodes were lost.
#[derive(Args, Debug)]
pub struct Doctor {
    /// Show what would be wrong without these nodes: ids such as n2,n5, names or addresses
    #[arg(long, value_delimiter = ',', value_parser = names::node)]
    if_lost: Vec<NodeRef>,
}

/// Forms the cluster, or says that it exists already.
///
/// # Errors
/// Why the cluster could not be formed.
pub async fn init(args: &Init, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let request = v1::InitRequest { replicas: args.replicas, feature_level: args.feature_level.unwrap_or(0) };
    let reply = Remote::connect_to_starting(options).await?.admin().form(request).await?;
    match output.format {
        Format::Json => output.json(&json!({ "cluster_id": reply.cluster_id, "created": reply.created })),
        Format::Plain => output.line(&reply.cluster_id),
        Format::Table if reply.created => output.line(&format!("formed cluster {}", reply.cluster_id)),
        Format::Table => output.line(&format!("cluster {} exists already", reply.cluster_id)),
    }
}

/// Runs `meridian cluster`.
///
/// # Errors
/// When the cluster gives no answer.
pub async fn run(command: &Command, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let remote = Remote::connect(options);
    match command {
        Command::Status => status(&remote.await?, output).await,
        Command::Doctor(args) => doctor(args, &remote.await?, output).await,
        Command::Verify(args) => verify::run(args, &remote.await?, output).await,
        Command::Upgrade(args) => upgrade::run(args, &remote.await?, output).await,
        Command::Encrypt(args) => encrypt(args, &remote.await?, output).await,
        Command::Recover(args) => recover::run(args, options, output).await,
    }
}

/// Lets the cluster accept only encrypted connections.
async fn encrypt(args: &Encrypt, remote: &Remote, output: &mut Output) -> Result<(), Failure> {
    let changed = remote.admin().require_tls(args.anyway).await?;
    match output.format {
        Format::Json => output.json(&json!({ "changed": changed })),
        Format::Plain | Format::Table if changed => {
            output.line("the cluster refuses connections without TLS from now on")
        }
        Format::Plain | Format::Table => output.line("the cluster refuses connections without TLS already"),
    }
}

async fn status(remote: &Remote, output: &mut Output) -> Result<(), Failure> {
    let status = remote.cluster_status().await?;
    match output.format {
        Format::Json => output.json(&status_json(&status)),
        Format::Plain => {
            output.line(if status.healthy { "healthy" } else { "unhealthy" })?;
            print_lines("warning", &status.warnings, &Names::of(&status.nodes), output)
        }
        Format::Table => {
            let names = Names::of(&status.nodes);
            let health = match (status.healthy, status.starting) {
                (true, _) => "healthy",
                (false, true) if status.nodes.iter().any(|node| node.progress.is_some()) => "starting",
                (false, true) => "starting: try again in a few seconds",
                (false, false) => "NOT healthy",
            };
            let present = || status.nodes.iter().filter(|node| is_present(node));
            let alive = present().filter(|node| node.alive).count();
            output.pairs(&[
                ("health", health.to_owned()),
                ("cluster", status.cluster_id.clone()),
                ("nodes", format!("{alive} of {} alive", present().count())),
                ("partitions", status.partitions.to_string()),
                ("without a quorum", ids(&status.partitions_without_quorum, "p")),
                ("without a leader", ids(&status.partitions_leaderless, "p")),
                ("under-replicated", ids(&status.partitions_underreplicated, "p")),
                ("driver", driver(&status, &names)),
                ("newest backup", if status.backup.is_empty() { "not known" } else { &status.backup }.to_owned()),
                ("last whole check", checks(&status)),
                ("feature level", upgrade::level_of(&status)),
                ("TLS", tls_of(&status).to_owned()),
                ("map version", format!("{} (as {} sees it)", status.map_version, names.label(status.node))),
            ])?;
            print_lines("problem", &status.problems, &names, output)?;
            print_lines("warning", &status.warnings, &names, output)?;
            let rebalancing = status.rebalancing.as_ref().map(|progress| progress.summary.clone());
            print_lines("rebalancing", rebalancing.as_slice(), &names, output)?;
            print_lines("transfer", &transfers(&status.findings), &names, output)
        }
    }
}

/// The progress of nodes that get new replicas. They are no problem, and need no warning.
fn transfers(findings: &[v1::Finding]) -> Vec<String> {
    let is_transfer = |one: &&v1::Finding| one.kind == Kind::Loading.name() && one.level == Level::Change.name();
    findings.iter().filter(is_transfer).map(|one| one.text.clone()).collect()
}

const fn tls_of(status: &v1::ClusterStatusReply) -> &'static str {
    match (status.requires_tls, status.has_certificate) {
        (true, _) => "required",
        (false, true) => "optional",
        (false, false) => "off",
    }
}

/// The age of the last whole check of the data, and the number of repairs.
fn checks(status: &v1::ClusterStatusReply) -> String {
    let age = status
        .check_age_ms
        .map_or_else(|| "not yet on all nodes".to_owned(), |ms| format!("{} ago", duration_text(ms)));
    format!("{age}; {}", counted(status.repairs, "repair"))
}

fn print_lines(kind: &str, lines: &[String], names: &Names, output: &mut Output) -> Result<(), Failure> {
    lines.iter().try_for_each(|line| output.remark(&format!("{kind}: {}", annotate(names, line))))
}

/// Adds the names of nodes to a sentence. The commands in it stay as they are.
fn annotate(names: &Names, sentence: &str) -> String {
    let piece = |(at, piece): (usize, &str)| if at % 2 == 0 { names.annotate(piece) } else { piece.to_owned() };
    sentence.split('`').enumerate().map(piece).collect::<Vec<_>>().join("`")
}

fn driver(status: &v1::ClusterStatusReply, names: &Names) -> String {
    let members: Vec<String> = status.driver_members.iter().map(|member| names.label(member.node)).collect();
    let leader = if status.driver_leader == 0 {
        "no leader".to_owned()
    } else {
        format!("led by {}", names.label(status.driver_leader))
    };
    let on = if members.is_empty() { "none".to_owned() } else { members.join(" ") };
    format!("{leader}, on {on}")
}

fn status_json(status: &v1::ClusterStatusReply) -> Value {
    let nodes: Vec<Value> = status.nodes.iter().map(node_json).collect();
    json!({
        "healthy": status.healthy,
        "starting": status.starting,
        "cluster_id": status.cluster_id,
        "node": status.node,
        "driver_leader": status.driver_leader,
        "driver_nodes": status.driver_members.iter().map(|member| member.node).collect::<Vec<_>>(),
        "map_version": status.map_version,
        "nodes_alive": status.nodes.iter().filter(|node| is_present(node) && node.alive).count(),
        "nodes": nodes,
        "partitions": status.partitions,
        "partitions_leaderless": status.partitions_leaderless,
        "partitions_underreplicated": status.partitions_underreplicated,
        "partitions_without_quorum": status.partitions_without_quorum,
        "problems": status.problems,
        "warnings": status.warnings,
        "findings": status.findings.iter().map(finding_json).collect::<Vec<_>>(),
        "feature_level": status.feature_level,
        "feature_level_possible": status.feature_level_possible,
        "requires_tls": status.requires_tls,
        "lacks_only_rows": status.lacks_only_rows,
        "newest_backup": time_json(status.backup_unix_ms),
        "check_age_ms": status.check_age_ms,
        "repairs": status.repairs,
        "last_repairs": status.last_repairs,
        "rebalancing": status.rebalancing.as_ref().map(rebalancing_json),
        "backup_targets": status.backup_targets.iter().map(target_json).collect::<Vec<_>>(),
    })
}

fn finding_json(finding: &v1::Finding) -> Value {
    let v1::Finding { kind, level, text, nodes, partitions } = finding;
    json!({ "kind": kind, "level": level, "text": text, "nodes": nodes, "partitions": partitions })
}

fn rebalancing_json(progress: &v1::Rebalancing) -> Value {
    json!({
        "spread_percent": progress.spread_percent,
        "partitions_moving": progress.partitions_moving,
        "partitions_splitting": progress.partitions_splitting,
    })
}

fn time_json(unix_ms: u64) -> Value {
    json!((unix_ms > 0).then(|| utc_text(unix_ms)))
}

fn target_json(known: &v1::BackupTarget) -> Value {
    json!({
        "target": known.target, "newest_whole": time_json(known.newest_whole_unix_ms), "late": known.is_late,
        "all_keyspaces": known.has_all_keyspaces, "create_every_ms": known.create_every_ms,
        "follow_every_ms": known.follow_every_ms,
    })
}

/// `p1 p2 p3`, or `none`. Long lists are shortened.
fn ids(ids: &[u64], prefix: &str) -> String {
    const SHOWN_MAX: usize = 10;
    if ids.is_empty() {
        return "none".to_owned();
    }
    let shown: Vec<String> = ids.iter().take(SHOWN_MAX).map(|id| format!("{prefix}{id}")).collect();
    let more = ids.len().saturating_sub(SHOWN_MAX);
    if more == 0 { shown.join(" ") } else { format!("{} and {more} more", shown.join(" ")) }
}

/// Lists the problems that the cluster has, or would have without certain nodes.
async fn doctor(args: &Doctor, remote: &Remote, output: &mut Output) -> Result<(), Failure> {
    let mut if_lost = Vec::new();
    for node in &args.if_lost {
        if_lost.push(node.id(remote).await?);
    }
    let found = remote.diagnose(&if_lost).await?;
    let status = remote.cluster_status().await.unwrap_or_default();
    match output.format {
        Format::Json => output.json(&json!({
            "problems": found.problems,
            "unreadable": found.unreadable,
            "without_quorum": found.without_quorum,
            "fragile": found.fragile,
            "underreplicated": found.underreplicated,
            "changing": found.changing,
            "in_one_zone": found.in_one_zone,
            "needed_nodes": found.needed_nodes,
            "driver_live": found.driver_live,
            "driver_members": found.driver_members,
            "warnings": found.warnings,
            "findings": found.findings.iter().map(finding_json).collect::<Vec<_>>(),
            "newest_backup": time_json(status.backup_unix_ms),
            "check_age_ms": status.check_age_ms,
            "repairs": status.repairs,
            "last_repairs": status.last_repairs,
        })),
        Format::Plain | Format::Table => {
            let names = Names::ask(remote).await;
            if found.problems.is_empty() {
                output.line("no problems")?;
            }
            found.problems.iter().try_for_each(|problem| output.sentence(&annotate(&names, problem)))?;
            print_lines("warning", &found.warnings, &names, output)?;
            if output.format == Format::Table {
                print_lines("transfer", &transfers(&found.findings), &names, output)?;
            }
            if output.format == Format::Table && (status.check_age_ms.is_some() || status.repairs > 0) {
                output.line(&format!("last whole check: {}", checks(&status)))?;
                print_lines("repaired", &status.last_repairs, &names, output)?;
            }
            if output.format == Format::Table && status.backup_unix_ms > 0 {
                output.line(&format!("newest backup: {}", status.backup))?;
            }
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_of_ids_are_shortened() {
        assert_eq!(ids(&[], "p"), "none");
        assert_eq!(ids(&[1, 2], "p"), "p1 p2");
        assert!(ids(&(0..14).collect::<Vec<_>>(), "p").ends_with("p9 and 4 more"));
    }
}
