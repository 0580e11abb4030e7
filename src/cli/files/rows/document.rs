//! Finds the rows in a JSON text without holding the whole text, and without changing how its numbers are written.
//! `serde_json` reads each value. This module only steps over the brackets and commas around the rows.

use super::shown;
use crate::files::text_file::LINE_BYTES_MAX;
use serde::{
    Deserializer as _,
    de::{Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor},
};
use serde_json::{Deserializer, Value, value::RawValue};
use std::io::{self, Read};

/// A single object with more fields is a map, also if one of them is named `key`.
const SINGLE_ROW_FIELDS_MAX: usize = 100;
/// Fewest bytes that are read at once.
const READ_BYTES_MIN: usize = 64 << 10;

/// Reads JSON value by value.
#[derive(Debug)]
pub(super) struct Scanner<R> {
    text: R,
    buffer: Vec<u8>,
    /// The bytes of the buffer that were taken.
    taken: usize,
    /// The byte with which lines end.
    line_end: u8,
    /// The line of the next byte.
    pub(super) line: u64,
}

impl<R: Read> Scanner<R> {
    pub(super) const fn new(text: R, line_end: u8) -> Self {
        Self { text, buffer: Vec::new(), taken: 0, line_end, line: 1 }
    }

    /// Doubles the bytes at hand, so that a long value is parsed only a few times. Returns false at the end of the text.
    fn read_more(&mut self) -> io::Result<bool> {
        self.buffer.drain(..std::mem::take(&mut self.taken));
        let wanted = self.buffer.len().max(READ_BYTES_MIN) as u64;
        Ok((&mut self.text).take(wanted).read_to_end(&mut self.buffer)? > 0)
    }

    fn take(&mut self, count: usize) -> &[u8] {
        let bytes = &self.buffer[self.taken..self.taken + count];
        self.taken += count;
        self.line += memchr::memchr_iter(self.line_end, bytes).count() as u64;
        bytes
    }

    /// The next byte that is no white space.
    fn peek(&mut self) -> io::Result<Option<u8>> {
        loop {
            let rest = &self.buffer[self.taken..];
            self.take(rest.len() - rest.trim_ascii_start().len());
            if self.taken < self.buffer.len() || !self.read_more()? {
                return Ok(self.buffer.get(self.taken).copied());
            }
        }
    }

    /// Takes this byte if it comes next.
    fn takes(&mut self, byte: u8) -> io::Result<bool> {
        let is_next = self.peek()? == Some(byte);
        self.taken += usize::from(is_next);
        Ok(is_next)
    }

    /// The text of the next value.
    fn value(&mut self) -> io::Result<Vec<u8>> {
        self.peek()?;
        loop {
            let rest = &self.buffer[self.taken..];
            let length = value_length(rest);
            if *length.as_ref().unwrap_or(&0) as u64 > LINE_BYTES_MAX {
                return Err(too_long(rest));
            }

            // The buffer may end within a number, which is then too short or invalid.
            let is_whole = length.as_ref().is_ok_and(|length| *length < rest.len());
            let is_full = rest.len() as u64 > LINE_BYTES_MAX;
            if !is_whole && !is_full && self.read_more()? {
                continue;
            }

            let rest = &self.buffer[self.taken..];
            return match length {
                Ok(length) => Ok(self.take(length).to_vec()),
                Err(error) if !error.is_eof() => Err(io::Error::other(about_json(&error, rest))),
                Err(_) if is_full => Err(too_long(rest)),
                Err(_) => Err(io::Error::other(format!("the file ends within {}", shown(rest)))),
            };
        }
    }

    /// Whether an array or an object that ends with `close` has a further member.
    fn has_more(&mut self, close: u8) -> io::Result<bool> {
        self.takes(b',')?;
        match self.peek()? {
            None => Err(io::Error::other(format!("the file ends without its `{}`", char::from(close)))),
            _ => Ok(!self.takes(close)?),
        }
    }

    /// The name of the next field.
    fn name(&mut self) -> io::Result<String> {
        let text = self.value()?;
        let name = serde_json::from_slice(&text).ok().filter(|_| self.takes(b':').unwrap_or(false));
        name.ok_or_else(|| {
            io::Error::other(format!("{} is no name of a field; JSON is UTF-8, and has no comments", shown(&text)))
        })
    }
}

fn too_long(text: &[u8]) -> io::Error {
    io::Error::other(format!("{} is longer than {LINE_BYTES_MAX} bytes", shown(text)))
}

/// The length of the value with which a text begins.
fn value_length(text: &[u8]) -> serde_json::Result<usize> {
    let mut values = Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    values.next().unwrap_or_else(|| serde_json::from_slice(text))?;
    Ok(values.byte_offset())
}

/// The cause of an error, without its place within `text`.
pub(super) fn about_json(error: &serde_json::Error, text: &[u8]) -> String {
    let error = error.to_string();
    format!("{} in {}", error.split(" at line ").next().unwrap_or_default(), shown(text))
}

/// The fields of an object in their order, each with the text of its value. The items of an array are named by their
/// numbers. There must not be more than `most`.
pub(super) fn fields(text: &[u8], most: usize) -> serde_json::Result<Vec<(String, &[u8])>> {
    let mut json = Deserializer::from_slice(text);
    let fields = json.deserialize_any(FieldVisitor { most })?;
    json.end().map(|()| fields)
}

struct FieldVisitor {
    most: usize,
}

impl<'a> Visitor<'a> for FieldVisitor {
    type Value = Vec<(String, &'a [u8])>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object with a key and a value")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut fields = Vec::new();
        while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
            if fields.len() == self.most {
                return Err(A::Error::custom(format!("more than {} fields", self.most)));
            }
            fields.push((name, value.get().as_bytes()));
        }
        Ok(fields)
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut fields = Vec::new();
        while let Some(item) = items.next_element::<&RawValue>()? {
            if fields.len() == self.most {
                return Err(A::Error::custom(format!("more than {} items", self.most)));
            }
            fields.push(((fields.len() + 1).to_string(), item.get().as_bytes()));
        }
        Ok(fields)
    }
}

/// A valid value in one spelling: without white space, and with only the escapes that it needs. A string with half a
/// character, such as `\ud83d`, cannot be decoded and stays as it is.
pub(super) fn compact(mut value: &[u8]) -> Vec<u8> {
    let mut compact = Vec::with_capacity(value.len());
    loop {
        let (between, rest) = value.split_at(memchr::memchr(b'"', value).unwrap_or(value.len()));
        compact.extend(between.iter().filter(|byte| !byte.is_ascii_whitespace()));
        if rest.is_empty() {
            return compact;
        }
        let (string, rest) = rest.split_at(value_length(rest).unwrap_or(rest.len()));
        match serde_json::from_slice::<String>(string) {
            Ok(text) => compact.extend(Value::from(text).to_string().bytes()),
            Err(_) => compact.extend_from_slice(string),
        }
        value = rest;
    }
}

/// Whether the beginning of a text shows its [`Shape`] and its first row. True for a text that is no JSON.
pub(super) fn has_whole_value(head: &[u8]) -> bool {
    let mut scanner = Scanner::new(head, b'\n');
    let is_json = scanner.takes(b'[').unwrap_or(false) || matches!(scanner.peek(), Ok(Some(b'{')));
    !is_json || scanner.value().is_ok() && matches!(scanner.peek(), Ok(Some(_)))
}

/// What a JSON text has at its top.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Shape {
    /// One row after the other.
    Stream,
    /// An array of rows.
    Array,
    /// One object. Each field is a row.
    Map,
    /// The answer of etcd. Its field `kvs` has the rows.
    Etcd,
}

impl Shape {
    /// Looks at the beginning of a text. `is_row` says whether a single object is a row, if its first field has this name.
    pub(super) fn of(head: &[u8], is_row: impl Fn(&str) -> bool) -> Self {
        let mut scanner = Scanner::new(head, b'\n');
        let is_array = scanner.takes(b'[').unwrap_or(false);
        if is_array && matches!(scanner.peek(), Ok(Some(b'{' | b'[' | b']') | None)) {
            return Self::Array;
        }
        let first = (!is_array && scanner.takes(b'{').unwrap_or(false)).then(|| scanner.name());
        let (whole, later) = head.split_at(value_length(head).unwrap_or(0));
        let is_followed = !whole.is_empty() && !later.trim_ascii().is_empty();
        let fields = |object| fields(object, SINGLE_ROW_FIELDS_MAX).unwrap_or_default();
        let is_header =
            |value: Vec<u8>| serde_json::from_slice(&value).is_ok_and(|it: Value| it["revision"] != Value::Null);
        let own = fields(whole);
        let has = |wanted: &str| own.iter().any(|(name, _)| name == wanted);
        let has_kvs = own.iter().any(|(name, value)| name == "kvs" && value.starts_with(b"["));
        match first {
            Some(Ok(name)) if name == "header" && scanner.value().is_ok_and(is_header) => Self::Etcd,
            Some(Ok(_)) if has_kvs && has("header") => Self::Etcd,
            Some(Ok(name)) if is_followed || is_row(&name) || has("key") => Self::Stream,
            Some(_) => Self::Map,
            None => Self::Stream,
        }
    }
}

/// Something that a document has.
#[derive(Debug)]
pub(super) enum Found {
    /// The text of a row.
    Row(Vec<u8>),
    /// A field of a map, and the text of its value.
    Field(String, Vec<u8>),
}

/// Finds the rows of a JSON text. Several arrays or objects may follow each other.
#[derive(Debug)]
pub(super) struct Document<R> {
    pub(super) scanner: Scanner<R>,
    pub(super) shape: Shape,
    is_in_object: bool,
    is_in_array: bool,
    /// The line in which the value begins that was read last.
    pub(super) line: u64,
}

impl<R: Read> Document<R> {
    pub(super) const fn new(scanner: Scanner<R>, shape: Shape) -> Self {
        Self { scanner, shape, is_in_object: false, is_in_array: false, line: 1 }
    }

    pub(super) fn next(&mut self) -> io::Result<Option<Found>> {
        loop {
            self.line = self.scanner.line;
            if self.is_in_array {
                self.is_in_array = self.scanner.has_more(b']')?;
                if self.is_in_array {
                    return self.row().map(Some);
                }
            } else if self.is_in_object {
                self.is_in_object = self.scanner.has_more(b'}')?;
                if self.is_in_object
                    && let Some(field) = self.field()?
                {
                    return Ok(Some(field));
                }
            } else if self.scanner.peek()?.is_none() {
                return Ok(None);
            } else if self.shape == Shape::Stream {
                return self.row().map(Some);
            } else if self.shape == Shape::Array && self.scanner.takes(b'[')? {
                self.is_in_array = true;
            } else if self.shape != Shape::Array && self.scanner.takes(b'{')? {
                self.is_in_object = true;
            } else {
                self.line = self.scanner.line;
                let rest = shown(&self.scanner.buffer[self.scanner.taken..]);
                return Err(io::Error::other(format!("{rest} follows the end of the JSON")));
            }
        }
    }

    fn row(&mut self) -> io::Result<Found> {
        self.line = self.scanner.line;
        self.scanner.value().map(Found::Row)
    }

    /// Reads a field, unless it opens the rows of etcd.
    fn field(&mut self) -> io::Result<Option<Found>> {
        self.line = self.scanner.line;
        let name = self.scanner.name()?;
        self.is_in_array = self.shape == Shape::Etcd && name == "kvs" && self.scanner.takes(b'[')?;
        (!self.is_in_array).then(|| Ok(Found::Field(name, self.scanner.value()?))).transpose()
    }
}
