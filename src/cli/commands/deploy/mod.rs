//! `meridian deploy`: sets up and runs a cluster on other machines, over ssh. `deploy/cluster.sh` calls it.
//!
//! A command reads the description of the cluster (`spec`, `folder`, `description`), locks each host and asks for its state
//! (`fleet`, `facts`), checks that the folder is not older than the hosts (`generation`, `certificates`), computes the missing
//! steps (`plan`), and carries them out (`apply`, `backups`, `hosts`). The steps follow from the state of the hosts,
//! so a repeated command does nothing, and an interrupted one continues.
//!
//! Invariants:
//! * a cluster is formed only if the folder knows none, all hosts answer, and none has data;
//! * data is deleted only with `--delete-data`, and never that of another cluster;
//! * the key of the CA stays in the folder, and is never deleted;
//! * a folder that is older than the hosts changes nothing, until `fetch`;
//! * `up` restarts no running member, and changes none of its settings.

mod apply;
mod backups;
mod certificates;
mod description;
mod facts;
mod fetch;
mod fleet;
mod folder;
mod generation;
mod hosts;
mod package;
mod patience;
mod plan;
#[cfg(test)]
mod plan_tests;
mod release;
mod report;
mod spec;
mod ssh;

use crate::{
    failure::Failure,
    output::{Output, print_message},
};
use apply::Work;
use clap::{Args, Subcommand};
use description::Description;
use fleet::{Fleet, Limits, fail_with};
use folder::{Folder, State};
use meridian_node::config::{list, units};
use spec::Host;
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
    /// Longest wait without progress for a node to be ready or to leave, and for the cluster to be healthy
    #[arg(long, global = true, default_value = "5m", value_name = "DURATION", value_parser = units::duration_ms)]
    wait_max: u64,
    /// Use a folder of release 0.4, or one without a description, although the hosts have other settings
    #[arg(long, global = true)]
    take_over: bool,
    /// Send and fetch private keys although sudo logs them
    #[arg(long, global = true)]
    allow_sudo_log: bool,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Form an encrypted cluster, add hosts to it, or start it again; restarts no running node
    Up(Description),
    /// Show each host, and whether the cluster is healthy
    Status,
    /// Bring an older or lost folder up to date from the hosts
    Fetch {
        /// Some hosts of the cluster, as ssh knows them [default: those in the folder]
        #[arg(long, value_name = "HOST,…")]
        hosts: Vec<String>,
    },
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
    Stop(Stop),
    /// Stop the node of a host with SIGKILL
    Kill(Stop),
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

#[derive(Args, Debug)]
struct Stop {
    #[command(flatten)]
    host: OneHost,
    /// Go on although the cluster needs the node. Scripts only get a warning
    #[arg(long)]
    anyway: bool,
}

impl Deploy {
    /// Changes the saved description as the command line says.
    fn describe(&self, state: &mut State) -> anyhow::Result<()> {
        if let Some(config) = &self.ssh_config {
            state.ssh_config = Some(std::path::absolute(config)?);
        }
        match &self.command {
            Command::Up(description) => description.apply(state, false)?,
            Command::Roll(description) => description.apply(state, true)?,
            Command::Replace(_) => description::withdraw_failed_settings(state),
            Command::Fetch { hosts } => {
                for ssh in hosts.iter().flat_map(|text| list(text)) {
                    match state.spec.position(&ssh) {
                        Some(at) => state.spec.hosts[at].ssh = ssh,
                        None => state.spec.hosts.push(Host { ssh, ..Host::default() }),
                    }
                }
                state.spec.complete(|destination| ssh::host_name(destination, state.ssh_config.as_deref()))?;
            }
            _ => {}
        }
        Ok(())
    }

    fn connect(&self) -> Result<Fleet, Failure> {
        let is_status = matches!(self.command, Command::Status);
        let is_fetch = matches!(self.command, Command::Fetch { .. });
        if Folder::open(&self.dir, false)?.load()?.is_none() && !is_fetch && !matches!(self.command, Command::Up(_)) {
            let dir = self.dir.display();
            let advice = "give its --dir, get it back with `fetch --hosts`, or begin with `up --hosts`";
            return Err(anyhow::anyhow!("there is no cluster in {dir}; {advice}").into());
        }
        let folder = Folder::open(&self.dir, !self.dry_run && !is_status)?;
        let mut state = folder.load()?.unwrap_or_default();
        self.describe(&mut state).map_err(usage)?;
        let names = Vec::from_iter(state.spec.hosts.iter().map(Host::name)).join(", ");
        if matches!(self.command, Command::Wipe { delete_data: false }) && !self.dry_run {
            return Err(Failure::Usage(format!(
                "error: this deletes all rows on {names}, and all other files in /var/lib/meridian; to confirm, add --delete-data"
            )));
        }
        if !is_status {
            print_message(&format!("checking {names}"));
        }
        let limits = Limits {
            parallel: self.parallel.into(),
            wait_max: Duration::from_millis(self.wait_max),
            allows_sudo_log: self.allow_sudo_log,
        };
        let changes_hosts = !is_status && !is_fetch;
        let mut fleet = Fleet::connect(folder, state, limits, changes_hosts && !self.dry_run)?;
        if changes_hosts {
            generation::check(&mut fleet, self.take_over)?;
        }
        Ok(fleet)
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
    // The hosts may have another use by now.
    if matches!(args.command, Command::Wipe { .. })
        && Folder::open(&args.dir, false)?.load()?.is_some_and(|state| state.is_wiped)
    {
        print_message(&format!("nothing to wipe in {}", args.dir.display()));
        return Ok(());
    }
    let mut fleet = args.connect()?;
    let dry_run = args.dry_run;
    let find = |one: &OneHost| hosts::find(&fleet.survey, &one.host).map_err(usage);
    match &args.command {
        Command::Up(description) | Command::Roll(description) => {
            if !description.no_backup_key {
                backups::check_encryption(&fleet)?;
            }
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
        Command::Status => status(fleet, output)?,
        Command::Fetch { .. } => fetch::run(fleet, dry_run)?,
        Command::Stop(stop) | Command::Kill(stop) => {
            let at = find(&stop.host)?;
            hosts::check_stop(&fleet, at, stop.anyway || dry_run)?;
            let step = if matches!(args.command, Command::Kill(_)) { ("kill", "kill the node") } else { hosts::STOP };
            hosts::call(&fleet, &[at], &[step], dry_run)?;
        }
        Command::Start(host) => hosts::start(&fleet, find(host)?, dry_run)?,
        Command::Down => hosts::call(&fleet, &Vec::from_iter(fleet.survey.hosts()), &[hosts::STOP], dry_run)?,
        Command::Wipe { .. } => hosts::wipe(&mut fleet, dry_run)?,
    }
    Ok(())
}

/// Shows the cluster by its newest description.
fn status(mut fleet: Fleet, output: &mut Output) -> Result<(), Failure> {
    if generation::is_folder_older(&fleet)? {
        fleet = fetch::follow(fleet)?;
        fleet.survey.status.warnings.push("this folder is older than the hosts; `fetch` brings it up to date".into());
    }
    report::status(&fleet.survey, output)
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
