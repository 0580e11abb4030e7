//! Divides the lines of a table into cells. `csv_core` does that as RFC 4180 says, but it accepts any text. This module
//! refuses quotes that it has misread.
//!
//! In TSV, spreadsheets enclose some cells in quotes, and databases write quotes as text. The first cell that begins with a
//! quote shows which of the two has written a file.

use super::shown;
use csv_core::{ReadRecordResult, Reader, ReaderBuilder};
use memchr::{memchr, memchr_iter};

/// Most columns. Spreadsheets have as many.
const COLUMNS_MAX: usize = 16_384;

pub(super) const ADVICE_ABOUT_QUOTES: &str = "add --quoted if quotes enclose cells, or --raw if they are text";

/// What the quotes of a file mean.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Quotes {
    Enclose,
    Text,
    /// The file has not shown it yet.
    Unknown,
    /// The file suggests it. A line that suggests otherwise is an error.
    SeemToEnclose,
    SeemText,
}

/// How a table separates its cells.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Dialect {
    pub(super) separator: u8,
    /// Spaces after a separator belong to it, as in `a, b`.
    pub(super) skips_spaces: bool,
    pub(super) quotes: Quotes,
    /// The number of cells that most lines have.
    pub(super) width: usize,
}

impl Dialect {
    /// The cells of a line if its quotes are text.
    pub(super) fn pieces(self, line: &[u8]) -> impl Iterator<Item = &[u8]> {
        line.split(move |byte| *byte == self.separator).take(COLUMNS_MAX)
    }

    /// Whether quotes enclose the cells of this line. Remembers what the line shows about the file.
    pub(super) fn reads_quotes(&mut self, line: &[u8]) -> Result<bool, String> {
        if matches!(self.quotes, Quotes::Unknown | Quotes::SeemText) && memchr(b'"', line).is_some() {
            self.quotes = match (self.has_enclosed_cell(line), self.quotes) {
                (false, _) => Quotes::SeemText,
                (true, Quotes::Unknown) => Quotes::SeemToEnclose,
                (true, _) => return Err(format!("{} has a cell in quotes; {ADVICE_ABOUT_QUOTES}", shown(line))),
            };
        }
        Ok(matches!(self.quotes, Quotes::Enclose | Quotes::SeemToEnclose))
    }

    /// Whether a spreadsheet has enclosed a cell of this line. It does so only for a reason: `"Heroes"` has none.
    fn has_enclosed_cell(self, line: &[u8]) -> bool {
        let count = self.pieces(line).count();
        let is_enclosed = |(at, piece): (usize, &[u8])| {
            let Some(inner) = piece.strip_prefix(b"\"") else { return false };
            let without_doubled = String::from_utf8_lossy(inner).replace("\"\"", "");
            match without_doubled.split_once('"') {
                Some((text, "")) => text.contains([',', ';']) || without_doubled.len() < inner.len(),
                Some(_) => false,
                // The cell would go on behind a separator or a line end.
                None => count != self.width || at + 1 == count,
            }
        };
        self.pieces(line).enumerate().any(is_enclosed)
    }

    /// Removes the spaces before the cells of a line. `is_quoted` says whether the line begins within quotes.
    fn remove_spaces(self, line: &mut Vec<u8>, mut is_quoted: bool) {
        let mut previous = self.separator;
        line.retain(|byte| {
            let is_at_cell = !is_quoted && previous == self.separator;
            if is_at_cell && *byte == b' ' {
                return false;
            }
            is_quoted ^= *byte == b'"' && (is_quoted || is_at_cell || previous == b'"');
            previous = *byte;
            true
        });
    }
}

/// Holds the cells of one row at a time.
#[derive(Debug)]
pub(super) struct Splitter {
    pub(super) dialect: Dialect,
    with_quotes: Reader,
    without_quotes: Reader,
    /// The cells, one after the other, and the end of each.
    bytes: Vec<u8>,
    ends: Vec<usize>,
    count: usize,
}

impl Splitter {
    pub(super) fn new(dialect: Dialect) -> Self {
        let reader = |has_quotes| ReaderBuilder::new().delimiter(dialect.separator).quoting(has_quotes).build();
        let ends = vec![0; COLUMNS_MAX];
        Self { dialect, with_quotes: reader(true), without_quotes: reader(false), bytes: Vec::new(), ends, count: 0 }
    }

    /// The cells of the last row.
    pub(super) fn cells(&self) -> impl Iterator<Item = &[u8]> {
        let ends = &self.ends[..self.count];
        std::iter::once(&0).chain(ends).zip(ends).map(|(start, end)| &self.bytes[*start..*end])
    }

    /// Divides the row that begins with the line in `text`, and returns its number of lines. While a cell in quotes goes on,
    /// `append_line` adds the next line to `text`, or returns false.
    pub(super) fn split(
        &mut self,
        text: &mut Vec<u8>,
        line_end: u8,
        mut append_line: impl FnMut(&mut Vec<u8>) -> Result<bool, String>,
    ) -> Result<u64, String> {
        self.count = 0;
        if text.iter().all(|byte| b" \r".contains(byte)) {
            return Ok(1);
        }
        let has_quotes = self.dialect.reads_quotes(without_return(text))?;
        let reader = if has_quotes { &mut self.with_quotes } else { &mut self.without_quotes };

        // A new reader would drop U+FEFF from the first key. It skips this empty line.
        reader.reset();
        reader.read_record(b"\n", &mut [0], &mut [0]);

        let mut lines = 1;
        let mut start = 0;
        let mut filled = 0;
        loop {
            if self.dialect.skips_spaces {
                let mut line = text.split_off(start);
                self.dialect.remove_spaces(&mut line, lines > 1);
                text.append(&mut line);
            }
            text.push(line_end);
            self.bytes.resize(self.bytes.len().max(text.len() + 1), 0);

            let (result, read, written, ended) =
                reader.read_record(&text[start..], &mut self.bytes[filled..], &mut self.ends[self.count..]);
            filled += written;
            self.count += ended;
            match result {
                ReadRecordResult::Record if text[start + read..].trim_ascii().is_empty() => {
                    text.truncate(start + read - 1);
                    break;
                }
                ReadRecordResult::Record => {
                    return Err("some lines end in CR and others in LF; save the file with one kind of line end".into());
                }
                ReadRecordResult::InputEmpty if self.count < COLUMNS_MAX => start = text.len(),
                _ => return Err(format!("the row has more than {COLUMNS_MAX} cells")),
            }

            if !append_line(text)? {
                return Err(self.about_quotes("a quote is opened here and never closed"));
            }
            lines += 1;
        }

        if has_quotes && memchr(b'"', text).is_some() {
            self.check_quotes(text, line_end)?;
        }
        Ok(lines)
    }

    /// Checks that the cells, written again, give the text of their row.
    fn check_quotes(&self, text: &[u8], line_end: u8) -> Result<(), String> {
        let mut rest = text;
        for cell in self.cells() {
            let is_enclosed = rest.starts_with(b"\"");
            let length = cell.len() + if is_enclosed { memchr_iter(b'"', cell).count() + 2 } else { 0 };
            let written = rest.split_at_checked(length).filter(|(own, _)| !is_enclosed || own.ends_with(b"\""));
            rest = match written {
                Some((_, [])) => &[],
                Some((_, [next, later @ ..])) if *next == self.dialect.separator => later,
                _ => {
                    let cause = format!("something follows the closing quote in {}", shown(rest));
                    return Err(self.about_quotes(&format!("{cause}; within quotes, write \"\"")));
                }
            };
        }

        // One cell begins with a quote and a later one ends with an inch mark.
        let is_row = |line| self.dialect.pieces(line).count() >= self.dialect.width;
        let has_rows = text.contains(&line_end) && text.split(|byte| *byte == line_end).all(is_row);
        if has_rows && self.dialect.quotes == Quotes::SeemToEnclose {
            return Err(self.about_quotes("a quote is opened here, and encloses lines that look like rows"));
        }
        Ok(())
    }

    fn about_quotes(&self, cause: &str) -> String {
        match self.dialect.quotes {
            Quotes::SeemToEnclose => format!("{cause}; {ADVICE_ABOUT_QUOTES}"),
            _ => cause.to_owned(),
        }
    }
}

pub(super) fn without_return(line: &[u8]) -> &[u8] {
    line.strip_suffix(b"\r").unwrap_or(line)
}
