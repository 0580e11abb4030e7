//! Ends the transactions that have lost their coordinator, in the partitions that this node leads.
//!
//! | a partition has | its leader |
//! |---|---|
//! | a transaction of which it is the anchor, and on which this node does not work | cancels the participants, logs the outcome, and brings it to them |
//! | a committed transaction that all participants have confirmed | lets the anchor forget it |
//! | a record that is older than [`ASK_AFTER`] | asks the anchor for the outcome |
//!
//! Each of these can fail. A later look then begins again, so no lock stays if the partitions have quorums.

use super::{
    carrier::{Carrier, Destination, Transaction, ending_deadline},
    participant::{self, Urgency},
    running::Listed,
};
use futures_util::future::join_all;
use meridian_base::{
    error::Error,
    key::PartitionId,
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_kv::{self as kv, Phase, Step, TransactionId, Vote};
use meridian_node::Partition;
use meridian_telemetry as telemetry;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Pause between two looks while a replica on this node has a transaction.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The same while none has. It is shorter than an election.
const LOOK_IDLE_EVERY: Duration = Duration::from_millis(500);
/// A participant asks for the outcome of a transaction after this time.
const ASK_AFTER: Duration = Duration::from_millis(250);
/// Longest pause between two attempts to end a transaction.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A transaction that the keeper has seen in a partition.
#[derive(Clone, Copy, Debug)]
struct Seen {
    since: Instant,
    /// When to try to end it.
    due: Instant,
}

#[derive(Default)]
struct Keeper {
    seen: BTreeMap<(PartitionId, TransactionId), Seen>,
}

/// Looks after transactions for as long as the node runs.
pub(super) async fn run(carrier: Weak<Carrier>) {
    let mut keeper = Keeper::default();
    loop {
        let Some(this) = carrier.upgrade() else { return };
        let has_any = keeper.look(&this);
        drop(this);
        sleep(if has_any { LOOK_EVERY } else { LOOK_IDLE_EVERY }).await;
    }
}

impl Keeper {
    /// Looks at all replicas once. Returns whether one of them has a transaction.
    fn look(&mut self, carrier: &Arc<Carrier>) -> bool {
        let (now, before) = (Instant::now(), std::mem::take(&mut self.seen));
        let (mut confirmed, mut has_any) = (carrier.running.take_confirmed(), false);
        let (mut open, mut oldest) = (0, Duration::ZERO);
        for partition in carrier.node.partitions() {
            let (is_leader, mut forgotten) = (partition.group().is_leader(), Vec::new());
            // A replica that applies a long entry has its turn next time.
            partition.group().try_read(|machine| {
                let store = machine.store();
                has_any |= store.has_locks() || store.coordinations().next().is_some();
                if !is_leader {
                    return;
                }
                // Returns whether it is time to end the transaction, and for how long it has been here.
                let mut note = |id, delay: Duration| {
                    let known = self.seen.get(&(partition.id, id)).map(|seen| (false, now - seen.since));
                    known.unwrap_or_else(|| {
                        let Seen { since, due } =
                            before.get(&(partition.id, id)).copied().unwrap_or(Seen { since: now, due: now + delay });
                        let next = if due <= now { now + ((now - since) / 8).min(PAUSE_MAX) } else { due };
                        self.seen.insert((partition.id, id), Seen { since, due: next });
                        (due <= now && !planted(Bug::LostCoordinatorIgnored), now - since)
                    })
                };
                for (id, coordination) in store.coordinations() {
                    if let Some(listed) = confirmed.remove(&id) {
                        forgotten.push(listed);
                    } else if note(id, Duration::ZERO).0
                        && let Some(listed) = carrier.running.try_begin((id, None))
                    {
                        env::spawn(succeed(Arc::clone(carrier), Arc::clone(&partition), listed, coordination.clone()));
                    }
                }
                for record in store.open_transactions() {
                    let (is_due, age) = note(record.id, ASK_AFTER);
                    (open, oldest) = (open + 1, oldest.max(age));
                    if is_due && let Some(listed) = carrier.running.try_begin((record.id, Some(partition.id))) {
                        env::spawn(ask(Arc::clone(carrier), Arc::clone(&partition), listed, record.anchor.clone()));
                    }
                }
            });
            if !forgotten.is_empty() {
                env::spawn(forget(partition, forgotten));
            }
        }
        metrics::gauge!(telemetry::TRANSACTIONS_OPEN).set(f64::from(open));
        metrics::gauge!(telemetry::TRANSACTION_OLDEST_SECONDS).set(oldest.as_secs_f64());
        has_any
    }
}

/// Ends a transaction as the successor of its coordinator.
async fn succeed(carrier: Arc<Carrier>, anchor: Arc<Partition>, listed: Listed, found: kv::Coordination) {
    let transaction =
        Transaction { id: listed.id(), outline: &found.outline, map_version: found.map_version, urgency: Urgency::Now };
    let commit = match found.committed {
        Some(version) => Some(version),
        None => match decide(&carrier, &anchor, transaction).await {
            Ok(Some(Vote::Committed(version))) => Some(version),
            // `Over`: it is aborted, or all participants have confirmed its commit and have no record left.
            Ok(Some(_)) => None,
            Ok(None) | Err(_) => return,
        },
    };
    if carrier.finish(transaction, 0..found.outline.parts.len(), commit, ending_deadline(&anchor)).await.is_ok() {
        metrics::counter!(telemetry::TRANSACTIONS_TAKEN_OVER_TOTAL).increment(1);
        if commit.is_some() {
            listed.confirmed();
        }
    }
}

/// Cancels all parts and logs the outcome. Returns the anchor's answer; `None` if the outcome depends on a part that has not
/// answered.
async fn decide(carrier: &Carrier, anchor: &Partition, transaction: Transaction<'_>) -> Result<Option<Vote>, Error> {
    let deadline = ending_deadline(anchor);
    let cancel = async |part: u32, of: &kv::Part| {
        let step = Step { id: transaction.id, position: of.head.clone(), phase: Phase::Cancel { part } };
        let voted = match part {
            0 => participant::propose(&carrier.node, anchor, step, Urgency::Now, deadline).await,
            _ => carrier.send(Destination::of(of.keyspace, transaction.map_version), step, deadline).await,
        };
        voted.ok().map(|voted| voted.vote)
    };
    let all: Vec<_> = (0..).zip(&transaction.outline.parts).map(|(part, of)| cancel(part, of)).collect();
    let Some(verdict) = transaction.outline.succeed(&join_all(all).await) else { return Ok(None) };
    Ok(Some(carrier.decide(transaction, verdict, ending_deadline(anchor)).await?.vote))
}

/// Asks the anchor for the outcome of a transaction. If it has one, ends the records of this participant.
async fn ask(carrier: Arc<Carrier>, partition: Arc<Partition>, listed: Listed, anchor: kv::Anchor) {
    let id = listed.id();
    let deadline = ending_deadline(&partition);
    let question = Step { id, position: anchor.position, phase: Phase::Cancel { part: 0 } };
    let answer = carrier.send(Destination::of(anchor.keyspace, anchor.map_version), question, deadline).await;
    let commit = match answer.map(|voted| voted.vote) {
        Ok(Vote::Committed(version)) => Some(version),
        Ok(Vote::Over { .. }) => None,
        _ => return,
    };
    let position = partition.group().read(|machine, _| machine.store().span().start.clone());
    let finish = Step { id, position, phase: Phase::Finish { commit } };
    let _failed =
        participant::propose(&carrier.node, &partition, finish, Urgency::Now, ending_deadline(&partition)).await;
}

async fn forget(anchor: Arc<Partition>, confirmed: Vec<Listed>) {
    let write = kv::Write { session: None, op: kv::Op::Forget(confirmed.iter().map(Listed::id).collect()) };
    let mut permit = anchor.write_permit(ending_deadline(&anchor));
    if permit.admit(&write, 0).is_ok() {
        anchor.write_deferred(vec![write], permit).await;
    }
}
