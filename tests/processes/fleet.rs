//! Starts clusters of `meridian start` processes, on loopback ports that no other process uses.
//!
//! Invariants:
//! * signals go only to processes that were started here, through their handles;
//! * the processes end with the test, even if it fails.

use super::turns::{self, Share, Turn};
use meridian::client::{Builder, Client};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs::{self, File},
    future::Future,
    net::{Ipv4Addr, TcpListener},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};
use tempfile::TempDir;
use tokio::{
    net::TcpStream,
    time::{Instant, sleep},
};

/// Most time to wait for something that has no time limit of its own.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// The deadline of commands that must succeed. The default of 5 s would test the speed of the machine.
pub(crate) const PATIENT_DEADLINE: &str = "30s";
/// Pause between two checks.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// Lines of a node's log that are shown when a test fails.
const LOG_LINES_SHOWN: usize = 20;

/// Waits until `look` finds something, and fails with what it last saw instead.
pub(crate) async fn eventually<T, F>(patience: Duration, what: &str, mut look: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let deadline = Instant::now() + patience;
    loop {
        match look().await {
            Ok(found) => return found,
            Err(seen) => assert!(Instant::now() < deadline, "{what}: not after {patience:?}; {seen}"),
        }
        sleep(LOOK_EVERY).await;
    }
}

/// A client that waits for a slow node when it connects. Its calls have the default deadline.
pub(crate) fn patient_client(addresses: impl IntoIterator<Item = impl Into<String>>) -> Builder {
    Client::builder(addresses).connect_deadline(PATIENCE)
}

/// A block of ports, reserved by a lock file. Operating systems assign higher ports by themselves, so no other process
/// gets a port of this block while its node is down.
pub(crate) struct Ports {
    first: u16,
    _lock: File,
}

impl Ports {
    const FIRST: u16 = 20_480;
    const END: u16 = 32_768;
    const BLOCK: u16 = 256;
    /// gRPC ports used of a block; the HTTP ports lie 100 above them.
    const USED: u16 = 20;

    pub(crate) fn reserve() -> Self {
        // Another user could not write into the same folder.
        let dir = std::env::temp_dir().join(format!("meridian-test-ports-{}", rustix::process::geteuid().as_raw()));
        fs::create_dir_all(&dir).unwrap();
        let blocks: Vec<u16> = (Self::FIRST..Self::END).step_by(Self::BLOCK.into()).collect();
        let begin = std::process::id() as usize % blocks.len();
        for first in blocks[begin..].iter().chain(&blocks[..begin]).copied() {
            let path = dir.join(first.to_string());
            let Ok(lock) = File::options().create(true).write(true).truncate(false).open(path) else { continue };
            let ports = (first..first + Self::USED).chain(first + 100..first + 100 + Self::USED);
            if lock.try_lock().is_ok()
                && ports.into_iter().all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
            {
                return Self { first, _lock: lock };
            }
        }
        panic!("no block of free ports");
    }

    pub(crate) fn port(&self, index: usize) -> u16 {
        assert!(index < Self::USED.into());
        self.first + index as u16
    }

    pub(crate) fn address(&self, index: usize) -> String {
        format!("127.0.0.1:{}", self.port(index))
    }
}

/// The binary, without settings from the environment.
pub(crate) fn meridian() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_meridian"));
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("MERIDIAN_")) {
        command.env_remove(name);
    }
    command.stdin(Stdio::null());
    command
}

/// Nodes, by index.
pub(crate) struct Fleet {
    dir: TempDir,
    ports: Ports,
    nodes: Vec<Option<Child>>,
    settings: Vec<String>,
    _turn: Turn,
}

impl Fleet {
    /// Starts and forms a cluster, and waits until it is healthy. `settings` are additional flags for every node.
    pub(crate) async fn start(nodes: usize, settings: &[&str]) -> Self {
        let fleet = Self::spawn(nodes, settings).await;
        fleet.form().await;
        fleet
    }

    /// Starts nodes that do not form a cluster yet, and waits until all of them listen.
    pub(crate) async fn unformed(nodes: usize, settings: &[&str]) -> Self {
        let fleet = Self::spawn(nodes, settings).await;
        fleet.listening().await;
        fleet
    }

    /// Starts the processes, and does not wait for them.
    pub(crate) async fn spawn(nodes: usize, settings: &[&str]) -> Self {
        let turn = turns::take(Share::HalfCore).await;
        let mut fleet = Self {
            dir: tempfile::tempdir().unwrap(),
            ports: Ports::reserve(),
            nodes: (0..nodes).map(|_| None).collect(),
            settings: settings.iter().map(|setting| (*setting).to_owned()).collect(),
            _turn: turn,
        };
        fleet.start_all();
        fleet
    }

    /// Forms the cluster, and waits until it is healthy.
    pub(crate) async fn form(&self) {
        self.listening().await;
        let admin = self.client().await.admin().within(PATIENCE);
        assert!(admin.init(self.nodes.len().min(3) as u32).await.unwrap().created);
        self.healthy().await;
    }

    /// Waits until every node that runs accepts connections. `init` refuses if one is silent for five seconds, because that node
    /// may have the rows of a cluster.
    pub(crate) async fn listening(&self) {
        for index in (0..self.nodes.len()).filter(|index| self.nodes[*index].is_some()) {
            let address = self.address(index);
            eventually(PATIENCE, &format!("{address} listens"), || async {
                TcpStream::connect(&address).await.map(drop).map_err(|error| error.to_string())
            })
            .await;
        }
    }

    /// Starts every node that does not run.
    pub(crate) fn start_all(&mut self) {
        (0..self.nodes.len()).for_each(|index| self.start_node(index));
    }

    /// Starts a node unless it runs.
    pub(crate) fn start_node(&mut self, index: usize) {
        if self.nodes[index].is_none() {
            let child = self.command(index).spawn().unwrap();
            self.nodes[index] = Some(child);
        }
    }

    /// Starts a node with these variables.
    #[cfg(target_os = "linux")]
    pub(crate) fn start_with(&mut self, index: usize, variables: &[(&str, PathBuf)]) {
        let child = self.command(index).envs(variables.iter().cloned()).spawn().unwrap();
        assert!(self.nodes[index].replace(child).is_none(), "the node runs already");
    }

    /// Starts a node by a program that gets the node's command as its last arguments.
    pub(crate) fn start_through(&mut self, index: usize, wrapper: &mut Command) {
        let node = self.command(index);
        let log = File::options().append(true).open(self.log(index)).unwrap();
        let child = wrapper.arg(node.get_program()).args(node.get_args()).stdout(Stdio::null()).stderr(log).spawn();
        assert!(self.nodes[index].replace(child.unwrap()).is_none(), "the node runs already");
    }

    /// Starts a node that joins the process at this address, and is not told about the other nodes.
    pub(crate) fn start_joining(&mut self, index: usize, join: &str) {
        let child = self.command_joining(index, &[join.to_owned()]).spawn().unwrap();
        assert!(self.nodes[index].replace(child).is_none(), "the node runs already");
    }

    /// Starts a node with these flags, and without the addresses of other nodes.
    pub(crate) fn start_alone(&mut self, index: usize, flags: &[&str]) {
        let mut command = meridian();
        command.env("MERIDIAN_LISTEN", self.address(index)).args(["start", "--data"]).arg(self.data(index));
        let log = File::options().create(true).append(true).open(self.log(index)).unwrap();
        let child = command.args(flags).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        assert!(self.nodes[index].replace(child).is_none(), "the node runs already");
    }

    /// The command that starts a node. Its messages go to a log file.
    pub(crate) fn command(&self, index: usize) -> Command {
        let others = (0..self.nodes.len()).filter(|other| *other != index);
        self.command_joining(index, &others.map(|other| self.address(other)).collect::<Vec<_>>())
    }

    fn command_joining(&self, index: usize, join: &[String]) -> Command {
        let mut command = meridian();
        command.args(["start", "--listen", &self.address(index), "--data"]).arg(self.data(index));
        if !join.is_empty() {
            command.args(["--join", &join.join(",")]);
        }
        let log = File::options().create(true).append(true).open(self.log(index)).unwrap();
        command.args(&self.settings).stdout(Stdio::null()).stderr(log);
        command
    }

    pub(crate) fn address(&self, index: usize) -> String {
        self.ports.address(index)
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        (0..self.nodes.len()).map(|index| self.address(index)).collect()
    }

    /// Data directory of a node.
    pub(crate) fn data(&self, index: usize) -> PathBuf {
        self.dir.path().join(format!("n{index}"))
    }

    /// The log of a node.
    pub(crate) fn log_of(&self, index: usize) -> String {
        fs::read_to_string(self.log(index)).unwrap()
    }

    fn log(&self, index: usize) -> PathBuf {
        self.dir.path().join(format!("n{index}.log"))
    }

    /// A client that was told all addresses.
    pub(crate) async fn client(&self) -> Client {
        self.client_of(self.addresses()).await
    }

    /// A client that was told these addresses.
    pub(crate) async fn client_of(&self, addresses: Vec<String>) -> Client {
        patient_client(addresses).connect().await.unwrap()
    }

    /// The process id of a node.
    pub(crate) fn process(&self, index: usize) -> u32 {
        self.nodes[index].as_ref().unwrap().id()
    }

    /// Kills these nodes at once with SIGKILL, and waits until they have ended.
    pub(crate) fn kill(&mut self, indices: impl IntoIterator<Item = usize>) {
        let mut killed: Vec<Child> = indices.into_iter().filter_map(|index| self.nodes[index].take()).collect();
        killed.iter_mut().for_each(|child| child.kill().unwrap());
        killed.iter_mut().for_each(|child| assert!(!child.wait().unwrap().success()));
    }

    /// Whether a node has ended by itself. It can then be started again.
    #[cfg(target_os = "linux")]
    pub(crate) fn has_ended(&mut self, index: usize) -> bool {
        self.nodes[index].take_if(|child| child.try_wait().unwrap().is_some());
        self.nodes[index].is_none()
    }

    pub(crate) fn kill_all(&mut self) {
        self.kill(0..self.nodes.len());
    }

    /// Pauses a node. The kernel still accepts connections for it.
    pub(crate) fn pause(&self, index: usize) {
        self.signal(index, Signal::STOP);
    }

    pub(crate) fn resume(&self, index: usize) {
        self.signal(index, Signal::CONT);
    }

    fn signal(&self, index: usize, signal: Signal) {
        kill_process(Pid::from_child(self.nodes[index].as_ref().unwrap()), signal).unwrap();
    }

    /// Sends SIGTERM to a node, and returns its exit status.
    pub(crate) async fn terminate(&mut self, index: usize) -> ExitStatus {
        let mut child = self.nodes[index].take().unwrap();
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        ended(&mut child).await
    }

    /// Waits until every node is in contact with every other, and every partition has a leader and all replicas.
    pub(crate) async fn healthy(&self) {
        for address in self.addresses() {
            let client = self.client_of(vec![address.clone()]).await;
            eventually(PATIENCE, &format!("health of {address}"), || async {
                let status = client.admin().status().await.map_err(|error| error.to_string())?;
                let whole = status.nodes.iter().filter(|node| node.alive).count() >= self.nodes.len();
                if status.healthy && whole { Ok(()) } else { Err(format!("{status:?}")) }
            })
            .await;
        }
    }

    /// Runs a command against all nodes.
    pub(crate) fn run(&self, words: &[&str]) -> std::process::Output {
        self.command_of(words).output().unwrap()
    }

    fn command_of(&self, words: &[&str]) -> Command {
        let mut command = meridian();
        command.args(words).args(["--endpoints", &self.addresses().join(",")]);
        command
    }

    /// Runs a command that must succeed. Returns its standard output.
    pub(crate) fn ok(&self, words: &[&str]) -> Vec<u8> {
        let output = self.command_of(words).env("MERIDIAN_DEADLINE", PATIENT_DEADLINE).output().unwrap();
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for child in self.nodes.iter_mut().flatten() {
            let _ended_already = child.kill();
        }
        for child in self.nodes.iter_mut().flatten() {
            let _ended_already = child.wait();
        }
        if std::thread::panicking() {
            (0..self.nodes.len()).for_each(|index| show(&self.log(index)));
        }
    }
}

fn show(log: &Path) {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    eprintln!("-- end of {}:", log.display());
    for line in &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..] {
        eprintln!("{}", line.chars().take(400).collect::<String>());
    }
}

/// Whether programs that the tests start ignore SIGHUP, because the tests were started with `nohup`.
pub(crate) fn ignores_hangup() -> bool {
    meridian_env::os::may_ignore_hangup()
}

/// Waits until a child has ended. Kills it if that takes too long.
pub(crate) async fn ended(child: &mut Child) -> ExitStatus {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status;
        }
        if Instant::now() >= deadline {
            child.kill().unwrap();
            child.wait().unwrap();
            panic!("it did not end");
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Runs a command that must end by itself. Returns its exit code and standard error.
pub(crate) async fn refused(mut command: Command) -> (Option<i32>, String) {
    let mut stderr = tempfile::tempfile().unwrap();
    let mut child = command.stdout(Stdio::null()).stderr(stderr.try_clone().unwrap()).spawn().unwrap();
    let status = ended(&mut child).await;
    let mut text = String::new();
    std::io::Seek::rewind(&mut stderr).unwrap();
    std::io::Read::read_to_string(&mut stderr, &mut text).unwrap();
    (status.code(), text)
}
