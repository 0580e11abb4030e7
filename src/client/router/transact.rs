//! Ends transactions: checks what they have read, and makes their writes.
//!
//! A transaction with writes goes to the partition of the first key that it writes, or else of its first range. If all its rows lie there, it is one
//! log entry. Otherwise the leader of that partition coordinates it.
//!
//! A transaction without writes logs nothing: see `verify`.

use super::{KeyspaceInfo, Router, caller::Caller, mismatched, or_not_applied, outcome_unknown};
use crate::{progress::range::Coverage, query};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{KeyspaceId, Layout, PartitionId, Span, position, position_of_token, printable, successor},
};
use meridian_map::Map;
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// A row or a range of a transaction: its positions in its keyspace.
#[derive(Clone, Debug)]
pub(super) struct Place {
    keyspace: KeyspaceId,
    span: Span,
}

impl Place {
    pub(super) fn of_key(keyspace: KeyspaceInfo, key: &Bytes) -> Self {
        Self::at(keyspace.id, position(keyspace.layout, key))
    }

    fn at(keyspace: KeyspaceId, position: Bytes) -> Self {
        let end = successor(&position);
        Self { keyspace, span: Span::new(position, Some(end)) }
    }

    pub(super) fn of_range(keyspace: KeyspaceInfo, part: Option<&v1::Covered>) -> Result<Self, Error> {
        Ok(Self { keyspace: keyspace.id, span: positions_of_range(keyspace.layout, part)? })
    }

    /// The partition that holds it.
    pub(super) fn locate(&self, map: &Map) -> Located {
        match map.locate(self.keyspace, &self.span.start) {
            None => Located::Unknown,
            Some(partition) if partition.span.contains_span(&self.span) => Located::In(partition.id),
            Some(_) => Located::Several,
        }
    }
}

/// The positions of a range that a transaction has read.
///
/// # Errors
/// `INVALID_FIELD` if the range is missing.
pub fn positions_of_range(layout: Layout, part: Option<&v1::Covered>) -> Result<Span, Error> {
    let Coverage { span, tokens } = query::coverage_of_pb(part).map_err(|_| {
        Error::field("ranges", "a range has no `part`: copy the range from the `checks` of the scan that has read it")
    })?;
    Ok(match layout {
        Layout::Ordered => span,
        Layout::Hashed => Span::new(position_of_token(tokens.first), tokens.last.checked_add(1).map(position_of_token)),
    })
}

/// The positions of a range that a transaction deletes. An empty range has the position of its start.
#[must_use]
pub fn positions_of_deletion(layout: Layout, delete: &v1::DeleteRangeRequest) -> Span {
    if layout == Layout::Hashed {
        return Span::new(position_of_token(0), None);
    }
    let in_range = delete.range.as_ref().map_or_else(Span::all, query::span_of_range);
    match in_range.intersect(&Span::prefix(&delete.prefix)) {
        span if span.is_empty() => Span::new(span.start.clone(), Some(successor(&span.start))),
        span => span,
    }
}

pub(super) enum Located {
    In(PartitionId),
    /// The range lies in several partitions.
    Several,
    /// This map has no partition for it. A newer one may.
    Unknown,
}

/// The partition that holds all of these places; `None` if the map has no partition for one of them.
pub(super) fn one_partition<'a>(
    map: &Map,
    places: impl Iterator<Item = &'a Place>,
) -> Result<Option<PartitionId>, Error> {
    let mut found = None;
    for place in places.filter(|place| !place.span.is_empty()) {
        match place.locate(map) {
            Located::Unknown => return Ok(None),
            Located::In(partition) if found.is_none_or(|found| found == partition) => found = Some(partition),
            Located::In(_) | Located::Several => {
                return Err(Error::new(ErrorKind::CrossPartition, "the partition of these rows was split"));
            }
        }
    }
    Ok(found)
}

impl<C: Caller> Router<C> {
    /// Ends a transaction.
    ///
    /// # Errors
    /// As [`Self::execute`]. If it has writes, the error has their outcome.
    pub(crate) async fn end_transaction(
        &self,
        transaction: v1::TransactRequest,
        deadline: Instant,
    ) -> Result<v1::TransactReply, Error> {
        let writes = !transaction.writes.is_empty();
        let ended = Box::pin(self.transact(transaction, deadline)).await;
        ended.map_err(|error| if writes { or_not_applied(error) } else { error })
    }

    async fn transact(&self, request: v1::TransactRequest, deadline: Instant) -> Result<v1::TransactReply, Error> {
        query::check_transaction(&request, query::BATCH_ITEMS_SET_MAX, query::BATCH_BYTES_SET_MAX)?;
        query::check_written_keyspaces(&request)?;
        let mut keyspaces = BTreeMap::new();
        let names = request.checks.iter().map(|check| &check.keyspace);
        let names = names.chain(request.ranges.iter().map(|range| &range.keyspace));
        for name in names.chain(request.writes.iter().map(|write| &write.keyspace)) {
            if !keyspaces.contains_key(name) {
                keyspaces.insert(name.clone(), self.keyspace(name, deadline).await?);
            }
        }
        let of_key = |name: &String, key: &Bytes| {
            let keyspace = keyspaces[name];
            query::check_key(keyspace.kind, key)?;
            Ok(Place::of_key(keyspace, key))
        };
        let rows = request.checks.iter().map(|check| of_key(&check.keyspace, &check.key));
        let rows = rows.collect::<Result<Vec<Place>, Error>>()?;
        let ranges =
            request.ranges.iter().map(|range| Place::of_range(keyspaces[&range.keyspace], range.part.as_ref()));
        let ranges = ranges.collect::<Result<Vec<Place>, Error>>()?;
        if request.writes.is_empty() {
            return self.verify(request, &rows, &ranges, deadline).await;
        }

        let mut written = BTreeSet::new();
        let mut first_row = None;
        let mut first_range = None;
        for write in &request.writes {
            let keyspace = keyspaces[&write.keyspace];
            if let Some(delete) = &write.delete_range {
                query::span_of_query(keyspace.kind, delete.range.as_ref(), &delete.prefix)?;
                let start = positions_of_deletion(keyspace.layout, delete).start;
                first_range.get_or_insert_with(|| (&write.keyspace, Place::at(keyspace.id, start)));
                continue;
            }

            let item =
                write.item.as_ref().ok_or_else(|| Error::field("writes", "a write of the transaction is empty"))?;
            let key = query::key_of_item(item)?;
            if !written.insert((keyspace.id, key)) {
                let message =
                    format!("{} is written twice; the keys of a transaction must be distinct", printable(key));
                return Err(Error::field("items", message));
            }
            query::check_key(keyspace.kind, key)?;
            first_row.get_or_insert_with(|| (&write.keyspace, Place::of_key(keyspace, key)));
        }

        let (keyspace, anchor) = first_row.or(first_range).expect("it has a write");
        let transact = op::Transact { keyspace: keyspace.clone(), request, answer_bytes_max: 0 };
        self.commit(transact, &anchor, deadline).await
    }

    /// Makes the writes of a transaction, if all that it has read is unchanged. The partition of `anchor` decides.
    async fn commit(
        &self,
        transact: op::Transact,
        anchor: &Place,
        deadline: Instant,
    ) -> Result<v1::TransactReply, Error> {
        let locate = |map: &Map, _: &Op| one_partition(map, [anchor].into_iter());
        let mut op = Op::Transact(transact);
        match self.partitions().write(&locate, &mut op, None, deadline).await?.result {
            Answer::Transact(reply) => Ok(*reply),
            _ => Err(outcome_unknown(mismatched())),
        }
    }
}
