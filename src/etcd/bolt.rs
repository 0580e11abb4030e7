//! Writes a database of bbolt, the format of etcd's files, from its first byte to its last. Libraries for it need a file to seek in.
//!
//! ```text
//! file:    two meta pages · the nodes of the buckets, children before their parents · unused pages · the root page
//! node:    page id u64 · kind u16 · elements u16 · further pages u32 · the elements · their keys and values
//! leaf:    flags u32 · distance to the key u32 · key bytes u32 · value bytes u32
//! branch:  distance to the key u32 · key bytes u32 · page id of the child u64
//! ```
//!
//! The meta pages come first and name the root, so the length of the file is an upper bound that is fixed at the start. The file has
//! no list of free pages, as those of etcd: bbolt finds them itself. Numbers are little-endian.

use bytes::BufMut as _;
use meridian_base::invariant;
use std::collections::BTreeMap;

pub(crate) const PAGE_BYTES: usize = 4_096;
/// A node ends when it has this many bytes. Less than a page is lost to each. bbolt splits a node when it first changes it.
const NODE_BYTES: usize = 128 << 10;
const HEAD_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
/// Longest key of a record: a common name.
const RECORD_KEY_BYTES_MAX: usize = 256;

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
/// The flag of a leaf's element whose value is a bucket.
const BUCKET: u32 = 1;

const MAGIC: u32 = 0xED0C_DAED;
const FORMAT: u32 = 2;
const NO_FREELIST: u64 = u64::MAX;

/// The most pages of a bucket whose keys and values have these bytes together.
pub(crate) const fn pages_of_bucket(records: u64, bytes: u64) -> u64 {
    let bytes = bytes + records * ELEMENT_BYTES as u64;
    let nodes = bytes / NODE_BYTES as u64 + 1;
    let pages = (bytes + nodes * HEAD_BYTES as u64) / PAGE_BYTES as u64 + nodes;
    if nodes == 1 { pages } else { pages + pages_of_bucket(nodes, nodes * RECORD_KEY_BYTES_MAX as u64) }
}

#[derive(Debug)]
struct Element {
    key_bytes: usize,
    value_bytes: usize,
    /// In a branch: the page of the child.
    child: u64,
}

/// A file that is being written.
#[derive(Debug, Default)]
pub(crate) struct BoltWriter {
    /// Written, and not yet taken.
    pub(crate) output: Vec<u8>,
    next_page: u64,
    root_page: u64,
    /// The node that is being filled.
    elements: Vec<Element>,
    content: Vec<u8>,
    last_key: Vec<u8>,
    /// The first keys and the pages of the nodes that have no parent yet.
    children: Vec<(Vec<u8>, u64)>,
    /// The root page of each complete bucket.
    buckets: BTreeMap<&'static str, u64>,
}

impl BoltWriter {
    /// Begins a file whose buckets have at most this many pages.
    pub(crate) fn new(bucket_pages: u64) -> Self {
        let mut file = Self { root_page: 2 + bucket_pages, ..Self::default() };
        for transaction in 0..2 {
            let mut meta = Vec::new();
            for number in [MAGIC, FORMAT, PAGE_BYTES as u32, 0] {
                meta.put_u32_le(number);
            }
            for number in [file.root_page, 0, NO_FREELIST, file.root_page + 1, transaction] {
                meta.put_u64_le(number);
            }
            meta.put_u64_le(fnv1a(&meta));
            file.content = meta;
            file.write_node(META, 0);
        }
        file
    }

    /// The bytes that follow the output.
    pub(crate) const fn bytes_left(&self) -> u64 {
        (self.root_page + 1 - self.next_page) * PAGE_BYTES as u64
    }

    /// Adds a record to the current bucket. `value` appends its value.
    pub(crate) fn put(&mut self, key: &[u8], value: impl FnOnce(&mut Vec<u8>)) {
        invariant!(*self.last_key < *key && key.len() <= RECORD_KEY_BYTES_MAX, "records have short keys that ascend");
        key.clone_into(&mut self.last_key);
        if self.is_node_full() {
            self.end_node(LEAF);
        }

        self.content.extend_from_slice(key);
        let start = self.content.len();
        value(&mut self.content);
        self.elements.push(Element { key_bytes: key.len(), value_bytes: self.content.len() - start, child: 0 });
    }

    /// Makes a bucket of the records since the last one.
    pub(crate) fn end_bucket(&mut self, name: &'static str) {
        self.end_node(LEAF);
        while self.children.len() > 1 {
            let children = std::mem::take(&mut self.children);
            for (index, (key, child)) in children.iter().enumerate() {
                // bbolt needs two children in each branch.
                if self.is_node_full() && index + 1 < children.len() {
                    self.end_node(BRANCH);
                }
                self.content.extend_from_slice(key);
                self.elements.push(Element { key_bytes: key.len(), value_bytes: 0, child: *child });
            }
            self.end_node(BRANCH);
        }

        self.buckets.extend(self.children.pop().map(|(_, page)| (name, page)));
        self.last_key.clear();
    }

    /// After the last bucket: writes some of the unused pages, or the root page, which ends the file.
    pub(crate) fn write_rest(&mut self) {
        invariant!(self.next_page <= self.root_page, "the buckets fit into their pages");
        let unused = (self.root_page - self.next_page).min((NODE_BYTES / PAGE_BYTES) as u64);
        self.output.put_bytes(0, unused as usize * PAGE_BYTES);
        self.next_page += unused;
        if self.next_page < self.root_page {
            return;
        }

        for (name, page) in std::mem::take(&mut self.buckets) {
            // The second number is the bucket's sequence.
            self.put(name.as_bytes(), |value| value.extend([page, 0].map(u64::to_le_bytes).as_flattened()));
        }
        self.write_node(LEAF, BUCKET);
    }

    const fn is_node_full(&self) -> bool {
        self.elements.len() * ELEMENT_BYTES + self.content.len() >= NODE_BYTES
    }

    fn end_node(&mut self, kind: u16) {
        let first_key = &self.content[..self.elements.first().map_or(0, |first| first.key_bytes)];
        self.children.push((first_key.to_vec(), self.next_page));
        self.write_node(kind, 0);
    }

    fn write_node(&mut self, kind: u16, element_flags: u32) {
        let mut distance = self.elements.len() * ELEMENT_BYTES;
        let bytes = HEAD_BYTES + distance + self.content.len();
        let pages = bytes.div_ceil(PAGE_BYTES);
        let out = &mut self.output;
        out.reserve(pages * PAGE_BYTES);
        out.put_u64_le(self.next_page);
        out.put_u16_le(kind);
        out.put_u16_le(self.elements.len() as u16);
        out.put_u32_le(pages as u32 - 1);

        for Element { key_bytes, value_bytes, child } in self.elements.drain(..) {
            if kind == LEAF {
                out.put_u32_le(element_flags);
            }
            out.put_u32_le(distance as u32);
            out.put_u32_le(key_bytes as u32);
            if kind == LEAF {
                out.put_u32_le(value_bytes as u32)
            } else {
                out.put_u64_le(child)
            }
            distance = distance + key_bytes + value_bytes - ELEMENT_BYTES;
        }

        out.append(&mut self.content);
        out.put_bytes(0, pages * PAGE_BYTES - bytes);
        self.next_page += pages as u64;
    }
}

/// The checksum of a meta page.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01B3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_the_length_that_it_announces() {
        // The last case has two levels of branches.
        for (records, value_bytes) in [(0, 0), (1, 0), (50_000, 1), (64, 3_824), (9, 130_801), (2_733, NODE_BYTES)] {
            let bytes = records * (RECORD_KEY_BYTES_MAX + value_bytes) as u64;
            let mut file = BoltWriter::new(pages_of_bucket(records, bytes));
            let announced = file.output.len() + file.bytes_left() as usize;

            let mut written = 0;
            for number in 0..records {
                file.put(format!("{number:0RECORD_KEY_BYTES_MAX$}").as_bytes(), |value| {
                    value.extend(vec![0; value_bytes])
                });
                written += std::mem::take(&mut file.output).len();
            }
            file.end_bucket("key");
            while file.bytes_left() > 0 {
                file.write_rest();
            }
            assert_eq!(written + file.output.len(), announced);
        }
    }
}
