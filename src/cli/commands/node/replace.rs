//! `meridian node replace`: replaces a dead node by a new process at its address.

use crate::{
    failure::Failure,
    names::{self, NodeRef},
    options::Format,
    output::{Output, views::standing},
    remote::Remote,
};
use clap::Args;
use meridian_base::words::counted;
use meridian_env::Clock;
use meridian_node::identity::{DataDir, DataDirError};
use meridian_proto::v1;
use serde_json::json;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Which node to replace.
#[derive(Args, Debug)]
pub struct Replace {
    /// Id of the node, such as n3, or its name or address
    #[arg(value_parser = names::node)]
    node: NodeRef,
    /// Only show whether the node can be replaced, and if not, why
    #[arg(long)]
    dry_run: bool,
    /// The damaged data directory of that node, on this machine: its files are moved aside, so that the node can start there again
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

/// How long the command waits for the data directory. A supervisor may be starting the damaged node again and again.
const IN_USE_MAX: Duration = Duration::from_secs(10);
const IN_USE_PAUSE: Duration = Duration::from_millis(100);

/// Runs `meridian node replace`.
///
/// # Errors
/// When the node cannot be replaced, or the cluster gives no answer.
pub async fn run(args: &Replace, remote: &Remote, output: &mut Output) -> Result<(), Failure> {
    let (node, dry_run) = (args.node.id(remote).await?, args.dry_run);
    let data = match &args.data {
        Some(path) => Some(lock_directory(path, node, remote).await?),
        None => None,
    };
    let reply = remote.admin().replace_node(node, dry_run).await?;
    if let Some(data) = data.filter(|_| !dry_run) {
        let path = data.path().display().to_string();
        data.move_aside(meridian_env::SystemClock.wall_ms()).map_err(|error| anyhow::anyhow!("{error}"))?;
        if output.format == Format::Table {
            output.sentence(&format!(
                "n{node} is removed for good, and its files are in the folders named `damaged` below {path}"
            ))?;
            return output
                .sentence("next: start the node again, with other nodes in `join`; it gets its replicas from them");
        }
    }
    match output.format {
        Format::Json => output.json(&json!({
            "node": node,
            "standing": standing(reply.standing()),
            "changed": reply.changed,
            "address": reply.address,
            "replicas": reply.replicas,
            "successor": (reply.successor != 0).then_some(reply.successor),
            "refused": reply.refused.iter().map(|blocker| json!({ "partition": blocker.partition, "why": blocker.why }))
                .collect::<Vec<_>>(),
        })),
        Format::Plain => output.line(&reply.address),
        Format::Table => sentences(node, dry_run, &reply).iter().try_for_each(|text| output.sentence(text)),
    }
}

/// Locks the data directory of a stopped node. Refuses that of another node.
async fn lock_directory(path: &Path, node: u64, remote: &Remote) -> Result<DataDir, Failure> {
    let wrong = || {
        Failure::Usage(format!("error: {} is not the data directory of n{node}; nothing was changed", path.display()))
    };
    if !path.join("identity.json").try_exists()? {
        return Err(wrong());
    }
    let until = Instant::now() + IN_USE_MAX;
    let data = loop {
        match DataDir::open(path) {
            Err(DataDirError::InUse(_)) if Instant::now() < until => sleep(IN_USE_PAUSE).await,
            opened => break opened.map_err(|error| anyhow::anyhow!("{error}"))?,
        }
    };
    let cluster_id = Some(remote.cluster_status().await?.cluster_id);
    match data.identity() {
        Ok(Some(identity)) if identity.cluster_id == cluster_id && identity.node.is_some_and(|id| id.0 == node) => {
            Ok(data)
        }
        Err(DataDirError::Damaged { .. }) => Ok(data),
        _ => Err(wrong()),
    }
}

/// What was done and what to do next, for people.
fn sentences(node: u64, dry_run: bool, reply: &v1::ReplaceNodeReply) -> Vec<String> {
    let v1::ReplaceNodeReply { address, replicas, successor, .. } = reply;
    let is_present = !matches!(reply.standing(), v1::NodeStanding::Gone | v1::NodeStanding::Removed);
    if !is_present {
        return vec![match successor {
            0 if address.is_empty() => format!("n{node} no longer belongs to the cluster"),
            0 => format!("n{node} no longer belongs to the cluster; any process may start at {address}"),
            successor => format!("n{node} was replaced by n{successor} at {address}"),
        }];
    }
    let partition = |id| if id == 0 { "the placement driver".to_owned() } else { format!("p{id}") };
    let refused =
        reply.refused.iter().map(|blocker| format!("refused: {}: {}", partition(blocker.partition), blocker.why));
    let mut lines: Vec<String> = refused.collect();
    match (dry_run, lines.is_empty()) {
        (true, true) => lines.push(format!(
            "n{node} at {address} can be replaced: its {} can be rebuilt from others; nothing was changed",
            counted(replicas, "replica")
        )),
        (true, false) => lines.push("nothing was changed".to_owned()),
        (false, _) => lines.extend([
            format!("n{node} at {address} is removed for good, and its old data directory can no longer be used"),
            format!(
                "next: start a node at {address} with an empty data directory; it gets the {} of \
                 n{node}",
                counted(replicas, "replica")
            ),
        ]),
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_says_what_was_done_and_what_to_do_next() {
        let reply = |standing: v1::NodeStanding, successor| v1::ReplaceNodeReply {
            standing: standing.into(),
            address: "h3:7170".to_owned(),
            replicas: 2,
            successor,
            ..Default::default()
        };
        let printed = |dry_run, reply: &v1::ReplaceNodeReply| sentences(3, dry_run, reply).join("\n");
        let active = reply(v1::NodeStanding::Active, 0);
        assert!(
            printed(true, &active).contains("can be replaced")
                && printed(true, &active).contains("nothing was changed")
        );
        assert!(printed(false, &active).contains("start a node at h3:7170 with an empty data directory"));
        assert_eq!(printed(false, &reply(v1::NodeStanding::Gone, 4)), "n3 was replaced by n4 at h3:7170");
        let blocker = v1::NodeBlocker { partition: 7, why: "its only replica".to_owned() };
        let refused = v1::ReplaceNodeReply { refused: vec![blocker], ..active };
        assert_eq!(printed(true, &refused), "refused: p7: its only replica\nnothing was changed");
    }
}
