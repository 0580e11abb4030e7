//! Records and callbacks for the tests of all engines.

use super::{EntryBytes, EntrySource, LogEngine, OnDurable, Record, Recovered, ReplicaKey};
use bytes::Bytes;
use meridian_base::key::{PartitionId, ReplicaId};
use parking_lot::Mutex;
use proptest::prelude::*;
use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    sync::{Arc, mpsc},
};

pub(super) const A: ReplicaKey = (PartitionId(1), ReplicaId(1));
pub(super) const B: ReplicaKey = (PartitionId(1), ReplicaId(2));

/// An append of `count` entries from `first` on. The bytes of each are `e` and its index.
pub(super) fn append(first: u64, count: u64) -> Record {
    Record::Append {
        first,
        entries: (first..first + count).map(|n| EntryBytes { head: "e".into(), body: n.to_string().into() }).collect(),
    }
}

/// A callback for a record, and the place where it puts the result.
pub(super) fn outcome() -> (Arc<Mutex<Option<io::Result<()>>>>, OnDurable) {
    let result = Arc::new(Mutex::new(None));
    let slot = result.clone();
    (result, Box::new(move |outcome| *slot.lock() = Some(outcome)))
}

/// Reads entries, and waits for them.
pub(super) fn read(log: &dyn EntrySource, key: ReplicaKey, indexes: Range<u64>, bytes_max: usize) -> Vec<Bytes> {
    let (sender, receiver) = mpsc::sync_channel(1);
    let done = move |entries| drop(sender.send(entries));
    log.read(key.0, key.1, indexes, bytes_max, Box::new(done));
    receiver.recv().unwrap().unwrap()
}

/// All that a log has of a replica.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Content {
    pub(super) vote: Option<Bytes>,
    pub(super) committed: Option<Bytes>,
    pub(super) purged: Option<(u64, Bytes)>,
    pub(super) entries: BTreeMap<u64, Bytes>,
    pub(super) tombstone: bool,
}

pub(super) type Contents = BTreeMap<ReplicaKey, Content>;

/// Reads all entries of the replicas that were `found`.
pub(super) fn contents_of(log: &dyn EntrySource, found: BTreeMap<ReplicaKey, Recovered>) -> Contents {
    let content = |(key, found)| {
        let Recovered { vote, committed, purged, entries: mut indexes, sizes, tombstone } = found;
        let mut entries = BTreeMap::new();
        while !indexes.is_empty() {
            let piece = read(log, key, indexes.clone(), usize::MAX);
            assert!(!piece.is_empty(), "{key:?} lacks the first of {indexes:?}");
            entries.extend(piece.into_iter().map(|entry| (indexes.next().unwrap(), entry)));
        }
        assert_eq!(sizes.len(), entries.len());
        (key, Content { vote, committed, purged, entries, tombstone })
    };
    found.into_iter().map(content).collect()
}

/// All that a log has.
pub(super) fn contents(log: &dyn LogEngine) -> Contents {
    contents_of(log, log.recover().unwrap())
}

/// Records for two replicas. Most of them can follow those before them, and some must be refused.
pub(super) fn records() -> impl Strategy<Value = Vec<(ReplicaKey, Record)>> {
    let step = (any::<bool>(), 0_u8..12, 0_u64..6, 1_u64..5);
    proptest::collection::vec(step, 0..60).prop_map(|steps| {
        let mut ends = [0_u64; 2];
        let mut made = Vec::new();
        for (n, (which, what, back, count)) in steps.into_iter().enumerate() {
            let (end, key) = (&mut ends[usize::from(which)], if which { A } else { B });
            let record = match what {
                0..5 => {
                    *end += count;
                    append(*end - count, count)
                }
                5 | 6 => {
                    *end = end.saturating_sub(back);
                    Record::Truncate { from: *end }
                }
                7 => {
                    let upto = (*end + 2).saturating_sub(back);
                    *end = (*end).max(upto + 1);
                    Record::Purge { upto, marker: format!("m{upto}").into() }
                }
                8 => Record::Vote(format!("v{n}").into()),
                9 | 10 => Record::Committed(format!("c{n}").into()),
                _ if n % 7 == 0 => Record::Tombstone,
                _ => append(*end + back, count), // Mostly leaves a gap, which must be refused.
            };
            made.push((key, record));
        }
        made
    })
}
