//! The configuration of a node from its sources: a flag wins over a `MERIDIAN_*` variable, a variable over the TOML
//! file, and the file over the default.
//!
//! For example, `meridian start --zone north` with `MERIDIAN_ZONE=south` and `zone = "east"` in the file gives the zone
//! `north`. [`node::config`](meridian_node::config) defines the settings and their names.
//!
//! Invariants:
//! * an unknown name in the file or after `--set` is an error that names the most similar setting;
//! * an unknown variable is only a warning, because other programs may set variables that begin with `MERIDIAN_`. There
//!   is no warning for the variables that Kubernetes sets;
//! * all errors of all sources are reported at once, each with its source. If the file is no TOML, only that is reported,
//!   because other settings may depend on those in it;
//! * an address that other nodes cannot reach is only a warning, because a single node works with it.

use crate::options::{Options, TOKEN_VARIABLE};
use clap::Args as _;
use meridian_node::config::{HTTP_PORT_OFFSET, NodeConfig, Setting, SettingError, VARIABLE_PREFIX, settings};
use std::{ffi::OsString, net::IpAddr, path::PathBuf};

/// Settings for which an empty variable means an empty value. For all others an empty variable counts as not set,
/// because files for containers often say `MERIDIAN_LISTEN=${LISTEN:-}`.
const MAY_BE_EMPTY: &[&str] = &["advertise", "join", "dial", "zone"];

/// Variables with our prefix that are neither settings nor options: for `--config`, scripts, builds, tests and tokens.
const OTHER_VARIABLES: &[&str] = &[
    "MERIDIAN_CONFIG",
    "MERIDIAN_BIN",
    "MERIDIAN_VERSION",
    "MERIDIAN_COMMIT",
    "MERIDIAN_PLANT",
    meridian_base::invariant::LOUD_VARIABLE,
    "MERIDIAN_HISTORY",
    "MERIDIAN_BACKUP_KEY_FILE",
    "MERIDIAN_BACKUP_SCHEDULE",
    TOKEN_VARIABLE,
];

/// Variables of the options that every command takes, such as `MERIDIAN_ENDPOINTS`.
fn option_variables() -> Vec<String> {
    let command = Options::augment_args(clap::Command::new("options"));
    command.get_arguments().filter_map(|arg| Some(arg.get_env()?.to_str()?.to_owned())).collect()
}

/// Everything that is set, by source.
#[derive(Debug, Default)]
pub struct Layers {
    /// Path and text of the TOML file.
    pub file: Option<(PathBuf, String)>,
    /// Environment variables of the process.
    pub variables: Vec<(OsString, OsString)>,
    /// Name and text of each setting given as a flag.
    pub flags: Vec<(String, String)>,
}

/// A valid configuration, and warnings about it.
pub type Resolved = (NodeConfig, Vec<String>);

/// Combines the sources and checks the result.
///
/// # Errors
/// All settings that cannot be read, and all values that are not allowed or do not go together.
pub fn resolve(layers: &Layers) -> Result<Resolved, Vec<SettingError>> {
    let mut resolver = Resolver::default();
    resolver.read_file(layers);
    resolver.read_variables(layers);
    for (name, text) in &layers.flags {
        resolver.set(name, text, "the command line");
    }
    resolver.finish()
}

/// The configuration while its sources are read, the weakest source first.
#[derive(Default)]
struct Resolver {
    config: NodeConfig,
    has_http: bool,
    /// The file is no TOML, so its settings are not known.
    lacks_file: bool,
    errors: Vec<SettingError>,
    warnings: Vec<String>,
}

impl Resolver {
    fn set(&mut self, name: &str, text: &str, source: &str) {
        self.has_http |= name == "http";
        let Some(setting) = settings().find(|setting| setting.name == name) else {
            let similar = most_similar(name, settings().map(|setting| setting.name.to_owned()), SIMILARITY_MIN);
            let hint = similar.map(|similar| format!("; the nearest is `{similar}`")).unwrap_or_default();
            return self.add_error(name, format!("there is no such setting{hint} (from {source})"));
        };
        if let Err(message) = setting.set(&mut self.config, text) {
            self.add_error(name, format!("{message} (from {source})"));
        }
    }

    fn add_error(&mut self, setting: &str, message: String) {
        self.errors.push(SettingError { setting: setting.to_owned(), message });
    }

    fn read_file(&mut self, layers: &Layers) {
        let Some((path, text)) = &layers.file else { return };
        let path = path.display().to_string();
        match text.parse::<toml::Table>() {
            Ok(table) => self.read_table("", &table, &path),
            Err(error) => {
                self.lacks_file = true;
                self.add_error(&path, error.to_string().trim_end().to_owned());
            }
        }
    }

    /// Reads all values of a table and of the tables in it. `prefix` is the name of the table with a dot behind it.
    fn read_table(&mut self, prefix: &str, table: &toml::Table, path: &str) {
        for (key, value) in table {
            let name = format!("{prefix}{key}");
            let text = match value {
                toml::Value::Table(table) => {
                    self.read_table(&format!("{name}."), table, path);
                    continue;
                }
                toml::Value::Array(items) => {
                    let items: Option<Vec<&str>> = items.iter().map(toml::Value::as_str).collect();
                    items.map(|items| items.join(",")).ok_or("must be a list of strings")
                }
                toml::Value::String(text) => Ok(text.clone()),
                toml::Value::Integer(number) => Ok(number.to_string()),
                toml::Value::Float(number) => Ok(number.to_string()),
                toml::Value::Boolean(value) => Ok(value.to_string()),
                toml::Value::Datetime(_) => Err("must be text or a number"),
            };
            match text {
                Ok(text) => self.set(&name, &text, path),
                Err(message) => self.add_error(&name, format!("{message} ({path})")),
            }
        }
    }

    fn read_variables(&mut self, layers: &Layers) {
        let option_variables = option_variables();
        for (variable, value) in &layers.variables {
            let Some(variable) = variable.to_str().filter(|variable| variable.starts_with(VARIABLE_PREFIX)) else {
                continue;
            };
            let setting = settings().find(|setting| setting.variable() == variable);
            match (setting, value.to_str()) {
                (Some(setting), Some("")) if !MAY_BE_EMPTY.contains(&setting.name) => {}
                (Some(setting), Some(value)) => self.set(setting.name, value, variable),
                (Some(setting), None) => self.add_error(setting.name, format!("is not UTF-8 (from {variable})")),
                (None, _) if option_variables.iter().any(|known| known == variable) => {}
                (None, _) if OTHER_VARIABLES.contains(&variable) => {}
                (None, value) if is_set_by_kubernetes(variable, value.unwrap_or_default()) => {}
                (None, _) => {
                    let known = settings().map(Setting::variable).chain(option_variables.iter().cloned());
                    let similar = most_similar(variable, known, SIMILARITY_MIN);
                    let hint = similar.map(|similar| format!("; is {similar} meant?"));
                    let hint = hint.unwrap_or_else(|| " and is ignored".to_owned());
                    self.warnings.push(format!("{variable} is not a setting{hint}"));
                }
            }
        }
    }

    fn finish(mut self) -> Result<Resolved, Vec<SettingError>> {
        if !self.has_http {
            self.config.http.set_port(http_port(self.config.listen.port()));
        }
        let unread: Vec<&str> = self.errors.iter().map(|error| error.setting.as_str()).collect();
        let checked = if self.lacks_file { Ok(()) } else { self.config.validate_except(&unread) };
        self.errors.extend(checked.err().into_iter().flatten());
        if !self.errors.is_empty() {
            return Err(self.errors);
        }
        self.warnings.extend(self.config.warnings());
        self.warnings.extend(loopback_warning(&self.config));
        Ok((self.config, self.warnings))
    }
}

/// The HTTP port of a node that listens at this port: 100 above it, or 100 below it if there are no ports above. If the
/// node listens at any free port, HTTP takes any free port, too.
fn http_port(listen: u16) -> u16 {
    match listen {
        0 => 0,
        _ => listen.checked_add(HTTP_PORT_OFFSET).unwrap_or_else(|| listen - HTTP_PORT_OFFSET),
    }
}

/// A warning if this node joins nodes on other machines, but advertises an address that only its own machine can reach.
/// It is no error, because all names may lead to this machine.
fn loopback_warning(config: &NodeConfig) -> Option<String> {
    let is_loopback = |address: &&String| {
        let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host).trim_matches(['[', ']']);
        let ip: Option<IpAddr> = host.parse().ok();
        host.eq_ignore_ascii_case("localhost") || ip.is_some_and(|ip| ip.is_loopback() || ip.is_unspecified())
    };
    let advertised = config.advertised_at(config.listen);
    let other = config.join.iter().find(|address| !is_loopback(address)).filter(|_| is_loopback(&&advertised))?;
    Some(format!(
        "advertise: only this machine can connect to {advertised}, and {other} may be another one; name an address \
         that leads here from there, and listen on it"
    ))
}

/// Warnings for commands that talk to a cluster: variables that look like a misspelt option, such as
/// `MERIDIAN_ENDPOINT`. Variables of nodes are ignored without a warning, because both are often set in one
/// environment.
#[must_use]
pub fn misspelt_options(variables: &[(OsString, OsString)]) -> Vec<String> {
    /// Allows one letter too many or too few in a short name.
    const SIMILARITY_MIN: f64 = 0.85;
    let options = option_variables();
    let names = variables.iter().filter_map(|(variable, _)| variable.to_str());
    let unknown =
        names.filter(|name| name.starts_with(VARIABLE_PREFIX) && !options.iter().any(|option| option == name));
    let unknown = unknown.filter(|name| !settings().any(|setting| setting.variable() == **name));
    let similar = unknown.filter_map(|name| Some((name, most_similar(name, options.iter().cloned(), SIMILARITY_MIN)?)));
    similar.map(|(name, similar)| format!("{name} is not a setting; is {similar} meant?")).collect()
}

/// Whether Kubernetes sets this variable. For a service called `meridian` it gives every container
/// `MERIDIAN_SERVICE_HOST=10.0.0.11`, `MERIDIAN_PORT=tcp://10.0.0.11:7170`, `MERIDIAN_PORT_7170_TCP_ADDR=10.0.0.11` and
/// more; for `meridian-http` the same with `MERIDIAN_HTTP_`.
fn is_set_by_kubernetes(variable: &str, value: &str) -> bool {
    let is_about_port = variable.split("_PORT_").skip(1).any(|rest| {
        let protocol = rest.trim_start_matches(|c: char| c.is_ascii_digit());
        protocol.len() < rest.len() && ["_TCP", "_UDP", "_SCTP"].iter().any(|known| protocol.starts_with(known))
    });
    let is_about_service = variable.ends_with("_SERVICE_HOST") || format!("{variable}_").contains("_SERVICE_PORT_");
    is_about_port || is_about_service || (variable.ends_with("_PORT") && value.contains("://"))
}

/// Least similarity, from 0 to 1, at which one name is suggested for another.
const SIMILARITY_MIN: f64 = 0.5;

/// The known name that is most similar to `name` in any letter case.
fn most_similar(name: &str, known: impl Iterator<Item = String>, similarity_min: f64) -> Option<String> {
    let plain = |name: &str| name.trim_start_matches(VARIABLE_PREFIX).to_lowercase();
    let name = plain(name);
    let similarity = |known: &str| {
        // `MERIDIAN_DATA_DIR` is meant for `MERIDIAN_DATA`, although it is more like `MERIDIAN_TLS_DIR`.
        let is_longer = name.strip_prefix(known).is_some_and(|rest| rest.starts_with('_'));
        strsim::normalized_damerau_levenshtein(&name, known).max(if is_longer { 0.8 } else { 0.0 })
    };
    known
        .map(|known| (similarity(&plain(&known)), known))
        .filter(|(similarity, _)| *similarity >= similarity_min)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, known)| known)
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_node::config::{LogFormat, Storage};
    use std::collections::BTreeSet;

    fn layers(file: &str, variables: &[(&str, &str)], flags: &[(&str, &str)]) -> Layers {
        Layers {
            file: Some((PathBuf::from("node.toml"), file.to_owned())),
            variables: variables.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
            flags: flags.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
        }
    }

    #[test]
    fn flag_beats_variable_beats_file_beats_default() {
        let file =
            "zone = 'file'\nweight = 2\njoin = ['a:1', 'b:2']\n[limits]\nkey_bytes_max = '8KiB'\n[log]\nlevel = 'warn'";
        let variables = [("MERIDIAN_ZONE", "variable"), ("MERIDIAN_LOG_LEVEL", "error"), ("HOME", "/")];
        let (config, warnings) = resolve(&layers(file, &variables, &[("zone", "flag"), ("advertise", "c:1")])).unwrap();
        assert_eq!((config.zone.as_str(), config.log_level.as_str()), ("flag", "error"));
        assert_eq!((config.weight, config.limits.key_bytes_max), (2.0, 8192));
        assert_eq!(config.join, ["a:1", "b:2"]);
        assert_eq!(config.storage, NodeConfig::default().storage);
        assert!(warnings.is_empty());
    }

    #[test]
    fn all_errors_of_all_sources_come_at_once_with_the_most_similar_name() {
        let file = "zonne = 'a'\nweight = true\n[limits]\nkey_byte_max = 5\n[raft]\nheartbeat_ms = 'soon'";
        let errors = resolve(&layers(file, &[("MERIDIAN_STORAGE", "tape")], &[("listen", "here")])).unwrap_err();
        let text: Vec<String> = errors.iter().map(ToString::to_string).collect();
        let expected = [
            "limits.key_byte_max: there is no such setting; the nearest is `limits.key_bytes_max` (from node.toml)",
            "raft.heartbeat_ms: \"soon\" is not a duration such as 200ms, 5s, 2m, 1h or 30d (from node.toml)",
            "weight: \"true\" is not a number (from node.toml)",
            "zonne: there is no such setting; the nearest is `zone` (from node.toml)",
            "storage: \"tape\" is neither disk nor memory (from MERIDIAN_STORAGE)",
            "listen: \"here\" is not IP:port, e.g. 0.0.0.0:7170 (from the command line)",
        ];
        assert_eq!(text, expected);
    }

    #[test]
    fn values_that_are_not_allowed_are_reported_together_with_those_that_cannot_be_read() {
        let named = |file: &str| {
            let errors = resolve(&layers(file, &[], &[])).unwrap_err();
            errors.into_iter().map(|error| error.setting).collect::<Vec<_>>()
        };
        assert_eq!(named("listen = '0.0.0.0:7170'\nweight = 0\ninsecure = true"), ["advertise", "weight"]);
        assert_eq!(
            named("zonne = 'a'\nlisten = '0.0.0.0:7170'\nweight = 0\ninsecure = true"),
            ["zonne", "advertise", "weight"]
        );
        // 100 ms could be right for the heartbeat that was meant.
        assert_eq!(named("[raft]\nheartbeat_ms = 'soon'\nelection_min_ms = 100"), ["raft.heartbeat_ms"]);
    }

    #[test]
    fn a_file_that_is_not_toml_is_named_with_the_line() {
        let errors = resolve(&layers("zone = ", &[], &[])).unwrap_err();
        assert_eq!(errors[0].setting, "node.toml");
        assert!(errors[0].message.contains("line 1"), "{}", errors[0].message);
    }

    #[test]
    fn the_http_port_follows_the_listening_port() {
        let port = |file: &str| resolve(&layers(file, &[], &[])).unwrap().0.http.port();
        assert_eq!(port("listen = '127.0.0.1:9000'"), 9100);
        assert_eq!(port("listen = '127.0.0.1:65435'"), 65535);
        assert_eq!(port("listen = '127.0.0.1:65436'"), 65336, "there is no port 65536");
        assert_eq!(port("listen = '127.0.0.1:65535'"), 65435);
        assert_eq!(port("listen = '127.0.0.1:0'"), 0);
        assert_eq!(port("http = '127.0.0.1:1'"), 1);
    }

    #[test]
    fn lists_may_have_blanks_and_a_comma_at_the_end() {
        for text in ["a:1,b:2", " a:1, b:2,", "a:1 b:2", ",a:1,,\tb:2 ,\n"] {
            let join = |layers: &Layers| resolve(layers).unwrap().0.join;
            assert_eq!(join(&layers("", &[], &[("join", text)])), ["a:1", "b:2"], "{text:?}");
            assert_eq!(join(&layers("", &[("MERIDIAN_JOIN", text)], &[])), ["a:1", "b:2"], "{text:?}");
        }
        let (config, _) = resolve(&layers("join = ['a:1 ', ' b:2', '']", &[], &[])).unwrap();
        assert_eq!(config.join, ["a:1", "b:2"]);
    }

    #[test]
    fn joining_other_machines_with_a_loopback_address_is_a_warning() {
        let warnings = |flags: &[(&str, &str)]| resolve(&layers("", &[], flags)).unwrap().1;
        let found = warnings(&[("join", "127.0.0.1:7171,n2:7170")]);
        assert!(found.len() == 1 && found[0].contains("127.0.0.1:7170, and n2:7170"), "{found:?}");
        assert!(warnings(&[("join", "127.0.0.1:7171,localhost:7172,[::1]:7173")]).is_empty(), "one machine");
        assert!(warnings(&[("listen", "10.0.0.1:7170"), ("insecure", "true"), ("join", "n2:7170")]).is_empty());
        assert!(warnings(&[("advertise", "n1:7170"), ("join", "n2:7170")]).is_empty());
    }

    #[test]
    fn files_as_editors_on_windows_save_them_are_read() {
        let text = "# node\r\nzone = \"a\"\r\nstorage = \"Disk\"\r\n\r\n[log]\r\nformat = \"JSON\"\r\n";
        let (config, _) = resolve(&layers(text, &[], &[])).unwrap();
        assert_eq!((config.zone.as_str(), config.storage, config.log_format), ("a", Storage::Disk, LogFormat::Json));
        let errors = resolve(&layers("LISTEN = 'x'\n[Limits]\nKey_Bytes_Max = 1", &[], &[])).unwrap_err();
        let text: Vec<String> = errors.iter().map(ToString::to_string).collect();
        let expected = [
            "LISTEN: there is no such setting; the nearest is `listen` (from node.toml)",
            "Limits.Key_Bytes_Max: there is no such setting; the nearest is `limits.key_bytes_max` (from node.toml)",
        ];
        assert_eq!(text, expected);
    }

    #[test]
    fn an_unknown_variable_is_a_warning() {
        let variables = [
            ("MERIDIAN_LISTN", "x"),
            ("MERIDIAN_DATA_DIR", "/data"),
            ("MERIDIAN_ENDPOINT", "x"),
            ("MERIDIAN_PORT", "7170"),
            ("MERIDIAN_ENDPOINTS", "x"),
        ];
        let (_, warnings) = resolve(&layers("", &variables, &[])).unwrap();
        let expected = [
            "MERIDIAN_LISTN is not a setting; is MERIDIAN_LISTEN meant?",
            "MERIDIAN_DATA_DIR is not a setting; is MERIDIAN_DATA meant?",
            "MERIDIAN_ENDPOINT is not a setting; is MERIDIAN_ENDPOINTS meant?",
            "MERIDIAN_PORT is not a setting and is ignored",
        ];
        assert_eq!(warnings, expected);
    }

    /// The variables that Kubernetes sets for services called `meridian` and `meridian-http`, each with a named port.
    const SERVICE_LINKS: &[(&str, &str)] = &[
        ("MERIDIAN_SERVICE_HOST", "10.0.0.11"),
        ("MERIDIAN_SERVICE_PORT", "7170"),
        ("MERIDIAN_SERVICE_PORT_GRPC", "7170"),
        ("MERIDIAN_PORT", "tcp://10.0.0.11:7170"),
        ("MERIDIAN_PORT_7170_TCP", "tcp://10.0.0.11:7170"),
        ("MERIDIAN_PORT_7170_TCP_PROTO", "tcp"),
        ("MERIDIAN_PORT_7170_TCP_PORT", "7170"),
        ("MERIDIAN_PORT_7170_TCP_ADDR", "10.0.0.11"),
        ("MERIDIAN_HTTP_SERVICE_HOST", "10.0.0.12"),
        ("MERIDIAN_HTTP_SERVICE_PORT", "80"),
        ("MERIDIAN_HTTP_PORT", "tcp://10.0.0.12:80"),
        ("MERIDIAN_HTTP_PORT_80_TCP_ADDR", "10.0.0.12"),
    ];

    #[test]
    fn variables_that_kubernetes_sets_are_ignored_without_a_warning() {
        assert_eq!(resolve(&layers("", SERVICE_LINKS, &[])).unwrap(), (NodeConfig::default(), vec![]));
        let ours = settings().map(Setting::variable);
        let taken: Vec<String> =
            ours.filter(|variable| is_set_by_kubernetes(variable, "tcp://10.0.0.11:7170")).collect();
        assert!(taken.is_empty(), "Kubernetes may set {taken:?}");
        assert!(misspelt_options(&layers("", SERVICE_LINKS, &[]).variables).is_empty());
    }

    #[test]
    fn client_commands_warn_of_misspelt_options_and_ignore_settings_of_nodes() {
        let variables = [
            ("MERIDIAN_ENDPOINT", "x"),
            ("MERIDIAN_LISTEN", "x"),
            ("MERIDIAN_KEYSPACE_OLD", "x"),
            ("MERIDIAN_OUTPUT", "x"),
        ];
        let found = misspelt_options(&layers("", &variables, &[]).variables);
        assert_eq!(found, ["MERIDIAN_ENDPOINT is not a setting; is MERIDIAN_ENDPOINTS meant?"]);
    }

    #[test]
    fn an_empty_variable_counts_as_not_set_unless_the_setting_may_be_empty() {
        let variables = [("MERIDIAN_LISTEN", ""), ("MERIDIAN_LOG_LEVEL", ""), ("MERIDIAN_ZONE", "")];
        let (config, _) = resolve(&layers("zone = 'a'\nlisten = '127.0.0.1:9000'", &variables, &[])).unwrap();
        assert_eq!((config.zone.as_str(), config.listen.port()), ("", 9000));
    }

    #[test]
    fn every_setting_has_a_variable_of_its_own() {
        let variables: BTreeSet<String> = settings().map(Setting::variable).collect();
        assert_eq!(variables.len(), settings().count());
        let others = option_variables().into_iter().chain(OTHER_VARIABLES.iter().map(|name| (*name).to_owned()));
        let shared: Vec<String> = others.filter(|other| variables.contains(other)).collect();
        assert_eq!(shared, ["MERIDIAN_TLS_DIR", "MERIDIAN_TLS_NAME"], "they mean the same to nodes and to clients");
        assert!(option_variables().contains(&"MERIDIAN_ENDPOINTS".to_owned()));
    }
}
