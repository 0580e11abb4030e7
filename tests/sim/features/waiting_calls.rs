//! Calls of etcd's `Lock` and `Campaign` that wait while the feature level rises.
//!
//! A standby calls before the upgrade, and again with the same lease after it. One of the two calls is stuck, as at a node that is
//! disconnected, and is cancelled later. If the other one has won, its key must stay.

use super::{
    Context,
    context::{POLL, pause},
    etcd_calls::{Anybody, Store},
};
use crate::{client::DEADLINE, world::World};
use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use meridian_base::feature::Level;
use meridian_env::spawn;
use meridian_etcd::{Fault, Method, pb};
use meridian_service::etcd::{
    Etcd,
    elections::{self, Caller, Events},
};
use prost::Message as _;
use rand::{RngExt as _, rngs::StdRng};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{sleep, timeout},
};

pub(crate) const STORE: &str = "_etcd.waits";
/// The level at which the cluster begins. It has named stores, but locks have no tickets.
pub(crate) const LEVEL_BEFORE: Level = Level::FOURTH;
pub(super) const CLIENTS: u64 = 4;
/// Only a wrong clock ends such a lease during a run.
const TTL_S: i64 = 3_600;
/// Most attempts to revoke the holder's lease.
const REVOKES_MAX: usize = 10;

/// A sender whose watches get no events. So its call does not learn that it could win.
struct Stuck(Anybody);

impl Caller for Stuck {
    fn etcd(&self) -> Arc<Etcd> {
        self.0.etcd()
    }

    fn requires_leader(&self) -> bool {
        false
    }

    fn send(&self, method: Method, message: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>> {
        self.0.send(method, message)
    }

    fn open(
        self: Arc<Self>,
        _requests: BoxStream<'static, Result<pb::WatchRequest, Fault>>,
    ) -> BoxFuture<'static, Result<Events, Fault>> {
        Box::pin(async { Ok(stream::pending().boxed()) })
    }
}

/// A call that runs on a node. Dropping it cancels the call.
pub(crate) struct Call {
    _cancel: oneshot::Sender<()>,
    has_won: JoinHandle<bool>,
}

impl Call {
    /// `None`: the node is down.
    pub(crate) fn begin(world: &World, n: u64, method: Method, asked: &pb::CampaignRequest) -> Option<Self> {
        Self::of(world, n, method, asked, |sender| Arc::new(sender))
    }

    fn of(
        world: &World,
        n: u64,
        method: Method,
        asked: &pb::CampaignRequest,
        wrap: impl FnOnce(Anybody) -> Arc<dyn Caller>,
    ) -> Option<Self> {
        let life = world.life(n)?;
        let caller = wrap(Anybody(life.responder.etcd().store(STORE)));
        let calling = elections::answer(caller, method, asked.encode_to_vec().into());
        let (cancel, cancelled) = oneshot::channel();
        let waiting = async move {
            tokio::select! {
                biased;
                answered = calling => answered.is_ok(),
                _dropped = cancelled => false,
            }
        };
        Some(Self { _cancel: cancel, has_won: life.scope.enter(|| spawn(waiting)) })
    }

    /// Whether the call wins within this time. Otherwise it is cancelled.
    pub(crate) async fn wins_within(mut self, patience: Duration) -> bool {
        matches!(timeout(patience, &mut self.has_won).await, Ok(Ok(true)))
    }
}

struct Standby<'a> {
    store: Store<'a>,
    method: Method,
    rng: StdRng,
}

/// Waits for a lock of its own through the upgrade. Every second client campaigns instead.
pub(super) async fn stand_by(context: Arc<Context>, number: u64) {
    let method = if number.is_multiple_of(2) { Method::Lock } else { Method::Campaign };
    let rng = context.stream(&format!("waiting call {number}"));
    let mut standby = Standby { store: Store { context: &context, name: STORE }, method, rng };
    let mut attempt = 0;
    while context.goes_on() && !context.has_level(Level::FIFTH) {
        attempt += 1;
        if standby.take_over(format!("job{number}-{attempt}").into()).await.is_none() {
            pause(&mut standby.rng, 50..300).await;
        }
    }
}

impl Standby<'_> {
    async fn candidate(&mut self, name: &Bytes) -> Option<pb::CampaignRequest> {
        let grant = pb::LeaseGrantRequest { ttl: TTL_S, id: 0 };
        let lease = self.store.ask::<pb::LeaseResponse>(&mut self.rng, Method::LeaseGrant, &grant).await?.id;
        Some(pb::CampaignRequest { name: name.clone(), lease, value: "leader".into() })
    }

    fn call(&mut self, asked: &pb::CampaignRequest, is_stuck: bool) -> Option<Call> {
        let world = &self.store.context.world;
        let n = self.store.context.any_node(&mut self.rng)?;
        match is_stuck {
            true => Call::of(world, n, self.method, asked, |sender| Arc::new(Stuck(sender))),
            false => Call::begin(world, n, self.method, asked),
        }
    }

    /// `None`: a fault has prevented a step.
    async fn take_over(&mut self, name: Bytes) -> Option<()> {
        let context = self.store.context;
        let holder = self.candidate(&name).await?;
        let own = self.candidate(&name).await?;
        self.call(&holder, false)?.wins_within(DEADLINE).await.then_some(())?;
        let is_first_stuck = self.rng.random_bool(0.5);
        let first = self.call(&own, is_first_stuck)?;
        let has_waited = !context.has_level(Level::FIFTH);
        while !context.has_level(Level::FIFTH) {
            context.goes_on().then_some(())?;
            sleep(POLL).await;
        }

        // Some nodes may not know the level yet.
        pause(&mut self.rng, 0..1_000).await;
        let second = self.call(&own, !is_first_stuck)?;
        let (stuck, living) = if is_first_stuck { (first, second) } else { (second, first) };
        // Now and then, the removal of the stuck call races with the other call.
        let stuck = self.rng.random_bool(0.8).then_some(stuck);
        pause(&mut self.rng, 0..1_000).await;
        self.release(holder.lease).await?;
        living.wins_within(2 * DEADLINE).await.then_some(())?;
        drop(stuck);
        pause(&mut self.rng, 500..2_000).await;
        self.store.check_held(&mut self.rng, &name, own.lease).await;
        if has_waited {
            context.world.count("waiting-calls/won");
        }
        Some(())
    }

    async fn release(&mut self, lease: i64) -> Option<()> {
        for _ in 0..REVOKES_MAX {
            if self.store.revoke(&mut self.rng, lease).await {
                return Some(());
            }
            pause(&mut self.rng, 50..300).await;
        }
        None
    }
}
