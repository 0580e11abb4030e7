//! Leases outlive the loss of leaders, as long as their holders renew them.

use crate::{
    client::{DEADLINE, Level, Writer, get},
    faults::Way,
    gateways::gateways,
    world::{PATIENCE, Settings, World, simulate},
};
use meridian_env::spawn;
use meridian_log::memory::Lose;
use meridian_placement::LEASES_KEYSPACE;
use meridian_proof::gateway::Gateway;
use meridian_proto::{
    op::Op,
    v1::{LeaseRequest, PutRequest},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

crate::scenarios! {
    a_lease_outlives_a_time_without_a_leader,
    a_lease_stays_while_its_leader_keeps_stalling_and_ends_afterwards,
    no_renewed_lease_is_lost_in_a_hundred_leader_changes,
    a_new_cluster_grants_a_lease_when_it_has_compared_its_clock,
    a_short_lease_that_is_renewed_outlives_every_pause,
    the_row_of_a_lease_that_is_revoked_during_a_failover_goes_away,
    a_repeated_revocation_removes_the_row_that_the_first_has_left,
}

const TTL: Duration = Duration::from_secs(5);

/// Grants a lease, or renews the one with this id. Returns its id; `None` if it has ended.
async fn lease(gateway: &dyn Gateway, id: u64) -> Option<u64> {
    ask(gateway, LeaseRequest { id, ttl_ms: if id == 0 { TTL.as_millis() as u64 } else { 0 }, revoke: false }).await
}

/// Repeats a request until it is answered. Returns the id of the lease; `None` if it has ended.
async fn ask(gateway: &dyn Gateway, request: LeaseRequest) -> Option<u64> {
    let until = Instant::now() + PATIENCE;
    loop {
        match gateway.lease(request, Instant::now() + DEADLINE).expect("nodes grant leases").await {
            Ok(reply) => return (reply.ttl_ms > 0).then_some(reply.id),
            Err(error) => assert!(Instant::now() < until, "{error:?}"),
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Forms a cluster in which a row is tied to a lease. Returns a way to renew the lease, and its id.
async fn begin(world: &World) -> (std::sync::Arc<dyn Gateway>, u64) {
    begin_with(world, TTL).await
}

async fn begin_with(world: &World, ttl: Duration) -> (std::sync::Arc<dyn Gateway>, u64) {
    world.form(3).await;
    let gateway = gateways(world, &[1], 0).await.remove(0);
    let ttl_ms = ttl.as_millis() as u64;
    let id = ask(&*gateway, LeaseRequest { id: 0, ttl_ms, revoke: false }).await.expect("it was granted");
    let mut writer = Writer::open(world, "holder").await;
    let session = Some(writer.next());
    let put = PutRequest {
        keyspace: "default".to_owned(),
        key: "held".into(),
        value: "by the lease".into(),
        ttl_ms,
        lease: id,
        session,
        ..Default::default()
    };
    writer.settle(Op::Put(put)).await;
    (gateway, id)
}

async fn row_is_there(world: &World) -> bool {
    get(world, 1, "default", "held", &Level::Linearizable, DEADLINE).await.unwrap().found
}

fn a_lease_outlives_a_time_without_a_leader() {
    for seed in 1..=8 {
        simulate(seed, Settings::default(), async |world| {
            let (gateway, id) = begin(&world).await;
            for n in [2, 3] {
                world.crash(n, Lose::Tail { seed }).await;
            }
            sleep(TTL * 2).await;
            for n in [2, 3] {
                world.restart(n);
            }
            assert_eq!(lease(&*gateway, id).await, Some(id), "seed {seed}");
            sleep(TTL / 2).await;
            assert!(row_is_there(&world).await, "seed {seed}");
            sleep(TTL).await;
            assert!(!row_is_there(&world).await, "seed {seed}: nobody has renewed the lease");
        });
    }
}

/// The leader cannot tell whether the holder has tried to renew it during a stall.
fn a_lease_stays_while_its_leader_keeps_stalling_and_ends_afterwards() {
    simulate(1, Settings::default(), async |world| {
        begin(&world).await;
        let scopes: Vec<_> = world.all().into_iter().map(|n| world.life(n).expect("it runs").scope).collect();
        for _ in 0..12 {
            scopes.iter().for_each(|scope| scope.pause());
            sleep(Duration::from_millis(1_600)).await;
            scopes.iter().for_each(|scope| scope.resume());
            sleep(Duration::from_millis(1_800)).await;
        }
        assert!(row_is_there(&world).await);

        sleep(Duration::from_secs(2)).await;
        assert!(!row_is_there(&world).await);
    });
}

fn no_renewed_lease_is_lost_in_a_hundred_leader_changes() {
    simulate(6, Settings::default(), async |world| {
        let (gateway, id) = begin(&world).await;
        let leases = world.partition_of(LEASES_KEYSPACE);
        let mut changes = 0;
        while changes < 100 {
            let Some(from) = world.leader_of(leases) else {
                sleep(Duration::from_millis(50)).await;
                continue;
            };
            let group = world.node(from).partition(leases).expect("led here").group().clone();
            let others: Vec<_> = group.status().voters.into_iter().filter(|voter| voter.node.0 != from).collect();
            let to = others[world.draw(others.len() as u64) as usize].id;
            changes += u64::from(world.on(from, async move { group.transfer(to).await }).await.is_ok());
            sleep(Duration::from_millis(world.draw(400))).await;
            assert_eq!(lease(&*gateway, id).await, Some(id), "after {changes} changes");
        }
        assert!(row_is_there(&world).await);
    });
}

fn a_new_cluster_grants_a_lease_when_it_has_compared_its_clock() {
    simulate(1, Settings::default(), async |world| {
        world.found().await;
        let gateway = gateways(&world, &[1], 0).await.remove(0);
        assert!(!world.node(1).is_clock_compared(), "the test comes too late");
        let request = LeaseRequest { ttl_ms: 1_000, ..Default::default() };
        // Granted without being asked for again.
        gateway.lease(request, Instant::now() + DEADLINE).expect("nodes grant leases").await.unwrap();
        assert!(world.node(1).is_clock_compared());
    });
}

/// Renewals wait in sockets while the leader of the leases stands still, or while it has no quorum.
fn a_short_lease_that_is_renewed_outlives_every_pause() {
    for (seed, pause_ms) in (1..).zip([300, 500, 720, 860, 1_000, 1_400, 3_000]) {
        for quorum_is_paused in [false, true] {
            simulate(seed, Settings::default(), async |world| {
                world.form(3).await;
                let first = gateways(&world, &[1], 0).await.remove(0);
                lease(&*first, 0).await.expect("it was granted");
                let leader = world.leader_of(world.partition_of(LEASES_KEYSPACE)).expect("led");
                let paused: Vec<u64> = (1..=3).filter(|n| (*n == leader) != quorum_is_paused).collect();
                let awake = (1..=3).find(|n| !paused.contains(n)).expect("one of three");
                let gateway = gateways(&world, &[awake], 0).await.remove(0);
                let ask = |id, ttl_ms| {
                    let gateway = std::sync::Arc::clone(&gateway);
                    let request = LeaseRequest { id, ttl_ms, revoke: false };
                    spawn(async move {
                        loop {
                            let answer = gateway.lease(request, Instant::now() + DEADLINE).expect("nodes grant leases");
                            if let Ok(answer) = answer.await {
                                return answer;
                            }
                            // As the client library does it.
                            sleep(Duration::from_millis(200)).await;
                        }
                    })
                };
                let id = ask(0, 1_000).await.unwrap().id;
                sleep(Duration::from_millis(310)).await;
                let scopes: Vec<_> = paused.iter().map(|n| world.life(*n).expect("it runs").scope).collect();
                scopes.iter().for_each(|scope| scope.pause());
                spawn(async move {
                    sleep(Duration::from_millis(pause_ms)).await;
                    scopes.iter().for_each(|scope| scope.resume());
                });
                let mut renewals = Vec::new();
                for _ in 0..pause_ms / 300 + 5 {
                    renewals.push(ask(id, 0));
                    sleep(Duration::from_millis(300)).await;
                }
                for renewal in renewals {
                    let ttl_ms = renewal.await.unwrap().ttl_ms;
                    assert_eq!(ttl_ms, 1_000, "it has ended after {pause_ms} ms, quorum paused: {quorum_is_paused}");
                }
                sleep(Duration::from_secs(4)).await;
                assert_eq!(ask(id, 0).await.unwrap().ttl_ms, 0, "nobody has renewed it");
            });
        }
    }
}

/// Ties a row to a lease of an hour, and disconnects the row's leader. Returns a way to revoke the lease, and that request.
async fn isolate_leader_of_row(world: &World) -> (std::sync::Arc<dyn Gateway>, LeaseRequest) {
    let (_, id) = begin_with(world, Duration::from_secs(3_600)).await;
    world.until_stable().await;
    let leader_of = |keyspace| world.leader_of(world.partition_of(keyspace)).expect("led");
    let (of_row, of_lease) = (leader_of("default"), leader_of(LEASES_KEYSPACE));
    assert_ne!(of_row, of_lease, "the leaders are spread");
    let gateway = gateways(world, &[of_lease], 0).await.remove(0);
    world.isolate(of_row, Way::Both);
    (gateway, LeaseRequest { id, ttl_ms: 0, revoke: true })
}

fn the_row_of_a_lease_that_is_revoked_during_a_failover_goes_away() {
    simulate(1, Settings::default(), async |world| {
        let (gateway, revoke) = isolate_leader_of_row(&world).await;
        assert_eq!(ask(&*gateway, revoke).await, None);
        sleep(Duration::from_secs(5)).await;
        world.heal();
        world.until_stable().await;
        assert!(!row_is_there(&world).await);
    });
}

fn a_repeated_revocation_removes_the_row_that_the_first_has_left() {
    simulate(1, Settings::default(), async |world| {
        let (gateway, revoke) = isolate_leader_of_row(&world).await;
        assert_eq!(ask(&*gateway, revoke).await, None);
        sleep(Duration::from_millis(20)).await;
        world.heal();
        sleep(Duration::from_secs(1)).await;
        assert!(row_is_there(&world).await, "its leader has not heard of the revocation");
        assert_eq!(ask(&*gateway, revoke).await, None);
        sleep(Duration::from_secs(1)).await;
        assert!(!row_is_there(&world).await);
    });
}
