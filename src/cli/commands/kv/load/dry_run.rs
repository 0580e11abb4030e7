//! `kv load --dry-run`: prints the rows of a file as `kv dump` would after the load, but in the order of the file.

use crate::{
    failure::Failure,
    files::{
        loader::{Input, Skipped},
        rows::{LineError, RecordFormat, RowWriter},
    },
    options::Format,
    output::{Output, print_message},
    text::KeyText,
};
use indicatif::HumanCount;
use meridian_base::words::counted;
use meridian_proto::v1;
use tokio::sync::mpsc;

/// Rows that people are shown. Scripts get all.
const SHOWN_ROWS_MAX: u64 = 20;

/// Prints the rows, and returns those that a load would leave out. The inner error is that of the file.
pub(super) async fn print(
    inputs: &mut mpsc::Receiver<Input>,
    keys: KeyText,
    keyspace: &str,
    output: &mut Output,
) -> Result<Result<Skipped, LineError>, Failure> {
    let format = if output.format == Format::Json { RecordFormat::Jsonl } else { RecordFormat::Tsv };
    let shown_max = if output.format == Format::Table { SHOWN_ROWS_MAX } else { u64::MAX };
    let mut writer = RowWriter::new(format, keys);
    let mut skipped = Skipped::default();
    let mut count = 0;

    let end = loop {
        let mut rows = match inputs.recv().await {
            Some(Input::Rows(rows, _)) => rows,
            Some(Input::Skipped(more)) => {
                skipped.ended += more.ended;
                skipped.leased += more.leased;
                continue;
            }
            Some(Input::End) => break Ok(skipped),
            Some(Input::Error(error)) => break Err(error),
            None => return Err(anyhow::anyhow!("the file was not read to its end").into()),
        };

        rows.sort_by_key(|row| row.line);
        for row in rows {
            count += 1;
            if count <= shown_max {
                let expires = row.expires.unwrap_or(0);
                let stored = v1::Row { key: row.key, value: row.value, expires, ..Default::default() };
                writer.line(&stored).map_err(anyhow::Error::msg)?.iter().try_for_each(|line| output.line(line))?;
            }
        }
    };

    writer.last_lines().try_for_each(|line| output.line(&line))?;
    output.flush()?;
    if end.is_ok() {
        let more = if count > shown_max { "; -o plain prints all" } else { "" };
        print_message(&format!("would load {} into {keyspace}{more}", counted(HumanCount(count), "row")));
    }
    Ok(end)
}
