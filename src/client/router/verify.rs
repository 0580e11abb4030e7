//! Checks a transaction without writes: finds out whether all its checks hold at one moment. Nothing is logged or locked.
//!
//! Each partition answers at a moment of its own. That is enough for a *lasting* check, which never holds again once it has
//! failed: a version, or a check with the time of its read. It held when the transaction read it and it holds now, so it
//! held in between.
//!
//! Other checks, such as "the value is 0", can fail and hold again. They need two rounds:
//!
//! 1. Their partitions check them, and tell their times.
//! 2. All partitions check, with these times as the times of the reads. Now all checks are lasting, and they held together
//!    between the rounds.
//!
//! If only one partition has such checks, the second round leaves it out: all checks held when it answered.

use super::{
    Router,
    caller::Caller,
    mismatched, time_of,
    transact::{Located, Place, one_partition},
};
use futures_util::future::try_join_all;
use meridian_base::{
    error::{Error, ErrorKind},
    key::PartitionId,
};
use meridian_map::Map;
use meridian_proto::{
    op::{self, Answer, Op},
    v1::{self, condition::Must},
};
use std::{borrow::Borrow, collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

/// Pause before the checks begin again, because rows or partitions have changed between the rounds.
const AGAIN_AFTER: Duration = Duration::from_millis(1);

/// The checks of one partition.
#[derive(Default)]
struct Group<'a> {
    keyspace: String,
    request: v1::TransactRequest,
    places: Vec<&'a Place>,
    /// The position of each check in the transaction.
    rows: Vec<u32>,
    /// The same for ranges.
    ranges: Vec<u32>,
}

impl Group<'_> {
    /// The `read_at` of each check that can fail and hold again.
    fn missing_times(&mut self) -> impl Iterator<Item = &mut u64> {
        let rows = self.request.checks.iter_mut().filter(|check| !matches!(must(check), Some(Must::Version(_))));
        let ranges = self.request.ranges.iter_mut().map(|range| &mut range.read_at);
        rows.map(|check| &mut check.read_at).chain(ranges).filter(|read_at| **read_at == 0)
    }

    /// Adds the answer of the partition to that of the transaction.
    fn add_to(&self, reply: &mut v1::TransactReply, answer: v1::TransactReply) {
        reply.changed_rows.extend(answer.changed_rows.iter().filter_map(|at| self.rows.get(*at as usize)));
        reply.changed_ranges.extend(answer.changed_ranges.iter().filter_map(|at| self.ranges.get(*at as usize)));
        reply.reads.extend(answer.reads);
    }
}

fn must(check: &v1::RowCheck) -> Option<&Must> {
    check.condition.as_ref()?.must.as_ref()
}

/// Groups the checks by their partitions. Also returns the ranges that no partition holds: they were split since they were
/// read.
fn groups_of<'a>(
    map: &Map,
    request: &v1::TransactRequest,
    (rows, ranges): (&'a [Place], &'a [Place]),
) -> (Vec<Group<'a>>, Vec<u32>) {
    let (mut groups, mut split) = (BTreeMap::<PartitionId, Group<'a>>::new(), Vec::new());
    for ((at, place), check) in (0..).zip(rows).zip(&request.checks) {
        // If the map has no partition for a key, the request goes on with a newer map. Partition 0 holds no rows.
        let partition = if let Located::In(partition) = place.locate(map) { partition } else { PartitionId(0) };
        let group = groups.entry(partition).or_default();
        group.keyspace.clone_from(&check.keyspace);
        // The API gives `read_at` a meaning only for absent rows.
        let read_at = if matches!(must(check), Some(Must::Absent(_))) { check.read_at } else { 0 };
        group.request.checks.push(v1::RowCheck { read_at, ..check.clone() });
        group.places.push(place);
        group.rows.push(at);
    }
    for ((at, place), range) in (0..).zip(ranges).zip(&request.ranges) {
        let Located::In(partition) = place.locate(map) else {
            split.push(at);
            continue;
        };
        let group = groups.entry(partition).or_default();
        group.keyspace.clone_from(&range.keyspace);
        group.request.ranges.push(range.clone());
        group.places.push(place);
        group.ranges.push(at);
    }
    (groups.into_values().collect(), split)
}

impl<C: Caller> Router<C> {
    /// Checks that all rows and ranges of a transaction without writes are as expected at one moment.
    pub(super) async fn verify(
        &self,
        request: v1::TransactRequest,
        rows: &[Place],
        ranges: &[Place],
        deadline: Instant,
    ) -> Result<v1::TransactReply, Error> {
        loop {
            let (groups, split) = groups_of(&self.routing().map(), &request, (rows, ranges));
            let mut reply = v1::TransactReply { changed_ranges: split, ..Default::default() };
            match self.verify_groups(groups, &mut reply, deadline).await {
                Ok(true) => {
                    reply.changed_rows.sort_unstable();
                    reply.changed_ranges.sort_unstable();
                    reply.applied = reply.changed_rows.is_empty() && reply.changed_ranges.is_empty();
                    return Ok(reply);
                }
                Ok(false) => {}
                // A partition was split meanwhile.
                Err(error) if error.kind() == ErrorKind::CrossPartition => {}
                Err(error) => return Err(error),
            }
            sleep(AGAIN_AFTER).await;
            if Instant::now() >= deadline {
                let message = "the deadline passed, and the rows changed each time while they were checked";
                return Err(Error::new(ErrorKind::TransactionConflict, message));
            }
        }
    }

    /// Adds the checks that do not hold to `reply`. Returns false if rows have changed between the rounds, so that nothing
    /// is known.
    async fn verify_groups(
        &self,
        groups: Vec<Group<'_>>,
        reply: &mut v1::TransactReply,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let (mut timed, mut lasting) = (Vec::new(), Vec::new());
        for mut group in groups {
            if group.missing_times().next().is_some() { timed.push(group) } else { lasting.push(group) }
        }
        let first = self.verify_all(&timed, deadline).await?;
        let all_hold = first.iter().all(|answer| answer.applied);
        let is_asked_again = all_hold && timed.len() > 1;
        for (group, answer) in timed.iter_mut().zip(first) {
            if is_asked_again {
                let time = time_of(answer.reads.first().ok_or_else(mismatched)?)?.max(1);
                group.missing_times().for_each(|read_at| *read_at = time);
            } else {
                group.add_to(reply, answer);
            }
        }
        let again = if is_asked_again { timed.len() } else { 0 };
        let groups: Vec<Group<'_>> = timed.into_iter().take(again).chain(lasting).collect();
        let second = self.verify_all(&groups, deadline).await?;
        if second[..again].iter().any(|answer| !answer.applied) {
            return Ok(false);
        }
        groups.iter().zip(second).for_each(|(group, answer)| group.add_to(reply, answer));
        Ok(true)
    }

    /// Asks the partitions of these groups at the same time.
    async fn verify_all(&self, groups: &[Group<'_>], deadline: Instant) -> Result<Vec<v1::TransactReply>, Error> {
        try_join_all(groups.iter().map(|group| self.verify_group(group, deadline)).collect::<Vec<_>>()).await
    }

    async fn verify_group(&self, group: &Group<'_>, deadline: Instant) -> Result<v1::TransactReply, Error> {
        let verify =
            op::Verify { keyspace: group.keyspace.clone(), request: group.request.clone(), ..Default::default() };
        self.verify_in_one(&group.places, verify, deadline).await
    }

    /// Asks the one partition that has all these places.
    pub(super) async fn verify_in_one(
        &self,
        places: &[impl Borrow<Place> + Sync],
        verify: op::Verify,
        deadline: Instant,
    ) -> Result<v1::TransactReply, Error> {
        let locate = |map: &Map, _: &Op| one_partition(map, places.iter().map(Borrow::borrow));
        match self.partitions().read(&locate, &mut Op::Verify(verify), None, deadline).await?.result {
            Answer::Verify(reply) => Ok(*reply),
            _ => Err(mismatched()),
        }
    }
}
