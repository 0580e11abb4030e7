//! `meridian start`: runs one node of a cluster until it is told to stop.
//!
//! Invariants:
//! * SIGTERM and Ctrl-C stop the node in an orderly way, or else by force. A node that ends by itself is an error;
//! * SIGHUP does not end the node, and neither does output that cannot be written.

pub(crate) mod allocator;
pub mod config;

use crate::{
    failure::Failure,
    forced_stop,
    output::{Output, announce, print_message},
};
use anyhow::Context as _;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, parser::ValueSource};
use config::{Layers, resolve};
use meridian_env::SystemClock;
use meridian_node::config::{FOR_DRILLS, NodeConfig, Setting, settings};
use meridian_server as server;
use meridian_telemetry::{self as telemetry, traces};
use meridian_tls::Certificates;
use rustix::{fs::Mode, process::umask};
use std::{path::PathBuf, sync::Arc};
use tokio::{
    signal::unix::{SignalKind, signal},
    task::block_in_place,
};

/// Run one node of a cluster.
///
/// Each setting can come from a flag, from an environment variable (`--split-bytes` is MERIDIAN_SPLIT_BYTES) or from
/// the file given with --config (`split_bytes`). A flag wins over a variable, and a variable over the file.
/// docs/operate/configuration.md lists all settings, also those without a flag of their own.
#[derive(Args, Debug)]
pub struct Start {
    /// TOML file with settings; deploy/node.example.toml shows all of them
    #[arg(long, value_name = "FILE", env = "MERIDIAN_CONFIG")]
    config: Option<PathBuf>,
    #[command(flatten)]
    settings: SettingFlags,
    /// Any setting by its name in the file, such as limits.value_bytes_max=512KiB; can be repeated
    #[arg(long = "set", value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// Check the settings and exit, without starting a node
    #[arg(long)]
    check: bool,
    /// Set by [`Start::prepare`].
    #[arg(skip)]
    resolved: Option<Box<NodeConfig>>,
}

/// The flags that [`settings`] defines: the name and the text of each one that was given.
#[derive(Debug)]
struct SettingFlags(Vec<(String, String)>);

impl SettingFlags {
    fn arg(setting: &'static Setting) -> Arg {
        let description = setting.description();
        let mut help = description.trim_end_matches('.').to_owned();
        let default = setting.default_text();
        if !default.is_empty() {
            help += &format!(" [default: {default}]");
        }
        let arg = Arg::new(setting.name).long(setting.flag).value_name(setting.value_name).help(help);
        if setting.is_switch() {
            return arg.num_args(0..=1).require_equals(true).default_missing_value("true");
        }
        if setting.name == "etcd.listen" {
            return arg.action(ArgAction::Append);
        }
        if FOR_DRILLS.contains(&setting.name) { arg.hide(true).action(ArgAction::Append) } else { arg }
    }
}

impl Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        let with_flag = settings().filter(|setting| !setting.flag.is_empty());
        command.args(with_flag.map(Self::arg))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let with_flag = settings().filter(|setting| !setting.flag.is_empty());
        // Every command has the options for TLS, with variables. A node reads the variables by itself.
        let is_given = |setting: &&Setting| matches.value_source(setting.name) == Some(ValueSource::CommandLine);
        let given = with_flag.filter(is_given).filter_map(|setting| {
            let texts: Vec<&str> = matches.get_many::<String>(setting.name)?.map(String::as_str).collect();
            Some((setting.name.to_owned(), texts.join(",")))
        });
        Ok(Self(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The workers for `threads = auto`. Up to two cores are left to the log's thread and the kernel.
const fn auto_threads(cores: usize) -> usize {
    if cores > 4 { cores - 2 } else { cores.div_ceil(2) }
}

impl Start {
    /// Reads the settings. Returns the number of worker threads for the runtime; `None` leaves that to tokio's variable.
    ///
    /// # Errors
    /// When the configuration is wrong.
    pub fn prepare(&mut self) -> Result<Option<usize>, Failure> {
        let config = self.resolved.insert(Box::new(self.node_config()?));
        let by_cores = || std::thread::available_parallelism().map_or(1, |cores| auto_threads(cores.get()));
        let auto = || std::env::var_os("TOKIO_WORKER_THREADS").is_none().then(by_cores);
        Ok(config.threads.map(|threads| threads as usize).or_else(auto))
    }

    fn layers(&self) -> Result<Layers, Failure> {
        let file = match &self.config {
            None => None,
            Some(path) => {
                let path = std::path::absolute(path)?;
                let cannot_read = || format!("cannot read {}", path.display());
                let text = meridian_tls::text::read(&path).with_context(cannot_read)?;
                let text = String::from_utf8(text).with_context(cannot_read)?;
                Some((path, text))
            }
        };
        let mut flags = self.settings.0.clone();
        for pair in &self.set {
            let Some((name, value)) = pair.split_once('=') else {
                return Err(Failure::Usage(format!("error: --set {pair}: must be NAME=VALUE")));
            };
            flags.push((name.to_owned(), value.to_owned()));
        }
        Ok(Layers { file, variables: std::env::vars_os().collect(), flags })
    }

    fn node_config(&self) -> Result<NodeConfig, Failure> {
        let (mut config, warnings) = resolve(&self.layers()?).map_err(|errors| {
            let lines: Vec<String> = errors.iter().map(|error| format!("  {error}")).collect();
            Failure::Usage(format!("error: the configuration is wrong:\n{}", lines.join("\n")))
        })?;
        for warning in warnings {
            print_message(&format!("warning: {warning}"));
        }
        // Errors name this path, and people often read them in another directory.
        config.data = std::path::absolute(&config.data)?;
        Ok(config)
    }
}

/// Runs a node until it is told to stop.
///
/// # Errors
/// When the configuration is wrong, or the node cannot start or go on.
pub async fn run(mut args: Start, output: &mut Output) -> Result<(), Failure> {
    let config = args.resolved.take().map_or_else(|| args.node_config(), |config| Ok(*config))?;
    if args.check {
        if let Some(fault) = unusable_certificates(&config) {
            print_message(&format!("warning: tls.dir: {fault}; without it, the node does not start on this machine"));
        }
        if let Some(excess) = server::memory_warning(&config) {
            print_message(&format!("warning: {excess} on this machine; the kernel would kill a full node"));
        }
        return output.line("the configuration is valid");
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    forced_stop::arm()?;
    telemetry::install_logs(&config.log_level, config.log_format);
    telemetry::log_panics();
    meridian_base::invariant::stop_with(stop_node);
    // New files are private.
    umask(Mode::from_raw_mode(0o077));
    server::dedicate_process();
    allocator::fit_to_container();
    if let Some(endpoint) = &config.otlp_endpoint {
        let instance = if config.name.is_empty() { config.advertised_at(config.listen) } else { config.name.clone() };
        traces::install(endpoint, config.otlp_share, instance)
            .map_err(|error| Failure::Usage(format!("error: otlp.endpoint: {error}")))?;
    }
    let mut node = forced_stop::interruptible(server::start(config)).await?;
    let etcd: String = node.etcd_ports().iter().map(|port| format!(", etcd's API on {port}")).collect();
    announce(&format!("listening on {}, http on {}{etcd}\n", node.address(), node.http_address()));
    if let Some(warning) = crate::profile::warning() {
        tracing::warn!("{warning}");
    }
    let mut recovery_asked = node.recovery_asked();
    loop {
        tokio::select! {
            biased;
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
            _ = hangup.recv() => {
                tracing::info!("SIGHUP changes nothing: logs go to standard error, settings need a restart");
            }
            fault = node.failed() => return Err(fault.into()),
            () = &mut recovery_asked => {
                node = node.continue_alone().await?;
                recovery_asked = node.recovery_asked();
            }
        }
    }
    // Does not wait if nobody reads standard error.
    telemetry::print_line(format_args!("stopping"));
    node.hand_over().await;
    if node.node().is_some_and(|node| node.lost_files().is_some()) {
        forced_stop::exit("it has lost files");
    }
    if node.node().is_some_and(|node| node.liveness().disk_hung_for().is_some()) {
        forced_stop::exit("its disk hangs");
    }
    node.stop().await;
    block_in_place(traces::flush);
    Ok(())
}

/// Why the node cannot use the files in `tls.dir`. This is only a warning, because settings are often checked on a machine
/// that has no certificates.
fn unusable_certificates(config: &NodeConfig) -> Option<String> {
    let folder = config.tls_dir.clone()?;
    Certificates::of_node(folder, &config.tls_name, Arc::new(SystemClock)).err()
}

/// Ends the process like a crash, because an invariant of Raft or of the log is broken. The other replicas go on.
pub(super) fn stop_node(broken: &str) -> ! {
    tracing::error!("{broken}; the node stops, so that it acknowledges nothing wrongly. Please report this fault");
    telemetry::abort()
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        start: Start,
    }

    #[test]
    fn the_setting_threads_decides_the_number_of_workers() {
        let threads =
            |number| Line::parse_from(["start", "--threads", number]).start.prepare().map_err(|why| why.to_string());
        assert_eq!(threads("3"), Ok(Some(3)));
        assert!(threads("0").unwrap_err().contains("threads: must be at least 1"));
        let cores = std::thread::available_parallelism().unwrap().get();
        assert!(threads("auto").unwrap().is_none_or(|threads| threads == auto_threads(cores)));
        assert_eq!([1, 2, 3, 4, 5, 8, 64].map(auto_threads), [1, 1, 2, 2, 3, 6, 62]);
    }

    #[test]
    fn a_node_serves_other_machines_plainly_only_if_it_is_told_to() {
        let refusal =
            |line: &str| Line::parse_from(line.split(' ')).start.node_config().err().map(|why| why.to_string());
        for open in ["--listen 10.0.0.1:7170", "--listen [::]:7170 --advertise n1:7170", "--etcd-listen 0.0.0.0:2379"] {
            assert!(refusal(&format!("start {open}")).unwrap().contains("--insecure"), "{open}");
            assert_eq!(refusal(&format!("start {open} --insecure")), None);
            assert_eq!(refusal(&format!("start {open} --tls certs")), None);
        }
        assert_eq!(refusal("start --listen [::1]:7170 --etcd-listen 127.0.0.1:2379 --http 0.0.0.0:7270"), None);
    }

    #[test]
    fn a_check_finds_missing_certificates() {
        let config =
            |tls_dir: Option<&str>| NodeConfig { tls_dir: tls_dir.map(PathBuf::from), ..NodeConfig::default() };
        assert_eq!(unusable_certificates(&config(None)), None);
        let fault = unusable_certificates(&config(Some("/no/such/folder"))).unwrap();
        assert!(fault.contains("/no/such/folder"), "{fault}");
    }

    #[test]
    fn switches_need_no_value() {
        let of = |line: &str| Line::parse_from(line.split(' ')).start.layers().unwrap().flags;
        let insecure = |text: &str| vec![("insecure".to_owned(), text.to_owned())];
        assert_eq!(of("start --insecure"), insecure("true"));
        assert_eq!(of("start --insecure=false"), insecure("false"));
    }

    #[test]
    fn flags_become_settings_by_their_names_in_the_file() {
        let line = "start --down-after 5m --dial a:1=b:1 --dial c:1=d:1 --set log.format=json --zone north";
        let flags = Line::parse_from(line.split(' ')).start.layers().unwrap().flags;
        let expected =
            [("dial", "a:1=b:1,c:1=d:1"), ("zone", "north"), ("down_after_ms", "5m"), ("log.format", "json")];
        assert_eq!(flags, expected.map(|(name, text)| (name.to_owned(), text.to_owned())));
    }
}
