//! Reads the rows of a file, one after the other.

use super::{
    LineError, Parsed, ReadOptions, RecordFormat, Step,
    document::{Found, Shape},
    objects, shown,
    split::{Dialect, without_return},
    start::{LineForm, Source, Start, is_enough},
    warning::RowWarnings,
};
use crate::{
    files::{
        encoding::FileEncoding,
        text_file::{LineEnd, Lines},
    },
    text::KeyText,
};
use std::io::Read;

/// Most lines at the beginning of a file that are looked at.
const FIRST_LINES_MAX: usize = 1 << 20;

/// Reads the rows of a file.
pub struct RowReader {
    source: Source,
    encoding: FileEncoding,
    keys: KeyText,
    /// The first line that can have a row.
    from_line: u64,
    /// The dialect of a table that began with comments, and so may have more.
    commented: Option<Dialect>,
    is_raw: bool,
    has_repeated_header: bool,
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

impl RowReader {
    /// Reads the beginning of a file, and chooses its form.
    ///
    /// # Errors
    /// When the file cannot be read, is no text, has no evident form, or lacks a column that the options name.
    pub fn open(file: impl Read + Send + 'static, keys: KeyText, options: &ReadOptions) -> Result<Self, LineError> {
        let of_file = |message: String| LineError { line: 0, message };
        let separator = options.separator.unwrap_or(b'\t');
        // In TSV a lone carriage return may belong to a value.
        let has_lines = |head: &[u8]| {
            let pieces = || head.split(|byte| *byte == b'\r').filter(|piece| !piece.is_empty());
            let may_be_tsv = options.format.or(options.by_extension).is_none_or(|format| format == RecordFormat::Tsv);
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
            encoding.check(text).map_err(|why| of_file(format!("line {line}, {}, {why}", shown(text))))?;
        }

        let mut start = Start::new(&beginning, &first, keys, options);
        Ok(Self {
            source: start.source(lines).map_err(of_file)?,
            encoding,
            keys,
            from_line: options.from_line.max(start.first_line),
            commented: start.commented,
            is_raw: options.raw,
            has_repeated_header: false,
            next_line: 1,
            text: Vec::new(),
            warnings: RowWarnings::default(),
            notes: start.notes,
        })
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
            let (line, step) = match &self.source {
                Source::Lines(..) => (self.next_line, self.read_line()),
                Source::Document(..) => self.read_value(),
            };

            match step.map_err(|message| LineError { line, message })? {
                Step::Nothing => {}
                Step::Header if std::mem::replace(&mut self.has_repeated_header, true) => {}
                Step::Header => self.notes.push((line, "this line repeats the header".to_owned())),
                Step::End => return Ok(None),
                Step::Row(parsed) => {
                    self.notes.extend(self.warnings.about(&parsed, self.keys).map(|note| (line, note)));
                    return Ok(Some((line, parsed)));
                }
            }
        }
    }

    /// Reads the next value of a JSON text, and returns its line, too.
    fn read_value(&mut self) -> (u64, Result<Step, String>) {
        let Source::Document(document, objects) = &mut self.source else { unreachable!("the caller has checked") };
        let found = document.next().map_err(|error| error.to_string());
        self.next_line = document.scanner.line;

        let step = found.and_then(|found| match found {
            None => Ok(Step::End),
            Some(_) if document.line < self.from_line => Ok(Step::Nothing),
            Some(Found::Row(text)) => {
                check(self.encoding, &text)?;
                objects.parse(self.keys, &text).map(Step::Row)
            }
            Some(Found::Field(name, text)) if document.shape == Shape::Map => {
                check(self.encoding, name.as_bytes())?;
                check(self.encoding, &text)?;
                objects.parse_field(self.keys, &name, &text).map(Step::Row)
            }
            Some(Found::Field(name, text)) => {
                self.notes.extend(objects::about_field_of_etcd(&name, &text).map(|note| (0, note)));
                Ok(Step::Nothing)
            }
        });
        (document.line, step)
    }

    /// Reads the lines of one row. A cell in quotes may have several.
    fn read_line(&mut self) -> Result<Step, String> {
        let Source::Lines(lines, form) = &mut self.source else { unreachable!("the caller has checked") };
        let text = &mut self.text;
        text.clear();
        if !append_line(lines, text)? {
            return Ok(Step::End);
        }

        self.next_line += 1;
        let is_comment = |dialect: Dialect| text.starts_with(b"#") && dialect.pieces(text).count() < dialect.width;
        if self.next_line <= self.from_line || self.commented.is_some_and(is_comment) {
            return Ok(Step::Nothing);
        }

        if let LineForm::Table(table) = form {
            self.next_line += table.splitter.split(text, lines.end().byte(), |text| append_line(lines, text))? - 1;
        }
        check(self.encoding, text)?;

        let parsed = match form {
            LineForm::Table(table) => return table.parse(self.keys, text),
            LineForm::Tsv(tsv) if self.is_raw && lines.end() != LineEnd::CrLf => tsv.parse(self.keys, text)?,
            LineForm::Tsv(tsv) => tsv.parse(self.keys, without_return(text))?,
            LineForm::Json(_) if text.trim_ascii().is_empty() => None,
            LineForm::Json(objects) => Some(objects.parse(self.keys, text.trim_ascii())?),
        };
        Ok(parsed.map_or(Step::Nothing, Step::Row))
    }
}

fn check(encoding: FileEncoding, text: &[u8]) -> Result<(), String> {
    encoding.check(text).map_err(|why| format!("{} {why}", shown(text)))
}

fn append_line(lines: &mut Lines, text: &mut Vec<u8>) -> Result<bool, String> {
    // A line that is too long has been read in part, which shows its key.
    lines.append_next(text).map_err(|error| match &text[..] {
        [] => error.to_string(),
        text => format!("{error}, in {}", shown(text)),
    })
}
