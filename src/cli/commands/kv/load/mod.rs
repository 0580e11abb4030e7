//! `meridian kv load`: writes all rows of a file.
//!
//! One thread reads the file and gathers rows into batches (`RowBatcher`), and a `Loader` sends the batches.
//!
//! Invariants:
//! * a file is read twice, and writes nothing if it has a wrong row. From a pipe, the load ends at the first wrong row;
//! * a load that ends early says which rows are written, and how to continue.

mod batcher;
mod check;
mod dry_run;

use crate::{
    amounts::patience,
    failure::Failure,
    files::{
        cluster_clock::ClusterClock,
        encoding,
        loader::{LoadOptions, Loader, Skipped, StopReason, Totals},
        records::Row,
        rows::{LineError, ReadOptions, RecordFormat},
    },
    options::{Format, Options},
    output::{Output, print_message},
    remote::Remote,
    row_end::utc_text,
    text::KeyText,
};
use anyhow::Context as _;
use batcher::{RowBatcher, place};
use clap::Args;
use encoding_rs::Encoding;
use futures_util::{Stream, StreamExt as _, stream};
use indicatif::{HumanBytes, HumanCount, ProgressBar, ProgressStyle};
use meridian_base::words::counted;
use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::Instant,
};

/// Most batches in flight, by default.
pub(crate) const CONCURRENCY_DEFAULT: usize = 8;

/// Write all rows of a CSV, TSV or JSON file, or of an export of etcd or Consul
#[derive(Args, Debug)]
pub struct Load {
    /// File with rows; `-` is standard input
    file: PathBuf,
    /// Form of the file; by default its extension or its content decides
    #[arg(long, value_enum, ignore_case = true)]
    format: Option<RecordFormat>,
    /// Encoding of a file without a byte-order mark, such as windows-1252; by default UTF-8
    #[arg(long, value_name = "LABEL", value_parser = encoding::parse_label)]
    encoding: Option<&'static Encoding>,
    /// Name or number of the key's column; by default the first
    #[arg(long, value_name = "NAME")]
    key_column: Option<String>,
    /// Column or field with the value; by default the only other one, or else '*': the whole row as a JSON object
    #[arg(long, value_name = "NAME")]
    value_column: Option<String>,
    /// The first line, or this one, names the columns; by default the content decides
    #[arg(long, value_name = "LINE", num_args = 0..=1, require_equals = true, default_missing_value = "1")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    header: Option<u64>,
    /// No line names the columns
    #[arg(long, conflicts_with = "header")]
    no_header: bool,
    /// Read backslashes, quotes in TSV, and `b64:` as text
    #[arg(long)]
    raw: bool,
    /// TSV: fields may be in double quotes, as spreadsheets write them
    #[arg(long)]
    quoted: bool,
    /// The character between the columns; by default the content decides
    #[arg(long, value_name = "CHARACTER", value_parser = separator)]
    separator: Option<u8>,
    /// Of different rows with one key, keep only the last one
    #[arg(long)]
    replace: bool,
    /// Print the rows as they would be stored, but write nothing
    #[arg(long)]
    dry_run: bool,
    /// First line to load, to continue a load
    #[arg(long, value_name = "LINE", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    from_line: u64,
    /// Most batches to send at the same time; while the cluster is busy, there are fewer
    #[arg(long, default_value_t = CONCURRENCY_DEFAULT as u64, value_parser = clap::value_parser!(u64).range(1..=256))]
    concurrency: u64,
    /// How long to try while no row is accepted
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = patience)]
    patience: Duration,
}

impl Load {
    fn read_options(&self) -> Result<ReadOptions, Failure> {
        let Self { format, encoding, raw, quoted, separator, from_line, .. } = *self;
        // People also call files `.tsv` or `.txt` that have commas.
        let by_extension = RecordFormat::of_path(&self.file).filter(|format| *format != RecordFormat::Tsv);
        let header = self.header.or_else(|| self.no_header.then_some(0));
        let is_json = !matches!(format.or(by_extension), None | Some(RecordFormat::Tsv | RecordFormat::Csv));
        if is_json && (quoted || separator.is_some() || header.is_some()) {
            return Err(Failure::Usage(
                "error: --quoted, --separator and --header are for tables, not for JSON".to_owned(),
            ));
        }
        let (key_column, value_column) = (self.key_column.clone(), self.value_column.clone());
        Ok(ReadOptions {
            format,
            by_extension,
            encoding,
            raw,
            quoted,
            separator,
            header,
            key_column,
            value_column,
            from_line,
        })
    }
}

fn separator(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        [byte @ (b'\t' | b' '..=b'~')] if !byte.is_ascii_alphanumeric() && !br#""\"#.contains(byte) => Ok(*byte),
        b"\\t" => Ok(b'\t'),
        _ => Err("must be one character such as , or ;".to_owned()),
    }
}

/// Writes all rows of a file.
///
/// # Errors
/// Why the load ended early, with the line to continue from.
pub async fn load(
    args: &Load,
    remote: &Remote,
    keys: KeyText,
    options: &Options,
    output: &mut Output,
) -> Result<(), Failure> {
    let (read_options, from_line) = (args.read_options()?, args.from_line);
    let file = if args.file.as_os_str() == "-" { "stdin".to_owned() } else { args.file.display().to_string() };
    let (input, size) = open(&args.file)?;
    let clock = ClusterClock::read(remote).await?;
    let progress = progress_bar(size);
    let began = Instant::now();
    let batcher = RowBatcher {
        options: read_options,
        keys,
        clock,
        file: file.clone(),
        progress: progress.clone(),
        allows_duplicates: args.replace,
        is_checked: false,
    };

    let mut rows = match size {
        None => batcher.start(input)?,
        Some(_) => {
            let checked = check::check(&batcher, input, remote, &options.keyspace).await?;
            checked.inspect_err(|_| progress.finish_and_clear()).map_err(|why| refused(why, &file, keys))?;
            progress.reset();
            RowBatcher { is_checked: true, ..batcher }.start(open(&args.file)?.0)?
        }
    };
    if args.dry_run {
        progress.finish_and_clear();
        let skipped = dry_run::print(&mut rows, keys, &options.keyspace, output).await?;
        let skipped = skipped.map_err(|error| refused(StopReason::LineError(error), &file, keys))?;
        notes_about(skipped, clock.now_ms()).iter().for_each(|note| print_message(note));
        return Ok(());
    }

    let load_options = LoadOptions {
        keyspace: options.keyspace.clone(),
        concurrency: args.concurrency as usize,
        patience: options.retry_for(args.patience),
        from_line,
        clock,
    };
    let mut loader = Loader::new(remote.clone(), load_options, progress.clone());
    let result = loader.run(&mut rows, &mut signals()?).await;
    progress.finish_and_clear();
    let skipped = loader.totals().skipped;
    notes_about(skipped, clock.now_ms()).iter().for_each(|note| print_message(note));
    match result {
        Ok(()) => {
            if loader.totals().rows == 0 && skipped == Skipped::default() {
                print_message(&format!("note: there are no rows in {file}"));
            }
            summary(&loader.totals(), began.elapsed().as_secs_f64(), options, output)
        }
        Err((reason, line)) => Err(ended_early(reason, line, &file, loader.totals(), keys)),
    }
}

/// Says how many rows of the file were not written, and why.
fn notes_about(skipped: Skipped, now_ms: u64) -> Vec<String> {
    let rows = |count: u64| match count {
        1 => "1 row was not loaded, because it".to_owned(),
        count => format!("{} rows were not loaded, because each", HumanCount(count)),
    };
    let ended = (skipped.ended > 0).then(|| {
        let (rows, now) = (rows(skipped.ended), utc_text(now_ms));
        format!("note: {rows} had a time to live that has ended (the clock of the cluster says {now})")
    });
    let leased = (skipped.leased > 0).then(|| {
        let rows = rows(skipped.leased);
        format!(
            "note: {rows} belongs to a lease or a lock, whose program writes the row again when it runs; \
             if `lease` means something else in this file, add --value-column"
        )
    });
    ended.into_iter().chain(leased).collect()
}

/// The error of a load that did not reach the end of its file: why it ended, what is written, and how to continue.
fn ended_early(reason: StopReason, line: u64, file: &str, totals: Totals, keys: KeyText) -> Failure {
    let written = match totals.rows {
        0 => "nothing".to_owned(),
        rows => format!("{}, including all rows before line {line}", counted(HumanCount(rows), "row")),
    };
    let next =
        format!("repeat the command with --from-line {line}; rows that others have changed since then are overwritten");
    let correct = |wrong: u64| {
        // Some rows before the wrong one may be missing, too. And all rows of a JSON file may be in its first line.
        let skip = (wrong == line && (wrong > 1 || totals.rows == 0 && !file.ends_with(".json")))
            .then(|| format!(", or skip it with --from-line {}", wrong + 1));
        let skip = skip.unwrap_or_default();
        format!("correct line {wrong} and repeat the command with --from-line {line}{skip}")
    };
    let next = match &reason {
        StopReason::LineError(LineError { line: 0, .. }) => None,
        StopReason::LineError(LineError { line: wrong, .. })
        | StopReason::Refused(_, Some(Row { line: wrong, .. })) => Some(correct(*wrong)),
        StopReason::Refused(_, None) | StopReason::Signal(_) => Some(next),
    };
    failure(reason, file, keys, written, next)
}

/// The error of a file that has written nothing.
fn refused(reason: StopReason, file: &str, keys: KeyText) -> Failure {
    failure(reason, file, keys, "nothing".to_owned(), None)
}

fn failure(reason: StopReason, file: &str, keys: KeyText, written: String, next: Option<String>) -> Failure {
    let next_line = next.as_ref().map(|next| format!("\n  next: {next}")).unwrap_or_default();
    let error = match reason {
        StopReason::LineError(LineError { line, message }) => {
            let place = place(file, line);
            return Failure::Other(anyhow::anyhow!("{place}: {message}\n  written: {written}{next_line}"));
        }
        StopReason::Signal(signal) => {
            print_message(&format!("stopped\n  written: {written}{next_line}"));
            // Shells report a command that was ended by a signal with this exit code.
            std::process::exit(128 + i32::from(signal))
        }
        StopReason::Refused(error, None) => *error,
        StopReason::Refused(mut error, Some(row)) => {
            // The node speaks of the time to live that the loader has computed.
            if let Some(at_ms) = row.expires.filter(|_| error.field == "ttl_ms") {
                error.field = "expires".into();
                let at = utc_text(at_ms);
                error.message =
                    format!("`expires` is {at}, more than ten years from now; leave it out if the row is to stay")
                        .into();
            }
            error.with("file", file).with("line", row.line).with("key", keys.shown(&row.key))
        }
    };
    Failure::Api(next.into_iter().fold(error.with("written", written), |error, next| error.with("next", next)))
}

/// The signals that ask this process to end, by number: 2 after Ctrl-C, 15 for SIGTERM.
pub(crate) fn signals() -> io::Result<impl Stream<Item = u8> + Unpin> {
    let of = |kind: SignalKind, number: u8| {
        let signal = signal(kind)?;
        let next = move |mut signal: tokio::signal::unix::Signal| async move {
            signal.recv().await;
            Some((number, signal))
        };
        Ok::<_, io::Error>(stream::unfold(signal, next).boxed())
    };
    Ok(stream::select(of(SignalKind::interrupt(), 2)?, of(SignalKind::terminate(), 15)?))
}

fn summary(totals: &Totals, seconds: f64, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let rate = totals.rows as f64 / seconds.max(1e-9);
    match output.format {
        Format::Json => output.json(&serde_json::json!({
            "rows": totals.rows, "bytes": totals.bytes, "seconds": seconds, "rows_per_second": rate.round(),
            "rows_ended": totals.skipped.ended, "rows_of_leases": totals.skipped.leased,
        })),
        Format::Table | Format::Plain => output.line(&format!(
            "loaded {} ({}) into {} in {seconds:.1} s, {} rows/s",
            counted(HumanCount(totals.rows), "row"),
            HumanBytes(totals.bytes),
            options.keyspace,
            HumanCount(rate.round() as u64)
        )),
    }
}

/// Opens a file to read. The size is `None` for a pipe or a device.
fn open(path: &Path) -> Result<(Box<dyn io::Read + Send>, Option<u64>), Failure> {
    if path.as_os_str() == "-" {
        return Ok((Box::new(io::stdin()), None));
    }
    let named = || format!("cannot read {}", path.display());
    let file = File::open(path).with_context(named)?;
    let kind = file.metadata().with_context(named)?;
    if kind.is_dir() {
        return Err(Failure::Other(anyhow::anyhow!("cannot read {}: it is a directory", path.display())));
    }
    let size = kind.is_file().then_some(kind.len());
    Ok((Box::new(file), size))
}

/// A progress bar, which appears only if standard error is a terminal.
fn progress_bar(size: Option<u64>) -> ProgressBar {
    let (bar, template) = match size {
        Some(size) => {
            (ProgressBar::new(size), "{wide_bar} {percent:>3}% of {total_bytes}, {bytes_per_sec}, {msg}, {eta} left")
        }
        None => (ProgressBar::new_spinner(), "{spinner} {bytes} {bytes_per_sec} {msg}"),
    };
    bar.with_style(ProgressStyle::with_template(template).expect("the template is well-formed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::loader::Input;
    use meridian_base::{
        error::{Error, ErrorKind},
        key::{KeyKind, integer_key},
    };

    /// What the reader sends, with the ends of the rows.
    fn inputs(file: &[u8]) -> (Vec<(u64, Option<u64>)>, Skipped) {
        let (keys, options) = (KeyText::new(KeyKind::Bytes), ReadOptions::default());
        let progress = ProgressBar::hidden();
        let reader = RowBatcher {
            options,
            keys,
            clock: ClusterClock::default(),
            file: "f".to_owned(),
            progress,
            allows_duplicates: false,
            is_checked: false,
        };
        let mut inputs = reader.start(io::Cursor::new(file.to_vec())).unwrap();
        let (mut all, mut skipped) = (Vec::new(), Skipped::default());
        loop {
            match inputs.blocking_recv().unwrap() {
                Input::Rows(rows, _) => all.extend(rows.iter().map(|row| (row.line, row.expires))),
                Input::Skipped(more) => skipped = more,
                Input::Error(error) => panic!("{error:?}"),
                Input::End => return (all, skipped),
            }
        }
    }

    #[test]
    fn rows_keep_their_end_however_the_file_was_saved() {
        let lines = [
            r#"{"key":"a","value":"1","expires":"9999-01-01T00:00:00.000Z"}"#,
            r#"{"key":"b","value":"2","expires":"1999-01-01T00:00:00.000Z"}"#,
            r#"{"key":"c","value":"3","lease":"7"}"#,
            r#"{"key":"d","value":"4"}"#,
        ];
        let expected = (vec![(1, Some(253_370_764_800_000)), (4, None)], Skipped { ended: 1, leased: 1 });
        let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
        for end in ["\n", "\r\n", "\r"] {
            let text = lines.join(end) + end;
            assert_eq!(inputs(text.as_bytes()), expected, "{end:?}");
            let marked = format!("\u{feff}{text}");
            assert_eq!(inputs(marked.as_bytes()), expected, "{end:?} with a byte-order mark");
            assert_eq!(inputs(&utf16(&marked)), expected, "{end:?} in UTF-16");
        }
    }

    #[test]
    fn a_note_counts_the_rows_that_do_not_come_back() {
        let notes = |ended, leased| notes_about(Skipped { ended, leased }, 0).join("\n");
        assert_eq!(notes(0, 0), "");
        assert!(notes(1, 0).contains("1 row was not loaded") && notes(1, 0).contains("1970-01-01T"), "{}", notes(1, 0));
        assert!(notes(3, 2_000).contains("3 rows") && notes(3, 2_000).contains("2,000 rows"), "{}", notes(3, 2_000));
    }

    #[test]
    fn a_load_that_ended_early_says_what_is_written_and_how_to_continue() {
        let totals = Totals { rows: 5_000, bytes: 1, ..Totals::default() };
        let keys = KeyText::new(KeyKind::Integer { max: 9 });
        let message = |reason| ended_early(reason, 4_001, "rows.tsv", totals, keys).to_string();
        let wrong = message(StopReason::LineError(LineError { line: 4_001, message: "no tab".to_owned() }));
        assert!(wrong.contains("rows.tsv, line 4001: no tab") && wrong.contains("--from-line 4001"), "{wrong}");
        let row = Row { key: integer_key(7), value: "v".into(), line: 4_001, ..Row::default() };
        let refused =
            message(StopReason::Refused(Box::new(Error::new(ErrorKind::ValueTooLarge, "too large")), Some(row)));
        for part in ["file: rows.tsv", "line: 4001", "key: 7", "5,000 rows", "or skip it with --from-line 4002"] {
            assert!(refused.contains(part), "{refused}");
        }
        assert_eq!(refused.matches("next:").count(), 1, "{refused}");
        let unknown = Error::new(ErrorKind::OutcomeUnknown, "").outcome(meridian_base::error::Outcome::Unknown);
        assert_eq!(message(StopReason::Refused(Box::new(unknown), None)).matches("next:").count(), 1);
    }

    #[test]
    fn separators_are_single_characters() {
        assert_eq!((separator(";"), separator("\\t"), separator("\t")), (Ok(b';'), Ok(b'\t'), Ok(b'\t')));
        assert!(["", ";;", "a", "\"", "\\", "ä"].iter().all(|text| separator(text).is_err()));
    }
}
