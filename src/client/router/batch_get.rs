//! Reads many rows by their keys, in rounds.
//!
//! A round asks all partitions concerned at the same time, for [`ROUND_BYTES`] of rows in total. Each partition gets a
//! share of these bytes. It returns the rows that fit into its share, and the sizes of the others. The next round asks
//! for as many of those as fit. So small rows need one round, and large rows several.
//!
//! Invariants:
//! * a round brings at most [`ROUND_BYTES`], so a request never holds much more than its answer;
//! * a row that was left out is never reported as absent.

use super::{
    KeyspaceInfo, Router,
    caller::Caller,
    mismatched,
    moment::{self, Keys, PartKeys, PartRead, Promise, Reading, Target},
};
use crate::{
    consistency::{self, ReadLevel},
    query::{self, ANSWER_BYTES_MAX},
};
use bytes::Bytes;
use futures_util::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
    stream::{self, FuturesUnordered},
};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{PartitionId, position},
};
use meridian_map::Map;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};
use tokio::time::Instant;

/// Bytes of keys and values that one round asks for. The largest row fits.
const ROUND_BYTES: u64 = ANSWER_BYTES_MAX;
/// Rounds in a row that may bring no row. That happens when partitions split, or when rows have grown since their sizes
/// were reported.
const EMPTY_ROUNDS_MAX: u32 = 8;
/// Absent rows that are looked for at other replicas at the same time.
const CONFIRMED_AT_ONCE_MAX: usize = 32;

/// A key whose row was not read yet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct OpenKey {
    /// Its index in the request.
    index: usize,
    /// Size of its row; 0 if not known.
    bytes: u64,
}

/// What has been read so far.
struct Progress {
    items: Vec<v1::GetReply>,
    /// Bytes of the keys and values in `items`.
    bytes: u64,
    /// In the order of the request.
    open: Vec<OpenKey>,
    /// The keys that each answer of a partition has brought, by their indexes.
    answers: Vec<Vec<usize>>,
}

impl Progress {
    fn new(keys: usize) -> Self {
        let open = (0..keys).map(|index| OpenKey { index, bytes: 0 }).collect();
        Self { items: vec![v1::GetReply::default(); keys], bytes: 0, open, answers: Vec::new() }
    }

    /// Size of the complete answer, as far as the sizes of the rows are known.
    fn total_bytes(&self) -> u64 {
        self.bytes + bytes_of(&self.open)
    }

    /// Takes out the keys for the next round: from the first to the last, each whose row still fits into `bytes_max`.
    fn take_next(&mut self, bytes_max: u64) -> Vec<OpenKey> {
        let mut room = bytes_max;
        let (next, later) = std::mem::take(&mut self.open).into_iter().partition(|key| {
            let fits = key.bytes <= room;
            room -= if fits { key.bytes } else { 0 };
            fits
        });
        self.open = later;
        next
    }

    /// Adds the answer to these keys. Rows that it leaves out are open again.
    fn add(&mut self, asked: &[OpenKey], reply: v1::BatchGetReply) {
        let left_out: BTreeMap<usize, u64> =
            reply.unanswered.iter().map(|left_out| (left_out.index as usize, left_out.bytes)).collect();
        let mut answered = Vec::with_capacity(asked.len());
        for (at, (key, item)) in asked.iter().zip(reply.items).enumerate() {
            match left_out.get(&at) {
                Some(bytes) => self.open.push(OpenKey { index: key.index, bytes: *bytes }),
                None => {
                    self.bytes += row_bytes(&item);
                    self.items[key.index] = item;
                    answered.push(key.index);
                }
            }
        }
        self.answers.extend(Some(answered).filter(|answered| !answered.is_empty()));
    }

    /// The answers of the partitions. None if there is only one, which needs no verify.
    fn parts(&self, keys: &[Bytes]) -> Vec<PartRead> {
        let row = |index: &usize| (keys[*index].clone(), self.items[*index].row.as_ref().map(|row| row.version));
        let part = |answered: &Vec<usize>| {
            let rows = PartKeys::Rows(answered.iter().map(row).collect());
            PartRead::new(rows, self.items[answered[0]].read.as_ref(), false)
        };
        self.answers.iter().filter(|_| self.answers.len() > 1).map(part).collect()
    }

    fn into_reply(self) -> v1::BatchGetReply {
        let unanswered = |key: OpenKey| v1::Unanswered { index: key.index as u32, bytes: key.bytes };
        let unanswered = self.open.into_iter().map(unanswered).collect();
        v1::BatchGetReply { items: self.items, unanswered, verified: None }
    }
}

fn bytes_of(keys: &[OpenKey]) -> u64 {
    keys.iter().map(|key| key.bytes).sum()
}

/// Size of the row in an answer.
fn row_bytes(item: &v1::GetReply) -> u64 {
    item.row.as_ref().map_or(0, |row| (row.key.len() + row.value.len()) as u64)
}

/// A get of many keys that can be repeated.
struct RowsReading<'a, C: Caller> {
    router: &'a Router<C>,
    keyspace: KeyspaceInfo,
    request: v1::BatchGetRequest,
    deadline: Instant,
    /// Whether its rows need several answers of a node.
    is_large: bool,
}

impl<C: Caller> Reading for RowsReading<'_, C> {
    fn target(&self) -> Target {
        Target::new(self.keyspace, &self.request.keyspace, self.request.options.as_ref())
    }

    fn deadline(&self) -> Instant {
        self.deadline
    }

    fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.keyspace.id, &self.request.keys).hash(&mut hasher);
        hasher.finish()
    }

    fn keys(&self, _: &Map, _: usize) -> Keys {
        Keys::Rows(self.request.keys.clone())
    }

    fn read(&mut self) -> BoxFuture<'_, Result<(Answer, Vec<PartRead>), Error>> {
        Box::pin(async move {
            let progress = self.router.read_rounds(self.keyspace, &self.request, self.deadline).await?;
            let parts = progress.parts(&self.request.keys);
            self.is_large = progress.bytes > ANSWER_BYTES_MAX / 2;
            Ok((Answer::BatchGet(progress.into_reply()), parts))
        })
    }

    fn request(&mut self) -> Option<Op> {
        let options = moment::options_for_node(self.request.options.as_ref());
        Some(Op::BatchGet(v1::BatchGetRequest { options, ..self.request.clone() }))
    }

    fn read_large(&mut self) -> Option<BoxFuture<'_, Result<Option<Answer>, Error>>> {
        let Self { router, keyspace, request, deadline, is_large } = &*self;
        let read = async move {
            let held = router.hold_keys(request, *deadline).await?;
            let get = v1::BatchGetRequest { moment: held.moment, ..request.clone() };
            let answer = if get.moment == 0 {
                Ok(None)
            } else {
                router.get_at_moment(*keyspace, get, *deadline).await.map(Some)
            };
            router.release_keys(held).await;
            answer
        };
        is_large.then(|| read.boxed())
    }
}

impl<C: Caller> Router<C> {
    /// Reads many rows. `answer_bytes_max` of the request limits their bytes; here, 0 means no limit.
    pub(super) async fn batch_get(&self, mut get: v1::BatchGetRequest, deadline: Instant) -> Result<Answer, Error> {
        let keyspace = self.keyspace(&get.keyspace, deadline).await?;
        ReadLevel::of(get.options.as_ref())?;
        query::check_items("keys", get.keys.len())?;
        for key in &get.keys {
            query::check_key(keyspace.kind, key)?;
        }

        let promise = Promise::of(get.options.as_mut());
        if promise.needs_parts() && get.moment != 0 {
            return Box::pin(self.get_at_moment(keyspace, get, deadline)).await;
        } else if promise.needs_parts() {
            let mut reading = RowsReading { router: self, keyspace, request: get, deadline, is_large: false };
            return self.read_one_moment(&mut reading).await;
        }
        let mut answer = Answer::BatchGet(Box::pin(self.read_rounds(keyspace, &get, deadline)).await?.into_reply());
        moment::label(&mut answer, promise == Promise::AtTime);
        Ok(answer)
    }

    /// Reads rows at `BatchGetRequest.moment`.
    async fn get_at_moment(
        &self,
        keyspace: KeyspaceInfo,
        get: v1::BatchGetRequest,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        let at = get.moment;
        let level = Target::new(keyspace, &get.keyspace, get.options.as_ref()).level;
        let get = v1::BatchGetRequest { options: Some(v1::ReadOptions { at, ..Default::default() }), moment: 0, ..get };

        let mut reply = self.read_rounds(keyspace, &get, deadline).await?.into_reply();
        moment::label_as_present(reply.items.iter_mut().filter_map(|item| item.read.as_mut()), level, at);
        Ok(Answer::BatchGet(reply))
    }

    /// Reads as many of the rows as fit into the answer.
    async fn read_rounds(
        &self,
        keyspace: KeyspaceInfo,
        get: &v1::BatchGetRequest,
        deadline: Instant,
    ) -> Result<Progress, Error> {
        let bytes_max = if get.answer_bytes_max == 0 { u64::MAX } else { get.answer_bytes_max };
        let mut progress = Progress::new(get.keys.len());
        let mut empty_rounds = 0;
        loop {
            let open = progress.open.len();
            let room = ROUND_BYTES.min(bytes_max.saturating_sub(progress.bytes));
            let next = progress.take_next(room);
            if next.is_empty() {
                break;
            }
            self.read_round(keyspace, get, next, room, &mut progress, deadline).await?;
            if !get.partial && progress.total_bytes() > bytes_max {
                return Err(query::answer_too_large(progress.total_bytes(), bytes_max));
            }
            empty_rounds = if progress.open.len() < open { 0 } else { empty_rounds + 1 };
            if empty_rounds == EMPTY_ROUNDS_MAX {
                let message = "the partitions of these keys, or their rows, change all the time; try again";
                return Err(Error::new(ErrorKind::Overloaded, message));
            }
        }
        if consistency::confirms_absent(get.options.as_ref()) {
            self.confirm_absent_items(keyspace, get, &mut progress, deadline).await?;
        }
        // A client asks again for the keys that are left out. If all are, it would ask for the same keys for ever.
        match progress.open.first() {
            Some(key) if progress.open.len() == get.keys.len() => Err(query::answer_too_large(key.bytes, bytes_max)),
            _ => Ok(progress),
        }
    }

    /// Asks once for each key in `next`, for `room` bytes in total.
    async fn read_round(
        &self,
        keyspace: KeyspaceInfo,
        get: &v1::BatchGetRequest,
        next: Vec<OpenKey>,
        room: u64,
        progress: &mut Progress,
        deadline: Instant,
    ) -> Result<(), Error> {
        let map = self.routing().map();
        let spare = room - bytes_of(&next);
        let mut groups: BTreeMap<Option<PartitionId>, Vec<OpenKey>> = BTreeMap::new();
        for key in next {
            groups.entry(keyspace.locate(&map, &get.keys[key.index])).or_default().push(key);
        }
        let spare = spare / groups.len() as u64;
        let mut flight: FuturesUnordered<_> = groups
            .into_values()
            .map(|keys| async move {
                let bytes_max = bytes_of(&keys) + spare;
                let reply = self.read_group(keyspace, get, &keys, bytes_max.max(1), deadline).await?;
                Ok::<_, Error>((keys, reply))
            })
            .collect();
        while let Some(group) = flight.next().await {
            match group? {
                (keys, Some(reply)) => progress.add(&keys, reply),
                (keys, None) => progress.open.extend(keys),
            }
        }
        progress.open.sort_unstable();
        Ok(())
    }

    /// Reads keys that were in one partition by the map of this round; `None` if they no longer are.
    async fn read_group(
        &self,
        keyspace: KeyspaceInfo,
        get: &v1::BatchGetRequest,
        asked: &[OpenKey],
        answer_bytes_max: u64,
        deadline: Instant,
    ) -> Result<Option<v1::BatchGetReply>, Error> {
        let keys: Vec<Bytes> = asked.iter().map(|key| get.keys[key.index].clone()).collect();
        let positions: Vec<Bytes> = keys.iter().map(|key| position(keyspace.layout, key)).collect();
        let locate = |map: &Map, _: &Op| one_partition(map, keyspace, &positions);
        let (name, options) = (get.keyspace.clone(), get.options.clone());
        let part = v1::BatchGetRequest {
            keyspace: name,
            keys,
            options,
            partial: true,
            answer_bytes_max,
            ..Default::default()
        };
        match self.partitions().read(&locate, &mut Op::BatchGet(part), None, deadline).await {
            Ok(served) => match served.result {
                Answer::BatchGet(reply) if reply.items.len() == asked.len() => Ok(Some(reply)),
                _ => Err(mismatched()),
            },
            Err(error) if error.kind() == ErrorKind::CrossPartition => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Looks at other replicas for rows that a replica did not have, unless it was the leader: it may only lag behind.
    async fn confirm_absent_items(
        &self,
        keyspace: KeyspaceInfo,
        get: &v1::BatchGetRequest,
        progress: &mut Progress,
        deadline: Instant,
    ) -> Result<(), Error> {
        let is_uncertain =
            |item: &v1::GetReply| !item.found && item.read.as_ref().is_some_and(|read| read.role() != v1::Role::Leader);
        let uncertain: Vec<usize> =
            (0..progress.items.len()).filter(|index| is_uncertain(&progress.items[*index])).collect();
        let again: Vec<_> = uncertain
            .into_iter()
            .map(|index| async move {
                let (name, key, options) = (get.keyspace.clone(), get.keys[index].clone(), get.options.clone());
                let mut op = Op::Get(v1::GetRequest { keyspace: name, key, options });
                (index, self.get_in(keyspace, &mut op, deadline).await)
            })
            .collect();
        let bytes_max = if get.answer_bytes_max == 0 { u64::MAX } else { get.answer_bytes_max };
        let mut again = stream::iter(again).buffer_unordered(CONFIRMED_AT_ONCE_MAX);
        while let Some((index, reply)) = again.next().await {
            let item = reply?;
            let bytes = row_bytes(&item);
            if progress.bytes + bytes <= bytes_max {
                progress.bytes += bytes;
                progress.items[index] = item;
            } else if get.partial {
                progress.items[index] = v1::GetReply::default();
                progress.open.push(OpenKey { index, bytes });
            } else {
                return Err(query::answer_too_large(progress.bytes + bytes, bytes_max));
            }
        }
        progress.open.sort_unstable();
        Ok(())
    }
}

/// The partition that holds all positions; `None` if the map has no partition for one of them.
///
/// # Errors
/// `CROSS_PARTITION` if they lie in several.
fn one_partition(map: &Map, keyspace: KeyspaceInfo, positions: &[Bytes]) -> Result<Option<PartitionId>, Error> {
    let mut found = None;
    for position in positions {
        let Some(partition) = map.locate(keyspace.id, position) else { return Ok(None) };
        if found.replace(partition.id).is_some_and(|other| other != partition.id) {
            return Err(Error::new(ErrorKind::CrossPartition, "the partition of these keys was split"));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(bytes: usize) -> v1::GetReply {
        let row = v1::Row { value: vec![0; bytes].into(), ..Default::default() };
        v1::GetReply { found: true, row: Some(row), read: Some(v1::ReadInfo::default()) }
    }

    fn open(index: usize, bytes: u64) -> OpenKey {
        OpenKey { index, bytes }
    }

    #[test]
    fn each_round_asks_for_the_rows_that_fit_and_all_come_back_in_order() {
        let mut progress = Progress::new(4);
        let first = progress.take_next(100);
        assert_eq!(first, [open(0, 0), open(1, 0), open(2, 0), open(3, 0)], "their sizes are not known");
        let left_out = |index, bytes| v1::Unanswered { index, bytes };
        let items = vec![v1::GetReply::default(), item(40), v1::GetReply::default(), v1::GetReply::default()];
        progress.add(
            &first,
            v1::BatchGetReply {
                items,
                unanswered: vec![left_out(0, 70), left_out(2, 90), left_out(3, 20)],
                verified: None,
            },
        );
        assert_eq!((progress.bytes, progress.total_bytes()), (40, 220));
        let second = progress.take_next(100);
        assert_eq!(second, [open(0, 70), open(3, 20)], "a row that does not fit waits for a later round");
        progress.add(&second, v1::BatchGetReply { items: vec![item(70), item(20)], ..Default::default() });
        assert_eq!(progress.take_next(89), []);
        let reply = progress.into_reply();
        assert_eq!(reply.unanswered, [left_out(2, 90)]);
        assert_eq!(reply.items, [item(70), item(40), v1::GetReply::default(), item(20)]);
    }
}
