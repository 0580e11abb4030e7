//! Carries out the plan of `up` or `roll`.
//!
//! 1. All hosts get the package, and its program checks their settings. A failure here leaves the cluster as it was.
//! 2. The description is saved, and missing certificates are made.
//! 3. Hosts that need no drain install, write and start, in parallel.
//! 4. The cluster is formed if there is none, and new nodes join.
//! 5. `roll` restarts the other nodes, one at a time.
//! 6. Backups are scheduled.

use super::{
    facts::Data,
    fleet::{Fleet, REPORT_EVERY, fail_with},
    package::{Package, UNITS, check_release},
    plan::{BACKUP_ENV, Files, NODE_TOML, Plan, Role, Step},
    spec::{BACKUP_KEY, read_text},
    ssh::request,
};
use crate::{commands::cert, output::print_message};
use anyhow::{Context as _, anyhow, ensure};
use serde_json::Value;
use std::path::Path;
use tokio::time::Instant;

/// Errors of `init` on slow hosts. It is safe to repeat.
const TRANSIENT: [&str; 4] = ["UNREACHABLE", "DEADLINE_EXCEEDED", "OUTCOME_UNKNOWN", "NODE_NEEDED"];

/// A plan, with the things that its steps send to the hosts.
pub(super) struct Work {
    pub plan: Plan,
    package: Package,
    /// The content of the package. Empty if the kept copy is used and no host needs it.
    bytes: Vec<u8>,
    files: Vec<Files>,
    rolls: bool,
}

/// The files that a host should have. Certificates that have yet to be made are empty.
fn files_of(fleet: &Fleet, at: usize) -> anyhow::Result<Files> {
    let spec = &fleet.survey.state.spec;
    let mut files = Files::from([(NODE_TOML.to_owned(), spec.node_toml(&spec.hosts[at]))]);
    let folder = cert::folder_for(&fleet.folder.certs(), &spec.hosts[at].address)?;
    for name in ["tls.crt", "tls.key", "ca.crt"] {
        let text = folder.as_ref().map(|folder| read_text(&folder.join(name))).transpose()?;
        files.insert(format!("/etc/meridian/tls/{name}"), text.unwrap_or_default());
    }
    if let Some(backup) = spec.backup_on(at) {
        let more = backup.env_file.as_deref().map(read_text).transpose()?.unwrap_or_default();
        files.insert(BACKUP_ENV.to_owned(), backup.environment(spec, &more)?);
        if let Some(path) = &backup.key_file {
            meridian_backup::Key::read(path)?;
            files.insert(BACKUP_KEY.to_owned(), read_text(path)?);
        }
    }
    Ok(files)
}

fn all_files(fleet: &Fleet) -> anyhow::Result<Vec<Files>> {
    fleet.survey.hosts().map(|at| files_of(fleet, at)).collect()
}

impl Work {
    /// Makes the plan, and fails if a check fails. Changes nothing.
    pub(super) fn prepare(fleet: &Fleet, package: Option<&Path>, rolls: bool) -> anyhow::Result<Self> {
        let (state, certs) = (&fleet.survey.state, fleet.folder.certs());
        let is_formed = state.cluster_id.is_some();
        ensure!(
            !is_formed || certs.exists(),
            "{} is missing; bring it back, because the nodes trust only its CA",
            certs.display()
        );
        let (package, mut bytes) = match (package.map(Package::read).transpose()?, state.package.clone()) {
            (Some((given, _)), Some(kept)) if is_formed && !rolls && given.digest != kept.digest => {
                print_message("note: the cluster keeps its package; `roll --package` installs another one");
                (kept, Vec::new())
            }
            (Some(given), _) => given,
            (None, Some(kept)) => (kept, Vec::new()),
            (None, None) => Package::read(&std::env::current_exe()?)?,
        };
        let files = all_files(fleet)?;
        let plan = fleet.survey.plan(&package, &files, rolls);
        fail_with("nothing was changed, because checks failed", &plan.faults)?;
        if bytes.is_empty() && plan.steps.iter().any(|steps| steps.contains(&Step::Upload)) {
            let path = fleet.folder.package(&package);
            let (copy, content) = Package::read(&path).context("give the installed package with --package")?;
            ensure!(copy.digest == package.digest, "{} is damaged; delete it, and give --package", path.display());
            bytes = content;
        }
        Ok(Self { plan, package, bytes, files, rolls })
    }

    fn has(&self, at: usize, step: &Step) -> bool {
        self.plan.steps[at].contains(step)
    }

    pub(super) fn apply(&mut self, fleet: &mut Fleet) -> anyhow::Result<()> {
        let all = Vec::from_iter(fleet.survey.hosts());
        fleet.each(&all, |at| self.try_out(fleet, at)).context("no node was changed")?;
        if !self.bytes.is_empty() {
            fleet.folder.keep_package(&self.package, &self.bytes)?;
        }
        let old = fleet.survey.state.package.replace(self.package.clone());
        if let Some(old) = old.filter(|old| self.rolls && old.digest != self.package.digest) {
            print_message(&format!("note: the way back is `roll --package {}`", fleet.folder.package(&old).display()));
        }
        fleet.save()?;
        let addresses = Vec::from_iter(fleet.survey.state.spec.hosts.iter().map(|host| host.address.clone()));
        cert::provide(&fleet.folder.certs(), &addresses)?;
        self.files = all_files(fleet)?;
        let back = if self.rolls { "; to go back, run `roll` with the old package and settings" } else { "" };
        self.change(fleet).map_err(|error| anyhow!("{error:#}\n  next: the same command continues{back}"))
    }

    fn change(&self, fleet: &mut Fleet) -> anyhow::Result<()> {
        let (in_turn, at_once): (Vec<_>, Vec<_>) = fleet.survey.hosts().partition(|at| self.has(*at, &Step::Restart));
        fleet.each(&at_once, |at| self.set_up(fleet, at))?;
        let started = Vec::from_iter(at_once.into_iter().filter(|at| self.has(*at, &Step::Start)));
        self.join(fleet, &started)?;
        if self.plan.left_out.is_empty() {
            fleet.await_health()?;
        }
        resume(fleet)?;
        for at in in_turn {
            self.restart(fleet, at).with_context(|| fleet.survey.name(at).to_owned())?;
        }
        self.only(fleet, |step| matches!(step, Step::Backups(_)))?;
        if self.rolls {
            fleet.survey.state.rolled.clear();
        }
        fleet.save()
    }

    /// Carries out some kinds of steps on all hosts.
    pub(super) fn only(&self, fleet: &Fleet, is_wanted: fn(&Step) -> bool) -> anyhow::Result<()> {
        let steps = |at: usize| self.plan.steps[at].iter().filter(|step| is_wanted(step));
        fleet
            .each(&Vec::from_iter(fleet.survey.hosts()), |at| steps(at).try_for_each(|step| self.step(fleet, at, step)))
            .map(drop)
    }

    /// Uploads the package, and lets the program that will run check the settings.
    fn try_out(&self, fleet: &Fleet, at: usize) -> anyhow::Result<()> {
        if self.has(at, &Step::Upload) {
            self.step(fleet, at, &Step::Upload)?;
        }
        if !self.plan.steps[at].iter().any(|step| matches!(step, Step::Install | Step::Write(_))) {
            return Ok(());
        }
        let digest = if self.has(at, &Step::Install) { self.package.digest.as_str() } else { "" };
        let version = fleet.call(at, &["check", digest, &self.files[at][NODE_TOML]])?;
        check_release(version.lines().last().unwrap_or_default(), fleet.survey.status.feature_level)
    }

    fn set_up(&self, fleet: &Fleet, at: usize) -> anyhow::Result<()> {
        let mut steps = self.plan.steps[at].iter().filter(|step| !matches!(step, Step::Upload | Step::Backups(_)));
        steps.try_for_each(|step| self.step(fleet, at, step))
    }

    fn step(&self, fleet: &Fleet, at: usize, step: &Step) -> anyhow::Result<()> {
        fleet.say(at, step);
        let (digest, revision) = (self.package.digest.as_str(), self.revision(fleet, at));
        let words: Vec<&str> = match step {
            Step::Upload => return self.upload(fleet, at),
            Step::Install => [&["install", digest, self.package.kind.name()], UNITS.as_flattened()].concat(),
            Step::Write(paths) => ["write"]
                .into_iter()
                .chain(paths.iter().flat_map(|path| [path.as_str(), &self.files[at][path]]))
                .collect(),
            Step::Enable => vec!["enable"],
            Step::Start | Step::Restart => vec!["restart", &revision],
            Step::Backups(units) => {
                let target = fleet.survey.state.spec.backup_on(at).map_or("", |backup| &backup.target);
                [&["backups", target], units.as_slice()].concat()
            }
            Step::Retire => vec!["retire"],
        };
        fleet.call(at, &words).map(drop).with_context(|| format!("cannot {step}"))
    }

    fn revision(&self, fleet: &Fleet, at: usize) -> String {
        let kept = fleet.survey.facts[at].as_ref().ok().filter(|_| !self.has(at, &Step::Install));
        fleet.survey.revision(at, kept.map_or(&self.package.digest, |facts| &facts.installed))
    }

    fn upload(&self, fleet: &Fleet, at: usize) -> anyhow::Result<()> {
        let (mut session, mut reported) = (fleet.session(at)?.lock(), Instant::now());
        session.send(&request(&[
            "upload",
            &self.package.digest,
            self.package.kind.name(),
            &self.bytes.len().to_string(),
        ])?)?;
        for (sent, chunk) in self.bytes.chunks(1 << 20).enumerate() {
            if reported.elapsed() >= REPORT_EVERY {
                fleet.say(at, format!("uploaded {sent} of {} MiB", self.bytes.len() >> 20));
                reported = Instant::now();
            }
            session.send(chunk)?;
        }
        session.answer().map(drop)
    }

    /// Forms the cluster if the plan says so, and waits until the started nodes are ready.
    fn join(&self, fleet: &mut Fleet, started: &[usize]) -> anyhow::Result<()> {
        fleet.each(started, |at| fleet.await_http(at, "/livez"))?;
        let spec = &fleet.survey.state.spec;
        let new = Vec::from_iter(started.iter().copied().filter(|at| fleet.survey.role(*at) == Role::New));
        // Finds a closed firewall, in both directions, before a cluster exists that could not work.
        let (first, port) = (fleet.survey.members().first().map_or(0, |(at, _)| *at), spec.port().to_string());
        fleet.each(&new, |at| {
            fleet.call(at, &["reach", &port, &spec.hosts[first].address])?;
            let back = fleet.call(first, &["reach", &port, &spec.hosts[at].address]);
            back.with_context(|| format!("from {}", fleet.survey.name(first)))
        })?;
        if self.plan.forms {
            // Always on the first host: if an interrupted command has sent `init` too, the same node gets both.
            fleet.say(0, "form the cluster");
            let init = || match fleet.ask_host(0, &["init", "--replicas", &spec.replicas().to_string()]) {
                Err(error) if TRANSIENT.iter().any(|code| error.to_string().starts_with(code)) => {
                    Ok(Err(error.to_string()))
                }
                answer => answer.map(Ok),
            };
            let formed: Value = fleet.wait("cluster", init)?;
            fleet.survey.state.cluster_id =
                Some(formed["cluster_id"].as_str().context("init names no cluster")?.to_owned());
            fleet.save()?;
        }
        let identities = fleet.each(started, |at| {
            fleet.await_http(at, "/readyz")?;
            fleet.say(at, "ready");
            Ok(Data::parse(&fleet.call(at, &["identity"])?))
        })?;
        for (at, data) in started.iter().zip(identities) {
            if let Ok(facts) = &mut fleet.survey.facts[*at] {
                (facts.data, facts.runs) = (data, true);
            }
        }
        fleet.survey.learn(None);
        fleet.save()
    }

    /// Restarts the node of a host while clients work. The cluster is healthy before and after.
    fn restart(&self, fleet: &mut Fleet, at: usize) -> anyhow::Result<()> {
        let node = fleet.survey.node(at).context("it has no node")?;
        fleet.survey.state.drained = Some(node);
        fleet.save()?;
        fleet.say(at, format!("drain n{node}"));
        if let Err(error) = fleet.change_node("drain", node, &["--wait-max", "60s"]) {
            resume(fleet)?;
            return Err(anyhow!("{error:#}\n  note: `down` and then `roll` needs no drain, but interrupts clients"));
        }
        self.set_up(fleet, at)?;
        fleet.await_http(at, "/readyz")?;
        fleet.say(at, "ready");
        let name = fleet.survey.name(at).to_owned();
        fleet.survey.state.rolled.push(name);
        resume(fleet)?;
        fleet.await_health()
    }
}

/// Resumes the node that this `roll` or an interrupted one has drained.
fn resume(fleet: &mut Fleet) -> anyhow::Result<()> {
    let Some(node) = fleet.survey.state.drained else { return Ok(()) };
    // A resume would also cancel a decommission.
    if fleet.survey.status.node(node).is_none_or(|node| ["active", "draining"].contains(&node.standing.as_str())) {
        fleet.wait("cluster", || Ok(fleet.change_node("resume", node, &[]).map_err(|error| format!("{error:#}"))))?;
    }
    fleet.survey.state.drained = None;
    fleet.save()
}
