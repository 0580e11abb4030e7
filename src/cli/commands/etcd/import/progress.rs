//! Shows what an import is doing: in one line of a terminal, and otherwise in a line every ten seconds.

use crate::{commands::kv::load::signals, failure::Failure, output::print_message};
use futures_util::StreamExt as _;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use std::{pin::pin, time::Duration};
use tokio::time::{Instant, interval_at};

const DRAW_EVERY: Duration = Duration::from_millis(200);
const PRINT_EVERY: Duration = Duration::from_secs(10);

/// The line.
pub(super) struct Progress(ProgressBar);

impl Progress {
    pub(super) fn new() -> Self {
        let style = ProgressStyle::with_template("{spinner} {wide_msg}").expect("the template is right");
        Self(ProgressBar::no_length().with_style(style).with_finish(ProgressFinish::AndClear))
    }

    /// Replaces the line.
    pub(super) fn set(&self, text: String) {
        self.0.set_message(text);
    }

    /// Prints a message that stays.
    pub(super) fn say(&self, text: &str) {
        self.0.suspend(|| print_message(text));
    }

    /// Runs `work` until it ends or a signal comes.
    pub(super) async fn show<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let every = if self.0.is_hidden() { PRINT_EVERY } else { DRAW_EVERY };
        let mut ticks = interval_at(Instant::now() + every, every);
        let mut signals = signals()?;
        let mut work = pin!(work);
        let mut printed = String::new();
        let result = loop {
            tokio::select! {
                result = &mut work => break result,
                signal = signals.next() => break Err(Failure::Command(128 + signal.unwrap_or_default())),
                _ = ticks.tick() => self.0.tick(),
            }
            if self.0.is_hidden() && self.0.message() != printed {
                printed = self.0.message();
                print_message(&printed);
            }
        };
        self.0.finish_and_clear();
        result
    }
}
