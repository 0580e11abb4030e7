//! Runs real servers and clients in virtual time, for tests.

use crate::{
    Clock, SystemClock,
    net::memory::{self, Network},
};
use std::{cell::Cell, marker::PhantomData, rc::Rc, sync::Arc, time::Duration};
use tokio::time::Instant;

thread_local! {
    static ORIGIN: Cell<Option<Origin>> = const { Cell::new(None) };
}

/// While this exists, the thread's [`clock`] follows tokio's, and its [connections](crate::net) are pipes in memory.
///
/// The thread must run a runtime with one thread and a paused clock. That clock advances only when all tasks wait, and stands
/// still during `spawn_blocking`. It does not wait for other threads, such as the writer of a log on disk.
#[derive(Debug)]
#[must_use = "virtual time ends when this is dropped"]
pub struct VirtualTime {
    network: Arc<Network>,
    stays_on_its_thread: PhantomData<Rc<()>>,
}

impl VirtualTime {
    /// Begins at the machine's time of day, with a network in which all ports are free.
    ///
    /// # Panics
    /// If the thread is in virtual time already.
    pub fn begin() -> Self {
        assert!(!Self::is_on(), "this thread is in virtual time already");
        let origin = Origin { instant: Instant::now(), wall_ms: SystemClock.wall_ms() };
        let network = Network::new();
        ORIGIN.set(Some(origin));
        memory::CURRENT.set(Some(Arc::clone(&network)));
        Self { network, stays_on_its_thread: PhantomData }
    }

    /// Whether this thread is in virtual time.
    #[must_use]
    pub fn is_on() -> bool {
        ORIGIN.get().is_some()
    }

    /// Sets the time that bytes need from now on, in each direction of each connection. It is 1 ms at first.
    pub fn set_delay(&self, delay: Duration) {
        *self.network.delay.lock() = delay;
    }
}

impl Drop for VirtualTime {
    fn drop(&mut self) {
        ORIGIN.set(None);
        memory::CURRENT.set(None);
    }
}

/// The machine's clocks, unless this thread is in [`VirtualTime`].
#[must_use]
pub fn clock() -> impl Clock {
    ThreadClock(ORIGIN.get())
}

/// The moment at which virtual time began.
#[derive(Clone, Copy)]
struct Origin {
    instant: Instant,
    wall_ms: u64,
}

struct ThreadClock(Option<Origin>);

impl Clock for ThreadClock {
    fn wall_ms(&self) -> u64 {
        self.0.map_or_else(|| SystemClock.wall_ms(), |origin| origin.wall_ms + self.elapsed().as_millis() as u64)
    }

    fn elapsed(&self) -> Duration {
        self.0.map_or_else(|| SystemClock.elapsed(), |origin| origin.instant.elapsed())
    }

    /// Work takes no virtual time.
    fn cpu(&self) -> Duration {
        self.0.map_or_else(|| SystemClock.cpu(), |_| Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_clock_follows_that_of_tokio_until_virtual_time_ends() {
        const DAY: Duration = Duration::from_secs(86_400);
        let time = VirtualTime::begin();
        let began_ms = clock().wall_ms();
        tokio::time::sleep(DAY).await;
        assert_eq!(clock().elapsed(), DAY);
        assert_eq!(clock().wall_ms() - began_ms, DAY.as_millis() as u64);
        drop(time);
        assert!(clock().wall_ms() < began_ms + DAY.as_millis() as u64);
    }
}
