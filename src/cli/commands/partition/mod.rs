//! `meridian partition`: lists, explains, splits and merges partitions. `recover` has the command of that name.

pub mod recover;

use crate::{
    failure::Failure,
    names::{Names, check_keyspace, keyspace_of, partition_id},
    options::{Format, Options},
    output::{
        Output,
        partition_table::{Listed, holds, load_columns, load_json, print_all, print_partitions},
    },
    remote::{Remote, kind_of},
    text::KeyText,
};
use bytes::Bytes;
use clap::{Args, Subcommand};
use indicatif::HumanDuration;
use meridian_base::error::{Error, ErrorKind};
use meridian_base::words::counted;
use meridian_env::{Clock as _, SystemClock};
use meridian_proto::v1;
use recover::Recover;
use serde_json::{Value, json};
use std::{ffi::OsString, os::unix::ffi::OsStrExt as _, time::Duration};

/// Commands about partitions.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// List the partitions of a keyspace in key order, with their sizes and their loads of the last half minute
    List(List),
    /// Explain the state of a partition: what it waits for, and what the cluster decided about it and why
    Why(Why),
    /// Split a partition in two while it is in use
    Split(Split),
    /// Merge two neighbouring partitions while they are in use
    Merge(Merge),
    /// Recover a partition that has lost its majority for good, from one remaining replica; may lose rows
    Recover(Recover),
    /// Show the partition that holds a key
    Show {
        /// Key to look up
        #[arg(allow_negative_numbers = true)]
        key: OsString,
    },
}

/// Which partitions to list.
#[derive(Args, Debug)]
pub struct List {
    /// List the partitions of every keyspace
    #[arg(long)]
    all: bool,
}

/// Which partition to explain.
#[derive(Args, Debug)]
pub struct Why {
    /// Id of the partition, such as p7
    #[arg(value_parser = partition_id)]
    partition: u64,
}

/// Which partition to split, and where.
#[derive(Args, Debug)]
pub struct Split {
    /// Id of the partition, such as p7; without it, the partition that holds the key given with --at
    #[arg(value_parser = partition_id, required_unless_present = "at")]
    partition: Option<u64>,
    /// First key of the new partition; without it, the partition is split in the middle of its rows
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    at: Option<OsString>,
}

/// Which partitions to merge.
#[derive(Args, Debug)]
pub struct Merge {
    /// Id of one of the two partitions, such as p7
    #[arg(value_parser = partition_id)]
    partition: u64,
    /// Id of the other partition, a neighbour on either side; without it, the next partition in key order
    #[arg(long, value_name = "ID", value_parser = partition_id)]
    with: Option<u64>,
}

/// Runs `meridian partition`.
///
/// # Errors
/// When the cluster gives no answer or refuses the command.
pub async fn run(command: &Command, options: &Options, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::Why(args) => return why(args, options, output).await,
        Command::Split(args) => return split(args, options, output).await,
        Command::Merge(args) => return merge(args, options, output).await,
        Command::Recover(args) => return recover::run(args, options, output).await,
        Command::List(List { all: true }) => return list_all(options, output).await,
        Command::List(_) | Command::Show { .. } => {}
    }
    let remote = Remote::connect(options).await?;
    let reply = remote.keyspace(&options.keyspace).await?;
    let settings = reply.keyspace.unwrap_or_default();
    let mut names = Names::default();
    let partitions = match command {
        Command::Show { key } => {
            if output.format == Format::Table {
                names = Names::ask(&remote).await;
            }
            let keys = KeyText { kind: kind_of(&settings), hex: options.hex };
            let key = keys.parse(key.as_bytes())?;
            reply.partitions.into_iter().filter(|partition| holds(&settings, partition, &key)).collect()
        }
        _ => reply.partitions,
    };
    print_partitions(&settings, &partitions, (&reply.statuses, &names), output)
}

/// Prints the partitions of every keyspace.
async fn list_all(options: &Options, output: &mut Output) -> Result<(), Failure> {
    if options.given.keyspace {
        return Err(Failure::Usage("error: --all lists every keyspace; leave out --keyspace".to_owned()));
    }
    let remote = Remote::connect(options).await?;
    let mut found = Vec::new();
    for keyspace in remote.keyspaces().await? {
        match remote.keyspace(&keyspace.name).await {
            Ok(reply) => found.push((keyspace, reply)),
            // It was dropped meanwhile.
            Err(error) if error.kind() == ErrorKind::KeyspaceUnknown => {}
            Err(error) => return Err(error.into()),
        }
    }
    let listed = found.iter().map(|(keyspace, reply)| {
        let v1::GetKeyspaceReply { partitions, statuses, .. } = reply;
        Listed { keyspace, partitions, statuses }
    });
    print_all(&listed.collect::<Vec<_>>(), &Names::default(), output)
}

/// Prints the state of a partition, what it waits for, and the decisions about it.
async fn why(args: &Why, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let remote = Remote::connect(options).await?;
    let reply = remote.explain_partition(args.partition).await.map_err(|error| match error.kind() {
        // There is no such partition. The other commands about partitions report that as a wrong argument, too.
        ErrorKind::WrongPartition => Error::field("partition", error.message),
        _ => error,
    })?;
    check_keyspace(options, args.partition, &reply.keyspace)?;
    let status = reply.status.clone().unwrap_or_default();
    match output.format {
        Format::Json => output.json(&json!({
            "partition": args.partition,
            "keyspace": reply.keyspace,
            "state": status.state,
            "load": load_json(status.load),
            "findings": reply.findings,
            "decisions": reply.decisions.iter().map(decision_json).collect::<Vec<_>>(),
            "driver_answered": reply.driver_answered,
        })),
        Format::Plain => reply.findings.iter().try_for_each(|finding| output.line(finding)),
        Format::Table => {
            let partition = reply.partition.clone().unwrap_or_default();
            let names = Names::ask(&remote).await;
            let nodes: Vec<String> = partition.replicas.iter().map(|replica| names.label(replica.node)).collect();
            let [size, rows, reads, writes] = load_columns(status.load);
            output.pairs(&[
                ("partition", format!("p{} of {}", args.partition, reply.keyspace)),
                ("state", status.state),
                ("leader", if partition.leader == 0 { "none".to_owned() } else { names.label(partition.leader) }),
                ("nodes", nodes.join(" ")),
                ("size", format!("{size} in {}", counted(rows, "row"))),
                ("load", format!("{reads} reads/s, {writes} writes/s")),
            ])?;
            reply
                .findings
                .iter()
                .try_for_each(|finding| output.sentence(&format!("finding: {}", names.annotate(finding))))?;
            reply.decisions.iter().try_for_each(|decision| {
                let v1::Decision { unix_ms, what, why, result, times } = decision;
                let times = if *times > 1 { format!(" ({times} times)") } else { String::new() };
                let age = HumanDuration(Duration::from_millis(SystemClock.wall_ms().saturating_sub(*unix_ms)));
                let decision = format!("{what}, because {why}: {result}{times}");
                output.sentence(&format!("decision {age} ago: {}", names.annotate(&decision)))
            })?;
            if reply.driver_answered { Ok(()) } else { output.line("the placement driver gave no answer") }
        }
    }
}

fn decision_json(decision: &v1::Decision) -> Value {
    json!({
        "unix_ms": decision.unix_ms, "what": decision.what, "why": decision.why, "result": decision.result,
        "times": decision.times,
    })
}

async fn split(args: &Split, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let remote = Remote::connect(options).await?;
    let mut options = options.clone();
    // The key given with --at belongs to the keyspace of the partition, whatever --keyspace is by default.
    if let Some(partition) = args.partition.filter(|id| *id != 0)
        && let Some(keyspace) = keyspace_of(&remote, &options, partition).await?
    {
        options.keyspace = keyspace;
    }
    let at = match &args.at {
        Some(key) => remote.key_text(&options).await?.parse(key.as_bytes())?,
        None => Bytes::new(),
    };
    let partition = args.partition.unwrap_or(0);
    let request = v1::SplitPartitionRequest { keyspace: options.keyspace, partition, at };
    let reply = remote.admin().split_partition(request).await?;
    match output.format {
        Format::Json => output.json(&json!({ "partition": reply.partition, "child": reply.child })),
        Format::Plain => output.line(&reply.child.to_string()),
        Format::Table => {
            output.line(&format!("split p{}: the new partition p{} has the upper half", reply.partition, reply.child))
        }
    }
}

async fn merge(args: &Merge, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let remote = Remote::connect(options).await?;
    if options.given.keyspace {
        keyspace_of(&remote, options, args.partition).await?;
    }
    let reply = remote.admin().merge_partition(args.partition, args.with.unwrap_or(0)).await?;
    match output.format {
        Format::Json => output.json(&json!({ "partition": reply.partition, "absorbed": reply.absorbed })),
        Format::Plain => output.line(&reply.partition.to_string()),
        Format::Table => output.line(&format!("merged p{} into p{}", reply.absorbed, reply.partition)),
    }
}
