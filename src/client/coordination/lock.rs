//! Locks: rows that only one program can write at a time.

use super::{
    lock_row::{Attempt, LockRow, OwnRow, Taken},
    queue::{Turn, Waiter},
};
use crate::{
    Client, Error, Keyspace, Lease, Running,
    keys::{IntoBytes, IntoKey, KeyType, RawKeys},
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::error::{self, ErrorKind, Outcome};
use meridian_env as env;
use std::{
    future::{IntoFuture, pending},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep, sleep_until},
};

/// Pause after an error, and between the questions of a waiter that is in no queue.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// The holder of a lock reads its row this often, because somebody may have deleted or overwritten it.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Digits of the number in a lock's value, after the holder and a blank.
const NUMBER_DIGITS: usize = 16;

/// Takes a lock. Made by [`Client::lock`] and [`Keyspace::lock`].
#[derive(Debug)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Lock<K: KeyType = RawKeys> {
    keyspace: Keyspace<K>,
    key: Bytes,
    lease: Lease,
    holder: Bytes,
    within: Option<Duration>,
    /// Gets the error of the last attempt, if it had one.
    errors: watch::Sender<Option<Error>>,
}

/// Holds a lock. The lock is released when this is dropped, and when its lease ends. It is lost if somebody deletes or
/// overwrites its row.
///
/// A program that stood still may hold the lock no more without knowing it. To be sure, make your changes in a
/// transaction that [requires the lock](crate::Transaction::require_lock).
#[derive(Debug)]
#[must_use = "dropping it releases the lock"]
pub struct Guard<K: KeyType = RawKeys> {
    pub(crate) keyspace: Keyspace<K>,
    pub(crate) key: Bytes,
    row: OwnRow,
    lease: Lease,
    /// What has happened to the row, if it is not that of this holder any more.
    loss: watch::Receiver<Option<String>>,
    looking: Looking,
}

/// The task that reads the row of a held lock.
#[derive(Debug)]
struct Looking(JoinHandle<()>);

impl Drop for Looking {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// How an attempt to take a lock has ended.
enum Found {
    /// The attempt has written the row.
    Held(OwnRow),
    Obstacle(Obstacle),
}

/// The row that keeps others from taking a lock.
#[derive(Debug)]
struct Obstacle {
    value: Bytes,
    /// Whether the row ends by itself, as that of every lock does.
    ends: bool,
}

impl Obstacle {
    /// Another program has the lock or the next turn, and has not said who it is.
    const UNKNOWN: Self = Self { value: Bytes::new(), ends: true };

    /// Why the lock cannot be taken now.
    fn error(&self) -> error::Error {
        if !self.ends {
            let message = "the row with this key is not a lock: it has no lease, so it stays until it is deleted";
            let error = error::Error::new(ErrorKind::DeadlineExceeded, message);
            return error.with("next", "choose another name for the lock, or delete the row");
        }
        let message = match holder_of(&self.value) {
            [] => "the lock is still held by another program".to_owned(),
            holder => format!("the lock is still held by \"{}\"", holder.escape_ascii()),
        };
        error::Error::new(ErrorKind::DeadlineExceeded, message)
    }
}

/// The holder that a lock's value names. The number after it is only for the program that has made it.
pub fn holder_of(value: &[u8]) -> &[u8] {
    match value.split_last_chunk::<{ NUMBER_DIGITS + 1 }>() {
        Some((holder, [b' ', number @ ..])) if number.iter().all(u8::is_ascii_hexdigit) => holder,
        _ => value,
    }
}

impl Client {
    /// Takes the lock `name` in the keyspace `default`. Waits while somebody else holds it. Waiters are served in the order
    /// in which they came.
    ///
    /// ```no_run
    /// # async fn example(client: meridian::client::Client) -> Result<(), meridian::client::Error> {
    /// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
    /// let guard = client.lock("nightly-report", &lease).await?;
    /// // Only one program at a time is here.
    /// guard.unlock().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock(&self, name: impl IntoBytes, lease: &Lease) -> Lock {
        self.keyspace(meridian_map::DEFAULT_KEYSPACE).lock(name.into_bytes(), lease)
    }

    /// Takes the lock `name` in the keyspace `default` if it is free. See [`Lock::try_once`].
    ///
    /// # Errors
    /// As [`Lock::try_once`].
    pub async fn try_lock(&self, name: impl IntoBytes, lease: &Lease) -> Result<Option<Guard>, Error> {
        self.lock(name, lease).try_once().await
    }
}

impl<K: KeyType> Keyspace<K> {
    /// Takes a lock: writes a row with this key, tied to the lease, as soon as there is none. See [`Client::lock`].
    pub fn lock(&self, key: impl IntoKey<K>, lease: &Lease) -> Lock<K> {
        let (keyspace, key, errors) = (self.clone(), key.into_key(), watch::Sender::new(None));
        Lock { keyspace, key, lease: lease.clone(), holder: Bytes::new(), within: None, errors }
    }
}

impl<K: KeyType> Lock<K> {
    /// Says who takes the lock. Others see it as the beginning of the row's value.
    pub fn holder(mut self, holder: impl IntoBytes) -> Self {
        self.holder = holder.into_bytes();
        self
    }

    /// Gives up after this time, with the error `DEADLINE_EXCEEDED`. Without it, the wait lasts as long as the lease,
    /// also while a quota refuses the row of the lock.
    ///
    /// Even a short wait takes a free lock: its first attempt has about a second. A wait of zero makes one attempt, within
    /// the deadline of the client.
    pub fn within(mut self, time: Duration) -> Self {
        self.within = Some(time);
        self
    }

    /// The error of the last attempt to take the lock, such as `QUOTA_EXCEEDED`, while the attempts go on.
    #[doc(hidden)]
    #[must_use]
    pub fn errors(&self) -> watch::Receiver<Option<Error>> {
        self.errors.subscribe()
    }

    /// Takes the lock if it is free at this moment, also ahead of its waiters. `None`: somebody else holds it, or may hold
    /// it, because the lease has ended during the call.
    ///
    /// # Errors
    /// As a put. `DEADLINE_EXCEEDED` if the lease has ended. After any error the lock is not held, and the client removes its
    /// row in the background if it was written.
    pub async fn try_once(self) -> Result<Option<Guard<K>>, Error> {
        let mut attempt = self.attempt()?;
        if !self.lease.is_valid() {
            return Err(lease_ended(None));
        }
        match attempt.write(Instant::now() + self.keyspace.client().deadline()).await? {
            Taken::Ours(row) if self.lease.is_valid() => Ok(Some(self.into_guard(row))),
            _ => Ok(None),
        }
    }

    fn attempt(&self) -> Result<Attempt, Error> {
        let client = self.keyspace.client();
        client.check_same_cluster("lease", self.lease.client())?;
        let row = LockRow {
            writer: Arc::new(client.clone()),
            keyspace: self.keyspace.name(),
            key: self.key.clone(),
            lease: self.lease.of_rows(),
        };
        Ok(Attempt::new(row, self.holder.clone()))
    }

    fn into_guard(self, row: OwnRow) -> Guard<K> {
        let Self { keyspace, key, lease, .. } = self;
        let (sender, loss) = watch::channel(None);
        let looking = env::spawn(keyspace.clone().look_at_lock(key.clone(), row.version(), sender));
        Guard { keyspace, key, row, lease, loss, looking: Looking(looking) }
    }

    /// How long a wait of this `time` may take, with its first attempt.
    fn longest_wait(&self, time: Duration) -> Duration {
        let client = self.keyspace.client();
        client.shortest_limit().max(if time.is_zero() { client.deadline() } else { time })
    }

    async fn run(self) -> Result<Guard<K>, Error> {
        let began = Instant::now();
        let deadline = self.within.map(|time| began + time);
        let end = self.within.map(|time| began + self.longest_wait(time));
        let mut attempt = self.attempt()?;
        let mut waiter = Waiter::new(self.keyspace.client().clone(), self.keyspace.name(), self.key.clone());
        let mut last_error = None;
        let mut pause = Duration::ZERO;
        while self.lease.is_valid() {
            let asked = async {
                if !pause.is_zero() {
                    sleep(pause).await;
                }
                waiter.ask().await
            };
            // The first question is answered at once, so even the shortest wait takes a free lock.
            let turn = tokio::select! {
                biased;
                () = self.lease.ended() => break,
                () = until(if last_error.is_some() { deadline } else { end }) => break,
                turn = asked => turn,
            };
            let found = match turn {
                // Without time to wait for a turn, this is a try-lock.
                Ok(Turn::OfAnother) if is_over(deadline) => self.write(&mut attempt, end).await,
                Ok(turn) => self.take(turn, &mut attempt, &mut waiter, end).await,
                Err(error) => Err(error),
            };
            report(&self.errors, found.as_ref().err());
            pause = if found.is_ok() && waiter.is_queued() { Duration::ZERO } else { RETRY_AFTER };
            last_error = Some(match found {
                Ok(Found::Held(row)) if self.lease.is_valid() => return Ok(self.into_guard(row)),
                // The answer has outlasted the lease, so another program may have the row by now.
                Ok(Found::Held(_)) => return Err(lease_ended(None)),
                Ok(Found::Obstacle(obstacle)) => obstacle.error(),
                // The lease tells when to give up.
                Err(error) if may_pass(&error) => not_in_time(error.message()),
                Err(error) => return Err(error),
            });
        }
        match last_error {
            Some(error) if is_over(deadline) => Err(error.outcome(Outcome::NotApplied).into()),
            None if is_over(end) => Err(not_in_time("the cluster did not answer").outcome(Outcome::NotApplied).into()),
            last_error => Err(lease_ended(last_error)),
        }
    }

    /// Takes the lock if it is the turn of this waiter.
    async fn take(
        &self,
        turn: Turn,
        attempt: &mut Attempt,
        waiter: &mut Waiter,
        end: Option<Instant>,
    ) -> Result<Found, Error> {
        match turn {
            Turn::Taken(row) => Ok(match attempt.recognize(&row) {
                Some(own) => Found::Held(own),
                None => Found::Obstacle(Obstacle { ends: row.lease != 0 || row.expires != 0, value: row.value }),
            }),
            Turn::OfAnother => Ok(Found::Obstacle(Obstacle::UNKNOWN)),
            Turn::Ours => {
                let found = self.write(attempt, end).await?;
                if matches!(found, Found::Held(_)) {
                    waiter.served();
                }
                Ok(found)
            }
        }
    }

    /// Writes the row, unless there is one. Ends with the wait at the latest.
    async fn write(&self, attempt: &mut Attempt, end: Option<Instant>) -> Result<Found, Error> {
        let deadline = Instant::now() + self.keyspace.client().deadline();
        Ok(match attempt.write(end.map_or(deadline, |end| end.min(deadline))).await? {
            Taken::Ours(row) => Found::Held(row),
            // It was written just now, probably by somebody who takes the same lock. The next read tells.
            Taken::OfAnother(Some(row)) => Found::Obstacle(Obstacle { value: row.value, ends: true }),
            Taken::OfAnother(None) => Found::Obstacle(Obstacle::UNKNOWN),
        })
    }
}

fn not_in_time(why: &str) -> error::Error {
    error::Error::new(ErrorKind::DeadlineExceeded, format!("the lock could not be taken in time: {why}"))
}

fn is_over(deadline: Option<Instant>) -> bool {
    deadline.is_some_and(|deadline| Instant::now() >= deadline)
}

/// Waits until the deadline, if there is one.
async fn until(deadline: Option<Instant>) {
    match deadline {
        _ if is_over(deadline) => {}
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Whether a later attempt to take the lock can succeed.
fn may_pass(error: &Error) -> bool {
    error.is_retryable()
        || matches!(error.kind(), ErrorKind::ClusterMismatch | ErrorKind::DeadlineExceeded)
        || error.outcome() == Some(Outcome::Unknown)
}

fn lease_ended(last_error: Option<error::Error>) -> Error {
    let why = last_error.map(|error| format!("; {}", error.message)).unwrap_or_default();
    let message = format!("the lease has ended, or could not be renewed, before the lock was taken{why}");
    error::Error::new(ErrorKind::DeadlineExceeded, message).outcome(Outcome::NotApplied).into()
}

/// Publishes the error of an attempt. A quota can keep a lock waiting for ever, so the first such refusal is logged.
fn report(errors: &watch::Sender<Option<Error>>, error: Option<&Error>) {
    let is_quota = |error: &Error| error.kind() == ErrorKind::QuotaExceeded;
    let before = errors.send_replace(error.cloned());
    if let Some(error) = error.filter(|error| is_quota(error) && !before.as_ref().is_some_and(is_quota)) {
        tracing::warn!(%error, "waiting for a lock whose row cannot be written");
    }
}

impl<K: KeyType> IntoFuture for Lock<K> {
    type Output = Result<Guard<K>, Error>;
    type IntoFuture = Running<Guard<K>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl<K: KeyType> Keyspace<K> {
    /// Reads the row of a lock again and again, until it does not have this version any more.
    async fn look_at_lock(self, key: Bytes, version: u64, loss: watch::Sender<Option<String>>) {
        loop {
            sleep(LOOK_EVERY).await;
            // While the row cannot be read, only the lease tells whether the lock is held.
            let Ok(row) = self.get_bytes(key.clone()).await else { continue };
            let message = match row {
                Some(row) if row.version == version => continue,
                Some(row) => {
                    let by = holder_of(&row.value).escape_ascii().to_string();
                    format!("the lock was lost: somebody has overwritten its row with \"{by}\"")
                }
                None => "the lock was lost: somebody has deleted its row".to_owned(),
            };
            loss.send_replace(Some(message));
            return;
        }
    }
}

impl<K: KeyType> Guard<K> {
    /// The keyspace of the lock.
    #[must_use]
    pub fn keyspace(&self) -> &Keyspace<K> {
        &self.keyspace
    }

    /// The key of the lock's row, as it is stored.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// The version of the lock's row. As long as the row has this version, nobody else can have taken the lock.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.row.version()
    }

    /// Whether the lock is held at this moment. False when its lease is not [valid](Lease::is_valid) any more. If
    /// somebody deletes or overwrites the lock's row, it becomes false about a second later.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.lease.is_valid() && self.loss.borrow().is_none()
    }

    /// Waits until the lock is not [held](Self::is_held) any more. Returns why: `REQUIREMENT_FAILED` if somebody has
    /// deleted or overwritten its row, and `UNREACHABLE` if its lease has ended.
    pub async fn lost(&self) -> Error {
        match self.loss().await {
            Some(error) => error,
            // Only a runtime that ends stops the looking before.
            None => self.lease.end().await.into(),
        }
    }

    /// As [`Self::lost`], without a borrow of the guard. `None`: the guard was released or dropped first.
    #[doc(hidden)]
    pub fn loss(&self) -> BoxFuture<'static, Option<Error>> {
        let mut loss = self.loss.clone();
        let lease = self.lease.clone();
        Box::pin(async move {
            tokio::select! {
                biased;
                loss = loss.wait_for(Option::is_some) => {
                    let message = loss.ok()?.clone()?;
                    Some(error::Error::new(ErrorKind::RequirementFailed, message).into())
                }
                error = lease.end() => Some(error.into()),
            }
        })
    }

    /// Releases the lock. That it was lost before is no error; [`Self::release`] tells.
    ///
    /// # Errors
    /// If no node could do it in time. Then the client goes on trying in the background, until the lease has ended. It does
    /// the same if this future is dropped.
    pub async fn unlock(self) -> Result<(), Error> {
        self.release().await.map(drop)
    }

    /// As [`Self::unlock`], and returns whether the lock was held until its release. If it was not, another program may
    /// have had it meanwhile.
    ///
    /// # Errors
    /// As [`Self::unlock`].
    pub async fn release(self) -> Result<bool, Error> {
        let was_held = self.is_held();
        // The looking would take this deletion for a loss.
        drop(self.looking);
        let was_there = self.row.delete(Instant::now() + self.keyspace.client().deadline()).await?;
        Ok(was_held && was_there)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_the_holder_without_its_number_and_says_if_the_row_is_no_lock() {
        let error = |value: &'static str, ends| Obstacle { value: value.into(), ends }.error().message;
        assert_eq!(error("worker 7 0123456789abcdef", true), "the lock is still held by \"worker 7\"");
        assert_eq!(error(" 0123456789abcdef", true), "the lock is still held by another program");
        assert_eq!(error("0123456789abcdef", true), "the lock is still held by \"0123456789abcdef\"");
        assert_eq!(error("worker 7 0123456789abcdeX", true), "the lock is still held by \"worker 7 0123456789abcdeX\"");
        assert!(error("anna", false).contains("is not a lock"));
    }
}
