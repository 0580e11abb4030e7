//! Reads the rows of a file, one after the other.

use super::{
    LineError, Parsed, ReadOptions, RecordFormat, Step,
    comments::Comments,
    document::{Found, Shape},
    fields::Dialect,
    objects, shown,
    start::{LineForm, Source, Start, format_of, is_enough},
    warning::RowWarnings,
};
use crate::{
    files::{
        encoding::FileEncoding,
        text_file::{LineEnd, Lines},
    },
    text::KeyText,
};
use std::io::{self, Read};

/// Most lines at the beginning of a file that are looked at.
const FIRST_LINES_MAX: usize = 1 << 20;

/// Reads the rows of a file.
pub struct RowReader {
    source: Source,
    encoding: FileEncoding,
    keys: KeyText,
    /// The first line that can have a row.
    from_line: u64,
    next_line: u64,
    text: Vec<u8>,
    warnings: RowWarnings,
    notes: Vec<(u64, String)>,
}

impl std::fmt::Debug for RowReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RowReader").field("next_line", &self.next_line).finish_non_exhaustive()
    }
}

/// Whether a line of CSV is really several lines. They would all be taken for the header.
fn has_inner_return(line: &[u8]) -> bool {
    crate::files::text_file::unquoted_ends(line.trim_ascii_end()).any(|at| line[at] == b'\r')
}

/// Checks the encoding of a line before any row is written. A wrong one refuses the whole file.
fn check_line(encoding: FileEncoding, line: u64, text: &[u8]) -> Result<(), LineError> {
    encoding.check(text).map_err(|why| LineError {
        line: 0,
        message: format!("line {line}, {}, {why}\n  written: nothing", shown(text)),
    })
}

impl RowReader {
    /// Reads the beginning of a file, and chooses its form.
    ///
    /// # Errors
    /// When the file cannot be read, is no text, or lacks a column that the options name.
    pub fn open(file: impl Read + Send + 'static, keys: KeyText, options: &ReadOptions) -> Result<Self, LineError> {
        let of_file = |message: String| LineError { line: 0, message };
        let separator = options.separator.unwrap_or(b'\t');
        // In TSV a lone carriage return may belong to a value.
        let has_lines = |head: &[u8]| {
            let pieces = || head.split(|byte| *byte == b'\r').filter(|piece| !piece.is_empty());
            let may_be_tsv = options.format.is_none_or(|format| format == RecordFormat::Tsv);
            !may_be_tsv || pieces().filter(|piece| piece.contains(&separator)).count() != 1
        };
        let (lines, beginning) =
            Lines::of(file, options.encoding, is_enough, has_lines).map_err(|error| of_file(error.to_string()))?;
        let (head, end) = (&beginning.text[..], lines.end().byte());
        let mut first: Vec<&[u8]> = head.split(|byte| *byte == end).take(FIRST_LINES_MAX).map(without_return).collect();
        if !beginning.is_whole && first.len() > 1 {
            first.pop(); // it may go on behind the head
        }

        // In a wrong encoding, the guesses below would fail with errors that mislead.
        let encoding = beginning.encoding;
        for (line, text) in (1..).zip(&first).filter(|(_, text)| text.len() < head.len() || beginning.is_whole) {
            check_line(encoding, line, text)?;
        }

        let mut start = Start::default();
        let options = &mut options.clone();
        if let Some(comments) = Comments::of(&first, options) {
            first[..comments.lines].fill(b"");
            let next_line = comments.lines as u64 + 1;
            options.from_line = options.from_line.max(next_line);
            options.header = comments.has_header.then_some(next_line).or(options.header);
            start.notes = comments.notes();
        }
        let source = match options.format.unwrap_or_else(|| format_of(head, &first, options)) {
            RecordFormat::Tsv => Source::Lines(lines, start.tsv(&beginning, &first, keys, options).map_err(of_file)?),
            RecordFormat::Csv if first.first().is_some_and(|line| has_inner_return(line)) => {
                return Err(of_file(
                    "some lines end in CR and others in LF; save the file with one kind of line end".into(),
                ));
            }
            RecordFormat::Csv => Source::Lines(lines, start.csv(&first, keys, options).map_err(of_file)?),
            _ => start.json(lines, head, &first, options),
        };
        let (from_line, warnings) = (options.from_line.max(start.first_line), RowWarnings::default());
        Ok(Self { source, encoding, keys, from_line, next_line: 1, text: Vec::new(), warnings, notes: start.notes })
    }

    /// Reads a file of lines to its end, and checks that all of it fits its encoding.
    ///
    /// # Errors
    /// The first line that does not fit.
    pub fn check_encoding(mut self) -> Result<(), LineError> {
        let Source::Lines(lines, _) = &mut self.source else { return Ok(()) };
        let mut line = 1;
        // No load gets past a line that cannot be read, and the load says why.
        while let Ok(true) = lines.next(&mut self.text) {
            check_line(self.encoding, line, &self.text)?;
            line += 1;
        }
        Ok(())
    }

    /// The line at which reading goes on.
    #[must_use]
    pub const fn next_line(&self) -> u64 {
        self.next_line
    }

    /// Takes the notes that there are so far, each with its line. 0 stands for the whole file.
    pub fn notes(&mut self) -> impl Iterator<Item = (u64, String)> {
        self.notes.drain(..)
    }

    /// The next row, and the line in which it begins.
    ///
    /// # Errors
    /// What is wrong, and in which line.
    pub fn next_row(&mut self) -> Result<Option<(u64, Parsed)>, LineError> {
        loop {
            let (line, parsed) = self.read();
            let parsed = match parsed {
                Err(message) => return Err(LineError { line, message }),
                Ok(Step::Nothing) => continue,
                Ok(Step::Header) => {
                    self.notes.extend(self.warnings.about_header().map(|note| (line, note)));
                    continue;
                }
                Ok(Step::End) => {
                    self.notes.extend(self.warnings.summary().map(|note| (0, note)));
                    return Ok(None);
                }
                Ok(Step::Row(parsed)) => parsed,
            };
            self.notes.extend(self.warnings.about(&parsed, self.keys, line).into_iter().map(|note| (line, note)));
            return Ok(Some((line, parsed)));
        }
    }

    fn read(&mut self) -> (u64, Result<Step, String>) {
        let (line, keys) = (self.next_line, self.keys);
        let encoding = self.encoding;
        let check = |text: &[u8]| encoding.check(text).map_err(|why| format!("{} {why}", shown(text)));

        let (lines, form) = match &mut self.source {
            Source::Lines(lines, form) => (lines, &*form),
            Source::Document(document, objects) => {
                let found = document.next().map_err(|error| error.to_string());
                self.next_line = document.scanner.line;
                let step = found.and_then(|found| match found {
                    None => Ok(Step::End),
                    Some(_) if document.line < self.from_line => Ok(Step::Nothing),
                    Some(Found::Row(text)) => check(&text).and_then(|()| objects.parse(keys, &text)).map(Step::Row),
                    Some(Found::Field(name, text)) if document.shape == Shape::Map => {
                        check(name.as_ref())?;
                        check(&text)?;
                        objects::of_field(keys, &name, &text).map(Step::Row)
                    }
                    Some(Found::Field(name, text)) => {
                        self.notes.extend(objects::about_field_of_etcd(&name, &text).map(|note| (0, note)));
                        Ok(Step::Nothing)
                    }
                });
                return (document.line, step);
            }
        };
        let is_skipped = line < self.from_line;
        let step = form.read(lines, &mut self.text, is_skipped).and_then(|count| {
            self.next_line += count;
            if !is_skipped {
                check(&self.text)?;
            }
            let parsed = match form {
                _ if count == 0 => return Ok(Step::End),
                _ if is_skipped => None,
                LineForm::Tsv(tsv) if tsv.raw && !tsv.quoted && lines.end() != LineEnd::CrLf => {
                    tsv.parse(keys, &self.text)?
                }
                LineForm::Tsv(tsv) => tsv.parse(keys, without_return(&self.text))?,
                LineForm::Table(table) => return table.parse(keys, without_return(&self.text)),
                LineForm::Json(_) if self.text.trim_ascii().is_empty() => None,
                LineForm::Json(objects) => Some(objects.parse(keys, self.text.trim_ascii())?),
            };
            Ok(parsed.map_or(Step::Nothing, Step::Row))
        });
        (line, step)
    }
}

impl LineForm {
    /// Reads the lines of one row into `text`, and returns their number. A field in quotes may have several.
    fn read(&self, lines: &mut Lines, text: &mut Vec<u8>, is_skipped: bool) -> Result<u64, String> {
        // A line that is too long has been read in part, which shows its key.
        let failed = |error: io::Error, text: &[u8]| match text {
            [] => error.to_string(),
            text => format!("{error}, in {}", shown(text)),
        };
        if !lines.next(text).map_err(|error| failed(error, text))? {
            return Ok(0);
        }
        let dialect = match self {
            Self::Table(table) if !is_skipped => table.dialect,
            Self::Tsv(tsv) if tsv.quoted && !is_skipped => Dialect::of(tsv.separator),
            _ => return Ok(1),
        };
        let (mut count, mut is_open) = (1, dialect.ends_in_quotes(text, false));
        while is_open {
            text.push(lines.end().byte());
            let end = text.len();
            if !lines.append_next(text).map_err(|error| failed(error, text))? {
                return Err("a quote is opened here and never closed".to_owned());
            }
            (count, is_open) = (count + 1, dialect.ends_in_quotes(&text[end..], true));
        }
        Ok(count)
    }
}

fn without_return(line: &[u8]) -> &[u8] {
    line.strip_suffix(b"\r").unwrap_or(line)
}
