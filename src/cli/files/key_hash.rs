//! A quick hash for the keys of a file. The standard one would take a large part of the CPU time of a load.
//!
//! It does not resist keys that were made to collide. Such a file would slow down its own load.

use std::hash::{BuildHasher, Hasher};

/// Hashes keys, in a `HashMap` or on their own.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KeyHasher(u64);

impl BuildHasher for KeyHasher {
    type Hasher = Self;

    fn build_hasher(&self) -> Self {
        *self
    }
}

impl Hasher for KeyHasher {
    fn write(&mut self, mut bytes: &[u8]) {
        while let [a, b, c, d, e, f, g, h, rest @ ..] = bytes {
            self.write_u64(u64::from_le_bytes([*a, *b, *c, *d, *e, *f, *g, *h]));
            bytes = rest;
        }
        // The leading 1 tells short ends with zeros apart.
        let mut last = 1;
        while let [byte, rest @ ..] = bytes {
            last = last << 8 | u64::from(*byte);
            bytes = rest;
        }
        self.write_u64(last);
    }

    /// One step of SplitMix64, in which each bit of the input changes half of all bits.
    fn write_u64(&mut self, word: u64) {
        let mixed = (self.0 ^ word).wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        self.0 = mixed ^ (mixed >> 31);
    }

    fn write_usize(&mut self, length: usize) {
        self.write_u64(length as u64);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn similar_keys_have_different_hashes() {
        let numbers = (0..20_000_u64).flat_map(|n| [format!("user/{n}").into_bytes(), n.to_be_bytes().to_vec()]);
        let keys: BTreeSet<Vec<u8>> = numbers.chain((0..40).map(|length| vec![0; length])).collect();
        let hashes: BTreeSet<u64> = keys.iter().map(|key| KeyHasher::default().hash_one(key)).collect();
        assert_eq!(hashes.len(), keys.len());
    }
}
