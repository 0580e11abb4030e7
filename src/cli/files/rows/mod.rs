//! Files of rows: what `kv load` reads and `kv dump` writes. Nothing here knows the cluster.
//!
//! | part | job |
//! |---|---|
//! | `start` | chooses the form of a file |
//! | `reader` | returns its rows with their lines |
//! | `head` | finds the separator, the comments and the titles of a table in its first lines |
//! | `evidence` | decides whether the first line of a table is a header |
//! | `split` | divides a line into its cells |
//! | `tsv`, `table`, `objects` | turn a line with escapes, the cells of a table, or a JSON value into a row |
//! | `document` | finds the values in JSON that is not divided into lines |
//! | `warning` | says which rows may be mistakes |
//! | `writer` | writes every form |
//! | `cell` | writes a cell of CSV so that it stays text in a spreadsheet |
//!
//! Invariants:
//! * [`RowReader`] reads every file of [`RowWriter`] byte for byte, with the ends of rows if the form has them (property test);
//! * the form of a file depends only on its beginning and the options, not on `--from-line`. So a load can be continued;
//! * a guess that may drop or change data is an error, which names the option that decides.

mod cell;
mod document;
mod evidence;
mod head;
mod objects;
mod reader;
mod split;
mod start;
mod table;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tests_of_guesses;
mod tsv;
mod warning;
mod writer;

pub use reader::RowReader;
pub use writer::RowWriter;

use crate::{row_end::RowEnd, text::visible};
use bytes::Bytes;
use clap::ValueEnum;
use encoding_rs::Encoding;
use std::path::Path;
use warning::RowWarning;

/// Most characters of a line that a message shows.
const SHOWN_CHARS_MAX: usize = 40;
/// The value of `--value-column` that stands for all columns.
const WHOLE_ROW: &str = "*";

/// Form of a file with rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum RecordFormat {
    /// Key, tab and value on each line, with the escapes \t \n \r \\ \xHH
    Tsv,
    /// A JSON object on each line
    Jsonl,
    /// A table as spreadsheets write it
    Csv,
    /// A JSON array of objects
    Json,
    /// As `etcdctl get -w json` prints it
    Etcd,
    /// As `consul kv export` prints it
    Consul,
}

impl RecordFormat {
    /// The form by extension, in any letter case.
    #[must_use]
    pub fn of_path(path: &Path) -> Option<Self> {
        match path.extension()?.to_str()?.to_ascii_lowercase().as_str() {
            "tsv" | "txt" => Some(Self::Tsv),
            "jsonl" | "ndjson" => Some(Self::Jsonl),
            "csv" => Some(Self::Csv),
            "json" => Some(Self::Json),
            _ => None,
        }
    }
}

/// What the user says about a file.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// The form that the user has named. It also allows the escapes of that form.
    pub format: Option<RecordFormat>,
    /// The form that the name of the file suggests. Without both, the content decides.
    pub by_extension: Option<RecordFormat>,
    /// The encoding of a file without a byte-order mark. `None`: UTF-8.
    pub encoding: Option<&'static Encoding>,
    /// Backslashes and quotes in TSV, and `b64:` in JSON, are text.
    pub raw: bool,
    /// TSV: fields may be in quotes.
    pub quoted: bool,
    /// The character between the columns.
    pub separator: Option<u8>,
    /// The line with the names of the columns. `Some(0)`: there is none.
    pub header: Option<u64>,
    /// Name or number of the column with the key.
    pub key_column: Option<String>,
    /// The same for the value.
    pub value_column: Option<String>,
    /// Rows that begin before this line are skipped.
    pub from_line: u64,
}

impl ReadOptions {
    const fn chooses_columns(&self) -> bool {
        self.key_column.is_some() || self.value_column.is_some()
    }
}

/// A row that was read.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Parsed {
    /// The key as it is stored.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// When the row ends by itself.
    pub end: RowEnd,
    /// Why the row may be a mistake.
    warning: Option<RowWarning>,
}

/// The result of reading some lines.
enum Step {
    Row(Parsed),
    /// The header of the table again.
    Header,
    Nothing,
    End,
}

/// What is wrong with a line of the file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LineError {
    /// Number of the line, from 1; 0 if the error concerns the whole file.
    pub line: u64,
    /// The cause.
    pub message: String,
}

/// The beginning of a line or a field, for messages.
fn shown(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(&text[..text.len().min(4 * SHOWN_CHARS_MAX)]);
    let short: String = text.chars().take(SHOWN_CHARS_MAX).collect();
    format!("`{}{}`", visible(&short), if short.len() < text.len() { "…" } else { "" })
}

/// The error about a column or a field beside `key` and `value`.
fn would_be_lost(what: &str, name: &str) -> String {
    let advice = "add --value-column '*' to store the whole row, or --value-column value to leave it out";
    format!("the {what} {} would be lost; {advice}", shown(name.as_bytes()))
}

/// The place of a name. Letter case and outer spaces count only if they tell two names apart.
fn place_of(names: &[impl AsRef<str>], wanted: &str) -> Option<usize> {
    let all = || names.iter().map(AsRef::as_ref);
    let is_similar = |name: &str| name.trim().to_lowercase() == wanted.trim().to_lowercase();
    all().position(|name| name == wanted).or_else(|| all().position(is_similar))
}

/// Says that a name is none of these.
fn not_among(what: &str, wanted: &str, names: &[impl AsRef<str>]) -> String {
    let listed: Vec<String> = names.iter().take(20).map(|name| shown(name.as_ref().as_bytes())).collect();
    let more = if names.len() > listed.len() { ", …" } else { "" };
    format!("there is no {what} {}, only: {}{more}", shown(wanted.as_bytes()), listed.join(", "))
}
