//! Makes the allocator return freed memory to the system, also while the node is idle.
//!
//! mimalloc has no thread of its own, and no safe function that asks for this. It does the work on two occasions:
//!
//! | what | when | see in its source |
//! |---|---|---|
//! | returns the pages that have been free for a second | a thread ends | `mi_theap_collect_ex` |
//! | frees a thread's pages that other threads have emptied | that thread has allocated 10,000 large blocks | `_mi_malloc_generic` |
//!
//! This module brings both about. With another allocator that does no harm. A page with one live block is never returned:
//! for those, the node copies its rows anew.

use meridian_env::{self as env, Clock as _};
use std::{cell::Cell, hint::black_box, thread, time::Duration};
use tokio::{runtime::Handle, task::spawn_blocking, time::sleep};

/// Pause between two threads that end.
const PURGE_EVERY: Duration = Duration::from_millis(500);
/// All threads collect after this many pauses, and when a load has ended. Busy threads collect by themselves.
const COLLECT_EVERY_PAUSES: u64 = 20;
/// A process that uses more CPU time than this in a pause is under load.
const LOAD_CPU: Duration = Duration::from_millis(25);
/// mimalloc's option `generic_collect`, and the 1,000 allocations in which it counts them.
const COLLECT_ALLOCATIONS: usize = 11_000;
/// Only blocks above 1 KiB are counted each time.
const BLOCK_BYTES: usize = 2_048;
/// Threads of the blocking pool that collect. The others end when they are idle.
const BLOCKING_THREADS: usize = 4;
/// A thread that has collected already waits this long, so that a sleeping one takes the next task.
const LEAVE_TO_OTHERS: Duration = Duration::from_micros(500);

/// Returns freed memory until the task is aborted. For a program whose allocator is mimalloc.
pub async fn return_freed_memory() {
    let clock = env::clock();
    let mut cpu = clock.cpu();
    let mut was_loaded = false;
    for pause in 1_u64.. {
        sleep(PURGE_EVERY).await;
        let before = std::mem::replace(&mut cpu, clock.cpu());
        let is_loaded = cpu.saturating_sub(before) > LOAD_CPU;
        if was_loaded && !is_loaded || pause.is_multiple_of(COLLECT_EVERY_PAUSES) {
            collect_everywhere(pause);
        }
        was_loaded = is_loaded;
        // The allocator only knows of a thread that has allocated. If none can be started now, the next attempt comes soon.
        let _detached = thread::Builder::new().name("purge".to_owned()).spawn(|| drop(black_box(Box::new(0_u64))));
    }
}

/// tokio cannot send a task to a certain thread. So there are more tasks than threads, and a later round reaches a thread that
/// this one misses.
fn collect_everywhere(round: u64) {
    for _ in 0..2 * Handle::current().metrics().num_workers() {
        env::spawn(async move { collect(round) });
    }
    for _ in 0..BLOCKING_THREADS {
        spawn_blocking(move || collect(round));
    }
}

/// Takes about 0.2 ms.
fn collect(round: u64) {
    thread_local!(static LAST_ROUND: Cell<u64> = const { Cell::new(0) });
    if LAST_ROUND.replace(round) == round {
        return thread::sleep(LEAVE_TO_OTHERS);
    }
    for _ in 0..COLLECT_ALLOCATIONS {
        black_box(Vec::<u8>::with_capacity(BLOCK_BYTES));
    }
}
