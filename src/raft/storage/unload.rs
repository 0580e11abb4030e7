//! Keeps a starting node from holding a long log and the rows of its replica at the same time.
//!
//! The engine reads all logs into memory. A replica frees its log when it has applied it, but its snapshot is in memory by then,
//! and a log can be as long as the snapshot. So the longest logs are dropped before any snapshot is read, and their replicas read
//! them from the disk again. Doing that for all logs would read each frame once for each group that has an entry in it.
//!
//! Invariant: only committed entries are dropped, because `log` can truncate only entries in memory.

use super::log::entry_size;
use crate::types::codec;
use meridian_log::Recovered;

/// A log is dropped if it has more than this part of the bytes of all logs.
const PART: u64 = 8;

/// Drops the committed entries of the longest logs from memory. Logs of up to `short_bytes` stay.
pub fn unload_long_logs<'a>(logs: impl Iterator<Item = &'a mut Recovered>, short_bytes: u64) {
    let logs: Vec<(u64, _)> =
        logs.map(|log| (log.entries.values().map(|entry| entry.len() as u64).sum(), log)).collect();
    let long_bytes = short_bytes.max(logs.iter().map(|(bytes, _)| bytes).sum::<u64>() / PART);
    for (_, log) in logs.into_iter().filter(|(bytes, _)| *bytes > long_bytes) {
        unload(log);
    }
}

/// Stops at damage, which is reported when the replica is opened.
fn unload(log: &mut Recovered) -> Option<()> {
    let committed = codec::decode_log_id(log.committed.as_ref()?).ok()?;
    // The hint counts only if its entry has survived.
    codec::decode_entry(log.entries.get(&committed.index)?).ok().filter(|entry| entry.log_id == committed)?;
    for index in *log.entries.keys().next()?..committed.index {
        let entry = codec::decode_entry(log.entries.get(&index)?).ok().filter(|entry| entry.log_id.index == index)?;
        log.unloaded.push((codec::encode_log_id(&entry.log_id), entry_size(&entry)));
        log.entries.remove(&index);
    }
    Some(())
}
