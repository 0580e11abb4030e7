//! A store with the index and the time of its log. This file uses only what release 0.5 has, too.

use bytes::Bytes;
use meridian_base::key::{Layout, PartitionId, ReplicaId, Span, version_at};
use meridian_kv::{
    Action, Change, Command, Condition, Entry, Item, Op, Reply, Reshape, SessionLimits, Split, Store, StoreConfig,
    Write,
};

/// Random numbers that are the same in each run.
pub(crate) struct Dice(pub(crate) u64);

impl Dice {
    pub(crate) fn roll(&mut self, below: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % below
    }

    /// The numbers below `count`, in random order.
    pub(crate) fn shuffled(&mut self, count: u64) -> Vec<u64> {
        let mut numbers: Vec<u64> = (0..count).collect();
        (1..count).for_each(|at| numbers.swap(at as usize, self.roll(at + 1) as usize));
        numbers
    }
}

/// A key of 16 bytes.
pub(crate) fn key(row: u64) -> Bytes {
    format!("user{row:012}").into()
}

pub(crate) fn single(row: u64, action: Action) -> Op {
    Op::Single(Item { key: key(row), condition: Condition::Any, action, return_previous: false })
}

pub(crate) fn put(row: u64, value_bytes: u64) -> Op {
    single(row, Action::Put { value: vec![row as u8; value_bytes as usize].into() })
}

pub(crate) fn delete(row: u64) -> Op {
    single(row, Action::Delete { must_exist: false })
}

pub(crate) fn delete_range(first: u64, after: u64) -> Op {
    Op::DeleteRange { span: Span::new(key(first), Some(key(after))), tokens: None, versioned: true }
}

pub(crate) struct Replica {
    pub(crate) store: Store,
    pub(crate) now_ms: u64,
}

impl Replica {
    pub(crate) fn new(layout: Layout) -> Self {
        let store = Store::new(StoreConfig { layout, span: Span::all(), limits: SessionLimits::default() });
        Self { store, now_ms: 1_700_000_000_000 }
    }

    /// Encodes, decodes and applies one entry.
    pub(crate) fn apply(&mut self, ops: impl IntoIterator<Item = Op>) -> Vec<Reply> {
        let writes = ops.into_iter().map(|op| Write { session: None, op }).collect();
        let bytes = Command { stamp: version_at(self.now_ms), writes }.encode();
        self.store.apply(self.store.applied() + 1, &Entry::decode(&bytes).expect("just encoded"))
    }

    /// Applies a write for each of these rows, a hundred in each entry.
    pub(crate) fn for_rows(&mut self, rows: impl IntoIterator<Item = u64>, write: impl Fn(u64) -> Op) {
        let mut writes = rows.into_iter().map(write).peekable();
        while writes.peek().is_some() {
            assert!(self.apply(writes.by_ref().take(100)).iter().all(|reply| reply.answer.is_ok()));
        }
    }

    pub(crate) fn change(&mut self, change: Change) -> Option<Store> {
        let reshape = Reshape { epoch: self.store.epoch(), term: 1, change };
        self.store.reshape(self.store.applied() + 1, 1, &reshape).map(|child| child.store)
    }

    /// Splits at a position, and returns the child.
    pub(crate) fn split(&mut self, at: Bytes) -> Store {
        let split = Split { at, child: PartitionId(2), members: Vec::new(), leader: ReplicaId(1), map_version: 1 };
        self.change(Change::Split(Box::new(split))).expect("a position in the partition")
    }
}
