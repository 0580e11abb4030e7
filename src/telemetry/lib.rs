//! Metrics, logs and [`traces`].
//!
//! This file has the table of all metrics. Their names follow `meridian_<subsystem>_<what>_<unit>[_total]`, in seconds and
//! bytes, except for the usual `process_*`. A label has few possible values: it is never a key, a client or a partition, because Prometheus keeps a time
//! series for each value.

pub mod etcd_series;
mod handles;
mod histograms;
mod lines;
pub mod links;
pub mod process;
pub mod traces;

use handles::Handles;
use lines::{LineWriter, Lines};
use meridian_env::Clock as _;
use metrics::{Counter, Histogram, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use std::{
    backtrace::{Backtrace, BacktraceStatus},
    fmt,
    io::{self, IsTerminal as _, Write as _},
    panic::PanicHookInfo,
    sync::{Arc, OnceLock},
    time::Duration,
};

/// A metric, as `/metrics` and docs/operate/metrics.md describe it.
#[derive(Clone, Copy, Debug)]
pub struct Metric {
    /// Its name.
    pub name: &'static str,
    /// `counter`, `gauge` or `histogram`.
    pub kind: &'static str,
    /// What it shows.
    pub help: &'static str,
}

macro_rules! catalogue {
    ($($(#[doc = $doc:literal])+ $constant:ident: $kind:ident = $name:literal;)*) => {
        $($(#[doc = $doc])+ pub const $constant: &str = $name;)*

        /// All metrics.
        pub const METRICS: &[Metric] =
            &[$(Metric { name: $name, kind: stringify!($kind), help: concat!($($doc),+).trim_ascii() }),*];
    };
}

catalogue! {
    /// Findings of `meridian cluster doctor`, as this node sees them. Labels: `kind` and `level`.
    FINDINGS: gauge = "meridian_findings";
    /// Time from the arrival of a request to its answer. Labels: `method`, `code` (the reason of an error, or `OK`).
    RPC_DURATION_SECONDS: histogram = "meridian_rpc_duration_seconds";
    /// Replicas on this node. Label `state`: `asleep` (its group is idle and sends no heartbeats), else `leader` or
    /// `follower`, which includes learners.
    RAFT_GROUPS: gauge = "meridian_raft_groups";
    /// Elections that a replica of this node has won.
    RAFT_LEADER_CHANGES_TOTAL: counter = "meridian_raft_leader_changes_total";
    /// Leaderships that this node has handed over, by `reason`.
    RAFT_HAND_OVERS_TOTAL: counter = "meridian_raft_hand_overs_total";
    /// Time until the leader has applied an entry that it proposed. Rises when disks or followers are slow.
    RAFT_PROPOSE_TO_APPLY_SECONDS: histogram = "meridian_raft_propose_to_apply_seconds";
    /// Time to write and sync records of the log. No write is answered before that.
    LOG_SYNC_SECONDS: histogram = "meridian_log_sync_seconds";
    /// Steps that kept a worker thread or the lock of a partition for over 10 ms. Label `place`: a line of the source code.
    /// A node that is short of CPU has them at many places.
    LONG_STEPS_TOTAL: counter = "meridian_long_steps_total";
    /// Client writes in one log entry.
    WRITE_BATCH_ITEMS: histogram = "meridian_write_batch_items";
    /// Reads served, by `consistency` and `role`.
    READ_SERVED_TOTAL: counter = "meridian_read_served_total";
    /// Staleness that BOUNDED reads report to clients.
    READ_STALENESS_SECONDS: histogram = "meridian_read_staleness_seconds";
    /// Strong reads of several partitions that this node has routed. Label `outcome`: `verified`, `paused` if the rows were
    /// busy, or `failed` if they changed until the deadline.
    READ_MOMENTS_TOTAL: counter = "meridian_read_moments_total";
    /// Rows returned by scans.
    SCAN_ROWS_RETURNED_TOTAL: counter = "meridian_scan_rows_returned_total";
    /// Requests that wait for changes of rows on this node.
    WATCHERS: gauge = "meridian_watchers";
    /// Clients in the queues of the locks that this node leads.
    LOCK_WAITERS: gauge = "meridian_lock_waiters";
    /// How far back the shortest history of this node's replicas reaches. 0 if none keeps one.
    HISTORY_REACH_SECONDS: gauge = "meridian_history_reach_seconds";
    /// Attempts at transactions over several partitions that this node has coordinated. Label `outcome`: `committed`;
    /// `declined` if a check or a condition did not hold; `aborted` if it met a lock or a fault after it had logged a step.
    TRANSACTIONS_TOTAL: counter = "meridian_transactions_total";
    /// Transactions that this node has ended for a lost coordinator.
    TRANSACTIONS_TAKEN_OVER_TOTAL: counter = "meridian_transactions_taken_over_total";
    /// Parts of transactions that lock rows in the partitions that this node leads.
    TRANSACTIONS_OPEN: gauge = "meridian_transactions_open";
    /// For how long this node has seen the oldest part of a transaction that locks rows.
    TRANSACTION_OLDEST_SECONDS: gauge = "meridian_transaction_oldest_seconds";
    /// Requests that had to wait for a lock. Label `kind`: `read`, `write`, `transaction` or `reservation`.
    LOCK_WAITS_TOTAL: counter = "meridian_lock_waits_total";
    /// When the newest backup was made, in seconds since 1970. Label `target`. Nodes do not have it: `meridian backup create`
    /// writes it to a file for the node exporter.
    BACKUP_NEWEST_SECONDS: gauge = "meridian_backup_newest_timestamp_seconds";
    /// The newest moment that can be restored whole, in seconds since 1970; 0 if none is known.
    CLUSTER_BACKUP_SECONDS: gauge = "meridian_cluster_backup_timestamp_seconds";
    /// Scheduled backup commands that have stopped or fail.
    BACKUP_SCHEDULES_LATE: gauge = "meridian_backup_schedules_late";
    /// Keyspaces whose restore or import has not finished, or that have lost rows.
    KEYSPACES_INCOMPLETE: gauge = "meridian_keyspaces_incomplete";
    /// Changes sent to watchers.
    WATCH_CHANGES_TOTAL: counter = "meridian_watch_changes_total";
    /// Requests refused because a budget was used up. Label `budget`: `node_writes`, `node_bytes`, `partition_writes`,
    /// `partition_bytes`, `queue_time`, `deadline`, `free_memory`, `memory`, `disk` and `quota`, which never refuse deletes;
    /// `partition_queue`, `proposed_bytes`, `link`, `rate` and `split_log`, which do; `answer_bytes`, which refuses requests whose answers are large;
    /// `request_bytes`, which refuses large requests that one connection sends at once.
    ADMISSION_REJECTED_TOTAL: counter = "meridian_admission_rejected_total";
    /// The used part of a budget. Label `budget`: `node_writes`, `node_bytes`, `request_bytes`, `answer_bytes`, `memory` and `disk` (bytes).
    ADMISSION_USED: gauge = "meridian_admission_used";
    /// The limit of a budget, with the labels of `meridian_admission_used`. 0 means no limit.
    ADMISSION_LIMIT: gauge = "meridian_admission_limit";
    /// Repeated writes that were answered with the result of the first attempt instead of being applied again.
    DEDUPE_HITS_TOTAL: counter = "meridian_dedupe_hits_total";
    /// Bytes of keys and values held by this node's replicas. Label `kind`: `rows`, `history`, or `sessions` for remembered answers.
    MEM_BYTES: gauge = "meridian_mem_bytes";
    /// The memory of the process. Label `use`: `rows`, `history`, `sessions`, `log` or `other`.
    MEMORY_BYTES: gauge = "meridian_memory_bytes";
    /// While this node starts or receives replicas: its bytes, by `part` (`done` and `due`). Otherwise 0.
    LOADING_BYTES: gauge = "meridian_loading_bytes";
    /// The estimated time until it is done with that; 0 if unknown.
    LOADING_LEFT_SECONDS: gauge = "meridian_loading_left_seconds";
    /// Rows held by this node's replicas.
    ROWS: gauge = "meridian_rows";
    /// Partitions without a known leader, as this node sees them.
    PARTITIONS_LEADERLESS: gauge = "meridian_partitions_without_leader";
    /// Partitions with fewer replicas than their keyspace asks for, as this node sees them.
    PARTITIONS_UNDERREPLICATED: gauge = "meridian_partitions_underreplicated";
    /// Partitions without a quorum of reachable replicas, as this node sees them.
    PARTITIONS_WITHOUT_QUORUM: gauge = "meridian_partitions_without_quorum";
    /// Replicas in contact that lack log entries for some time, as this node sees them. They cannot take over, so another
    /// failure may stop writes.
    REPLICAS_BEHIND: gauge = "meridian_replicas_behind";
    /// How far the wall clock of this node is ahead of the median of all nodes; negative if it is behind. Rows and leases do
    /// not depend on it.
    CLOCK_AHEAD_SECONDS: gauge = "meridian_clock_ahead_seconds";
    /// Age of the running write or sync of the log; 0 if none runs.
    LOG_SYNC_RUNNING_SECONDS: gauge = "meridian_log_sync_running_seconds";
    /// Round trip to another node, by `peer`; 0 if it is out of contact.
    LINK_ROUND_TRIP_SECONDS: gauge = "meridian_link_round_trip_seconds";
    /// For how long the link to another node has been full, by `peer`.
    LINK_FULL_SECONDS: gauge = "meridian_link_full_seconds";
    /// 1 while this node is short of a resource, by `kind`: `cpu`, `link` or `disk`.
    PRESSURE: gauge = "meridian_pressure";
    /// 1 if a quorum is too far away for this node to lead.
    QUORUM_TOO_FAR: gauge = "meridian_quorum_too_far";
    /// Groups whose leadership this node has lost or handed over four times in two minutes.
    RAFT_GROUPS_UNSTEADY: gauge = "meridian_raft_groups_unsteady";
    /// Free space on the disk with the data of this node.
    DISK_FREE_BYTES: gauge = "meridian_disk_free_bytes";
    /// Size of the disk with the data of this node.
    DISK_SIZE_BYTES: gauge = "meridian_disk_size_bytes";
    /// Snapshots that this node received from leaders and installed, because it was too far behind to catch up from the
    /// log.
    RAFT_SNAPSHOTS_INSTALLED_TOTAL: counter = "meridian_raft_snapshots_installed_total";
    /// Largest number of log entries that a replica is behind, over all groups whose leader is on this node.
    RAFT_LOG_LAG_ENTRIES: gauge = "meridian_raft_log_lag_entries";
    /// Time until the certificate of this node or its CA expires; negative afterwards. Only nodes with `tls.dir` have it.
    CERTIFICATE_EXPIRES_SECONDS: gauge = "meridian_certificate_expires_seconds";
    /// Time until the first certificate expires that a client uses at this node; infinite if there is none. Only nodes with
    /// `tls.dir` have it.
    CLIENT_CERTIFICATE_EXPIRES_SECONDS: gauge = "meridian_client_certificate_expires_seconds";
    /// 1 while this node has a fault in its surroundings, by the `kind` of its finding.
    HOST_FAULT: gauge = "meridian_host_fault";
    /// Time since the start of this node's last whole check of its files and rows, or else since its own start.
    VERIFY_AGE_SECONDS: gauge = "meridian_verify_age_seconds";
    /// Bytes of files and rows that this node has checked.
    VERIFIED_BYTES_TOTAL: counter = "meridian_verified_bytes_total";
    /// Damage that this node has found, by `kind`: `log`, `snapshot`, `file` or `replica`.
    DAMAGE_FOUND_TOTAL: counter = "meridian_damage_found_total";
    /// Damage that this node has repaired, by `kind`.
    DAMAGE_REPAIRED_TOTAL: counter = "meridian_damage_repaired_total";
    /// File descriptors in use.
    OPEN_FILES: gauge = "meridian_open_files";
    /// Most file descriptors that the system allows.
    OPEN_FILES_LIMIT: gauge = "meridian_open_files_limit";
    /// Connections that were refused, by `kind`: `handshake`, `plain` or `descriptors`.
    CONNECTIONS_REFUSED_TOTAL: counter = "meridian_connections_refused_total";
    /// Requests without a token.
    REQUESTS_ANONYMOUS_TOTAL: counter = "meridian_requests_anonymous_total";
    /// 1 if strangers can use the cluster, else 0. Label `by`: `plain` (it accepts plain connections), `anonymous` (it
    /// accepts requests without a token).
    CLUSTER_OPEN: gauge = "meridian_cluster_open";
    /// Log lines that could not be written to standard error.
    LOG_LINES_LOST_TOTAL: counter = "meridian_log_lines_lost_total";
    /// Always 1. Label `version`: the version of this binary, with the commit if it is known.
    BUILD_INFO: gauge = "meridian_build_info";
    /// Memory that the process has in RAM, with its code.
    PROCESS_RESIDENT_MEMORY_BYTES: gauge = "process_resident_memory_bytes";
    /// Address space of the process.
    PROCESS_VIRTUAL_MEMORY_BYTES: gauge = "process_virtual_memory_bytes";
    /// Threads of the process. Only on Linux.
    PROCESS_THREADS: gauge = "process_threads";
    /// CPU time that the process has used.
    PROCESS_CPU_SECONDS_TOTAL: counter = "process_cpu_seconds_total";
    /// When the process started, in seconds since 1970.
    PROCESS_START_TIME_SECONDS: gauge = "process_start_time_seconds";
    /// The same as `meridian_open_files`.
    PROCESS_OPEN_FDS: gauge = "process_open_fds";
    /// The same as `meridian_open_files_limit`.
    PROCESS_MAX_FDS: gauge = "process_max_fds";
}

/// Message of the log line about each installed snapshot. Drills search the logs for it, because the counter starts
/// again at zero with the process.
pub const SNAPSHOT_INSTALLED: &str = "installed a snapshot from the leader";
/// The same for each damage that a node finds.
pub const DAMAGE_FOUND: &str = "data is damaged";

static HANDLE: OnceLock<PrometheusHandle> = OnceLock::new();

/// Starts to collect metrics in this process, and returns the handle that renders counters and gauges. Further calls only return the
/// handle.
pub fn install_metrics() -> &'static PrometheusHandle {
    HANDLE.get_or_init(|| {
        let recorder = PrometheusBuilder::new().build_recorder();
        let handle = recorder.handle();
        // A program that embeds this library may have installed a recorder of its own. That one stays.
        if metrics::set_global_recorder(histograms::WithHistograms(recorder)).is_err() {
            tracing::warn!("another metrics recorder is installed in this process; /metrics stays empty");
        }
        METRICS.iter().for_each(describe);
        gauge!(BUILD_INFO, "version" => meridian_base::version::of_build()).set(1.0);
        gauge!(PROCESS_START_TIME_SECONDS).set(meridian_env::clock().wall_ms() as f64 / 1e3);
        handle
    })
}

/// All metrics, in the text format of Prometheus.
#[must_use]
pub fn render_metrics() -> String {
    let recorder = install_metrics();
    for (place, count) in meridian_env::long_steps::counts() {
        counter!(LONG_STEPS_TOTAL, "place" => format!("{}:{}", place.file(), place.line())).absolute(count);
    }

    recorder.render() + &histograms::render() + &links::render() + &process::render()
}

fn describe(metric: &Metric) {
    match metric.kind {
        "counter" => describe_counter!(metric.name, metric.help),
        "histogram" => describe_histogram!(metric.name, metric.help),
        _ => describe_gauge!(metric.name, metric.help),
    }
}

/// Records several requests that were answered at the same time.
pub fn observe_rpcs(method: &'static str, code: &'static str, elapsed: Duration, count: usize) {
    thread_local!(static HANDLES: Handles<Histogram> = const { Handles::new() });
    let find = || histogram!(RPC_DURATION_SECONDS, "method" => method, "code" => code);
    if HANDLE.get().is_some() {
        HANDLES.with(|known| known.with((method, code), find, |times| times.record_many(elapsed.as_secs_f64(), count)));
    }
}

/// Records a value in a histogram without labels.
pub fn observe(name: &'static str, value: f64) {
    thread_local!(static HANDLES: Handles<Histogram> = const { Handles::new() });
    if HANDLE.get().is_some() {
        HANDLES.with(|known| known.with((name, name), || histogram!(name), |values| values.record(value)));
    }
}

/// Adds to a counter without labels.
pub fn count(name: &'static str, more: u64) {
    thread_local!(static HANDLES: Handles<Counter> = const { Handles::new() });
    if HANDLE.get().is_some() {
        HANDLES.with(|known| known.with((name, name), || counter!(name), |counter| counter.increment(more)));
    }
}

/// Records several reads that were served at the same time.
pub fn observe_reads(consistency: &'static str, role: &'static str, count: u64) {
    thread_local!(static HANDLES: Handles<Counter> = const { Handles::new() });
    let find = || counter!(READ_SERVED_TOTAL, "consistency" => consistency, "role" => role);
    if HANDLE.get().is_some() {
        HANDLES.with(|known| known.with((consistency, role), find, |reads| reads.increment(count)));
    }
}

/// Form of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// Text for people.
    Text,
    /// One JSON object per line.
    Json,
}

impl fmt::Display for LogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Text => "text",
            Self::Json => "json",
        })
    }
}

/// Longest time that a process waits at its end for its last log lines to be written.
const LAST_LINES_MAX: Duration = Duration::from_secs(1);

static LINES: OnceLock<Arc<Lines>> = OnceLock::new();

/// openraft logs only errors unless the user's filter names it, because it writes a line about every change of members
/// at `info`. Two of its modules log nothing:
///
/// * the heartbeats, whose only error is that a replica has stopped, as after `meridian keyspace drop`;
/// * the functions that this program calls. They also return their errors, and most of these are no faults: a replica has
///   stopped, or has to leave a change to its leader. Why a replica has failed is logged by the module `core`.
const OPENRAFT_FILTER: &str = "openraft=error,openraft::core::heartbeat=off,openraft::raft=off";

/// Starts to write logs to standard error. Further calls do nothing. `filter` has the syntax of `RUST_LOG`, and a wrong
/// filter counts as `info`.
pub fn install_logs(filter: &str, format: LogFormat) {
    let filter = tracing_subscriber::EnvFilter::try_new(format!("{OPENRAFT_FILTER},{}", with_crate_names(filter)))
        .unwrap_or_else(|_| format!("{OPENRAFT_FILTER},info").into());
    let lines = LINES.get_or_init(|| Lines::start(io::stderr()));
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| LineWriter(Arc::clone(lines)))
        .with_ansi(wants_colours(io::stderr().is_terminal(), |name| std::env::var(name).ok()))
        .log_internal_errors(false)
        .with_target(false);
    // Fails if there is a subscriber already, which then stays.
    let _already_set = match format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
}

/// Repeats each part of a filter that names a layer as `meridian::raft`, with the name of the layer's crate:
/// `meridian_raft`. Log lines have that name as their target.
fn with_crate_names(filter: &str) -> String {
    format!("{filter},{}", filter.replace("meridian::", "meridian_"))
}

/// Writes panics to the log from now on. The standard library prints them to standard error, which blocks the process
/// if nobody reads the pipe.
pub fn log_panics() {
    std::panic::set_hook(Box::new(log_panic));
}

/// Whether to write colours: only to a terminal, and not if `NO_COLOR` is set; see <https://no-color.org>.
fn wants_colours(is_terminal: bool, variable: impl Fn(&str) -> Option<String>) -> bool {
    let has_no_color = variable("NO_COLOR").is_some_and(|value| !value.is_empty());
    is_terminal && !has_no_color && variable("TERM").is_none_or(|terminal| terminal != "dumb")
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let message = panic.payload();
    let message =
        message.downcast_ref::<&str>().copied().or_else(|| message.downcast_ref::<String>().map(|text| &**text));
    let place = panic.location().map(ToString::to_string).unwrap_or_default();
    let backtrace = Backtrace::capture();
    let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| backtrace.to_string());
    tracing::error!(backtrace, "panicked at {place}: {}", message.unwrap_or("no message"));
}

/// Prints a line to standard error, after all earlier log lines. The line is lost if it cannot be written.
pub fn print_line(line: fmt::Arguments<'_>) {
    let line = format!("{line}\n");
    match LINES.get() {
        Some(lines) => lines.push(line.as_bytes()),
        None => {
            let _not_written = io::stderr().write_all(line.as_bytes());
        }
    }
}

/// Waits until all log lines are written, for at most a second. Called at the end of a process.
pub fn flush_logs() {
    if let Some(lines) = LINES.get() {
        lines.flush(LAST_LINES_MAX);
    }
}

/// Ends the process like a crash, but writes its log lines first.
pub fn abort() -> ! {
    flush_logs();
    std::process::abort()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_render_with_their_names_and_units() {
        install_metrics();
        observe_rpcs("Get", "OK", Duration::from_micros(300), 1);
        observe_reads("linearizable", "leader", 1);
        let text = render_metrics();
        assert!(
            text.contains("meridian_rpc_duration_seconds_bucket{method=\"Get\",code=\"OK\",le=\"0.0005\"} 1"),
            "{text}"
        );
        assert!(text.contains("meridian_read_served_total"), "{text}");
        assert!(text.contains("meridian_build_info"), "{text}");
    }

    #[test]
    fn filters_name_layers_as_modules_of_meridian() {
        let filter = with_crate_names("warn,meridian::raft=info,meridian::audit=info");
        tracing::subscriber::with_default(tracing_subscriber::fmt().with_env_filter(filter).finish(), || {
            assert!(tracing::enabled!(target: "meridian_raft::group", tracing::Level::INFO));
            assert!(tracing::enabled!(target: "meridian::audit", tracing::Level::INFO));
            assert!(!tracing::enabled!(target: "meridian_node::split", tracing::Level::INFO));
        });
    }

    #[test]
    fn colours_are_for_terminals_only() {
        let variables = |set: &'static [(&str, &str)]| {
            move |name: &str| set.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
        };
        assert!(wants_colours(true, variables(&[])));
        assert!(wants_colours(true, variables(&[("NO_COLOR", ""), ("TERM", "xterm")])));
        assert!(!wants_colours(false, variables(&[])));
        assert!(!wants_colours(true, variables(&[("NO_COLOR", "1")])));
        assert!(!wants_colours(true, variables(&[("TERM", "dumb")])));
    }
}
