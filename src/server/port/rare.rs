//! Waits for rare events, such as the stop of the node, in a task that runs for each request.
//!
//! A future is normally polled whenever its task runs. Each poll of a channel or a timer takes a lock that all connections share.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

/// A future that is polled again only after it has asked for that. Any other poll reads one flag.
pub(crate) struct Rare<'a, T> {
    event: Pin<Box<dyn Future<Output = T> + Send + 'a>>,
    signal: Option<Arc<Signal>>,
}

struct Signal {
    is_raised: AtomicBool,
    task: Waker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_raised.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

impl<'a, T> Rare<'a, T> {
    pub(crate) fn new(event: impl Future<Output = T> + Send + 'a) -> Self {
        Self { event: Box::pin(event), signal: None }
    }
}

impl<T> Future for Rare<'_, T> {
    type Output = T;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let is_quiet = |signal: &Signal| signal.task.will_wake(cx.waker()) && !signal.is_raised.load(Ordering::Acquire);
        if self.signal.as_deref().is_some_and(is_quiet) {
            return Poll::Pending;
        }
        let signal = Arc::new(Signal { is_raised: AtomicBool::new(false), task: cx.waker().clone() });
        let waker = Waker::from(Arc::clone(&signal));
        self.signal = Some(signal);
        self.event.as_mut().poll(&mut Context::from_waker(&waker))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use std::{future::poll_fn, time::Duration};
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn the_event_is_polled_only_when_it_has_woken_the_task_or_the_task_is_another() {
        let mut polls = 0;
        let mut event = Box::pin(sleep(Duration::from_secs(1)).then(|()| sleep(Duration::from_secs(1))));
        let mut rare = Rare::new(poll_fn(move |cx| {
            polls += 1;
            event.poll_unpin(cx).map(|()| polls)
        }));
        assert_eq!((&mut rare).now_or_never(), None);
        let busy = async move {
            for _ in 0..100 {
                assert!(poll_fn(|cx| Poll::Ready(rare.poll_unpin(cx).is_pending())).await);
                tokio::task::yield_now().await;
            }
            rare.await
        };
        assert_eq!(meridian_env::spawn(busy).await.unwrap(), 4);
    }
}
