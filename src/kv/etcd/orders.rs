//! The order in which transactions have changed their keys. The history has the changes of a revision in key order, and etcd
//! sends their events in the order of the operations.
//!
//! Only revisions whose two orders differ are noted. A transaction that puts `b` and then `a` has the ranks `[1, 0]`.

use crate::codec::{DecodeError, Reader, put_varint};
use std::collections::VecDeque;

/// For some revisions in ascending order: the rank of each change, in key order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Orders(VecDeque<(i64, Box<[u32]>)>);

impl Orders {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes the keys that the newest revision has changed, in the order of its operations.
    pub(crate) fn push(&mut self, revision: i64, keys: &[impl Ord]) {
        if !keys.is_sorted() {
            let mut ranks: Box<[u32]> = (0..keys.len() as u32).collect();
            ranks.sort_by_key(|rank| &keys[*rank as usize]);
            self.0.push_back((revision, ranks));
        }
    }

    /// Empty if the revision has changed its keys in key order.
    pub(crate) fn ranks(&self, revision: i64) -> &[u32] {
        self.0.binary_search_by_key(&revision, |(noted, _)| *noted).map_or(&[], |at| &self.0[at].1)
    }

    pub(crate) fn forget_before(&mut self, revision: i64) {
        self.0.drain(..self.0.partition_point(|(noted, _)| *noted < revision));
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (revision, ranks) in &self.0 {
            put_varint(&mut out, revision.cast_unsigned());
            put_varint(&mut out, ranks.len() as u64);
            ranks.iter().for_each(|rank| put_varint(&mut out, (*rank).into()));
        }
        out
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut orders = Self::default();
        while reader.left() > 0 {
            let revision = reader.varint()?.cast_signed();
            let ranks = (0..reader.count()?).map(|_| reader.varint().map(|rank| rank as u32));
            orders.0.push_back((revision, ranks.collect::<Result<_, _>>()?));
        }
        Ok(orders)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_revisions_out_of_key_order_are_stored() {
        let mut orders = Orders::default();
        orders.push(2, &["b", "a"]);
        orders.push(3, &["a", "b"]);
        orders.push(4, &["c", "a", "b"]);
        let bytes = orders.encode();
        assert_eq!(bytes, [2, 2, 1, 0, 4, 3, 1, 2, 0]);
        let mut read = Orders::decode(&mut Reader::new(&bytes)).unwrap();
        read.forget_before(4);
        assert_eq!([2, 3, 4].map(|revision| read.ranks(revision)), [&[][..], &[], &[1, 2, 0]]);
    }
}
