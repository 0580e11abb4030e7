//! Finds rows that have changed in memory without a write.

use super::Store;
use crate::table::Scrubbed;

impl Store {
    /// Compares up to 2 MiB of rows from key `from` on with their sums.
    #[must_use]
    pub fn scrub(&self, from: &[u8]) -> Scrubbed {
        self.state.table.scrub(from)
    }

    /// The sum of [`Scrubbed::weight`] over all rows.
    #[must_use]
    pub fn scrub_weight(&self) -> u64 {
        self.state.table.weight()
    }

    /// Whether the rows of a snapshot have not added up to their digest. This is known before its last chunk. Such a snapshot
    /// cannot be restored, so it must not replace another.
    #[must_use]
    pub const fn has_bad_rows(&self) -> bool {
        self.state.table.has_bad_rows()
    }

    /// For tests: flips a bit of a value, as bad memory does. If it `is_in_sums`, the digest follows, as after a bug in applying.
    /// Returns whether there is such a value.
    pub fn flip_bit(&mut self, key: &[u8], is_in_sums: bool) -> bool {
        self.state.table.flip_bit(key, is_in_sums)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Expiry, SessionLimits, StoreConfig};
    use meridian_base::key::{Layout, Span};

    fn store() -> Store {
        let mut store =
            Store::new(StoreConfig { layout: Layout::Ordered, span: Span::all(), limits: SessionLimits::default() });
        for key in 0..200_u8 {
            store.state.table.put(&[key], b"value", 1, Expiry::NEVER);
        }
        store
    }

    fn bad_blocks(store: &Store) -> usize {
        let steps = std::iter::successors(Some(store.scrub(b"")), |step| Some(store.scrub(step.next.as_ref()?)));
        assert_eq!(steps.clone().map(|step| step.weight).sum::<u64>(), store.scrub_weight());
        steps.filter(|step| !step.is_sound).count()
    }

    #[test]
    fn a_flipped_bit_is_found_in_any_row_also_after_an_overwrite() {
        assert_eq!(bad_blocks(&store()), 0);
        for key in 0..200_u8 {
            let mut store = store();
            assert!(store.flip_bit(&[key], false));
            assert_eq!(bad_blocks(&store), 1);
            store.state.table.put(&[key], b"other", 2, Expiry::NEVER);
            assert_eq!(bad_blocks(&store), 1);
        }
    }

    #[test]
    fn a_split_hides_no_flipped_bit() {
        for (layout, is_sorted) in [(Layout::Ordered, false), (Layout::Hashed, false), (Layout::Hashed, true)] {
            let at = [100; 8];
            for key in 0..200_u8 {
                let mut halves = [store(), store()];
                halves[0].flip_bit(&[key], false);
                let mut next = is_sorted.then(bytes::Bytes::new);
                while let Some(from) = next {
                    next = halves[0].state.table.sort_for_split(&at, &from).map(bytes::Bytes::copy_from_slice);
                }

                halves[1].state.table = halves[0].state.table.split_off(&at, layout);
                let holder = halves.iter().find(|half| half.state.table.get(&[key]).is_some()).unwrap();
                assert!(bad_blocks(holder) > 0, "{layout:?}, {is_sorted}, {key}");
            }
        }
    }

    #[test]
    fn a_split_hides_no_flipped_bit_in_a_row_that_is_newer_than_the_sorting() {
        let at = [100; 8];
        for key in 0..200_u8 {
            let mut halves = [store(), store()];
            let mut next = Some(bytes::Bytes::new());
            while let Some(from) = next {
                next = halves[0].state.table.sort_for_split(&at, &from).map(bytes::Bytes::copy_from_slice);
            }
            halves[0].state.table.put(&[key, 1], b"value", 2, Expiry::NEVER);
            halves[0].flip_bit(&[key, 1], false);

            halves[1].state.table = halves[0].state.table.split_off(&at, Layout::Hashed);
            for half in &halves {
                assert_eq!(bad_blocks(half) > 0, half.state.table.get(&[key, 1]).is_some(), "{key}");
            }
        }
    }

    #[test]
    fn a_snapshot_notices_a_flipped_bit_before_its_end() {
        for is_flipped in [false, true] {
            let mut store = store();
            store.freeze();
            store.state.table.put(&[9], b"later", 2, Expiry::NEVER);
            if is_flipped {
                store.flip_bit(&[199], false);
            }
            let mut is_noticed = false;
            while store.freeze_next(100).is_some() {
                is_noticed = store.has_bad_rows();
            }
            assert_eq!(is_noticed, is_flipped);
        }
    }
}
