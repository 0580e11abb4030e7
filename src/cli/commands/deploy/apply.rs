//! Carries out the plan of `up` or `roll`.
//!
//! 1. All hosts get the package, and its program checks their settings. A failure here leaves the cluster as it was.
//! 2. The description is saved, and missing certificates are made.
//! 3. Hosts that need no drain install, write and start, in parallel.
//! 4. The cluster is formed if there is none, and new nodes join.
//! 5. `roll` restarts the other nodes, one at a time, each when the cluster can do without it.
//! 6. The target of the backups is tried, and they are scheduled.

use super::{
    backups, certificates,
    facts::Data,
    fleet::{Fleet, REPORT_EVERY, fail_with},
    folder::{CERTIFICATES, Trial},
    package::{Contents, NEEDRESTART, Package, UNITS, check_release, digest},
    plan::{BACKUP_ENV, CA, Files, NODE_TOML, Plan, Role, Step},
    release,
    spec::{BACKUP_KEY, read_text},
    ssh::request,
};
use crate::{commands::cert, output::print_message};
use anyhow::{Context as _, anyhow, ensure};
use meridian_env::{Clock as _, SystemClock};
use serde_json::Value;
use std::{path::Path, time::Duration};
use tokio::time::Instant;

/// Errors of `init` on slow hosts. It is safe to repeat.
const TRANSIENT: [&str; 4] = ["UNREACHABLE", "DEADLINE_EXCEEDED", "OUTCOME_UNKNOWN", "NODE_NEEDED"];
const CERTIFICATE: &str = "/etc/meridian/tls/tls.crt";
const SECRETS: [&str; 3] = ["/etc/meridian/tls/tls.key", BACKUP_KEY, BACKUP_ENV];
const WITHOUT_DRAIN: &str = "note: `down` and then `roll` needs no drain, but interrupts clients";

/// A plan, with the things that its steps send to the hosts.
pub(super) struct Work {
    pub plan: Plan,
    package: Package,
    /// Empty if the kept copy is used and no host needs it.
    contents: Contents,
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
    files.extend(backups::files(fleet, spec, at)?);
    Ok(files)
}

fn all_files(fleet: &Fleet) -> anyhow::Result<Vec<Files>> {
    fleet.survey.hosts().map(|at| files_of(fleet, at)).collect()
}

/// Adds the checks to a plan that need more than the survey: the clock, the flags, or the earlier description.
fn check_further(fleet: &Fleet, files: &[Files], plan: &mut Plan) {
    let survey = &fleet.survey;
    let now = Duration::from_millis(SystemClock.wall_ms());
    for at in survey.hosts() {
        let Ok(facts) = &survey.facts[at] else { continue };
        let name = survey.name(at);
        match survey.role(at) {
            Role::Member(_) => {
                let older = certificates::why_older(&files[at][CA], &files[at][CERTIFICATE], facts, now);
                plan.faults.extend(older.map(|why| format!("{name}: {why}; use the newest folder, or run `fetch`")));
                if facts.files.get(CA).is_some_and(|ca| *ca != digest(&files[at][CA])) {
                    plan.notes.push(format!("{name}: it gets another ca.crt"));
                }
            }
            Role::Removed(_) if fleet.saved.spec.position(name).is_none() => {
                plan.notes.retain(|note| Some(note) != survey.trouble(at).as_ref());
                plan.left_out.extend(survey.trouble(at));
            }
            _ => {}
        }
        let sends_secret = |step: &Step| matches!(step, Step::Write(paths) if paths.iter().any(|path| SECRETS.contains(&path.as_str())));
        if facts.logs_input && !fleet.limits.allows_sudo_log && plan.steps[at].iter().any(sends_secret) {
            plan.faults.push(format!(
                "{name}: sudo would log private keys; log in as root, turn its log_input off, or add --allow-sudo-log"
            ));
        }
    }
    let has_other_certificate = |at: usize| {
        let theirs = survey.facts[at].as_ref().ok().and_then(|facts| facts.files.get(CERTIFICATE));
        theirs.is_some_and(|theirs| *theirs != digest(&files[at][CERTIFICATE]))
    };
    if let Some(users) =
        cert::folder_of_users(&fleet.folder.certs()).filter(|_| survey.hosts().any(has_other_certificate))
    {
        plan.notes
            .push(format!("only nodes get new certificates: copy those in {} to their programs", users.display()));
    }
    if let Some(path) = survey.state.spec.backup.as_ref().and_then(|backup| backups::missing_file(fleet, backup)) {
        plan.notes.push(format!("{} is missing, so the host of the backups keeps its files", path.display()));
    }
}

impl Work {
    /// Makes the plan, and fails if a check fails. Changes nothing.
    pub(super) fn prepare(fleet: &Fleet, package: Option<&Path>, rolls: bool) -> anyhow::Result<Self> {
        let (state, certs) = (&fleet.survey.state, fleet.folder.certs());
        let is_formed = state.cluster_id.is_some();
        ensure!(
            !is_formed || certs.try_exists()?,
            "{} is missing; bring it back or run `fetch`, because the nodes trust only its CA",
            certs.display()
        );

        let read = |path: &Path| release::read(path, state.package.as_ref().map(|kept| kept.kind));
        let (package, mut contents) = match (package.map(read).transpose()?, state.package.clone()) {
            (Some((given, _)), Some(kept)) if is_formed && !rolls && !given.has_all_of(&kept) => {
                print_message("note: the cluster keeps its package; `roll --package` installs another one");
                (kept, Contents::new())
            }
            (Some(given), _) => given,
            (None, Some(kept)) => (kept, Contents::new()),
            (None, None) => read(&std::env::current_exe()?)?,
        };

        let files = all_files(fleet)?;
        let mut plan = fleet.survey.plan(&package, &files, rolls);
        check_further(fleet, &files, &mut plan);
        fail_with("nothing was changed, because checks failed", &plan.faults)?;

        if contents.is_empty() && plan.steps.iter().any(|steps| steps.contains(&Step::Upload)) {
            let path = fleet.folder.package(&package);
            let (copy, of_copy) = read(&path).context("give the installed package with --package")?;
            ensure!(copy.has_all_of(&package), "{} is damaged; delete it, and give --package", path.display());
            contents = of_copy;
        }
        Ok(Self { plan, package, contents, files, rolls })
    }

    fn package_for(&self, fleet: &Fleet, at: usize) -> &Package {
        fleet.survey.facts[at].as_ref().map_or(&self.package, |facts| self.package.for_processor(&facts.processor))
    }

    fn has(&self, at: usize, step: &Step) -> bool {
        self.plan.steps[at].contains(step)
    }

    pub(super) fn apply(&mut self, fleet: &mut Fleet) -> anyhow::Result<()> {
        let all = Vec::from_iter(fleet.survey.hosts());
        fleet.each(&all, |at| self.try_out(fleet, at)).context("no node was changed")?;
        if !self.contents.is_empty() {
            fleet.folder.keep_package(&self.package, &self.contents)?;
        }
        let old = fleet.survey.state.package.replace(self.package.clone());
        if let Some(old) = old.filter(|old| self.rolls && !self.package.has_all_of(old)) {
            print_message(&format!("note: the way back is `roll --package {}`", fleet.folder.package(&old).display()));
        }
        backups::keep_files(fleet)?;
        fleet.save()?;
        let addresses = Vec::from_iter(fleet.survey.state.spec.hosts.iter().map(|host| host.address.clone()));
        cert::provide(&fleet.folder.certs(), &addresses)?;
        self.files = all_files(fleet)?;
        let certificates = String::from_iter(self.files.iter().flat_map(|files| [&*files[CA], &files[CERTIFICATE]]));
        fleet.survey.state.digests.insert(CERTIFICATES.to_owned(), digest(certificates));
        fleet.save()?;
        self.change(fleet).map_err(|error| {
            let state = &fleet.survey.state;
            let back = match (state.trial.is_some() && state.proven.is_some(), self.rolls) {
                (true, _) => "; `up` goes back to the earlier settings",
                (false, true) => "; to go back, run `roll` with the old package and settings",
                (false, false) => "",
            };
            anyhow!("{error:#}\n  next: the same command continues{back}")
        })
    }

    fn change(&self, fleet: &mut Fleet) -> anyhow::Result<()> {
        let (in_turn, at_once): (Vec<_>, Vec<_>) = fleet.survey.hosts().partition(|at| self.has(*at, &Step::Restart));
        let started = Vec::from_iter(at_once.iter().copied().filter(|at| self.has(*at, &Step::Start)));
        // If the same change has made the cluster sick, a second attempt must not take it for the cure.
        let repeated = fleet.survey.state.trial.filter(|_| fleet.survey.state.package == fleet.saved.package);
        let was_healthy = fleet.survey.status.has_healthy_nodes() || repeated.is_some_and(|trial| trial.was_healthy);
        let trial = Trial { was_healthy };
        self.begin_trial(fleet, &started, trial)?;
        fleet.each(&at_once, |at| self.set_up(fleet, at))?;
        self.join(fleet, &started)?;
        if in_turn.is_empty() {
            fleet.survey.state.trial = None;
            fleet.save()?;
        }
        resume(fleet)?;
        self.restart_all(fleet, in_turn, trial)?;
        let survey = &mut fleet.survey;
        if self.rolls {
            survey.state.rolled.clear();
        }
        if self.rolls || survey.hosts().all(|at| started.contains(&at) || survey.has_wanted_settings(at)) {
            survey.state.proven = None;
        }
        fleet.save()?;
        if self.plan.left_out.is_empty() {
            fleet.await_health().context("all nodes run, but the cluster is not healthy")?;
        }
        self.only(fleet, |step| matches!(step, Step::Backups(_)))?;
        backups::announce(fleet);
        fleet.save()
    }

    /// Saves the trial if one of these hosts is about to get new settings or another program.
    fn begin_trial(&self, fleet: &mut Fleet, hosts: &[usize], trial: Trial) -> anyhow::Result<()> {
        if hosts.iter().any(|at| self.has(*at, &Step::Install) || !fleet.survey.has_wanted_settings(*at)) {
            fleet.survey.state.trial = Some(trial);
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
        let digest = if self.has(at, &Step::Install) { self.package_for(fleet, at).digest.as_str() } else { "" };
        let version = fleet.call(at, &["check", digest, &self.files[at][NODE_TOML]])?;
        let version = version.lines().last().unwrap_or_default();
        check_release(version, fleet.survey.status.feature_level)?;
        let new = version.trim_start_matches("meridian ");
        let old = fleet.survey.facts[at].as_ref().map_or("", |facts| &facts.release);
        if !old.is_empty() && old != new {
            fleet.say(at, format!("goes from release {old} to {new}"));
        }
        Ok(())
    }

    fn set_up(&self, fleet: &Fleet, at: usize) -> anyhow::Result<()> {
        let mut steps = self.plan.steps[at].iter().filter(|step| !matches!(step, Step::Upload | Step::Backups(_)));
        steps.try_for_each(|step| self.step(fleet, at, step))
    }

    fn step(&self, fleet: &Fleet, at: usize, step: &Step) -> anyhow::Result<()> {
        fleet.say(at, step);
        let digest = self.package_for(fleet, at).digest.as_str();
        let revision = self.revision(fleet, at);
        let words: Vec<&str> = match step {
            Step::Upload => return self.upload(fleet, at),
            Step::Install => {
                [&["install", digest, self.package.kind.name(), NEEDRESTART], UNITS.as_flattened()].concat()
            }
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
        let said = fleet.call(at, &words).with_context(|| format!("cannot {step}"))?;
        said.lines().filter(|line| line.starts_with("note: ")).for_each(|note| fleet.say(at, note));
        Ok(())
    }

    fn revision(&self, fleet: &Fleet, at: usize) -> String {
        let kept = fleet.survey.facts[at].as_ref().ok().filter(|_| !self.has(at, &Step::Install));
        let package = self.package_for(fleet, at);
        fleet.survey.revision(at, kept.map_or(&package.digest, |facts| &facts.installed))
    }

    fn upload(&self, fleet: &Fleet, at: usize) -> anyhow::Result<()> {
        let package = self.package_for(fleet, at);
        let bytes = &self.contents[&package.digest];

        let (mut session, mut reported) = (fleet.session(at)?.lock(), Instant::now());
        session.send(&request(&["upload", &package.digest, package.kind.name(), &bytes.len().to_string()])?)?;
        for (sent, chunk) in bytes.chunks(1 << 20).enumerate() {
            if reported.elapsed() >= REPORT_EVERY {
                fleet.say(at, format!("uploaded {sent} of {} MiB", bytes.len() >> 20));
                reported = Instant::now();
            }
            session.send(chunk)?;
        }
        session.answer().map(drop)
    }

    /// Forms the cluster if the plan says so, and waits until the started nodes are ready.
    fn join(&self, fleet: &mut Fleet, started: &[usize]) -> anyhow::Result<()> {
        fleet.each(started, |at| fleet.await_http(at, "/livez"))?;
        check_links(fleet, started)?;
        let spec = &fleet.survey.state.spec;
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

    /// Restarts the nodes of these hosts while clients work. A cluster that was healthy must be so after each. In a sick one,
    /// the nodes that cannot follow come first, because the others may not stop.
    fn restart_all(&self, fleet: &mut Fleet, mut hosts: Vec<usize>, trial: Trial) -> anyhow::Result<()> {
        if trial.was_healthy && !hosts.is_empty() {
            fleet.await_health()?;
        }
        while !hosts.is_empty() {
            let at = fleet
                .wait("cluster", || first_to_stop(fleet, &hosts))
                .map_err(|error| anyhow!("{error:#}\n  {WITHOUT_DRAIN}"))?;
            hosts.retain(|other| *other != at);
            self.restart(fleet, at, trial).with_context(|| fleet.survey.name(at).to_owned())?;
        }
        Ok(())
    }

    fn restart(&self, fleet: &mut Fleet, at: usize, trial: Trial) -> anyhow::Result<()> {
        let node = fleet.survey.node(at).context("it has no node")?;
        fleet.survey.state.drained = Some(node);
        fleet.save()?;
        fleet.say(at, format!("drain n{node}"));
        if let Err(error) = fleet.change_node("drain", node, &["--wait-max", "60s"]) {
            resume(fleet)?;
            return Err(anyhow!("{error:#}\n  {WITHOUT_DRAIN}"));
        }
        self.begin_trial(fleet, &[at], trial)?;
        self.set_up(fleet, at)?;
        fleet.await_http(at, "/readyz")?;
        fleet.say(at, "ready");
        let name = fleet.survey.name(at).to_owned();
        fleet.survey.state.rolled.push(name);
        resume(fleet)?;
        if trial.was_healthy {
            fleet.await_health()?;
        }
        fleet.survey.state.trial = None;
        fleet.save()
    }
}

/// The first of these hosts whose node may stop now, or why none may.
fn first_to_stop(fleet: &Fleet, hosts: &[usize]) -> anyhow::Result<Result<usize, String>> {
    let mut first_refusal = None;
    for at in hosts {
        let node = fleet.survey.node(*at).context("a host has no node")?;
        match fleet.why_needed(node) {
            Ok(reasons) if reasons.is_empty() => return Ok(Ok(*at)),
            Ok(reasons) => first_refusal
                .get_or_insert_with(|| format!("NODE_NEEDED: n{node} must not stop: {}", reasons.join("; "))),
            Err(error) => return Ok(Err(format!("{error:#}"))),
        };
    }
    // In a healthy cluster, a keyspace has too few replicas, or another node is drained. The drain says so at once.
    if fleet.status().is_ok_and(|status| status.healthy) {
        return Ok(Ok(hosts[0]));
    }
    Ok(Err(first_refusal.unwrap_or_default()))
}

/// Finds a closed firewall between a new node and any other, in both directions, before a cluster is formed that could not work.
fn check_links(fleet: &Fleet, started: &[usize]) -> anyhow::Result<()> {
    let survey = &fleet.survey;
    let is_new = |at: usize| survey.role(at) == Role::New;
    let is_alive = |at: usize| matches!(survey.role(at), Role::Member(node) if survey.status.is_alive(node));
    let running = Vec::from_iter(survey.hosts().filter(|at| started.contains(at) || is_alive(*at)));
    let port = survey.state.spec.port().to_string();
    let check = |from: usize| {
        let others = running.iter().filter(|to| is_new(from) || is_new(**to));
        let addresses = others.map(|to| survey.state.spec.hosts[*to].address.as_str());
        fleet.call(from, &Vec::from_iter(["reach", &port].into_iter().chain(addresses)))
    };
    fleet.each(&running, check).map(drop)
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
