//! The types and limits of flags that take a duration or a size. [`units`] reads them all.

use meridian_node::config::units;
use std::time::Duration;

/// Longest run of `bench` and `drill`.
const RUN_SECONDS_MAX: u32 = 86_400;
/// Largest value that `bench` writes.
const BENCH_VALUE_BYTES_MAX: u32 = 1 << 20;

/// Reads the value of `--patience`.
pub(super) fn patience(text: &str) -> Result<Duration, String> {
    units::duration_ms(text).map(Duration::from_millis)
}

/// Reads the value of `--seconds`.
pub(super) fn run_seconds<T: From<u32>>(text: &str) -> Result<T, String> {
    let seconds = Some(seconds(text)?).filter(|seconds| (1..=RUN_SECONDS_MAX).contains(seconds));
    seconds.map(T::from).ok_or_else(|| "write a time from 1s to 1d".to_owned())
}

/// Reads the value of `--warmup`.
pub(super) fn seconds(text: &str) -> Result<u32, String> {
    units::seconds(text)?.try_into().map_err(|_| format!("{text:?} is too long"))
}

/// Reads the value of `--hours`.
pub(super) fn hours(text: &str) -> Result<f64, String> {
    text.parse().or_else(|_| units::duration_ms(text).map(|ms| ms as f64 / 3_600_000.0))
}

/// Reads the value of `--value-bytes`.
pub(super) fn value_bytes(text: &str) -> Result<u32, String> {
    let bytes = u32::try_from(units::bytes(text)?).ok().filter(|bytes| *bytes <= BENCH_VALUE_BYTES_MAX);
    bytes.ok_or_else(|| "at most 1MiB".to_owned())
}

#[cfg(test)]
mod tests {
    use crate::Cli;
    use clap::{Command, CommandFactory as _, Parser as _};

    fn parsed(line: &str) -> String {
        format!("{:?}", Cli::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{line}: {error}")))
    }

    /// The flags of a command and of those below it that take a duration and refuse this one.
    fn refusing(command: &Command, text: &'static str) -> Vec<String> {
        let takes_duration = |flag: &&clap::Arg| flag.get_value_names().is_some_and(|names| names == ["DURATION"]);
        let refuses = |flag: &&clap::Arg| {
            let alone = clap::Arg::new("value").value_parser(flag.get_value_parser().clone());
            Command::new("test").arg(alone).try_get_matches_from(["test", text]).is_err()
        };
        let own = command.get_arguments().filter(takes_duration).filter(refuses).map(|flag| flag.get_id().to_string());
        own.chain(command.get_subcommands().flat_map(|inner| refusing(inner, text))).collect()
    }

    #[test]
    fn every_flag_reads_every_form_of_a_duration() {
        for text in ["30s", "0.01d", "1m30s", "2 min"] {
            assert_eq!(refusing(&Cli::command(), text), [""; 0], "{text}");
        }
        assert_eq!(refusing(&Cli::command(), "1d"), ["deadline"], "its limit is an hour");
    }

    #[test]
    fn the_same_amount_can_be_written_in_several_units() {
        for (command, one, other) in [
            ("kv put k v --ttl", "1d", "24h"),
            ("keyspace quota k --bytes", "2GB", "2000000000"),
            ("dev --split-bytes", "1.5MiB", "1536KiB"),
            ("backup create dir --rate", "0.1GB/s", "100MB/s"),
            ("backup create dir --keep", "6MIN", "360s"),
            ("bench get --seconds", "2m", "120"),
            ("bench get --warmup", "5s", "5"),
            ("bench put --value-bytes", "1KiB", "1024"),
            ("drill --seconds", "10m", "600"),
            ("drill --hours", "90m", "1.5"),
        ] {
            assert_eq!(parsed(&format!("meridian {command} {one}")), parsed(&format!("meridian {command} {other}")));
        }
    }
}
