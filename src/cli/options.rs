//! Options of every command: where the cluster is, how fresh reads must be, and how results are printed.
//!
//! Invariant: an unknown consistency level is a usage error, never a weaker read.

use super::{
    failure::Failure,
    kept::{Kept, LastClient},
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use clap::{ArgMatches, Args, ValueEnum, parser::ValueSource};
use meridian_client::router::Reach;
use meridian_client::{Builder, Client};
use meridian_node::config::{PORT_DEFAULT, bounds, is_host_port, list, units};
use meridian_proto::v1;
use meridian_tls as tls;
use std::{path::PathBuf, time::Duration};

/// The variable with the token of a user.
pub(super) const TOKEN_VARIABLE: &str = "MERIDIAN_TOKEN";

/// Options that can stand before or after any command.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// Addresses of one or more nodes; any node can answer every request
    #[arg(long, global = true, env = "MERIDIAN_ENDPOINTS", value_parser = endpoints)]
    #[arg(default_value = "127.0.0.1:7170", value_name = "HOST:PORT,…", help_heading = "Options of every command")]
    pub endpoints: Vec<String>,
    /// Accept only the cluster with this id
    #[arg(long, global = true, env = "MERIDIAN_CLUSTER_ID", value_name = "ID")]
    #[arg(help_heading = "Options of every command")]
    pub cluster_id: Option<String>,
    /// Keyspace that the command works on
    #[arg(long, global = true, env = "MERIDIAN_KEYSPACE", default_value = "default", value_name = "NAME")]
    #[arg(help_heading = "Options of every command")]
    pub keyspace: String,
    /// How fresh reads must be: linearizable, lease, bounded=200ms, session=TOKEN or eventual (see CONSISTENCY.md)
    #[arg(long, global = true, env = "MERIDIAN_CONSISTENCY", default_value = "linearizable", value_name = "LEVEL")]
    #[arg(value_parser = Level::parse, help_heading = "Options of every command")]
    pub consistency: Level,
    /// Time limit for each request, such as 500ms or 5s
    #[arg(long, global = true, env = "MERIDIAN_DEADLINE", default_value = "5s", value_name = "DURATION")]
    #[arg(value_parser = deadline, help_heading = "Options of every command")]
    pub deadline: Duration,
    /// Format of results
    #[arg(short, long, global = true, env = "MERIDIAN_OUTPUT", value_enum, ignore_case = true)]
    #[arg(default_value_t = Format::Table, help_heading = "Options of every command")]
    pub output: Format,
    /// Read keys and values in arguments as hexadecimal
    #[arg(long, global = true, help_heading = "Options of every command")]
    pub hex: bool,
    /// Folder with tls.crt, tls.key and ca.crt: encrypts connections, and may do everything that a node may do
    // `meridian start` has settings with the same names as these two options, which replace them there.
    #[arg(id = "tls.dir", long = "tls", global = true, env = "MERIDIAN_TLS_DIR", value_name = "DIR")]
    #[arg(help_heading = "Options of every command")]
    pub tls_dir: Option<String>,
    /// Name in the certificates of the nodes
    #[arg(id = "tls.name", long = "tls-name", global = true, env = "MERIDIAN_TLS_NAME")]
    #[arg(default_value = tls::NODE_NAME, value_name = "NAME", help_heading = "Options of every command")]
    pub tls_name: String,
    /// File with the CA certificate of the nodes: encrypts connections; not needed if the token names the CA
    #[arg(long, global = true, env = "MERIDIAN_CA_FILE", value_name = "FILE")]
    #[arg(help_heading = "Options of every command")]
    pub ca_file: Option<PathBuf>,
    /// File with the token of a user; MERIDIAN_TOKEN can have the token itself
    #[arg(long, global = true, env = "MERIDIAN_TOKEN_FILE", value_name = "FILE")]
    #[arg(help_heading = "Options of every command")]
    pub token_file: Option<PathBuf>,
    /// Which options the command line itself gives.
    #[arg(skip)]
    pub given: Given,
    /// Connection that is kept for the next command. Without it, each command makes its own.
    #[arg(skip)]
    pub kept: Option<Kept>,
    /// The client to close at the end.
    #[arg(skip)]
    pub last_client: LastClient,
}

impl Options {
    /// A client of the cluster with these options.
    pub fn client(&self) -> Builder {
        let mut client = Client::builder(self.endpoints.clone()).deadline(self.deadline).tls_name(&self.tls_name);
        let earlier = || self.kept.as_ref()?.cluster_at(&self.endpoints);
        if let Some(id) = self.cluster_id.clone().filter(|id| !id.is_empty()).or_else(earlier) {
            client = client.cluster_id(id);
        }
        if let Some(folder) = &self.tls_dir {
            client = client.tls_dir(folder);
        }
        if let Some(file) = &self.ca_file {
            client = client.ca_file(file);
        }
        // There is no option for the token itself, because other users of the machine can see the command line.
        match (&self.token_file, std::env::var_os(TOKEN_VARIABLE)) {
            (Some(file), _) => client.token_file(file),
            (None, Some(token)) if !token.is_empty() => client.token(token.to_string_lossy()),
            _ => client,
        }
    }

    /// The options that say how [`Self::client`] connects, for a command line.
    #[must_use]
    pub fn connection(&self) -> Vec<String> {
        let path = |path: &PathBuf| path.display().to_string();
        let name = (self.tls_name != tls::NODE_NAME).then(|| self.tls_name.clone());
        let (ca_file, token_file) = (self.ca_file.as_ref().map(path), self.token_file.as_ref().map(path));
        let options = [("--tls", self.tls_dir.clone()), ("--tls-name", name), ("--ca-file", ca_file)];
        let given = options.into_iter().chain([
            ("--token-file", token_file),
            ("--cluster-id", self.cluster_id.clone().filter(|id| !id.is_empty())),
        ]);
        given.filter_map(|(option, value)| value.map(|value| format!("{option} {value}"))).collect()
    }

    /// Everything that decides how [`Self::client`] connects. A connection can be shared if it is the same.
    #[must_use]
    pub fn connected_with(&self) -> Vec<String> {
        let more = [self.endpoints.join(","), self.deadline.as_millis().to_string()];
        self.connection().into_iter().chain(more).collect()
    }

    /// How long to repeat failed requests if the command allows `patience`. With a deadline of zero every request
    /// fails, so the first one is enough.
    #[must_use]
    pub fn retry_for(&self, patience: Duration) -> Duration {
        if self.deadline.is_zero() { Duration::ZERO } else { patience }
    }

    /// Fills in what clap cannot: splits the list of endpoints, and notes which options the command line itself gives.
    pub fn complete(&mut self, matches: &ArgMatches) {
        self.given = Given::of(matches);
        self.endpoints = self.endpoints.iter().flat_map(|text| list(text)).collect();
    }

    /// Takes over all options that the line of a shell does not give. `base` has those of the shell.
    pub(super) fn inherit(&mut self, base: &Self, matches: &ArgMatches) {
        // Without `..`, so that a new option cannot be forgotten.
        #[rustfmt::skip]
        let Self {
            endpoints, keyspace, consistency, deadline, output, hex, tls_dir, tls_name, ca_file, token_file, given: _, kept,
            cluster_id, last_client,
        } = base.clone();
        let last = matches.subcommand().map_or(matches, |(_, matches)| matches);
        let inherits = |id| last.value_source(id) != Some(ValueSource::CommandLine);
        inherit(inherits("endpoints"), &mut self.endpoints, endpoints);
        inherit(inherits("cluster_id"), &mut self.cluster_id, cluster_id);
        inherit(inherits("keyspace"), &mut self.keyspace, keyspace);
        inherit(inherits("consistency"), &mut self.consistency, consistency);
        inherit(inherits("deadline"), &mut self.deadline, deadline);
        inherit(inherits("output"), &mut self.output, output);
        inherit(inherits("hex"), &mut self.hex, hex);
        inherit(inherits("tls.dir"), &mut self.tls_dir, tls_dir);
        inherit(inherits("tls.name"), &mut self.tls_name, tls_name);
        inherit(inherits("ca_file"), &mut self.ca_file, ca_file);
        inherit(inherits("token_file"), &mut self.token_file, token_file);
        self.kept = kept;
        self.last_client = last_client;
    }
}

fn inherit<T>(inherits: bool, option: &mut T, base: T) {
    if inherits {
        *option = base;
    }
}

/// Which options the command line gives, not a variable or the default. `meridian drill` must not harm a cluster only
/// because `MERIDIAN_ENDPOINTS` is set.
#[derive(Clone, Copy, Default, Debug)]
pub struct Given {
    /// `--endpoints`.
    pub endpoints: bool,
    /// `--consistency`.
    pub consistency: bool,
    /// `--keyspace`.
    pub keyspace: bool,
    /// `--tls`.
    pub tls: bool,
}

impl Given {
    fn of(matches: &ArgMatches) -> Self {
        let last = matches.subcommand().map_or(matches, |(_, matches)| matches);
        let given = |id| last.value_source(id) == Some(ValueSource::CommandLine);
        let (endpoints, consistency) = (given("endpoints"), given("consistency"));
        Self { endpoints, consistency, keyspace: given("keyspace"), tls: given("tls.dir") }
    }
}

/// Format of results.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Format {
    /// Tables for people
    Table,
    /// One JSON object per line
    Json,
    /// Only the data, for scripts: a value as it is, rows as TSV
    Plain,
}

/// Value of `--consistency`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Level {
    /// Reads see every acknowledged write.
    Linearizable,
    /// The same, but the leader relies on its lease and asks no quorum.
    Lease,
    /// Reads see every write that was acknowledged longer ago than this.
    Bounded {
        /// Largest staleness.
        staleness_ms: u64,
    },
    /// Reads see at least everything that the session has seen or written.
    Session {
        /// Token from an earlier answer.
        token: Bytes,
    },
    /// Reads see some past state.
    Eventual,
}

impl Level {
    /// Reads `linearizable`, `lease`, `bounded=DURATION`, `session=TOKEN` or `eventual`.
    ///
    /// # Errors
    /// A message with the text and the possible values.
    pub fn parse(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            None if text == "linearizable" => Ok(Self::Linearizable),
            None if text == "lease" => Ok(Self::Lease),
            None if text == "eventual" => Ok(Self::Eventual),
            None if text == "bounded" => Err("bounded needs a maximum staleness, e.g. bounded=200ms".to_owned()),
            Some(("bounded", bound)) => match units::duration_ms(bound)? {
                0 => Err("the staleness must be at least 1ms; for none at all use linearizable".to_owned()),
                staleness_ms => Ok(Self::Bounded { staleness_ms }),
            },
            Some(("session", token)) => BASE64
                .decode(token)
                .map(|token| Self::Session { token: token.into() })
                .map_err(|_| "the session token is not as a reply printed it".to_owned()),
            _ => Err(format!("{text:?} is not one of linearizable, lease, bounded=200ms, session=TOKEN, eventual")),
        }
    }

    /// The read options of a request.
    #[must_use]
    pub fn read_options(&self) -> v1::ReadOptions {
        let (consistency, max_staleness_ms, session_token) = match self {
            Self::Linearizable => (v1::Consistency::Linearizable, 0, Bytes::new()),
            Self::Lease => (v1::Consistency::Lease, 0, Bytes::new()),
            Self::Bounded { staleness_ms } => (v1::Consistency::Bounded, *staleness_ms, Bytes::new()),
            Self::Session { token } => (v1::Consistency::Session, 0, token.clone()),
            Self::Eventual => (v1::Consistency::Eventual, 0, Bytes::new()),
        };
        v1::ReadOptions { consistency: consistency as i32, max_staleness_ms, session_token, ..Default::default() }
    }
}

impl std::fmt::Display for Level {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Linearizable => f.write_str("linearizable"),
            Self::Lease => f.write_str("lease"),
            Self::Bounded { staleness_ms } => write!(f, "bounded={staleness_ms}ms"),
            Self::Session { token } => write!(f, "session={}", BASE64.encode(token)),
            Self::Eventual => f.write_str("eventual"),
        }
    }
}

/// Options of commands that read.
#[derive(Args, Clone, Debug, Default)]
pub struct ReadArgs {
    /// If the consistency level is not available, read with level eventual, and say so
    #[arg(long)]
    pub degrade: bool,
}

impl ReadArgs {
    /// The read options of a request.
    ///
    /// # Errors
    /// A usage error if the options contradict each other.
    pub fn read_options(&self, level: &Level) -> Result<v1::ReadOptions, Failure> {
        let mut options = level.read_options();
        if self.degrade {
            if *level == Level::Eventual {
                return Err(Failure::Usage("error: --degrade means nothing with --consistency eventual".to_owned()));
            }
            options.set_on_unavailable(v1::OnUnavailable::Degrade);
        }
        Ok(options)
    }
}

/// Checks a list of endpoints. It stays one text until [`Options::complete`], because clap would not let a second
/// `--endpoints` replace a list.
fn endpoints(text: &str) -> Result<String, String> {
    let endpoints = list(text);
    match endpoints.iter().find(|endpoint| !is_host_port(endpoint)) {
        Some(wrong) => Err(format!("{wrong:?} is not host:port, e.g. 127.0.0.1:{PORT_DEFAULT}")),
        None if endpoints.is_empty() => Err("no node is named".to_owned()),
        None => Ok(text.to_owned()),
    }
}

/// Reads the value of `--deadline`. With zero, requests are not sent and end with `DEADLINE_EXCEEDED`.
fn deadline(text: &str) -> Result<Duration, String> {
    let ms = units::duration_ms(text)?;
    if ms > bounds::DEADLINE_MS_MAX {
        return Err("at most 1h".to_owned());
    }
    Ok(Duration::from_millis(ms))
}

/// How many partitions a command reads at the same time.
#[derive(clap::Args, Debug)]
pub struct ParallelArgs {
    /// Read this many partitions at the same time, with up to 64 MiB of memory for each; by default 8, with 64 MiB together
    #[arg(long, value_name = "PARTITIONS", value_parser = clap::value_parser!(u16).range(1..=256))]
    parallel: Option<u16>,
}

impl ParallelArgs {
    /// How far scans read ahead.
    #[must_use]
    pub fn reach(&self) -> Reach {
        self.parallel.map_or_else(Reach::default, |partitions| Reach::of(partitions.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_printed_as_they_are_read() {
        for text in ["linearizable", "lease", "bounded=200ms", "session=AAE=", "eventual"] {
            assert_eq!(Level::parse(text).unwrap().to_string(), text);
        }
        assert_eq!(Level::parse("bounded=2s"), Ok(Level::Bounded { staleness_ms: 2_000 }));
    }

    #[test]
    fn unknown_levels_are_refused() {
        for bad in ["", "strong", "bounded", "bounded=", "bounded=200", "bounded=0ms", "eventual=1", "session=?"] {
            assert!(Level::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn arguments_become_read_options() {
        let bounded = Level::Bounded { staleness_ms: 5 };
        let options = ReadArgs { degrade: true }.read_options(&bounded).unwrap();
        assert_eq!(options.consistency(), v1::Consistency::Bounded);
        assert_eq!(options.max_staleness_ms, 5);
        assert_eq!(options.on_unavailable(), v1::OnUnavailable::Degrade);
        assert!(ReadArgs { degrade: true }.read_options(&Level::Eventual).is_err());
    }
}
