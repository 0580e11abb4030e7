//! Prints plans, results and the status, for people and as JSON.

use super::{
    facts::Status,
    fleet::Fleet,
    plan::{Plan, Role, Survey},
};
use crate::{failure::Failure, options::Format, output::Output, row_end::utc_ms};
use indicatif::HumanDuration;
use meridian_base::words::counted;
use meridian_env::{Clock as _, SystemClock};
use serde_json::json;
use std::time::Duration;

pub(super) fn plan(survey: &Survey, plan: &Plan, output: &mut Output) -> Result<(), Failure> {
    let steps = |at: usize| Vec::from_iter(plan.steps[at].iter().map(ToString::to_string));
    if output.format == Format::Json {
        let hosts = Vec::from_iter(survey.hosts().map(|at| json!({ "host": survey.name(at), "steps": steps(at) })));
        return output.json(&json!({ "forms_cluster": plan.forms, "hosts": hosts }));
    }
    let spec = &survey.state.spec;
    for (at, host) in spec.hosts.iter().enumerate() {
        let zone = if host.zone.is_empty() { String::new() } else { format!(", zone {}", host.zone) };
        let steps = if plan.steps[at].is_empty() { "nothing to do".to_owned() } else { steps(at).join("\n  ") };
        output.line(&format!("{} ({}{zone})\n  {steps}", host.name(), host.endpoint(spec.port())))?;
    }
    if plan.forms {
        output.line(&format!("then form an encrypted cluster with {}", counted(spec.replicas(), "replica")))?;
    }
    output.line("nothing was changed")
}

/// Says how to connect to a cluster that has become healthy.
pub(super) fn result(fleet: &Fleet, plan: &Plan, output: &mut Output) -> Result<(), Failure> {
    let Survey { state, status, .. } = &fleet.survey;
    let (endpoints, tls) = (state.spec.endpoints(), fleet.folder.certs().join("node").display().to_string());
    let (changed, nodes) = (plan.steps.iter().any(|steps| !steps.is_empty()), fleet.survey.members().len());
    match output.format {
        Format::Json => output.json(&json!({
            "changed": changed, "cluster_id": state.cluster_id, "nodes": nodes, "endpoints": endpoints, "tls": tls,
            "warnings": status.warnings,
        })),
        Format::Plain => output.line(&endpoints.join(",")).and_then(|()| warn(&status.warnings, output)),
        Format::Table => {
            let program = quoted(&std::env::args_os().next().unwrap_or_default().to_string_lossy());
            let unchanged = if changed { "" } else { "; nothing was changed" };
            let health = if status.healthy { "healthy" } else { "ready for a restore" };
            output.line(&format!("{health}: {}{unchanged}. To connect:", counted(nodes, "node")))?;
            output.line(&format!(
                "  export MERIDIAN_ENDPOINTS={} MERIDIAN_TLS_DIR={}",
                quoted(&endpoints.join(",")),
                quoted(&tls)
            ))?;
            output.line(&format!("  {program} kv put hello world"))?;
            if plan.forms {
                output.line(&format!(
                    "  {program} user add shop --write default --save shop.token   # a token for a program"
                ))?;
                output.sentence(&format!(
                    "keep {} private, and keep a copy: it has the key of the CA",
                    fleet.folder.path.display()
                ))?;
            }
            if status.feature_level_possible > status.feature_level {
                output.sentence(
                    "next: `meridian cluster upgrade` finishes the upgrade; after it, there is no way back",
                )?;
            }
            warn(&status.warnings, output)
        }
    }
}

fn warn(warnings: &[String], output: &mut Output) -> Result<(), Failure> {
    warnings.iter().try_for_each(|line| output.remark(&format!("warning: {line}")))
}

/// A word that can be pasted into a shell.
fn quoted(word: &str) -> String {
    let is_plain = word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./:,".contains(&byte));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

fn state_of(survey: &Survey, at: usize) -> &'static str {
    match survey.role(at) {
        Role::Unreachable => "unreachable",
        Role::New => "not joined",
        Role::Member(_) if survey.facts[at].as_ref().is_ok_and(|facts| facts.runs) => "runs",
        Role::Member(_) => "stopped",
        Role::Removed(_) => "removed",
        Role::Lost(_) => "data missing",
        Role::Damaged => "damaged",
        Role::Foreign => "other cluster",
    }
}

fn newest_backup(status: &Status) -> String {
    let Some(time) = &status.newest_backup else { return "none is known".to_owned() };
    let age = utc_ms(time).and_then(|ms| SystemClock.wall_ms().checked_sub(ms)).map(Duration::from_millis);
    age.map_or_else(|| time.clone(), |age| format!("{time} ({} ago)", HumanDuration(age)))
}

/// Prints the hosts and the health. As `cluster status`, fails only if the cluster does not answer.
pub(super) fn status(survey: &Survey, output: &mut Output) -> Result<(), Failure> {
    let Survey { state, status, facts } = survey;
    let problems = Vec::from_iter(survey.hosts().filter_map(|at| survey.trouble(at)).chain(status.problems.clone()));
    let (mut objects, mut rows, mut warnings) = (Vec::new(), Vec::new(), status.warnings.clone());
    if state.trial.is_some() && state.proven.is_some() {
        warnings.push("new settings have not worked yet; `roll` tries them again, and `up` takes them back".to_owned());
    }
    let present = status.nodes.iter().filter(|node| !status.is_removed(node.id));
    for node in present.filter(|node| survey.hosts().all(|at| survey.node(at) != Some(node.id))) {
        warnings.push(format!("n{} at {} is on none of these hosts", node.id, node.address));
    }
    for (at, host) in state.spec.hosts.iter().enumerate() {
        let (name, node, address) = (host.name(), survey.node(at), host.endpoint(state.spec.port()));
        let (facts, condition) = (facts[at].as_ref().ok(), state_of(survey, at));
        let release = facts.map_or("", |facts| &facts.release);
        let package = state.package.as_ref().zip(facts).map(|(all, facts)| all.for_processor(&facts.processor));
        let revision = package.map(|package| survey.revision(at, &package.digest));
        let needs_roll = facts.is_some_and(|facts| facts.runs && Some(&facts.started) != revision.as_ref());
        warnings
            .extend(needs_roll.then(|| format!("{name}: the node keeps its old settings and program until `roll`")));
        if facts.is_some_and(|facts| facts.has_untried_target) {
            warnings.push(format!("{name}: the target of the backups is not known to work; `up` tries it"));
        }
        objects.push(json!({
            "host": name, "node": node, "address": address, "zone": host.zone, "state": condition, "installed": release,
            "needs_roll": needs_roll,
        }));
        let node = node.map(|node| format!("n{node}")).unwrap_or_default();
        let cells = [name, &node, &address, &host.zone, condition, release];
        rows.push(cells.map(|cell| if cell.is_empty() { "-" } else { cell }.to_owned()).to_vec());
    }
    match output.format {
        Format::Json => output.json(&json!({
            "healthy": status.healthy, "cluster_id": state.cluster_id, "hosts": objects, "problems": problems, "warnings": warnings,
            "generation": state.generation, "newest_backup": status.newest_backup,
        }))?,
        Format::Plain => {
output.line(if status.healthy { "healthy" } else { "unhealthy" })?;
warn(&warnings, output)?;
}
        Format::Table => {
            output.table(&["HOST", "NODE", "ADDRESS", "ZONE", "STATE", "INSTALLED"], rows)?;
            output.line(if status.healthy { "healthy" } else { "NOT healthy" })?;
            output.line(&format!("newest backup: {}", newest_backup(status)))?;
            problems.iter().try_for_each(|line| output.sentence(&format!("problem: {line}")))?;
            warn(&warnings, output)?;
        }
    }
    if status.cluster_id.is_empty() {
        Err(anyhow::anyhow!("the cluster does not answer; `up` starts it").into())
    } else {
        Ok(())
    }
}
