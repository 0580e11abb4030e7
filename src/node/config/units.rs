//! Durations and sizes as people write them: `200ms`, `1h30m`, `7d`, `64KiB`, `1.5GB`. Every flag, variable and setting is read
//! here.
//!
//! Units are understood in any letter case. A duration other than 0 needs its unit, because `5` could be seconds or
//! milliseconds. Only a name that says the unit allows a bare number: see [`milliseconds`] and [`seconds`].

/// The names of each unit, and its factor.
type Units = [(&'static str, u64)];

const DURATION_UNITS: &Units = &[
    ("ms msec", 1),
    ("s sec secs second seconds", 1_000),
    ("m min mins minute minutes", 60_000),
    ("h hour hours", 3_600_000),
    ("d day days", 86_400_000),
    ("w week weeks", 604_800_000),
];
/// `2G` is missing on purpose: it is binary in Docker, and decimal in Kubernetes.
const SIZE_UNITS: &Units = &[
    ("B", 1),
    ("KiB Ki", 1 << 10),
    ("MiB Mi", 1 << 20),
    ("GiB Gi", 1 << 30),
    ("TiB Ti", 1 << 40),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
];
/// The units that are written, from the smallest to the largest. Every release reads them.
const DURATION_UNITS_WRITTEN: &Units = &[("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000)];
const SIZE_UNITS_WRITTEN: &Units = &[("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)];

/// Milliseconds of a duration: numbers with units, from the largest unit to the smallest, or `0`.
///
/// # Errors
/// A message naming the text and the units.
pub fn duration_ms(text: &str) -> Result<u64, String> {
    sum_of_parts(unsigned(text)).ok_or_else(|| format!("{text:?} is not a duration such as 200ms, 5s, 2m, 1h or 30d"))
}

/// Milliseconds: a duration with a unit, or a bare number of milliseconds.
///
/// # Errors
/// A message naming the text and the units.
pub fn milliseconds(text: &str) -> Result<u64, String> {
    text.trim().parse().or_else(|_| duration_ms(text))
}

/// Whole seconds: a duration with a unit, or a bare number of seconds.
///
/// # Errors
/// A message naming the text and the units.
pub fn seconds(text: &str) -> Result<u64, String> {
    text.trim().parse().or_else(|_| match duration_ms(text)? {
        ms if ms.is_multiple_of(1_000) => Ok(ms / 1_000),
        _ => Err(format!("{text:?} is not a whole number of seconds")),
    })
}

/// Bytes: a bare number, or one with a unit. A part of a byte, as in `0.1KiB`, is left out.
///
/// # Errors
/// A message naming the text and the units.
pub fn bytes(text: &str) -> Result<u64, String> {
    let with_unit = || match first_part(unsigned(text), SIZE_UNITS)? {
        // 0 often stands for no limit, so nothing is rounded to it.
        (part, "") if part.is_exact || part.factor > 1 && part.amount > 0 => Some(part.amount),
        _ => None,
    };
    let size = text.trim().parse().ok().or_else(with_unit);
    size.ok_or_else(|| format!("{text:?} is not a size such as 4096, 64KiB, 16MiB or 2GB"))
}

/// Milliseconds as [`milliseconds`] reads them, in the largest unit that needs no fraction: 300000 is `5m`.
#[must_use]
pub fn milliseconds_text(ms: u64) -> String {
    in_largest_unit(ms, DURATION_UNITS_WRITTEN)
}

/// Bytes as [`bytes()`] reads them, in the largest unit that needs no fraction: 65536 is `64KiB`.
#[must_use]
pub fn bytes_text(bytes: u64) -> String {
    in_largest_unit(bytes, SIZE_UNITS_WRITTEN)
}

fn in_largest_unit(number: u64, units: &Units) -> String {
    let fits = |(_, factor): &&(&str, u64)| number > 0 && number.is_multiple_of(*factor);
    let unit = units.iter().rev().find(fits);
    unit.map_or_else(|| "0".to_owned(), |(name, factor)| format!("{}{name}", number / factor))
}

fn unsigned(text: &str) -> &str {
    text.trim().strip_prefix('+').unwrap_or_else(|| text.trim())
}

fn sum_of_parts(mut text: &str) -> Option<u64> {
    if text == "0" {
        return Some(0);
    }
    let (mut sum, mut last_factor) = (0_u64, u64::MAX);
    loop {
        let (part, rest) =
            first_part(text, DURATION_UNITS).filter(|(part, _)| part.is_exact && part.factor < last_factor)?;
        (sum, last_factor, text) = (sum.checked_add(part.amount)?, part.factor, rest);
        if text.is_empty() {
            return Some(sum);
        }
    }
}

/// A number with its unit.
struct Part {
    /// The number times the factor, rounded down.
    amount: u64,
    /// Whether nothing was lost by rounding.
    is_exact: bool,
    factor: u64,
}

/// Reads a number and its unit, and returns the text behind them.
fn first_part<'a>(text: &'a str, units: &Units) -> Option<(Part, &'a str)> {
    let split = |text: &'a str, belongs: fn(char) -> bool| {
        let rest = text.trim_start_matches(belongs);
        (&text[..text.len() - rest.len()], rest.trim_start())
    };
    let (number, rest) = split(text, |c| c.is_ascii_digit() || c == '.');
    let (unit, rest) = split(rest, char::is_alphabetic);
    let (_, factor) = *units.iter().find(|(names, _)| names.split(' ').any(|name| name.eq_ignore_ascii_case(unit)))?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let scaled = format!("{whole}{fraction}").parse::<u128>().ok()?.checked_mul(factor.into())?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    Some((Part { amount: (scaled / divisor).try_into().ok()?, is_exact: scaled.is_multiple_of(divisor), factor }, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        for (text, ms) in [
            ("200ms", 200),
            ("5S ", 5_000),
            ("2 m", 120_000),
            ("6M", 360_000),
            ("1h", 3_600_000),
            ("1d", 86_400_000),
            ("+2D", 172_800_000),
            ("2w", 1_209_600_000),
            ("1.5s", 1_500),
            ("1h30m", 5_400_000),
            ("1 day 3 min", 86_580_000),
            ("0", 0),
        ] {
            assert_eq!(duration_ms(text), Ok(ms), "{text}");
        }
        let too_long = ["99999999999999999999h", "18446744073709551615h", "1s18446744073709551615ms"];
        let unclear = ["5", "", "ms", ".s", "-1s", "1,5s", "1.2.3s", "0.5ms", "1h30", "1m1h", "1y", "1mo", "1 000s"];
        for bad in unclear.into_iter().chain(too_long) {
            assert!(duration_ms(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_bare_number_has_the_unit_of_its_name() {
        assert_eq!([" 150 ", "1s", "1d"].map(milliseconds), [Ok(150), Ok(1_000), Ok(86_400_000)]);
        assert_eq!(["150", "2m"].map(seconds), [Ok(150), Ok(120)]);
        assert!(seconds("1500ms").is_err());
    }

    #[test]
    fn numbers_are_written_in_the_largest_unit_that_fits() {
        assert_eq!([0, 150, 5_000, 90_000, 86_400_000].map(milliseconds_text), ["0", "150ms", "5s", "90s", "24h"]);
        assert_eq!([0, 100, 4_096, 64 << 20, 2 << 30].map(bytes_text), ["0", "100B", "4KiB", "64MiB", "2GiB"]);
    }

    #[test]
    fn sizes_with_an_i_are_binary_and_the_others_decimal() {
        for (text, size) in [
            ("4096", 4_096),
            ("7B", 7),
            ("64KiB", 65_536),
            ("1 MiB", 1 << 20),
            (" 64mib", 64 << 20),
            ("512Mi", 512 << 20),
            ("1.50 GiB", 3 << 29),
            ("1TiB", 1 << 40),
            ("0.1KiB", 102),
            ("64KB", 64_000),
            ("2GB", 2_000_000_000),
        ] {
            assert_eq!(bytes(text), Ok(size), "{text}");
        }
        for bad in ["", "x", "2G", "1.5", "1.5B", "0.0001KB", "-1KB", "1,5GB", "1GB1MB", "99999999TiB"] {
            assert!(bytes(bad).is_err(), "{bad}");
        }
    }
}
