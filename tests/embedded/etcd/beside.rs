//! Sends the same requests to a real etcd and to Meridian, and compares the replies.
//!
//! The test uses the `etcd` on the path. `ETCD_REQUESTS=50000 ETCD_SEED=7` tries more, and others.

use super::{
    requests::Requests,
    support::{Caller, RealEtcd, Watching, bytes, on_disk},
};
use meridian::{
    env::net,
    etcd::{
        Fault, Method,
        pb::{self, watch_request::RequestUnion},
    },
};
use prost::Message;
use rand::{SeedableRng as _, rngs::StdRng};
use serde_json::Value;
use std::{collections::BTreeMap, fmt::Debug, net::SocketAddr};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Errors that the store finds. If a transaction has several, the releases of etcd report different ones.
const OF_STORE: [Fault; 4] = [Fault::KEY_NOT_FOUND, Fault::LEASE_NOT_FOUND, Fault::COMPACTED, Fault::FUTURE_REVISION];

struct Both {
    etcd: Caller,
    nodes: Vec<Caller>,
    requests: Requests,
    /// How often each method has succeeded, and each error has come.
    counts: BTreeMap<String, u64>,
}

/// Leaves only the revision in a header.
fn plain(header: &mut Option<pb::ResponseHeader>) {
    *header = meridian::etcd::header_at(header.unwrap_or_default().revision);
}

impl Both {
    /// `normalize` removes from a reply what may differ.
    async fn compare<R: Message + Default + PartialEq + Debug + 'static>(
        &mut self,
        method: Method,
        request: impl Message + Clone + Debug + 'static,
        normalize: fn(&mut R),
    ) {
        // Each node is asked for a while. It has all writes of a client that stays with it.
        if self.requests.below(20) == 0 {
            self.nodes.rotate_left(1);
            self.nodes[0].read(super::support::range("a", "")).await.unwrap();
        }
        let mut replies = Vec::new();
        for caller in [&self.etcd, &self.nodes[0]] {
            let mut reply = caller.call::<R>(method, request.clone()).await;
            reply.iter_mut().for_each(normalize);
            replies.push(
                reply
                    .map_err(|status| Fault { code: status.code() as u8, message: status.message().to_owned().into() }),
            );
        }
        let both_of_store = replies.iter().all(|reply| reply.as_ref().is_err_and(|fault| OF_STORE.contains(fault)));
        let is_equal = replies[0] == replies[1] || method == Method::Txn && both_of_store;
        assert!(is_equal, "{request:?}\netcd:     {:?}\nMeridian: {:?}", replies[0], replies[1]);
        *self
            .counts
            .entry(replies[1].as_ref().map_or_else(Fault::to_string, |_| format!("{method:?}")))
            .or_default() += 1;
        if let Ok(reply) = &replies[0] {
            self.requests.revision =
                pb::HeaderResponse::decode(&*reply.encode_to_vec()).unwrap().header.unwrap().revision;
        }
    }

    async fn step(&mut self) {
        let make = &mut self.requests;
        let (id, revision) = (make.lease(), make.recent() - 10);
        let done: fn(&mut pb::HeaderResponse) = |reply| plain(&mut reply.header);
        match make.below(100) {
            0..20 => {
                let range = make.range();
                self.compare(Method::Range, range, |reply: &mut pb::RangeResponse| plain(&mut reply.header)).await;
            }
            20..24 => {
                let without_leases = |reply: &mut pb::RangeResponse| {
                    plain(&mut reply.header);
                    reply.kvs.iter_mut().for_each(|row| row.lease = 0);
                };
                let range = make.keys_only();
                self.compare(Method::Range, range, without_leases).await;
            }
            24..48 => {
                let put = make.put();
                self.compare(Method::Put, put, |reply: &mut pb::PutResponse| plain(&mut reply.header)).await;
            }
            48..54 => {
                let delete = make.delete();
                self.compare(Method::DeleteRange, delete, |reply: &mut pb::DeleteRangeResponse| {
                    plain(&mut reply.header)
                })
                .await;
            }
            54..88 => {
                let txn = make.txn(2);
                self.compare(Method::Txn, txn, |reply: &mut pb::TxnResponse| plain(&mut reply.header)).await;
            }
            88..90 => self.compare(Method::Compact, pb::CompactionRequest { revision }, done).await,
            90..93 => {
                let grant = pb::LeaseGrantRequest { id, ttl: [7_200, 7_200, 9_000_000_001][make.below(3) as usize] };
                self.compare(Method::LeaseGrant, grant, |reply: &mut pb::LeaseResponse| plain(&mut reply.header)).await;
            }
            93 => self.compare(Method::LeaseRevoke, pb::LeaseId { id }, done).await,
            94..96 => {
                self.compare(Method::LeaseKeepAlive, pb::LeaseId { id }, |reply: &mut pb::LeaseResponse| {
                    plain(&mut reply.header)
                })
                .await;
            }
            96..99 => {
                let without_time = |reply: &mut pb::LeaseTimeToLiveResponse| {
                    plain(&mut reply.header);
                    reply.keys.sort();
                    reply.ttl = reply.ttl.signum();
                };
                self.compare(Method::LeaseTimeToLive, pb::LeaseTimeToLiveRequest { id, keys: true }, without_time)
                    .await;
            }
            _ => {
                let sorted = |reply: &mut pb::LeaseLeasesResponse| {
                    plain(&mut reply.header);
                    reply.leases.sort_by_key(|lease| lease.id);
                };
                self.compare(Method::LeaseLeases, pb::Empty {}, sorted).await;
            }
        }
    }
}

/// The events of a watch up to the put of the value `last`.
async fn events_of(watching: &mut Watching) -> Vec<pb::Event> {
    let mut events: Vec<pb::Event> = Vec::new();
    while !events.iter().any(|event| [&event.kv, &event.prev_kv].into_iter().flatten().any(|row| row.value == "last")) {
        events.extend(watching.next().await.unwrap().events);
    }
    events
}

/// Posts a text. Returns the status and the first object of the answer, without the ids of the cluster and the member.
pub(super) async fn post(address: SocketAddr, path: &str, more_head: &str, body: &str) -> (u16, Value) {
    let mut stream = net::Stream::connect(address).await.unwrap();
    let head = format!("POST {path} HTTP/1.0\r\nhost: {address}\r\n{more_head}content-length: {}\r\n\r\n", body.len());
    stream.write_all((head + body).as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    loop {
        let count = stream.read_buf(&mut answer).await.unwrap();
        let text = String::from_utf8_lossy(&answer);
        let first = text
            .split_once("\r\n\r\n")
            .and_then(|(_, body)| serde_json::Deserializer::from_str(body).into_iter().next());
        if let Some(Ok::<Value, _>(mut object)) = first {
            for pointer in ["/header", "/result/header"] {
                object.pointer_mut(pointer).into_iter().for_each(|header| *header = header["revision"].take());
            }
            return (text[9..12].parse().unwrap(), object);
        }
        if count == 0 {
            return (text[9..12].parse().unwrap(), text.split_once("\r\n\r\n").unwrap().1.into());
        }
    }
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs etcd"]
    async fn random_requests_get_the_replies_of_etcd() {
        let number = |name, default| std::env::var(name).map_or(default, |text: String| text.parse().unwrap());
        let (real, (_cluster, nodes)) = (RealEtcd::start().await, on_disk(3).await);
        let requests = Requests { random: StdRng::seed_from_u64(number("ETCD_SEED", 1)), revision: 1 };
        let mut both = Both { etcd: Caller::of(real.address), nodes, requests, counts: BTreeMap::new() };
        for _ in 0..number("ETCD_REQUESTS", 2_000) {
            both.step().await;
        }
        assert!(both.counts.len() >= 19 && both.counts["Txn"] > 100, "{:?}", both.counts);

        // The changes since the last compaction.
        let from = both.requests.revision;
        both.compare(Method::Compact, pb::CompactionRequest { revision: from }, |reply: &mut pb::HeaderResponse| {
            plain(&mut reply.header)
        })
        .await;
        for _ in 0..100 {
            let txn = both.requests.txn(1);
            both.compare(Method::Txn, txn, |reply: &mut pb::TxnResponse| plain(&mut reply.header)).await;
        }
        let callers = [&both.etcd, &both.nodes[0]];
        for caller in callers {
            caller.put("b", "last", 0).await.unwrap();
        }
        for (key, range_end, prev_kv, filters) in
            [("", "\0", true, vec![]), ("b", "", false, vec![]), ("a/", "c", true, vec![1])]
        {
            let (key, range_end, start_revision) = (bytes(key), bytes(range_end), from + 1);
            let create =
                pb::WatchCreateRequest { key, range_end, start_revision, prev_kv, filters, ..Default::default() };
            let theirs = events_of(&mut callers[0].watch(create.clone()).await.unwrap()).await;
            assert!(theirs.len() > 2);
            assert_eq!(theirs, events_of(&mut callers[1].watch(create).await.unwrap()).await);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs etcd"]
    async fn watches_begin_and_end_as_in_etcd() {
        let (real, (_cluster, nodes)) = (RealEtcd::start().await, on_disk(1).await);
        let mut all = Vec::new();
        for caller in [&Caller::of(real.address), &nodes[0]] {
            for value in ["1", "2", "3"] {
                caller.put("a", value, 0).await.unwrap();
            }
            caller.call::<pb::HeaderResponse>(Method::Compact, pb::CompactionRequest { revision: 4 }).await.unwrap();
            let create = |key, range_end, watch_id, start_revision| pb::WatchCreateRequest {
                key: bytes(key),
                range_end: bytes(range_end),
                watch_id,
                start_revision,
                ..Default::default()
            };
            let mut watching = caller.watch(create("b", "", 0, 0)).await.unwrap();
            let mut replies = vec![watching.next().await.unwrap()];
            for (request, count) in [
                (RequestUnion::CreateRequest(create("c", "", 1, 0)), 1),
                (RequestUnion::CreateRequest(create("c", "", 1, 0)), 1),
                (RequestUnion::CreateRequest(create("c", "b", 0, 0)), 1),
                (RequestUnion::ProgressRequest(pb::Empty {}), 1),
                (RequestUnion::CreateRequest(create("a", "", 0, 4)), 2),
                (RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 77 }), 0),
                (RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 }), 1),
                (RequestUnion::CreateRequest(create("a", "", 0, 3)), 2),
            ] {
                watching.send(request).await;
                for _ in 0..count {
                    replies.push(watching.next().await.unwrap());
                }
            }
            replies.iter_mut().for_each(|reply| {
                if reply.compact_revision > 0 { reply.header = None } else { plain(&mut reply.header) }
            });
            all.push(replies);
        }
        assert_eq!(all[0], all[1]);
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs etcd"]
    async fn json_has_the_form_of_etcd() {
        let (real, (cluster, _)) = (RealEtcd::start().await, on_disk(1).await);
        let port = cluster.dev.etcd_addresses()[0];
        let swap = r#"{"compare":[{"key":"YQ==","target":"MOD","result":"EQUAL","mod_revision":"2"}],
        "success":[{"request_put":{"key":"Yg==","value":"/+8="}},{"requestRange":{"key":"AA==","range_end":"AA==","sort_order":2}}]}"#;
        for (path, body) in [
            ("lease/grant", r#"{"TTL":600,"ID":"9007199254740993"}"#),
            ("kv/put", r#"{"key":"YQ==","value":"MQ==","lease":9007199254740993,"prev_kv":true}"#),
            ("kv/txn", swap),
            ("kv/txn", swap),
            ("kv/range", r#"{"key":"YQ==","range_end":"eg==","limit":1,"unknown":[{}]}"#),
            ("kv/range", r#"{"key":"eA=="}"#),
            ("kv/range", r#"{"key":"YQ==","revision":99}"#),
            ("kv/range", ""),
            ("lease/keepalive", r#"{"ID":"9007199254740993"}"#),
            ("kv/lease/leases", "{}"),
            ("watch", r#"{"create_request":{"key":"YQ==","filters":["NODELETE"]}}"#),
            ("kv/deleterange", r#"{"key":"Yg==","prev_kv":true}"#),
            ("kv/lease/revoke", r#"{"ID":5}"#),
            ("kv/compaction", r#"{"revision":"3","physical":true}"#),
        ] {
            let path = format!("/v3/{path}");
            let (theirs, mut ours) = (post(real.address, &path, "", body).await, post(port, &path, "", body).await);
            // etcd has left this field out since 3.6.
            if let Some(error) = ours.1.as_object_mut().filter(|_| theirs.1.get("error").is_none()) {
                error.remove("error");
            }
            assert_eq!(theirs, ours, "{path} {body}");
        }
        for (path, head, body, status, text) in [
            ("/v3/kv/put", "", r#"{"key":"not base64!"}"#, 400, "the request is no PutRequest"),
            ("/v3/kv/put", "", r#"{"key":"YQ=="#, 400, "ends within its JSON object"),
            ("/v3/kv/put", "", "key=a", 400, "no JSON object"),
            ("/v3/kv/put", "origin: http://example.com\r\n", r#"{"key":"YQ=="}"#, 400, "web page"),
            ("/v3/auth/disable", "", "{}", 501, "meridian user"),
            ("/v3/maintenance/transfer-leadership", "", "{}", 501, "meridian node drain"),
        ] {
            let (found, error) = post(port, path, head, body).await;
            assert!(found == status && error["message"].as_str().unwrap().contains(text), "{path} {body}: {error}");
        }
    }
}
