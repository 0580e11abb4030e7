//! The options `--at` and `--snapshot`, with which commands read the past.

use super::{failure::Failure, options::Options, remote::Remote, row_end::utc_ms};
use clap::Args;
use meridian_client::Time;
use meridian_node::config::units;
use meridian_proto::v1;
use std::time::Duration;

/// Versions have 19 digits. A smaller number is a mistake, such as a Unix time.
const VERSION_MIN: u64 = 1_000_000_000_000_000_000;

/// The moment that a command reads.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct PastArgs {
    /// Read the rows as they were: -5m, a time such as 2026-12-23T06:00:00Z, or a version (see docs/history.md)
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time)]
    at: Option<Time>,
    /// Read all rows as they are at one moment, when the command begins
    #[arg(long, conflicts_with = "at")]
    snapshot: bool,
}

impl PastArgs {
    /// Puts the moment into the options of a read.
    ///
    /// # Errors
    /// When the snapshot cannot be opened.
    pub async fn apply(self, read: &mut v1::ReadOptions, remote: &Remote, options: &Options) -> Result<(), Failure> {
        read.at = match self.snapshot {
            true => remote.snapshot(v1::SnapshotRequest { keyspaces: vec![options.keyspace.clone()] }).await?.at,
            false => self.at.map_or(0, Time::version),
        };
        Ok(())
    }
}

/// Reads the value of `--at`.
pub(super) fn time(text: &str) -> Result<Time, String> {
    let time = match text.trim().strip_prefix('-') {
        Some(ago) => duration_ms(ago).ok().map(Duration::from_millis).map(Time::ago),
        None => utc_ms(text).map(Time::from_unix_ms),
    };
    let version = || text.trim().parse().ok().filter(|version| *version >= VERSION_MIN).map(Time::from_version);
    time.or_else(version).ok_or_else(|| {
        "write -5m for five minutes ago, a time with its zone such as 2026-12-23T06:00:00Z, or a version".to_owned()
    })
}

/// Reads a duration that can also be given in days.
pub(super) fn duration_ms(text: &str) -> Result<u64, String> {
    let days = text.trim().strip_suffix(['d', 'D']).and_then(|days| days.parse::<u64>().ok()?.checked_mul(86_400_000));
    days.or_else(|| (text == "0").then_some(0)).map_or_else(|| units::duration_ms(text), Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_never_guessed() {
        assert_eq!(time("1970-01-01T01:00:02+01:00").map(Time::unix_ms), Ok(2_000));
        assert_eq!(time("1885520441139789824").map(Time::version), Ok(1_885_520_441_139_789_824));
        assert!(time("-1d").unwrap() < time("-23h").unwrap());
        assert_eq!(time("-99999d").map(Time::version), Ok(1), "0 would read the present");
        for wrong in ["", "0", "5m", "-5", "1798171200", "2026-12-23T06:00:00", "yesterday"] {
            assert!(time(wrong).is_err(), "{wrong}");
        }
    }
}
