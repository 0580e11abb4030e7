//! Chooses how to read a file, by its beginning and the options.

use super::{
    ReadOptions, RecordFormat,
    document::{Document, Found, Scanner, Shape, has_whole_value},
    head::{Head, SAMPLE_ROWS, Sample, TITLES_MAX, is_name, is_sure_header},
    objects::Objects,
    shown,
    table::Table,
    tsv::Tsv,
};
use crate::{
    files::text_file::{Beginning, Lines, unquoted_ends},
    text::{KeyText, from_tsv},
};
use serde::de::IgnoredAny;
use std::io::BufRead;

/// How a line becomes a row.
#[derive(Debug)]
pub(super) enum LineForm {
    Tsv(Tsv),
    Table(Table),
    Json(Objects),
}

/// A file, and how it is read.
pub(super) enum Source {
    Lines(Lines, LineForm),
    Document(Document<Box<dyn BufRead + Send>>, Objects),
}

/// What the beginning of a file says about the rest.
#[derive(Default)]
pub(super) struct Start {
    /// The first line that can have a row.
    pub(super) first_line: u64,
    pub(super) notes: Vec<(u64, String)>,
}

/// Whether the beginning of a file is long enough to choose its form: it has whole rows below any titles and header.
pub(super) fn is_enough(head: &[u8]) -> bool {
    let mut row_ends = unquoted_ends(head).filter(|at| *at > 0 && !b"\r\n".contains(&head[at - 1]));
    row_ends.nth(TITLES_MAX + 2).is_some() && has_whole_value(head)
}

/// The form of a file whose name says nothing. In doubt it is TSV, the form of a dump.
pub(super) fn format_of(head: &[u8], lines: &[&[u8]], options: &ReadOptions) -> RecordFormat {
    let has_tab = |line: &[u8]| line.contains(&b'\t');
    let first = lines.iter().copied().find(|line| line.iter().any(|byte| *byte != b' ')).unwrap_or_default();
    if options.raw || options.quoted || has_tab(first) {
        return RecordFormat::Tsv;
    }
    let value = || serde_json::Deserializer::from_slice(head).into_iter::<IgnoredAny>().next();
    let is_json = || value().is_some_and(|value| value.map_or_else(|error| error.is_eof(), |_| true));
    if matches!(first.trim_ascii(), [b'{' | b'[', ..]) && is_json() {
        return RecordFormat::Json;
    }
    let table = Head::of(lines, options.separator);
    let (fitting, with_tabs) = (table.usual_width().1, lines.iter().filter(|line| has_tab(line)).count());
    // Titles with commas may stand above rows with tabs.
    let has_columns = fitting > 0 && (fitting == table.rows.len() || with_tabs * 4 < lines.len());
    let has_other_separator = options.separator.is_none() && table.dialect.separator != b'\t';
    if has_columns && has_other_separator { RecordFormat::Csv } else { RecordFormat::Tsv }
}

impl Start {
    /// The place of the header. `guess` is asked about the first row below the titles, unless the options decide.
    fn header(
        head: &Head,
        keys: KeyText,
        options: &ReadOptions,
        guess: impl Fn(usize) -> bool,
    ) -> Result<Option<usize>, String> {
        let at = head.after_titles();
        let is_named = [&options.key_column, &options.value_column].into_iter().flatten();
        let is_named = is_named.filter(|name| *name != super::WHOLE_ROW).any(|name| name.parse::<u64>().is_err());
        match options.header {
            Some(0) => Ok(None),
            Some(line) => {
                let at = head.rows.iter().position(|row| row.line >= line);
                at.map(Some).ok_or_else(|| format!("--header={line}: the first {SAMPLE_ROWS} rows have no such line"))
            }
            None => Ok((at < head.rows.len()
                && (is_named || keys.is_integer() && head.differs_in(at, 0) || guess(at)))
            .then_some(at)),
        }
    }

    /// Notes that the rows begin below this header.
    fn skip(&mut self, head: &Head, at: usize, roles: Option<String>, options: &ReadOptions) {
        let Sample { line, next_line, .. } = head.rows[at];
        self.first_line = next_line;
        if at > 0 && options.header.is_none() {
            let titles = format!(
                "{} and all else above line {line} is taken for a title, and not loaded",
                shown(&head.rows[0].text)
            );
            self.notes.push((head.rows[0].line, titles));
        }
        // A user who names a column knows of the header.
        let is_guessed =
            options.header.is_none() && options.key_column.as_ref().is_none_or(|key| key.parse::<u64>().is_ok());
        if let Some(roles) = roles.filter(|_| is_guessed) {
            self.notes.push((line, format!("this line names the columns (if it is a row, add --no-header): {roles}")));
        }
    }

    fn table(&mut self, head: &Head, header: Option<usize>, options: &ReadOptions) -> Result<LineForm, String> {
        let names = header.map(|at| &head.rows[at].cells[..head.rows[at].width()]);
        let rows = head.rows.iter().skip(header.unwrap_or(0)).filter(|row| row.cells.len() == head.usual_width().0);
        // A column at the end may have cells and no name. But then the header has its separator, too.
        let usual = rows.map(Sample::width).max().unwrap_or(0);
        let width = header.map_or(usual, |at| usual.min(head.rows[at].cells.len()).max(head.rows[at].width()));
        // A list of keys is loaded only on request, because the separator may be one that is not tried.
        let is_list = usual == 0 && options.key_column.is_some() && options.value_column.is_none();
        let mut table = Table::new(head.dialect, names, width.max(if is_list { 1 } else { 2 }), options)?;
        table.may_be_list = usual == 0;
        self.notes.extend(head.about_separator().map(|note| (0, note)));
        self.first_line = head.first_line;
        if let Some(at) = header {
            self.skip(head, at, table.roles(), options);
        } else if let Some(first) = head.rows.get(head.after_titles()).filter(|_| options.header.is_none()) {
            let is_title = |row: &Sample| row.cells.len() == 1;
            if let Some(title) = head.rows.iter().take(head.after_titles()).rfind(|row| is_title(row)) {
                self.first_line = title.next_line;
                let above = if title.line > head.rows[0].line { ", like all above it" } else { "" };
                let note = format!("{} is taken for a title, and not loaded{above}", shown(&title.text));
                self.notes.push((title.line, note));
            }
            if options.from_line <= first.line {
                let note = format!(
                    "{} is loaded as a row; if it names the columns, add --header={}",
                    shown(&first.text),
                    first.line
                );
                self.notes.push((first.line, note));
            }
        }
        Ok(LineForm::Table(table))
    }

    pub(super) fn csv(&mut self, lines: &[&[u8]], keys: KeyText, options: &ReadOptions) -> Result<LineForm, String> {
        let head = Head::of(lines, options.separator);
        let header = Self::header(&head, keys, options, |at| head.is_header(at))?;
        self.table(&head, header, options)
    }

    /// Every line of a dump is a row, so only strong signs make a header.
    pub(super) fn tsv(
        &mut self,
        beginning: &Beginning,
        lines: &[&[u8]],
        keys: KeyText,
        options: &ReadOptions,
    ) -> Result<LineForm, String> {
        let separator = options.separator.unwrap_or(b'\t');
        let head = Head::of(lines, Some(separator));
        let is_strong = |at: usize| {
            let (row, names) = (&head.rows[at], head.rows[at].cells.iter().filter(|cell| is_name(cell)).count());
            row.has_only_names() || row.width() > 2 && (names * 2 >= row.width() || names > 0 && head.is_header(at))
        };
        let is_dump = may_be_dump(beginning, lines);
        let header = Self::header(&head, keys, options, |at| is_strong(at) && !is_dump)?;
        let names = header.map_or(&[][..], |at| &head.rows[at].cells[..head.rows[at].width()]);
        let is_chosen = options.key_column.is_some() || options.value_column.is_some();
        if is_chosen || names.len() > 2 || names.get(1).is_some_and(|name| name.eq_ignore_ascii_case("key")) {
            return self.table(&head, header, options);
        }
        self.first_line = if is_dump { 1 } else { head.first_line };
        if let Some(at) = header {
            let roles = Table::new(head.dialect, Some(names), 2, options)?.roles();
            self.skip(&head, at, roles.or_else(|| Some("it is not loaded".to_owned())), options);
        } else if options.header.is_none()
            && options.from_line <= 1
            && head.rows.first().is_some_and(|row| row.line == 1)
            // The first two rows of a dump often differ by chance.
            && (head.rows[0].has_only_names() || head.is_header(0) && (!is_dump || head.rows.len() > 2))
        {
            self.notes.push((
                1,
                format!("{} is loaded as a row; if it names the columns, add --header", shown(&head.rows[0].text)),
            ));
        }
        let quoted = options.quoted || header.is_some_and(|at| head.rows[at].text.starts_with(b"\""));
        let is_sheet = header.is_some();
        let is_guessed = options.format.is_none() && (is_sheet || !is_dump);
        Ok(LineForm::Tsv(Tsv { separator, raw: options.raw, quoted, is_sheet, is_guessed }))
    }

    pub(super) fn json(&mut self, lines: Lines, head: &[u8], first: &[&[u8]], options: &ReadOptions) -> Source {
        let mut filled = first.iter().map(|line| line.trim_ascii()).filter(|line| !line.is_empty());
        let is_lines = options.format == Some(RecordFormat::Jsonl);
        let first_line = filled.clone().next().unwrap_or_default();
        let is_chosen = options.key_column.is_some() || options.value_column.is_some();
        let shape = Shape::of(head, |name| {
            is_lines && first_line.len() > 1 || is_chosen || ["key", "value"].contains(&&*name.to_lowercase())
        });
        // A wrong line can be skipped only where each row has a line of its own.
        let is_whole = serde_json::from_slice::<IgnoredAny>(first_line).is_ok();
        let has_lines = match shape {
            Shape::Stream => is_whole || is_lines && first_line.len() > 1,
            Shape::Map => is_lines && first_line.len() > 1,
            Shape::Array | Shape::Etcd => false,
        };
        let end = lines.end().byte();
        let sample: Vec<Vec<u8>> = if has_lines {
            filled.by_ref().take(SAMPLE_ROWS).map(<[u8]>::to_vec).collect()
        } else {
            let mut document = Document::new(Scanner::new(head, end), shape);
            let found = std::iter::from_fn(|| document.next().ok().flatten()).take(SAMPLE_ROWS);
            found.filter_map(|found| if let Found::Row(text) = found { Some(text) } else { None }).collect()
        };
        let objects = Objects::of(&sample, shape, options);
        let is_named =
            shape == Shape::Etcd || matches!(options.format, Some(RecordFormat::Etcd | RecordFormat::Consul));
        let is_guessed = options.key_column.is_none() && !sample.is_empty() && !is_named;
        self.notes.extend(objects.roles().filter(|_| is_guessed).map(|roles| (0, roles)));
        if has_lines {
            return Source::Lines(lines, LineForm::Json(objects));
        }
        Source::Document(Document::new(Scanner::new(lines.into_text(), end), shape), objects)
    }
}

/// Whether `kv dump` may have written these lines: each has one tab, and their keys ascend.
///
/// The dumps of 0.1 and 0.2 do not escape a first row that looks like a header. So that is a header only if the file also has
/// something that no dump has: a byte-order mark, a carriage return, or no line end after its last row.
fn may_be_dump(beginning: &Beginning, lines: &[&[u8]]) -> bool {
    let key = |line: &&[u8]| match Vec::from_iter(line.splitn(3, |byte| *byte == b'\t'))[..] {
        [key, _] => from_tsv(key).ok(),
        _ => None,
    };
    let lines = lines.strip_suffix(&[&b""[..]]).unwrap_or(lines);
    let Some(keys) = lines.iter().map(key).collect::<Option<Vec<_>>>() else { return false };
    let numbers: Option<Vec<u64>> = keys.iter().map(|key| str::from_utf8(key).ok()?.parse().ok()).collect();
    let is_sorted = keys.is_sorted_by(|a, b| a < b) || numbers.is_some_and(|all| all.is_sorted_by(|a, b| a < b));
    let Beginning { text, is_whole, encoding } = beginning;
    let is_edited = encoding.has_mark() || text.contains(&b'\r') || *is_whole && !text.ends_with(b"\n");
    is_sorted && !(is_edited && lines.first().is_some_and(|line| is_sure_header(line)))
}
