//! Tests of the network in memory: order, losses, delays and the other faults.

use super::*;
use bytes::Bytes;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const MS: Duration = Duration::from_millis(1);

/// Records the frames that arrive, and when.
struct Recorder(Mutex<Vec<(NodeId, u64, Instant)>>);
impl Inbox for Recorder {
    fn deliver(&self, from: NodeId, frame: Frame) {
        self.0.lock().push((from, frame.call, Instant::now()));
    }
}
impl Recorder {
    fn numbers(&self, from: NodeId) -> Vec<u64> {
        self.0.lock().iter().filter(|(node, ..)| *node == from).map(|(_, n, _)| *n).collect()
    }
}

fn network(seed: u64) -> (MemoryNetwork, [Arc<dyn Transport>; 3], [Arc<Recorder>; 3]) {
    let network = MemoryNetwork::new(seed);
    let recorders = [A, B, C].map(|node| {
        let recorder = Arc::new(Recorder(Mutex::default()));
        network.attach(node, recorder.clone());
        recorder
    });
    let ports = [A, B, C].map(|node| network.port(node));
    (network, ports, recorders)
}

fn frame(n: u64) -> Frame {
    Frame { kind: Kind::Ping, call: n, reply: false, body: Bytes::new() }
}

/// Long enough, in virtual time, for every delay used here.
async fn settle() {
    tokio::time::sleep(1_000 * MS).await;
}

#[tokio::test(start_paused = true)]
async fn a_blocked_link_loses_frames_in_one_direction_until_healed() {
    let (network, [a, b, _], [at_a, at_b, _]) = network(1);
    network.block(A, B);
    a.send(B, LaneId::Normal, frame(1)).unwrap();
    b.send(A, LaneId::Normal, frame(2)).unwrap();
    settle().await;
    assert_eq!((at_b.numbers(A), at_a.numbers(B)), (vec![], vec![2]));
    network.heal(A, B);
    a.send(B, LaneId::Normal, frame(3)).unwrap();
    settle().await;
    assert_eq!(at_b.numbers(A), [3]);
}

#[tokio::test(start_paused = true)]
async fn blocking_a_link_loses_frames_that_are_on_their_way() {
    let (network, [a, ..], [_, at_b, _]) = network(1);
    network.shape(A, B, Shape::delay(10 * MS));
    a.send(B, LaneId::Normal, frame(1)).unwrap();
    network.block(A, B);
    settle().await;
    assert_eq!(at_b.numbers(A), Vec::<u64>::new());
}

#[tokio::test(start_paused = true)]
async fn a_delay_applies_to_its_link_only() {
    let (network, [a, _, c], [_, at_b, _]) = network(1);
    network.shape(A, B, Shape::delay(50 * MS));
    let start = Instant::now();
    a.send(B, LaneId::Normal, frame(1)).unwrap();
    c.send(B, LaneId::Normal, frame(2)).unwrap();
    settle().await;
    let arrived = at_b.0.lock().clone();
    assert_eq!(arrived.iter().map(|(from, n, _)| (*from, *n)).collect::<Vec<_>>(), [(C, 2), (A, 1)]);
    assert_eq!(arrived[1].2 - start, 50 * MS);
    assert_eq!(arrived[0].2, start);
}

#[tokio::test(start_paused = true)]
async fn random_delays_never_reorder_a_link() {
    let (network, [a, ..], [_, at_b, _]) = network(5);
    network.shape_all(Shape { delay_min: MS, delay_max: 90 * MS, ..Shape::default() });
    for n in 0..500 {
        a.send(B, LaneId::Normal, frame(n)).unwrap();
        if n == 250 {
            network.shape_all(Shape::default());
        }
    }
    settle().await;
    assert_eq!(at_b.numbers(A), (0..500).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn losses_follow_from_the_seed() {
    let run = async |seed| {
        let (network, [a, ..], [_, at_b, _]) = network(seed);
        network.shape_all(Shape::loss(0.3));
        for n in 0..1_000 {
            a.send(B, LaneId::Normal, frame(n)).unwrap();
        }
        settle().await;
        at_b.numbers(A)
    };
    let first = run(7).await;
    assert!((600..800).contains(&first.len()), "{}", first.len());
    assert!(first.is_sorted());
    assert_eq!(first, run(7).await);
    assert_ne!(first, run(8).await);
}

#[tokio::test(start_paused = true)]
async fn a_removed_node_neither_receives_nor_sends_until_attached_again() {
    let (network, [a, b, _], [at_a, at_b, _]) = network(1);
    network.shape(A, B, Shape::delay(10 * MS));
    a.send(B, LaneId::Normal, frame(1)).unwrap();
    network.remove(B);
    assert_eq!(a.send(B, LaneId::Normal, frame(2)), Err(SendError::NotConnected));
    assert_eq!(b.send(A, LaneId::Normal, frame(3)), Err(SendError::NotConnected));
    let again = Arc::new(Recorder(Mutex::default()));
    network.attach(B, again.clone());
    a.send(B, LaneId::Normal, frame(4)).unwrap();
    settle().await;
    assert_eq!((at_a.numbers(B), at_b.numbers(A), again.numbers(A)), (vec![], vec![], vec![4]));
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_refuses_frames() {
    let (_network, [a, ..], [_, at_b, _]) = network(1);
    for n in 0..MEMORY_QUEUE_FRAMES as u64 {
        a.send(B, LaneId::Normal, frame(n)).unwrap();
    }
    assert_eq!(a.send(B, LaneId::Normal, frame(0)), Err(SendError::QueueFull));
    settle().await;
    assert_eq!(at_b.numbers(A).len(), MEMORY_QUEUE_FRAMES);
    a.send(B, LaneId::Normal, frame(0)).unwrap();
}

#[tokio::test(start_paused = true)]
async fn aborting_the_scope_of_a_node_stops_delivery_to_it() {
    let network = MemoryNetwork::new(1);
    let scope = env::Scope::seeded(1);
    let recorder = Arc::new(Recorder(Mutex::default()));
    scope.enter(|| network.attach(B, recorder.clone()));
    network.attach(A, Arc::new(Recorder(Mutex::default())));
    scope.abort_all();
    network.port(A).send(B, LaneId::Normal, frame(1)).unwrap();
    settle().await;
    assert_eq!(recorder.numbers(A), Vec::<u64>::new());
}

fn frame_of(kind: Kind, n: u64) -> Frame {
    Frame { kind, ..frame(n) }
}

#[tokio::test(start_paused = true)]
async fn snapshots_delay_no_other_frames_and_stay_in_order() {
    let (network, [a, ..], [_, at_b, _]) = network(1);
    network.shape(A, B, Shape::delay(10 * MS));
    for n in 0..2 {
        a.send(B, LaneId::Bulk, frame_of(Kind::RaftSnapshot, n)).unwrap();
    }
    network.shape(A, B, Shape::default());
    a.send(B, LaneId::Bulk, frame_of(Kind::RaftSnapshot, 2)).unwrap();
    a.send(B, LaneId::Normal, frame_of(Kind::RaftAppend, 3)).unwrap();
    settle().await;
    assert_eq!(at_b.numbers(A), [3, 0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn only_frames_whose_order_does_not_matter_are_duplicated_or_reordered() {
    let (network, [a, ..], [_, at_b, _]) = network(3);
    network.shape_all(Shape {
        delay_max: 5 * MS,
        duplicate: 0.2,
        reorder: 0.2,
        reorder_delay_max: 50 * MS,
        ..Shape::default()
    });
    for kind in Kind::ALL {
        for reply in [false, true] {
            at_b.0.lock().clear();
            for n in 0..200 {
                a.send(B, kind.lane(), Frame { reply, ..frame_of(kind, n) }).unwrap();
            }
            settle().await;
            let arrived = at_b.numbers(A);
            let news = matches!(
                kind,
                Kind::MapChange | Kind::LeaderNotice | Kind::LoadReport | Kind::NodeReport | Kind::Clock
            ) || matches!(kind, Kind::Beat | Kind::LongMapChange | Kind::Floor);
            let ordered = (news || matches!(kind, Kind::RaftAppend | Kind::RaftTransfer)) && !reply;
            assert_eq!(ordered, arrived == (0..200).collect::<Vec<_>>(), "{kind:?} {reply}: {arrived:?}");
            assert_eq!(arrived.iter().collect::<BTreeSet<_>>().len(), 200, "none is lost");
            let once = ordered || (kind.is_client_traffic() && kind != Kind::Step && !reply);
            assert!(
                if once { arrived.len() == 200 } else { (220..260).contains(&arrived.len()) },
                "{kind:?}: {}",
                arrived.len()
            );
            // Most frames, except the duplicates and the reordered ones, are still in order.
            let kept = arrived.windows(2).filter(|pair| pair[0] < pair[1]).count();
            assert!(kept > 100, "{kept}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_paused_link_delivers_everything_in_order_when_resumed() {
    let (network, [a, _, c], [_, at_b, _]) = network(1);
    network.shape_all(Shape { delay_min: MS, delay_max: 20 * MS, ..Shape::default() });
    network.pause(A, B);
    for n in 0..50 {
        a.send(B, LaneId::Normal, frame(n)).unwrap();
        c.send(B, LaneId::Normal, frame(n)).unwrap();
    }
    settle().await;
    assert_eq!((at_b.numbers(A).len(), at_b.numbers(C).len()), (0, 50));
    a.send(B, LaneId::Normal, frame(50)).unwrap();
    network.resume(A, B);
    a.send(B, LaneId::Normal, frame(51)).unwrap();
    settle().await;
    assert_eq!(at_b.numbers(A), (0..52).collect::<Vec<_>>());
    network.pause(A, B);
    a.send(B, LaneId::Normal, frame(52)).unwrap();
    settle().await;
    network.heal_all();
    settle().await;
    assert_eq!(at_b.numbers(A).len(), 53);
}

#[tokio::test(start_paused = true)]
async fn a_disconnected_link_loses_frames_tells_the_sender_and_refuses_frames_for_a_while() {
    let (network, [a, b, c], [at_a, at_b, _]) = network(1);
    let lost = Arc::new(Mutex::new(Vec::new()));
    let note = lost.clone();
    a.on_connection_lost(Box::new(move |to, lane, unsent| {
        note.lock().push((to, lane.is_none(), unsent.to_vec()));
    }));
    network.shape_all(Shape::delay(10 * MS));
    network.pause(A, B);
    a.send(B, LaneId::Normal, frame(1)).unwrap();
    tokio::time::sleep(20 * MS).await;
    a.send(B, LaneId::Normal, frame(2)).unwrap();
    c.send(B, LaneId::Normal, frame(3)).unwrap();
    b.send(A, LaneId::Normal, frame(4)).unwrap();
    network.disconnect(A, B, 30 * MS);
    assert_eq!(a.send(B, LaneId::Normal, frame(5)), Err(SendError::NotConnected));
    network.resume(A, B);
    tokio::time::sleep(30 * MS).await;
    a.send(B, LaneId::Normal, frame(6)).unwrap();
    settle().await;
    assert_eq!((at_b.numbers(A), at_b.numbers(C), at_a.numbers(B)), (vec![6], vec![3], vec![4]));
    // The first frame was held back by the paused link, so it was never sent. The sender cannot know what happened to
    // the second.
    assert_eq!(*lost.lock(), [(B, true, vec![1])]);
    network.remove(B);
    network.disconnect(A, B, MS);
    assert_eq!(lost.lock().len(), 2, "also when the other node is gone");
}
