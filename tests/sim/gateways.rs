//! How simulated clients reach the cluster: through one node, or with the router of the client library.
//!
//! In a world with servers, these are a real pipeline and the real Rust client. Their connections are pipes in memory, which no
//! fault between nodes breaks. In other worlds, requests go straight to the nodes' responders, which takes less time.

use crate::world::{PATIENCE, World};
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind, Hint, Outcome},
    key::{NodeId, PartitionId},
};
use meridian_client::{
    Caller, Client, Question, Router, Routing,
    channel::Connector,
    consistency::ReadLevel,
    router::{Awaited, Outgoing},
};
use meridian_env::spawn;
use meridian_proof::gateway::{Gateway, LeaseAnswer, Library, SingleNode};
use meridian_proto::{
    batch::Replies,
    op::{self, Answer},
    plain, v1,
};
use meridian_service::{executor::Terms, is_short_read, responder::Responder};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// Longest delay of a message between a client and a node.
const WAY_MAX_US: u64 = 2_000;

/// Waits as long as a message between a client and a node takes.
async fn way(world: &World) {
    sleep(Duration::from_micros(50 + world.draw(WAY_MAX_US))).await;
}

/// Sends a request to one node, with the delay of the link. If the node is down, the request is refused. If it crashes
/// or is paused, there is no answer.
async fn execute(world: &World, n: u64, request: op::Request, deadline: Instant) -> Result<op::Reply, Error> {
    way(world).await;
    let Some(life) = world.life(n) else {
        return Err(Error::new(ErrorKind::Unreachable, format!("node {n} is down")).outcome(Outcome::NotApplied));
    };
    let responder = life.responder;
    let asked = life.scope.enter(|| spawn(reply(responder, request)));
    match timeout_at(deadline, asked).await {
        Ok(Ok(reply)) => {
            way(world).await;
            Ok(reply)
        }
        Ok(Err(ended)) if ended.is_panic() => std::panic::resume_unwind(ended.into_panic()),
        Ok(Err(_aborted)) => {
            Err(Error::new(ErrorKind::Unreachable, format!("node {n} crashed")).outcome(Outcome::Unknown))
        }
        Err(_elapsed) => {
            Err(Error::new(ErrorKind::DeadlineExceeded, format!("node {n} did not answer")).outcome(Outcome::Unknown))
        }
    }
}

/// Answers as a pipeline does: a short read at once if it can, or after a leadership check that others could share.
async fn reply(responder: Responder, request: op::Request) -> op::Reply {
    if !is_short_read(&request) {
        return responder.reply(request).await;
    }
    let partition = PartitionId(request.route.unwrap().partition);
    let level = ReadLevel::of(request.op.as_ref().unwrap().options());
    let mut requests = vec![request];
    let began = Instant::now();
    let deadline = responder.deadline_of(&requests, began);
    let check = match level {
        Ok(ReadLevel::Linearizable) => responder.check_leadership(partition, deadline).await,
        _ => None,
    };
    let mut message = Vec::new();
    if responder.read_at_once(&requests, began, check.as_ref(), &mut message) == 1 {
        let part = Replies::of_pieces(vec![message.into()]).parts().next().unwrap();
        return plain::read_reply(part.unwrap()).unwrap();
    }
    let mut answered = None;
    responder
        .reply_together(&mut requests, began..deadline, Terms { check: check.as_ref(), budget: None }, |reply| {
            answered = Some(reply)
        })
        .await;
    answered.unwrap()
}

fn result_of(reply: op::Reply) -> Result<Answer, Error> {
    match reply.result {
        Some(Answer::Error(error)) => Err(error.into()),
        Some(result) => Ok(result),
        None => Err(Error::new(ErrorKind::Internal, "an empty answer").outcome(Outcome::Unknown)),
    }
}

/// One real pipeline to each address, which all clients share.
#[derive(Default)]
pub(crate) struct Pipelines(Mutex<BTreeMap<String, Arc<SingleNode>>>);

impl Pipelines {
    fn to(&self, address: &str) -> Arc<SingleNode> {
        let open = || Arc::new(SingleNode::new(address, &Connector::default(), address).unwrap());
        Arc::clone(self.0.lock().entry(address.to_owned()).or_insert_with(open))
    }
}

/// Sends all requests to one node.
pub(crate) struct NodeGateway {
    world: World,
    n: u64,
}

impl Gateway for NodeGateway {
    fn node(&self) -> Option<String> {
        Some(NodeId(self.n).to_string())
    }

    fn execute(&self, mut request: op::Request, deadline: Instant) -> BoxFuture<'_, Result<Answer, Error>> {
        if self.world.settings().servers {
            let pipeline = self.world.pipelines().to(&self.world.addresses().of(self.n));
            return Box::pin(async move { pipeline.execute(request, deadline).await });
        }

        request.deadline_ms = (deadline.saturating_duration_since(Instant::now()).as_millis() as u32).max(1);
        Box::pin(async move { result_of(execute(&self.world, self.n, request, deadline).await?) })
    }

    fn lease(&self, request: v1::LeaseRequest, deadline: Instant) -> LeaseAnswer<'_> {
        Some(Box::pin(async move {
            let unknown = |what: &str| Error::new(ErrorKind::Unreachable, what.to_owned()).outcome(Outcome::Unknown);
            way(&self.world).await;
            let Some(life) = self.world.life(self.n) else {
                return Err(Error::new(ErrorKind::Unreachable, "the node is down").outcome(Outcome::NotApplied));
            };
            let responder = life.responder;
            let asked = life.scope.enter(|| spawn(async move { responder.lease("sim", request, deadline).await }));
            match timeout_at(deadline, asked).await {
                Ok(Ok(answer)) => {
                    way(&self.world).await;
                    answer
                }
                Ok(Err(ended)) if ended.is_panic() => std::panic::resume_unwind(ended.into_panic()),
                Ok(Err(_aborted)) => Err(unknown("the node crashed")),
                Err(_elapsed) => Err(unknown("the node did not answer")),
            }
        }))
    }
}

/// The router of the client library, over simulated links. It has its own copy of the map.
pub(crate) struct RouterGateway(Router<Links>);

impl Gateway for RouterGateway {
    fn node(&self) -> Option<String> {
        None
    }

    fn execute(&self, request: op::Request, deadline: Instant) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(async move { self.0.execute_op(&mut request.op.ok_or_else(op::unknown)?, deadline).await })
    }

    /// The router sends only what goes through the pipeline.
    fn lease(&self, _: v1::LeaseRequest, _: Instant) -> LeaseAnswer<'_> {
        None
    }
}

/// How such a router reaches the nodes.
pub(crate) struct Links {
    world: World,
    routing: Routing,
}

impl Links {
    /// Copies the map and the known leaders from a random node.
    pub(crate) async fn learn(&self) {
        way(&self.world).await;
        let running = self.world.awake();
        if running.is_empty() {
            return;
        }
        let node = self.world.node(running[self.world.draw(running.len() as u64) as usize]);
        self.routing.set_map(node.routing().map());
        for (partition, leader) in node.routing().leaders() {
            let hint = Hint { partition, leader: Some(leader.node), term: leader.term, map_version: 0 };
            self.routing.learn(&hint);
        }
    }
}

impl Caller for Links {
    async fn call(&self, to: NodeId, question: Question<'_>, deadline: Instant) -> Result<v1::Reply, Error> {
        question.send_by(self, to, deadline).await
    }

    async fn send(&self, to: NodeId, request: Outgoing<'_>, deadline: Instant) -> Result<op::Reply, Error> {
        execute(&self.world, to.0, request.to_request(deadline), deadline).await
    }

    fn send_bundle(
        &self,
        to: NodeId,
        route: v1::Route,
        writes: &[op::Op],
        deadline: Instant,
    ) -> Option<Vec<Awaited<'_>>> {
        let send = |op| -> Awaited<'_> {
            let request = Outgoing { route: Some(route), op }.to_request(deadline);
            let world = self.world.clone();
            let sent = spawn(async move { execute(&world, to.0, request, deadline).await });
            Box::pin(async { sent.await.unwrap_or_else(|ended| std::panic::resume_unwind(ended.into_panic())) })
        };
        Some(writes.iter().map(send).collect())
    }

    fn needs_pings(&self) -> bool {
        true
    }

    fn routing(&self) -> &Routing {
        &self.routing
    }

    async fn refresh(&self, than: u64) {
        while self.routing.map().version() <= than {
            self.learn().await;
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Takes the newest map of all nodes, where the real client makes a survey.
    fn confirm_map(&self, _: Instant) -> BoxFuture<'_, Result<(), Error>> {
        let newest = self.world.map().ok_or_else(|| Error::new(ErrorKind::Unreachable, "no node runs"));
        Box::pin(async move {
            self.routing.set_map(newest?);
            Ok(())
        })
    }

    fn prefer(&self) -> Option<NodeId> {
        None
    }
}

/// Links with the map of some node.
pub(crate) async fn links(world: &World) -> Links {
    let links = Links { world: world.clone(), routing: Routing::new() };
    links.learn().await;
    links
}

/// A router of the client library over such links.
pub(crate) async fn router(world: &World) -> Router<Links> {
    Router::new(links(world).await)
}

/// A real client with the addresses of these nodes. It takes its map from the first one that answers.
pub(crate) async fn connect(world: &World, nodes: &[u64]) -> Client {
    let addresses = nodes.iter().map(|n| world.addresses().of(*n));
    Client::builder(addresses).connect_deadline(PATIENCE).connect().await.unwrap()
}

/// One gateway for each of these nodes, and some routers.
pub(crate) async fn gateways(world: &World, nodes: &[u64], routers: u32) -> Vec<Arc<dyn Gateway>> {
    let mut gateways: Vec<Arc<dyn Gateway>> = Vec::new();
    for n in nodes {
        gateways.push(Arc::new(NodeGateway { world: world.clone(), n: *n }));
    }
    for _ in 0..routers {
        if world.settings().servers {
            let mut first_nodes = nodes.to_vec();
            first_nodes.rotate_left(world.draw(nodes.len() as u64) as usize);
            gateways.push(Arc::new(Library(connect(world, &first_nodes).await)));
        } else {
            gateways.push(Arc::new(RouterGateway(router(world).await)));
        }
    }
    gateways
}
