//! Leases and times to live: rows that end by themselves.

use super::lock_row::LeaseOfRows;
use crate::{
    Batch, BootInstant, Client, Error, Expected, Increment, Put,
    keys::{IntoBytes, IntoKey, KeyType, Row},
    reads::Get,
    remote::unary::Unary,
    writes::millis,
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::error::{self, ErrorKind};
use meridian_env as env;
use meridian_proto::v1;
use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep_until, timeout},
};

/// A lease is renewed after this part of its duration.
const RENEWALS: u32 = 3;
/// Least time for the answer to the first grant of a client, which may have to create the keyspace of leases.
const GRANT_MIN: Duration = Duration::from_secs(10);
/// Pause after a renewal that failed.
const RETRY_EVERY: Duration = Duration::from_millis(200);
/// Limit of one renewal. A node that does not answer in this time may be lost.
const RENEWAL_MAX: Duration = Duration::from_secs(5);
/// Longest wait for the end of a lease without a look at the clock, which goes on while the machine is suspended.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// When a row ends by itself. Made by [`Get::with_expiry`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Expiry {
    /// The time, in milliseconds since 1970. `None`: the row stays until it is deleted.
    pub at_unix_ms: Option<u64>,
    /// The lease that the row is tied to; 0 if there is none. The row does not end before its lease, which can be later
    /// than `at_unix_ms`.
    pub lease: u64,
}

impl Expiry {
    pub(crate) fn with_row<K: KeyType>(row: v1::Row) -> Result<(Row<K>, Self), Error> {
        let expiry = Self { at_unix_ms: Some(row.expires).filter(|at| *at > 0), lease: row.lease };
        Ok((Row::of_pb(row)?, expiry))
    }
}

impl<K: KeyType> Get<K> {
    /// Reads the row, and also returns when it ends.
    ///
    /// # Errors
    /// As of the operation itself.
    pub async fn with_expiry(mut self) -> Result<Option<(Row<K>, Expiry)>, Error> {
        self.ask().await?.0.map(Expiry::with_row).transpose()
    }
}

impl<K: KeyType> Put<K> {
    /// Removes the row after this time, unless it is written again. A later put without a time to live makes the row
    /// stay; an [`increment`](crate::Keyspace::increment) changes nothing.
    ///
    /// ```no_run
    /// # async fn example(visits: meridian::client::Keyspace) -> Result<(), meridian::client::Error> {
    /// visits.put("anna", "home").ttl(std::time::Duration::from_secs(30)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.write.ttl_ms = millis(ttl);
        self.write.lease = 0;
        self.refusal = None;
        self
    }

    /// Ties the row to a lease: it is removed when the lease has ended. With a lease of another cluster, the write fails
    /// with `CLUSTER_MISMATCH`.
    pub fn lease(mut self, lease: &Lease) -> Self {
        self.write.ttl_ms = millis(lease.ttl());
        self.write.lease = lease.id();
        self.refusal = self.keyspace.client().check_same_cluster("lease", lease.client()).err();
        self
    }
}

impl<K: KeyType> Batch<K> {
    /// As [`Self::put_for`], for a row that is removed when the lease ends.
    pub fn put_with_lease(
        mut self,
        key: impl IntoKey<K>,
        expected: Option<Expected>,
        value: impl IntoBytes,
        lease: &Lease,
    ) -> Self {
        if let Err(refusal) = self.keyspace.client().check_same_cluster("lease", lease.client()) {
            self.refusal = Some(refusal);
        }
        self.item(v1::batch_item::Op::Put(v1::PutRequest {
            key: key.into_key(),
            value: value.into_bytes(),
            condition: expected.and_then(Expected::into_pb),
            ttl_ms: millis(lease.ttl()),
            lease: lease.id(),
            ..Default::default()
        }))
    }
}

impl<K: KeyType> Increment<K> {
    /// Gives the counter this time to live, unless it expires already. So the first increment starts its time.
    ///
    /// ```no_run
    /// # async fn example(limits: meridian::client::Keyspace) -> Result<(), meridian::client::Error> {
    /// let calls = limits.increment("anna", 1).ttl(std::time::Duration::from_secs(60)).await?;
    /// let is_allowed = calls.number <= Some(100);
    /// # Ok(())
    /// # }
    /// ```
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.write.ttl_ms = millis(ttl);
        self
    }
}

/// Rows that are written with a lease are removed when the lease ends.
///
/// A lease lasts for as long as this program renews it, which happens in the background. When the program ends, or can
/// reach the cluster no more, the lease ends after its duration. It also ends when its last clone is dropped.
///
/// ```no_run
/// # async fn example(client: meridian::client::Client) -> Result<(), meridian::client::Error> {
/// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
/// client.keyspace("services").put("web/1", "10.0.0.1:80").lease(&lease).await?;
/// // While the lease exists, other programs find the row.
/// lease.revoke().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Lease(Arc<Renewed>);

#[derive(Debug)]
struct Renewed {
    client: Client,
    id: u64,
    ttl: Duration,
    state: watch::Receiver<State>,
    renewing: JoinHandle<()>,
    of_rows: Arc<LeaseOfRows>,
}

/// What is known of a lease.
#[derive(Clone, Copy, Debug)]
struct State {
    /// The last renewal that has succeeded was requested then. The lease lasts at least for its duration from there.
    renewed: BootInstant,
    /// A node has said that the lease has ended.
    ended: bool,
}

impl Client {
    /// Grants a lease. It lasts for `ttl` after each renewal; the library renews it after each third of this time.
    ///
    /// The call has the deadline of the client, and at least a second. The first grant of a client may have to create the
    /// keyspace of leases. So once it has reached a node, it waits up to 10 s for the answer.
    ///
    /// # Errors
    /// `INVALID_FIELD` if the time is shorter than a second or longer than a day.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        let mut asked = BootInstant::now();
        let send_by = asked.instant + self.deadline().max(self.shortest_limit());
        let deadline = if self.has_granted().load(Relaxed) { send_by } else { send_by.max(asked.instant + GRANT_MIN) };
        self.router().check_level(send_by).await?;

        let request = v1::LeaseRequest { ttl_ms: millis(ttl), ..Default::default() };
        let grant = Unary::new("Kv/Lease", &request).with_timeout().sent_by(send_by);
        let v1::LeaseReply { id, ttl_ms } = grant.call(self.remote(), deadline).await?;
        self.has_granted().store(true, Relaxed);
        let ttl = Duration::from_millis(ttl_ms);
        if asked.age() > ttl / RENEWALS {
            asked = BootInstant::now();
            let renewed = self.lease_call(v1::LeaseRequest { id, ..Default::default() }, deadline).await?;
            if renewed.ttl_ms == 0 {
                let message = "the lease expired before it could be renewed: choose a longer TTL";
                return Err(error::Error::new(ErrorKind::DeadlineExceeded, message).into());
            }
        }
        let (sender, state) = watch::channel(State { renewed: asked, ended: false });
        let renewing = env::spawn(renew(self.clone(), id, ttl, sender));
        let of_rows = LeaseOfRows::new(id, ttl, renewing.abort_handle());
        Ok(Lease(Arc::new(Renewed { client: self.clone(), id, ttl, state, renewing, of_rows })))
    }

    /// Grants, renews or revokes a lease through any node.
    #[doc(hidden)]
    pub async fn lease_call(&self, request: v1::LeaseRequest, deadline: Instant) -> Result<v1::LeaseReply, Error> {
        // A lease that was granted twice ends by itself.
        Ok(Unary::new("Kv/Lease", &request).with_timeout().call(self.remote(), deadline).await?)
    }
}

/// Renews a lease until it has ended. An attempt that gets no answer does not hold up the next one.
async fn renew(client: Client, id: u64, ttl: Duration, state: watch::Sender<State>) {
    let mut attempts = FuturesUnordered::new();
    let mut next = state.borrow().renewed.instant + ttl / RENEWALS;
    loop {
        tokio::select! {
            () = sleep_until(next) => {
                let asked = BootInstant::now();
                let renewed = client.lease_call(
                    v1::LeaseRequest { id, ..Default::default() },
                    asked.instant + RENEWAL_MAX.min(ttl),
                );
                attempts.push(async move { (asked, renewed.await) });
                next = asked.instant + RENEWAL_MAX.min(ttl / (2 * RENEWALS));
            }
            Some((asked, answer)) = attempts.next() => match answer {
                Ok(renewed) if renewed.ttl_ms > 0 => {
                    // Answers can come in another order.
                    if asked.instant > state.borrow().renewed.instant {
                        state.send_modify(|state| state.renewed = asked);
                    }
                    next = state.borrow().renewed.instant + ttl / RENEWALS;
                }
                Ok(_ended) => {
                    state.send_modify(|state| state.ended = true);
                    return;
                }
                // The lease may go on: a cluster without a leader ends none.
                Err(error) => {
                    tracing::debug!(lease = id, %error, "the lease was not renewed yet");
                    next = next.min(Instant::now() + RETRY_EVERY);
                }
            },
        }
    }
}

impl Lease {
    /// The id of the lease, as rows and `PutRequest.lease` have it.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// How long the lease lasts without being renewed.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.0.ttl
    }

    /// Whether the lease is sure to last at this moment. False if it has ended or was revoked, and also if it could not be
    /// renewed in time.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        !self.left().is_zero()
    }

    /// Waits until the lease is not [valid](Self::is_valid) any more.
    pub async fn ended(&self) {
        self.ends_within(Duration::ZERO).await;
    }

    /// Waits until the lease is sure to last only for this time or less, because it could not be renewed. Then there is
    /// still time to stop what only the holder of the lease may do.
    pub async fn ends_within(&self, time: Duration) {
        let mut state = self.0.state.clone();
        loop {
            state.borrow_and_update();
            let Some(left) = self.left().checked_sub(time).filter(|left| !left.is_zero()) else { return };
            let _changed = timeout(left.min(LOOK_EVERY), state.changed()).await;
        }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.0.client
    }

    pub(super) fn of_rows(&self) -> Arc<LeaseOfRows> {
        Arc::clone(&self.0.of_rows)
    }

    /// As [`Self::ended`]. Returns why the rows of the lease are not sure to exist any more.
    pub(super) async fn end(&self) -> error::Error {
        self.ended().await;
        let message = if self.0.state.borrow().ended {
            "the lease has ended, because it was not renewed in time"
        } else {
            "the lease could not be renewed in time, because the cluster could not be reached"
        };
        error::Error::new(ErrorKind::Unreachable, message)
    }

    /// How long the lease is sure to last without being renewed.
    fn left(&self) -> Duration {
        let state = *self.0.state.borrow();
        let has_ended = state.ended || self.0.renewing.is_finished();
        if has_ended { Duration::ZERO } else { self.0.ttl.saturating_sub(state.renewed.age()) }
    }

    /// Ends the lease now, and removes its rows. Once this future has been polled, dropping it does not stop that.
    ///
    /// # Errors
    /// If no node could do it. Then the lease ends after its duration.
    pub async fn revoke(self) -> Result<(), Error> {
        let stopped = |_| Err(error::Error::new(ErrorKind::Unreachable, "the runtime has ended").into());
        self.0.revoke().await.unwrap_or_else(stopped)
    }
}

impl Renewed {
    fn revoke(&self) -> JoinHandle<Result<(), Error>> {
        self.renewing.abort();

        let client = self.client.clone();
        let request = v1::LeaseRequest { id: self.id, revoke: true, ..Default::default() };
        let deadline = Instant::now() + client.deadline();
        self.client.router().clean_ups().spawn(async move { client.lease_call(request, deadline).await.map(drop) })
    }
}

impl Drop for Renewed {
    fn drop(&mut self) {
        let was_renewed = !self.renewing.is_finished();
        self.renewing.abort();
        if was_renewed && tokio::runtime::Handle::try_current().is_ok() {
            // If this fails, the lease ends after its duration.
            drop(self.revoke());
        }
    }
}
