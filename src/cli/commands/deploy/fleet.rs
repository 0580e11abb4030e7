//! The connections to all hosts: surveys them, works on them in parallel, and waits for the cluster.
//!
//! Requests to the cluster run on a host, with the program that is installed there. So the operator's machine needs only
//! ssh, also through a jump host.

use super::{
    facts::{Facts, Status},
    folder::{Folder, State},
    package::digest,
    plan::Survey,
    spec::read_text,
    ssh::Session,
};
use crate::output::print_message;
use anyhow::{Context as _, anyhow, bail};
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

#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub parallel: usize,
    pub wait_max: Duration,
}

pub(super) struct Fleet {
    pub folder: Folder,
    pub survey: Survey,
    sessions: Vec<Option<Mutex<Session>>>,
    limits: Limits,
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

fn examine(state: &State, at: usize) -> anyhow::Result<(Session, Facts)> {
    let mut session = Session::open(&state.spec.hosts[at].ssh, state.ssh_config.as_deref())?;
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
    /// Connects to all hosts, and asks them and the cluster for their state. Changes nothing.
    pub(super) fn connect(folder: Folder, state: State, limits: Limits) -> Self {
        let hosts = Vec::from_iter(0..state.spec.hosts.len());
        let found = in_parallel(&hosts, limits.parallel, |at| match examine(&state, at) {
            Ok((session, facts)) => (Some(Mutex::new(session)), Ok(facts)),
            Err(error) => (None, Err(format!("{error:#}"))),
        });
        let (sessions, facts) = found.into_iter().unzip();
        let mut survey = Survey { state, facts, status: Status::default() };
        survey.learn(read_text(&folder.certs().join("node/ca.crt")).ok().map(digest).as_ref());
        let mut fleet = Self { folder, survey, sessions, limits };
        fleet.survey.status = fleet.status().unwrap_or_default();
        fleet
    }

    pub(super) fn save(&self) -> anyhow::Result<()> {
        self.folder.save(&self.survey.state)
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

    pub(super) fn status(&self) -> anyhow::Result<Status> {
        self.ask(&["cluster", "status"])
    }

    /// Calls `look` until it has a value. Its inner error says why it has none yet, and its outer error ends the wait.
    pub(super) fn wait<T>(
        &self,
        who: &str,
        mut look: impl FnMut() -> anyhow::Result<Result<T, String>>,
    ) -> anyhow::Result<T> {
        let (began, mut reported) = (Instant::now(), Instant::now());
        loop {
            let why = match look()? {
                Ok(value) => return Ok(value),
                Err(why) => why,
            };
            if began.elapsed() >= self.limits.wait_max {
                bail!("timeout after {} s (--wait-max): {why}", began.elapsed().as_secs());
            }
            if reported.elapsed() >= REPORT_EVERY {
                print_message(&format!("{who}: waiting: {why}"));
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
        self.wait(self.survey.name(at), || {
            let answer = self.call(at, &["http", &ip.to_string(), &http.port().to_string(), path])?;
            let why = || answer.lines().last().unwrap_or("the node is starting").to_owned();
            Ok(if answer.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(why()) })
        })
    }

    /// Waits until the cluster is healthy, and in contact with all members.
    pub(super) fn await_health(&mut self) -> anyhow::Result<()> {
        let members = self.survey.members();
        let look = || {
            let status = self.status().map_err(|error| format!("{error:#}"))?;
            match members.iter().find(|(_, node)| !status.is_alive(*node) && !status.is_removed(*node)) {
                Some((at, node)) => Err(format!("n{node} on {} is out of contact", self.survey.name(*at))),
                None if status.healthy => Ok(status),
                None => Err(status.problems.first().map_or("the cluster is starting", String::as_str).to_owned()),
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
