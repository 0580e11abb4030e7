//! Turns the cells of a table into a row. Cells are text: `007` and `12,50` stay as they are.

use super::{
    Parsed, ReadOptions, Step, WHOLE_ROW, cell::TEXT_MARK, fields::Dialect, not_among, place_of, shown,
    warning::RowWarning, writer::CSV_COLUMNS,
};
use crate::{
    row_end::{self, RowEnd},
    text::{KeyText, from_json},
};
use bytes::Bytes;
use meridian_base::words::counted;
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
    pub(super) dialect: Dialect,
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
    /// Whether the names of the columns made it a table of rows. Other columns than those of a dump are not loaded then.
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
        let has_rows = own_key.and(own_value).is_some() && key.or(value).is_none() && !is_whole;
        if has_rows && others.clone().all(|name| row_end::seems_to_be_end(name)) {
            if let Some(name) = others.next() {
                return Err(format!("{}, or add --value-column value", row_end::advice_about(name)));
            }
            let (key, value, ends, is_dump) = (own_key.unwrap_or(0), own_value, [expires, lease], names == CSV_COLUMNS);
            return Ok(Self { dialect, header, names, key, value, ends, is_dump, has_rows, may_be_list: false });
        }
        let key = key.unwrap_or_else(|| usize::from(value == Some(0) && width > 1));
        let value = value.or_else(|| (width <= 2 && !is_whole).then(|| 1 - key));
        let ends = [None; 2];
        Ok(Self { dialect, header, names, key, value, ends, is_dump: false, has_rows: false, may_be_list: false })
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

    /// Reads a row.
    pub(super) fn parse(&self, keys: KeyText, bytes: &[u8]) -> Result<Step, String> {
        let fields = self.dialect.split(bytes)?;
        let cells: Vec<Cow<'_, str>> = fields.iter().map(|field| String::from_utf8_lossy(field)).collect();
        let (width, separator) = (self.names.len(), char::from(self.dialect.separator).escape_default());
        let filled = cells.iter().rposition(|cell| !cell.trim().is_empty()).map_or(0, |last| last + 1);
        let is_header = |header: &Vec<String>| header.iter().eq(cells[..filled].iter().map(|cell| cell.trim()));
        if filled == 0 {
            return Ok(Step::Nothing);
        }
        if self.header.as_ref().is_some_and(is_header) {
            return Ok(Step::Header);
        }
        if filled > width {
            let line = shown(bytes);
            return Err(format!(
                "{} instead of {width} in {line}; put text with `{separator}` in quotes",
                counted(filled, "cell")
            ));
        }
        if cells.len() == 1 && width > 1 {
            let advice = if self.may_be_list { ADVICE_ABOUT_LISTS } else { "" };
            return Err(format!("no `{separator}` between key and value in {}{advice}", shown(bytes)));
        }
        let cell = |at: usize| cells.get(at).map_or("", |cell| &**cell);
        let key = self.bytes(cell(self.key))?;
        let key =
            keys.parse(if keys.is_integer() { key.trim_ascii() } else { &key }).map_err(|error| error.to_string())?;
        let value = match self.value {
            Some(at) => self.bytes(cell(at))?,
            None => {
                let field =
                    |(at, name): (usize, &String)| format!("{}:{}", Value::from(&**name), Value::from(cell(at)));
                format!("{{{}}}", self.names.iter().enumerate().map(field).collect::<Vec<_>>().join(",")).into()
            }
        };
        let (end, left_out) = self.rest(&cells)?;
        let has_spaces = || Dialect::of(self.dialect.separator).split(bytes).as_ref() != Ok(&fields);
        let warnings = [
            (key.is_empty() && !self.is_dump, RowWarning::EmptyKey),
            (
                !self.is_dump && (key.starts_with(b" ") || key.ends_with(b" ")) && !keys.is_integer(),
                RowWarning::SpaceInKey,
            ),
            (!self.is_dump && SUMS.iter().any(|sums| sums.as_bytes().eq_ignore_ascii_case(&key)), RowWarning::Sums),
            (cells.len() < width, RowWarning::FewerCells),
            (self.dialect.skips_spaces && !self.is_dump && has_spaces(), RowWarning::SpacesSkipped),
        ];
        let warnings = warnings.into_iter().filter_map(|(holds, warning)| holds.then_some(warning));
        Ok(Step::Row(Parsed { key, value, end, warnings: warnings.chain(left_out).collect() }))
    }

    /// Reads the cells beside the key and the value: the end of the row, and a warning for each that is not loaded.
    fn rest(&self, cells: &[Cow<'_, str>]) -> Result<(RowEnd, Vec<RowWarning>), String> {
        let filled = |at: usize| cells.get(at).map(|cell| &**cell).filter(|cell| !cell.is_empty());
        let is_id = |cell: &str| cell.len() > NO_LEASE_DIGITS_MAX && cell.trim().parse::<u64>().is_ok();
        let [expires, lease] = self.ends;
        // A dump has both columns.
        let lease = lease.filter(|at| expires.is_some() || filled(*at).is_some_and(is_id));
        let is_left_out = |at: &usize| ![Some(self.key), self.value, expires, lease].contains(&Some(*at));
        let left_out = (0..self.names.len()).filter(|at| self.has_rows && is_left_out(at) && filled(*at).is_some());
        let warnings = left_out.map(|at| RowWarning::OtherColumn(self.names[at].clone())).collect();
        let [expires, lease] = [expires, lease].map(|at| at.and_then(filled).map_or(Value::Null, Value::from));
        Ok((RowEnd::of_json(&expires, &Value::Null, &lease)?, warnings))
    }

    fn bytes(&self, cell: &str) -> Result<Bytes, String> {
        if !self.is_dump {
            return Ok(Bytes::copy_from_slice(cell.as_bytes()));
        }
        // A dump has no carriage return of its own. A program that converts line ends has added it.
        let cell =
            if cell.contains('\r') { cell.replace("\r\n", "\n").replace('\r', "\n").into() } else { Cow::from(cell) };
        from_json(cell.strip_prefix(TEXT_MARK).unwrap_or(&cell)).map_err(|error| error.to_string())
    }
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
