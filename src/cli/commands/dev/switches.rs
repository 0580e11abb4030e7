//! Kills and restarts the nodes of `meridian dev`, when somebody asks for that on the keyboard, in the web console or by a pipe.

use super::piped;
use crate::output::print_message;
use meridian_server::dev::{DevCluster, Switch};
use rustix::{io::ioctl_fionread, process::getpgrp, termios::tcgetpgrp};
use std::{
    fs::File,
    future::pending,
    io::{self, IsTerminal as _},
    os::fd::AsFd as _,
};
use tokio::{net::unix::pipe::Receiver, sync::mpsc};

/// Whether somebody can type here. A program that has started this one keeps its terminal.
pub(crate) fn has_keyboard() -> bool {
    io::stdout().is_terminal() && tcgetpgrp(io::stdin()).is_ok_and(|group| group == getpgrp())
}

/// Serves requests for ever. `has_console` is false if the console may have users who must not kill nodes.
pub(crate) async fn serve(cluster: &mut DevCluster, has_console: bool, has_disk: bool) {
    let (switches, mut asked) = mpsc::channel(4);
    let mut commands = piped::commands();
    let terminal = || Receiver::from_file_unchecked(File::from(io::stdin().as_fd().try_clone_to_owned()?));
    let mut terminal = has_keyboard().then(terminal).and_then(Result::ok);
    let addresses = cluster.addresses();
    // Nodes join in any order. People know them by their ids.
    let mut ids = vec![0; addresses.len()];
    loop {
        for (index, id) in ids.iter_mut().enumerate() {
            *id = cluster.node(index).and_then(|handle| handle.node()).map_or(*id, |node| node.id().0);
        }
        if has_console {
            cluster.offer_switches(&switches);
        }
        let (index, runs) = tokio::select! {
            Some(Switch { address, runs }) = asked.recv() => (addresses.iter().position(|known| *known == address), Some(runs)),
            Some(command) = commands.recv() => {
                piped::answer(cluster, &command).await;
                continue;
            }
            line = typed(terminal.as_ref()) => {
                let Ok(line) = line else {
                    terminal = None;
                    continue;
                };
                let number = line.trim().trim_start_matches('n').parse().ok();
                (ids.iter().position(|id| Some(*id) == number), None)
            }
        };
        match index {
            Some(index) if runs != Some(cluster.node(index).is_some()) => {
                flip(cluster, index, ids[index], has_disk).await
            }
            Some(_) => {}
            None => print_message(&format!(
                "type a number from 1 to {} and Enter to kill or restart that node",
                addresses.len()
            )),
        }
    }
}

async fn flip(cluster: &mut DevCluster, index: usize, number: u64, has_disk: bool) {
    let addresses = cluster.addresses();
    let node = format!("n{number} at {}", addresses[index]);
    if cluster.node(index).is_none() {
        return match cluster.restart(index).await {
            Ok(()) => print_message(&format!("restarted {node}")),
            Err(error) => print_message(&format!("{node} does not start: {error}")),
        };
    }
    let running = (0..addresses.len()).filter(|index| cluster.node(*index).is_some()).count();
    if !has_disk && running < addresses.len() {
        print_message(
            "the rows are only in memory: with two nodes killed, some may be lost for good; --data DIR keeps them",
        );
    }
    cluster.kill(index);
    print_message(&format!("killed {node}; {number} and Enter restarts it"));
}

/// The next line of the terminal. In the background it reads nothing, because the system would stop the process for that.
async fn typed(terminal: Option<&Receiver>) -> io::Result<String> {
    let Some(terminal) = terminal else { return pending().await };
    loop {
        terminal.readable().await?;
        let mut line = [0; 256];
        let read = terminal.try_io(|| {
            let has_line = ioctl_fionread(terminal)? > 0 && has_keyboard();
            if has_line { Ok(rustix::io::read(terminal, &mut line)?) } else { Err(io::ErrorKind::WouldBlock.into()) }
        });
        match read {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            read => return Ok(String::from_utf8_lossy(&line[..read?]).into_owned()),
        }
    }
}
