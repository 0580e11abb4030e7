//! Reads the rows of a file, and gathers them into batches.

use crate::{
    files::{
        checked_rows::CheckedRows,
        cluster_clock::ClusterClock,
        loader::{Input, Skipped},
        records::{Batch, Row},
        rows::{LineError, ReadOptions, RowReader},
    },
    output::print_message,
    text::KeyText,
};
use indicatif::ProgressBar;
use std::io::{self, Read};
use tokio::sync::mpsc;

/// Batches that are read before they can be sent.
const READ_AHEAD: usize = 4;

/// Reads a file. It has a thread of its own, because reading from a terminal or a pipe can block for ever.
#[derive(Clone)]
pub(super) struct RowBatcher {
    pub(super) options: ReadOptions,
    pub(super) keys: KeyText,
    pub(super) clock: ClusterClock,
    /// Name of the file, for messages.
    pub(super) file: String,
    pub(super) progress: ProgressBar,
    pub(super) allows_duplicates: bool,
    /// The file was read before. So it has no duplicates, and its notes are printed.
    pub(super) is_checked: bool,
}

impl RowBatcher {
    pub(super) fn start(self, file: impl Read + Send + 'static) -> io::Result<mpsc::Receiver<Input>> {
        let (to, rows) = mpsc::channel(READ_AHEAD);
        let run = move || {
            let end = self.run(file, &to).map_or_else(Input::Error, |()| Input::End);
            // Fails if the load has ended already.
            let _ = to.blocking_send(end);
        };
        std::thread::Builder::new().name("rows".to_owned()).spawn(run)?;
        Ok(rows)
    }

    pub(super) fn open(&self, file: impl Read + Send + 'static) -> Result<CheckedRows, LineError> {
        let reader = RowReader::open(self.progress.wrap_read(file), self.keys, &self.options)?;
        Ok(CheckedRows::new(reader, self.keys, self.clock, self.allows_duplicates || self.is_checked))
    }

    /// Reads a row, and prints the notes up to it.
    pub(super) fn next_row(&self, rows: &mut CheckedRows) -> Result<Option<Row>, LineError> {
        let next = rows.next_row();
        for (line, note) in rows.reader.notes().filter(|_| !self.is_checked) {
            self.progress.suspend(|| print_message(&format!("note: {}: {note}", place(&self.file, line))));
        }
        next
    }

    /// Sends all rows to the loader. If a line cannot be read, the rows before it are sent first.
    fn run(self, file: impl Read + Send + 'static, to: &mpsc::Sender<Input>) -> Result<(), LineError> {
        let mut rows = self.open(file)?;
        let mut batch = Batch::default();
        let result = loop {
            let row = match self.next_row(&mut rows) {
                Ok(Some(row)) => row,
                end => break end.map(drop),
            };
            let is_full = batch.is_full_for(row.key.len() + row.value.len());
            if is_full && !send(std::mem::take(&mut batch), &mut rows, row.line, to) {
                return Ok(());
            }
            batch.push(row);
        };

        let wrong_line = result.as_ref().err().map(|error| error.line).filter(|line| *line > 0);
        let line = wrong_line.unwrap_or_else(|| rows.reader.next_line());
        send(batch, &mut rows, line, to);
        result
    }
}

/// Sends a batch, and the count of the rows that were left out. `line` is the one after the batch. Returns false if the load
/// has ended already.
fn send(batch: Batch, rows: &mut CheckedRows, line: u64, to: &mpsc::Sender<Input>) -> bool {
    let skipped = std::mem::take(&mut rows.skipped);
    let skipped = (skipped != Skipped::default()).then_some(Input::Skipped(skipped));
    let rows = (!batch.is_empty()).then(|| Input::Rows(batch.into_rows(), line));
    [skipped, rows].into_iter().flatten().all(|input| to.blocking_send(input).is_ok())
}

/// A line of a file, for messages. Line 0 is the whole file.
pub(super) fn place(file: &str, line: u64) -> String {
    if line == 0 { file.to_owned() } else { format!("{file}, line {line}") }
}
