//! Runs the callbacks of durable records on the runtime of their callers, as one task for each frame.
//!
//! Each callback wakes a task. From the writer's thread, that takes a lock of the runtime, and often a system call. With many
//! partitions, these would limit how many entries a node can write.
//!
//! Invariants:
//! * callbacks run in the order of their records, and one at a time;
//! * the writer never waits for the runtime, whose threads may be waiting for the writer.

use crate::{OnDurable, ReplicaKey, report};
use parking_lot::Mutex;
use std::{io, sync::Arc};
use tokio::runtime::Handle;

/// The writer runs up to this many callbacks itself. A task would cost as much, and would delay a lone write.
const DIRECT_MAX: usize = 2;
/// If this many callbacks wait, the runtime is blocked or has ended. The writer then runs them.
const WAITING_MAX: usize = if cfg!(test) { 100 } else { 1 << 16 };

/// The result of a record, and its receiver.
pub(super) struct Report {
    pub(super) key: ReplicaKey,
    pub(super) result: io::Result<()>,
    pub(super) done: Option<OnDurable>,
}

/// The results that have not reached their callbacks yet.
pub(super) struct Reports {
    runtime: Option<Handle>,
    waiting: Mutex<Vec<Report>>,
    /// Held while callbacks run, so that those of a later frame cannot overtake them.
    running: Mutex<()>,
}

impl Reports {
    /// Without a runtime, the writer runs all callbacks.
    pub(super) fn new(runtime: Option<Handle>) -> Arc<Self> {
        Arc::new(Self { runtime, waiting: Mutex::default(), running: Mutex::default() })
    }

    /// For the writer: runs the callbacks of a frame, now or soon.
    pub(super) fn deliver(self: &Arc<Self>, mut reports: Vec<Report>) {
        if reports.is_empty() {
            return;
        }
        let Some(runtime) = &self.runtime else { return run(reports) };

        let count = {
            let mut waiting = self.waiting.lock();
            waiting.append(&mut reports);
            waiting.len()
        };

        let is_for_writer = count <= DIRECT_MAX || count >= WAITING_MAX;
        if is_for_writer && let Some(_running) = self.running.try_lock() {
            return self.run_waiting();
        }

        let this = Arc::clone(self);
        runtime.spawn(async move {
            let _running = this.running.lock();
            this.run_waiting();
        });
    }

    fn run_waiting(&self) {
        let reports = std::mem::take(&mut *self.waiting.lock());
        run(reports);
    }
}

fn run(reports: Vec<Report>) {
    for Report { key, result, done } in reports {
        report(key, result, done);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;
    use tokio::runtime::Builder;

    type Seen = Arc<Mutex<Vec<usize>>>;

    fn frame(numbers: Range<usize>, seen: &Seen) -> Vec<Report> {
        let report = |number| {
            let seen = Arc::clone(seen);
            let done: OnDurable = Box::new(move |_| seen.lock().push(number));
            Report { key: ReplicaKey::default(), result: Ok(()), done: Some(done) }
        };
        numbers.map(report).collect()
    }

    #[test]
    fn the_runtime_runs_many_callbacks_and_a_later_lone_one_does_not_overtake_them() {
        let runtime = Builder::new_current_thread().build().unwrap();
        let reports = Reports::new(Some(runtime.handle().clone()));
        let seen = Seen::default();

        reports.deliver(frame(0..1, &seen));
        assert_eq!(*seen.lock(), [0], "a lone write waits for no task");

        reports.deliver(frame(1..9, &seen));
        reports.deliver(frame(9..10, &seen));
        assert_eq!(*seen.lock(), [0]);

        runtime.block_on(tokio::task::yield_now());
        assert_eq!(*seen.lock(), Vec::from_iter(0..10));
    }

    #[test]
    fn a_lone_callback_waits_for_those_that_are_running() {
        let runtime = Builder::new_current_thread().build().unwrap();
        let reports = Reports::new(Some(runtime.handle().clone()));
        let seen = Seen::default();

        let running = reports.running.lock();
        reports.deliver(frame(0..1, &seen));
        assert!(seen.lock().is_empty());
        drop(running);

        runtime.block_on(tokio::task::yield_now());
        assert_eq!(*seen.lock(), [0]);
    }

    #[test]
    fn callbacks_do_not_pile_up_behind_a_blocked_runtime() {
        let runtime = Builder::new_current_thread().build().unwrap();
        let reports = Reports::new(Some(runtime.handle().clone()));
        let seen = Seen::default();

        for first in (0..3 * WAITING_MAX).step_by(10) {
            reports.deliver(frame(first..first + 10, &seen));
            assert!(reports.waiting.lock().len() < WAITING_MAX);
        }
        assert_eq!(*seen.lock(), Vec::from_iter(0..3 * WAITING_MAX));
    }
}
