//! `meridian kv dump`: prints all rows of a keyspace or a range, in the form that `kv load` reads.
//!
//! Invariants:
//! * a file has the whole dump or its old content, never a part of the dump; see `output_file`;
//! * a file has the expiry or the lease of each row, in every form;
//! * other users cannot read a file.

use super::{load::signals, scan::RangeArgs};
use crate::{
    amounts::patience,
    failure::Failure,
    files::{
        loader::is_temporary,
        output_file::OutputFile,
        rows::{RecordFormat, RowWriter},
    },
    options::{Options, ParallelArgs},
    output::{Output, print_message},
    past::{MomentArgs, PastArgs},
    remote::Remote,
    text::KeyText,
};
use anyhow::Context as _;
use clap::Args;
use futures_util::{FutureExt as _, StreamExt as _};
use indicatif::HumanCount;
use meridian_base::error::{Error, ErrorKind};
use meridian_base::words::counted;
use meridian_client::router::{ReadAhead, SCAN_RESTARTS_MAX, may_restart, new_iterator};
use meridian_env as env;
use meridian_proto::v1;
use meridian_server::is_etcd_store;
use std::{
    future::Future,
    os::unix::fs::FileTypeExt as _,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::Instant;

/// Rows of one page.
const PAGE_ROWS: u32 = 5_000;
/// Shortest and longest pause before a page is requested again.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long a page is requested again while the cluster is busy, without `--patience`.
const BUSY_MAX: Duration = Duration::from_secs(60);
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Print all rows.
#[derive(Args, Debug)]
pub struct Dump {
    /// File to write; `-` is standard output
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Form of the rows; by default the extension decides (.csv .json .jsonl .tsv; standard output and pipes: tsv)
    #[arg(long, value_enum, ignore_case = true)]
    format: Option<RecordFormat>,
    #[command(flatten)]
    range: RangeArgs,
    #[command(flatten)]
    past: PastArgs,
    #[command(flatten)]
    moments: MomentArgs,
    /// How long to repeat reads that fail; by default 1m while the cluster is busy, and as long as --deadline while a
    /// partition has no quorum or does not answer
    #[arg(long, value_name = "DURATION", value_parser = patience)]
    patience: Option<Duration>,
    #[command(flatten)]
    parallel: ParallelArgs,
}

/// How long to repeat a read that fails.
#[derive(Clone, Copy, Debug)]
struct Patience {
    /// While the cluster is busy, or elects a leader.
    busy: Duration,
    /// While a partition has no quorum or does not answer. Waiting helps only if its nodes are started again.
    lost: Duration,
}

impl Patience {
    fn of(given: Option<Duration>, options: &Options) -> Self {
        let [busy, lost] = [BUSY_MAX, options.deadline].map(|default| options.retry_for(given.unwrap_or(default)));
        Self { busy, lost }
    }
}

/// Prints all rows of a keyspace or a range.
///
/// # Errors
/// When rows cannot be read from the cluster, or the file cannot be written.
pub async fn dump(
    args: &Dump,
    remote: &Remote,
    keys: KeyText,
    options: &Options,
    output: &mut Output,
) -> Result<(), Failure> {
    // Standard output is not replaced as a file.
    if meridian_env::os::STDOUT_PATHS.iter().chain(&["-"]).any(|path| args.file.as_os_str() == *path) {
        let format = args.format.unwrap_or(RecordFormat::Tsv);
        dump_rows(args, format, remote, keys, options, &mut |line| output.line(line)).await?;
        return Ok(());
    }
    let format = format_of(&args.file, args.format)?;

    // Nobody has seen the rows of a file that is not finished, so it can begin again at a new moment.
    let mut restarts = if is_stream(&args.file) { 0 } else { SCAN_RESTARTS_MAX };
    loop {
        match dump_to_file(args, format, remote, keys, options).await {
            Err(failure) if restarts > 0 && has_lost_moment(&failure) => restarts -= 1,
            ended => return ended,
        }
    }
}

fn has_lost_moment(failure: &Failure) -> bool {
    matches!(failure, Failure::Api(error) if may_restart(&v1::ScanRequest::default(), error))
}

async fn dump_to_file(
    args: &Dump,
    format: RecordFormat,
    remote: &Remote,
    keys: KeyText,
    options: &Options,
) -> Result<(), Failure> {
    let cannot_write = || format!("cannot write {}", args.file.display());
    let mut file = OutputFile::open_private(&args.file).with_context(cannot_write)?;
    // Without the mark, Excel garbles other letters than those of ASCII. Other programs dislike it, so it comes only with them.
    let mut may_need_mark = format == RecordFormat::Csv;
    let mut print = |line: &str| {
        if may_need_mark && !line.is_ascii() {
            may_need_mark = false;
            file.prepend(BYTE_ORDER_MARK).with_context(cannot_write)?;
        }
        Ok(file.line(line).with_context(cannot_write)?)
    };
    let rows = {
        let mut signals = signals()?;
        tokio::select! {
            biased;
            signal = signals.next() => Err(signal.unwrap_or_default()),
            rows = dump_rows(args, format, remote, keys, options, &mut print) => Ok(rows?),
        }
    };
    match rows {
        Ok(rows) => {
            file.finish().with_context(cannot_write)?;
            let (rows, path) = (HumanCount(rows), args.file.display());
            print_message(&format!("dumped {} of {} to {path}", counted(rows, "row"), options.keyspace));
            Ok(())
        }
        Err(signal) => {
            drop(file);
            print_message(&format!("stopped; {} has not been changed", args.file.display()));
            std::process::exit(128 + i32::from(signal))
        }
    }
}

/// The form of a file: as `--format` says, or by its extension. Pipes and devices are TSV.
fn format_of(path: &Path, format: Option<RecordFormat>) -> Result<RecordFormat, Failure> {
    let found = format.or_else(|| RecordFormat::of_path(path)).or_else(|| is_stream(path).then_some(RecordFormat::Tsv));
    let unknown = || format!("error: {} has no known extension; add --format csv, json, jsonl or tsv", path.display());
    found.ok_or_else(|| Failure::Usage(unknown()))
}

fn is_stream(path: &Path) -> bool {
    let kind = std::fs::metadata(path).map(|file| file.file_type());
    kind.is_ok_and(|kind| kind.is_fifo() || kind.is_char_device() || kind.is_socket())
}

/// Reads all rows and passes each line to `print`. Returns the number of rows.
async fn dump_rows(
    args: &Dump,
    format: RecordFormat,
    remote: &Remote,
    keys: KeyText,
    options: &Options,
    print: &mut (dyn FnMut(&str) -> Result<(), Failure> + Send),
) -> Result<u64, Failure> {
    let mut request = v1::ScanRequest {
        keyspace: options.keyspace.clone(),
        range: Some(args.range.whole_range(keys)?),
        page_rows: PAGE_ROWS,
        iterator: new_iterator(),
        options: Some(options.consistency.read_options()),
        ..Default::default()
    };
    let read = request.options.get_or_insert_default();
    args.past.apply(read);
    args.moments.apply(read);
    let patience = Patience::of(args.patience, options);
    let mut rows = 0;
    let is_store = is_etcd_store(&options.keyspace);
    let mut writer = if is_store { RowWriter::of_store(format, keys) } else { RowWriter::new(format, keys) };
    writer.first_line().iter().try_for_each(|line| print(line))?;
    let mut pages = ReadAhead::new(request.clone(), args.parallel.reach()).over(remote.round_trip());
    let read = |scan: v1::ScanRequest, is_awaited| match is_awaited {
        true => retry(patience, move || remote.scan(scan.clone())).boxed(),
        false => remote.scan(scan).boxed(),
    };
    let router = remote.client().router();
    let mut renewal = None;
    loop {
        let page = pages.next(&router.routing().map(), read).await?;
        router.renew_while_read(&mut renewal, &request, &page);
        for row in &page.rows {
            writer.line(row).map_err(anyhow::Error::msg)?.iter().try_for_each(|line| print(line))?;
        }
        rows += page.rows.len() as u64;
        if page.next_page_token.is_empty() {
            writer.last_lines().try_for_each(|line| print(&line))?;
            return Ok(rows);
        }
    }
}

/// Repeats a read after temporary errors, as long as `patience` allows.
async fn retry<T, F>(patience: Patience, read: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let began = Instant::now();
    let mut lost_since = None;
    let mut pause = RETRY_PAUSE_MIN;
    loop {
        let asked = Instant::now();
        let error = match read().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        let is_lost =
            matches!(error.kind(), ErrorKind::NoQuorum | ErrorKind::Unreachable | ErrorKind::DeadlineExceeded);
        lost_since = is_lost.then(|| lost_since.unwrap_or(asked));
        let (since, longest) = lost_since.map_or((began, patience.busy), |since| (since, patience.lost));
        let random = env::jitter(pause / 2);
        // The next attempt will probably take as long as this one.
        let next_ends = since.elapsed() + pause + random + asked.elapsed();
        if !is_temporary(&error) || next_ends >= longest {
            return Err(error);
        }
        tokio::time::sleep(pause + random).await;
        pause = (pause * 2).min(RETRY_PAUSE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Patience = Patience { busy: Duration::from_secs(60), lost: Duration::from_secs(5) };

    #[tokio::test(start_paused = true)]
    async fn pages_are_requested_again_after_temporary_errors_only() {
        let began = Instant::now();
        let busy = || async { Err::<(), _>(Error::new(ErrorKind::Overloaded, "")) };
        retry(PATIENCE, busy).await.unwrap_err();
        assert!((50..=60).contains(&began.elapsed().as_secs()));
        let began = Instant::now();
        let unknown = || async { Err::<(), _>(Error::new(ErrorKind::KeyspaceUnknown, "")) };
        retry(PATIENCE, unknown).await.unwrap_err();
        assert!(began.elapsed().is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn a_partition_without_live_replicas_ends_the_dump_within_the_deadline() {
        for kind in [ErrorKind::NoQuorum, ErrorKind::Unreachable, ErrorKind::DeadlineExceeded] {
            let began = Instant::now();
            let lost = || async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                Err::<(), _>(Error::new(kind, ""))
            };
            assert_eq!(retry(PATIENCE, lost).await.unwrap_err().kind(), kind);
            let took = began.elapsed();
            assert!(Duration::from_secs(2) < took && took <= PATIENCE.lost, "{kind:?}: {took:?}");
        }
    }
}
