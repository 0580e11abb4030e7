//! Clients of plain gRPC that read their streams slowly, or not at all.
//!
//! Their windows of HTTP/2 are so small that the server has to wait after each message. A slow reader must get the same rows as
//! any other. The checks of all other clients show whether such streams hold anything up.

use super::context::{Context, key_of, pause};
use crate::client::DEADLINE;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};
use hyper_util::rt::TokioIo;
use meridian_env::net;
use meridian_proto::{
    batch::Requests,
    op::Op,
    v1::{self, kv_client::KvClient, topology_client::TopologyClient},
};
use rand::{RngExt as _, rngs::StdRng};
use std::sync::Arc;
use tokio::time::timeout;
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};

pub(super) const KEYSPACE: &str = "unread";
/// The keyspace has these rows from the start, and they never change.
const ROWS: u64 = 12;
const WINDOW_BYTES: u32 = 64;
/// Most streams that nobody reads.
const UNREAD_MAX: usize = 8;

/// The keys in each message of a stream.
type KeyStream = BoxStream<'static, Result<Vec<Bytes>, Status>>;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Method {
    ScanStream,
    /// A scan whose node may end it early, and which goes on in a new stream.
    HandedOverScan,
    Pipeline,
    WatchMap,
}

fn keys() -> Vec<Bytes> {
    let mut keys: Vec<Bytes> = (0..ROWS).map(|number| key_of("row", number)).collect();
    keys.sort();
    keys
}

pub(super) async fn load(context: &Context) {
    for key in keys() {
        let put = Op::Put(v1::PutRequest { keyspace: KEYSPACE.into(), key, ..Default::default() });
        let attempt = || async { context.send(1, put.clone()).await.map_err(|error| error.to_string()) };
        context.demand("the rows of the slow readers are written", attempt).await;
    }
}

pub(super) async fn read(context: Arc<Context>) {
    let rng = &mut context.stream(KEYSPACE);
    let mut unread = Vec::new();
    while context.goes_on() {
        pause(rng, 100..600).await;
        let Some(n) = context.any_node(rng) else { continue };
        let method =
            [Method::ScanStream, Method::HandedOverScan, Method::Pipeline, Method::WatchMap][rng.random_range(0..4)];
        let Ok(Some(stream)) = timeout(DEADLINE, open(context.world.addresses().of(n), method)).await else { continue };

        if method == Method::WatchMap || rng.random_bool(0.4) {
            context.world.count("slow-readers/unread");
            unread.truncate(UNREAD_MAX - 1);
            unread.push(stream);
        } else if let Some(mut found) = read_slowly(stream, rng).await {
            // A pipeline answers in any order.
            if method == Method::Pipeline {
                found.sort();
            }
            if found != keys() {
                context.fail("slow-reader-misled", format!("{method:?} at node {n} gave {found:?}"));
            }
            context.world.count("slow-readers/judged");
        }
    }
}

/// `None` if a fault has ended the stream.
async fn read_slowly(mut stream: KeyStream, rng: &mut StdRng) -> Option<Vec<Bytes>> {
    let mut found = Vec::new();
    while found.len() as u64 <= ROWS {
        pause(rng, 20..400).await;
        let Some(keys) = timeout(DEADLINE, stream.next()).await.ok()? else { break };
        found.extend(keys.ok()?);
    }
    Some(found)
}

async fn open(address: String, method: Method) -> Option<KeyStream> {
    let channel = connect(address).await?;
    Some(match method {
        Method::ScanStream => {
            let scan = v1::ScanRequest { keyspace: KEYSPACE.into(), page_rows: 1, ..Default::default() };
            let pages = KvClient::new(channel).scan_stream(scan).await.ok()?.into_inner();
            pages.map_ok(|page| page.rows.into_iter().map(|row| row.key).collect()).boxed()
        }
        Method::HandedOverScan => handed_over_scan(KvClient::new(channel)).await.ok()?,
        Method::Pipeline => {
            let requests = stream::iter(Vec::from_iter((1..).zip(keys()).map(get_request)));
            let replies = KvClient::new(channel).pipeline(requests).await.ok()?.into_inner();
            replies.map(|message| message?.items().unwrap().into_iter().map(key_in).collect()).boxed()
        }
        Method::WatchMap => {
            let updates = TopologyClient::new(channel).watch(v1::WatchRequest::default()).await.ok()?.into_inner();
            updates.map_ok(|_| Vec::new()).boxed()
        }
    })
}

async fn handed_over_scan(mut client: KvClient<Channel>) -> Result<KeyStream, Status> {
    let scan = v1::ScanRequest { keyspace: KEYSPACE.into(), page_rows: 1, hands_over: true, ..Default::default() };
    let pages = client.scan_stream(scan.clone()).await?.into_inner();

    let keys = stream::try_unfold((client, scan, pages), |(mut client, mut scan, mut pages)| async move {
        let mut page = pages.message().await?;
        if page.is_none() && !scan.page_token.is_empty() {
            pages = client.scan_stream(scan.clone()).await?.into_inner();
            page = pages.message().await?;
        }

        let Some(page) = page else { return Ok(None) };
        scan.page_token = page.next_page_token;
        Ok(Some((page.rows.into_iter().map(|row| row.key).collect(), (client, scan, pages))))
    });
    Ok(keys.boxed())
}

async fn connect(address: String) -> Option<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap().initial_stream_window_size(WINDOW_BYTES);
    let dial = move |_uri| {
        let address = address.clone();
        async move { net::Stream::connect(address).await.map(TokioIo::new) }
    };
    endpoint.connect_with_connector(tower::service_fn(dial)).await.ok()
}

fn get_request((id, key): (u64, Bytes)) -> Requests {
    let get = v1::request::Op::Get(v1::GetRequest { keyspace: KEYSPACE.into(), key, options: None });
    Requests::of(&[v1::Request { id, op: Some(get), ..Default::default() }])
}

/// The key of the row that a get has found. It is empty if there was none.
fn key_in(reply: v1::Reply) -> Result<Bytes, Status> {
    match reply.result {
        Some(v1::reply::Result::Get(got)) => Ok(got.row.unwrap_or_default().key),
        _ => Err(Status::unavailable("a get has failed")),
    }
}
