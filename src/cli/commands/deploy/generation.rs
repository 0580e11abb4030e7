//! Tells whether the folder has the newest description of its cluster.
//!
//! Each member keeps the description with its generation. The highest generation among the hosts that answer is the truth.
//! A folder without a generation is of release 0.4, or has lost its `hosts.json`. It is compared with the files on the hosts.

use super::{
    backups,
    facts::Facts,
    fleet::{Fleet, fail_with},
    folder::State,
    package::digest,
    plan::{BACKUP_ENV, NODE_TOML, Survey},
    spec::Spec,
};
use anyhow::{Context as _, bail};

/// The descriptions of this cluster that the hosts keep.
fn on_hosts(survey: &Survey) -> anyhow::Result<Vec<State>> {
    let mut found = Vec::new();
    for at in survey.hosts() {
        let Some(facts) = survey.facts[at].as_ref().ok().filter(|facts| !facts.description.is_empty()) else {
            continue;
        };
        let state: State = serde_json::from_str(&facts.description).with_context(|| {
            format!(
                "{}: a later release has written /usr/local/lib/meridian-deploy/description, or else it is damaged and can \
                 be deleted",
                survey.name(at)
            )
        })?;
        found.extend((state.cluster_id == survey.state.cluster_id).then_some(state));
    }
    Ok(found)
}

/// The description on the hosts, if it has changes that `ours` lacks.
pub(super) fn newer_than(ours: &State, survey: &Survey) -> anyhow::Result<Option<State>> {
    let generation = if ours.cluster_id.is_some() { ours.generation } else { 0 };
    let is_ours = |state: &State| state.generation == generation && state.fingerprint == ours.fingerprint;
    let newest = on_hosts(survey)?.into_iter().max_by_key(|state| (state.generation, is_ours(state)));
    Ok(newest.filter(|state| state.generation >= generation && !is_ours(state)))
}

/// What the members have that a description lacks. With `may_be_rolling`, one member with its settings and program is enough.
fn differences(fleet: &Fleet, spec: &Spec, may_be_rolling: bool) -> anyhow::Result<Vec<String>> {
    let survey = &fleet.survey;
    let members = survey.members().into_iter().filter(|(at, _)| *at < spec.hosts.len());
    let members = Vec::from_iter(members.filter_map(|(at, _)| Some((at, survey.facts[at].as_ref().ok()?))));
    let mut found = Vec::new();
    let mut compare = |what: &str, differs: &dyn Fn(usize, &Facts) -> bool| {
        let hosts = Vec::from_iter(members.iter().filter(|(at, facts)| differs(*at, facts)));
        let is_explained = may_be_rolling && (hosts.len() < members.len() || fleet.saved.drained.is_some());
        if !is_explained {
            found.extend(hosts.iter().map(|(at, _)| format!("{}: it has {what}", survey.name(*at))));
        }
    };
    compare("other settings or hosts in /etc/meridian/node.toml", &|at, facts| {
        let known = [spec.node_toml(&spec.hosts[at]), spec.unnamed_node_toml(&spec.hosts[at])].map(digest);
        facts.written(NODE_TOML).is_some_and(|file| !known.contains(file))
    });
    compare("another package", &|_, facts| {
        !facts.installed.is_empty()
            && fleet
                .saved
                .package
                .as_ref()
                .is_some_and(|ours| ours.for_processor(&facts.processor).digest != facts.installed)
    });
    for (at, facts) in members {
        let is_scheduled = spec.backup_on(at).is_some();
        let files = backups::files(fleet, spec, at)?;
        let has_files = files.iter().all(|(path, text)| facts.files.get(path) == Some(&digest(text)));
        let is_deployed = facts.written(NODE_TOML).is_some();
        if is_deployed && (!has_files || is_scheduled != facts.written(BACKUP_ENV).is_some()) {
            found.push(format!("{}: it has other backups; see {BACKUP_ENV}", survey.name(at)));
        }
    }
    Ok(found)
}

fn fits_the_files(fleet: &Fleet, may_be_rolling: bool) -> bool {
    let spec = &fleet.saved.spec;
    !spec.hosts.is_empty() && differences(fleet, spec, may_be_rolling).is_ok_and(|found| found.is_empty())
}

/// Whether the description on the hosts should replace that of the folder. If release 0.4 has worked with the folder since,
/// it has dropped the generation, and has left the description on the hosts behind.
pub(super) fn is_folder_older(fleet: &Fleet) -> anyhow::Result<bool> {
    let has_newer = newer_than(&fleet.saved, &fleet.survey)?.is_some();
    Ok(has_newer && (fleet.saved.generation > 0 || !fits_the_files(fleet, false)))
}

/// Fails if the folder is older than the hosts. With `takes_over`, a folder without a generation counts as the newest.
pub(super) fn check(fleet: &mut Fleet, takes_over: bool) -> anyhow::Result<()> {
    let newer = newer_than(&fleet.saved, &fleet.survey)?;
    if fleet.saved.generation > 0 {
        let Some(newer) = newer else { return Ok(()) };
        bail!(
            "nothing was changed, because another copy of this folder has changed the cluster: the hosts have generation {}, \
             and this folder has {}\n  next: `fetch` brings this folder up to date",
            newer.generation,
            fleet.saved.generation
        );
    }
    let may_be_rolling = newer.is_none();
    if !takes_over && !fits_the_files(fleet, may_be_rolling) {
        let mut found = differences(fleet, &fleet.survey.state.spec, may_be_rolling)?;
        if !found.is_empty() {
            let first = if newer.is_some() { "run `fetch`" } else { "use the newest copy of the folder" };
            found.push(format!("next: {first}. If this folder is right and the hosts are not, add --take-over"));
        }
        fail_with("nothing was changed, because the hosts have changes that this folder lacks", &found)?;
    }
    if let Some(newer) = newer {
        let state = &mut fleet.survey.state;
        state.generation = newer.generation;
        state.package = state.package.take().or(newer.package);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::deploy::plan_tests::{host, running};

    fn changed(state: &State, change: fn(&mut State)) -> State {
        let mut state = state.clone();
        change(&mut state);
        state.advance().unwrap();
        state
    }

    #[test]
    fn one_host_with_an_unknown_change_makes_a_folder_old() {
        let mut survey = running();
        let first = changed(&survey.state, |_| {});
        let second = changed(&first, |state| state.spec.etcd_port = Some(2379));
        let rival = changed(&first, |state| state.spec.etcd_port = Some(2380));
        host(&mut survey, 0).description = serde_json::to_string(&first).unwrap();
        assert_eq!(newer_than(&second, &survey).unwrap(), None, "the command was interrupted, or the host was away");
        host(&mut survey, 1).description = serde_json::to_string(&second).unwrap();
        assert_eq!(newer_than(&second, &survey).unwrap(), None);
        let wiped = State { cluster_id: None, generation: 9, ..first.clone() };
        for old in [first, rival, wiped] {
            assert_eq!(newer_than(&old, &survey).unwrap().as_ref(), Some(&second));
        }
    }

    #[test]
    fn another_login_is_no_change_of_the_cluster() {
        let first = changed(&running().state, |_| {});
        assert_eq!(changed(&first, |state| state.spec.hosts[0].ssh = "anna@h1".into()).generation, 1);
        assert_eq!(changed(&first, |state| state.ssh_config = Some("/config".into())).generation, 1);
        assert_eq!(changed(&first, |state| state.drained = Some(1)).generation, 2);
    }
}
