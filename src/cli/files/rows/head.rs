//! Looks at the first rows of a table, and finds its separator, its titles and its header.
//!
//! No file says whether its first row names the columns. These are signs that it does, unless its first cell has a digit:
//!
//! | sign | example |
//! |---|---|
//! | all its cells are usual names of columns | `id,name` |
//! | it has text where all other rows have a digit | `part` above `P-1` and `P-2` |
//! | one of its cells behind the first is a usual name | `fruit,colour` |
//! | it has more than two cells, all different and none a number | `Tier,Futter,Pfleger` |
//! | it begins with a usual name, and only its cells lack capitals | `name,town` above `Anna,Oslo` and `Ben,Rome` |

use super::fields::Dialect;

/// The separators that are tried. Of two that fit equally well, the earlier wins: `a;1,50` has a decimal comma.
const SEPARATORS: &[u8] = b"\t;,|";
/// Most rows that are looked at.
pub(super) const SAMPLE_ROWS: usize = 100;
/// Most rows above a header.
pub(super) const TITLES_MAX: usize = 20;
/// Words with which the names of columns usually end.
const NAMES: &str = "address age amount article author barcode body category city class code color colour comment company \
                     content count country created currency customer data date description ean email expires group id index \
                     isbn item key keys label language lease level location mail message name no note notes nr num number order \
                     part path phone price product qty quantity role score size sku state status stock string summary \
                     tag text time timestamp title total translation ttl type updated url user username uuid val value values \
                     version weight word year zip";

/// A row near the beginning of a file.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) line: u64,
    /// The line after its last one.
    pub(super) next_line: u64,
    /// Without outer spaces.
    pub(super) cells: Vec<String>,
    /// As it stands in the file.
    pub(super) text: Vec<u8>,
}

impl Sample {
    fn filled(&self) -> usize {
        self.cells.iter().filter(|cell| !cell.is_empty()).count()
    }

    /// The number of cells without empty ones at the end.
    pub(super) fn width(&self) -> usize {
        self.cells.iter().rposition(|cell| !cell.is_empty()).map_or(0, |last| last + 1)
    }

    pub(super) fn has_only_names(&self) -> bool {
        self.filled() >= 2 && self.cells.iter().all(|cell| cell.is_empty() || is_name(cell))
    }
}

/// The beginning of a table.
#[derive(Debug)]
pub(super) struct Head {
    pub(super) dialect: Dialect,
    /// The rows that are not empty.
    pub(super) rows: Vec<Sample>,
    /// The line after `sep=;`, or 1.
    pub(super) first_line: u64,
    /// Another separator that fits as many rows.
    rival: Option<u8>,
}

impl Head {
    /// `lines` are whole lines without their ends.
    pub(super) fn of(lines: &[&[u8]], separator: Option<u8>) -> Self {
        let named = lines.first().and_then(|line| named_separator(line));
        let with = |separator| Self::with(lines, Dialect::of(separator), u64::from(named.is_some()) + 1);
        let fitting = |separator: &u8| (*separator, with(*separator).usual_width().1);
        let tried: Vec<_> = SEPARATORS.iter().filter(|_| separator.or(named).is_none()).map(fitting).collect();
        let most = tried.iter().map(|(_, rows)| *rows).max().filter(|rows| *rows > 0);
        let mut best = tried.iter().filter(|(_, rows)| Some(*rows) == most).map(|(separator, _)| *separator);
        let head = with(separator.or(named).or_else(|| best.next()).unwrap_or(b','));
        let Dialect { separator, .. } = head.dialect;
        let spaced = Self::with(lines, Dialect { separator, skips_spaces: true }, head.first_line);
        let is_spaced = |row: &Sample| {
            row.text.windows(2).filter(|pair| *pair == [separator, b' ']).count() + 1 >= row.width().min(row.filled())
        };
        // The header may lack the spaces.
        let is_spaced_below =
            |head: &Self| head.rows.iter().skip(usize::from(head.rows.len() > 2) + head.after_titles()).all(is_spaced);
        let head = if !b"\t ".contains(&separator) && is_spaced_below(&spaced) { spaced } else { head };
        // Text seldom has a tab, so a tab has no rival.
        Self { rival: best.next().filter(|_| separator != b'\t'), ..head }
    }

    /// The note about a separator that was chosen from two.
    pub(super) fn about_separator(&self) -> Option<String> {
        let (chosen, rival) = (char::from(self.dialect.separator), char::from(self.rival?));
        Some(format!("`{chosen}` is taken for the separator; if it is `{rival}`, add --separator '{rival}'"))
    }

    fn with(lines: &[&[u8]], dialect: Dialect, first_line: u64) -> Self {
        let (mut rows, mut numbered) = (Vec::new(), (1..).zip(lines).skip(first_line as usize - 1));
        while let Some((line, first)) = numbered.next().filter(|_| rows.len() < SAMPLE_ROWS) {
            let (mut text, mut next_line, mut is_open) =
                (first.to_vec(), line + 1, dialect.ends_in_quotes(first, false));
            while is_open && let Some((_, more)) = numbered.next() {
                text.push(b'\n');
                text.extend_from_slice(more);
                (next_line, is_open) = (next_line + 1, dialect.ends_in_quotes(more, true));
            }
            let cells = dialect.split(&text).unwrap_or_default();
            let cells = cells.iter().map(|cell| String::from_utf8_lossy(cell).trim().to_owned()).collect();
            rows.extend(Some(Sample { line, next_line, cells, text }).filter(|row| row.filled() > 0));
        }
        Self { dialect, rows, first_line, rival: None }
    }

    /// The most frequent number of cells above one, and how many rows have it.
    pub(super) fn usual_width(&self) -> (usize, usize) {
        let widths = || self.rows.iter().map(|row| row.cells.len()).filter(|width| *width > 1);
        let counted = widths().map(|width| (width, widths().filter(|other| *other == width).count()));
        counted.max_by_key(|(width, count)| (*count, *width)).unwrap_or_default()
    }

    /// The place of the first row that is no title. A title fills at most half as many cells as the rows usually do.
    pub(super) fn after_titles(&self) -> usize {
        let mut filled: Vec<usize> = self.rows.iter().map(Sample::filled).collect();
        filled.sort_unstable();
        let usual = filled.get(filled.len() * 3 / 4).copied().unwrap_or(0);
        let first = self.rows.iter().take(TITLES_MAX).position(|row| row.filled() * 2 > usual).unwrap_or(0);
        // A title such as `Exported,2026-01-01` is as wide as a row. An empty line and the names follow it.
        let is_header =
            |at: &usize| self.rows[*at].has_only_names() && self.rows[*at].line > self.rows[at - 1].next_line;
        let later = (first + 1..self.rows.len().min(first + 4)).find(is_header);
        later.filter(|_| !self.rows[first].has_only_names()).unwrap_or(first)
    }

    /// Whether a column of this row has text, and a digit in all later rows.
    pub(super) fn differs_in(&self, at: usize, column: usize) -> bool {
        let has_digit = |cell: &String| cell.contains(|c: char| c.is_ascii_digit());
        let later = self.rows[at + 1..].iter().filter_map(|row| row.cells.get(column)).filter(|cell| !cell.is_empty());
        let mut later = later.peekable();
        let is_text = self.rows[at].cells.get(column).is_some_and(|cell| !cell.is_empty() && !has_digit(cell));
        is_text && later.peek().is_some() && later.all(has_digit)
    }

    /// Whether this row has only small letters, and every cell of the later rows begins with a capital.
    fn differs_in_case(&self, at: usize) -> bool {
        let is_small = |cell: &String| !cell.is_empty() && cell.chars().all(char::is_lowercase);
        let is_capitalized = |row: &Sample| row.cells.iter().all(|cell| cell.starts_with(char::is_uppercase));

        // A single later row could differ by chance.
        let later = &self.rows[at + 1..];
        self.rows[at].cells.iter().all(is_small) && later.len() >= 2 && later.iter().all(is_capitalized)
    }

    /// Whether this row shows any sign of a header.
    pub(super) fn is_header(&self, at: usize) -> bool {
        let Some(row @ Sample { cells, .. }) = self.rows.get(at) else { return false };
        let cells = &cells[..row.width()];
        let is_own = |(at, cell): (usize, &String)| {
            !cell.starts_with(|c: char| c.is_ascii_digit()) && !cells[..at].contains(cell)
        };
        let has_name = cells.iter().skip(1).any(|cell| is_name(cell));
        let is_wide = cells.len() > 2 && (is_name(&cells[0]) || cells.iter().enumerate().take(SAMPLE_ROWS).all(is_own));
        let is_set_off = cells.len() == 2 && is_name(&cells[0]) && self.differs_in_case(at);
        let has_signs = has_name || is_wide || is_set_off || (0..cells.len()).any(|column| self.differs_in(at, column));
        row.has_only_names() || has_signs && !cells[0].contains(|c: char| c.is_ascii_digit())
    }
}

/// Whether the first line of a TSV file can be taken for a header even if the file is sorted like a dump: it has usual
/// names, and not only small letters.
pub(super) fn is_sure_header(line: &[u8]) -> bool {
    let is_plain = line.iter().all(|byte| byte.is_ascii_lowercase() || *byte == b'\t');
    !is_plain && Head::of(&[line], Some(b'\t')).rows.first().is_some_and(Sample::has_only_names)
}

/// The separator of a first line such as `sep=;`, which spreadsheets obey.
fn named_separator(line: &[u8]) -> Option<u8> {
    let line = line.strip_prefix(b"\"").and_then(|line| line.strip_suffix(b"\"")).unwrap_or(line);
    let (word, [separator, rest @ ..]) = line.split_at_checked(4)? else { return None };
    let is_alone = rest.iter().all(|byte| byte == separator || *byte == b' ');
    (word.eq_ignore_ascii_case(b"sep=") && !separator.is_ascii_alphanumeric() && is_alone).then_some(*separator)
}

/// Whether a cell is a usual name of a column, such as `Price`, `first_name`, `userId` or `price (EUR)`.
pub(super) fn is_name(cell: &str) -> bool {
    let cell = cell.split(['(', '[']).next().unwrap_or_default().trim_end_matches([' ', '.', ':']);
    if cell.len() > 40 || !cell.chars().all(|c| c.is_alphabetic() || " _-#".contains(c)) {
        return false;
    }
    let last = cell.rsplit([' ', '_', '-', '#']).next().unwrap_or_default();
    let hump = last.rfind(char::is_uppercase).map_or(last, |at| &last[at..]);
    NAMES.split(' ').any(|name| name.eq_ignore_ascii_case(last) || name.eq_ignore_ascii_case(hump))
}
