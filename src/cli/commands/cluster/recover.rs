//! `meridian cluster recover`: lets the cluster continue from the only node that is left.

use crate::{
    commands::backup::connection_options,
    failure::Failure,
    options::{Format, Options},
    output::{Output, print_message},
};
use clap::Args;
use indicatif::HumanCount;
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_client::Admin;
use meridian_proto::v1;
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time limit of one request. The node first waits until the others have been silent for some seconds.
const REQUEST_DEADLINE: Duration = Duration::from_secs(20);
/// How long the command waits for the node, which reads and writes all its rows.
const RECOVERED_WITHIN: Duration = Duration::from_secs(3_600);
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Whether to recover, or only to look.
#[derive(Args, Debug)]
pub struct Recover {
    /// Recover the cluster; without this flag, the command only says what it would keep and what may be lost
    #[arg(long)]
    accept_data_loss: bool,
    /// Only say what would be kept and what may be lost, and end with exit code 0
    #[arg(long, conflicts_with = "accept_data_loss")]
    dry_run: bool,
    /// Raise the revision of each store of etcd's API by this much; it must pass all that clients have seen
    #[arg(long, value_name = "REVISIONS", value_parser = clap::value_parser!(u64).range(1..1 << 52))]
    revision_jump: Option<u64>,
}

/// Runs `meridian cluster recover`.
///
/// # Errors
/// A usage error without a flag, because nothing was changed, or an error of the cluster.
pub async fn run(args: &Recover, options: &Options, output: &mut Output) -> Result<(), Failure> {
    // A node that waits for a quorum to raise an old feature level sends no map, so the command does not wait for one.
    let admin = options.client().dial().await?.admin().within(REQUEST_DEADLINE);
    let mut reply = admin.recover_cluster(v1::RecoverClusterRequest::default()).await?;
    if args.accept_data_loss {
        print_message(&format!("n{} stops, rewrites its replicas, and starts again", reply.survivor));
        let done = recover(&admin, reply.map_version, args.revision_jump).await?;
        // Only the survivor knows the details. A node that has just joined it may have answered.
        reply = if done.survivor == 0 { v1::RecoverClusterReply { recovered: true, ..reply } } else { done };
    }
    reply.restore_commands.iter_mut().for_each(|command| *command += &connection_options(options));
    print(&reply, output)?;
    if !reply.recovered && !args.dry_run {
        let next = "if the other nodes never come back, repeat the command with --accept-data-loss";
        return Err(Failure::Usage(format!("nothing was changed: {next}")));
    }
    Ok(())
}

/// Asks for the recovery again and again, until it is done or has failed.
async fn recover(
    admin: &Admin,
    map_version: u64,
    revision_jump: Option<u64>,
) -> Result<v1::RecoverClusterReply, Error> {
    let until = Instant::now() + RECOVERED_WITHIN;
    while Instant::now() < until {
        match admin
            .recover_cluster(v1::RecoverClusterRequest { accept_data_loss: true, map_version, revision_jump })
            .await
            .map_err(Error::from)
        {
            Ok(reply) if reply.recovered => return Ok(reply),
            Err(error) if !error.is_retryable() && error.kind() != ErrorKind::DeadlineExceeded => return Err(error),
            _ => sleep(ASK_EVERY).await,
        }
    }
    let error = Error::new(ErrorKind::DeadlineExceeded, "the node has not finished the recovery within an hour");
    Err(error.outcome(Outcome::Unknown).with("next", "look at the log of the node"))
}

fn print(reply: &v1::RecoverClusterReply, output: &mut Output) -> Result<(), Failure> {
    let v1::RecoverClusterReply { recovered, survivor, address, keyspaces, users, losses, restore_commands, .. } =
        reply;
    match output.format {
        Format::Json => {
            let kept =
                |kept: &v1::KeptKeyspace| json!({ "keyspace": kept.name, "rows": kept.rows, "whole": kept.is_whole });
            output.json(&json!({
                "recovered": recovered, "survivor": survivor, "address": address, "users": users, "losses": losses,
                "keyspaces": keyspaces.iter().map(kept).collect::<Vec<_>>(), "restore_commands": restore_commands,
            }))
        }
        Format::Plain => output.line(&survivor.to_string()),
        Format::Table => {
            let row = |kept: &v1::KeptKeyspace| {
                let partitions = if kept.is_whole { "all" } else { "NOT ALL" };
                vec![kept.name.clone(), HumanCount(kept.rows).to_string(), partitions.to_owned()]
            };
            output.table(&["KEYSPACE", "ROWS KEPT", "PARTITIONS KEPT"], keyspaces.iter().map(row).collect())?;
            output.sentence(&format!("users kept, with their tokens: {users}"))?;
            losses.iter().try_for_each(|loss| output.sentence(&format!("loss: {loss}")))?;
            if !restore_commands.is_empty() {
                output.sentence("after the recovery, these commands bring the lost partitions back from a backup:")?;
                restore_commands.iter().try_for_each(|command| output.line(&format!("  {command}")))?;
            }
            if !recovered {
                return output.sentence(&format!("the cluster can continue from n{survivor} at {address}"));
            }
            output.sentence(&format!("the cluster runs again on n{survivor}, which has the only copy of all rows"))?;
            output.sentence(&format!("next: start new nodes with empty data directories and --join {address}"))
        }
    }
}
