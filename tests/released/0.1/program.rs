//! A program written for the first release. It uses every public item of `meridian::client` with its exact types, and
//! matches every enum without a wildcard. It is compiled and never run.
//!
//! Do not change it to make it compile: a program of a user would fail in the same way.

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};
use meridian::{
    client::{
        Admin, Batch, BatchWritten, Builder, Caller, Client, CompareAndSet, Consistency, Count, DEADLINE_DEFAULT,
        Delete, DeleteRange, Error, Expected, Get, GetMany, Increment, IntegerKeys, IntoBytes, IntoKey, IntoRange,
        KeyType, Keyspace, Outcome, Page, Put, Question, RawKeys, Reason, Router, Routing, Row, Running, Scan, Session,
        SingleWrite, Write, Written, keys, pipeline, query, router, routing, token,
    },
    error,
    key::{KeyKind, NodeId, PartitionId, Span, Tokens},
    placement::{Fit, Map, MapDelta},
    proto::v1::{self, batch_item, batch_item_reply, condition, reply, request, staleness},
};
use std::{
    borrow::Cow,
    collections::BTreeMap,
    fmt::{Debug, Display},
    future::{Future, IntoFuture},
    ops::Bound,
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

fn is_shared<T: Clone + Debug + Send + Sync + 'static>() {}
fn is_sent<T: Debug + Send + 'static>() {}
fn is_error<T: std::error::Error + Clone + Eq + Display + Send + Sync + 'static>() {}

fn bounds() {
    is_shared::<(Client, Builder, Keyspace, Keyspace<IntegerKeys>, Session, Admin, Expected, Consistency)>();
    is_shared::<(Row, Row<IntegerKeys>, Written<RawKeys>, BatchWritten<RawKeys>, Page<RawKeys>)>();
    is_sent::<(Get<RawKeys>, GetMany<RawKeys>, Count<RawKeys>, Scan<RawKeys>, Put<RawKeys>, Delete<RawKeys>)>();
    is_sent::<(CompareAndSet<RawKeys>, Increment<RawKeys>, Batch<RawKeys>, DeleteRange<RawKeys>)>();
    is_error::<Error>();
    is_error::<error::Error>();
}

/// Matches every member of an enum: one more does not compile.
macro_rules! all_of {
    ($value:expr, $($type:ident)::+ { $($name:ident $(($($field:tt)*))?),* $(,)? }) => {{
        use $($type)::+ as Of;
        match $value { $(Of::$name $(($($field)*))? => stringify!($name)),* }
    }};
}

fn reasons(reason: Reason) -> &'static str {
    use Reason as R;
    match reason {
        R::NotLeader | R::WrongPartition | R::LeaderUnknown | R::NoQuorum | R::Unreachable | R::Stopping => "elsewhere",
        R::OutcomeUnknown | R::DeadlineExceeded | R::TooStale | R::Overloaded | R::MemoryFull => "later",
        R::KeyTooLarge | R::ValueTooLarge | R::BatchTooLarge | R::RangeInverted | R::KeyOutOfDomain => "wrong",
        R::InvalidField | R::PageTokenInvalid | R::CrossPartition | R::SequenceReused => "wrong as well",
        R::SessionExpired | R::SessionAhead | R::NotFound | R::NotANumber | R::NumberOverflow => {
            "not as it was thought"
        }
        R::KeyspaceUnknown | R::KeyspaceExists | R::NameInvalid | R::NotInitialized | R::ClusterMismatch => "named",
        R::IdentityMismatch | R::NodeUnknown | R::NodeRemoved | R::NodeNeeded | R::VersionMismatch => "of nodes",
        R::Corrupt | R::Internal => "a defect",
    }
}

fn enums(reason: Reason, outcome: Outcome, expected: Expected) -> Vec<&'static str> {
    use error::Code;
    let code: Code = reason.code();
    let of_code = match code {
        Code::Unknown | Code::InvalidArgument | Code::DeadlineExceeded | Code::NotFound | Code::AlreadyExists => "a",
        Code::ResourceExhausted | Code::FailedPrecondition | Code::Aborted | Code::Internal => "b",
        Code::Unavailable | Code::DataLoss => "c",
    };
    let text: &'static str = reason.as_str();
    let parsed: Option<Reason> = Reason::parse(text);
    let (_all, _retryable): (&[Reason], bool) = (Reason::ALL, parsed.is_some_and(Reason::is_retryable));
    vec![
        of_code,
        all_of!(outcome, Outcome { Applied, NotApplied, Unknown }),
        all_of!(expected, Expected { Absent, Present, Version(_), Value(_) }),
    ]
}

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

async fn connecting() -> Result<Client, Error> {
    let _by_name: Client = Client::connect(["n1:7170", "n2:7170"]).await?;
    let builder: Builder = Client::builder(vec!["n1:7170".to_owned()]);
    let client: Client = builder.deadline(DEADLINE_DEFAULT).connect_deadline(Duration::from_secs(1)).connect().await?;
    let op = request::Op::Get(v1::GetRequest { key: "k".into(), ..Default::default() });
    let _: reply::Result = client.execute(op, Duration::from_secs(1)).await?;
    Ok(client)
}

fn sessions(client: &Client) -> Result<Session, Error> {
    let session: Session = client.session();
    let token: Bytes = session.token();
    let _empty: Session = Session::default();
    Session::from_token(token)
}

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

fn errors(error: Error) -> error::Error {
    let _: (Reason, &str, Option<Outcome>) = (error.reason(), error.message(), error.outcome());
    let _: (bool, bool, Option<Duration>, &str) =
        (error.maybe_applied(), error.is_retryable(), error.retry_after(), error.field());
    let _: Vec<(&str, &str)> = error.facts().collect();
    let _: &error::Error = error.as_inner();
    let inner: error::Error = error.into();
    let error::Error { reason, message, metadata, outcome, retry_after_ms, field, hint } = inner;
    let _: (&Cow<'static, str>, &Vec<(Cow<'static, str>, String)>) = (&message, &metadata);
    let hint = hint.map(|error::Hint { partition, leader, term, map_version }| error::Hint {
        partition,
        leader,
        term,
        map_version,
    });
    let made = error::Error { reason, message, metadata, outcome, retry_after_ms, field, hint };
    let _: Error = made.clone().into();
    let made = made.with("fact", 1).in_field("key").outcome(Outcome::Unknown).retry_after(5);
    let _: bool = made.is_retryable();
    let _: [error::Error; 2] =
        [error::Error::new(Reason::Internal, "text"), error::Error::field("key", "text".to_owned())];
    made
}

/// What lies below the client, for programs that bring their own way to the nodes.
struct OwnCaller(Routing);

impl Caller for OwnCaller {
    async fn call(&self, _to: NodeId, question: Question<'_>, deadline: Instant) -> Result<v1::Reply, error::Error> {
        let _: v1::Request = question.to_request(deadline);
        let Question { route, op } = question;
        let _: Vec<u8> = Question { route, op }.to_body();
        Ok(v1::Reply::default())
    }

    fn routing(&self) -> &Routing {
        &self.0
    }

    fn refresh(&self, _than: u64) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    fn prefer(&self) -> Option<NodeId> {
        None
    }
}

async fn routes(deadline: Instant) -> Result<(), error::Error> {
    let router: Router<OwnCaller> = router::Router::new(OwnCaller(Routing::new()));
    let _: (&OwnCaller, &Routing) = (router.caller(), router.routing());
    let _: bool = router.caller().repeats_overloaded();
    let _: reply::Result = router.execute(v1::Request::default(), deadline).await?;
    let routing: Routing = routing::Routing::of(Map::default());
    let _: BTreeMap<PartitionId, routing::Leader> = routing.leaders();
    routing.changed_since(routing.changes()).await;
    routing.newer_than(3).await;
    let map: Arc<Map> = routing.map();
    let _: &BTreeMap<PartitionId, meridian::placement::Partition> = map.partitions();
    let delta: MapDelta = map.full();
    let _: (bool, Fit) = (routing.set_map(map), routing.apply(delta));
    let _: Fit = routing.apply_update(v1::TopologyUpdate::default(), 0);
    if let Some(routing::Leader { node, term }) = routing.leader(PartitionId(1)) {
        let _: bool =
            routing.learn(&error::Hint { partition: PartitionId(1), leader: Some(node), term, map_version: 1 });
    }
    let pipeline: pipeline::Pipeline = pipeline::Pipeline::new("n1:7170")?;
    let _: (&str, usize, usize) = (pipeline.address(), pipeline::IN_FLIGHT_MAX, pipeline::ANSWER_BYTES_MAX);
    let _: v1::Reply = pipeline.call(Vec::new(), deadline).await?;
    Ok(())
}

fn queries(range: &v1::KeyRange, op: &request::Op) -> Result<(), error::Error> {
    let _: (usize, usize, usize) = (query::BATCH_ITEMS_MAX, query::BATCH_BYTES_MAX, query::PAGE_BYTES_MAX);
    let _: (u32, u32, &str) = (query::PAGE_ROWS_MAX, query::PAGE_ROWS_DEFAULT, query::KEYSPACE_DEFAULT);
    query::check_key(KeyKind::Integer { max: 5 }, b"key")?;
    let span: Span = query::span_of_query(KeyKind::Bytes, Some(range), &Bytes::new())?;
    let _: (Span, v1::KeyRange) = (query::span_of_range(range), query::range_of_span(&span));
    let tokens: Tokens = query::tokens_of_pb(None);
    let _: Option<v1::Tokens> = query::tokens_to_pb(&tokens);
    query::check_items("items", 3)?;
    query::check_scan(&v1::ScanRequest::default())?;
    query::check_write(op)
}

fn tokens(bytes: Bytes) -> Result<Vec<(PartitionId, token::Seen)>, error::Error> {
    let mut all: token::SessionToken = token::SessionToken::decode(bytes)?;
    let token::Seen { index, version } = all.seen(PartitionId(1)).unwrap_or_default();
    all.join(&token::SessionToken::of(PartitionId(2), token::Seen { index, version }));
    all.join(&token::SessionToken::of_map(3));
    let _: (u64, Bytes, usize, usize) = (all.map_version(), all.encode(), token::RECORD_BYTES, token::RECORDS_MAX);
    Ok(all.iter().collect())
}

/// The same types by their other paths.
type ByOtherPaths = (keys::RawKeys, keys::Row<keys::IntegerKeys>);
