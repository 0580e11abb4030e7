//! Traces that nodes send to a collector.

use super::fleet::{Fleet, PATIENCE, eventually};
use meridian::proto::v1::{PutRequest, kv_client::KvClient};
use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::any_value,
    trace::v1::Span,
};
use parking_lot::Mutex;
use std::{collections::BTreeSet, net::SocketAddr, process::Child, sync::Arc};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, transport::Server};

/// A collector that keeps the spans, each with the name of its node, and the names of all services.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<(String, Span)>>>, Arc<Mutex<BTreeSet<String>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for process in request.into_inner().resource_spans {
            let facts = process.resource.unwrap_or_default().attributes;
            let fact = |key: &str| facts.iter().find(|fact| fact.key == key).and_then(|fact| fact.value.clone()?.value);
            let node = format!("{:?}", fact("service.instance.id"));
            if let Some(any_value::Value::StringValue(name)) = fact("service.name") {
                self.1.lock().insert(name);
            }
            let spans = process.scope_spans.into_iter().flat_map(|scope| scope.spans);
            self.0.lock().extend(spans.map(|span| (node.clone(), span)));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    async fn start() -> (Self, SocketAddr) {
        let collector = Self::default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = Server::builder().add_service(TraceServiceServer::new(collector.clone()));
        meridian::env::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        (collector, address)
    }

    /// The spans of a trace, when its log round has arrived.
    async fn trace(&self, id: u128) -> Vec<(String, Span)> {
        let spans_of = || async {
            let is_of = |(_, span): &&(String, Span)| span.trace_id == id.to_be_bytes();
            let spans: Vec<_> = self.0.lock().iter().filter(is_of).cloned().collect();
            let names: Vec<&str> = spans.iter().map(|(_, span)| span.name.as_str()).collect();
            // Each node sends its spans by itself, and a span can come in an earlier batch than its parent.
            let has_parent = |child: &Span| spans.iter().any(|(_, span)| span.span_id == child.parent_span_id);
            let has_round = spans.iter().any(|(_, span)| span.name == "log round" && has_parent(span));
            let is_whole = has_round && spans.iter().any(|(_, span)| span.parent_span_id == CLIENT);
            if is_whole { Ok(spans) } else { Err(format!("{names:?}")) }
        };
        eventually(PATIENCE, "the trace arrives", spans_of).await
    }
}

/// Id of the client's span.
const CLIENT: [u8; 8] = [7; 8];

/// Writes a row through a node, as a part of a trace of the client.
async fn put(fleet: &Fleet, node: usize, trace: u128, is_traced: bool) {
    let mut kv = KvClient::connect(format!("http://{}", fleet.address(node))).await.unwrap();
    let mut request = Request::new(PutRequest { key: "k".into(), value: "v".into(), ..Default::default() });
    let parent = format!("00-{trace:032x}-{:016x}-0{}", u64::from_be_bytes(CLIENT), u8::from(is_traced));
    request.metadata_mut().insert("traceparent", parent.parse().unwrap());
    kv.put(request).await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_request_and_its_log_round_continue_the_trace_of_the_client() {
    let (collector, address) = Collector::start().await;
    let endpoint = format!("http://{address}");
    let fleet = Fleet::start(3, &["--otlp-endpoint", &endpoint, "--set", "otlp.share=0"]).await;
    put(&fleet, 0, 99, false).await;
    let mut nodes = Vec::new();
    for node in 0..3 {
        let trace = node as u128 + 1;
        put(&fleet, node, trace, true).await;
        let spans = collector.trace(trace).await;
        let (_, request) = spans.iter().find(|(_, span)| span.parent_span_id == CLIENT).unwrap();
        assert_eq!(request.name, "Put");
        let (leader, round) = spans.iter().find(|(_, span)| span.name == "log round").unwrap();
        let (at, above) = spans.iter().find(|(_, span)| span.span_id == round.parent_span_id).unwrap();
        assert_eq!((above.name.as_str(), at), ("Put", leader));
        assert!(above.span_id == request.span_id || above.parent_span_id == request.span_id, "{spans:?}");
        assert!(round.attributes.iter().any(|fact| fact.key == "meridian.log_index"), "{round:?}");
        nodes.push(leader.clone());
    }
    assert!(nodes.iter().all(|node| *node == nodes[0]), "the leader makes the log round: {nodes:?}");
    let others = collector.0.lock().iter().filter(|(_, span)| span.trace_id[15] > 3).count();
    assert_eq!(others, 0, "requests that nobody wants to trace");
}

/// Ends a process with the test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ended_already = self.0.kill();
        let _ended = self.0.wait();
    }
}

#[tokio::test]
async fn a_service_has_the_name_in_the_variable_of_opentelemetry() {
    let (collector, address) = Collector::start().await;
    let endpoint = format!("http://{address}");
    let mut fleet = Fleet::start(1, &["--otlp-endpoint", &endpoint, "--set", "otlp.share=1"]).await;
    fleet.ok(&["kv", "put", "k", "v"]);
    assert!(fleet.terminate(0).await.success());
    let _node = Running(fleet.command(0).env("OTEL_SERVICE_NAME", "shop-db").spawn().unwrap());
    let is_named = || async {
        let answered = fleet.run(&["kv", "get", "k"]).status;
        let names = collector.1.lock().clone();
        if names.iter().eq(["meridian", "shop-db"]) { Ok(()) } else { Err(format!("{names:?}, {answered}")) }
    };
    eventually(PATIENCE, "both names", is_named).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_collector_that_is_away_does_no_harm() {
    // Nothing listens on port 1.
    let settings = ["--otlp-endpoint", "http://127.0.0.1:1", "--set", "otlp.share=1"];
    let mut fleet = Fleet::start(1, &settings).await;
    for key in 0..20 {
        fleet.ok(&["kv", "put", &key.to_string(), "v"]);
    }
    let is_told = || async {
        let lost = fleet.log_of(0).matches("traces are lost").count();
        if lost == 1 { Ok(()) } else { Err(format!("told {lost} times")) }
    };
    eventually(PATIENCE, "the log says that traces are lost", is_told).await;
    assert!(fleet.terminate(0).await.success());
}
