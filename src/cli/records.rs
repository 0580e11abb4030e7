//! Reads rows from the lines of a file, writes them as lines, and gathers them into batches. Pure; `kv load` and `kv
//! dump` use it.
//!
//! Invariants:
//! * [`RowForm::parse`] reads every line that [`write_line`] writes, byte for byte (property test). JSON lines also keep
//!   the end of each row; TSV cannot;
//! * a line that is accepted but may be a mistake has a [`RowWarning`];
//! * a batch never has two rows with the same key. The later row wins, as if the rows were written one by one.

use super::{
    row_end::{self, RowEnd},
    row_warning::RowWarning,
    text::{KeyText, from_json, from_tsv, to_json, to_tsv, visible},
};
use bytes::Bytes;
use clap::ValueEnum;
use meridian_proto::v1;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::Value;
use std::{borrow::Cow, collections::BTreeMap, path::Path};

/// Most rows of one batch.
pub const BATCH_ROWS_MAX: usize = 500;
/// Most bytes of keys and values in one batch. A single row may be larger.
pub const LOAD_BATCH_BYTES_MAX: usize = 512 << 10;
/// Most characters of a line that a message shows.
const SHOWN_CHARS_MAX: usize = 40;
/// Fields of a JSON line that say what the row is.
const FIELDS: [&str; 6] = ["key", "key_exact", "value", "expires", "expires_unix_ms", "lease"];
/// Fields that `kv scan` and `kv get` also print. A load has no use for them.
const FIELDS_OF_READS: [&str; 3] = ["version", "found", "read"];

/// Form of a file with rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum RecordFormat {
    /// Key, tab and value on each line, with the escapes \t \n \r \\ \xHH
    Tsv,
    /// A JSON object {"key":…,"value":…} on each line, with "expires":… if the row ends by itself
    Jsonl,
}

impl RecordFormat {
    /// The form by extension, in any letter case: `.tsv`, `.txt`, `.jsonl` or `.ndjson`. The path `-` is TSV.
    #[must_use]
    pub fn of_path(path: &Path) -> Option<Self> {
        if path.as_os_str() == "-" {
            return Some(Self::Tsv);
        }
        match path.extension()?.to_str()?.to_ascii_lowercase().as_str() {
            "tsv" | "txt" => Some(Self::Tsv),
            "jsonl" | "ndjson" => Some(Self::Jsonl),
            _ => None,
        }
    }
}

/// How the lines of a file are read.
#[derive(Clone, Copy, Debug)]
pub struct RowForm {
    /// TSV or JSON lines.
    pub format: RecordFormat,
    /// TSV: the character between key and value.
    pub separator: u8,
    /// TSV: a backslash is read as it is, not as the start of an escape.
    pub raw: bool,
    /// TSV: fields may be in double quotes. `""` is a quote within such a field.
    pub quoted: bool,
}

impl RowForm {
    /// The form in which `kv dump` writes.
    #[must_use]
    pub const fn dumped(format: RecordFormat) -> Self {
        Self { format, separator: b'\t', raw: false, quoted: false }
    }

    /// Reads the row in a line, which is given without its line end. A blank line gives `None`.
    ///
    /// # Errors
    /// A message that says what is wrong, and with which key.
    pub fn parse(&self, keys: KeyText, line: &[u8]) -> Result<Option<Parsed>, String> {
        match self.format {
            _ if line.iter().all(|byte| *byte == b' ') => Ok(None),
            RecordFormat::Jsonl if line.trim_ascii().is_empty() => Ok(None),
            RecordFormat::Jsonl => parse_json(keys, line).map(Some),
            RecordFormat::Tsv if self.quoted => {
                // Spreadsheets write rows of empty cells at the end of a sheet.
                if line.iter().all(|byte| *byte == self.separator) {
                    return Ok(None);
                }
                let fields = unquoted_fields(line, self.separator)?;
                let [key, value, rest @ ..] = fields.as_slice() else { return Err(self.no_separator(line)) };
                if rest.iter().any(|field| !field.is_empty()) {
                    let count = fields.len();
                    return Err(format!("{count} columns instead of a key and a value; remove the other columns"));
                }
                self.row(keys, key, value).map(Some)
            }
            RecordFormat::Tsv => {
                let end = memchr::memchr(self.separator, line).ok_or_else(|| self.no_separator(line))?;
                self.row(keys, &line[..end], &line[end + 1..]).map(Some)
            }
        }
    }

    /// Whether this text has an odd number of quotes, so that it opens a quoted field or closes one. A line break
    /// within quotes belongs to the field.
    #[must_use]
    pub fn toggles_quotes(&self, text: &[u8]) -> bool {
        self.quoted && memchr::memchr_iter(b'"', text).count() % 2 == 1
    }

    fn row(&self, keys: KeyText, key_text: &[u8], value_text: &[u8]) -> Result<Parsed, String> {
        let field = |text: &[u8]| if self.raw { Ok(Bytes::copy_from_slice(text)) } else { from_tsv(text) };
        let text = field(key_text).map_err(|error| format!("key {}: {error}", shown(key_text)))?;
        let value = field(value_text).map_err(|error| format!("the value of key {}: {error}", shown(key_text)))?;
        let key = keys.parse(&text).map_err(|error| error.to_string())?;
        let more_columns = !self.raw && !self.quoted && memchr::memchr(self.separator, value_text).is_some();
        let warning = self.warning(&text, &value).or_else(|| more_columns.then_some(RowWarning::FurtherColumn));
        Ok(Parsed { key, value, end: RowEnd::Never, warnings: warning.into_iter().collect() })
    }

    /// Why a row of a TSV file may be a mistake. The escapes in `key` and `value` have been replaced.
    fn warning(&self, key: &[u8], value: &[u8]) -> Option<RowWarning> {
        let is_quoted = |field: &[u8]| field.len() > 1 && field.starts_with(b"\"") && field.ends_with(b"\"");
        let is_named = |field: &[u8], name: &str| field.trim_ascii().eq_ignore_ascii_case(name.as_bytes());
        if key.is_empty() {
            Some(RowWarning::EmptyKey)
        } else if is_named(key, "key") && is_named(value, "value") {
            Some(RowWarning::ColumnNames)
        } else if !self.quoted && is_quoted(key) {
            Some(RowWarning::QuotedKey)
        } else if self.raw && value.ends_with(b"\r") {
            Some(RowWarning::CarriageReturn)
        } else if std::str::from_utf8(key).is_err() || std::str::from_utf8(value).is_err() {
            Some(RowWarning::NotUtf8)
        } else {
            None
        }
    }

    fn no_separator(&self, line: &[u8]) -> String {
        let line_text = shown(line);
        if self.separator != b'\t' {
            return format!("no `{}` between key and value in {line_text}", char::from(self.separator));
        }
        let other = [b';', b',', b'|'].into_iter().find(|other| line.contains(other));
        let hint = other.map(|other| {
            let other = char::from(other);
            format!(
                "; if `{other}` separates the columns, add --separator '{other}', and --quoted for a spreadsheet's file"
            )
        });
        format!("no tab between key and value in {line_text}{}", hint.unwrap_or_default())
    }
}

/// A row read from a line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Parsed {
    /// The key as it is stored.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// When the row ends by itself.
    pub end: RowEnd,
    /// Why the line may be a mistake.
    pub warnings: Vec<RowWarning>,
}

/// The beginning of a line or a field, for messages.
pub(super) fn shown(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(&text[..text.len().min(4 * SHOWN_CHARS_MAX)]);
    let short: String = text.chars().take(SHOWN_CHARS_MAX).collect();
    format!("`{}{}`", visible(&short), if short.len() < text.len() { "…" } else { "" })
}

/// The fields of a line. A field in double quotes may contain separators and line ends.
fn unquoted_fields(line: &[u8], separator: u8) -> Result<Vec<Cow<'_, [u8]>>, String> {
    let mut fields = Vec::new();
    let mut rest = line;
    loop {
        let Some(quoted) = rest.strip_prefix(b"\"") else {
            let end = memchr::memchr(separator, rest).unwrap_or(rest.len());
            fields.push(Cow::Borrowed(&rest[..end]));
            if end == rest.len() {
                return Ok(fields);
            }
            rest = &rest[end + 1..];
            continue;
        };
        let (mut field, mut tail) = (Vec::new(), quoted);
        loop {
            let end = memchr::memchr(b'"', tail).ok_or("a field begins with a quote that is never closed")?;
            field.extend_from_slice(&tail[..end]);
            tail = &tail[end + 1..];
            let Some(more) = tail.strip_prefix(b"\"") else { break };
            field.push(b'"');
            tail = more;
        }
        fields.push(Cow::Owned(field));
        match tail.split_first() {
            None => return Ok(fields),
            Some((byte, more)) if *byte == separator => rest = more,
            Some(_) => return Err(format!("something follows the closing quote: {}", shown(tail))),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    key: Value,
    value: String,
    /// The same key as text, see [`KeyText::json_exact`]. This field and those after it have defaults, so that the array
    /// `["key","value"]` is read as a row.
    #[serde(default)]
    key_exact: Value,
    #[serde(default)]
    expires: Value,
    #[serde(default)]
    expires_unix_ms: Value,
    #[serde(default)]
    lease: Value,
    /// One of [`FIELDS_OF_READS`], which every line of `kv scan` has.
    #[serde(default, rename = "version")]
    _version: IgnoredAny,
}

#[derive(Serialize)]
struct RecordOut {
    key: super::text::JsonKey,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_exact: Option<String>,
    value: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
}

fn parse_json(keys: KeyText, line: &[u8]) -> Result<Parsed, String> {
    let (record, mut warnings) = match serde_json::from_slice(line) {
        Ok(record) => (record, Vec::new()),
        Err(error) => parse_json_loosely(line, &error)?,
    };
    let (key, is_exact) = keys.parse_json(&record.key, &record.key_exact).map_err(|error| error.to_string())?;
    let value = from_json(&record.value).map_err(|error| format!("the value of key {}: {error}", record.key))?;
    let end = RowEnd::of_json(&record.expires, &record.expires_unix_ms, &record.lease)
        .map_err(|error| format!("key {}: {error}", record.key))?;
    if !is_exact {
        warnings.extend(RowWarning::of_json_number(&record.key));
    }
    Ok(Parsed { key, value, end, warnings })
}

/// Reads a record with further fields, or with field names in another letter case. `error` is what the strict parser
/// said.
fn parse_json_loosely(line: &[u8], error: &serde_json::Error) -> Result<(Record, Vec<RowWarning>), String> {
    let Ok(Value::Object(fields)) = serde_json::from_slice(line) else {
        let error = error.to_string().replace(" at line 1 column ", " at column ");
        return Err(format!("{error} in {}{}", shown(line), json_hint(line)));
    };
    let field = |name: &str| {
        let mut found = fields.iter().filter(|(found, _)| found.trim().eq_ignore_ascii_case(name));
        let first = found.next().map(|(_, value)| value.clone());
        if found.next().is_some() { Err(format!("the field `{name}` is there twice")) } else { Ok(first) }
    };
    let no_field = |name: &str| {
        let names: Vec<&str> = fields.keys().map(String::as_str).collect();
        format!("there is no field `{name}`, only: {}", names.join(", "))
    };
    let key = field("key")?.ok_or_else(|| no_field("key"))?;
    let value = match field("value")? {
        Some(Value::String(value)) => value,
        Some(other) => {
            return Err(format!("the value of key {key} is not a string but {}", shown(other.to_string().as_bytes())));
        }
        None => return Err(format!("key {key}: {}", no_field("value"))),
    };
    let mut warnings = Vec::new();
    let is_known = |name: &str| FIELDS.iter().chain(&FIELDS_OF_READS).any(|known| name.eq_ignore_ascii_case(known));
    for (name, content) in fields.iter().filter(|(name, _)| !is_known(name.trim())) {
        // Redis says with -1 that a row stays.
        if !row_end::seems_to_be_end(name) {
            warnings.push(RowWarning::OtherField(name.clone()));
        } else if !content.is_null() && content.as_i64() != Some(-1) {
            return Err(format!("key {key}: {}", row_end::advice_about(name)));
        }
    }
    let optional = |name: &str| Ok::<_, String>(field(name)?.unwrap_or_default());
    let record = Record {
        key,
        value,
        key_exact: optional("key_exact")?,
        expires: optional("expires")?,
        expires_unix_ms: optional("expires_unix_ms")?,
        lease: optional("lease")?,
        _version: IgnoredAny,
    };
    Ok((record, warnings))
}

/// Advice about common kinds of lines that are not JSON.
fn json_hint(line: &[u8]) -> &'static str {
    match line.trim_ascii() {
        [b'[', ..] => "; a JSON array becomes lines with: jq -c '.[]' FILE",
        [b'{', .., b','] => "; there must be no comma after the object",
        [b'/', b'/', ..] | [b'#', ..] | [b'`', b'`', b'`', ..] => "; remove the line, it is no row",
        _ if std::str::from_utf8(line).is_err() => "; the file is not in UTF-8; save it in UTF-8",
        [b'{', .., b'}'] => "",
        [b'{', ..] => "; each object must be whole on its line: jq -c . FILE",
        _ => "",
    }
}

/// Writes a row as a line, without the line end. TSV has no place for the end of the row.
#[must_use]
pub fn write_line(format: RecordFormat, keys: KeyText, row: &v1::Row) -> String {
    let v1::Row { key, value, .. } = row;
    match format {
        RecordFormat::Tsv => format!("{}\t{}", keys.tsv(key), to_tsv(value)),
        RecordFormat::Jsonl => {
            let end = RowEnd::of(row);
            let record = RecordOut {
                key: keys.json(key),
                key_exact: keys.json_exact(key),
                value: to_json(value),
                expires: end.expires(),
                lease: end.lease(),
            };
            serde_json::to_string(&record).expect("a record is plain data")
        }
    }
}

/// A row of a file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Row {
    /// The key as it is stored.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// When the row ends by itself, in milliseconds since 1970. `None`: it stays.
    pub expires: Option<u64>,
    /// Number of its line in the file, from 1.
    pub line: u64,
}

/// Rows for one request, each key once.
#[derive(Debug, Default)]
pub struct Batch {
    rows: BTreeMap<Bytes, Row>,
    bytes: usize,
}

impl Batch {
    /// Adds a row. It replaces an earlier row with the same key.
    pub fn push(&mut self, row: Row) {
        self.bytes += row.key.len() + row.value.len();
        if let Some(old) = self.rows.insert(row.key.clone(), row) {
            self.bytes -= old.key.len() + old.value.len();
        }
    }

    /// Whether the batch must be sent before a row of this many bytes may be added.
    #[must_use]
    pub fn is_full_for(&self, row_bytes: usize) -> bool {
        self.rows.len() >= BATCH_ROWS_MAX || (!self.rows.is_empty() && self.bytes + row_bytes > LOAD_BATCH_BYTES_MAX)
    }

    /// Whether there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The rows in key order.
    #[must_use]
    pub fn into_rows(self) -> Vec<Row> {
        self.rows.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::{KeyKind, integer_key};
    use proptest::prelude::*;

    const BYTES: KeyText = KeyText::new(KeyKind::Bytes);
    const INTEGERS: KeyText = KeyText::new(KeyKind::Integer { max: u64::MAX });
    const TSV: RowForm = RowForm::dumped(RecordFormat::Tsv);
    const JSONL: RowForm = RowForm::dumped(RecordFormat::Jsonl);
    const QUOTED: RowForm = RowForm { quoted: true, ..TSV };

    fn row(form: RowForm, keys: KeyText, line: &[u8]) -> (Bytes, Bytes) {
        let parsed = form.parse(keys, line).unwrap().unwrap();
        (parsed.key, parsed.value)
    }

    fn line_of(keys: KeyText, key: &Bytes) -> String {
        let row = v1::Row { key: key.clone(), value: "v".into(), ..Default::default() };
        write_line(RecordFormat::Jsonl, keys, &row)
    }

    proptest! {
        #[test]
        fn every_dumped_row_can_be_loaded(
            key in any::<Vec<u8>>(),
            value in any::<Vec<u8>>(),
            n in 0..u64::MAX,
            (expires, lease) in (0..9_999_999_999_999_u64, 0..3_u64),
        ) {
            for form in [TSV, JSONL] {
                for (keys, key) in [(BYTES, Bytes::from(key.clone())), (INTEGERS, integer_key(n))] {
                    let stored = v1::Row { key, value: value.clone().into(), version: 7, expires, lease };
                    let line = write_line(form.format, keys, &stored);
                    prop_assert!(!line.contains('\n'));
                    let parsed = form.parse(keys, line.as_bytes()).unwrap().unwrap();
                    let end = if form.format == RecordFormat::Tsv { RowEnd::Never } else { RowEnd::of(&stored) };
                    prop_assert_eq!((parsed.key, parsed.value, parsed.end), (stored.key, stored.value, end));
                }
            }
        }

        #[test]
        fn quoted_fields_bring_every_byte_back(key in any::<Vec<u8>>(), value in any::<Vec<u8>>()) {
            let doubled = |byte: &u8| vec![*byte; if *byte == b'"' { 2 } else { 1 }];
            let quoted = |field: &[u8]| [vec![b'"'], field.iter().flat_map(doubled).collect(), vec![b'"']].concat();
            let line = [quoted(&key), quoted(&value)].join(&b';');
            let form = RowForm { raw: true, separator: b';', ..QUOTED };
            prop_assert!(!form.toggles_quotes(&line));
            prop_assert_eq!(row(form, BYTES, &line), (Bytes::from(key), Bytes::from(value)));
        }
    }

    #[test]
    fn lines_that_are_not_rows_are_refused_with_the_cause() {
        let error = |form: RowForm, line: &str| form.parse(BYTES, line.as_bytes()).unwrap_err();
        for (form, line, cause) in [
            (TSV, "no tab", "no tab between key and value in `no tab`"),
            (TSV, "k;v", "--separator ';'"),
            (TSV, "k\tC:\\dir", "the value of key `k`: `\\dir` is not one of the escapes"),
            (TSV, "k\tC:\\dir", "--raw"),
            (QUOTED, "\"k\"x\tv", "closing quote: `x"),
            (QUOTED, "k\tv\tmore", "3 columns"),
            (JSONL, "{\"key\":\"k\"}", "no field `value`"),
            (JSONL, "{\"key\":\"k\",\"value\":5}", "the value of key \"k\" is not a string but `5`"),
            (JSONL, "{\"key\":5,\"value\":\"\"}", "not a string"),
            (JSONL, "[{\"key\":\"k\",\"value\":\"v\"}]", "jq -c '.[]'"),
            (JSONL, "{\"key\":\"k\",\"value\":\"v\"},", "no comma"),
            (JSONL, "{", "jq -c ."),
            (JSONL, "// rows", "remove the line"),
        ] {
            assert!(error(form, line).contains(cause), "{line}: {}", error(form, line));
        }
    }

    #[test]
    fn rows_that_may_be_mistakes_have_a_warning() {
        let raw = RowForm { raw: true, ..TSV };
        for (form, key, value, warning) in [
            (TSV, "apple", "red", None),
            (TSV, "Key ", "VALUE", Some(RowWarning::ColumnNames)),
            (TSV, "\"apple\"", "\"red\"", Some(RowWarning::QuotedKey)),
            (TSV, "apple", "\"red\"", None),
            (TSV, "", "", Some(RowWarning::EmptyKey)),
            (raw, "apple", "red\r", Some(RowWarning::CarriageReturn)),
        ] {
            assert_eq!(form.warning(key.as_bytes(), value.as_bytes()), warning, "{key:?}");
        }
        assert_eq!(TSV.warning(b"na\xEFve", b""), Some(RowWarning::NotUtf8));
    }

    #[test]
    fn blank_lines_are_no_rows() {
        for blank in ["", "   "] {
            assert_eq!(
                (TSV.parse(BYTES, blank.as_bytes()), JSONL.parse(BYTES, blank.as_bytes())),
                (Ok(None), Ok(None))
            );
        }
        assert_eq!(JSONL.parse(BYTES, b" \t\r"), Ok(None));
        assert_eq!(QUOTED.parse(BYTES, b"\t\t"), Ok(None), "cells of a spreadsheet without anything in them");
        assert_eq!(row(TSV, BYTES, b"\t"), (Bytes::new(), Bytes::new()), "a dump writes the empty key so");
    }

    #[test]
    fn options_change_how_separators_quotes_and_backslashes_are_read() {
        let raw = RowForm { raw: true, ..TSV };
        assert_eq!(row(raw, BYTES, b"k\tC:\\dir\tx").1, "C:\\dir\tx");
        let semicolon = RowForm { separator: b';', ..TSV };
        assert_eq!(row(semicolon, BYTES, b"k;a;b"), ("k".into(), "a;b".into()));
        assert_eq!(row(TSV, BYTES, b"\"k\"\t\"v\"").0, "\"k\"", "as ever without --quoted");
        assert_eq!(row(QUOTED, BYTES, b"\"a\tb\"\tsays \"hi\"\t"), ("a\tb".into(), "says \"hi\"".into()));
        assert!(QUOTED.toggles_quotes(b"k\t\"first line") && !TSV.toggles_quotes(b"k\t\"first line"));
    }

    #[test]
    fn scans_in_json_can_be_loaded_and_names_may_be_in_capitals() {
        let line = br#"{"key":7,"value":"v","version":"12"}"#;
        assert_eq!(row(JSONL, INTEGERS, line), (integer_key(7), Bytes::from("v")));
        assert_eq!(row(JSONL, INTEGERS, br#"[7,"v"]"#), (integer_key(7), Bytes::from("v")));
        assert_eq!(row(JSONL, INTEGERS, br#"{"Key":"7","VALUE ":"v"}"#), (integer_key(7), Bytes::from("v")));
        assert!(JSONL.parse(BYTES, br#"{"Key":"a","KEY":"b","value":"v"}"#).unwrap_err().contains("twice"));
    }

    #[test]
    fn json_lines_say_when_rows_end() {
        let end = |line: &str| JSONL.parse(BYTES, line.as_bytes()).unwrap().unwrap().end;
        for (line, expected) in [
            (r#"{"key":"k","value":"v","expires":"1970-01-01T00:00:07Z"}"#, RowEnd::At(7_000)),
            (r#"{"key":"k","value":"v","version":"12","lease":"5"}"#, RowEnd::WithLease(5)),
            (r#"{"found":true,"key":"k","value":"v","version":"1","expires_unix_ms":9,"read":{}}"#, RowEnd::At(9)),
            (r#"{"Key":"k","Value":"v","EXPIRES ":"1970-01-01T00:00:07Z"}"#, RowEnd::At(7_000)),
            (r#"{"key":"k","value":"v","ttl":-1}"#, RowEnd::Never),
            (r#"["k","v"]"#, RowEnd::Never),
        ] {
            assert_eq!(end(line), expected, "{line}");
        }
        for (line, cause) in [
            (r#"{"key":"k","value":"v","ttl":30}"#, "key \"k\": the field `ttl` is not read"),
            (r#"{"key":"k","value":"v","expires":30}"#, "key \"k\": the field `expires` is 30"),
            (r#"["k","v",null,"soon"]"#, "`expires`"),
        ] {
            let error = JSONL.parse(BYTES, line.as_bytes()).unwrap_err();
            assert!(error.contains(cause), "{line}: {error}");
        }
    }

    #[test]
    fn fields_that_are_not_loaded_have_a_warning() {
        let warnings = |line: &str| JSONL.parse(BYTES, line.as_bytes()).unwrap().unwrap().warnings;
        assert_eq!(
            warnings(r#"{"key":"k","value":"v","colour":"red"}"#),
            [RowWarning::OtherField("colour".to_owned())]
        );
        assert!(warnings(r#"{"found":true,"key":"k","value":"v","version":"12","read":{"node":1}}"#).is_empty());
    }

    #[test]
    fn large_integer_keys_survive_tools_that_round_numbers() {
        let (large, rounded) = (9_007_199_254_740_993_u64, "9007199254740992");
        let line = line_of(INTEGERS, &integer_key(large));
        assert_eq!(line, r#"{"key":9007199254740993,"key_exact":"9007199254740993","value":"v"}"#);
        let by_jq = line.replacen("9007199254740993", rounded, 1);
        assert_eq!(row(JSONL, INTEGERS, by_jq.as_bytes()).0, integer_key(large));
        let exponent = line.replacen("9007199254740993", "9.007199254740992e15", 1);
        assert_eq!(row(JSONL, INTEGERS, exponent.as_bytes()).0, integer_key(large));
        let changed = line.replacen("9007199254740993", "5", 1);
        assert_eq!(row(JSONL, INTEGERS, changed.as_bytes()).0, integer_key(5), "the key was given another value");
        let small = line_of(INTEGERS, &integer_key((1 << 53) - 1));
        assert_eq!(small, r#"{"key":9007199254740991,"value":"v"}"#);
        let warnings = |line: String| JSONL.parse(INTEGERS, line.as_bytes()).unwrap().unwrap().warnings;
        assert!(warnings(by_jq).is_empty());
        assert_eq!(warnings(format!(r#"{{"key":{rounded},"value":"v"}}"#)), [RowWarning::RoundedKey]);
        assert_eq!(warnings(r#"{"key":9007199254740993,"value":"v"}"#.to_owned()), [RowWarning::LargeKey]);
    }

    #[test]
    fn formats_follow_the_extension() {
        let of = |path: &str| RecordFormat::of_path(Path::new(path));
        assert_eq!((of("a/b.tsv"), of("B.TSV")), (Some(RecordFormat::Tsv), Some(RecordFormat::Tsv)));
        assert_eq!(of("b.jsonl"), Some(RecordFormat::Jsonl));
        assert_eq!(of("-"), Some(RecordFormat::Tsv));
        assert_eq!(of("b.csv"), None);
        assert_eq!(of("tsv"), None);
    }

    fn push(batch: &mut Batch, key: impl Into<Bytes>, value: impl Into<Bytes>, line: u64) {
        batch.push(Row { key: key.into(), value: value.into(), line, expires: None });
    }

    #[test]
    fn the_later_row_of_a_key_wins_within_a_batch() {
        let mut batch = Batch::default();
        push(&mut batch, "k", "first", 1);
        push(&mut batch, "k", "second", 2);
        assert_eq!(batch.bytes, 1 + 6);
        assert_eq!(batch.into_rows(), [Row { key: "k".into(), value: "second".into(), line: 2, expires: None }]);
    }

    #[test]
    fn a_batch_is_bounded_in_rows_and_bytes() {
        let mut batch = Batch::default();
        assert!(!batch.is_full_for(usize::MAX), "one row always fits");
        push(&mut batch, "k", vec![0; LOAD_BATCH_BYTES_MAX - 1], 1);
        assert!(batch.is_full_for(1) && !batch.is_full_for(0));
        let mut batch = Batch::default();
        (0..BATCH_ROWS_MAX as u64).for_each(|n| push(&mut batch, integer_key(n), Bytes::new(), n));
        assert!(batch.is_full_for(0));
    }
}
