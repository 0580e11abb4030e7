//! Checks requests, and turns the ranges in them into spans of keys.
//!
//! All checks that need only the request and its keyspace are here. The library and the server both use them, so both
//! refuse the same requests with the same words. How fresh a read must be is decided in `consistency`.

use super::{
    consistency::ReadLevel,
    progress::range::{Coverage, Edge},
};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{KeyKind, KeyspaceId, Layout, PartitionId, Span, Tokens, integer_key, integer_of_key, printable, successor},
};
use meridian_map::Map;
use meridian_proto::{
    op::{self, Op, Rows},
    v1,
};

pub use meridian_proto::op::KEYSPACE_DEFAULT;
pub use meridian_proto::op::keyspace_name;

/// Most keys in a batch read, and by default most items in a batch of writes.
pub const BATCH_ITEMS_MAX: usize = 1_000;
/// Most rows in the ranges that a transaction has read. They are looked at again when it is applied.
pub const TRANSACTION_RANGE_ROWS_MAX: u64 = 16_384;
/// By default the most bytes of keys and values in a batch of writes.
pub const BATCH_BYTES_MAX: usize = 2 << 20;
/// Highest value of the setting `limits.batch_items_max`.
pub const BATCH_ITEMS_SET_MAX: usize = 100_000;
/// Highest value of the setting `limits.batch_bytes_max`.
pub const BATCH_BYTES_SET_MAX: usize = 16 << 20;
/// Highest value of the setting `limits.key_bytes_max`.
pub const KEY_BYTES_SET_MAX: usize = 64 << 10;
/// Highest value of the setting `limits.value_bytes_max`.
pub const VALUE_BYTES_SET_MAX: usize = 2 << 20;
/// Largest gRPC message that every node accepts. If the settings of a node allow larger batches, it accepts larger messages.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// Most rows in one page.
pub const PAGE_ROWS_MAX: u32 = 10_000;
/// Most rows in one page if the request does not say.
pub const PAGE_ROWS_DEFAULT: u32 = 1_000;
/// Most bytes of keys and values in one page.
pub const PAGE_BYTES_MAX: usize = 1 << 20;
/// Highest offset of a scan in a hashed keyspace, where the keys before it have to be read.
pub const HASHED_OFFSET_MAX: u64 = 10_000;
/// Most bytes of the delimiter of a scan.
const DELIMITER_BYTES_MAX: usize = 256;
/// Most bytes of an answer if the request does not say. By default, gRPC clients refuse messages of more than 4 MiB.
/// The answer has one kilobyte less, because a pipeline adds a few bytes to it.
pub const ANSWER_BYTES_MAX: u64 = (4 << 20) - 1024;
/// Most bytes of an answer that a request can ask for.
pub const ANSWER_BYTES_ASKED_MAX: u64 = (8 << 20) - 1024;

/// Checks that a row of this keyspace can have this key.
///
/// # Errors
/// `KEY_OUT_OF_DOMAIN`.
pub fn check_key(kind: KeyKind, key: &[u8]) -> Result<(), Error> {
    match kind {
        KeyKind::Bytes => Ok(()),
        KeyKind::Integer { max } => match integer_of_key(key) {
            Some(n) if n < max => Ok(()),
            _ => Err(out_of_domain(key, max, "a key of this keyspace is an integer in").in_field("key")),
        },
    }
}

fn out_of_domain(key: &[u8], max: u64, rule: &str) -> Error {
    let got = shown(KeyKind::Integer { max }, key);
    Error::new(ErrorKind::KeyOutOfDomain, format!("{rule} [0, {max}), sent as 8 bytes big-endian; this one is {got}"))
        .with("max", max)
        .with("key", got)
}

/// A key as text for people. Integers are in decimal.
fn shown(kind: KeyKind, key: &[u8]) -> String {
    match (kind, integer_of_key(key)) {
        (KeyKind::Integer { .. }, Some(n)) => n.to_string(),
        _ => printable(key),
    }
}

/// The keys that a request asks for: those in the range that have the prefix.
///
/// # Errors
/// `RANGE_INVERTED`; `KEY_OUT_OF_DOMAIN` for a bound that an integer keyspace cannot have; `INVALID_FIELD` for a prefix of
/// integer keys.
pub fn span_of_query(kind: KeyKind, range: Option<&v1::KeyRange>, prefix: &Bytes) -> Result<Span, Error> {
    if prefix.is_empty() {
        return span_of_bounds(kind, range);
    }
    if kind != KeyKind::Bytes {
        return Err(Error::field("prefix", "integer keys have no prefix; give a range"));
    }
    Ok(span_of_bounds(kind, range)?.intersect(&Span::prefix(prefix)))
}

/// Refuses a deletion of all rows that does not say so. A mistyped field or an empty variable would cause one.
pub(crate) fn check_deletion(delete: &v1::DeleteRangeRequest) -> Result<(), Error> {
    let has_bound =
        |range: &v1::KeyRange| range.upper.is_some() || range.lower.iter().any(|bound| !bound.key.is_empty());
    if delete.all || !delete.prefix.is_empty() || delete.range.as_ref().is_some_and(has_bound) {
        return Ok(());
    }
    Err(Error::field(
        "range",
        "the range has all keys, but does not say so; to delete all rows, set `all` (in Rust: `..`)",
    ))
}

fn span_of_bounds(kind: KeyKind, range: Option<&v1::KeyRange>) -> Result<Span, Error> {
    let Some(range) = range else { return Ok(Span::all()) };
    check_order(kind, range)?;
    match kind {
        KeyKind::Bytes => Ok(span_of_range(range)),
        KeyKind::Integer { max } => integer_span(range, max),
    }
}

fn check_order(kind: KeyKind, range: &v1::KeyRange) -> Result<(), Error> {
    match (&range.lower, &range.upper) {
        (Some(lower), Some(upper)) if lower.key > upper.key => {
            let (low, high) = (shown(kind, &lower.key), shown(kind, &upper.key));
            Err(Error::new(
                ErrorKind::RangeInverted,
                format!("the lower bound {low} lies above the upper bound {high}; for descending order, swap them and set the order"),
            )
            .in_field("range")
            .with("lower", low)
            .with("upper", high))
        }
        _ => Ok(()),
    }
}

/// The keys between two integers. The ends of the span are keys of 8 bytes too, so that partitions and pages begin at
/// integers.
fn integer_span(range: &v1::KeyRange, max: u64) -> Result<Span, Error> {
    let number = |bound: &v1::Bound, last: u64| {
        integer_of_key(&bound.key).filter(|n| *n <= last).ok_or_else(|| {
            out_of_domain(&bound.key, max, "a bound of a range in this keyspace lies in").in_field("range")
        })
    };
    let start = match &range.lower {
        None => 0,
        Some(bound) => number(bound, max)?.saturating_add(u64::from(!bound.inclusive)),
    };
    let end = match &range.upper {
        None => return Ok(Span::new(integer_key(start), None)),
        Some(bound) if bound.inclusive => number(bound, max - 1)? + 1,
        Some(bound) => number(bound, max)?,
    };
    Ok(Span::new(integer_key(start), Some(integer_key(end))))
}

/// The keys between two bounds, without checks. Empty if the lower bound is above the upper one.
#[must_use]
pub fn span_of_range(range: &v1::KeyRange) -> Span {
    let start = match &range.lower {
        None => Bytes::new(),
        Some(bound) if bound.inclusive => bound.key.clone(),
        Some(bound) => successor(&bound.key),
    };
    let end = range.upper.as_ref().map(|bound| if bound.inclusive { successor(&bound.key) } else { bound.key.clone() });
    Span::new(start, end)
}

/// A span as a range, with an inclusive lower bound and an exclusive upper one.
#[must_use]
pub fn range_of_span(span: &Span) -> v1::KeyRange {
    let bound = |key: &Bytes, inclusive| v1::Bound { key: key.clone(), inclusive };
    v1::KeyRange {
        lower: (!span.start.is_empty()).then(|| bound(&span.start, true)),
        upper: span.end.as_ref().map(|end| bound(end, false)),
    }
}

/// Tokens as a message. `None`: all tokens.
#[must_use]
pub fn tokens_to_pb(tokens: &Tokens) -> Option<v1::Tokens> {
    (*tokens != Tokens::ALL).then_some(v1::Tokens { first: tokens.first, last: tokens.last })
}

/// The tokens that a message names. Without a message, all tokens.
#[must_use]
pub fn tokens_of_pb(tokens: Option<&v1::Tokens>) -> Tokens {
    tokens.map_or(Tokens::ALL, |tokens| Tokens { first: tokens.first, last: tokens.last })
}

/// The part of a range that an answer covers.
pub(crate) fn coverage_of_pb(covered: Option<&v1::Covered>) -> Result<Coverage, Error> {
    let Some(covered) = covered else {
        return Err(Error::new(ErrorKind::Internal, "the answer of a partition does not say what it covers"));
    };
    Ok(Coverage {
        span: covered.range.as_ref().map_or_else(Span::all, span_of_range),
        tokens: tokens_of_pb(covered.tokens.as_ref()),
    })
}

/// Divides a span into at most `parts` spans, at some of the ascending `starts`, so that each has about equally many.
#[must_use]
pub fn split_span(span: &Span, starts: &[Bytes], parts: usize) -> Vec<Span> {
    let starts: Vec<&Bytes> = starts.iter().filter(|start| **start > span.start && span.contains(start)).collect();
    let (pieces, mut rest) = (starts.len() + 1, span.clone());
    let parts = parts.clamp(1, pieces);
    let next = |part: usize| {
        let end = starts[part * pieces / parts - 1].clone();
        Span::new(std::mem::replace(&mut rest.start, end.clone()), Some(end))
    };
    let mut spans: Vec<Span> = (1..parts).map(next).collect();
    spans.push(rest);
    spans
}

/// The partition at which a scan continues, with its bounds.
pub(crate) fn partition_at(map: &Map, keyspace: KeyspaceId, edge: &Edge) -> Option<(PartitionId, Span)> {
    let partition = match edge {
        Edge::At(position) => map.locate(keyspace, position),
        Edge::Below(None) => map.partitions_of(keyspace).next_back(),
        Edge::Below(Some(end)) => map.overlapping(keyspace, &Span::new(Bytes::new(), Some(end.clone()))).next_back(),
    }?;
    Some((partition.id, partition.span.clone()))
}

/// Checks the number of keys of a batch read.
///
/// # Errors
/// `BATCH_TOO_LARGE`, or `INVALID_FIELD` for none.
pub fn check_items(field: &'static str, items: usize) -> Result<(), Error> {
    check_count(field, items, BATCH_ITEMS_MAX)
}

/// Checks the number of items of a batch.
///
/// # Errors
/// `BATCH_TOO_LARGE`, or `INVALID_FIELD` for none.
pub fn check_count(field: &'static str, items: usize, limit: usize) -> Result<(), Error> {
    if items == 0 {
        return Err(Error::field(field, "the batch is empty"));
    }
    if items <= limit {
        return Ok(());
    }
    let message = format!("the batch has {items} items, the limit is {limit}; send several");
    Err(Error::new(ErrorKind::BatchTooLarge, message).with("limit", limit).in_field(field))
}

/// The error for a read whose rows do not fit into its answer.
pub fn answer_too_large(bytes: u64, limit: u64) -> Error {
    let message = format!(
        "the rows asked for have {bytes} bytes, and {limit} is the limit of one answer: ask for fewer keys at once, or set \
         `partial` and ask again for the keys that are left out"
    );
    Error::new(ErrorKind::BatchTooLarge, message).with("limit", limit).with("bytes", bytes).in_field("keys")
}

/// Most bytes of an answer, for a request with this `answer_bytes_max`.
pub const fn answer_bytes_max(asked: u64) -> u64 {
    match asked {
        0 => ANSWER_BYTES_MAX,
        asked if asked > ANSWER_BYTES_ASKED_MAX => ANSWER_BYTES_ASKED_MAX,
        asked => asked,
    }
}

/// The error for a request that does not fit into the largest message of a node, which has `message_bytes_max` bytes.
pub fn too_large(op: &Op, message_bytes_max: usize) -> Error {
    match op.facts().rows {
        Rows::Items(items) if items.iter().any(has_large_row) => value_too_large(),
        Rows::Items(_) | Rows::Transaction(_) => {
            beyond(ErrorKind::BatchTooLarge, "the batch", "items", message_bytes_max)
        }
        Rows::Many(_) | Rows::Keyspaces(_) => {
            beyond(ErrorKind::BatchTooLarge, "the list of keys", "keys", message_bytes_max)
        }
        Rows::Range(..) => beyond(ErrorKind::KeyTooLarge, "a bound of the range", "range", KEY_BYTES_SET_MAX),
        Rows::One(key) if matches!(op, Op::Put(_) | Op::CompareAndSet(_)) && key.len() <= KEY_BYTES_SET_MAX => {
            value_too_large()
        }
        Rows::None | Rows::One(_) => beyond(ErrorKind::KeyTooLarge, "the key", "key", KEY_BYTES_SET_MAX),
    }
}

fn value_too_large() -> Error {
    beyond(ErrorKind::ValueTooLarge, "the value", "value", VALUE_BYTES_SET_MAX)
}

fn beyond(kind: ErrorKind, what: &str, field: &'static str, limit: usize) -> Error {
    let message = format!("{what} has more than {limit} bytes, which no node accepts");
    Error::new(kind, message).with("limit", limit).in_field(field)
}

/// Whether no node accepts this item, because its key or its value is too large.
fn has_large_row(item: &v1::BatchItem) -> bool {
    item_bytes(item) > KEY_BYTES_SET_MAX + VALUE_BYTES_SET_MAX
}

/// Checks a batch of writes against the limits of a node.
///
/// # Errors
/// `BATCH_TOO_LARGE`, or `INVALID_FIELD` for an empty one.
pub fn check_batch(items: &[v1::BatchItem], items_max: usize, bytes_max: usize) -> Result<(), Error> {
    check_count("items", items.len(), items_max)?;
    let fits = check_batch_bytes(batch_bytes(items), bytes_max);
    fits.map_err(|error| if items.iter().any(has_large_row) { value_too_large() } else { error })
}

/// Checks the size of a transaction.
///
/// # Errors
/// `BATCH_TOO_LARGE`; `INVALID_FIELD` if it neither checks nor writes anything.
pub fn check_transaction(transaction: &v1::TransactRequest, items_max: usize, bytes_max: usize) -> Result<(), Error> {
    let v1::TransactRequest { checks, ranges, writes, session: _ } = transaction;
    if checks.is_empty() && ranges.is_empty() {
        check_count("writes", writes.len(), items_max)?;
    }
    for (field, count) in [("checks", checks.len()), ("ranges", ranges.len()), ("writes", writes.len())] {
        if count > items_max {
            check_count(field, count, items_max)?;
        }
    }
    check_deletions(transaction)?;

    let rows = ranges.iter().fold(0_u64, |rows, range| rows.saturating_add(range.rows));
    if rows > TRANSACTION_RANGE_ROWS_MAX {
        let limit = TRANSACTION_RANGE_ROWS_MAX;
        let message = format!("the ranges of the transaction had {rows} rows, the limit is {limit}: read less in it");
        return Err(Error::new(ErrorKind::BatchTooLarge, message).with("limit", limit).in_field("ranges"));
    }
    let compared = |condition: Option<&v1::Condition>| match condition.and_then(|condition| condition.must.as_ref()) {
        Some(v1::condition::Must::Value(value)) => value.len(),
        _ => 0,
    };
    let of_checks = checks.iter().map(|check| check.key.len() + compared(check.condition.as_ref())).sum::<usize>();
    let of_writes = writes.iter().filter_map(|write| write.item.as_ref()).map(item_bytes).sum::<usize>();
    let of_deletions = op::deletions_of(transaction).map(prost::Message::encoded_len).sum::<usize>();
    check_batch_bytes(of_checks + of_writes + of_deletions, bytes_max)
}

/// Bytes of the keys and values in a batch of writes.
pub fn batch_bytes(items: &[v1::BatchItem]) -> usize {
    items.iter().map(item_bytes).sum()
}

fn item_bytes(item: &v1::BatchItem) -> usize {
    use v1::batch_item::Op;
    match &item.op {
        Some(Op::Put(put)) => put.key.len() + put.value.len(),
        Some(Op::Delete(delete)) => delete.key.len(),
        Some(Op::CompareAndSet(cas)) => cas.key.len() + cas.value.as_ref().map_or(0, Bytes::len),
        Some(Op::Increment(increment)) => increment.key.len(),
        None => 0,
    }
}

/// Checks the size of a batch of writes.
///
/// # Errors
/// `BATCH_TOO_LARGE`.
pub fn check_batch_bytes(bytes: usize, bytes_max: usize) -> Result<(), Error> {
    if bytes <= bytes_max {
        return Ok(());
    }
    let message = format!("the batch has {bytes} bytes, the limit is {bytes_max}; send several");
    Err(Error::new(ErrorKind::BatchTooLarge, message).with("limit", bytes_max).in_field("items"))
}

/// Checks all fields of a scan except for its range and its page token.
///
/// # Errors
/// `INVALID_FIELD`.
pub fn check_scan(scan: &v1::ScanRequest) -> Result<(), Error> {
    if v1::Order::try_from(scan.order).is_err() {
        return Err(Error::field("order", "not a value of Order; use ASCENDING or DESCENDING"));
    }
    if v1::OnPartitionFailure::try_from(scan.on_partition_failure).is_err() {
        return Err(Error::field("on_partition_failure", "not a value of OnPartitionFailure; use FAIL or SKIP"));
    }
    if v1::HoldAction::try_from(scan.hold).is_err() {
        return Err(Error::field("hold", "not a value of HoldAction; use RENEW or RELEASE"));
    }
    let at = scan.options.as_ref().map_or(0, |options| options.at);
    let is_whole = scan.limit.is_none()
        && scan.order() != v1::Order::Descending
        && scan.on_partition_failure() != v1::OnPartitionFailure::Skip;
    if scan.since.is_some_and(|since| at == 0 || since > at || !is_whole) {
        return Err(Error::field(
            "since",
            "needs an `options.at` that is not earlier, and all rows in ascending order",
        ));
    }
    if scan.limit == Some(0) {
        return Err(Error::field("limit", "a limit of 0 asks for nothing; leave it out to get every row"));
    }
    if scan.page_rows > PAGE_ROWS_MAX {
        return Err(Error::field(
            "page_rows",
            format!("{} rows in a page, the limit is {PAGE_ROWS_MAX}", scan.page_rows),
        ));
    }
    check_offset_and_delimiter(scan)?;
    ReadLevel::of(scan.options.as_ref()).map(|_| ())
}

fn check_offset_and_delimiter(scan: &v1::ScanRequest) -> Result<(), Error> {
    let field = match (scan.offset, scan.delimiter.len()) {
        (0, 0) => return Ok(()),
        (_, 0) => "offset",
        (0, ..=DELIMITER_BYTES_MAX) => "delimiter",
        (0, bytes) => {
            return Err(Error::field("delimiter", format!("has {bytes} bytes, the limit is {DELIMITER_BYTES_MAX}")));
        }
        _ => return Err(Error::field("offset", "give either an offset or a delimiter, not both")),
    };
    if scan.with_checks {
        return Err(Error::field(field, "excludes `with_checks`: a transaction cannot check rows that were skipped"));
    }
    if scan.since.is_some() {
        return Err(Error::field(field, "excludes `since`: a difference needs all rows"));
    }
    if scan.offset > 0 && scan.on_partition_failure() == v1::OnPartitionFailure::Skip {
        return Err(Error::field(field, "a position is unknown if unavailable partitions are skipped"));
    }
    Ok(())
}

/// Checks that a keyspace of this kind and layout allows the offset and the delimiter of a scan.
pub(crate) fn check_scan_in(kind: KeyKind, layout: Layout, scan: &v1::ScanRequest) -> Result<(), Error> {
    if kind != KeyKind::Bytes && !scan.delimiter.is_empty() {
        return Err(Error::field("delimiter", "integer keys have no delimiter"));
    }
    if layout == Layout::Hashed && scan.offset > HASHED_OFFSET_MAX {
        let message = format!(
            "a hashed keyspace skips at most {HASHED_OFFSET_MAX} rows; continue from a key or a page token, or use an ordered \
             keyspace"
        );
        return Err(Error::field("offset", message).with("limit", HASHED_OFFSET_MAX));
    }
    Ok(())
}

/// Most rows in a page of this scan.
#[inline]
pub fn page_rows(scan: &v1::ScanRequest) -> usize {
    let rows = if scan.page_rows == 0 { PAGE_ROWS_DEFAULT } else { scan.page_rows };
    scan.limit.unwrap_or(u64::MAX).min(rows.into()) as usize
}

/// Checks a single write, except for its key.
///
/// # Errors
/// `INVALID_FIELD`.
pub fn check_write(op: &v1::request::Op) -> Result<(), Error> {
    check_op(&op.clone().into())
}

/// As [`check_write`], for any operation.
#[inline]
pub fn check_op(op: &Op) -> Result<(), Error> {
    match op {
        Op::CompareAndSet(cas) if cas.condition.as_ref().is_none_or(|condition| condition.must.is_none()) => {
            Err(Error::field(
                "condition",
                "compare-and-set needs a condition; for an unconditional write, use put or delete",
            ))
        }
        Op::Increment(increment) if increment.delta == 0 => {
            Err(Error::field("delta", "an increment by 0 changes nothing; to read the number, use get"))
        }
        Op::Write(batch) => check_batch_keyspace(batch),
        Op::Transact(transact) => check_written_keyspaces(&transact.request),
        _ => Ok(()),
    }
}

/// Checks that no item of a batch names another keyspace than the batch.
pub(crate) fn check_batch_keyspace(batch: &v1::BatchRequest) -> Result<(), Error> {
    batch.items.iter().try_for_each(|item| check_item_keyspace(&batch.keyspace, op::keyspace_of_item(item)))
}

/// Checks the ranges that a transaction deletes, apart from their bounds.
fn check_deletions(transaction: &v1::TransactRequest) -> Result<(), Error> {
    if transaction.writes.iter().any(|write| write.item.is_some() && write.delete_range.is_some()) {
        return Err(Error::field("writes", "a write of a transaction has either an item or a range, and not both"));
    }

    for (number, delete) in (1..).zip(op::deletions_of(transaction)) {
        check_count("ranges", number, BATCH_ITEMS_MAX)?;
        check_deletion(delete)?;
        if delete.each_partition {
            return Err(Error::field("each_partition", "a transaction deletes its ranges in all partitions together"));
        }
    }
    Ok(())
}

/// Checks that no write of a transaction names another keyspace than its `KeyedItem`.
pub(crate) fn check_written_keyspaces(transaction: &v1::TransactRequest) -> Result<(), Error> {
    transaction.writes.iter().try_for_each(|write| check_item_keyspace(&write.keyspace, op::keyspace_within(write)))
}

fn check_item_keyspace(keyspace: &str, named: Option<&str>) -> Result<(), Error> {
    let keyspace = keyspace_name(keyspace);
    let Some(named) = named.filter(|named| *named != keyspace) else { return Ok(()) };
    let message = format!(
        "a write names the keyspace {named:?}, but its batch or KeyedItem is for {keyspace:?}; a batch has one keyspace, and \
         each KeyedItem of a transaction has its own"
    );
    Err(Error::field("keyspace", message))
}

/// The key of one item of a batch.
///
/// # Errors
/// `INVALID_FIELD` for an item without a write.
pub fn key_of_item(item: &v1::BatchItem) -> Result<&Bytes, Error> {
    op::key_of_item(item).ok_or_else(|| Error::field("items", "an item of the batch names no write"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bound(key: &[u8], inclusive: bool) -> Option<v1::Bound> {
        Some(v1::Bound { key: Bytes::copy_from_slice(key), inclusive })
    }

    fn numbers(lower: Option<(u64, bool)>, upper: Option<(u64, bool)>) -> v1::KeyRange {
        let of = |b: Option<(u64, bool)>| b.map(|(n, inclusive)| v1::Bound { key: integer_key(n), inclusive });
        v1::KeyRange { lower: of(lower), upper: of(upper) }
    }

    #[test]
    fn bounds_mean_what_they_say() {
        for (low_in, high_in, want) in
            [(true, true, "abc"), (true, false, "ab"), (false, true, "bc"), (false, false, "b")]
        {
            let range = v1::KeyRange { lower: bound(b"a", low_in), upper: bound(b"c", high_in) };
            let span = span_of_query(KeyKind::Bytes, Some(&range), &Bytes::new()).unwrap();
            let got: String =
                ["", "a", "b", "c", "d"].into_iter().filter(|key| span.contains(key.as_bytes())).collect();
            assert_eq!(got, want);
            assert_eq!(span_of_range(&range_of_span(&span)), span);
        }
    }

    #[test]
    fn inverted_bounds_are_an_error_and_equal_ones_are_empty() {
        let inverted = v1::KeyRange { lower: bound(b"b", true), upper: bound(b"a", true) };
        let error = span_of_query(KeyKind::Bytes, Some(&inverted), &Bytes::new()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::RangeInverted);
        let integers = numbers(Some((20, true)), Some((3, false)));
        let error = span_of_query(KeyKind::Integer { max: 99 }, Some(&integers), &Bytes::new()).unwrap_err();
        assert!(error.message.contains("bound 20 lies above the upper bound 3;"), "{error}");
        let equal = v1::KeyRange { lower: bound(b"a", true), upper: bound(b"a", false) };
        assert!(span_of_query(KeyKind::Bytes, Some(&equal), &Bytes::new()).unwrap().is_empty());
        let one = v1::KeyRange { lower: bound(b"a", true), upper: bound(b"a", true) };
        assert!(span_of_query(KeyKind::Bytes, Some(&one), &Bytes::new()).unwrap().contains(b"a"));
    }

    #[test]
    fn integer_ranges_stay_inside_the_domain() {
        let kind = KeyKind::Integer { max: 10 };
        let span = |range| span_of_query(kind, Some(&range), &Bytes::new());
        assert_eq!(span(numbers(Some((2, true)), Some((10, false)))).unwrap().end, Some(integer_key(10)));
        assert_eq!(span(numbers(Some((2, false)), Some((9, true)))).unwrap().start, integer_key(3));
        assert!(span(numbers(Some((10, true)), Some((10, false)))).unwrap().is_empty());
        for wrong in
            [numbers(None, Some((10, true))), numbers(Some((11, true)), None), numbers(None, Some((11, false)))]
        {
            assert_eq!(span(wrong).unwrap_err().kind(), ErrorKind::KeyOutOfDomain);
        }
        let short = v1::KeyRange { lower: bound(b"abc", true), upper: None };
        assert_eq!(span(short).unwrap_err().kind(), ErrorKind::KeyOutOfDomain);
        assert!(check_key(kind, &integer_key(9)).is_ok());
        assert_eq!(check_key(kind, &integer_key(10)).unwrap_err().kind(), ErrorKind::KeyOutOfDomain);
        let top = KeyKind::Integer { max: u64::MAX };
        let all = numbers(Some((u64::MAX, false)), Some((u64::MAX, false)));
        assert!(span_of_query(top, Some(&all), &Bytes::new()).unwrap().is_empty());
    }
}
