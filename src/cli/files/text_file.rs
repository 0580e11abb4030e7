//! Reads text files as people save them: in UTF-8 or UTF-16, with or without a byte-order mark, with any line ends.
//!
//! Invariants:
//! * a byte-order mark is never a part of the text;
//! * a file without a byte-order mark is read byte for byte, because rows may contain bytes that are not text;
//! * a file that cannot be text is refused, with the cause and advice.

use bytes::Bytes;
use std::{
    io::{self, BufRead, BufReader, Cursor, Read},
    path::Path,
};

/// Fewest bytes at the start of a file from which its form is chosen.
const HEAD_BYTES: usize = 64 << 10;
/// Longest line. It has room for a value of the largest size with every byte escaped.
pub(crate) const LINE_BYTES_MAX: u64 = 16 << 20;
/// Largest file with settings or secrets. A wrong path must not fill the memory.
const SETTINGS_BYTES_MAX: u64 = 16 << 20;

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
    /// Whether the file has a byte-order mark.
    pub has_mark: bool,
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
    /// Reads the beginning of a file, and detects its encoding and its line ends. The beginning grows until it `is_enough`,
    /// or longer than the longest line. If it has `\r` and no `\n` outside of quotes, `has_lines` says whether these end lines.
    ///
    /// # Errors
    /// When the file cannot be read, or is no text.
    pub fn of(
        file: impl Read + Send + 'static,
        is_enough: impl Fn(&[u8]) -> bool,
        has_lines: impl Fn(&[u8]) -> bool,
    ) -> io::Result<(Self, Beginning)> {
        let (mut rest, has_mark) = decoded(file)?;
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
        Ok((Self { text, end }, Beginning { text: head, is_whole, has_mark }))
    }

    /// The line ends of the file.
    #[must_use]
    pub const fn end(&self) -> LineEnd {
        self.end
    }

    /// The rest of the text.
    #[must_use]
    pub fn into_text(self) -> Box<dyn BufRead + Send> {
        self.text
    }

    /// Reads the next line into `line`, without its `\n`. Returns false at the end of the text.
    ///
    /// # Errors
    /// When the file cannot be read, has an invalid character, or has a line that is too long.
    pub fn next(&mut self, line: &mut Vec<u8>) -> io::Result<bool> {
        line.clear();
        self.append_next(line)
    }

    /// The same as [`Self::next`], but appends to `line`.
    ///
    /// # Errors
    /// As [`Self::next`].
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

/// Reads the whole text of a file with settings or secrets, and converts it to UTF-8 if it has a byte-order mark.
///
/// # Errors
/// When the file cannot be read, is no text, or is too large.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    decoded(std::fs::File::open(path)?)?.0.take(SETTINGS_BYTES_MAX + 1).read_to_end(&mut text)?;
    if text.len() as u64 > SETTINGS_BYTES_MAX {
        let message = format!("the file is larger than {} MiB", SETTINGS_BYTES_MAX >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(text)
}

/// The same as [`read`], for a file of any size.
///
/// # Errors
/// When the file cannot be read, or is no text.
pub fn read_large(path: &Path) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    decoded(std::fs::File::open(path)?)?.0.read_to_end(&mut text)?;
    Ok(text)
}

/// The text of a file without its byte-order mark, converted to UTF-8 if there was one. Also returns whether there was.
fn decoded(mut file: impl Read + Send + 'static) -> io::Result<(Box<dyn Read + Send>, bool)> {
    let mut head = Vec::new();
    (&mut file).take(HEAD_BYTES as u64).read_to_end(&mut head)?;
    let mark = match head.as_slice() {
        [0xEF, 0xBB, 0xBF, ..] => 3,
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => return Err(no_text("is in UTF-32; save it as UTF-8")),
        [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] => {
            let big_endian = head[0] == 0xFE;
            let rest = Cursor::new(head.split_off(2)).chain(file);
            return Ok((Box::new(Utf16 { file: rest, big_endian, units: Vec::new(), text: Cursor::default() }), true));
        }
        [0x1F, 0x8B, ..] => return Err(no_text("is compressed; unpack it: zcat FILE | meridian kv load -")),
        [b'P', b'K', 3, 4, ..] => {
            return Err(no_text("is a workbook or a zip archive; save the sheet as CSV"));
        }
        _ if is_unmarked_utf16(&head) => {
            return Err(no_text("is in UTF-16 and does not say so with a byte-order mark; save it as UTF-8"));
        }
        _ => 0,
    };
    Ok((Box::new(Cursor::new(head.split_off(mark)).chain(file)), mark > 0))
}

fn no_text(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the file {why}"))
}

/// Whether this looks like UTF-16 without a byte-order mark: many zeros at the even places and none at the odd ones, or
/// the other way round.
fn is_unmarked_utf16(head: &[u8]) -> bool {
    let zeros = |first: usize| head.iter().skip(first).step_by(2).filter(|byte| **byte == 0).count();
    let (even, odd) = (zeros(0), zeros(1));
    head.len() >= 4 && even.min(odd) == 0 && even.max(odd) > head.len() / 4
}

/// Converts UTF-16 to UTF-8.
struct Utf16<R> {
    file: R,
    big_endian: bool,
    /// Bytes that were read and do not form a whole character yet.
    units: Vec<u8>,
    text: Cursor<Vec<u8>>,
}

impl<R: Read> Utf16<R> {
    /// Reads and converts the next piece of the file.
    fn decode_more(&mut self) -> io::Result<()> {
        let is_within_character = !self.units.is_empty();
        if (&mut self.file).take(HEAD_BYTES as u64).read_to_end(&mut self.units)? == 0 {
            return if is_within_character { Err(no_text("ends within a character of UTF-16")) } else { Ok(()) };
        }
        let unit = |&pair: &[u8; 2]| {
            if self.big_endian { u16::from_be_bytes(pair) } else { u16::from_le_bytes(pair) }
        };
        let mut units: Vec<u16> = self.units.as_chunks().0.iter().map(unit).collect();
        // The last unit may be the first half of a character whose second half has not been read yet.
        if units.last().is_some_and(|unit| (0xD800..0xDC00).contains(unit)) {
            units.pop();
        }
        self.units.drain(..2 * units.len());
        let text = String::from_utf16(&units).map_err(|_| no_text("says that it is in UTF-16, and is not"))?;
        self.text = Cursor::new(text.into_bytes());
        Ok(())
    }
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.text.read(into)?;
            if read > 0 || into.is_empty() {
                return Ok(read);
            }
            self.decode_more()?;
            if self.text.get_ref().len() as u64 == self.text.position() && self.units.is_empty() {
                return Ok(0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_tab(head: &[u8]) -> bool {
        memchr::memchr_iter(b'\t', head).count() > 1
    }

    fn lines(bytes: &[u8]) -> io::Result<(LineEnd, Vec<String>)> {
        let (mut lines, _) = Lines::of(Cursor::new(bytes.to_vec()), |_| true, has_tab)?;
        let (mut all, mut line) = (Vec::new(), Vec::new());
        while lines.next(&mut line)? {
            all.push(String::from_utf8(line.clone()).unwrap());
        }
        Ok((lines.end(), all))
    }

    fn utf16(text: &str, big_endian: bool) -> Vec<u8> {
        let unit = |unit: u16| if big_endian { unit.to_be_bytes() } else { unit.to_le_bytes() };
        std::iter::once(0xFEFF).chain(text.encode_utf16()).flat_map(unit).collect()
    }

    #[test]
    fn byte_order_marks_decide_the_encoding_and_are_not_text() {
        let text = "grüße\t€ 🔧\nb\t2";
        let expected = (LineEnd::Lf, vec!["grüße\t€ 🔧".to_owned(), "b\t2".to_owned()]);
        assert_eq!(lines(text.as_bytes()).unwrap(), expected);
        assert_eq!(lines(&[b"\xEF\xBB\xBF", text.as_bytes()].concat()).unwrap(), expected);
        assert_eq!(lines(&utf16(text, false)).unwrap(), expected);
        assert_eq!(lines(&utf16(text, true)).unwrap(), expected);
        assert_eq!(lines(b"\xEF\xBB\xBF").unwrap().1, [""; 0]);
        assert_eq!(lines(b"\xFF\xFE").unwrap().1, [""; 0]);
    }

    #[test]
    fn long_files_in_utf16_are_read_whole() {
        // Some characters of two units are divided between two reads.
        let text = format!("a{}", "🔧\t🔧\n".repeat(40_000));
        let (_, all) = lines(&utf16(&text, false)).unwrap();
        assert_eq!(all.len(), 40_000);
        assert_eq!(all[0], "a🔧\t🔧");
        assert!(all[1..].iter().all(|line| line == "🔧\t🔧"));
    }

    #[test]
    fn files_that_are_no_text_are_refused_with_the_cause() {
        let refused = |bytes: &[u8]| lines(bytes).unwrap_err().to_string();
        assert!(refused(&utf16("apple\tred\n", false)[2..]).contains("byte-order mark"));
        assert!(refused(b"\x1F\x8B\x08\0").contains("zcat"));
        assert!(refused(b"PK\x03\x04\x14").contains("workbook"));
        assert!(refused(b"\xFF\xFE\0\0a\0\0\0").contains("UTF-32"));
        assert!(refused(b"\xFF\xFEa\0b").contains("UTF-16"));
        assert!(refused(b"\xFF\xFE\0\xDCa\0").contains("UTF-16"));
        assert!(lines(b"k\tvalue\0\nl\tother\0\n").is_ok(), "a few zero bytes are data");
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
        let (mut lines, _) = Lines::of(endless, |_| false, has_tab).unwrap();
        assert!(lines.next(&mut Vec::new()).unwrap_err().to_string().contains("longer than"));
    }
}
