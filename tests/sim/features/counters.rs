//! Counters with a TTL, as a rate limiter has them. A client adds 1 to two of them, alone or in one atomic batch.
//!
//! The first increment starts the time of a counter, and later ones keep it.

use super::{
    context::{Context, key_of, pause},
    locks::KEYSPACE,
};
use meridian_proto::{
    op::{Answer, Op},
    v1::{self, batch_item, batch_item_reply},
};
use rand::RngExt as _;
use std::sync::Arc;

const TTL_MS: u64 = 2_000;

/// The client.
pub(super) async fn count(context: Arc<Context>) {
    let rng = &mut context.stream("counters");
    // The last answer that has shown each counter.
    let mut seen: [Option<v1::WriteReply>; 2] = [None, None];
    while context.goes_on() {
        pause(rng, 100..600).await;
        let Some(n) = context.any_node(rng) else { continue };
        let op = if rng.random_bool(0.5) { Op::Increment(increment(0)) } else { increment_both() };
        let replies = match context.send(n, op).await {
            Ok(Answer::Write(reply)) => vec![reply],
            Ok(Answer::Batch(reply)) => reply.items.into_iter().filter_map(written).collect(),
            _ => continue,
        };
        for (before, reply) in seen.iter_mut().zip(replies) {
            judge(&context, before.as_ref(), &reply);
            *before = Some(reply);
        }
    }
}

fn increment(counter: u64) -> v1::IncrementRequest {
    let key = key_of("counter", 2 * counter);
    v1::IncrementRequest {
        keyspace: KEYSPACE.into(),
        key,
        delta: 1,
        ttl_ms: TTL_MS,
        return_previous: true,
        session: None,
    }
}

fn increment_both() -> Op {
    let items =
        (0..2).map(|counter| v1::BatchItem { op: Some(batch_item::Op::Increment(increment(counter))) }).collect();
    Op::Write(v1::BatchRequest { keyspace: KEYSPACE.into(), items, atomic: true, ..Default::default() })
}

fn written(item: v1::BatchItemReply) -> Option<v1::WriteReply> {
    if let Some(batch_item_reply::Result::Write(reply)) = item.result { Some(reply) } else { None }
}

fn judge(context: &Context, before: Option<&v1::WriteReply>, reply: &v1::WriteReply) {
    let Some(found) = &reply.previous else {
        if before.is_some() {
            context.world.count("counters/expired");
        }
        return;
    };
    // What the increment before has found, if no other one came between.
    let earlier = before.filter(|before| before.version == found.version).and_then(|before| before.previous.as_ref());
    if found.expires == 0 || earlier.is_some_and(|earlier| earlier.expires != found.expires) {
        context.fail("counter-wrong-end", format!("{before:?}, then {reply:?}"));
    } else if earlier.is_some() {
        context.world.count("counters/kept");
    }
}
