//! An ordered watch of the shared keyspace. Now and then it continues from its token, as a program does after a restart.

use super::{
    context::{Context, pause},
    writes::{KEYSPACE, Write, Writes},
};
use crate::gateways::router;
use bytes::Bytes;
use meridian_base::error::{Error, ErrorKind};
use meridian_proto::v1;
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use std::sync::Arc;

/// The changes from a beginning without a token until `HISTORY_COMPACTED`, or until the end of the run.
struct Stretch {
    after: u64,
    /// The watch says that it has returned all changes up to this version.
    resolved: u64,
    changes: Vec<v1::RowChange>,
}

/// What the watch has returned.
#[derive(Default)]
pub(super) struct Seen(Mutex<Vec<Stretch>>);

/// Watches until it is aborted.
pub(super) async fn watch(context: Arc<Context>, seen: Arc<Seen>) {
    let (rng, mut token) = (&mut context.stream("the ordered watch"), Bytes::new());
    loop {
        pause(rng, 50..500).await;
        if !context.has_running_node() {
            continue;
        }
        if let Err(error) = watch_for_a_while(&context, &seen, rng, &mut token).await {
            context.world.note(format_args!("the ordered watch fails: {error}"));
            if error.kind() == ErrorKind::HistoryCompacted {
                context.world.count("ordered/compacted");
                token.clear();
            }
        }
    }
}

async fn watch_for_a_while(context: &Context, seen: &Seen, rng: &mut StdRng, token: &mut Bytes) -> Result<(), Error> {
    let request =
        v1::WatchRowsRequest { keyspace: KEYSPACE.into(), ordered: true, token: token.clone(), ..Default::default() };
    let mut watch = router(&context.world).await.watch(request).await?;
    for _ in 0..rng.random_range(2..20) {
        let batch = watch.next().await?;
        let mut stretches = seen.0.lock();
        if token.is_empty() {
            stretches.push(Stretch { after: batch.resolved, resolved: batch.resolved, changes: Vec::new() });
        }
        *token = batch.token(None).expect("the watch has begun");
        let stretch = stretches.last_mut().expect("the watch has begun");
        // This also finds a transaction whose changes come in two batches.
        let is_in_order = batch.changes.is_sorted_by(|one, next| (one.version, &one.key) < (next.version, &next.key))
            && batch.changes.iter().all(|change| stretch.resolved < change.version && change.version <= batch.resolved);
        if !is_in_order {
            context.fail("ordered-out-of-order", format!("after {}: {batch:?}", stretch.resolved));
        }
        stretch.resolved = stretch.resolved.max(batch.resolved);
        stretch.changes.extend(batch.changes);
    }
    context.world.count("ordered/continued");
    Ok(())
}

/// Waits until the watch has the last write. Checks that it has returned all changes, and no others.
pub(super) async fn judge(context: &Context, writes: &Writes, seen: &Seen) {
    let last = writes.last_version();
    let has_last = || async {
        let resolved = seen.0.lock().last().map(|stretch| stretch.resolved);
        (resolved >= Some(last)).then_some(()).ok_or_else(|| format!("it is at {resolved:?}, not {last}"))
    };
    context.demand("an ordered watch gets the last write", has_last).await;
    let stretches = seen.0.lock();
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
