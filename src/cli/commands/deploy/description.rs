//! The flags of `up` and `roll`, and how they change the saved description.

use super::{
    folder::State,
    package::Kind,
    spec::{Backup, Host, Spec},
    ssh,
};
use crate::output::print_message;
use anyhow::Context as _;
use clap::Args;
use meridian_node::config::list;
use std::path::PathBuf;

/// Changes to the saved description. A file replaces it, and flags win over both.
#[derive(Args, Debug)]
pub(super) struct Description {
    /// All hosts, as ssh knows them: h1,admin@h2,10.0.0.3
    #[arg(long, value_name = "HOST,…")]
    hosts: Vec<String>,
    /// TOML file with hosts, zones, settings and backups, such as deploy/hosts.example.toml
    #[arg(long)]
    file: Option<PathBuf>,
    /// Folder of a release, binary, .tar.gz or .deb to install [default: that of the cluster, at first this program]
    #[arg(long, value_name = "FILE")]
    pub package: Option<PathBuf>,
    /// Replicas of each partition in a new cluster [default: 3]
    #[arg(long)]
    replicas: Option<u32>,
    /// Port for clients and nodes [default: 7170]
    #[arg(long)]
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
    /// Make backups without encryption, although earlier ones had a key
    #[arg(long)]
    pub no_backup_key: bool,
}

impl Description {
    pub(super) fn apply(&self, state: &mut State, rolls: bool) -> anyhow::Result<()> {
        if state.is_wiped && (self.file.is_some() || !self.hosts.is_empty()) {
            state.last_backup = state.latest_backup().cloned();
            let wiped = std::mem::take(&mut state.spec);
            let spec = self.applied_to(state)?;
            let has_wiped_host = spec.hosts.iter().any(|host| wiped.position(host.name()).is_some());
            // `wipe` leaves the package installed, and this program would take its place. A plain binary may be this program.
            state.package.take_if(|package| package.kind == Kind::Binary || !has_wiped_host);
        }
        state.is_wiped = false;
        state.last_backup = state.last_backup.take().or_else(|| state.spec.backup.clone());
        let names_settings = !self.set.is_empty() || self.etcd_port.is_some();
        if !rolls && names_settings {
            withdraw_failed_settings(state);
        }
        let spec = self.applied_to(state)?;
        if state.cluster_id.is_some() && !spec.has_settings_of(&state.spec) {
            state.proven.get_or_insert_with(|| state.spec.clone());
            state.trial = None;
        }
        state.spec = spec;
        // Also if the file still has the failed settings.
        if !rolls {
            withdraw_failed_settings(state);
        }
        Ok(())
    }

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
            Some(target) => {
                let mut earlier = state.latest_backup().cloned().unwrap_or_default();
                earlier.host.take_if(|host| spec.position(host).is_none());
                spec.backup = Some(Backup { target: target.to_owned(), ..spec.backup.take().unwrap_or(earlier) });
            }
            None => {}
        }
        if let Some(backup) = spec.backup.as_mut().filter(|_| self.no_backup_key) {
            backup.key_file = None;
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

/// Goes back to the settings that have worked, if a node has not come up with newer ones.
pub(super) fn withdraw_failed_settings(state: &mut State) {
    let Some(proven) = state.proven.as_ref().filter(|_| state.trial.is_some()) else { return };
    if !state.spec.has_settings_of(proven) {
        print_message("note: the last change of settings has not worked, so it is taken back");
    }
    state.spec.take_settings_of(proven);
    state.trial = None;
}
