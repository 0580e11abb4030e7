//! Takes turns at packing pages: one page at a time for each thread, in memory that an earlier page has used.
//!
//! This is for the CPU's caches. Scans that waited for the same leadership check continue at the same moment. If all of
//! them packed their pages at once, the first page would have left the caches before it is sent, and each page would
//! need memory that is not in the caches yet. Small pages take no turn.
//!
//! While several scans wait for their turn, a new scan does not begin its leadership check yet ([`Pages::few_wait`]).
//! The scans that arrive in the meantime then share one check. This delays no page, because the new scan would have to
//! wait for its turn anyway.
//!
//! A stream reads pages ahead, and nothing polls those scans while its client does not read. Such a scan keeps its turn, or its
//! place in the queue. So no scan waits while the turns stand still: it then packs its page without one.

use bytes::BytesMut;
use parking_lot::Mutex;
use std::{
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    sync::{Notify, Semaphore, SemaphorePermit},
    time::timeout,
};

/// While at least this many scans wait for their turn, new scans wait before their leadership check. Those that have a
/// check already keep the threads busy until the next one is done.
const MANY: usize = 2;
/// The turns stand still if none has ended for this long. A page takes about a millisecond.
const STILL_AFTER: Duration = Duration::from_millis(5);

/// The turns, and the memory of pages that have been sent.
pub(crate) struct Pages {
    turns: Semaphore,
    /// Scans that wait for their turn.
    waiting: AtomicUsize,
    /// How many turns have ended.
    ended: AtomicUsize,
    few_wait: Notify,
    memory: Mutex<Vec<BytesMut>>,
}

impl Pages {
    /// One turn for each thread of the current runtime.
    pub(crate) fn new() -> Self {
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        Self {
            turns: Semaphore::new(threads),
            waiting: AtomicUsize::new(0),
            ended: AtomicUsize::new(0),
            few_wait: Notify::new(),
            memory: Mutex::default(),
        }
    }

    /// Waits until fewer than [`MANY`] scans wait for their turn. All scans that wait here continue together.
    pub(crate) async fn few_wait(&self) {
        let few_wait = self.few_wait.notified();
        if self.waiting.load(Relaxed) >= MANY {
            self.while_turns_end(few_wait).await;
        }
    }

    /// Waits for `future`. `None`: the turns stand still.
    async fn while_turns_end<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        loop {
            let ended = self.ended.load(Relaxed);
            match timeout(STILL_AFTER, &mut future).await {
                Ok(output) => return Some(output),
                Err(_late) if self.ended.load(Relaxed) == ended => return None,
                Err(_late) => {}
            }
        }
    }

    /// Waits until a page may be packed.
    pub(crate) async fn turn(&self) -> Turn<'_> {
        let waits = Waits::new(self);
        let permit = match self.turns.try_acquire() {
            Ok(permit) => Some(permit),
            Err(_taken) => self.while_turns_end(self.turns.acquire()).await.and_then(Result::ok),
        };
        drop(waits);
        // Lets the task that sends the previous page run first.
        tokio::task::yield_now().await;
        let memory = self.memory.lock().pop().unwrap_or_default();
        Turn { pages: self, memory, permit }
    }
}

/// Counts a scan as waiting until this is dropped: when its turn comes, or when its request is cancelled.
struct Waits<'a>(&'a Pages);

impl<'a> Waits<'a> {
    fn new(pages: &'a Pages) -> Self {
        pages.waiting.fetch_add(1, Relaxed);
        Self(pages)
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        if self.0.waiting.fetch_sub(1, Relaxed) == MANY {
            self.0.few_wait.notify_waiters();
        }
    }
}

/// The right to pack a page. Dropping it ends the turn.
pub(crate) struct Turn<'a> {
    pages: &'a Pages,
    /// Memory for the page. Parts that are split off return to it when the last reference to them is dropped.
    pub(crate) memory: BytesMut,
    /// `None`: the turns stood still.
    permit: Option<SemaphorePermit<'a>>,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.pages.ended.fetch_add(usize::from(self.permit.is_some()), Relaxed);
        self.pages.memory.lock().push(std::mem::take(&mut self.memory));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[tokio::test(start_paused = true)]
    async fn scans_that_arrive_while_several_wait_continue_together() {
        let pages = Pages::new();
        assert!(pages.few_wait().now_or_never().is_some());
        let first = pages.turn().await;
        let (mut second, mut third) = (pin!(pages.turn()), Box::pin(pages.turn()));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(pages.few_wait().now_or_never().is_some(), "one waits");
        assert!(third.as_mut().now_or_never().is_none());

        let (mut one, mut other) = (pin!(pages.few_wait()), pin!(pages.few_wait()));
        assert!(one.as_mut().now_or_never().is_none());
        assert!(other.as_mut().now_or_never().is_none());
        drop(first);
        let _second = second.await;
        assert!(one.now_or_never().is_some());
        assert!(other.now_or_never().is_some());

        drop(third);
        assert!(pages.few_wait().now_or_never().is_some(), "a cancelled scan does not count");
    }
}
