//! A partition is recovered from a replica that lacks acknowledged writes, in a keyspace of its own.
//!
//! If a majority of its nodes were really lost, the placement driver and the partitions of all workloads would lose their
//! quorum, too. So only the node of that replica is disconnected for a while, and the survey is made up: it is that of
//! an operator who could not reach the other replicas. These go on until they hear of the recovery, so clients and backups
//! read writes that are lost afterwards. In some runs the operator finds no replica at all, and accepts the loss only at the end.

use super::context::{Context, POLL, key_of, pause};
use crate::{
    faults::{Fault, Way},
    world::World,
};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use meridian_base::key::{NodeId, Replica, Span, position};
use meridian_node::{Node, RecoverySource, Survey, recover_partition};
use meridian_placement::{
    Command, Partition,
    backups::MarkKeyspace,
    recovery::{SurveyedReplica, Survivor, TERM_GAP},
};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::sleep;

pub(super) const KEYSPACE: &str = "recovered";

/// An acknowledged write.
#[derive(Debug)]
struct Written {
    key: Bytes,
    value: Bytes,
    version: u64,
    /// Whether the group that the recovery has begun, or one that was split from it, has acknowledged it.
    is_of_new_group: bool,
}

/// A recovery that was asked for.
struct Asked {
    span: Span,
    /// The node of the chosen replica, and how many times it had been started.
    survivor: (u64, u64),
    /// The versions of the rows that this replica had applied.
    had: BTreeMap<Bytes, u64>,
}

/// What is known about the rows.
#[derive(Default)]
pub(super) struct Rows {
    written: Mutex<Vec<Written>>,
    asked: Mutex<Option<Asked>>,
}

impl Rows {
    /// A replica may apply entries that are not on its own disk yet. So nothing is known of one whose node has crashed.
    pub(super) fn note_crashes(&self, world: &World) {
        if let Some(Asked { survivor: (n, life), had, .. }) = &mut *self.asked.lock()
            && world.lives(*n) != *life
        {
            had.clear();
        }
    }
}

/// The client. It writes each key about three times and then no more, so that later writes do not hide a loss.
pub(super) async fn write(context: Arc<Context>, rows: Arc<Rows>) {
    let rng = &mut context.stream("the recovered keyspace");
    for count in (0_u64..).take_while(|_| context.goes_on()) {
        pause(rng, 100..400).await;
        let Some(n) = context.any_node(rng) else { continue };
        put(&context, &rows, n, key_of("", count / 3 + rng.random_range(0..4)), count).await;
    }
}

/// The value of a later write to the same key must have a higher `count`.
async fn put(context: &Context, rows: &Rows, n: u64, key: Bytes, count: u64) {
    let value = Bytes::from(count.to_string());
    let put =
        v1::PutRequest { keyspace: KEYSPACE.into(), key: key.clone(), value: value.clone(), ..Default::default() };
    if let Ok(Answer::Write(reply)) = context.send(n, Op::Put(put)).await {
        let is_of_new_group = reply.info.is_some_and(|info| info.term >= TERM_GAP && !info.replayed);
        rows.written.lock().push(Written { key, value, version: reply.version, is_of_new_group });
    }
}

/// Asks for one recovery. It may fail.
pub(super) async fn cause(context: Arc<Context>, rows: Arc<Rows>) {
    let (world, rng) = (&context.world, &mut context.stream("the recovery"));
    context.during_faults(rng.random_range(1_000..1_001 + context.plan.chaos_ms * 2 / 3)).await;
    // The partition has one replica at first, and then two. A node that is lost at that time would take the quorum with it.
    let loses =
        context.plan.faults.iter().any(|planned| matches!(planned.fault, Fault::Lose { .. } | Fault::BitRot { .. }));
    while loses && world.lost().is_empty() && context.has_faults() {
        sleep(POLL).await;
    }
    while context.has_faults() || loses {
        if world.lost().iter().all(|n| world.life(*n).is_none()) && attempt(&context, &rows, rng).await {
            return;
        }
        if !context.has_faults() {
            return;
        }
        context.during_faults(500).await;
    }
}

/// Returns whether the recovery was asked for.
async fn attempt(context: &Context, rows: &Rows, rng: &mut StdRng) -> bool {
    let world = &context.world;
    let Some(partition) = context.partitions(KEYSPACE).choose(rng).cloned() else { return false };
    let follows =
        |member: &&Replica| world.life(member.node.0).is_some() && world.leader_of(partition.id) != Some(member.node.0);
    let Some(survivor) = partition.members.iter().filter(follows).copied().collect::<Vec<_>>().choose(rng).copied()
    else {
        return false;
    };
    let n = survivor.node.0;
    world.isolate(n, Way::Both);
    let via = world.awake().into_iter().filter(|other| *other != n).collect::<Vec<_>>().choose(rng).copied();
    // The client may wait for the disconnected node all this time, so there are some more writes to lose.
    let first = rng.random_range(0..1_000_000);
    let puts = via.into_iter().flat_map(|via| (first..first + 4).map(move |number| (via, key_of("more", number))));
    let puts: Vec<_> = puts.map(|(via, key)| put(context, rows, via, key, 0)).collect();
    join(join_all(puts), pause(rng, 800..2_000)).await;
    let now = context.partitions(KEYSPACE).into_iter().find(|now| now.id == partition.id);
    let asked = now.and_then(|now| survey(world, now, survivor)).zip(via);
    let is_asked = asked.is_some();
    if let Some((mut survey, via)) = asked {
        let here = world.node(n).partition(partition.id).expect("it was surveyed");
        let version = |key: &Bytes| here.group().read(|machine, _| Some(machine.store().get(key).ok()??.version));
        let mut had: BTreeMap<_, _> =
            rows.written.lock().iter().filter_map(|write| Some((write.key.clone(), version(&write.key)?))).collect();
        // The checks of backups expect whole ones.
        if context.plan.backups.is_none() && context.stream("no survivor").random_bool(0.4) {
            survey.choice = RecoverySource::Empty(survivor.node);
            had.clear();
        }

        *rows.asked.lock() = Some(Asked { span: survey.partition.span.clone(), survivor: (n, world.lives(n)), had });
        world.note(format_args!("{} is to be recovered: {:?}", partition.id, survey.choice));
        let recover =
            context.on(via, |node, deadline| async move { recover_partition(&node, &survey, deadline).await });
        // The call waits for a leader, which needs the disconnected node. The recovery goes on without the call.
        let _late = tokio::time::timeout(5 * POLL, recover).await;
    }
    for other in world.all().into_iter().map(NodeId) {
        world.network().heal(survivor.node, other);
        world.network().heal(other, survivor.node);
    }
    is_asked
}

/// What a survey finds that reaches only this replica. `None` if it does not run, or the driver would refuse.
fn survey(world: &World, partition: Partition, survivor: Replica) -> Option<Survey> {
    let here = world.life(survivor.node.0)?.node.partition(partition.id)?;
    let (group, is_reshaped) = (here.group(), partition.split.is_some() || partition.merge.is_some());
    if is_reshaped || group.replica() != survivor || !partition.members.contains(&survivor) {
        return None;
    }
    let (status, last) = (group.status(), group.last_log());
    let held = SurveyedReplica {
        replica: survivor.id,
        last_term: last.term,
        last_index: last.index,
        applied: status.applied.index,
        term: status.term,
        bounds: group.read(|machine, _| machine.store().epoch()),
        confirmed: false,
    };
    Some(Survey {
        partition,
        settling: Vec::new(),
        replies: BTreeMap::new(),
        choice: RecoverySource::Survivor(Survivor { survivor, held, term: status.term }),
        split_off: Vec::new(),
        gaps: Vec::new(),
    })
}

/// Checks that a partition that has begun empty has served nothing, and opens it.
async fn accept_loss(context: &Context, rows: &Rows) {
    let world = &context.world;
    let Some(map) = world.map() else { return };
    if !context.partitions(KEYSPACE).iter().any(|partition| map.is_closed(partition)) {
        return;
    }

    world.count("recovery/began-empty");
    let found = context.rows(KEYSPACE).await;
    if found.is_ok() || rows.written.lock().iter().any(|write| write.is_of_new_group) {
        context.fail("closed-partition-served", format!("the scan gives {:?} rows", found.map(|rows| rows.len())));
    }

    let accept = |node: Arc<Node>, deadline| async move {
        node.driver()
            .execute(&Command::MarkKeyspace(MarkKeyspace { name: KEYSPACE.into(), marking: None }), deadline)
            .await
    };
    let attempt = || async {
        context.on(world.running()[0], accept).await.ok_or("no answer")?.map_err(|error| error.to_string())
    };
    context.demand("the loss is accepted", attempt).await;
}

/// Checks that only writes are lost that the old group has acknowledged, and that the chosen replica lacked.
pub(super) async fn check(context: &Context, rows: &Rows) {
    accept_loss(context, rows).await;
    let Some(found) = context.demand("a recovered keyspace is read", || context.rows(KEYSPACE)).await else { return };
    let layout = context.world.map().and_then(|map| Some(map.keyspace_by_name(KEYSPACE)?.layout)).expect("it was read");
    let (written, asked) = (rows.written.lock(), rows.asked.lock());
    if written.iter().any(|write| write.is_of_new_group) {
        context.world.count("recovery/done");
    }
    for write in written.iter() {
        let now = found.get(&write.key);
        // A later write has a higher count. An earlier one that was delayed has a higher version.
        let count = |value: &Bytes| std::str::from_utf8(value).unwrap().parse::<u64>().unwrap();
        if now.is_some_and(|now| count(&now.value) >= count(&write.value) || now.version > write.version) {
            continue;
        }
        let may_be_lost = asked.as_ref().is_some_and(|Asked { span, had, .. }| {
            span.contains(&position(layout, &write.key)) && had.get(&write.key).is_none_or(|had| *had < write.version)
        });
        if may_be_lost && !write.is_of_new_group {
            context.world.count("recovery/lost-writes");
        } else {
            context.fail("recovery-lost-write", format!("{write:?} is {now:?}"));
        }
    }
}
