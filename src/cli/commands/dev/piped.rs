//! The commands with which the libraries' test clusters kill and start nodes, and split keyspaces.
//!
//! A line of standard input is `kill N` or `start N`, where N is an index of the endpoints. Or it is `split KEYSPACE KEY`,
//! both in hexadecimal. The answer is a line of standard output: `ok`, or why the command has failed.

use crate::{output::announce, text::bytes_of_argument};
use meridian_client::Client;
use meridian_proto::v1;
use meridian_server::dev::DevCluster;
use std::{io, thread, time::Duration};
use tokio::sync::mpsc;

/// Turns the commands on. It is no flag, because only the test clusters of the libraries use it.
const VARIABLE: &str = "MERIDIAN_DEV_COMMANDS";
/// The test clusters wait a minute for an answer.
const SPLIT_DEADLINE: Duration = Duration::from_secs(50);

/// The lines of standard input, or none if the commands are off.
pub(super) fn commands() -> mpsc::Receiver<String> {
    let (sender, commands) = mpsc::channel(1);
    if std::env::var_os(VARIABLE).is_some() {
        thread::spawn(move || {
            io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line))
        });
    }
    commands
}

pub(super) async fn answer(cluster: &mut DevCluster, command: &str) {
    match execute(cluster, command).await {
        Ok(()) => announce("ok\n"),
        Err(why) => announce(&format!("{command}: {}\n", why.replace('\n', " "))),
    }
}

async fn execute(cluster: &mut DevCluster, command: &str) -> Result<(), String> {
    let (verb, arguments) = command.split_once(' ').unwrap_or_default();
    if verb == "split" {
        return split(cluster.addresses(), arguments).await.map_err(|error| error.to_string());
    }

    let nodes = cluster.addresses().len();
    let index = arguments.parse::<usize>().ok().filter(|index| *index < nodes);
    let index = index.ok_or_else(|| format!("name a node from 0 to {}", nodes - 1))?;

    match verb {
        "kill" => cluster.kill(index),
        "start" if cluster.node(index).is_some() => {}
        "start" => cluster.restart(index).await.map_err(|error| error.to_string())?,
        _ => return Err("the commands are kill, start and split".to_owned()),
    }

    // A node without a disk returns empty. It must have its rows again before the test kills the next one.
    if (0..nodes).all(|index| cluster.node(index).is_some()) {
        cluster.healthy().await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

async fn split(addresses: Vec<String>, arguments: &str) -> anyhow::Result<()> {
    let (keyspace, at) = arguments.split_once(' ').unwrap_or((arguments, ""));
    let keyspace = String::from_utf8(bytes_of_argument(keyspace.as_bytes(), true)?.into())?;
    let at = bytes_of_argument(at.as_bytes(), true)?;

    let client = Client::builder(addresses).deadline(SPLIT_DEADLINE).connect().await?;
    client.admin().split_partition(v1::SplitPartitionRequest { keyspace, partition: 0, at }).await?;
    Ok(())
}
