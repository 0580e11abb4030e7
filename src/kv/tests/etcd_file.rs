//! Reads a snapshot file of etcd. The suites in `tests` share this.

use super::pb;
use bytes::Buf as _;
use prost::Message as _;
use std::collections::BTreeMap;

/// What an etcd has after it has restored a file.
#[derive(PartialEq, Debug)]
pub(crate) struct EtcdFile {
    pub(crate) revision: i64,
    /// In key order.
    pub(crate) keys: Vec<pb::KeyValue>,
    pub(crate) leases: Vec<i64>,
}

impl EtcdFile {
    pub(crate) fn read(file: &[u8]) -> Self {
        let buckets = BTreeMap::from_iter(records(file, &file[32..]));
        let bucket = |name: &str| records(file, buckets[name.as_bytes()]);
        let revision = { bucket("meta")[0].1 }.get_i64();
        assert_eq!({ bucket("key").last().unwrap().0 }.get_i64(), revision);

        let mut keys = Vec::new();
        for (mut position, record) in bucket("key").into_iter().filter(|(_, record)| !record.is_empty()) {
            keys.push(pb::KeyValue::decode(record).unwrap());
            assert_eq!(position.get_i64(), keys.last().unwrap().mod_revision);
        }
        keys.sort_by(|one, other| one.key.cmp(&other.key));
        Self { revision, keys, leases: bucket("lease").into_iter().map(|(mut id, _)| id.get_i64()).collect() }
    }
}

/// The keys and values below the page whose number `pointer` begins with.
fn records<'a>(file: &'a [u8], mut pointer: &[u8]) -> Vec<(&'a [u8], &'a [u8])> {
    let id = pointer.get_u64_le();
    let page = &file[id as usize * 4_096..];
    assert_eq!({ page }.get_u64_le(), id);

    let mut all = Vec::new();
    for index in 1..=usize::from((&page[10..]).get_u16_le()) {
        let element = &page[16 * index..];
        if page[8] == 1 {
            all.extend(records(file, &element[8..]));
        } else {
            let [distance, key, value] = [4, 8, 12].map(|at| (&element[at..]).get_u32_le() as usize);
            all.push(element[distance..][..key + value].split_at(key));
        }
    }
    assert!(all.is_sorted_by(|one, other| one.0 < other.0));
    all
}
