//! Divides a line of a table into its fields, as RFC 4180 says. A quote counts only at the beginning of a field, so `3" pipe`
//! is text.

use super::shown;
use std::borrow::Cow;

/// Most columns. Spreadsheets have as many.
const COLUMNS_MAX: usize = 16_384;

/// The error of a row that ends within quotes.
const NEVER_CLOSED: &str = "a field begins with a quote that is never closed";

/// How a table separates its fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Dialect {
    pub(super) separator: u8,
    /// Spaces after a separator belong to it, as in `a, b`.
    pub(super) skips_spaces: bool,
}

impl Dialect {
    pub(super) const fn of(separator: u8) -> Self {
        Self { separator, skips_spaces: false }
    }

    fn at_field(self, text: &[u8]) -> &[u8] {
        &text[text.iter().take_while(|byte| self.skips_spaces && **byte == b' ').count()..]
    }

    /// Whether a line ends within quotes, so that its last field goes on in the next line. `is_open` says that of the line
    /// before.
    ///
    /// It goes from quote to quote, and gives up on a row that has too many cells. So a line of separators takes no time.
    pub(super) fn ends_in_quotes(self, mut line: &[u8], mut is_open: bool) -> bool {
        let mut is_at_field = !is_open;
        let mut quoted_fields = 0;
        while quoted_fields <= COLUMNS_MAX {
            while is_open {
                let Some(end) = memchr::memchr(b'"', line) else { return true };
                is_open = line.get(end + 1) == Some(&b'"');
                line = &line[end + 1 + usize::from(is_open)..];
            }
            let Some(quote) = memchr::memchr(b'"', line) else { return false };
            let is_skipped = |byte: u8| self.skips_spaces && byte == b' ' && self.separator != b' ';
            let before = line[..quote].iter().rfind(|byte| !is_skipped(**byte));
            is_open = before.map_or(is_at_field, |byte| *byte == self.separator);
            is_at_field = false;
            quoted_fields += usize::from(is_open);
            line = &line[quote + 1..];
        }
        false
    }

    /// The fields of a row. A field in double quotes may contain separators and line ends.
    pub(super) fn split(self, mut rest: &[u8]) -> Result<Vec<Cow<'_, [u8]>>, String> {
        let mut fields = Vec::new();
        loop {
            if fields.len() == COLUMNS_MAX {
                return Err(format!("the row has more than {COLUMNS_MAX} cells"));
            }
            rest = self.at_field(rest);
            let tail = if let Some(quoted) = rest.strip_prefix(b"\"") {
                let (field, tail) = unquoted(quoted)?;
                fields.push(Cow::Owned(field));
                tail
            } else {
                let (field, tail) = rest.split_at(memchr::memchr(self.separator, rest).unwrap_or(rest.len()));
                fields.push(Cow::Borrowed(field));
                tail
            };
            let spaces = tail.iter().take_while(|byte| **byte == b' ' && self.separator != b' ').count();
            match tail[spaces..].split_first() {
                None => return Ok(fields),
                Some((byte, more)) if *byte == self.separator => rest = more,
                Some(_) => {
                    return Err(format!(
                        "something follows the closing quote: {}; within quotes, write \"\"",
                        shown(tail)
                    ));
                }
            }
        }
    }
}

/// The text up to the closing quote, and the rest behind it.
fn unquoted(mut tail: &[u8]) -> Result<(Vec<u8>, &[u8]), String> {
    let mut field = Vec::new();
    loop {
        let end = memchr::memchr(b'"', tail).ok_or(NEVER_CLOSED)?;
        field.extend_from_slice(&tail[..end]);
        tail = &tail[end + 1..];
        let Some(more) = tail.strip_prefix(b"\"") else { return Ok((field, tail)) };
        field.push(b'"');
        tail = more;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_ends_in_quotes_if_its_last_field_is_never_closed() {
        for skips_spaces in [false, true] {
            let dialect = Dialect { separator: b',', skips_spaces };
            for number in 0..1_usize << 14 {
                let line: Vec<u8> = (0..7).map(|place| b"\", a"[number >> (2 * place) & 3]).collect();
                let is_open = match dialect.split(&line) {
                    Ok(_) => false,
                    Err(error) if error == NEVER_CLOSED => true,
                    Err(_) => continue,
                };
                assert_eq!(dialect.ends_in_quotes(&line, false), is_open, "{}", shown(&line));
                if let Some(rest) = line.strip_prefix(b"\"") {
                    assert_eq!(dialect.ends_in_quotes(rest, true), is_open, "{}", shown(&line));
                }
            }
        }
    }
}
