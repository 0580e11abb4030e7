//! The cluster that the user asks for, from a file and flags, and the settings that follow from it for each host.

use crate::commands::backup::keep::keep_ms;
use crate::commands::{
    cert,
    start::config::{Layers, resolve},
};
use anyhow::{Context as _, anyhow, bail, ensure};
use meridian_base::words::counted;
use meridian_node::config::{NodeConfig, PORT_DEFAULT, Storage, is_node_name};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::{Path, PathBuf},
};
use toml::{Table, Value};

/// The first line of generated files. `host.sh` tells them from files written by hand by its first words.
const HEADER: &str = "# Written by meridian deploy, which overwrites changes.\n";
pub(super) const BACKUP_KEY: &str = "/etc/meridian/backup.key";
/// Each host takes three file descriptors here, and many systems allow 1,024.
const HOSTS_MAX: usize = 250;
/// Most addresses in `join` and in the printed endpoints. One that answers is enough.
pub(super) const SEEDS_MAX: usize = 7;
/// Settings that the user cannot choose, each with the reason.
const RESERVED: [(&str, &str); 5] = [
    ("advertise", "set the `address` of the host"),
    ("join", "it follows from the hosts"),
    ("data", "mount the disk at /var/lib/meridian"),
    ("tls.dir", "certificates are in /etc/meridian/tls"),
    ("tls.name", "certificates have the usual name"),
];

/// A cluster. The names of the fields are those of the file.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Spec {
    pub hosts: Vec<Host>,
    pub replicas: Option<u32>,
    pub port: Option<u16>,
    pub etcd_port: Option<u16>,
    pub settings: Table,
    pub backup: Option<Backup>,
}

#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Host {
    /// The destination for ssh: `h1` or `admin@h1`.
    pub ssh: String,
    /// Name or IP address at which nodes and clients reach it. If it is empty, ssh's configuration gives it.
    pub address: String,
    pub zone: String,
    pub settings: Table,
}

#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Backup {
    pub target: String,
    pub host: Option<String>,
    pub keep: Option<String>,
    pub follow: bool,
    pub key_file: Option<PathBuf>,
    pub env_file: Option<PathBuf>,
}

/// A destination without its user.
pub(super) fn name_of(destination: &str) -> &str {
    destination.rsplit_once('@').map_or(destination, |(_, name)| name)
}

impl Host {
    pub(super) fn name(&self) -> &str {
        name_of(&self.ssh)
    }

    pub(super) fn endpoint(&self, port: u16) -> String {
        let address = &self.address;
        if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
    }

    /// ssh may put the name and the user into a `ProxyCommand`, so they must mean nothing to a shell.
    fn check_destination(&self) -> anyhow::Result<()> {
        let is_word = |word: &str| {
            word.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
                && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        let is_name = is_word(self.name()) || self.name().parse::<IpAddr>().is_ok();
        ensure!(!self.ssh.is_empty(), "a host has no name; write ssh = \"h1\"");
        ensure!(
            is_name && self.ssh.rsplit('@').skip(1).all(is_word),
            "{:?} is not a host; write h1, admin@h1 or 10.0.0.1. The port of ssh belongs in ~/.ssh/config",
            self.ssh
        );
        Ok(())
    }
}

/// Reads a text in UTF-8 or UTF-16, with any line ends.
pub(super) fn read_text(path: &Path) -> anyhow::Result<String> {
    let cannot_read = || format!("cannot read {}", path.display());
    let bytes = meridian_tls::text::read(path).with_context(cannot_read)?;
    let text = String::from_utf8(bytes).ok().context("save it as UTF-8").with_context(cannot_read)?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Turns `[log] level = …` into `"log.level" = …`, so that each setting has one name.
fn flattened(table: Table) -> Table {
    let entries = table.into_iter().flat_map(|(name, value)| match value {
        Value::Table(inner) => {
            flattened(inner).into_iter().map(|(key, value)| (format!("{name}.{key}"), value)).collect()
        }
        value => vec![(name, value)],
    });
    entries.collect()
}

impl Spec {
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let mut spec = Self::parse(&read_text(path)?).with_context(|| path.display().to_string())?;
        let files = spec.backup.iter_mut().flat_map(|backup| [&mut backup.key_file, &mut backup.env_file]);
        for file in files.flatten() {
            *file = std::path::absolute(path)?.with_file_name("").join(&file);
        }
        Ok(spec)
    }

    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let mut table: Table = text
            .parse()
            .map_err(|error| anyhow!("{error}the file must be TOML, such as: hosts = [\"h1\", \"h2\", \"h3\"]"))?;
        for host in table.get_mut("hosts").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(name) = host.as_str() {
                *host = Table::from_iter([("ssh".to_owned(), name.trim().into())]).into();
            }
        }
        let mut spec: Self = table.try_into().map_err(|error| anyhow!(error.to_string().trim().replace('\n', " ")))?;
        for settings in spec.hosts.iter_mut().map(|host| &mut host.settings).chain([&mut spec.settings]) {
            *settings = flattened(std::mem::take(settings));
        }
        Ok(spec)
    }

    pub(super) fn port(&self) -> u16 {
        self.port.unwrap_or(PORT_DEFAULT)
    }

    pub(super) fn replicas(&self) -> u32 {
        self.replicas.unwrap_or(3)
    }

    pub(super) fn position(&self, destination: &str) -> Option<usize> {
        self.hosts.iter().position(|host| host.name() == name_of(destination))
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.hosts.iter().take(SEEDS_MAX).map(|host| host.endpoint(self.port())).collect()
    }

    /// Takes over the addresses and the order of known hosts, and refuses changes that a cluster cannot make.
    pub(super) fn continue_from(&mut self, old: &Self, is_formed: bool) -> anyhow::Result<()> {
        (self.port, self.replicas) = (self.port.or(old.port), self.replicas.or(old.replicas));
        for known in &old.hosts {
            let name = known.name();
            let Some(at) = self.position(name) else {
                bail!(
                    "{name} belongs to this cluster, but is not listed; list it, or take it out with `remove {name}`"
                );
            };
            let address = &mut self.hosts[at].address;
            if address.is_empty() {
                address.clone_from(&known.address);
            }
            let is_same = cert::host_name(address).is_ok_and(|address| address == known.address);
            ensure!(
                is_same || !is_formed,
                "{name} has the address {}; to change it, remove the host and add it",
                known.address
            );
        }
        self.hosts.sort_by_key(|host| old.position(host.name()).unwrap_or(usize::MAX));
        ensure!(!is_formed || self.port() == old.port(), "this cluster has the port {}", old.port());
        ensure!(
            !is_formed || self.replicas() == old.replicas(),
            "this cluster was formed with {}; `meridian keyspace alter --replicas` changes those of a keyspace",
            counted(old.replicas(), "replica")
        );
        Ok(())
    }

    /// Checks everything, and fills in missing addresses with `look_up`, which gets only valid destinations.
    pub(super) fn complete(&mut self, look_up: impl Fn(&str) -> anyhow::Result<String>) -> anyhow::Result<()> {
        ensure!(!self.hosts.is_empty(), "there are no hosts; give --hosts h1,h2,h3 or --file");
        ensure!(self.hosts.len() <= HOSTS_MAX, "there are more than {HOSTS_MAX} hosts");
        ensure!((1..=9).contains(&self.replicas()), "replicas must be 1 to 9");
        ensure!(self.port() != 0 && self.etcd_port != Some(0), "a port must be 1 to 65535");
        self.hosts.iter().try_for_each(Host::check_destination)?;
        for host in &mut self.hosts {
            let address = if host.address.is_empty() { look_up(&host.ssh)? } else { host.address.clone() };
            let checked = cert::host_name(&address).ok().filter(|address| !address.contains('*'));
            host.address =
                checked.with_context(|| format!("{}: {address:?} is not a host name or IP address", host.name()))?;
        }
        for (at, host) in self.hosts.iter().enumerate() {
            let (name, address) = (host.name(), &host.address);
            let is_local = address == "localhost" || address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
            ensure!(
                !is_local || self.hosts.len() == 1,
                "other hosts cannot reach {name} at {address}; give its `address` in a --file"
            );
            ensure!(self.position(name) == Some(at), "{name} is listed twice");
            if let Some(other) = self.hosts[..at].iter().find(|other| other.address == *address) {
                bail!("{} and {name} have the same address, {address}", other.name());
            }
            self.config(host).with_context(|| format!("the settings of {name} are wrong"))?;
        }
        self.backup.as_ref().map_or(Ok(()), |backup| backup.check(self))
    }

    /// The text of `node.toml` without `join` and the name of the machine. A node needs a restart when this text changes.
    pub(super) fn settings_of(&self, host: &Host) -> String {
        let any = if host.address.contains(':') { "[::]" } else { "0.0.0.0" };
        let mut all = BTreeMap::<&str, Value>::new();
        all.insert("listen", format!("{any}:{}", self.port()).into());
        all.insert("advertise", host.endpoint(self.port()).into());
        all.extend(self.etcd_port.map(|port| ("etcd.listen", format!("{any}:{port}").into())));
        all.extend(self.settings.iter().chain(&host.settings).map(|(name, value)| (name.as_str(), value.clone())));
        all.extend((!host.zone.is_empty()).then(|| ("zone", host.zone.as_str().into())));
        all.iter().map(|(name, value)| format!("{name} = {value}\n")).collect()
    }

    pub(super) fn node_toml(&self, host: &Host) -> String {
        let name = self.node_name(host).map(|name| format!("name = {}\n", Value::from(name)));
        self.unnamed_node_toml(host) + &name.unwrap_or_default()
    }

    /// The name of the machine as that of its node, unless the settings give one. `10.0.0.1` and `n1` need a prefix.
    fn node_name(&self, host: &Host) -> Option<String> {
        let is_taken = |name: &str| {
            self.hosts.iter().any(|other| other.settings.get("name").and_then(Value::as_str) == Some(name))
        };
        let names = [host.name().to_owned(), format!("host-{}", host.name().replace(':', "-"))];
        names.into_iter().find(|name| !host.settings.contains_key("name") && is_node_name(name) && !is_taken(name))
    }

    /// Whether the hosts that are in both descriptions have the same settings.
    pub(super) fn has_settings_of(&self, other: &Self) -> bool {
        let is_same = |host: &Host, at: usize| self.settings_of(host) == other.settings_of(&other.hosts[at]);
        self.hosts.iter().all(|host| other.position(host.name()).is_none_or(|at| is_same(host, at)))
    }

    /// Takes the settings of the nodes from another description. The hosts and the backups stay.
    pub(super) fn take_settings_of(&mut self, other: &Self) {
        self.etcd_port = other.etcd_port;
        self.settings.clone_from(&other.settings);
        for host in &mut self.hosts {
            let Some(at) = other.position(host.name()) else { continue };
            host.zone.clone_from(&other.hosts[at].zone);
            host.settings.clone_from(&other.hosts[at].settings);
        }
    }

    /// The `node.toml` without the name of the node, as hosts that release 0.4 has set up still have it.
    pub(super) fn unnamed_node_toml(&self, host: &Host) -> String {
        let mut join = self.endpoints();
        join.retain(|endpoint| *endpoint != host.endpoint(self.port()));
        format!("{HEADER}{}join = {}\n", self.settings_of(host), Value::from(join))
    }

    /// The settings of a host as its node will read them.
    pub(super) fn config(&self, host: &Host) -> anyhow::Result<NodeConfig> {
        for name in self.settings.keys().chain(host.settings.keys()) {
            let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
            ensure!(is_plain && !name.is_empty(), "there is no setting {name:?}");
            if let Some((_, why)) = RESERVED.iter().find(|(reserved, _)| reserved == name) {
                bail!("{name} cannot be set: {why}");
            }
        }

        // The unit of systemd names the certificates.
        let flags = vec![("tls.dir".to_owned(), "/etc/meridian/tls".to_owned())];
        let layers = Layers { file: Some(("settings".into(), self.settings_of(host))), flags, ..Layers::default() };
        let (config, _) = resolve(&layers)
            .map_err(|errors| anyhow!(Vec::from_iter(errors.iter().map(ToString::to_string)).join("\n  ")))?;
        ensure!(!self.settings.contains_key("name"), "nodes cannot share a name; put it into the settings of one host");
        ensure!(config.storage == Storage::Disk, "storage must be disk, because restarts would lose rows");
        ensure!(config.listen.port() == self.port(), "listen must have the `port` of the cluster, {}", self.port());
        let ports = ports(&config);
        let are_distinct = ports.iter().enumerate().all(|(at, port)| !ports[..at].contains(port));
        ensure!(are_distinct, "the ports for nodes, HTTP and etcd's API must differ, but are {ports:?}");
        ensure!(ports.iter().all(|port| *port >= 1024), "ports must be 1024 or higher, because a node is not root");
        Ok(config)
    }

    /// The backups, if this host makes them.
    pub(super) fn backup_on(&self, at: usize) -> Option<&Backup> {
        self.backup
            .as_ref()
            .filter(|backup| backup.host.as_ref().map_or(Some(0), |host| self.position(host)) == Some(at))
    }
}

pub(super) fn ports(config: &NodeConfig) -> Vec<u16> {
    let for_etcd = config.etcd_listen.iter().map(|port| port.address);
    [config.listen, config.http].into_iter().chain(for_etcd).map(|address| address.port()).collect()
}

/// The lines of an `env_file` in the form that systemd reads.
pub(super) fn variables(file: &str) -> anyhow::Result<String> {
    let mut text = String::new();
    let lines = file.lines().map(str::trim).enumerate();
    for (at, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
        // The line may have a secret, so the error does not show it.
        ensure!(line.contains('='), "line {} of backup.env_file must be NAME=VALUE", at + 1);
        text += &format!("{}\n", line.trim_start_matches("export "));
    }
    Ok(text)
}

/// The part of a `backup.env` that has come from `env_file`.
pub(super) fn variables_in(environment: &str) -> &str {
    let options = environment.split_once("\nOPTIONS=").unwrap_or_default().1;
    options.split_once('\n').unwrap_or_default().1
}

impl Backup {
    fn check(&self, spec: &Spec) -> anyhow::Result<()> {
        let target = &self.target;
        let is_whole =
            ["/", "s3://"].iter().any(|start| target.strip_prefix(start).is_some_and(|rest| !rest.is_empty()));
        ensure!(
            is_whole && !target.contains(char::is_control),
            "the backup target {target:?} must be s3://BUCKET/PATH, or an absolute path on the host"
        );
        let closed = ["/var/lib/meridian", "/home", "/root", "/usr", "/etc", "/boot"];
        if let Some(folder) = closed.iter().find(|folder| Path::new(target).starts_with(folder)) {
            bail!("the unit for backups cannot write below {folder}; choose a target such as /mnt/backups/meridian");
        }
        if let Some(keep) = &self.keep {
            keep_ms(keep).map_err(|why| anyhow::anyhow!("backup.keep must be a duration such as 30d: {why}"))?;
        }
        match &self.host {
            Some(host) if spec.position(host).is_none() => bail!("backup.host {host:?} is not one of the hosts"),
            _ => Ok(()),
        }
    }

    /// The text of `backup.env`. `more` has the [`variables`] of `env_file`.
    pub(super) fn environment(&self, spec: &Spec, more: &str) -> String {
        let target = self.target.replace('\\', "\\\\").replace('"', "\\\"").replace('$', "\\$").replace('`', "\\`");
        let keep = self.keep.as_deref().unwrap_or("30d").replace(char::is_whitespace, "");
        let endpoints = spec.endpoints().join(",");
        let mut text = format!("{HEADER}TARGET=\"{target}\"\nMERIDIAN_ENDPOINTS={endpoints}\n");
        let mut options = format!("--keep {keep} --users");
        if self.key_file.is_some() {
            // The variable stays if `more` replaces the options. Deployed hosts have the flags, too: without them, `up` would
            // find a change on each host.
            options += &format!(" --key {BACKUP_KEY}");
            text += &format!("MERIDIAN_BACKUP_KEY_FILE={BACKUP_KEY}\nVERIFY_OPTIONS=\"--key {BACKUP_KEY}\"\n");
        }
        text + &format!("OPTIONS=\"{options}\"\n{more}")
    }

    pub(super) fn units(&self) -> Vec<&'static str> {
        let follow = self.follow.then_some("meridian-backup-follow.service");
        ["meridian-backup.timer", "meridian-backup-verify.timer"].into_iter().chain(follow).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(text: &str) -> anyhow::Result<Spec> {
        let mut spec = Spec::parse(text)?;
        spec.complete(|destination| Ok(name_of(destination).to_owned()))?;
        Ok(spec)
    }

    #[test]
    fn the_settings_of_a_host_win_and_values_stay_values() {
        let text = r#"
            etcd_port = 2379
            hosts = ["admin@h1", { ssh = "h2", address = "fd00::2", zone = 'a"$(b)', settings.log.level = "debug" }]
            [settings.log]
            level = "warn""#;
        let spec = spec(text).unwrap();
        let [first, second] = [0, 1].map(|at| spec.config(&spec.hosts[at]).unwrap());
        assert_eq!((&*first.log_level, &*second.log_level, &*second.zone), ("warn", "debug", "a\"$(b)"));
        assert_eq!((ports(&first), second.listen.to_string()), (vec![7170, 7270, 2379], "[::]:7170".to_owned()));
        assert!(spec.node_toml(&spec.hosts[0]).ends_with("join = [\"[fd00::2]:7170\"]\nname = \"h1\"\n"));
    }

    #[test]
    fn nodes_are_named_after_their_machines() {
        let spec = spec("hosts = ['a@h1', 'n2', 'fd00::3', 'h4', { ssh = 'h5', settings.name = 'h4' }]").unwrap();
        let name = |host| spec.node_toml(host).parse::<Table>().unwrap()["name"].as_str().unwrap().to_owned();
        assert_eq!(Vec::from_iter(spec.hosts.iter().map(name)), ["h1", "host-n2", "host-fd00--3", "host-h4", "h4"]);
    }

    #[test]
    fn the_example_is_read_in_each_usual_form() {
        let text = include_str!("../../../../deploy/hosts.example.toml");
        let (expected, dir) = (Spec::parse(text).unwrap(), tempfile::tempdir().unwrap());
        assert_eq!(spec(text).unwrap().hosts.len(), 3);
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let wide = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [wide, windows.into_bytes(), text.replace('\n', "\r").into_bytes()] {
            std::fs::write(dir.path().join("file"), bytes).unwrap();
            assert_eq!(Spec::read(&dir.path().join("file")).unwrap(), expected);
        }
    }

    #[test]
    fn mistakes_are_named() {
        for (text, expected) in [
            ("", "there are no hosts"),
            ("h1\nh2", "must be TOML"),
            ("host = ['h1']", "unknown field `host`"),
            ("hosts = [{ zone = 'a' }]", "has no name"),
            ("hosts = [{ ssh = 'h1', zone = 'rack 1' }]", "no white space"),
            ("hosts = ['h1;h2']", "is not a host"),
            ("hosts = ['-v']", "is not a host"),
            ("hosts = ['$USER@h1']", "is not a host"),
            ("hosts = ['h1:22']", "~/.ssh/config"),
            ("hosts = ['h1', 'root@h1']", "listed twice"),
            ("hosts = ['h1', 'H1']", "same address"),
            ("hosts = ['h1', 'localhost']", "cannot reach localhost"),
            ("hosts = ['h1']\nreplicas = 0", "1 to 9"),
            ("hosts = ['h1']\nport = 443", "1024 or higher"),
            ("hosts = ['h1']\nsettings.zonne = 'a'", "the nearest is `zone`"),
            ("hosts = ['h1']\nsettings.tls.dir = 'a'", "cannot be set"),
            ("hosts = ['h1']\nsettings.storage = 'memory'", "must be disk"),
            ("hosts = ['h1']\nbackup.target = 'backups'", "absolute path"),
            ("hosts = ['h1']\nbackup.target = '/var/lib/meridian/b'", "cannot write below"),
            ("hosts = ['h1']\nbackup = { target = '/b', host = 'h2' }", "not one of the hosts"),
            ("hosts = ['h1']\nbackup = { target = '/b', keep = '6M' }", "must be a duration"),
        ] {
            let error = format!("{:#}", spec(text).unwrap_err());
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_cluster_keeps_its_hosts_their_order_and_its_port() {
        let old = spec("hosts = ['h1', { ssh = 'h2', address = 'inner' }]\nport = 8000").unwrap();
        let next = |text: &str| {
            let mut new = Spec::parse(text).unwrap();
            new.continue_from(&old, true).map(|()| new).map_err(|error| error.to_string())
        };
        assert_eq!(next("hosts = ['h3', 'admin@h2', 'h1']").unwrap().endpoints()[..2], ["h1:8000", "inner:8000"]);
        assert!(next("hosts = ['h1', 'h3']").unwrap_err().contains("`remove h2`"));
        assert!(next("hosts = ['h1', 'h2']\nport = 8001").unwrap_err().contains("has the port 8000"));
        assert!(next("hosts = ['h1', { ssh = 'h2', address = 'x' }]").unwrap_err().contains("has the address inner"));
    }

    #[test]
    fn each_service_gets_the_key_of_the_backups() {
        let spec = spec("hosts = ['h1']\nbackup = { target = '/b', key_file = 'key' }").unwrap();
        let text = spec.backup_on(0).unwrap().environment(&spec, "");
        for name in ["OPTIONS=", "VERIFY_OPTIONS="] {
            let line = text.lines().find(|line| line.starts_with(name)).unwrap();
            assert!(line.contains("--key /etc/meridian/backup.key"), "{text}");
        }
    }

    #[test]
    fn one_host_makes_the_backups() {
        let spec = spec("hosts = ['h1', 'h2']\nbackup = { target = '/a \"$b', host = 'h2', keep = '7 days' }").unwrap();
        assert!(spec.backup_on(0).is_none());
        let text = spec.backup_on(1).unwrap().environment(&spec, &variables("# keys\nexport A=b\n").unwrap());
        assert_eq!(variables_in(&text), "A=b\n");
        assert!(
            text.contains(r#"TARGET="/a \"\$b""#) && text.contains("--keep 7days ") && text.ends_with("\nA=b\n"),
            "{text}"
        );
    }
}
