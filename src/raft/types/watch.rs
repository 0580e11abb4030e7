//! A watch channel that wakes its waiters in the order in which they began to wait.
//!
//! `tokio::sync::watch` wakes them in an order that depends on a thread's random numbers. A simulation cannot control
//! these from outside, so the same seed would not give the same run. In all other respects the channel works like
//! tokio's.
//!
//! Invariants:
//! * waiters are woken in the order in which they registered, after all locks are released;
//! * a receiver is told of each change once, and sees the latest value. Several changes in a row may count as one;
//! * when the last sender is dropped, a receiver first sees the last value, and then gets an error.

use openraft::async_runtime::watch as rt;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use std::{
    future::poll_fn,
    ops::Deref,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    task::{Poll, Waker},
};

/// Names the channel in openraft's runtime.
#[derive(Debug)]
pub struct OrderedWatch;

/// See [`Receiver::report_only`].
type Filter<T> = Mutex<Box<dyn FnMut(&T) -> bool + Send>>;

struct Shared<T> {
    filter: OnceLock<Filter<T>>,
    value: RwLock<T>,
    /// Changed under the write lock of `value`, so that a reader of both gets a matching pair.
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    next_receiver: AtomicU64,
    /// The receivers that wait, in the order in which they began.
    wakers: Mutex<Vec<(u64, Waker)>>,
}

impl<T> Shared<T> {
    fn wake_all(&self) {
        let wakers = std::mem::take(&mut *self.wakers.lock());
        for (_, waker) in wakers {
            waker.wake();
        }
    }

    fn receiver(self: &Arc<Self>, seen: u64) -> Receiver<T> {
        self.receivers.fetch_add(1, Ordering::AcqRel);
        let id = self.next_receiver.fetch_add(1, Ordering::Relaxed);
        Receiver { shared: Arc::clone(self), id, seen }
    }
}

/// Changes the value. Clones change the same value.
pub struct Sender<T>(Arc<Shared<T>>);

/// Sees the changes. A clone has seen the same changes as its original.
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    id: u64,
    seen: u64,
}

/// A read lock on the value. The sender waits for it, so keep it briefly, and never across an `await`.
pub struct Ref<'a, T>(RwLockReadGuard<'a, T>);

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// All senders were dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("nothing will change any more")]
pub struct Closed;

/// A channel with the value `init`, which counts as seen.
pub fn channel<T>(init: T) -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new(Shared {
        filter: OnceLock::new(),
        value: RwLock::new(init),
        version: AtomicU64::new(0),
        senders: AtomicUsize::new(1),
        receivers: AtomicUsize::new(0),
        next_receiver: AtomicU64::new(0),
        wakers: Mutex::default(),
    });
    let receiver = shared.receiver(0);
    (Sender(shared), receiver)
}

impl<T> Sender<T> {
    /// Sets the value.
    pub fn set(&self, value: T) {
        self.modify(|current| {
            *current = value;
            true
        });
    }

    /// Changes the value, and wakes the waiters if `modify` returns true. Returns whether it has woken them.
    pub fn modify(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let modified = {
            let mut value = self.0.value.write();
            let modified = modify(&mut value) && self.0.filter.get().is_none_or(|matters| matters.lock()(&value));
            if modified {
                self.0.version.fetch_add(1, Ordering::Release);
            }
            modified
        };
        if modified {
            self.0.wake_all();
        }
        modified
    }

    /// Locks the value for reading.
    #[must_use]
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.0.value.read())
    }

    /// A receiver that has seen the current value.
    #[must_use]
    pub fn subscribe(&self) -> Receiver<T> {
        self.0.receiver(self.0.version.load(Ordering::Acquire))
    }

    /// Whether any receiver is left.
    pub(crate) fn has_receivers(&self) -> bool {
        self.0.receivers.load(Ordering::Acquire) > 0
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::AcqRel);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.wake_all();
        }
    }
}

impl<T> Receiver<T> {
    /// From now on, all receivers of the channel hear of a change only if `part` of the value has changed.
    pub(crate) fn report_only<P: PartialEq + Send + 'static>(&self, part: impl Fn(&T) -> P + Send + 'static) {
        let mut last = None;
        let matters = move |value: &T| last.replace(part(value)) != last;
        assert!(self.shared.filter.set(Mutex::new(Box::new(matters))).is_ok(), "a channel has one filter");
    }

    /// Waits for a change that was not seen yet, and marks it as seen.
    ///
    /// # Errors
    /// When there is none and all senders were dropped.
    pub async fn changed(&mut self) -> Result<(), Closed> {
        poll_fn(|cx| {
            // A sender takes this lock after each change, to wake the waiters. So no change is missed between this
            // check and the registration.
            let mut wakers = self.shared.wakers.lock();
            let version = self.shared.version.load(Ordering::Acquire);
            if version != self.seen {
                self.seen = version;
                return Poll::Ready(Ok(()));
            }
            if self.shared.senders.load(Ordering::Acquire) == 0 {
                return Poll::Ready(Err(Closed));
            }
            match wakers.iter_mut().find(|(id, _)| *id == self.id) {
                Some((_, waker)) => waker.clone_from(cx.waker()),
                None => wakers.push((self.id, cx.waker().clone())),
            }
            Poll::Pending
        })
        .await
    }

    /// Locks the value for reading, without marking it as seen.
    #[must_use]
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.shared.value.read())
    }

    /// Locks the value for reading, and marks it as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let value = self.shared.value.read();
        self.seen = self.shared.version.load(Ordering::Acquire);
        Ref(value)
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.shared.receiver(self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.wakers.lock().retain(|(id, _)| *id != self.id);
        self.shared.receivers.fetch_sub(1, Ordering::AcqRel);
    }
}

impl<T> std::fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sender").finish_non_exhaustive()
    }
}

impl<T> std::fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Receiver").field("id", &self.id).finish_non_exhaustive()
    }
}

impl rt::Watch for OrderedWatch {
    type Sender<T: Send + Sync> = Sender<T>;
    type Receiver<T: Send + Sync> = Receiver<T>;
    type Ref<'a, T: Send + 'a> = Ref<'a, T>;

    fn channel<T: Send + Sync>(init: T) -> (Sender<T>, Receiver<T>) {
        channel(init)
    }
}

impl<T: Send + Sync> rt::WatchSender<OrderedWatch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), rt::SendError<T>> {
        if self.0.receivers.load(Ordering::Acquire) == 0 {
            return Err(rt::SendError(value));
        }
        self.set(value);
        Ok(())
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        self.modify(modify)
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.borrow()
    }

    fn subscribe(&self) -> Receiver<T> {
        Self::subscribe(self)
    }
}

impl<T: Send + Sync> rt::WatchReceiver<OrderedWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), rt::RecvError> {
        Self::changed(self).await.map_err(|Closed| rt::RecvError(()))
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.borrow()
    }

    fn borrow_and_update(&mut self) -> Ref<'_, T> {
        Self::borrow_and_update(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_env as env;

    #[tokio::test]
    async fn waiters_wake_in_the_order_in_which_they_began_to_wait() {
        let (tx, rx) = channel(0);
        let order = Arc::new(Mutex::new(Vec::new()));
        let tasks: Vec<_> = (0..20)
            .map(|n| {
                let (mut rx, order) = (rx.clone(), Arc::clone(&order));
                env::spawn(async move {
                    rx.changed().await.unwrap();
                    order.lock().push(n);
                })
            })
            .collect();
        tokio::task::yield_now().await;
        tx.set(1);
        for task in tasks {
            task.await.unwrap();
        }
        assert_eq!(*order.lock(), (0..20).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn the_last_value_is_seen_before_the_error() {
        let (tx, mut rx) = channel(0);
        tx.set(1);
        tx.set(2);
        drop(tx);
        assert_eq!(rx.changed().await, Ok(()));
        assert_eq!(*rx.borrow(), 2);
        assert_eq!(rx.changed().await, Err(Closed));
    }

    #[tokio::test]
    async fn borrow_does_not_mark_a_value_as_seen() {
        let (tx, mut rx) = channel(0);
        tx.set(1);
        assert_eq!(*rx.borrow(), 1);
        assert_eq!(rx.changed().await, Ok(()), "a look alone does not count");
        tx.set(2);
        assert_eq!(*rx.borrow_and_update(), 2);
        drop(tx);
        assert_eq!(rx.changed().await, Err(Closed));
    }
}
