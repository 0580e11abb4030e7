//! The async runtime that openraft runs on. It is tokio, with tasks and random numbers that belong to a node.
//! Production and simulation use the same type.
//!
//! Differences from openraft's own tokio runtime:
//! * Tasks are started by [`env::spawn`] and random numbers come from [`env::ScopeRng`], so both belong to the scope of
//!   the node.
//! * The watch channel wakes its waiters in order ([`super::watch`]).
//! * Queues reuse their slots ([`super::channel`]).
//! * A sleep shorter than [`SLEEP_MIN`] only lets other tasks run once. tokio would round it up to a millisecond, but
//!   openraft sleeps for a nanosecond when it wants to let other tasks run.
//! * `sleep_until` always waits until its time, however near that is. openraft computes the time of its next tick from
//!   the time at which it wakes; if it woke too early, it would wait for the same time again and again.

use crate::types::{channel::Channel, watch::OrderedWatch};
use meridian_env::{self as env, ScopeRng};
use openraft::async_runtime::AsyncRuntime;
use openraft_rt_tokio::{TokioInstant, TokioMutex, TokioOneshot, TokioRuntime};
use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

/// A shorter sleep only lets other tasks run once.
pub(crate) const SLEEP_MIN: Duration = Duration::from_micros(50);

/// tokio as openraft's runtime.
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

/// A sleep of [`Runtime`].
#[derive(Debug)]
pub(crate) enum Sleep {
    /// Lets other tasks run once. True when that has happened.
    Yield(bool),
    /// Sleeps by the clock.
    Clock(Pin<Box<tokio::time::Sleep>>),
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        match &mut *self {
            Self::Clock(sleep) => sleep.as_mut().poll(cx),
            Self::Yield(true) => Poll::Ready(()),
            Self::Yield(taken) => {
                *taken = true;
                cx.waker().wake_by_ref();
                Poll::Pending
            }
        }
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: Send + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = TokioInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + Send> = tokio::time::Timeout<T>;
    type ThreadLocalRng = ScopeRng;
    type Mpsc = Channel;
    type Watch = OrderedWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: Send + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        env::spawn(future)
    }

    fn sleep(duration: Duration) -> Sleep {
        if duration < SLEEP_MIN { Sleep::Yield(false) } else { Sleep::Clock(Box::pin(TokioRuntime::sleep(duration))) }
    }

    fn sleep_until(deadline: TokioInstant) -> Sleep {
        Sleep::Clock(Box::pin(TokioRuntime::sleep_until(deadline)))
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(deadline: TokioInstant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    fn thread_rng() -> ScopeRng {
        ScopeRng
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

/// A future that continues in a task of its own if it is dropped before its end.
pub(crate) struct Detached<T: Send + 'static>(Option<Pin<Box<dyn Future<Output = T> + Send>>>);

/// Lets `future` continue in a task of its own if the caller drops it before its end. A call into openraft that has
/// several steps, such as a change of members, must not stop between them.
pub(crate) fn detached<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> Detached<T> {
    Detached(Some(Box::pin(future)))
}

impl<T: Send + 'static> Future for Detached<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let future = self.0.as_mut().expect("a finished future is not polled");
        let output = std::task::ready!(future.as_mut().poll(cx));
        self.0 = None;
        Poll::Ready(output)
    }
}

impl<T: Send + 'static> Drop for Detached<T> {
    fn drop(&mut self) {
        // Without a runtime, the process is ending anyway.
        if let Some(future) = self.0.take()
            && tokio::runtime::Handle::try_current().is_ok()
        {
            env::spawn(async move {
                future.await;
            });
        }
    }
}

impl<T: Send + 'static> std::fmt::Debug for Detached<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Detached").field("finished", &self.0.is_none()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::{async_runtime::Instant as _, rt::testing::Suite};

    #[test]
    fn openraft_accepts_the_runtime() {
        Suite::<Runtime>::test_all();
    }

    #[tokio::test(start_paused = true)]
    async fn a_tiny_sleep_takes_no_time_and_a_long_one_does() {
        let before = TokioInstant::now();
        Runtime::sleep(Duration::from_micros(1)).await;
        assert_eq!(before.elapsed(), Duration::ZERO);
        Runtime::sleep(Duration::from_millis(5)).await;
        assert!(before.elapsed() >= Duration::from_millis(5));
        let soon = TokioInstant::now() + SLEEP_MIN / 2;
        Runtime::sleep_until(soon).await;
        assert!(TokioInstant::now() >= soon, "a sleep that ends too early is repeated for ever");
    }
}
