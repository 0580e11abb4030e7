//! Turns messages of the API into checked commands for the store, and results of the store into messages.
//!
//! A request that is wrong in itself (a key that is too long, a batch without items) is refused here, before anything
//! is proposed. The error names the field, the value and the limit.

use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{KeyKind, PartitionId, Span, Tokens, printable},
};
use meridian_client::query;
use meridian_kv as kv;
use meridian_node::config::Limits;
use meridian_placement::{ETCD_COPY_SUFFIX, Keyspace, is_etcd_store};
use meridian_proto::{op::Op, v1};

/// Most bytes of rows in the answer to a request that names its partition. Such requests come from the client library
/// and from other nodes. These accept messages of 16 MiB, and the message can have other answers as well.
pub(super) const ROUTED_BYTES_MAX: u64 = 14 << 20;

/// The error of a closed partition. Libraries and backups go on to treat it as they did before its recovery.
#[cold]
pub(crate) fn rows_lost(id: PartitionId) -> Error {
    let message = format!("partition {id} lacks rows, and refuses calls until they are restored");
    Error::new(ErrorKind::NoQuorum, message)
        .retry_after(500)
        .with("still_possible", "calls for other partitions")
        .with("next", "`meridian cluster doctor` prints the command")
}

/// The rules that requests for one keyspace are checked against.
#[derive(Clone, Copy)]
pub struct Rules<'a> {
    pub(crate) kind: KeyKind,
    pub(crate) limits: &'a Limits,
}

impl<'a> Rules<'a> {
    /// The rules for the requests to one keyspace.
    pub fn new(keyspace: &Keyspace, limits: &'a Limits) -> Self {
        /// A backup must be able to copy and restore all that etcd's API has accepted, also beside the store.
        static OF_ETCD: Limits = Limits {
            key_bytes_max: meridian_etcd::KEY_BYTES_MAX,
            value_bytes_max: meridian_etcd::ROW_BYTES_MAX + (1 << 10),
            batch_items_max: 1_000,
            batch_bytes_max: meridian_etcd::ROW_BYTES_MAX + (1 << 10),
        };
        /// Enough for the rows of a store with etcd's default limit.
        const DEFAULT_ROW_BYTES: usize = 2 << 20;
        let suffices = limits.key_bytes_max >= OF_ETCD.key_bytes_max && limits.value_bytes_max >= DEFAULT_ROW_BYTES;
        let is_for_etcd = is_etcd_store(&keyspace.name) || !suffices && keyspace.name.contains(ETCD_COPY_SUFFIX);
        Self { kind: keyspace.kind, limits: if is_for_etcd { &OF_ETCD } else { limits } }
    }

    /// Checks that a row can have this key.
    pub fn key(&self, key: Bytes) -> Result<Bytes, Error> {
        self.check_key(&key).map(|()| key)
    }

    pub(crate) fn check_key(&self, key: &Bytes) -> Result<(), Error> {
        self.length("key", key)?;
        query::check_key(self.kind, key)
    }

    fn length(&self, field: &'static str, key: &[u8]) -> Result<(), Error> {
        let limit = self.limits.key_bytes_max;
        if key.len() <= limit {
            return Ok(());
        }
        let message = format!("the key {} has {} bytes; the limit is {limit}", printable(key), key.len());
        Err(Error::new(ErrorKind::KeyTooLarge, message).with("limit", limit).in_field(field))
    }

    fn value(&self, value: Bytes) -> Result<Bytes, Error> {
        let limit = self.limits.value_bytes_max;
        if value.len() <= limit {
            return Ok(value);
        }
        let message = format!("the value has {} bytes; the limit is {limit}: store it as several rows", value.len());
        Err(Error::new(ErrorKind::ValueTooLarge, message).with("limit", limit).in_field("value"))
    }

    /// The range of keys of a request that names its partition. The router that sent the request has checked the bounds
    /// that the user gave. The bounds here are positions where a page or a partition ends, so they need not be valid
    /// keys.
    pub(crate) fn span(&self, range: Option<&v1::KeyRange>) -> Result<Span, Error> {
        let Some(range) = range else { return Ok(Span::all()) };
        for bound in [&range.lower, &range.upper].into_iter().flatten() {
            // The position just after the longest key has one more byte.
            if bound.key.len() != self.limits.key_bytes_max + 1 {
                self.length("range", &bound.key)?;
            }
        }
        Ok(query::span_of_range(range))
    }

    /// The same, narrowed to the keys with a prefix.
    pub(crate) fn span_with_prefix(&self, range: Option<&v1::KeyRange>, prefix: &Bytes) -> Result<Span, Error> {
        let span = self.span(range)?;
        self.length("prefix", prefix)?;
        Ok(if prefix.is_empty() { span } else { span.intersect(&Span::prefix(prefix)) })
    }

    fn item(
        &self,
        key: Bytes,
        condition: kv::Condition,
        action: kv::Action,
        return_previous: bool,
    ) -> Result<kv::Item, Error> {
        Ok(kv::Item { key: self.key(key)?, condition, action, return_previous })
    }

    fn put(&self, put: v1::PutRequest) -> Result<kv::Item, Error> {
        let value = self.value(put.value)?;
        let lifetime = lifetime(put.ttl_ms, put.lease)?;
        let action = match (put.touch, lifetime) {
            (true, Some(_)) if !value.is_empty() => return Err(Error::field("value", "must be empty with `touch`")),
            (true, Some(lifetime)) => kv::Action::Touch { lifetime },
            (true, None) => return Err(Error::field("touch", "needs `ttl_ms` or `lease`")),
            (false, Some(lifetime)) => kv::Action::PutFor { value, lifetime },
            (false, None) => kv::Action::Put { value },
        };
        self.item(put.key, condition(put.condition)?, action, put.return_previous)
    }

    fn delete(&self, delete: v1::DeleteRequest) -> Result<kv::Item, Error> {
        let action = kv::Action::Delete { must_exist: delete.must_exist };
        self.item(delete.key, condition(delete.condition)?, action, delete.return_previous)
    }

    fn compare_and_set(&self, cas: v1::CompareAndSetRequest) -> Result<kv::Item, Error> {
        let condition = condition(cas.condition)?;
        let action = match cas.value {
            Some(value) => kv::Action::Put { value: self.value(value)? },
            None => kv::Action::Delete { must_exist: false },
        };
        self.item(cas.key, condition, action, cas.return_previous)
    }

    fn increment(&self, increment: v1::IncrementRequest) -> Result<kv::Item, Error> {
        let delta = increment.delta;
        let action = match lifetime(increment.ttl_ms, 0)? {
            Some(lifetime) => kv::Action::IncrementFor { delta, lifetime },
            None => kv::Action::Increment { delta },
        };
        self.item(increment.key, kv::Condition::Any, action, increment.return_previous)
    }

    pub(super) fn batch_item(&self, item: v1::BatchItem) -> Result<kv::Item, Error> {
        use v1::batch_item::Op;
        match item.op {
            Some(Op::Put(put)) => self.put(put),
            Some(Op::Delete(delete)) => self.delete(delete),
            Some(Op::CompareAndSet(cas)) => self.compare_and_set(cas),
            Some(Op::Increment(increment)) => self.increment(increment),
            None => Err(Error::field("items", "an item of the batch is empty")),
        }
    }

    fn batch(&self, items: Vec<v1::BatchItem>) -> Result<kv::Op, Error> {
        query::check_count("items", items.len(), self.limits.batch_items_max)?;
        let bytes = query::batch_bytes(&items);
        let items = items.into_iter().map(|item| self.batch_item(item)).collect::<Result<Vec<_>, _>>()?;
        // The log entry also holds the values that conditions compare with.
        let compared =
            |item: &kv::Item| if let kv::Condition::Value(value) = &item.condition { value.len() } else { 0 };
        let bytes = bytes + items.iter().map(compared).sum::<usize>();
        query::check_batch_bytes(bytes, self.limits.batch_bytes_max)?;
        Ok(kv::Op::Batch(items))
    }

    /// Turns a request into a command for the store. `None`: it is not a write.
    ///
    /// # Errors
    /// When the request is wrong in itself, with the outcome "not applied".
    pub(crate) fn write(&self, mut op: Op, tokens: Option<Tokens>) -> Result<Option<kv::Write>, Error> {
        query::check_op(&op).map_err(|error| error.outcome(Outcome::NotApplied))?;
        let session = op.session_mut().and_then(Option::take);
        let op = match op {
            Op::Put(put) => self.put(put).map(kv::Op::Single),
            Op::Delete(delete) => self.delete(delete).map(kv::Op::Single),
            Op::CompareAndSet(cas) => self.compare_and_set(cas).map(kv::Op::Single),
            Op::Increment(increment) => self.increment(increment).map(kv::Op::Single),
            Op::Transact(transact) => self.transaction(transact.request).map(Box::new).map(kv::Op::Transaction),
            Op::Write(batch) => self.batch(batch.items),
            Op::DeleteRange(delete) => self
                .span_with_prefix(delete.range.as_ref(), &delete.prefix)
                .map(|span| kv::Op::DeleteRange { span, tokens, versioned: true }),
            // Reads are executed by `Call::gets` and `Call::other`.
            Op::Get(_)
            | Op::BatchGet(_)
            | Op::Scan(_)
            | Op::Count(_)
            | Op::Verify(_)
            | Op::Watch(_)
            | Op::Snapshot(_)
            | Op::OpenSession(_) => return Ok(None),
        };
        let checked = || Ok(kv::Write { session: session_of(session)?, op: op? });
        checked().map(Some).map_err(|error: Error| error.outcome(Outcome::NotApplied))
    }
}

/// Longest time to live.
const ROW_TTL_MS_MAX: u64 = 10 * 366 * 86_400_000;
/// When the leader of a row first asks for its lease, if the client does not say how long the lease lasts.
const LEASE_CHECK_MS: u64 = 1_000;

/// How long a row stays. `None`: until it is deleted.
fn lifetime(ttl_ms: u64, lease: u64) -> Result<Option<kv::Lifetime>, Error> {
    if ttl_ms > ROW_TTL_MS_MAX {
        return Err(Error::field("ttl_ms", format!("is {ttl_ms}; the limit is {ROW_TTL_MS_MAX}, ten years")));
    }
    let ms = if ttl_ms == 0 { LEASE_CHECK_MS } else { ttl_ms };
    Ok((ttl_ms > 0 || lease > 0).then_some(kv::Lifetime { ms, lease }))
}

pub(super) fn condition(pb: Option<v1::Condition>) -> Result<kv::Condition, Error> {
    use v1::condition::Must;
    let Some(pb) = pb else { return Ok(kv::Condition::Any) };
    match pb.must {
        Some(Must::Absent(true)) => Ok(kv::Condition::Absent),
        Some(Must::Present(true)) => Ok(kv::Condition::Present),
        Some(Must::Version(version)) => Ok(kv::Condition::Version(version)),
        Some(Must::Value(value)) => Ok(kv::Condition::Value(value)),
        Some(Must::Absent(false) | Must::Present(false)) => {
            Err(Error::field("condition", "set `absent` or `present` to true, and leave the other one out"))
        }
        // A kind of condition from a newer release looks like this. It must not be taken for "no condition".
        None => Err(Error::field("condition", "the condition is empty or unknown to this server")),
    }
}

fn session_of(pb: Option<v1::WriteSession>) -> Result<Option<kv::WriteId>, Error> {
    let Some(pb) = pb.filter(|pb| !pb.client_id.is_empty()) else { return Ok(None) };
    let client: [u8; 16] = pb.client_id.as_ref().try_into().map_err(|_| {
        Error::field("session.client_id", format!("has {} bytes; OpenSession gives 16", pb.client_id.len()))
    })?;
    if pb.sequence == 0 {
        return Err(Error::field("session.sequence", "is 0; the first sequence of a session is 1"));
    }
    Ok(Some(kv::WriteId {
        client: u128::from_be_bytes(client),
        opened: pb.opened,
        sequence: pb.sequence,
        acknowledged_below: pb.acknowledged_below,
        is_part: false,
    }))
}

/// The tokens that a route names.
pub(crate) fn tokens_of(pb: Option<v1::Tokens>) -> Option<Tokens> {
    pb.map(|pb| Tokens { first: pb.first, last: pb.last })
}

/// The part of a range that an answer covers, as a message.
pub fn covered_to_pb(span: &Span, tokens: Option<Tokens>) -> v1::Covered {
    let tokens = tokens.map(|tokens| v1::Tokens { first: tokens.first, last: tokens.last });
    v1::Covered { range: Some(query::range_of_span(span)), tokens }
}

/// A row as a message.
pub(crate) fn row_to_pb(key: Bytes, row: kv::Row) -> v1::Row {
    let kv::Row { value, version, expiry: kv::Expiry { at_ms, lease } } = row;
    v1::Row { key, value, version, expires: at_ms, lease }
}

/// The result of a single write as a message. `key` is the key of the previous row, if that was asked for.
pub(crate) fn written_to_pb(key: Option<&Bytes>, written: kv::ItemResult, info: v1::WriteInfo) -> v1::WriteReply {
    v1::WriteReply {
        applied: written.applied,
        version: written.version,
        existed: written.existed,
        previous: written.previous.map(|row| row_to_pb(key.cloned().unwrap_or_default(), row)),
        number: written.number,
        info: Some(info),
        previous_left_out: false,
    }
}

/// The error for a batch whose previous rows do not fit into its answer.
pub(crate) fn previous_too_large(bytes: u64, limit: u64) -> Error {
    let message = format!(
        "the rows to return as they were before have {bytes} bytes, and {limit} is the limit of one answer: send several \
         batches, or leave `return_previous` out"
    );
    let error =
        Error::new(ErrorKind::BatchTooLarge, message).with("limit", limit).with("bytes", bytes).in_field("items");
    error.outcome(Outcome::NotApplied)
}

/// The keys of the rows in the answer to a write, in order.
pub(crate) fn keys_of(op: &kv::Op) -> Vec<Bytes> {
    match op {
        kv::Op::Single(item) if !item.return_previous => Vec::new(),
        op => op.items().iter().map(|item| item.key.clone()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_may_have_as_many_bytes_of_keys_and_values_as_the_limit_says() {
        let limits = Limits { batch_bytes_max: 1_000, ..Limits::default() };
        let rules = Rules { kind: KeyKind::Bytes, limits: &limits };
        let put = |bytes| v1::PutRequest { key: "k".into(), value: vec![7; bytes - 1].into(), ..Default::default() };
        let batch = |sizes: [usize; 2], condition: Option<v1::Condition>| {
            let [first, second] = sizes.map(put);
            let puts = [v1::PutRequest { condition, ..first }, second];
            let items = puts.map(|put| v1::BatchItem { op: Some(v1::batch_item::Op::Put(put)) }).to_vec();
            let batch = v1::BatchRequest { items, ..Default::default() };
            rules.write(Op::Write(batch), None).map(|_| ()).map_err(|error| error.kind())
        };
        assert_eq!(batch([400, 600], None), Ok(()));
        assert_eq!(batch([400, 601], None), Err(ErrorKind::BatchTooLarge));
        let condition = v1::Condition { must: Some(v1::condition::Must::Value(vec![7; 100].into())) };
        assert_eq!(batch([400, 500], Some(condition.clone())), Ok(()));
        assert_eq!(batch([400, 501], Some(condition)), Err(ErrorKind::BatchTooLarge));
    }
}
