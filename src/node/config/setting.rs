//! Settings as data: a name, a description and a way to read and print the value.
//!
//! `define_settings!` turns the definition of a struct into the struct, its defaults and a list of [`Setting`]s. The
//! command line and the documents are made from that list, so they always show the names, defaults and units that the
//! node uses.
//!
//! The unit of a number comes from its name: `down_after_ms` takes `5m` or a number of milliseconds, `split_bytes`
//! takes `64MiB` or a number of bytes, `limits.batch_items_max` takes a number only.

use super::{LogFormat, NodeConfig, Storage, units};
use std::{collections::BTreeMap, net::SocketAddr, ops::RangeInclusive, path::PathBuf};

/// Prefix of the environment variables that Meridian reads.
pub const VARIABLE_PREFIX: &str = "MERIDIAN_";

/// One setting of a node.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// Name in the TOML file, with its table: `limits.key_bytes_max` is `key_bytes_max` in the table `[limits]`.
    pub name: &'static str,
    /// Flag of `meridian start` without its dashes. Empty if the setting has no flag: then `--set NAME=VALUE` sets it.
    pub flag: &'static str,
    /// What the help text shows as the value of the flag, for example `DURATION`.
    pub value_name: &'static str,
    /// The allowed numbers, as one range. Empty if the value is no whole number, if every number is allowed, or if the
    /// limits depend on other settings.
    pub(super) allowed: &'static [RangeInclusive<u64>],
    /// Lines of the description.
    pub(super) description: &'static [&'static str],
    /// The field that holds the value.
    pub(super) field: fn(&mut NodeConfig) -> &mut dyn SettingValue,
}

impl Setting {
    /// Whether the setting is on or off. Its flag then needs no value.
    #[must_use]
    pub fn is_switch(&self) -> bool {
        self.value_name == "true|false"
    }

    /// What the setting does, in one line.
    #[must_use]
    pub fn description(&self) -> String {
        self.description.iter().map(|line| line.trim()).collect::<Vec<_>>().join(" ")
    }

    /// Name of the environment variable: `limits.key_bytes_max` is `MERIDIAN_LIMITS_KEY_BYTES_MAX`.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("{VARIABLE_PREFIX}{}", self.name.replace('.', "_").to_uppercase())
    }

    /// The default value as people write it. Empty if there is none.
    #[must_use]
    pub fn default_text(&self) -> String {
        (self.field)(&mut NodeConfig::default()).to_text(Unit::of(self.name))
    }

    /// Reads the value from text and puts it into `config`.
    ///
    /// # Errors
    /// A message that says what is wrong with the text.
    pub fn set(&self, config: &mut NodeConfig, text: &str) -> Result<(), String> {
        (self.field)(config).set(text, Unit::of(self.name))
    }

    /// The smallest and the largest number that are allowed, such as `8B to 64KiB` or `10ms or more`. Empty if there is
    /// no such limit.
    #[must_use]
    pub fn limits_text(&self) -> String {
        let text = |number: u64| Unit::of(self.name).to_text(number);
        let range = |range: &RangeInclusive<u64>| match (*range.start(), *range.end()) {
            (min, u64::MAX) => format!("{} or more", text(min)),
            (min, max) => format!("{} to {}", text(min), text(max)),
        };
        self.allowed.iter().map(range).collect()
    }

    /// Checks the number in `config` against the limits.
    ///
    /// # Errors
    /// A message with the number and the limits.
    pub(super) fn check(&self, config: &mut NodeConfig) -> Result<(), String> {
        let value = (self.field)(config);
        if self.allowed.iter().all(|range| value.is_within(range)) {
            return Ok(());
        }
        Err(format!("{} is not allowed; it must be {}", value.to_text(Unit::of(self.name)), self.limits_text()))
    }
}

/// Defines a struct of settings, its `Default` and the list of its [`Setting`]s.
///
/// `in` takes a closure that finds the struct inside a [`NodeConfig`]. Each field has a description, its names for
/// users, and after `=` its default. `allowed` gives the smallest and the largest number. Reasons for a default are
/// plain comments, which users do not see.
macro_rules! define_settings {
    (
        $(#[doc = $about:literal])+
        #[derive($($derived:ident),+)]
        pub struct $Struct:ident in $place:expr;
        $(groups { $($(#[doc = $group_about:literal])+ $group:ident: $Group:ty,)+ })?
        const $LIST:ident = {
            $(
                $(#[doc = $description:literal])+
                #[setting(
                    $name:literal $(, flag = $flag:literal, value = $value_name:literal)? $(, allowed = $allowed:expr)?
                )]
                $field:ident: $type:ty = $default:expr,
            )+
        }
    ) => {
        $(#[doc = $about])+
        #[derive($($derived),+)]
        pub struct $Struct {
            $($(#[doc = $description])+ pub $field: $type,)+
            $($($(#[doc = $group_about])+ pub $group: $Group,)+)?
        }

        impl Default for $Struct {
            fn default() -> Self {
                Self { $($field: $default,)+ $($($group: <$Group>::default(),)+)? }
            }
        }

        const $LIST: &[Setting] = &[$(Setting {
            name: $name,
            flag: concat!("" $(, $flag)?),
            value_name: concat!("" $(, $value_name)?),
            allowed: &[$($allowed)?],
            description: &[$($description),+],
            field: |config| {
                const PLACE: fn(&mut NodeConfig) -> &mut $Struct = $place;
                &mut PLACE(config).$field
            },
        }),+];
    };
}
pub(super) use define_settings;

/// Unit of a number. It follows from the name of the setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    /// The number counts things.
    Count,
    /// `bytes` is a part of the name.
    Bytes,
    /// The name ends in `_ms`.
    Milliseconds,
}

impl Unit {
    fn of(name: &str) -> Self {
        if name.ends_with("_ms") {
            Self::Milliseconds
        } else if name.contains("bytes") {
            Self::Bytes
        } else {
            Self::Count
        }
    }

    fn parse(self, text: &str) -> Result<u64, String> {
        match self {
            Self::Count => text.trim().parse().map_err(|_| format!("{text:?} is not a whole number")),
            Self::Bytes => units::bytes(text),
            Self::Milliseconds => units::milliseconds(text),
        }
    }

    fn to_text(self, number: u64) -> String {
        match self {
            Self::Count => number.to_string(),
            Self::Bytes => units::bytes_text(number),
            Self::Milliseconds => units::milliseconds_text(number),
        }
    }
}

/// A value that people write as text, in a flag, a variable or a file.
pub trait SettingValue {
    /// Reads the value from text.
    ///
    /// # Errors
    /// A message that says what is wrong with the text. The value stays as it was.
    fn set(&mut self, text: &str, unit: Unit) -> Result<(), String>;

    /// The value as [`Self::set`] reads it.
    fn to_text(&self, unit: Unit) -> String;

    /// Whether the value is a number in this range, or no number at all.
    fn is_within(&self, _: &RangeInclusive<u64>) -> bool {
        true
    }
}

macro_rules! number_values {
    ($($number:ty)+) => { $(
        impl SettingValue for $number {
            fn set(&mut self, text: &str, unit: Unit) -> Result<(), String> {
                let number = unit.parse(text)?;
                *self = Self::try_from(number).map_err(|_| format!("{number} is too large"))?;
                Ok(())
            }

            fn to_text(&self, unit: Unit) -> String {
                unit.to_text(*self as u64)
            }

            fn is_within(&self, range: &RangeInclusive<u64>) -> bool {
                range.contains(&(*self as u64))
            }
        }
    )+ };
}
number_values!(u32 u64 usize);

/// A number that follows the machine or the cluster unless it is set. 0 stands for no limit, and is within every range.
/// [`NodeConfig::validate`] refuses it where there must be a limit.
impl SettingValue for Option<u64> {
    fn set(&mut self, text: &str, unit: Unit) -> Result<(), String> {
        *self = if text.trim().eq_ignore_ascii_case("auto") { None } else { Some(unit.parse(text)?) };
        Ok(())
    }

    fn to_text(&self, unit: Unit) -> String {
        self.map_or_else(|| "auto".to_owned(), |number| unit.to_text(number))
    }

    fn is_within(&self, range: &RangeInclusive<u64>) -> bool {
        self.is_none_or(|number| number == 0 || range.contains(&number))
    }
}

impl SettingValue for f64 {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), String> {
        *self = text.trim().parse().map_err(|_| format!("{text:?} is not a number"))?;
        Ok(())
    }

    fn to_text(&self, _: Unit) -> String {
        self.to_string()
    }
}

impl SettingValue for bool {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), String> {
        *self = text.trim().to_lowercase().parse().map_err(|_| format!("{text:?} is neither true nor false"))?;
        Ok(())
    }

    fn to_text(&self, _: Unit) -> String {
        self.to_string()
    }
}

impl SettingValue for String {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), String> {
        text.clone_into(self);
        Ok(())
    }

    fn to_text(&self, _: Unit) -> String {
        self.clone()
    }
}

/// An optional address. An empty text means that there is none.
impl SettingValue for Option<String> {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), String> {
        *self = Some(text.trim().to_owned()).filter(|text| !text.is_empty());
        Ok(())
    }

    fn to_text(&self, _: Unit) -> String {
        self.clone().unwrap_or_default()
    }
}

impl SettingValue for Vec<String> {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), String> {
        *self = list(text);
        Ok(())
    }

    fn to_text(&self, _: Unit) -> String {
        self.join(",")
    }
}

/// Pairs `ADDRESS=VIA`.
impl SettingValue for BTreeMap<String, String> {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), String> {
        let pair = |item: String| match item.split_once('=') {
            Some((address, via)) => Ok((address.to_owned(), via.to_owned())),
            None => Err(format!("{item:?} is not ADDRESS=VIA")),
        };
        *self = list(text).into_iter().map(pair).collect::<Result<_, _>>()?;
        Ok(())
    }

    fn to_text(&self, _: Unit) -> String {
        self.iter().map(|(address, via)| format!("{address}={via}")).collect::<Vec<_>>().join(",")
    }
}

impl SettingValue for PathBuf {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), String> {
        *self = Self::from(text);
        Ok(())
    }

    fn to_text(&self, _: Unit) -> String {
        self.display().to_string()
    }
}

/// An optional path. An empty text means that there is none.
impl SettingValue for Option<PathBuf> {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), String> {
        *self = Some(PathBuf::from(text)).filter(|path| !path.as_os_str().is_empty());
        Ok(())
    }

    fn to_text(&self, unit: Unit) -> String {
        self.as_ref().map(|path| path.to_text(unit)).unwrap_or_default()
    }
}

impl SettingValue for SocketAddr {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), String> {
        *self = text.trim().parse().map_err(|_| format!("{text:?} is not IP:port, e.g. 0.0.0.0:7170"))?;
        Ok(())
    }

    fn to_text(&self, _: Unit) -> String {
        self.to_string()
    }
}

impl SettingValue for Storage {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), String> {
        *self = match text.trim().to_lowercase().as_str() {
            "disk" => Self::Disk,
            "memory" => Self::Memory,
            _ => return Err(format!("{text:?} is neither disk nor memory")),
        };
        Ok(())
    }

    fn to_text(&self, _: Unit) -> String {
        self.to_string()
    }
}

impl SettingValue for LogFormat {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), String> {
        *self = match text.trim().to_lowercase().as_str() {
            "text" => Self::Text,
            "json" => Self::Json,
            _ => return Err(format!("{text:?} is neither text nor json")),
        };
        Ok(())
    }

    fn to_text(&self, _: Unit) -> String {
        self.to_string()
    }
}

/// The items of a list with commas, blanks or both between them. Empty items are left out, as after a comma at the end.
#[must_use]
pub fn list(text: &str) -> Vec<String> {
    let items = text.split(|c: char| c == ',' || c.is_whitespace());
    items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{bounds, settings};

    fn setting(name: &str) -> &'static Setting {
        settings().find(|setting| setting.name == name).unwrap()
    }

    #[test]
    fn every_default_is_read_back_from_its_text() {
        for setting in settings() {
            let mut config = NodeConfig::default();
            setting.set(&mut config, &setting.default_text()).unwrap();
            assert_eq!(config, NodeConfig::default(), "{}", setting.name);
        }
    }

    #[test]
    fn the_name_of_a_number_says_its_unit() {
        let units = ["raft.heartbeat_ms", "raft.snapshot_bytes_per_s", "limits.batch_items_max"].map(Unit::of);
        assert_eq!(units, [Unit::Milliseconds, Unit::Bytes, Unit::Count]);
        let mut config = NodeConfig::default();
        setting("down_after_ms").set(&mut config, "2m").unwrap();
        assert_eq!((config.down_after_ms, setting("down_after_ms").default_text().as_str()), (120_000, "5m"));
        assert!(setting("deadline_default_ms").set(&mut config, "2000h").unwrap_err().contains("too large"));
    }

    #[test]
    fn limits_are_written_with_units() {
        let text = |name| setting(name).limits_text();
        assert_eq!(text("limits.key_bytes_max"), "8B to 64KiB");
        assert_eq!(text("raft.heartbeat_ms"), "10ms or more");
        assert_eq!(text("listen"), "");
        let mut config = NodeConfig { split_bytes: Some(1), ..NodeConfig::default() };
        let error = setting("split_bytes").check(&mut config).unwrap_err();
        assert_eq!(error, "1B is not allowed; it must be 64KiB or more");
    }

    #[test]
    fn descriptions_name_the_limits_of_values_that_are_no_whole_numbers() {
        use meridian_placement::limits;
        let limits = [
            ("weight", f64::from(*limits::WEIGHT_MILLI.end()) / 1_000.0),
            ("name", bounds::NAME_BYTES_MAX as f64),
            ("zone", limits::LABEL_BYTES_MAX as f64),
        ];
        for (name, limit) in limits {
            assert!(setting(name).description().contains(&format!(" at most {limit}")), "{name}");
        }
    }
}
