//! Finds the values in a JSON text without holding the whole text, and without changing how its numbers are written.
//! `serde_json` checks each value afterwards.

use super::shown;
use crate::files::text_file::LINE_BYTES_MAX;
use std::io::{self, BufRead};

/// A single object with more fields is a map, also if one of them is named `key`.
const SINGLE_ROW_FIELDS_MAX: usize = 100;

/// Reads JSON value by value.
#[derive(Debug)]
pub(super) struct Scanner<R> {
    text: R,
    /// The byte with which lines end.
    line_end: u8,
    /// The line of the next byte.
    pub(super) line: u64,
}

impl<R: BufRead> Scanner<R> {
    pub(super) const fn new(text: R, line_end: u8) -> Self {
        Self { text, line_end, line: 1 }
    }

    /// The next byte that is no white space.
    fn peek(&mut self) -> io::Result<Option<u8>> {
        while let Some(&byte) = self.text.fill_buf()?.first() {
            if !byte.is_ascii_whitespace() {
                return Ok(Some(byte));
            }
            self.line += u64::from(byte == self.line_end);
            self.text.consume(1);
        }
        Ok(None)
    }

    /// Takes this byte if it comes next.
    fn takes(&mut self, byte: u8) -> io::Result<bool> {
        let is_next = self.peek()? == Some(byte);
        self.text.consume(is_next.into());
        Ok(is_next)
    }

    /// The text of the next value.
    fn value(&mut self) -> io::Result<Vec<u8>> {
        let (mut value, mut depth, mut is_text, mut is_escaped) = (Vec::new(), 0_usize, false, false);
        self.peek()?;
        loop {
            let bytes = self.text.fill_buf()?;
            let end = bytes.iter().enumerate().find_map(|(at, byte)| {
                match (is_text, byte) {
                    (true, _) if is_escaped => is_escaped = false,
                    (true, b'\\') => is_escaped = true,
                    (_, b'"') => is_text = !is_text,
                    (true, _) => {}
                    (false, b'{' | b'[') => depth += 1,
                    (false, b'}' | b']') if depth > 0 => depth -= 1,
                    (false, b'}' | b']' | b',' | b':') if depth == 0 => return Some(at),
                    _ => return None,
                }
                (depth == 0 && !is_text).then_some(at + 1)
            });
            let (taken, is_last) = (end.unwrap_or(bytes.len()), end.is_some() || bytes.is_empty());
            value.extend_from_slice(&bytes[..taken]);
            self.line += memchr::memchr_iter(self.line_end, &bytes[..taken]).count() as u64;
            self.text.consume(taken);
            if value.len() as u64 > LINE_BYTES_MAX {
                return Err(io::Error::other(format!("{} is longer than {LINE_BYTES_MAX} bytes", shown(&value))));
            } else if is_last && (is_text || depth > 0) {
                return Err(io::Error::other(format!("the file ends within {}", shown(&value))));
            } else if is_last {
                value.truncate(value.trim_ascii_end().len());
                return Ok(value);
            }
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

/// The fields of a valid object, in their order. It must not have more than `most`.
pub(super) fn fields(object: &[u8], most: usize) -> io::Result<Vec<(String, Vec<u8>)>> {
    let (mut scanner, mut fields) = (Scanner::new(object, b'\n'), Vec::new());
    if !scanner.takes(b'{')? {
        return Err(io::Error::other(format!("{} is no object, so it has no key and value", shown(object))));
    }
    while scanner.has_more(b'}')? {
        if fields.len() == most {
            return Err(io::Error::other(format!("{} has more than {most} fields", shown(object))));
        }
        fields.push((scanner.name()?, scanner.value()?));
    }
    Ok(fields)
}

/// The items of a valid array. It must not have more than `most`.
pub(super) fn items(array: &[u8], most: usize) -> io::Result<Vec<Vec<u8>>> {
    let (mut scanner, mut items) = (Scanner::new(array, b'\n'), Vec::new());
    scanner.takes(b'[')?;
    while scanner.has_more(b']')? {
        if items.len() == most {
            return Err(io::Error::other(format!("{} has more than {most} items", shown(array))));
        }
        items.push(scanner.value()?);
    }
    Ok(items)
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
        let (string, rest) = rest.split_at(string_length(rest));
        match serde_json::from_slice::<String>(string) {
            Ok(text) => compact.extend(serde_json::Value::from(text).to_string().bytes()),
            Err(_) => compact.extend_from_slice(string),
        }
        value = rest;
    }
}

/// The length of the string with which a text begins, with its quotes.
fn string_length(text: &[u8]) -> usize {
    let mut at = 1;
    while let Some(next) = text.get(at..).and_then(|rest| memchr::memchr2(b'"', b'\\', rest)) {
        if text[at + next] == b'"' {
            return at + next + 1;
        }
        at += next + 2;
    }
    text.len()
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
        let mut whole = Scanner::new(head, b'\n');
        let is_followed = whole.value().is_ok() && matches!(whole.peek(), Ok(Some(_)));
        let fields = |object: &[u8]| fields(object, SINGLE_ROW_FIELDS_MAX).unwrap_or_default();
        let is_header = |value: &[u8]| fields(value).iter().any(|(name, _)| name == "revision");
        let own = fields(head);
        let has = |wanted: &str| own.iter().any(|(name, _)| name == wanted);
        let has_kvs = own.iter().any(|(name, value)| name == "kvs" && value.starts_with(b"["));
        match first {
            Some(Ok(name)) if name == "header" && scanner.value().is_ok_and(|value| is_header(&value)) => Self::Etcd,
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

impl<R: BufRead> Document<R> {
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
                return Err(io::Error::other(format!("{} follows the end of the JSON", shown(&self.scanner.value()?))));
            }
        }
    }

    fn row(&mut self) -> io::Result<Found> {
        self.line = self.scanner.line;
        let (next, row) = (self.scanner.peek()?, self.scanner.value()?);
        // Nothing was taken, so the next call would find the same.
        let stray = next.filter(|_| row.is_empty());
        stray.map_or(Ok(Found::Row(row)), |byte| Err(io::Error::other(format!("a stray `{}`", char::from(byte)))))
    }

    /// Reads a field, unless it opens the rows of etcd.
    fn field(&mut self) -> io::Result<Option<Found>> {
        self.line = self.scanner.line;
        let name = self.scanner.name()?;
        self.is_in_array = self.shape == Shape::Etcd && name == "kvs" && self.scanner.takes(b'[')?;
        (!self.is_in_array).then(|| Ok(Found::Field(name, self.scanner.value()?))).transpose()
    }
}
