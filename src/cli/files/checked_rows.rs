//! The rows of a file that are to be stored.
//!
//! Invariant: a row never stays for longer than its file says. Rows whose end has passed are left out, and so are those of
//! leases: nobody would renew these.

use super::{
    cluster_clock::ClusterClock,
    duplicates::{Clash, Duplicates},
    loader::Skipped,
    records::Row,
    rows::{LineError, RowReader},
};
use crate::{row_end::RowEnd, text::KeyText};
use std::io;

const ADVICE_ABOUT_DUPLICATES: &str =
    "choose another key with --key-column, or add --replace to keep only the last row";

/// Reads rows, and refuses two different ones with the same key.
#[derive(Debug)]
pub(crate) struct CheckedRows {
    pub(crate) reader: RowReader,
    keys: KeyText,
    clock: ClusterClock,
    duplicates: Option<Duplicates>,
    /// The rows that were left out so far.
    pub(crate) skipped: Skipped,
}

impl CheckedRows {
    pub(crate) fn new(reader: RowReader, keys: KeyText, clock: ClusterClock, allows_duplicates: bool) -> Self {
        let duplicates = (!allows_duplicates).then(Duplicates::default);
        Self { reader, keys, clock, duplicates, skipped: Skipped::default() }
    }

    pub(crate) fn next_row(&mut self) -> Result<Option<Row>, LineError> {
        while let Some((line, parsed)) = self.reader.next_row()? {
            let expires = match parsed.end {
                RowEnd::Never => None,
                RowEnd::WithLease(_) => {
                    self.skipped.leased += 1;
                    continue;
                }
                RowEnd::At(_) if self.clock.is_unchecked => {
                    let message = "the row expires, and the cluster does not know the time until most nodes run";
                    return Err(LineError { line, message: message.to_owned() });
                }
                RowEnd::At(at_ms) if at_ms <= self.clock.now_ms() => {
                    self.skipped.ended += 1;
                    continue;
                }
                RowEnd::At(at_ms) => Some(at_ms),
            };
            let row = Row { key: parsed.key, value: parsed.value, expires, line, replaced: 0 };

            let clash = self.duplicates.as_mut().map_or(Ok(None), |duplicates| duplicates.add(&row));
            let Some(Clash { earlier, .. }) = clash.map_err(no_temporary_file)? else { return Ok(Some(row)) };
            let key = self.keys.shown(&row.key);
            let message = format!("key {key} has another value in line {earlier}; {ADVICE_ABOUT_DUPLICATES}");
            return Err(LineError { line, message });
        }

        let clash = self.duplicates.take().map_or(Ok(None), Duplicates::finish);
        let Some(Clash { earlier, later }) = clash.map_err(no_temporary_file)? else { return Ok(None) };
        let message = format!("line {earlier} and line {later} have one key and two values; {ADVICE_ABOUT_DUPLICATES}");
        Err(LineError { line: 0, message })
    }
}

fn no_temporary_file(error: io::Error) -> LineError {
    let advice = "set TMPDIR to a folder with 24 free bytes for each row, or add --replace";
    LineError { line: 0, message: format!("cannot use a temporary file to find duplicate keys: {error}; {advice}") }
}
