//! `meridian deploy fetch`: brings an older or empty folder up to date from the hosts. It changes no host, and deletes no key.

use super::{
    certificates::{names, newest_start},
    facts::{Data, Facts},
    fleet::{Fleet, fail_with},
    folder::{ENV_FILE, KEY_FILE, State, write_private},
    generation,
    package::digest,
    plan::{BACKUP_ENV, CA},
    spec::{BACKUP_KEY, read_text, variables, variables_in},
};
use crate::{commands::cert, output::print_message};
use anyhow::{Context as _, ensure};
use std::{collections::BTreeSet, fs, path::Path};

/// Most descriptions that are followed. The hosts of each may have a newer one.
const ROUNDS_MAX: usize = 5;
const OLD_FOLDERS_MAX: u32 = 1_000;

/// Connects to the hosts of the newest description. The operator's own logins stay.
pub(super) fn follow(mut fleet: Fleet) -> anyhow::Result<Fleet> {
    let mut known = fleet.saved.clone();
    for _ in 0..ROUNDS_MAX {
        let Some(mut newer) = generation::newer_than(&known, &fleet.survey)? else { break };
        let ours = &fleet.survey.state;
        newer.ssh_config.clone_from(&ours.ssh_config);
        for host in &mut newer.spec.hosts {
            if let Some(at) = ours.spec.position(host.name()) {
                host.ssh.clone_from(&ours.spec.hosts[at].ssh);
            }
        }
        // These names go to ssh, and into paths.
        newer.spec.complete(|_| Ok(String::new())).context("the description on the hosts is wrong")?;
        known = newer.clone();
        fleet = Fleet::connect(fleet.folder, newer, fleet.limits, false)?;
    }
    Ok(fleet)
}

pub(super) fn run(mut fleet: Fleet, dry_run: bool) -> anyhow::Result<()> {
    find_cluster(&mut fleet)?;
    let is_older = generation::is_folder_older(&fleet)?;
    if is_older {
        fleet = follow(fleet)?;
    }
    let survey = &fleet.survey;
    for trouble in survey.hosts().filter_map(|at| survey.trouble(at)) {
        print_message(&format!("note: {trouble}"));
    }
    let generation = survey.state.generation;
    if dry_run {
        print_message(&format!("would bring this folder from generation {} to {generation}", fleet.saved.generation));
        return Ok(());
    }
    let mut state = if is_older { survey.state.clone() } else { fleet.saved.clone() };
    fetch_backup_files(&fleet, &state)?;
    if is_older {
        use_copies(&fleet, &mut state);
        fleet.folder.save(&state)?;
    }
    fetch_certificates(&fleet)?;
    if !fleet.folder.certs().join("ca.key").exists() {
        print_message("note: no host has the key of the CA; `cert renew` needs the `certs` of a folder that has it");
    }
    ensure!(
        generation > 0,
        "this folder has the certificates now, but release 0.4 has left no description on the hosts\n  \
         next: run `up`, if necessary with a --file that has all hosts and the settings in their /etc/meridian"
    );
    print_message(&format!("this folder is up to date, with generation {generation}"));
    Ok(())
}

/// A folder without a cluster takes that of the hosts.
fn find_cluster(fleet: &mut Fleet) -> anyhow::Result<()> {
    let survey = &mut fleet.survey;
    if survey.state.cluster_id.is_none() {
        let mut clusters = BTreeSet::from_iter(survey.facts.iter().flatten().filter_map(|facts| match &facts.data {
            Data::Member { cluster, .. } => Some(cluster.clone()),
            _ => None,
        }));
        ensure!(clusters.len() <= 1, "these hosts belong to different clusters; name only one");
        survey.state.cluster_id = clusters.pop_first();
    }
    if !survey.members().is_empty() {
        return Ok(());
    }
    let mut lines = Vec::from_iter(survey.hosts().filter_map(|at| survey.trouble(at)));
    lines.push("next: name a member with --hosts; for another cluster, also give a new --dir".to_owned());
    fail_with("no member of the cluster answers", &lines)
}

fn read(fleet: &Fleet, at: usize, path: &str) -> anyhow::Result<String> {
    let name = fleet.survey.name(at);
    ensure!(
        fleet.limits.allows_sudo_log || !fleet.survey.facts[at].as_ref().is_ok_and(|facts| facts.logs_output),
        "{name}: sudo would log private keys; log in as root, turn its log_output off, or add --allow-sudo-log"
    );
    let text = fleet.call(at, &["read", path]).with_context(|| name.to_owned())?;
    Ok(text.strip_suffix('.').unwrap_or(&text).to_owned())
}

/// Copies the key and the variables of the backups from the hosts that have them.
fn fetch_backup_files(fleet: &Fleet, state: &State) -> anyhow::Result<()> {
    for (at, _) in fleet.survey.members() {
        let Ok(facts) = &fleet.survey.facts[at] else { continue };
        if facts.files.get(BACKUP_KEY).is_some_and(|key| !fleet.folder.secret(KEY_FILE, key).exists()) {
            fleet.folder.keep_secret(KEY_FILE, &read(fleet, at, BACKUP_KEY)?)?;
        }
        let is_missing = state.digests.get(ENV_FILE).is_some_and(|file| !fleet.folder.secret(ENV_FILE, file).exists());
        if is_missing && facts.written(BACKUP_ENV).is_some() {
            fleet.folder.keep_secret(ENV_FILE, variables_in(&read(fleet, at, BACKUP_ENV)?))?;
        }
    }
    Ok(())
}

/// Lets the description name the folder's copies of the files for backups. A path stays only if this folder has named it
/// before, and its file is the one in use. So a host cannot choose which files of this machine it is sent.
fn use_copies(fleet: &Fleet, state: &mut State) {
    let digests = state.digests.clone();
    for (name, path) in state.backup_files() {
        let in_use = digests.get(name).map_or("", String::as_str);
        let is_known = fleet.saved.clone().backup_files().any(|(_, known)| known == path);
        let content = || read_text(path).and_then(|text| if name == ENV_FILE { variables(&text) } else { Ok(text) });
        if !is_known || !content().is_ok_and(|text| digest(text) == in_use) {
            *path = fleet.folder.secret(name, in_use);
        }
    }
}

/// For each set of host names, a member with the newest certificate. Members that have missed a new CA are left out.
fn sources(fleet: &Fleet) -> Vec<(usize, &Facts)> {
    let members = fleet.survey.members().into_iter();
    let members = Vec::from_iter(members.filter_map(|(at, _)| Some((at, fleet.survey.facts[at].as_ref().ok()?))));
    let newest_ca = members.iter().filter_map(|(_, facts)| newest_start(&facts.authorities)).max();
    let mut found: Vec<(usize, &Facts)> = Vec::new();
    for (at, facts) in members.into_iter().filter(|(_, facts)| newest_start(&facts.authorities) == newest_ca) {
        match found.iter_mut().find(|(_, other)| names(&other.certificate) == names(&facts.certificate)) {
            Some(other) if newest_start(&other.1.certificate) < newest_start(&facts.certificate) => {
                *other = (at, facts)
            }
            Some(_) => {}
            None => found.push((at, facts)),
        }
    }
    found
}

fn fetch_certificates(fleet: &Fleet) -> anyhow::Result<()> {
    let certs = fleet.folder.certs();
    let address = |at: usize| &fleet.survey.state.spec.hosts[at].address;
    let sources = sources(fleet);
    let mut is_current = true;
    for (at, facts) in &sources {
        let folder = cert::folder_for(&certs, address(*at))?;
        let ours = |name| read_text(&folder.as_ref()?.join(name)).ok().map(digest);
        is_current &= ours("ca.crt").as_ref() == facts.files.get(CA);
        is_current &= ours("tls.crt").as_ref() == facts.files.get("/etc/meridian/tls/tls.crt");
    }
    if is_current {
        return Ok(());
    }
    let new = certs.with_extension("fetched");
    // After an interruption. A key of the CA in it is only a copy.
    if new.exists() {
        fs::remove_dir_all(&new)?;
    }
    for (place, (at, _)) in sources.iter().enumerate() {
        let name = if place == 0 { "node".to_owned() } else { format!("host-{}", address(*at).replace(':', "-")) };
        let folder = new.join(name);
        fs::create_dir_all(&folder)?;
        for file in ["tls.crt", "tls.key", "ca.crt"] {
            write_private(&folder.join(file), &read(fleet, *at, &format!("/etc/meridian/tls/{file}"))?)?;
        }
    }
    replace_certificates(&certs, &new).with_context(|| format!("cannot replace {}", certs.display()))
}

/// Moves the old folder aside. If the CA is the same, its key and the certificates of users stay in use.
fn replace_certificates(certs: &Path, new: &Path) -> anyhow::Result<()> {
    if !certs.try_exists()? {
        return Ok(fs::rename(new, certs)?);
    }
    let authorities = |folder: &Path| read_text(&folder.join("node/ca.crt")).ok();
    let is_same_ca = authorities(certs) == authorities(new);
    if is_same_ca && certs.join("ca.key").try_exists()? {
        write_private(&new.join("ca.key"), &read_text(&certs.join("ca.key"))?)?;
    }
    let mut places = (1..=OLD_FOLDERS_MAX).map(|number| certs.with_extension(format!("old-{number}")));
    let old = places.find(|path| !path.exists()).context("move some of the folders certs.old-* away")?;
    fs::rename(certs, &old)?;
    fs::rename(new, certs)?;
    if is_same_ca && old.join("users").try_exists()? {
        fs::rename(old.join("users"), certs.join("users"))?;
    }
    print_message(&format!("note: the earlier certificates are in {}", old.display()));
    Ok(())
}
