//! The commands that stop, start, remove, replace and wipe hosts.

use super::{
    apply::Work,
    fleet::{Fleet, fail_with},
    folder::State,
    plan::{NODE_TOML, Role, Step, Survey},
};
use anyhow::{Context as _, bail, ensure};
use meridian_base::words::counted;
use std::{io::IsTerminal as _, time::Duration};
use tokio::time::Instant;

/// Longest wait until the cluster misses a stopped node.
const NOTICED_AFTER_MAX: Duration = Duration::from_secs(10);

/// The host with this name, or with the node of this id.
pub(super) fn find(survey: &Survey, word: &str) -> anyhow::Result<usize> {
    let id: Option<u64> = word.strip_prefix('n').unwrap_or(word).parse().ok();
    let by_id = || survey.hosts().find(|at| id.is_some() && survey.node(*at) == id);
    let names = || Vec::from_iter(survey.hosts().map(|at| survey.name(at))).join(", ");
    survey
        .state
        .spec
        .position(word)
        .or_else(by_id)
        .with_context(|| format!("there is no host {word}; there are: {}", names()))
}

/// Whether a host answers and may be changed.
fn is_ours(survey: &Survey, at: usize) -> bool {
    !matches!(survey.role(at), Role::Unreachable | Role::Foreign)
}

/// Announces and calls functions of `host.sh`. Fails at the end if some hosts had to be left out.
pub(super) fn call(fleet: &Fleet, hosts: &[usize], calls: &[(&str, &str)], dry_run: bool) -> anyhow::Result<()> {
    let (ours, others): (Vec<_>, Vec<_>) = hosts.iter().partition(|at| is_ours(&fleet.survey, **at));
    for (function, text) in calls {
        fleet.each(&ours, |at| {
            fleet.say(at, format!("{}{text}", if dry_run { "would " } else { "" }));
            if dry_run { Ok(()) } else { fleet.call(at, &[function]).map(drop) }
        })?;
    }
    fail_with("hosts were left out", &Vec::from_iter(others.into_iter().filter_map(|at| fleet.survey.trouble(at))))
}

pub(super) const STOP: (&str, &str) = ("stop", "stop the node");
const RETIRE: (&str, &str) = ("retire", "stop the node for good");
const DELETE_DATA: (&str, &str) = ("delete_data", "delete the data in /var/lib/meridian");

/// Gives the cluster some seconds to notice the nodes that have just been stopped.
fn await_news_of_stops(fleet: &Fleet) {
    let mut stopped = fleet.survey.members();
    stopped.retain(|(at, _)| fleet.survey.facts[*at].as_ref().is_ok_and(|facts| !facts.runs));
    let deadline = Instant::now() + NOTICED_AFTER_MAX;
    let mut status = fleet.survey.status.clone();
    while stopped.iter().any(|(_, node)| status.is_alive(*node)) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(200));
        status = fleet.status().unwrap_or_default();
    }
}

/// Warns if the cluster needs the node of a host. At a terminal, refuses unless `goes_on`. Scripts are never refused.
pub(super) fn check_stop(fleet: &Fleet, at: usize, goes_on: bool) -> anyhow::Result<()> {
    let Role::Member(node) = fleet.survey.role(at) else { return Ok(()) };
    if !fleet.survey.status.is_alive(node) {
        return Ok(());
    }
    await_news_of_stops(fleet);
    let reasons = fleet.why_needed(node).unwrap_or_else(|error| vec![format!("{error:#}")]).join("; ");
    if !reasons.is_empty() {
        fleet.say(at, format!("warning: requests can fail without n{node}: {reasons}"));
        ensure!(goes_on || !std::io::stdin().is_terminal(), "NODE_NEEDED: nothing was stopped; to go on, add --anyway");
    }
    Ok(())
}

pub(super) fn start(fleet: &Fleet, at: usize, dry_run: bool) -> anyhow::Result<()> {
    fail_with("nothing was started", fleet.survey.trouble(at).as_slice())?;
    call(fleet, &[at], &[("start", "start the node")], dry_run)?;
    if dry_run { Ok(()) } else { fleet.await_http(at, "/livez") }
}

pub(super) fn wipe(fleet: &mut Fleet, dry_run: bool) -> anyhow::Result<()> {
    if !dry_run {
        // Without their certificates, only the saved id tells that the hosts are ours.
        fleet.save()?;
    }
    call(fleet, &Vec::from_iter(fleet.survey.hosts()), &[RETIRE, DELETE_DATA], dry_run)?;
    if dry_run {
        return Ok(());
    }
    let State { spec, ssh_config, package, generation, digests, last_backup, .. } = fleet.survey.state.clone();
    fleet.folder.save(&State {
        spec,
        ssh_config,
        package,
        generation,
        digests,
        last_backup,
        is_wiped: true,
        ..State::default()
    })
}

/// Asks the cluster whether it would accept `meridian node VERB`.
fn rehearse(fleet: &Fleet, verb: &str, node: u64) -> anyhow::Result<()> {
    fail_with(&format!("the cluster would refuse to {verb} n{node}"), &fleet.refusals(verb, node)?)
}

pub(super) fn remove(fleet: &mut Fleet, at: usize, delete_data: bool, dry_run: bool) -> anyhow::Result<()> {
    let (state, name) = (&fleet.survey.state, fleet.survey.name(at).to_owned());
    ensure!(
        state.cluster_id.is_some(),
        "no cluster was formed yet; finish `up`, or begin again after `wipe --delete-data`"
    );
    ensure!(
        !fleet.survey.status.nodes.is_empty(),
        "the cluster does not answer, so it may need {name}; run `up` first"
    );
    if state.spec.backup_on(at).is_some_and(|backup| backup.host.is_some() || backup.target.starts_with('/')) {
        bail!("{name} makes the backups; first name another `backup.host` in a file, and run `up --file` with it");
    }
    match fleet.survey.node(at).filter(|node| !fleet.survey.status.is_removed(*node)) {
        Some(node) if dry_run => {
            rehearse(fleet, "decommission", node)?;
            fleet.say(at, format!("would move the replicas of n{node} to other nodes"));
        }
        Some(node) => decommission(fleet, at, node)?,
        None => {}
    }
    if !is_ours(&fleet.survey, at) {
        fleet.say(at, "cannot be cleaned up: it keeps its data and the private key of its node");
    } else if delete_data {
        call(fleet, &[at], &[RETIRE, DELETE_DATA], dry_run)?;
    } else {
        call(fleet, &[at], &[RETIRE], dry_run)?;
        fleet.say(at, "its data stays in /var/lib/meridian");
    }
    if dry_run {
        return Ok(());
    }
    fleet.forget(at);
    fleet.save()?;
    let update = |mut work: Work| {
        // A host that has no program yet is left to `up`.
        work.plan.steps.iter_mut().filter(|steps| steps.contains(&Step::Install)).for_each(Vec::clear);
        for (at, steps) in work.plan.steps.iter_mut().enumerate() {
            // A stopped member gets new settings only from a command that starts it.
            if let Some(Step::Write(paths)) = steps.first_mut().filter(|_| !fleet.survey.has_wanted_settings(at)) {
                paths.retain(|path| path != NODE_TOML);
            }
            steps.retain(|step| *step != Step::Write(Vec::new()));
        }
        work.only(fleet, |step| matches!(step, Step::Write(_) | Step::Backups(_)))
    };
    let updated = Work::prepare(fleet, None, false).and_then(update);
    updated.with_context(|| format!("{name} was removed, but stays in the settings of other hosts until `up`"))
}

fn decommission(fleet: &mut Fleet, at: usize, node: u64) -> anyhow::Result<()> {
    fleet.say(at, format!("move the replicas of n{node} to other nodes"));
    fleet.change_node("decommission", node, &["--no-wait"])?;
    // Progress must come from the other nodes: they stop talking to this one.
    if let Ok(facts) = &mut fleet.survey.facts[at] {
        facts.runs = false;
    }
    let look = || {
        let answer = fleet.change_node("decommission", node, &["--dry-run"]).map_err(|error| format!("{error:#}"))?;
        let is_done = answer["standing"] == "removed" || answer["standing"] == "gone";
        if is_done { Ok(()) } else { Err(format!("n{node} still has {}", counted(&answer["replicas"], "replica"))) }
    };
    fleet.wait(fleet.survey.name(at), || Ok(look())).context("the cluster continues, and the same command waits again")
}

/// Gives up the node of a host that has lost its data. Returns the work that puts a new node there.
pub(super) fn replace(fleet: &mut Fleet, at: usize, dry_run: bool) -> anyhow::Result<Work> {
    let name = fleet.survey.name(at).to_owned();
    let lost = match fleet.survey.role(at) {
        Role::Lost(node) => Some(node),
        Role::New => fleet
            .survey
            .node(at)
            .filter(|node| !fleet.survey.status.is_removed(*node) && !fleet.survey.status.is_alive(*node)),
        Role::Member(node) => {
            fleet.say(at, format!("has the data of n{node}, so there is nothing to replace"));
            None
        }
        _ => bail!("nothing was changed: {}", fleet.survey.trouble(at).unwrap_or_default()),
    };
    let Some(node) = lost else { return Work::prepare(fleet, None, false) };
    fleet.survey.state.nodes.remove(&name);
    let work = Work::prepare(fleet, None, false)?;
    if dry_run {
        rehearse(fleet, "replace", node)?;
        fleet.say(at, format!("would give up n{node}"));
    } else {
        fleet.say(at, format!("give up n{node}"));
        fleet.call(at, &["stop"])?;
        fleet.change_node("replace", node, &[])?;
    }
    Ok(work)
}
