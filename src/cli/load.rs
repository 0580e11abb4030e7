//! `meridian kv load`: writes all rows of a file.
//!
//! One thread reads the file and gathers rows into batches (`RowBatcher`), and a `Loader` sends the batches.
//!
//! Invariants:
//! * a load that ends early says which rows are written, and how to continue;
//! * a row never stays for longer than its file says. Rows whose end has passed are not written, and neither are those of
//!   leases: nobody would renew these. A note counts them.

use super::{
    failure::Failure,
    loader::{Input, LineError, LoadOptions, Loader, Skipped, StopReason, Totals},
    options::{Format, Options},
    output::{Output, print_message},
    records::{Batch, RecordFormat, Row, RowForm, shown},
    remote::Remote,
    row_end::{RowEnd, utc_text},
    row_warning::RowWarnings,
    text::KeyText,
    text_file::{LineEnd, Lines},
};
use anyhow::Context as _;
use clap::Args;
use futures_util::{Stream, StreamExt as _, stream};
use indicatif::{HumanBytes, HumanCount, ProgressBar, ProgressStyle};
use meridian_env::{Clock as _, SystemClock};
use meridian_node::config::units;
use std::{
    fs::File,
    io,
    os::unix::fs::FileTypeExt as _,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    time::Instant,
};

/// Most batches in flight, by default.
pub(super) const CONCURRENCY_DEFAULT: usize = 8;
/// A difference between the clocks of this machine and the cluster that a note is about.
const CLOCK_OFF_MS: u64 = 10_000;
/// Batches that are read before they can be sent.
const READ_AHEAD: usize = 4;

/// Write all rows of a file.
#[derive(Args, Debug)]
pub struct Load {
    /// File with rows; `-` is standard input
    file: PathBuf,
    /// Form of the rows; by default the extension decides (.tsv .txt .jsonl .ndjson; standard input and pipes: tsv)
    #[arg(long, value_enum)]
    format: Option<RecordFormat>,
    /// TSV: read backslashes as they are, not as the start of an escape such as \t
    #[arg(long)]
    raw: bool,
    /// TSV: fields may be in double quotes, as spreadsheets write them
    #[arg(long)]
    quoted: bool,
    /// TSV: the character between key and value, instead of a tab
    #[arg(long, value_name = "CHARACTER", value_parser = separator)]
    separator: Option<u8>,
    /// First line to load, to skip the names of columns or to continue a load that ended early
    #[arg(long, value_name = "LINE", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    from_line: u64,
    /// Most batches to send at the same time; while the cluster is busy, there are fewer
    #[arg(long, default_value_t = CONCURRENCY_DEFAULT as u64, value_parser = clap::value_parser!(u64).range(1..=256))]
    concurrency: u64,
    /// How long to try while the cluster accepts no row at all
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = patience)]
    patience: Duration,
}

fn separator(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        [byte @ (b'\t' | b' '..=b'~')] if !byte.is_ascii_alphanumeric() && !br#""\"#.contains(byte) => Ok(*byte),
        b"\\t" => Ok(b'\t'),
        _ => Err("must be one character such as , or ;".to_owned()),
    }
}

/// Reads the value of `--patience`.
pub(super) fn patience(text: &str) -> Result<Duration, String> {
    units::duration_ms(text).map(Duration::from_millis)
}

/// The form of a file: as `--format` says, or by its extension. Pipes and devices are TSV.
pub(super) fn format_of(path: &Path, format: Option<RecordFormat>) -> Result<RecordFormat, Failure> {
    let is_stream = || {
        let kind = std::fs::metadata(path).map(|file| file.file_type());
        kind.is_ok_and(|kind| kind.is_fifo() || kind.is_char_device() || kind.is_socket())
    };
    let found = format.or_else(|| RecordFormat::of_path(path)).or_else(|| is_stream().then_some(RecordFormat::Tsv));
    let is_csv = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("csv"));
    let hint = if is_csv { "; for a table with commas: --format tsv --separator , --quoted" } else { "" };
    found.ok_or_else(|| {
        let path = path.display();
        Failure::Usage(format!("error: {path} has no known extension; add --format tsv or jsonl{hint}"))
    })
}

/// Reads rows from a file and gathers them into batches. It has a thread of its own, because reading from a terminal or
/// a pipe can block for ever.
struct RowBatcher {
    form: RowForm,
    keys: KeyText,
    from_line: u64,
    /// Name of the file, for messages.
    file: String,
    progress: ProgressBar,
}

impl RowBatcher {
    fn start(self, file: impl io::Read + Send + 'static) -> io::Result<mpsc::Receiver<Input>> {
        let (to, rows) = mpsc::channel(READ_AHEAD);
        let run = move || {
            let end = self.run(file, &to).map_or_else(Input::Error, |()| Input::End);
            // Fails if the load has ended already.
            let _ = to.blocking_send(end);
        };
        std::thread::Builder::new().name("rows".to_owned()).spawn(run)?;
        Ok(rows)
    }

    /// Sends all rows to the loader. If a line cannot be read, the rows before it are sent first.
    fn run(&self, file: impl io::Read + Send + 'static, to: &mpsc::Sender<Input>) -> Result<(), LineError> {
        let is_row = |line: &[u8]| match self.form.format {
            RecordFormat::Tsv => line.contains(&self.form.separator),
            RecordFormat::Jsonl => line.starts_with(b"{"),
        };
        let file_error = |error: io::Error| LineError { line: 0, message: error.to_string() };
        let mut lines = Lines::of(self.progress.wrap_read(file), is_row).map_err(file_error)?;
        let mut unsent = Unsent { next_line: 1, ..Unsent::default() };
        let result = self.read(&mut lines, &mut unsent, to);
        let line = result.as_ref().map_or_else(|error| error.line, |()| unsent.next_line);
        unsent.send(line, to);
        result
    }

    /// Reads the file to its end. The last rows stay in `unsent`.
    fn read(&self, lines: &mut Lines, unsent: &mut Unsent, to: &mpsc::Sender<Input>) -> Result<(), LineError> {
        let (mut text, mut warnings) = (Vec::new(), RowWarnings::default());
        loop {
            let line = unsent.next_line;
            let line_error = |message: String| LineError { line, message };
            // A line that is too long has been read in part, which shows its key.
            let read_error = |error: io::Error, text: &[u8]| match text {
                [] => line_error(error.to_string()),
                text => line_error(format!("{error}, in {}", shown(text))),
            };
            if !lines.next(&mut text).map_err(|error| read_error(error, &text))? {
                return Ok(());
            }
            unsent.next_line += 1;
            if line < self.from_line {
                continue;
            }
            // A field in quotes may continue on further lines.
            let mut is_in_quotes = self.form.toggles_quotes(&text);
            while is_in_quotes {
                text.push(b'\n');
                let end = text.len();
                if !lines.append_next(&mut text).map_err(|error| read_error(error, &text))? {
                    return Err(line_error("a quote is opened here and never closed".to_owned()));
                }
                unsent.next_line += 1;
                is_in_quotes ^= self.form.toggles_quotes(&text[end..]);
            }
            let row = strip_return(&text, self.form, lines.end());
            let Some(parsed) = self.form.parse(self.keys, row).map_err(line_error)? else { continue };
            for warning in &parsed.warnings {
                if let Some(message) = warnings.first_of_kind(warning, &self.keys.shown(&parsed.key), line) {
                    self.progress.suspend(|| print_message(&format!("note: {}, line {line}: {message}", self.file)));
                }
            }
            let expires = match parsed.end {
                RowEnd::Never => None,
                RowEnd::WithLease(_) => {
                    unsent.skipped.leased += 1;
                    continue;
                }
                RowEnd::At(at_ms) if at_ms <= SystemClock.wall_ms() => {
                    unsent.skipped.ended += 1;
                    continue;
                }
                RowEnd::At(at_ms) => Some(at_ms),
            };
            if unsent.rows.is_full_for(parsed.key.len() + parsed.value.len()) && !unsent.send(line, to) {
                return Ok(()); // the load has ended
            }
            unsent.rows.push(Row { key: parsed.key, value: parsed.value, expires, line });
        }
    }
}

/// What was read and not sent to the loader yet.
#[derive(Default)]
struct Unsent {
    rows: Batch,
    skipped: Skipped,
    /// The next line of the file.
    next_line: u64,
}

impl Unsent {
    /// Sends all of it. `line` is the one after the rows. Returns false if the load has ended already.
    fn send(&mut self, line: u64, to: &mpsc::Sender<Input>) -> bool {
        let (rows, skipped) = (std::mem::take(&mut self.rows), std::mem::take(&mut self.skipped));
        let skipped = (skipped != Skipped::default()).then_some(Input::Skipped(skipped));
        let rows = (!rows.is_empty()).then(|| Input::Rows(rows.into_rows(), line));
        [skipped, rows].into_iter().flatten().all(|input| to.blocking_send(input).is_ok())
    }
}

/// The line without the `\r` at its end. With `--raw` the `\r` belongs to the value, unless all lines end in `\r\n`.
fn strip_return(line: &[u8], form: RowForm, end: LineEnd) -> &[u8] {
    if form.raw && !form.quoted && end != LineEnd::CrLf { line } else { line.strip_suffix(b"\r").unwrap_or(line) }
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
    let Load { raw, quoted, from_line, .. } = *args;
    let format = format_of(&args.file, args.format)?;
    if format == RecordFormat::Jsonl && (quoted || args.separator.is_some()) {
        return Err(Failure::Usage("error: --quoted and --separator are for TSV files".to_owned()));
    }
    let form = RowForm { format, raw, quoted, separator: args.separator.unwrap_or(b'\t') };
    let file = if args.file.as_os_str() == "-" { "stdin".to_owned() } else { args.file.display().to_string() };
    let (input, size) = open(&args.file)?;
    let progress = progress_bar(size);
    let began = Instant::now();
    let reader = RowBatcher { form, keys, from_line, file: file.clone(), progress: progress.clone() };
    let mut rows = reader.start(input)?;
    let load_options = LoadOptions {
        keyspace: options.keyspace.clone(),
        concurrency: args.concurrency as usize,
        patience: options.retry_for(args.patience),
        from_line,
    };
    let mut loader = Loader::new(remote.clone(), load_options, progress.clone());
    let result = loader.run(&mut rows, &mut signals()?).await;
    progress.finish_and_clear();
    let Totals { skipped, clock_ahead_ms, .. } = loader.totals();
    let notes = notes_about(skipped, SystemClock.wall_ms()).into_iter().chain(clock_ahead_ms.and_then(clock_note));
    notes.for_each(|note| print_message(&note));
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
        format!("note: {rows} had a time to live that has ended (the clock of this machine says {now})")
    });
    let leased = (skipped.leased > 0).then(|| {
        let rows = rows(skipped.leased);
        format!("note: {rows} belongs to a lease or a lock, whose program writes the row again when it runs")
    });
    ended.into_iter().chain(leased).collect()
}

/// Says that rows end at the wrong time, because the time that is left was computed with a wrong clock.
fn clock_note(ahead_ms: i64) -> Option<String> {
    let seconds = Some(ahead_ms.unsigned_abs()).filter(|ms| *ms >= CLOCK_OFF_MS)? / 1_000;
    let (way, early) = if ahead_ms > 0 { ("ahead of", "early") } else { ("behind", "late") };
    Some(format!(
        "warning: the clock of this machine is {seconds} s {way} that of the cluster, so rows with a time to live end as much \
         too {early}; set the clock, and load the file again"
    ))
}

/// The error of a load that did not reach the end of its file: why it ended, what is written, and how to continue.
fn ended_early(reason: StopReason, line: u64, file: &str, totals: Totals, keys: KeyText) -> Failure {
    let written = match totals.rows {
        0 => "nothing".to_owned(),
        rows => format!("{} rows, including all rows before line {line}", HumanCount(rows)),
    };
    let next =
        format!("repeat the command with --from-line {line}; rows that others have changed since then are overwritten");
    let correct = |wrong: u64| {
        // Some rows before the wrong one may be missing, too.
        let skip = (wrong == line).then(|| format!(", or skip it with --from-line {}", wrong + 1));
        let skip = skip.unwrap_or_default();
        format!("correct line {wrong} and repeat the command with --from-line {line}{skip}")
    };
    match reason {
        StopReason::LineError(LineError { line: 0, message }) => Failure::Other(anyhow::anyhow!("{file}: {message}")),
        StopReason::LineError(LineError { line: wrong, message }) => Failure::Other(anyhow::anyhow!(
            "{file}, line {wrong}: {message}\n  written: {written}\n  next: {}",
            correct(wrong)
        )),
        StopReason::Refused(error, Some(row)) => {
            let error = error.with("file", file).with("line", row.line).with("key", keys.shown(&row.key));
            Failure::Api(error.with("written", written).with("next", correct(row.line)))
        }
        StopReason::Refused(error, None) => Failure::Api(error.with("written", written).with("next", next)),
        StopReason::Signal(signal) => {
            print_message(&format!("stopped\n  written: {written}\n  next: {next}"));
            // Shells report a command that was ended by a signal with this exit code.
            std::process::exit(128 + i32::from(signal))
        }
    }
}

/// The signals that ask this process to end, by number: 2 after Ctrl-C, 15 for SIGTERM.
pub(super) fn signals() -> io::Result<impl Stream<Item = u8> + Unpin> {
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
            "loaded {} rows ({}) into {} in {seconds:.1} s, {} rows/s",
            HumanCount(totals.rows),
            HumanBytes(totals.bytes),
            options.keyspace,
            HumanCount(rate.round() as u64),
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
    use meridian_base::{
        error::{Error, Reason},
        key::{KeyKind, integer_key},
    };

    const TSV: RowForm = RowForm::dumped(RecordFormat::Tsv);

    /// The rows of a file, and the error at which reading ends.
    fn read(form: RowForm, from_line: u64, file: &[u8]) -> (Vec<(u64, String, String)>, Option<LineError>) {
        let keys = KeyText::new(KeyKind::Bytes);
        let reader = RowBatcher { form, keys, from_line, file: "f".to_owned(), progress: ProgressBar::hidden() };
        let mut rows = reader.start(io::Cursor::new(file.to_vec())).unwrap();
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let mut all = Vec::new();
        loop {
            match rows.blocking_recv().unwrap() {
                Input::Rows(rows, _) => all.extend(rows.iter().map(|row| (row.line, text(&row.key), text(&row.value)))),
                Input::Skipped(_) => {}
                Input::Error(error) => return (all, Some(error)),
                Input::End => return (all, None),
            }
        }
    }

    fn rows(rows: &[(u64, &str, &str)]) -> Vec<(u64, String, String)> {
        rows.iter().map(|(line, key, value)| (*line, (*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn line_ends_and_byte_order_marks_do_not_change_the_rows() {
        let expected = rows(&[(1, "a", "1"), (3, "b", "2")]);
        for file in ["a\t1\n\nb\t2", "\u{feff}a\t1\r\n\r\nb\t2\r\n", "a\t1\r\rb\t2\r", "a\t1\n  \nb\t2\r\n\n\n"] {
            assert_eq!(read(TSV, 1, file.as_bytes()), (expected.clone(), None), "{file:?}");
        }
        let raw = RowForm { raw: true, ..TSV };
        assert_eq!(read(raw, 1, b"a\t1\r\n\r\nb\t2\r\n").0, expected);
        assert_eq!(
            read(raw, 1, b"a\t1\r\n\nb\t2\n").0,
            rows(&[(1, "a", "1\r"), (3, "b", "2")]),
            "as in the first release"
        );
    }

    #[test]
    fn a_wrong_line_is_reported_after_the_rows_before_it() {
        let (read_rows, error) = read(TSV, 2, b"A title\na\t1\nno tab\nb\t2\n");
        assert_eq!(read_rows, rows(&[(2, "a", "1")]));
        let error = error.unwrap();
        assert!(error.line == 3 && error.message.contains("no tab"), "{error:?}");
    }

    #[test]
    fn quoted_fields_may_hold_line_breaks() {
        let quoted = RowForm { quoted: true, ..TSV };
        let file = b"\"a\"\t\"one\ntwo \"\"2\"\"\"\nb\t2\n";
        assert_eq!(read(quoted, 1, file).0, rows(&[(1, "a", "one\ntwo \"2\""), (3, "b", "2")]));
        let error = read(quoted, 1, b"a\t1\nb\t\"2\nc\t3\n").1.unwrap();
        assert!(error.line == 2 && error.message.contains("never closed"), "{error:?}");
    }

    /// What the reader sends, with the ends of the rows.
    fn inputs(file: &[u8]) -> (Vec<(u64, Option<u64>)>, Skipped) {
        let (keys, form) = (KeyText::new(KeyKind::Bytes), RowForm::dumped(RecordFormat::Jsonl));
        let reader = RowBatcher { form, keys, from_line: 1, file: "f".to_owned(), progress: ProgressBar::hidden() };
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
    fn a_wrong_clock_is_reported() {
        assert_eq!((clock_note(9_999), clock_note(-9_999)), (None, None));
        assert!(clock_note(60_000).unwrap().contains("60 s ahead of") && clock_note(60_000).unwrap().contains("early"));
        assert!(clock_note(-60_000).unwrap().contains("60 s behind"));
    }

    #[test]
    fn a_line_that_is_too_long_is_reported_with_its_key() {
        let file = format!("a\t1\nlarge\t{}\n", "v".repeat(17 << 20));
        let (_, error) = read(TSV, 1, file.as_bytes());
        let error = error.unwrap();
        assert!(error.line == 2 && error.message.contains("`large\\tvvv"), "{error:?}");
    }

    #[test]
    fn a_load_that_ended_early_says_what_is_written_and_how_to_continue() {
        let totals = Totals { rows: 5_000, bytes: 1, ..Totals::default() };
        let keys = KeyText::new(KeyKind::Integer { max: 9 });
        let message = |reason| ended_early(reason, 4_001, "rows.tsv", totals, keys).to_string();
        let wrong = message(StopReason::LineError(LineError { line: 4_001, message: "no tab".to_owned() }));
        assert!(wrong.contains("rows.tsv, line 4001: no tab") && wrong.contains("--from-line 4001"), "{wrong}");
        let row = Row { key: integer_key(7), value: "v".into(), line: 4_001, expires: None };
        let refused = message(StopReason::Refused(Box::new(Error::new(Reason::ValueTooLarge, "too large")), Some(row)));
        for part in ["file: rows.tsv", "line: 4001", "key: 7", "5,000 rows", "or skip it with --from-line 4002"] {
            assert!(refused.contains(part), "{refused}");
        }
        assert_eq!(refused.matches("next:").count(), 1, "{refused}");
        let unknown = Error::new(Reason::OutcomeUnknown, "").outcome(meridian_base::error::Outcome::Unknown);
        assert_eq!(message(StopReason::Refused(Box::new(unknown), None)).matches("next:").count(), 1);
    }

    #[test]
    fn separators_are_single_characters() {
        assert_eq!((separator(";"), separator("\\t"), separator("\t")), (Ok(b';'), Ok(b'\t'), Ok(b'\t')));
        assert!(["", ";;", "a", "\"", "\\", "ä"].iter().all(|text| separator(text).is_err()));
    }
}
