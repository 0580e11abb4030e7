//! Tests of the whole module through its public functions: a log that applies commands, compared with a simple model.

mod ceiling;
mod command;
mod etcd;
mod etcd_import;
mod expiry;
mod history;
mod items;
mod model;
mod parts;
mod past;
mod protocol;
mod scan;
mod session;
mod snapshot;
mod steps;
mod store;
mod transaction;

use super::*;
use bytes::Bytes;
use meridian_base::key::{Layout, Span, position_of_token, version_at};
use proptest::prelude::*;

/// Time at which the logs of the tests begin.
const START_MS: u64 = 1_700_000_000_000;

/// The entry as a replica reads it from its log.
fn entry(command: &Command) -> Entry {
    Entry::decode(&command.encode()).unwrap()
}

/// A store, and the index and time of its next entry.
struct Log {
    store: Store,
    index: u64,
    now_ms: u64,
}

impl Log {
    fn new(layout: Layout, span: Span) -> Self {
        Self::with_limits(layout, span, SessionLimits::default())
    }

    fn with_limits(layout: Layout, span: Span, limits: SessionLimits) -> Self {
        Self { store: Store::new(StoreConfig { layout, span, limits }), index: 0, now_ms: START_MS }
    }

    fn all() -> Self {
        Self::new(Layout::Ordered, Span::all())
    }

    /// Encodes, decodes and applies a command, as a replica does.
    fn command(&mut self, writes: Vec<Write>) -> Vec<Reply> {
        self.index += 1;
        let command = Command { stamp: version_at(self.now_ms), writes };
        let entry = entry(&command);
        assert_eq!(entry.command, command);
        self.store.apply(self.index, &entry)
    }

    fn write(&mut self, session: Option<WriteId>, op: Op) -> Reply {
        self.command(vec![Write { session, op }]).pop().unwrap()
    }

    fn op(&mut self, op: Op) -> Answer {
        self.write(None, op).answer
    }

    fn single(&mut self, item: Item) -> ItemResult {
        match self.op(Op::Single(item)) {
            Ok(Effect::Single(result)) => result,
            other => panic!("{other:?}"),
        }
    }

    fn value(&self, key: &'static str) -> Option<Bytes> {
        self.store.get(&Bytes::from(key)).unwrap().map(|row| row.value)
    }
}

fn item(key: impl Into<Bytes>, action: Action) -> Item {
    Item { key: key.into(), condition: Condition::Any, action, return_previous: false }
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Item {
    item(key, Action::Put { value: value.into() })
}

fn delete(key: impl Into<Bytes>) -> Item {
    item(key, Action::Delete { must_exist: false })
}

fn increment(key: impl Into<Bytes>, delta: i64) -> Item {
    item(key, Action::Increment { delta })
}

impl Item {
    fn when(self, condition: Condition) -> Self {
        Self { condition, ..self }
    }

    fn with_previous(self) -> Self {
        Self { return_previous: true, ..self }
    }
}

fn session(client: u128, sequence: u64) -> WriteId {
    WriteId { client, opened: version_at(START_MS), sequence, acknowledged_below: 1, is_part: false }
}

fn span(start: &'static str, end: Option<&'static str>) -> Span {
    Span::new(start.into(), end.map(Into::into))
}

/// All rows, in order.
fn rows(store: &Store) -> Vec<(Bytes, Row)> {
    let start = store.span().start.clone();
    let span = match store.layout() {
        Layout::Ordered => Span { start, end: store.span().end.clone() },
        Layout::Hashed => Span::all(),
    };
    scan(store, &everything(span)).unwrap().rows
}

/// A page and its rows.
#[derive(Debug)]
struct ScannedPage {
    page: Page,
    rows: Vec<(Bytes, Row)>,
}

fn scan(store: &Store, spec: &ScanSpec) -> Result<ScannedPage, NotOwned> {
    let mut rows = Vec::new();
    let page = store.scan(spec, |found| {
        let (key, row) = found.parts();
        rows.push((Bytes::copy_from_slice(key), row.to_row()));
    })?;
    let bytes: usize = rows.iter().map(|(key, row)| key.len() + row.value.len()).sum();
    assert!(spec.count_only || (page.count, page.bytes) == (rows.len() as u64, bytes as u64), "{page:?} {rows:?}");
    Ok(ScannedPage { page, rows })
}

fn everything(span: Span) -> ScanSpec {
    ScanSpec {
        span,
        tokens: None,
        reverse: false,
        rows_max: u64::MAX,
        bytes_max: u64::MAX,
        keys_only: false,
        count_only: false,
    }
}

/// All chunks of a snapshot that has begun.
fn chunks(store: &mut Store, bytes_max: usize) -> Vec<Bytes> {
    std::iter::from_fn(|| store.freeze_next(bytes_max)).collect()
}

fn restore(chunks: &[Bytes]) -> Result<Store, SnapshotError> {
    let mut restore = Restore::new();
    chunks.iter().try_for_each(|chunk| restore.feed(chunk))?;
    restore.finish()
}

/// Few and short keys, so that writes often meet the same row. Includes the empty key, prefixes and the largest byte.
fn any_key() -> impl Strategy<Value = Bytes> {
    let byte = prop::sample::select(vec![0u8, b'a', b'b', 0xFF]);
    prop::collection::vec(byte, 0..3).prop_map(Bytes::from)
}

fn any_value() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        4 => any::<i8>().prop_map(|n| Bytes::from(n.to_string())),
        1 => prop::collection::vec(any::<u8>(), 0..6).prop_map(Bytes::from),
        1 => Just(Bytes::from(i64::MAX.to_string())),
    ]
}

fn any_lifetime() -> impl Strategy<Value = Lifetime> {
    (0..20_u64, prop_oneof![2 => Just(0), 1 => 1..3_u64]).prop_map(|(ms, lease)| Lifetime { ms, lease })
}

fn any_item() -> impl Strategy<Value = Item> {
    let condition = prop_oneof![
        4 => Just(Condition::Any),
        1 => Just(Condition::Absent),
        1 => Just(Condition::Present),
        1 => (0..40u64).prop_map(|n| Condition::Version(version_at(START_MS) + n)),
        1 => any_value().prop_map(Condition::Value),
        1 => any_lifetime().prop_map(|Lifetime { ms, lease }| Condition::Ends(Expiry { at_ms: START_MS + ms, lease })),
    ];
    let action = prop_oneof![
        2 => (any_value(), any_lifetime()).prop_map(|(value, lifetime)| Action::PutFor { value, lifetime }),
        1 => any_lifetime().prop_map(|lifetime| Action::Touch { lifetime }),
        4 => any_value().prop_map(|value| Action::Put { value }),
        2 => any::<bool>().prop_map(|must_exist| Action::Delete { must_exist }),
        2 => any::<i8>().prop_map(|delta| Action::Increment { delta: delta.into() }),
        1 => any::<i64>().prop_map(|delta| Action::Increment { delta }),
        1 => (any::<i8>(), any_lifetime()).prop_map(|(delta, lifetime)| Action::IncrementFor { delta: delta.into(), lifetime }),
    ];
    (any_key(), condition, action, any::<bool>()).prop_map(|(key, condition, action, return_previous)| Item {
        key,
        condition,
        action,
        return_previous,
    })
}

fn any_span() -> impl Strategy<Value = Span> {
    (any_key(), prop::option::of(any_key())).prop_map(|(start, end)| Span::new(start, end))
}

fn any_tokens() -> impl Strategy<Value = Option<meridian_base::key::Tokens>> {
    prop::option::of((any::<u64>(), any::<u64>()))
        .prop_map(|ends| ends.map(|(a, b)| meridian_base::key::Tokens { first: a.min(b), last: a.max(b) }))
}

fn any_op() -> impl Strategy<Value = Op> {
    prop_oneof![
        8 => any_item().prop_map(Op::Single),
        2 => prop::collection::vec(any_item(), 0..4).prop_map(Op::Batch),
        1 => (any_span(), any_tokens(), any::<bool>())
            .prop_map(|(span, tokens, versioned)| Op::DeleteRange { span, tokens, versioned }),
    ]
}

/// A partition that owns all keys, some of them, or some tokens.
fn any_partition() -> impl Strategy<Value = (Layout, Span)> {
    prop_oneof![
        Just((Layout::Ordered, Span::all())),
        any_span().prop_filter("empty", |span| !span.is_empty()).prop_map(|span| (Layout::Ordered, span)),
        Just((Layout::Hashed, Span::all())),
        (1..u64::MAX).prop_map(|middle| (Layout::Hashed, Span::new(position_of_token(middle), None))),
        (1..u64::MAX).prop_map(|middle| (Layout::Hashed, Span::new(Bytes::new(), Some(position_of_token(middle))))),
    ]
}
