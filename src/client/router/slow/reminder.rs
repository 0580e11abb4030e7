//! Wakes a request that has waited for a while, without a timer of its own.
//!
//! A timer for each request would be a large part of the cost of a get. So a connection or a bundle has one timer, and
//! sends a *reminder* to its requests that still have no answer. The reminder only wakes the task of the request. The
//! router then sees that time has passed, and begins to watch the node.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

/// A request is reminded after once or twice this time.
pub const REMIND_AFTER: Duration = Duration::from_millis(200);

#[derive(Debug)]
enum Message<T> {
    Answer(T),
    /// The answer will come on this channel.
    Reminder(Receiver<T>),
}

/// Sends reminders, and then one answer.
#[derive(Debug)]
pub struct Sender<T>(oneshot::Sender<Message<T>>);

/// Waits for the answer. Gives `None` if the sender was dropped.
#[derive(Debug)]
pub struct Receiver<T>(oneshot::Receiver<Message<T>>);

/// Makes a channel for one answer.
#[must_use]
pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = oneshot::channel();
    (Sender(sender), Receiver(receiver))
}

impl<T> Sender<T> {
    /// Sends the answer, unless the receiver has stopped waiting.
    pub fn send(self, answer: T) {
        let _given_up = self.0.send(Message::Answer(answer));
    }

    /// Wakes the task of the receiver, which goes on waiting.
    pub fn remind(&mut self) {
        let (sender, receiver) = channel();
        let _given_up = std::mem::replace(self, sender).0.send(Message::Reminder(receiver));
    }
}

impl<T> Future for Receiver<T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        loop {
            match ready!(Pin::new(&mut self.0).poll(cx)) {
                Ok(Message::Answer(answer)) => return Poll::Ready(Some(answer)),
                Ok(Message::Reminder(next)) => *self = next,
                Err(_dropped) => return Poll::Ready(None),
            }
        }
    }
}

/// Runs a future that gets no reminder otherwise.
pub async fn with_timer<F: Future>(work: F) -> F::Output {
    let mut work = pin!(work);
    match timeout(REMIND_AFTER, &mut work).await {
        Ok(done) => done,
        Err(_slow) => work.await,
    }
}

/// Waits for the answer to a request that `began` then. `None`: its reminder came first.
pub(crate) fn until_reminded<F: Future>(
    mut answer: Pin<&mut F>,
    began: Instant,
) -> impl Future<Output = Option<F::Output>> {
    let mut has_waited = false;
    poll_fn(move |cx| match answer.as_mut().poll(cx) {
        Poll::Ready(answer) => Poll::Ready(Some(answer)),
        Poll::Pending if has_waited && began.elapsed() >= REMIND_AFTER => Poll::Ready(None),
        Poll::Pending => {
            has_waited = true;
            Poll::Pending
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_reminder_ends_the_first_wait_and_the_answer_still_comes() {
        let (mut sender, mut receiver) = channel();
        meridian_env::spawn(async move {
            tokio::time::sleep(REMIND_AFTER).await;
            sender.remind();
            tokio::time::sleep(REMIND_AFTER).await;
            sender.send(7);
        });
        assert_eq!(until_reminded(Pin::new(&mut receiver), Instant::now()).await, None);
        assert_eq!(receiver.await, Some(7));
    }
}
