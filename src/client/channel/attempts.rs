//! The time limits of attempts to connect, and their errors.

use meridian_base::error::{Error, ErrorKind};
use meridian_env::race::Race;
use std::{collections::BTreeMap, future::Future, time::Duration};
use tokio::time::timeout;

/// Addresses that an error names with their causes.
const NAMED_MAX: usize = 8;

/// A fact of `UNREACHABLE`: an attempt to connect has timed out, and the next one gets this many milliseconds.
pub(crate) const LONGER_LIMIT_FACT: &str = "next_connect_limit_ms";

/// Time for each step of making a connection: to connect, and to get the first answer.
///
/// A node that does not answer in time may be frozen, or only busy. The first limit is short, so that clients soon turn
/// to other nodes. After each timeout the next attempt gets twice as long, so that a client reaches a busy node in the
/// end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConnectLimit(Duration);

impl ConnectLimit {
    /// For the first attempt.
    pub const FIRST: Self = Self(Duration::from_secs(1));
    /// No attempt gets more than this.
    pub(crate) const LONGEST: Self = Self(Duration::from_secs(4));

    /// The time for one step.
    pub(crate) const fn step(self) -> Duration {
        self.0
    }

    /// For the next attempt, after one that ended for this reason.
    pub(crate) fn after(self, kind: ErrorKind) -> Self {
        if kind == ErrorKind::DeadlineExceeded { Self((self.0 * 2).min(Self::LONGEST.0)) } else { Self::FIRST }
    }

    /// For a step on a link with this round trip: it has time to send a lost packet again.
    pub(crate) fn over(self, round_trip: Duration) -> Self {
        Self(self.0.max(4 * round_trip))
    }

    /// Runs one step.
    pub(crate) async fn run<T>(self, step: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let late = |_| Error::new(ErrorKind::DeadlineExceeded, format!("no answer within {} ms", self.0.as_millis()));
        timeout(self.0, step).await.map_err(late)?
    }
}

/// Prepares an attempt at each address. Each may take as long as two steps.
pub(crate) fn race<'a, T: 'a, F>(
    addresses: Vec<String>,
    limit: ConnectLimit,
    attempt: impl Fn(String) -> F + Send + 'a,
) -> Race<'a, String, T, Error>
where
    F: Future<Output = Result<T, Error>> + Send + 'a,
{
    let answer_max = limit.step() * 2;
    let late = move |_| {
        let message = format!("accepts connections, but gave no answer within {} s", answer_max.as_secs());
        Error::new(ErrorKind::DeadlineExceeded, message)
    };
    Race::new(addresses, move |address| {
        let attempt = timeout(answer_max, attempt(address));
        async move { attempt.await.map_err(late)? }
    })
}

/// Why addresses were not reached: the latest error of each.
#[derive(Debug, Default)]
pub(crate) struct ConnectionErrors(BTreeMap<String, Error>);

impl ConnectionErrors {
    pub(crate) fn add(&mut self, address: &str, error: Error) {
        self.0.insert(address.to_owned(), error);
    }

    /// Whether each of these addresses refused the connection or the request. Then waiting helps only if a node is
    /// about to start there.
    pub(crate) fn are_refusals(&self, addresses: &[String]) -> bool {
        let is_refusal = |error: &Error| matches!(error.kind(), ErrorKind::Unreachable | ErrorKind::ClusterMismatch);
        addresses.iter().all(|address| self.0.get(address).is_some_and(is_refusal))
    }

    /// Whether nodes of other clusters are the only ones that answer. A silent address may still be a slow node.
    pub(crate) fn has_only_strangers(&self, addresses: &[String]) -> bool {
        let kinds = || {
            addresses
                .iter()
                .map(|address| self.0.get(address).map_or(ErrorKind::DeadlineExceeded, |error| error.kind()))
        };
        kinds().any(|kind| kind == ErrorKind::ClusterMismatch)
            && kinds().all(|kind| kind != ErrorKind::DeadlineExceeded)
    }

    /// The error of a client that reached none of these addresses. Its message names each address with the cause.
    pub(crate) fn unreached(&self, addresses: &[String]) -> Error {
        let cause = |address: &String| match self.0.get(address) {
            Some(error) => {
                format!("{address}: {}", error.message.strip_prefix(&format!("{address}: ")).unwrap_or(&error.message))
            }
            None => format!("{address}: no answer yet"),
        };
        let mut causes: Vec<String> = addresses.iter().take(NAMED_MAX).map(cause).collect();
        if addresses.len() > NAMED_MAX {
            causes.push(format!("and {} more", addresses.len() - NAMED_MAX));
        }
        let causes = causes.join("; ");
        if self.has_only_strangers(addresses) {
            let next = "check the addresses; if the cluster was formed anew, connect again";
            return Error::new(ErrorKind::ClusterMismatch, format!("only another cluster answered ({causes})"))
                .with("next", next);
        }
        Error::new(ErrorKind::Unreachable, format!("no node answered ({causes})"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_env::race::{AT_ONCE_MAX, STAGGER};
    use tokio::time::Instant;

    fn addresses(count: usize) -> Vec<String> {
        (0..count).map(|n| format!("n{n}:1")).collect()
    }

    /// How long it takes to reach the address with the number `good` if no other address answers.
    async fn reached_after(count: usize, good: usize) -> Duration {
        let began = Instant::now();
        let wanted = format!("n{good}:1");
        let mut attempts = race(addresses(count), ConnectLimit::FIRST, |address| {
            let answers = address == wanted;
            async move { if answers { Ok(()) } else { std::future::pending().await } }
        });
        while let Some((address, reached)) = attempts.next().await {
            if reached.is_ok() {
                assert_eq!(address, wanted);
                return began.elapsed();
            }
        }
        panic!("{wanted} was not tried");
    }

    #[tokio::test(start_paused = true)]
    async fn silent_addresses_before_a_good_one_cost_little() {
        assert_eq!(reached_after(3, 0).await, Duration::ZERO);
        assert!(reached_after(3, 1).await <= STAGGER);
        assert!(reached_after(3, 2).await <= STAGGER * 2);
        assert!(reached_after(30, 29).await <= STAGGER * 5);
        assert!(reached_after(60, 59).await <= ConnectLimit::FIRST.step() * 4);
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_that_refuses_costs_nothing_and_each_is_tried_once() {
        let began = Instant::now();
        let refuse = |_| async { Err::<(), _>(Error::new(ErrorKind::Unreachable, "connection refused")) };
        let mut attempts = race(addresses(50), ConnectLimit::FIRST, refuse);
        let mut tried = Vec::new();
        while let Some((address, _)) = attempts.next().await {
            tried.push(address);
        }
        assert_eq!(tried, addresses(50));
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_at_the_same_time_are_bounded() {
        let under_way = std::sync::atomic::AtomicUsize::new(0);
        let mut attempts = race(addresses(200), ConnectLimit::FIRST, |_| {
            let now = under_way.fetch_add(1, std::sync::atomic::Ordering::Relaxed) + 1;
            async move { if now > AT_ONCE_MAX { Ok(()) } else { std::future::pending().await } }
        });
        let (_, first) = attempts.next().await.unwrap();
        assert_eq!(first.unwrap_err().kind(), ErrorKind::DeadlineExceeded, "no 33rd attempt before one has ended");
    }

    #[test]
    fn the_error_names_each_address_with_its_cause() {
        let mut errors = ConnectionErrors::default();
        let addresses = addresses(3);
        errors.add("n0:1", Error::new(ErrorKind::Unreachable, "n0:1: connection refused"));
        errors.add("n1:1", Error::new(ErrorKind::Unreachable, "no such host"));
        assert!(!errors.are_refusals(&addresses) && errors.are_refusals(&addresses[..2]));
        assert_eq!(
            errors.unreached(&addresses).message,
            "no node answered (n0:1: connection refused; n1:1: no such host; n2:1: no answer yet)"
        );
    }
}
