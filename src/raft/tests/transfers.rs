//! Snapshots that wait for the memory of their receiver.

use super::world::{GROUP, World, replica, within};
use crate::{
    Goal, Incoming, RaftConfig,
    network::{
        messages::{self, Address, SnapshotPiece, Status},
        pieces::PIECE_BYTES,
    },
    storage::intake::{Intake, Place, STALLED_AFTER, Size},
    types::{LogId, SnapshotMeta, Vote},
};
use meridian_base::key::{NodeId, PartitionId, ReplicaId};
use meridian_transport::Kind;
use std::{sync::Arc, time::Duration};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const SIZE: Size = Size::Known(1 << 20);

/// Node 1 leads alone, and has a snapshot of three pieces. Node 2 has an empty replica, and no free memory.
async fn with_blank_replica() -> (World, Arc<Intake>) {
    let mut world = World::with_group(1, RaftConfig { log_keep_bytes: 2_000, ..RaftConfig::default() }).await;
    for n in 0..120 {
        world.write(&format!("key{n}"), "x".repeat(10_000)).await;
    }
    world.groups[&1].snapshot_now(within(5_000)).await.unwrap();
    world.start(2);
    world.open(replica(2)).await;
    let intake = Arc::clone(&world.nodes[&2].process.as_ref().unwrap().hub.intake);
    (world, intake)
}

/// The place of a transfer for another group, which has asked once.
async fn other_transfer(intake: &Arc<Intake>) -> Place {
    let place = intake.join(PartitionId(8), SIZE);
    place.admitted(SIZE, within(0)).await;
    place
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_waits_for_its_turn_and_keeps_its_place_until_it_is_installed() {
    let (world, intake) = with_blank_replica().await;
    let running = other_transfer(&intake).await;
    let group = world.groups[&1].clone();
    let term = group.status().term;
    let adding = async move { group.set_members(Goal::new(&[1, 2].map(replica)), within(200_000)).await };
    let adding = meridian_env::spawn(world.on(1, adding));
    for second in 0..100 {
        running.count(1);
        world.write("x", second).await;
        sleep(SECOND).await;
    }
    let incoming = intake.incoming();
    assert!(incoming.waiting == 1 && incoming.waited > 95 * SECOND && incoming.done_bytes == 100, "{incoming:?}");
    assert!(incoming.due_bytes > 2_200_000, "{incoming:?}");
    assert_eq!(world.groups[&1].kept_for_transfer(), None, "no log is kept for a replica that only waits");

    let later = other_transfer(&intake).await;
    drop(running);
    assert!(later.admitted(SIZE, within(2_000)).await);
    assert!(world.get(2, "key119").is_some(), "the earlier transfer was installed first");
    adding.await.unwrap().unwrap();
    assert_eq!(world.groups[&1].status().term, term);
}

/// Sends the first piece of a long snapshot without an offer, as after a restart of the receiver, and returns the status of the answer.
async fn send_first_piece(world: &World, transfer: u64) -> Status {
    // The beginning of a chunk of 1 MiB.
    let mut content = vec![0; PIECE_BYTES];
    content[1] = 0x10;
    let piece = SnapshotPiece {
        transfer,
        offset: 0,
        last: false,
        snapshot_bytes: None,
        vote: Vote::new_committed(world.groups[&1].status().term, 1),
        meta: SnapshotMeta::default(),
        content: content.into(),
    };
    send(world, &piece).await
}

async fn send(world: &World, piece: &SnapshotPiece) -> Status {
    let body = messages::encode_piece(Address { group: GROUP, from: ReplicaId(1), to: ReplicaId(2) }, piece);
    let endpoint = &world.nodes[&1].process.as_ref().unwrap().hub.endpoint;
    let answer = endpoint.call_while_moving(NodeId(2), Kind::RaftSnapshot, body, 3 * SECOND).await;
    messages::decode_status(answer.unwrap()).unwrap().0
}

#[tokio::test(start_paused = true)]
async fn a_sender_that_tells_no_size_is_refused_until_there_is_room_and_loses_its_place_when_it_stalls() {
    let (world, intake) = with_blank_replica().await;
    let running = other_transfer(&intake).await;
    assert_eq!(send_first_piece(&world, 2).await, Status::Busy);
    drop(running);
    assert_eq!(send_first_piece(&world, 3).await, Status::Ok);
    let incoming = intake.incoming();
    assert!(incoming.running == 1 && incoming.held_bytes >= PIECE_BYTES as u64, "{incoming:?}");
    sleep(STALLED_AFTER + 6 * SECOND).await;
    assert_eq!(intake.incoming(), Incoming::default());
}

#[tokio::test(start_paused = true)]
async fn a_transfer_keeps_its_place_only_while_its_sender_leads() {
    for restarts in [false, true] {
        let (mut world, intake) = with_blank_replica().await;
        assert_eq!(send_first_piece(&world, 1).await, Status::Ok);
        let next = other_transfer(&intake).await;
        let is_admitted_within = async |seconds| {
            for _ in 0..seconds {
                if next.admitted(SIZE, within(1_000)).await {
                    return true;
                }
            }
            false
        };
        assert!(!is_admitted_within(20).await, "the sender may only be slow");
        world.crash(1).await;
        if restarts {
            world.restart(1).await;
        }
        assert!(is_admitted_within(9).await, "restarts: {restarts}");
        assert_eq!(intake.incoming().held_bytes, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_outlasts_a_disconnection_if_no_other_waits() {
    let (world, intake) = with_blank_replica().await;
    assert_eq!(send_first_piece(&world, 1).await, Status::Ok);
    world.isolate(1);
    sleep(20 * SECOND).await;
    assert_eq!(intake.incoming().running, 1);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_would_undo_committed_entries_is_a_fork_unless_its_sender_is_deposed() {
    let world = World::with_group(3, RaftConfig::default()).await;
    world.write("x", 1).await;
    sleep(SECOND).await;
    let applied = world.groups[&2].applied();

    for (term, is_fork) in [(0, false), (applied.term + 1, true)] {
        let vote = Vote::new_committed(term, 1);
        let meta =
            SnapshotMeta { last_log_id: Some(LogId::new(vote.leader_id, applied.index)), ..SnapshotMeta::default() };
        let content = bytes::Bytes::new();
        send(
            &world,
            &SnapshotPiece { transfer: term, offset: 0, last: false, snapshot_bytes: None, vote, meta, content },
        )
        .await;
        assert_eq!(world.nodes[&2].process.as_ref().unwrap().hub.fork().is_some(), is_fork);
    }
}
