//! The lines that `kv dump` writes by default: a key, a tab and a value, in which a backslash begins an escape.
//!
//! A row that expires has a third cell, `\expires=TIME` or `\lease=ID`. No value begins so, because these are no escapes.

use super::{
    Parsed,
    evidence::{CODES_ENOUGH, CellType, has_only_names},
    shown,
    split::Dialect,
    warning::RowWarning,
};
use crate::{
    row_end::RowEnd,
    text::{KeyText, from_tsv},
};
use bytes::Bytes;
use memchr::{memchr, memrchr};
use serde_json::Value;

pub(super) const EXPIRES: &str = "\t\\expires=";
pub(super) const LEASE: &str = "\t\\lease=";
/// The lines at which [`may_have_header`] looks.
pub(super) const FIRST_LINES: usize = CODES_ENOUGH + 1;

/// What the backslashes of a file mean.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Backslashes {
    Escapes,
    Text,
    /// The file is no dump, and nobody has said that it is TSV. So its author may not know of escapes.
    Unknown,
}

impl Backslashes {
    pub(super) fn decode(&mut self, cell: &[u8]) -> Result<Bytes, String> {
        if *self == Self::Unknown && memchr(b'\\', cell).is_some() {
            if from_tsv(cell).is_ok() {
                let advice = "add --raw if it is text, or --format tsv if it begins an escape such as \\n";
                return Err(format!("{} has a backslash; {advice}", shown(cell)));
            }
            *self = Self::Text;
        }
        if *self == Self::Escapes { from_tsv(cell) } else { Ok(Bytes::copy_from_slice(cell)) }
    }
}

/// Reads lines without a header, whose quotes are text.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tsv {
    pub(super) dialect: Dialect,
    pub(super) backslashes: Backslashes,
}

impl Tsv {
    /// Reads the row in a line, which is given without its line end. A blank line gives `None`.
    pub(super) fn parse(&mut self, keys: KeyText, line: &[u8]) -> Result<Option<Parsed>, String> {
        // Spreadsheets write rows of empty cells. A dump writes one tab for the empty key with an empty value.
        let separator = self.dialect.separator;
        if line.len() > 1 && line.iter().all(|byte| *byte == separator) || line.iter().all(|byte| *byte == b' ') {
            return Ok(None);
        }
        let reads_quotes = self.dialect.reads_quotes(line)?;
        assert!(!reads_quotes, "a file whose quotes may enclose cells is a table");

        let (line, end) = without_end(line)?;
        let at = memchr(separator, line).ok_or_else(|| self.no_separator(line))?;
        let key_text = &line[..at];
        let value_text = &line[at + 1..];
        let key = self.backslashes.decode(key_text).map_err(|error| format!("key {}: {error}", shown(key_text)))?;
        let key = keys.parse(&key).map_err(|error| error.to_string())?;
        let value = self.backslashes.decode(value_text);
        let value = value.map_err(|error| format!("the value of key {}: {error}", shown(key_text)))?;

        let further = memchr(separator, value_text).map(|_| RowWarning::FurtherColumn);
        let warning = key.is_empty().then_some(RowWarning::EmptyKey).or(further);
        Ok(Some(Parsed { key, value, end, warning }))
    }

    fn no_separator(&self, line: &[u8]) -> String {
        let line_text = shown(line);
        if self.dialect.separator != b'\t' {
            return format!("no `{}` between key and value in {line_text}", char::from(self.dialect.separator));
        }
        let other = [';', ',', '|'].into_iter().find(|other| line.contains(&(*other as u8)));
        let hint =
            other.map(|other| format!("; if `{other}` separates the columns, say --format csv --separator '{other}'"));
        format!("no tab between key and value in {line_text}{}", hint.unwrap_or_default())
    }
}

/// The key and the value of a line, and what its third cell says.
fn without_end(line: &[u8]) -> Result<(&[u8], RowEnd), String> {
    let (row, last) = line.split_at(memrchr(b'\t', line).unwrap_or(0));
    let field = |mark: &str| last.strip_prefix(mark.as_bytes()).map(String::from_utf8_lossy);
    match (field(EXPIRES), field(LEASE)) {
        (None, None) => Ok((line, RowEnd::Never)),
        (expires, lease) => Ok((row, RowEnd::of_json(&expires.into(), &Value::Null, &lease.into())?)),
    }
}

/// Whether `kv dump` may have written these lines: each has a key and a value, and the keys ascend.
pub(super) fn is_sorted_like_dump(lines: &[&[u8]]) -> bool {
    let key = |line: &&[u8]| match Vec::from_iter(without_end(line).ok()?.0.splitn(3, |byte| *byte == b'\t'))[..] {
        [key, _] => from_tsv(key).ok(),
        _ => None,
    };
    let keys = lines.iter().filter(|line| !line.is_empty()).map(key).collect::<Option<Vec<_>>>();
    let Some(keys) = keys else { return false };

    let numbers: Option<Vec<u64>> = keys.iter().map(|key| str::from_utf8(key).ok()?.parse().ok()).collect();
    keys.is_sorted_by(|a, b| a < b) || numbers.is_some_and(|all| all.is_sorted_by(|a, b| a < b))
}

/// Whether the first line of a sorted file may be a header: it has usual names, or two words above numbers. `kv dump` begins
/// such a line with an escape, which settles the doubt.
pub(super) fn may_have_header(lines: &[&[u8]]) -> bool {
    let cells = |line: &&[u8]| String::from_utf8_lossy(line).split('\t').map(|cell| cell.trim().to_owned()).collect();
    let rows: Vec<Vec<String>> = lines.iter().take(FIRST_LINES).map(cells).collect();
    let [first, below @ ..] = &rows[..] else { return false };

    let is_word = |cell: &String| CellType::of(cell) == CellType::Word && !cell.contains('\\');
    let has_number = |row: &&Vec<String>| row.get(1).is_some_and(|cell| CellType::of(cell) == CellType::Number);
    let is_capitalized = first.iter().all(|cell| cell.starts_with(char::is_uppercase));
    let numbers_min = if is_capitalized { 2 } else { CODES_ENOUGH };
    has_only_names(first) || first.iter().all(is_word) && below.iter().take_while(has_number).count() >= numbers_min
}
