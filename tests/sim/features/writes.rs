//! The writes to the shared keyspace, and what is known of each.
//!
//! Each write puts a value that no other write has. So a row or an event names the write that has made it.

use super::{
    context::{Context, key_of, pause},
    quota,
};
use bytes::Bytes;
use meridian_base::error::Outcome;
use meridian_proto::{
    op::{self, Answer, Op},
    v1::{self, batch_item},
};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use std::{collections::BTreeMap, sync::Arc};

pub(super) const KEYSPACE: &str = "shared";
/// Number of keys that transactions write.
const KEYS: u64 = 12;

/// A write.
#[derive(Clone, Debug, Default)]
pub(super) struct Write {
    pub(super) puts: Vec<Bytes>,
    pub(super) deletes: Option<Bytes>,
    pub(super) has_ttl: bool,
    /// From its reply, or from a row or an event with its value.
    pub(super) version: Option<u64>,
    /// Whether its reply says that it has deleted a row.
    pub(super) has_deleted: bool,
    pub(super) is_refused: bool,
    /// The highest version that any write had been acknowledged with when this one was sent, and that write's value.
    pub(super) follows: Option<(u64, Bytes)>,
    pub(super) is_acknowledged: bool,
}

/// All writes, by their values.
#[derive(Default)]
pub(super) struct Writes(Mutex<BTreeMap<Bytes, Write>>);

impl Writes {
    /// Sends a write through a random node, and records it. `op` gets its value. The error is the outcome.
    pub(super) async fn send(
        &self,
        context: &Context,
        rng: &mut StdRng,
        write: Write,
        op: impl FnOnce(Bytes) -> Op,
    ) -> Result<(Bytes, Answer), Option<Outcome>> {
        let n = context.any_node(rng).filter(|n| quota::admits(context, *n)).ok_or(Some(Outcome::NotApplied))?;
        let value = Bytes::from(format!("v{}", self.0.lock().len()));
        let follows = self.last_acknowledged();
        self.0.lock().insert(value.clone(), Write { follows, ..write });
        let answer = context.send(n, op(value.clone())).await;
        context.world.note(format_args!("{value:?} is written to {KEYSPACE}: {answer:?}"));
        self.0.lock().entry(value.clone()).and_modify(|write| match &answer {
            Ok(Answer::Write(reply)) => write.version = Some(reply.version),
            Ok(Answer::Transact(reply)) => {
                assert!(reply.applied, "a transaction without checks is applied: {reply:?}");
                write.version = Some(reply.version);
                write.has_deleted = reply.writes.get(write.puts.len()).is_some_and(|deletion| deletion.existed);
            }
            Ok(other) => panic!("wrote, got {other:?}"),
            Err(error) => write.is_refused = error.outcome == Some(Outcome::NotApplied),
        });
        self.0.lock().entry(value.clone()).and_modify(|write| write.is_acknowledged = answer.is_ok());
        answer.map(|answer| (value, answer)).map_err(|error| error.outcome)
    }

    fn last_acknowledged(&self) -> Option<(u64, Bytes)> {
        let all = self.0.lock();
        let acknowledged = all.iter().filter(|(_, write)| write.is_acknowledged);
        acknowledged.filter_map(|(value, write)| Some((write.version?, value.clone()))).max()
    }

    /// Checks that a write has made this row, and learns the version of that write.
    pub(super) fn explain(&self, key: &Bytes, value: &Bytes, version: u64) -> Result<(), String> {
        let mut all = self.0.lock();
        let is_maker = |write: &mut Write| {
            !write.is_refused && write.puts.contains(key) && *write.version.get_or_insert(version) == version
        };
        if all.get_mut(value).is_some_and(is_maker) {
            return Ok(());
        }
        Err(format!("{key:?} has {value:?} at {version}, but the write is {:?}", all.get(value)))
    }

    /// The writes that were applied, or may have been.
    pub(super) fn possible(&self) -> Vec<Write> {
        self.0.lock().values().filter(|write| !write.is_refused).cloned().collect()
    }

    /// The highest version that a write is known to have.
    pub(super) fn last_version(&self) -> u64 {
        self.0.lock().values().filter_map(|write| write.version).max().unwrap_or(0)
    }

    /// Deletes a row, and records that.
    async fn delete(&self, context: &Context, n: u64, key: Bytes) {
        let name = Bytes::from(format!("d{}", self.0.lock().len()));
        self.0.lock().insert(name.clone(), Write { deletes: Some(key.clone()), ..Write::default() });
        let delete = v1::DeleteRequest { keyspace: KEYSPACE.into(), key, ..Default::default() };
        if let Ok(Answer::Write(reply)) = context.send(n, Op::Delete(delete)).await {
            self.0.lock().entry(name).and_modify(|write| {
                (write.version, write.has_deleted, write.is_refused) =
                    (reply.existed.then_some(reply.version), reply.existed, !reply.existed);
            });
        }
    }
}

/// A client. Each of its transactions puts two rows, and some delete a third. After a refusal it deletes a row, which
/// makes room within a quota.
pub(super) async fn transact(context: Arc<Context>, writes: Arc<Writes>) {
    let rng = &mut context.stream("transactions");
    while context.goes_on() {
        pause(rng, 100..600).await;
        if !context.has_running_node() {
            continue;
        }
        let first = rng.random_range(0..KEYS);
        let key = |after: u64| key_of("row", (first + after) % KEYS);
        let write =
            Write { puts: vec![key(0), key(1)], deletes: rng.random_bool(0.4).then(|| key(2)), ..Write::default() };
        let sent = writes.send(&context, rng, write.clone(), |value| transaction(&write, &value)).await;
        if let (Err(Some(Outcome::NotApplied)), Some(n)) = (sent, context.any_node(rng)) {
            writes.delete(&context, n, key(0)).await;
        }
    }
}

fn transaction(write: &Write, value: &Bytes) -> Op {
    let put = |key: &Bytes| {
        batch_item::Op::Put(v1::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() })
    };
    let delete = |key: &Bytes| batch_item::Op::Delete(v1::DeleteRequest { key: key.clone(), ..Default::default() });
    let items = write.puts.iter().map(put).chain(write.deletes.iter().map(delete));
    let writes = items.map(|op| v1::KeyedItem {
        keyspace: KEYSPACE.into(),
        item: Some(v1::BatchItem { op: Some(op) }),
        delete_range: None,
    });
    let request = v1::TransactRequest { writes: writes.collect(), ..Default::default() };
    Op::Transact(op::Transact { request, ..Default::default() })
}
