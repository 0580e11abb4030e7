//! Transactions with reverse scans and increments. Clients append numbered entries to a ledger, and count them in another row.
//!
//! What must hold:
//! * a reverse scan that passes its check has found the last entry, so the counter equals the number of the new one;
//! * two counters that are only raised together are equal, and such a transaction has no conflict.

use super::context::{Context, pause};
use bytes::Bytes;
use meridian_client::keys::{key, parts};
use meridian_proto::{
    op::{self, Answer, Op},
    v1::{self, batch_item},
};
use rand::RngExt as _;
use std::sync::Arc;

pub(super) const KEYSPACE: &str = "ledger";
pub(super) const CLIENTS: u64 = 2;
/// The first part of each entry's key. The counters lie at both ends of the keyspace.
const ENTRIES: &str = "c0";

pub(super) async fn work(context: Arc<Context>, client: u64) {
    let rng = &mut context.stream(&format!("ledger {client}"));
    while context.goes_on() {
        pause(rng, 100..600).await;
        let Some(n) = context.any_node(rng) else { continue };
        if rng.random_bool(0.3) {
            raise_both(&context, n, rng.random_range(-5..10)).await;
        } else if let Some((last, checks)) = read_last(&context, n).await {
            // Lets the other client come between.
            pause(rng, 0..200).await;
            append(&context, n, last + 1, checks).await;
        }
    }
}

/// The number of the last entry or 0, and the checks of that read.
async fn read_last(context: &Context, n: u64) -> Option<(i64, Vec<v1::RangeCheck>)> {
    let mut scan = v1::ScanRequest {
        keyspace: KEYSPACE.into(),
        prefix: key(ENTRIES).unwrap().into(),
        order: v1::Order::Descending.into(),
        limit: Some(1),
        with_checks: true,
        ..Default::default()
    };
    let mut checks = Vec::new();
    loop {
        let Ok(Answer::Scan(page)) = context.send(n, Op::Scan(scan.clone())).await else { return None };
        checks.extend(page.checks);
        let last = page.rows.first().map(|row| parts::<(String, i64)>(&row.key).unwrap().1);
        if last.is_some() || page.next_page_token.is_empty() {
            return Some((last.unwrap_or(0), checks));
        }
        scan.page_token = page.next_page_token;
    }
}

async fn append(context: &Context, n: u64, number: i64, checks: Vec<v1::RangeCheck>) {
    let entry = v1::PutRequest { key: key((ENTRIES, number)).unwrap().into(), ..Default::default() };
    let Some(reply) = transact(context, n, checks, [batch_item::Op::Put(entry), increment("00/entries", 1)]).await
    else {
        return;
    };
    match reply.writes.as_slice() {
        _ if !reply.applied => context.world.count("ledger/conflicts"),
        [entry, counter] if !entry.existed && counter.number == Some(number) => context.world.count("ledger/appended"),
        _ => context.fail("ledger-miscounted", format!("entry {number}: {reply:?}")),
    }
}

async fn raise_both(context: &Context, n: u64, delta: i64) {
    let writes = [increment("00/sum", delta), increment("ff/sum", delta)];
    let Some(reply) = transact(context, n, Vec::new(), writes).await else { return };
    match reply.writes.as_slice() {
        [low, high] if low.number.is_some() && low.number == high.number => context.world.count("ledger/raised"),
        _ => context.fail("ledger-sums-differ", format!("{reply:?}")),
    }
}

fn increment(key: &'static str, delta: i64) -> batch_item::Op {
    batch_item::Op::Increment(v1::IncrementRequest { key: Bytes::from(key), delta, ..Default::default() })
}

async fn transact(
    context: &Context,
    n: u64,
    ranges: Vec<v1::RangeCheck>,
    writes: [batch_item::Op; 2],
) -> Option<v1::TransactReply> {
    let writes = writes.map(|op| v1::KeyedItem {
        keyspace: KEYSPACE.into(),
        item: Some(v1::BatchItem { op: Some(op) }),
        delete_range: None,
    });
    let request = v1::TransactRequest { ranges, writes: writes.into(), ..Default::default() };
    match context.send(n, Op::Transact(op::Transact { request, ..Default::default() })).await.ok()? {
        Answer::Transact(reply) => Some(*reply),
        other => panic!("wrote, got {other:?}"),
    }
}
