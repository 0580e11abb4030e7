//! Warnings about rows that `kv load` accepts but that may be a mistake of the file.
//!
//! Each kind of warning is printed once per file, for the first row that has it. Each field that is not loaded is a
//! kind of its own.

use super::{Parsed, shown};
use crate::{
    files::key_hash::KeyHasher,
    text::{JSON_EXACT_MAX, KeyText},
};
use indicatif::HumanCount;
use serde_json::Value;
use std::{
    collections::{HashMap, HashSet},
    hash::BuildHasher as _,
    mem::{Discriminant, discriminant},
};

/// Most keys that are remembered, to find rows that replace each other. They take about 35 MB.
const KEYS_REMEMBERED_MAX: usize = 1_000_000;

/// Most fields that are named as not loaded.
const FIELDS_NAMED_MAX: usize = 20;

/// What may be wrong with a row. The row is loaded all the same.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum RowWarning {
    /// The key or the value is in quotes, which become a part of it.
    Quoted,
    /// The key is a number that a spreadsheet has rounded.
    DamagedKey,
    /// The key is a whole number with `.0` behind it.
    KeyWithPoint,
    /// The key says that the row has the sums of a table.
    Sums,
    /// The row has the same key as that in this line.
    Replaces(u64),
    /// The key begins or ends with a space.
    SpaceInKey,
    /// The row has fewer cells than the table has columns.
    FewerCells,
    /// The value is a list of objects, each of which may be meant as a row.
    ListAsValue,
    /// The row seems to have more than two columns.
    FurtherColumn,
    /// The key is empty.
    EmptyKey,
    /// The value ends in a carriage return.
    CarriageReturn,
    /// The key is a large number, which a JSON tool may have rounded.
    RoundedKey,
    /// The key is a large number that cannot have been rounded. This prints nothing, and prevents a later
    /// [`Self::RoundedKey`]: a tool that rounds would have rounded this key, too.
    LargeKey,
    /// The JSON object has a field of this name, which is not loaded.
    OtherField(String),
    /// The same for a column of a table.
    OtherColumn(String),
    /// Spaces behind a separator are not loaded.
    SpacesSkipped,
    /// Backslashes were read as escapes, in a file that is no dump.
    Escapes,
    /// A text that begins with `b64:` was decoded, in a file that is no dump.
    Base64,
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

    /// The message about the row with this key.
    fn message(&self, key: &str) -> Option<String> {
        Some(match self {
            Self::Quoted => {
                format!(
                    "the quotes are loaded as a part of key {key} or its value; if a spreadsheet wrote them, add --quoted"
                )
            }
            Self::DamagedKey => format!(
                "key {key} looks like a long number whose last digits a spreadsheet has lost; format the column as text, \
                 fill it again, and save the file again"
            ),
            Self::KeyWithPoint => {
                format!("key {key} is loaded with its `.0`, which a program may have added to a whole number")
            }
            Self::Sums => format!("key {key} is loaded as a row; if it has the sums of the table, delete it"),
            Self::Replaces(line) => format!("key {key} is in line {line}, too; the later row replaces the earlier one"),
            Self::SpaceInKey => format!("key {key} begins or ends with a space, which is loaded"),
            Self::FewerCells => {
                format!("key {key} has fewer cells than the table has columns; the missing ones are empty")
            }
            Self::ListAsValue => format!(
                "the list in field {key} is loaded as one value; if each of its objects is a row, load only the list: \
                 jq .FIELD FILE | meridian kv load -"
            ),
            Self::FurtherColumn => format!(
                "the value of key {key} contains a separator, because everything after the first one is the value; to \
                 load a table with more than two columns, say --format csv"
            ),
            Self::EmptyKey => "this row is loaded under the empty key".to_owned(),
            Self::CarriageReturn => {
                format!("the value of key {key} ends in a carriage return, which is loaded: other lines have none")
            }
            Self::RoundedKey => format!(
                "key {key} may have been rounded: many JSON tools do that to numbers above 2^53, and then several rows \
                 have one key; write such keys as strings"
            ),
            Self::LargeKey => return None,
            Self::OtherColumn(name) => format!(
                "the column {} of key {key} is not loaded; with --value-column '*', the value is the whole row",
                shown(name.as_bytes())
            ),
            Self::SpacesSkipped => {
                format!(
                    "the spaces behind the separators in the row of key {key} are not loaded; within quotes they would be"
                )
            }
            Self::Escapes => format!(
                "backslashes in key {key} or its value are read as escapes, such as \\n for a line break; if they stand for \
                 themselves, add --raw, or --format csv for a spreadsheet's file"
            ),
            Self::Base64 => format!("key {key} or its value begins with `b64:`, so its rest is decoded from base64"),
            Self::OtherField(name) => format!(
                "the field {} of key {key} is not loaded; with --value-column '*', the value is the whole object",
                shown(name.as_bytes())
            ),
        })
    }
}

/// What is known of the earlier rows of a file.
#[derive(Debug, Default)]
pub(super) struct RowWarnings {
    printed: HashSet<Discriminant<RowWarning>>,
    /// The fields and columns that were named as not loaded.
    named: HashSet<String>,
    has_seen_header: bool,
    /// The line of each key, by its hash.
    lines: HashMap<u64, u64, KeyHasher>,
    replaced: u64,
}

impl RowWarnings {
    /// The messages to print for this row.
    pub(super) fn about(&mut self, row: &Parsed, keys: KeyText, line: u64) -> Vec<String> {
        let hash = KeyHasher::default().hash_one(&row.key);
        let has_room = self.lines.len() < KEYS_REMEMBERED_MAX;
        let earlier = if has_room { self.lines.insert(hash, line) } else { self.lines.get(&hash).copied() };
        self.replaced += u64::from(earlier.is_some());
        let damaged = is_rounded(&row.key).then_some(RowWarning::DamagedKey);
        let whole =
            row.key.strip_suffix(b".0").filter(|digits| digits.len() > 1 && digits.iter().all(u8::is_ascii_digit));
        let own = [damaged, whole.map(|_| RowWarning::KeyWithPoint), earlier.map(RowWarning::Replaces)];
        if row.warnings.is_empty() && matches!(own, [None, None, None]) {
            return Vec::new();
        }
        let first_of_kind = |warning: &&RowWarning| match warning {
            RowWarning::OtherField(name) | RowWarning::OtherColumn(name) => {
                self.named.len() < FIELDS_NAMED_MAX && self.named.insert(name.clone())
            }
            RowWarning::LargeKey => self.printed.insert(discriminant(&RowWarning::RoundedKey)),
            other => self.printed.insert(discriminant(*other)),
        };
        let new = row.warnings.iter().chain(own.iter().flatten()).filter(first_of_kind);
        new.filter_map(|warning| warning.message(&keys.shown(&row.key))).collect()
    }

    /// The message to print for a row that equals the header.
    pub(super) fn about_header(&mut self) -> Option<String> {
        let is_first = !std::mem::replace(&mut self.has_seen_header, true);
        is_first.then(|| "this row equals the header, so it is not loaded; neither are later ones that do".to_owned())
    }

    /// The message to print after the last row.
    pub(super) fn summary(&self) -> Option<String> {
        (self.replaced > 1)
            .then(|| format!("{} rows have replaced earlier ones with the same key", HumanCount(self.replaced)))
    }
}

/// Whether a text is a number in the form `4,00638E+12`.
fn is_rounded(text: &[u8]) -> bool {
    let is_digits = |text: &[u8]| text.iter().all(u8::is_ascii_digit);
    match text {
        [b'1'..=b'9', fraction @ .., b'E' | b'e', b'+', b'0'..=b'9', b'0'..=b'9'] => match fraction {
            [b'.' | b',', digits @ ..] => is_digits(digits),
            other => other.is_empty(),
        },
        _ => false,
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
