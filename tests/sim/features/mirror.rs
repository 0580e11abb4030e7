//! A mirror of the shared keyspace. Each state that it shows is compared with the writes.
//!
//! The library's `Client` needs real connections. So the source of its mirror is compiled here once more, with a [`Client`]
//! and a [`Watch`] that have only what it uses.

#[allow(dead_code, unreachable_pub, reason = "the public API of the library")]
#[path = "../../../src/client/mirror.rs"]
mod library;

use super::{
    context::{Context, pause},
    writes::{KEYSPACE, Write, Writes},
};
use crate::{client::DEADLINE, gateways};
use bytes::Bytes;
use meridian_client::{BootInstant, Error, Router, Row, Time, keys, router};
use meridian_proto::v1;
use parking_lot::Mutex;
use rand::RngExt as _;
use std::{
    collections::BTreeMap,
    marker::PhantomData,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

struct Client(Router<gateways::Links>, Duration);

impl Client {
    const fn router(&self) -> &Router<gateways::Links> {
        &self.0
    }

    const fn deadline(&self) -> Duration {
        self.1
    }

    #[expect(clippy::unused_self, clippy::unnecessary_wraps, reason = "a simulation has one cluster")]
    const fn check_same_cluster(&self, _what: &str, _owner: ()) -> Result<(), Error> {
        Ok(())
    }
}

struct Watch<K>(&'static str, PhantomData<K>);

impl<K> Watch<K> {
    #[expect(clippy::unused_self, reason = "a simulation has one cluster")]
    const fn client(&self) {}

    fn into_request(self) -> v1::WatchRowsRequest {
        v1::WatchRowsRequest { keyspace: self.0.into(), ..Default::default() }
    }
}

/// The rows of the mirror, and its time.
struct Moment {
    version: u64,
    rows: BTreeMap<Bytes, Row>,
}

/// What the mirror has shown.
#[derive(Default)]
pub(super) struct Seen(Mutex<Vec<Moment>>);

/// Starts a mirror while rows are written, and looks at it after each change and each wait. Runs until it is aborted.
pub(super) async fn follow(context: Arc<Context>, writes: Arc<Writes>, seen: Arc<Seen>) {
    let rng = &mut context.stream("the mirror");
    context.during_faults(rng.random_range(0..5_000)).await;
    let mut mirror = loop {
        pause(rng, 50..500).await;
        if context.has_running_node() {
            let client = Client(gateways::router(&context.world).await, DEADLINE);
            match client.mirror(Watch::<keys::RawKeys>(KEYSPACE, PhantomData)).await {
                Ok(mirror) => break mirror,
                Err(error) => context.world.note(format_args!("the mirror does not begin: {error}")),
            }
        }
    };

    // After a wait, the mirror must show no moment before the awaited version.
    let awaited = AtomicU64::new(0);
    let look = |mirror: &library::Mirror| {
        let version = mirror.time().version().max(awaited.load(Relaxed));
        seen.0.lock().push(Moment { version, rows: mirror.read(Clone::clone) });
    };
    let waiter = mirror.clone();
    let waits = async {
        loop {
            pause(rng, 200..1_000).await;
            let version = writes.last_version();
            if version > waiter.time().version().max(awaited.load(Relaxed)) && waiter.wait_for(version).await.is_ok() {
                awaited.store(version, Relaxed);
                look(&waiter);
            }
        }
    };
    let changes = async {
        loop {
            look(&mirror);
            mirror.changed().await;
        }
    };
    tokio::join!(waits, changes);
}

/// Waits until the mirror has the last write. Checks that it always had the rows of its time.
pub(super) async fn judge(context: &Context, writes: &Writes, seen: &Seen) {
    let last = writes.last_version();
    let has_last = || async {
        let version = seen.0.lock().last().map(|moment| moment.version);
        (version >= Some(last)).then_some(()).ok_or_else(|| format!("it is at {version:?}, not {last}"))
    };
    context.demand("a mirror gets the last write", has_last).await;
    let moments = seen.0.lock();
    if !moments.is_sorted_by_key(|moment| moment.version) {
        context
            .fail("mirror-went-back", format!("{:?}", moments.iter().map(|moment| moment.version).collect::<Vec<_>>()));
    }
    for row in moments.iter().flat_map(|moment| moment.rows.values()) {
        writes.explain(&row.key, &row.value, row.version).unwrap_or_else(|why| context.fail("mirror-phantom-row", why));
    }
    let writes = writes.possible();
    let mut of_keys: BTreeMap<&Bytes, Vec<&Write>> = BTreeMap::new();
    for write in &writes {
        write.puts.iter().chain(&write.deletes).for_each(|key| of_keys.entry(key).or_default().push(write));
    }
    for Moment { version, rows } in moments.iter() {
        context.world.count("mirror/moments");
        for (key, writes) in &of_keys {
            let known = writes.iter().filter(|write| write.version.is_some_and(|at| at <= *version));
            let last = known.max_by_key(|write| write.version);
            let may_have_deleted = |write: &&Write| write.version.is_none() && write.deletes.as_ref() == Some(*key);
            // A put whose version is unknown can have given the row a TTL.
            let may_have_expired = |write: &&Write| write.version.is_none() && write.has_ttl;
            let is_right = match rows.get(*key) {
                Some(row) => last.is_some_and(|last| last.version == Some(row.version)),
                None => {
                    last.is_none_or(|last| last.has_ttl || !last.puts.contains(key))
                        || writes.iter().any(|write| may_have_deleted(write) || may_have_expired(write))
                }
            };
            if !is_right {
                context
                    .fail("mirror-wrong-row", format!("at {version}, {key:?} is {:?} after {last:?}", rows.get(*key)));
            }
        }
    }
}
