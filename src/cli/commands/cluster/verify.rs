//! `meridian cluster verify`: has all nodes check their files and rows now, and shows what they find.

use crate::{failure::Failure, names::Names, options::Format, output::Output, remote::Remote};
use clap::Args;
use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use meridian_base::words::counted;
use meridian_proto::v1::{Damage, VerifiedNode};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Pause between two questions about the progress.
const PROGRESS_EVERY: Duration = Duration::from_millis(250);
/// The command ends when no check and no repair has made progress for this long. The nodes go on.
const NO_PROGRESS_MAX: Duration = Duration::from_secs(30);

/// Check all data now.
#[derive(Args, Debug)]
pub struct Verify {
    /// Also repair on nodes whose setting verify.repair is off
    #[arg(long)]
    repair: bool,
}

/// Runs `meridian cluster verify`.
///
/// # Errors
/// When damage was found, something was left out, or the cluster gives no answer.
pub async fn run(args: &Verify, remote: &Remote, output: &mut Output) -> Result<(), Failure> {
    let nodes = follow(args, remote).await?;
    let found = damage(&nodes).count();
    let repaired = damage(&nodes).filter(|(_, damage)| damage.is_repaired).count();
    let is_complete = nodes.iter().all(|node| node.unchecked.is_empty());
    if output.format == Format::Json {
        let nodes: Vec<Value> = nodes.iter().map(node_json).collect();
        output.json(&json!({ "damaged": found, "repaired": repaired, "complete": is_complete, "nodes": nodes }))?;
    } else {
        print(&nodes, &Names::ask(remote).await, output)?;
    }
    output.flush()?;
    match found {
        0 if is_complete => Ok(()),
        0 => Err(Failure::Partial("no damage was found, but not everything was checked".to_owned())),
        _ if repaired == found => Err(Failure::Damage(format!("{} of damage, now repaired", counted(found, "case")))),
        _ => Err(Failure::Damage(format!(
            "{} of damage, {repaired} repaired; `meridian cluster doctor` says what to do",
            counted(found, "case")
        ))),
    }
}

/// Asks until all checks and repairs have ended or stand still.
async fn follow(args: &Verify, remote: &Remote) -> Result<Vec<VerifiedNode>, Failure> {
    let style =
        ProgressStyle::with_template("{msg} {wide_bar} {bytes} of {total_bytes}").expect("the template is well-formed");
    let bar = ProgressBar::new(0).with_style(style).with_finish(ProgressFinish::AndClear);
    let run = meridian_env::random_u64().max(1);
    let mut before = Vec::new();
    let mut changed_at = Instant::now();
    loop {
        let mut nodes = remote.admin().verify_cluster(run, args.repair).await?.nodes;
        if nodes != before {
            changed_at = Instant::now();
        }
        let is_checking = nodes.iter().any(|node| !node.is_done);
        let is_repairing = damage(&nodes).any(|(node, damage)| node.may_repair && !damage.is_repaired);
        if !(is_checking || is_repairing) || changed_at.elapsed() >= NO_PROGRESS_MAX {
            for node in nodes.iter_mut().filter(|node| !node.is_done && node.unchecked.is_empty()) {
                node.unchecked.push("its check makes no progress".to_owned());
            }
            return Ok(nodes);
        }
        bar.set_message(if is_checking { "checking" } else { "repairing" });
        bar.set_length(nodes.iter().map(|node| node.due_bytes).sum());
        bar.set_position(nodes.iter().map(|node| node.done_bytes).sum());
        before = nodes;
        sleep(PROGRESS_EVERY).await;
    }
}

fn damage(nodes: &[VerifiedNode]) -> impl Iterator<Item = (&VerifiedNode, &Damage)> {
    nodes.iter().flat_map(|node| node.damage.iter().map(move |damage| (node, damage)))
}

fn print(nodes: &[VerifiedNode], names: &Names, output: &mut Output) -> Result<(), Failure> {
    for (node, damage) in damage(nodes) {
        let state = if damage.is_repaired { "repaired" } else { "damaged" };
        output.remark(&format!("{state}: {}: {}", names.label(node.node), damage.what))?;
    }
    for node in nodes {
        node.unchecked
            .iter()
            .try_for_each(|why| output.remark(&format!("not checked: {}: {why}", names.label(node.node))))?;
    }
    let bytes = HumanBytes(nodes.iter().map(|node| node.done_bytes).sum());
    let replicas = counted(nodes.iter().map(|node| node.replicas).sum::<u64>(), "replica");
    let is_sound = nodes.iter().all(|node| node.damage.is_empty() && node.unchecked.is_empty());
    let verdict = if is_sound { ": no damage" } else { "" };
    output.line(&format!("checked {bytes} of files and rows, and compared {replicas}{verdict}"))
}

fn node_json(node: &VerifiedNode) -> Value {
    let damage =
        node.damage.iter().map(|one| json!({ "kind": one.kind, "what": one.what, "repaired": one.is_repaired }));
    json!({
        "node": node.node,
        "bytes": node.done_bytes,
        "replicas": node.replicas,
        "damage": damage.collect::<Vec<_>>(),
        "unchecked": node.unchecked,
    })
}
