//! The value of `--keep`. Other backup programs read `6m` or `6M` as months, and a backup that was removed is gone for good.

use meridian_node::config::units;

/// Reads how far back backups are kept, in milliseconds.
pub(crate) fn keep_ms(text: &str) -> Result<u64, String> {
    let ms = units::duration_ms(text)
        .map_err(|_| format!("write days, such as 30d for a month or 365d for a year, or hours; not {text:?}"))?;
    if ms == 0 {
        return Err("to keep all backups, leave out --keep".to_owned());
    }

    let before_m = text.trim().strip_suffix(['m', 'M']).and_then(|number| number.trim().parse::<f64>().ok());
    before_m.map_or(Ok(ms), |number| {
        Err(format!("that unit is ambiguous: write {}d for months, or {number}min for minutes", (number * 30.0).ceil()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lone_m_is_in_doubt() {
        for (text, minutes) in [("6min", 6), ("1H30M", 90), ("1D", 1_440)] {
            assert_eq!(keep_ms(text), Ok(minutes * 60_000), "{text}");
        }
        for (text, hint) in [("6m", "180d"), ("1.5M", "45d"), ("1y", "365d"), ("6mo", "30d"), ("0", "leave out")] {
            assert!(keep_ms(text).unwrap_err().contains(hint), "{text}");
        }
    }
}
