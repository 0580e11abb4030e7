//! Decides whether the first line of a table names its columns. No file says so, so the cells are the evidence.
//!
//! | evidence for | sign | example |
//! |---|---|---|
//! | a header | most cells are usual names | `id,name` |
//! | a header | a cell has another type than all cells below it | `weight` above numbers, `land` above `DE` and `FR` |
//! | a row | a cell has the type of those below it | `7`, `user/1` or `DE` above their like |
//! | a row | a cell is there again in its column, or begins as another one does | `guest` above `guest`, `libssl` above `libssh` |
//!
//! A type above only a few rows may differ by chance, so it needs a second sign. Without evidence, or with evidence for both,
//! the user decides.

/// Words with which the names of columns usually end.
const NAMES: &str = "abbreviation address age amount article author barcode body brand capital category city class code \
                     color colour comment company content count country created currency customer data date definition \
                     department description ean email expires gender group id index isbn item key keys label language lease \
                     level location mail message name no note notes nr num number order part path phone price product qty \
                     quantity role score setting size sku source state status stock string summary surname symbol \
                     tag target term text time timestamp title total town translation ttl type unit updated url user \
                     username uuid val value values version weight word year zip";
/// The same in German, French and Spanish.
const OTHER_NAMES: &str = "adresse anzahl artikel beschreibung bezeichnung datum kunde menge nummer ort preis schlüssel stadt \
                           vorname wert clé nom prénom prix quantité valeur ville cantidad ciudad clave fecha nombre precio valor";
/// Cells that stand for a missing value.
const MISSING: [&str; 9] = ["", "-", "?", ".", "na", "n/a", "nan", "null", "\\N"];
/// Numbers that make a word above them a header without a second sign.
const NUMBERS_ENOUGH: usize = 3;
/// The same for codes. Keys such as `admin` and `user1` often stand in one column.
pub(super) const CODES_ENOUGH: usize = 10;

/// Two cells that share this beginning are of one kind.
const STEM_BYTES: usize = 5;

/// What the first line of a table is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FirstLine {
    Header,
    Row,
    Undecided,
}

/// The type of a cell.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CellType {
    Missing,
    /// Also a price or a truth value.
    Number,
    /// A date, an address, a path or an id.
    Code,
    Word,
}

impl CellType {
    pub(super) fn of(cell: &str) -> Self {
        let is_among = |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(cell));
        let has_digit = cell.contains(|c: char| c.is_ascii_digit());
        let is_number = || cell.replace([',', ' ', '%', '$', '€', '£', '¥'], "").parse::<f64>().is_ok();

        if is_among(&MISSING) {
            Self::Missing
        } else if has_digit && is_number() || is_among(&["true", "false"]) {
            Self::Number
        } else if has_digit || cell.contains(['@', '/', '{']) {
            Self::Code
        } else {
            Self::Word
        }
    }
}

/// What one column says about the first line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Sign {
    Header,
    /// It counts only with a second sign.
    MaybeHeader,
    Row,
}

/// Judges the cells of the first line by the rows below it.
pub(super) fn judge(first: &[String], below: &[&[String]]) -> FirstLine {
    if has_only_names(first) {
        return FirstLine::Header;
    }

    let signs: Vec<Sign> = (0..first.len()).filter_map(|column| sign(first, column, below)).collect();
    let count = |wanted| signs.iter().filter(|sign| **sign == wanted).count();
    let names = first.iter().filter(|cell| is_name(cell)).count();
    let filled = first.iter().filter(|cell| !cell.is_empty()).count();

    let is_named = names * 2 > filled || names >= 3;
    let has_two_signs = count(Sign::MaybeHeader) > 0 && count(Sign::MaybeHeader) + names >= 2;
    let is_header = is_named || count(Sign::Header) > 0 || has_two_signs;
    match (is_header, count(Sign::Row) > 0 && !numbers_columns(first, below)) {
        (true, false) => FirstLine::Header,
        (false, true) => FirstLine::Row,
        _ => FirstLine::Undecided,
    }
}

fn sign(first: &[String], column: usize, below: &[&[String]]) -> Option<Sign> {
    let top = &first[column];
    let cells = below.iter().filter(|row| **row != first).filter_map(|row| row.get(column));
    let cells: Vec<_> = cells.filter(|cell| CellType::of(cell) != CellType::Missing).collect();
    let all = |holds: &dyn Fn(&str) -> bool| !cells.is_empty() && cells.iter().all(|cell| holds(cell));
    let above = |enough: usize| Some(if cells.len() >= enough { Sign::Header } else { Sign::MaybeHeader });

    let are_numbers = all(&|cell| CellType::of(cell) == CellType::Number);
    let are_codes = all(&|cell| CellType::of(cell) != CellType::Word);
    let is_abbreviation = |cell: &str| cell.len() == cells[0].len() && cell.bytes().all(|b| b.is_ascii_uppercase());
    let are_abbreviations = cells.len() >= NUMBERS_ENOUGH && all(&is_abbreviation);
    let are_capitalized = cells.len() > 1 && all(&|cell| cell.starts_with(char::is_uppercase));

    // `ipv4` may be a name, and `user1` above `user2` is a key.
    let letters = |cell: &str| cell.replace(|c: char| c.is_ascii_digit(), "");
    let may_be_name = top.chars().take(2).all(char::is_alphabetic) && !top.contains(['@', '/', ':']);
    let has_like = || cells.iter().any(|cell| letters(cell) == letters(top));
    let stem = top.get(..STEM_BYTES).filter(|_| !is_name(top));
    let is_relative =
        |cell: &&String| stem.is_some_and(|stem| cell.starts_with(stem)) && !cell.starts_with(top.as_str());
    let has_relative = || cells.iter().any(is_relative);

    match CellType::of(top) {
        CellType::Missing => None,
        _ if cells.contains(&top) => Some(Sign::Row),
        CellType::Number if is_year(top) && cells.is_empty() && !below.is_empty() => None,
        CellType::Number if is_year(top) && all(&|cell| !is_year(cell)) => Some(Sign::MaybeHeader),
        CellType::Number => Some(Sign::Row),
        CellType::Code | CellType::Word if are_numbers => above(NUMBERS_ENOUGH),
        CellType::Code if has_like() || !may_be_name && (are_codes || below.is_empty()) => Some(Sign::Row),
        CellType::Word if are_codes => above(CODES_ENOUGH),
        _ if are_abbreviations && is_abbreviation(top) => (!is_name(top)).then_some(Sign::Row),
        _ if are_abbreviations => above(CODES_ENOUGH),
        _ if has_relative() => Some(Sign::Row),
        _ if are_capitalized && is_name(top) && !top.contains(char::is_uppercase) => Some(Sign::MaybeHeader),
        _ => None,
    }
}

fn is_year(cell: &str) -> bool {
    cell.parse().is_ok_and(|year: u16| (1800..=2100).contains(&year))
}

/// Whether the whole numbers at the end of a line may name its columns: they count, as in `month,1,2,3`, or stand above fractions.
fn numbers_columns(cells: &[String], below: &[&[String]]) -> bool {
    let numbers: Vec<usize> = cells.iter().rev().map_while(|cell| cell.parse().ok()).collect();
    if numbers.len() < 3 {
        return false;
    }

    let counts_down = numbers.windows(2).all(|pair| pair[0].checked_sub(1) == Some(pair[1]));
    let has_fractions = |row: &&&[String]| row.iter().rev().take(numbers.len()).all(|cell| cell.contains('.'));
    counts_down && numbers[numbers.len() - 1] <= 1 || below.iter().filter(has_fractions).count() * 2 > below.len()
}

/// Whether all filled cells are usual names. One name among empty cells may be a title.
pub(super) fn has_only_names(cells: &[String]) -> bool {
    let mut filled = cells.iter().filter(|cell| !cell.is_empty());
    filled.clone().count() >= cells.len().clamp(1, 2) && filled.all(|cell| is_name(cell))
}

/// Whether a cell is a usual name of a column, such as `Price`, `first_name`, `userId` or `price (EUR)`.
fn is_name(cell: &str) -> bool {
    let cell = cell.split(['(', '[']).next().unwrap_or_default().trim_end_matches([' ', '.', ':']);
    if cell.len() > 40 || !cell.chars().all(|c| c.is_alphabetic() || " _-#".contains(c)) {
        return false;
    }
    let last = cell.rsplit([' ', '_', '-', '#']).next().unwrap_or_default();
    let hump = last.rfind(char::is_uppercase).map_or(last, |at| &last[at..]);
    NAMES
        .split(' ')
        .chain(OTHER_NAMES.split(' '))
        .any(|name| name.eq_ignore_ascii_case(last) || name.eq_ignore_ascii_case(hump))
}
