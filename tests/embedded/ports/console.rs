//! The web console, as programs and browsers reach it over HTTP. `tests/console` looks at its pages in a browser.

use crate::{
    ports::access::Closed,
    support::{Cluster, PATIENCE, eventually, get, put, virtual_time},
};
use meridian::{
    client::Client,
    env::net,
    proto::v1::{self, Right},
    tls::{Certificates, NODE_NAME, Paths, Stream},
};
use serde_json::{Value, json};
use std::{net::SocketAddr, sync::Arc};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};

/// Sends requests like the page of the console, unless a header says otherwise.
pub(crate) struct Browser {
    address: SocketAddr,
    tls: Option<Arc<Certificates>>,
    cookie: String,
}

/// An answer: its code, its head and its body.
pub(crate) struct Answer {
    code: u16,
    head: String,
    body: String,
}

impl Answer {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }
}

impl Browser {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self { address, tls: None, cookie: String::new() }
    }

    async fn connect(&self) -> Stream {
        let stream = net::Stream::connect(self.address).await.unwrap();
        match &self.tls {
            None => Stream::Plain(stream),
            Some(tls) => tls.connect_web(stream).await.unwrap(),
        }
    }

    /// The first bytes of a request. Headers in `other` replace the usual ones.
    fn head(&self, line: &str, length: usize, other: &[(&str, &str)]) -> String {
        let (host, scheme) = (self.address.to_string(), if self.tls.is_some() { "https" } else { "http" });
        let origin = format!("{scheme}://{host}");
        let mut headers = vec![("host", host.as_str()), ("origin", origin.as_str()), ("cookie", self.cookie.as_str())];
        headers.extend([("sec-fetch-site", "same-origin"), ("connection", "close")]);
        headers.retain(|(name, _)| !other.iter().any(|(another, _)| name == another));
        let lines = headers.iter().chain(other).map(|(name, value)| format!("{name}: {value}\r\n"));
        format!("{line} HTTP/1.1\r\n{}content-length: {length}\r\n\r\n", lines.collect::<String>())
    }

    async fn send(&self, line: &str, body: &str, other: &[(&str, &str)]) -> Answer {
        let mut stream = self.connect().await;
        stream.write_all((self.head(line, body.len(), other) + body).as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        timeout(PATIENCE, stream.read_to_end(&mut answer)).await.expect("an answer in time").unwrap();
        let answer = String::from_utf8_lossy(&answer);
        let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{line}: {answer}"));
        let code = head.split(' ').nth(1).unwrap().parse().unwrap();
        Answer { code, head: head.to_owned(), body: body.to_owned() }
    }

    async fn get(&self, path: &str) -> Answer {
        self.send(&format!("GET /console{path}"), "", &[]).await
    }

    pub(crate) async fn call(&self, name: &str, parameters: &Value) -> Answer {
        self.send(&format!("POST /console/call/{name}"), &parameters.to_string(), &[]).await
    }

    async fn log_in(&mut self, token: &str) -> Answer {
        let answer = self.send("POST /console/session", &json!({ "token": token }).to_string(), &[]).await;
        let cookie = answer.head.lines().find_map(|line| line.strip_prefix("set-cookie: "));
        self.cookie = cookie.unwrap_or_default().split(';').next().unwrap().to_owned();
        answer
    }

    /// Reads the stream of a page until it has an event of this kind that fits. Returns its content.
    pub(crate) async fn event(&self, query: &str, name: &str, fits: impl Fn(&Value) -> bool) -> Value {
        let mut stream = self.connect().await;
        stream.write_all(self.head(&format!("GET /console/events?{query}"), 0, &[]).as_bytes()).await.unwrap();
        let mut read = Vec::new();
        let found = async {
            loop {
                let count = stream.read_buf(&mut read).await.unwrap();
                let read = String::from_utf8_lossy(&read);
                assert!(count > 0, "the stream has ended: {read}");
                let begin = format!("event: {name}\ndata: ");
                let events = read.split(&begin).skip(1).filter_map(|event| event.split_once("\n\n"));
                // Pieces of the body have their lengths between them, but never within an event.
                let values = events.filter_map(|(event, _)| serde_json::from_str::<Value>(event).ok());
                if let Some(value) = values.into_iter().find(&fits) {
                    return value;
                }
            }
        };
        timeout(3 * PATIENCE, found).await.unwrap_or_else(|_| panic!("no {name} in time"))
    }
}

pub(crate) fn hex(text: &str) -> String {
    text.bytes().map(|byte| format!("{byte:02x}")).collect()
}

#[tokio::test(start_paused = true)]
async fn every_node_serves_the_page_and_its_calls() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    client.keyspace("default").put("user/<b>", "<script>alert(1)</script>").await.unwrap();
    for address in cluster.dev.http_addresses() {
        let browser = Browser::new(*address);
        let page = browser.get("/").await;
        assert_eq!(page.code, 200);
        let policy = "content-security-policy: default-src 'self';";
        assert!(page.head.contains(policy) && page.head.contains("cache-control: no-store"), "{}", page.head);
        assert!(!page.head.contains("access-control-allow"), "{}", page.head);
        for file in page.body.split('"').filter(|text| text.ends_with(".js") || text.ends_with(".css")) {
            assert_eq!(browser.get(&format!("/{file}")).await.code, 200, "{file}");
        }
        assert_eq!(browser.get("/session").await.json()["user"], "anonymous");
        let found = browser.call("Scan", &json!({ "keyspace": "default", "prefix": hex("user/") })).await.json();
        assert_eq!(found["rows"][0]["value"]["text"], "<script>alert(1)</script>");
        let found = browser.call("Get", &json!({ "key": hex("user/<b>"), "level": "lease" })).await.json();
        assert_eq!((&found["read"]["role"], &found["read"]["staleness"]), (&json!("leader"), &json!("none")));
        let found = browser.call("Diagnose", &json!({ "if_lost": [1, 2] })).await.json();
        assert_eq!(found["without_quorum"]["count"], 1, "{found}");
        let found = browser.call("Drain", &json!({ "node": 1 })).await.json();
        assert_eq!((&found["standing"], &found["refused"]["count"]), (&json!("active"), &json!(0)), "{found}");
    }
    let browser = Browser::new(cluster.dev.http_addresses()[0]);
    assert_eq!(browser.send("GET /", "", &[]).await.code, 307);
    assert_eq!(browser.send("GET /metrics", "", &[("host", "prometheus")]).await.code, 200);
}

#[tokio::test(start_paused = true)]
async fn requests_of_other_pages_and_all_that_write_are_refused() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let address = cluster.dev.http_addresses()[0];
    let browser = Browser::new(address);
    let other_port = format!("http://127.0.0.1:{}", address.port() - 1);
    let code = async |line: &str, other: &[(&str, &str)]| browser.send(line, "{}", other).await.code;
    for line in ["GET /console/", "GET /console/main.js", "GET /console/session", "POST /console/call/Scan"] {
        assert_eq!(code(line, &[]).await, 200, "{line}");
        assert_eq!(code(line, &[("host", "evil.example")]).await, 421, "{line}");
    }
    for line in ["GET /console/session", "GET /console/events", "POST /console/session", "POST /console/call/Scan"] {
        assert_eq!(code(line, &[("origin", &other_port)]).await, 403, "{line}");
        assert_eq!(code(line, &[("origin", "http://evil.example")]).await, 403, "{line}");
        assert_eq!(code(line, &[("sec-fetch-site", "same-site")]).await, 403, "{line}");
    }
    for method in ["PUT", "DELETE", "PATCH", "OPTIONS"] {
        assert_eq!(code(&format!("{method} /console/call/Scan"), &[]).await, 405, "{method}");
    }
    // The names of all methods that write, and one that does not exist.
    let writes =
        ["Put", "Delete", "CompareAndSet", "Increment", "Write", "DeleteRange", "OpenSession", "Init", "Nothing"];
    let admin = ["SetNodeStanding", "ReplaceNode", "RaiseFeatureLevel", "RequireTls", "CreateKeyspace", "DropKeyspace"];
    let more = ["SplitPartition", "MergePartition", "RecoverPartition", "SetUser", "ListUsers", "../Put", "Switch"];
    for name in writes.iter().chain(&admin).chain(&more) {
        assert_eq!(code(&format!("POST /console/call/{name}"), &[]).await, 403, "{name}");
    }
    for (parameters, says) in [
        (json!({ "prefix": "x" }), "hexadecimal"),
        (json!({ "keyspace": "nothing" }), "there is no keyspace"),
        (json!({ "level": "fresh" }), "no consistency level"),
    ] {
        let refused = browser.call("Scan", &parameters).await;
        assert!(refused.code >= 400 && refused.body.contains(says), "{parameters}: {}", refused.body);
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_may_read_what_its_token_allows_and_ends_with_it() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    let orders = v1::CreateKeyspaceRequest { name: "orders".to_owned(), ..Default::default() };
    closed.admin.admin().create_keyspace(orders).await.unwrap();
    closed.admin.keyspace("orders").put("a", "1").await.unwrap();
    let token = closed.add("boss", &[(Right::Admin, "orders", "")]).await;
    let paths = Paths { folder: None, ca_file: Some(closed.pki.path("ca.crt")) };
    let tls = Some(Certificates::of_client(paths, NODE_NAME).unwrap());
    let mut browser = Browser { tls, ..Browser::new(closed.cluster.http_addresses()[0]) };
    assert_eq!((browser.get("/").await.code, browser.get("/session").await.json()["user"].clone()), (200, Value::Null));
    let read = json!({ "keyspace": "orders", "key": hex("a") });
    assert_eq!((browser.call("Get", &read).await.code, browser.get("/events").await.code), (401, 401));
    assert_eq!(browser.log_in("mrd1.boss.wrong").await.code, 401);
    assert!(browser.cookie.is_empty());

    let answer = browser.log_in(&token).await;
    assert_eq!((answer.code, &answer.json()["user"]), (200, &json!("boss")));
    assert!(answer.head.contains("; HttpOnly; SameSite=Strict; Path=/; Secure"), "{}", answer.head);
    assert!(browser.cookie.starts_with("__Host-meridian-") && !answer.head.contains("secretboss"), "{}", answer.head);
    assert_eq!(browser.call("Get", &read).await.json()["row"]["value"]["text"], "1");
    assert_eq!(browser.call("Get", &json!({ "key": hex("a") })).await.code, 403, "another keyspace");
    let shown = browser.event("show=overview", "overview", |_| true).await;
    assert_eq!(shown["keyspaces"].as_array().unwrap().len(), 1, "{shown}");

    let first = browser.cookie.clone();
    browser.log_in(&token).await;
    assert_eq!(browser.send("POST /console/session/end", "", &[]).await.code, 200);
    assert_eq!(browser.call("Get", &read).await.code, 401, "logged out");
    browser.cookie = first;
    assert_eq!(browser.call("Get", &read).await.code, 200);
    closed.revoke("boss").await;
    assert_eq!(browser.call("Get", &read).await.code, 401, "the token was revoked");
}

async fn write_some(client: &Client, keys: std::ops::Range<u32>) {
    for key in keys {
        client.keyspace("default").put(format!("k{key:04}"), "v").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn the_heat_map_has_the_traffic_and_the_splits_also_after_the_driver_has_died() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    let status = cluster.admin(0).await.cluster_status(v1::ClusterStatusRequest {}).await.unwrap().into_inner();
    let leader = cluster.index_of(status.driver_leader);
    let other = cluster.running().into_iter().find(|index| *index != leader).unwrap();
    let browser = Browser::new(cluster.dev.http_addresses()[other]);
    // A node notes the changes of the map after its first report.
    let place = cluster.id_of(other) as usize - 1;
    let reported = |overview: &Value| overview["nodes"][place]["figures"]["version"].is_string();
    browser.event("show=nodes", "overview", reported).await;
    write_some(&client, 0..50).await;
    let split = v1::SplitPartitionRequest { at: "k0025".into(), ..Default::default() };
    cluster.admin(0).await.split_partition(split).await.unwrap();
    write_some(&client, 50..60).await;
    let sum = |heat: &Value| -> u64 {
        let cells =
            heat["columns"].as_array().unwrap().iter().flat_map(|column| column[1].as_array().unwrap().chunks(3));
        cells.map(|cell| cell[2].as_u64().unwrap()).sum()
    };
    browser.event("show=heat", "heat", |heat| sum(heat) >= 50).await;
    cluster.dev.kill(leader);
    let heat = browser.event("show=heat", "heat", |heat| sum(heat) >= 50).await;
    assert_eq!((&heat["keyspace"], &heat["every_ms"]), (&json!("default"), &json!(10_000)));
    let is_split = |change: &Value| change["kind"] == "split" && change["at"] == "k0025";
    browser.event("show=heat", "changes", |changes| changes.as_array().unwrap().iter().any(is_split)).await;
    eventually("the sentence names the dead node", async || {
        let overview = browser.event("show=overview", "overview", |_| true).await;
        (overview["health"]["level"] != "good").then_some(())
    })
    .await;
}

/// The reads, writes, transactions, conflicts and failures of all points of the chart.
fn totals(traffic: &Value) -> [u64; 5] {
    let count = |point: &Value, at: usize| {
        (point["per_s"][at].as_f64().unwrap() * point["covered_ms"].as_f64().unwrap() / 1_000.0).round() as u64
    };
    std::array::from_fn(|at| traffic.as_array().unwrap().iter().map(|point| count(point, at)).sum())
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn each_request_counts_once_and_the_rows_of_a_keyspace_are_exact() {
    let _time = virtual_time();
    // With one node, no change of a leader makes a client repeat a request.
    let cluster = Cluster::start(1, 1).await;
    cluster.create_split("shop", &["b", "c"], 1).await;
    let mut kv = cluster.kv(0).await;
    let transaction = |number: u32, is_stale: bool| {
        let write = |key: String| v1::KeyedItem {
            keyspace: "shop".into(),
            item: Some(v1::BatchItem { op: Some(v1::batch_item::Op::Put(put("", &key, "v"))) }),
            delete_range: None,
        };
        let condition = Some(v1::Condition { must: Some(v1::condition::Must::Absent(true)) });
        let check = v1::RowCheck { keyspace: "shop".into(), key: "a/0/0".into(), condition, read_at: 0 };
        let keys =
            ["a", "b", "c"].into_iter().flat_map(|first| (0..37).map(move |row| format!("{first}/{number}/{row}")));
        let checks = is_stale.then_some(check).into_iter().collect();
        v1::TransactRequest { checks, writes: keys.map(write).collect(), ..Default::default() }
    };
    for number in 0..5 {
        let is_stale = number >= 3;
        assert_eq!(kv.transact(transaction(number, is_stale)).await.unwrap().into_inner().applied, !is_stale);
    }
    assert!(kv.get(get("shop", "a/0/0", None)).await.unwrap().into_inner().found);
    kv.get(get("nothing", "a", None)).await.unwrap_err();
    let client = Client::builder(cluster.dev.addresses()).deadline(PATIENCE).connect().await.unwrap();
    client.keyspace("shop").increment("a/0/0", 1).await.unwrap_err();

    let browser = Browser::new(cluster.dev.http_addresses()[0]);
    let traffic = browser.event("show=overview", "traffic", |traffic| totals(traffic)[4] >= 2).await;
    assert_eq!(totals(&traffic), [1, 5, 3, 2, 2], "{traffic}");
    assert!(traffic.as_array().unwrap().iter().all(|point| point["has_outage"] == false), "{traffic}");
    let id = cluster.partitions("shop").await[0].keyspace.to_string();
    browser.event("show=overview", "pulse", |pulse| pulse["keyspaces"][&id]["rows"] == 333).await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn an_outage_has_no_leaders_and_shows_its_failures() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    cluster.create_split("shop", &["b", "c"], 3).await;
    (1..3).for_each(|index| cluster.dev.kill(index));
    let (browser, mut admin) = (Browser::new(cluster.dev.http_addresses()[0]), cluster.admin(0).await);
    // A node that has stalled forgets for a second that the others are lost, so each look is repeated.
    let leads_nothing =
        |overview: &Value| overview["nodes"].as_array().unwrap().iter().all(|node| node["leaders"] == 0);
    browser
        .event("show=nodes", "overview", |overview| overview["health"]["level"] == "bad" && leads_nothing(overview))
        .await;
    eventually("lists without leaders", async || {
        let nodes = admin.list_nodes(v1::ListNodesRequest::default()).await.unwrap().into_inner().nodes;
        let shop = admin.get_keyspace(v1::GetKeyspaceRequest { name: "shop".into() }).await.unwrap().into_inner();
        (nodes.iter().all(|node| node.leaders == 0) && shop.partitions.iter().all(|one| one.leader == 0)).then_some(())
    })
    .await;
    cluster.kv(0).await.put(put("shop", "a", "v")).await.unwrap_err();
    let is_marked = |traffic: &Value| traffic.as_array().unwrap().iter().any(|point| point["has_outage"] == true);
    let traffic =
        browser.event("show=overview", "traffic", |traffic| is_marked(traffic) && totals(traffic)[4] > 0).await;
    assert_eq!(totals(&traffic), [0, 0, 0, 0, 1], "{traffic}");
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_node_without_a_replica_of_the_driver_asks_a_member() {
    let _time = virtual_time();
    let cluster = Cluster::start(6, 3).await;
    // Six nodes in one process can be slow.
    let client = Client::builder(cluster.dev.addresses()).deadline(PATIENCE).connect().await.unwrap();
    write_some(&client, 0..20).await;
    let is_member = |index: &usize| cluster.dev.node(*index).unwrap().node().unwrap().driver_group().is_some();
    let outside = (0..6).find(|index| !is_member(index)).expect("the driver has at most five members");
    let browser = Browser::new(cluster.dev.http_addresses()[outside]);
    let all_reported = |overview: &Value| {
        let nodes = overview["nodes"].as_array().unwrap();
        nodes.len() == 6 && nodes.iter().all(|node| node["figures"]["version"].is_string())
    };
    browser.event("show=nodes", "overview", all_reported).await;
    let size = |partitions: &Value| partitions["set"].as_array().unwrap().iter().any(|one| one[5] == 20);
    browser.event("show=overview", "partitions", size).await;
}

#[tokio::test(start_paused = true)]
async fn a_page_of_large_rows_is_full_and_ends_where_the_next_offset_begins() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let rows = cluster.client().await.keyspace("default");
    for number in 0..60 {
        rows.put(format!("k{number:02}"), vec![b'v'; 100_000]).await.unwrap();
    }
    let browser = Browser::new(cluster.dev.http_addresses()[0]);
    let page = browser.call("Scan", &json!({ "offset": 5 })).await.json();
    assert!(page["reads"][1].is_object(), "the page needs several replies");
    assert_eq!([0, 49].map(|at| &page["rows"][at]["key"]["text"]), ["k05", "k54"]);
    for place in [json!({ "offset": 55 }), json!({ "page_token": page["later"][0] })] {
        let next = browser.call("Scan", &place).await.json();
        assert_eq!(next["rows"][0]["key"]["text"], "k55");
        assert_eq!(next["later"], json!([]));
    }
    assert_eq!(browser.call("Scan", &json!({ "offset": -1 })).await.code, 400);
    assert!(browser.call("Folder", &json!({})).await.body.contains("need a delimiter"));
}

#[tokio::test(start_paused = true)]
async fn folders_and_counts_show_only_what_a_scan_may_read() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    for key in ["mine/a/1", "mine/a/2", "other/b/1"] {
        closed.admin.keyspace("default").put(key, "v").await.unwrap();
    }
    let paths = Paths { folder: None, ca_file: Some(closed.pki.path("ca.crt")) };
    let tls = Some(Certificates::of_client(paths, NODE_NAME).unwrap());
    let mut browser = Browser { tls, ..Browser::new(closed.cluster.http_addresses()[0]) };
    browser.log_in(&closed.add("anna", &[(Right::Read, "default", "mine/")]).await).await;
    let below = |prefix| json!({ "prefix": hex(prefix), "delimiter": hex("/") });
    for name in ["Scan", "Count", "Folder"] {
        for (prefix, code) in [("mine/", 200), ("other/", 403), ("", 403)] {
            assert_eq!(browser.call(name, &below(prefix)).await.code, code, "{name} of {prefix:?}");
        }
    }
    assert_eq!(browser.call("Folder", &below("mine/")).await.json()["children"][0]["rows"], 2);
}
