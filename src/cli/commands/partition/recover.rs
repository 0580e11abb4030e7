//! `meridian partition recover`: recovers a partition that has lost its majority for good.

use crate::{
    commands::backup::connection_options,
    failure::Failure,
    names::{self, NodeRef, keyspace_of, partition_id},
    options::{Format, Options},
    output::Output,
    remote::Remote,
};
use clap::Args;
use meridian_proto::v1;
use serde_json::json;

/// Which partition to recover, and from which replica.
#[derive(Args, Debug)]
pub struct Recover {
    /// Id of the partition, such as p7
    #[arg(value_parser = partition_id)]
    partition: u64,
    /// Recover the partition; without this flag, the command only says what it would do and what may be lost
    #[arg(long)]
    accept_data_loss: bool,
    /// Node whose replica to recover from; by default the one with the longest log
    #[arg(long, value_name = "NODE", value_parser = names::node)]
    from: Option<NodeRef>,
}

/// Runs `meridian partition recover`.
///
/// # Errors
/// A usage error without `--accept-data-loss`, because nothing was changed, or an error of the cluster.
pub async fn run(args: &Recover, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let Recover { partition, accept_data_loss, .. } = *args;
    let remote = Remote::connect(options).await?;
    if options.given.keyspace {
        keyspace_of(&remote, options, partition).await?;
    }
    let from = match &args.from {
        Some(node) => node.id(&remote).await?,
        None => 0,
    };
    let request = v1::RecoverPartitionRequest { partition, accept_data_loss, from };
    let mut reply = remote.admin().recover_partition(request).await?;
    reply.restore_commands.iter_mut().for_each(|command| *command += &connection_options(options));
    match output.format {
        Format::Json => output.json(&json!({
            "partition": partition,
            "recovered": reply.recovered,
            "survivor": reply.survivor,
            "begins_empty": reply.begins_empty,
            "replicas": reply.replicas.iter().map(replica_json).collect::<Vec<_>>(),
            "losses": reply.losses,
            "restore_commands": reply.restore_commands,
        }))?,
        Format::Plain => output.line(&reply.survivor.to_string())?,
        Format::Table => {
            let header = ["REPLICA", "NODE", "STATE", "LAST ENTRY", "TERM", "APPLIED"];
            output.table(&header, reply.replicas.iter().map(row).collect())?;
            reply.losses.iter().try_for_each(|loss| output.sentence(&format!("loss: {loss}")))?;
            for command in &reply.restore_commands {
                output.sentence(
                    "a backup may still have these writes; after the recovery, this command gets its rows:",
                )?;
                output.line(&format!("  {command}"))?;
            }
        }
    }

    let source = if reply.begins_empty { "without any rows".to_owned() } else { format!("from n{}", reply.survivor) };
    if !reply.recovered {
        return Err(Failure::Usage(format!(
            "nothing was changed; to recover p{partition} {source} and accept these losses, add --accept-data-loss"
        )));
    }

    let is_closed = reply.begins_empty && !reply.restore_commands.is_empty();
    let next = if is_closed {
        "it refuses calls until they are restored"
    } else {
        "its other replicas are rebuilt automatically"
    };
    match output.format {
        Format::Table => output.sentence(&format!(
            "recovered p{partition} {source}; {next}, and `meridian partition why p{partition}` shows what was done"
        )),
        Format::Json | Format::Plain => Ok(()),
    }
}

fn row(replica: &v1::SurveyedReplica) -> Vec<String> {
    let state = match (replica.runs, replica.silence_ms) {
        (true, _) => "running".to_owned(),
        (false, Some(0)) => "not running".to_owned(),
        (false, Some(ms)) => format!("silent for {} s", ms / 1_000),
        (false, None) => "never in contact".to_owned(),
    };
    let number = |number: u64| if replica.runs { number.to_string() } else { "-".to_owned() };
    vec![
        format!("r{}", replica.replica),
        format!("n{}", replica.node),
        state,
        number(replica.last_index),
        number(replica.last_term),
        number(replica.applied),
    ]
}

fn replica_json(replica: &v1::SurveyedReplica) -> serde_json::Value {
    json!({
        "replica": replica.replica, "node": replica.node, "runs": replica.runs, "last_term": replica.last_term,
        "last_index": replica.last_index, "applied": replica.applied, "silence_ms": replica.silence_ms,
    })
}
