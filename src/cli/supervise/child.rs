//! Runs a command for as long as a lock or a lease lasts: the process that the user has started.
//!
//! The command has to end before somebody else gets the lock, even if this process is killed. So this one does not hold the
//! lock itself. It starts another process, the [keeper](super::keeper), and stands for the command: it passes signals on,
//! and returns the exit code.
//!
//! ```text
//! meridian lock report -- make report    the process that the user has started
//! └── lock-keeper …                      holds the lock
//!     └── make report                    the command
//! ```
//!
//! | killed | who ends the command |
//! |---|---|
//! | the first process | the keeper. Then it releases the lock |
//! | the keeper | the first process, at once. The lease lasts longer than that |

use super::{family::Family, keeper};
use crate::{
    failure::{self, Failure},
    options::Options,
    output::print_message,
    signals::{Signals, exit_code},
};
use anyhow::Context as _;
use rustix::{
    process::{Pid, Signal, getpgid, getpgrp, getpid, kill_process},
    termios::tcgetpgrp,
};
use std::{
    ffi::{OsStr, OsString},
    future::ready,
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    path::PathBuf,
    process::{Command, ExitStatus},
};

/// Runs a keeper with the command line `words`, and returns when it has ended.
///
/// # Errors
/// [`Failure::Command`] with the exit code of the keeper if that is not 0. The keeper has printed what is wrong.
pub(crate) async fn run(words: Vec<OsString>, options: &Options) -> Result<(), Failure> {
    let (mut signals, mut family) = (Signals::listen(options)?, Family::new()?);
    let mut keeper = Command::new(program()?);
    keeper.arg0(keeper::NAME).args(arguments_of(options)).args(words);
    let mut keeper = keeper.spawn().context("cannot start the process that keeps the lease").map_err(Failure::Other)?;
    let id = Pid::from_child(&keeper);
    let status = loop {
        // The id belongs to the keeper until this returns its status.
        if let Some(status) = keeper.try_wait()? {
            break status;
        }
        tokio::select! {
            () = family.changed() => {}
            signal = signals.next() => {
                if !comes_from_terminal(signal, id) {
                    let _ended_already = kill_process(id, signal);
                }
            }
        }
    };
    if let Some(signal) = status.signal() {
        family.end(ready(()), |_, _| {}).await?;
        if signal == Signal::KILL.as_raw() {
            print_message("error: the process that kept the lease was killed, so the command was stopped");
        }
    }
    outcome_of(status)
}

fn outcome_of(status: ExitStatus) -> Result<(), Failure> {
    let code = status.signal().map(exit_code).or_else(|| u8::try_from(status.code()?).ok());
    match code {
        Some(0) => Ok(()),
        code => Err(Failure::Command(code.unwrap_or(failure::ERROR))),
    }
}

/// The option of a keeper with the process that has started it.
pub(crate) fn kept_for_this_process() -> OsString {
    format!("--kept-for={}", getpid().as_raw_nonzero()).into()
}

/// This program, also if its file was replaced meanwhile.
fn program() -> anyhow::Result<PathBuf> {
    meridian_env::os::own_program().context("the processes of a command cannot be found and stopped")
}

/// Whether the terminal has sent this signal, to the command as well. The command is in the same process group as this
/// process, and the keeper is, too, until it has started the command.
fn comes_from_terminal(signal: Signal, keeper: Pid) -> bool {
    let is_key = signal == Signal::INT || signal == Signal::QUIT;
    let group = getpgrp();
    let is_in_foreground =
        || std::fs::File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal).is_ok_and(|front| front == group));
    is_key && getpgid(Some(keeper)).is_ok_and(|its| its != group) && is_in_foreground()
}

/// The options that decide what the keeper does, as a command line. Within `meridian shell`, they can differ from those of
/// this process.
fn arguments_of(options: &Options) -> Vec<OsString> {
    let option = |name: &str, value: &OsStr| {
        let mut option = OsString::from(format!("--{name}="));
        option.push(value);
        option
    };
    let mut arguments = vec![
        option("endpoints", options.endpoints.join(",").as_ref()),
        option("keyspace", options.keyspace.as_ref()),
        option("deadline", format!("{}ms", options.deadline.as_millis()).as_ref()),
        option("tls-name", options.tls_name.as_ref()),
    ];
    arguments.extend(options.tls_dir.iter().map(|folder| option("tls", folder.as_ref())));
    arguments.extend(options.ca_file.iter().map(|file| option("ca-file", file.as_ref())));
    arguments.extend(options.token_file.iter().map(|file| option("token-file", file.as_ref())));
    arguments.extend(options.hex.then(|| "--hex".into()));
    arguments
}
