//! The settings of one node: read once at start, checked as a whole, and never changed afterwards.
//!
//! This file defines each setting once. For example,
//!
//! ```text
//! /// A partition with this many bytes of rows is split in two.
//! #[setting("split_bytes", flag = "split-bytes", value = "BYTES", allowed = bounds::SPLIT_BYTES_MIN..=u64::MAX)]
//! split_bytes: Option<u64> = None,
//! ```
//!
//! gives [`NodeConfig`] the field `split_bytes`, `meridian start` the flag `--split-bytes BYTES`, and the file and the
//! environment the names `split_bytes` and `MERIDIAN_SPLIT_BYTES`. The help text, docs/operate/configuration.md and
//! deploy/node.example.toml show the same description, default and limits. `tests/cli/settings.rs` compares the two
//! files with the code, and can write them. If a setting has several values, a flag wins over a variable, and a
//! variable over the file (`cli::config`).
//!
//! Invariants:
//! * every number has its unit in its name;
//! * [`NodeConfig::validate`] reports all errors at once, each with the setting's name as the user writes it;
//! * the defaults are valid: `meridian start` without any setting gives a usable node.

pub mod bounds;
mod etcd_port;
mod setting;
pub mod units;
mod validate;

use super::limits::admission::Budgets;
use meridian_placement::planner::MERGE_AFTER_MS_DEFAULT;
use meridian_tls as tls;
use setting::define_settings;
use std::{collections::BTreeMap, fmt, net::SocketAddr, path::PathBuf};

/// Port of a node that is started without settings. `meridian dev` gives this port to its first node, and the next ones
/// to the others. No well-known database uses it.
pub const PORT_DEFAULT: u16 = 7170;
/// The default HTTP port is the gRPC port plus this number. So a hundred nodes on one machine can have consecutive
/// ports.
pub const HTTP_PORT_OFFSET: u16 = 100;

/// Where the log and the snapshots of a node live.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Storage {
    /// In the data directory; a write is acknowledged after fsync.
    Disk,
    /// Nowhere: after a restart the node rejoins as an empty one.
    Memory,
}

impl fmt::Display for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disk => "disk",
            Self::Memory => "memory",
        })
    }
}

pub use etcd_port::EtcdPort;
pub use meridian_telemetry::LogFormat;
pub use setting::{Setting, SettingValue, Unit, VARIABLE_PREFIX, list};

/// Every setting, in the order of the documents.
pub fn settings() -> impl Iterator<Item = &'static Setting> {
    [NODE, LIMITS, BUDGETS, RAFT, VERIFY].into_iter().flatten()
}

/// Settings that only `meridian drill` uses. The help text and the example file leave them out.
pub const FOR_DRILLS: [&str; 2] = ["dial", "drill.control"];

define_settings! {
    /// How one node runs.
    #[derive(Clone, PartialEq, Debug)]
    pub struct NodeConfig in |config| config;
    groups {
        /// Largest requests that the node accepts.
        limits: Limits,
        /// How much the node accepts and holds at the same time.
        budgets: BudgetSettings,
        /// How the replicas of a partition work together.
        raft: RaftSettings,
        /// How the node checks and repairs its data.
        verify: VerifySettings,
    }
    const NODE = {
        /// Directory for the identity, the log and the snapshots of this node. Only one process can use it at a time.
        #[setting("data", flag = "data", value = "DIR")]
        data: PathBuf = PathBuf::from("meridian-data"),

        /// Address to listen on, for clients and for other nodes. On an address that other machines can reach, use
        /// `tls.dir`.
        #[setting("listen", flag = "listen", value = "IP:PORT")]
        listen: SocketAddr = SocketAddr::from(([127, 0, 0, 1], PORT_DEFAULT)),

        /// Address at which clients and other nodes reach this node. Without it, they use the address of `listen`. It
        /// is required when `listen` is `0.0.0.0` or `[::]`.
        #[setting("advertise", flag = "advertise", value = "HOST:PORT")]
        advertise: Option<String> = None,

        /// Addresses of nodes whose cluster this node joins. `meridian init` forms a new cluster only when all of them
        /// answer. Without them, the node waits for `meridian init` or for nodes that join it.
        #[setting("join", flag = "join", value = "HOST:PORT,…")]
        join: Vec<String> = Vec::new(),

        /// For `meridian drill`: connect to the node at ADDRESS through the proxy at VIA.
        #[setting("dial", flag = "dial", value = "ADDRESS=VIA")]
        dial: BTreeMap<String, String> = BTreeMap::new(),

        /// Address of `/metrics`, `/livez`, `/readyz` and the web console. Without it, the node uses loopback and a port
        /// 100 above that of `listen`.
        #[setting("http", flag = "http", value = "IP:PORT")]
        http: SocketAddr = SocketAddr::from(([127, 0, 0, 1], PORT_DEFAULT + HTTP_PORT_OFFSET)),

        /// Name of this node for people and commands, such as `berlin`. Without it, the node is known by the id that
        /// the cluster gives it, such as `n3`. A name begins with a letter, and has at most 64 letters, digits, dots,
        /// hyphens and underscores.
        #[setting("name", flag = "name", value = "NAME")]
        name: String = String::new(),

        /// Failure domain of this node, such as a rack or a data centre. The replicas of a partition are spread over
        /// different zones first. The name has at most 64 bytes and no white space.
        #[setting("zone", flag = "zone", value = "ZONE")]
        zone: String = String::new(),

        /// Share of rows and requests that this node gets, compared with other nodes: a node with weight 2 gets twice
        /// as much as one with weight 1. The weight is at least 0.01 and at most 10.
        #[setting("weight", flag = "weight", value = "NUMBER")]
        weight: f64 = 1.0,

        /// `disk`: a write is acknowledged when it is on the disks of a majority. `memory`: nothing is written to disk,
        /// and a node that restarts gets its rows from the others.
        #[setting("storage", flag = "storage", value = "disk|memory")]
        storage: Storage = Storage::Disk,

        /// Threads that answer requests and replicate. `auto` is `TOKIO_WORKER_THREADS`, or all cores but two, at least half.
        // The log has a thread of its own, and the kernel needs a share. Idle workers cost CPU time, because they wake each
        // other.
        #[setting("threads", flag = "threads", value = "NUMBER", allowed = 1..=bounds::THREADS_MAX)]
        threads: Option<u64> = None,

        /// Time limit for requests that do not state one.
        // Longer than any election, and shorter than people wait.
        #[setting("deadline_default_ms", allowed = 1..=bounds::DEADLINE_MS_MAX)]
        deadline_default_ms: u32 = 5_000,

        /// After this much silence a node counts as lost, and its replicas are rebuilt on other nodes. Use the same
        /// value on every node.
        // Longer than most restarts, because rebuilding replicas moves data.
        #[setting("down_after_ms", flag = "down-after", value = "DURATION", allowed = bounds::DOWN_AFTER_MS_MIN..=u64::MAX)]
        down_after_ms: u64 = 300_000,

        /// A partition with this many bytes of rows is split in two. `auto` follows the number of nodes and their memory,
        /// between 64MiB and 6GiB. Use the same value on every node.
        // `placement::planner::split_size` has the rule and the reasons.
        #[setting("split_bytes", flag = "split-bytes", value = "BYTES", allowed = bounds::SPLIT_BYTES_MIN..=u64::MAX)]
        split_bytes: Option<u64> = None,

        /// Neighbouring partitions that came from splits are merged when they have been small and idle for this long.
        /// Use the same value on every node.
        // An hour: partitions that are busy every few minutes are not merged in between, only to be split again.
        #[setting("merge_after_ms", allowed = bounds::MERGE_AFTER_MS_MIN..=u64::MAX)]
        merge_after_ms: u64 = MERGE_AFTER_MS_DEFAULT,

        /// Lets the node serve other machines without certificates. In an open cluster, they then need no token, and may do
        /// everything.
        #[setting("insecure", flag = "insecure", value = "true|false")]
        insecure: bool = false,

        /// For `meridian drill`: the file that tells this node which faults to simulate.
        #[setting("drill.control")]
        drill_control: Option<PathBuf> = None,

        /// Folder with the files `tls.crt`, `tls.key` and `ca.crt`. With it, the node encrypts its connections. It reads
        /// the files again every minute.
        #[setting("tls.dir", flag = "tls", value = "DIR")]
        tls_dir: Option<PathBuf> = None,

        /// The name that all node certificates have. Only nodes may have certificates for it. Use the same value on
        /// every node.
        #[setting("tls.name", flag = "tls-name", value = "NAME")]
        tls_name: String = tls::NODE_NAME.to_owned(),

        /// Lets certificates count as nodes that match `tls.name` only by a wildcard. Needed only on a node that never had
        /// such a certificate, while other nodes have one.
        #[setting("tls.accept_wildcards")]
        tls_accept_wildcards: bool = false,

        /// Further host names under which browsers reach the web console of this node, for example through a proxy. It
        /// always answers to `localhost`, loopback addresses and the host of `advertise`.
        #[setting("console.hosts")]
        console_hosts: Vec<String> = Vec::new(),

        /// Addresses at which the node speaks etcd's API, such as `0.0.0.0:2379`. Without one, the node does not.
        /// `0.0.0.0:2381=events` serves only the store `_etcd.events`. The flag can be repeated.
        #[setting("etcd.listen", flag = "etcd-listen", value = "IP:PORT[=STORE]")]
        etcd_listen: Vec<EtcdPort> = Vec::new(),

        /// With `etcd.example.com`, clients that connect with TLS to `NAME.etcd.example.com` use the store `_etcd.NAME`.
        #[setting("etcd.tls_suffix", flag = "etcd-tls-suffix", value = "DOMAIN")]
        etcd_tls_suffix: Option<String> = None,

        /// Requests per second that this node takes for each named store while the cluster has other stores. Further
        /// requests wait. `auto` is 1,000 for each core; 0 is no limit.
        #[setting("etcd.store_requests_per_s")]
        etcd_store_requests_per_s: Option<u64> = None,

        /// Address of this node in etcd's list of members, such as `https://n1.example.com:2379`. Some clients switch to
        /// it. Without it, the node names its own host, with `https` if it has certificates.
        #[setting("etcd.advertise", flag = "etcd-advertise", value = "URL")]
        etcd_advertise: Option<String> = None,

        /// Time between two messages of progress to a quiet watch of etcd's API that has asked for them.
        // As in etcd.
        #[setting("etcd.progress_ms", allowed = 100..=86_400_000)]
        etcd_progress_ms: u64 = 600_000,

        /// Most operations in a branch of a transaction of etcd's API, as etcd's `--max-txn-ops`.
        #[setting("etcd.txn_ops_max", allowed = 1..=bounds::ETCD_TXN_OPS_SET_MAX)]
        etcd_txn_ops_max: usize = 128,

        /// Longest request of etcd's API, as etcd's `--max-request-bytes`.
        #[setting("etcd.request_bytes_max", allowed = 1_024..=bounds::ETCD_REQUEST_BYTES_SET_MAX)]
        etcd_request_bytes_max: usize = 3 << 19,

        /// Form of log lines: `text` or `json`.
        #[setting("log.format")]
        log_format: LogFormat = LogFormat::Text,

        /// Which log lines are written: a level such as `info`, or a filter such as `warn,meridian::raft=info`.
        #[setting("log.level")]
        log_level: String = "info".to_owned(),

        /// Address of an OpenTelemetry collector, such as `http://localhost:4317`. The node sends it traces of requests
        /// by gRPC (OTLP).
        #[setting("otlp.endpoint", flag = "otlp-endpoint", value = "URL")]
        otlp_endpoint: Option<String> = None,

        /// Share of the requests that are traced if their clients do not say whether to trace them, from 0 to 1.
        // With 10,000 requests per second, 100 traces.
        #[setting("otlp.share")]
        otlp_share: f64 = 0.01,
    }
}

define_settings! {
    /// Largest requests that a node accepts.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub struct Limits in |config| &mut config.limits;
    const LIMITS = {
        /// Longest key that can be written.
        // Enough for any path or URL. The index holds about one key per hundred rows, and stays small with keys of this
        // length.
        #[setting("limits.key_bytes_max", allowed = bounds::KEY_BYTES_MIN..=bounds::KEY_BYTES_SET_MAX)]
        key_bytes_max: usize = 4 << 10,

        /// Longest value that can be written.
        // A row travels in one log entry. Larger entries would delay the heartbeats behind them.
        #[setting("limits.value_bytes_max", allowed = 1..=bounds::VALUE_BYTES_SET_MAX)]
        value_bytes_max: usize = 1 << 20,

        /// Most items in one batch.
        // While a batch is applied, the other requests of the partition wait.
        #[setting("limits.batch_items_max", allowed = 1..=bounds::BATCH_ITEMS_SET_MAX)]
        batch_items_max: usize = 1_000,

        /// Most bytes of keys and values in one batch. The longest key and the longest value must fit in together.
        // Half of the usual limit for gRPC messages.
        #[setting("limits.batch_bytes_max", allowed = 1..=bounds::BATCH_BYTES_SET_MAX)]
        batch_bytes_max: usize = 2 << 20,
    }
}

define_settings! {
    /// How much a node accepts and holds at the same time.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub struct BudgetSettings in |config| &mut config.budgets;
    const BUDGETS = {
        /// Most writes that may wait for their answers at the same time. One partition may have half of
        /// them, at most 8,192.
        #[setting("admission.writes_max", allowed = bounds::WRITES_MIN..=u64::MAX)]
        writes_max: u64 = Budgets::default().writes_max,

        /// Most bytes of the writes that wait for their answers. `auto` is a sixteenth of the memory, between 64MiB and
        /// 1GiB. Two of the largest batches must fit in.
        // A sixteenth, because each byte of a write is held about three times: as a request, in the log and on its way
        // to the other replicas. Answers that clients have not read yet may take as many bytes again.
        #[setting("admission.bytes_max")]
        bytes_max: Option<u64> = None,

        /// Most bytes of rows and logs. The process may take 15 % and 60MiB more. A node that reaches either accepts only
        /// reads and deletes. `auto` is 80 % of the memory of the machine, or of what its control group allows; 0 is no limit.
        #[setting("memory.bytes_max", allowed = bounds::MEMORY_BYTES_MIN..=u64::MAX)]
        memory_bytes_max: Option<u64> = None,

        /// Most bytes in the data directory, including room for the next snapshot. A node that needs more accepts only
        /// reads and deletes. `auto` is 90 % of what the node has and could still get on its disk; 0 is all of that but
        /// 32MiB.
        #[setting("disk.bytes_max", allowed = bounds::DISK_BYTES_MIN..=u64::MAX)]
        disk_bytes_max: Option<u64> = None,

        /// Most bytes of replaced rows that the node remembers for those who watch keys. `auto` is a sixteenth of the
        /// memory, between 64MiB and 1GiB. While memory is scarce, it remembers less.
        #[setting("history.bytes_max")]
        history_bytes_max: Option<u64> = None,

        /// For how long a partition whose rows are watched remembers replaced rows. A watcher that was away for longer
        /// has to read the rows again. Use the same value on every node.
        // Longer than a deployment takes to restart a program.
        #[setting("watch.window_ms", allowed = bounds::WATCH_WINDOW_MS_MIN..=u64::MAX)]
        watch_window_ms: u64 = Budgets::default().watch_window_ms,
    }
}

define_settings! {
    /// How a node checks and repairs its data.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub struct VerifySettings in |config| &mut config.verify;
    const VERIFY = {
        /// Whether damage is repaired, or only reported.
        #[setting("verify.repair")]
        repair: bool = true,

        /// Least time between two checks for damage.
        #[setting("verify.every_ms", allowed = 1_000..=86_400_000)]
        every_ms: u64 = 60_000,

        /// Rate at which files and rows are checked.
        // 360 GB a day.
        #[setting("verify.bytes_per_s", allowed = 65_536..=u64::MAX)]
        bytes_per_s: u64 = 4 << 20,
    }
}

define_settings! {
    /// How the replicas of a partition work together.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub struct RaftSettings in |config| &mut config.raft;
    const RAFT = {
        /// Time between two heartbeats of a partition's leader. Use the same value on every node.
        // Finds a dead leader within a second and costs little while a cluster is idle.
        #[setting("raft.heartbeat_ms", allowed = bounds::HEARTBEAT_MS_MIN..=u64::MAX)]
        heartbeat_ms: u64 = 150,

        /// When a leader is silent, the other replicas wait until its lease has ended, and then for a random time
        /// before they ask for votes. This is the shortest random time, at least three heartbeats. Use the same value
        /// on every node.
        // Four heartbeats: three may be lost in a row.
        #[setting("raft.election_min_ms")]
        election_min_ms: u64 = 600,

        /// Longest random time before a replica asks for votes, and the length of a leader's lease. It must be above
        /// `raft.election_min_ms`. Use the same value on every node.
        #[setting("raft.election_max_ms")]
        election_max_ms: u64 = 900,

        /// A partition without requests for this long sends no heartbeats until the next request. 0 turns that off.
        #[setting("raft.sleep_after_ms")]
        sleep_after_ms: u64 = 5_000,

        /// A replica writes a snapshot when its log and its deleted rows have this size, and that of its rows. A quarter
        /// of the rows is enough while it is idle. An idle node keeps twice this much in all, and a sixth of its rows.
        // A log of this size is replayed in well under a second, and snapshots are seldom written.
        #[setting("raft.snapshot_bytes", allowed = bounds::SNAPSHOT_BYTES_MIN..=u64::MAX)]
        snapshot_bytes: u64 = 16 << 20,

        /// Log of all partitions together while a node is written to, besides twice its rows. Above it, replicas write
        /// snapshots early, and below half of it late. The log may always have four times `raft.snapshot_bytes`.
        // Logs of this size are replayed in a few seconds. On a node with few partitions, most rows are written to disk
        // once, in the log, and not a second time in a snapshot.
        #[setting("raft.log_node_bytes")]
        log_node_bytes: u64 = 512 << 20,

        /// Log that a follower keeps for ten seconds after a snapshot, in case it becomes the leader of replicas that are
        /// a little behind.
        #[setting("raft.log_keep_bytes")]
        log_keep_bytes: u64 = 4 << 20,

        /// Most log that a partition keeps for replicas that are absent or behind, at least `raft.log_keep_bytes`. If its
        /// last snapshot is larger, it keeps as much as that. A replica that needs more gets a snapshot.
        // Enough to bring a restarted node up to date from the log.
        #[setting("raft.log_bytes_max")]
        log_bytes_max: u64 = 128 << 20,

        /// Most bytes of snapshots that this node sends to other nodes per second. `auto` is half of the measured rate
        /// of the link, and at least 64MiB.
        // Leaves half of the network to clients.
        #[setting("raft.snapshot_bytes_per_s", allowed = bounds::SNAPSHOT_BYTES_PER_S_MIN..=u64::MAX)]
        snapshot_bytes_per_s: Option<u64> = None,
    }
}

impl BudgetSettings {
    /// The budgets on a machine with this much memory, or `None` if that is not known.
    #[must_use]
    pub fn for_machine(&self, machine_bytes: Option<u64>) -> Budgets {
        let sixteenth = machine_bytes.map(|bytes| (bytes / 16).clamp(64 << 20, 1 << 30));
        let four_fifths = machine_bytes.map(|bytes| bytes / 5 * 4);
        let unknown_machine = Budgets::default();
        Budgets {
            writes_max: self.writes_max,
            bytes_max: self.bytes_max.or(sixteenth).unwrap_or(unknown_machine.bytes_max),
            memory_bytes_max: self.memory_bytes_max.or(four_fifths).filter(|limit| *limit > 0),
            process_bytes_max: machine_bytes,
            history_bytes_max: self.history_bytes_max.or(sixteenth).unwrap_or(unknown_machine.history_bytes_max),
            watch_window_ms: self.watch_window_ms,
            ..Budgets::default()
        }
    }
}

/// A setting whose value cannot be used.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SettingError {
    /// Name of the setting as in the file, for example `limits.key_bytes_max`.
    pub setting: String,
    /// What is wrong, with the value and the limit.
    pub message: String,
}

impl fmt::Display for SettingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.setting, self.message)
    }
}

impl NodeConfig {
    /// The `host:port` at which other nodes and clients are told to connect, if this node listens at `listen`.
    #[must_use]
    pub fn advertised_at(&self, listen: SocketAddr) -> String {
        let Some(advertise) = &self.advertise else { return listen.to_string() };
        // A program that connects to 0.0.0.0 reaches its own machine, so only programs on this machine can use the
        // address.
        match every_address(advertise) {
            Some(SocketAddr::V4(every)) => format!("127.0.0.1:{}", every.port()),
            Some(SocketAddr::V6(every)) => format!("[::1]:{}", every.port()),
            None => advertise.clone(),
        }
    }

    /// Warnings about settings that are accepted but may be a mistake.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let every = self.advertise.as_ref().filter(|advertise| every_address(advertise).is_some());
        let warning = |advertise: &String| {
            format!(
                "advertise: only programs on this machine can connect to {advertise}, so this node tells others {}; \
                 name the host name or the address of this machine if others are to reach it",
                self.advertised_at(self.listen)
            )
        };
        every.map(warning).into_iter().collect()
    }
}

/// Whether `text` has the form `host:port` or `[IPv6]:port`, with a port above 0.
#[must_use]
pub fn is_host_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let host_ok = match host.strip_prefix('[') {
        Some(v6) => v6.strip_suffix(']').is_some_and(|v6| v6.parse::<std::net::Ipv6Addr>().is_ok()),
        None => !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b)),
    };
    host_ok && port.parse::<u16>().is_ok_and(|port| port != 0)
}

/// The address if it stands for every address of a machine, such as `0.0.0.0`. Other machines cannot connect to it.
fn every_address(text: &str) -> Option<SocketAddr> {
    text.parse().ok().filter(|address: &SocketAddr| address.ip().is_unspecified())
}

/// Whether `host:port` always leads to the machine that connects to it.
fn is_on_this_machine(text: &str) -> bool {
    let ip = text.parse().map(|address: SocketAddr| address.ip());
    ip.map_or_else(|_| text.starts_with("localhost:"), |ip| ip.is_loopback() || ip.is_unspecified())
}

/// Whether an operator may give a node this name: a letter, then letters, digits, `.`, `_` and `-`. Names that look
/// like the id of a node (`n2`), a partition (`p7`) or a replica (`r1`) are refused, and so is `all`.
#[must_use]
pub fn is_node_name(text: &str) -> bool {
    let fits = (1..=bounds::NAME_BYTES_MAX).contains(&text.len())
        && text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
    let looks_like_id = || {
        let number = text.trim_start_matches(['n', 'N', 'p', 'P', 'r', 'R']);
        text.len() - number.len() <= 1 && number.bytes().all(|b| b.is_ascii_digit())
    };
    fits && !looks_like_id() && text != "all"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid() {
        assert_eq!(NodeConfig::default().validate(), Ok(()));
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        let config = NodeConfig {
            listen: "0.0.0.0:7170".parse().unwrap(),
            insecure: true,
            join: vec!["nowhere".into(), "n1:7170".into()],
            weight: f64::NAN,
            deadline_default_ms: 0,
            down_after_ms: 100,
            split_bytes: Some(0),
            limits: Limits { key_bytes_max: 4, batch_bytes_max: 10, ..Limits::default() },
            budgets: BudgetSettings {
                writes_max: 1,
                bytes_max: Some(5),
                memory_bytes_max: Some(7),
                ..BudgetSettings::default()
            },
            raft: RaftSettings {
                heartbeat_ms: 200,
                election_min_ms: 500,
                election_max_ms: 400,
                ..RaftSettings::default()
            },
            log_level: "meridian=loud".into(),
            otlp_endpoint: Some("https://collector".into()),
            otlp_share: 1.5,
            ..NodeConfig::default()
        };
        let errors = config.validate().unwrap_err();
        let settings: Vec<_> = errors.iter().map(|error| error.setting.as_str()).collect();
        let expected = [
            "advertise",
            "join",
            "weight",
            "deadline_default_ms",
            "down_after_ms",
            "split_bytes",
            "log.level",
            "otlp.endpoint",
            "otlp.share",
            "limits.key_bytes_max",
            "limits.batch_bytes_max",
            "admission.writes_max",
            "admission.bytes_max",
            "memory.bytes_max",
            "raft.election_min_ms",
            "raft.election_max_ms",
        ];
        assert_eq!(settings, expected);
        let election = &errors[14];
        assert_eq!(election.to_string(), "raft.election_min_ms: 500 must be at least 3 × raft.heartbeat_ms (200)");
    }

    #[test]
    fn budgets_follow_the_machine_unless_they_are_set() {
        let default = BudgetSettings::default();
        let limits = |machine| {
            let budgets = default.for_machine(machine);
            (budgets.bytes_max, budgets.memory_bytes_max)
        };
        assert_eq!(limits(None), (256 << 20, None));
        assert_eq!(limits(Some(500 << 20)), (64 << 20, Some(400 << 20)));
        assert_eq!(limits(Some(64 << 30)).0, 1 << 30);
        let set = BudgetSettings { bytes_max: Some(8 << 20), memory_bytes_max: Some(0), ..default };
        let expected =
            Budgets { bytes_max: 8 << 20, memory_bytes_max: None, history_bytes_max: 64 << 20, ..Budgets::default() };
        assert_eq!(set.for_machine(Some(1 << 30)), Budgets { process_bytes_max: Some(1 << 30), ..expected });
    }

    #[test]
    fn names_of_nodes_never_look_like_ids() {
        for good in ["berlin", "meridian-0", "node2", "n2a", "a.b_c", "N-2", "nn", "x"] {
            assert!(is_node_name(good), "{good}");
        }
        let long = "a".repeat(bounds::NAME_BYTES_MAX + 1);
        for bad in ["", "n2", "N2", "n", "n02", "p7", "r1", "2", "-a", "a b", "a:1", "ä", "all", &long] {
            assert!(!is_node_name(bad), "{bad}");
        }
        let errors = NodeConfig { name: "n2".into(), ..NodeConfig::default() }.validate().unwrap_err();
        assert!(errors[0].to_string().starts_with("name: \"n2\" cannot be the name of a node"), "{}", errors[0]);
    }

    #[test]
    fn an_address_such_as_0_0_0_0_is_not_told_to_other_machines() {
        let node = |advertise: &str, join: &[&str]| NodeConfig {
            advertise: Some(advertise.into()),
            join: join.iter().map(|other| (*other).to_owned()).collect(),
            ..NodeConfig::default()
        };
        let listen = "127.0.0.1:1".parse().unwrap();
        for (advertise, told) in
            [("0.0.0.0:7170", "127.0.0.1:7170"), ("[::]:7170", "[::1]:7170"), ("n1:7170", "n1:7170")]
        {
            let here = node(advertise, &["127.0.0.1:7171", "localhost:7172", "0.0.0.0:7173"]);
            assert_eq!((here.validate(), here.advertised_at(listen).as_str()), (Ok(()), told));
            assert_eq!(here.warnings().is_empty(), told == advertise);
        }
        let errors = node("0.0.0.0:7170", &["127.0.0.1:7171", "n2:7170"]).validate().unwrap_err();
        let text =
            "advertise: n2:7170 cannot connect to 0.0.0.0:7170; name the host name or the address of this machine";
        assert_eq!(errors[0].to_string(), text);
        assert!(node("[::]:7170", &["10.0.0.2:7170"]).validate().is_err());
    }

    #[test]
    fn addresses_are_host_and_port() {
        for good in ["n1:1", "10.0.0.1:7170", "[::1]:7170", "a-b.c_d:65535"] {
            assert!(is_host_port(good), "{good}");
        }
        for bad in ["", "n1", "n1:", ":7170", "n1:0", "n1:65536", "::1:7170", "[::1:7170", "a b:1", "http://n1:7170"] {
            assert!(!is_host_port(bad), "{bad}");
        }
    }
}
