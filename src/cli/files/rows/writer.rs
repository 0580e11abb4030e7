//! Writes rows in every form that `kv load` reads.

use super::{
    RecordFormat,
    cell::{key_cell, value_cell},
    head::is_sure_header,
};
use crate::{
    row_end::RowEnd,
    text::{JsonKey, KeyText, to_json, to_tsv},
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use meridian_proto::v1;
use meridian_server::etcd_key_value;
use serde::Serialize;
use serde_json::json;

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
}

impl RowWriter {
    /// A writer that has written nothing.
    #[must_use]
    pub const fn new(format: RecordFormat, keys: KeyText) -> Self {
        Self { format, keys, is_store: false, rows: 0, held: None }
    }

    /// The same for the store behind etcd's API. It writes the values that clients of etcd see.
    #[must_use]
    pub const fn of_store(format: RecordFormat, keys: KeyText) -> Self {
        Self { format, keys, is_store: true, rows: 0, held: None }
    }

    /// Whether the lines say when rows end.
    #[must_use]
    pub fn has_ends(&self) -> bool {
        self.format.has_ends() || self.is_store && self.format == RecordFormat::Etcd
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

    /// Takes a row, and returns the next line if one is complete.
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
            RecordFormat::Tsv => return Ok(Some(self.tsv(row))),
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
                let mut object = json!({ "key": BASE64.encode(key), "mod_revision": 1, "value": value() });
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
                json!({ "key": std::str::from_utf8(&key).map_err(no_text)?, "flags": 0, "value": value() }).to_string()
            }
        };
        Ok(if self.format == RecordFormat::Jsonl { Some(line) } else { self.held.replace(line).map(|held| held + ",") })
    }

    /// The lines after the last row.
    pub fn last_lines(self) -> impl Iterator<Item = String> {
        let last = match self.format {
            RecordFormat::Tsv | RecordFormat::Jsonl | RecordFormat::Csv => None,
            RecordFormat::Json | RecordFormat::Consul => Some("]".to_owned()),
            RecordFormat::Etcd => Some(format!(r#"],"count":{}}}"#, self.rows)),
        };
        self.held.into_iter().chain(last)
    }

    /// A first row that would be taken for a header or a byte-order mark begins with an escape.
    fn tsv(&self, row: &v1::Row) -> String {
        let line = format!("{}\t{}", self.keys.tsv(&row.key), to_tsv(&row.value));
        match line
            .chars()
            .next()
            .filter(|first| self.rows == 1 && (*first == '\u{feff}' || is_sure_header(line.as_bytes())))
        {
            Some(first) => line
                .bytes()
                .take(first.len_utf8())
                .map(|byte| format!("\\x{byte:02x}"))
                .chain([line[first.len_utf8()..].to_owned()])
                .collect(),
            None => line,
        }
    }
}
