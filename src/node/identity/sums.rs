//! `sums.json`: the checksums of small files whose formats have none. With it, a start notices damage from the time of the stop.
//!
//! No crash and no other release can make it wrong:
//! * its removal is durable before one of its files is replaced, and written again afterwards;
//! * it names the process that wrote it, and counts only if `start.json` says that no other has run since.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(super) const SUMS_FILE: &str = "sums.json";

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Sums {
    /// `None` until this process has saved its start.
    pub(super) process: Option<u64>,
    /// The length and the CRC-32 of each file.
    files: BTreeMap<String, (usize, u32)>,
}

impl Sums {
    /// The sums in a file that `process` has written. There are none if another process wrote it, or if it is damaged itself.
    pub(super) fn decode(bytes: &[u8], process: u64) -> Self {
        let stored = serde_json::from_slice::<(Self, u32)>(bytes).ok();
        let stored = stored.filter(|(sums, crc)| sums.process == Some(process) && sums.crc() == *crc);
        Self { process: None, files: stored.map(|(sums, _)| sums.files).unwrap_or_default() }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&(self, self.crc())).expect("sums are plain data")
    }

    fn crc(&self) -> u32 {
        crc32fast::hash(&serde_json::to_vec(self).expect("sums are plain data"))
    }

    pub(super) fn set(&mut self, name: &str, bytes: &[u8]) {
        self.files.insert(name.to_owned(), (bytes.len(), crc32fast::hash(bytes)));
    }

    pub(super) fn forget(&mut self, name: &str) {
        self.files.remove(name);
    }

    /// Whether bytes of a file have changed. A file of another length was replaced, which the other checks of a start judge.
    pub(super) fn is_damaged(&self, name: &str, bytes: &[u8]) -> bool {
        self.files.get(name).is_some_and(|(len, crc)| *len == bytes.len() && *crc != crc32fast::hash(bytes))
    }
}
