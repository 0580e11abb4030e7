//! Where the clients of a workload send their requests. The simulation and the drill implement [`Gateway`] differently.
//!
//! Invariant: the error of a failed write has the outcome `NotApplied` only if the write was certainly not applied. The
//! checkers rely on this.

use futures_util::future::BoxFuture;
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_client::{Client, channel::Connector, pipeline::Pipeline};
use meridian_proto::{
    batch,
    op::{self, Answer},
    v1,
};
use tokio::time::Instant;

/// The answer to [`Gateway::lease`].
pub type LeaseAnswer<'a> = Option<BoxFuture<'a, Result<v1::LeaseReply, Error>>>;

/// Accepts requests for a cluster: the client library, one node, or a node of the simulation.
pub trait Gateway: Send + Sync + 'static {
    /// The name of the node that gets the requests. None if the gateway chooses a node for each request.
    fn node(&self) -> Option<String>;

    /// Sends a request without a route, and waits for the reply until `deadline`.
    ///
    /// If a write fails, [`Error::outcome`] says whether it may have been applied.
    fn execute(&self, request: op::Request, deadline: Instant) -> BoxFuture<'_, Result<Answer, Error>>;

    /// Grants or renews a lease. `None` if the gateway cannot do that.
    fn lease(&self, request: v1::LeaseRequest, deadline: Instant) -> LeaseAnswer<'_>;
}

/// The client library. It finds the leader of each partition and retries failed requests.
#[derive(Debug)]
pub struct Library(pub Client);

impl Gateway for Library {
    fn node(&self) -> Option<String> {
        None
    }

    fn execute(&self, request: op::Request, deadline: Instant) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(async move { self.0.route(&mut request.op.ok_or_else(op::unknown)?, deadline).await })
    }

    fn lease(&self, request: v1::LeaseRequest, deadline: Instant) -> LeaseAnswer<'_> {
        Some(Box::pin(async move { Ok(self.0.lease_call(request, deadline).await?) }))
    }
}

/// Sends every request to the same node, which forwards it to another node where needed.
#[derive(Debug)]
pub struct SingleNode {
    name: String,
    pipeline: Pipeline,
}

impl SingleNode {
    /// Connects to the node at `address` (`host:port`) with the first request. `name` is its name in histories.
    ///
    /// # Errors
    /// When the address is malformed.
    pub fn new(name: impl Into<String>, connector: &Connector, address: &str) -> Result<Self, Error> {
        Ok(Self { name: name.into(), pipeline: Pipeline::with(connector, address)? })
    }
}

impl Gateway for SingleNode {
    fn node(&self) -> Option<String> {
        Some(self.name.clone())
    }

    fn execute(&self, request: op::Request, deadline: Instant) -> BoxFuture<'_, Result<Answer, Error>> {
        let body = batch::request_body(request.route.as_ref(), request.op.as_ref());
        Box::pin(async move {
            match self.pipeline.send(body, deadline).await?.result {
                Some(Answer::Error(error)) => Err(error.into()),
                Some(result) => Ok(result),
                None => Err(Error::new(ErrorKind::Internal, format!("{} answered nothing", self.name))
                    .outcome(Outcome::Unknown)),
            }
        })
    }

    /// Leases are granted by calls of their own, not through the pipeline.
    fn lease(&self, _: v1::LeaseRequest, _: Instant) -> LeaseAnswer<'_> {
        None
    }
}
