//! Checks settings by themselves and against each other.

use super::{
    NodeConfig, SettingError, bounds, every_address, is_host_port, is_node_name, is_on_this_machine, settings, units,
};
use meridian_placement::limits;

impl NodeConfig {
    /// Checks the settings by themselves and against each other.
    ///
    /// # Errors
    /// All errors, in the order of the settings.
    pub fn validate(&self) -> Result<(), Vec<SettingError>> {
        self.validate_except(&[])
    }

    /// The same, if these settings could not be read and have their defaults. They are not checked, and neither are
    /// others against them.
    ///
    /// # Errors
    /// As of [`Self::validate`].
    pub fn validate_except(&self, unread: &[&str]) -> Result<(), Vec<SettingError>> {
        let mut errors = Errors { found: Vec::new(), unread };
        // `Setting::check` reaches a value through a mutable reference.
        let mut copy = self.clone();
        for setting in settings() {
            if let Err(message) = setting.check(&mut copy) {
                errors.require(setting.name, false, || message);
            }
        }
        self.check_addresses(&mut errors);
        self.check_texts(&mut errors);
        self.check_traces(&mut errors);
        self.check_placement(&mut errors);
        self.check_sizes(&mut errors);
        self.check_raft(&mut errors);
        let position = |error: &SettingError| settings().position(|setting| setting.name == error.setting);
        errors.found.sort_by_key(position);
        if errors.found.is_empty() { Ok(()) } else { Err(errors.found) }
    }

    /// The placement driver calls the same functions when the node joins.
    fn check_placement(&self, errors: &mut Errors<'_>) {
        if let Err(refusal) = limits::check_zone(&self.zone) {
            errors.require("zone", false, || refusal.to_string());
        }
        if let Err(refusal) = limits::weight_milli(self.weight) {
            errors.require("weight", false, || refusal.to_string());
        }
        // The API takes 0 for a weight that is not set.
        errors.require("weight", self.weight != 0.0, || "must be above 0".to_owned());
    }

    fn check_texts(&self, errors: &mut Errors<'_>) {
        errors.require("data", !self.data.as_os_str().is_empty(), || "is empty; name a directory".to_owned());
        errors.require("name", self.name.is_empty() || is_node_name(&self.name), || {
            let (name, max) = (&self.name, bounds::NAME_BYTES_MAX);
            format!(
                "{name:?} cannot be the name of a node: it must have 1 to {max} of a-z A-Z 0-9 . _ - and begin with a \
                 letter, and must not look like an id, such as n2, which the cluster hands out itself; use for example node-2"
            )
        });
        let level = self.log_level.parse::<tracing_subscriber::EnvFilter>();
        errors.require("log.level", level.is_ok() && !self.log_level.is_empty(), || {
            format!("{:?} is not a filter such as \"info\" or \"warn,meridian::raft=info\"", self.log_level)
        });
    }

    fn check_traces(&self, errors: &mut Errors<'_>) {
        let has_address =
            |url: &String| url.strip_prefix("http://").is_some_and(|url| is_host_port(url.trim_end_matches('/')));
        errors.require("otlp.endpoint", self.otlp_endpoint.as_ref().is_none_or(has_address), || {
            format!(
                "{:?} is not http://HOST:PORT, such as http://localhost:4317",
                self.otlp_endpoint.as_deref().unwrap_or("")
            )
        });
        errors.require("otlp.share", (0.0..=1.0).contains(&self.otlp_share), || {
            format!("{} is not between 0 and 1", self.otlp_share)
        });
    }

    fn check_addresses(&self, errors: &mut Errors<'_>) {
        let has_address = self.advertise.is_some() || !self.listen.ip().is_unspecified();
        errors.require_with("advertise", &["listen"], has_address, || {
            format!("must be set when listening on every address ({}): others need one to connect to", self.listen)
        });
        if let Some(advertise) = &self.advertise {
            errors.require("advertise", is_host_port(advertise), || format!("{advertise:?} is not host:port"));
            // 0.0.0.0 is accepted if all nodes run on one machine, as in the first release.
            let elsewhere = self.join.iter().find(|other| !is_on_this_machine(other));
            let reachable = every_address(advertise).is_none() || elsewhere.is_none();
            errors.require_with("advertise", &["join"], reachable, || {
                let other = elsewhere.map_or("", String::as_str);
                format!("{other} cannot connect to {advertise}; name the host name or the address of this machine")
            });
        }
        for address in &self.join {
            errors.require("join", is_host_port(address), || format!("{address:?} is not host:port"));
        }
        for address in self.dial.iter().flat_map(|(to, via)| [to, via]) {
            errors.require("dial", is_host_port(address), || format!("{address:?} is not host:port"));
        }
        let is_same = self.listen.port() != 0 && self.http == self.listen;
        errors.require_with("http", &["listen"], !is_same, || format!("{} is the address of `listen` too", self.http));
        self.check_etcd(errors);
        self.check_openness(errors);
    }

    fn check_openness(&self, errors: &mut Errors<'_>) {
        let mut addresses = std::iter::once(self.listen).chain(self.etcd_listen.iter().map(|port| port.address));
        let open = addresses.find(|address| !address.ip().to_canonical().is_loopback());
        let is_meant = open.is_none() || self.insecure || self.tls_dir.is_some();
        errors.require_with("tls.dir", &["insecure"], is_meant, || {
            format!(
                "is not set, so everybody who can connect to {} could read and change all rows; name certificates with \
                 --tls (`meridian docs security`), or accept that with --insecure",
                open.unwrap_or(self.listen)
            )
        });
    }

    fn check_etcd(&self, errors: &mut Errors<'_>) {
        let mut used = std::collections::BTreeSet::from([self.listen, self.http]);
        let taken = self.etcd_listen.iter().find(|port| port.address.port() != 0 && !used.insert(port.address));
        errors.require_with("etcd.listen", &["listen", "http"], taken.is_none(), || {
            "each address needs a port of its own, besides those of `listen` and `http`".to_owned()
        });
        if let Some(suffix) = &self.etcd_tls_suffix {
            let is_label = |label: &str| {
                !label.is_empty() && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
            };
            errors.require("etcd.tls_suffix", suffix.split('.').all(is_label), || {
                format!("{suffix:?} is not a domain in lower case, such as etcd.example.com")
            });
        }
        if let Some(url) = &self.etcd_advertise {
            let address = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
            errors.require("etcd.advertise", address.is_some_and(is_host_port), || {
                format!("{url:?} is not http://host:port or https://host:port")
            });
        }
    }

    /// Checks the sizes that depend on each other, and those that must not be 0.
    fn check_sizes(&self, errors: &mut Errors<'_>) {
        let limits = &self.limits;
        let row = limits.key_bytes_max.saturating_add(limits.value_bytes_max);
        let row_limits = ["limits.key_bytes_max", "limits.value_bytes_max"];
        errors.require_with("limits.batch_bytes_max", &row_limits, limits.batch_bytes_max >= row, || {
            format!("{} is less than one row of the largest size ({row} bytes)", limits.batch_bytes_max)
        });
        errors.require("threads", self.threads != Some(0), || "must be at least 1, or auto".to_owned());
        errors.require("split_bytes", self.split_bytes != Some(0), || {
            format!("0 is not allowed; it must be {} or more", units::bytes_text(bounds::SPLIT_BYTES_MIN))
        });
        errors.require("raft.snapshot_bytes_per_s", self.raft.snapshot_bytes_per_s != Some(0), || {
            format!("0B is not allowed; it must be {} or more", units::bytes_text(bounds::SNAPSHOT_BYTES_PER_S_MIN))
        });
        // One partition may use half of the budget, and the largest batch must fit into that.
        let items = (limits.batch_items_max as u64).saturating_mul(bounds::ITEM_BYTES);
        let least = items.saturating_add(limits.batch_bytes_max as u64).saturating_mul(2);
        let bytes_max = self.budgets.bytes_max;
        let batch_limits = ["limits.batch_items_max", "limits.batch_bytes_max"];
        errors.require_with("admission.bytes_max", &batch_limits, bytes_max.is_none_or(|bytes| bytes >= least), || {
            format!("{} is below {least}, twice the largest batch with its items", bytes_max.unwrap_or(0))
        });
    }

    /// Checks that the times and sizes of replication fit together.
    fn check_raft(&self, errors: &mut Errors<'_>) {
        let raft = &self.raft;
        let (heartbeat_ms, heartbeats) = (raft.heartbeat_ms, bounds::HEARTBEATS_PER_ELECTION_MIN);
        let (min_ms, max_ms) = (raft.election_min_ms, raft.election_max_ms);
        let is_long_enough = min_ms >= heartbeat_ms.saturating_mul(heartbeats);
        errors.require_with("raft.election_min_ms", &["raft.heartbeat_ms"], is_long_enough, || {
            format!("{min_ms} must be at least {heartbeats} × raft.heartbeat_ms ({heartbeat_ms})")
        });
        errors.require_with("raft.election_max_ms", &["raft.election_min_ms"], max_ms > min_ms, || {
            format!("{max_ms} must be above raft.election_min_ms ({min_ms})")
        });
        let (most, kept) = (raft.log_bytes_max, raft.log_keep_bytes);
        errors.require_with("raft.log_bytes_max", &["raft.log_keep_bytes"], most >= kept, || {
            format!("{most} must be at least raft.log_keep_bytes ({kept})")
        });
    }
}

/// The errors found so far.
struct Errors<'a> {
    found: Vec<SettingError>,
    /// Settings that could not be read.
    unread: &'a [&'a str],
}

impl Errors<'_> {
    /// Adds an error about a setting unless the condition holds.
    fn require(&mut self, setting: &str, condition: bool, message: impl FnOnce() -> String) {
        self.require_with(setting, &[], condition, message);
    }

    /// The same, if the condition also depends on other settings.
    fn require_with(&mut self, setting: &str, others: &[&str], condition: bool, message: impl FnOnce() -> String) {
        let is_read = |setting: &&str| !self.unread.contains(setting);
        if !condition && is_read(&setting) && others.iter().all(is_read) {
            self.found.push(SettingError { setting: setting.to_owned(), message: message() });
        }
    }
}
