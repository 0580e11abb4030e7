//! What clients of etcd's API have seen, and the model that checks it: one sorted map for each revision.
//!
//! The model is built from the events of one watch of all keys. Every reply, and every other watch, must agree with it.

use bytes::Bytes;
use meridian_etcd::{pb, span_of};
use std::collections::{BTreeMap, BTreeSet};

type Keys = BTreeMap<Bytes, pb::KeyValue>;

/// A transaction as Kubernetes sends it: it puts `value` if the key has the revision `expected`, and else reads the key.
pub(crate) struct Swap {
    pub(crate) key: Bytes,
    pub(crate) expected: i64,
    pub(crate) value: Bytes,
    pub(crate) reply: pb::TxnResponse,
}

/// A watch, over all its streams.
#[derive(Default)]
pub(crate) struct Watched {
    pub(crate) request: pb::WatchCreateRequest,
    pub(crate) events: Vec<pb::Event>,
    /// Its messages say that it has all events below this revision.
    pub(crate) next: i64,
}

/// What all clients have seen.
#[derive(Default)]
pub(crate) struct Seen {
    /// The watch of all keys from the first revision on.
    pub(crate) log: Watched,
    pub(crate) watches: Vec<Watched>,
    pub(crate) ranges: Vec<(pb::RangeRequest, pb::RangeResponse)>,
    /// The revision and the keys of each snapshot file.
    pub(crate) snapshots: Vec<(i64, Vec<pb::KeyValue>)>,
    pub(crate) swaps: Vec<Swap>,
    pub(crate) deletions: Vec<(pb::DeleteRangeRequest, pb::DeleteRangeResponse)>,
    /// The values of puts that were refused for certain.
    pub(crate) refused: BTreeSet<Bytes>,
    /// Broken promises. Each begins with its kind.
    pub(crate) faults: Vec<String>,
}

pub(crate) fn revision_of(header: Option<pb::ResponseHeader>) -> i64 {
    header.expect("each reply has a header").revision
}

pub(crate) fn row_of(event: &pb::Event) -> &pb::KeyValue {
    event.kv.as_ref().expect("each event has a key")
}

fn within(keys: &Keys, key: &Bytes, range_end: &Bytes) -> Vec<pb::KeyValue> {
    keys.values().filter(|row| span_of(key, range_end).contains(&row.key)).cloned().collect()
}

impl Seen {
    /// Compares everything with the model. Returns the broken promises.
    pub(crate) fn check(mut self) -> Vec<String> {
        let states = self.states();
        let at = |revision: i64| &states[revision as usize];
        let mut require = |holds: bool, what: String| self.faults.extend((!holds).then_some(what));
        for (revision, keys) in &self.snapshots {
            // The revision of a file can be an empty one after that of its keys.
            let mut moments = states.iter().skip(*revision as usize - 1).take(2);
            require(moments.any(|state| state.values().eq(keys)), format!("wrong-snapshot: {revision} {keys:?}"));
        }
        for (asked, reply) in &self.ranges {
            let all = within(
                at(if asked.revision > 0 { asked.revision } else { revision_of(reply.header) }),
                &asked.key,
                &asked.range_end,
            );
            let first = &all[..all.len().min(if asked.limit > 0 { asked.limit as usize } else { usize::MAX })];
            require(
                reply.kvs == first && reply.more == (first.len() < all.len()),
                format!("wrong-range: {asked:?} {reply:?}"),
            );
            require(
                reply.count == all.len() as i64,
                format!("wrong-count: {asked:?} has {} keys: {reply:?}", all.len()),
            );
        }
        for Swap { key, expected, value, reply } in &self.swaps {
            let revision = revision_of(reply.header);
            let before = at(revision - i64::from(reply.succeeded)).get(key).map_or(0, |row| row.mod_revision);
            let is_written =
                at(revision).get(key).is_some_and(|row| row.value == value && row.mod_revision == revision);
            require(
                [before == *expected, is_written] == [reply.succeeded; 2],
                format!("wrong-swap: {value:?} {reply:?}"),
            );
        }
        for (asked, reply) in &self.deletions {
            let revision = revision_of(reply.header);
            let found = |revision| within(at(revision), &asked.key, &asked.range_end);
            let is_right = found(revision - reply.deleted.min(1)) == reply.prev_kvs && found(revision).is_empty();
            require(is_right, format!("wrong-deletion: {asked:?} {reply:?}"));
        }
        for Watched { request, events, next } in &self.watches {
            let wanted = self.log.events.iter().filter(|event| {
                (request.start_revision..*next).contains(&row_of(event).mod_revision)
                    && span_of(&request.key, &request.range_end).contains(&row_of(event).key)
            });
            require(wanted.eq(events), format!("wrong-events: {request:?} until {next}"));
        }
        self.faults
    }

    /// The keys at each revision. Checks that the events of the log follow from each other.
    fn states(&mut self) -> Vec<Keys> {
        let (mut states, mut values) = (vec![Keys::new(); 2], BTreeSet::new());
        for event in &self.log.events {
            let (row, mut keys) = (row_of(event), states.last().cloned().unwrap_or_default());
            let before = keys.remove(&row.key);
            let mut is_right = before == event.prev_kv && (0..=1).contains(&(states.len() as i64 - row.mod_revision));
            if event.r#type() == pb::event::EventType::Put {
                let (created, version) =
                    before.map_or((row.mod_revision, 1), |old| (old.create_revision, old.version + 1));
                is_right &= (row.create_revision, row.version) == (created, version);
                is_right &= values.insert(&row.value) && !self.refused.contains(&row.value);
                keys.insert(row.key.clone(), row.clone());
            }
            self.faults.extend((!is_right).then(|| format!("wrong-log: {event:?}")));
            states.resize(row.mod_revision as usize, Keys::new());
            states.push(keys);
        }
        states
    }
}
