//! Clusters for tests.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let mut cluster = meridian::client::testing::TestCluster::new(&[]).await?;
//! let rows = cluster.client().await?.keyspace("default");
//! cluster.split("default", "m").await?;
//! cluster.kill(0).await?;
//! rows.put("hello", "world").await?;
//! cluster.start(0).await?;
//! # Ok(())
//! # }
//! ```

use crate::{
    Client, Error,
    keys::{IntoKey, KeyType},
};
use meridian_base::key::hex;
use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};
use tokio::{sync::mpsc, time::timeout};

/// Machines that run tests are often busy.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Passes its input to a command, and stops that when the input is closed. The system closes it when the tests end.
const KEEPER: &str =
    r#"trap 'kill $!' USR1; exec 3<&0; { cat <&3; kill -USR1 $$; } | "$@" & exec >&- 2>&-; wait; wait"#;

/// Three nodes on free ports, with all their data in memory. Dropping this stops them, and blocks until they have ended.
#[derive(Debug)]
pub struct TestCluster {
    keeper: Child,
    lines: mpsc::Receiver<String>,
    addresses: Vec<String>,
}

impl TestCluster {
    /// Runs `meridian dev` with further arguments. The program is `MERIDIAN_PROGRAM`, or else the one on the path.
    ///
    /// # Errors
    /// If the cluster does not start within a minute. Its messages go to standard error.
    pub async fn new(arguments: &[&str]) -> io::Result<Self> {
        let program = std::env::var_os("MERIDIAN_PROGRAM").filter(|program| !program.is_empty());
        let mut command = Command::new("sh");
        command.args(["-c", KEEPER, "sh"]).arg(program.unwrap_or_else(|| "meridian".into()));
        command.args(["-o", "json", "dev", "--base-port=0"]).args(arguments).env("MERIDIAN_DEV_COMMANDS", "1");
        let mut keeper = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;

        let output = BufReader::new(keeper.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);
        let (sender, lines) = mpsc::channel(1);
        thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line)));
        let mut cluster = Self { keeper, lines, addresses: Vec::new() };

        let addresses = cluster.next_line().await.as_deref().and_then(addresses_in);
        let failure = "the cluster did not start; is `meridian` on the path, or in MERIDIAN_PROGRAM?";
        cluster.addresses = addresses.ok_or_else(|| io::Error::other(failure))?;
        Ok(cluster)
    }

    /// The addresses of the nodes.
    #[must_use]
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Connects a client whose deadline is a minute.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub async fn client(&self) -> Result<Client, Error> {
        Client::builder(&self.addresses).deadline(WAIT_MAX).connect_deadline(WAIT_MAX).connect().await
    }

    /// Ends a node as a crash would. `node` is an index of [`Self::addresses`].
    ///
    /// # Errors
    /// If there is no such node.
    pub async fn kill(&mut self, node: usize) -> io::Result<()> {
        self.ask(format!("kill {node}")).await
    }

    /// Starts a killed node. If all nodes run then, waits until the cluster is healthy.
    ///
    /// # Errors
    /// If there is no such node, or if that takes too long.
    pub async fn start(&mut self, node: usize) -> io::Result<()> {
        self.ask(format!("start {node}")).await
    }

    /// Splits the partition that has a key, as the cluster does when a keyspace grows. The key begins the new partition.
    ///
    /// # Errors
    /// If there is no such keyspace, or if that takes too long.
    pub async fn split<K: KeyType>(&mut self, keyspace: &str, at: impl IntoKey<K>) -> io::Result<()> {
        self.ask(format!("split {} {}", hex(keyspace.as_bytes()), hex(&at.into_key()))).await
    }

    async fn ask(&mut self, command: String) -> io::Result<()> {
        writeln!(self.keeper.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?, "{command}")?;
        match self.next_line().await {
            Some(answer) if answer == "ok" => Ok(()),
            Some(answer) => Err(io::Error::other(answer)),
            None => Err(io::Error::other("the cluster does not answer")),
        }
    }

    async fn next_line(&mut self) -> Option<String> {
        timeout(WAIT_MAX, self.lines.recv()).await.ok()?
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // This closes the input first.
        let _ended = self.keeper.wait();
    }
}

/// Reads the first line of `meridian dev`. The library has no parser of JSON by default.
fn addresses_in(greeting: &str) -> Option<Vec<String>> {
    let (_, rest) = greeting.split_once(r#""endpoints":["#)?;
    let (list, _) = rest.split_once(']')?;
    Some(list.split(',').map(|address| address.trim_matches('"').to_owned()).collect())
}
