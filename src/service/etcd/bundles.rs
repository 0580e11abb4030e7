//! The [collectors](crate::collector) of etcd's API: calls of all connections share a leadership check, a place in the queue of the
//! store, or a frame to its leader.

use super::forwarding::{self, Answered, Call, StoreReply};
use crate::{
    collector::{Bundle, Collector, Joining},
    read_point::wait_for_level,
};
use bytes::Bytes;
use meridian_base::{
    error::Error,
    feature::Level,
    key::{NodeId, PartitionId},
};
use meridian_client::consistency::ReadLevel;
use meridian_etcd::{Action, Request};
use meridian_kv as kv;
use meridian_node::{CommittedWrite, Node, Partition};
use std::sync::Arc;
use tokio::time::Instant;

/// The open bundles of one store on one node.
#[derive(Default)]
pub(super) struct Bundles {
    reads: Arc<Collector<PartitionId, (), ()>>,
    writes: Arc<Collector<PartitionId, kv::Write, CommittedWrite>>,
    passed_on: Arc<Collector<NodeId, (u8, Bytes), StoreReply>>,
}

impl Bundles {
    /// Waits until the replica may answer a linearizable read.
    pub(super) async fn wait_until_fresh(
        &self,
        node: &Arc<Node>,
        store: &Arc<Partition>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let joining = Joining { request: (), bytes: 0, deadline, is_write: false };
        let answer = self.reads.join(
            store.id,
            joining,
            |(), ()| true,
            || {
                let (node, store) = (Arc::clone(node), Arc::clone(store));
                async move |Bundle { requests, mut callers, deadline, .. }| match wait_for_level(
                    &node,
                    &store,
                    ReadLevel::Linearizable,
                    deadline,
                )
                .await
                {
                    Ok(_) => requests.iter().for_each(|()| callers.answer(Ok(()))),
                    Err(error) => callers.fail(&error),
                }
            },
        );
        answer.wait().await
    }

    /// Puts a write into the log, and waits until it is applied.
    pub(super) async fn write(
        &self,
        store: &Arc<Partition>,
        write: kv::Write,
        deadline: Instant,
    ) -> Result<CommittedWrite, Error> {
        let joining = Joining { request: write, bytes: 0, deadline, is_write: true };
        let answer = self.writes.join(
            store.id,
            joining,
            |_, _| true,
            || {
                let store = Arc::clone(store);
                async move |bundle| write_all(&store, bundle).await
            },
        );
        answer.wait().await
    }

    /// Has another node execute a call. Only puts with short answers share a frame.
    pub(super) async fn send(
        &self,
        node: &Arc<Node>,
        store: &Arc<str>,
        to: NodeId,
        call: &Call,
        deadline: Instant,
    ) -> Answered {
        let is_short = matches!(&call.request, Request::Write(Action::Put(put)) if !put.prev_kv && put.lease == 0);
        if !is_short || !node.feature_level().is_at_least(Level::FOURTH) {
            return Box::pin(call.send(node, store, to, deadline)).await;
        }
        let request = call.to_parts();
        let joining = Joining { bytes: request.1.len(), request, deadline, is_write: true };
        let answer = self.passed_on.join(
            to,
            joining,
            |_, _| true,
            || {
                let (node, store) = (Arc::clone(node), Arc::clone(store));
                async move |Bundle { requests, mut callers, deadline, .. }| match forwarding::send_all(
                    &node, &store, to, &requests, deadline,
                )
                .await
                {
                    Ok(answers) => answers.into_iter().for_each(|answer| callers.answer(answer)),
                    Err(error) => callers.fail(&error),
                }
            },
        );
        answer.wait().await
    }
}

async fn write_all(
    store: &Partition,
    Bundle { mut requests, mut callers, deadline, .. }: Bundle<kv::Write, CommittedWrite>,
) {
    let (mut permit, mut admitted) = (store.write_permit(deadline), Vec::with_capacity(requests.len()));
    requests.retain(|write| {
        admitted.push(permit.admit(write, 0));
        admitted.last().is_some_and(Result::is_ok)
    });
    let mut written = store.write_all(requests, permit).await.into_iter();
    for admitted in admitted {
        callers.answer(admitted.and_then(|()| written.next().expect("one result for each write")));
    }
}
