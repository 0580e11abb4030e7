//! `meridian dev`: a whole cluster in one process, on loopback.
//!
//! Invariant: the cluster runs until it is told to stop, also if nobody can read its output.

pub mod demo;
mod piped;
pub(crate) mod switches;

use crate::{
    failure::Failure,
    options::{Format, Options},
    output::{Output, announce},
};
use clap::Args;
use meridian_base::words::counted;
use meridian_node::config::{HTTP_PORT_OFFSET, LogFormat, NodeConfig, PORT_DEFAULT, units};
use meridian_server::{
    StartError,
    dev::{DevCluster, DevConfig, LOCAL_NODES_MAX},
};
use meridian_telemetry as telemetry;
use serde_json::json;
use std::{net::Ipv4Addr, path::PathBuf, pin::pin};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::Instant,
};

/// Replicas of each partition. A smaller cluster has one replica on each node.
const REPLICAS_MAX: u16 = 3;

/// Run a whole cluster in this process until Ctrl-C, to try Meridian or to develop and test programs.
#[derive(Args, Debug)]
pub struct Dev {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=LOCAL_NODES_MAX as i64))]
    nodes: u16,
    /// Port of the first node; the other nodes use the next ports; 0 uses any free ports [default: 7170, with --demo 0]
    #[arg(long, value_name = "PORT")]
    base_port: Option<u16>,
    /// Port of the web console of the first node; ports in use are skipped; 0 uses any free port [default: 100 above
    /// --base-port]
    #[arg(long, value_name = "PORT")]
    http_port: Option<u16>,
    /// Speak etcd's API at this port of the first node, such as 2379; the other nodes use the next ports; 0 uses any free ports
    #[arg(long, value_name = "PORT")]
    etcd_port: Option<u16>,
    /// Keep the data in this directory; without it, all data is in memory and lost at the end
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// After this much silence a node counts as lost, and its replicas are rebuilt on other nodes
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = units::duration_ms)]
    down_after: u64,
    /// A partition with this many bytes of rows is split in two; without it, the size follows the cluster
    #[arg(long, value_name = "BYTES", value_parser = units::bytes)]
    split_bytes: Option<u64>,
    /// Show a short tour and exit
    #[arg(long)]
    demo: bool,
    /// Which log lines to show, such as info or meridian=debug
    #[arg(long, default_value = "error", value_name = "FILTER")]
    log: String,
}

/// Runs the cluster.
///
/// # Errors
/// When it cannot start, or the tour fails.
pub async fn run(args: Dev, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let began = Instant::now();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut stopped = pin!(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    });
    let base_port = args.base_port.unwrap_or(if args.demo { 0 } else { PORT_DEFAULT });
    check(&args, base_port)?;
    crate::open_files::warn_if_few(args.nodes.into(), 0);
    let above = || if base_port == 0 { 0 } else { base_port.saturating_add(HTTP_PORT_OFFSET) };
    let http_port = args.http_port.unwrap_or_else(above);
    crate::forced_stop::arm()?;
    telemetry::install_logs(&args.log, LogFormat::Text);
    meridian_base::invariant::stop_with(super::start::stop_node);
    let (down_after_ms, split_bytes) = (args.down_after, args.split_bytes);
    let (tls_dir, tls_name) = (options.tls_dir.as_ref().map(PathBuf::from), options.tls_name.clone());
    let etcd_port = |port| meridian_node::config::EtcdPort { address: (Ipv4Addr::LOCALHOST, port).into(), store: None };
    let etcd_listen = args.etcd_port.into_iter().map(etcd_port).collect();
    let template = NodeConfig { down_after_ms, split_bytes, tls_dir, tls_name, etcd_listen, ..NodeConfig::default() };
    let has_disk = args.data.is_some();
    let (nodes, replicas) = (args.nodes.into(), args.nodes.min(REPLICAS_MAX).into());
    let config = DevConfig { nodes, base_port, http_port, replicas, data: args.data, template, ..DevConfig::default() };
    let mut cluster = tokio::select! {
        biased;
        () = &mut stopped => return Ok(()),
        started = DevCluster::start(config) => started.map_err(explain)?,
    };
    announce(&greeting(&cluster, began, args.demo, options));
    let result = if args.demo {
        tokio::select! {
            biased;
            () = stopped => Ok(()),
            shown = demo::run(&mut cluster, options, output) => shown,
        }
    } else {
        tokio::select! {
            () = stopped => {}
            () = switches::serve(&mut cluster, options.tls_dir.is_none(), has_disk) => {}
        }
        Ok(())
    };
    cluster.stop().await;
    result
}

/// Refuses flags that do not go together.
fn check(args: &Dev, base_port: u16) -> Result<(), Failure> {
    if args.demo && args.nodes < REPLICAS_MAX {
        return Err(Failure::Usage(format!(
            "error: the tour loses a node, so it needs --nodes {REPLICAS_MAX} or more"
        )));
    }
    if base_port.checked_add(args.nodes - 1).is_none() {
        let nodes = args.nodes;
        return Err(Failure::Usage(format!(
            "error: --base-port {base_port}: there are no ports for {nodes} nodes above it"
        )));
    }
    Ok(())
}

/// Reports a wrong number of nodes as a wrong flag, and not as an error in a configuration.
fn explain(error: StartError) -> Failure {
    match error {
        StartError::Config(errors) if errors.len() == 1 && errors[0].setting == "nodes" => {
            Failure::Usage(format!("error: {}", errors[0].message))
        }
        other => other.into(),
    }
}

/// The first lines: where the nodes listen, and a command to try.
fn greeting(cluster: &DevCluster, began: Instant, is_demo: bool, options: &Options) -> String {
    let (addresses, http, etcd) = (cluster.addresses(), cluster.http_addresses(), cluster.etcd_addresses());
    let seconds = began.elapsed().as_secs_f64();
    if options.output == Format::Json {
        return format!(
            "{}\n",
            json!({ "ready": true, "seconds": seconds, "endpoints": addresses, "http": http, "etcd": etcd })
        );
    }
    let mut text = format!("{} ready after {seconds:.2} s:\n", counted(addresses.len(), "node"));
    for (address, http) in addresses.iter().zip(http) {
        text += &format!("  {address}  metrics http://{http}/metrics\n");
    }
    if let Some(warning) = crate::profile::warning() {
        text += &format!("note: {warning}\n");
    }
    if let Some(http) = http.first().filter(|_| !is_demo) {
        text += &format!("web console: http://{http}/console/\n");
    }
    if !is_demo {
        // Names the program as this command did, because it may not be on the path.
        let program = std::env::args_os().next().unwrap_or_else(|| "meridian".into());
        let program = program.to_string_lossy();
        text += "try, in another terminal (Ctrl-C here ends the cluster):\n";
        text += &format!("  export MERIDIAN_ENDPOINTS={}\n", addresses.join(","));
        if let Some(folder) = &options.tls_dir {
            text += &format!("  export MERIDIAN_TLS_DIR={folder}\n");
        }
        text += &format!("  {program} kv put hello world && {program} kv get hello\n");
        if !etcd.is_empty() {
            let endpoints: Vec<String> = etcd.iter().map(ToString::to_string).collect();
            let authorities =
                options.tls_dir.as_ref().map_or_else(String::new, |folder| format!(" --cacert {folder}/ca.crt"));
            text += &format!("  etcdctl --endpoints {}{authorities} put hello world\n", endpoints.join(","));
        }
        if switches::has_keyboard() {
            text += "to kill or restart a node, type its number here, and Enter\n";
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_those_of_start() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            dev: Dev,
        }
        let Dev { down_after, split_bytes, .. } = <Line as clap::Parser>::parse_from(["dev"]).dev;
        let start = NodeConfig::default();
        assert_eq!((down_after, split_bytes), (start.down_after_ms, start.split_bytes));
    }
}
