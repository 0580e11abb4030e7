//! Finds the comments above a table: lines that begin with `#`.
//!
//! A key may begin with `#`, too. So the comments end with the last line that cannot be a row, and a dump has none.

use super::{ReadOptions, RecordFormat, head::Head};

/// The comments at the top of a file.
pub(super) struct Comments {
    /// Their number of lines, with blank ones.
    pub(super) lines: usize,
    /// The next line is a header in the form of a comment, such as `#code,name`.
    pub(super) has_header: bool,
}

impl Comments {
    /// `lines` are the first lines of a file, without their ends.
    pub(super) fn of(lines: &[&[u8]], options: &ReadOptions) -> Option<Self> {
        let first = lines.iter().find(|line| !line.is_empty())?;
        let may_be_table = matches!(options.format, None | Some(RecordFormat::Tsv | RecordFormat::Csv));
        if !may_be_table || !first.starts_with(b"#") || first.contains(&b'\t') {
            return None;
        }
        let marked = lines.iter().take_while(|line| matches!(line, [] | [b'#', ..])).count();
        let table = Head::of(if marked < lines.len() { &lines[marked..] } else { lines }, options.separator);
        let separator = table.dialect.separator;
        // In a list of keys, every line can be a row.
        let width = Some(table.usual_width().0).filter(|width| *width > 1)?;
        let has_own_header = table.rows.first().is_some_and(|row| row.has_only_names());
        let is_prose = |line: &[u8]| line.starts_with(b"# ");
        let is_no_row = |line: &[u8]| {
            let cells = table.dialect.split(line).map_or(0, |cells| cells.len());
            let has_punctuation = is_prose(line) && options.separator.is_none() && separator != b'\t';
            !line.contains(&separator) || has_punctuation && (cells != width || has_own_header)
        };
        let top = lines[..marked].iter().take_while(|line| is_prose(line) || is_no_row(line)).count();
        let count = lines[..top].iter().rposition(|line| !line.is_empty() && is_no_row(line))? + 1;
        let is_alone = count + 1 == marked && !table.rows.iter().any(|row| row.text.starts_with(b"#"));
        let is_named = |line: &[u8]| !line.is_empty() && !line.iter().any(u8::is_ascii_digit);
        let has_header = options.header.is_none() && count > 1 && is_alone && !has_own_header && is_named(lines[count]);
        Some(Self { lines: count, has_header })
    }

    /// The notes about them, each with its line.
    pub(super) fn notes(&self) -> Vec<(u64, String)> {
        let last = self.lines as u64;
        let mut notes = vec![(last, "the lines up to this one are taken for comments, and not loaded".to_owned())];
        if self.has_header {
            notes.push((last + 1, "this line names the columns (if it is a row, add --no-header)".to_owned()));
        }
        notes
    }
}
