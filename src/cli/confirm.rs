//! The question before a command deletes many rows.
//!
//! | the command runs | what it does |
//! |---|---|
//! | on a terminal | says how many rows it deletes, and asks. With `--yes` it does not ask |
//! | in a script | does not ask |
//!
//! A range that begins with an empty key, for example because a variable is not set, is only deleted after a question. In a
//! script, and with `--yes`, it is refused: `kv del --all` is the command that says what it does.

use super::{failure::Failure, options::Options, remote::Remote};
use meridian_base::error::Error;
use meridian_base::words::counted;
use meridian_proto::v1;
use std::{
    fs::File,
    io::{self, IsTerminal as _, Write as _},
    os::fd::AsFd as _,
    time::Duration,
};
use tokio::{net::unix::pipe::Receiver, time::timeout};

/// How long to wait for an answer. Some scripts run on a terminal at which nobody sits, such as that of `docker run -t`.
const ANSWER_MAX: Duration = Duration::from_secs(300);

/// Whether somebody sees a question and can answer it.
pub(super) fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks whether to go on.
///
/// # Errors
/// If the answer is not yes.
pub(super) async fn confirm(what_happens: &str) -> Result<(), Failure> {
    write!(io::stderr(), "{what_happens}. Continue? [y/N] ")?;
    // In a shell, Ctrl-C ends the command at an `await` only. Tokio can wait for a terminal as it does for a pipe.
    let terminal = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let terminal = Receiver::from_file_unchecked(terminal)?;
    let Ok(answered) = timeout(ANSWER_MAX, terminal.readable()).await else {
        writeln!(io::stderr())?;
        let message = "there was no answer, so nothing was deleted; add --yes if nobody is at this terminal";
        return Err(Failure::Other(anyhow::anyhow!(message)));
    };
    answered?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::Other(anyhow::anyhow!("nothing was deleted"))),
    }
}

/// Counts the rows of a range. Without one, those of the whole keyspace.
pub(super) async fn count_rows(
    remote: &Remote,
    keyspace: &str,
    range: Option<v1::KeyRange>,
    options: &Options,
) -> Result<u64, Error> {
    let read = Some(options.consistency.read_options());
    let request = v1::CountRequest { keyspace: keyspace.to_owned(), range, options: read, ..Default::default() };
    Ok(remote.count(request).await?.count)
}

/// A number of rows for people.
pub(super) fn rows_text(rows: u64) -> String {
    counted(indicatif::HumanCount(rows), "row")
}
