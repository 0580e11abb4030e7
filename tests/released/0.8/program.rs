//! A program written for release 0.8. It uses the public items of `meridian::client` with their exact types, and matches
//! every closed enum without a wildcard. It is compiled and never run.
//!
//! It leaves out `Reason`, and the modules that the manual does not show: `router`, `routing`, `pipeline`, `query` and `token`.
//!
//! Do not change it to make it compile: a program of a user would fail in the same way.

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use meridian::{
    client::{
        Admin, Batch, BatchWritten, Builder, Client, CompareAndSet, Consistency, Count, DEADLINE_DEFAULT, Delete,
        DeleteRange, Error, ErrorKind, Event, Events, Expected, Expiry, Get, GetMany, Guard, Increment, IntegerKeys,
        IntoBytes, IntoKey, IntoRange, KeyType, Keyspace, Lease, Lock, Mirror, Outcome, Page, PastKeyspace, Put,
        RawKeys, Row, Running, Scan, Session, SingleWrite, Snapshot, Time, Transaction, Watch, Write, Written,
        keys::{self, FromParts, Prefix, ToParts, end_of, key, parts},
        testing::TestCluster,
        to_json,
    },
    proto::v1::{self, batch_item, batch_item_reply, condition, reply, request, staleness},
};
use std::{
    collections::BTreeMap,
    fmt::{Debug, Display},
    future::IntoFuture,
    hash::Hash,
    io,
    ops::Bound,
    path::PathBuf,
    time::Duration,
};

fn is_shared<T: Clone + Debug + Send + Sync + 'static>() {}
fn is_sent<T: Debug + Send + 'static>() {}
fn is_sent_and_borrowed<T: Debug + Send + Sync + 'static>() {}
fn is_value<T: Copy + Ord + Hash>() {}
fn is_error<T: std::error::Error + Clone + Eq + Display + Send + Sync + 'static>() {}
fn is_future<T: Send>(of: T) -> T {
    of
}

fn bounds() {
    is_shared::<(Client, Builder, Keyspace, Keyspace<IntegerKeys>, Session, Admin, Expected, Consistency)>();
    is_shared::<(Row, Row<IntegerKeys>, Written<RawKeys>, BatchWritten<RawKeys>, Page<RawKeys>)>();
    is_shared::<(Transaction, Lease, Expiry, Event, Event<IntegerKeys>, ErrorKind)>();
    is_shared::<(Time, Snapshot, PastKeyspace, PastKeyspace<IntegerKeys>, Mirror, Mirror<IntegerKeys>)>();
    is_sent::<(Get<RawKeys>, GetMany<RawKeys>, Count<RawKeys>, Scan<RawKeys>, Put<RawKeys>, Delete<RawKeys>)>();
    is_sent::<(CompareAndSet<RawKeys>, Increment<RawKeys>, Batch<RawKeys>, DeleteRange<RawKeys>)>();
    is_sent::<(Events, Events<IntegerKeys>)>();
    is_sent_and_borrowed::<(Guard, Guard<IntegerKeys>, Watch, Watch<IntegerKeys>, Lock, Lock<IntegerKeys>)>();
    is_value::<Time>();
    is_error::<Error>();
}

/// Matches every member of an enum: one more does not compile.
macro_rules! all_of {
    ($value:expr, $($type:ident)::+ { $($name:ident $(($($field:tt)*))?),* $(,)? }) => {{
        use $($type)::+ as Of;
        match $value { $(Of::$name $(($($field)*))? => stringify!($name)),* }
    }};
}

// Connections and sessions.

async fn connecting() -> Result<Client, Error> {
    let _by_name: Client = Client::connect(["n1:7170", "n2:7170"]).await?;
    let builder: Builder = Client::builder(vec!["n1:7170".to_owned()]);
    let client: Client = builder.deadline(DEADLINE_DEFAULT).connect_deadline(Duration::from_secs(1)).connect().await?;
    let op = request::Op::Get(v1::GetRequest { key: "k".into(), ..Default::default() });
    let _: reply::Result = client.execute(op, Duration::from_secs(1)).await?;
    Ok(client)
}

async fn connecting_with_tls() -> Result<Client, Error> {
    let builder: Builder = Client::builder(["n1:7170"]).refused_deadline(Duration::from_secs(1));
    let builder: Builder = builder.ca_file("ca.crt").tls_dir(PathBuf::from("tls")).tls_name("node.meridian");
    let client: Client = builder.token("mrd1.a.b.c").token_file("shop.token").connect().await?;
    Ok(client)
}

fn connecting_with_proofs(builder: Builder, client: &Client) -> Builder {
    let _: Option<String> = client.cluster_id();
    let builder = builder.ca_pem("text").ca_pem(Vec::<u8>::new()).cluster_id("id").cluster_id(String::new());
    builder.token_callback(|| async { Ok::<String, io::Error>(String::new()) })
}

async fn closing(client: Client) {
    let (): () = is_future(client.close()).await;
}

fn sessions(client: &Client) -> Result<Session, Error> {
    let session: Session = client.session();
    let token: Bytes = session.token();
    let _empty: Session = Session::default();
    Session::from_token(token)
}

async fn test_clusters() -> io::Result<String> {
    let mut cluster: TestCluster = is_future(TestCluster::new(&["--nodes=1"])).await?;
    let _: &[String] = cluster.addresses();
    let _: Result<Client, Error> = is_future(cluster.client()).await;
    let (): () = is_future(cluster.kill(0_usize)).await?;
    let (): () = is_future(cluster.start(0_usize)).await?;
    Ok(format!("{cluster:?}"))
}

// Reads and writes.

fn choices(consistency: Consistency) -> Consistency {
    match consistency {
        Consistency::Linearizable => Consistency::Lease,
        Consistency::Lease => Consistency::Bounded(Duration::from_millis(200)),
        Consistency::Bounded(_longest) => Consistency::Eventual,
        Consistency::Eventual => Consistency::default(),
        _ => consistency,
    }
}

async fn reads<K: KeyType, Q: IntoKey<K> + Clone>(rows: Keyspace<K>, key: Q, session: Session) -> Result<(), Error> {
    let get: Get<K> = rows.get(key.clone()).consistency(choices(Consistency::Eventual)).session(&session);
    let get: Get<K> = get.or_degrade().deadline(DEADLINE_DEFAULT).confirm_absent(false);
    let (_row, _info): (Option<Row<K>>, v1::ReadInfo) = get.with_info().await?;
    let running: Running<Option<Row<K>>> = rows.get(key.clone()).into_future();
    if let Some(Row { key, value, version }) = running.await? {
        let (_, _, _): (K::Key, Bytes, u64) = (key, value, version);
    }
    let many: GetMany<K> = rows.get_many([key.clone()]).consistency(Consistency::Linearizable).session(&session);
    let _: Vec<Option<Row<K>>> = many.or_degrade().deadline(DEADLINE_DEFAULT).await?;
    let count: Count<K> = rows.count(..).consistency(Consistency::Lease).session(&session);
    let _: u64 = count.or_degrade().deadline(DEADLINE_DEFAULT).await?;
    let scan = || -> Scan<K> { rows.scan(key.clone()..).consistency(Consistency::Linearizable).session(&session) };
    let scan_of = scan().or_degrade().deadline(DEADLINE_DEFAULT).reverse().limit(9).keys_only().page_rows(3);
    let _: Vec<Row<K>> = scan_of.page_token(Bytes::new()).skip_unavailable().await?;
    let mut pages = stream_of(scan().pages());
    while let Some(Page { rows, reads, missing, next }) = pages.try_next().await? {
        let _: (Vec<Row<K>>, Vec<v1::ReadInfo>, Vec<v1::MissingRange>, Bytes) = (rows, reads, missing, next);
    }
    let _: Option<Row<K>> = stream_of(scan().rows()).try_next().await?;
    Ok(())
}

fn stream_of<T>(
    stream: impl Stream<Item = Result<T, Error>> + Send + Unpin,
) -> impl Stream<Item = Result<T, Error>> + Unpin {
    stream
}

async fn writes<K: KeyType, Q: IntoKey<K> + Clone>(rows: Keyspace<K>, key: Q, session: Session) -> Result<(), Error> {
    let put: Put<K> = rows.put(key.clone(), "v").when(Expected::Absent).if_present().if_version(1).if_value("old");
    let put: Write<K, v1::PutRequest> = put.if_absent().return_previous().session(&session).deadline(DEADLINE_DEFAULT);
    let Written { applied, version, existed, previous, number, info } = put.await?;
    let _: (bool, u64, bool, Option<Row<K>>) = (applied, version, existed, previous);
    let _: (Option<i64>, v1::WriteInfo) = (number, info);
    let delete: Delete<K> = rows.delete(key.clone()).when(Expected::Present).if_present().if_version(1).if_value("old");
    let _: Written<K> = delete.must_exist().return_previous().session(&session).deadline(DEADLINE_DEFAULT).await?;
    let swap: CompareAndSet<K> = rows.compare_and_set(key.clone(), Expected::value("old"), "new");
    let _: Written<K> = swap.return_previous().session(&session).deadline(DEADLINE_DEFAULT).await?;
    let drop_it: CompareAndSet<K> = rows.compare_and_delete(key.clone(), Expected::Version(3));
    let running: Running<Written<K>> = drop_it.into_future();
    let _: Written<K> = running.await?;
    let add: Increment<K> = rows.increment(key.clone(), -1);
    let _: Written<K> = add.return_previous().session(&session).deadline(DEADLINE_DEFAULT).await?;
    let batch: Batch<K> = rows.batch().put(key.clone(), "1").put_when(key.clone(), Expected::Absent, "2");
    let batch: Batch<K> =
        batch.delete(key.clone()).delete_when(key.clone(), Expected::Present).increment(key.clone(), 1);
    let batch = batch.atomic().session(&session).deadline(DEADLINE_DEFAULT);
    let _: (usize, bool) = (batch.len(), batch.is_empty());
    let BatchWritten { applied, items } = batch.await?;
    let _: (bool, Vec<Result<Written<K>, Error>>) = (applied, items);
    let delete: DeleteRange<K> = rows.delete_range(..key).session(&session).deadline(DEADLINE_DEFAULT);
    let _: u64 = delete.await?;
    Ok(())
}

async fn of_both_kinds(client: &Client) -> Result<(), Error> {
    let (names, numbers): (Keyspace, Keyspace<IntegerKeys>) =
        (client.keyspace("names"), client.integer_keyspace("ids"));
    reads(names.clone(), "a", client.session()).await?;
    writes(names.clone(), "a", client.session()).await?;
    reads(numbers.clone(), 7, client.session()).await?;
    writes(numbers.clone(), 7, client.session()).await?;
    let _: Vec<Row> = names.scan_prefix("a/").await?;
    let _: Vec<Row<IntegerKeys>> = numbers.scan(1..=2).await?;
    Ok(())
}

async fn split_scans<K: KeyType>(scan: Scan<K>) -> Result<Vec<Scan<K>>, Error> {
    scan.split(4_usize).await
}

fn offsets<K: KeyType>(scan: Scan<K>) -> Scan<K> {
    scan.offset(7_u64)
}

fn prefixes(scan: Scan<RawKeys>, count: Count<RawKeys>) -> (Scan<RawKeys>, Count<RawKeys>) {
    let scan = scan.prefix("a/").prefix(Vec::<u8>::new()).delimiter("/").delimiter(Bytes::new());
    (scan, count.prefix("a/").prefix(String::new()))
}

fn increments<K: KeyType>(increment: Increment<K>, batch: Batch<RawKeys>) -> (Increment<K>, Batch<RawKeys>) {
    (increment.ttl(Duration::ZERO), batch.increment_for("key", 1_i64, Duration::ZERO))
}

fn json<K: KeyType>(row: &Row<K>) -> Result<Bytes, Error> {
    let _: Vec<u32> = row.json()?;
    let borrowed: &str = row.json::<&str>()?;
    to_json::<str>(borrowed)
}

fn batches(batch: Batch<RawKeys>, expected: Expected, lease: Lease) -> Batch<RawKeys> {
    batch.put_with_lease("a", None, "1", &lease).put_with_lease("b", Some(expected), Bytes::new(), &lease)
}

// Keys and ranges.

fn bytes_and_ranges(text: String, raw: Vec<u8>, bytes: Bytes) -> Vec<v1::KeyRange> {
    let _: [Bytes; 9] = [
        IntoBytes::into_bytes("a"),
        (&text).into_bytes(),
        raw.as_slice().into_bytes(),
        text.clone().into_bytes().into(),
        IntoBytes::into_bytes(raw.clone()),
        (&bytes).into_bytes(),
        IntoBytes::into_bytes(bytes.clone()),
        b"array".into_bytes(),
        [1_u8, 2].into_bytes(),
    ];
    let _: (Bytes, Bytes) = (IntoKey::<RawKeys>::into_key("a"), IntoKey::<IntegerKeys>::into_key(1_u64));
    let _: (Result<Bytes, Error>, Result<u64, Error>) = (RawKeys::decode(bytes.clone()), IntegerKeys::decode(bytes));
    vec![
        IntoRange::<RawKeys>::into_range(..),
        IntoRange::<RawKeys>::into_range("a".."b"),
        IntoRange::<RawKeys>::into_range("a"..="b"),
        IntoRange::<RawKeys>::into_range("a"..),
        IntoRange::<RawKeys>::into_range(.."b"),
        IntoRange::<RawKeys>::into_range(..="b"),
        IntoRange::<IntegerKeys>::into_range((Bound::Excluded(1), Bound::<u64>::Unbounded)),
    ]
}

/// Types of a program's own, with the traits that it may implement.
struct Own;

impl IntoBytes for Own {
    fn into_bytes(self) -> Bytes {
        Bytes::new()
    }
}

impl IntoKey<IntegerKeys> for Own {
    fn into_key(self) -> Bytes {
        Bytes::new()
    }
}

impl IntoRange<RawKeys> for Own {
    fn into_range(self) -> v1::KeyRange {
        v1::KeyRange { lower: None, upper: None }
    }
}

impl SingleWrite for Own {
    fn fields(&mut self) -> (&mut String, &mut bool) {
        unreachable!("it is never run")
    }

    fn into_op(self) -> request::Op {
        request::Op::Put(v1::PutRequest::default())
    }
}

/// The same types by their other paths.
type ByOtherPaths = (keys::RawKeys, keys::Row<keys::IntegerKeys>);

fn keys_from_parts(text: String) -> Result<(), Error> {
    let made: String = key(("city", &text, text.clone(), -42_i64, 1.5_f64))?;
    let _: [String; 4] = [key("alone")?, key(7_i64)?, key((7_i64,))?, key(&("a", ("b", 7_i64)))?];
    let _: (String, String, String, i64, f64) = parts(&made)?;
    let _: (i64, i64, i64, i64, i64, i64, i64, i64) = parts(Bytes::new())?;
    let _: String = parts::<String>(made.as_bytes())?;
    Ok(())
}

fn any_key<T: ToParts, U: FromParts>(from: T) -> Result<U, Error> {
    parts(key(from)?)
}

fn prefix_ranges(text: String) -> [v1::KeyRange; 2] {
    fn is_plain<T: Copy + Debug>(of: T) -> T {
        of
    }
    let Prefix(inner) = is_plain(Prefix("a/"));
    [IntoRange::<RawKeys>::into_range(Prefix(inner)), IntoRange::<RawKeys>::into_range(Prefix(text))]
}

fn ends_of_parts(rows: &Keyspace) -> Result<Scan<RawKeys>, Error> {
    let end: String = end_of(("city", 7_i64))?;
    Ok(rows.scan(key("city")?..end))
}

// One moment, and the past.

async fn moments<K: KeyType>(many: GetMany<K>, count: Count<K>, scan: Scan<K>) -> Result<(bool, u64), Error> {
    let many: GetMany<K> = many.snapshot().separate_moments();
    let _: (Vec<Option<Row<K>>>, Vec<v1::ReadInfo>) = many.with_info().await?;
    let _: Scan<K> = scan.snapshot().separate_moments();
    let count: Count<K> = count.snapshot().separate_moments();
    let (_, reads): (u64, Vec<v1::ReadInfo>) = count.with_info().await?;
    let _ = v1::ReadOptions { snapshot: true, separate_moments: true, hold_for: 7_u64, ..Default::default() };
    Ok((reads[0].one_moment, reads[0].moment))
}

fn times() -> [Time; 3] {
    const fn numbers(time: Time) -> (u64, u64) {
        (time.version(), time.unix_ms())
    }
    [Time::from_version(7_u64), Time::from_unix_ms(7_u64), Time::ago(Duration::from_secs(5))]
}

async fn snapshots(client: &Client) -> Result<(), Error> {
    let snapshot: Snapshot = is_future(client.snapshot(["users", "orders"])).await?;
    let _: Snapshot = client.snapshot(vec![String::new()]).await?;
    let _: Time = snapshot.time();
    let names: PastKeyspace<RawKeys> = snapshot.keyspace("users");
    let _: PastKeyspace<IntegerKeys> = snapshot.integer_keyspace(String::new());
    let _: Scan<RawKeys> = names.scan_prefix("a/");
    Ok(())
}

fn past<K: KeyType, Q: IntoKey<K> + Clone, R: IntoRange<K> + Clone>(
    then: PastKeyspace<K>,
    rows: Keyspace<K>,
    key: Q,
    range: R,
    time: Time,
) {
    let _: [Get<K>; 2] = [then.get(key.clone()), rows.get(key.clone()).at(time)];
    let _: [GetMany<K>; 2] = [then.get_many([key.clone()]), rows.get_many([key]).at(time)];
    let _: [Scan<K>; 2] = [then.scan(range.clone()), rows.scan(range.clone()).at(time)];
    let _: [Count<K>; 2] = [then.count(range.clone()), rows.count(range).at(time)];
}

// TTLs, leases and locks.

async fn leases<K: KeyType, Q: IntoKey<K> + Clone>(client: &Client, rows: Keyspace<K>, key: Q) -> Result<(), Error> {
    let lease: Lease = client.lease(Duration::from_secs(10)).await?;
    let _: (u64, Duration, bool) = (lease.id(), lease.ttl(), lease.is_valid());
    let put: Put<K> = rows.put(key.clone(), "v").ttl(Duration::from_secs(60));
    put.await?;
    rows.put(key.clone(), "v").lease(&lease).await?;
    let found: Option<(Row<K>, Expiry)> = rows.get(key.clone()).with_expiry().await?;
    if let Some((_row, expiry)) = found {
        let _: (Option<u64>, u64) = (expiry.at_unix_ms, expiry.lease);
        let Expiry { at_unix_ms: _, lease: _, .. } = expiry;
    }
    let lock: Lock<K> = rows.lock(key, &lease).holder("worker 1").within(Duration::from_secs(5));
    let guard: Guard<K> = lock.await?;
    let _: (&Keyspace<K>, &Bytes, u64, bool) = (guard.keyspace(), guard.key(), guard.version(), guard.is_held());
    client
        .transaction(async |transaction| {
            transaction.require_lock(&guard);
            Ok(())
        })
        .await?;
    guard.unlock().await?;
    let named: Lock = client.lock("nightly", &lease);
    let _dropped: Guard = named.await?;
    let () = lease.ended().await;
    lease.revoke().await
}

async fn ttls<K: KeyType, Q: IntoKey<K> + Clone>(
    rows: Keyspace<K>,
    key: Q,
    (batch, transaction): (Batch<K>, Transaction),
    (lease, guard): (Lease, Guard<K>),
) -> Error {
    let minute = Duration::from_secs(60);
    let _: Put<K> = rows.touch(key.clone()).ttl(minute);
    let _: Batch<K> = batch.put_for(key.clone(), Some(Expected::Present), "v", minute);
    let () = transaction.put_for(&rows, key, "v", minute);
    let () = is_future(lease.ends_within(minute)).await;
    guard.lost().await
}

async fn attempts_to_lock<K: KeyType>(
    client: &Client,
    lease: &Lease,
    lock: Lock<K>,
) -> Result<Option<Guard<K>>, Error> {
    let _: Option<Guard> = is_future(client.try_lock("name", lease)).await?;
    lock.try_once().await
}

async fn releases<K: KeyType>(raw: Guard, any: Guard<K>) -> Result<bool, Error> {
    let _: bool = is_future(raw.release()).await?;
    any.release().await
}

// Transactions.

async fn transactions<K: KeyType, Q: IntoKey<K> + Clone, R: IntoRange<K> + Clone>(
    client: &Client,
    rows: Keyspace<K>,
    key: Q,
    range: R,
    session: &Session,
) -> Result<(), Error> {
    let count: usize = client
        .transaction(async |transaction: Transaction| {
            let found: Option<Row<K>> = transaction.get(&rows, key.clone()).await?;
            let all: Vec<Row<K>> = transaction.scan(&rows, range.clone()).await?;
            let some: Vec<Row<K>> = transaction.scan_first(&rows, range.clone(), 10).await?;
            transaction.put(&rows, key.clone(), "v");
            transaction.delete(&rows, key.clone());
            transaction.discard_writes();
            transaction.require(&rows, key.clone(), Expected::Present);
            transaction.session(session);
            Ok(found.iter().count() + all.len() + some.len())
        })
        .await?;
    let body = |_: Transaction| async move { Ok(count) };
    let _: usize = is_future(client.transaction_within(Duration::from_secs(1), body)).await?;
    Ok(())
}

async fn more_calls_of_transactions(transaction: Transaction, rows: Keyspace, lease: Lease) -> Result<(), Error> {
    let _: Option<(Row<RawKeys>, Expiry)> = is_future(transaction.get_with_expiry(&rows, "a")).await?;
    let _: Vec<Option<Row<RawKeys>>> = is_future(transaction.get_many(&rows, ["a", "b"])).await?;
    let _: Vec<Row<RawKeys>> = is_future(transaction.scan_last(&rows, Prefix("a/"), 7_usize)).await?;
    let (): () = transaction.put_with_lease(&rows, "a", "1", &lease);
    let (): () = transaction.increment(&rows, "n", -7_i64);
    Ok(())
}

async fn transactions_with_any_keys<K: KeyType>(
    transaction: Transaction,
    rows: Keyspace<K>,
) -> Result<Vec<Row<K>>, Error> {
    transaction.scan_last(&rows, .., 7).await
}

fn counters<K: KeyType>(transaction: &Transaction, rows: &Keyspace<K>, key: impl IntoKey<K>) {
    let (): () = transaction.increment_for(rows, key, 1_i64, Duration::ZERO);
}

// Watches and mirrors.

fn events_of<K: KeyType>(events: Events<K>) -> impl Stream<Item = Result<Event<K>, Error>> + Send + Unpin {
    events
}

async fn watches<K: KeyType>(rows: Keyspace<K>, names: Keyspace, range: impl IntoRange<K>) -> Result<(), Error> {
    let watch: Watch<K> = rows.watch(range).from(Bytes::new()).previous().keys_only();
    let mut events: Events<K> = watch.events();
    events.started().await?;
    events.ready().await?;
    let _: Option<Result<Event<K>, Error>> = events.next_ready();
    let _: Option<Bytes> = events.token();
    if let Some(event) = events.next().await {
        let Event { key, version, value, previous, .. } = event?;
        let _: (K::Key, u64, Option<Bytes>, Option<Row<K>>) = (key, version, value, previous);
    }
    let _: Option<Result<Event<K>, Error>> = events_of(events).next().await;
    let _: Watch<RawKeys> = names.watch_prefix("a/");
    Ok(())
}

/// Calls that were possible without type annotations.
fn inferred(rows: &Keyspace, page: Page<RawKeys>) -> usize {
    let _watch = rows.watch("a".."b");
    let _watch = rows.watch(..);
    page.rows.len()
}

async fn ordered<K: KeyType>(watch: Watch<K>) -> Result<(), Error> {
    let watch: Watch<K> = watch.ordered();
    let mut events: Events<K> = watch.events();
    let _: Vec<Event<K>> = events.next_group().await?;
    let _: Vec<Event<K>> = events.next_ready_group()?;
    Ok(())
}

async fn mirrors<K: KeyType>(client: &Client, watch: Watch<K>, key: impl IntoKey<K>) -> Result<(), Error> {
    let mut mirror: Mirror<K> = client.mirror(watch).await?;
    let _: Option<Row<K>> = mirror.get(key);
    let _: usize = mirror.read(|rows: &BTreeMap<K::Key, Row<K>>| rows.len());
    let _: (Time, Option<Error>) = (mirror.time(), mirror.error());
    let () = mirror.changed().await;
    mirror.wait_for(7_u64).await
}

fn ages_of_mirrors<K: KeyType>(mirror: &Mirror<K>) -> Duration {
    mirror.age()
}

// Errors.

fn errors(error: Error, outcome: Outcome, expected: Expected) -> Option<Bytes> {
    let _: (ErrorKind, &str, Option<Outcome>) = (error.kind(), error.message(), error.outcome());
    let _: (bool, bool, Option<Duration>, &str) =
        (error.maybe_applied(), error.is_retryable(), error.retry_after(), error.field());
    let _: Vec<(&str, &str)> = error.facts().collect();
    let inner: &meridian::error::Error = error.as_inner();
    let _: meridian::error::Error = Error::from(inner.clone()).into();
    let _: (&[ErrorKind], &str) = (ErrorKind::ALL, error.kind().as_str());
    let _: &str = all_of!(outcome, Outcome { Applied, NotApplied, Unknown });
    let _: &str = all_of!(expected, Expected { Absent, Present, Version(_), Value(_) });
    error.oldest_token()
}

fn kinds() -> [ErrorKind; 47] {
    [
        ErrorKind::NotLeader,
        ErrorKind::WrongPartition,
        ErrorKind::LeaderUnknown,
        ErrorKind::NoQuorum,
        ErrorKind::Unreachable,
        ErrorKind::Stopping,
        ErrorKind::OutcomeUnknown,
        ErrorKind::DeadlineExceeded,
        ErrorKind::TooStale,
        ErrorKind::Overloaded,
        ErrorKind::MemoryFull,
        ErrorKind::KeyTooLarge,
        ErrorKind::ValueTooLarge,
        ErrorKind::BatchTooLarge,
        ErrorKind::RangeInverted,
        ErrorKind::KeyOutOfDomain,
        ErrorKind::InvalidField,
        ErrorKind::PageTokenInvalid,
        ErrorKind::CrossPartition,
        ErrorKind::SequenceReused,
        ErrorKind::SessionExpired,
        ErrorKind::SessionAhead,
        ErrorKind::NotFound,
        ErrorKind::NotANumber,
        ErrorKind::NumberOverflow,
        ErrorKind::KeyspaceUnknown,
        ErrorKind::KeyspaceExists,
        ErrorKind::NameInvalid,
        ErrorKind::NotInitialized,
        ErrorKind::ClusterMismatch,
        ErrorKind::IdentityMismatch,
        ErrorKind::NodeUnknown,
        ErrorKind::NodeRemoved,
        ErrorKind::NodeNeeded,
        ErrorKind::VersionMismatch,
        ErrorKind::Corrupt,
        ErrorKind::Internal,
        ErrorKind::Unauthenticated,
        ErrorKind::PermissionDenied,
        ErrorKind::TransactionConflict,
        ErrorKind::RequirementFailed,
        ErrorKind::HistoryCompacted,
        ErrorKind::RowLocked,
        ErrorKind::DiskFull,
        ErrorKind::QuotaExceeded,
        ErrorKind::RateLimited,
        ErrorKind::LeaseEnded,
    ]
}

// Administration.

async fn admin(client: &Client) -> Result<(), Error> {
    let admin: Admin = client.admin();
    let _: v1::InitReply = admin.init(3).await?;
    let _: v1::ClusterStatusReply = admin.status().await?;
    let _: Vec<v1::NodeStatus> = admin.nodes().await?;
    let _: v1::SetNodeStandingReply = admin.set_node_standing(1, v1::NodeStanding::Draining, true).await?;
    let _: v1::CreateKeyspaceReply = admin.create_keyspace(v1::CreateKeyspaceRequest::default()).await?;
    let _: Vec<v1::Keyspace> = admin.keyspaces().await?;
    let _: v1::GetKeyspaceReply = admin.keyspace("names").await?;
    let _: v1::SplitPartitionReply = admin.split_partition(v1::SplitPartitionRequest::default()).await?;
    let _: v1::MergePartitionReply = admin.merge_partition(1, 2).await?;
    let _: v1::RecoverPartitionReply = admin.recover_partition(v1::RecoverPartitionRequest::default()).await?;
    let _: v1::ExplainPartitionReply = admin.explain_partition(1).await?;
    let _: v1::DiagnoseReply = admin.diagnose(&[1]).await?;
    let _: bool = admin.drop_keyspace("names").await?;
    let _: v1::ListPartitionsReply = admin.partitions("names").await?;
    Ok(())
}

fn deadlines(admin: Admin) -> Admin {
    admin.within(Duration::from_secs(60))
}

async fn members_and_users(client: &Client) -> Result<(), Error> {
    let admin: Admin = client.admin();
    let _: v1::ReplaceNodeReply = admin.replace_node(1, true).await?;
    let _: v1::RaiseFeatureLevelReply = admin.raise_feature_level(true).await?;
    let _: Vec<v1::User> = admin.users().await?;
    let _: v1::SetUserReply = admin.set_user(v1::SetUserRequest::default()).await?;
    let _: bool = admin.require_tls(false).await?;
    Ok(())
}

async fn quotas_and_drops(client: &Client) -> Result<(), Error> {
    let admin: Admin = client.admin();
    let _: Option<bool> = client.has_integer_keys("ids");
    let _: bool = admin.drop_keyspace_now("a").await?;
    let _: Vec<v1::DroppedKeyspace> = admin.dropped_keyspaces().await?;
    let _: v1::Keyspace = admin.restore_keyspace("a", "b").await?;
    let quota = v1::SetQuotaRequest { keyspace: "a".to_owned(), rows_max: Some(5), ..Default::default() };
    let _: v1::Quota = admin.set_quota(quota).await?;
    let _: Vec<v1::Quota> = admin.quotas().await?;
    let history = v1::AlterKeyspaceRequest { name: "a".to_owned(), history_ms: Some(5), ..Default::default() };
    let _: v1::AlterKeyspaceReply = admin.alter_keyspace(history).await?;
    let _: u64 = admin.advance_etcd(7_u64).await?;
    Ok(())
}

async fn keyspaces(admin: Admin) -> Result<(), Error> {
    let _: u32 = is_future(admin.purge_keyspace("a")).await?;
    let reply: v1::SetReplicasReply = is_future(admin.set_replicas("a", 5_u32)).await?;
    let _: (Option<v1::Keyspace>, Vec<String>) = (reply.keyspace, reply.warnings);
    Ok(())
}

async fn stores(admin: Admin) -> Result<(), Error> {
    let _: u64 = is_future(admin.advance_etcd_store("_etcd.a", 7_u64)).await?;
    let stores: Vec<v1::EtcdStore> = is_future(admin.etcd_stores()).await?;
    for store in stores {
        let _: (String, Vec<u64>, u64) = (store.keyspace, store.nodes, store.quota_bytes);
        let figures: v1::EtcdFigures = store.figures.unwrap_or_default();
        let _: [u64; 5] = [figures.leader, figures.revision, figures.keys, figures.bytes, figures.history_bytes];
        let _: [u64; 4] = [figures.first_revision, figures.leases, figures.watchers, figures.requests_per_s];
        let _: bool = figures.is_compacted_early;
    }
    Ok(())
}

async fn roles(admin: Admin, change: v1::SetUserRequest) -> Result<(), Error> {
    let all: v1::ListUsersReply = is_future(admin.users_and_roles()).await?;
    let _: (Option<&v1::EtcdUser>, Option<&v1::EtcdRole>) = (all.etcd_users.get("a"), all.etcd_roles.get("a"));
    let user = v1::EtcdUser { keyspace: String::new(), roles: vec![String::new()], ..Default::default() };
    let _: v1::SetUserReply = is_future(admin.set_etcd_user(change, Some(user))).await?;
    let permission = v1::EtcdPermission {
        right: v1::Right::Read.into(),
        keyspace: String::new(),
        start: Bytes::new(),
        end: Bytes::new(),
        ..Default::default()
    };
    let role = v1::EtcdRole { permissions: vec![permission], version: 7_u64, ..Default::default() };
    let request = v1::SetEtcdRoleRequest { name: String::new(), role: Some(role), was: 7_u64, ..Default::default() };
    let _: v1::SetUserReply = is_future(admin.set_etcd_role(request)).await?;
    Ok(())
}

async fn zones(admin: Admin, zones: &[String]) -> Result<v1::CreateKeyspaceRequest, Error> {
    let reply: v1::SetLeaderZonesReply = is_future(admin.set_leader_zones("a", zones)).await?;
    let _: Vec<String> = reply.warnings;
    let leaders_in: Vec<String> = reply.keyspace.unwrap_or_default().leaders_in;
    Ok(v1::CreateKeyspaceRequest { leaders_in, ..Default::default() })
}

fn backups(status: v1::ClusterStatusReply, listed: v1::ListKeyspacesReply) {
    let _: (u64, String, bool) = (status.backup_unix_ms, status.backup, status.lacks_only_rows);
    for target in status.backup_targets {
        let _: (String, bool, bool) = (target.target, target.has_all_keyspaces, target.is_late);
        let _: [u64; 3] = [target.newest_whole_unix_ms, target.create_every_ms, target.follow_every_ms];
    }
    for keyspace in listed.incomplete {
        let _: (String, bool, String) = (keyspace.name, keyspace.is_usable, keyspace.advice);
        let _: Vec<v1::KeyspacePart> = keyspace.parts;
    }
}

fn recoveries(partition: v1::RecoverPartitionReply, cluster: v1::RecoverClusterReply) -> [Vec<String>; 2] {
    [partition.restore_commands, cluster.restore_commands]
}

async fn checks(admin: Admin) -> Result<(), Error> {
    let reply: v1::VerifyClusterReply = is_future(admin.verify_cluster(7_u64, true)).await?;
    let nodes: Vec<v1::VerifiedNode> = reply.nodes;
    for node in nodes {
        let _: [u64; 4] = [node.node, node.done_bytes, node.due_bytes, node.replicas];
        let _: (bool, bool, Vec<String>) = (node.is_done, node.may_repair, node.unchecked);
        for v1::Damage { kind, what, is_repaired, .. } in node.damage {
            let _: (String, String, bool) = (kind, what, is_repaired);
        }
    }
    Ok(())
}

fn health(status: v1::ClusterStatusReply, diagnosis: v1::DiagnoseReply) {
    let _: (Option<u64>, u64, Vec<String>) = (status.check_age_ms, status.repairs, status.last_repairs);
    let growth: v1::Rebalancing = status.rebalancing.unwrap_or_default();
    let _: (u32, String) = (growth.spread_percent, growth.summary);
    let _: [u64; 2] = [growth.partitions_moving, growth.partitions_splitting];
    let _: Vec<v1::Finding> = diagnosis.findings;
    for finding in status.findings {
        let _: [String; 3] = [finding.kind, finding.level, finding.text];
        let _: [Vec<u64>; 2] = [finding.nodes, finding.partitions];
    }
}

fn nodes(status: v1::NodeStatus, node: v1::Node) {
    let memory: v1::NodeMemory = status.memory.unwrap_or_default();
    let _: [u64; 4] = [memory.rows_bytes, memory.history_bytes, memory.sessions_bytes, memory.log_bytes];
    let _: [u64; 3] = [memory.other_bytes, memory.used_bytes, memory.limit_bytes];
    let progress: v1::NodeProgress = node.progress.unwrap_or_default();
    let _: (String, String, Option<u64>) = (progress.stage, progress.text, progress.left_ms);
    let _: [u64; 3] = [progress.done_bytes, progress.due_bytes, progress.still_ms];
}

// The messages of the API.

fn enums_of_the_api(number: i32, op: request::Op, result: reply::Result) -> Option<Vec<&'static str>> {
    Some(vec![
        all_of!(
            v1::Consistency::try_from(number).ok()?,
            v1::Consistency { Unspecified, Linearizable, Lease, Bounded, Session, Eventual }
        ),
        all_of!(v1::OnUnavailable::try_from(number).ok()?, v1::OnUnavailable { Unspecified, Fail, Degrade }),
        all_of!(v1::Role::try_from(number).ok()?, v1::Role { Unspecified, Leader, Follower, Learner }),
        all_of!(v1::Outcome::try_from(number).ok()?, v1::Outcome { Unspecified, Applied, NotApplied, Unknown }),
        all_of!(v1::Order::try_from(number).ok()?, v1::Order { Unspecified, Ascending, Descending }),
        all_of!(v1::OnPartitionFailure::try_from(number).ok()?, v1::OnPartitionFailure { Unspecified, Fail, Skip }),
        all_of!(v1::KeyKind::try_from(number).ok()?, v1::KeyKind { Unspecified, Bytes, Integer }),
        all_of!(v1::Layout::try_from(number).ok()?, v1::Layout { Unspecified, Ordered, Hashed }),
        all_of!(
            v1::NodeStanding::try_from(number).ok()?,
            v1::NodeStanding { Unspecified, Active, Draining, Leaving, Removed, Gone }
        ),
        all_of!(op, request::Op {
            Get(_), BatchGet(_), Put(_), Delete(_), CompareAndSet(_), Increment(_), Write(_), DeleteRange(_), Scan(_),
            Count(_), OpenSession(_)
        }),
        all_of!(result, reply::Result {
            Error(_), Get(_), BatchGet(_), Write(_), Batch(_), DeleteRange(_), Scan(_), Count(_), OpenSession(_)
        }),
    ])
}

fn oneofs(must: condition::Must, op: batch_item::Op, item: batch_item_reply::Result, known: staleness::Known) {
    let _: [&str; 4] = [
        all_of!(must, condition::Must { Absent(_), Present(_), Version(_), Value(_) }),
        all_of!(op, batch_item::Op { Put(_), Delete(_), CompareAndSet(_), Increment(_) }),
        all_of!(item, batch_item_reply::Result { Write(_), Error(_) }),
        all_of!(known, staleness::Known { None(_), AtMostUs(_), Unknown(_) }),
    ];
}

fn replies_with_places(
    node: v1::NodeStatus,
    shown: v1::GetKeyspaceReply,
    read: v1::ReadInfo,
    watched: v1::WatchRowsReply,
) {
    let _: (Option<u64>, u64) = (node.round_trip_us, shown.partitions_led_in_zone);
    let _: (u64, bool) = (read.waits_since, watched.more);
}

fn replies_with_sizes(load: v1::PartitionLoad, page: v1::ScanReply) -> [u64; 2] {
    [load.answer_bytes, page.skipped]
}

fn replies_with_limits(recovered: v1::RecoverPartitionReply, port: v1::EtcdPort, store: v1::EtcdStore) {
    let _: bool = recovered.begins_empty;
    let _: [u64; 2] = [port.txn_ops_max, port.request_bytes_max];
    let _: Option<u64> = store.noted_revision;
}

/// The messages that programs construct can get new fields, and such programs say so.
fn messages_of_writes() -> (v1::PutRequest, v1::TransactRequest, v1::WatchRowsRequest, v1::LeaseRequest) {
    (
        v1::PutRequest { ttl_ms: 5, lease: 7, touch: false, ..Default::default() },
        v1::TransactRequest { checks: Vec::new(), writes: Vec::new(), ..Default::default() },
        v1::WatchRowsRequest { token: Bytes::new(), ..Default::default() },
        v1::LeaseRequest { id: 0, ttl_ms: 1_000, revoke: false },
    )
}

fn messages_of_the_past() -> (v1::ReadOptions, v1::ScanRequest, v1::WatchRowsRequest, v1::SnapshotRequest) {
    (
        v1::ReadOptions { at: 7, ..Default::default() },
        v1::ScanRequest { since: Some(7), ..Default::default() },
        v1::WatchRowsRequest { ordered: true, ..Default::default() },
        v1::SnapshotRequest { keyspaces: Vec::new(), ..Default::default() },
    )
}

fn messages_of_reservations(
    read: v1::ReadInfo,
    watched: v1::WatchRowsReply,
) -> (v1::ReadOptions, v1::DeleteRangeRequest) {
    let _: (bool, u64) = (read.is_reserved, watched.resolved);
    (
        v1::ReadOptions { reserve_for: 7_u64, release: true, ..Default::default() },
        v1::DeleteRangeRequest { prefix: Bytes::new(), ..Default::default() },
    )
}

fn messages_of_users() -> (v1::EtcdUser, v1::EtcdRole, v1::IncrementRequest, v1::ReadOptions) {
    let names = v1::CommonNames { names: vec![String::new()], ..Default::default() };
    (
        v1::EtcdUser { common_names: Some(names), ..Default::default() },
        v1::EtcdRole { keyspace: String::new(), ..Default::default() },
        v1::IncrementRequest { ttl_ms: 7_u64, ..Default::default() },
        v1::ReadOptions { lock_waiter: 7_u64, waits_since: 7_u64, ..Default::default() },
    )
}

fn messages_of_folders() -> v1::ScanRequest {
    v1::ScanRequest { offset: 7_u64, delimiter: Bytes::new(), ..Default::default() }
}

fn messages_of_restores() -> (v1::RecoverClusterRequest, v1::BatchRequest, v1::ScanRequest) {
    (
        v1::RecoverClusterRequest { revision_jump: Some(7_u64), ..Default::default() },
        v1::BatchRequest { restores: true, ..Default::default() },
        v1::ScanRequest { hands_over: true, ..Default::default() },
    )
}
