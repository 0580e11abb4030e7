//! Runs a command for as long as a lock or a lease lasts: the process that holds it. See [`child`](super::child).
//!
//! Order: first the command ends, with all that it has started, then the lock is released. So the command never works
//! while somebody else has the lock. If the lease cannot be renewed, the command ends while the lease still lasts:
//!
//! ```text
//! renewed                                        SIGTERM      SIGKILL  the lease may end
//! |------------------------------------------------|------------|------|
//! 0                                               70 %         90 %   100 %
//! ```
//!
//! What the command leaves behind when it ends by itself goes on: it may have started a service.

use super::family::Family;
use crate::{
    failure::{self, Failure},
    options::Options,
    signals::{Signals, exit_code},
};
use anyhow::Context as _;
use meridian_base::error::{Error, ErrorKind};
use meridian_client::Lease;
use rustix::process::{Pid, Signal, WaitStatus, getpgrp, getppid, kill_process, setpgid};
use std::{ffi::OsString, os::unix::process::CommandExt as _, pin::pin, process::Command, time::Duration};
use tokio::time::sleep;

/// Name of the process. It is not `meridian`, so that `killall -9 meridian` leaves the keeper time to end the command.
pub(crate) const NAME: &str = "lock-keeper";
/// How long a command may take to end after `SIGTERM`, if the lease lasts long enough. After that it is killed.
const END_MAX: Duration = Duration::from_secs(10);
/// Pause between two looks at the process that has started this one.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Killed processes need some time to end: this part of the lease.
const KILLED_PART: u32 = 10;
const KILLED_MAX: Duration = Duration::from_secs(1);
/// The time between `SIGTERM` and `SIGKILL` if the lease cannot be renewed: this part of it.
const ENDING_PART: u32 = 5;

/// Whether this process is a keeper.
pub(crate) fn is_this_process() -> bool {
    std::env::args_os().next().is_some_and(|name| name == NAME)
}

/// Holds a lock or a lease for another process.
pub(crate) struct Keeper {
    /// The process that the user has started.
    parent: Option<Pid>,
    /// Its process group. The terminal works as usual for the command if that belongs to it.
    group: Pid,
    signals: Signals,
    family: Family,
}

/// Why a command has to end.
enum End {
    /// It has ended.
    Itself(WaitStatus),
    /// The process that the user has started was killed.
    Orphaned,
    /// The lease cannot be renewed.
    Expiring,
    /// The lock was lost.
    Lost(Failure),
}

impl Keeper {
    /// A keeper for the process with this id.
    pub(crate) fn new(parent: i32, options: &Options) -> Result<Self, Failure> {
        meridian_env::os::name_process(c"lock-keeper");
        let (signals, family) = (Signals::listen(options)?, Family::new()?);
        Ok(Self { parent: Pid::from_raw(parent), group: getpgrp(), signals, family })
    }

    /// Does something before the command is started. A signal ends it, and also the end of the process that the user has
    /// started.
    pub(crate) async fn prepare<T>(&mut self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        tokio::select! {
            result = work => result,
            signal = self.signals.next() => Err(Failure::Command(exit_code(signal.as_raw()))),
            () = gone(self.parent) => Err(Failure::Command(failure::ERROR)),
        }
    }

    /// Runs the command, and returns when it has ended. If it has to end before that, everything that it has started ends,
    /// too. `lost` returns if the lock is lost for another reason than its lease.
    ///
    /// # Errors
    /// [`Failure::Command`] with the exit code of the command if that is not 0. Otherwise why it had to end.
    pub(crate) async fn run(
        mut self,
        command: &[OsString],
        variables: &[(&str, String)],
        lease: &Lease,
        lost: impl Future<Output = Failure>,
    ) -> Result<(), Failure> {
        let (name, arguments) = command.split_first().expect("clap asks for a command");
        // Ctrl-C and Ctrl-Z must not reach this process.
        setpgid(None, None).map_err(std::io::Error::from)?;
        let command = Command::new(name)
            .args(arguments)
            .envs(variables.iter().map(|(name, value)| (name, value)))
            .process_group(self.group.as_raw_nonzero().get())
            .spawn()
            .with_context(|| format!("cannot run {}", name.display()));
        let result = match command {
            Ok(command) => self.wait(Pid::from_child(&command), lease, lost).await,
            Err(error) => Err(Failure::Other(error)),
        };
        // A process in the background may not be allowed to print to the terminal. If the group does not exist any more,
        // nobody reads the message.
        let _gone = setpgid(None, Some(self.group));
        result
    }

    async fn wait(&mut self, command: Pid, lease: &Lease, lost: impl Future<Output = Failure>) -> Result<(), Failure> {
        self.family.note_child(command);

        let ttl = lease.ttl();
        let killed = (ttl / KILLED_PART).min(KILLED_MAX);
        let ending = (ttl / ENDING_PART).min(END_MAX);
        let (mut lost, mut gone) = (pin!(lost), pin!(gone(self.parent)));
        let mut was_told_to_end = false;
        let mut status = None;
        let end = loop {
            self.family.reap(|child, ended| status = status.or_else(|| (child == command).then_some(ended)))?;
            if let Some(status) = status {
                break End::Itself(status);
            }
            tokio::select! {
                () = self.family.changed() => {}
                signal = self.signals.next() => {
                    was_told_to_end |= ![Signal::USR1, Signal::USR2].contains(&signal);
                    // It has not been waited for, so the id still belongs to it.
                    let _ended_already = kill_process(command, signal);
                    if signal == Signal::TERM {
                        // A stopped process gets no other signal before this one.
                        let _ended_already = kill_process(command, Signal::CONT);
                    }
                }
                () = &mut gone => break End::Orphaned,
                () = lease.ends_within(killed + ending) => break End::Expiring,
                failure = &mut lost => break End::Lost(failure),
            }
        };
        let time = match &end {
            End::Itself(status) if !was_told_to_end && !is_signalled(*status) => return outcome_of(*status),
            End::Itself(_) => END_MAX,
            End::Orphaned => END_MAX.min(ttl),
            End::Expiring => END_MAX,
            End::Lost(_) => ending,
        };
        let late = async {
            tokio::select! {
                () = sleep(time) => {}
                () = lease.ends_within(killed) => {}
            }
        };
        let mut has_ended = self.family.end(late, |_, _| {}).await?;
        // What cannot be ended keeps the lock as long as possible.
        while !has_ended && lease.is_valid() && !matches!(end, End::Lost(_)) {
            has_ended = self.family.end(sleep(time), |_, _| {}).await?;
        }
        let stopped = if has_ended { "the command was stopped" } else { "the command could not be stopped" };
        match end {
            End::Itself(status) => outcome_of(status),
            End::Orphaned => Err(Failure::Command(failure::ERROR)),
            End::Expiring => {
                let message =
                    format!("the lease could not be renewed, because the cluster could not be reached; {stopped}");
                Err(Error::new(ErrorKind::Unreachable, message).with("next", "run it again").into())
            }
            End::Lost(Failure::ConditionNotMet(why)) => Err(Failure::ConditionNotMet(format!("{why}; {stopped}"))),
            End::Lost(failure) => Err(failure),
        }
    }
}

/// Waits until the process that has started this one has ended. Then the system gives this process another parent.
async fn gone(parent: Option<Pid>) {
    while getppid() == parent {
        sleep(LOOK_EVERY).await;
    }
}

/// Whether a signal has ended a command, or a process that a shell ran as its last one.
fn is_signalled(status: WaitStatus) -> bool {
    code_of(status).is_none_or(|code| (exit_code(1)..exit_code(32)).contains(&code))
}

fn code_of(status: WaitStatus) -> Option<u8> {
    let signal = status.terminating_signal().map(exit_code);
    signal.or_else(|| u8::try_from(status.exit_status()?).ok())
}

fn outcome_of(status: WaitStatus) -> Result<(), Failure> {
    match code_of(status) {
        Some(0) => Ok(()),
        code => Err(Failure::Command(code.unwrap_or(failure::ERROR))),
    }
}
