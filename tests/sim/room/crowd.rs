//! Clients of plain gRPC that need more memory for requests and answers than the servers have.

use super::{WITHIN, any_node, create_keyspace, within};
use crate::{
    client::DEADLINE,
    plan::Plan,
    verdict::{Failure, Failures},
    world::World,
};
use bytes::Bytes;
use futures_util::TryFutureExt as _;
use h2::{SendStream, client::ResponseFuture};
use meridian_base::key::NodeId;
use meridian_env::{net, spawn};
use meridian_node::Budgets;
use meridian_placement::Standing;
use meridian_proto::{
    frame::{PREFIX_BYTES, framed},
    v1,
};
use prost::Message as _;
use std::{collections::VecDeque, error::Error, time::Duration};
use tokio::time::{Instant, sleep, timeout};
use tonic::codegen::http::Request;

const KEYSPACE: &str = "crowd";
const ROW_BYTES: usize = 70 << 10;
/// One request fits, and two answers use it up.
const BUDGET_BYTES: u64 = 128 << 10;
/// Less than a row, so that an unread answer stays at its node.
const WINDOW_BYTES: u32 = 32 << 10;
const STOPPED_MAX: usize = 4;

type CallResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The calls that will send and read nothing more.
pub(super) type Stopped = VecDeque<Call>;

pub(super) const fn is_in(plan: &Plan) -> bool {
    plan.room.crowd && plan.servers && plan.room.disks.is_none()
}

pub(crate) fn budgets(plan: &Plan) -> Budgets {
    Budgets { buffer_bytes_max: if is_in(plan) { BUDGET_BYTES } else { u64::MAX }, ..Budgets::default() }
}

/// A get, or the first half of a put, on a connection of its own.
pub(super) struct Call {
    node: u64,
    body: SendStream<Bytes>,
    unsent: Bytes,
    answer: ResponseFuture,
}

impl Call {
    async fn begin(world: &World, node: u64, is_put: bool) -> CallResult<Self> {
        let socket = timeout(DEADLINE, net::Stream::connect(world.addresses().of(node))).await??;
        let (mut calls, connection) =
            h2::client::Builder::new().initial_window_size(WINDOW_BYTES).handshake(socket).await?;
        spawn(connection);

        let keyspace = KEYSPACE.into();
        let (method, mut unsent) = if is_put {
            let value = vec![world.draw(256) as u8; ROW_BYTES].into();
            ("Put", framed(&v1::PutRequest { keyspace, key: "k".into(), value, ..Default::default() }))
        } else {
            ("Get", framed(&v1::GetRequest { keyspace, key: "k".into(), options: None }))
        };

        let head =
            Request::post(format!("http://node/meridian.v1.Kv/{method}")).header("content-type", "application/grpc");
        let (answer, mut body) = calls.send_request(head.body(())?, false)?;
        body.send_data(unsent.split_to(unsent.len().min(ROW_BYTES / 2)), !is_put)?;
        Ok(Self { node, body, unsent, answer })
    }

    /// Sends the rest, and reads the answer. Panics if a row is not whole.
    async fn finish(mut self, pause: Duration) -> CallResult<()> {
        sleep(pause).await;
        let is_put = !self.unsent.is_empty();
        if is_put {
            self.body.send_data(self.unsent, true)?;
        }

        let (head, mut body) = timeout(DEADLINE, self.answer).await??.into_parts();
        let mut answer = Vec::new();
        while let Some(piece) = timeout(DEADLINE, body.data()).await?.transpose()? {
            body.flow_control().release_capacity(piece.len())?;
            answer.extend_from_slice(&piece);
        }
        if body.trailers().await?.is_none() {
            return Err(format!("node {} says {:?}", self.node, head.headers.get("grpc-message")).into());
        }

        if !is_put && let Some(row) = v1::GetReply::decode(&answer[PREFIX_BYTES..]).unwrap().row {
            assert!(row.value == vec![row.value[0]; ROW_BYTES], "a large row is not whole");
        }
        Ok(())
    }
}

/// Calls one node after the other while the faults last.
pub(super) async fn gather(world: World, chaos_ms: u64) -> Stopped {
    let until = Instant::now() + Duration::from_millis(chaos_ms);
    create_keyspace(&world, KEYSPACE).await;

    let mut stopped = Stopped::new();
    let mut target = None;
    while Instant::now() < until {
        sleep(Duration::from_millis(50 + world.draw(400))).await;
        target = target.filter(|n| world.life(*n).is_some() && world.draw(12) > 0).or_else(|| any_node(&world));
        let Some(n) = target else { continue };

        if world.node(n).request_budget().is_exhausted() {
            world.count("crowd/requests-wait");
        }
        if !world.node(n).response_budget().has_room() {
            world.count("crowd/answers-wait");
        }

        let Ok(call) = Call::begin(&world, n, world.draw(2) == 0).await else { continue };
        if world.draw(4) == 0 {
            stopped.push_front(call);
            stopped.truncate(STOPPED_MAX);
        } else {
            spawn(call.finish(Duration::from_millis(world.draw(800))));
        }
    }
    stopped
}

/// The nodes of the stopped clients serve large rows again, although these clients stay.
pub(super) async fn check(world: &World, stopped: Stopped, failures: &Failures) {
    for node in stopped.iter().map(|call| call.node) {
        let put_and_get = || async {
            let is_member =
                |n: &u64| world.map().and_then(|map| map.standing_of(NodeId(*n))).is_some_and(Standing::is_present);
            let running = Some(node).filter(|n| world.life(*n).is_some() && is_member(n));
            let node = running.or_else(|| any_node(world)).ok_or("no node runs")?;
            for is_put in [true, false] {
                Call::begin(world, node, is_put).await?.finish(Duration::ZERO).await?;
            }
            CallResult::Ok(())
        };

        match within(WITHIN, || put_and_get().map_err(|error| error.to_string())).await {
            Ok(()) => world.count("crowd/judged"),
            Err(why) => failures.add(Failure::liveness("large rows pass beside stopped clients", &why)),
        }
    }
}
