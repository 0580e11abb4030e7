//! Executes a transaction or an atomic batch whose rows lie in several partitions.
//!
//! Its client sends it to the partition of the first key that it writes, like any other write. This file turns the request
//! into one for the `Coordinator`, and the outcome into the answer.

use super::{AskedWrite, answer_bytes_max, answer_of, is_restore};
use crate::{
    commits::{Concluded, Coordinator, Entry, Request},
    convert::{self, Rules},
    executor::{Call, confirmed, keyspace_unknown, names_other_keyspace},
};
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{KeyKind, Layout, PartitionId, position},
};
use meridian_client::{
    query,
    router::{positions_of_deletion, positions_of_range},
    token::{Seen, SessionToken},
};
use meridian_kv as kv;
use meridian_placement::{Keyspace, Map};
use meridian_proto::{
    op::{self, Answer, Op, deletions_of, key_of_item, keyspace_name},
    v1,
};
use std::sync::Arc;

/// Most partitions of the ranges that one transaction deletes. A partition counts once for each range.
const DELETED_PARTITIONS_MAX: usize = 1_000;

/// Whether a request for one partition is a transaction or an atomic batch with rows that lie elsewhere by this map.
pub fn is_across(map: &Map, request: &op::Request) -> bool {
    let (Some(op @ (Op::Transact(_) | Op::Write(_))), Some(route)) = (&request.op, &request.route) else {
        return false;
    };
    let (Some(partition), Some(keyspace)) =
        (map.partition(PartitionId(route.partition)), map.keyspace_by_name(op.keyspace()))
    else {
        return false;
    };
    let (layout, span) = (keyspace.layout, &partition.span);
    let is_outside = |key: &bytes::Bytes| match layout {
        Layout::Ordered => !span.contains(key),
        Layout::Hashed => !span.contains(&position(layout, key)),
    };
    let has_outside = |item: &v1::BatchItem| key_of_item(item).is_some_and(is_outside);
    match op {
        Op::Write(batch) => batch.atomic && batch.items.iter().any(has_outside),
        Op::Transact(op::Transact { request, .. }) => {
            let is_beyond = |range: &v1::RangeCheck| {
                positions_of_range(layout, range.part.as_ref())
                    .is_ok_and(|of| !of.is_empty() && !span.contains_span(&of))
            };
            names_other_keyspace(op)
                || request.writes.iter().filter_map(|write| write.item.as_ref()).any(has_outside)
                || request.checks.iter().any(|check| is_outside(&check.key))
                || request.ranges.iter().any(is_beyond)
                || deletions_of(request).any(|delete| !span.contains_span(&positions_of_deletion(layout, delete)))
        }
        _ => false,
    }
}

/// The keyspace of each row, range and write of the operation.
fn keyspaces<'a>(map: &'a Map, op: &Op) -> Result<[Vec<&'a Keyspace>; 3], Error> {
    let find = |name: &str| {
        let name = keyspace_name(name);
        if meridian_placement::is_etcd_store(name) {
            return Err(crate::executor::only_for_etcd());
        }
        map.keyspace_by_name(name).filter(|keyspace| !keyspace.is_internal()).ok_or_else(|| keyspace_unknown(name))
    };
    match op {
        Op::Transact(op::Transact { request, .. }) => Ok([
            request.checks.iter().map(|check| find(&check.keyspace)).collect::<Result<_, _>>()?,
            request.ranges.iter().map(|range| find(&range.keyspace)).collect::<Result<_, _>>()?,
            request.writes.iter().map(|write| find(&write.keyspace)).collect::<Result<_, _>>()?,
        ]),
        Op::Write(batch) => Ok([Vec::new(), Vec::new(), vec![find(&batch.keyspace)?; batch.items.len()]]),
        _ => Err(op::unknown()),
    }
}

impl Call<'_> {
    /// Whether this request must go to [`Self::write_across`].
    pub(crate) fn is_across(&self, request: &op::Request) -> bool {
        matches!(request.op, Some(Op::Transact(_) | Op::Write(_))) && is_across(&self.node.routing().look(), request)
    }

    /// Executes a request that [`is_across`].
    #[inline(never)]
    pub(crate) fn write_across(&self, request: op::Request) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(async move {
            let op = request.op.ok_or_else(op::unknown)?;
            let answer_bytes_max = answer_bytes_max(&op);
            let map = self.node.routing().map();
            let [rows, ranges, items] = match keyspaces(&map, &op) {
                Ok(found) => found,
                Err(error) => return Err(confirmed(self.node, error, self.deadline).await),
            };

            if is_restore(&op) && items.first().is_some_and(|keyspace| !map.closed_parts(keyspace.id).is_empty()) {
                return Err(Error::new(ErrorKind::CrossPartition, "a closed partition takes part in no transaction"));
            }

            // Each key is checked against its own keyspace below.
            let write = Rules { kind: KeyKind::Bytes, ..self.rules }.write(op, None)?.ok_or_else(op::unknown)?;
            let checked =
                if let kv::Op::Transaction(transaction) = &write.op { transaction.checks.rows.as_slice() } else { &[] };
            let written = write.op.items().iter().zip(&items).filter_map(|(item, of)| Some((item.row_key()?, of)));
            for (key, keyspace) in written.chain(checked.iter().map(|row| &row.key).zip(&rows)) {
                query::check_key(keyspace.kind, key)?;
            }

            let homes = |of: Vec<&Keyspace>| {
                of.iter().map(|found| kv::Home { keyspace: found.id, layout: found.layout }).collect()
            };
            let homes = kv::Homes { rows: homes(rows), ranges: homes(ranges), items: homes(items) };
            self.check_anchor(&map, &write.op, &homes)?;
            self.check_level(&write.op)?;
            let deletes_ranges = check_deleted_partitions(&map, &write.op, &homes)? > 0;

            let asked = AskedWrite { keys: convert::keys_of(&write.op) };
            let request = Request { write, homes, answer_bytes_max, deadline: self.deadline };
            let concluded = Coordinator::commit(Arc::clone(self.carrier), Arc::clone(&self.partition), request).await?;
            let Infos { of_items, of_parts } = self.infos_of(&concluded, asked.keys.len());
            let mut answer = answer_of(&asked, concluded.answer?, |item| of_items[item].clone());
            if deletes_ranges && let Answer::Transact(reply) = &mut answer {
                reply.parts = of_parts;
            }
            Ok(answer)
        })
    }

    /// Checks that this partition is the anchor. Only there does a repetition find the first answer.
    fn check_anchor(&self, map: &Map, op: &kv::Op, homes: &kv::Homes) -> Result<(), Error> {
        let at = kv::anchor_item(op.items());
        let Some((first, home)) = op.items().get(at).zip(homes.items.get(at)) else {
            return Err(Error::field("route", "a transaction without writes is not for one partition"));
        };

        let id = self.partition.id;
        if map.locate(home.keyspace, &home.of_item(first).start).is_some_and(|anchor| anchor.id == id) {
            return Ok(());
        }
        let message = format!("partition {id} does not have the first key that the request writes");
        Err(Error::new(ErrorKind::WrongPartition, message).hint(self.node.hint(id)))
    }

    fn infos_of(&self, concluded: &Concluded, items: usize) -> Infos {
        let version = kv::Reply { answer: concluded.answer.clone(), replayed: false }.version();
        let map = self.node.routing().map();
        // A reader with an older map could ask the partitions that had these rows before a split.
        let of_map = SessionToken::of_map(map.version().max(concluded.map_version));

        let mut all = of_map.clone();
        let mut infos = vec![None; items];
        let mut of_parts = Vec::with_capacity(concluded.parts.len());
        for (items, entries) in &concluded.parts {
            let mut token = of_map.clone();
            for Entry { partition, at, bounds, .. } in entries {
                token.join(&SessionToken::of(*partition, Seen { index: at.index, version }));
                let in_map = map.partition(*partition).map_or(*bounds, |known| known.epoch.bounds);
                if let Some(of_epoch) = SessionToken::of_missed_changes(*partition, in_map, *bounds) {
                    token.join(&of_epoch);
                }
            }
            all.join(&token);

            let Some(Entry { partition, node, at, .. }) = entries.first() else { continue };
            let epoch = map.partition(*partition).map(|partition| partition.epoch).unwrap_or_default();
            let info = v1::WriteInfo {
                partition: partition.0,
                epoch: Some(v1::Epoch { bounds: epoch.bounds, members: epoch.members }),
                term: at.term,
                log_index: at.index,
                node: node.0,
                replayed: concluded.replayed,
                session_token: token.encode(),
            };
            items.iter().for_each(|item| infos[*item as usize] = Some(info.clone()));
            of_parts.push(info);
        }

        let anchor = of_parts.first().cloned().unwrap_or_default();
        let mut of_items: Vec<_> = infos.into_iter().map(|info| info.unwrap_or_else(|| anchor.clone())).collect();
        of_items[0].session_token = all.encode();
        Infos { of_items, of_parts }
    }
}

/// Says where a transaction was written.
struct Infos {
    /// The session token of the first item covers all partitions.
    of_items: Vec<v1::WriteInfo>,
    of_parts: Vec<v1::WriteInfo>,
}

/// Counts the partitions of the ranges that a transaction deletes. Each has a part, which the anchor must store.
fn check_deleted_partitions(map: &Map, op: &kv::Op, homes: &kv::Homes) -> Result<usize, Error> {
    let mut count = 0;
    for (item, home) in op.items().iter().zip(&homes.items).filter(|(item, _)| item.range().is_some()) {
        count += map.overlapping(home.keyspace, &home.of_item(item)).count();
        if count > DELETED_PARTITIONS_MAX {
            let message = format!(
                "the deleted ranges lie in more than {DELETED_PARTITIONS_MAX} partitions: delete shorter ranges, or with the \
                 option `each_partition`, which is not atomic"
            );
            let error = Error::new(ErrorKind::BatchTooLarge, message).with("limit", DELETED_PARTITIONS_MAX);
            return Err(error.in_field("range").outcome(Outcome::NotApplied));
        }
    }
    Ok(count)
}
