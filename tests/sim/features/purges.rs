//! Keyspaces that are restored, take part in transactions with another keyspace, and are then purged at once.
//!
//! What must hold:
//! * a keyspace that is being restored never says that it lacks a row of its backup;
//! * a purge undoes no acknowledged write to the other keyspace, and leaves no half of a transaction there.

use super::context::{Context, POLL, pause};
use bytes::Bytes;
use meridian_base::{
    error::Error,
    key::{KeyKind, Layout},
};
use meridian_node::{Node, wait_for_transactions};
use meridian_placement::{
    Command, CreateKeyspace, SplitPoints,
    backups::{Incomplete, MarkKeyspace, Marking, Part, RestoreEnd},
    policies::{DROPPED_KEPT_MS, Dropped},
};
use meridian_proto::{
    op::{self, Answer, Op},
    v1::{self, batch_item},
};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};
use tokio::time::{Instant, sleep};

/// The keyspace that stays.
pub(super) const KEYSPACE: &str = "partner";
/// The only row of the backup.
const SAVED_KEY: &str = "saved";
/// After the clients have stopped, a step is tried this often.
const LAST_ATTEMPTS: u32 = 30;

#[derive(Default)]
pub(super) struct Seen {
    /// The keyspace that was marked last, until its drop begins.
    current: Mutex<Option<String>>,
    /// The number of transactions so far.
    sent: AtomicU64,
    acknowledged: Mutex<BTreeSet<u64>>,
}

/// Takes one keyspace after the other through its life, until the clients stop.
pub(super) async fn cause(context: Arc<Context>, seen: Arc<Seen>) {
    let mut operator = Operator { context: &context, rng: context.stream("purges") };
    for round in 0.. {
        if !context.goes_on() || operator.live(&seen, &format!("staging{round}")).await.is_none() {
            return;
        }
        pause(&mut operator.rng, 200..1_500).await;
    }
}

/// Reads and writes the current keyspace. Its transactions go on after the drop, through nodes that may not know of it.
pub(super) async fn work(context: Arc<Context>, seen: Arc<Seen>) {
    let rng = &mut context.stream("partner of purges");
    let mut last = None;
    while context.goes_on() {
        pause(rng, 20..300).await;
        last = seen.current.lock().clone().or(last);
        let (Some(n), Some(name)) = (context.any_node(rng), &last) else { continue };
        if rng.random_bool(0.5) {
            transact(&context, &seen, n, name, rng.random_bool(0.5)).await;
            continue;
        }

        let get = v1::GetRequest { keyspace: name.clone(), key: SAVED_KEY.into(), ..Default::default() };
        match context.send(n, Op::Get(get)).await {
            Ok(Answer::Get(reply)) if !reply.found && seen.current.lock().as_ref() == Some(name) => {
                context.fail("half-restored", format!("n{n} says that {name} lacks its row"));
            }
            Err(error) if error.message.contains("lacks rows") => context.world.count("purges/closed"),
            _ => {}
        }
    }
}

pub(super) async fn check(context: &Context, seen: &Seen) {
    let Some(rows) = context.demand("the partner of purges is read", || context.rows(KEYSPACE)).await else { return };
    for number in 0..seen.sent.load(Relaxed) {
        let found = keys_of(number).map(|key| rows.contains_key(&key));
        if found[0] != found[1] {
            context.fail("purge-tore-transaction", format!("transaction {number} has left {found:?}"));
        } else if !found[0] && seen.acknowledged.lock().contains(&number) {
            context.fail("purge-undid-write", format!("transaction {number} was acknowledged"));
        }
    }
}

/// The rows of a transaction, at both ends of [`KEYSPACE`].
fn keys_of(number: u64) -> [Bytes; 2] {
    ["00", "ff"].map(|end| format!("{end}/{number}").into())
}

fn put(key: Bytes) -> v1::BatchItem {
    v1::BatchItem { op: Some(batch_item::Op::Put(v1::PutRequest { key, ..Default::default() })) }
}

/// Writes one row of `name` and two of [`KEYSPACE`]. `is_anchor`: the log of `name` decides the outcome.
async fn transact(context: &Context, seen: &Seen, n: u64, name: &str, is_anchor: bool) {
    let number = seen.sent.fetch_add(1, Relaxed);
    let keyed =
        |keyspace: &str, key| v1::KeyedItem { keyspace: keyspace.to_owned(), item: Some(put(key)), delete_range: None };
    let mut writes = Vec::from(keys_of(number).map(|key| keyed(KEYSPACE, key)));
    writes.insert(if is_anchor { 0 } else { 2 }, keyed(name, number.to_string().into()));

    let request = v1::TransactRequest { writes, ..Default::default() };
    let answer = context.send(n, Op::Transact(op::Transact { request, ..Default::default() })).await;
    if matches!(answer, Ok(Answer::Transact(reply)) if reply.applied) {
        seen.acknowledged.lock().insert(number);
    }
}

/// Does what `backup restore` and `keyspace drop --now` do. Each step is repeated until it succeeds.
struct Operator<'a> {
    context: &'a Context,
    rng: StdRng,
}

impl Operator<'_> {
    async fn live(&mut self, seen: &Seen, name: &str) -> Option<()> {
        // The plan's backups would be partial meanwhile.
        let is_marked = self.context.plan.backups.is_none();
        let mark = |marking| Command::MarkKeyspace(MarkKeyspace { name: name.to_owned(), marking: Some(marking) });
        if is_marked {
            let all = vec![Part::default()];
            self.drive(mark(Marking::Lacks(Incomplete { parts: all.clone(), closed: all, ..Incomplete::default() })))
                .await?;
            *seen.current.lock() = Some(name.to_owned());
        }
        self.fill(name).await?;
        if is_marked {
            self.drive(mark(Marking::Restored(RestoreEnd::default()))).await?;
        }
        *seen.current.lock() = Some(name.to_owned());
        pause(&mut self.rng, 100..1_500).await;

        // The last steps of this transaction are still under way during the drop.
        *seen.current.lock() = None;
        if let Some(n) = self.context.any_node(&mut self.rng) {
            transact(self.context, seen, n, name, self.rng.random_bool(0.7)).await;
        }
        let kept_until_ms = self.context.world.wall_ms() + DROPPED_KEPT_MS;
        self.drive(Command::DropAndKeep(Dropped { name: name.to_owned(), kept_until_ms })).await?;
        self.purge(name).await
    }

    async fn fill(&mut self, name: &str) -> Option<()> {
        self.drive(Command::CreateKeyspace(CreateKeyspace {
            name: name.to_owned(),
            kind: KeyKind::Bytes,
            layout: Layout::Ordered,
            replicas: 0,
            split_points: SplitPoints::Even(1),
            avoid: BTreeSet::new(),
        }))
        .await?;
        pause(&mut self.rng, 100..1_000).await;

        let context = self.context;
        let items = vec![put(SAVED_KEY.into())];
        let batch =
            v1::BatchRequest { keyspace: name.to_owned(), items, atomic: true, restores: true, ..Default::default() };
        self.repeat(|n| {
            let restore = Op::Write(batch.clone());
            async move { context.send(n, restore).await.is_ok() }
        })
        .await
    }

    async fn purge(&mut self, name: &str) -> Option<()> {
        let name = name.to_owned();
        let purge = move |node: Arc<Node>, deadline| {
            let name = name.clone();
            async move {
                meridian_node::confirm_map(&node, deadline).await?;
                let map = node.routing().map();
                for (id, _) in map.policies().dropped().into_iter().filter(|(_, dropped)| dropped.name == name) {
                    wait_for_transactions(&node, id, deadline).await?;
                    node.driver().execute(&Command::PurgeKeyspace(id), deadline).await?;
                }
                Ok(())
            }
        };
        self.on_any_node(purge).await?;
        self.context.world.count("purges/done");
        Some(())
    }

    async fn drive(&mut self, command: Command) -> Option<()> {
        self.on_any_node(move |node, deadline| {
            let command = command.clone();
            async move { node.driver().execute(&command, deadline).await.map(drop) }
        })
        .await
    }

    async fn on_any_node<F>(&mut self, step: impl Fn(Arc<Node>, Instant) -> F + Send + Sync) -> Option<()>
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        let context = self.context;
        let step = &step;
        self.repeat(|n| async move { context.on(n, step).await.is_some_and(|result| result.is_ok()) }).await
    }

    /// Tries a step at random nodes. `None`: the clients have stopped, and the cluster does not work.
    async fn repeat<F: Future<Output = bool>>(&mut self, step: impl Fn(u64) -> F) -> Option<()> {
        let mut attempts_left = LAST_ATTEMPTS;
        while attempts_left > 0 {
            if let Some(n) = self.context.any_node(&mut self.rng)
                && step(n).await
            {
                return Some(());
            }
            attempts_left -= u32::from(!self.context.goes_on());
            sleep(POLL).await;
        }
        None
    }
}
