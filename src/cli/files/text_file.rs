//! Reads the lines of a file of rows, with any line ends.
//!
//! Invariants:
//! * a byte-order mark is never a part of the text;
//! * an archive is refused, with advice.

use super::encoding::FileEncoding;
use bytes::Bytes;
use encoding_rs::Encoding;
use meridian_tls::text;
use std::io::{self, BufRead, BufReader, Cursor, Read};

/// Fewest bytes at the start of a file from which its form is chosen.
const HEAD_BYTES: usize = 64 << 10;
/// Longest line. It has room for a value of the largest size with every byte escaped.
pub(crate) const LINE_BYTES_MAX: u64 = 16 << 20;

/// How the lines of a file end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LineEnd {
    /// `\n`; some lines may end in `\r\n`.
    Lf,
    /// `\r\n` in every line of the beginning.
    CrLf,
    /// `\r` alone, as on old Macs.
    Cr,
}

impl LineEnd {
    /// The last byte of a line.
    #[must_use]
    pub const fn byte(self) -> u8 {
        if matches!(self, Self::Cr) { b'\r' } else { b'\n' }
    }
}

/// The start of a text, from which its form is chosen.
#[derive(Debug)]
pub struct Beginning {
    /// At least 64 KiB, or the whole text.
    pub text: Bytes,
    /// Whether nothing follows.
    pub is_whole: bool,
    /// The encoding that the file has.
    pub encoding: FileEncoding,
}

/// Reads a text line by line.
pub struct Lines {
    text: Box<dyn BufRead + Send>,
    end: LineEnd,
}

impl std::fmt::Debug for Lines {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lines").field("end", &self.end).finish_non_exhaustive()
    }
}

impl Lines {
    /// Reads the beginning of a file, and detects its line ends. The beginning grows until it `is_enough`,
    /// or longer than the longest line. If it has `\r` and no `\n` outside of quotes, `has_lines` says whether these end lines.
    ///
    /// # Errors
    /// When the file cannot be read, or is an archive.
    pub fn of(
        file: impl Read + Send + 'static,
        encoding: Option<&'static Encoding>,
        is_enough: impl Fn(&[u8]) -> bool,
        has_lines: impl Fn(&[u8]) -> bool,
    ) -> io::Result<(Self, Beginning)> {
        let (mut rest, encoding) = decoded(file, encoding)?;
        let (mut head, mut more) = (Vec::new(), HEAD_BYTES as u64);
        let is_whole = loop {
            let is_whole = ((&mut rest).take(more).read_to_end(&mut head)? as u64) < more;
            more = (head.len() as u64).min((LINE_BYTES_MAX + 1).saturating_sub(head.len() as u64));
            if is_whole || more == 0 || is_enough(&head) {
                break is_whole;
            }
        };
        let (end, head) = (line_end(&head, has_lines), Bytes::from(head));
        let text = Box::new(BufReader::with_capacity(2 * HEAD_BYTES, Cursor::new(head.clone()).chain(rest)));
        Ok((Self { text, end }, Beginning { text: head, is_whole, encoding }))
    }

    /// The line ends of the file.
    #[must_use]
    pub const fn end(&self) -> LineEnd {
        self.end
    }

    /// The rest of the text.
    #[must_use]
    pub fn into_text(self) -> Box<dyn Read + Send> {
        self.text
    }

    /// Appends the next line to `line`, without its `\n`. Returns false at the end of the text.
    ///
    /// # Errors
    /// When the file cannot be read, or has a line that is too long.
    pub fn append_next(&mut self, line: &mut Vec<u8>) -> io::Result<bool> {
        let end = self.end.byte();
        let room = LINE_BYTES_MAX.saturating_sub(line.len() as u64);
        let read = (&mut self.text).take(room).read_until(end, line)? as u64;
        if line.last() == Some(&end) && read > 0 {
            line.pop();
        } else if read == room {
            return Err(io::Error::other(format!("longer than {LINE_BYTES_MAX} bytes")));
        } else if self.end == LineEnd::Cr {
            // This is the end of the file, where LFs end the last line.
            while line.pop_if(|last| *last == b'\n').is_some() {}
        }
        Ok(read > 0)
    }
}

/// The places of `\n` and `\r` outside of quotes. As the separator is not known yet, a quote opens a cell behind any.
pub(crate) fn unquoted_ends(text: &[u8]) -> impl Iterator<Item = usize> {
    let (mut is_open, mut closed_at) = (false, None);
    memchr::memchr3_iter(b'"', b'\n', b'\r', text).filter(move |&at| {
        if text[at] != b'"' {
            return !is_open;
        }
        let may_open = at == 0 || b"\t,;| \r\n".contains(&text[at - 1]) || closed_at == Some(at - 1);
        (is_open, closed_at) = (!is_open && may_open, is_open.then_some(at));
        false
    })
}

fn line_end(head: &[u8], has_lines: impl Fn(&[u8]) -> bool) -> LineEnd {
    // Editors add a last LF to a file with any line ends.
    let inner = &head[..head.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |last| last + 1)];
    let lines = if inner.contains(&b'\r') { inner } else { head };

    let is_unquoted = |end: u8| unquoted_ends(lines).any(|at| lines[at] == end);
    let has_returns = lines.contains(&b'\r') && (!lines.contains(&b'\n') || !is_unquoted(b'\n') && is_unquoted(b'\r'));
    if has_returns && has_lines(lines) {
        return LineEnd::Cr;
    }
    let mut ends = memchr::memchr_iter(b'\n', head).peekable();
    let is_windows = ends.peek().is_some() && ends.all(|end| end > 0 && head[end - 1] == b'\r');
    if is_windows { LineEnd::CrLf } else { LineEnd::Lf }
}

/// The text of a file in UTF-8, and the encoding that it had.
fn decoded(
    mut file: impl Read + Send + 'static,
    named: Option<&'static Encoding>,
) -> io::Result<(impl Read + Send, FileEncoding)> {
    let mut head = Vec::new();
    (&mut file).take(4).read_to_end(&mut head)?;

    // Advice about encodings would mislead for these.
    let no_text = |why: &str| Err(io::Error::new(io::ErrorKind::InvalidData, format!("the file {why}")));
    match head.as_slice() {
        [0x1F, 0x8B, ..] => return no_text("is compressed; unpack it: zcat FILE | meridian kv load -"),
        [b'P', b'K', 3, 4] => return no_text("is a workbook or a zip archive; save the sheet as CSV"),
        _ => {}
    }

    let encoding = FileEncoding::of(&head, named);
    Ok((text::decoded(Cursor::new(head).chain(file), encoding.converted_from()), encoding))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_tab(head: &[u8]) -> bool {
        memchr::memchr_iter(b'\t', head).count() > 1
    }

    fn lines(bytes: &[u8]) -> io::Result<(LineEnd, Vec<String>)> {
        let (mut lines, _) = Lines::of(Cursor::new(bytes.to_vec()), None, |_| true, has_tab)?;
        let (mut all, mut line) = (Vec::new(), Vec::new());
        while lines.append_next(&mut line)? {
            all.push(String::from_utf8(std::mem::take(&mut line)).unwrap());
        }
        Ok((lines.end(), all))
    }

    #[test]
    fn long_files_in_utf16_are_read_whole() {
        // Some characters of two units are divided between two reads.
        let text = format!("\u{feff}a{}", "🔧\t🔧\n".repeat(40_000));
        let (_, all) = lines(&text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()).unwrap();
        assert_eq!(all.len(), 40_000);
        assert_eq!(all[0], "a🔧\t🔧");
        assert!(all[1..].iter().all(|line| line == "🔧\t🔧"));
    }

    #[test]
    fn archives_are_refused_with_the_cause() {
        let refused = |bytes: &[u8]| lines(bytes).unwrap_err().to_string();
        assert!(refused(b"\x1F\x8B\x08\0").contains("zcat"));
        assert!(refused(b"PK\x03\x04\x14").contains("workbook"));
    }

    #[test]
    fn line_ends_are_detected() {
        let of = |text: &str| lines(text.as_bytes()).unwrap();
        assert_eq!(of("a\t1\r\nb\t2\r\n"), (LineEnd::CrLf, vec!["a\t1\r".to_owned(), "b\t2\r".to_owned()]));
        assert_eq!(of("a\t1\rb\t2\n"), (LineEnd::Cr, vec!["a\t1".to_owned(), "b\t2".to_owned()]));
        assert_eq!(of("a\t1\rb\t2\r\n").1, ["a\t1", "b\t2", ""]);
        assert_eq!(of("a\t1\r\n").0, LineEnd::CrLf);
        assert_eq!(of("a\t1\r\nb\t2\n").0, LineEnd::Lf);
        assert_eq!(of("a\t1\rb\t2\r"), (LineEnd::Cr, vec!["a\t1".to_owned(), "b\t2".to_owned()]));
        assert_eq!(
            of("a\tone\rtwo"),
            (LineEnd::Lf, vec!["a\tone\rtwo".to_owned()]),
            "one row with a value of two lines"
        );
        assert_eq!(of("a\t\"x\"\"\ny\"\rb\t2\r").0, LineEnd::Cr, "a line break within quotes");
        assert_eq!(of("a\t3\"\nb\t2\rc\t3").0, LineEnd::Lf, "a quote within a cell");
        assert_eq!(of("\n\na\t1"), (LineEnd::Lf, vec![String::new(), String::new(), "a\t1".to_owned()]));
    }

    #[test]
    fn a_line_that_does_not_end_is_refused() {
        let endless = io::repeat(b'a');
        let (mut lines, _) = Lines::of(endless, None, |_| false, has_tab).unwrap();
        assert!(lines.append_next(&mut Vec::new()).unwrap_err().to_string().contains("longer than"));
    }
}
