//! The options `--at`, `--snapshot` and `--separate-moments`, which choose the moment that a command reads.

use super::row_end::{utc_ms, utc_text};
use clap::Args;
use meridian_client::Time;
use meridian_env::{Clock as _, SystemClock};
use meridian_node::config::units;
use meridian_proto::v1;
use std::time::Duration;

/// Versions have 19 digits. A smaller number is a mistake, such as a Unix time.
const VERSION_MIN: u64 = 1_000_000_000_000_000_000;
/// A number is taken for a Unix time if that would be at most 90 days ago, or a day ahead.
const UNIX_TIME_AGO_MS_MAX: u64 = 90 * 86_400_000;
const UNIX_TIME_AHEAD_MS_MAX: u64 = 86_400_000;
const FORMS: &str = "write -5m for five minutes ago, a time with its zone such as 2026-12-23T06:00:00Z, or a version";

/// The moment that a command reads.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct PastArgs {
    /// Read the rows as they were: -5m, a time such as 2026-12-23T06:00:00Z, or a version (see docs/use/history.md)
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time)]
    at: Option<Time>,
    /// Read all rows at one moment of this command, at any --consistency
    #[arg(long, conflicts_with = "at")]
    snapshot: bool,
}

impl PastArgs {
    /// Puts the moment into the options of a read.
    pub fn apply(self, read: &mut v1::ReadOptions) {
        read.at = self.at.map_or(0, Time::version);
        read.snapshot = self.snapshot;
        // A get of one row is one moment anyway, but it must have all acknowledged writes, too.
        if self.snapshot && read.consistency() != v1::Consistency::Lease {
            *read = v1::ReadOptions { snapshot: true, ..Default::default() };
        }
    }

    /// Makes the reads of a snapshot show the level `past`, which scripts know from earlier releases.
    pub fn label<'a>(self, reads: impl IntoIterator<Item = &'a mut v1::ReadInfo>) {
        for read in reads.into_iter().filter(|_| self.snapshot) {
            read.at = read.moment.max(1);
        }
    }
}

/// Whether a read of several partitions shows one moment.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct MomentArgs {
    /// Read each partition at a moment of its own; this is faster, but a row that moves can be missing or come twice
    #[arg(long, conflicts_with_all = ["at", "snapshot"])]
    separate_moments: bool,
}

impl MomentArgs {
    /// Puts the choice into the options of a read.
    pub const fn apply(self, read: &mut v1::ReadOptions) {
        read.separate_moments = self.separate_moments;
    }
}

/// Reads the value of `--at`.
pub(super) fn time(text: &str) -> Result<Time, String> {
    if let Ok(number) = text.trim().parse() {
        return version(number, SystemClock.wall_ms());
    }
    let time = match text.trim().strip_prefix('-') {
        Some(ago) => units::duration_ms(ago).ok().map(Duration::from_millis).map(Time::ago),
        None => utc_ms(text).map(Time::from_unix_ms),
    };
    time.ok_or_else(|| FORMS.to_owned())
}

/// Takes a number as a version, unless it is a Unix time of these days. In nanoseconds that has 19 digits, too, and would be
/// a version of more than two years ago.
fn version(number: u64, now_ms: u64) -> Result<Time, String> {
    let these_days = now_ms.saturating_sub(UNIX_TIME_AGO_MS_MAX)..=now_ms + UNIX_TIME_AHEAD_MS_MAX;
    let in_ms = [number.saturating_mul(1_000), number, number / 1_000, number / 1_000_000];
    match in_ms.into_iter().find(|ms| these_days.contains(ms)) {
        Some(ms) => Err(format!("this looks like a Unix time, not like a version; write it as {}", utc_text(ms))),
        None if number >= VERSION_MIN => Ok(Time::from_version(number)),
        None => Err(FORMS.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_never_guessed() {
        assert_eq!(time("1970-01-01T01:00:02+01:00").map(Time::unix_ms), Ok(2_000));
        assert_eq!(time("9885520441139789824").map(Time::version), Ok(9_885_520_441_139_789_824));
        assert!(time("-1d").unwrap() < time("-23h").unwrap());
        assert_eq!(time("-99999d").map(Time::version), Ok(1), "0 would read the present");
        for wrong in ["", "0", "5m", "-5", "1798171200", "2026-12-23T06:00:00", "yesterday"] {
            assert!(time(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_unix_time_is_no_version_in_any_unit() {
        let now_ms = 1_798_171_200_000;
        for number in [now_ms / 1_000, now_ms, now_ms * 1_000, now_ms * 1_000_000 + 7] {
            assert!(version(number, now_ms).unwrap_err().ends_with("2026-12-25T04:00:00.000Z"), "{number}");
        }
        for days_ago in [0, 1, 700] {
            let time = Time::from_unix_ms(now_ms - days_ago * 86_400_000);
            assert_eq!(version(time.version(), now_ms), Ok(time));
        }
    }
}
