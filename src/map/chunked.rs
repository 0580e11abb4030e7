//! An ordered map whose copies share their entries.
//!
//! The entries lie in sorted chunks behind [`Arc`]. A copy takes one pointer per chunk, a change copies one chunk, and
//! [`ChunkedMap::changed_since`] skips the chunks that two copies share. So a change of the cluster map costs a node little,
//! however many partitions there are. (The library `imbl` could do this, but its licence would bind programs that link the
//! client.)
//!
//! Invariant: no chunk is empty, and each key is greater than all keys of the chunks before it.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    collections::BTreeMap,
    ops::Bound,
    sync::{Arc, OnceLock},
};

/// A chunk with more entries is split.
const CHUNK_MAX: usize = if cfg!(test) { 4 } else { 128 };

#[derive(Clone)]
struct Chunk<K, V> {
    keys: Vec<K>,
    values: Vec<V>,
}

/// The number of a chunk, and a place in it.
type Place = (usize, usize);

/// An ordered map that is cheap to copy.
#[derive(Clone)]
pub struct ChunkedMap<K, V> {
    chunks: Vec<Arc<Chunk<K, V>>>,
    len: usize,
    /// The result of [`Self::as_btree`]. Every change drops it.
    copy: OnceLock<Arc<BTreeMap<K, V>>>,
}

impl<K, V> Default for ChunkedMap<K, V> {
    fn default() -> Self {
        Self { chunks: Vec::new(), len: 0, copy: OnceLock::new() }
    }
}

impl<K: Ord + Clone, V: Clone> ChunkedMap<K, V> {
    /// The number of entries.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no entry.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The place after the entries whose keys are `before`. It lies in the chunk of the last such entry.
    fn place_after(&self, before: impl Fn(&K) -> bool) -> Place {
        let chunk = self.chunks.partition_point(|chunk| before(&chunk.keys[0])).saturating_sub(1);
        (chunk, self.chunks.get(chunk).map_or(0, |chunk| chunk.keys.partition_point(before)))
    }

    /// The place of a key; as an error, the place at which it would be inserted.
    fn find(&self, key: &K) -> Result<Place, Place> {
        match self.place_after(|other| other <= key) {
            (chunk, at) if at > 0 && self.chunks[chunk].keys[at - 1] == *key => Ok((chunk, at - 1)),
            place => Err(place),
        }
    }

    /// The value of a key.
    #[must_use]
    pub fn get(&self, key: &K) -> Option<&V> {
        self.find(key).ok().map(|(chunk, at)| &self.chunks[chunk].values[at])
    }

    /// The value of a key, to change it.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.copy.take();
        self.find(key).ok().map(|(chunk, at)| &mut Arc::make_mut(&mut self.chunks[chunk]).values[at])
    }

    /// The same entries in a map of the standard library. The first call after a change copies them all.
    pub(super) fn as_btree(&self) -> &BTreeMap<K, V> {
        self.copy.get_or_init(|| Arc::new(self.iter().map(|(key, value)| (key.clone(), value.clone())).collect()))
    }

    /// The last entry whose key is not greater than `key`.
    pub fn last_up_to<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let (chunk, after) = self.place_after(|other| other.borrow() <= key);
        after.checked_sub(1).map(|at| (&self.chunks[chunk].keys[at], &self.chunks[chunk].values[at]))
    }

    /// Adds or replaces an entry.
    pub fn insert(&mut self, key: K, value: V) {
        self.copy.take();
        let (number, at) = match self.find(&key) {
            Ok((chunk, at)) => return Arc::make_mut(&mut self.chunks[chunk]).values[at] = value,
            Err(place) => place,
        };
        self.len += 1;
        let is_last = number + 1 >= self.chunks.len();
        // Keys that come in order fill each chunk.
        let Some(chunk) = self.chunks.get_mut(number).filter(|_| !is_last || at < CHUNK_MAX) else {
            return self.chunks.push(Arc::new(Chunk { keys: vec![key], values: vec![value] }));
        };
        let chunk = Arc::make_mut(chunk);
        chunk.keys.insert(at, key);
        chunk.values.insert(at, value);
        if chunk.keys.len() > CHUNK_MAX {
            let right =
                Chunk { keys: chunk.keys.split_off(CHUNK_MAX / 2), values: chunk.values.split_off(CHUNK_MAX / 2) };
            self.chunks.insert(number + 1, Arc::new(right));
        }
    }

    /// Removes an entry, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.copy.take();
        let (number, at) = self.find(key).ok()?;
        self.len -= 1;
        let chunk = Arc::make_mut(&mut self.chunks[number]);
        chunk.keys.remove(at);
        let value = chunk.values.remove(at);
        if chunk.keys.is_empty() {
            self.chunks.remove(number);
        }
        Some(value)
    }

    /// The entries from the key `first` on, up to `end`, in order.
    pub fn range<'a, Q: Ord + ?Sized>(
        &'a self,
        first: &Q,
        end: Bound<&Q>,
    ) -> impl DoubleEndedIterator<Item = (&'a K, &'a V)> + use<'a, K, V, Q>
    where
        K: Borrow<Q>,
    {
        let from = self.place_after(|key| key.borrow() < first);
        let to = self.place_after(|key| match end {
            Bound::Included(last) => key.borrow() <= last,
            Bound::Excluded(end) => key.borrow() < end,
            Bound::Unbounded => true,
        });
        let to = to.max(from);
        self.chunks.iter().enumerate().take(to.0 + 1).skip(from.0).flat_map(move |(number, chunk)| {
            let start = if number == from.0 { from.1 } else { 0 };
            let end = if number == to.0 { to.1 } else { chunk.keys.len() };
            chunk.keys[start..end].iter().zip(&chunk.values[start..end])
        })
    }

    /// All entries, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
        self.chunks.iter().flat_map(|chunk| chunk.keys.iter().zip(&chunk.values))
    }

    /// All keys, in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + Clone {
        self.chunks.iter().flat_map(|chunk| &chunk.keys)
    }

    /// All values, in the order of their keys.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.chunks.iter().flat_map(|chunk| &chunk.values)
    }

    /// The keys that were added, removed or given another value since this map was `old`, in order. This is quick if one
    /// map was made from a copy of the other.
    #[must_use]
    pub fn changed_since(&self, old: &Self) -> Vec<K>
    where
        V: PartialEq,
    {
        let step = |map: &Self, (chunk, at): Place| {
            if at + 1 < map.chunks[chunk].keys.len() { (chunk, at + 1) } else { (chunk + 1, 0) }
        };
        let (mut here, mut there, mut changed) = ((0, 0), (0, 0), Vec::new());
        loop {
            let (new_chunk, old_chunk) = (self.chunks.get(here.0), old.chunks.get(there.0));
            let order = match (new_chunk, old_chunk) {
                (None, None) => return changed,
                (Some(a), Some(b)) if Arc::ptr_eq(a, b) && here.1 == there.1 => {
                    (here, there) = ((here.0 + 1, 0), (there.0 + 1, 0));
                    continue;
                }
                (Some(a), Some(b)) => a.keys[here.1].cmp(&b.keys[there.1]),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
            };
            if order.is_gt() {
                changed.push(old.chunks[there.0].keys[there.1].clone());
            } else if order.is_lt() || self.chunks[here.0].values[here.1] != old.chunks[there.0].values[there.1] {
                changed.push(self.chunks[here.0].keys[here.1].clone());
            }
            here = if order.is_le() { step(self, here) } else { here };
            there = if order.is_ge() { step(old, there) } else { there };
        }
    }
}

impl<K: Ord + Clone, V: Clone> std::ops::Index<&K> for ChunkedMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key is in the map")
    }
}

impl<K: Ord + Clone, V: Clone + PartialEq> PartialEq for ChunkedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.changed_since(other).is_empty()
    }
}

impl<K: Ord + Clone, V: Clone + Eq> Eq for ChunkedMap<K, V> {}

impl<K: Ord + Clone + std::fmt::Debug, V: Clone + std::fmt::Debug> std::fmt::Debug for ChunkedMap<K, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    proptest! {
        #[test]
        fn it_behaves_as_a_btree_and_leaves_its_copies_alone(rounds in vec(vec((0_u8..60, 0_u8..4), 0..30), 1..8)) {
            let (mut map, mut model) = (ChunkedMap::default(), BTreeMap::new());
            for changes in rounds {
                let (old, old_model) = (map.clone(), model.clone());
                for (key, value) in changes {
                    if value == 0 {
                        prop_assert_eq!(map.remove(&key), model.remove(&key));
                    } else {
                        map.insert(key, value);
                        model.insert(key, value);
                    }
                }
                prop_assert!(map.iter().eq(&model) && old.iter().eq(&old_model) && map.len() == model.len());
                prop_assert_eq!(map.as_btree(), &model);
                let changed: Vec<u8> = (0..60).filter(|key| model.get(key) != old_model.get(key)).collect();
                prop_assert_eq!(map.changed_since(&old), changed);
                for key in 0..60 {
                    prop_assert_eq!(map.get(&key), model.get(&key));
                    prop_assert_eq!(map.last_up_to(&key), model.range(..=key).next_back());
                    prop_assert!(map.range(&key, Bound::Excluded(&(key + 9))).rev().eq(model.range(key..key + 9).rev()));
                    prop_assert!(map.range(&key, Bound::Unbounded).eq(model.range(key..)));
                    prop_assert_eq!(map.range(&(key + 1), Bound::Included(&key)).count(), 0);
                }
            }
        }
    }

    #[test]
    fn a_change_copies_one_chunk() {
        let mut map = ChunkedMap::default();
        (0..1_000).for_each(|key| map.insert(key, 0));
        let old = map.clone();
        map.insert(500, 1);
        assert_eq!(map.chunks.iter().zip(&old.chunks).filter(|(a, b)| !Arc::ptr_eq(a, b)).count(), 1);
    }
}
