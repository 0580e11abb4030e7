//! Where the storage makes up for openraft, and where it relies on more than openraft promises. Run these first after an upgrade.

use super::world::{GROUP, Pairs, World, eventually, pair, replica};
use crate::{
    Group, LogPosition, Machine, OpenError, RaftConfig, Restorer,
    replica::{
        recover::recover_machine,
        seed::{Seed, seed, write_first_entry},
    },
    storage::snapshots::ReplicaSnapshots,
    types::{Cmd, Entry, Payload, Vote, codec, log_id},
};
use bytes::Bytes;
use meridian_log::{LogEngine as _, Record};
use std::{sync::Arc, time::Duration};
use tokio::time::sleep;

const SNAPSHOT: LogPosition = LogPosition { index: 6, term: 2 };

/// The log of node 3 when it crashed. It had stored a leader's snapshot, and neither truncated nor purged its log.
#[derive(Clone, Copy)]
struct Crashed {
    /// The terms of the entries from index 1 on. Each entry sets `tail` to its index.
    terms: &'static [u64],
    committed: usize,
    voted_term: u64,
}

impl Crashed {
    const fn with(terms: &'static [u64]) -> Self {
        Self { terms, committed: 1, voted_term: 4 }
    }

    /// Three running nodes whose replicas are not open. All have the snapshot, and nodes 1 and 2 have nothing else.
    async fn world(self) -> World {
        let mut world = World::new(0, RaftConfig::default());
        (1..=3).for_each(|n| world.start(n));
        let hub = |n: u64| &world.nodes[&n].process.as_ref().unwrap().hub;
        let members = [1, 2, 3].map(replica);
        let begun = Seed::new(&members, replica(1).id, SNAPSHOT).unwrap();
        for n in [1, 2] {
            let mut machine = Pairs::default();
            machine.apply(SNAPSHOT, pair("x", "snapshot"));
            seed(&hub(n).storage, GROUP, replica(n).id, &begun, &mut machine).await.unwrap();
        }

        let storage = &hub(3).storage;
        let id = replica(3).id;
        write_first_entry(hub(3), GROUP, id, &members).await.unwrap();
        let entry = |(index, term): (u64, &u64)| {
            let payload = Payload::Normal(Cmd(pair("tail", index)));
            codec::encode_entry(&Entry { log_id: log_id(*term, 1, index), payload })
        };
        let committed = log_id(self.terms[self.committed - 1], 1, self.committed as u64);
        for record in [
            Record::Append { first: 1, entries: (1..).zip(self.terms).map(entry).collect() },
            Record::Committed(codec::encode_log_id(&committed)),
            Record::Vote(codec::encode_vote(&Vote::new_committed(self.voted_term, 1))),
        ] {
            storage.write_durable(GROUP, id, record).await.unwrap();
        }
        let chunks = ["1".into(), pair("x", "snapshot")];
        let snapshots = ReplicaSnapshots::new(GROUP, id, Arc::clone(&storage.snapshots));
        snapshots.store(chunks.into_iter(), &begun.into_meta()).await.unwrap();
        world
    }

    /// Opens the replica, and checks that it follows the group, also after more crashes. Returns where its log ended at first.
    async fn rejoin(self) -> LogPosition {
        let mut world = self.world().await;
        world.open(replica(3)).await;
        let last = world.groups[&3].last_log();

        // This crash loses whatever the start has written to the log.
        world.crash(3).await;
        for n in [1, 2] {
            world.open(replica(n)).await;
        }
        world.write("y", 1).await;
        for round in 0..2 {
            world.restart(3).await;
            world.agree(world.write("y", round).await).await;
            assert_eq!((world.get(3, "x").as_deref(), world.get(3, "tail")), (Some("snapshot"), None));
            world.crash(3).await;
        }
        last
    }

    async fn open<M: Machine>(self, machine: M) -> Result<(), OpenError> {
        open_third(&self.world().await, machine).await
    }
}

async fn open_third<M: Machine>(world: &World, machine: M) -> Result<(), OpenError> {
    let hub = &world.nodes[&3].process.as_ref().unwrap().hub;
    let found = world.found(replica(3));
    world.on(3, Group::open(hub, GROUP, replica(3).id, &found, machine)).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_replaces_a_shorter_tail_of_a_higher_term_after_a_crash() {
    assert_eq!(Crashed::with(&[1, 3, 3]).rejoin().await, SNAPSHOT);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_replaces_a_longer_tail_of_a_higher_term_after_a_crash() {
    assert_eq!(Crashed::with(&[1, 3, 3, 3, 3, 3, 3, 3]).rejoin().await, SNAPSHOT);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_replaces_a_tail_of_a_lower_term_after_a_crash() {
    for terms in [&[1_u64; 8][..], &[1; 6], &[1; 3]] {
        assert_eq!(Crashed::with(terms).rejoin().await, SNAPSHOT, "{terms:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_tail_that_continues_the_snapshot_stays() {
    assert_eq!(Crashed::with(&[1, 2, 2, 2, 2, 2, 2, 2]).rejoin().await, LogPosition { index: 8, term: 2 });
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_no_leader_of_this_log_can_have_sent_is_refused() {
    let never_followed = Crashed { voted_term: 1, ..Crashed::with(&[1; 8]) };
    let error = never_followed.open(Pairs::default()).await.unwrap_err();
    assert!(matches!(error, OpenError::Log(_)) && error.to_string().contains("never followed"), "{error}");

    let undoes_a_commit = Crashed { committed: 2, ..Crashed::with(&[1, 3, 3]) };
    let error = undoes_a_commit.open(Pairs::default()).await.unwrap_err();
    assert!(matches!(error, OpenError::Log(_)) && error.to_string().contains("cannot follow"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_recovery_applies_no_entry_that_a_snapshot_has_replaced() {
    for (terms, tail) in [(&[1_u64, 3, 3, 3, 3, 3, 3], None), (&[1, 2, 2, 2, 2, 2, 3], Some("7"))] {
        let world = Crashed::with(terms).world().await;
        let storage = &world.nodes[&3].process.as_ref().unwrap().hub.storage;
        let found = world.found(replica(3));
        let recovered =
            recover_machine(&*storage.engine, &storage.snapshots, GROUP, replica(3).id, &found, Pairs::default());
        assert_eq!(recovered.await.unwrap().0.pairs.get("tail").map(String::as_str), tail);
    }
}

/// A machine that allows no snapshot. openraft would panic if it forced one.
struct NeverFrozen;

impl Machine for NeverFrozen {
    type Reply = ();

    fn apply(&mut self, _at: LogPosition, _command: Bytes) {}

    fn may_freeze(&self) -> bool {
        false
    }

    fn freeze(&mut self) {
        unreachable!("it may not freeze");
    }

    fn freeze_next(&mut self, _bytes_max: usize) -> Option<Bytes> {
        None
    }

    fn thaw(&mut self) {}

    fn restorer(&self) -> Box<dyn Restorer<Self>> {
        Box::new(Self)
    }

    fn bytes(&self) -> u64 {
        0
    }
}

impl Restorer<Self> for NeverFrozen {
    fn feed(&mut self, _chunk: Bytes) -> Result<(), String> {
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<Self, String> {
        Ok(*self)
    }
}

#[tokio::test(start_paused = true)]
async fn openraft_forces_no_snapshot_at_a_start() {
    let replayed = Crashed { committed: 8, ..Crashed::with(&[2; 8]) };
    for crashed in [Crashed::with(&[1; 3]), Crashed::with(&[1; 8]), replayed] {
        crashed.open(NeverFrozen).await.unwrap();
    }

    // Here openraft would want a snapshot, because the stored one is behind the purged entries.
    let world = replayed.world().await;
    let purge = Record::Purge { upto: 7, marker: codec::encode_log_id(&log_id(2, 1, 7)) };
    let storage = &world.nodes[&3].process.as_ref().unwrap().hub.storage;
    storage.write_durable(GROUP, replica(3).id, purge).await.unwrap();
    let error = open_third(&world, NeverFrozen).await.unwrap_err();
    assert!(matches!(error, OpenError::State(_)), "{error}");
}

/// openraft's contract forbids the empty result with which the log answers a read of damaged entries.
#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_read_entries_for_a_follower_goes_on_until_a_snapshot_replaces_them() {
    let mut world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    let follower = leader % 3 + 1;
    world.crash(follower).await;
    let mut damaged = 0;
    for n in 0..20 {
        damaged = world.write("x", n).await;
    }
    world.groups[&leader].shrink_log_memory(0);
    let disk = Arc::clone(&world.nodes[&leader].disk);
    let place = format!("entry {damaged} of");
    let is_hit = |seed: u64| disk.inject_bit_rot(seed).is_some_and(|hit| hit.starts_with(&place));
    assert!((0..10_000).any(is_hit));

    world.restart(follower).await;
    eventually("the leader finds the damage", || disk.damage().is_some()).await;
    sleep(Duration::from_secs(5)).await;
    let written = world.write("x", "after").await;
    assert!(world.groups[&leader].is_leader());
    assert!(world.groups[&follower].applied().index < damaged);

    world.groups[&leader].any().replace_entries(damaged).await;
    world.agree(written).await;
    assert_eq!(world.groups[&follower].snapshots_received(), 1);
}
