//! Puts requests that arrive on their own into bundles, over all connections of a node.
//!
//! Most of what a request costs is the same for one and for a hundred: a leadership check, a place in the queue of a
//! partition, a frame to another node, timers and metrics. A busy client library sends bundles. Plain gRPC calls, calls of
//! etcd's API, requests without a route and those of clients with few callers get theirs here.
//!
//! The first request of a bundle starts a task. The task lets the tasks run that are ready, closes the bundle, and executes
//! it. So no request waits for one that has not arrived.
//!
//! Invariants:
//! * a bundle is executed only after it was closed. So a read joins no leadership check that has begun;
//! * a bundle has the earliest deadline of its requests, and shortens none by more than a sixteenth. So the requests need
//!   no timers of their own.

use meridian_base::{
    error::{Error, Outcome},
    invariant,
};
use meridian_client::router::reminder::{self, REMIND_AFTER};
use meridian_env::{self as env, Stripes};
use std::{
    collections::{BTreeMap, VecDeque},
    hash::Hash,
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// Most requests in a bundle.
pub const BUNDLE_MAX: usize = 256;
/// A bundle takes no further request once it has this many bytes.
const BUNDLE_BYTES: usize = 256 << 10;
/// A bundle takes no further scan once its scans ask for this many rows. Large answers leave in slices, one after the other,
/// and each slice waits for a leadership check of its own.
pub const BUNDLE_ROWS: usize = 1_024;
/// The bytes that a scan counts for each row that it asks for.
pub const ASKED_ROW_BYTES: usize = BUNDLE_BYTES / BUNDLE_ROWS;
/// A request is compared with this many open bundles of its key, the latest first, before it begins a new one.
const BUNDLES_LOOKED_AT_MAX: usize = 8;
/// A bundle that keeps growing is closed after the other tasks have had this many turns.
const TURNS_MAX: usize = 3;
/// The deadlines of a bundle differ by this part of its time at most.
const DEADLINE_PART: u32 = 16;

/// The open bundles of requests `R` with answers `A`. Requests of different keys never share a bundle.
pub struct Collector<K, R, A>(Stripes<Open<K, R, A>>);

struct Open<K, R, A> {
    /// By key and number.
    bundles: BTreeMap<(K, u64), Bundle<R, A>>,
    opened: u64,
}

/// Requests that are executed together.
pub(crate) struct Bundle<R, A> {
    pub(crate) requests: Vec<R>,
    /// One for each request.
    pub(crate) callers: Callers<A>,
    pub(crate) deadline: Instant,
    latest_deadline: Instant,
    spread_max: Duration,
    bytes: usize,
}

/// Those who wait for the answers of a bundle, in the order of their requests.
pub(crate) struct Callers<A>(VecDeque<Caller<A>>);

type Caller<A> = reminder::Sender<Result<A, Error>>;

impl<A> Callers<A> {
    /// Answers the first caller that has no answer yet.
    pub(crate) fn answer(&mut self, answer: Result<A, Error>) {
        if let Some(caller) = self.0.pop_front() {
            caller.send(answer);
        }
    }

    /// Waits for `work`. If that takes long, the callers get a [reminder].
    pub(crate) async fn remind_during<F: Future + Unpin>(&mut self, mut work: F) -> F::Output {
        if let Ok(done) = timeout(REMIND_AFTER, &mut work).await {
            return done;
        }
        self.0.iter_mut().for_each(reminder::Sender::remind);
        work.await
    }

    /// Fails all that have no answer yet.
    pub(crate) fn fail(mut self, error: &Error) {
        while !self.0.is_empty() {
            self.answer(Err(error.clone()));
        }
    }
}

/// A request on its way into a bundle.
pub(crate) struct Joining<R> {
    pub(crate) request: R,
    pub(crate) bytes: usize,
    pub(crate) deadline: Instant,
    pub(crate) is_write: bool,
}

impl<K, R, A> Default for Collector<K, R, A> {
    fn default() -> Self {
        Self(Stripes::default())
    }
}

impl<K, R, A> Default for Open<K, R, A> {
    fn default() -> Self {
        Self { bundles: BTreeMap::new(), opened: 0 }
    }
}

impl<K, R, A> std::fmt::Debug for Collector<K, R, A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Collector").finish_non_exhaustive()
    }
}

impl<K: Ord + Hash + Copy + Send + 'static, R: Send + 'static> Collector<K, R, ()> {
    /// Adds a request that has its own way back to its client. So no task waits for it. If it begins a new bundle, `executor` is
    /// called at once, and its result gets the requests and the deadline of the closed bundle.
    pub fn hand_over<E, F>(
        self: &Arc<Self>,
        key: K,
        request: R,
        bytes: usize,
        deadline: Instant,
        alike: fn(&R, &R) -> bool,
        executor: impl FnOnce() -> E,
    ) where
        E: FnOnce(Vec<R>, Instant) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        self.add(key, Joining { request, bytes, deadline, is_write: false }, None, alike, || {
            let execute = executor();
            |bundle| execute(bundle.requests, bundle.deadline)
        });
    }
}

impl<K: Ord + Hash + Copy + Send + 'static, R: Send + 'static, A: Send + 'static> Collector<K, R, A> {
    /// Adds a request to a bundle whose first one is `alike`. If it begins a new bundle, `executor` is called at once, and
    /// its result gets the closed bundle. The future waits for the answer.
    pub(crate) fn join<E, F>(
        self: &Arc<Self>,
        key: K,
        joining: Joining<R>,
        alike: fn(&R, &R) -> bool,
        executor: impl FnOnce() -> E,
    ) -> Answer<A>
    where
        E: FnOnce(Bundle<R, A>) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let is_write = joining.is_write;
        let (caller, answer) = reminder::channel();
        self.add(key, joining, Some(caller), alike, executor);
        Answer { answer, is_write }
    }

    fn add<E, F>(
        self: &Arc<Self>,
        key: K,
        joining: Joining<R>,
        caller: Option<Caller<A>>,
        alike: fn(&R, &R) -> bool,
        executor: impl FnOnce() -> E,
    ) where
        E: FnOnce(Bundle<R, A>) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let Joining { request, bytes, deadline, .. } = joining;
        let mut open = self.0.of_key(key);
        let mut bundles = open.bundles.range_mut((key, 0)..=(key, u64::MAX)).rev().take(BUNDLES_LOOKED_AT_MAX);
        if let Some((_, bundle)) =
            bundles.find(|(_, bundle)| bundle.has_room(deadline) && alike(&bundle.requests[0], &request))
        {
            bundle.add(request, caller, bytes, deadline);
            return;
        }
        let mut bundle = Bundle::new(deadline);
        bundle.add(request, caller, bytes, deadline);
        open.opened += 1;
        let id = (key, open.opened);
        open.bundles.insert(id, bundle);
        drop(open);
        let closing = Closing { collector: Arc::clone(self), id };
        let execute = executor();
        env::spawn(async move {
            if let Some(bundle) = closing.close().await {
                execute(bundle).await;
            }
        });
    }
}

/// Closes a bundle, also if its task is dropped before. Later requests would wait in it for ever.
struct Closing<K: Ord + Hash, R, A> {
    collector: Arc<Collector<K, R, A>>,
    id: (K, u64),
}

impl<K: Ord + Hash, R, A> Closing<K, R, A> {
    async fn close(self) -> Option<Bundle<R, A>> {
        let mut count = 1;
        for _ in 0..TURNS_MAX {
            env::let_others_run().await;
            let now = self.collector.0.of_key(&self.id.0).bundles.get(&self.id)?.requests.len();
            if std::mem::replace(&mut count, now) == now {
                break;
            }
        }
        self.take()
    }

    fn take(&self) -> Option<Bundle<R, A>> {
        self.collector.0.of_key(&self.id.0).bundles.remove(&self.id)
    }
}

impl<K: Ord + Hash, R, A> Drop for Closing<K, R, A> {
    fn drop(&mut self) {
        self.take();
    }
}

impl<R, A> Bundle<R, A> {
    fn new(deadline: Instant) -> Self {
        let spread_max = deadline.saturating_duration_since(Instant::now()) / (DEADLINE_PART + 1);
        let (requests, callers) = (Vec::new(), Callers(VecDeque::new()));
        Self { requests, callers, deadline, latest_deadline: deadline, spread_max, bytes: 0 }
    }

    fn has_room(&self, deadline: Instant) -> bool {
        self.requests.len() < BUNDLE_MAX
            && self.bytes < BUNDLE_BYTES
            && self.latest_deadline.max(deadline) - self.deadline.min(deadline) <= self.spread_max
    }

    fn add(&mut self, request: R, caller: Option<Caller<A>>, bytes: usize, deadline: Instant) {
        self.requests.push(request);
        self.callers.0.extend(caller);
        self.bytes += bytes;
        self.deadline = self.deadline.min(deadline);
        self.latest_deadline = self.latest_deadline.max(deadline);
        invariant!(self.latest_deadline - self.deadline <= self.spread_max, "a bundle shortens no deadline by much");
    }
}

/// The answer to a request in a bundle.
pub(crate) struct Answer<A> {
    answer: reminder::Receiver<Result<A, Error>>,
    is_write: bool,
}

impl<A> Answer<A> {
    pub(crate) async fn wait(self) -> Result<A, Error> {
        let outcome = self.is_write.then_some(Outcome::Unknown);
        self.answer.await.unwrap_or_else(|| Err(Error { outcome, ..crate::stopping() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;

    /// Each request is a number. Its answer has the numbers of its bundle.
    type Numbers = Arc<Collector<char, u32, Vec<u32>>>;

    fn join(collector: &Numbers, key: char, request: u32, bytes: usize, ms: u64) -> Answer<Vec<u32>> {
        let joining = Joining { request, bytes, deadline: Instant::now() + Duration::from_millis(ms), is_write: true };
        let execute = async |mut bundle: Bundle<u32, Vec<u32>>| {
            tokio::time::sleep(Duration::from_millis(1)).await;
            bundle.requests.iter().for_each(|_| bundle.callers.answer(Ok(bundle.requests.clone())));
        };
        collector.join(key, joining, |one, other| one % 2 == other % 2, || execute)
    }

    async fn bundles(answers: impl IntoIterator<Item = Answer<Vec<u32>>>) -> Vec<Vec<u32>> {
        let mut bundles: Vec<_> = join_all(answers.into_iter().map(Answer::wait)).await.into_iter().flatten().collect();
        bundles.sort();
        bundles.dedup();
        bundles
    }

    #[tokio::test(start_paused = true)]
    async fn alike_requests_of_one_key_with_near_deadlines_share_a_bundle() {
        let asked =
            [('a', 0, 1_000), ('a', 1, 1_000), ('b', 2, 1_000), ('a', 4, 1_020), ('a', 6, 500), ('a', 8, 1_100)];
        let collector = Numbers::default();
        let answers = asked.map(|(key, number, ms)| join(&collector, key, number, 0, ms));
        assert_eq!(bundles(answers).await, [vec![0, 4], vec![1], vec![2], vec![6], vec![8]]);
        assert!(collector.0.each().all(|open| open.bundles.is_empty()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_joins_no_bundle_that_is_full_or_being_executed() {
        let collector = Numbers::default();
        let first = join(&collector, 'a', 0, 0, 1_000);
        tokio::time::sleep(Duration::from_micros(1)).await;
        let large = [2, 4].map(|number| join(&collector, 'a', number, BUNDLE_BYTES, 1_000));
        assert_eq!(bundles([first].into_iter().chain(large)).await, [[0], [2], [4]]);
        let many = (0..=BUNDLE_MAX as u32).map(|number| join(&collector, 'a', 2 * number, 0, 1_000));
        assert_eq!(bundles(many).await.iter().map(Vec::len).collect::<Vec<_>>(), [BUNDLE_MAX, 1]);
    }

    #[tokio::test]
    async fn the_outcome_of_a_write_is_unknown_if_the_task_of_its_bundle_ends() {
        let (scope, collector) = (env::Scope::seeded(1), Numbers::default());
        let answer = scope.enter(|| join(&collector, 'a', 0, 0, 1_000));
        scope.abort_all();
        assert_eq!(answer.wait().await.unwrap_err().outcome, Some(Outcome::Unknown));
        assert!(collector.0.each().all(|open| open.bundles.is_empty()));
    }
}
