//! When rows end by themselves, as files, listings and messages say it. Pure.
//!
//! | a row | in JSON | in a table |
//! |---|---|---|
//! | stays until it is deleted | | |
//! | has a time to live | `"expires":"2026-12-23T08:46:40.123Z"` | `in 30 s` |
//! | is tied to a lease, as those of services and locks are | `"lease":"4711"` | `with its lease` |
//!
//! A row with a lease also has a time in the API. It only says when the leader first asks for the lease, so it is not
//! shown as the end of the row.
//!
//! Invariant: [`utc_ms`] reads every time that [`utc_text`] writes (property test).

use indicatif::HumanCount;
use meridian_proto::v1;
use serde_json::Value;

const DAY_MS: i64 = 86_400_000;
/// Days of 400 years, after which the calendar repeats.
const DAYS_OF_400_YEARS: i64 = 146_097;
/// Days from the first of March of the year 0 to the first of January 1970.
const DAYS_BEFORE_1970: i64 = 719_468;
/// The shape of a time without fraction and zone.
const DATE_TIME: &str = "0000-00-00T00:00:00";
/// A time in the form that messages recommend.
const EXAMPLE: &str = "2026-12-23T08:46:40Z";

/// When a row ends by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RowEnd {
    /// It stays until it is deleted.
    #[default]
    Never,
    /// At this time, in milliseconds since 1970.
    At(u64),
    /// When this lease ends.
    WithLease(u64),
}

impl RowEnd {
    /// The end of a row that the API has returned.
    #[must_use]
    pub const fn of(row: &v1::Row) -> Self {
        match row {
            v1::Row { lease: 0, expires: 0, .. } => Self::Never,
            v1::Row { lease: 0, expires, .. } => Self::At(*expires),
            v1::Row { lease, .. } => Self::WithLease(*lease),
        }
    }

    /// Reads the end from the fields of a JSON object, each of which can be null. `expires_unix_ms` is the same time as
    /// `expires`, as a number.
    ///
    /// # Errors
    /// A message that names the field and its value.
    pub fn of_json(expires: &Value, expires_unix_ms: &Value, lease: &Value) -> Result<Self, String> {
        let number = |value: &Value| value.as_u64().or_else(|| value.as_str()?.trim().parse().ok());
        match number(lease) {
            Some(0) => {}
            Some(lease) => return Ok(Self::WithLease(lease)),
            None if lease.is_null() => {}
            None => return Err(format!("the field `lease` is {lease}, which is not the number of a lease")),
        }
        match (expires, expires_unix_ms) {
            (Value::Null, Value::Null) => Ok(Self::Never),
            (Value::Null, ms) => number(ms).filter(|ms| *ms > 0).map(Self::At).ok_or_else(|| {
                format!("the field `expires_unix_ms` is {ms}, which is not a number of milliseconds since 1970")
            }),
            (expires, _) => {
                expires.as_str().and_then(utc_ms).map(Self::At).ok_or_else(|| {
                    format!("the field `expires` is {expires}, which is not a time such as \"{EXAMPLE}\"")
                })
            }
        }
    }

    /// The field `expires` of JSON objects.
    #[must_use]
    pub fn expires(self) -> Option<String> {
        if let Self::At(at_ms) = self { Some(utc_text(at_ms)) } else { None }
    }

    /// The field `lease` of JSON objects.
    #[must_use]
    pub fn lease(self) -> Option<String> {
        if let Self::WithLease(lease) = self { Some(lease.to_string()) } else { None }
    }

    /// For people: how much time is left. Empty if the row stays.
    #[must_use]
    pub fn left(self, now_ms: u64) -> String {
        let at_ms = match self {
            Self::Never => return String::new(),
            Self::WithLease(_) => return "with its lease".to_owned(),
            Self::At(at_ms) => at_ms,
        };
        let seconds = at_ms.saturating_sub(now_ms).div_ceil(1_000);
        match seconds {
            0 => "now".to_owned(),
            1..=120 => format!("in {seconds} s"),
            121..=7_200 => format!("in {} min", seconds.div_ceil(60)),
            7_201..=172_800 => format!("in {} h", seconds.div_ceil(3_600)),
            _ => format!("in {} days", seconds.div_ceil(86_400)),
        }
    }
}

/// Whether a JSON field of this name probably says when a row ends, although it is none that is read.
#[must_use]
pub fn seems_to_be_end(field: &str) -> bool {
    let name: String = field.to_lowercase().chars().filter(char::is_ascii_alphanumeric).collect();
    name.starts_with("ttl") || name.starts_with("expir") || ["pttl", "timetolive"].contains(&name.as_str())
}

/// What to do about such a field.
#[must_use]
pub fn advice_about(field: &str) -> String {
    format!(
        "the field `{field}` is not read: write the end of the row as \"expires\":\"{EXAMPLE}\", or remove the field if \
         the row is to stay"
    )
}

/// Counts the rows that end by themselves and are written in a form that cannot say so.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LostEnds(u64);

impl LostEnds {
    /// Adds the rows of a page.
    pub fn add(&mut self, rows: &[v1::Row]) {
        self.0 += rows.iter().filter(|row| RowEnd::of(row) != RowEnd::Never).count() as u64;
    }

    /// The note about them, if there are any. `better` is the option for a form that can hold the ends.
    #[must_use]
    pub fn note(self, better: &str) -> Option<String> {
        let rows = match self.0 {
            0 => return None,
            1 => "1 of these rows ends".to_owned(),
            rows => format!("{} of these rows end", HumanCount(rows)),
        };
        Some(format!(
            "note: {rows} by themselves, which this form cannot hold: after `kv load` they would stay; to keep the end of \
             each row, add {better}"
        ))
    }
}

/// A time in milliseconds since 1970 as text in UTC, by RFC 3339.
#[must_use]
pub fn utc_text(unix_ms: u64) -> String {
    let ms = i64::try_from(unix_ms).unwrap_or(i64::MAX);
    let (days, ms) = (ms / DAY_MS, ms % DAY_MS);
    let (year, month, day) = date_of(days);
    let (hour, minute, second) = (ms / 3_600_000, ms / 60_000 % 60, ms / 1_000 % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{:03}Z", ms % 1_000)
}

/// Reads a time by RFC 3339, in any time zone, in milliseconds since 1970. Times before 1970 are 0.
#[must_use]
pub fn utc_ms(text: &str) -> Option<u64> {
    let text = text.trim();
    let (local, ahead_minutes) = match text.strip_suffix(['Z', 'z']) {
        Some(local) => (local, 0),
        None => {
            let at = DATE_TIME.len() + text.get(DATE_TIME.len()..)?.find(['+', '-'])?;
            // Some programs write +0100 or +01.
            let zone = text[at + 1..].replace(':', "");
            let minutes = match zone.len() {
                2 => two_digits(&zone, 0, 23)? * 60,
                4 => two_digits(&zone, 0, 23)? * 60 + two_digits(&zone, 2, 59)?,
                _ => return None,
            };
            (&text[..at], if text.as_bytes()[at] == b'-' { -minutes } else { minutes })
        }
    };
    let (seconds, fraction) = local.split_once('.').unwrap_or((local, "0"));
    let has_shape = seconds.len() == DATE_TIME.len()
        && [(4, b'-'), (7, b'-'), (13, b':'), (16, b':')].iter().all(|(at, byte)| seconds.as_bytes()[*at] == *byte)
        && b"Tt ".contains(&seconds.as_bytes()[10])
        && !fraction.is_empty()
        && fraction.bytes().all(|byte| byte.is_ascii_digit());
    if !has_shape {
        return None;
    }
    let date @ (year, month, day) = (
        two_digits(seconds, 0, 99)? * 100 + two_digits(seconds, 2, 99)?,
        two_digits(seconds, 5, 12)?,
        two_digits(seconds, 8, 31)?,
    );
    let days = days_until(year, month, day);
    if date_of(days) != date {
        return None; // such as the 30th of February
    }
    // The second 60 is a leap second.
    let time = (two_digits(seconds, 11, 23)?, two_digits(seconds, 14, 59)?, two_digits(seconds, 17, 60)?);
    let minutes = time.0 * 60 + time.1 - ahead_minutes;
    let ms: i64 = format!("{fraction:0<3}")[..3].parse().ok()?;
    Some(u64::try_from(days * DAY_MS + minutes * 60_000 + time.2 * 1_000 + ms).unwrap_or(0))
}

/// The number in the two digits at this place, if it is not above `most`.
fn two_digits(text: &str, at: usize, most: i64) -> Option<i64> {
    let digits = text.get(at..at + 2).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()))?;
    digits.parse().ok().filter(|number| *number <= most)
}

/// Year, month and day, so many days after the first of January 1970. The years begin in March here, so that the leap day
/// is the last day of a year (Howard Hinnant, "chrono-Compatible Low-Level Date Algorithms").
fn date_of(days: i64) -> (i64, i64, i64) {
    let days = days + DAYS_BEFORE_1970;
    let (centuries, day) = (days.div_euclid(DAYS_OF_400_YEARS), days.rem_euclid(DAYS_OF_400_YEARS));
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let month = if month < 10 { month + 3 } else { month - 9 };
    (centuries * 400 + year + i64::from(month <= 2), month, day)
}

/// The reverse of [`date_of`].
fn days_until(year: i64, month: i64, day: i64) -> i64 {
    let year = year - i64::from(month <= 2);
    let (centuries, year) = (year.div_euclid(400), year.rem_euclid(400));
    let day = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    centuries * DAYS_OF_400_YEARS + year * 365 + year / 4 - year / 100 + day - DAYS_BEFORE_1970
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    proptest! {
        #[test]
        fn every_time_can_be_read_back(unix_ms in 0..253_402_300_800_000_u64) {
            prop_assert_eq!(utc_ms(&utc_text(unix_ms)), Some(unix_ms), "{}", utc_text(unix_ms));
        }

        #[test]
        fn any_text_can_be_read(text in "[0-9TZ:.+ äz-]{0,32}") {
            let _time_or_none = utc_ms(&text);
        }
    }

    #[test]
    fn times_are_in_utc() {
        assert_eq!(utc_text(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(utc_text(951_782_400_007), "2000-02-29T00:00:00.007Z");
        assert_eq!(utc_text(1_798_015_600_123), "2026-12-23T08:46:40.123Z");
        let noon = utc_ms("2026-12-23T12:00:00Z");
        for same in [
            "2026-12-23 12:00:00.000z",
            "2026-12-23T13:30:00+01:30",
            "2026-12-23T13:00:00+0100",
            "2026-12-22t23:00:00.0001-13",
        ] {
            assert_eq!(utc_ms(same), noon, "{same}");
        }
        assert_eq!(utc_ms("1969-12-31T00:00:00Z"), Some(0), "long ago");
        for wrong in [
            "",
            "Z",
            "soon",
            "2026-12-23",
            "2026-12-23T12:00:00",
            "2026-02-30T12:00:00Z",
            "2026-12-23T24:00:00Z",
            "2026-12-23T12:00:00.Z",
            "+026-12-23T12:00:00Z",
            "2026-12-23T12:00:00+25:00",
            "2026-12-23T12:00:00+01:00:00",
            "1798015600",
        ] {
            assert_eq!(utc_ms(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn the_fields_of_an_object_say_when_the_row_ends() {
        let of = |object: Value| RowEnd::of_json(&object["expires"], &object["expires_unix_ms"], &object["lease"]);
        assert_eq!(of(json!({})), Ok(RowEnd::Never));
        assert_eq!(of(json!({"expires": null, "lease": "0"})), Ok(RowEnd::Never));
        assert_eq!(of(json!({"expires": "1970-01-01T00:00:05Z"})), Ok(RowEnd::At(5_000)));
        assert_eq!(of(json!({"expires_unix_ms": 7})), Ok(RowEnd::At(7)), "as `kv get` prints it");
        assert_eq!(of(json!({"expires_unix_ms": 7, "lease": "9"})), Ok(RowEnd::WithLease(9)));
        for (wrong, field) in [
            (json!({"expires": 1_798_015_600}), "`expires`"),
            (json!({"expires": "tomorrow"}), "`expires`"),
            (json!({"expires_unix_ms": 0}), "`expires_unix_ms`"),
            (json!({"lease": "mine"}), "`lease`"),
        ] {
            assert!(of(wrong.clone()).unwrap_err().contains(field), "{wrong}");
        }
    }

    #[test]
    fn people_see_how_much_time_is_left() {
        let left = |seconds: u64| RowEnd::At(1_000_000 + 1_000 * seconds).left(1_000_000);
        assert_eq!([0, 1, 120, 121, 3_600].map(left), ["now", "in 1 s", "in 120 s", "in 3 min", "in 60 min"]);
        assert_eq!([86_400, 2_592_000].map(left), ["in 24 h", "in 30 days"]);
        assert_eq!(RowEnd::At(1).left(5_000), "now");
        assert_eq!(RowEnd::WithLease(7).left(0), "with its lease");
    }

    #[test]
    fn names_that_speak_of_an_end_are_recognised() {
        for name in ["ttl", "TTL_ms", "expire-at", "expiry", "Expiration", "pttl"] {
            assert!(seems_to_be_end(name), "{name}");
        }
        assert!(!seems_to_be_end("bottle") && !seems_to_be_end("experiment") && !seems_to_be_end("value"));
    }
}
