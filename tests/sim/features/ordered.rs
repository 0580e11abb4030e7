//! Default watches of the shared keyspace. Now and then each continues from its token, as a program does after a restart.
//!
//! The first runs in the client library. The others run in one node, where they share their work.
//! Their events must also follow real time, whichever nodes the writes have gone through.

use super::{
    context::{Context, key_of, pause},
    writes::{KEYSPACE, Write, Writes},
};
use crate::gateways::router;
use bytes::Bytes;
use futures_util::future::join_all;
use meridian_base::{
    error::{Error, ErrorKind},
    key::version_at,
};
use meridian_client::router::WatchBatch;
use meridian_proto::{op::Op, v1};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use std::sync::Arc;
use tokio::time::timeout_at;

pub(super) const WATCHERS: usize = 3;
/// With several, a write is in flight while a watch asks for the version of another one.
const WRITERS: usize = 3;

/// The changes from a beginning without a token until `HISTORY_COMPACTED`, or until the end of the run.
struct Stretch {
    after: u64,
    /// The watch says that it has returned all changes up to this version.
    resolved: u64,
    changes: Vec<v1::RowChange>,
}

/// What a watch has returned.
#[derive(Default)]
pub(super) struct Seen {
    stretches: Mutex<Vec<Stretch>>,
    token: Mutex<Bytes>,
}

impl Seen {
    fn request(&self) -> v1::WatchRowsRequest {
        v1::WatchRowsRequest { keyspace: KEYSPACE.into(), token: self.token.lock().clone(), ..Default::default() }
    }

    /// Takes the changes that the watcher has got of a batch.
    fn add(&self, context: &Context, batch: &WatchBatch, changes: &[v1::RowChange]) {
        let mut stretches = self.stretches.lock();
        let earlier_token = std::mem::replace(&mut *self.token.lock(), batch.token(None).expect("the watch has begun"));
        if earlier_token.is_empty() {
            stretches.push(Stretch { after: batch.resolved, resolved: batch.resolved, changes: Vec::new() });
        }

        // This also finds a transaction whose changes come in two batches.
        let stretch = stretches.last_mut().expect("the watch has begun");
        let is_in_order = changes.is_sorted_by(|one, next| (one.version, &one.key) < (next.version, &next.key))
            && changes.iter().all(|change| stretch.resolved < change.version && change.version <= batch.resolved);
        if !is_in_order {
            context.fail("ordered-out-of-order", format!("after {}: {changes:?} of {batch:?}", stretch.resolved));
        }
        stretch.resolved = stretch.resolved.max(batch.resolved);

        // A slice would keep its whole answer in the budget of a node.
        stretch.changes.extend(changes.iter().map(|change| v1::RowChange {
            key: Bytes::copy_from_slice(&change.key),
            value: Bytes::copy_from_slice(&change.value),
            ..change.clone()
        }));
    }
}

/// Lets all writers begin at once. Now and then, a client of one node has seen a version that is ahead of the clocks. The
/// partitions that this node writes to are then ahead of the others.
pub(super) async fn write_in_bursts(context: Arc<Context>, writes: Arc<Writes>) {
    let rng = &mut context.stream("bursts");
    let mut writers: Vec<_> =
        (0..WRITERS).map(|number| context.stream(&format!("writer {number} of bursts"))).collect();
    while context.goes_on() {
        pause(rng, 300..1_500).await;
        let ahead = context.any_node(rng).and_then(|n| context.world.life(n)).filter(|_| rng.random_bool(0.3));
        if let Some(life) = ahead {
            let node = life.responder.node();
            node.see(version_at(node.now_ms() + rng.random_range(10..80)));
        }

        join_all(writers.iter_mut().map(|rng| write_in_turn(&context, &writes, rng))).await;
    }
}

/// Writes rows of several partitions, one right after the other.
async fn write_in_turn(context: &Context, writes: &Writes, rng: &mut StdRng) {
    for _ in 0..4 {
        let key = key_of("turn", rng.random_range(0..8));
        let write = Write { puts: vec![key.clone()], ..Write::default() };
        let put = |value| Op::Put(v1::PutRequest { keyspace: KEYSPACE.into(), key, value, ..Default::default() });
        if !context.has_running_node() || writes.send(context, rng, write, put).await.is_err() {
            return;
        }
    }
}

/// Watches until it is aborted.
pub(super) async fn watch(context: Arc<Context>, seen: Arc<Seen>, number: usize) {
    let rng = &mut context.stream(&format!("ordered watch {number}"));
    loop {
        pause(rng, 50..500).await;
        let batches = rng.random_range(2..20);
        let result = match context.world.awake().first() {
            None => continue,
            Some(_) if number == 0 => watch_in_library(&context, &seen, batches).await,
            Some(n) => watch_in_node(&context, &seen, *n, batches).await,
        };

        match result {
            Ok(()) => context.world.count("ordered/continued"),
            Err(error) if error.kind() == ErrorKind::HistoryCompacted => {
                context.world.count("ordered/compacted");
                seen.token.lock().clear();
            }
            Err(error) => context.world.note(format_args!("ordered watch {number} fails: {error}")),
        }
    }
}

async fn watch_in_library(context: &Context, seen: &Seen, batches: u32) -> Result<(), Error> {
    let mut watch = router(&context.world).await.watch(seen.request()).await?;
    for _ in 0..batches {
        let batch = watch.next().await?;
        seen.add(context, &batch, &batch.changes);
    }
    Ok(())
}

async fn watch_in_node(context: &Context, seen: &Seen, n: u64, batches: u32) -> Result<(), Error> {
    let Some(responder) = context.world.life(n).map(|life| life.responder.clone()) else { return Ok(()) };
    let request = seen.request();
    let watch = |_, deadline| async move {
        let mut deliveries = Vec::new();
        let follow = async {
            let mut watcher = responder.watch(request).await?;
            for _ in 0..batches {
                deliveries.push(watcher.next().await?);
            }
            Ok(())
        };
        let result = timeout_at(deadline, follow).await.unwrap_or(Ok(()));
        (deliveries, result)
    };

    // A crash loses the replies.
    let Some((deliveries, result)) = context.on(n, watch).await else { return Ok(()) };
    for delivery in deliveries {
        seen.add(context, &delivery.of.batch, &delivery.changes);
        // The batch of a watcher that is alone has given its changes away.
        if !delivery.of.batch.changes.is_empty() {
            context.world.count("ordered/shared");
        }
    }
    result
}

/// Waits until the watch has the last write. Checks that it has returned all changes, and no others.
pub(super) async fn judge(context: &Context, writes: &Writes, seen: &Seen) {
    let last = writes.last_version();
    let has_last = || async {
        let resolved = seen.stretches.lock().last().map(|stretch| stretch.resolved);
        (resolved >= Some(last)).then_some(()).ok_or_else(|| format!("it is at {resolved:?}, not {last}"))
    };
    context.demand("an ordered watch gets the last write", has_last).await;
    let stretches = seen.stretches.lock();
    let changes = || stretches.iter().flat_map(|stretch| &stretch.changes);
    for put in changes().filter(|change| !change.removed) {
        writes
            .explain(&put.key, &put.value, put.version)
            .unwrap_or_else(|why| context.fail("ordered-phantom-event", why));
    }
    let writes = writes.possible();
    for removal in changes().filter(|change| change.removed) {
        let removes = |write: &Write| {
            let deletes =
                write.deletes.as_ref() == Some(&removal.key) && write.version.is_none_or(|at| at == removal.version);
            deletes || (write.has_ttl && write.puts.contains(&removal.key))
        };
        if !writes.iter().any(removes) {
            context.fail("ordered-phantom-event", format!("{removal:?}"));
        }
    }
    for (stretch, write) in stretches.iter().flat_map(|stretch| writes.iter().map(move |write| (stretch, write))) {
        let Some(version) = write.version.filter(|at| stretch.after < *at && *at <= stretch.resolved) else { continue };
        if write.follows.as_ref().is_some_and(|(earlier, _)| version <= *earlier) {
            context.fail("ordered-against-real-time", format!("{write:?}"));
        }
        let has = |key: &Bytes| stretch.changes.iter().any(|change| change.version == version && change.key == key);
        if !write.puts.iter().chain(write.deletes.iter().filter(|_| write.has_deleted)).all(has) {
            context.fail(
                "ordered-lost-event",
                format!("{write:?} in a watch from {} to {}", stretch.after, stretch.resolved),
            );
        } else if write.puts.len() > 1 {
            context.world.count("ordered/transactions");
        }
    }
}
