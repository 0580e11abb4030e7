//! `meridian node`: lists nodes, drains them, removes them and replaces them.
//!
//! `drain` and `decommission` begin something that takes a while, and wait for its end. To see the progress, they
//! repeat their request as a dry run.
//!
//! Invariants:
//! * a command that waits can be interrupted at any time. The cluster continues, and the same command waits again;
//! * a command says that somebody has cancelled the drain only if that is certain. The answer of a node whose map is
//!   older than the command proves nothing, see `Watched`.

pub mod replace;

use crate::{
    failure::Failure,
    names::{self, Found, NodeRef},
    options::{Format, Options},
    output::{
        Output,
        views::{node_json, standing},
    },
    remote::Remote,
};
use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use meridian_base::words::counted;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{PartitionId, reasons},
};
use meridian_node::config::units;
use meridian_placement::diagnosis::Stage;
use meridian_proto::v1;
use replace::Replace;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time between two requests for the progress.
const POLL_EVERY: Duration = Duration::from_millis(250);
/// A drained node counts as needed if all answers say so for this long. A single answer may come from an old map.
const NEEDED_AFTER: Duration = Duration::from_secs(5);
/// The wait ends when no node has answered for this long. The drain itself continues.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Commands about nodes.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// List the nodes with their state and load
    List,
    /// Prepare a node for a restart: it hands over its leaderships, takes no new ones, and keeps its replicas
    Drain(Leave),
    /// Remove a node for good: its replicas move to other nodes first; those of a dead node are rebuilt at once
    Decommission(Leave),
    /// Replace a dead node that has lost its disk: a new process at its address takes its place
    Replace(Replace),
    /// Cancel a drain or a decommission
    Resume {
        /// Id of the node, such as n3, or its name or address
        #[arg(value_parser = names::node)]
        node: NodeRef,
    },
}

/// Options of `drain` and `decommission`.
#[derive(Args, Debug)]
pub struct Leave {
    /// Id of the node, such as n3, or its name or address
    #[arg(value_parser = names::node)]
    node: NodeRef,
    /// Only show what the command would do, and what prevents it
    #[arg(long)]
    dry_run: bool,
    /// Wait until it is done (the default)
    #[arg(long, overrides_with = "no_wait")]
    wait: bool,
    /// Return at once, while the cluster continues
    #[arg(long)]
    no_wait: bool,
    /// Longest time to wait
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = units::duration_ms)]
    wait_max: u64,
}

/// Runs `meridian node`.
///
/// # Errors
/// When the command is refused or the cluster gives no answer.
pub async fn run(command: &Command, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let remote = Remote::connect(options).await?;
    match command {
        Command::List => list(&remote, output).await,
        Command::Drain(args) => leave(&remote, args, v1::NodeStanding::Draining, output).await,
        Command::Decommission(args) => leave(&remote, args, v1::NodeStanding::Leaving, output).await,
        Command::Replace(args) => replace::run(args, &remote, output).await,
        Command::Resume { node } => {
            let node = node.find(&remote).await?;
            let reply = remote.admin().set_node_standing(node.id, v1::NodeStanding::Active, false).await?;
            if reply.standing() != v1::NodeStanding::Active {
                let message = format!(
                    "{node} is {} and cannot be resumed: another process has its address; start it again \
                     under another",
                    standing(reply.standing())
                );
                return Err(Error::new(ErrorKind::NodeRemoved, message).into());
            }
            report(&node, &reply, output)
        }
    }
}

fn memory_json(memory: v1::NodeMemory) -> Value {
    json!({
        "rows_bytes": memory.rows_bytes, "history_bytes": memory.history_bytes, "sessions_bytes": memory.sessions_bytes,
        "log_bytes": memory.log_bytes, "other_bytes": memory.other_bytes, "used_bytes": memory.used_bytes,
        "limit_bytes": Some(memory.limit_bytes).filter(|limit| *limit > 0),
    })
}

async fn list(remote: &Remote, output: &mut Output) -> Result<(), Failure> {
    let nodes = remote.nodes().await?;
    let has_names = nodes.iter().any(|status| status.node.as_ref().is_some_and(|node| !node.name.is_empty()));
    let progress = |node: &v1::Node| Some(format!("n{} {}", node.id, node.progress.as_ref()?.text));
    let remarks = Vec::from_iter(nodes.iter().filter_map(|status| progress(status.node.as_ref()?)));
    let nodes = nodes.into_iter().map(|status| (status.node.clone().unwrap_or_default(), status));
    match output.format {
        Format::Json => nodes.into_iter().try_for_each(|(node, status)| {
            let mut object = node_json(&node);
            object["replicas"] = status.replicas.into();
            object["leaders"] = status.leaders.into();
            object["round_trip_us"] = status.round_trip_us.into();
            object["release"] = Some(&*status.release).filter(|release| !release.is_empty()).into();
            object["memory"] = status.memory.map(memory_json).into();
            output.json(&object)
        }),
        Format::Plain => nodes.into_iter().try_for_each(|(node, _)| output.line(&node.address)),
        Format::Table => {
            let or_dash = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
            let line = |(node, status): (v1::Node, v1::NodeStatus)| {
                let mut line = vec![
                    format!("n{}", node.id),
                    node.address.clone(),
                    state(&node).to_owned(),
                    standing(node.standing()).to_owned(),
                    node.last_contact_ms.map_or_else(|| "never".to_owned(), |ms| format!("{ms} ms ago")),
                    status.replicas.to_string(),
                    status.leaders.to_string(),
                    or_dash(&status.release),
                    or_dash(&node.zone),
                    node.weight.to_string(),
                    status.round_trip_us.map_or_else(|| "-".to_owned(), |us| format!("{:.1} ms", us as f64 / 1e3)),
                ];
                if has_names {
                    line.insert(1, or_dash(&node.name));
                }
                line
            };
            let mut header = vec![
                "NODE",
                "ADDRESS",
                "STATE",
                "STANDING",
                "LAST CONTACT",
                "REPLICAS",
                "LEADERS",
                "RELEASE",
                "ZONE",
                "WEIGHT",
                "ROUND TRIP",
            ];
            if has_names {
                header.insert(1, "NAME");
            }
            let spare = ["WEIGHT", "LAST CONTACT", "ROUND TRIP", "LEADERS", "REPLICAS", "ZONE"];
            output.table_with_spare_columns(&header, nodes.map(line).collect(), &spare)?;
            remarks.iter().try_for_each(|remark| output.remark(remark))
        }
    }
}

fn state(node: &v1::Node) -> &'static str {
    match &node.progress {
        Some(progress) if progress.stage != Stage::CatchUp.name() => "starting",
        _ if node.alive => "alive",
        _ => "DOWN",
    }
}

/// Drains or removes a node, and waits until that is done. `target` is the standing that the command asks for.
async fn leave(remote: &Remote, args: &Leave, target: v1::NodeStanding, output: &mut Output) -> Result<(), Failure> {
    let node = args.node.find(remote).await?;
    let reply = match remote.admin().set_node_standing(node.id, target, args.dry_run).await {
        // The command was repeated after it was done, or because the first answer was lost.
        Err(error) if error.kind() == ErrorKind::NodeRemoved && target == v1::NodeStanding::Leaving => removed(),
        reply => reply?,
    };
    if args.dry_run {
        report(&node, &reply, output)?;
        return if output.format == Format::Table { output.line("nothing was changed") } else { Ok(()) };
    }
    if args.no_wait {
        return report(&node, &reply, output);
    }
    let reply = wait(remote, (&node, args.wait_max), target, reply).await?;
    if reply.standing() == v1::NodeStanding::Draining {
        check_may_stop(remote, &node).await?;
    }
    report(&node, &reply, output)
}

/// Fails if a drained node is needed. Another node may have failed since the drain was accepted, perhaps hours ago.
async fn check_may_stop(remote: &Remote, node: &Found) -> Result<(), Failure> {
    let deadline = Instant::now() + NEEDED_AFTER;
    loop {
        let reply = remote.admin().set_node_standing(node.id, v1::NodeStanding::Draining, true).await?;
        if reply.refused.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let message =
                format!("{node} is drained, but must not stop: {}", distinct_reasons(&reply.refused).join("; "));
            return Err(Error::new(ErrorKind::NodeNeeded, message).into());
        }
        sleep(POLL_EVERY).await;
    }
}

fn removed() -> v1::SetNodeStandingReply {
    v1::SetNodeStandingReply { standing: v1::NodeStanding::Removed.into(), ..Default::default() }
}

/// How far a drain or a decommission is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    Done,
    Waiting,
    /// Somebody else has cancelled it with `meridian node resume`.
    Cancelled,
}

/// A node that a command waits for. It tells a cancelled command from an answer that is only out of date.
struct Watched {
    /// The standing that the command asked for.
    target: v1::NodeStanding,
    /// Version of the first map that contains the command; 0 if the node was gone at once.
    since_version: u64,
}

impl Watched {
    /// Reads the progress from an answer.
    fn progress(&self, reply: &v1::SetNodeStandingReply) -> Progress {
        use v1::NodeStanding::{Active, Draining, Gone, Leaving, Removed, Unspecified};
        if reply.map_version < self.since_version {
            return Progress::Waiting;
        }

        match (self.target, reply.standing()) {
            (_, Removed | Gone) => Progress::Done,
            (Draining, Draining | Leaving) if reply.leaders == 0 && reply.waiting.is_empty() => Progress::Done,
            (Draining, Draining) | (_, Leaving) => Progress::Waiting,
            (_, Active | Draining | Unspecified) => Progress::Cancelled,
        }
    }
}

/// How much the node still has to hand over: leaderships to drain, replicas to leave.
fn remaining(reply: &v1::SetNodeStandingReply, target: v1::NodeStanding) -> u64 {
    if target == v1::NodeStanding::Draining { reply.leaders } else { reply.replicas }
}

/// Waits until the node has drained or left. `first` is the answer to the command itself.
async fn wait(
    remote: &Remote,
    (node, wait_max): (&Found, u64),
    target: v1::NodeStanding,
    first: v1::SetNodeStandingReply,
) -> Result<v1::SetNodeStandingReply, Failure> {
    let deadline = Instant::now() + Duration::from_millis(wait_max);
    let watched = Watched { target, since_version: first.map_version };
    let bar = progress_bar(remaining(&first, target), target);
    let (mut reply, mut answered_at) = (first, Instant::now());
    loop {
        let remaining = remaining(&reply, target);
        bar.set_position(bar.length().unwrap_or(remaining).saturating_sub(remaining));
        let waiting = distinct_reasons(&reply.waiting);
        bar.set_message(waiting.first().cloned().unwrap_or_default());
        match watched.progress(&reply) {
            Progress::Done => {
                bar.finish_and_clear();
                return Ok(reply);
            }
            Progress::Cancelled => {
                let message = format!("{node} is {} again: somebody cancelled this", standing(reply.standing()));
                return Err(Error::new(ErrorKind::NodeNeeded, message).into());
            }
            Progress::Waiting => {}
        }
        if Instant::now() >= deadline {
            let message = format!(
                "{node} still has {remaining} to hand over after {} s ({}); the cluster continues, and the same \
                 command waits again",
                wait_max / 1_000,
                waiting.join("; ")
            );
            return Err(Error::new(ErrorKind::DeadlineExceeded, message).into());
        }
        sleep(POLL_EVERY).await;
        match remote.admin().set_node_standing(node.id, target, true).await.map_err(Error::from) {
            Ok(next) => (reply, answered_at) = (next, Instant::now()),
            Err(error) if error.is_retryable() && answered_at.elapsed() < SILENCE_MAX => {}
            Err(mut error) => {
                error.message =
                    format!("{}; the cluster continues, and the same command waits again", error.message).into();
                return Err(error.into());
            }
        }
    }
}

fn progress_bar(total: u64, target: v1::NodeStanding) -> ProgressBar {
    let unit = if target == v1::NodeStanding::Draining { "leaderships handed over" } else { "replicas moved" };
    // `wide_msg` cuts the message off where the line of the terminal ends.
    let template = format!("{{bar:20}} {{pos}}/{{len}} {unit}, {{eta}} left  {{wide_msg}}");
    ProgressBar::new(total).with_style(ProgressStyle::with_template(&template).expect("the template is well-formed"))
}

/// What holds a node up: each reason once, with its partitions.
fn distinct_reasons(blockers: &[v1::NodeBlocker]) -> Vec<String> {
    reasons(blockers.iter().map(|blocker| (PartitionId(blocker.partition), blocker.why.as_str())))
}

fn report(node: &Found, reply: &v1::SetNodeStandingReply, output: &mut Output) -> Result<(), Failure> {
    let blockers = |blockers: &[v1::NodeBlocker]| -> Vec<Value> {
        blockers.iter().map(|blocker| json!({ "partition": blocker.partition, "why": blocker.why })).collect()
    };
    let standing = standing(reply.standing());
    match output.format {
        Format::Json => output.json(&json!({
            "node": node.id,
            "address": node.address,
            "standing": standing,
            "changed": reply.changed,
            "replicas": reply.replicas,
            "leaders": reply.leaders,
            "refused": blockers(&reply.refused),
            "waiting": blockers(&reply.waiting),
        })),
        Format::Plain => output.line(standing),
        Format::Table => {
            let (replicas, leaders) = (reply.replicas, reply.leaders);
            output.sentence(&format!(
                "{node} is {standing}: it has {} and leads {}",
                counted(replicas, "replica"),
                counted(leaders, "partition")
            ))?;
            for reason in distinct_reasons(&reply.refused) {
                output.sentence(&format!("refused: {reason}"))?;
            }
            for reason in distinct_reasons(&reply.waiting) {
                output.sentence(&format!("waiting for {reason}"))?;
            }
            if reply.standing() == v1::NodeStanding::Removed {
                output.sentence("its process can be stopped and its data directory deleted")?;
            }
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(standing: v1::NodeStanding, leaders: u64, map_version: u64) -> v1::SetNodeStandingReply {
        v1::SetNodeStandingReply { standing: standing.into(), leaders, map_version, ..Default::default() }
    }

    #[test]
    fn an_answer_from_an_old_map_does_not_mean_that_a_command_was_cancelled() {
        use v1::NodeStanding::{Active, Draining, Leaving, Removed};
        let watch = |target, since_version| Watched { target, since_version };
        let leaving = watch(Leaving, 7);
        assert_eq!(leaving.progress(&reply(Active, 0, 6)), Progress::Waiting, "from before the command");
        assert_eq!(leaving.progress(&reply(Leaving, 0, 7)), Progress::Waiting);
        assert_eq!(leaving.progress(&reply(Removed, 0, 9)), Progress::Done);
        assert_eq!(leaving.progress(&reply(Active, 0, 9)), Progress::Cancelled);
        let draining = watch(Draining, 7);
        assert_eq!(draining.progress(&reply(Active, 0, 6)), Progress::Waiting, "it may lead something by now");
        assert_eq!(draining.progress(&reply(Draining, 2, 7)), Progress::Waiting);
        assert_eq!(draining.progress(&reply(Draining, 0, 7)), Progress::Done);
        let unsure = v1::NodeBlocker { partition: 3, why: "its leader is not known yet".into() };
        let unsure = v1::SetNodeStandingReply { waiting: vec![unsure], ..reply(Draining, 0, 7) };
        assert_eq!(draining.progress(&unsure), Progress::Waiting);
    }
}
