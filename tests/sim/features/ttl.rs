//! Rows with a TTL. A client overwrites its rows, and learns from each reply whether the row before had expired.
//!
//! The clocks of a run can be very wrong, so times are taken from the log:
//! * the version of a write is not before the stamp of any earlier entry, such as the one that has removed the row;
//! * the end of a row, less its TTL, is the stamp of its write.

use super::{
    context::{Context, key_of, pause},
    writes::{KEYSPACE, Write, Writes},
};
use bytes::Bytes;
use meridian_base::{error::Outcome, key::VERSION_COUNTER_BITS};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::{collections::BTreeMap, sync::Arc};

/// Number of keys in use.
const KEYS: usize = 4;
/// A row expires late if a write finds it this long after its end.
const LATE_MS: u64 = 200;

/// The last write of a key.
#[derive(Debug)]
struct Row {
    value: Bytes,
    /// 0: the row stays.
    ttl_ms: u64,
    /// Its end, if a read has shown it.
    expires: Option<u64>,
}

/// The rows whose last write is known.
#[derive(Default)]
pub(super) struct Rows(Mutex<BTreeMap<Bytes, Row>>);

/// The client.
pub(super) async fn write(context: Arc<Context>, writes: Arc<Writes>, rows: Arc<Rows>) {
    let rng = &mut context.stream("TTLs");
    let mut numbers: [u64; KEYS] = std::array::from_fn(|at| at as u64);
    while context.goes_on() {
        pause(rng, 100..600).await;
        let number = &mut numbers[rng.random_range(0..KEYS)];
        let (key, ttl_ms) =
            (key_of("ttl", *number), if rng.random_bool(0.2) { 0 } else { rng.random_range(200..2_500) });
        let put = v1::PutRequest {
            keyspace: KEYSPACE.into(),
            key: key.clone(),
            ttl_ms,
            return_previous: true,
            ..Default::default()
        };
        let write = Write { puts: vec![key.clone()], has_ttl: ttl_ms > 0, ..Write::default() };
        let (value, reply) =
            match writes.send(&context, rng, write, |value| Op::Put(v1::PutRequest { value, ..put })).await {
                Ok((value, Answer::Write(reply))) => (value, reply),
                Err(Some(Outcome::NotApplied)) => continue,
                _ => {
                    // The write can still be applied at any time, so the client goes on with another key.
                    *number += KEYS as u64;
                    rows.0.lock().remove(&key);
                    continue;
                }
            };
        let get = Op::Get(v1::GetRequest { keyspace: KEYSPACE.into(), key: key.clone(), options: None });
        let expires = match context.any_node(rng) {
            Some(n) => match context.send(n, get).await {
                Ok(Answer::Get(found)) => found.row.map(|row| row.expires),
                _ => None,
            },
            None => None,
        };
        let row = Row { value, ttl_ms, expires };
        let mut rows = rows.0.lock();
        judge(&context, rows.get(&key), &row, &reply);
        rows.insert(key, row);
    }
}

/// Checks a write, and what it has found of the row before it.
fn judge(context: &Context, before: Option<&Row>, row: &Row, reply: &v1::WriteReply) {
    let fail = |kind| context.fail(kind, format!("{before:?}, then {row:?}: {reply:?}"));
    let version_ms = reply.version >> VERSION_COUNTER_BITS;
    if row.expires.is_some_and(|end| (end == 0) != (row.ttl_ms == 0) || end > version_ms + row.ttl_ms) {
        fail("ttl-wrong-end");
    }
    let Some(before) = before else { return };
    let stamp_ms = row.expires.filter(|end| *end > 0).map(|end| end - row.ttl_ms);
    let end_before = before.expires.filter(|end| *end > 0);
    match &reply.previous {
        None if before.ttl_ms == 0 || end_before.is_some_and(|end| version_ms < end) => fail("ttl-expired-early"),
        None => context.world.count("ttl/expired"),
        Some(found) if found.value != before.value => fail("ttl-wrong-row"),
        Some(_) if stamp_ms.zip(end_before).is_some_and(|(stamp, end)| stamp > end + LATE_MS) => {
            fail("ttl-expired-late")
        }
        Some(_) => context.world.count("ttl/not-expired"),
    }
}

/// Checks that rows without a TTL are there. If the clocks are right, the others must expire although nothing is written.
pub(super) async fn check(context: &Context, rows: &Rows) {
    let attempt = || async {
        let found = context.rows(KEYSPACE).await?;
        match found.values().find(|row| row.expires > 0 && context.has_right_clocks) {
            Some(row) => Err(format!("{row:?} is left")),
            None => Ok(found),
        }
    };
    let Some(found) = context.demand("rows with a TTL expire", attempt).await else { return };
    for (key, row) in rows.0.lock().iter().filter(|(_, row)| row.ttl_ms == 0) {
        if found.get(key).is_none_or(|found| found.value != row.value) {
            context.fail("ttl-expired-early", format!("{key:?} was {row:?}, and is {:?}", found.get(key)));
        }
    }
}
