//! Reads a line with a key, a separator and a value, in which a backslash begins an escape.

use super::{Parsed, fields::Dialect, shown, warning::RowWarning};
use crate::text::{KeyText, from_tsv};
use bytes::Bytes;
use meridian_base::words::counted;

/// How the lines are read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tsv {
    /// The character between key and value.
    pub(super) separator: u8,
    /// A backslash is read as it is, not as the start of an escape.
    pub(super) raw: bool,
    /// Fields may be in double quotes.
    pub(super) quoted: bool,
    /// The file has a header, so it is no dump. Empty cells at the end of a line mean nothing.
    pub(super) is_sheet: bool,
    /// The file is no dump, and nobody has said that it is TSV. So its author may not know of escapes.
    pub(super) is_guessed: bool,
}

impl Tsv {
    /// Reads the row in a line, which is given without its line end. A blank line gives `None`.
    pub(super) fn parse(self, keys: KeyText, line: &[u8]) -> Result<Option<Parsed>, String> {
        // Spreadsheets write rows of empty cells. A dump writes one tab for the empty key with an empty value.
        let has_no_cell =
            line.iter().all(|byte| *byte == self.separator) && (self.quoted || self.is_sheet || line.len() > 1);
        if has_no_cell || line.iter().all(|byte| *byte == b' ') {
            return Ok(None);
        }
        if !self.quoted {
            let end = memchr::memchr(self.separator, line).ok_or_else(|| self.no_separator(line))?;
            let empty =
                line[end + 1..].iter().rev().take_while(|byte| self.is_sheet && **byte == self.separator).count();
            return self.row(keys, &line[..end], &line[end + 1..line.len() - empty]).map(Some);
        }
        let fields = Dialect::of(self.separator).split(line)?;
        let [key, value, rest @ ..] = fields.as_slice() else { return Err(self.no_separator(line)) };
        if rest.iter().any(|field| !field.is_empty()) {
            let count = fields.len();
            return Err(format!(
                "{} instead of a key and a value; to load a table, say --format csv",
                counted(count, "column")
            ));
        }
        self.row(keys, key, value).map(Some)
    }

    fn row(self, keys: KeyText, key_text: &[u8], value_text: &[u8]) -> Result<Parsed, String> {
        let field = |text: &[u8]| if self.raw { Ok(Bytes::copy_from_slice(text)) } else { from_tsv(text) };
        let text = field(key_text).map_err(|error| format!("key {}: {error}", shown(key_text)))?;
        let value = field(value_text).map_err(|error| format!("the value of key {}: {error}", shown(key_text)))?;
        let key = keys.parse(&text).map_err(|error| error.to_string())?;
        let more_columns = !self.raw && !self.quoted && memchr::memchr(self.separator, value_text).is_some();
        let warning = self.warning(&text, &value).or_else(|| more_columns.then_some(RowWarning::FurtherColumn));
        let has_escapes = text.len() + value.len() < key_text.len() + value_text.len();
        let escapes = (self.is_guessed && has_escapes).then_some(RowWarning::Escapes);
        Ok(Parsed { key, value, warnings: warning.into_iter().chain(escapes).collect(), ..Parsed::default() })
    }

    /// Why a row may be a mistake. The escapes in `key` and `value` have been replaced.
    fn warning(self, key: &[u8], value: &[u8]) -> Option<RowWarning> {
        let is_quoted = |field: &[u8]| field.len() > 1 && field.starts_with(b"\"") && field.ends_with(b"\"");
        let has_doubled_quotes =
            || is_quoted(value) && value[1..value.len() - 1].windows(2).any(|pair| pair == b"\"\"");
        if key.is_empty() {
            Some(RowWarning::EmptyKey)
        } else if !self.quoted && (is_quoted(key) || self.is_guessed && is_quoted(value) || has_doubled_quotes()) {
            Some(RowWarning::Quoted)
        } else if self.raw && value.ends_with(b"\r") {
            Some(RowWarning::CarriageReturn)
        } else {
            None
        }
    }

    fn no_separator(self, line: &[u8]) -> String {
        let line_text = shown(line);
        if self.separator != b'\t' {
            return format!("no `{}` between key and value in {line_text}", char::from(self.separator));
        }
        if line.contains(&b'"') && !self.quoted {
            return format!(
                "no tab between key and value in {line_text}; if a spreadsheet wrote the file, add --quoted"
            );
        }
        let other = [';', ',', '|'].into_iter().find(|other| line.contains(&(*other as u8)));
        let hint =
            other.map(|other| format!("; if `{other}` separates the columns, say --format csv --separator '{other}'"));
        format!("no tab between key and value in {line_text}{}", hint.unwrap_or_default())
    }
}
