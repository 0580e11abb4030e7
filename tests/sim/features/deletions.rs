//! One client puts new rows, one deletes the same range again and again, and one scans.
//!
//! A deletion is one write, so what must hold is:
//! * in the range, each missing row is older than each row that is left, and a deletion may have come after it;
//! * no row is left that is older than an acknowledged deletion, and no row outside the range is missing;
//! * a deletion counts the rows that were written since the last one.

use super::context::{Context, key_of, pause};
use crate::client::scan;
use bytes::Bytes;
use meridian_proto::{
    op::{self, Answer, Op},
    v1::{self, batch_item},
};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::{collections::BTreeMap, ops::Range, sync::Arc};

pub(super) const KEYSPACE: &str = "cleared";
const DELETED: Range<&[u8]> = b"10"..b"f0";

#[derive(Default)]
pub(super) struct Seen(Mutex<Writes>);

#[derive(Clone, Default)]
struct Writes {
    /// The version of each row whose put was acknowledged.
    rows: BTreeMap<Bytes, u64>,
    /// Puts that were sent, and not acknowledged.
    open_puts: usize,
    open_deletions: usize,
    deletions: Vec<Deletion>,
}

/// A deletion that was acknowledged.
#[derive(Clone, Copy, Debug)]
struct Deletion {
    version: u64,
    /// The number of its rows. `None` if an earlier deletion has an unknown outcome.
    rows: Option<usize>,
}

fn is_deleted(key: &Bytes) -> bool {
    DELETED.contains(&&**key)
}

pub(super) async fn put(context: Arc<Context>, seen: Arc<Seen>) {
    let rng = &mut context.stream("puts beside deletions");
    for number in (0..).take_while(|_| context.goes_on()) {
        pause(rng, 10..150).await;
        let Some(n) = context.any_node(rng) else { continue };
        let key = key_of("row", number);
        let put = v1::PutRequest { keyspace: KEYSPACE.into(), key: key.clone(), ..Default::default() };

        seen.0.lock().open_puts += 1;
        if let Ok(Answer::Write(reply)) = context.send(n, Op::Put(put)).await {
            let mut writes = seen.0.lock();
            writes.open_puts -= 1;
            writes.rows.insert(key, reply.version);
        }
    }
}

/// Half of its transactions also put a row into the range.
pub(super) async fn delete(context: Arc<Context>, seen: Arc<Seen>) {
    let rng = &mut context.stream("deletions");
    let bound = |key: &'static [u8], inclusive| Some(v1::Bound { key: key.into(), inclusive });
    let range = Some(v1::KeyRange { lower: bound(DELETED.start, true), upper: bound(DELETED.end, false) });

    for number in (0..).take_while(|_| context.goes_on()) {
        pause(rng, 200..1_200).await;
        let Some(n) = context.any_node(rng) else { continue };
        let key = rng.random_bool(0.5).then(|| key_of("with", number));
        let delete_range = Some(Box::new(v1::DeleteRangeRequest { range: range.clone(), ..Default::default() }));
        let mut writes = vec![v1::KeyedItem { keyspace: KEYSPACE.into(), item: None, delete_range }];
        if let Some(key) = key.clone() {
            let op = Some(batch_item::Op::Put(v1::PutRequest { key, ..Default::default() }));
            writes.push(v1::KeyedItem {
                keyspace: KEYSPACE.into(),
                item: Some(v1::BatchItem { op }),
                delete_range: None,
            });
        }
        let request = v1::TransactRequest { writes, ..Default::default() };

        seen.0.lock().open_deletions += 1;
        let answer = context.send(n, Op::Transact(op::Transact { request, ..Default::default() })).await;
        let Ok(Answer::Transact(reply)) = answer else { continue };

        let mut writes = seen.0.lock();
        writes.open_deletions -= 1;
        writes.rows.extend(key.map(|key| (key, reply.version)));
        let rows = reply.writes[0].number.filter(|_| writes.open_deletions == 0).map(|rows| rows as usize);
        writes.deletions.push(Deletion { version: reply.version, rows });
        if reply.parts.len() > 1 {
            context.world.count("deletions/across");
        }
    }
}

pub(super) async fn read(context: Arc<Context>, seen: Arc<Seen>) {
    let rng = &mut context.stream("scans beside deletions");
    while context.goes_on() {
        pause(rng, 20..300).await;
        let Some(n) = context.any_node(rng) else { continue };
        let before = seen.0.lock().clone();
        if let Ok(rows) = scan(&context.world, n, KEYSPACE, 1_000).await {
            judge(&context, &before, &seen.0.lock(), rows.into_iter().map(|row| (row.key, row.version)).collect());
        }
    }
}

pub(super) async fn check(context: &Context, seen: &Seen) {
    let Some(rows) = context.demand("the rows beside deletions are read", || context.rows(KEYSPACE)).await else {
        return;
    };
    let writes = seen.0.lock();
    judge(context, &writes, &writes, rows.into_iter().map(|(key, row)| (key, row.version)).collect());

    // A transaction of an unknown outcome has no row here, because the counts end with it.
    let mut since = 0;
    for Deletion { version, rows } in &writes.deletions {
        let known = writes.rows.iter().filter(|(key, at)| is_deleted(key) && (since..*version).contains(at)).count();
        match rows {
            Some(rows) if (known..=known + writes.open_puts).contains(rows) => context.world.count("deletions/counted"),
            Some(rows) => {
                context.fail("deletion-miscounted", format!("{rows} rows at {version}, and {known} were put"))
            }
            None => {}
        }
        since = *version;
    }
}

/// Checks the rows of a scan by the writes that were known `before` and `after` it.
fn judge(context: &Context, before: &Writes, after: &Writes, found: BTreeMap<Bytes, u64>) {
    let oldest_left = found.iter().filter(|(key, _)| is_deleted(key)).min_by_key(|(_, version)| **version);
    if let Some((key, version)) = oldest_left
        && let Some(deletion) = before.deletions.last().filter(|deletion| deletion.version > *version)
    {
        context.fail("deletion-left-row", format!("{key:?} of version {version} is there after {deletion:?}"));
    }

    for (key, version) in before.rows.iter().filter(|(key, _)| !found.contains_key(*key)) {
        let may_be_deleted =
            after.open_deletions > 0 || after.deletions.iter().any(|deletion| deletion.version > *version);
        if !(is_deleted(key) && may_be_deleted) {
            context.fail("deletion-lost-row", format!("{key:?} of version {version} is missing"));
        } else if let Some(left) = oldest_left.filter(|(_, left)| *left <= version) {
            context.fail("deletion-torn", format!("{key:?} of version {version} is deleted, and {left:?} is not"));
        }
    }
}
