//! Traces: tells an OpenTelemetry collector how long requests took, and where.
//!
//! A trace has one span for the request, and others for its parts. For example, a `Put` that a client sends to a node
//! which does not lead the partition:
//!
//! ```text
//! the client's own span ─▶ Put (n1) ─▶ Put (n2) ─▶ log round (n2)
//! ```
//!
//! | span | from | to |
//! |---|---|---|
//! | `Put`, `Scan` and the other methods | the arrival of a request | its answer |
//! | `log round` | a write waits for its log entry | a majority has the entry, and the leader has applied it |
//! | `wait until fresh` | a read arrives at a replica | the replica may answer, for example because it still leads |
//!
//! The span that is current when a future is polled is the parent of the spans that begin in it. `Span::run` makes a
//! span current.
//!
//! Invariants:
//! * without `install`, a span costs one look at a static variable;
//! * spans wait in a queue of `QUEUE_MAX`. If the collector is slow or away, further ones are lost, and requests go on;
//! * no span has a key, a value or the name of a user;
//! * a span has the status "error" only if the server is at fault, and not for a wrong request, such as one for a keyspace that
//!   does not exist. Otherwise one program with a mistake would raise the error rate of the database.

use meridian_base::error::{Code, ErrorKind};
use meridian_env as env;
use opentelemetry::{
    Context, Key, KeyValue, Value,
    propagation::{Extractor, TextMapPropagator as _},
    trace::{SpanKind, Status, TraceContextExt as _, Tracer as _, TracerProvider as _},
};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::{
    Resource,
    error::OTelSdkResult,
    propagation::TraceContextPropagator,
    resource::{ResourceDetector as _, SdkProvidedResourceDetector},
    trace::{BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracer, SdkTracerProvider, SpanData},
};
use std::{
    collections::HashMap,
    pin::Pin,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task,
    time::Duration,
};

/// Most spans that wait to be sent.
const QUEUE_MAX: usize = 4_096;
/// Most spans in one message.
const MESSAGE_SPANS_MAX: usize = 512;
/// Time between two messages.
const SEND_EVERY: Duration = Duration::from_secs(1);
/// How long the collector may take to accept a message.
const SEND_MAX: Duration = Duration::from_secs(5);
/// How long a process waits at its end for its last spans to be sent.
const LAST_SPANS_MAX: Duration = Duration::from_secs(1);

/// What the process is called in traces, unless the variable `OTEL_SERVICE_NAME` or `OTEL_RESOURCE_ATTRIBUTES` says it.
const SERVICE: &str = "meridian";
/// How the name begins that the library makes up if neither variable is set.
const UNNAMED: &str = "unknown_service";

static TRACES: OnceLock<Traces> = OnceLock::new();

struct Traces {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    /// Share of the requests without a parent that are traced.
    share: f64,
}

/// Begins to send traces to the collector at `endpoint`. It is called once, in the runtime of the process. `share` is for
/// requests whose clients do not say whether to trace them, and `instance` names this process.
///
/// # Errors
/// When the endpoint is no URL.
pub fn install(endpoint: &str, share: f64, instance: String) -> Result<(), String> {
    let exporter = SpanExporter::builder().with_tonic().with_endpoint(endpoint).with_timeout(SEND_MAX).build();
    let exporter = exporter.map_err(|error| error.to_string())?;
    let exporter = Exporter { exporter, endpoint: endpoint.to_owned(), is_failing: AtomicBool::new(false) };
    let batches = BatchConfigBuilder::default()
        .with_max_queue_size(QUEUE_MAX)
        .with_max_export_batch_size(MESSAGE_SPANS_MAX)
        .with_scheduled_delay(SEND_EVERY)
        .build();
    let process = [
        KeyValue::new("service.version", meridian_base::version::of_build()),
        KeyValue::new("service.instance.id", instance),
    ];
    let service = SdkProvidedResourceDetector.detect().get(&Key::new("service.name"));
    let service = service.filter(|name| !name.as_str().starts_with(UNNAMED)).unwrap_or_else(|| SERVICE.into());
    let provider = SdkTracerProvider::builder()
        .with_span_processor(BatchSpanProcessor::builder(exporter).with_batch_config(batches).build())
        .with_resource(Resource::builder().with_service_name(service).with_attributes(process).build())
        // `Span` chooses the requests.
        .with_sampler(Sampler::AlwaysOn)
        .build();
    let tracer = provider.tracer("meridian");
    TRACES.set(Traces { provider, tracer, share }).map_err(|_| "traces are sent already".to_owned())
}

/// Whether this process sends traces.
#[must_use]
pub fn is_installed() -> bool {
    TRACES.get().is_some()
}

/// Sends the last spans, and waits for that at most a second. Called at the end of a process.
pub fn flush() {
    if let Some(traces) = TRACES.get() {
        let _collector_is_away = traces.provider.shutdown_with_timeout(LAST_SPANS_MAX);
    }
}

/// Marks the context of a request that [`Span::by_chance`] has chosen.
struct Chosen;

/// A span, or nothing if the request is not traced. It ends when it is dropped.
#[derive(Default)]
pub struct Span(Option<Box<Context>>);

impl Span {
    /// The span of the client that sent a request. `header` returns the headers `traceparent` and `tracestate` of [W3C
    /// Trace Context](https://www.w3.org/TR/trace-context/).
    pub fn of_client<'a>(header: impl Fn(&str) -> Option<&'a str>) -> Self {
        if TRACES.get().is_none() {
            return Self(None);
        }
        let headers = ["traceparent", "tracestate"].map(|name| (name, header(name)));
        if headers[0].1.is_none() {
            return Self(None);
        }
        Self(Some(Box::new(TraceContextPropagator::new().extract_with_context(&Context::new(), &Headers(headers)))))
    }

    /// The span of the client that sent one request of a pipeline. `None`: that request is not to be traced.
    #[must_use]
    pub fn of_sampled_client(traceparent: &str, tracestate: &str) -> Option<Self> {
        let span = Self::of_node(traceparent, tracestate);
        span.0.as_ref().is_some_and(|context| context.span().span_context().is_sampled()).then_some(span)
    }

    /// The span of the node that passed a request on, by its [`Self::headers`]. Without them the request is not traced
    /// here either.
    #[must_use]
    pub fn of_node(traceparent: &str, tracestate: &str) -> Self {
        let span = Self::of_client(|name| {
            Some(if name == "traceparent" { traceparent } else { tracestate }).filter(|header| !header.is_empty())
        });
        if span.0.is_some() { span } else { Self::untraced() }
    }

    /// Makes the random choice of [`Self::of_request`] in advance. A request in the returned span is traced. Any other must
    /// run in [`Self::untraced`], or begin no span.
    #[must_use]
    pub fn by_chance() -> Option<Self> {
        let is_traced = is_chosen(TRACES.get()?.share, env::fast_random_u64());
        is_traced.then(|| Self(Some(Box::new(Context::new().with_value(Chosen)))))
    }

    /// A span in which no request is traced.
    #[must_use]
    pub fn untraced() -> Self {
        Self(TRACES.get().map(|_| Box::new(Context::new().with_telemetry_suppressed())))
    }

    /// The current span.
    #[must_use]
    pub fn current() -> Self {
        Self(TRACES.get().map(|_| Box::new(Context::current())))
    }

    /// Whether the current request is traced.
    #[must_use]
    pub fn is_traced() -> bool {
        is_installed() && Context::current().span().is_recording()
    }

    /// The headers that continue the trace of the current span on another node. `None`: it is not traced.
    #[must_use]
    pub fn headers() -> Option<(String, String)> {
        TRACES.get()?;
        let current = Context::current();
        if !current.span().is_recording() {
            return None;
        }
        let mut headers = HashMap::new();
        TraceContextPropagator::new().inject_context(&current, &mut headers);
        Some((headers.remove("traceparent")?, headers.remove("tracestate").unwrap_or_default()))
    }

    /// Begins the span of a request. Its client decides whether the request is traced. If it does not say so, a random
    /// share of the requests is.
    #[must_use]
    pub fn of_request(method: &'static str) -> Self {
        let Some(traces) = TRACES.get() else { return Self(None) };
        let parent = Context::current();
        let client = parent.span().span_context().clone();
        let by_chance = || parent.get::<Chosen>().is_some() || is_chosen(traces.share, env::fast_random_u64());
        let is_traced =
            !parent.is_telemetry_suppressed() && if client.is_valid() { client.is_sampled() } else { by_chance() };
        if is_traced { Self::begin(traces, method, SpanKind::Server, &parent) } else { Self(None) }
    }

    /// Begins the span of a part of the current request, if that is traced.
    #[must_use]
    pub fn of_part(name: &'static str) -> Self {
        let Some(traces) = TRACES.get() else { return Self(None) };
        let parent = Context::current();
        let is_traced = parent.span().is_recording();
        if is_traced { Self::begin(traces, name, SpanKind::Internal, &parent) } else { Self(None) }
    }

    fn begin(traces: &Traces, name: &'static str, kind: SpanKind, parent: &Context) -> Self {
        let span = traces.tracer.build_with_context(traces.tracer.span_builder(name).with_kind(kind), parent);
        Self(Some(Box::new(parent.with_span(span))))
    }

    /// Runs a future as a part of the span.
    pub fn run<F: Future>(&self, future: F) -> Within<F> {
        Within { span: self.0.clone(), future }
    }

    /// Adds a fact to the span.
    pub fn note(&self, name: &'static str, value: impl Into<Value>) {
        if let Some(context) = &self.0 {
            context.span().set_attribute(KeyValue::new(name, value));
        }
    }

    /// Ends the span of a request. `code` is the reason of an error, or `OK`.
    pub fn end(self, code: &'static str) {
        if let Some(context) = &self.0 {
            self.note("meridian.code", code);
            if is_fault(code) {
                context.span().set_status(Status::error(code));
            }
            context.span().end();
        }
    }
}

/// Whether the server is at fault for this result, by the conventions of OpenTelemetry for gRPC.
fn is_fault(code: &str) -> bool {
    use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unknown};
    let code = ErrorKind::parse(code).map(ErrorKind::code);
    matches!(code, Some(Unknown | DeadlineExceeded | Internal | Unavailable | DataLoss))
}

/// Whether a request belongs to the share that is traced.
fn is_chosen(share: f64, random: u64) -> bool {
    (random as f64) < share * u64::MAX as f64
}

pin_project_lite::pin_project! {
    /// A future that runs as a part of a span.
    pub struct Within<F> {
        span: Option<Box<Context>>,
        #[pin]
        future: F,
    }
}

impl<F: Future> Future for Within<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> task::Poll<F::Output> {
        let this = self.project();
        let _current = this.span.as_deref().map(|span| span.clone().attach());
        this.future.poll(cx)
    }
}

/// Headers of a request, by name.
struct Headers<'a>([(&'static str, Option<&'a str>); 2]);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(name, _)| *name == key).and_then(|(_, value)| *value)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.iter().map(|(name, _)| *name).collect()
    }
}

/// Sends spans, and logs when that begins to fail and when it works again.
#[derive(Debug)]
struct Exporter {
    exporter: SpanExporter,
    endpoint: String,
    is_failing: AtomicBool,
}

impl opentelemetry_sdk::trace::SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let sent = self.exporter.export(batch).await;
        let was_failing = self.is_failing.swap(sent.is_err(), Ordering::Relaxed);
        match &sent {
            Err(error) if !was_failing => {
                tracing::warn!(endpoint = self.endpoint, %error, "traces are lost, because the collector takes none");
            }
            Ok(()) if was_failing => tracing::info!(endpoint = self.endpoint, "the collector takes traces again"),
            _ => {}
        }
        sent
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_of_the_requests_is_chosen() {
        assert!(!is_chosen(0.0, 0) && is_chosen(1.0, u64::MAX - u64::MAX / 1_000));
        assert!(is_chosen(0.5, u64::MAX / 4) && !is_chosen(0.5, u64::MAX / 4 * 3));
    }

    #[test]
    fn mistakes_of_clients_are_no_faults() {
        let is_fault = |kind: ErrorKind| is_fault(kind.as_str());
        assert!(
            ![ErrorKind::KeyspaceUnknown, ErrorKind::KeyTooLarge, ErrorKind::Overloaded, ErrorKind::NotLeader]
                .map(is_fault)
                .contains(&true)
        );
        assert!(
            ![ErrorKind::NoQuorum, ErrorKind::OutcomeUnknown, ErrorKind::Internal, ErrorKind::Corrupt]
                .map(is_fault)
                .contains(&false)
        );
        assert!(!super::is_fault("OK"));
    }

    #[tokio::test]
    async fn nothing_is_traced_unless_it_is_installed() {
        let span = Span::of_request("Get");
        assert!(span.0.is_none() && Span::headers().is_none() && Span::current().0.is_none());
        assert_eq!(span.run(async { 5 }).await, 5);
    }
}
