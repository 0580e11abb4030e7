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

use chrono::{DateTime, SecondsFormat, Utc};
use indicatif::HumanCount;
use meridian_base::words::counted;
use meridian_proto::v1;
use serde_json::Value;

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
            _ => format!("in {}", counted(seconds.div_ceil(86_400), "day")),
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
        "the field `{field}` is not read: write the row's expiry as \"expires\":\"{EXAMPLE}\", or remove the field if \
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
            1 => "1 of these rows has".to_owned(),
            rows => format!("{} of these rows have", HumanCount(rows)),
        };
        Some(format!(
            "note: {rows} a TTL, which this format cannot hold, so after `kv load` they would not expire; to keep \
             the TTLs, add {better}"
        ))
    }
}

/// A time in milliseconds since 1970 as text in UTC, by RFC 3339.
#[must_use]
pub fn utc_text(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
    time.unwrap_or(DateTime::<Utc>::MAX_UTC).to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Reads a time by RFC 3339, in any time zone, in milliseconds since 1970. Times before 1970 are 0.
#[must_use]
pub fn utc_ms(text: &str) -> Option<u64> {
    let text = text.trim();
    // Some programs write the zone as +0100 or +01.
    let text = match text.get(DATE_TIME.len()..)?.find(['+', '-']) {
        Some(sign) => {
            let (local, zone) = text.split_at(DATE_TIME.len() + sign + 1);
            let zone = zone.replace(':', "");
            let (hours, minutes) = zone.split_at_checked(2)?;
            format!("{local}{hours}:{}", if minutes.is_empty() { "00" } else { minutes })
        }
        None => text.to_owned(),
    };
    Some(u64::try_from(DateTime::parse_from_rfc3339(&text).ok()?.timestamp_millis()).unwrap_or(0))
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
