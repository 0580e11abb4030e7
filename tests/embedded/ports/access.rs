//! Users, tokens and grants: who may do what, at every node and at any time.

use crate::{
    pki::{NODE, Pki},
    support::{Cluster, PATIENCE, eventually, start_dev, virtual_time},
};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use hyper_util::rt::TokioIo;
use meridian::{
    client::{Builder, Client, Consistency, Error, ErrorKind, Outcome},
    env::{self, Clock as _, net},
    node::config::{BudgetSettings, NodeConfig, bounds},
    proto::{
        batch::Requests,
        error_of,
        v1::{self, Right, kv_client::KvClient, reply, request},
    },
    server::dev::{DevCluster, DevConfig},
    tls::{Certificates, NODE_NAME, Paths, Protocol, Stream},
};
use sha2::{Digest as _, Sha256};
use std::{fs, io, sync::Arc, time::Duration};
use tempfile::TempDir;
use tokio::{sync::mpsc, time::timeout};
use tonic::{
    Code, Request,
    codegen::http::{Uri, uri::PathAndQuery},
    transport::{Channel, Endpoint},
};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tonic_prost::ProstCodec;

/// An encrypted cluster. It refuses requests without a token.
pub(crate) struct Closed {
    pub(crate) cluster: DevCluster,
    pub(crate) pki: Pki,
    pub(crate) admin: Client,
    data: Option<TempDir>,
}

impl Closed {
    pub(crate) async fn start(nodes: usize) -> Self {
        Self::start_with(nodes, NodeConfig::default()).await
    }

    /// Starts nodes with these settings.
    pub(crate) async fn start_with(nodes: usize, template: NodeConfig) -> Self {
        Self::new(nodes, template, None).await
    }

    /// Starts nodes with data directories.
    async fn on_disk(nodes: usize) -> Self {
        Self::new(nodes, NodeConfig::default(), Some(TempDir::new().unwrap())).await
    }

    async fn new(nodes: usize, template: NodeConfig, data: Option<TempDir>) -> Self {
        let pki = Pki::new();
        let template = NodeConfig { tls_dir: Some(pki.issue("node", NODE)), ..template };
        let folder = data.as_ref().map(|data| data.path().to_owned());
        let config = DevConfig { nodes, replicas: nodes as u32, data: folder, template, ..DevConfig::default() };
        let cluster = start_dev(config).await;
        let admin = Client::builder(cluster.addresses()).tls_dir(pki.path("node")).deadline(PATIENCE);
        let admin = admin.connect().await.unwrap();
        Self { cluster, pki, admin, data }
    }

    /// Adds a user, and returns its token. A grant is a right, a keyspace and a prefix.
    pub(crate) async fn add(&self, name: &str, grants: &[(Right, &str, &'static str)]) -> String {
        add(&self.admin, name, grants).await
    }

    pub(crate) fn client(&self) -> Builder {
        Client::builder(self.cluster.addresses()).ca_file(self.pki.path("ca.crt")).deadline(PATIENCE)
    }

    /// An encrypted channel to one node, as a program in another language has it.
    pub(crate) async fn channel(&self, index: usize) -> Channel {
        let address = self.cluster.addresses()[index].clone();
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let certificates = self.certificates();
        let connect = move |_uri: Uri| {
            let (certificates, address) = (certificates.clone(), address.clone());
            async move { encrypted(&certificates, &address).await.map(TokioIo::new) }
        };
        endpoint.connect_with_connector(tower::service_fn(connect)).await.unwrap()
    }

    /// An encrypted connection to the first node, without a certificate.
    pub(crate) async fn stream(&self) -> io::Result<Stream> {
        self.stream_to(&self.cluster.addresses()[0]).await
    }

    pub(super) async fn stream_to(&self, address: &str) -> io::Result<Stream> {
        encrypted(&self.certificates(), address).await
    }

    fn certificates(&self) -> Arc<Certificates> {
        let paths = Paths { folder: None, ca_file: Some(self.pki.path("ca.crt")) };
        Certificates::of_client(paths, NODE_NAME).unwrap()
    }
}

async fn encrypted(certificates: &Certificates, address: &str) -> io::Result<Stream> {
    certificates.connect(net::Stream::connect(address).await?, address, Protocol::Grpc).await
}

impl Closed {
    /// Removes a user. Returns the nodes that do not have the change.
    pub(crate) async fn revoke(&self, name: &str) -> Vec<u64> {
        let users = self.admin.admin().users().await.unwrap();
        let was = users.iter().find(|user| user.name == name).unwrap().version;
        let revoke = v1::SetUserRequest { name: name.to_owned(), was, ..Default::default() };
        let reply = self.admin.admin().set_user(revoke).await.unwrap();
        assert!(reply.changed);
        reply.nodes_behind
    }

    /// Changes the record of a user.
    pub(super) async fn change(&self, name: &str, change: impl FnOnce(&mut v1::User)) {
        let users = self.admin.admin().users().await.unwrap();
        let mut user = users.into_iter().find(|user| user.name == name).unwrap();
        let was = user.version;
        change(&mut user);
        let request = v1::SetUserRequest { name: name.to_owned(), was, user: Some(user), ..Default::default() };
        let reply = self.admin.admin().set_user(request).await.unwrap();
        assert!(reply.changed && reply.nodes_behind.is_empty(), "{reply:?}");
    }
}

pub(crate) async fn add(admin: &Client, name: &str, grants: &[(Right, &str, &'static str)]) -> String {
    let grant = |(right, keyspace, prefix): &(Right, &str, &'static str)| v1::Grant {
        right: *right as i32,
        keyspace: (*keyspace).to_owned(),
        prefix: (*prefix).into(),
    };
    let sha256 = Sha256::digest(format!("secret{name}")).to_vec().into();
    let tokens = vec![v1::UserToken { id: name.to_owned(), sha256, expires_unix_ms: 0 }];
    let user = v1::User { grants: grants.iter().map(grant).collect(), tokens, ..Default::default() };
    let request = v1::SetUserRequest { name: name.to_owned(), user: Some(user), ..Default::default() };
    let reply = admin.admin().set_user(request).await.unwrap();
    assert!(reply.changed && reply.nodes_behind.is_empty(), "{reply:?}");
    format!("mrd1.{name}.secret{name}")
}

pub(super) fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    }
    request
}

/// The paths of all methods, also of those between nodes.
fn methods() -> Vec<String> {
    let mut found = Vec::new();
    for file in ["v1/kv", "v1/topology", "v1/admin", "internal/v1/node"] {
        let text = fs::read_to_string(format!("proto/meridian/{file}.proto")).unwrap();
        let (mut package, mut service) = ("", "");
        for line in text.lines() {
            let mut words = line.split([' ', ';', '(']).filter(|word| !word.is_empty());
            match (words.next(), words.next()) {
                (Some("package"), Some(name)) => package = name,
                (Some("service"), Some(name)) => service = name,
                (Some("rpc"), Some(name)) => found.push(format!("/{package}.{service}/{name}")),
                _ => {}
            }
        }
    }
    found
}

/// Calls a method with an empty message. Returns the code if the sender may not call it.
async fn refusal(channel: &Channel, path: &str, token: &str) -> Option<Code> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let codec = ProstCodec::<(), ()>::default();
    let call = client.server_streaming(with(token, ()), path.parse::<PathAndQuery>().unwrap(), codec);
    let status = timeout(PATIENCE, call).await.expect("an answer").err()?;
    Some(status.code()).filter(|code| [Code::Unauthenticated, Code::PermissionDenied].contains(code))
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn every_method_needs_a_user_with_the_right() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    let nobody = closed.add("nobody", &[]).await;
    let boss = closed.add("boss", &[(Right::Admin, "orders", "")]).await;
    let channel = closed.channel(0).await;
    let for_all_users = ["OpenSession", "Pipeline", "Watch", "ListPartitions", "ClusterStatus", "ListNodes"];
    let for_all_users =
        [&for_all_users[..], &["Diagnose", "ListKeyspaces", "ListQuotas", "ListEndpoints", "ListEtcdStores"]].concat();
    let paths = methods();
    assert!(paths.len() > 35, "{paths:?}");
    for path in &paths {
        let method = path.rsplit('/').next().unwrap();
        let is_for_nodes = path.starts_with("/meridian.internal.") || method == "Init";
        let strange = if is_for_nodes { Code::PermissionDenied } else { Code::Unauthenticated };
        for token in ["", "mrd1.other.secretother", "mrd1.nobody.secret", "nobody"] {
            assert_eq!(refusal(&channel, path, token).await, Some(strange), "{path} with the token {token:?}");
        }
        let refused = (!for_all_users.contains(&method)).then_some(Code::PermissionDenied);
        assert_eq!(refusal(&channel, path, &nobody).await, refused, "{path} by a user without grants");
    }
    for method in ["SetNodeStanding", "ReplaceNode", "RaiseFeatureLevel", "ListUsers", "SetUser", "DropKeyspace"] {
        let refused = refusal(&channel, &format!("/meridian.v1.Admin/{method}"), &boss).await;
        assert_eq!(refused, Some(Code::PermissionDenied), "{method} by an admin of one keyspace");
    }
    HealthClient::new(channel).check(HealthCheckRequest::default()).await.unwrap();

    let boss = closed.client().token(boss).connect().await.unwrap();
    let create = |name: &str| v1::CreateKeyspaceRequest { name: name.into(), ..Default::default() };
    boss.admin().create_keyspace(create("orders")).await.unwrap();
    let error = boss.admin().create_keyspace(create("other")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    let seen: Vec<String> = boss.admin().keyspaces().await.unwrap().into_iter().map(|found| found.name).collect();
    assert_eq!(seen, ["orders"]);
    assert!(boss.admin().drop_keyspace("orders").await.unwrap());

    let began = tokio::time::Instant::now();
    let error = closed.client().connect().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{error}");
    assert!(began.elapsed() < Duration::from_millis(100), "it does not wait for the deadline");
    closed.cluster.stop().await;
}

fn denied<T: std::fmt::Debug>(answer: Result<T, Error>) -> Error {
    let error = answer.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    error
}

#[tokio::test(start_paused = true)]
async fn ranks_pages_and_folders_need_a_grant_for_the_keys_in_both_prefix_and_range() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    for key in ["t/asia/1", "t/eu/1", "t/eu/2", "t/us/1"] {
        closed.admin.keyspace("default").put(key, "v").await.unwrap();
    }
    let token = closed.add("reader", &[(Right::Read, "default", "t/eu/")]).await;
    let rows = closed.client().token(&token).connect().await.unwrap().keyspace("default");
    denied(rows.scan_prefix("t/").offset(1).limit(1).await);
    denied(rows.scan_prefix("t/").delimiter("/").keys_only().await);
    denied(rows.count(.."t/eu/2").prefix("t/").await);
    assert_eq!(rows.count(.."t/eu/2").prefix("t/eu/").await.unwrap(), 1);
    assert_eq!(rows.scan("t/eu/".."t/eu0").prefix("t/").delimiter("/").keys_only().await.unwrap()[0].key, "t/eu/");
    let mut node = KvClient::new(closed.channel(0).await);
    for (prefix, end, want) in [("t/", "t/eu0", Ok(1)), ("t/eu/", "z", Ok(1)), ("t/", "z", Err(Code::PermissionDenied))]
    {
        let range = crate::support::between((b"t/eu/", true), (end.as_bytes(), false));
        let scan = v1::ScanRequest { prefix: prefix.into(), range, offset: 1, ..Default::default() };
        let page = node.scan(with(&token, scan)).await.map_err(|status| status.code());
        assert_eq!(page.map(|page| page.into_inner().rows.len()), want, "{prefix} {end}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_user_sees_no_bound_outside_of_its_grants() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    let token = closed.add("guest", &[(Right::Write, "default", "public/")]).await;
    let guest = closed.client().token(&token).connect().await.unwrap();
    let rows = guest.keyspace("default");
    rows.batch().put("public/a", "1").put("public/z", "2").await.unwrap();

    for at in ["session/secret", "key/secret", "public/m"] {
        let split = v1::SplitPartitionRequest { keyspace: "default".into(), at: at.into(), ..Default::default() };
        closed.admin.admin().split_partition(split).await.unwrap();
        rows.put("public/a", at).await.unwrap();
        assert_eq!(rows.scan_prefix("public/").await.unwrap().len(), 2);
    }

    let listed = guest.admin().partitions("default").await.unwrap().partitions;
    let bounds = Vec::from_iter(listed.iter().map(|one| (&one.start[..], &one.end[..])));
    assert_eq!(bounds, [(&b""[..], &b"public/m"[..]), (b"public/m", b"")]);
}

#[tokio::test(start_paused = true)]
async fn users_reach_only_the_rows_of_their_grants() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    for (name, layout) in [("catalog", v1::Layout::Ordered), ("events", v1::Layout::Hashed)] {
        let request = v1::CreateKeyspaceRequest { name: name.into(), layout: layout as i32, ..Default::default() };
        closed.admin.admin().create_keyspace(request).await.unwrap();
        let rows = closed.admin.keyspace(name);
        for key in ["eu-1", "us-1"] {
            rows.put(key, "v").await.unwrap();
        }
        let user = if name == "catalog" { "ordered" } else { "hashed" };
        let token = closed.add(user, &[(Right::Read, name, "eu-"), (Right::Write, "default", "")]).await;
        let shop = closed.client().token(&token).connect().await.unwrap();
        shop.keyspace("default").put("k", "v").return_previous().await.unwrap();
        let rows = shop.keyspace(name);
        assert!(rows.get("eu-1").await.unwrap().is_some());
        let found: Vec<_> = rows.scan_prefix("eu-").reverse().rows().try_collect().await.unwrap();
        assert_eq!((found.len(), rows.count("eu-".."eu-9").await.unwrap()), (1, 1));
        denied(rows.get("us-1").await);
        denied(rows.get_many(["eu-1", "us-1"]).await);
        let error = denied(rows.put("eu-1", "w").if_absent().await);
        assert_eq!(error.outcome(), Some(Outcome::NotApplied));
        denied(rows.scan(..).rows().try_collect::<Vec<_>>().await);
        denied(rows.scan("eu-"..).reverse().rows().try_collect::<Vec<_>>().await);
        denied(rows.delete_range("eu-".."eu-9").await);
        assert_eq!(closed.admin.keyspace(name).count(..).await.unwrap(), 2);
    }

    // What the library would not send.
    let token = closed.add("writer", &[(Right::Write, "catalog", "eu-")]).await;
    let mut node = KvClient::new(closed.channel(0).await);
    let keyspace = || "catalog".to_owned();
    let put = |key: &'static str| {
        let put = v1::PutRequest { key: key.into(), value: "w".into(), ..Default::default() };
        v1::BatchItem { op: Some(v1::batch_item::Op::Put(put)) }
    };
    let batch = v1::BatchRequest { keyspace: keyspace(), items: vec![put("eu-2"), put("us-2")], ..Default::default() };
    let error = error_of(&node.write(with(&token, batch)).await.unwrap_err());
    assert_eq!((error.kind(), error.outcome), (ErrorKind::PermissionDenied, Some(Outcome::NotApplied)));
    let (keys, verify) = (vec!["us-1".into()], Some(v1::TransactRequest::default()));
    let get = v1::BatchGetRequest { keyspace: keyspace(), keys, verify, ..Default::default() };
    // Keys beside a transaction are dropped, which leaves an empty request.
    assert_eq!(node.batch_get(with(&token, get)).await.unwrap_err().code(), Code::InvalidArgument);
    let partition = closed.admin.admin().partitions("catalog").await.unwrap().partitions[0].id;
    let scan = v1::ScanRequest { keyspace: keyspace(), prefix: "eu-".into(), ..Default::default() };
    let route = Some(v1::Route { partition, tokens: None });
    let routed = v1::Request { id: 1, deadline_ms: 0, route, op: Some(request::Op::Scan(scan.clone())) };
    let all = Some(request::Op::Scan(v1::ScanRequest { prefix: "".into(), ..scan }));
    let all = v1::Request { id: 0, op: all, ..routed.clone() };
    let plain = v1::Request { id: 2, route: None, ..routed.clone() };
    // These partitions belong to a keyspace on which the user has no right.
    let elsewhere = closed.admin.admin().partitions("events").await.unwrap().partitions;
    let get = |partition: &v1::Partition| {
        let op = Some(request::Op::Get(v1::GetRequest { keyspace: keyspace(), key: "eu-1".into(), options: None }));
        v1::Request {
            id: 2 + partition.id,
            deadline_ms: 0,
            route: Some(v1::Route { partition: partition.id, tokens: None }),
            op,
        }
    };
    let requests: Vec<v1::Request> = [all, routed, plain].into_iter().chain(elsewhere.iter().map(get)).collect();
    let requests = tokio_stream::iter([Requests::of(&requests)]);
    let mut answers = node.pipeline(with(&token, requests)).await.unwrap().into_inner();
    let mut results = Vec::new();
    while let Some(message) = answers.message().await.unwrap() {
        results.extend(message.items().unwrap());
    }
    results.sort_by_key(|reply: &v1::Reply| reply.id);
    let [all, routed, plain, others @ ..] = results.as_slice() else { panic!("{results:?}") };
    assert_eq!(others.len(), elsewhere.len());
    assert!(others.iter().all(|reply| matches!(reply.result, Some(reply::Result::Error(_)))), "{others:?}");
    assert!(matches!(&all.result, Some(reply::Result::Error(error)) if error.code == Code::PermissionDenied as i32));
    for reply in [routed, plain] {
        assert!(matches!(&reply.result, Some(reply::Result::Scan(page)) if page.rows.len() == 1), "{reply:?}");
    }
    assert_eq!(closed.admin.keyspace("catalog").count(..).await.unwrap(), 2);
    closed.cluster.stop().await;
}

/// Takes the values that a watch shows, until it ends. Tells each of them at once.
async fn watched(
    mut values: BoxStream<'static, Result<Vec<Bytes>, ErrorKind>>,
    seen: mpsc::UnboundedSender<Bytes>,
) -> ErrorKind {
    loop {
        match values.try_next().await {
            Ok(new) => new.expect("a watch has no end").into_iter().for_each(|value| seen.send(value).unwrap()),
            Err(error) => return error,
        }
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn an_open_watch_shows_nothing_that_was_written_after_its_user_lost_the_right() {
    let _time = virtual_time();
    let closed = Closed::start(3).await;
    let rows = closed.admin.keyspace("default");
    for (name, end) in [
        ("revoked", ErrorKind::Unauthenticated),
        ("narrowed", ErrorKind::PermissionDenied),
        ("expired", ErrorKind::Unauthenticated),
    ] {
        let token = closed.add(name, &[(Right::Read, "default", "")]).await;
        let user = closed.client().token(&token).connect().await.unwrap();
        let events = user.keyspace("default").watch_prefix("a/").events();
        let events = events.map_ok(|event| event.value.into_iter().collect()).map_err(|error| error.kind());
        let watch = v1::WatchRowsRequest { prefix: "a/".into(), ..Default::default() };
        let replies = KvClient::new(closed.channel(1).await).watch_rows(with(&token, watch)).await.unwrap();
        let replies = replies.into_inner().map_err(|status| error_of(&status).kind());
        let replies = replies.map_ok(|reply| reply.changes.into_iter().map(|change| change.value).collect());
        let ((to_library, mut by_library), (to_program, mut by_program)) =
            (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let watches =
            [env::spawn(watched(events.boxed(), to_library)), env::spawn(watched(replies.boxed(), to_program))];
        // Both watches have begun when they show a row. Then they wait for the next one.
        for seen in [&mut by_library, &mut by_program] {
            eventually("the first row", async || {
                rows.put("a/salary", "before").await.unwrap();
                seen.try_recv().ok()
            })
            .await;
        }
        match name {
            "revoked" => assert!(closed.revoke(name).await.is_empty()),
            "narrowed" => closed.change(name, |user| user.grants[0].prefix = "b/".into()).await,
            _ => {
                let soon = env::clock().wall_ms() + 2_000;
                closed.change(name, |user| user.tokens[0].expires_unix_ms = soon).await;
                rows.put("a/salary", "before").await.unwrap();
                eventually("the end of the token", async || user.keyspace("default").get("k").await.err()).await;
            }
        }
        rows.put("a/salary", "after").await.unwrap();
        for watch in watches {
            assert_eq!(timeout(PATIENCE, watch).await.expect("it ends").unwrap(), end, "{name}");
        }
        for seen in [&mut by_library, &mut by_program] {
            while let Some(value) = seen.recv().await {
                assert_eq!(value, "before", "{name}");
            }
        }
    }
    closed.cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn neither_headers_nor_other_nodes_give_rights() {
    let _time = virtual_time();
    let closed = Closed::start(3).await;
    closed.admin.keyspace("default").put("k", "v").await.unwrap();
    let token = closed.add("nobody", &[(Right::Write, "other", "")]).await;
    for index in 0..3 {
        // Only one node leads the partition. The others would pass the request on.
        let mut node = KvClient::new(closed.channel(index).await);
        for (name, value) in [
            ("x-forwarded-client-cert", "Subject=\"CN=node.meridian\";DNS=node.meridian"),
            ("x-forwarded-user", "anonymous"),
            ("forwarded", "for=127.0.0.1"),
            ("from", "n1"),
        ] {
            for (token, code) in [(token.as_str(), Code::PermissionDenied), ("", Code::Unauthenticated)] {
                let mut request = with(token, v1::GetRequest { key: "k".into(), ..Default::default() });
                request.metadata_mut().insert(name, value.parse().unwrap());
                assert_eq!(node.get(request).await.unwrap_err().code(), code, "{name}");
            }
        }
    }
    closed.cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_refusal_tells_nothing_of_the_partition_of_another_user() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    let request = v1::CreateKeyspaceRequest { name: "payroll".into(), ..Default::default() };
    closed.admin.admin().create_keyspace(request).await.unwrap();
    let token = closed.add("owner", &[(Right::Admin, "default", "")]).await;
    let mut admin = v1::admin_client::AdminClient::new(closed.channel(0).await);

    let mut texts = Vec::new();
    for partition in [2, 9] {
        let refusals = [
            admin.explain_partition(with(&token, v1::ExplainPartitionRequest { partition })).await.err(),
            admin.merge_partition(with(&token, v1::MergePartitionRequest { partition, with: 0 })).await.err(),
            admin
                .merge_partition(with(&token, v1::MergePartitionRequest { partition: 1, with: partition }))
                .await
                .err(),
            admin
                .recover_partition(with(&token, v1::RecoverPartitionRequest { partition, ..Default::default() }))
                .await
                .err(),
        ];
        texts.push(refusals.map(|status| status.unwrap().message().replace(&format!("p{partition}"), "P")));
    }
    assert_eq!(texts[0], texts[1]);
    assert!(texts[0].iter().all(|text| text.contains("on the keyspace of P")), "{texts:?}");
    closed.cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn rights_hold_while_the_memory_is_full() {
    let _time = virtual_time();
    let budgets = BudgetSettings { memory_bytes_max: Some(bounds::MEMORY_BYTES_MIN), ..BudgetSettings::default() };
    let closed = Closed::start_with(1, NodeConfig { budgets, ..NodeConfig::default() }).await;
    let reader = closed.add("reader", &[(Right::Read, "*", "")]).await;
    let writer = closed.add("writer", &[(Right::Write, "*", "")]).await;
    let reader = closed.client().token(reader).connect().await.unwrap().keyspace("default");
    let writer = closed.client().token(writer).connect().await.unwrap().keyspace("default");
    let value = "v".repeat(100_000);
    let mut rows = 0;
    // A node measures its memory every 250 ms, so the number of rows that fit depends on the speed of the machine.
    let full = eventually("a full memory", async || {
        let refused = writer.put(rows.to_string(), value.clone()).await.err();
        rows += 1;
        refused
    })
    .await;
    assert_eq!(full.kind(), ErrorKind::MemoryFull, "{full}");
    denied(reader.put("more", value).await);
    denied(reader.delete("0").await);
    assert!(reader.get("0").await.unwrap().is_some());
    assert!(closed.revoke("writer").await.is_empty());
    assert_eq!(writer.delete("0").await.unwrap_err().kind(), ErrorKind::Unauthenticated);
    assert!(reader.get("0").await.unwrap().is_some());
    closed.cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unknown_methods_are_unimplemented_for_everybody() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    let token = closed.add("shop", &[(Right::Read, "*", "")]).await;
    let channel = closed.channel(0).await;
    for path in ["/meridian.v1.Kv/GetNewer", "/meridian.v2.Kv/Get", "/meridian.v1.Admin/New", "/shop.Orders/List"] {
        for token in ["", token.as_str(), "mrd1.wrong"] {
            let mut client = tonic::client::Grpc::new(channel.clone());
            client.ready().await.unwrap();
            let path = path.parse::<PathAndQuery>().unwrap();
            let answer = client.unary(with(token, ()), path.clone(), ProstCodec::<(), ()>::default()).await;
            assert_eq!(answer.unwrap_err().code(), Code::Unimplemented, "{path} with the token {token:?}");
        }
    }
    closed.cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_open_cluster_stays_open_and_limits_only_users_with_tokens() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let anybody = cluster.client().await;
    let close = v1::SetUserRequest { name: "anonymous".into(), anyway: true, ..Default::default() };
    let error = anybody.admin().set_user(close).await.unwrap_err();
    assert!(error.message().contains("accepts plain connections"), "{error}");
    let token = add(&anybody, "reader", &[(Right::Read, "*", "")]).await;
    let address = &cluster.dev.addresses()[0];
    let reader = Client::builder([address]).token(&token).connect().await.unwrap();
    denied(reader.keyspace("default").put("k", "v").await);
    anybody.keyspace("default").put("k", "v").await.unwrap();
    let row = reader.keyspace("default").get("k").consistency(Consistency::Lease).await.unwrap();
    assert_eq!(row.unwrap().value, "v");
    let error = Client::builder([address]).token("mrd1.reader.wrong").connect().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{error}");
    // The end was lost when somebody copied the token. It must not count as a request without a token.
    let damaged = with("mrd1.reader", v1::GetRequest { key: "k".into(), ..Default::default() });
    let error = error_of(&cluster.kv(0).await.get(damaged).await.unwrap_err());
    assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{error}");
    let error = Client::builder(["n1.example:7170"]).token(token).connect().await.unwrap_err();
    assert!(error.kind() == ErrorKind::InvalidField && error.message().contains("plain connection"), "{error}");
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn a_revoked_token_is_refused_everywhere_and_after_a_restart_without_the_others() {
        let mut closed = Closed::on_disk(3).await;
        let (old, kept) =
            (closed.add("old", &[(Right::Write, "*", "")]).await, closed.add("kept", &[(Right::Read, "*", "")]).await);
        let client = closed.client().token(&old).connect().await.unwrap();
        let rows = client.keyspace("default");
        rows.put("k", "v").await.unwrap();
        assert!(closed.revoke("old").await.is_empty());
        // Its connections were open before.
        for _ in 0..10 {
            assert_eq!(rows.get("k").await.unwrap_err().kind(), ErrorKind::Unauthenticated);
        }
        let get = || {
            // A replica that is alone may not know yet that the row was committed, and then finds none.
            let (consistency, confirm_absent) = (v1::Consistency::Eventual as i32, Some(false));
            let options = v1::ReadOptions { consistency, confirm_absent, ..Default::default() };
            v1::GetRequest { key: "k".into(), options: Some(options), ..Default::default() }
        };
        let check = async |channel: Channel| {
            let mut node = KvClient::new(channel);
            node.get(with(&kept, get())).await.unwrap();
            for token in ["", old.as_str()] {
                assert_eq!(node.get(with(token, get())).await.unwrap_err().code(), Code::Unauthenticated);
            }
        };
        for index in 0..3 {
            check(closed.channel(index).await).await;
        }
        // A node that was away refuses from the beginning what was revoked in the meantime.
        let away = closed.add("away", &[(Right::Read, "*", "")]).await;
        closed.cluster.kill(2);
        assert_eq!(closed.revoke("away").await.len(), 1, "the node that is away is named");
        closed.cluster.restart(2).await.unwrap();
        let mut node = KvClient::new(closed.channel(2).await);
        assert_eq!(node.get(with(&away, get())).await.unwrap_err().code(), Code::Unauthenticated);

        (0..3).for_each(|index| closed.cluster.kill(index));
        closed.cluster.restart(0).await.unwrap();
        check(closed.channel(0).await).await;
        closed.cluster.stop().await;
    }

    /// The map has the users. A node whose disk is full gets new ones, and only cannot keep them.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn a_node_that_cannot_save_the_users_refuses_a_revoked_token() {
        let closed = Closed::on_disk(3).await;
        let token = closed.add("shop", &[(Right::Read, "*", "")]).await;
        let get = || with(&token, v1::GetRequest { key: "k".into(), ..Default::default() });
        let mut node = KvClient::new(closed.channel(2).await);
        node.get(get()).await.unwrap();
        let saved = closed.data.as_ref().unwrap().path().join("node3/map.bin");
        fs::remove_file(&saved).unwrap();
        fs::create_dir_all(saved.join("in the way")).unwrap();
        assert_eq!(closed.revoke("shop").await.len(), 1, "the node may come back with the old users");
        eventually("a refusal", async || {
            node.get(get()).await.err().filter(|status| status.code() == Code::Unauthenticated)
        })
        .await;
        closed.cluster.stop().await;
    }
}
