//! Time, randomness, tasks and sockets of a node. All other code gets them from here, so that a simulation can control them.
//!
//! Each node has a [`Scope`], and all its tasks run inside it. A simulation runs many nodes in one thread:
//!
//! | what | how the simulation controls it |
//! |---|---|
//! | time | A paused runtime of tokio makes `tokio::time` virtual. A node gets its [`Clock`] as an argument. |
//! | randomness | A scope with a seed gives the same numbers in each run. Without a seed, they come from the system. |
//! | a crash | [`Scope::abort_all`] ends every task of the node at the `await` that it has reached. |
//! | a stopped process (`SIGSTOP`) | [`Scope::pause`]: no task of the node runs, while time goes on. |
//!
//! The simulation has its own network. Tests of real servers and clients get clocks and [sockets](net) from [`VirtualTime`].
//!
//! Invariants:
//! * only this file calls `tokio::spawn`. A new task belongs to the scope of the task that spawned it;
//! * no task of a paused scope is polled. When the pause ends, the tasks that were woken meanwhile run in the order in
//!   which they were first woken;
//! * only [`SystemClock`] and `tokio::time` read a real clock;
//! * outside of simulations, no two processes draw the same numbers, also if one is a fork of the other, or if their
//!   virtual machine was cloned. A generator inside of the process would be copied with its state. Then two programs could
//!   make equal ids, and each would take the lock of the other for its own.

pub mod long_steps;
pub mod names;
pub mod net;
pub mod os;
pub mod race;
#[cfg(unix)]
pub mod storage;
mod stripes;
mod virtual_time;

pub use stripes::Stripes;
pub use virtual_time::{VirtualTime, clock};

use long_steps::CodePlace;
use parking_lot::Mutex;
use rand::{
    Rng, SeedableRng,
    rngs::{StdRng, SysRng},
};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    future::Future,
    panic::Location,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::{
    task::{AbortHandle, JoinHandle, futures::TaskLocalFuture},
    time::Instant,
};

/// The clocks of a node.
pub trait Clock: Send + Sync + 'static {
    /// Milliseconds since 1970. This clock may jump in both directions. It is used for timestamps, and never for
    /// safety.
    fn wall_ms(&self) -> u64;
    /// Time since an arbitrary moment, including the time in which the machine was suspended. It never goes back.
    fn elapsed(&self) -> Duration;
    /// CPU time that this process has used since its start.
    fn cpu(&self) -> Duration;
}

/// The machine's clocks.
#[derive(Debug, Default, Clone, Copy)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn wall_ms(&self) -> u64 {
        os::wall_time().as_millis() as u64
    }

    fn elapsed(&self) -> Duration {
        os::time_with_sleep()
    }

    fn cpu(&self) -> Duration {
        os::cpu_time()
    }
}

tokio::task_local! {
    static SCOPE: Arc<Scope>;
}

/// The tasks and the randomness of one node.
pub struct Scope {
    /// `None`: random numbers come from the system.
    rng: Option<Mutex<StdRng>>,
    tasks: Stripes<Tasks>,
    paused: AtomicBool,
    parked: Mutex<Parked>,
}

/// The tasks that were woken during a pause, in the order in which they were first woken.
#[derive(Default)]
struct Parked {
    next: u64,
    wakers: BTreeMap<u64, Waker>,
}

#[derive(Default)]
struct Tasks {
    handles: Vec<AbortHandle>,
    prune_at: usize,
    /// Whether [`Scope::abort_all`] was called.
    ended: bool,
}

/// Finished tasks are removed from the list when it has at least this many.
const PRUNE_AT_MIN: usize = 256;

impl Scope {
    /// A scope with random numbers that depend only on `seed`.
    #[must_use]
    pub fn seeded(seed: u64) -> Arc<Self> {
        Self::new(Some(Mutex::new(StdRng::seed_from_u64(seed))))
    }

    /// A scope with random numbers from the system.
    #[must_use]
    pub fn random() -> Arc<Self> {
        Self::new(None)
    }

    fn new(rng: Option<Mutex<StdRng>>) -> Arc<Self> {
        Arc::new(Self { rng, tasks: Stripes::default(), paused: AtomicBool::new(false), parked: Mutex::default() })
    }

    /// Runs `future` as part of this scope.
    pub fn run<F: Future>(self: &Arc<Self>, future: F) -> impl Future<Output = F::Output> + use<F> {
        self.member(future, None)
    }

    fn member<F: Future>(self: &Arc<Self>, future: F, spawned_at: Option<CodePlace>) -> Member<F> {
        Member { scope: Arc::clone(self), place: None, spawned_at, future: SCOPE.scope(Arc::clone(self), future) }
    }

    /// Runs `f` as part of this scope: tasks that it spawns belong to this scope.
    pub fn enter<T>(self: &Arc<Self>, f: impl FnOnce() -> T) -> T {
        SCOPE.sync_scope(Arc::clone(self), f)
    }

    /// Ends the scope, as a crash would: aborts every task, also those that are spawned from now on. A task that another
    /// thread runs at this moment may still spawn some. The scheduler drops the tasks a little later:
    /// [`Self::live_tasks`] is zero then.
    pub fn abort_all(&self) {
        let mut handles = Vec::new();
        for mut tasks in self.tasks.each() {
            tasks.ended = true;
            handles.extend_from_slice(&tasks.handles);
        }
        for handle in handles {
            handle.abort();
        }
    }

    /// Pauses every task, and every future of [`Self::run`]: none is polled until [`Self::resume`].
    ///
    /// Time goes on, and the tasks see afterwards that timers have fired. [`Self::abort_all`] still works. If code
    /// outside of the scope calls functions of the node's objects, these still run.
    pub fn pause(&self) {
        self.paused.store(true, Ordering::Release);
    }

    /// Ends the pause.
    pub fn resume(&self) {
        let wakers = {
            let mut parked = self.parked.lock();
            self.paused.store(false, Ordering::Release);
            std::mem::take(&mut parked.wakers)
        };
        wakers.into_values().for_each(Waker::wake);
    }

    /// Whether the calling task belongs to this scope.
    #[must_use]
    pub fn is_current(self: &Arc<Self>) -> bool {
        SCOPE.try_with(|current| Arc::ptr_eq(current, self)).unwrap_or(false)
    }

    /// Whether the scope is paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.paused.load(Ordering::Acquire)
    }

    /// Stores the waker of a future that must not run now. Returns false if the pause has just ended, and the future
    /// may run.
    fn park(&self, place: &mut Option<u64>, waker: &Waker) -> bool {
        let mut parked = self.parked.lock();
        if !self.is_paused() {
            return false;
        }
        let place = *place.get_or_insert_with(|| {
            parked.next += 1;
            parked.next
        });
        parked.wakers.insert(place, waker.clone());
        true
    }

    /// Tasks that have not finished.
    #[must_use]
    pub fn live_tasks(&self) -> usize {
        self.tasks.each().map(|tasks| tasks.handles.iter().filter(|handle| !handle.is_finished()).count()).sum()
    }

    fn add(&self, handle: AbortHandle) {
        let mut tasks = self.tasks.of_thread();
        if tasks.ended {
            handle.abort();
        }
        tasks.handles.push(handle);
        if tasks.handles.len() >= tasks.prune_at.max(PRUNE_AT_MIN) {
            tasks.handles.retain(|handle| !handle.is_finished());
            tasks.prune_at = tasks.handles.len() * 2;
        }
    }
}

pin_project_lite::pin_project! {
    /// A future that belongs to a scope. It is not polled while the scope is paused.
    struct Member<F> {
        scope: Arc<Scope>,
        // Its place in the order of woken tasks, during a pause.
        place: Option<u64>,
        // `None` for a future inside of another task.
        spawned_at: Option<CodePlace>,
        #[pin]
        future: TaskLocalFuture<Arc<Scope>, F>,
    }
}

impl<F: Future> Future for Member<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        if this.scope.is_paused() && this.scope.park(this.place, cx.waker()) {
            return Poll::Pending;
        }
        *this.place = None;

        let Some(spawned_at) = *this.spawned_at else { return this.future.poll(cx) };
        long_steps::begin_poll();
        let polled = this.future.poll(cx);
        long_steps::end_poll(spawned_at);
        polled
    }
}

impl std::fmt::Debug for Scope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scope").finish_non_exhaustive()
    }
}

/// The scope of the caller, if there is one.
#[must_use]
pub fn scope() -> Option<Arc<Scope>> {
    SCOPE.try_with(Arc::clone).ok()
}

/// Spawns a task that belongs to the scope of the caller, if there is one.
///
/// The future is boxed, so that tokio's code for tasks is compiled once per type of output and not once per future. That
/// spares a good part of the time that this crate takes to build.
#[track_caller]
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    spawn_boxed(Box::pin(future))
}

#[track_caller]
#[expect(clippy::disallowed_methods, reason = "the only place that spawns")]
fn spawn_boxed<T: Send + 'static>(future: Pin<Box<dyn Future<Output = T> + Send>>) -> JoinHandle<T> {
    match scope() {
        Some(scope) => {
            let handle = tokio::spawn(scope.member(future, Some(Location::caller())));
            scope.add(handle.abort_handle());
            handle
        }
        None => tokio::spawn(future),
    }
}

/// Runs work that keeps its thread for long. Other tasks move to another thread meanwhile, if the runtime has threads.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    let result = match tokio::runtime::Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(tokio::runtime::RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    };

    // No other task has waited for this work.
    long_steps::begin_poll();
    result
}

/// Lets the tasks run that are ready now. Unlike tokio's `yield_now`, it does not wait for a look at the sockets, so it
/// makes no system call.
///
/// tokio runs a task that was just woken before all others. A task that collects work calls this to get more than one item.
pub async fn let_others_run() {
    let mut others_ran = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut others_ran, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Turns of [`collect`].
const COLLECT_TURNS_MAX: u32 = 16;

/// If the other tasks need less than this for a turn, there is no work that would be worth waiting for.
const BUSY_TURN: Duration = Duration::from_micros(50);

/// Lets other tasks run before the caller sends what it has collected, such as the writes of one log entry.
///
/// On an idle node this takes one turn, which is a few microseconds. The more the other tasks have to do, the longer it
/// takes, until `enough` returns true. So a busy node sends fewer and larger messages and entries, each of which costs
/// about the same.
pub async fn collect(mut enough: impl FnMut() -> bool + Send) {
    for _ in 0..COLLECT_TURNS_MAX {
        let began = Instant::now();
        tokio::task::yield_now().await;
        if enough() || began.elapsed() < BUSY_TURN {
            return;
        }
    }
}

/// A random number that no other process draws: good for ids and secrets. In a simulation it depends on the seed.
#[must_use]
pub fn random_u64() -> u64 {
    ScopeRng.next_u64()
}

/// A random number for chances and loads, where equal numbers in two processes do no harm. It takes a few nanoseconds, and
/// [`random_u64`] up to a microsecond.
#[must_use]
pub fn fast_random_u64() -> u64 {
    in_simulation(StdRng::next_u64).unwrap_or_else(rand::random)
}

/// A random time below `whole`. Added to the pause before a retry, it keeps callers from returning all at once.
#[must_use]
pub fn jitter(whole: Duration) -> Duration {
    whole.mul_f64((random_u64() % 1_000) as f64 / 1_000.0)
}

/// Draws from the generator of the simulation to which the caller belongs. `None`: this is no simulation.
fn in_simulation<T>(draw: impl FnOnce(&mut StdRng) -> T) -> Option<T> {
    SCOPE.try_with(|scope| scope.rng.as_ref().map(|rng| draw(&mut rng.lock()))).ok().flatten()
}

/// The random numbers of [`random_u64`], as a generator.
#[derive(Debug, Clone, Copy, Default)]
pub struct ScopeRng;

impl rand::TryRng for ScopeRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(in_simulation(StdRng::next_u32).unwrap_or_else(|| self.next_u64() as u32))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        // The system has no random numbers only before it has started completely. `rand` panics then.
        Ok(in_simulation(StdRng::next_u64).unwrap_or_else(|| SysRng.try_next_u64().unwrap_or_else(|_| rand::random())))
    }

    fn try_fill_bytes(&mut self, dest: &mut [u8]) -> Result<(), Infallible> {
        if in_simulation(|rng| rng.fill_bytes(dest)).is_none() && SysRng.try_fill_bytes(dest).is_err() {
            rand::rng().fill_bytes(dest);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_grows_with_work() {
        let before = SystemClock.cpu();
        assert!((0..100_000_000).any(|_| SystemClock.cpu() > before));
    }

    #[tokio::test]
    async fn aborting_a_scope_aborts_all_tasks_that_it_spawned() {
        let scope = Scope::seeded(1);
        let (tx, mut rx) = tokio::sync::mpsc::channel::<()>(1);
        scope.enter(|| {
            spawn(async move {
                spawn(async move {
                    let _held = tx;
                    std::future::pending::<()>().await;
                });
                std::future::pending::<()>().await;
            })
        });
        while scope.live_tasks() < 2 {
            tokio::task::yield_now().await;
        }
        scope.abort_all();
        assert_eq!(scope.live_tasks(), 2, "the scheduler has not reached them yet");
        assert_eq!(rx.recv().await, None, "the grandchild was dropped");
    }

    #[tokio::test]
    async fn aborting_a_scope_reaches_the_tasks_of_all_threads() {
        let scope = Scope::random();
        let runtime = tokio::runtime::Handle::current();
        let spawn_here = || {
            let _entered = runtime.enter();
            scope.enter(|| spawn(std::future::pending::<()>()))
        };
        let from_a_new_thread = || std::thread::scope(|threads| threads.spawn(spawn_here).join().unwrap());
        let mut tasks = vec![from_a_new_thread(), from_a_new_thread()];
        assert_eq!(scope.live_tasks(), 2);
        scope.abort_all();
        tasks.push(from_a_new_thread());
        for task in tasks {
            assert!(task.await.unwrap_err().is_cancelled());
        }
    }

    #[tokio::test]
    async fn a_task_that_is_spawned_after_the_end_of_its_scope_never_runs() {
        let scope = Scope::seeded(1);
        scope.abort_all();
        let late = scope.enter(|| spawn(std::future::pending::<()>()));
        assert!(late.await.unwrap_err().is_cancelled());
        assert_eq!(scope.live_tasks(), 0);
    }

    /// Spawns a task that writes its name and the time into `notes` every 10 ms.
    fn ticker(scope: &Arc<Scope>, name: u32, notes: &Arc<Mutex<Vec<(u32, u64)>>>) {
        let (notes, start) = (Arc::clone(notes), Instant::now());
        scope.enter(|| {
            spawn(async move {
                loop {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    notes.lock().push((name, start.elapsed().as_millis() as u64));
                }
            })
        });
    }

    #[tokio::test(start_paused = true)]
    async fn no_task_of_a_paused_scope_runs_while_time_and_other_scopes_go_on() {
        let (scope, other) = (Scope::seeded(1), Scope::seeded(2));
        let notes = Arc::new(Mutex::default());
        for name in [2, 1, 3] {
            ticker(&scope, name, &notes);
        }
        tokio::time::sleep(Duration::from_millis(15)).await;
        assert_eq!(std::mem::take(&mut *notes.lock()), [(2, 10), (1, 10), (3, 10)]);
        scope.pause();
        ticker(&other, 9, &notes);
        let call = scope.run(async { 5 });
        let refused = tokio::time::timeout(Duration::from_millis(35), call).await;
        assert!(refused.is_err() && scope.is_paused());
        assert_eq!(notes.lock().iter().map(|(name, _)| *name).collect::<Vec<_>>(), [9, 9, 9]);
        notes.lock().clear();
        scope.resume();
        assert_eq!(scope.run(async { 5 }).await, 5);
        tokio::time::sleep(Duration::from_millis(1)).await;
        // Each task runs once, late, in the order in which the timers had fired.
        assert_eq!(*notes.lock(), [(2, 50), (1, 50), (3, 50)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_paused_scope_can_be_aborted_and_paused_again() {
        let scope = Scope::seeded(1);
        let notes = Arc::new(Mutex::default());
        ticker(&scope, 1, &notes);
        tokio::time::sleep(Duration::from_millis(5)).await;
        for round in 1..=2 {
            scope.pause();
            tokio::time::sleep(Duration::from_millis(30)).await;
            scope.resume();
            tokio::time::sleep(Duration::from_millis(1)).await;
            assert_eq!(notes.lock().len(), round);
        }
        scope.pause();
        scope.abort_all();
        tokio::time::sleep(Duration::from_millis(30)).await;
        assert_eq!((scope.live_tasks(), notes.lock().len(), Arc::strong_count(&notes)), (0, 2, 1));
    }

    #[test]
    fn the_same_seed_gives_the_same_numbers() {
        let numbers = |seed| Scope::seeded(seed).enter(|| [random_u64(), random_u64()]);
        assert_eq!(numbers(7), numbers(7));
        assert_ne!(numbers(7), numbers(8));
        let fast = |seed| Scope::seeded(seed).enter(|| [fast_random_u64(), random_u64()]);
        assert_eq!(fast(7), numbers(7));
    }

    #[test]
    fn clocks_run() {
        let clock = SystemClock;
        let before = clock.elapsed();
        assert!(clock.elapsed() >= before && clock.wall_ms() > 1_600_000_000_000);
    }
}
