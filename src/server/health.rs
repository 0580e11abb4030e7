//! Health checks, for load balancers and supervisors.
//!
//! | check | it succeeds when | used by |
//! |---|---|---|
//! | [`Process::lives`] | no replica is stuck, so a restart would repair nothing | `/livez` |
//! | [`Process::serves`] | clients can send requests to this node | `grpc.health.v1` |
//! | [`Process::ready`] | the same, and the replicas of this node have caught up since its start and follow their leaders. A node that replaces another has its replicas | `/readyz` |
//!
//! A partition without a quorum does not make a check fail as long as another partition works, because no other node
//! could serve the partition either.

use super::{
    Process,
    port::methods::methods,
    process::{catch_up, lifecycle::Stage},
};
use futures_util::{Stream, stream};
use meridian_node as node;
use meridian_proto::v1;
use std::{pin::Pin, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status, server::NamedService};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus, health_server};

/// How often the status is checked for a client that watches it.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Time between two lines about the progress of a start or of transfers.
const LOG_EVERY: Duration = Duration::from_secs(10);
/// Time between two looks for that: before the node is ready, and afterwards.
const FOLLOW_EVERY: Duration = Duration::from_millis(250);
const FOLLOW_EVERY_IF_READY: Duration = Duration::from_secs(1);
/// Work that ends sooner gets no line.
const LOGGED_AFTER: Duration = Duration::from_millis(750);

/// Logs the progress of this node, and when it is ready for the first time. Runs until the task is aborted.
pub(crate) async fn log_progress(process: Arc<Process>) {
    let began = Instant::now();
    let mut was_ready = false;
    let mut next_line = None;
    loop {
        sleep(if was_ready { FOLLOW_EVERY_IF_READY } else { FOLLOW_EVERY }).await;
        if !was_ready && process.ready().is_ok() {
            was_ready = true;
            tracing::info!(seconds = format_args!("{:.1}", began.elapsed().as_secs_f64()), "this node is ready");
        }
        let Some(progress) = process.progress() else {
            next_line = None;
            continue;
        };
        let now = Instant::now();
        if now < *next_line.get_or_insert(now + LOGGED_AFTER) {
            continue;
        }
        next_line = Some(now + LOG_EVERY);
        if progress.advances() {
            tracing::info!(done_bytes = progress.done_bytes, due_bytes = progress.due_bytes, "this node {progress}");
        } else {
            tracing::warn!(done_bytes = progress.done_bytes, due_bytes = progress.due_bytes, "this node {progress}");
        }
    }
}

impl Process {
    /// Checks that no replica is stuck. The error names one.
    pub(super) fn lives(&self) -> Result<(), String> {
        self.running().map_or(Ok(()), |running| node::check_progress(running.responder.node()))
    }

    /// Checks that clients can send requests to this node. The error says why not.
    pub(super) fn serves(&self) -> Result<(), String> {
        if self.lifecycle.is(Stage::Starting) {
            return Err("this node is starting".to_owned());
        }
        if !self.lifecycle.is(Stage::Serving) {
            return Err(meridian_service::stopping().message.into_owned());
        }
        let running = self.running().map_err(|error| error.message.into_owned())?;
        node::check_serving(running.responder.node())
    }

    /// Checks that the node serves and that other nodes can count on its replicas. The error says why not.
    pub(super) fn ready(&self) -> Result<(), String> {
        self.serves()?;
        let running = self.running().map_err(|error| error.message.into_owned())?;
        running.catch_up.check()?;
        let node = running.responder.node();
        catch_up::check_inherited(node)?;
        catch_up::check_rebuilt(node)?;
        let map = node.routing().map();
        meridian_placement::check_follows(&map, &node::node_facts(node, &map))
    }
}

/// The `grpc.health.v1.Health` service.
#[derive(Clone)]
pub(crate) struct HealthService(pub(crate) Arc<Process>);

impl HealthService {
    /// The status of a gRPC service. The empty name means the whole node.
    fn status(&self, service: &str) -> ServingStatus {
        const SERVICES: [&str; 4] = [
            "",
            v1::kv_server::SERVICE_NAME,
            <v1::topology_server::TopologyServer<super::topology::TopologyService> as NamedService>::NAME,
            <super::admin::AdminService as NamedService>::NAME,
        ];
        match self.0.serves() {
            _ if !SERVICES.contains(&service) => ServingStatus::ServiceUnknown,
            Ok(()) => ServingStatus::Serving,
            Err(_) => ServingStatus::NotServing,
        }
    }
}

/// What `watch` returns.
type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

impl HealthService {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let service = request.into_inner().service;
        match self.status(&service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found(format!("there is no service \"{service}\""))),
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    /// Sends the status at once, and then each change of it. The protocol requires this for unknown services too.
    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<WatchStream>, Status> {
        let watched = (self.clone(), request.into_inner().service, None);
        let changes = stream::unfold(watched, |(health, service, sent)| async move {
            let stopping = health.0.lifecycle.reached(Stage::HandingOver);
            tokio::pin!(stopping);
            loop {
                let now = health.status(&service);
                if sent != Some(now) {
                    return Some((Ok(HealthCheckResponse { status: now.into() }), (health, service, Some(now))));
                }
                tokio::select! {
                    () = sleep(LOOK_EVERY) => {}
                    () = &mut stopping, if health.0.lifecycle.is(Stage::Serving) => {}
                }
            }
        });
        Ok(Response::new(Box::pin(changes)))
    }
}

impl health_server::Health for HealthService {
    type WatchStream = WatchStream;

    methods! { HealthService:
        check(HealthCheckRequest) -> HealthCheckResponse,
        watch(HealthCheckRequest) -> WatchStream,
    }
}
