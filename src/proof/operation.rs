//! Converts between the operations of a history and the messages of the API: an [`Op`] becomes a request, a reply
//! becomes the fields of the event that ends the operation.

use super::{
    history::{Event, Kind, Mode, Moment, Process, ReadMode, Served, States},
    query::Query,
};
use bytes::Bytes;
use meridian_base::key::{NodeId, PartitionId};
use meridian_client::token::SessionToken;
use meridian_proto::{
    op::{self, Answer},
    v1::{self, batch_item, batch_item_reply, condition::Must},
};
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;

/// An operation of a client. Keys and values are text. A value of `None` means that the row is absent.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Op {
    Read {
        key: String,
        mode: ReadMode,
    },
    Write {
        key: String,
        value: String,
    },
    /// Writes a row that is tied to a lease with this duration.
    Tie {
        key: String,
        value: String,
        lease: u64,
        ttl_ms: u64,
    },
    Cas {
        key: String,
        old: Option<String>,
        new: Option<String>,
    },
    Delete {
        key: String,
    },
    Incr {
        key: String,
        n: i64,
    },
    Scan(Scan),
    Query(Query, ReadMode),
    Batch(Vec<Swap>),
    Transaction(Transaction),
    /// Waits for changes of all rows. `token` is that of the last answer in the same session, or empty.
    Watch {
        session: String,
        token: String,
    },
}

/// Reads lists, and appends to some of them, as one transaction. A list is the value of a row: its elements with spaces
/// between them.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Transaction {
    /// Keys of the lists to read. Includes those to append to.
    pub(crate) read: Vec<String>,
    /// Keys of the lists to append to, each with the new element.
    pub(crate) append: Vec<(String, String)>,
}

impl Transaction {
    /// The value of the event that begins the transaction, and with the lists that were read, of the one that ends it.
    pub(crate) fn value(&self, lists: Option<&BTreeMap<String, Vec<String>>>) -> Json {
        let reads = self.read.iter().map(|key| json!(["r", key, lists.and_then(|lists| lists.get(key))]));
        let appends = self.append.iter().map(|(key, element)| json!(["append", key, element]));
        reads.chain(appends).collect()
    }
}

/// How long a watcher waits for a change.
const WATCH_WAIT_MS: u32 = 200;

/// Reads the rows in `[from, to)`, page by page.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Scan {
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) limit: Option<u64>,
    pub(crate) page_rows: u32,
    pub(crate) reverse: bool,
    pub(crate) mode: ReadMode,
}

/// The value of each row of an index. It is no number, so no checker takes it for a balance.
pub(crate) const INDEX_VALUE: &str = "index";

/// Changes one row in an atomic batch, and moves its row in an index. The batch is applied only if the row has the value `old`.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Swap {
    pub(crate) key: String,
    pub(crate) old: String,
    pub(crate) new: String,
    /// The key in the index that is deleted.
    pub(crate) old_index: String,
    /// The key in the index that is written.
    pub(crate) new_index: String,
}

impl Op {
    /// The event that begins this operation.
    pub(crate) fn event(&self, process: Process) -> Event {
        let (f, key, value, read) = match self {
            Self::Read { key, mode } => ("read", Some(key), Json::Null, Some(*mode)),
            Self::Write { key, value } | Self::Tie { key, value, .. } => ("write", Some(key), json!(value), None),
            Self::Cas { key, old, new } => ("cas", Some(key), json!([old, new]), None),
            Self::Delete { key } => ("delete", Some(key), Json::Null, None),
            Self::Incr { key, n } => ("incr", Some(key), json!(n), None),
            Self::Scan(scan) => ("scan", None, scan.value(), Some(scan.mode)),
            Self::Query(query, mode) => ("query", None, json!(query), Some(*mode)),
            Self::Batch(swaps) => {
                let reads = swaps.iter().map(|swap| json!(["r", swap.key, swap.old]));
                let writes = swaps.iter().flat_map(Swap::writes);
                ("batch", None, reads.chain(writes).collect(), None)
            }
            Self::Transaction(transaction) => ("txn", None, transaction.value(None), None),
            Self::Watch { .. } => ("watch", None, Json::Null, Some(ReadMode::default())),
        };
        let session = if let Self::Watch { session, .. } = self { Some(session.clone()) } else { None };
        Event { key: key.cloned(), value, read, session, ..Event::new(process, Kind::Invoke, f) }
    }

    /// The consistency level of a read or scan. None for writes.
    pub(crate) const fn mode(&self) -> Option<ReadMode> {
        match self {
            Self::Read { mode, .. } | Self::Scan(Scan { mode, .. }) | Self::Query(_, mode) => Some(*mode),
            Self::Watch { .. } => Some(ReadMode { mode: Mode::Linearizable, bound_ms: None }),
            _ => None,
        }
    }

    /// The request for this operation. `session` identifies a write. `token` is the token of the client's session, for
    /// reads at the level `session`. `page_token` is the position at which a scan continues.
    pub(crate) fn request(
        &self,
        keyspace: &str,
        session: Option<v1::WriteSession>,
        token: Bytes,
        page_token: Bytes,
    ) -> op::Request {
        let keyspace = keyspace.to_owned();
        let op = match self.clone() {
            Self::Read { key, mode } => {
                let options = Some(read_options(mode, token));
                op::Op::Get(v1::GetRequest { keyspace, key: key.into(), options })
            }
            Self::Scan(scan) => op::Op::Scan(scan.request(keyspace, token, page_token)),
            Self::Query(query, mode) => query.request(&keyspace, read_options(mode, token)),
            Self::Write { key, value } => {
                let (key, value) = (key.into(), value.into());
                op::Op::Put(v1::PutRequest { keyspace, key, value, session, ..Default::default() })
            }
            Self::Tie { key, value, lease, ttl_ms } => {
                let (key, value) = (key.into(), value.into());
                op::Op::Put(v1::PutRequest { keyspace, key, value, session, ttl_ms, lease, ..Default::default() })
            }
            Self::Cas { key, old, new } => op::Op::CompareAndSet(v1::CompareAndSetRequest {
                keyspace,
                key: key.into(),
                condition: Some(condition(old)),
                value: new.map(Into::into),
                return_previous: true,
                session,
            }),
            Self::Delete { key } => {
                let key = key.into();
                op::Op::Delete(v1::DeleteRequest { keyspace, key, session, ..Default::default() })
            }
            Self::Incr { key, n } => {
                let (key, delta) = (key.into(), n);
                op::Op::Increment(v1::IncrementRequest { keyspace, key, delta, session, ..Default::default() })
            }
            Self::Watch { token, .. } => {
                let digits =
                    |at: usize| u8::from_str_radix(&token[at..at + 2], 16).expect("it was written by `watched`");
                let token = (0..token.len()).step_by(2).map(digits).collect();
                let query = v1::ChangesQuery { previous: true, wait_ms: WATCH_WAIT_MS, ..Default::default() };
                op::Op::Watch(op::Watch { keyspace, token, query, ..Default::default() })
            }
            Self::Batch(swaps) => {
                let items = swaps.into_iter().flat_map(Swap::items).collect();
                op::Op::Write(v1::BatchRequest { keyspace, items, atomic: true, session, ..Default::default() })
            }
            Self::Transaction(_) => unreachable!("a transaction consists of several requests"),
        };
        op::Request { op: Some(op), ..Default::default() }
    }
}

impl Scan {
    fn value(&self) -> Json {
        json!({
            "from": self.from,
            "to": self.to,
            "limit": self.limit,
            "page": self.page_rows,
            "reverse": self.reverse,
        })
    }

    fn request(self, keyspace: String, token: Bytes, page_token: Bytes) -> v1::ScanRequest {
        let bound = |key: String, inclusive| Some(v1::Bound { key: key.into(), inclusive });
        let order = if self.reverse { v1::Order::Descending } else { v1::Order::Ascending };
        v1::ScanRequest {
            keyspace,
            range: Some(v1::KeyRange { lower: bound(self.from, true), upper: bound(self.to, false) }),
            order: order as i32,
            limit: self.limit,
            page_rows: self.page_rows,
            page_token,
            options: Some(read_options(self.mode, token)),
            ..Default::default()
        }
    }
}

impl Swap {
    fn writes(&self) -> [Json; 3] {
        [
            json!(["w", self.key, self.new]),
            json!(["w", self.old_index, null]),
            json!(["w", self.new_index, INDEX_VALUE]),
        ]
    }

    fn items(self) -> [v1::BatchItem; 3] {
        let (key, value, condition) = (self.key.into(), self.new.into(), Some(condition(Some(self.old))));
        let put = v1::PutRequest { key, value, condition, ..Default::default() };
        let remove = v1::DeleteRequest { key: self.old_index.into(), ..Default::default() };
        let add = v1::PutRequest { key: self.new_index.into(), value: INDEX_VALUE.into(), ..Default::default() };
        let ops = [batch_item::Op::Put(put), batch_item::Op::Delete(remove), batch_item::Op::Put(add)];
        ops.map(|op| v1::BatchItem { op: Some(op) })
    }
}

fn condition(old: Option<String>) -> v1::Condition {
    let must = old.map_or(Must::Absent(true), |old| Must::Value(old.into()));
    v1::Condition { must: Some(must) }
}

pub(crate) fn read_options(read: ReadMode, token: Bytes) -> v1::ReadOptions {
    let (consistency, session_token) = match read.mode {
        Mode::Linearizable => (v1::Consistency::Linearizable, Bytes::new()),
        Mode::Lease => (v1::Consistency::Lease, Bytes::new()),
        Mode::Bounded => (v1::Consistency::Bounded, Bytes::new()),
        Mode::Session => (v1::Consistency::Session, token),
        Mode::Eventual => (v1::Consistency::Eventual, Bytes::new()),
    };
    let (consistency, max_staleness_ms) = (consistency as i32, read.bound_ms.unwrap_or(0));
    v1::ReadOptions { consistency, max_staleness_ms, session_token, ..Default::default() }
}

/// The name of a node in histories, such as `n3`. None for 0, which means that the node is unknown.
pub(crate) fn node_name(node: u64) -> Option<String> {
    (node != 0).then(|| NodeId(node).to_string())
}

/// Describes which replica served a read, and how stale its state was at most.
pub(crate) fn served(read: &v1::ReadInfo, version: Option<u64>) -> Served {
    let role = match read.role() {
        v1::Role::Leader => Some("leader"),
        v1::Role::Follower => Some("follower"),
        v1::Role::Learner => Some("learner"),
        v1::Role::Unspecified => None,
    };
    let lag_ms = match read.staleness.and_then(|staleness| staleness.known) {
        Some(v1::staleness::Known::None(_)) => Some(0),
        Some(v1::staleness::Known::AtMostUs(us)) => Some(us.div_ceil(1_000)),
        Some(v1::staleness::Known::Unknown(_)) | None => None,
    };
    Served {
        node: node_name(read.node),
        part: Some(read.partition),
        epoch: read.epoch.map(|epoch| epoch.bounds),
        term: Some(read.term),
        log: Some(read.applied_index),
        role: role.map(str::to_owned),
        lag_ms,
        version,
        degraded: read.degraded.then_some(true),
    }
}

/// Combines the descriptions of several reads into one: that of the first, with the staleness of the stalest.
pub(crate) fn served_all(parts: impl IntoIterator<Item = Served>) -> Option<Served> {
    parts.into_iter().reduce(|first, next| Served {
        lag_ms: first.lag_ms.zip(next.lag_ms).map(|(one, other)| one.max(other)),
        degraded: first.degraded.or(next.degraded),
        ..first
    })
}

/// How the answer to a strong read of many rows relates to real time. `pages` is its number of answers.
///
/// One answer must be one moment, whatever it says of itself. Only a degraded one, which the caller has allowed, need not.
/// With `has_old_nodes`, neither need one that only a node of release 0.8 gives: it is torn, or was read at a time.
pub(crate) fn moment_of(reads: &[v1::ReadInfo], pages: usize, has_old_nodes: bool) -> Moment {
    let is_excused = |read: &v1::ReadInfo| read.degraded || has_old_nodes && (!read.one_moment || read.moment != 0);
    if pages == 1 && !reads.iter().any(is_excused) { Moment::One } else { Moment::Several }
}

/// Sums up the states of the replicas that have answered one scan or query. `None` if a reply does not name its state.
pub(crate) fn states_of(reads: &[v1::ReadInfo]) -> Option<States> {
    let mut states = States { oldest: u64::MAX, newest: 0, without_state: None };
    for read in reads {
        let token = SessionToken::decode(read.session_token.clone()).ok()?;
        let version = token.seen(PartitionId(read.partition))?.version;
        states.newest = states.newest.max(version);
        // An open transaction can still commit below that version.
        states.oldest = states.oldest.min(if read.has_locks { 0 } else { version });

        // Only the first members of a new keyspace begin without rows.
        if read.applied_index == 0 && read.epoch.is_some_and(|epoch| epoch.members > 0) {
            states.without_state = Some(read.partition);
        }
    }
    (!reads.is_empty()).then_some(states)
}

fn served_write(reply: &v1::WriteReply) -> Option<Served> {
    let info = reply.info.as_ref()?;
    Some(Served {
        node: node_name(info.node),
        part: Some(info.partition),
        epoch: info.epoch.map(|epoch| epoch.bounds),
        term: Some(info.term),
        log: Some(info.log_index),
        role: Some("leader".to_owned()),
        version: Some(reply.version),
        ..Served::default()
    })
}

/// What an answer told a watcher, as the value of the event.
pub(crate) fn watched(answer: &v1::ScanReply) -> Json {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let change = |change: &v1::RowChange| {
        let value = (!change.removed).then(|| text(&change.value));
        let before = change.previous.as_ref().map(|row| row.version.to_string());
        json!([text(&change.key), value, change.version.to_string(), before])
    };
    let changes = answer.changes.iter().flat_map(|changes| &changes.changes);
    let token: String = answer.next_page_token.iter().map(|byte| format!("{byte:02x}")).collect();
    json!({ "events": changes.map(change).collect::<Vec<_>>(), "token": token })
}

/// The parts of a write's reply that go into the history.
#[derive(Debug)]
pub(crate) struct WriteResult {
    pub(crate) applied: bool,
    pub(crate) number: Option<i64>,
    /// The value of the row before the write.
    pub(crate) previous: Option<Bytes>,
    pub(crate) srv: Option<Served>,
    pub(crate) token: Bytes,
}

impl WriteResult {
    /// Returns none if this is not the reply to a write. Of a batch, the first item stands for all.
    pub(crate) fn from_reply(result: Answer) -> Option<Self> {
        let (applied, first) = match result {
            Answer::Write(reply) => (reply.applied, reply),
            Answer::Batch(batch) => match batch.items.into_iter().next()?.result? {
                batch_item_reply::Result::Write(reply) => (batch.applied, reply),
                batch_item_reply::Result::Error(_) => return None,
            },
            _ => return None,
        };
        let srv = served_write(&first);
        let token = first.info.map(|info| info.session_token).unwrap_or_default();
        Some(Self { applied, number: first.number, previous: first.previous.map(|row| row.value), srv, token })
    }
}
