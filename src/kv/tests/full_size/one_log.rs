//! A long seeded log with everything that changes rows, and what a replica makes of it. This file uses only what release 0.5 has,
//! too: `digests-0.5.txt` is the result of [`trace`] in the source of that release.

use super::replica::{Dice, Replica, delete, delete_range, key, put, single};
use meridian_base::key::{Layout, Span, Tokens, position_of_token};
use meridian_kv::{Action, Change, Hold, Lifetime, Op, Restore};
use std::fmt::Write as _;

const KEYS: u64 = 60_000;
const ENTRIES: u64 = 600;
const WRITES_PER_ENTRY: u64 = 250;
/// Entries from one line of the trace to the next.
const ENTRIES_PER_LINE: u64 = 25;

fn any_write(dice: &mut Dice) -> Op {
    let row = dice.roll(KEYS);
    let lifetime = Lifetime { ms: dice.roll(9_000), lease: dice.roll(40).saturating_sub(37) };
    match dice.roll(1_000) {
        0..2 => put(row, 4_000 + dice.roll(60_000)),
        2..600 => put(row, dice.roll(300)),
        600..800 => single(row, Action::PutFor { value: vec![7; dice.roll(200) as usize].into(), lifetime }),
        800..840 => single(row, Action::Touch { lifetime }),
        840..880 => single(row, Action::Increment { delta: 3 }),
        _ => delete(row),
    }
}

/// The writes of an entry. Some entries begin or end a history, or delete a range.
fn writes(entry: u64, layout: Layout, dice: &mut Dice) -> Vec<Op> {
    let mut writes: Vec<Op> = (0..WRITES_PER_ENTRY).map(|_| any_write(dice)).collect();
    let first = dice.roll(KEYS);
    match entry % 200 {
        90 => writes.push(Op::Hold { id: 1, hold: Hold { window_ms: 500 } }),
        160 => writes.push(Op::Release { id: 1 }),
        70 if layout == Layout::Hashed => {
            let tokens = Some(Tokens { first: 1 << 60, last: 1 << 61 });
            writes.push(Op::DeleteRange { span: Span::all(), tokens, versioned: true });
        }
        _ if entry.is_multiple_of(37) => writes.insert(100, delete_range(first, first + dice.roll(KEYS / 4))),
        _ => {}
    }
    writes
}

/// Lines with rows, bytes and digest, and with a checksum of all replies, digests and snapshots so far.
pub(crate) fn trace(layout: Layout) -> String {
    let mut replica = Replica::new(layout);
    let mut dice = Dice(94);
    let mut seen = crc32fast::Hasher::new();
    let mut lines = String::new();
    let mut restore = Restore::new();
    for entry in 1..=ENTRIES {
        // After a long pause, more rows are due than one entry removes.
        replica.now_ms += if entry % 250 == 0 { 10_000 } else { 10 };
        let replies = replica.apply(writes(entry, layout, &mut dice));
        seen.update(format!("{replies:?}").as_bytes());
        seen.update(&replica.store.digest().to_le_bytes());
        if entry % 100 == 1 {
            replica.store.freeze_with_history();
        } else if let Some(chunk) = replica.store.freeze_next(128 << 10) {
            // Not the checksum at its end: a CRC over a frame with its own CRC is a constant.
            seen.update(&chunk[..chunk.len() - 4]);
            restore.feed(&chunk).expect("a sound snapshot");
        } else if entry % 100 == 99 {
            seen.update(&std::mem::take(&mut restore).finish().expect("a whole snapshot").digest().to_le_bytes());
        }
        if entry % 100 == 0 {
            let at = if layout == Layout::Hashed {
                position_of_token(dice.roll(1 << 30) << 34)
            } else {
                key(dice.roll(KEYS))
            };
            let child = replica.split(at);
            seen.update(&[replica.store.digest(), child.digest()].map(u64::to_le_bytes).concat());
            replica.change(Change::Absorb { state: child.export_with_history(u64::MAX) });
        }
        if entry % ENTRIES_PER_LINE == 0 {
            let store = &replica.store;
            let sums = format!("{} rows, {} bytes, digest {:016x}", store.rows(), store.bytes(), store.digest());
            writeln!(lines, "{layout:?} {entry}: {sums}, seen {:08x}", seen.clone().finalize()).expect("a string");
        }
    }
    lines
}
