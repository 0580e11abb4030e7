//! Turns the cells of a table into a row. Cells are text: `007` and `12,50` stay as they are.

use super::{
    Parsed, ReadOptions, Step, WHOLE_ROW,
    cell::TEXT_MARK,
    not_among, place_of, shown,
    split::{Dialect, Splitter},
    tsv::Backslashes,
    warning::RowWarning,
    would_be_lost,
    writer::CSV_COLUMNS,
};
use crate::{
    row_end::{self, RowEnd},
    text::{KeyText, from_json},
};
use bytes::Bytes;
use meridian_base::words::counted;
use serde::Serializer as _;
use serde_json::Value;
use std::{borrow::Cow, collections::HashSet};

/// The id of a lease has more digits than this. A shorter number in a column `lease` means something else.
const NO_LEASE_DIGITS_MAX: usize = 9;
/// The columns beside `key` and `value` that belong to a row, and not to its value.
const OF_ROWS: [&str; 5] = ["key", "value", "expires", "lease", "version"];

const ADVICE_ABOUT_LISTS: &str = "; the file seems to have one column: --key-column 1 loads its cells as keys with empty \
                                  values, and --separator names another separator";

/// Keys of rows that a spreadsheet adds below a table.
const SUMS: [&str; 4] = ["Total", "Totals", "Grand Total", "Sum"];

/// The columns of a table, and their roles.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) splitter: Splitter,
    pub(super) backslashes: Backslashes,
    /// The header, to know it if it is repeated.
    header: Option<Vec<String>>,
    /// Each is different. A column without a name has its number.
    names: Vec<String>,
    key: usize,
    /// `None`: the value is a JSON object with all cells.
    value: Option<usize>,
    /// The columns `expires` and `lease`, if the table has rows with their ends.
    ends: [Option<usize>; 2],
    /// Whether `kv dump` has written it.
    is_dump: bool,
    /// Whether the names of the columns made it a table of rows. Other columns than those of a dump must be empty then.
    has_rows: bool,
    /// Whether none of the first rows has a separator.
    pub(super) may_be_list: bool,
}

impl Table {
    /// A table with this header, or else with `width` columns.
    pub(super) fn new(
        dialect: Dialect,
        header: Option<&[String]>,
        width: usize,
        options: &ReadOptions,
    ) -> Result<Self, String> {
        let names = names(header.unwrap_or_default(), width);
        let header = header.map(<[_]>::to_vec);
        let chosen = |wanted: &str| {
            let by_number = || wanted.parse::<usize>().ok()?.checked_sub(1).filter(|at| *at < width);
            place_of(&names, wanted).or_else(by_number).ok_or_else(|| not_among("column", wanted, &names))
        };
        let is_whole = options.value_column.as_deref() == Some(WHOLE_ROW);
        let key = options.key_column.as_deref().map(chosen).transpose()?;
        let value = options.value_column.as_deref().filter(|_| !is_whole).map(chosen).transpose()?;
        let [own_key, own_value, expires, lease, _] = OF_ROWS.map(|name| place_of(&names, name));
        let mut others = names.iter().filter(|name| place_of(&OF_ROWS, name).is_none());
        let has_rows = own_key.and(own_value).is_some()
            && !options.chooses_columns()
            && others.clone().all(|name| row_end::seems_to_be_end(name));
        if let Some(name) = others.next().filter(|_| has_rows) {
            return Err(format!("{}, or add --value-column value", row_end::advice_about(name)));
        }

        let key = if has_rows { own_key } else { key };
        let key = key.unwrap_or_else(|| usize::from(value == Some(0) && width > 1));
        let value = if has_rows { own_value } else { value.or_else(|| (width <= 2 && !is_whole).then(|| 1 - key)) };
        Ok(Self {
            splitter: Splitter::new(dialect),
            backslashes: Backslashes::Text,
            header,
            key,
            value,
            ends: if has_rows { [expires, lease] } else { [None; 2] },
            is_dump: has_rows && names == CSV_COLUMNS,
            has_rows,
            may_be_list: false,
            names,
        })
    }

    /// Says which columns are used, unless their names say so.
    pub(super) fn roles(&self) -> Option<String> {
        let name = |at: usize| shown(self.names[at].as_bytes());
        if self.may_be_list {
            return Some(format!("the key is column {}", name(self.key)));
        }
        let value =
            self.value.map_or_else(|| "the row as a JSON object".to_owned(), |at| format!("column {}", name(at)));
        let roles = format!("the key is column {}, and the value is {value}", name(self.key));
        (!roles.eq_ignore_ascii_case("the key is column `key`, and the value is column `value`")).then_some(roles)
    }

    /// Reads the row that the splitter holds. `text` is that of its lines, in valid UTF-8.
    pub(super) fn parse(&mut self, keys: KeyText, text: &[u8]) -> Result<Step, String> {
        let cells: Vec<&str> = self.splitter.cells().map(|cell| str::from_utf8(cell).unwrap_or_default()).collect();
        let filled = cells.iter().rposition(|cell| !cell.trim().is_empty()).map_or(0, |last| last + 1);
        // In files that were joined, each header has its byte-order mark.
        let names = || cells[..filled].iter().map(|cell| cell.trim_start_matches('\u{feff}').trim());
        if filled == 0 {
            return Ok(Step::Nothing);
        }
        if self.header.as_ref().is_some_and(|header| header.iter().eq(names())) {
            return Ok(Step::Header);
        }
        self.check_width(cells.len(), filled, text)?;

        let cell = |at: usize| cells.get(at).copied().unwrap_or_default();
        let end = self.end(cell)?;
        let mut bytes =
            |cell: &str| if self.is_dump { of_dump(cell) } else { self.backslashes.decode(cell.as_bytes()) };
        let key = bytes(cell(self.key))?;
        let key =
            if keys.is_integer() { keys.parse(key.trim_ascii()).map_err(|error| error.to_string())? } else { key };
        let value = match self.value {
            Some(at) => bytes(cell(at))?,
            None => object(&self.names, cell),
        };

        let warning = match &key[..] {
            _ if self.is_dump => None,
            _ if cells.len() < self.names.len() => Some(RowWarning::FewerCells),
            _ if keys.is_integer() => None,
            [] => Some(RowWarning::EmptyKey),
            [b' ', ..] | [.., b' '] => Some(RowWarning::SpaceInKey),
            key => SUMS.iter().any(|sums| sums.as_bytes().eq_ignore_ascii_case(key)).then_some(RowWarning::Sums),
        };
        Ok(Step::Row(Parsed { key, value, end, warning }))
    }

    fn check_width(&self, cells: usize, filled: usize, text: &[u8]) -> Result<(), String> {
        let width = self.names.len();
        let separator = char::from(self.splitter.dialect.separator).escape_default();
        if filled > width {
            let cells = counted(filled, "cell");
            return Err(format!(
                "{cells} instead of {width} in {}; put text with `{separator}` in quotes",
                shown(text)
            ));
        }
        if cells == 1 && width > 1 {
            let advice = if self.may_be_list { ADVICE_ABOUT_LISTS } else { "" };
            return Err(format!("no `{separator}` between key and value in {}{advice}", shown(text)));
        }
        Ok(())
    }

    /// Reads the cells beside the key and the value of a table of rows.
    fn end<'a>(&self, cell: impl Fn(usize) -> &'a str) -> Result<RowEnd, String> {
        if !self.has_rows {
            return Ok(RowEnd::Never);
        }
        let filled = |at: usize| Some(cell(at)).filter(|cell| !cell.is_empty());
        let is_id = |cell: &str| cell.len() > NO_LEASE_DIGITS_MAX && cell.trim().parse::<u64>().is_ok();

        // A dump has both columns.
        let [expires, lease] = self.ends;
        let lease = lease.filter(|at| expires.is_some() || filled(*at).is_some_and(is_id));
        let is_lost = |at: &usize| ![Some(self.key), self.value, expires, lease].contains(&Some(*at));
        if let Some(at) = (0..self.names.len()).filter(is_lost).find(|at| filled(*at).is_some()) {
            return Err(would_be_lost("column", &self.names[at]));
        }

        let [expires, lease] = [expires, lease].map(|at| Value::from(at.and_then(filled)));
        RowEnd::of_json(&expires, &Value::Null, &lease)
    }
}

/// The bytes for a cell that `kv dump` has written.
fn of_dump(cell: &str) -> Result<Bytes, String> {
    // A dump has no carriage return of its own. A program that converts line ends has added it.
    let cell =
        if cell.contains('\r') { cell.replace("\r\n", "\n").replace('\r', "\n").into() } else { Cow::from(cell) };
    from_json(cell.strip_prefix(TEXT_MARK).unwrap_or(&cell)).map_err(|error| error.to_string())
}

/// A JSON object with a field for each column.
fn object<'a>(names: &[String], cell: impl Fn(usize) -> &'a str) -> Bytes {
    let mut json = Vec::with_capacity(32 * names.len());
    let fields = names.iter().enumerate().map(|(at, name)| (name, cell(at)));
    serde_json::Serializer::new(&mut json).collect_map(fields).expect("the fields are text");
    json.into()
}

/// A different name for each column.
fn names(header: &[String], width: usize) -> Vec<String> {
    let mut taken = HashSet::new();
    let name = |at: usize| {
        let mut name = header.get(at).filter(|name| !name.is_empty()).cloned().unwrap_or_else(|| (at + 1).to_string());
        while !taken.insert(name.clone()) {
            name = format!("{name}_{}", at + 1);
        }
        name
    };
    (0..width).map(name).collect()
}
