//! `meridian deploy`: sets up and runs a cluster on other machines, over ssh. `deploy/cluster.sh` calls it.
//!
//! A command reads the description of the cluster (`spec`, `folder`), asks each host for its state (`fleet`, `facts`),
//! computes the missing steps (`plan`), and carries them out (`apply`, `hosts`). The steps follow from the state of the hosts,
//! so a repeated command does nothing, and an interrupted one continues.
//!
//! Invariants:
//! * a cluster is formed only if the folder knows none, all hosts answer, and none has data;
//! * data is deleted only with `--delete-data`, and never that of another cluster;
//! * the key of the CA stays in the folder;
//! * `up` restarts no running member.

mod apply;
mod facts;
mod fleet;
mod folder;
mod hosts;
mod package;
mod plan;
#[cfg(test)]
mod plan_tests;
mod report;
mod spec;
mod ssh;

use crate::{
    failure::Failure,
    output::{Output, print_message},
};
use anyhow::Context as _;
use apply::Work;
use clap::{Args, Subcommand};
use fleet::{Fleet, Limits, fail_with};
use folder::{Folder, State};
use meridian_node::config::{list, units};
use spec::{Host, Spec};
use std::{path::PathBuf, time::Duration};

/// Set up and run a cluster on other machines, over ssh
#[derive(Args, Debug)]
pub struct Deploy {
    #[command(subcommand)]
    command: Command,
    /// Folder on this machine with the description of the cluster and the key of its CA
    #[arg(long, global = true, default_value = "meridian-cluster")]
    dir: PathBuf,
    /// Only check the hosts, and show what the command would do
    #[arg(long, global = true)]
    dry_run: bool,
    /// Configuration of ssh, instead of ~/.ssh/config
    #[arg(long, global = true, value_name = "FILE")]
    ssh_config: Option<PathBuf>,
    /// Most hosts to work on at the same time
    #[arg(long, global = true, default_value_t = 32, value_name = "HOSTS", value_parser = clap::value_parser!(u8).range(1..))]
    parallel: u8,
    /// Longest wait for a node to be ready or to leave, and for the cluster to be healthy
    #[arg(long, global = true, default_value = "5m", value_name = "DURATION", value_parser = units::duration_ms)]
    wait_max: u64,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Form an encrypted cluster, add hosts to it, or start it again; restarts no running node
    Up(Description),
    /// Show each host, and whether the cluster is healthy
    Status,
    /// Restart one node after the other while clients work, also with another package or other settings
    Roll(Description),
    /// Move the replicas of a host to the others, and stop its node for good
    Remove {
        #[command(flatten)]
        host: OneHost,
        /// Also delete its data directory
        #[arg(long)]
        delete_data: bool,
    },
    /// Put a new node on a host that has lost its data
    Replace(OneHost),
    /// Stop the node of a host
    Stop(OneHost),
    /// Stop the node of a host with SIGKILL
    Kill(OneHost),
    /// Start the node of a host
    Start(OneHost),
    /// Stop all nodes, and keep their data
    Down,
    /// Stop all nodes for good, and delete all rows
    Wipe {
        /// Confirm that all rows are to be deleted
        #[arg(long)]
        delete_data: bool,
    },
}

#[derive(Args, Debug)]
struct OneHost {
    /// Name of the host, or else the id of its node
    host: String,
}

/// Changes to the saved description. A file replaces it, and flags win over both.
#[derive(Args, Debug)]
struct Description {
    /// All hosts, as ssh knows them: h1,admin@h2,10.0.0.3
    #[arg(long, value_name = "HOST,…")]
    hosts: Vec<String>,
    /// TOML file with hosts, zones, settings and backups, such as deploy/hosts.example.toml
    #[arg(long)]
    file: Option<PathBuf>,
    /// Binary, .tar.gz or .deb to install [default: that of the cluster, at first this program]
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
    /// Replicas of each partition in a new cluster [default: 3]
    #[arg(long)]
    replicas: Option<u32>,
    /// Port for clients and nodes [default: 7170]
    #[arg(long, alias = "base-port")]
    port: Option<u16>,
    /// Port for etcd's API
    #[arg(long, value_name = "PORT|off")]
    etcd_port: Option<String>,
    /// A setting of all nodes, or NAME= for its default; can be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// Target of scheduled backups: s3://BUCKET/PATH, or a folder on the first host
    #[arg(long, value_name = "TARGET|off")]
    backup: Option<String>,
}

impl Description {
    fn applied_to(&self, state: &State) -> anyhow::Result<Spec> {
        let mut spec = self.file.as_deref().map_or_else(|| Ok(state.spec.clone()), Spec::read)?;
        if !self.hosts.is_empty() {
            let host = |ssh: String| {
                let known = spec.position(&ssh).map(|at| spec.hosts[at].clone());
                Host { ssh, ..known.unwrap_or_default() }
            };
            spec.hosts = self.hosts.iter().flat_map(|text| list(text)).map(host).collect();
        }
        (spec.replicas, spec.port) = (self.replicas.or(spec.replicas), self.port.or(spec.port));
        match self.etcd_port.as_deref() {
            Some("off") => spec.etcd_port = None,
            Some(port) => spec.etcd_port = Some(port.parse().ok().context("--etcd-port must be a port, or off")?),
            None => {}
        }
        match self.backup.as_deref() {
            Some("off") => spec.backup = None,
            Some(target) => spec.backup.get_or_insert_default().target = target.to_owned(),
            None => {}
        }
        for pair in &self.set {
            match pair.split_once('=').with_context(|| format!("--set {pair}: must be NAME=VALUE"))? {
                (name, "") => spec.settings.remove(name),
                (name, value) => spec.settings.insert(name.to_owned(), value.into()),
            };
        }
        spec.continue_from(&state.spec, state.cluster_id.is_some())?;
        spec.complete(|destination| ssh::host_name(destination, state.ssh_config.as_deref()))?;
        Ok(spec)
    }
}

impl Deploy {
    fn connect(&self) -> Result<Fleet, Failure> {
        if Folder::open(&self.dir, false)?.load()?.is_none() && !matches!(self.command, Command::Up(_)) {
            let dir = self.dir.display();
            return Err(
                anyhow::anyhow!("there is no cluster in {dir}; give its --dir, or begin with `up --hosts`").into()
            );
        }
        let is_status = matches!(self.command, Command::Status);
        let folder = Folder::open(&self.dir, !self.dry_run && !is_status)?;
        let mut state = folder.load()?.unwrap_or_default();
        if let Some(config) = &self.ssh_config {
            state.ssh_config = Some(std::path::absolute(config)?);
        }
        if let Command::Up(description) | Command::Roll(description) = &self.command {
            state.spec = description.applied_to(&state).map_err(usage)?;
        }
        let names = Vec::from_iter(state.spec.hosts.iter().map(Host::name)).join(", ");
        if matches!(self.command, Command::Wipe { delete_data: false }) && !self.dry_run {
            return Err(Failure::Usage(format!(
                "error: this deletes all rows on {names}; to confirm, add --delete-data"
            )));
        }
        if !is_status {
            print_message(&format!("checking {names}"));
        }
        let limits = Limits { parallel: self.parallel.into(), wait_max: Duration::from_millis(self.wait_max) };
        Ok(Fleet::connect(folder, state, limits))
    }
}

fn usage(error: anyhow::Error) -> Failure {
    Failure::Usage(format!("error: {error:#}"))
}

/// Runs `meridian deploy`.
///
/// # Errors
/// When the description is wrong, a check or a step fails, or a host had to be left out.
pub fn run(args: &Deploy, output: &mut Output) -> Result<(), Failure> {
    const STOP: [(&str, &str); 1] = [("stop", "stop the node")];
    let (mut fleet, dry_run) = (args.connect()?, args.dry_run);
    let find = |one: &OneHost| hosts::find(&fleet.survey, &one.host).map_err(usage);
    match &args.command {
        Command::Up(description) | Command::Roll(description) => {
            let work = Work::prepare(&fleet, description.package.as_deref(), matches!(args.command, Command::Roll(_)))?;
            carry_out(work, &mut fleet, dry_run, output)?;
        }
        Command::Replace(host) => {
            let at = find(host)?;
            carry_out(hosts::replace(&mut fleet, at, dry_run)?, &mut fleet, dry_run, output)?;
        }
        Command::Remove { host, delete_data } => {
            let at = find(host)?;
            hosts::remove(&mut fleet, at, *delete_data, dry_run)?;
        }
        Command::Status => report::status(&fleet.survey, output)?,
        Command::Stop(host) => hosts::call(&fleet, &[find(host)?], &STOP, dry_run)?,
        Command::Kill(host) => hosts::call(&fleet, &[find(host)?], &[("kill", "kill the node")], dry_run)?,
        Command::Start(host) => hosts::start(&fleet, find(host)?, dry_run)?,
        Command::Down => hosts::call(&fleet, &Vec::from_iter(fleet.survey.hosts()), &STOP, dry_run)?,
        Command::Wipe { .. } => hosts::wipe(&fleet, dry_run)?,
    }
    Ok(())
}

fn carry_out(mut work: Work, fleet: &mut Fleet, dry_run: bool, output: &mut Output) -> Result<(), Failure> {
    for note in &work.plan.notes {
        print_message(&format!("note: {note}"));
    }
    if dry_run {
        report::plan(&fleet.survey, &work.plan, output)?;
        return Ok(fail_with("hosts would be left out", &work.plan.left_out)?);
    }
    let applied = work.apply(fleet);
    // The missing hosts may be the reason for a failure.
    if let (Err(error), Some(host)) = (&applied, work.plan.left_out.first()) {
        return Err(anyhow::anyhow!("{error:#}\n  left out: {host}").into());
    }
    applied?;
    fail_with("the other hosts are up, but these were left out", &work.plan.left_out)?;
    report::result(fleet, &work.plan, output)
}
