//! What the clients of a store see at a node without a replica, while members of the store are silent or slow.

use crate::{
    faults::{Way, absences::Updates, slow::Slowness},
    features::etcd::{DEADLINE, calls::Anybody},
    world::{PATIENCE, Settings, World, eventually, simulate},
};
use futures_util::{
    StreamExt as _,
    future::{join, join_all},
    stream,
};
use meridian_base::key::Layout;
use meridian_etcd::{
    Fault, Method, candidates,
    pb::{self, range_request::SortTarget, request_op::Request},
};
use meridian_log::memory::Lose;
use meridian_placement::{Command, SplitPoints};
use meridian_service::etcd::{Etcd, WatchOptions, elections as etcd_elections};
use prost::Message;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

crate::scenarios! {
    a_watch_that_requires_a_leader_opens_during_an_election,
    a_waiter_keeps_its_place_and_a_cancelled_one_leaves_through_an_outage,
    serializable_reads_go_to_the_member_that_answers,
    a_new_member_without_rows_answers_no_serializable_read_itself,
    a_lease_says_how_long_it_lasts_after_an_outage,
    a_list_that_is_given_up_frees_its_room_at_once,
    sorted_ranges_pay_for_the_keys_that_they_read,
    the_first_call_of_a_store_times_out_with_the_text_of_etcd,
}

const STORE: &str = "_etcd.a";

/// A store on three of four nodes.
struct Store {
    world: World,
    /// The leader is the first.
    members: Vec<u64>,
    outsider: u64,
}

impl Store {
    async fn of(world: World) -> Self {
        world.form(4).await;
        world.create_keyspace(1, STORE, Layout::Ordered, SplitPoints::Even(1)).await;
        sleep(DEADLINE).await;
        let id = world.partition_of(STORE);
        let mut members: Vec<u64> = (1..=4).filter(|n| world.node(*n).partition(id).is_some()).collect();
        members.sort_by_key(|n| Some(*n) != world.leader_of(id));
        let outsider = (1..=4).find(|n| !members.contains(n)).unwrap();
        let store = Self { world, members, outsider };
        store.fill(1, 0).await;
        store
    }

    fn at(&self, n: u64) -> Arc<Etcd> {
        self.world.life(n).unwrap().responder.etcd().store(STORE)
    }

    async fn call<R: Message + Default>(&self, n: u64, method: Method, request: &impl Message) -> Result<R, Fault> {
        let etcd = self.at(n);
        let reply =
            self.world.on(n, etcd.call(method, request.encode_to_vec().into(), Instant::now() + DEADLINE)).await;
        Ok(R::decode(reply?).unwrap())
    }

    /// Puts this many hundreds of keys.
    async fn fill(&self, hundreds: usize, value_bytes: usize) {
        let put = |number: usize| {
            let put = pb::PutRequest {
                key: format!("k/{number}").into(),
                value: vec![0; value_bytes].into(),
                ..Default::default()
            };
            pb::RequestOp { request: Some(Request::RequestPut(put)) }
        };
        for first in (0..100 * hundreds).step_by(100) {
            let txn = pb::TxnRequest { success: (first..first + 100).map(put).collect(), ..Default::default() };
            self.call::<pb::TxnResponse>(self.outsider, Method::Txn, &txn).await.unwrap();
        }
    }

    async fn grant(&self, ttl: i64) -> i64 {
        let grant = pb::LeaseGrantRequest { ttl, id: 0 };
        self.call::<pb::LeaseResponse>(self.outsider, Method::LeaseGrant, &grant).await.unwrap().id
    }

    async fn lock(&self, lease: i64) -> Result<(), Fault> {
        let asked = pb::CampaignRequest { name: "job".into(), lease, ..Default::default() };
        let caller = Arc::new(Anybody(self.at(self.outsider)));
        let locking = etcd_elections::answer(caller, Method::Lock, asked.encode_to_vec().into());
        self.world.on(self.outsider, locking).await.map(drop)
    }
}

fn a_waiter_keeps_its_place_and_a_cancelled_one_leaves_through_an_outage() {
    simulate(1, Settings::default(), async |world| {
        let store = Store::of(world).await;
        let [holder, leaver, waiter] = [store.grant(600).await, store.grant(600).await, store.grant(600).await];
        store.lock(holder).await.unwrap();
        let waiters = join(timeout(3 * DEADLINE, store.lock(leaver)), async {
            sleep(DEADLINE / 2).await;
            timeout(PATIENCE, store.lock(waiter)).await
        });
        let outage = async {
            sleep(DEADLINE).await;
            store.members[1..].iter().for_each(|n| store.world.isolate(*n, Way::Both));
            sleep(5 * DEADLINE).await;
            store.world.heal();
            sleep(2 * DEADLINE).await;
            store
                .call::<pb::HeaderResponse>(store.outsider, Method::LeaseRevoke, &pb::LeaseId { id: holder })
                .await
                .unwrap();
        };
        let ((left, waited), ()) = join(waiters, outage).await;
        assert!(left.is_err(), "{left:?}");
        assert_eq!(waited, Ok(Ok(())));
    });
}

fn serializable_reads_go_to_the_member_that_answers() {
    simulate(1, Settings::default(), async |world| {
        let store = Store::of(world).await;
        sleep(DEADLINE).await;
        store.members[..2].iter().for_each(|n| store.world.isolate(*n, Way::Both));
        let read = pb::RangeRequest { serializable: true, ..candidates(b"k") };
        // The first read is sent before the members count as silent.
        for patience in [DEADLINE].into_iter().chain([DEADLINE / 10; 10]) {
            let found = timeout(patience, store.call::<pb::RangeResponse>(store.outsider, Method::Range, &read)).await;
            assert_eq!(found.unwrap().unwrap().count, 100);
            sleep(DEADLINE / 10).await;
        }
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        assert_eq!(store.call::<pb::PutResponse>(store.outsider, Method::Put, &put).await, Err(Fault::NO_LEADER));
    });
}

fn a_new_member_without_rows_answers_no_serializable_read_itself() {
    simulate(1, Settings::default(), async |world| {
        let store = Store::of(world.clone()).await;
        let keyspace = world.map().unwrap().keyspace_by_name(STORE).unwrap().id;
        world.withheld().begin(store.outsider, Updates::Logs);
        world.drive(store.members[0], Command::SetReplicas { keyspace, replicas: 4 }).await;
        let learner = || world.node(store.outsider).partition(world.partition_of(STORE));
        eventually("the learner is open", || learner().map(drop).ok_or_else(String::new)).await;

        let read = pb::RangeRequest { serializable: true, ..candidates(b"k") };
        let found = store.call::<pb::RangeResponse>(store.outsider, Method::Range, &read).await;
        assert_eq!(found.unwrap().count, 100);
    });
}

fn a_lease_says_how_long_it_lasts_after_an_outage() {
    simulate(1, Settings::default(), async |world| {
        let store = Store::of(world).await;
        let id = store.grant(12).await;
        for n in &store.members {
            store.world.crash(*n, Lose::All).await;
        }
        sleep(Duration::from_secs(13)).await;
        store.members.iter().for_each(|n| drop(store.world.restart(*n)));
        sleep(Duration::from_secs(4)).await;
        let asked = pb::LeaseTimeToLiveRequest { id, keys: false };
        let left_at =
            async |n| store.call::<pb::LeaseTimeToLiveResponse>(n, Method::LeaseTimeToLive, &asked).await.unwrap().ttl;
        let left = join_all((1..=4).map(left_at)).await;
        assert!(left.iter().all(|left| (6..12).contains(left)), "{left:?}");
        sleep(Duration::from_secs(left[0].unsigned_abs() - 1)).await;
        assert!(left_at(1).await >= 0);
        sleep(Duration::from_secs(3)).await;
        assert_eq!(left_at(1).await, -1);
    });
}

fn a_list_that_is_given_up_frees_its_room_at_once() {
    simulate(1, Settings::default(), async |world| {
        let store = Store::of(world).await;
        store.fill(1, 4_000).await;
        let leader = store.world.life(store.members[0]).unwrap();
        let all = candidates(b"k");
        leader.scope.pause();
        let given_up =
            timeout(DEADLINE / 30, store.call::<pb::RangeResponse>(store.outsider, Method::Range, &all)).await;
        assert!(given_up.is_err());
        leader.scope.resume();
        let mut most = 0;
        for _ in 0..10_000 {
            most = most.max(leader.node.response_budget().used().0);
            sleep(Duration::from_micros(50)).await;
            if most > 0 {
                break;
            }
        }
        sleep(DEADLINE / 3).await;
        assert!(most > 400_000, "the reply was parked: {most}");
        assert_eq!(leader.node.response_budget().used().0, 0);
    });
}

fn sorted_ranges_pay_for_the_keys_that_they_read() {
    simulate(1, Settings::default(), async |world| {
        let store = Store::of(world).await;
        store.world.create_keyspace(1, "_etcd.b", Layout::Ordered, SplitPoints::Even(1)).await;
        store.fill(50, 0).await;
        sleep(DEADLINE).await;
        store.world.life(store.members[0]).unwrap().responder.etcd().set_rate(10);
        let time_of = async |asked: pb::RangeRequest| {
            let began = Instant::now();
            for _ in 0..10 {
                store.call::<pb::RangeResponse>(store.outsider, Method::Range, &asked).await.unwrap();
            }
            began.elapsed()
        };
        let first = pb::RangeRequest { limit: 1, ..candidates(b"k") };
        assert!(time_of(first.clone()).await < Duration::from_millis(500));
        // Ten times 5,000 keys count as 49 requests.
        let sorted = time_of(pb::RangeRequest { sort_target: SortTarget::Mod.into(), ..first }).await;
        assert!((4.0..5.5).contains(&sorted.as_secs_f64()), "{sorted:?}");
    });
}

fn a_watch_that_requires_a_leader_opens_during_an_election() {
    simulate(1, Settings::default(), async |world| {
        let store = Store::of(world.clone()).await;
        let id = world.partition_of(STORE);
        let open = async |n| {
            let options =
                WatchOptions { requires_leader: true, progress_every: DEADLINE, may_read: Box::new(|_| true) };
            world.on(n, store.at(n).watch(stream::pending().boxed(), options, Instant::now() + DEADLINE)).await
        };
        let campaigns = |n: &u64| world.node(*n).partition(id).unwrap().group().status().leader.is_none();

        world.isolate(store.members[0], Way::Both);
        let until = Instant::now() + PATIENCE;
        while !store.members[1..].iter().any(campaigns) {
            assert!(Instant::now() < until, "no election was seen");
            sleep(Duration::from_millis(1)).await;
        }
        let mut replies = open(store.members[1..].iter().copied().find(campaigns).unwrap()).await.unwrap();
        assert!(timeout(2 * DEADLINE, replies.next()).await.is_err(), "the stream stays open");
        assert_eq!(open(store.members[0]).await.err(), Some(Fault::NO_LEADER));
    });
}

/// The first read of a store has three steps: it is refused, the node writes the first entry, and it is sent again.
fn the_first_call_of_a_store_times_out_with_the_text_of_etcd() {
    simulate(1, Settings::default(), async |world| {
        world.form(4).await;
        Slowness { round_trip_ms: 100, bytes_per_s: 12_500_000, sync_ms: 2 }.install(&world);
        let read = candidates(b"k").encode_to_vec();

        let mut answers = Vec::new();
        for timeout_ms in [50, 150, 250, 350, 450, 2_000] {
            let name = format!("_etcd.s{timeout_ms}");
            world.create_keyspace(1, &name, Layout::Ordered, SplitPoints::Even(1)).await;
            sleep(DEADLINE).await;
            let outsider = (1..=4).find(|n| world.node(*n).partition(world.partition_of(&name)).is_none()).unwrap();
            let etcd = world.life(outsider).unwrap().responder.etcd().store(&name);
            let deadline = Instant::now() + Duration::from_millis(timeout_ms);
            answers.push(world.on(outsider, etcd.call(Method::Range, read.clone().into(), deadline)).await.map(drop));
        }

        assert_eq!(answers.pop(), Some(Ok(())));
        assert_eq!(answers, vec![Err(Fault::TIMED_OUT); 5]);
    });
}
