//! Makes the allocator return freed memory to the system, also while the node is idle.
//!
//! mimalloc has no thread of its own, and does this work only while a thread allocates. A collection does two things:
//!
//! | what | for | see in its source |
//! |---|---|---|
//! | returns the pages that have been free for a second | the whole process | `_mi_arenas_collect` |
//! | frees the pages that other threads have emptied | the calling thread | `mi_theap_collect_ex` |
//!
//! A page with one live block is never returned: for those, the node copies its rows anew.

use meridian_env::{self as env, Clock as _};
use mimalloc::sys::{mi_option_arena_purge_min_size, mi_option_arena_purge_mult, mi_option_purge_delay};
use std::{cell::Cell, ffi::c_long, hint::black_box, io, thread, time::Duration};
use tokio::{
    runtime::{Handle, Runtime},
    task::spawn_blocking,
    time::sleep,
};

const DELAY_VARIABLE: &str = "MIMALLOC_PURGE_DELAY";
/// The size of the smallest page. By default, mimalloc returns only whole huge pages, which this program does not use.
const PURGED_KIB_MIN: c_long = 64;

const PAUSE: Duration = Duration::from_millis(500);
/// All threads collect after this many pauses, and when a load has ended. Busy threads collect by themselves.
const COLLECT_EVERY_PAUSES: u64 = 20;
/// A process that uses more CPU time than this in a pause is under load.
const LOAD_CPU: Duration = Duration::from_millis(25);
/// Threads of the blocking pool that collect. The others end when they are idle.
const BLOCKING_THREADS: usize = 4;
/// A thread that has collected already waits this long, so that a sleeping one takes the next task.
const LEAVE_TO_OTHERS: Duration = Duration::from_micros(500);

/// Returns freed memory within two seconds, until the process ends. The node's rules for memory count on that time.
pub(crate) fn return_freed_memory(runtime: &Runtime) -> io::Result<()> {
    // By default, mimalloc waits for four times its delay.
    mimalloc::option_set(mi_option_arena_purge_mult, 1);
    mimalloc::option_set(mi_option_arena_purge_min_size, PURGED_KIB_MIN);

    // Returning gigabytes would hold up a worker. Regular tasks for the blocking pool would keep its idle threads alive.
    thread::Builder::new().name("purge".to_owned()).spawn(purge_regularly)?;
    runtime.spawn(collect_after_loads());
    Ok(())
}

/// Removes the delay in a small container, unless the user has chosen one.
///
/// A crowd of clients frees tens of megabytes in a second, which is the whole reserve of such a node. Even 50 ms keep 30 MiB.
/// Without a delay, puts take about a tenth more CPU time, because their large buffers are returned each time.
pub(super) fn fit_to_container() {
    if std::env::var_os(DELAY_VARIABLE).is_none() && meridian_server::is_small_process() {
        mimalloc::option_set(mi_option_purge_delay, 0);
    }

    let delay_ms = mimalloc::option_get(mi_option_purge_delay);
    tracing::info!("the allocator returns freed memory after {delay_ms} ms");
}

fn purge_regularly() {
    // The allocator ignores a thread that has never allocated.
    drop(black_box(Box::new(0_u64)));
    loop {
        thread::sleep(PAUSE);
        mimalloc::collect(false);
    }
}

async fn collect_after_loads() {
    let clock = env::clock();
    let mut cpu = clock.cpu();
    let mut was_loaded = false;
    for pause in 1..=u64::MAX {
        sleep(PAUSE).await;
        let before = std::mem::replace(&mut cpu, clock.cpu());
        let is_loaded = cpu.saturating_sub(before) > LOAD_CPU;
        if was_loaded && !is_loaded || pause.is_multiple_of(COLLECT_EVERY_PAUSES) {
            collect_everywhere(pause);
        }
        was_loaded = is_loaded;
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

fn collect(round: u64) {
    thread_local!(static LAST_ROUND: Cell<u64> = const { Cell::new(0) });
    if LAST_ROUND.replace(round) == round {
        return thread::sleep(LEAVE_TO_OTHERS);
    }
    mimalloc::collect(false);
}
