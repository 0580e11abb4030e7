//! The Rust program of the conformance suite. `clients/conformance/README.md` describes its operations.

use bytes::Bytes;
use futures_util::future;
use meridian::client::{
    Client, Consistency, Error, Events, Expected, Guard, Keyspace, Lease, Mirror, Outcome, RawKeys, Row, Scan, Session,
    Time, Transaction, Written,
    keys::{self, Prefix},
    testing::TestCluster,
    to_json,
};
use meridian::proto::v1;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{any::Any, collections::HashMap, ops::Bound, sync::Arc, sync::LazyLock, time::Duration};
use tokio::time::Instant;

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct Request {
    id: u64,
    request: u64,
    op: String,
    client: String,
    owner: Option<String>,
    keyspace: String,
    name: String,
    key: String,
    value: String,
    prefix: String,
    delimiter: String,
    from: Option<String>,
    after: Option<String>,
    to: Option<String>,
    through: Option<String>,
    offset: u64,
    token: String,
    level: String,
    delta: String,
    session: Option<String>,
    lease: Option<String>,
    token_file: Option<String>,
    ca_file: Option<String>,
    ca_pem: Option<String>,
    tls_name: Option<String>,
    cluster_id: Option<String>,
    at: Option<String>,
    if_version: Option<String>,
    if_value: Option<String>,
    json: Value,
    replicas: u32,
    partitions: u32,
    size: usize,
    repeat: usize,
    limit: Option<u64>,
    timeout_ms: u64,
    ttl_ms: u64,
    staleness_ms: u64,
    busy_ms: u64,
    if_absent: bool,
    if_present: bool,
    atomic: bool,
    reverse: bool,
    keys_only: bool,
    ordered: bool,
    unordered: bool,
    weaker: bool,
    snapshot: bool,
    separate_moments: bool,
    token_callback: bool,
    hashed: bool,
    return_previous: bool,
    previous: bool,
    sizes: bool,
    always: bool,
    caught: bool,
    split_at: Vec<String>,
    addresses: Vec<String>,
    numbers: Vec<String>,
    keys: Vec<String>,
    parts: [String; 4],
    node: usize,
    steps: Vec<Request>,
}

type Answer = Result<Value, Error>;
type SharedEvents = Arc<tokio::sync::Mutex<Events>>;

/// Clients, sessions, watches, mirrors, leases and locks by their names, and the means to cancel requests by their ids.
static HELD: LazyLock<Mutex<HashMap<String, Box<dyn Any + Send>>>> = LazyLock::new(Mutex::default);

fn keep(name: &str, made: impl Any + Send) -> Value {
    HELD.lock().insert(name.to_owned(), Box::new(made));
    Value::Null
}

fn with<T: Any, R>(name: &str, look: impl FnOnce(&T) -> R) -> R {
    look(HELD.lock()[name].downcast_ref().expect("the name has this type"))
}

fn named<T: Any + Clone>(name: &str) -> T {
    with(name, T::clone)
}

fn client_key(name: &str) -> String {
    format!("client {name}")
}

fn take_guard(name: &str) -> Guard {
    let guard = HELD.lock().remove(name).and_then(|guard| guard.downcast::<Arc<Guard>>().ok());
    Arc::into_inner(*guard.expect("a lock")).expect("no request waits for its loss")
}

fn raw(text: &str) -> Bytes {
    text.chars().map(|character| u8::try_from(character).expect("one byte")).collect()
}

fn text(bytes: &[u8]) -> String {
    bytes.iter().map(|&byte| char::from(byte)).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
}

fn unhex(text: &str) -> Bytes {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).expect("hexadecimal")).collect()
}

fn number<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("a number")
}

fn pairs<'a>(rows: impl IntoIterator<Item = &'a Row>) -> Value {
    rows.into_iter().map(|row| json!([text(&row.key), text(&row.value)])).collect()
}

fn written(result: &Written<RawKeys>) -> Value {
    let number = result.number.unwrap_or_default().to_string();
    json!({"applied": result.applied, "version": result.version.to_string(), "number": number})
}

fn bound(inclusive: Option<&str>, exclusive: Option<&str>) -> Bound<Bytes> {
    match (inclusive, exclusive) {
        (Some(key), _) => Bound::Included(raw(key)),
        (None, Some(key)) => Bound::Excluded(raw(key)),
        (None, None) => Bound::Unbounded,
    }
}

/// Applies the options of a request that say at which moments many rows are read.
macro_rules! with_moments {
    ($call:expr, $r:expr) => {{
        let call = if $r.snapshot { $call.snapshot() } else { $call };
        if $r.separate_moments { call.separate_moments() } else { call }
    }};
}

impl Request {
    fn bounds(&self) -> (Bound<Bytes>, Bound<Bytes>) {
        (bound(self.from.as_deref(), self.after.as_deref()), bound(self.through.as_deref(), self.to.as_deref()))
    }

    fn scan_of(&self, rows: &Keyspace) -> Scan<RawKeys> {
        let scan = rows.scan(self.bounds()).prefix(raw(&self.prefix));
        let scan = with_moments!(scan, self).offset(self.offset).delimiter(raw(&self.delimiter));
        let scan = maybe(if self.reverse { scan.reverse() } else { scan }, self.limit, |scan, rows| scan.limit(rows));
        if self.keys_only { scan.keys_only() } else { scan }
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    /// `None`: the call has the deadline of its client.
    fn limit(&self) -> Option<Duration> {
        (self.timeout_ms > 0).then(|| self.timeout())
    }

    /// The keyspace of this request, at the client `owner` if there is one.
    fn keyspace_of(&self, owner: Option<&str>, client: &Client) -> Keyspace {
        match owner {
            Some(owner) => named::<Client>(&client_key(owner)).keyspace(&self.keyspace),
            None => client.keyspace(&self.keyspace),
        }
    }

    fn held_lease(&self) -> Lease {
        named(self.lease.as_deref().expect("a lease"))
    }

    fn ttl(&self) -> Option<Duration> {
        (self.ttl_ms > 0).then(|| Duration::from_millis(self.ttl_ms))
    }

    fn condition(&self) -> Option<Expected> {
        (self.if_absent.then_some(Expected::Absent))
            .or(self.if_present.then_some(Expected::Present))
            .or_else(|| self.if_version.as_deref().map(number).map(Expected::Version))
            .or_else(|| self.if_value.as_deref().map(raw).map(Expected::Value))
    }

    fn consistency(&self) -> Consistency {
        match self.level.as_str() {
            "lease" => Consistency::Lease,
            "bounded" => Consistency::Bounded(Duration::from_millis(self.staleness_ms)),
            "eventual" => Consistency::Eventual,
            _ => Consistency::Linearizable,
        }
    }

    fn time(&self) -> Option<Time> {
        self.at.as_deref().map(number).map(Time::from_version)
    }
}

/// Applies `change` if there is a value.
fn maybe<T, V>(call: T, value: Option<V>, change: impl FnOnce(T, V) -> T) -> T {
    match value {
        Some(value) => change(call, value),
        None => call,
    }
}

macro_rules! with_options {
    ($call:expr, $r:expr) => {{
        let call = maybe($call, $r.limit(), |call, limit| call.deadline(limit));
        maybe(call, $r.session.as_deref(), |call, name| call.session(&named(name)))
    }};
}

async fn batch(rows: &Keyspace, r: &Request) -> Answer {
    let writes = r.steps.iter().fold(rows.batch(), |writes, s| match (s.op.as_str(), s.condition()) {
        ("put", expected) if s.lease.is_some() => {
            writes.put_with_lease(raw(&s.key), expected, raw(&s.value), &s.held_lease())
        }
        ("put", Some(expected)) => writes.put_when(raw(&s.key), expected, raw(&s.value)),
        ("put", None) => writes.put(raw(&s.key), raw(&s.value)),
        ("delete", _) => writes.delete(raw(&s.key)),
        _ => match s.ttl() {
            Some(ttl) => writes.increment_for(raw(&s.key), number(&s.delta), ttl),
            None => writes.increment(raw(&s.key), number(&s.delta)),
        },
    });
    let writes = with_options!(writes, r);
    let items = if r.atomic { writes.atomic() } else { writes }.await?.items;
    items.into_iter().map(|item| Ok(item?.applied)).collect()
}

async fn step(t: &Transaction, rows: &Keyspace, s: &Request) -> Result<Option<Value>, Error> {
    let key = raw(&s.key);
    match s.op.as_str() {
        "get" => return Ok(Some(json!(t.get(rows, key).await?.map(|row| text(&row.value))))),
        "getMany" => {
            let found = t.get_many(rows, s.keys.iter().map(|key| raw(key)).collect::<Vec<_>>()).await?;
            return Ok(Some(found.into_iter().map(|row| row.map(|row| text(&row.value))).collect()));
        }
        "expires" => {
            let at = t.get_with_expiry(rows, key).await?.and_then(|(_, expiry)| expiry.at_unix_ms);
            return Ok(Some(json!(at.unwrap_or(0).to_string())));
        }
        "scan" => {
            let range = Prefix(raw(&s.prefix));
            let limit = s.limit.map_or(usize::MAX, |limit| limit as usize);
            let found =
                if s.reverse { t.scan_last(rows, range, limit).await } else { t.scan_first(rows, range, limit).await };
            return Ok(Some(pairs(&found?)));
        }
        "gets" => {
            let mut sum = 0;
            for at in 0..s.size {
                let row = t.get(rows, raw(&format!("{}{at}", s.prefix))).await?;
                sum += row.map_or(0, |row| number::<i64>(&text(&row.value)));
            }
            return Ok(Some(json!(sum)));
        }
        // The bytes of a row cannot be changed.
        "spoil" => drop(t.get(rows, key).await?),
        "append" => {
            let old = t.get(rows, key.clone()).await?.map(|row| text(&row.value) + " ");
            t.put(rows, key, old.unwrap_or_default() + &s.value);
        }
        "incrementFor" => t.increment_for(rows, key, number(&s.delta), Duration::from_millis(s.ttl_ms)),
        "increment" => t.increment(rows, key, number(&s.delta)),
        "put" if s.lease.is_some() => t.put_with_lease(rows, key, raw(&s.value), &s.held_lease()),
        "put" if s.ttl_ms > 0 => t.put_for(rows, key, raw(&s.value), Duration::from_millis(s.ttl_ms)),
        "put" => t.put(rows, key, raw(&s.value)),
        "delete" => t.delete(rows, key),
        "deleteRange" => t.delete_range(rows, Prefix(raw(&s.prefix))),
        "require" => with(&s.name, |guard: &Arc<Guard>| t.require_lock(guard)),
        "requireAbsent" => t.require(rows, key, Expected::Absent),
        _ => drop(batch(rows, s).await?),
    }
    Ok(None)
}

async fn transaction(client: &Client, r: &Request) -> Answer {
    let runs = &Mutex::new(Vec::new());
    let body = |t| async move {
        let run = runs.lock().len();
        runs.lock().push(Vec::new());
        for s in r.steps.iter().filter(|s| s.op != "interfere" || run == 0 || s.always) {
            match step(&t, &r.keyspace_of(s.owner.as_deref(), client), s).await {
                Ok(seen) => runs.lock()[run].extend(seen),
                Err(_) if s.caught => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    };
    match r.limit() {
        Some(limit) => client.transaction_within(limit, body).await?,
        None => client.transaction(body).await?,
    }
    Ok(json!(*runs.lock()))
}

async fn page(rows: &Keyspace, r: &Request) -> Answer {
    let (mut found, mut token) = (Vec::new(), unhex(&r.token));
    loop {
        let missing = u32::try_from(r.size - found.len()).expect("a small page");
        let scan = r.scan_of(rows).page_rows(missing).page_token(token);
        let part = scan.page().await?;
        found.extend(part.rows);
        token = part.next;
        if token.is_empty() || found.len() == r.size {
            return Ok(json!({"rows": pairs(&found), "token": hex(&token)}));
        }
    }
}

async fn connect(r: &Request) -> Answer {
    let builder = Client::builder(&r.addresses).deadline(r.timeout()).connect_deadline(r.timeout());
    let builder = maybe(builder, r.token_file.clone(), |builder, file| match r.token_callback {
        true => builder.token_callback(move || future::ready(std::fs::read_to_string(&file))),
        false => builder.token_file(file),
    });
    let builder = maybe(builder, r.cluster_id.as_ref(), |builder, id| builder.cluster_id(id));
    let builder = maybe(builder, r.ca_file.as_ref(), |builder, file| builder.ca_file(file));
    let builder = maybe(builder, r.ca_pem.as_ref(), |builder, pem| builder.ca_pem(pem));
    let builder = maybe(builder, r.tls_name.as_ref(), |builder, name| builder.tls_name(name));
    Ok(keep(&client_key(&r.client), builder.connect().await?))
}

async fn create_keyspace(client: &Client, r: &Request) -> Answer {
    let request = v1::CreateKeyspaceRequest {
        name: r.name.clone(),
        layout: if r.hashed { v1::Layout::Hashed } else { v1::Layout::Ordered }.into(),
        replicas: r.replicas,
        partitions: r.partitions,
        split_at: r.split_at.iter().map(|key| raw(key)).collect(),
        ..Default::default()
    };
    Ok(json!(client.admin().create_keyspace(request).await?.created))
}

async fn scan(rows: &Keyspace, r: &Request) -> Answer {
    let scan = with_options!(r.scan_of(rows).consistency(r.consistency()), r);
    let found = maybe(scan, r.time(), |scan, time| scan.at(time)).await?;
    Ok(if r.sizes { found.iter().map(|row| json!([text(&row.key), row.value.len()])).collect() } else { pairs(&found) })
}

async fn count(rows: &Keyspace, r: &Request) -> Answer {
    let count = with_options!(rows.count(r.bounds()).prefix(raw(&r.prefix)).consistency(r.consistency()), r);
    let count = with_moments!(count, r);
    Ok(json!(maybe(count, r.time(), |count, time| count.at(time)).await?))
}

fn key_of([first, integer, bits, last]: &[String; 4]) -> Option<String> {
    keys::key((first, number::<i64>(integer), f64::from_bits(number(bits)), last)).ok()
}

fn parts_of(key: &[u8]) -> Option<[String; 4]> {
    let (first, integer, float, last): (String, i64, f64, String) = keys::parts(key).ok()?;
    Some([first, integer.to_string(), float.to_bits().to_string(), last])
}

async fn use_test_cluster(r: &Request) -> std::io::Result<Value> {
    static CLUSTER: tokio::sync::Mutex<Option<TestCluster>> = tokio::sync::Mutex::const_new(None);
    let mut cluster = CLUSTER.lock().await;
    match (r.name.as_str(), cluster.as_mut()) {
        ("kill", Some(running)) => running.kill(r.node).await?,
        ("start", Some(running)) => running.start(r.node).await?,
        ("split", Some(running)) => running.split("default", r.key.as_str()).await?,
        ("stop", _) => *cluster = None,
        _ => *cluster = Some(TestCluster::new(&[]).await?),
    }
    Ok(json!(cluster.as_ref().map(TestCluster::addresses)))
}

async fn run(r: &Request) -> Answer {
    match r.op.as_str() {
        "key" => Ok(json!(key_of(&r.parts))),
        "endOf" => Ok(json!(keys::end_of((&r.parts[0], number::<i64>(&r.parts[1])))?)),
        "parts" => Ok(json!(parts_of(&raw(&r.key)))),
        "testCluster" => Ok(use_test_cluster(r).await.expect("the test cluster works")),
        "connect" => connect(r).await,
        "close" => close(&r.client).await,
        "cancel" => Ok(json!(with(&r.request.to_string(), future::AbortHandle::abort))),
        _ => run_call(named(&client_key(&r.client)), r).await,
    }
}

async fn close(name: &str) -> Answer {
    let held = HELD.lock().remove(&client_key(name));
    if let Some(client) = held.and_then(|client| client.downcast::<Client>().ok()) {
        client.close().await;
    }
    Ok(Value::Null)
}

async fn keep_busy(client: &Client, rows: &Keyspace, r: &Request) -> Answer {
    let mirror = client.mirror(rows.watch_prefix(raw(&r.prefix))).await?;
    let guard = rows.lock(raw(&r.key), &lease_of(client, r).await?).await?;
    let end = Instant::now() + Duration::from_millis(r.busy_ms);
    while Instant::now() < end {
        mirror.wait_for(0).await?;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(json!({"held": guard.is_held(), "rows": mirror.read(|rows| pairs(rows.values()))}))
}

async fn lease_of(client: &Client, r: &Request) -> Result<Lease, Error> {
    match &r.lease {
        Some(name) => Ok(named(name)),
        None => client.lease(Duration::from_millis(r.ttl_ms)).await,
    }
}

async fn run_call(client: Client, r: &Request) -> Answer {
    let rows = client.keyspace(&r.keyspace);
    let key = raw(&r.key);
    let range = Prefix(raw(&r.prefix));
    Ok(match r.op.as_str() {
        "get" => {
            let get = with_options!(rows.get(key).consistency(r.consistency()), r);
            let get = maybe(if r.weaker { get.or_degrade() } else { get }, r.time(), |get, time| get.at(time));
            let (row, info) = get.with_info().await?;
            let level = format!("{:?}", info.consistency()).to_lowercase();
            let version = row.as_ref().map_or(0, |row| row.version).to_string();
            json!({"value": row.map(|row| text(&row.value)), "version": version, "level": level})
        }
        "getMany" => {
            let get = with_options!(rows.get_many(r.keys.iter().map(|key| raw(key))), r);
            let found = with_moments!(get, r).await?;
            found.into_iter().map(|row| row.map(|row| text(&row.value))).collect()
        }
        "put" | "touch" => {
            let put =
                if r.op == "put" { rows.put(key, raw(&r.value).repeat(r.repeat.max(1))) } else { rows.touch(key) };
            let put = maybe(with_options!(put, r), r.condition(), |put, expected| put.when(expected));
            let put = maybe(put, r.ttl(), |put, ttl| put.ttl(ttl));
            let put = if r.return_previous { put.return_previous() } else { put };
            written(&maybe(put, r.lease.as_deref(), |put, name| put.lease(&named(name))).await?)
        }
        "delete" => {
            let delete = with_options!(rows.delete(key), r);
            written(&maybe(delete, r.condition(), |delete, expected| delete.when(expected)).await?)
        }
        "increment" => {
            let increment = with_options!(rows.increment(key, number(&r.delta)), r);
            written(&maybe(increment, r.ttl(), |increment, ttl| increment.ttl(ttl)).await?)
        }
        "putJson" => json!(rows.put(key, to_json(&r.json)?).await.map(drop)?),
        "getJson" => rows.get(key).await?.map_or(Ok(Value::Null), |row| row.json())?,
        "expires" => {
            let at = rows.get(key).with_expiry().await?.and_then(|(_, expiry)| expiry.at_unix_ms);
            json!(at.unwrap_or(0).to_string())
        }
        "createKeyspace" => create_keyspace(&client, r).await?,
        "keyspaces" => client.admin().keyspaces().await?.into_iter().map(|keyspace| keyspace.name).collect(),
        "batch" => batch(&rows, r).await?,
        "transaction" => transaction(&client, r).await?,
        "integers" => {
            let numbers = client.integer_keyspace(&r.keyspace);
            for key in &r.numbers {
                numbers.put(number::<u64>(key), "").await?;
            }
            numbers.scan(1..).await?.iter().map(|row| row.key.to_string()).collect()
        }
        "scan" => scan(&rows, r).await?,
        "page" => page(&rows, r).await?,
        "count" => count(&rows, r).await?,
        "deleteRange" => json!(with_options!(rows.delete_range(range), r).await?),
        "deleteInEach" => json!(with_options!(rows.delete_range(range), r).each_partition().await?),
        "clusterId" => json!(client.cluster_id()),
        "snapshot" => json!(client.snapshot([&r.keyspace]).await?.time().version().to_string()),
        _ => run_named(&client, &rows, r).await?,
    })
}

/// Runs the operations that make or use something with a name.
async fn run_named(client: &Client, rows: &Keyspace, r: &Request) -> Answer {
    let (name, ttl) = (r.name.as_str(), Duration::from_millis(r.ttl_ms));
    Ok(match r.op.as_str() {
        "keepBusy" => keep_busy(client, rows, r).await?,
        "session" => keep(name, Session::from_token(unhex(&r.token))?),
        "sessionToken" => json!(hex(&with(name, Session::token))),
        "watch" => {
            let watch = rows.watch_prefix(raw(&r.prefix)).from(unhex(&r.token));
            let watch = if r.keys_only { watch.keys_only() } else { watch };
            let watch = if r.previous { watch.previous() } else { watch };
            let watch = if r.unordered { watch.unordered() } else { watch };
            let mut events = if r.ordered { watch.ordered() } else { watch }.events();
            events.started().await?;
            keep(name, SharedEvents::new(events.into()))
        }
        "next" => {
            let mut events = named::<SharedEvents>(name).lock_owned().await;
            let group = events.next_group().await?;
            let group: Value =
                group.iter().map(|one| json!([text(&one.key), one.value.as_deref().map(text)])).collect();
            json!({"events": group, "token": hex(&events.token().unwrap_or_default())})
        }
        "mirror" => {
            let watch = r.keyspace_of(r.owner.as_deref(), client).watch_prefix(raw(&r.prefix));
            keep(name, Arc::new(client.mirror(if r.keys_only { watch.keys_only() } else { watch }).await?))
        }
        "mirrored" => {
            let mirror: Arc<Mirror> = named(name);
            mirror.wait_for(r.time().map_or(0, Time::version)).await?;
            mirror.read(|rows| pairs(rows.values()))
        }
        "mirrorState" => with(
            name,
            |mirror: &Arc<Mirror>| json!({"ageMs": mirror.age().as_millis(), "error": mirror.error().map(|error| error.kind().as_str())}),
        ),
        "leaseValid" => json!(with(name, Lease::is_valid)),
        "tryLock" => {
            let guard = rows.lock(raw(&r.key), &lease_of(client, r).await?).try_once().await?;
            json!(guard.map(|guard| keep(name, Arc::new(guard))).is_some())
        }
        "lease" => keep(name, client.lease(ttl).await?),
        "revoke" => json!(named::<Lease>(name).revoke().await?),
        "lock" => keep(name, Arc::new(rows.lock(raw(&r.key), &lease_of(client, r).await?).within(r.timeout()).await?)),
        "held" => {
            let guard: Arc<Guard> = named(name);
            json!({"held": guard.is_held(), "version": guard.version().to_string()})
        }
        "lost" => json!(drop(named::<Arc<Guard>>(name).lost().await)),
        "unlock" => json!(take_guard(name).unlock().await?),
        "release" => json!(take_guard(name).release().await?),
        unknown => panic!("unknown operation {unknown}"),
    })
}

async fn answer(r: Request, cancellation: future::AbortRegistration) {
    let answer = match future::Abortable::new(run(&r), cancellation).await {
        Ok(Ok(result)) => json!({"id": r.id, "result": result}),
        Ok(Err(error)) => {
            let outcome = error.outcome().map_or("", |outcome| match outcome {
                Outcome::Applied => "applied",
                Outcome::NotApplied => "not applied",
                Outcome::Unknown => "unknown",
            });
            let (kind, waits) = (error.kind().as_str(), error.retry_after().is_some());
            json!({"id": r.id, "kind": kind, "outcome": outcome, "waits": waits, "message": error.message()})
        }
        Err(future::Aborted) => {
            json!({"id": r.id, "kind": "CANCELLED", "outcome": "unknown", "waits": false, "message": ""})
        }
    };
    println!("{answer}");
}

fn main() -> anyhow::Result<()> {
    #[cfg(debug_assertions)]
    meridian::plant::set_from_env()?;
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    let runtime = tokio::runtime::Runtime::new()?;
    for line in std::io::stdin().lines() {
        let r: Request = serde_json::from_str(&line?)?;
        let (cancel, cancellation) = future::AbortHandle::new_pair();
        keep(&r.id.to_string(), cancel);
        runtime.spawn(answer(r, cancellation));
    }
    Ok(())
}
