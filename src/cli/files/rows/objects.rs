//! Turns a JSON value into a row. A value that is no string is stored as JSON text, with its numbers as they were written.

use super::{
    Parsed, ReadOptions, RecordFormat, WHOLE_ROW,
    document::{Found, Shape, about_json, compact, fields},
    not_among, place_of, shown,
    warning::RowWarning,
    would_be_lost,
};
use crate::{
    row_end::{self, RowEnd},
    text::{BASE64_PREFIX, JSON_EXACT_MAX, KeyText, from_json, to_json},
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use std::borrow::Cow;

/// Fields that say what a row is, and those that `kv scan` and `kv get` also print.
const FIELDS: [&str; 9] =
    ["key", "value", "key_exact", "expires", "expires_unix_ms", "lease", "version", "found", "read"];
/// Fields that become the key if none is named, before the first one does.
const KEYS: [&str; 3] = ["key", "id", "_id"];
/// The fields of a key in exports of etcd and of Consul, and the two with which `kv dump` says when a row ends.
const OF_ETCD: [&str; 7] = ["key", "value", "create_revision", "mod_revision", "version", "lease", "expires"];
const OF_CONSUL: [&str; 9] =
    ["key", "value", "flags", "session", "LockIndex", "CreateIndex", "ModifyIndex", "lease", "expires"];
/// MongoDB exports a key as an object with one of these fields.
const KEYS_OF_MONGODB: [&str; 4] = ["$oid", "$uuid", "$numberInt", "$numberLong"];
/// Most fields of an object, or items of a list, that is a row. Values within it may have any number.
const FIELDS_MAX: usize = 65_536;
/// Digits of the version of a row.
const VERSION_DIGITS: usize = 19;

/// How the values of a JSON file become rows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Objects {
    form: ObjectForm,
    /// Whether `b64:` is text outside of the fields `key` and `value`. `None`: its author may not know what it means.
    is_raw: Option<bool>,
    /// Whether the user has named the format. Then the fields of an export that Meridian lacks may be left out.
    is_named: bool,
}

/// What the objects of a file are.
#[derive(Clone, PartialEq, Eq, Debug)]
enum ObjectForm {
    /// `{"key":…,"value":…}` or `[key, value]`.
    Rows,
    /// The same in base64, as etcd or Consul writes it.
    Encoded,
    /// Any objects. One field is the key. The value is another field, or the whole object.
    Table { key: String, value: Option<String>, is_chosen: bool },
}

/// The fields of an object, each with the text of its value.
struct Fields<'a> {
    names: Vec<String>,
    values: Vec<&'a [u8]>,
}

impl<'a> Fields<'a> {
    fn of(text: &'a [u8]) -> Result<Self, String> {
        let hint = match text.trim_ascii() {
            [b'{', .., b','] => "; there must be no comma after the object",
            [b'/', b'/' | b'*', ..] | [b'#', ..] | [b'`', b'`', b'`', ..] => {
                "; remove the line, because it is not a row"
            }
            [b'{', .., b'}'] => "",
            [b'{', ..] => "; each object must be whole on its line: jq -c . FILE",
            _ => "",
        };
        let fields = fields(text, FIELDS_MAX).map_err(|error| about_json(&error, text) + hint)?;
        let (names, values) = fields.into_iter().unzip();
        Ok(Self { names, values })
    }

    fn get(&self, name: &str) -> Option<&[u8]> {
        place_of(&self.names, name).map(|at| self.values[at])
    }

    fn need(&self, name: &str) -> Result<&[u8], String> {
        self.get(name).ok_or_else(|| not_among("field", name, &self.names))
    }

    /// A field that should be a number or a string. Anything else becomes a text for the error about it.
    fn value(&self, name: &str) -> Value {
        let Some(text) = self.get(name) else { return Value::Null };
        let simple = (!is_nested(text)).then(|| serde_json::from_slice(text).ok());
        simple.flatten().unwrap_or_else(|| shown(text).trim_matches('`').into())
    }

    /// Whether these fields have the types of a key that etcd or Consul has exported. `number` is the one that tells them apart.
    fn is_exported_with(&self, number: &str) -> bool {
        let is_text = |text: &[u8]| text.starts_with(b"\"");
        // The JSON API of etcd has its numbers in strings.
        let is_number = |value: Value| value.is_u64() || number != "flags" && value.as_str().is_some_and(is_digits);
        self.get("key").is_some_and(is_text)
            && self.get("value").is_none_or(|value| is_text(value) || value == b"null")
            && is_number(self.value(number))
    }
}

impl ObjectForm {
    fn of(sample: &[Found], shape: Shape, options: &ReadOptions) -> Self {
        let mut sample = sample.iter().filter_map(|found| match found {
            Found::Row(text) => Fields::of(text).ok(),
            Found::Field(..) => None,
        });
        let first = sample.next();
        let names = first.as_ref().map_or(&[][..], |first| &first.names);
        let is_exported_with = |number| first.as_ref().is_some_and(|first| first.is_exported_with(number));
        let has = |name: &str| place_of(names, name).is_some();
        let is_consul = shape == Shape::Array && has("value") && is_exported_with("flags");
        let is_etcd = shape == Shape::Etcd || is_exported_with("mod_revision");
        match options.format {
            Some(RecordFormat::Etcd | RecordFormat::Consul) => return Self::Encoded,
            _ if options.chooses_columns() && !names.is_empty() || options.key_column.is_some() => {}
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
        let is_pair = |one: Fields<'_>| one.names.len() == 2 && names.iter().all(|name| one.get(name).is_some());
        let other =
            place_of(names, &key).filter(|_| names.len() == 2 && sample.all(is_pair)).map(|at| names[1 - at].clone());
        let is_chosen = options.value_column.is_some();
        Self::Table { key, value: if is_chosen { value } else { other }, is_chosen }
    }
}

impl Objects {
    /// Decides by the first values of a file.
    pub(super) fn of(sample: &[Found], shape: Shape, options: &ReadOptions) -> Self {
        let is_named = options.format.is_some();
        let names_own = options.value_column.as_deref() == Some("value");
        let is_raw = (options.raw || is_named || names_own).then_some(options.raw);
        Self { form: ObjectForm::of(sample, shape, options), is_raw, is_named }
    }

    /// Says which fields are used, unless their names say so.
    pub(super) fn roles(&self) -> Option<String> {
        let (key, value) = match &self.form {
            ObjectForm::Rows => return None,
            ObjectForm::Encoded => return Some("this export of etcd or Consul is decoded from base64".to_owned()),
            ObjectForm::Table { key, value, .. } => (key, value),
        };
        let value = value
            .as_ref()
            .map_or_else(|| "the whole object".to_owned(), |name| format!("field {}", shown(name.as_bytes())));
        Some(format!("the key is field {}, and the value is {value}", shown(key.as_bytes())))
    }

    pub(super) fn parse(&self, keys: KeyText, text: &[u8]) -> Result<Parsed, String> {
        match &self.form {
            ObjectForm::Rows => plain(keys, text).map_or_else(|| row(keys, text), Ok),
            ObjectForm::Encoded => encoded(keys, &Fields::of(text)?, self.is_named),
            ObjectForm::Table { key, value, is_chosen } => {
                let fields = Fields::of(text)?;
                let key = fields.need(key)?;
                if value.is_some() && !is_chosen && fields.names.len() > 2 {
                    return Err("this object has more fields than the first ones; add --value-column '*'".to_owned());
                }
                let value = value.as_ref().map_or(Ok(text), |name| fields.need(name))?;
                self.foreign(keys, key, value)
            }
        }
    }

    /// Reads a field of an object that maps keys to values.
    pub(super) fn parse_field(&self, keys: KeyText, name: &str, value: &[u8]) -> Result<Parsed, String> {
        self.foreign(keys, Value::from(name).to_string().as_bytes(), value)
    }

    /// A row of a file in a form that `kv dump` does not write.
    fn foreign(&self, keys: KeyText, key: &[u8], value: &[u8]) -> Result<Parsed, String> {
        let [key, value] = [key, value].map(|text| self.protected(text));
        Ok(Parsed { value: value_of(&value?)?, ..with_key(keys, &key?, &Value::Null)? })
    }

    /// A string with `b64:` as `kv dump` would write it.
    fn protected<'a>(&self, text: &'a [u8]) -> Result<Cow<'a, [u8]>, String> {
        let has_prefix = text.strip_prefix(b"\"").is_some_and(|text| text.starts_with(BASE64_PREFIX.as_bytes()));
        match self.is_raw {
            Some(true) if has_prefix => {
                let string: String = serde_json::from_slice(text).map_err(|error| cause_of(&error, text))?;
                Ok(Value::from(to_json(string.as_bytes())).to_string().into_bytes().into())
            }
            None if has_prefix => {
                Err(format!("{} may be base64; add --format json to decode it, or --raw if it is text", shown(text)))
            }
            _ => Ok(text.into()),
        }
    }
}

/// Refuses an object such as `{"total":2,"items":[{…},{…}]}`, whose rows may be its fields or the items of its only list.
pub(super) fn check_map(sample: &[Found]) -> Result<(), String> {
    let is_list = |value: &[u8]| value.strip_prefix(b"[").is_some_and(|items| is_nested(items.trim_ascii_start()));
    let mut lists = sample.iter().filter_map(|found| match found {
        Found::Field(name, value) if is_list(value) => Some(name),
        _ => None,
    });

    let (Some(name), None) = (lists.next(), lists.next()) else { return Ok(()) };
    Err(format!(
        "the list in field {} may be one value, or have the rows; add --raw, or load only the list: \
         jq .FIELD FILE | meridian kv load -",
        shown(name.as_bytes())
    ))
}

/// The note about a field beside the rows in an answer of etcd.
pub(super) fn about_field_of_etcd(name: &str, value: &[u8]) -> Option<String> {
    match name {
        "more" if value == b"true" => Some("etcd has more rows than this file: export them without --limit".to_owned()),
        "more" | "header" | "count" => None,
        name => {
            Some(format!("this is taken for an export of etcd, so its field {} is not loaded", shown(name.as_bytes())))
        }
    }
}

fn is_nested(text: &[u8]) -> bool {
    matches!(text, [b'[' | b'{', ..])
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_version(text: &str) -> bool {
    text.len() == VERSION_DIGITS && is_digits(text)
}

/// Whether a field with a known name has what `kv scan` or `kv get` prints there, or is loaded.
fn is_own(name: &str, fields: &Fields<'_>) -> bool {
    match place_of(&FIELDS, name).map(|at| FIELDS[at]) {
        Some("version") => fields.value(name).as_str().is_some_and(is_version),
        Some("found" | "read") => fields.get("found") == Some(b"true") && fields.get("read").is_some_and(is_nested),
        Some("key_exact") => fields.value("key").is_number() && is_large_number(&fields.value(name)),
        known => known.is_some(),
    }
}

fn is_large_number(value: &Value) -> bool {
    value.as_str().and_then(|text| text.parse().ok()).is_some_and(|number: u64| number > JSON_EXACT_MAX)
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
    version: Option<String>,
}

fn plain(keys: KeyText, text: &[u8]) -> Option<Parsed> {
    let row: Plain = serde_json::from_slice(text).ok().filter(|_| text.starts_with(b"{"))?;
    if !row.version.as_deref().is_none_or(is_version) {
        return None;
    }
    let key = keys.parse_json(&row.key.into(), &Value::Null).ok()?.0;
    Some(Parsed { key, value: from_json(&row.value).ok()?, ..Parsed::default() })
}

fn row(keys: KeyText, text: &[u8]) -> Result<Parsed, String> {
    let mut fields = Fields::of(text)?;
    if text.trim_ascii_start().starts_with(b"[") {
        // As in an object, a large key may have its digits behind the value.
        let named = if is_large_number(&fields.value("3")) { &FIELDS[..3] } else { &FIELDS[..2] };
        fields.names.iter_mut().zip(named.iter().copied()).for_each(|(name, known)| known.clone_into(name));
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
    for (name, content) in fields.names.iter().zip(&fields.values).filter(|(name, _)| !is_own(name, &fields)) {
        // Redis says with -1 that a row stays.
        match (row_end::seems_to_be_end(name), *content) {
            (_, b"null") | (true, b"-1") => {}
            (true, _) => return Err(of_key(row_end::advice_about(name))),
            (false, _) if text.starts_with(b"[") => {
                return Err(of_key("the list has more than two items; add --value-column '*' or 2".to_owned()));
            }
            (false, _) => return Err(of_key(would_be_lost("field", name))),
        }
    }
    Ok(parsed)
}

/// Reads a row of etcd or Consul. Both leave out an empty value. Only Consul's keys are plain text.
fn encoded(keys: KeyText, fields: &Fields<'_>, is_named: bool) -> Result<Parsed, String> {
    let wrong = |name: &str, what: &str| {
        format!(
            "the field `{name}` is no {what}; if the file is not an export of etcd or Consul, add --value-column value"
        )
    };
    let text = |name: &str| {
        let text = serde_json::from_slice::<Option<String>>(fields.get(name).unwrap_or(b"null"));
        text.map(Option::unwrap_or_default).map_err(|_| wrong(name, "text"))
    };
    let decoded = |name: &str| BASE64.decode(text(name)?).map_err(|_| wrong(name, "base64"));
    let is_consul = fields.get("flags").is_some();
    fields.need("key")?;
    let key = if is_consul { text("key")?.into_bytes() } else { decoded("key")? };
    let key = keys.parse(&key).map_err(|error| error.to_string())?;
    let is_leased = !text("session")?.is_empty() || fields.get("lease").is_some_and(|lease| !is_zero(lease));
    let lease = if is_leased { fields.value("lease").as_u64().unwrap_or(1).max(1) } else { 0 };
    let end = RowEnd::of_json(&fields.value("expires"), &Value::Null, &lease.into())?;

    let known = if is_consul { &OF_CONSUL[..] } else { &OF_ETCD };
    let is_lost = |name: &&String| match place_of(known, name).map(|at| known[at]) {
        Some("flags") => !fields.get(name).is_some_and(is_zero),
        known => known.is_none(),
    };
    if let Some(name) = fields.names.iter().find(is_lost).filter(|_| !is_named && !is_leased) {
        let format = if is_consul { "consul" } else { "etcd" };
        let advice = format!("add --format {format} to leave it out, or --value-column '*' to store the whole object");
        return Err(format!("the field {} would be lost; {advice}", shown(name.as_bytes())));
    }
    Ok(Parsed { key, value: decoded("value")?.into(), end, warning: None })
}

fn is_zero(text: &[u8]) -> bool {
    matches!(text, b"0" | b"\"0\"" | b"null")
}

/// A row with this key. In a keyspace of bytes, a number is its text.
fn with_key(keys: KeyText, text: &[u8], exact: &Value) -> Result<Parsed, String> {
    if is_nested(text) {
        return match &fields(text, 1).unwrap_or_default()[..] {
            [(name, key)] if KEYS_OF_MONGODB.contains(&&**name) && !is_nested(key) => with_key(keys, key, exact),
            _ => Err(format!(
                "the key {} is not a string or a number; choose another field with --key-column",
                shown(text)
            )),
        };
    }
    let key = match serde_json::from_slice(text) {
        Ok(Value::Number(_)) if !keys.is_integer() => String::from_utf8_lossy(text).into(),
        key => key.map_err(|error| format!("key {}: {}", shown(text), cause_of(&error, text)))?,
    };
    let (stored, is_exact) = keys.parse_json(&key, exact).map_err(|error| error.to_string())?;
    let warning = RowWarning::of_json_number(&key).filter(|_| !is_exact);
    Ok(Parsed { key: stored, warning, ..Parsed::default() })
}

/// Why a value that is valid JSON cannot be decoded.
fn cause_of(error: &serde_json::Error, text: &[u8]) -> String {
    match text {
        [b'"', ..] => "it has half a character, such as \\ud83d, which UTF-8 cannot hold".to_owned(),
        _ => error.to_string(),
    }
}

fn value_of(text: &[u8]) -> Result<Bytes, String> {
    if !text.starts_with(b"\"") {
        return Ok(compact(text).into());
    }
    let text: String =
        serde_json::from_slice(text).map_err(|error| format!("its value: {}", cause_of(&error, text)))?;
    from_json(&text).map_err(|error| format!("its value: {error}"))
}
