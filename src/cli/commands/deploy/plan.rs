//! Compares the hosts with the description of the cluster, and decides on the steps. Calls no host and reads no file.

use super::{
    facts::{Data, Facts, Status},
    folder::State,
    package::{Kind, Package, digest},
    spec::ports,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

pub(super) const NODE_TOML: &str = "/etc/meridian/node.toml";
pub(super) const BACKUP_ENV: &str = "/etc/meridian/backup.env";
pub(super) const CA: &str = "/etc/meridian/tls/ca.crt";
const NODE_UNIT: &str = "meridian.service";
const DISK_MIB_MIN: u64 = 512;
const MEMORY_MIB_MIN: u64 = 256;
/// Largest distance of a clock from the median. Nodes tolerate more, but such a host has no working time service.
const CLOCK_SKEW_MS_MAX: i64 = 5_000;
/// Older versions refuse `Restart=` in a unit of the type `oneshot`.
const SYSTEMD_FOR_BACKUPS_MIN: u32 = 244;

/// The content of each file that a host should have, by its path.
pub(super) type Files = BTreeMap<String, String>;

/// The relation of a host to the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    Unreachable,
    /// It has no data, and has never joined.
    New,
    Member(u64),
    /// It has the data of a node that was decommissioned or replaced.
    Removed(u64),
    /// It had this node, and now has no data.
    Lost(u64),
    /// It has files, but no readable identity.
    Damaged,
    /// It has the data of another cluster.
    Foreign,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Step {
    Upload,
    Install,
    Write(Vec<String>),
    Enable,
    Start,
    /// A restart between a drain and a resume, on one host at a time.
    Restart,
    Backups(Vec<&'static str>),
    Retire,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Upload => f.write_str("upload the package"),
            Self::Install => f.write_str("install the program and its units"),
            Self::Write(paths) => {
                write!(
                    f,
                    "write {}",
                    Vec::from_iter(paths.iter().filter_map(|path| path.rsplit('/').next())).join(", ")
                )
            }
            Self::Enable => f.write_str("enable the unit"),
            Self::Start => f.write_str("start the node"),
            Self::Restart => f.write_str("restart the node"),
            Self::Backups(units) if units.is_empty() => f.write_str("turn backups off"),
            Self::Backups(_) => f.write_str("schedule backups"),
            Self::Retire => f.write_str("stop the node for good"),
        }
    }
}

#[derive(Default, Debug)]
pub(super) struct Plan {
    /// The steps of each host.
    pub steps: Vec<Vec<Step>>,
    pub forms: bool,
    /// Reasons to change nothing at all.
    pub faults: Vec<String>,
    /// Members that cannot be brought up. The command works on the others, and then fails.
    pub left_out: Vec<String>,
    pub notes: Vec<String>,
}

/// Everything that is known about a cluster. Hosts are numbered as in `state.spec`.
pub(super) struct Survey {
    pub state: State,
    /// The facts of each host, or why there are none.
    pub facts: Vec<Result<Facts, String>>,
    /// Without an answer of the cluster, this has no nodes.
    pub status: Status,
}

impl Survey {
    pub(super) fn hosts(&self) -> std::ops::Range<usize> {
        0..self.facts.len()
    }

    pub(super) fn name(&self, at: usize) -> &str {
        self.state.spec.hosts[at].name()
    }

    /// Notes the cluster and the nodes that the hosts have. A command may have been interrupted right after it formed the
    /// cluster, so a cluster whose hosts have our CA is ours.
    pub(super) fn learn(&mut self, ca_digest: Option<&String>) {
        for (host, facts) in self.state.spec.hosts.iter().zip(&self.facts) {
            let Ok(Facts { data: Data::Member { cluster, node }, files, .. }) = facts else { continue };
            if ca_digest.is_some() && files.get(CA) == ca_digest {
                self.state.cluster_id.get_or_insert_with(|| cluster.clone());
            }
            if self.state.cluster_id.as_ref() == Some(cluster) {
                self.state.nodes.insert(host.name().to_owned(), *node);
            }
        }
    }

    /// The node that a host has or had.
    pub(super) fn node(&self, at: usize) -> Option<u64> {
        let spec = &self.state.spec;
        self.state
            .nodes
            .get(self.name(at))
            .copied()
            .or_else(|| self.status.node_at(&spec.hosts[at].endpoint(spec.port())))
    }

    /// The nodes that the hosts have or had, and that a status does not list. They may have been removed long ago.
    pub(super) fn unlisted(&self, status: &Status) -> BTreeSet<u64> {
        let with_data = self.facts.iter().flatten().filter_map(|facts| match &facts.data {
            Data::Member { cluster, node, .. } if *cluster == status.cluster_id => Some(*node),
            _ => None,
        });
        with_data.chain(self.state.nodes.values().copied()).filter(|id| status.node(*id).is_none()).collect()
    }

    pub(super) fn role(&self, at: usize) -> Role {
        let Ok(facts) = &self.facts[at] else { return Role::Unreachable };
        match &facts.data {
            Data::Unknown => Role::Damaged,
            Data::Member { cluster, .. } if self.state.cluster_id.as_ref() != Some(cluster) => Role::Foreign,
            Data::Member { node, .. } if self.status.is_removed(*node) => Role::Removed(*node),
            Data::Member { node, .. } => Role::Member(*node),
            Data::Empty => match self.state.nodes.get(self.name(at)) {
                Some(node) if !self.status.is_removed(*node) => Role::Lost(*node),
                _ => Role::New,
            },
        }
    }

    /// The hosts that are members, with their nodes.
    pub(super) fn members(&self) -> Vec<(usize, u64)> {
        self.hosts()
            .filter_map(|at| if let Role::Member(node) = self.role(at) { Some((at, node)) } else { None })
            .collect()
    }

    /// Why a host can run no node, and what to do.
    pub(super) fn trouble(&self, at: usize) -> Option<String> {
        let name = self.name(at);
        let text = match self.role(at) {
            Role::New | Role::Member(_) => return None,
            Role::Unreachable => self.facts[at].clone().err()?,
            Role::Removed(node) => {
                format!(
                    "n{node} was removed from the cluster for good; `remove {name}` forgets the host, and with --delete-data it can join again"
                )
            }
            Role::Lost(node) => {
                format!("the data of n{node} is missing; mount its disk, or if it is lost, run `replace {name}`")
            }
            Role::Damaged => {
                "/var/lib/meridian has files, but no readable identity.json; repair it, or move them away".into()
            }
            Role::Foreign => {
                "/var/lib/meridian has the data of another cluster; use its --dir, or `fetch` it into a new one".into()
            }
        };
        Some(format!("{name}: {text}"))
    }

    /// Changes whenever a node needs a restart.
    pub(super) fn revision(&self, at: usize, package_digest: &str) -> String {
        digest(self.state.spec.settings_of(&self.state.spec.hosts[at]) + package_digest)
    }

    /// Whether the node of a host was last started with the settings of the description.
    pub(super) fn has_wanted_settings(&self, at: usize) -> bool {
        self.facts[at].as_ref().is_ok_and(|facts| facts.started == self.revision(at, &facts.installed))
    }

    /// The plan of `up`, or with `rolls` that of `roll`.
    pub(super) fn plan(&self, package: &Package, files: &[Files], rolls: bool) -> Plan {
        let mut plan = Plan { forms: self.state.cluster_id.is_none(), ..Plan::default() };
        for at in self.hosts() {
            let (role, name) = (self.role(at), self.name(at));
            let mut steps = Vec::new();
            match (role, &self.facts[at]) {
                (Role::New, _) if rolls => plan.faults.push(format!("{name}: it has not joined yet; run `up` first")),
                (Role::New | Role::Member(_), Ok(facts)) => {
                    let package = package.for_processor(&facts.processor);
                    let named = |text: String| format!("{name}: {text}");
                    plan.faults.extend(self.obstacles(at, facts, package, &files[at]).into_iter().map(named));
                    // A member with a full disk must still be able to start.
                    let list = if role == Role::New { &mut plan.faults } else { &mut plan.notes };
                    list.extend(self.shortcomings(facts).into_iter().map(named));
                    steps = self.steps(at, facts, package, &files[at], rolls);
                    let old_systemd = facts.systemd.filter(|version| *version < SYSTEMD_FOR_BACKUPS_MIN);
                    if let Some(version) = old_systemd.filter(|_| self.state.spec.backup_on(at).is_some()) {
                        plan.notes.push(named(format!(
                            "scheduled backups need systemd {SYSTEMD_FOR_BACKUPS_MIN}, and it has {version}"
                        )));
                    }
                    if !rolls && !steps.contains(&Step::Start) && facts.started != self.revision(at, &package.digest) {
                        plan.notes.push(format!("{name}: the node keeps its old settings and program until `roll`"));
                    }
                }
                (Role::Removed(_), Ok(facts)) => {
                    steps.extend((facts.runs || facts.files.contains_key(CA)).then_some(Step::Retire));
                    plan.notes.extend(self.trouble(at));
                }
                _ => match self.node(at).filter(|_| role != Role::Foreign) {
                    Some(node) if self.status.is_removed(node) => plan.notes.extend(self.trouble(at)),
                    Some(_) if !rolls => plan.left_out.extend(self.trouble(at)),
                    _ => plan.faults.extend(self.trouble(at)),
                },
            }
            plan.steps.push(steps);
        }
        let (hosts, replicas) = (self.facts.len(), self.state.spec.replicas());
        if plan.forms && hosts < replicas as usize {
            plan.faults
                .push(format!("{replicas} replicas need {replicas} hosts; add hosts, or give --replicas {hosts}"));
        }
        if let Some(id) = self.state.cluster_id.as_ref().filter(|_| self.members().is_empty()) {
            plan.faults.append(&mut plan.left_out);
            plan.faults.push(format!(
                "no host that answers has data of cluster {id}, and a second cluster would hide it; if it is lost for \
                 good, begin again with another --dir"
            ));
        }
        plan
    }

    /// Reasons why the steps would fail or do harm.
    fn obstacles(&self, at: usize, facts: &Facts, package: &Package, files: &Files) -> Vec<String> {
        let (spec, mut found) = (&self.state.spec, Vec::new());
        if let Some(processor) = package.processor.as_ref().filter(|processor| **processor != facts.processor) {
            found.push(format!("its processor is {}, but the package is for {processor}", facts.processor));
        }
        if package.kind == Kind::Debian && !facts.has_dpkg {
            found.push("it has no dpkg; give --package an archive or a binary".to_owned());
        }
        let needed = spec.config(&spec.hosts[at]).map(|config| ports(&config)).unwrap_or_default();
        for port in needed.iter().filter(|port| facts.busy_ports.contains(port)) {
            found.push(format!("port {port} is in use by another process"));
        }
        for path in facts.by_hand.iter().filter(|path| files.contains_key(*path)) {
            found.push(format!("{path} was written by hand; copy its settings into your --file, and rename it"));
        }
        if let Some(other) =
            (0..at).find(|other| self.facts[*other].as_ref().is_ok_and(|other| other.machine == facts.machine))
        {
            found.push(format!("it is the same machine as {}", self.name(other)));
        }
        // These hosts may belong to a cluster whose data is in another folder, or on a disk that is not mounted.
        if self.role(at) == Role::New && facts.runs && !facts.files.contains_key(NODE_TOML) {
            found.push("it runs a node that was set up by hand, and has no data in /var/lib/meridian".to_owned());
        }
        if self.state.cluster_id.is_none() && facts.files.get(CA).is_some_and(|ca| *ca != digest(&files[CA])) {
            found.push(format!("it has certificates of another cluster; if that is gone for good, delete {CA}"));
        }
        let endpoint = spec.hosts[at].endpoint(spec.port());
        if let Role::Member(id) = self.role(at)
            && let Some(node) = self.status.node(id).filter(|node| !node.address.eq_ignore_ascii_case(&endpoint))
        {
            found.push(format!("it has the data of n{id}, whose address is {}, not {endpoint}", node.address));
        }
        found
    }

    /// Reasons why a node would work badly.
    fn shortcomings(&self, facts: &Facts) -> Vec<String> {
        let mut found = Vec::new();
        for (what, free, least) in
            [("disk", facts.disk_mib, DISK_MIB_MIN), ("memory", facts.memory_mib, MEMORY_MIB_MIN)]
        {
            if free < least {
                found.push(format!("its {what} has {free} MiB free, and a node needs {least} MiB"));
            }
        }
        let mut clocks: Vec<_> = self.facts.iter().flatten().map(|facts| facts.clock_ms).collect();
        clocks.sort_unstable();
        let ((median, median_error), (own, error)) = (clocks[clocks.len() / 2], facts.clock_ms);
        if (own - median).abs() > CLOCK_SKEW_MS_MAX + error + median_error {
            found.push(format!("its clock differs from the others by {} s; turn NTP on", (own - median).abs() / 1000));
        }
        // The name of a lost host may be gone, too. That must not keep its successor out.
        let reachable = self.hosts().filter(|at| self.facts[*at].is_ok()).map(|at| &self.state.spec.hosts[at].address);
        for name in reachable.filter(|name| facts.unresolved.contains(name)) {
            found.push(format!(
                "it cannot look up {name}; add the name to DNS, or give that host an `address` in a --file"
            ));
        }
        found
    }

    fn steps(&self, at: usize, facts: &Facts, package: &Package, files: &Files, rolls: bool) -> Vec<Step> {
        let (role, mut steps) = (self.role(at), Vec::new());
        if facts.installed != package.digest && (rolls || role == Role::New || facts.release.is_empty()) {
            steps.extend((facts.uploaded != package.digest).then_some(Step::Upload));
            steps.push(Step::Install);
        }
        let mut changed = changed_files(facts, files);
        // New settings in the file of a running member would wait there for its next restart, and might end it then.
        let is_other_drained = self.state.drained.is_some_and(|node| role != Role::Member(node));
        let keeps_settings = !rolls && role != Role::New && (facts.runs || is_other_drained);
        if keeps_settings && facts.files.contains_key(NODE_TOML) && !self.has_wanted_settings(at) {
            changed.retain(|path| path != NODE_TOML);
        }
        let changes_backups = facts.has_untried_target || changed.iter().any(|path| path == BACKUP_ENV);
        steps.extend((!changed.is_empty()).then_some(Step::Write(changed)));
        let is_rolled = self.state.rolled.iter().any(|name| name == self.name(at))
            && steps.is_empty()
            && facts.started == self.revision(at, &package.digest);
        // The last `roll` has left a node that hangs, or ends again and again.
        let is_stuck =
            rolls && self.state.drained.is_some_and(|node| role == Role::Member(node) && !self.status.is_alive(node));
        let is_enabled = |unit: &str| facts.enabled.iter().any(|enabled| enabled == unit);
        if !facts.runs || role == Role::New || is_stuck {
            steps.push(Step::Start);
        } else if rolls && !is_rolled {
            steps.push(Step::Restart);
        } else if !is_enabled(NODE_UNIT) {
            steps.push(Step::Enable);
        }
        if let Some(units) = self.state.spec.backup_on(at).map(|backup| backup.units()) {
            let has_others = facts.enabled.iter().any(|unit| unit != NODE_UNIT && !units.contains(&unit.as_str()));
            if changes_backups || has_others || !units.iter().all(|unit| is_enabled(unit)) {
                steps.push(Step::Backups(units));
            }
        } else if facts.written(BACKUP_ENV).is_some() {
            steps.push(Step::Backups(Vec::new()));
        }
        steps
    }
}

fn changed_files(facts: &Facts, files: &Files) -> Vec<String> {
    let changed = files.iter().filter(|(path, text)| facts.files.get(*path) != Some(&digest(text)));
    changed.map(|(path, _)| path.clone()).collect()
}
