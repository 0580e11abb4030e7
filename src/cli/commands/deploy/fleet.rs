//! The connections to all hosts: surveys them, works on them in parallel, and waits for the cluster.
//!
//! Requests to the cluster run on a host, with the program that is installed there. So the operator's machine needs only
//! ssh, also through a jump host.

use super::{
    facts::{Facts, Status},
    folder::{Folder, State},
    package::digest,
    patience::{Patience, Pending},
    plan::Survey,
    spec::read_text,
    ssh::Session,
};
use crate::{output::print_message, row_end::utc_text};
use anyhow::{Context as _, anyhow, bail, ensure};
use meridian_base::key::{PartitionId, reasons};
use meridian_env::{Clock as _, SystemClock};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    thread,
    time::Duration,
};
use tokio::time::Instant;

/// Time between two lines of progress during a wait or an upload.
pub(super) const REPORT_EVERY: Duration = Duration::from_secs(5);
/// Longest wait for the lock of a host. An interrupted command keeps it until its last step has ended.
const CLAIM_WAIT_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub parallel: usize,
    pub wait_max: Duration,
    /// Whether private keys may pass through a sudo that logs them.
    pub allows_sudo_log: bool,
}

pub(super) struct Fleet {
    pub folder: Folder,
    pub survey: Survey,
    /// The description that the folder had before this command.
    pub saved: State,
    sessions: Vec<Option<Mutex<Session>>>,
    pub limits: Limits,
}

/// Runs `work` for each host, on a bounded number of threads. The results have the order of the hosts.
fn in_parallel<T: Send>(hosts: &[usize], threads: usize, work: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let (queue, results) = (Mutex::new(hosts.iter().enumerate()), Mutex::new(Vec::new()));
    thread::scope(|scope| {
        for _ in 0..threads.min(hosts.len()) {
            scope.spawn(|| {
                for (place, at) in std::iter::from_fn(|| queue.lock().next()) {
                    let result = work(*at);
                    results.lock().push((place, result));
                }
            });
        }
    });
    let mut results = results.into_inner();
    results.sort_by_key(|(place, _)| *place);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Fails with a headline and a list, unless the list is empty.
pub(super) fn fail_with(headline: &str, lines: &[String]) -> anyhow::Result<()> {
    if lines.is_empty() {
        return Ok(());
    }
    bail!("{headline}:{}", String::from_iter(lines.iter().map(|line| format!("\n  {}", line.replace('\n', "\n    ")))))
}

fn add_progress(pending: &mut Pending, status: &Status) {
    let busy = Vec::from_iter(status.nodes.iter().filter_map(|node| Some((node.id, node.progress?))));
    pending.done_bytes = busy.iter().map(|(node, progress)| (*node, progress.done_bytes)).collect();
    let left_mib =
        busy.iter().map(|(_, progress)| progress.due_bytes.saturating_sub(progress.done_bytes) >> 20).sum::<u64>();
    if left_mib > 0 {
        pending.why += &format!(" (nodes have {left_mib} MiB left to load)");
    }
}

/// Another command has the lock of a host. The text names it.
#[derive(Debug)]
struct Claimed(String);

impl std::fmt::Display for Claimed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "its lock is {}", self.0)
    }
}

/// Connects to a host, and asks for its state. With a `claim`, first takes its lock.
fn examine(state: &State, at: usize, claim: Option<&[&str]>) -> anyhow::Result<(Session, Facts)> {
    let mut session = Session::open(&state.spec.hosts[at].ssh, state.ssh_config.as_deref())?;
    if let Some(claim) = claim {
        let holder = session.call(claim)?;
        ensure!(holder.is_empty(), Claimed(holder));
    }
    let names =
        state.spec.hosts.iter().map(|host| host.address.as_str()).filter(|name| name.parse::<IpAddr>().is_err());
    let mut facts = Facts::parse(&session.call(&Vec::from_iter(["facts"].into_iter().chain(names)))?)?;
    let now = || SystemClock.wall_ms().cast_signed();
    let (before, clock, after) = (now(), session.call(&["clock"])?, now());
    let clock: i64 = clock.parse().with_context(|| format!("`date` prints {clock:?}"))?;
    facts.clock_ms = (clock - before.midpoint(after), (after - before).abs() / 2);
    Ok((session, facts))
}

impl Fleet {
    /// Connects to all hosts, and asks them and the cluster for their state. Changes nothing. With `locks`, no other command
    /// can change these hosts until the fleet is dropped.
    pub(super) fn connect(folder: Folder, state: State, limits: Limits, locks: bool) -> anyhow::Result<Self> {
        let saved = folder.load()?.unwrap_or_default();
        let since = utc_text(SystemClock.wall_ms());
        let command = format!("process {} with {}, since {since}", std::process::id(), folder.path.display());
        let seconds = limits.wait_max.min(CLAIM_WAIT_MAX).as_secs().to_string();
        let claim = ["claim", &command, &seconds];
        let hosts = Vec::from_iter(0..state.spec.hosts.len());
        let found = in_parallel(&hosts, limits.parallel, |at| examine(&state, at, locks.then_some(&claim)));
        let claimed = found.iter().zip(&state.spec.hosts).filter_map(|(found, host)| {
            let claimed = found.as_ref().err()?.downcast_ref::<Claimed>()?;
            Some(format!("{}: {claimed}", host.name()))
        });
        fail_with("nothing was changed, because another command is changing the cluster", &Vec::from_iter(claimed))?;
        let found = found.into_iter().map(|found| match found {
            Ok((session, facts)) => (Some(Mutex::new(session)), Ok(facts)),
            Err(error) => (None, Err(format!("{error:#}"))),
        });
        let (sessions, facts) = found.unzip();
        let mut survey = Survey { state, facts, status: Status::default() };
        survey.learn(read_text(&folder.certs().join("node/ca.crt")).ok().map(digest).as_ref());
        let mut fleet = Self { folder, survey, saved, sessions, limits };
        fleet.survey.status = fleet.status().unwrap_or_default();
        Ok(fleet)
    }

    /// Saves the description: first in the folder, so that an interruption leaves no host ahead of it, then on the members.
    pub(super) fn save(&mut self) -> anyhow::Result<()> {
        self.survey.state.advance()?;
        self.folder.save(&self.survey.state)?;
        let text = serde_json::to_string(&self.survey.state)?;
        let mut behind = Vec::new();
        for (at, _) in self.survey.members() {
            if let Some(facts) = self.survey.facts[at].as_mut().ok().filter(|facts| facts.description != text) {
                facts.description.clone_from(&text);
                behind.push(at);
            }
        }
        // A full disk must not keep the nodes from being started.
        if let Err(error) = self.each(&behind, |at| self.call(at, &["record", &text])) {
            print_message(&format!("warning: some hosts keep an older description of the cluster, because {error:#}"));
        }
        Ok(())
    }

    /// Takes a host out of the description. Later hosts move up.
    pub(super) fn forget(&mut self, at: usize) {
        let host = self.survey.state.spec.hosts.remove(at);
        self.survey.state.nodes.remove(host.name());
        drop((self.survey.facts.remove(at), self.sessions.remove(at)));
    }

    pub(super) fn say(&self, at: usize, text: impl std::fmt::Display) {
        print_message(&format!("{}: {text}", self.survey.name(at)));
    }

    pub(super) fn session(&self, at: usize) -> anyhow::Result<&Mutex<Session>> {
        self.sessions[at].as_ref().context("it does not answer")
    }

    pub(super) fn call(&self, at: usize, words: &[&str]) -> anyhow::Result<String> {
        self.session(at)?.lock().call(words)
    }

    /// Works on these hosts in parallel. A failure on one host does not stop the others.
    pub(super) fn each<T: Send>(
        &self,
        hosts: &[usize],
        work: impl Fn(usize) -> anyhow::Result<T> + Sync,
    ) -> anyhow::Result<Vec<T>> {
        let (mut done, mut faults) = (Vec::new(), Vec::new());
        for (at, result) in hosts.iter().zip(in_parallel(hosts, self.limits.parallel, work)) {
            match result {
                Ok(value) => done.push(value),
                Err(error) => faults.push(format!("{}: {error:#}", self.survey.name(*at))),
            }
        }
        fail_with("a step failed", &faults).map(|()| done)
    }

    /// Runs `meridian` on a host, with the node of that host.
    pub(super) fn ask_host<T: DeserializeOwned>(&self, at: usize, words: &[&str]) -> anyhow::Result<T> {
        let spec = &self.survey.state.spec;
        let endpoint = spec.hosts[at].endpoint(spec.port());
        let text = self.call(at, &[&["meridian", "--endpoints", &endpoint, "--deadline", "10s"], words].concat())?;
        let json = text.lines().find(|line| line.starts_with('{')).unwrap_or_default();
        serde_json::from_str(json).with_context(|| format!("meridian has printed {text:?}"))
    }

    /// Runs `meridian` on a running member. Tries up to three, so the command must be safe to repeat.
    pub(super) fn ask<T: DeserializeOwned>(&self, words: &[&str]) -> anyhow::Result<T> {
        let mut members = self.survey.members();
        members.retain(|(at, _)| self.survey.facts[*at].as_ref().is_ok_and(|facts| facts.runs));
        // A node that restarts or leaves knows least.
        let is_active = |node| self.survey.status.node(node).is_none_or(|node| node.standing == "active");
        members.sort_by_key(|(_, node)| self.survey.state.drained == Some(*node) || !is_active(*node));
        let mut first_error = None;
        for (at, _) in members.into_iter().take(3) {
            match self.ask_host(at, words) {
                Ok(answer) => return Ok(answer),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| anyhow!("no node of the cluster runs; `up` starts them")))
    }

    /// Runs `meridian node VERB ID`.
    pub(super) fn change_node(&self, verb: &str, node: u64, flags: &[&str]) -> anyhow::Result<Value> {
        self.ask(&[&["node", verb, &node.to_string()], flags].concat())
    }

    /// Why the cluster would refuse `meridian node VERB ID`.
    pub(super) fn refusals(&self, verb: &str, node: u64) -> anyhow::Result<Vec<String>> {
        let answer = self.change_node(verb, node, &["--dry-run"])?;
        let blockers = answer["refused"].as_array().into_iter().flatten();
        Ok(reasons(blockers.filter_map(|one| Some((PartitionId(one["partition"].as_u64()?), one["why"].as_str()?)))))
    }

    /// Why a node must not stop now. Empty if it may.
    pub(super) fn why_needed(&self, node: u64) -> anyhow::Result<Vec<String>> {
        self.refusals("drain", node)
    }

    /// The status of the cluster. It lists a removed node for an hour only, so those of the hosts are asked for and added.
    pub(super) fn status(&self) -> anyhow::Result<Status> {
        let mut status: Status = self.ask(&["cluster", "status"])?;
        for id in self.survey.unlisted(&status) {
            // It fails for a node that is newer than the map of the node that answers.
            if self.change_node("decommission", id, &["--dry-run"]).is_ok_and(|answer| answer["standing"] == "removed")
            {
                status.add_removed(id);
            }
        }
        Ok(status)
    }

    /// Calls `look` until it has a value. Its inner error says why it has none yet, and its outer error ends the wait.
    /// The progress of any node extends the wait, because the cluster may need that node.
    pub(super) fn wait<T>(
        &self,
        who: &str,
        mut look: impl FnMut() -> anyhow::Result<Result<T, String>>,
    ) -> anyhow::Result<T> {
        let mut asked = Instant::now();
        self.wait_while_pending(who, || {
            Ok(look()?.map_err(|why| {
                let mut pending = Pending::from(why);
                if asked.elapsed() >= REPORT_EVERY.min(self.limits.wait_max / 2) {
                    asked = Instant::now();
                    add_progress(&mut pending, &self.status().unwrap_or_default());
                }
                pending
            }))
        })
    }

    fn wait_while_pending<T>(
        &self,
        who: &str,
        mut look: impl FnMut() -> anyhow::Result<Result<T, Pending>>,
    ) -> anyhow::Result<T> {
        let (began, mut reported) = (Instant::now(), Instant::now());
        let mut patience = Patience::new(self.limits.wait_max);
        loop {
            let pending = match look()? {
                Ok(value) => return Ok(value),
                Err(pending) => pending,
            };
            patience.check(&pending)?;
            if reported.elapsed() >= REPORT_EVERY {
                print_message(&format!("{who}: waiting: {}", pending.why));
                reported = Instant::now();
            }
            thread::sleep((began.elapsed() / 5).clamp(Duration::from_millis(100), Duration::from_secs(1)));
        }
    }

    /// Waits until the node of a host answers `/livez` or `/readyz` with 200.
    pub(super) fn await_http(&self, at: usize, path: &str) -> anyhow::Result<()> {
        let spec = &self.survey.state.spec;
        let http = spec.config(&spec.hosts[at])?.http;
        let ip: IpAddr = match http.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        self.wait_while_pending(self.survey.name(at), || {
            let answer = self.call(at, &["http", &ip.to_string(), &http.port().to_string(), path])?;
            Ok(if answer.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(Pending::of_http(&answer)) })
        })
    }

    /// Waits until the cluster is healthy, and in contact with all members.
    pub(super) fn await_health(&mut self) -> anyhow::Result<()> {
        let members = self.survey.members();
        let look = || {
            let status = self.status().map_err(|error| format!("{error:#}"))?;
            let is_starting = |node: u64| status.node(node).is_some_and(|node| node.progress.is_some());
            match members.iter().find(|(_, node)| !status.is_alive(*node) && !status.is_removed(*node)) {
                Some((at, node)) if !is_starting(*node) => {
                    Err(format!("n{node} on {} is out of contact", self.survey.name(*at)))
                }
                None if status.has_healthy_nodes() => Ok(status),
                _ => Err(status.problems.first().map_or("the cluster is starting", String::as_str).to_owned()),
            }
        };
        self.survey.status = self.wait("cluster", || Ok(look()))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_served_at_the_same_time_and_results_keep_their_order() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let receiver = Mutex::new(receiver);
        // The first host waits for the last one.
        let results = in_parallel(&[7, 5, 3], 2, |at| {
            match at {
                7 => receiver.lock().recv_timeout(Duration::from_secs(60)).unwrap(),
                3 => sender.send(()).unwrap(),
                _ => {}
            }
            at
        });
        assert_eq!(results, [7, 5, 3]);
    }
}
