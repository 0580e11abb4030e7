//! Turns a JSON value into a row. A value that is no string is stored as JSON text, with its numbers as they were written.

use super::{
    Parsed, ReadOptions, RecordFormat, WHOLE_ROW,
    document::{Shape, compact, fields, items},
    not_among, place_of, shown,
    warning::RowWarning,
};
use crate::{
    row_end::{self, RowEnd},
    text::{KeyText, from_json},
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

/// Fields that say what a row is, and those that `kv scan` and `kv get` also print.
const FIELDS: [&str; 9] =
    ["key", "value", "key_exact", "expires", "expires_unix_ms", "lease", "version", "found", "read"];
/// Fields that become the key if none is named, before the first one does.
const KEYS: [&str; 3] = ["key", "id", "_id"];

/// What the objects of a file are.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Objects {
    /// `{"key":…,"value":…}` or `[key, value]`.
    Rows,
    /// The same in base64, as etcd or Consul writes it.
    Encoded,
    /// Any objects. One field is the key. The value is another field, or the whole object.
    Table { key: String, value: Option<String>, is_chosen: bool },
}

/// The fields of an object, each with the text of its value.
struct Fields {
    names: Vec<String>,
    values: Vec<Vec<u8>>,
}

impl Fields {
    fn of(text: &[u8]) -> Result<Self, String> {
        check(text)?;
        let fields = match text.trim_ascii_start() {
            [b'[', ..] => items(text).map(|items| (1..).map(|at: u64| at.to_string()).zip(items).collect()),
            _ => fields(text),
        };
        let (names, values) =
            fields.map_err(|error| format!("{error}, so it has no key and value"))?.into_iter().unzip();
        Ok(Self { names, values })
    }

    fn get(&self, name: &str) -> Option<&[u8]> {
        place_of(&self.names, name).map(|at| &*self.values[at])
    }

    fn need(&self, name: &str) -> Result<&[u8], String> {
        self.get(name).ok_or_else(|| not_among("field", name, &self.names))
    }

    fn value(&self, name: &str) -> Value {
        self.get(name).and_then(|text| serde_json::from_slice(text).ok()).unwrap_or_default()
    }
}

impl Objects {
    /// Decides by the first values of a file.
    pub(super) fn of(sample: &[Vec<u8>], shape: Shape, options: &ReadOptions) -> Self {
        let sample: Vec<Fields> = sample.iter().filter_map(|text| Fields::of(text).ok()).collect();
        let names = sample.first().map_or(&[][..], |first| &first.names);
        let has = |name: &str| place_of(names, name).is_some();
        let is_consul = shape == Shape::Array && ["key", "flags", "value"].into_iter().all(has);
        let is_etcd = shape == Shape::Etcd || has("key") && has("mod_revision");
        let is_chosen = options.key_column.is_some() || options.value_column.is_some();
        match options.format {
            Some(RecordFormat::Etcd | RecordFormat::Consul) => return Self::Encoded,
            _ if is_chosen => {}
            _ if is_consul || is_etcd => return Self::Encoded,
            _ if has("key") && (has("value") || names.iter().all(|name| is_known(name))) => return Self::Rows,
            _ if names.len() < 2 || names == ["1", "2"] => return Self::Rows,
            _ => {}
        }
        let value = options.value_column.clone().filter(|name| name != WHOLE_ROW);
        let usual = KEYS.iter().filter_map(|name| place_of(names, name)).map(|at| &names[at]).chain(names);
        let first =
            usual.into_iter().find(|name| value.as_ref().is_none_or(|value| place_of(&[name], value).is_none()));
        let key = options.key_column.as_ref().or(first).cloned().unwrap_or_default();
        let is_pair = |one: &Fields| one.names.len() == 2 && names.iter().all(|name| one.get(name).is_some());
        let other = place_of(names, &key).filter(|_| sample.iter().all(is_pair)).map(|at| names[1 - at].clone());
        let is_chosen = options.value_column.is_some();
        Self::Table { key, value: if is_chosen { value } else { other }, is_chosen }
    }

    /// Says which fields are used, unless their names say so.
    pub(super) fn roles(&self) -> Option<String> {
        let Self::Table { key, value, .. } = self else { return None };
        let value = value
            .as_ref()
            .map_or_else(|| "the whole object".to_owned(), |name| format!("field {}", shown(name.as_bytes())));
        Some(format!("the key is field {}, and the value is {value}", shown(key.as_bytes())))
    }

    pub(super) fn parse(&self, keys: KeyText, text: &[u8]) -> Result<Parsed, String> {
        match self {
            Self::Rows => {
                serde_json::from_slice(text).ok().and_then(|row| plain(keys, row)).map_or_else(|| row(keys, text), Ok)
            }
            Self::Encoded => encoded(keys, &Fields::of(text)?),
            Self::Table { key, value, is_chosen } => {
                let fields = Fields::of(text)?;
                let parsed = with_key(keys, fields.need(key)?, &Value::Null)?;
                if value.is_some() && !is_chosen && fields.names.len() > 2 {
                    return Err(
                        "this object has more fields than the first ones; load all again with --value-column '*'"
                            .to_owned(),
                    );
                }
                let value = value.as_ref().map_or(Ok(text), |name| fields.need(name))?;
                Ok(Parsed { value: value_of(value)?, ..parsed })
            }
        }
    }
}

/// Reads a field of an object that maps keys to values.
pub(super) fn of_field(keys: KeyText, name: &str, value: &[u8]) -> Result<Parsed, String> {
    check(value)?;
    let mut parsed = with_key(keys, Value::from(name).to_string().as_bytes(), &Value::Null)?;
    parsed.value = value_of(value)?;
    parsed.warnings.extend(parsed.value.starts_with(b"[{").then_some(RowWarning::ListAsValue));
    Ok(parsed)
}

fn is_known(name: &str) -> bool {
    place_of(&FIELDS, name).is_some()
}

/// The usual line of a dump or a scan, which is read in one pass.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Plain {
    key: String,
    value: String,
    #[serde(default, rename = "version")]
    _version: IgnoredAny,
}

fn plain(keys: KeyText, row: Plain) -> Option<Parsed> {
    let key = keys.parse_json(&row.key.into(), &Value::Null).ok()?.0;
    Some(Parsed { key, value: from_json(&row.value).ok()?, ..Parsed::default() })
}

fn row(keys: KeyText, text: &[u8]) -> Result<Parsed, String> {
    let mut fields = Fields::of(text)?;
    if text.trim_ascii_start().starts_with(b"[") {
        fields.names.iter_mut().zip(FIELDS).for_each(|(name, known)| known.clone_into(name));
    }
    let mut known =
        FIELDS.iter().map(|name| (name, fields.names.iter().filter(|other| place_of(&[other], name).is_some())));
    if let Some((name, _)) = known.find(|(_, found)| found.clone().count() > 1) {
        return Err(format!("the field `{name}` is there twice"));
    }
    let key = fields.need("key")?;
    let of_key = |error: String| format!("key {}: {error}", shown(key).trim_matches('`'));
    let mut parsed = with_key(keys, key, &fields.value("key_exact"))?;
    parsed.value = match fields.need("value").map_err(of_key)? {
        b"null" => return Err(of_key("its value is null; write \"\" for an empty one".to_owned())),
        value => value_of(value).map_err(of_key)?,
    };
    let [expires, unix_ms, lease] = ["expires", "expires_unix_ms", "lease"].map(|name| fields.value(name));
    parsed.end = RowEnd::of_json(&expires, &unix_ms, &lease).map_err(of_key)?;
    for (name, content) in fields.names.iter().zip(&fields.values).filter(|(name, _)| !is_known(name)) {
        // Redis says with -1 that a row stays.
        if !row_end::seems_to_be_end(name) {
            parsed.warnings.push(RowWarning::OtherField(name.clone()));
        } else if content != b"null" && content != b"-1" {
            return Err(of_key(row_end::advice_about(name)));
        }
    }
    Ok(parsed)
}

/// Reads a row of etcd or Consul. Both leave out an empty value. Only Consul's keys are plain text.
fn encoded(keys: KeyText, fields: &Fields) -> Result<Parsed, String> {
    let text = |name: &str| fields.value(name).as_str().unwrap_or_default().to_owned();
    let decoded = |name: &str| {
        let no_base64 = |_| format!("the field `{name}` is no base64; if it is plain text, add --value-column value");
        BASE64.decode(text(name)).map_err(no_base64)
    };
    let is_consul = fields.get("flags").is_some();
    fields.need("key")?;
    let key = if is_consul { text("key").into_bytes() } else { decoded("key")? };
    let key = keys.parse(&key).map_err(|error| error.to_string())?;
    let is_leased = !text("session").is_empty() || fields.get("lease").is_some_and(|lease| lease != b"0");
    let end = if is_leased { RowEnd::WithLease(1) } else { RowEnd::Never };
    let flags = fields.get("flags").filter(|flags| *flags != b"0").map(|_| RowWarning::OtherField("flags".to_owned()));
    Ok(Parsed { key, value: decoded("value")?.into(), end, warnings: flags.into_iter().collect() })
}

/// A row with this key. In a keyspace of bytes, a number is its text.
fn with_key(keys: KeyText, text: &[u8], exact: &Value) -> Result<Parsed, String> {
    let key = match serde_json::from_slice(text) {
        Ok(Value::Number(_)) if !keys.is_integer() => String::from_utf8_lossy(text).into(),
        key => key.map_err(|error| format!("key {}: {error}", shown(text)))?,
    };
    let (stored, is_exact) = keys.parse_json(&key, exact).map_err(|error| error.to_string())?;
    let warnings = RowWarning::of_json_number(&key).filter(|_| !is_exact).into_iter().collect();
    Ok(Parsed { key: stored, warnings, ..Parsed::default() })
}

fn value_of(text: &[u8]) -> Result<Bytes, String> {
    if !text.starts_with(b"\"") {
        return Ok(compact(text).into());
    }
    let text: String = serde_json::from_slice(text).map_err(|error| format!("its value: {error}"))?;
    from_json(&text).map_err(|error| format!("its value: {error}"))
}

/// Checks that a text is JSON.
fn check(text: &[u8]) -> Result<(), String> {
    if std::str::from_utf8(text).is_err() {
        return Err(format!("{} is not in UTF-8; save the file in UTF-8", shown(text)));
    }
    let Err(error) = serde_json::from_slice::<IgnoredAny>(text) else { return Ok(()) };
    let hint = match text.trim_ascii() {
        [b'{', .., b','] => "; there must be no comma after the object",
        [b'/', b'/' | b'*', ..] | [b'#', ..] | [b'`', b'`', b'`', ..] => "; remove the line, it is no row",
        [b'{', .., b'}'] => "",
        [b'{', ..] => "; each object must be whole on its line: jq -c . FILE",
        _ => "",
    };
    let error = error.to_string();
    Err(format!("{} in {}{hint}", error.split(" at line ").next().unwrap_or_default(), shown(text)))
}
