//! Measures large partitions with the program's allocator: the resident bytes of rows, and the longest work under their lock.
//!
//! `cargo bench-pure --bench resident`, on Linux. It prints what it measures, once. Each case runs in a process of its own, so that
//! it finds no memory that another one has freed.

#[path = "../../src/kv/tests/full_size/replica.rs"]
mod replica;

use meridian_base::key::{Layout, position_of_token};
use meridian_kv::{Action, Lifetime};
use replica::{Dice, Replica, delete, delete_range, key, put, single};
use std::process::Command;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Bytes of keys and values in a partition.
const PARTITION_BYTES: u64 = 1 << 30;
const KEY_BYTES: u64 = 16;

const CASES: [(&str, fn()); 9] = [
    ("116 bytes in order", || load_and_delete(100, false)),
    ("116 bytes at random", || load_and_delete(100, true)),
    ("216 bytes in order", || load_and_delete(200, false)),
    ("216 bytes at random", || load_and_delete(200, true)),
    ("20 KB at random", || load_and_delete(20_000, true)),
    ("values grow and shrink", grow_and_shrink),
    ("ordered split and range deletion", ordered_locks),
    ("hashed split", hashed_split),
    ("steady expiry", steady_expiry),
];

fn main() {
    if !cfg!(target_os = "linux") {
        return println!("resident bytes are measured only on Linux");
    }
    let wanted = std::env::args().nth(1).filter(|word| word != "--bench").unwrap_or_default();
    if let Some((_, case)) = CASES.iter().find(|(name, _)| *name == wanted) {
        println!("{wanted}");
        return case();
    }
    for (name, _) in CASES.iter().filter(|(name, _)| name.contains(&wanted)) {
        let status = Command::new(std::env::current_exe().expect("a path")).arg(name).status();
        assert!(status.expect("this program").success());
    }
}

/// The anonymous bytes of the process. Free pages do not count.
fn resident_bytes() -> u64 {
    mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_min_size, 64);
    mimalloc::collect(true);

    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("Linux 4.5");
    line.trim_end_matches("kB").trim().parse::<u64>().expect("a number") << 10
}

/// Prints the bytes of a row. `before` are the resident bytes without rows.
fn report(what: &str, replica: &Replica, before: u64) {
    let store = &replica.store;
    let all = [store.bytes(), store.held_bytes(), resident_bytes().saturating_sub(before)];
    let [size, held, resident] = all.map(|bytes| bytes / store.rows());
    println!("  {what:<28} key and value {size:>6}, held {held:>6}, resident {resident:>6}");
}

/// A node does this in the background.
fn repack(replica: &mut Replica) {
    let store = &mut replica.store;
    std::iter::successors(store.repack(&[], 0), |from| store.repack(from, 0)).count();
}

fn load_and_delete(value_bytes: u64, is_random: bool) {
    let count = PARTITION_BYTES / (KEY_BYTES + value_bytes);
    let order = if is_random { Dice(1).shuffled(count) } else { (0..count).collect() };
    let deleted = Dice(2).shuffled(count);
    let before = resident_bytes();
    let mut replica = Replica::new(Layout::Ordered);
    replica.for_rows(order.iter().copied(), |row| put(row, value_bytes));
    report("loaded", &replica, before);
    replica.for_rows(deleted.iter().copied().skip(deleted.len() / 10), delete);
    report("nine of ten deleted", &replica, before);
    repack(&mut replica);
    report("repacked", &replica, before);
}

fn grow_and_shrink() {
    let rows = Dice(3).shuffled(1_000_000);
    let before = resident_bytes();
    let mut replica = Replica::new(Layout::Ordered);
    replica.for_rows(rows.iter().copied(), |row| put(row, 200));
    for value_bytes in [280, 400, 600, 100] {
        replica.for_rows(rows.iter().copied().filter(|row| row % 10 != 0), |row| put(row, value_bytes));
        report(&format!("nine of ten values have {value_bytes}"), &replica, before);
    }
}

/// A full partition with rows of 216 bytes, and their number.
fn full(layout: Layout) -> (Replica, u64) {
    let count = PARTITION_BYTES / (KEY_BYTES + 200);
    let mut replica = Replica::new(layout);
    replica.for_rows(0..count, |row| put(row, 200));
    (replica, count)
}

#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
fn timed<T>(what: &str, times: u32, work: impl FnOnce() -> T) -> T {
    let began = std::time::Instant::now();
    let result = work();
    println!("  {what:<28} {:.1?}", began.elapsed() / times);
    result
}

fn ordered_locks() {
    let (mut replica, count) = full(Layout::Ordered);
    replica.store = timed("split", 1, || replica.split(key(5_000)));
    timed("deletion", 1, || replica.apply([delete_range(15_000, count - 15_000)]));
    timed("freeing, outside the lock", 1, || drop(replica.store.take_garbage()));
}

fn hashed_split() {
    let (mut replica, _) = full(Layout::Hashed);
    timed("split", 1, || replica.split(position_of_token(1 << 63)));
}

/// 300 puts a second, each with a TTL of up to a second.
fn steady_expiry() {
    const PUTS: u32 = 3_000;
    let (large, count) = full(Layout::Ordered);
    for (what, mut replica) in
        [("a put, empty partition", Replica::new(Layout::Ordered)), ("a put, full partition", large)]
    {
        let mut dice = Dice(4);
        timed(what, PUTS, || {
            for _ in 0..PUTS {
                replica.now_ms += 3;
                let lifetime = Lifetime { ms: 500 + dice.roll(500), lease: 0 };
                replica.apply([single(dice.roll(count), Action::PutFor { value: "12345678".into(), lifetime })]);
            }
        });
    }
}
