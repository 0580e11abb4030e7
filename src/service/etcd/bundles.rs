//! The [collectors](crate::collector) of etcd's API: calls of all connections share a leadership check, a place in the queue of the
//! store, or a frame to its leader.

use super::{
    forwarding::{self, Answered, Call, StoreReply},
    relay::Inlet,
};
use crate::{
    collector::{Bundle, Collector, Joining},
    read_point::wait_for_level,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::{
    error::Error,
    key::{NodeId, PartitionId},
};
use meridian_client::consistency::ReadLevel;
use meridian_env as env;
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
        if !is_short {
            return Alone::send(node, store, to, call, deadline).answer().await;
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

/// A call to another node whose reply may be parked there. If the client leaves first, a task frees that reply.
struct Alone {
    node: Arc<Node>,
    to: NodeId,
    /// `None` once it is answered.
    sent: Option<BoxFuture<'static, Answered>>,
}

impl Alone {
    fn send(node: &Arc<Node>, store: &Arc<str>, to: NodeId, call: &Call, deadline: Instant) -> Self {
        let sender = Arc::clone(node);
        let store = Arc::clone(store);
        let parts = call.to_parts();
        let sent = Box::pin(async move { forwarding::send(&sender, &store, to, parts, deadline).await });
        Self { node: Arc::clone(node), to, sent: Some(sent) }
    }

    async fn answer(mut self) -> Answered {
        let answered = self.sent.as_mut().expect("it is answered once").await;
        self.sent = None;
        answered
    }
}

impl Drop for Alone {
    fn drop(&mut self) {
        let Some(sent) = self.sent.take() else { return };
        let node = Arc::clone(&self.node);
        let to = self.to;
        env::spawn(async move {
            if let Ok(Ok((reply, _))) = sent.await {
                drop(Inlet::of_parked(&node, to, &reply));
            }
        });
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
