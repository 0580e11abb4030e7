//! The queues between openraft's tasks.
//!
//! Each replica has several, and each holds a message or two most of the time. tokio's channel puts every message into the
//! next of 32 slots, which is not in the CPU's cache when a node has many replicas. This one begins at its first slot again
//! whenever it is empty.

use openraft::async_runtime::{Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError};
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    future::poll_fn,
    sync::Arc,
    task::{Poll, Waker},
};
use tokio::sync::Semaphore;

/// An empty queue keeps at most this many slots.
const KEPT_SLOTS_MAX: usize = 64;

/// A bounded channel with many senders and one receiver.
pub(crate) struct Channel;

struct Shared<T> {
    /// A permit for each free place. Closed when the receiver is gone.
    room: Semaphore,
    queue: Mutex<Queue<T>>,
}

struct Queue<T> {
    messages: VecDeque<T>,
    receiver: Option<Waker>,
    senders: usize,
}

pub(crate) struct Sender<T>(Arc<Shared<T>>);
pub(crate) struct WeakSender<T>(Arc<Shared<T>>);
pub(crate) struct Receiver<T>(Arc<Shared<T>>);

impl Mpsc for Channel {
    type Sender<T: Send> = Sender<T>;
    type Receiver<T: Send> = Receiver<T>;
    type WeakSender<T: Send> = WeakSender<T>;

    fn buffer_size_range() -> std::ops::RangeInclusive<usize> {
        1..=Semaphore::MAX_PERMITS
    }

    fn channel<T: Send>(places: usize) -> (Sender<T>, Receiver<T>) {
        let queue = Mutex::new(Queue { messages: VecDeque::new(), receiver: None, senders: 1 });
        let shared = Arc::new(Shared { room: Semaphore::new(places), queue });
        (Sender(Arc::clone(&shared)), Receiver(shared))
    }
}

impl<T: Send> MpscSender<Channel, T> for Sender<T> {
    async fn send(&self, message: T) -> Result<(), SendError<T>> {
        let Shared { room, queue } = &*self.0;
        let place = match room.try_acquire() {
            Ok(place) => Ok(place),
            Err(_) => Box::pin(room.acquire()).await,
        };
        let mut queue = queue.lock();
        let Some(place) = place.ok().filter(|_| !room.is_closed()) else { return Err(SendError(message)) };
        place.forget();
        queue.messages.push_back(message);
        let receiver = queue.receiver.take();
        drop(queue);
        receiver.into_iter().for_each(Waker::wake);
        Ok(())
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(Arc::clone(&self.0))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.queue.lock().senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut queue = self.0.queue.lock();
        queue.senders -= 1;
        let receiver = if queue.senders == 0 { queue.receiver.take() } else { None };
        drop(queue);
        receiver.into_iter().for_each(Waker::wake);
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: Send> MpscWeakSender<Channel, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let mut queue = self.0.queue.lock();
        (queue.senders > 0).then(|| {
            queue.senders += 1;
            Sender(Arc::clone(&self.0))
        })
    }
}

impl<T> Receiver<T> {
    /// The next message. If there is none, `waker` is woken when that changes.
    fn take(&self, waker: Option<&Waker>) -> Result<T, TryRecvError> {
        let mut queue = self.0.queue.lock();
        let Some(message) = queue.messages.pop_front() else {
            if let Some(waker) = waker.filter(|new| !queue.receiver.as_ref().is_some_and(|old| old.will_wake(new))) {
                queue.receiver = Some(waker.clone());
            }
            return Err(if queue.senders == 0 { TryRecvError::Disconnected } else { TryRecvError::Empty });
        };
        if queue.messages.is_empty() {
            queue.messages.clear();
            queue.messages.shrink_to(KEPT_SLOTS_MAX);
        }
        drop(queue);
        self.0.room.add_permits(1);
        Ok(message)
    }
}

impl<T: Send> MpscReceiver<T> for Receiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + Send {
        poll_fn(|cx| match self.take(Some(cx.waker())) {
            Err(TryRecvError::Empty) => Poll::Pending,
            taken => Poll::Ready(taken.ok()),
        })
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.take(None)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.0.room.close();
        // Dropped without the lock, because a message may hold a sender.
        let unread = std::mem::take(&mut self.0.queue.lock().messages);
        drop(unread);
    }
}
