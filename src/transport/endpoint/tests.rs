//! Tests of calls and services, over the network in memory.

use super::{
    super::memory::{MemoryNetwork, Shape},
    *,
};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const SOON: Duration = Duration::from_secs(1);

/// A service that spawns a task which never ends.
struct SpawnTask;
impl Service for SpawnTask {
    fn handle(&self, _from: NodeId, _body: Bytes, _reply: Reply) {
        env::spawn(std::future::pending::<()>());
    }
}

#[tokio::test]
async fn tasks_that_a_service_spawns_belong_to_the_scope_of_the_endpoint() {
    let scope = env::Scope::seeded(1);
    let network = MemoryNetwork::new(1);
    let endpoint = scope.enter(|| Endpoint::new(A, network.port(A)));
    endpoint.register(Kind::ClientRequest, Arc::new(SpawnTask));
    assert_eq!(scope.live_tasks(), 0);
    endpoint.deliver(B, Frame { kind: Kind::ClientRequest, reply: false, call: 0, body: Bytes::new() });
    assert_eq!(scope.live_tasks(), 1);
}

/// Answers with the same body, or never if the body is empty.
struct Echo;
impl Service for Echo {
    fn handle(&self, _from: NodeId, body: Bytes, reply: Reply) {
        if !body.is_empty() {
            reply.send(body);
        }
    }
}

/// Records the bodies that arrive, and answers with the same.
#[derive(Default)]
pub(crate) struct Recorder(pub(crate) Mutex<Vec<Bytes>>);
impl Service for Recorder {
    fn handle(&self, _from: NodeId, body: Bytes, reply: Reply) {
        self.0.lock().push(body.clone());
        reply.send(body);
    }
}

fn pair() -> (MemoryNetwork, Arc<Endpoint>, Arc<Endpoint>) {
    let network = MemoryNetwork::new(1);
    let [a, b] = [A, B].map(|node| {
        let endpoint = Endpoint::new(node, network.port(node));
        network.attach(node, endpoint.clone());
        endpoint.register(Kind::ClientRequest, Arc::new(Echo));
        endpoint
    });
    (network, a, b)
}

fn number(n: u64) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

#[tokio::test(start_paused = true)]
async fn a_node_can_call_another_and_itself() {
    let (_network, a, _b) = pair();
    for to in [A, B] {
        assert_eq!(a.call(to, Kind::ClientRequest, "x".into(), SOON).await, Ok("x".into()));
    }
    assert_eq!(a.calls_waiting(), 0);
    assert!(a.last_contact(B).is_some() && a.contacts().len() == 1);
}

#[tokio::test(start_paused = true)]
async fn a_call_is_forgotten_when_it_times_out_or_is_dropped() {
    let (_network, a, _b) = pair();
    let start = Instant::now();
    assert_eq!(a.call(B, Kind::ClientRequest, Bytes::new(), SOON).await, Err(CallError::Timeout));
    assert!(start.elapsed() >= SOON && start.elapsed() < 2 * SOON);
    assert_eq!(a.calls_waiting(), 0);
    let dropped = a.call(B, Kind::ClientRequest, Bytes::new(), SOON);
    assert_eq!(a.calls_waiting(), 1);
    drop(dropped);
    assert_eq!(a.calls_waiting(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_call_to_an_unreachable_node_fails_at_once() {
    let (network, a, _b) = pair();
    network.remove(B);
    assert_eq!(a.call(B, Kind::ClientRequest, "x".into(), SOON).await, Err(CallError::NotConnected));
    assert_eq!(a.calls_waiting(), 0);
    assert_eq!(a.cast(B, Kind::ClientRequest, "x".into()), Err(SendError::NotConnected));
}

#[tokio::test]
async fn calls_arrive_in_the_order_in_which_they_were_made() {
    let (_network, a, b) = pair();
    let recorder = Arc::new(Recorder::default());
    b.register(Kind::RaftAppend, recorder.clone());
    let mut calls: Vec<_> = (0..2_000).map(|n| a.call(B, Kind::RaftAppend, number(n), SOON)).collect();
    calls.reverse();
    for (call, n) in calls.into_iter().zip((0..2_000).rev()) {
        assert_eq!(call.await, Ok(number(n)));
    }
    assert_eq!(*recorder.0.lock(), (0..2_000).map(number).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn an_answer_from_another_node_or_for_another_kind_is_ignored() {
    let (_network, a, _b) = pair();
    let call = a.call(B, Kind::ClientRequest, Bytes::new(), SOON);
    let id = *a.outbound.calls.lock().waiting.keys().next().unwrap();
    let answer = |kind| Frame { kind, call: id, reply: true, body: "forged".into() };
    a.deliver(NodeId(3), answer(Kind::ClientRequest));
    a.deliver(B, answer(Kind::DriverCommand));
    assert_eq!(a.calls_waiting(), 1);
    a.deliver(B, answer(Kind::ClientRequest));
    assert_eq!(call.await, Ok("forged".into()));
}

#[tokio::test(start_paused = true)]
async fn the_number_of_waiting_calls_is_bounded() {
    let (_network, a, _b) = pair();
    let calls: Vec<_> = (0..CALLS_MAX).map(|_| a.call(A, Kind::ClientRequest, Bytes::new(), SOON)).collect();
    assert_eq!(a.call(A, Kind::ClientRequest, "x".into(), SOON).await, Err(CallError::QueueFull));
    drop(calls);
    assert_eq!(a.call(A, Kind::ClientRequest, "x".into(), SOON).await, Ok("x".into()));
}

#[tokio::test(start_paused = true)]
async fn closing_an_endpoint_ends_calls_and_drops_services() {
    let (_network, a, _b) = pair();
    let recorder = Arc::new(Recorder::default());
    a.register(Kind::DriverCommand, recorder.clone());
    let call = a.call(B, Kind::ClientRequest, Bytes::new(), SOON);
    a.close();
    assert_eq!(call.await, Err(CallError::Stopped));
    assert_eq!(Arc::strong_count(&recorder), 1);
}

#[test]
fn call_ids_begin_at_a_random_number() {
    let first = |seed| {
        let network = MemoryNetwork::new(1);
        env::Scope::seeded(seed).enter(|| Endpoint::new(A, network.port(A)).outbound.calls.lock().next)
    };
    assert_ne!(first(1), first(2));
    assert_eq!(first(1), first(1));
}

#[tokio::test(start_paused = true)]
async fn only_short_changes_of_the_map_and_their_commands_overtake_rows_on_a_full_link() {
    let (network, a, b) = pair();
    network.shape(A, B, Shape { bytes_per_s: 1 << 20, ..Shape::default() });
    for kind in [Kind::MapChange, Kind::DriverCommand] {
        b.register(kind, Arc::new(Echo));
    }

    // These rows need four seconds.
    let rows = Bytes::from(vec![0; 4 << 20]);
    a.cast(B, Kind::RaftAppend, rows).unwrap();

    let whole_map = Bytes::from(vec![0; 20 << 10]);
    for kind in [Kind::MapChange, Kind::DriverCommand] {
        assert_eq!(a.call_while_moving(B, kind, number(1), SOON).await, Ok(number(1)));
        assert_eq!(a.call(B, kind, number(2), SOON).await, Ok(number(2)));
        assert_eq!(a.call(B, kind, whole_map.clone(), SOON).await, Err(CallError::Timeout));
    }
}
