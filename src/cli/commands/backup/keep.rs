//! The value of `--keep`. Other backup programs read `6m` or `6M` as months, and a backup that was removed is gone for good.

use crate::output::print_message;
use meridian_base::words::counted;
use meridian_node::config::units;
use std::str::FromStr;

/// How far back backups are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Keep {
    ms: u64,
    /// It was written as `6m`.
    may_mean_months: bool,
}

impl Keep {
    /// The time in milliseconds. Prints the warning about `6m`, so call it once, before anything is removed.
    pub(super) fn announce(self) -> u64 {
        if self.may_mean_months {
            let minutes = self.ms as f64 / 60_000.0;
            print_message(&format!(
                "warning: --keep {minutes}m means minutes, not months: backups older than {} are removed; {}",
                counted(minutes, "minute"),
                advice(minutes)
            ));
        }
        self.ms
    }
}

fn advice(number: f64) -> String {
    format!("write {}d for months, or {number}min for minutes", (number * 30.0).ceil())
}

impl FromStr for Keep {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let ms = units::duration_ms(text)
            .map_err(|_| format!("write days, such as 30d for a month or 365d for a year, or hours; not {text:?}"))?;
        let before = |unit| text.trim().strip_suffix(unit).and_then(|number| number.trim().parse::<f64>().ok());
        match before('M') {
            _ if ms == 0 => Err("to keep all backups, leave out --keep".to_owned()),
            Some(number) => Err(format!("M is ambiguous: {}", advice(number))),
            None => Ok(Self { ms, may_mean_months: before('m').is_some() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lone_m_is_in_doubt() {
        for (text, minutes, may_mean_months) in
            [("6m", 6, true), ("6min", 6, false), ("1H30M", 90, false), ("1D", 1_440, false)]
        {
            assert_eq!(text.parse(), Ok(Keep { ms: minutes * 60_000, may_mean_months }), "{text}");
        }
        for (text, hint) in [("6M", "180d"), ("1.5M", "45d"), ("1y", "365d"), ("6mo", "30d"), ("0", "leave out")] {
            assert!(text.parse::<Keep>().unwrap_err().contains(hint), "{text}");
        }
    }
}
