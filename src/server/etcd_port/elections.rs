//! Passes the calls of `Lock` and `Election` to [`elections`], with the rights of their sender.

use super::calls::Admitted;
use crate::process::lifecycle::Stage;
use bytes::Bytes;
use futures_util::{future::BoxFuture, stream::BoxStream};
use meridian_etcd::{Fault, Method, pb};
use meridian_service::etcd::{
    Etcd,
    elections::{self, Caller, Events},
};
use std::sync::Arc;
use tokio::time::Instant;

impl Caller for Admitted {
    fn etcd(&self) -> Arc<Etcd> {
        Arc::clone(&self.etcd)
    }

    fn requires_leader(&self) -> bool {
        self.requires_leader
    }

    fn send(&self, method: Method, message: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>> {
        Box::pin(self.ask_store(method, message, Instant::now()))
    }

    fn open(
        self: Arc<Self>,
        requests: BoxStream<'static, Result<pb::WatchRequest, Fault>>,
    ) -> BoxFuture<'static, Result<Events, Fault>> {
        Box::pin(self.watch(requests))
    }
}

/// Answers all methods but `Observe`.
pub(super) async fn answer(call: &Admitted, message: Bytes) -> Result<Bytes, Fault> {
    if !matches!(call.method, Method::Lock | Method::Campaign) {
        return elections::answer(Arc::new(call.clone()), call.method, message).await;
    }
    // The node must learn whether it has created the key, even if the client has a short timeout.
    let waiting = elections::answer(Arc::new(call.with_full_patience()), call.method, message);
    tokio::select! {
        biased;
        won = waiting => won,
        () = call.process.lifecycle.reached(Stage::Closing) => Err(Fault::STOPPED),
    }
}

/// Answers `Observe`.
pub(super) fn observe(
    call: Arc<Admitted>,
    asked: &pb::LeaderRequest,
) -> BoxStream<'static, Result<pb::LeaderResponse, Fault>> {
    elections::observe(call, asked)
}
