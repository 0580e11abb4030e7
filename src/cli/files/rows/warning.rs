//! Notes about rows that are stored as their file has them, but that may be a mistake of the file.
//!
//! Each kind is printed once per file, for the first row that has it.

use super::Parsed;
use crate::text::{JSON_EXACT_MAX, KeyText};
use serde_json::Value;

/// What may be wrong with a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RowWarning {
    /// The key is a number that a spreadsheet has rounded.
    DamagedKey,
    /// The key is a whole number with `.0` behind it.
    KeyWithPoint,
    /// The key says that the row has the sums of a table.
    Sums,
    SpaceInKey,
    FewerCells,
    /// The row seems to have more than two columns.
    FurtherColumn,
    EmptyKey,
    /// The key is a large number, which a JSON tool may have rounded.
    RoundedKey,
    /// The key is a large number that cannot have been rounded. This prints nothing, and prevents a later
    /// [`Self::RoundedKey`]: a tool that rounds would have rounded this key, too.
    LargeKey,
}

impl RowWarning {
    /// Checks a numeric key of a JSON line.
    pub(super) fn of_json_number(key: &Value) -> Option<Self> {
        let number = key.as_u64().filter(|number| *number > JSON_EXACT_MAX)?;
        // A tool that rounds writes a number that a 64-bit float can hold, or its first 16 or 17 digits and then zeros.
        let float = number as f64;
        let is_rounded = float as u64 == number || float.to_string() == number.to_string();
        Some(if is_rounded { Self::RoundedKey } else { Self::LargeKey })
    }

    fn of_key(key: &[u8]) -> Option<Self> {
        let is_digits = |text: &[u8]| text.iter().all(u8::is_ascii_digit);
        match key {
            [b'1'..=b'9', b'E' | b'e', b'+', b'0'..=b'9', b'0'..=b'9'] => Some(Self::DamagedKey),
            [b'1'..=b'9', b'.' | b',', digits @ .., b'E' | b'e', b'+', b'0'..=b'9', b'0'..=b'9'] => {
                is_digits(digits).then_some(Self::DamagedKey)
            }
            [digits @ .., b'.', b'0'] => (digits.len() > 1 && is_digits(digits)).then_some(Self::KeyWithPoint),
            _ => None,
        }
    }

    /// What follows the key in the note.
    const fn message(self) -> Option<&'static str> {
        Some(match self {
            Self::DamagedKey => {
                "looks like a long number whose last digits a spreadsheet has lost; format the column as text, fill it \
                 again, and save the file again"
            }
            Self::KeyWithPoint => "is loaded with its `.0`, which a program may have added to a whole number",
            Self::Sums => "is loaded as a row; if it has the sums of the table, delete it",
            Self::SpaceInKey => "begins or ends with a space, which is loaded",
            Self::FewerCells => "has fewer cells than the table has columns; the missing ones are empty",
            Self::FurtherColumn => "has the rest of its line as its value; for a JSON object, say --format csv",
            Self::EmptyKey => "is empty, and is loaded",
            Self::RoundedKey => {
                "may have been rounded, as many JSON tools do to numbers above 2^53; write such keys as strings"
            }
            Self::LargeKey => return None,
        })
    }
}

/// The kinds that earlier rows of a file have had.
#[derive(Debug, Default)]
pub(super) struct RowWarnings(Vec<RowWarning>);

impl RowWarnings {
    /// The note to print for this row.
    pub(super) fn about(&mut self, row: &Parsed, keys: KeyText) -> Option<String> {
        let warning = RowWarning::of_key(&row.key).or(row.warning)?;
        let kind = if warning == RowWarning::LargeKey { RowWarning::RoundedKey } else { warning };
        if self.0.contains(&kind) {
            return None;
        }

        self.0.push(kind);
        Some(format!("key {} {}", keys.shown(&row.key), warning.message()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_that_floats_can_hold_may_have_been_rounded() {
        let of = |text: &str| RowWarning::of_json_number(&serde_json::from_str(text).unwrap());
        assert_eq!(of("9007199254740991"), None);
        assert_eq!(of("9007199254740993"), Some(RowWarning::LargeKey));
        assert_eq!(of("9007199254740992"), Some(RowWarning::RoundedKey));
        assert_eq!(of("9223372036854776000"), Some(RowWarning::RoundedKey), "as JavaScript prints 2^63");
    }
}
