//! `meridian watch`: prints every change of a range of keys, from now on or from an earlier token on.
//!
//! Each event is printed when it arrives. However the command ends, it says on standard error how to continue, so that a
//! script can go on without losing an event.

use super::kv::scan::RangeArgs;
use crate::{
    failure::{self, Failure},
    options::{Format, Options},
    output::{Output, print_message, views::RowView},
    remote::Remote,
    signals::{Signals, exit_code},
    text::{CELL_CHARS_MAX, KeyText, bytes_of_argument, cell_within, to_json, to_tsv, visible},
};
use bytes::Bytes;
use clap::Args;
use meridian_base::{
    error::{Error, ErrorKind},
    key::hex,
};
use meridian_client::{Caller, router::RowWatch};
use meridian_env as env;
use meridian_proto::v1::{self, ChangesPosition};
use parking_lot::Mutex;
use rustix::process::Signal;
use serde::Serialize;
use std::{
    ffi::OsString,
    future::pending,
    io,
    os::{fd::AsFd as _, unix::ffi::OsStrExt as _},
    process::exit,
    sync::Arc,
    time::Duration,
};
use tokio::{io::Interest, net::unix::pipe, time::sleep};

/// How long the command may take to end after a signal. It takes longer only if nobody reads its output.
const END_MAX: Duration = Duration::from_secs(1);

/// Print every change of some rows, as it happens
///
/// Without a key or a range, all rows of the keyspace are watched. The command ends with Ctrl-C, and prints a token to
/// continue.
#[derive(Args, Debug)]
pub struct Watch {
    /// Watch only this key
    #[arg(allow_negative_numbers = true, conflicts_with_all = ["start", "end", "prefix"])]
    key: Option<OsString>,
    /// Only keys that begin with this text
    #[arg(long, value_name = "KEY", conflicts_with_all = ["start", "end"])]
    prefix: Option<OsString>,
    /// First key of the range
    #[arg(long, visible_alias = "from-key", value_name = "KEY", allow_negative_numbers = true)]
    start: Option<OsString>,
    /// End of the range, which does not belong to it
    #[arg(long, visible_alias = "to-key", value_name = "KEY", allow_negative_numbers = true)]
    end: Option<OsString>,
    /// Continue after the event that had this token; without it, the watch begins now
    #[arg(long, visible_alias = "from-token", value_name = "TOKEN")]
    from: Option<String>,
    /// Print the value before each change, too
    #[arg(long)]
    previous: bool,
    /// Print keys without values
    #[arg(long)]
    keys_only: bool,
    /// Print a transaction only when all its changes have arrived, also if they exceed 8 MiB
    #[arg(long)]
    ordered: bool,
    /// Print the changes of each partition as they come, and not in the order of their versions
    #[arg(long, conflicts_with = "ordered")]
    unordered: bool,
    /// End after this many events
    #[arg(long, value_name = "EVENTS", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

impl Watch {
    fn request(&self, keys: KeyText, options: &Options) -> Result<v1::WatchRowsRequest, Failure> {
        let range = match &self.key {
            Some(key) => {
                let key = keys.parse(key.as_bytes())?;
                let bound = v1::Bound { key, inclusive: true };
                v1::KeyRange { lower: Some(bound.clone()), upper: Some(bound) }
            }
            None => {
                let (from, to, prefix) = (self.start.clone(), self.end.clone(), self.prefix.clone());
                RangeArgs { from, to, inclusive: false, prefix }.whole_range(keys)?
            }
        };
        let token = match &self.from {
            Some(token) => bytes_of_argument(token.as_bytes(), true).map_err(|_| Failure::Usage(no_token(token)))?,
            None => Bytes::new(),
        };
        Ok(v1::WatchRowsRequest {
            keyspace: options.keyspace.clone(),
            range: Some(range),
            token,
            previous: self.previous,
            keys_only: self.keys_only,
            ordered: self.ordered,
            unordered: self.unordered,
            ..Default::default()
        })
    }
}

/// What to write instead of `--from KEY`, which `kv scan` takes.
fn no_token(key: &str) -> String {
    format!(
        "error: --from {key}: this is not a token. `meridian watch` prints a token when it ends, and --from continues \
         there; to watch from a key on, use --start {key}"
    )
}

/// A change in JSON.
#[derive(Serialize, Debug)]
struct EventView {
    /// `put` or `delete`.
    event: &'static str,
    #[serde(flatten)]
    row: RowView,
    /// The value before the change, if it was asked for and there was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<String>,
    /// Without `--unordered`: whether this is the last event with its version.
    #[serde(skip_serializing_if = "Option::is_none")]
    last: Option<bool>,
    /// For `--from`: continues after this event.
    token: String,
}

/// Runs `meridian watch`.
///
/// # Errors
/// When the watch cannot begin or continue. [`Failure::Command`] if a signal other than Ctrl-C has ended it.
pub async fn run(args: &Watch, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let remote = Remote::connect(options).await?;
    let keys = remote.key_text(options).await?;
    let request = args.request(keys, options)?;
    let token = Some(request.token.clone()).filter(|token| !token.is_empty());
    let watch = remote.watch(request).await.map_err(|error| match &args.from {
        // Keys like `cafe` can be read as a token, too.
        Some(key) if error.kind() == ErrorKind::PageTokenInvalid => {
            error.with("next", format!("if {key} is a key, use --start {key}"))
        }
        _ => error,
    })?;
    // Until now, a signal ends the process at once.
    let mut signals = Signals::listen(options)?;
    let mut printed = Printed { token: Arc::new(Mutex::new(token)), left: args.limit.unwrap_or(u64::MAX) };
    if options.kept.is_none() {
        env::spawn(end_if_blocked(Signals::listen(options)?, Arc::clone(&printed.token)));
    }
    let ended = tokio::select! {
        ended = printed.follow(watch, keys, args, output) => ended,
        signal = signals.next() => match code_after(signal) {
            failure::OK => Ok(()),
            code => Err(Failure::Command(code)),
        },
        () = output_closed() => Err(Failure::OutputClosed),
    };
    // In JSON, the last event has the same token.
    let is_known = printed.left == 0 && options.output == Format::Json;
    let is_useless = matches!(&ended, Err(Failure::Api(error)) if !can_continue(error));
    if !is_known && !is_useless {
        print_token(&printed.token);
    }
    ended
}

fn print_token(token: &Mutex<Option<Bytes>>) {
    if let Some(token) = &*token.lock() {
        print_message(&format!("to continue: --from {}", hex(token)));
    }
}

/// The exit code after a signal. Ctrl-C is the usual end.
fn code_after(signal: Signal) -> u8 {
    if signal == Signal::INT { failure::OK } else { exit_code(signal.as_raw()) }
}

/// Ends the process after a signal if printing blocks it.
async fn end_if_blocked(mut signals: Signals, token: Arc<Mutex<Option<Bytes>>>) {
    let signal = signals.next().await;
    sleep(END_MAX).await;
    print_token(&token);
    exit(code_after(signal).into());
}

/// Whether a watch can continue from its last token after this error.
fn can_continue(error: &Error) -> bool {
    error.kind() != ErrorKind::HistoryCompacted && error.kind() != ErrorKind::KeyspaceUnknown
}

/// Waits until nobody reads standard output any more, such as `head` after its last line. Never returns if it is a file.
async fn output_closed() {
    // Nothing is written through this copy, so it does not matter that it blocks.
    let output = io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked);
    if let Ok(output) = output {
        while output.ready(Interest::ERROR).await.is_ok_and(|state| !state.is_error()) {}
    } else {
        pending().await
    }
}

/// What a watch has printed.
struct Printed {
    /// Continues after all events that were printed.
    token: Arc<Mutex<Option<Bytes>>>,
    /// How many events may follow.
    left: u64,
}

impl Printed {
    /// Prints events until there were enough.
    async fn follow(
        &mut self,
        mut watch: RowWatch<impl Caller>,
        keys: KeyText,
        args: &Watch,
        output: &mut Output,
    ) -> Result<(), Failure> {
        let mut has_begun = false;
        while self.left > 0 {
            let batch = watch.next().await?;
            if !std::mem::replace(&mut has_begun, true) && output.format == Format::Table {
                print_message("watching; Ctrl-C ends it");
            }
            let (mut token, mut left) = (None, self.left);
            for (index, change) in batch.changes.iter().enumerate() {
                let position = ChangesPosition { version: change.version, key: Some(change.key.clone()) };
                token = batch.token(Some(&position));
                let is_last =
                    batch.changes.get(index + 1).map_or(!batch.is_within_group, |next| next.version != change.version);
                print(change, keys, args, (token.as_ref(), is_last), output)?;
                left -= 1;
                if left == 0 {
                    break;
                }
            }
            if left > 0 {
                token = batch.token(None);
            }
            output.flush()?;
            *self.token.lock() = token;
            self.left = left;
        }
        Ok(())
    }
}

fn print(
    change: &v1::RowChange,
    keys: KeyText,
    args: &Watch,
    (token, is_last): (Option<&Bytes>, bool),
    output: &mut Output,
) -> Result<(), Failure> {
    let event = if change.removed { "delete" } else { "put" };
    let has_value = !change.removed && !args.keys_only;
    let previous = change.previous.as_ref().filter(|_| !args.keys_only).map(|row| &row.value);
    match output.format {
        Format::Json => {
            let row = v1::Row {
                key: change.key.clone(),
                value: change.value.clone(),
                version: change.version,
                expires: change.expires,
                lease: change.lease,
            };
            let row = if has_value { RowView::new(keys, &row) } else { RowView::key_only(keys, &row) };
            let (previous, token) = (previous.map(|value| to_json(value)), token.map_or_else(String::new, |t| hex(t)));
            output.json(&EventView { event, row, previous, last: (!args.unordered).then_some(is_last), token })
        }
        Format::Plain => {
            let mut fields = vec![event.to_owned(), keys.tsv(&change.key)];
            fields.extend(has_value.then(|| to_tsv(&change.value)));
            if let Some(previous) = previous {
                // The value before the change is always the fourth field.
                fields.resize(3, String::new());
                fields.push(to_tsv(previous));
            }
            output.line(&fields.join("\t"))
        }
        Format::Table => {
            let mut line = format!("{event:<6}  {}", keys.shown(&change.key));
            if has_value {
                line += &format!(" = {}", cell_within(&change.value, CELL_CHARS_MAX));
            }
            if let Some(previous) = previous {
                line += &format!("  (was {})", cell_within(previous, CELL_CHARS_MAX));
            }
            output.line(&visible(&line))
        }
    }
}
