//! A sorted list of keys that is searched without reading most of them: the lower bounds of blocks, or of leaves.
//!
//! Keys in one list mostly share a prefix, so the list stores its length once and, for each key, the eight bytes after it
//! as a number (the *head*). For example, `user:0100`, `user:0200` and `user:0300` share the prefix `user:0`, and their
//! heads are made of `100`, `200` and `300`. A search compares heads, which lie side by side in memory, and reads a whole
//! key only where two heads are equal. Each key is an allocation of its own, so comparing whole keys would wait for memory
//! at each step.

/// Bytes that a key takes besides its own: pointer, length and head, and the allocator's rounding.
const KEY_OVERHEAD_BYTES: usize = 40;

/// Keys in strictly ascending order.
#[derive(Clone, Debug, Default)]
pub(super) struct SortedKeys {
    keys: Vec<Box<[u8]>>,
    /// For each key, its eight bytes after the shared prefix. `heads[0]` is never used and may have any value.
    heads: Vec<u64>,
    /// Length of a prefix that all keys except the first have in common. There may be a longer one.
    prefix_len: usize,
    /// Bytes of all keys.
    bytes: usize,
}

/// The eight bytes of `key` from `at` on, as a number that sorts as they do. Missing bytes count as zeros.
fn head(key: &[u8], at: usize) -> u64 {
    let rest = key.get(at..).unwrap_or_default();
    match (rest.first_chunk(), key.last_chunk()) {
        (Some(head), _) => u64::from_be_bytes(*head),
        // Reads the last eight bytes of the key at once and shifts out those before `at`. Assembling the number byte by
        // byte would be slower.
        (None, Some(last)) if !rest.is_empty() => u64::from_be_bytes(*last) << (u64::BITS as usize - 8 * rest.len()),
        _ => rest.iter().zip((0..8).rev()).map(|(byte, place)| u64::from(*byte) << (8 * place)).sum(),
    }
}

fn common_prefix_len(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

impl SortedKeys {
    pub(super) fn of_one(key: Box<[u8]>) -> Self {
        Self { bytes: key.len(), keys: vec![key], heads: vec![0], prefix_len: 0 }
    }

    pub(super) fn get(&self, at: usize) -> &[u8] {
        &self.keys[at]
    }

    /// Bytes of memory that the list holds.
    pub(super) fn held_bytes(&self) -> usize {
        self.bytes + self.keys.len() * KEY_OVERHEAD_BYTES
    }

    /// Index of the last key that is at most `key`; 0 if all keys are greater.
    pub(super) fn floor(&self, key: &[u8]) -> usize {
        let Some(second) = self.keys.get(1) else { return 0 };
        let prefix = &second[..self.prefix_len];
        if !key.starts_with(prefix) {
            return if key < prefix { 0 } else { self.keys.len() - 1 };
        }
        let head = head(key, self.prefix_len);
        let heads = &self.heads[1..];
        let less = heads.partition_point(|other| *other < head);
        if heads.get(less) != Some(&head) {
            return less;
        }
        let equal = heads[less..].partition_point(|other| *other == head);
        // The key at `less + 1` is the first whose head is not less.
        less + self.keys[less + 1..][..equal].partition_point(|other| **other <= *key)
    }

    pub(super) fn insert(&mut self, at: usize, key: Box<[u8]>) {
        self.bytes += key.len();
        self.keys.insert(at, key);
        self.heads.insert(at, 0);
        // An insertion at 0 makes the old first key the second, whose head is used.
        self.update_head(if at == 0 { 1 } else { at });
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.bytes -= self.keys.remove(at).len();
        self.heads.remove(at);
    }

    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let keys = self.keys.split_off(at);
        let mut right = Self { bytes: keys.iter().map(|key| key.len()).sum(), keys, ..Self::default() };
        self.bytes -= right.bytes;
        self.keys.shrink_to_fit();
        self.rebuild_heads();
        right.rebuild_heads();
        right
    }

    /// Adds keys that are greater than all of this list.
    pub(super) fn append(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.keys.extend(other.keys);
        self.rebuild_heads();
    }

    /// Replaces the first key by the empty one.
    pub(super) fn clear_first(&mut self) {
        self.bytes -= std::mem::take(&mut self.keys[0]).len();
    }

    /// Computes the head of the key at `at`, which is new in the list or has just become the second.
    fn update_head(&mut self, at: usize) {
        let Some(key) = self.keys.get(at) else { return };
        let other = if at == 1 { self.keys.get(2) } else { self.keys.get(1) };
        let prefix_len =
            other.map_or(key.len(), |other| common_prefix_len(&other[..self.prefix_len.min(other.len())], key));
        if other.is_some() && prefix_len == self.prefix_len {
            self.heads[at] = head(key, prefix_len);
        } else {
            self.rebuild_heads();
        }
    }

    fn rebuild_heads(&mut self) {
        // Keys are sorted: the prefix that the second and the last one share is shared by all between them.
        self.prefix_len = match (self.keys.get(1), self.keys.last()) {
            (Some(second), Some(last)) => common_prefix_len(second, last),
            _ => 0,
        };
        self.heads = self.keys.iter().map(|key| head(key, self.prefix_len)).collect();
    }
}

#[cfg(test)]
#[path = "tests/keys.rs"]
mod tests;
