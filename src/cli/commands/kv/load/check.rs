//! Checks a whole file before its first row is written.
//!
//! The limits of keys, values and TTLs are settings of the nodes. So the nodes are asked about the file's extreme rows, in
//! puts whose condition never holds.

use super::batcher::RowBatcher;
use crate::{
    failure::Failure,
    files::{
        loader::{StopReason, item_of, result_of},
        records::Row,
        rows::LineError,
    },
    remote::Remote,
};
use futures_util::future::join_all;
use meridian_base::error::Code;
use meridian_proto::v1;
use std::io::Read;
use tokio::sync::oneshot;

/// A version is a time, and no row was written in the first millisecond of 1970.
const NO_ROWS_VERSION: u64 = 1;

/// Reads a file to its end. The inner error says why the cluster would not get all of its rows.
pub(super) async fn check(
    batcher: &RowBatcher,
    file: impl Read + Send + 'static,
    remote: &Remote,
    keyspace: &str,
) -> Result<Result<(), StopReason>, Failure> {
    let (to, extremes) = oneshot::channel();
    let clock = batcher.clock;
    let batcher = batcher.clone();
    std::thread::Builder::new().name("check".to_owned()).spawn(move || to.send(extreme_rows(&batcher, file)))?;
    let rows = match extremes.await.map_err(anyhow::Error::from)? {
        Ok(rows) => rows,
        Err(error) => return Ok(Err(StopReason::LineError(error))),
    };

    // The load itself retries after any other error, or reports it.
    let answers = join_all(rows.iter().map(|row| remote.write(trial(keyspace, row, clock.now_ms())))).await;
    let results = answers.into_iter().map(|answer| answer?.items.into_iter().try_for_each(result_of));
    let errors = rows.into_iter().zip(results).filter_map(|(row, result)| Some((row, result.err()?)));
    let mut refusals = errors.filter(|(_, error)| error.kind().code() == Code::InvalidArgument);
    Ok(refusals.next().map_or(Ok(()), |(row, error)| Err(StopReason::Refused(Box::new(error), Some(row)))))
}

/// The rows with the longest key, the longest value and the latest expiry, in the order of the file.
fn extreme_rows(batcher: &RowBatcher, file: impl Read + Send + 'static) -> Result<Vec<Row>, LineError> {
    let mut rows = batcher.open(file)?;
    let mut extremes: [(u64, Option<Row>); 3] = Default::default();
    while let Some(row) = batcher.next_row(&mut rows)? {
        let measures = [row.key.len() as u64, row.value.len() as u64, row.expires.unwrap_or(0)];
        for (extreme, measure) in extremes.iter_mut().zip(measures) {
            if measure > extreme.0 {
                *extreme = (measure, Some(row.clone()));
            }
        }
    }

    let mut rows: Vec<Row> = extremes.into_iter().filter_map(|(_, row)| row).collect();
    rows.sort_by_key(|row| row.line);
    rows.dedup();
    Ok(rows)
}

fn trial(keyspace: &str, row: &Row, now_ms: u64) -> v1::BatchRequest {
    let mut item = item_of(row, now_ms);
    if let Some(v1::batch_item::Op::Put(put)) = &mut item.op {
        put.condition = Some(v1::Condition { must: Some(v1::condition::Must::Version(NO_ROWS_VERSION)) });
    }
    v1::BatchRequest { keyspace: keyspace.to_owned(), items: vec![item], ..Default::default() }
}
