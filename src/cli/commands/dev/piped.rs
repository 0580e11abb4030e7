//! The commands with which the libraries' test clusters kill and start nodes.
//!
//! A line of standard input is `kill N` or `start N`, where N is an index of the endpoints. The answer is a line of standard
//! output: `ok`, or why the command has failed.

use crate::output::announce;
use meridian_server::dev::DevCluster;
use std::{io, thread};
use tokio::sync::mpsc;

/// Turns the commands on. It is no flag, because only the test clusters of the libraries use it.
const VARIABLE: &str = "MERIDIAN_DEV_COMMANDS";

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
    let nodes = cluster.addresses().len();
    let (verb, number) = command.split_once(' ').unwrap_or_default();
    let index = number.parse::<usize>().ok().filter(|index| *index < nodes);
    let index = index.ok_or_else(|| format!("name a node from 0 to {}", nodes - 1))?;

    match verb {
        "kill" => cluster.kill(index),
        "start" if cluster.node(index).is_some() => {}
        "start" => cluster.restart(index).await.map_err(|error| error.to_string())?,
        _ => return Err("the commands are kill and start".to_owned()),
    }

    // A node without a disk returns empty. It must have its rows again before the test kills the next one.
    if (0..nodes).all(|index| cluster.node(index).is_some()) {
        cluster.healthy().await.map_err(|error| error.to_string())?;
    }
    Ok(())
}
