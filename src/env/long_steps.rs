//! Counts the steps that have kept a worker thread or the lock of a partition for long, by their place in the code.
//!
//! The time is that of the wall, so a process that is short of CPU has long steps everywhere.

use crate::os;
use parking_lot::Mutex;
use std::{cell::Cell, collections::BTreeMap, panic::Location, time::Duration};

/// A step that takes more is long. The clock can be off by a tick of the kernel, which is 1 to 10 ms.
const SHORT_MAX: Duration = Duration::from_millis(10);

/// Where a task was spawned, or where long work began.
pub type CodePlace = &'static Location<'static>;

static COUNTS: Mutex<BTreeMap<CodePlace, u64>> = Mutex::new(BTreeMap::new());

thread_local! {
    /// When the running poll of this thread began, or when it last returned from [`crate::blocking`].
    static POLL_BEGAN: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The long steps of this process so far.
#[must_use]
pub fn counts() -> BTreeMap<CodePlace, u64> {
    COUNTS.lock().clone()
}

/// Runs work that others wait for, and counts it at the caller's place if it is long.
#[track_caller]
pub fn timed<T>(work: impl FnOnce() -> T) -> T {
    let began = os::coarse_time();
    let result = work();
    count_if_long(Location::caller(), began);
    result
}

/// Begins the step of a task. Tasks do not run inside each other, so a thread needs one time.
pub(crate) fn begin_poll() {
    POLL_BEGAN.set(os::coarse_time());
}

pub(crate) fn end_poll(place: CodePlace) {
    count_if_long(place, POLL_BEGAN.get());
}

fn count_if_long(place: CodePlace, began: Duration) {
    if os::coarse_time() > began + SHORT_MAX {
        *COUNTS.lock().entry(place).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Scope, blocking, spawn};

    fn hold_the_thread() {
        std::thread::sleep(3 * SHORT_MAX);
    }

    fn count_at(line: u32) -> u64 {
        let here = counts().into_iter().filter(|(place, _)| (place.file(), place.line()) == (file!(), line));
        here.map(|(_, count)| count).sum()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_task_that_holds_its_worker_is_counted_where_it_was_spawned() {
        let scope = Scope::random();
        let line = line!() + 1;
        let holding = scope.enter(|| spawn(async { hold_the_thread() }));
        holding.await.unwrap();
        assert_eq!(count_at(line), 1);

        let line = line!() + 1;
        timed(hold_the_thread);
        assert_eq!(count_at(line), 1);
    }

    #[test]
    fn work_on_a_thread_of_its_own_is_no_part_of_a_poll() {
        begin_poll();
        let began = POLL_BEGAN.get();
        blocking(hold_the_thread);
        assert!(POLL_BEGAN.get() > began + SHORT_MAX);
    }
}
