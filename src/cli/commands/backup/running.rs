//! Shows the progress of a long command: a bar on a terminal, and otherwise a line every minute.

use crate::{commands::kv::load::signals, failure::Failure, output::print_message};
use futures_util::StreamExt as _;
use indicatif::{HumanBytes, HumanCount, HumanDuration, ProgressBar, ProgressFinish, ProgressStyle};
use meridian_backup::{BackupError, Progress};
use meridian_base::error::{Error, ErrorKind};
use meridian_base::words::counted;
use std::{pin::pin, time::Duration};
use tokio::time::{Instant, interval_at};

const DRAW_EVERY: Duration = Duration::from_millis(200);
const PRINT_EVERY: Duration = Duration::from_secs(60);

/// Runs `work` until it ends or a signal comes. `to_continue` is printed if it stops half-way.
pub(super) async fn show<T>(
    progress: &Progress,
    to_continue: &str,
    work: impl Future<Output = Result<T, BackupError>>,
) -> Result<T, Failure> {
    let style = |template| ProgressStyle::with_template(template).expect("the template is right");
    let bar = ProgressBar::no_length().with_finish(ProgressFinish::AndClear);
    let (began, every) = (Instant::now(), if bar.is_hidden() { PRINT_EVERY } else { DRAW_EVERY });
    let (mut work, mut signals, mut ticks) = (pin!(work), signals()?, interval_at(began + every, every));
    let result = loop {
        tokio::select! {
            result = &mut work => break result.map_err(Failure::from),
            signal = signals.next() => break Err(Failure::Command(128 + signal.unwrap_or_default())),
            _ = ticks.tick() => {}
        }
        let (rows, bytes, expected) = progress.get();
        let mut text = format!("{}, {}", counted(HumanCount(rows), "row"), HumanBytes(bytes));
        let knows_end = 0 < rows && rows < expected;
        if knows_end {
            let left =
                Duration::try_from_secs_f64(began.elapsed().as_secs_f64() * (expected - rows) as f64 / rows as f64);
            text += &format!(", {} left", HumanDuration(left.unwrap_or_default()));
        }
        if bar.is_hidden() {
            print_message(&text);
        }
        bar.set_style(style(if knows_end { "{bar:30} {msg}" } else { "{spinner} {msg}" }));
        bar.set_length(expected);
        bar.set_position(rows);
        bar.set_message(text);
    };
    drop(bar);
    if result.is_err() && progress.get().0 > 0 {
        let is_too_large = |error: &Error| matches!(error.kind(), ErrorKind::KeyTooLarge | ErrorKind::ValueTooLarge);
        let first = if matches!(&result, Err(Failure::Api(error)) if is_too_large(error)) {
            "raise the limit, then "
        } else {
            ""
        };
        print_message(&format!("stopped after {}; {first}{to_continue}", counted(HumanCount(progress.get().0), "row")));
    }
    result
}
