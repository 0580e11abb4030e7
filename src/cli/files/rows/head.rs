//! Looks at the first lines of a table, and finds its separator, its comments and its titles.

use super::{
    evidence::{self, FirstLine, has_only_names},
    split::{Dialect, Quotes, Splitter},
};

/// The separators that are tried, in the order of their rank.
const SEPARATORS: &[u8] = b"\t;,|";
/// Most rows that are looked at.
pub(super) const SAMPLE_ROWS: usize = 100;
/// Most rows above a header.
pub(super) const TITLES_MAX: usize = 20;

/// A row near the beginning of a file.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) line: u64,
    /// The line after its last one.
    pub(super) next_line: u64,
    /// Without outer spaces.
    pub(super) cells: Vec<String>,
    /// The spaces that were skipped behind its separators.
    spaces: usize,
    /// The separators that a quote follows.
    quotes: usize,
}

impl Sample {
    fn filled(&self) -> usize {
        self.cells.iter().filter(|cell| !cell.is_empty()).count()
    }

    /// The number of cells without empty ones at the end.
    pub(super) fn width(&self) -> usize {
        self.cells.iter().rposition(|cell| !cell.is_empty()).map_or(0, |last| last + 1)
    }
}

/// The beginning of a table.
#[derive(Debug)]
pub(super) struct Head {
    pub(super) dialect: Dialect,
    /// The rows that are not empty.
    pub(super) rows: Vec<Sample>,
    /// The line after `sep=;` and the comments.
    pub(super) first_line: u64,
    pub(super) has_comments: bool,
    /// Another separator that fits as well.
    pub(super) rival: Option<u8>,
}

impl Head {
    /// `lines` are whole lines without their ends. `quotes` says what quotes mean beside a separator.
    pub(super) fn of(lines: &[&[u8]], separator: Option<u8>, quotes: impl Fn(u8) -> Quotes) -> Self {
        let named = lines.first().and_then(|line| named_separator(line));
        let from = |skipped: usize| Self::with_best_separator(lines, skipped, separator.or(named), &quotes);

        let marked = lines.iter().take_while(|line| matches!(line, [] | [b'#', ..])).count();
        if marked == lines.len() || lines[..marked].iter().all(|line| line.is_empty()) {
            return from(usize::from(named.is_some()));
        }
        let comments = from(marked).comments_in(&lines[..marked]);
        Self { has_comments: comments > 0, ..from(comments) }
    }

    fn with_best_separator(lines: &[&[u8]], skipped: usize, given: Option<u8>, quotes: impl Fn(u8) -> Quotes) -> Self {
        let with = |separator: u8, skips_spaces: bool| {
            let mut dialect = Dialect { separator, skips_spaces, quotes: quotes(separator), width: 0 };
            let widths = lines.iter().skip(skipped).take(SAMPLE_ROWS).map(|line| dialect.pieces(line).count());
            dialect.width = most_frequent(&Vec::from_iter(widths)).0;
            Self::with(lines, dialect, skipped)
        };
        let with_or_without_spaces = |separator: u8| {
            let spaced = (!b"\t ".contains(&separator)).then(|| with(separator, true));
            spaced.filter(Self::is_spaced).unwrap_or_else(|| with(separator, false))
        };
        if let Some(separator) = given {
            return with_or_without_spaces(separator);
        }

        let tried: Vec<Self> = SEPARATORS.iter().copied().map(with_or_without_spaces).collect();
        let most = tried.iter().map(|head| head.usual_width().1).max().filter(|rows| *rows > 0);
        let mut best = tried.into_iter().filter(|head| Some(head.usual_width().1) == most);
        let head = best.next().unwrap_or_else(|| with(b',', false));

        // Text seldom has a tab, so a tab has no rival. Neither has the `;` of `a;1,50`.
        let mut cells = head.rows.iter().flat_map(|row| &row.cells);
        let has_decimal_commas = cells.all(|cell| !cell.contains(',') || !cell.contains(char::is_alphabetic));
        let is_rival = |other: &u8| head.dialect.separator != b'\t' && !(*other == b',' && has_decimal_commas);
        Self { rival: best.map(|other| other.dialect.separator).find(is_rival), ..head }
    }

    fn with(lines: &[&[u8]], dialect: Dialect, skipped: usize) -> Self {
        let mut splitter = Splitter::new(dialect);
        let mut rows = Vec::new();
        let mut numbered = (1..).zip(lines).skip(skipped);

        while let Some((line, first)) = numbered.next().filter(|_| rows.len() < SAMPLE_ROWS) {
            let mut text = first.to_vec();
            let mut length = text.len();
            let append_line = |text: &mut Vec<u8>| {
                let Some((_, more)) = numbered.next() else { return Ok(false) };
                text.extend_from_slice(more);
                length += 1 + more.len();
                Ok(true)
            };

            // The load finds this error again, and reports it.
            let Ok(count) = splitter.split(&mut text, b'\n', append_line) else { continue };
            let cells = splitter.cells().map(|cell| String::from_utf8_lossy(cell).trim().to_owned()).collect();
            let quotes = text.windows(2).filter(|pair| *pair == [dialect.separator, b'"']).count();
            let row = Sample { line, next_line: line + count, cells, spaces: length - text.len(), quotes };
            rows.extend(Some(row).filter(|row| row.filled() > 0));
        }
        Self { dialect, rows, first_line: skipped as u64 + 1, has_comments: false, rival: None }
    }

    /// Whether a space or a quote follows every separator. The header may lack them.
    fn is_spaced(&self) -> bool {
        let mut rows = self.rows.iter().skip(usize::from(self.rows.len() > 2) + self.after_titles());
        rows.clone().any(|row| row.spaces > 0) && rows.all(|row| row.spaces + row.quotes + 1 >= row.filled())
    }

    /// How many of the lines above this table are comments. All begin with `#`, as a key may. So the comments end with the
    /// last line that cannot be a row.
    fn comments_in(&self, marked: &[&[u8]]) -> usize {
        let width = self.usual_width().0;
        let is_comment = |line: &&[u8]| {
            let pieces: Vec<&[u8]> = self.dialect.pieces(line).collect();
            let is_prose = pieces[0] == b"#" || pieces[0].starts_with(b"# ");
            let is_one_cell = pieces[1..].iter().all(|piece| piece.trim_ascii().is_empty());
            !line.is_empty() && (pieces.len() == 1 || is_prose && (is_one_cell || pieces.len() != width))
        };

        match width {
            // In a list of keys, every line can be a row.
            0 => 0,
            _ if has_only_names(&self.rows[0].cells) => marked.len(),
            _ => marked.iter().rposition(is_comment).map_or(0, |last| last + 1),
        }
    }

    /// The most frequent number of cells above one, and how many rows have it.
    pub(super) fn usual_width(&self) -> (usize, usize) {
        most_frequent(&Vec::from_iter(self.rows.iter().map(|row| row.cells.len())))
    }

    /// The place of the first row that is no title. A title fills at most half as many cells as the rows usually do.
    pub(super) fn after_titles(&self) -> usize {
        let mut filled: Vec<usize> = self.rows.iter().map(Sample::filled).collect();
        filled.sort_unstable();
        let usual = filled.get(filled.len() * 3 / 4).copied().unwrap_or(0);
        let first = self.rows.iter().take(TITLES_MAX).position(|row| row.filled() * 2 > usual).unwrap_or(0);

        // A title such as `Exported,2026-01-01` is as wide as a row. An empty line and the names follow it.
        let is_named = |at: usize| has_only_names(&self.rows[at].cells);
        let is_header = |at: &usize| is_named(*at) && self.rows[*at].line > self.rows[at - 1].next_line;
        let later = (first + 1..self.rows.len().min(first + 4)).find(is_header);
        later.filter(|_| !is_named(first)).unwrap_or(first)
    }

    /// What the row at this place is.
    pub(super) fn judge(&self, at: usize) -> FirstLine {
        let below: Vec<&[String]> = self.rows[at + 1..].iter().map(|row| &row.cells[..]).collect();
        let is_marked = |cells: &[String]| cells[0].starts_with('#');
        let is_last_comment =
            self.has_comments && is_marked(&self.rows[at].cells) && !below.iter().copied().any(is_marked);

        match evidence::judge(&self.rows[at].cells, &below) {
            FirstLine::Undecided if is_last_comment => FirstLine::Header,
            verdict => verdict,
        }
    }
}

/// The most frequent width above one, and how often it occurs.
fn most_frequent(widths: &[usize]) -> (usize, usize) {
    let counted = |width: &usize| (*width, widths.iter().filter(|other| *other == width).count());
    let all = widths.iter().filter(|width| **width > 1).map(counted);
    all.max_by_key(|(width, count)| (*count, *width)).unwrap_or_default()
}

/// The separator of a first line such as `sep=;`, which spreadsheets obey.
fn named_separator(line: &[u8]) -> Option<u8> {
    let line = line.strip_prefix(b"\"").and_then(|line| line.strip_suffix(b"\"")).unwrap_or(line);
    let (word, [separator, rest @ ..]) = line.split_at_checked(4)? else { return None };
    let is_alone = rest.iter().all(|byte| byte == separator || *byte == b' ');
    (word.eq_ignore_ascii_case(b"sep=") && !separator.is_ascii_alphanumeric() && is_alone).then_some(*separator)
}
