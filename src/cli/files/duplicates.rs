//! Finds two different rows with one key, in a file of any size.
//!
//! The hashes of the latest rows stand in memory, so most duplicates are found at their line. Earlier ones move to a temporary
//! file in sorted runs, which are merged at the end: an external sort, with 24 bytes for each row.

use super::{key_hash::KeyHasher, records::Row};
use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashMap},
    fs::File,
    hash::BuildHasher as _,
    io::{self, Write as _},
    ops::Range,
    os::unix::fs::FileExt as _,
};

/// Rows in memory. They fill a hash table of 13 MB.
const RUN_ROWS: usize = 7 << 16;
/// Entries that are read or written at once.
const BLOCK_ENTRIES: usize = 1_024;
const ENTRY_BYTES: usize = 24;

/// The lines of two different rows with one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Clash {
    pub(crate) earlier: u64,
    pub(crate) later: u64,
}

/// What is remembered of a row. With 96 bits, no two keys of a real file have the same hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Entry {
    key: KeyHash,
    content: u32,
    line: u64,
}

type KeyHash = [u32; 3];

impl Entry {
    fn clash(self, other: Self) -> Option<Clash> {
        let clash = Clash { earlier: self.line.min(other.line), later: self.line.max(other.line) };
        (self.key == other.key && self.content != other.content).then_some(clash)
    }

    fn to_words(self) -> [u32; 6] {
        let [a, b, c] = self.key;
        [a, b, c, self.content, (self.line >> 32) as u32, self.line as u32]
    }

    fn of_bytes(bytes: &[u8; ENTRY_BYTES]) -> Self {
        let word = |at: usize| u32::from_le_bytes(bytes.as_chunks().0[at]);
        Self { key: [word(0), word(1), word(2)], content: word(3), line: u64::from(word(4)) << 32 | u64::from(word(5)) }
    }
}

/// The rows of a file so far.
#[derive(Debug)]
pub(crate) struct Duplicates {
    run_rows: usize,
    latest: HashMap<KeyHash, (u32, u64), KeyHasher>,
    file: Option<File>,
    /// The entries of each run in the file.
    runs: Vec<Range<usize>>,
}

impl Default for Duplicates {
    fn default() -> Self {
        Self { run_rows: RUN_ROWS, latest: HashMap::default(), file: None, runs: Vec::new() }
    }
}

impl Duplicates {
    /// Adds a row, and compares it with the latest ones.
    pub(crate) fn add(&mut self, row: &Row) -> io::Result<Option<Clash>> {
        let hasher = KeyHasher::default();
        let first = hasher.hash_one(&row.key);
        let key = [(first >> 32) as u32, first as u32, hasher.hash_one((1_u64, &row.key)) as u32];
        let entry = Entry { key, content: hasher.hash_one((&row.value, row.expires)) as u32, line: row.line };

        if self.latest.len() == self.run_rows {
            self.write_run()?;
        }
        let (content, line) = *self.latest.entry(key).or_insert((entry.content, entry.line));
        Ok(entry.clash(Entry { key, content, line }))
    }

    /// Compares all rows with each other.
    pub(crate) fn finish(mut self) -> io::Result<Option<Clash>> {
        if self.file.is_some() {
            self.write_run()?;
        }
        let Some(file) = self.file else { return Ok(None) };

        let mut runs: Vec<Run> = self.runs.into_iter().map(|unread| Run { unread, block: Vec::new() }).collect();
        let mut heads = BinaryHeap::new();
        for (at, run) in runs.iter_mut().enumerate() {
            heads.extend(run.next(&file)?.map(|entry| Reverse((entry, at))));
        }

        let mut previous: Option<Entry> = None;
        while let Some(Reverse((entry, at))) = heads.pop() {
            if let Some(clash) = previous.replace(entry).and_then(|previous| previous.clash(entry)) {
                return Ok(Some(clash));
            }
            heads.extend(runs[at].next(&file)?.map(|entry| Reverse((entry, at))));
        }
        Ok(None)
    }

    fn write_run(&mut self) -> io::Result<()> {
        let mut entries: Vec<_> =
            self.latest.drain().map(|(key, (content, line))| Entry { key, content, line }).collect();
        entries.sort_unstable_by_key(|entry| entry.key);

        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(tempfile::tempfile()?),
        };
        for block in entries.chunks(BLOCK_ENTRIES) {
            let words = block.iter().flat_map(|entry| entry.to_words());
            file.write_all(words.map(u32::to_le_bytes).collect::<Vec<_>>().as_flattened())?;
        }

        let start = self.runs.last().map_or(0, |run| run.end);
        self.runs.push(start..start + entries.len());
        Ok(())
    }
}

/// Reads one run of the temporary file.
struct Run {
    unread: Range<usize>,
    /// The next entries, the first one last.
    block: Vec<Entry>,
}

impl Run {
    fn next(&mut self, file: &File) -> io::Result<Option<Entry>> {
        if self.block.is_empty() {
            let count = self.unread.len().min(BLOCK_ENTRIES);
            let mut bytes = vec![[0; ENTRY_BYTES]; count];
            file.read_exact_at(bytes.as_flattened_mut(), (self.unread.start * ENTRY_BYTES) as u64)?;
            self.block.extend(bytes.iter().rev().map(Entry::of_bytes));
            self.unread.start += count;
        }
        Ok(self.block.pop())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The clash among 10,000 different rows and a last one.
    fn clash_with(key: &'static str, value: &'static str) -> Option<Clash> {
        let mut duplicates = Duplicates { run_rows: 3_000, ..Duplicates::default() };
        for line in 1..=10_000 {
            let row = Row { key: format!("k{line}").into(), value: "v".into(), line, ..Row::default() };
            assert_eq!(duplicates.add(&row).unwrap(), None);
        }
        let last = Row { key: key.into(), value: value.into(), line: 5 << 32, ..Row::default() };
        duplicates.add(&last).unwrap().or_else(|| duplicates.finish().unwrap())
    }

    #[test]
    fn different_rows_with_one_key_are_found_at_any_distance() {
        for (key, earlier) in [("k1", 1), ("k3000", 3_000), ("k8999", 8_999), ("k10000", 10_000)] {
            assert_eq!(clash_with(key, "other"), Some(Clash { earlier, later: 5 << 32 }));
            assert_eq!(clash_with(key, "v"), None, "the same row again loses nothing");
        }
        assert_eq!(clash_with("new", "other"), None);
    }
}
