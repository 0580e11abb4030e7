//! The answers of hosts about themselves and about their cluster.

use anyhow::Context as _;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The content of a data directory.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) enum Data {
    /// Nothing, or the identity of a node that has not joined a cluster.
    #[default]
    Empty,
    Member {
        cluster: String,
        node: u64,
    },
    /// Files without a readable identity.
    Unknown,
}

impl Data {
    /// Reads the text of `identity.json`.
    pub(super) fn parse(text: &str) -> Self {
        #[derive(Deserialize)]
        struct Identity {
            cluster_id: Option<String>,
            node: Option<u64>,
        }
        match serde_json::from_str(text) {
            Ok(Identity { cluster_id: Some(cluster), node: Some(node) }) => Self::Member { cluster, node },
            Ok(_) => Self::Empty,
            Err(_) => Self::Unknown,
        }
    }
}

/// The state of a host, from `do_facts` in `host.sh`.
#[derive(Clone, Default, Debug)]
pub(super) struct Facts {
    pub processor: String,
    /// The same for two names of one machine.
    pub machine: String,
    pub memory_mib: u64,
    pub disk_mib: u64,
    /// How far its clock is ahead of ours, and the largest error of that measurement.
    pub clock_ms: (i64, i64),
    pub has_dpkg: bool,
    pub runs: bool,
    pub busy_ports: Vec<u16>,
    pub unresolved: Vec<String>,
    pub data: Data,
    /// Empty if no program is installed.
    pub release: String,
    /// Digests of packages.
    pub installed: String,
    pub uploaded: String,
    /// The package and the settings with which the node was last started.
    pub started: String,
    pub enabled: Vec<String>,
    /// Files of settings that this command has not written.
    pub by_hand: Vec<String>,
    /// The digest of each file, by its path.
    pub files: BTreeMap<String, String>,
    /// The description of the cluster, as JSON. Empty if only release 0.4 has worked on the host.
    pub description: String,
    /// The texts of `ca.crt` and `tls.crt`.
    pub authorities: String,
    pub certificate: String,
    /// Whether it has settings for backups that are not known to work.
    pub has_untried_target: bool,
    pub systemd: Option<u32>,
    /// Whether sudo logs what the host receives, and what it sends.
    pub logs_input: bool,
    pub logs_output: bool,
}

impl Facts {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let mut facts = Self::default();
        for (name, value) in text.lines().filter_map(|line| line.split_once(' ')) {
            let mib = || value.parse().map(|kib: u64| kib / 1024).with_context(|| format!("{name} is {value:?}"));
            match name {
                "processor" => facts.processor = value.into(),
                "machine" => facts.machine = value.into(),
                "memory_kib" => facts.memory_mib = mib()?,
                "disk_kib" => facts.disk_mib = mib()?,
                "dpkg" => facts.has_dpkg = true,
                "unit" => facts.runs = value == "active",
                "busy" => facts.busy_ports.push(value.parse()?),
                "unresolved" => facts.unresolved.push(value.into()),
                "identity" => facts.data = Data::parse(value),
                "release" => facts.release = value.trim_start_matches("meridian ").into(),
                "installed" => facts.installed = value.into(),
                "uploaded" => facts.uploaded = value.into(),
                "started" => facts.started = value.into(),
                "enabled" => facts.enabled.push(value.into()),
                "by_hand" => facts.by_hand.push(value.into()),
                "file" => facts.files.extend(value.split_once("  ").map(|(digest, path)| (path.into(), digest.into()))),
                "description" => facts.description = value.into(),
                "ca.crt" => facts.authorities += &format!("{value}\n"),
                "tls.crt" => facts.certificate += &format!("{value}\n"),
                "untried" => facts.has_untried_target = true,
                "systemd" => facts.systemd = value.parse().ok(),
                "sudo" => match value.trim_start_matches('!') {
                    "log_input" | "log_stdin" => facts.logs_input = !value.starts_with('!'),
                    "log_output" | "log_stdout" => facts.logs_output = !value.starts_with('!'),
                    _ => {}
                },
                // A warning of some tool.
                _ => {}
            }
        }
        Ok(facts)
    }

    /// The digest of a file of settings, if this command has written it.
    pub(super) fn written(&self, path: &str) -> Option<&String> {
        self.files.get(path).filter(|_| !self.by_hand.iter().any(|other| other == path))
    }
}

/// The output of `meridian cluster status`.
#[derive(Clone, Default, Debug, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    pub healthy: bool,
    pub cluster_id: String,
    pub nodes: Vec<Node>,
    pub problems: Vec<String>,
    pub warnings: Vec<String>,
    pub feature_level: u32,
    pub feature_level_possible: u32,
    /// Whether the only problem is an etcd store that waits for a restore.
    pub lacks_only_rows: bool,
    /// The newest moment that can be restored whole, in UTC.
    pub newest_backup: Option<String>,
}

#[derive(Clone, Default, Debug, Deserialize)]
pub(super) struct Node {
    pub id: u64,
    pub address: String,
    pub alive: bool,
    pub standing: String,
    /// While it starts or receives replicas.
    #[serde(default)]
    pub progress: Option<Progress>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct Progress {
    pub done_bytes: u64,
    pub due_bytes: u64,
}

impl Status {
    /// Whether nothing is wrong with the nodes. They must be added and replaced before a restore.
    pub(super) const fn has_healthy_nodes(&self) -> bool {
        self.healthy || self.lacks_only_rows
    }

    pub(super) fn node(&self, id: u64) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    pub(super) fn is_alive(&self, id: u64) -> bool {
        self.node(id).is_some_and(|node| node.alive)
    }

    pub(super) fn is_removed(&self, id: u64) -> bool {
        self.node(id).is_some_and(|node| ["removed", "gone"].contains(&node.standing.as_str()))
    }

    /// Adds a removed node that the cluster no longer lists.
    pub(super) fn add_removed(&mut self, id: u64) {
        self.nodes.push(Node { id, standing: "removed".to_owned(), ..Node::default() });
    }

    /// The node that has this address now.
    pub(super) fn node_at(&self, endpoint: &str) -> Option<u64> {
        self.nodes.iter().find(|node| node.address == endpoint && !self.is_removed(node.id)).map(|node| node.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_identity_is_not_an_empty_disk() {
        let data = |text| Facts::parse(text).unwrap().data;
        assert_eq!(data("disk_kib 4096"), Data::Empty);
        assert_eq!(data(r#"identity {"uuid": "u", "cluster_id": null, "node": null}"#), Data::Empty);
        assert_eq!(data(r#"identity {"cluster_id": "c", "node": 2}"#), Data::Member { cluster: "c".into(), node: 2 });
        for text in ["identity ", "identity missing", "identity {\"cluster_id"] {
            assert_eq!(data(text), Data::Unknown, "{text}");
        }
    }
}
