//! Tries several addresses, of which some may be dead, frozen or wrong.
//!
//! The attempts begin in their order. If the first one has not ended after 150 ms, the second one begins as well, 150 ms
//! later two more, then four, as in browsers (RFC 8305). When an attempt fails, the next one begins at once.

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use std::{collections::VecDeque, time::Duration};
use tokio::time::{Instant, sleep_until};

/// Time without an answer after which further addresses are tried.
pub const STAGGER: Duration = Duration::from_millis(150);
/// Most attempts at the same time.
pub const AT_ONCE_MAX: usize = 32;

/// One attempt for each address of type `A`. The caller limits the time of each.
pub struct Race<'a, A, T, E> {
    waiting: VecDeque<A>,
    under_way: FuturesUnordered<BoxFuture<'a, (A, Result<T, E>)>>,
    attempt: Box<dyn Fn(A) -> BoxFuture<'a, Result<T, E>> + Send + 'a>,
    /// When to try more addresses, and how many.
    more_at: Instant,
    more: usize,
}

impl<'a, A: Clone + Send + 'a, T: 'a, E: 'a> Race<'a, A, T, E> {
    /// Prepares the attempts. They run while [`Self::next`] or [`Self::first`] is awaited.
    pub fn new<F>(addresses: Vec<A>, attempt: impl Fn(A) -> F + Send + 'a) -> Self
    where
        F: Future<Output = Result<T, E>> + Send + 'a,
    {
        Self {
            waiting: addresses.into(),
            under_way: FuturesUnordered::new(),
            attempt: Box::new(move |address| Box::pin(attempt(address))),
            more_at: Instant::now(),
            more: 1,
        }
    }

    /// The result of the first attempt that succeeds.
    ///
    /// # Errors
    /// Those of all attempts.
    pub async fn first(mut self) -> Result<T, Vec<E>> {
        let mut errors = Vec::new();
        while let Some((_, ended)) = self.next().await {
            match ended {
                Ok(reached) => return Ok(reached),
                Err(error) => errors.push(error),
            }
        }
        Err(errors)
    }

    /// Waits for the next attempt to end. Returns `None` after the last one.
    pub async fn next(&mut self) -> Option<(A, Result<T, E>)> {
        if self.under_way.is_empty() {
            self.begin(1);
        }
        loop {
            tokio::select! {
                biased;
                ended = self.under_way.next() => {
                    if matches!(ended, Some((_, Err(_)))) {
                        self.begin(1);
                    }
                    return ended;
                }
                () = sleep_until(self.more_at), if !self.waiting.is_empty() => {
                    self.begin(self.more);
                    self.more = (self.more * 2).min(AT_ONCE_MAX);
                }
            }
        }
    }

    fn begin(&mut self, count: usize) {
        self.more_at = Instant::now() + STAGGER;
        let count = count.min(AT_ONCE_MAX - self.under_way.len()).min(self.waiting.len());
        for address in self.waiting.drain(..count) {
            let attempt = (self.attempt)(address.clone());
            self.under_way.push(Box::pin(async move { (address, attempt.await) }));
        }
    }
}
