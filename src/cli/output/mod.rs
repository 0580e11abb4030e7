//! Prints results. Data goes to standard output, messages go to standard error.
//!
//! Invariants:
//! * JSON is one object per line, with its fields in a fixed order. Versions are strings there, because most JSON
//!   readers round numbers above 2^53;
//! * standard output has no colours, frames or progress;
//! * on a terminal, tables and sentences fit its width. Elsewhere each row and each sentence is one line, for scripts;
//! * tables show control characters as escapes, so that a row cannot change how the terminal shows other rows.

pub mod partition_table;
pub mod views;

use super::{failure::Failure, options::Format, text::visible};
use comfy_table::{ColumnConstraint, ContentArrangement, Table, Width, presets};
use serde::Serialize;
use std::{
    io::{self, BufWriter, Write},
    sync::mpsc,
    thread,
    time::Duration,
};

/// Blanks between two columns of a table.
const GAP: u16 = 2;
/// Narrowest terminal. Some report a smaller width because nothing has set their size; that is ignored.
const WIDTH_MIN: u16 = 20;
/// How long a server waits until its first lines are written, so that they come before later ones.
const ANNOUNCE_WAIT_MAX: Duration = Duration::from_secs(1);

/// Prints results in one format.
pub struct Output {
    /// Format that `--output` asked for.
    pub format: Format,
    out: BufWriter<Box<dyn Write + Send>>,
    width: Option<u16>,
}

impl std::fmt::Debug for Output {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Output").field("format", &self.format).finish_non_exhaustive()
    }
}

impl Output {
    /// Prints to standard output.
    #[must_use]
    pub fn stdout(format: Format) -> Self {
        let width = Table::new().width().filter(|width| *width >= WIDTH_MIN);
        Self { width, ..Self::to(format, Box::new(io::stdout())) }
    }

    /// Prints to any writer.
    #[must_use]
    pub fn to(format: Format, out: Box<dyn Write + Send>) -> Self {
        Self { format, out: BufWriter::new(out), width: None }
    }

    /// Width of the terminal in characters, or `None` if the output is no terminal.
    #[must_use]
    pub fn width(&self) -> Option<u16> {
        self.width
    }

    /// Whether standard output is a file, so that somebody keeps what is printed.
    #[must_use]
    pub fn is_file(&self) -> bool {
        rustix::fs::fstat(io::stdout())
            .is_ok_and(|stdout| rustix::fs::FileType::from_raw_mode(stdout.st_mode).is_file())
    }

    /// Prints one object on a line of its own.
    ///
    /// # Errors
    /// When stdout cannot be written.
    pub fn json(&mut self, object: &impl Serialize) -> Result<(), Failure> {
        serde_json::to_writer(&mut self.out, object).map_err(io::Error::from)?;
        Ok(self.out.write_all(b"\n")?)
    }

    /// Prints aligned columns under a header, or without a header if it is empty. If the terminal is too narrow, long
    /// cells continue in further lines.
    ///
    /// # Errors
    /// When stdout cannot be written.
    pub fn table(&mut self, header: &[&str], rows: Vec<Vec<String>>) -> Result<(), Failure> {
        let mut table = plain_table(header, &rows);
        let widths = table.column_max_content_widths();
        let narrow = self.width.filter(|width| total_width(&widths) > *width);
        let narrow = narrow.map(|width| fitted_widths(&widths, &word_widths(header, &rows), width));
        let last = table.column_count().saturating_sub(1);
        for (index, column) in table.column_iter_mut().enumerate() {
            let gap = if index == last { 0 } else { GAP };
            column.set_padding((0, gap));
            if let Some(widths) = &narrow {
                column.set_constraint(ColumnConstraint::Absolute(Width::Fixed(widths[index] + gap)));
            }
        }
        for line in table.lines() {
            writeln!(self.out, "{}", line.trim_end())?;
        }
        Ok(())
    }

    /// Prints a table with many columns. If the terminal is too narrow, the `spare` columns are left out one by one, in
    /// their order, until the rest fits.
    ///
    /// # Errors
    /// When stdout cannot be written.
    pub fn table_with_spare_columns(
        &mut self,
        header: &[&str],
        rows: Vec<Vec<String>>,
        spare: &[&str],
    ) -> Result<(), Failure> {
        let widths = plain_table(header, &rows).column_max_content_widths();
        let mut kept: Vec<usize> = (0..header.len()).collect();
        for name in spare {
            let widths: Vec<u16> = kept.iter().map(|column| widths[*column]).collect();
            if self.width.is_none_or(|width| total_width(&widths) <= width) {
                break;
            }
            kept.retain(|column| header[*column] != *name);
        }
        let header: Vec<&str> = kept.iter().map(|column| header[*column]).collect();
        let row = |row: Vec<String>| kept.iter().filter_map(|column| row.get(*column).cloned()).collect();
        self.table(&header, rows.into_iter().map(row).collect())
    }

    /// Prints names and values, one pair per line.
    ///
    /// # Errors
    /// When stdout cannot be written.
    pub fn pairs(&mut self, pairs: &[(&str, String)]) -> Result<(), Failure> {
        let rows = pairs.iter().map(|(name, value)| vec![(*name).to_owned(), value.clone()]).collect();
        self.table(&[], rows)
    }

    /// Prints bytes as they are.
    ///
    /// # Errors
    /// When stdout cannot be written.
    pub fn raw(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        Ok(self.out.write_all(bytes)?)
    }

    /// Prints a line of text.
    ///
    /// # Errors
    /// When stdout cannot be written.
    pub fn line(&mut self, text: &str) -> Result<(), Failure> {
        Ok(writeln!(self.out, "{text}")?)
    }

    /// Prints a sentence for people. A terminal breaks long lines within words; this breaks them between words, and
    /// indents the lines that follow.
    ///
    /// # Errors
    /// When stdout cannot be written.
    pub fn sentence(&mut self, text: &str) -> Result<(), Failure> {
        match self.width {
            Some(width) => wrapped(text, width.into()).iter().try_for_each(|line| self.line(line)),
            None => self.line(text),
        }
    }

    /// Prints a sentence below a table. In other formats it goes to standard error, because scripts compare their output.
    ///
    /// # Errors
    /// When stdout cannot be written.
    pub fn remark(&mut self, text: &str) -> Result<(), Failure> {
        if self.format == Format::Table {
            return self.sentence(text);
        }
        self.flush().map(|()| print_message(text))
    }

    /// Writes out everything that was printed so far.
    ///
    /// # Errors
    /// When stdout cannot be written.
    pub fn flush(&mut self) -> Result<(), Failure> {
        Ok(self.out.flush()?)
    }
}

/// Prints a message to standard error. A terminal gets it in lines that are broken between words. If the message cannot
/// be written, the work goes on.
pub fn print_message(text: &str) {
    let width = Table::new().use_stderr().width().filter(|width| *width >= WIDTH_MIN);
    let text = match width {
        Some(width) => text.lines().flat_map(|line| wrapped(line, width.into())).collect::<Vec<_>>().join("\n"),
        None => text.to_owned(),
    };
    let _not_written = writeln!(io::stderr(), "{text}");
}

/// Prints the first lines of a server to standard output. The server goes on if they cannot be written, so this does
/// not use an [`Output`], whose errors end the command. If a pipe is full, a thread writes them when it has room.
pub fn announce(text: &str) {
    let text = text.to_owned();
    let (done, written) = mpsc::sync_channel(1);
    // Takes no lock of standard output, which the command needs at its end.
    let write = move || done.send(rustix::io::write(io::stdout(), text.as_bytes()));
    let _detached = thread::Builder::new().name("announce".to_owned()).spawn(write);
    let _not_written = written.recv_timeout(ANNOUNCE_WAIT_MAX);
}

/// The words of a line. A command is one word, because it would do something else if it were pasted in pieces. A command
/// stands in backticks, or is the whole line.
fn words(text: &str) -> Vec<&str> {
    if text.starts_with("meridian ") {
        return vec![text];
    }
    let mut words = Vec::new();
    let mut start = 0;
    let mut is_quoted = false;
    for (end, _) in text.match_indices(' ') {
        let piece = text[..end].rsplit(' ').next().unwrap_or_default();
        is_quoted |= piece.trim_start_matches('(').starts_with('`');
        is_quoted &= !piece.trim_end_matches([',', '.', ';', ':', ')']).ends_with('`');
        if !is_quoted {
            words.push(&text[start..end]);
            start = end + 1;
        }
    }
    words.push(&text[start..]);
    words
}

/// A line of text in lines of at most this many characters, broken between words. Only a word that is longer by itself
/// exceeds it. The lines after the first are indented by two more blanks.
fn wrapped(text: &str, width: usize) -> Vec<String> {
    let (indent, text) = text.split_at(text.len() - text.trim_start_matches(' ').len());
    let mut lines = vec![indent.to_owned()];
    for word in words(text) {
        let line = lines.last_mut().expect("there is a first line");
        let has_word = !line.trim().is_empty();
        if has_word && line.chars().count() + 1 + word.chars().count() > width {
            lines.push(format!("{indent}  {word}"));
        } else {
            *line += if has_word { " " } else { "" };
            *line += word;
        }
    }
    lines
}

/// Characters in a line of a table whose columns have these widths.
fn total_width(columns: &[u16]) -> u16 {
    let gaps = GAP.saturating_mul(columns.len().saturating_sub(1) as u16);
    columns.iter().fold(gaps, |total, width| total.saturating_add(*width))
}

/// Widths at which the columns fit into a terminal. Each column gets room for its longest word, and the rest of the
/// line goes to the columns whose `widest` cells lack most. Words are broken only if the longest words of all columns
/// do not fit side by side.
fn fitted_widths(widest: &[u16], longest_words: &[u16], terminal: u16) -> Vec<u16> {
    let mut widths = longest_words.to_vec();
    let missing = |widths: &[u16], column: usize| widest[column].saturating_sub(widths[column]);
    while total_width(&widths) > terminal {
        let Some(width) = widths.iter_mut().max().filter(|width| **width > 1) else { break };
        *width -= 1;
    }
    while total_width(&widths) < terminal {
        let column = (0..widths.len()).max_by_key(|column| missing(&widths, *column));
        let Some(column) = column.filter(|column| missing(&widths, *column) > 0) else { break };
        widths[column] += 1;
    }
    widths
}

/// The length of the longest word in each column, and at least 1.
fn word_widths(header: &[&str], rows: &[Vec<String>]) -> Vec<u16> {
    let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(String::as_str);
        let words = cells.chain(header.get(column).copied()).flat_map(words);
        let widths = plain_table(&[], &words.map(|word| vec![word]).collect::<Vec<_>>()).column_max_content_widths();
        widths.first().copied().unwrap_or(1).max(1)
    };
    let columns = rows.iter().map(Vec::len).max().unwrap_or_default().max(header.len());
    (0..columns).map(width).collect()
}

/// A table without frames. Its columns are as wide as their widest cells.
fn plain_table(header: &[&str], rows: &[Vec<String>]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    if !header.is_empty() {
        table.set_header(header);
    }
    table.add_rows(rows.iter().map(|row| row.iter().map(|cell| visible(cell))));
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::Arc;

    #[derive(Clone, Default)]
    struct Sink(Arc<Mutex<Vec<u8>>>);

    impl Write for Sink {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn printed(print: impl FnOnce(&mut Output)) -> String {
        printed_within(None, print)
    }

    fn printed_within(width: Option<u16>, print: impl FnOnce(&mut Output)) -> String {
        let sink = Sink::default();
        let mut output = Output { width, ..Output::to(Format::Table, Box::new(sink.clone())) };
        print(&mut output);
        output.flush().unwrap();
        let bytes = sink.0.lock().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn tables_are_aligned_and_bare() {
        let rows = vec![vec!["a".to_owned(), "1".to_owned()], vec!["longer".to_owned(), "2".to_owned()]];
        let text = printed(|output| output.table(&["KEY", "VALUE"], rows).unwrap());
        assert_eq!(text, "KEY     VALUE\na       1\nlonger  2\n");
    }

    #[test]
    fn a_table_fits_the_terminal_and_loses_nothing() {
        let words = "a sentence that says in many words why this partition has no leader at the moment".to_owned();
        let rows = vec![vec!["p7".to_owned(), words.clone(), "k".repeat(70)]];
        let text = printed_within(Some(80), |output| output.table(&["PARTITION", "WHY", "KEY"], rows.clone()).unwrap());
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        assert!(text.starts_with("PARTITION  WHY"), "narrow columns stay whole: {text}");
        assert_eq!(text.matches('k').count(), 70 + words.matches('k').count());
        assert!(words.split(' ').all(|word| text.contains(word)), "{text}");
        let wide = printed(|output| output.table(&["PARTITION", "WHY", "KEY"], rows).unwrap());
        assert_eq!(wide.lines().count(), 2, "elsewhere each row is one line");
    }

    #[test]
    fn words_stay_whole_if_they_fit_side_by_side() {
        let header = ["PARTITION", "FROM", "LEADER", "NODES", "STATE"];
        let row = [
            "p7",
            "#8000000000000000",
            "n1 (frankfurt)",
            "n1 (frankfurt) n2 (amsterdam) n3 (copenhagen)",
            "split soon",
        ];
        let print = |width| {
            let rows = vec![row.map(str::to_owned).to_vec()];
            printed_within(Some(width), |output| output.table(&header, rows).unwrap())
        };
        let text = print(80);
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        let words: Vec<&str> = text.split_whitespace().collect();
        assert!(row.iter().flat_map(|cell| cell.split(' ')).all(|word| words.contains(&word)), "{text}");
        assert!(print(30).lines().all(|line| line.chars().count() <= 30), "{}", print(30));
        assert_eq!(fitted_widths(&[9, 40], &[9, 5], 30), [9, 19]);
    }

    #[test]
    fn spare_columns_are_left_out_until_the_others_fit() {
        let header = ["NODE", "ZONE", "WEIGHT", "STATE"];
        let rows = vec![["n1", "north", "1", "alive"].map(str::to_owned).to_vec()];
        let within = |width| {
            let spare = ["WEIGHT", "ZONE"];
            printed_within(width, |output| output.table_with_spare_columns(&header, rows.clone(), &spare).unwrap())
        };
        assert_eq!(within(None), "NODE  ZONE   WEIGHT  STATE\nn1    north  1       alive\n");
        assert_eq!(within(Some(26)), within(None));
        assert_eq!(within(Some(25)), "NODE  ZONE   STATE\nn1    north  alive\n");
        assert_eq!(within(Some(14)), "NODE  STATE\nn1    alive\n");
    }

    #[test]
    fn sentences_break_between_words_on_a_terminal() {
        let text = "refused: without this node p3 has no quorum";
        let within = |width| printed_within(width, |output| output.sentence(text).unwrap());
        assert_eq!(within(Some(20)), "refused: without\n  this node p3 has\n  no quorum\n");
        assert_eq!((within(Some(80)), within(None)), (format!("{text}\n"), format!("{text}\n")));
        assert_eq!(wrapped("  next: try again later", 20), ["  next: try again", "    later"]);
        let command = "meridian backup restore 'a`b' --missing --from 8";
        assert_eq!(wrapped(&format!("  {command}"), 20), [format!("  {command}")]);
        let whole = format!("  `{command}`,");
        assert_eq!(wrapped(&format!("run `{command}`, or `wait` a bit"), 20), ["run", &whole, "  or `wait` a bit"]);
        let long = printed_within(Some(20), |output| output.sentence(&"k".repeat(30)).unwrap());
        assert_eq!(long, format!("{}\n", "k".repeat(30)), "a key stays whole, so that it can be copied");
    }

    #[test]
    fn control_characters_are_shown_as_escapes() {
        let rows = vec![vec!["\u{1b}[2Jgone\nfake\u{9b}1m\u{202e}".to_owned()]];
        let text = printed(|output| output.table(&["VALUE"], rows).unwrap());
        assert_eq!(text, "VALUE\n\\u{1b}[2Jgone\\nfake\\u{9b}1m\\u{202e}\n");
    }
}
