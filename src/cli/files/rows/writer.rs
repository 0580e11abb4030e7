//! Writes rows in every form that `kv load` reads.

use super::{
    RecordFormat,
    cell::{key_cell, value_cell},
    tsv::{self, may_have_header},
};
use crate::{
    row_end::RowEnd,
    text::{JsonKey, KeyText, to_json, to_tsv},
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use meridian_proto::v1;
use meridian_server::etcd_key_value;
use serde::Serialize;
use serde_json::{Value, json};

/// The header of a CSV file. Only below exactly this header do `'` and `b64:` have a meaning.
pub(super) const CSV_COLUMNS: [&str; 4] = ["key", "value", "expires", "lease"];

#[derive(Serialize)]
struct Record {
    key: JsonKey,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_exact: Option<String>,
    value: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
}

/// Turns rows into the lines of a file.
#[derive(Debug)]
pub struct RowWriter {
    format: RecordFormat,
    keys: KeyText,
    /// Whether the rows are those of the store behind etcd's API. Their values begin with their revisions.
    is_store: bool,
    rows: u64,
    /// The last row of an array. It gets a comma if another follows.
    held: Option<String>,
    /// The first lines of TSV, until they show whether the first one needs an escape.
    first_lines: Vec<String>,
}

impl RowWriter {
    /// A writer that has written nothing.
    #[must_use]
    pub const fn new(format: RecordFormat, keys: KeyText) -> Self {
        Self { format, keys, is_store: false, rows: 0, held: None, first_lines: Vec::new() }
    }

    /// The same for the store behind etcd's API. It writes the values that clients of etcd see.
    #[must_use]
    pub const fn of_store(format: RecordFormat, keys: KeyText) -> Self {
        Self { format, keys, is_store: true, rows: 0, held: None, first_lines: Vec::new() }
    }

    /// The line before all rows.
    #[must_use]
    pub fn first_line(&self) -> Option<String> {
        match self.format {
            RecordFormat::Tsv | RecordFormat::Jsonl => None,
            RecordFormat::Csv => Some(CSV_COLUMNS.join(",")),
            RecordFormat::Json | RecordFormat::Consul => Some("[".to_owned()),
            // Reads of rows do not tell the revision of the store.
            RecordFormat::Etcd if self.is_store => Some(r#"{"header":{"revision":0},"kvs":["#.to_owned()),
            RecordFormat::Etcd => Some(r#"{"header":{"revision":1},"kvs":["#.to_owned()),
        }
    }

    /// Takes a row, and returns the next lines if they are complete.
    ///
    /// # Errors
    /// When the form cannot hold the key.
    pub fn line(&mut self, stored: &v1::Row) -> Result<Option<String>, String> {
        let of_etcd = self.is_store.then(|| etcd_key_value(&stored.key, &stored.value, stored.lease)).flatten();
        let decoded = of_etcd.as_ref().map(|found| v1::Row { value: found.value.clone(), ..stored.clone() });
        let row = decoded.as_ref().unwrap_or(stored);
        let (keys, end) = (self.keys, RowEnd::of(row));
        let key = if keys.is_integer() { keys.tsv(&row.key).into() } else { row.key.clone() };
        let value = || BASE64.encode(&row.value);
        self.rows += 1;
        let line = match self.format {
            RecordFormat::Tsv => return Ok(self.tsv(row)),
            RecordFormat::Csv => {
                let [expires, lease] = [end.expires(), end.lease()].map(Option::unwrap_or_default);
                return Ok(Some(format!("{},{},{expires},{lease}", key_cell(&key), value_cell(&row.value))));
            }
            RecordFormat::Jsonl | RecordFormat::Json => {
                let (key, key_exact, value) = (keys.json(&row.key), keys.json_exact(&row.key), to_json(&row.value));
                let record = Record { key, key_exact, value, expires: end.expires(), lease: end.lease() };
                serde_json::to_string(&record).expect("a record is plain data")
            }
            RecordFormat::Etcd => {
                let object = json!({ "key": BASE64.encode(key), "mod_revision": 1, "value": value() });
                let mut object = with_end(object, end);
                if let Some(found) = of_etcd {
                    object["create_revision"] = found.create_revision.into();
                    object["mod_revision"] = found.mod_revision.into();
                    object["version"] = found.version.into();
                    if found.lease != 0 {
                        object["lease"] = found.lease.into();
                    }
                }
                object.to_string()
            }
            RecordFormat::Consul => {
                let no_text = |_| format!("the key {} is not text, which Consul needs", keys.shown(&row.key));
                let key = std::str::from_utf8(&key).map_err(no_text)?;
                with_end(json!({ "key": key, "flags": 0, "value": value() }), end).to_string()
            }
        };
        Ok(if self.format == RecordFormat::Jsonl { Some(line) } else { self.held.replace(line).map(|held| held + ",") })
    }

    /// The lines after the last row.
    pub fn last_lines(mut self) -> impl Iterator<Item = String> {
        let last = match self.format {
            RecordFormat::Tsv => self.take_first_lines(),
            RecordFormat::Jsonl | RecordFormat::Csv => None,
            RecordFormat::Json | RecordFormat::Consul => Some("]".to_owned()),
            RecordFormat::Etcd => Some(format!(r#"],"count":{}}}"#, self.rows)),
        };
        self.held.into_iter().chain(last)
    }

    fn tsv(&mut self, row: &v1::Row) -> Option<String> {
        let mut line = format!("{}\t{}", self.keys.tsv(&row.key), to_tsv(&row.value));
        let end = RowEnd::of(row);
        line.extend(end.expires().map(|at| format!("{}{at}", tsv::EXPIRES)));
        line.extend(end.lease().map(|id| format!("{}{id}", tsv::LEASE)));
        if self.rows > tsv::FIRST_LINES as u64 {
            return Some(line);
        }

        self.first_lines.push(line);
        (self.first_lines.len() == tsv::FIRST_LINES).then(|| self.take_first_lines()).flatten()
    }

    /// A first row begins with an escape if it may be taken for a header, a cell in quotes or a byte-order mark.
    fn take_first_lines(&mut self) -> Option<String> {
        let lines = std::mem::take(&mut self.first_lines);
        let mut text = lines.join("\n");
        let first = text.chars().next()?;

        if matches!(first, '\u{feff}' | '"') || may_have_header(&Vec::from_iter(lines.iter().map(String::as_bytes))) {
            let escaped: String = text.bytes().take(first.len_utf8()).map(|byte| format!("\\x{byte:02x}")).collect();
            text.replace_range(..first.len_utf8(), &escaped);
        }
        Some(text)
    }
}

/// Adds the end of a row to an object for etcd or Consul.
fn with_end(mut object: Value, end: RowEnd) -> Value {
    match end {
        RowEnd::Never => {}
        RowEnd::At(_) => object["expires"] = end.expires().into(),
        RowEnd::WithLease(lease) => object["lease"] = lease.into(),
    }
    object
}
