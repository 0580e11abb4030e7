//! Turns the cells of a table into a row. Cells are text: `007` and `12,50` stay as they are.

use super::{
    Parsed, ReadOptions, WHOLE_ROW,
    fields::{Dialect, decoded},
    not_among, place_of, shown,
    warning::RowWarning,
    writer::{CSV_COLUMNS, TEXT_MARK},
};
use crate::{
    row_end::{self, RowEnd},
    text::{KeyText, from_json},
};
use bytes::Bytes;
use serde_json::Value;
use std::{borrow::Cow, collections::HashSet};

/// Most columns. Spreadsheets have as many.
const COLUMNS_MAX: usize = 16_384;
/// The columns beside `key` and `value` that belong to a row, and not to its value.
const OF_ROWS: [&str; 5] = ["key", "value", "expires", "lease", "version"];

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
}

impl Table {
    /// A table with this header, or else with `width` columns.
    pub(super) fn new(
        dialect: Dialect,
        header: Option<&[String]>,
        width: usize,
        options: &ReadOptions,
    ) -> Result<Self, String> {
        if width > COLUMNS_MAX {
            return Err(format!("the table has {width} columns, and at most {COLUMNS_MAX} are possible"));
        }
        let names = names(header.unwrap_or_default(), width);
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
            let (header, is_dump) = (header.map(<[_]>::to_vec), names == CSV_COLUMNS);
            let (key, ends) = (own_key.unwrap_or(0), [expires, lease]);
            return Ok(Self { dialect, header, names, key, value: own_value, ends, is_dump });
        }
        let key = key.unwrap_or_else(|| usize::from(value == Some(0) && width > 1));
        let value = value.or_else(|| (width == 2 && !is_whole).then(|| 1 - key));
        Ok(Self { dialect, header: header.map(<[_]>::to_vec), names, key, value, ends: [None; 2], is_dump: false })
    }

    /// Says which columns are used, unless their names say so.
    pub(super) fn roles(&self) -> Option<String> {
        let name = |at: usize| shown(self.names[at].as_bytes());
        let value =
            self.value.map_or_else(|| "the row as a JSON object".to_owned(), |at| format!("column {}", name(at)));
        let roles = format!("the key is column {}, and the value is {value}", name(self.key));
        (!roles.eq_ignore_ascii_case("the key is column `key`, and the value is column `value`")).then_some(roles)
    }

    /// Reads a row. An empty one, or the header again, gives `None`.
    pub(super) fn parse(&self, keys: KeyText, bytes: &[u8]) -> Result<Option<Parsed>, String> {
        let text = decoded(bytes);
        let fields = self.dialect.split(text.as_bytes())?;
        let cells: Vec<Cow<'_, str>> = fields.iter().map(|field| String::from_utf8_lossy(field)).collect();
        let (width, separator) = (self.names.len(), char::from(self.dialect.separator).escape_default());
        let filled = cells.iter().rposition(|cell| !cell.trim().is_empty()).map_or(0, |last| last + 1);
        let is_header = |header: &Vec<String>| header.iter().eq(cells[..filled].iter().map(|cell| cell.trim()));
        if filled == 0 || self.header.as_ref().is_some_and(is_header) {
            return Ok(None);
        }
        if filled > width {
            let line = shown(bytes);
            return Err(format!("{filled} cells instead of {width} in {line}; put text with `{separator}` in quotes"));
        }
        if cells.len() == 1 {
            return Err(format!("no `{separator}` between key and value in {}", shown(bytes)));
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
        let [expires, lease] =
            self.ends.map(|at| at.map(cell).filter(|cell| !cell.is_empty()).map_or(Value::Null, Value::from));
        let end = RowEnd::of_json(&expires, &Value::Null, &lease)?;
        let warnings = [
            (key.is_empty() && !self.is_dump, RowWarning::EmptyKey),
            (
                !self.is_dump && (key.starts_with(b" ") || key.ends_with(b" ")) && !keys.is_integer(),
                RowWarning::SpaceInKey,
            ),
            (!self.is_dump && SUMS.iter().any(|sums| sums.as_bytes().eq_ignore_ascii_case(&key)), RowWarning::Sums),
            (cells.len() < width, RowWarning::FewerCells),
            (matches!(text, Cow::Owned(_)), RowWarning::Windows1252),
        ];
        let warnings = warnings.into_iter().filter_map(|(holds, warning)| holds.then_some(warning)).collect();
        Ok(Some(Parsed { key, value, end, warnings }))
    }

    fn bytes(&self, cell: &str) -> Result<Bytes, String> {
        if !self.is_dump {
            return Ok(Bytes::copy_from_slice(cell.as_bytes()));
        }
        from_json(cell.strip_prefix(TEXT_MARK).unwrap_or(cell)).map_err(|error| error.to_string())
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
