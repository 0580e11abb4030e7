//! Chooses how to read a file, by its beginning and the options.

use super::{
    ReadOptions, RecordFormat, WHOLE_ROW,
    document::{Document, Found, Scanner, Shape, has_whole_value},
    evidence::{CellType, FirstLine, has_only_names},
    head::{Head, SAMPLE_ROWS, Sample, TITLES_MAX},
    objects::{Objects, check_map},
    shown,
    split::{ADVICE_ABOUT_QUOTES, Dialect, Quotes},
    table::Table,
    tsv::{Backslashes, Tsv, is_sorted_like_dump, may_have_header},
};
use crate::{
    files::text_file::{Beginning, Lines, unquoted_ends},
    text::KeyText,
};
use serde::de::IgnoredAny;
use std::io::Read;

/// How a line becomes a row.
#[derive(Debug)]
pub(super) enum LineForm {
    Tsv(Tsv),
    Table(Box<Table>),
    Json(Objects),
}

/// A file, and how it is read.
pub(super) enum Source {
    Lines(Lines, LineForm),
    Document(Document<Box<dyn Read + Send>>, Objects),
}

/// The beginning of a file, and what it says about the rest.
pub(super) struct Start<'a> {
    beginning: &'a Beginning,
    /// Its whole lines, without their ends.
    lines: &'a [&'a [u8]],
    keys: KeyText,
    options: &'a ReadOptions,
    /// The first line that can have a row.
    pub(super) first_line: u64,
    /// The dialect of a table that has comments.
    pub(super) commented: Option<Dialect>,
    pub(super) notes: Vec<(u64, String)>,
}

/// Whether the beginning of a file is long enough to choose its form: it has whole rows below any titles and header.
pub(super) fn is_enough(head: &[u8]) -> bool {
    let mut row_ends = unquoted_ends(head).filter(|at| *at > 0 && !b"\r\n".contains(&head[at - 1]));
    row_ends.nth(TITLES_MAX + 2).is_some() && has_whole_value(head)
}

impl<'a> Start<'a> {
    pub(super) fn new(beginning: &'a Beginning, lines: &'a [&[u8]], keys: KeyText, options: &'a ReadOptions) -> Self {
        Self { beginning, lines, keys, options, first_line: 1, commented: None, notes: Vec::new() }
    }

    /// Chooses the form.
    ///
    /// # Errors
    /// When the evidence does not decide, or the file lacks a column that the options name.
    pub(super) fn source(&mut self, lines: Lines) -> Result<Source, String> {
        match self.options.format.or(self.options.by_extension).unwrap_or_else(|| self.format()) {
            RecordFormat::Tsv => Ok(Source::Lines(lines, self.tsv()?)),
            RecordFormat::Csv => Ok(Source::Lines(lines, self.csv()?)),
            format => self.json(lines, format == RecordFormat::Jsonl),
        }
    }

    /// The form of a file whose name says nothing. In doubt it is TSV, the form of a dump.
    fn format(&self) -> RecordFormat {
        let has_tab = |line: &[u8]| line.contains(&b'\t');
        let first = self.lines.iter().find(|line| line.iter().any(|byte| *byte != b' ')).copied().unwrap_or_default();
        if self.options.quoted || has_tab(first) {
            return RecordFormat::Tsv;
        }

        let value = || serde_json::Deserializer::from_slice(&self.beginning.text).into_iter::<IgnoredAny>().next();
        let is_json = || value().is_some_and(|value| value.map_or_else(|error| error.is_eof(), |_| true));
        if matches!(first.trim_ascii(), [b'{' | b'[', ..]) && is_json() {
            return RecordFormat::Json;
        }

        let quotes = |separator| if separator == b'\t' { Quotes::Text } else { Quotes::Enclose };
        let table = Head::of(self.lines, self.options.separator, quotes);
        let fitting = table.usual_width().1;
        let with_tabs = self.lines.iter().filter(|line| has_tab(line)).count();
        // Titles with commas may stand above rows with tabs.
        let has_columns = fitting > 0 && (fitting == table.rows.len() || with_tabs * 4 < self.lines.len());
        let has_other_separator = self.options.separator.is_none() && table.dialect.separator != b'\t';
        if has_columns && has_other_separator && !self.options.raw { RecordFormat::Csv } else { RecordFormat::Tsv }
    }

    fn csv(&mut self) -> Result<LineForm, String> {
        let head = Head::of(self.lines, self.options.separator, |_| Quotes::Enclose);
        if let Some(rival) = head.rival {
            let [one, other] = [head.dialect.separator, rival].map(char::from);
            let advice = format!("add --separator '{one}' or --separator '{other}'");
            return Err(self.about(&head.rows[0], &format!("and the lines below it have two separators; {advice}")));
        }

        let header = self.header(&head, |at| head.judge(at))?;
        self.table(&head, header, Backslashes::Text)
    }

    fn tsv(&mut self) -> Result<LineForm, String> {
        let ReadOptions { raw, quoted, format, separator, .. } = *self.options;
        let first = self.lines.iter().find(|line| !line.is_empty()).copied().unwrap_or_default();
        let separator = separator.unwrap_or(b'\t');
        let is_first_enclosed = matches!(first.split(|byte| *byte == separator).next(), Some([b'"', .., b'"']));
        let quotes = match (quoted, raw) {
            (true, _) => Quotes::Enclose,
            (_, true) => Quotes::Text,
            _ if is_first_enclosed => Quotes::SeemToEnclose,
            _ => Quotes::Unknown,
        };
        let head = Head::of(self.lines, Some(separator), |_| quotes);

        // No dump has a byte-order mark or a carriage return.
        let is_sorted = separator == b'\t' && is_sorted_like_dump(self.lines);
        let is_edited = self.beginning.encoding.has_mark() || self.beginning.text.contains(&b'\r');
        let judge = |at| if is_sorted { self.judge_sorted(&head, is_edited) } else { head.judge(at) };
        let header = self.header(&head, judge)?;

        let is_dump = is_sorted && !is_edited && header.is_none();
        let backslashes = match raw {
            true => Backslashes::Text,
            false if is_dump || format.is_some() => Backslashes::Escapes,
            false => Backslashes::Unknown,
        };
        if header.is_some() || quoted || self.options.chooses_columns() {
            return self.table(&head, header, backslashes);
        }

        if quotes == Quotes::SeemToEnclose && format.is_none() {
            return Err(format!("the first key, in {}, is in quotes; {ADVICE_ABOUT_QUOTES}", shown(first)));
        }
        if !is_sorted {
            self.skip_comments(&head);
        }
        let quotes = if raw || is_dump || format.is_some() { Quotes::Text } else { Quotes::SeemText };
        Ok(LineForm::Tsv(Tsv { dialect: Dialect { quotes, ..head.dialect }, backslashes }))
    }

    /// Every line of a dump is a row, and older releases have not escaped a first row that looks like a header. So the first
    /// line of a sorted file is a header only with usual names and a second sign.
    fn judge_sorted(&self, head: &Head, is_edited: bool) -> FirstLine {
        let first = &head.rows[0];
        let below = &head.rows[1..];
        let is_typed = |column: usize| {
            let is_word = |row: &Sample| row.cells.get(column).is_none_or(|cell| CellType::of(cell) == CellType::Word);
            below.len() > 1 && !below.iter().any(is_word)
        };
        let lacks_line_end = self.beginning.is_whole && !self.beginning.text.ends_with(b"\n");

        if has_only_names(&first.cells) && first.line == 1 && (is_edited || lacks_line_end || (0..2).any(is_typed)) {
            FirstLine::Header
        } else if may_have_header(self.lines) || is_edited && head.judge(0) == FirstLine::Header {
            FirstLine::Undecided
        } else {
            FirstLine::Row
        }
    }

    /// The place of the header among the rows of `head`. `judge` is asked unless the options decide.
    fn header(&self, head: &Head, judge: impl Fn(usize) -> FirstLine) -> Result<Option<usize>, String> {
        let options = self.options;
        match options.header {
            Some(0) => return Ok(None),
            Some(line) => {
                let no_line = || format!("--header={line}: the first {SAMPLE_ROWS} rows have no such line");
                return head.rows.iter().position(|row| row.line >= line).map(Some).ok_or_else(no_line);
            }
            None => {}
        }

        // Without a separator, the error of the first row says more.
        let at = head.after_titles();
        let Some(first) = head.rows.get(at).filter(|row| row.cells.len() > 1 || options.key_column.is_some()) else {
            return Ok(None);
        };
        let is_name = |column: &String| column != WHOLE_ROW && column.parse::<u64>().is_err();
        let names_column = [&options.key_column, &options.value_column].into_iter().flatten().any(is_name);
        let is_no_key = self.keys.is_integer() && CellType::of(&first.cells[0]) == CellType::Word;
        if names_column || is_no_key && options.key_column.is_none() && head.judge(at) != FirstLine::Row {
            return Ok(Some(at));
        }

        // Above a row, a line with few cells may be a title, a row, or a header that leaves its first column unnamed.
        let top = &head.rows[0];
        let doubtful = match judge(at) {
            FirstLine::Header => return Ok(Some(at)),
            FirstLine::Undecided => first,
            FirstLine::Row if top.cells.len() == 1 => return Ok(None),
            FirstLine::Row => match judge(0) {
                FirstLine::Row => return Ok(None),
                FirstLine::Header if top.cells[0].is_empty() => return Ok(Some(0)),
                _ => top,
            },
        };

        // The names of two columns are not stored.
        if doubtful.line < options.from_line && head.usual_width().0 <= 2 {
            return Ok(None);
        }
        let flag = if doubtful.line == 1 { "--header".to_owned() } else { format!("--header={}", doubtful.line) };
        let title =
            (doubtful.line < first.line).then(|| format!("; if it is a title, also --from-line {}", first.line));
        let advice = format!("add {flag} or --no-header{}", title.unwrap_or_default());
        Err(self.about(doubtful, &format!("may name the columns, or be a row; {advice}")))
    }

    fn about(&self, row: &Sample, cause: &str) -> String {
        format!("line {}, {}, {cause}", row.line, shown(self.lines[row.line as usize - 1]))
    }

    fn skip_comments(&mut self, head: &Head) {
        self.first_line = head.first_line;
        if head.has_comments {
            self.commented = Some(head.dialect);
            self.notes.push((head.first_line - 1, "the lines up to this one are comments".to_owned()));
        }
    }

    fn table(&mut self, head: &Head, header: Option<usize>, backslashes: Backslashes) -> Result<LineForm, String> {
        let options = self.options;
        let names = header.map(|at| &head.rows[at].cells[..head.rows[at].width()]);
        let usual_cells = head.usual_width().0;
        let rows = head.rows.iter().skip(header.unwrap_or(0)).filter(|row| row.cells.len() == usual_cells);

        // A column at the end may have cells and no name. But then the header has its separator, too.
        let usual = rows.map(Sample::width).max().unwrap_or(0);
        let width = header.map_or(usual, |at| usual.min(head.rows[at].cells.len()).max(head.rows[at].width()));
        // A list of keys is loaded only on request, because the separator may be one that is not tried.
        let is_list = usual == 0 && options.key_column.is_some() && options.value_column.is_none();
        let mut table = Table::new(head.dialect, names, width.max(if is_list { 1 } else { 2 }), options)?;
        table.may_be_list = usual == 0;
        // No program writes our escapes into a wider table.
        table.backslashes = if width <= 2 { backslashes } else { Backslashes::Text };

        self.skip_comments(head);
        if head.dialect.skips_spaces {
            self.notes.push((0, "the spaces behind the separators are not loaded".to_owned()));
        }
        if let Some(at) = header {
            self.skip_header(head, at, table.roles());
        }
        Ok(LineForm::Table(Box::new(table)))
    }

    /// Notes that the rows begin below this header.
    fn skip_header(&mut self, head: &Head, at: usize, roles: Option<String>) {
        let Sample { line, next_line, .. } = head.rows[at];
        self.first_line = next_line;
        if self.options.header.is_some() {
            return;
        }

        if at > 0 {
            self.notes.push((head.rows[0].line, format!("the titles above line {line} are not loaded")));
        }
        // A user who names a column knows of the header.
        let is_guessed = self.options.key_column.as_ref().is_none_or(|key| key.parse::<u64>().is_ok());
        if let Some(roles) = roles.filter(|_| is_guessed) {
            self.notes.push((line, format!("this line names the columns: {roles}")));
        }
    }

    fn json(&mut self, lines: Lines, is_jsonl: bool) -> Result<Source, String> {
        let head = &self.beginning.text[..];
        let options = self.options;
        let filled = self.lines.iter().map(|line| line.trim_ascii()).filter(|line| !line.is_empty());
        let first_line = filled.clone().next().unwrap_or_default();
        let is_lines = is_jsonl && first_line.len() > 1;
        let is_row = |name: &str| ["key", "value"].contains(&&*name.to_lowercase());
        let shape = Shape::of(head, |name| is_lines || options.chooses_columns() || is_row(name));

        // A wrong line can be skipped only where each row has a line of its own.
        let has_lines = match shape {
            Shape::Stream => is_lines || serde_json::from_slice::<IgnoredAny>(first_line).is_ok(),
            Shape::Map => is_lines,
            Shape::Array | Shape::Etcd => false,
        };
        let end = lines.end().byte();
        let sample: Vec<Found> = if has_lines {
            filled.take(SAMPLE_ROWS).map(|line| Found::Row(line.to_vec())).collect()
        } else {
            let mut document = Document::new(Scanner::new(head, end), shape);
            std::iter::from_fn(|| document.next().ok().flatten()).take(SAMPLE_ROWS).collect()
        };
        if shape == Shape::Map && !options.raw {
            check_map(&sample)?;
        }

        let objects = Objects::of(&sample, shape, options);
        let is_named =
            shape == Shape::Etcd || matches!(options.format, Some(RecordFormat::Etcd | RecordFormat::Consul));
        let is_guessed = options.key_column.is_none() && !is_named;
        self.notes.extend(objects.roles().filter(|_| is_guessed).map(|roles| (0, roles)));
        if has_lines {
            return Ok(Source::Lines(lines, LineForm::Json(objects)));
        }
        Ok(Source::Document(Document::new(Scanner::new(lines.into_text(), end), shape), objects))
    }
}
