//! The questions that the page asks when somebody clicks. All of them read, except `Switch` of `meridian dev`.
//!
//! Each question belongs to a method of the gRPC API, and passes the same checks as a call of that method. `Drain` says
//! what `SetNodeStanding` with `dry_run` would: it looks only at this node's map, and cannot change anything.

mod lists;

use super::{
    super::{Process, access::Sender, admin::AdminService, process::Switch},
    text,
};
use crate::{admin::standing, rows::kv::KvService};
use bytes::Bytes;
use futures_util::future::join_all;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{KeyKind, Layout, NodeId, PartitionId, VERSION_COUNTER_BITS},
};
use meridian_client::{holder_of, query};
use meridian_kv::etcd_key_value;
use meridian_placement::{Standing, is_etcd_store};
use meridian_proto::{
    error_of,
    op::{Answer as Found, Op},
    v1,
};
use meridian_service::leases;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// The bytes of a value that a list of rows shows.
const VALUE_SHOWN_MAX: usize = 160;
/// Most time for an answer.
const DEADLINE: Duration = Duration::from_secs(5);
/// Most time to find the holders of leases. Rows are shown also without them.
const LEASES_WITHIN: Duration = Duration::from_secs(1);
/// Staleness that a BOUNDED read accepts.
const STALENESS_MS: u64 = 1_000;
/// Most partitions that are named in an answer.
const NAMED_MAX: usize = 100;

/// The questions, each with the method whose rights it needs.
const CALLS: [(&str, &str); 9] = [
    ("Count", "/meridian.v1.Kv/Count"),
    ("Diagnose", "/meridian.v1.Admin/Diagnose"),
    ("Drain", "/meridian.v1.Admin/ListNodes"),
    ("ExplainPartition", "/meridian.v1.Admin/ExplainPartition"),
    ("Folder", "/meridian.v1.Kv/Scan"),
    ("Get", "/meridian.v1.Kv/Get"),
    ("Held", "/meridian.v1.Kv/Scan"),
    ("Scan", "/meridian.v1.Kv/Scan"),
    ("Stores", "/meridian.v1.Admin/ListEtcdStores"),
];

/// Answers a question.
pub(super) async fn answer(
    process: &Arc<Process>,
    sender: &Sender,
    name: &str,
    arguments: &Value,
) -> Result<Value, Error> {
    if let Some(switches) = process.switches.get().filter(|_| name == "Switch") {
        let address = arguments["address"].as_str().unwrap_or_default().to_owned();
        let sent = switches.try_send(Switch { address, runs: arguments["runs"] == true });
        return sent
            .map(|()| json!({}))
            .map_err(|_| Error::new(ErrorKind::Overloaded, "another node is being restarted"));
    }
    let Some((_, path)) = CALLS.iter().find(|(known, _)| *known == name) else {
        let known = CALLS.map(|(known, _)| known).join(", ");
        let message = format!("the console only reads, and has no call {name:?}; it has {known}");
        return Err(Error::new(ErrorKind::PermissionDenied, message));
    };
    process.check_reader(sender, path)?;
    let asked = Asked { process, sender, arguments };
    match name {
        "Count" => asked.count().await,
        "Diagnose" => asked.diagnose().await,
        "Drain" => asked.drain(),
        "ExplainPartition" => asked.explain().await,
        "Folder" => asked.folder().await,
        "Get" => asked.get().await,
        "Held" => asked.held().await,
        "Stores" => asked.stores().await,
        _ => asked.scan().await,
    }
}

/// A store of etcd's API, as the console and `meridian etcd list -o json` show it.
#[must_use]
pub fn etcd_store_json(store: &v1::EtcdStore) -> Value {
    let figures = store.figures.map(|of| {
        json!({
            "leader": (of.leader != 0).then_some(of.leader), "revision": of.revision, "keys": of.keys, "bytes": of.bytes,
            "history_bytes": of.history_bytes, "first_revision": of.first_revision, "compacted_early": of.is_compacted_early,
            "leases": of.leases, "watchers": of.watchers, "requests_per_s": of.requests_per_s,
        })
    });
    let quota = (store.quota_bytes != 0).then_some(store.quota_bytes);
    json!({ "keyspace": store.keyspace, "nodes": store.nodes, "quota_bytes": quota, "figures": figures })
}

/// A question of somebody.
struct Asked<'a> {
    process: &'a Arc<Process>,
    sender: &'a Sender,
    arguments: &'a Value,
}

impl Asked<'_> {
    fn text(&self, name: &str) -> &str {
        self.arguments[name].as_str().unwrap_or_default()
    }

    fn number(&self, name: &'static str) -> Result<u64, Error> {
        self.arguments[name].as_u64().ok_or_else(|| Error::field(name, "a number is missing"))
    }

    /// Bytes that are sent in hexadecimal. Empty if they are left out.
    fn bytes(&self, name: &'static str) -> Result<Bytes, Error> {
        let bytes = text::unhex(self.text(name)).map(Bytes::from);
        bytes.ok_or_else(|| Error::field(name, "is not in hexadecimal"))
    }

    /// The same question as a gRPC request.
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.sender.clone());
        request
    }

    fn kind(&self) -> KeyKind {
        let running = self.process.running();
        let map = running.map(|running| running.responder.node().routing().map()).unwrap_or_default();
        map.keyspace_by_name(query::keyspace_name(self.text("keyspace"))).map_or(KeyKind::Bytes, |found| found.kind)
    }

    async fn diagnose(&self) -> Result<Value, Error> {
        let if_lost: Vec<u64> =
            self.arguments["if_lost"].as_array().into_iter().flatten().filter_map(Value::as_u64).collect();
        let admin = AdminService(Arc::clone(self.process));
        let found = reply(admin.diagnose(self.request(v1::DiagnoseRequest { if_lost })).await)?;
        let some = |ids: &[u64]| json!({ "count": ids.len(), "some": &ids[..ids.len().min(NAMED_MAX)] });
        Ok(json!({
            "problems": found.problems, "warnings": found.warnings, "needed_nodes": found.needed_nodes,
            "unreadable": some(&found.unreadable), "without_quorum": some(&found.without_quorum),
            "fragile": some(&found.fragile), "driver_live": found.driver_live, "driver_members": found.driver_members,
        }))
    }

    async fn stores(&self) -> Result<Value, Error> {
        let stores = self.process.running()?.responder.etcd().list(&|name| self.sender.sees(name)).await;
        Ok(json!({ "stores": stores.iter().map(etcd_store_json).collect::<Vec<_>>() }))
    }

    /// What it takes to drain a node: the leaderships that it would hand over, and the partitions that need it.
    fn drain(&self) -> Result<Value, Error> {
        let running = self.process.running()?;
        let node = running.responder.node();
        let id = NodeId(self.number("node")?);
        let (standing, found) = standing::assessed(node, id, Standing::Draining)?;
        let leaders = meridian_node::diagnose(node, &BTreeSet::new()).figures.leaders;
        let leaders = leaders.values().filter(|leader| **leader == id).count();
        let map = node.routing().map();
        let is_seen = |id: PartitionId| {
            let keyspace = map.partition(id).and_then(|partition| map.keyspaces().get(&partition.keyspace));
            keyspace.is_none_or(|keyspace| keyspace.is_internal() || self.sender.sees(&keyspace.name))
        };
        let shown = |blockers: &[meridian_placement::Blocker]| {
            let seen = blockers.iter().filter(|blocker| is_seen(blocker.partition)).take(NAMED_MAX);
            let seen: Vec<Value> = seen.map(|one| json!({ "partition": one.partition.0, "why": one.why })).collect();
            json!({ "count": blockers.len(), "some": seen })
        };
        Ok(json!({
            "standing": format!("{standing:?}").to_lowercase(), "replicas": found.replicas, "leaders": leaders,
            "refused": shown(&found.refused), "waiting": shown(&found.waiting),
        }))
    }

    async fn explain(&self) -> Result<Value, Error> {
        let request = v1::ExplainPartitionRequest { partition: self.number("partition")? };
        let admin = AdminService(Arc::clone(self.process));
        let found = reply(admin.explain_partition(self.request(request)).await)?;
        let partition = found.partition.unwrap_or_default();
        let map = self.process.running()?.responder.node().routing().map();
        // In a hashed keyspace, partitions begin at hashes and not at keys.
        let keyspace = map.keyspace_by_name(&found.keyspace).filter(|keyspace| keyspace.layout == Layout::Ordered);
        let kind = keyspace.map_or(KeyKind::Bytes, |keyspace| keyspace.kind);
        let decision = |one: &v1::Decision| json!({ "ms": one.unix_ms, "what": one.what, "why": one.why, "result": one.result, "times": one.times });
        let status = found.status.unwrap_or_default();
        Ok(json!({
            "partition": partition.id, "keyspace": found.keyspace, "state": status.state,
            "start": text::key(kind, &partition.start),
            "end": (!partition.end.is_empty()).then(|| text::key(kind, &partition.end)),
            "leader": partition.leader, "nodes": partition.replicas.iter().map(|one| one.node).collect::<Vec<_>>(),
            "load": status.load.map(|load| json!({
                "bytes": load.bytes, "rows": load.rows, "reads_per_s": load.reads_per_s, "writes_per_s": load.writes_per_s,
            })),
            "findings": found.findings, "driver_answered": found.driver_answered,
            "decisions": found.decisions.iter().rev().map(decision).collect::<Vec<_>>(),
        }))
    }

    fn options(&self) -> Result<Option<v1::ReadOptions>, Error> {
        let level = match self.text("level") {
            "" | "linearizable" => v1::Consistency::Linearizable,
            "lease" => v1::Consistency::Lease,
            "bounded" => v1::Consistency::Bounded,
            "session" => v1::Consistency::Session,
            "eventual" => v1::Consistency::Eventual,
            other => return Err(Error::field("level", format!("{other:?} is no consistency level"))),
        };
        Ok(Some(v1::ReadOptions {
            consistency: level.into(),
            max_staleness_ms: if level == v1::Consistency::Bounded { STALENESS_MS } else { 0 },
            session_token: if level == v1::Consistency::Session { self.bytes("session_token")? } else { Bytes::new() },
            ..Default::default()
        }))
    }

    /// Reads rows like a client.
    async fn read(&self, mut op: Op) -> Result<Found, Error> {
        let kv = KvService(Arc::clone(self.process));
        Ok(Box::pin(kv.answer(self.sender, Instant::now() + DEADLINE, &mut op)).await?.into_inner())
    }

    async fn get(&self) -> Result<Value, Error> {
        let (keyspace, key, options) = (self.text("keyspace").to_owned(), self.bytes("key")?, self.options()?);
        let began = Instant::now();
        let Found::Get(mut found) = self.read(Op::Get(v1::GetRequest { keyspace, key, options })).await? else {
            return Err(unexpected());
        };
        let took_us = began.elapsed().as_micros() as u64;
        self.decode(found.row.as_mut_slice());
        let exact = found.row.as_ref().map(|row| {
            let key = text::key(self.kind(), &row.key);
            let key = if key["form"] == "number" { key["text"].clone() } else { text::exact(&row.key).into() };
            json!({ "key": key, "value": text::exact(&row.value) })
        });
        let row = self.rows_json(found.row.as_slice(), usize::MAX).await.pop();
        Ok(json!({ "row": row, "exact": exact, "read": found.read.as_ref().map(read_json), "took_us": took_us }))
    }

    /// A store of etcd's API keeps revisions in front of each value. This leaves the values that its clients see.
    fn decode(&self, rows: &mut [v1::Row]) {
        if !is_etcd_store(self.text("keyspace")) {
            return;
        }
        for row in rows {
            if let Some(found) = etcd_key_value(&row.key, &row.value, row.lease) {
                row.value = found.value;
            }
        }
    }

    /// Rows for the page, with the first `most` bytes of their values, and with the users who hold their leases.
    async fn rows_json(&self, rows: &[v1::Row], most: usize) -> Vec<Value> {
        let (kind, until, running) = (self.kind(), Instant::now() + LEASES_WITHIN, self.process.running().ok());
        let ids: BTreeSet<u64> = rows.iter().map(|row| row.lease).filter(|id| *id != 0).collect();
        let find = async |id: u64| {
            let found = running.as_ref()?.responder.leases().find(id, until).await.ok()??;
            Some((id, found.value))
        };
        let found: BTreeMap<u64, Bytes> = join_all(ids.into_iter().map(find)).await.into_iter().flatten().collect();
        rows.iter().map(|row| row_json(kind, row, most, found.get(&row.lease))).collect()
    }
}

fn unexpected() -> Error {
    Error::new(ErrorKind::Internal, "the answer is not of the kind that was asked for")
}

fn reply<T>(answer: Result<Response<T>, Status>) -> Result<T, Error> {
    answer.map(Response::into_inner).map_err(|status| error_of(&status))
}

/// A row, for the page. `lease` is the value of the row of its lease, if that is known.
fn row_json(kind: KeyKind, row: &v1::Row, most: usize, lease: Option<&Bytes>) -> Value {
    let (user, ttl_ms) =
        lease.map(|value| (String::from_utf8_lossy(leases::user_of(value)), leases::ttl_ms_of(value))).unzip();
    let holder = Some(holder_of(&row.value)).filter(|holder| row.lease != 0 && holder.len() < row.value.len());
    json!({
        "key": text::key(kind, &row.key), "value": text::bytes(&row.value, most),
        // A version has more digits than a number in JavaScript.
        "version": row.version.to_string(), "written_ms": row.version >> VERSION_COUNTER_BITS,
        // Null if the row stays, and if it ends with its lease.
        "expires_ms": (row.lease == 0 && row.expires > 0).then_some(row.expires),
        "lease": (row.lease != 0).then(|| json!({ "id": row.lease.to_string(), "user": user, "ttl_ms": ttl_ms })),
        "holder": holder.map(|holder| text::bytes(holder, VALUE_SHOWN_MAX)),
    })
}

/// Which replica answered, and how old its answer can be.
fn read_json(read: &v1::ReadInfo) -> Value {
    use v1::staleness::Known;
    let staleness = match read.staleness.and_then(|staleness| staleness.known) {
        Some(Known::None(_)) => json!("none"),
        Some(Known::AtMostUs(us)) => json!(us),
        Some(Known::Unknown(_)) | None => json!("unknown"),
    };
    json!({
        "partition": read.partition, "node": read.node, "role": read.role().as_str_name().trim_start_matches("ROLE_").to_lowercase(),
        "level": read.consistency().as_str_name().trim_start_matches("CONSISTENCY_").to_lowercase(),
        "staleness": staleness, "applied_index": read.applied_index, "session_token": text::hex(&read.session_token),
        "one_moment": read.one_moment,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_call_belongs_to_a_method_that_writes() {
        let reads = ["Diagnose", "ListNodes", "ExplainPartition", "Get", "Scan", "Count", "ListEtcdStores"];
        for (name, path) in CALLS {
            assert!(reads.iter().any(|method| path.ends_with(&format!("/{method}"))), "{name}");
        }
    }
}
