//! A node of a drill: a process that runs the binary of the drill or of another release, its files, and the faults of
//! its disk and clock.
//!
//! Invariants:
//! * signals are sent only to a child process that has not been waited for. The system cannot have given its id to
//!   another process;
//! * when a [`Node`] is dropped, its process is killed and waited for.

use super::Error;
use meridian_base::plant;
use meridian_faults::{Disk, SimulatedFaults};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs::{self, File},
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How often to check whether a process has ended.
const POLL_EVERY: Duration = Duration::from_millis(10);

/// The state of a node's process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// It runs.
    Running,
    /// It was stopped by SIGSTOP.
    Paused,
    /// There is no process.
    Down,
}

/// How the process of a node is started.
#[derive(Clone, Debug)]
pub struct StartCommand {
    /// The words before the program, such as those of `ip netns exec`. May be empty.
    pub prefix: Vec<String>,
    /// The program of the release that is tested.
    pub program: PathBuf,
    /// The program of another release.
    pub beside: Option<PathBuf>,
    /// Whether the node runs the program of the other release.
    pub runs_beside: bool,
    /// The arguments, which both programs understand.
    pub arguments: Vec<String>,
}

impl StartCommand {
    fn command(&self) -> Command {
        let program = self.beside.as_ref().filter(|_| self.runs_beside).unwrap_or(&self.program);
        let mut command = match self.prefix.split_first() {
            None => Command::new(program),
            Some((first, rest)) => {
                let mut command = Command::new(first);
                command.args(rest).arg(program);
                command
            }
        };
        command.args(&self.arguments);
        command
    }
}

/// A node.
#[derive(Debug)]
pub struct Node {
    /// The name in histories, such as `n1`.
    pub name: String,
    /// The address as `host:port`.
    pub address: String,
    /// The data directory.
    pub data: PathBuf,
    /// The file with the log output of the process.
    pub log: PathBuf,
    /// The file through which the process gets its `orders`.
    orders_file: PathBuf,
    /// The current faults of its disk and clock.
    orders: SimulatedFaults,
    /// Starts the process. Changes take effect with the next start.
    pub command: StartCommand,
    child: Option<Child>,
    paused: bool,
}

impl Node {
    /// Creates a node that does not run yet. `command` starts it. All its files are in `dir`.
    ///
    /// # Errors
    /// When `dir` cannot be created.
    pub fn new(name: String, address: String, dir: &std::path::Path, command: StartCommand) -> Result<Self, Error> {
        fs::create_dir_all(dir).map_err(Error::io(dir.display().to_string()))?;
        let file = |suffix: &str| dir.join(format!("{name}{suffix}"));
        let (data, log, orders_file) = (file(""), file(".log"), file(".orders.toml"));
        let orders = SimulatedFaults::default();
        Ok(Self { name, address, data, log, orders_file, orders, command, child: None, paused: false })
    }

    /// The state of the process. A process that has ended by itself counts as running until [`Node::take_exit_status`]
    /// notices.
    #[must_use]
    pub const fn state(&self) -> State {
        match (&self.child, self.paused) {
            (None, _) => State::Down,
            (Some(_), true) => State::Paused,
            (Some(_), false) => State::Running,
        }
    }

    /// Starts the process, unless there is one.
    ///
    /// # Errors
    /// When that fails.
    pub fn start(&mut self) -> Result<(), Error> {
        if self.child.is_some() {
            return Ok(());
        }
        let what = || format!("starting {}", self.name);
        self.orders.write(&self.orders_file).map_err(Error::io(what()))?;
        let log = File::options().create(true).append(true).open(&self.log).map_err(Error::io(what()))?;
        let mut command = self.command.command();
        // The settings in the environment are for this process. Only a planted bug applies to the nodes, too.
        let is_setting = |name: &str| name.starts_with("MERIDIAN_") && name != plant::VARIABLE;
        for (name, _) in std::env::vars_os().filter(|(name, _)| is_setting(&name.to_string_lossy())) {
            command.env_remove(name);
        }
        command.arg("--data").arg(&self.data).env("MERIDIAN_DRILL_CONTROL", &self.orders_file);
        command.env("MERIDIAN_VERIFY_EVERY_MS", "2s"); // So that faults also strike during checks.
        command.env("NO_COLOR", "1"); // The log goes to a file.
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        // Each node gets a process group of its own, for two reasons. Ctrl-C then reaches only the drill. And if the
        // drill dies while a node is paused, the system sends SIGHUP and SIGCONT to the orphaned group, which ends the
        // node.
        command.process_group(0);
        self.child = Some(command.spawn().map_err(Error::io(what()))?);
        self.paused = false;
        Ok(())
    }

    /// Sends SIGKILL without waiting for the end of the process. [`Node::kill`] must follow.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn send_kill(&self) -> Result<(), Error> {
        self.signal(Signal::KILL).map(|_there| ())
    }

    /// Kills the process, if there is one, and waits for its end.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn kill(&mut self) -> Result<(), Error> {
        let Some(mut child) = self.child.take() else { return Ok(()) };
        self.paused = false;
        let ended = child.kill().and_then(|()| child.wait());
        ended.map(|_status| ()).map_err(Error::io(format!("killing {}", self.name)))
    }

    /// Pauses the process with SIGSTOP, if there is one.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn pause(&mut self) -> Result<(), Error> {
        self.paused = self.signal(Signal::STOP)?;
        Ok(())
    }

    /// Continues the process with SIGCONT, if it is paused.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn resume(&mut self) -> Result<(), Error> {
        if self.paused {
            self.signal(Signal::CONT)?;
            self.paused = false;
        }
        Ok(())
    }

    /// Sends a signal. Returns false if there is no process.
    fn signal(&self, signal: Signal) -> Result<bool, Error> {
        let Some(child) = &self.child else { return Ok(false) };
        kill_process(Pid::from_child(child), signal)
            .map_err(|error| Error::io(format!("signalling {}", self.name))(error.into()))?;
        Ok(true)
    }

    /// If the process has ended by itself, returns its exit status. The node is down from then on.
    pub fn take_exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut().and_then(|child| child.try_wait().ok().flatten())?;
        self.child = None;
        self.paused = false;
        Some(status)
    }

    /// Waits until the process ends by itself. Returns none if that does not happen within `patience`.
    pub async fn wait_exit(&mut self, patience: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + patience;
        loop {
            if let Some(status) = self.take_exit_status() {
                return Some(status);
            }
            if self.child.is_none() || Instant::now() >= deadline {
                return None;
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Changes the faults of the node's disk and clock.
    ///
    /// # Errors
    /// When the file with the orders cannot be written.
    pub fn change_orders(&mut self, change: impl FnOnce(&mut SimulatedFaults)) -> Result<(), Error> {
        change(&mut self.orders);
        self.orders.write(&self.orders_file).map_err(Error::io(format!("orders of {}", self.name)))
    }

    /// Ends all faults of the node's disk and clock. `sync_ms` is how long a sync takes from now on.
    ///
    /// # Errors
    /// When the file with the orders cannot be written.
    pub fn reset_orders(&mut self, sync_ms: u64) -> Result<(), Error> {
        let healed = SimulatedFaults { wall_offset_ms: 0, disk: Disk::Good, sync_ms };
        if healed == self.orders { Ok(()) } else { self.change_orders(|orders| *orders = healed) }
    }

    /// How many lines of the log, since the first start, contain this text.
    #[must_use]
    pub fn count_log_lines(&self, text: &str) -> u64 {
        let log = self.log_text();
        log.lines().filter(|line| line.contains(text)).count() as u64
    }

    /// A kill can cut a line in the middle of a letter.
    fn log_text(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// The last lines of the log.
    #[must_use]
    pub fn last_lines(&self, count: usize) -> String {
        let text = self.log_text();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(count)..].join("\n")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            tracing::error!(%error, "a node of the drill may still run");
        }
    }
}
