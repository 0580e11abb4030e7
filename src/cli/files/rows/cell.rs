//! Writes the cells of a CSV file so that they stay text in a spreadsheet.
//!
//! | a spreadsheet would | example | the cell is |
//! |---|---|---|
//! | compute a formula | `=1+1` | `'=1+1` |
//! | change a number, a date or a truth value | `007`, `1.10`, `3/4`, `true` | `'007` |
//! | begin a formula within the cell, if it separates at `;` or at tabs and so ignores the quotes | `x;=1+1` | base64 |

use crate::text::{BASE64_PREFIX, to_json};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};

/// Stands before a cell that a spreadsheet would not take for text.
pub(super) const TEXT_MARK: char = '\'';
/// The first characters of formulas.
const FORMULA_STARTS: [char; 4] = ['=', '+', '-', '@'];
/// Excel shows and saves longer numbers as `1.23457E+11`.
const NUMBER_DIGITS_MAX: usize = 11;
/// The words that numbers, dates and times have.
const NUMBER_WORDS: [&str; 28] = [
    "e",
    "t",
    "am",
    "pm",
    "jan",
    "january",
    "feb",
    "february",
    "mar",
    "march",
    "apr",
    "april",
    "may",
    "jun",
    "june",
    "jul",
    "july",
    "aug",
    "august",
    "sep",
    "sept",
    "september",
    "oct",
    "october",
    "nov",
    "november",
    "dec",
    "december",
];

/// What one pass over the bytes of a text finds. Most texts have none of it, and need no further search.
#[derive(Default)]
struct Traits {
    /// A control character, other than a line feed or a tab.
    has_control: bool,
    /// A character at which some spreadsheet begins a cell, whatever the quotes say.
    has_separator: bool,
    needs_quotes: bool,
    has_digit: bool,
}

impl Traits {
    fn of(text: &str) -> Self {
        let mut found = Self::default();
        let mut rest = text.as_bytes();
        while let [byte, later @ ..] = rest {
            match byte {
                b';' | b'\t' | b'\n' => found.has_separator = true,
                b',' | b'"' | b'|' => found.needs_quotes = true,
                b'0'..=b'9' => found.has_digit = true,
                0..0x20 | 0x7f => found.has_control = true,
                // U+0080 to U+009F.
                0xc2 => found.has_control |= matches!(later, [0x80..0xa0, ..]),
                _ => {}
            }
            rest = later;
        }
        found.needs_quotes |= found.has_separator;
        found
    }
}

/// The first cell of a line.
pub(super) fn key_cell(key: &[u8]) -> String {
    match value_cell(key) {
        // A line of empty cells would be no row.
        cell if cell.is_empty() => BASE64_PREFIX.to_owned(),
        // With another separator, the whole line is a cell that begins with this negative number.
        cell if cell.starts_with('-') => format!("{TEXT_MARK}{cell}"),
        cell => cell,
    }
}

/// Any other cell.
pub(super) fn value_cell(bytes: &[u8]) -> String {
    let mut text = to_json(bytes);
    let mut traits = Traits::of(&text);
    let is_blank = !text.is_empty() && text.trim_start().is_empty();
    if traits.has_control || is_blank || traits.has_separator && has_formula_within(&text) {
        text = format!("{BASE64_PREFIX}{}", BASE64.encode(bytes));
        traits = Traits::of(&text);
    }
    let start = text.trim_start();
    let is_changed = start.starts_with(FORMULA_STARTS) || is_truth(start) || traits.has_digit && is_of_numbers(&text);
    if start.starts_with(TEXT_MARK) || is_changed && !is_plain_number(&text) {
        text.insert(0, TEXT_MARK);
    }
    if traits.needs_quotes || text.starts_with(' ') { format!("\"{}\"", text.replace('"', "\"\"")) } else { text }
}

fn has_formula_within(text: &str) -> bool {
    let is_skipped = |c: char| c.is_whitespace() || c == '"';
    text.split([';', '\t', '\n']).skip(1).any(|part| part.trim_start_matches(is_skipped).starts_with(FORMULA_STARTS))
}

fn is_truth(text: &str) -> bool {
    let word = text.trim();
    word.eq_ignore_ascii_case("true") || word.eq_ignore_ascii_case("false")
}

/// The characters beside letters that numbers, prices, dates and times have.
const fn is_number_sign(c: char) -> bool {
    matches!(
        c,
        '0'..='9' | '.' | ',' | ':' | '/' | '+' | '-' | '%' | '(' | ')' | '$' | '€' | '£' | '¥' | ' ' | '\u{a0}'
    )
}

/// Whether a text has only the signs and words of numbers, dates and times.
fn is_of_numbers(text: &str) -> bool {
    text.split(is_number_sign)
        .all(|word| word.is_empty() || NUMBER_WORDS.iter().any(|known| known.eq_ignore_ascii_case(word)))
}

/// Whether a text is a whole number that a spreadsheet saves as it was. `1.5` is none: in German it is the first of May.
fn is_plain_number(text: &str) -> bool {
    let digits = text.trim_start_matches('-').len();
    digits <= NUMBER_DIGITS_MAX && text.parse::<i64>().is_ok_and(|number| number.to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_a_spreadsheet_would_change_is_marked() {
        let numbers = ["007", "01067", "+4930123456", "1e5", "1.10", "-0", "123456789012", "50%", "$5", "(5)", "7 "];
        for text in numbers.into_iter().chain(["2026-01-01", "3/4", "12:30", "SEPT2", "true", "=1+1", "@x", "-x", "'x"])
        {
            assert_eq!(value_cell(text.as_bytes()), format!("'{text}"));
        }
        assert_eq!(value_cell(b"12,50"), "\"'12,50\"");
        for text in ["", "0", "7", "-5", "12345678901", "user/1", "may", "A-1", "Zürich", "2026-01-01T00:00:00Z"] {
            assert_eq!(value_cell(text.as_bytes()), text);
        }
        assert_eq!([&b"-5"[..], b"5", b""].map(key_cell), ["'-5", "5", "b64:"]);
    }

    #[test]
    fn control_characters_are_written_as_base64() {
        for text in ["a\rb", "a\0", "a\u{7f}", "a\u{80}", "a\u{9f}", " \t"] {
            assert_eq!(value_cell(text.as_bytes()), format!("b64:{}", BASE64.encode(text)));
        }
        assert_eq!(
            ["a\u{a0}£", "a\tb", "a|\"b"].map(|text| value_cell(text.as_bytes())),
            ["a\u{a0}£", "\"a\tb\"", "\"a|\"\"b\""]
        );
    }

    #[test]
    fn no_other_separator_finds_a_formula_within_a_cell() {
        for text in ["x;=1+1;y", "x\n=5*5\n", "x\t+1+1", "x; @a", "x;\"-1+1\""] {
            assert_eq!(value_cell(text.as_bytes()), format!("b64:{}", BASE64.encode(text)));
        }
        assert_eq!(value_cell(b"host=a;port=1"), "\"host=a;port=1\"");
    }
}
