//! `meridian lock`: runs a command that only one machine at a time may run.
//!
//! It runs in two processes. `child.rs` explains them.

use crate::{
    failure::Failure,
    options::Options,
    output::print_message,
    remote::Remote,
    supervise::{child, keeper::Keeper},
};
use bytes::Bytes;
use clap::Args;
use indicatif::HumanDuration;
use meridian_base::{error::Error, key::VERSION_COUNTER_BITS};
use meridian_client::{Client, ErrorKind, Expiry, Guard, Keyspace, Lease, holder_of};
use meridian_env::{Clock as _, SystemClock};
use meridian_node::config::units::duration_ms;
use std::{convert::Infallible, ffi::OsString, os::unix::ffi::OsStrExt as _, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

/// A wait that is shorter than this needs no message.
const SHORT_WAIT: Duration = Duration::from_millis(500);
/// Pause between two looks at who holds the lock.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Run a command while holding a lock
///
/// Waits until nobody else holds the lock. The command finds the version of the lock in the variable LOCK_VERSION. If the
/// lock is lost, for example because the cluster cannot be reached, the command is stopped.
#[derive(Args, Debug)]
#[command(override_usage = "meridian lock [OPTIONS] <NAME> -- <COMMAND>...")]
pub struct Lock {
    /// Name of the lock: the key of a row in the keyspace
    #[arg(allow_negative_numbers = true)]
    name: OsString,
    /// How long the lock stays if this machine fails, such as 10s
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration_ms)]
    ttl: u64,
    /// Give up if the lock is not free after this time, such as 1m; 0s tries once
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    wait_max: Option<u64>,
    /// The process that has started this one
    #[arg(long, value_name = "PID", hide = true)]
    kept_for: Option<i32>,
    /// Command to run, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl Lock {
    /// The command line for the process that holds the lock.
    fn words_of_keeper(&self) -> Vec<OsString> {
        let mut words = vec!["lock".into(), child::kept_for_this_process(), format!("--ttl={}ms", self.ttl).into()];
        words.extend(self.wait_max.map(|ms| format!("--wait-max={ms}ms").into()));
        words.extend([self.name.clone(), "--".into()]);
        words.extend(self.command.iter().cloned());
        words
    }
}

/// Runs `meridian lock`.
///
/// # Errors
/// When the lock cannot be taken, and when the command fails.
pub async fn run(args: &Lock, options: &Options) -> Result<(), Failure> {
    let Some(parent) = args.kept_for else { return child::run(args.words_of_keeper(), options).await };
    let mut keeper = Keeper::new(parent, options)?;
    let holder = format!("{} pid {parent}", host_name());
    let (lock, mut lease) = keeper.prepare(Wanted::find(args, options, holder)).await?;
    let taken = keeper.prepare(lock.take(&mut lease)).await;
    let ended = match taken {
        Ok(guard) => {
            let variables = [("LOCK_VERSION", guard.version().to_string())];
            let ended = keeper.run(&args.command, &variables, &lease, lost(&guard)).await;
            // If the cluster cannot be reached, the lock ends with its lease.
            tokio::select! {
                _ = guard.unlock() => {}
                () = lease.ended() => {}
            }
            ended
        }
        Err(failure) => Err(failure),
    };
    if lease.is_valid() {
        let _revoked = lease.revoke().await;
    }
    ended
}

/// Waits until somebody has deleted or overwritten the row of the lock. The keeper itself looks at the lease.
async fn lost(guard: &Guard) -> Failure {
    loop {
        let error = guard.lost().await;
        if error.kind() == ErrorKind::RequirementFailed {
            return Failure::ConditionNotMet(format!("error: {}", error.message()));
        }
        sleep(SHORT_WAIT).await;
    }
}

/// A lock that this process wants to take.
struct Wanted {
    client: Client,
    keyspace: Keyspace,
    key: Bytes,
    /// The key for messages.
    name: String,
    holder: String,
    ttl: Duration,
    deadline: Option<Instant>,
}

impl Wanted {
    async fn find(args: &Lock, options: &Options, holder: String) -> Result<(Self, Lease), Failure> {
        let deadline = args.wait_max.map(|ms| Instant::now() + Duration::from_millis(ms));
        let remote = Remote::connect(options).await?;
        let keys = remote.key_text(options).await?;
        let (key, ttl) = (keys.parse(args.name.as_bytes())?, Duration::from_millis(args.ttl));
        let (client, name) = (remote.client().clone(), keys.shown(&key));
        let keyspace = client.keyspace(&options.keyspace);
        let lease = client.lease(ttl).await?;
        Ok((Self { client, keyspace, key, name, holder, ttl, deadline }, lease))
    }

    /// Waits until the lock is free, and takes it. The lease is replaced if it ends meanwhile, for example because this
    /// process was stopped with Ctrl-Z.
    async fn take(&self, lease: &mut Lease) -> Result<Guard, Failure> {
        loop {
            let mut lock = self.keyspace.lock(self.key.clone(), lease).holder(self.holder.clone());
            if let Some(deadline) = self.deadline {
                lock = lock.within(deadline.saturating_duration_since(Instant::now()));
            }
            let errors = lock.errors();
            let taken = tokio::select! {
                taken = lock.into_future() => taken,
                never = self.report(errors) => match never {},
            };
            match taken {
                Ok(guard) => return Ok(guard),
                Err(_) if !lease.is_valid() && self.deadline.is_none_or(|deadline| Instant::now() < deadline) => {
                    *lease = self.client.lease(self.ttl).await?;
                }
                Err(error) => return Err(with_advice(error.into()).into()),
            }
        }
    }

    /// Says for whom or what the lock waits, and again when that changes. `errors` has the error of the last attempt.
    async fn report(&self, errors: watch::Receiver<Option<meridian_client::Error>>) -> Infallible {
        let mut last = None;
        sleep(SHORT_WAIT).await;
        loop {
            let (subject, message) = match self.keyspace.get(self.key.clone()).with_expiry().await {
                Ok(Some((row, expiry))) => {
                    let age = SystemClock.wall_ms().saturating_sub(row.version >> VERSION_COUNTER_BITS);
                    let message = reason_to_wait(&row.value, expiry, Duration::from_millis(age));
                    (row.version.to_string(), message)
                }
                // Without an error, the lock has just become free.
                Ok(None) => errors.borrow().as_ref().map_or_else(Default::default, |error| {
                    let kind = error.kind().as_str();
                    (kind.to_owned(), format!("its row cannot be written: {kind}: {}", error.message()))
                }),
                Err(error) => {
                    let message = format!("the cluster does not say who holds it: {}", error.message());
                    (error.kind().as_str().to_owned(), message)
                }
            };
            if !message.is_empty() && last.as_ref() != Some(&subject) {
                print_message(&format!("waiting for the lock {}: {message}", self.name));
            }
            last = Some(subject);
            sleep(LOOK_EVERY).await;
        }
    }
}

/// Why a lock with this row cannot be taken yet. `age` is the time since the row was written.
fn reason_to_wait(value: &[u8], expiry: Expiry, age: Duration) -> String {
    if expiry == Expiry::default() {
        return "the row with this key is not a lock; it has no lease, so it stays until it is deleted".into();
    }
    let holder = match holder_of(value) {
        [] => "another program".to_owned(),
        holder => holder.escape_ascii().to_string(),
    };
    format!("{holder} has held it for {}", HumanDuration(age))
}

/// Adds what to do next. The advice that errors have otherwise is for requests.
fn with_advice(error: Error) -> Error {
    let has_advice = error.metadata.iter().any(|(name, _)| name == "next");
    let is_late = matches!(error.kind(), ErrorKind::DeadlineExceeded | ErrorKind::TransactionConflict);
    if !is_late || has_advice {
        return error;
    }
    error.with("next", "try again later, or wait longer with --wait-max")
}

fn host_name() -> String {
    let name = std::env::var("HOSTNAME").ok().or_else(meridian_env::os::host_name);
    name.map_or_else(|| "unknown host".to_owned(), |name| name.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_says_who_holds_the_lock_and_since_when_or_that_it_is_none() {
        let (mut lock, age) = (Expiry::default(), Duration::from_secs(180));
        assert!(reason_to_wait(b"anna", lock, age).contains("is not a lock"));
        lock.lease = 7;
        assert_eq!(reason_to_wait(b"n1 pid 7 0123456789abcdef", lock, age), "n1 pid 7 has held it for 3 minutes");
        assert_eq!(reason_to_wait(b" 0123456789abcdef", lock, age), "another program has held it for 3 minutes");
    }

    #[test]
    fn the_advice_of_a_wait_that_was_too_short_names_its_option() {
        let advice = |error: Error| Failure::from(with_advice(error)).to_string();
        let late = advice(Error::new(ErrorKind::DeadlineExceeded, "the lock is still held"));
        assert!(late.contains("--wait-max") && !late.contains("--deadline"), "{late}");
        let other = advice(Error::new(ErrorKind::DeadlineExceeded, "").with("next", "delete the row"));
        assert!(other.contains("delete the row") && !other.contains("--wait-max"), "{other}");
    }
}
