//! Ends leases that were not renewed, and removes the rows that are tied to them.
//!
//! Rows with a lease are not removed by the stamps of the log, as other rows are. When one is due, the leader of its
//! partition decides:
//!
//! | row | the leader |
//! |---|---|
//! | a lease itself | removes it, unless it has led for too short a time (see below) |
//! | a row that is tied to a lease | asks the leader of the lease. If the lease goes on, the row stays until the lease is due again. Otherwise it is removed |
//!
//! So no row ends before its lease. The entry in the log names the end of the row as the leader has seen it, and does
//! nothing if the row was renewed meanwhile. So a leader that was replaced or stood still removes nothing that is alive.
//!
//! `lease_time` says how long a lease lasts after its partition had no leader.

use super::{
    Leases,
    time::{Leadership, last_calls},
    ttl_ms_of,
};
use bytes::Bytes;
use futures_util::future::join_all;
use meridian_base::key::{NodeId, PartitionId, first_u64};
use meridian_env as env;
use meridian_kv as kv;
use meridian_node::{Node, Partition};
use meridian_placement::LEASES_KEYSPACE;
use meridian_transport::endpoint::{Reply, Service};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

/// Longest pause between two looks. This node may lead other partitions by then.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Shortest pause between two looks.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// Pause before a leader asks again for a lease that is due and not removed yet.
const ASK_AGAIN: Duration = Duration::from_millis(250);
/// Limit of one question or write.
const DEADLINE: Duration = Duration::from_secs(2);
/// Most rows of a partition that one look handles. The next look follows at once.
const ROWS_MAX: usize = 1_000;
/// Most leases that wait for a look after they have ended. The rows of others are removed when they are due.
const ENDED_MAX: usize = 10_000;

/// Leases that have ended, as other nodes have told.
#[derive(Default)]
pub(crate) struct EndedLeases {
    leases: Mutex<BTreeSet<u64>>,
    told: Notify,
}

impl Service for EndedLeases {
    fn handle(&self, _from: NodeId, body: Bytes, _reply: Reply) {
        self.add(body.as_chunks::<8>().0.iter().map(|id| first_u64(id)));
        self.told.notify_one();
    }
}

impl EndedLeases {
    fn add(&self, ended: impl IntoIterator<Item = u64>) {
        let mut leases = self.leases.lock();
        let room = ENDED_MAX.saturating_sub(leases.len());
        leases.extend(ended.into_iter().take(room));
    }
}

/// A row that is due, or whose lease has ended.
#[derive(Clone, Debug)]
struct DueRow {
    key: Bytes,
    expiry: kv::Expiry,
}

/// What a leader has to decide about in one partition.
#[derive(Default)]
struct Due {
    rows: Vec<DueRow>,
    /// When the next row is due.
    next_ms: Option<u64>,
    /// Whether [`ROWS_MAX`] rows were found, and perhaps not all.
    is_full: bool,
}

/// Decides about the rows with leases whose partitions this node leads.
#[derive(Default)]
struct Keeper {
    /// For each partition of leases on this node.
    leaderships: BTreeMap<PartitionId, Leadership>,
    /// The partitions from which leases are being removed.
    ending: Arc<Mutex<BTreeSet<PartitionId>>>,
}

/// Looks after leases and their rows, for as long as the node runs.
pub(crate) async fn run(leases: Weak<Leases>, ended: Arc<EndedLeases>) {
    let mut keeper = Keeper::default();
    // By the clock of the node, because that also counts the time in which the machine was suspended.
    let Some(mut planned_ms) = leases.upgrade().map(|this| this.node.now_ms()) else { return };
    loop {
        let Some(this) = leases.upgrade() else { return };
        let now_ms = this.node.now_ms();
        keeper.note_delay(now_ms, planned_ms);
        let told = std::mem::take(&mut *ended.leases.lock());
        let pause = keeper.look(&this, &told).await.max(PAUSE_MIN);
        ended.add(with_rows_left(&this.node, told));
        let done_ms = this.node.now_ms();
        keeper.note_delay(done_ms, now_ms + DEADLINE.as_millis() as u64);
        planned_ms = done_ms + pause.as_millis() as u64;
        drop(this);
        sleep(PAUSE_MIN).await;
        let _paused = timeout(pause - PAUSE_MIN, ended.told.notified()).await;
    }
}

/// Those of the `ended` leases that may still have rows on this node. They stay for the next look, whatever has kept this one
/// from removing the rows: a busy replica, a failed question or write, or a partition without a leader.
fn with_rows_left(node: &Node, ended: BTreeSet<u64>) -> BTreeSet<u64> {
    let mut left = BTreeSet::new();
    if ended.is_empty() {
        return left;
    }
    for partition in node.partitions() {
        let looked = partition.group().try_read(|machine| {
            let store = machine.store();
            // The leases of etcd's API have ids of their own.
            if store.etcd().is_none() {
                left.extend(ended.iter().filter(|lease| store.of_lease(**lease).next().is_some()));
            }
        });
        if looked.is_none() {
            return ended;
        }
    }
    left
}

impl Keeper {
    /// Notes that it is `now_ms` when it should be `planned_ms` at the latest.
    fn note_delay(&mut self, now_ms: u64, planned_ms: u64) {
        self.leaderships.values_mut().for_each(|leadership| leadership.note_delay(now_ms, planned_ms));
    }

    /// Looks at all partitions once. Returns the pause until the next look.
    async fn look(&mut self, leases: &Arc<Leases>, ended: &BTreeSet<u64>) -> Duration {
        let node = &leases.node;
        let map = node.routing().map();
        let Some(keyspace) = map.keyspace_by_name(LEASES_KEYSPACE).map(|keyspace| keyspace.id) else {
            return LOOK_EVERY;
        };
        let now_ms = node.now_ms();
        let mut next_ms = now_ms + LOOK_EVERY.as_millis() as u64;
        let (mut tied, mut is_full) = (Vec::new(), false);
        for partition in node.partitions() {
            let has_leases = map.partition(partition.id).is_some_and(|partition| partition.keyspace == keyspace);
            let leadership = has_leases.then(|| self.note_leader(node, &partition, now_ms));
            if !partition.group().is_leader() || leadership.is_some_and(|leadership| !leadership.leads()) {
                continue;
            }
            let due = partition.group().try_read(|machine| due_rows(machine.store(), now_ms, ended, leadership));
            let Some(due) = due else { continue };
            next_ms = next_ms.min(due.next_ms.unwrap_or(u64::MAX));
            match leadership {
                _ if due.rows.is_empty() => {}
                Some(leadership) => self.end_leases(leases, partition, leadership, now_ms),
                None => {
                    is_full |= due.is_full;
                    tied.push((partition, due.rows));
                }
            }
        }
        let asked = join_all(tied.iter().map(|(partition, due)| judge(leases, partition, due, now_ms))).await;
        let pause = Duration::from_millis(next_ms.saturating_sub(node.now_ms()));
        match asked.contains(&false) {
            true => pause.min(ASK_AGAIN),
            false if is_full => Duration::ZERO,
            false => pause,
        }
    }

    /// Begins to remove the leases of a partition that are due at `now_ms`, unless that has begun already.
    fn end_leases(&self, leases: &Arc<Leases>, partition: Arc<Partition>, leadership: Leadership, now_ms: u64) {
        if self.ending.lock().insert(partition.id) {
            let (leases, ending) = (Arc::clone(leases), Arc::clone(&self.ending));
            env::spawn(async move {
                end_leases(&leases, &partition, leadership, now_ms).await;
                ending.lock().remove(&partition.id);
            });
        }
    }

    /// Notes who leads a partition of leases.
    fn note_leader(&mut self, node: &Node, partition: &Arc<Partition>, now_ms: u64) -> Leadership {
        let known = self.leaderships.entry(partition.id).or_default();
        known.note(node, partition, now_ms);
        *known
    }
}

/// The rows that are due or whose lease has ended. If the rows are leases themselves, `leadership` says how long they
/// last.
fn due_rows(store: &kv::Store, now_ms: u64, ended: &BTreeSet<u64>, leadership: Option<Leadership>) -> Due {
    let mut due = Due::default();
    let row = |key: &[u8], expiry| DueRow { key: Bytes::copy_from_slice(key), expiry };
    for (key, expiry) in store.leased() {
        let end_ms = match leadership {
            Some(leadership) if expiry.at_ms <= now_ms => leadership.end_of(expiry.at_ms, lease_ttl_ms(store, key)),
            _ => expiry.at_ms,
        };
        if end_ms > now_ms {
            due.next_ms = Some(due.next_ms.map_or(end_ms, |next_ms| next_ms.min(end_ms)));
        } else {
            due.rows.push(row(key, expiry));
        }
        if expiry.at_ms > now_ms || due.rows.len() == ROWS_MAX {
            break;
        }
    }
    // The leases of etcd's API have ids of their own.
    if leadership.is_none() && store.etcd().is_none() {
        let told = ended.iter().flat_map(|lease| store.of_lease(*lease)).filter(|(_, expiry)| expiry.at_ms > now_ms);
        due.rows.extend(told.take(ROWS_MAX - due.rows.len()).map(|(key, expiry)| row(key, expiry)));
    }
    due.is_full = due.rows.len() == ROWS_MAX;
    due
}

fn lease_ttl_ms(store: &kv::Store, key: &[u8]) -> u64 {
    store.get(&Bytes::copy_from_slice(key)).ok().flatten().map_or(0, |row| ttl_ms_of(&row.value))
}

/// Removes the leases that are due at `now_ms` and that nobody renews while the partition works a little longer. Tells the
/// other nodes.
async fn end_leases(leases: &Leases, partition: &Partition, leadership: Leadership, now_ms: u64) {
    let group = partition.group();
    if !last_calls(partition).await {
        return;
    }
    while leadership.is_in_term_of(partition) {
        let due = group.read(|machine, _| due_rows(machine.store(), now_ms, &BTreeSet::new(), Some(leadership)));
        let deletes = due.rows.iter().map(|row| write_of(row, kv::Action::Delete { must_exist: false }));
        let removed = write(partition, deletes.collect()).await;
        let ended: Vec<u64> =
            due.rows.iter().zip(removed).filter(|(_, removed)| *removed).map(|(row, _)| row.expiry.lease).collect();
        if !ended.is_empty() {
            tracing::info!(count = ended.len(), "leases have ended, because they were not renewed");
            meridian_node::tell_leases_ended(&leases.node, &ended);
        }
        if ended.is_empty() || !due.is_full {
            return;
        }
    }
}

/// Asks for the leases of some rows. Keeps or removes the rows. Returns false if a question is open.
async fn judge(leases: &Leases, partition: &Partition, due: &[DueRow], now_ms: u64) -> bool {
    let deadline = Instant::now() + DEADLINE;
    let ids: BTreeSet<u64> = due.iter().map(|row| row.expiry.lease).collect();
    let asked = ids.into_iter().map(|lease| async move { (lease, leases.find(lease, deadline).await) });
    let found: BTreeMap<u64, _> = join_all(asked).await.into_iter().collect();
    let mut all_known = true;
    let mut writes = Vec::new();
    for row in due {
        let lease = row.expiry.lease;
        match &found[&lease] {
            Ok(None) => writes.push(write_of(row, kv::Action::Delete { must_exist: false })),
            Ok(Some(found)) if found.expires > now_ms => {
                let lifetime = kv::Lifetime { ms: found.expires - now_ms, lease };
                writes.push(write_of(row, kv::Action::Touch { lifetime }));
            }
            // It is due itself, and its leader has not decided yet. Or nobody answers for it.
            Ok(Some(_)) | Err(_) => all_known = false,
        }
    }
    write(partition, writes).await;
    all_known
}

/// A write that does nothing if the row was written or renewed since it was looked at.
fn write_of(row: &DueRow, action: kv::Action) -> kv::Write {
    let condition = kv::Condition::Ends(row.expiry);
    let item = kv::Item { key: row.key.clone(), condition, action, return_previous: false };
    kv::Write { session: None, op: kv::Op::Single(item) }
}

/// Returns for each write whether it was applied.
async fn write(partition: &Partition, mut writes: Vec<kv::Write>) -> Vec<bool> {
    if writes.is_empty() {
        return Vec::new();
    }
    let mut permit = partition.write_permit(Instant::now() + DEADLINE);
    // A write that finds no room is tried again with the next look.
    let admitted: Vec<bool> = writes.iter().map(|write| permit.admit(write, 0).is_ok()).collect();
    let mut keep = admitted.iter();
    writes.retain(|_| keep.next() == Some(&true));
    let mut written = partition.write_all(writes, permit).await.into_iter();
    let is_applied = |written: Option<_>| match written {
        Some(Ok(meridian_node::CommittedWrite {
            reply: kv::Reply { answer: Ok(kv::Effect::Single(done)), .. },
            ..
        })) => done.applied,
        _ => false,
    };
    admitted.into_iter().map(|admitted| admitted && is_applied(written.next())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_so_many_ended_leases_wait() {
        let ended = EndedLeases::default();
        ended.add(0..ENDED_MAX as u64 - 1);
        ended.add([u64::MAX - 1, u64::MAX]);
        ended.add([7_000_000]);
        assert_eq!(ended.leases.lock().len(), ENDED_MAX);
    }
}
