//! The feature level of the cluster is raised while clients work and nodes fail.

use crate::{
    client::DEADLINE,
    faults::Way,
    features::waiting_calls::{Call, LEVEL_BEFORE, STORE},
    scenarios::background::BackgroundClients,
    world::{PATIENCE, Settings, World, simulate},
};
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::{Layout, NodeId},
};
use meridian_env::spawn;
use meridian_etcd::{Method, pb};
use meridian_log::memory::Lose;
use meridian_node::raise_feature_level;
use meridian_placement::SplitPoints;
use meridian_proof::workload::Workload;
use prost::Message;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

crate::scenarios! {
    the_level_is_raised_when_every_node_knows_it,
    a_lock_call_from_before_the_upgrade_leaves_the_key_of_its_retry,
    a_retry_after_the_upgrade_leaves_the_key_of_the_lock_call_from_before,
}

const PAUSE: Duration = Duration::from_millis(5);
/// Deadline of an attempt to raise the level while there are faults.
const ATTEMPT_DEADLINE: Duration = Duration::from_secs(2);

/// Raises the level through a node. Returns whether it was raised now.
async fn raise(world: &World, n: u64) -> Result<bool, Error> {
    let node = world.node(n);
    world.on(n, async move { raise_feature_level(&node, Instant::now() + PATIENCE).await }).await
}

fn the_level_is_raised_when_every_node_knows_it() {
    let settings = Settings { feature_level: Level::FIRST, ..Settings::default() };
    simulate(1, settings, async |world| {
        world.network().set_highest_level(NodeId(3), Level::FIRST);
        world.form(3).await;
        let clients = BackgroundClients::start(&world, Workload::Counter, 6, PAUSE).await;
        let refused = raise(&world, 1).await.unwrap_err();
        assert_eq!(
            (refused.kind(), refused.metadata),
            (ErrorKind::VersionMismatch, vec![("older".into(), "n3".into())])
        );

        world.crash(3, Lose::All).await;
        let refused = raise(&world, 1).await.unwrap_err();
        assert_eq!(refused.metadata, [("out_of_contact".into(), "n3".to_owned())]);
        world.network().set_highest_level(NodeId(3), Level::LATEST);
        world.restart(3);
        world.until_healthy().await;
        assert_eq!(raise(&world, 2).await, Ok(true));
        assert_eq!(raise(&world, 2).await, Ok(false), "the cluster has it already");

        for n in world.all() {
            world.crash(n, Lose::All).await;
            world.restart(n);
            world.until_healthy().await;
            sleep(Duration::from_secs(1)).await;
        }
        let sum = clients.finish().await;
        assert!(sum.ok_of("incr") > 150, "{sum:?}");
        world.until_stable().await;
        assert_eq!(world.check_level(), Ok(()));
    });
}

fn a_lock_call_from_before_the_upgrade_leaves_the_key_of_its_retry() {
    in_each_upgrade(true);
}

fn a_retry_after_the_upgrade_leaves_the_key_of_the_lock_call_from_before() {
    in_each_upgrade(false);
}

/// Runs [`standby_stays_the_only_holder`] with both methods, up to the first level with tickets and up to the latest.
fn in_each_upgrade(is_first_lost: bool) {
    let methods = [Method::Lock, Method::Campaign].into_iter();
    for (method, to) in methods.flat_map(|method| [(method, Level::FIFTH), (method, Level::LATEST)]) {
        simulate(1, Settings { feature_level: LEVEL_BEFORE, ..Settings::default() }, async |world| {
            world.network().set_highest_level(NodeId(2), to);
            standby_stays_the_only_holder(&world, method, is_first_lost).await;
            assert_eq!(world.node(1).feature_level().get(), to);
        });
    }
}

async fn ask_store<R: Message + Default>(world: &World, method: Method, request: &impl Message) -> R {
    let etcd = world.life(1).unwrap().responder.etcd().store(STORE);
    let reply = world.on(1, etcd.call(method, request.encode_to_vec().into(), Instant::now() + PATIENCE)).await;
    R::decode(reply.unwrap()).unwrap()
}

/// A standby calls before and after the upgrade. One call is at n3, and is given up while n3 is disconnected. The other one wins.
async fn standby_stays_the_only_holder(world: &World, method: Method, is_first_lost: bool) {
    world.form(3).await;
    world.create_keyspace(1, STORE, Layout::Ordered, SplitPoints::Even(1)).await;
    let [holder, standby, third] = [1, 2, 3];
    for id in [holder, standby, third] {
        ask_store::<pb::LeaseResponse>(world, Method::LeaseGrant, &pb::LeaseGrantRequest { ttl: 3_600, id }).await;
    }
    let call = |n, lease| {
        let asked = pb::CampaignRequest { name: "job".into(), lease, value: "leader".into() };
        Call::begin(world, n, method, &asked).unwrap()
    };
    assert!(call(1, holder).wins_within(PATIENCE).await);
    let first = call(if is_first_lost { 3 } else { 1 }, standby);
    sleep(DEADLINE).await;
    assert_eq!(raise(world, 1).await, Ok(true));
    sleep(DEADLINE).await;
    let second = call(if is_first_lost { 1 } else { 3 }, standby);
    sleep(DEADLINE).await;

    let (lost, winning) = if is_first_lost { (first, second) } else { (second, first) };
    world.isolate(3, Way::Both);
    sleep(2 * DEADLINE).await;
    drop(lost);
    ask_store::<pb::HeaderResponse>(world, Method::LeaseRevoke, &pb::LeaseId { id: holder }).await;
    assert!(winning.wins_within(PATIENCE).await);
    world.heal();
    assert!(!call(2, third).wins_within(Duration::from_secs(30)).await, "two leases hold the lock");
}

/// Raises the feature level after this time, and tries again until all nodes are in contact.
pub(crate) async fn raise_after(world: World, after: Duration) {
    sleep(after).await;
    for attempt in 0.. {
        let awake = world.awake();
        if let Some(life) = awake.get(attempt % awake.len().max(1)).and_then(|n| world.life(*n)) {
            let node = Arc::clone(&life.node);
            let raising = async move { raise_feature_level(&node, Instant::now() + ATTEMPT_DEADLINE).await };
            match life.scope.enter(|| spawn(raising)).await {
                Ok(Ok(_)) => {
                    world.note("the feature level is raised");
                    world.count("upgraded");
                    return;
                }
                Ok(Err(error)) => world.note(format_args!("the feature level is not raised: {error}")),
                Err(_stopped) => {}
            }
        }
        sleep(Duration::from_millis(200)).await;
    }
}

impl World {
    /// Checks that all running nodes have the latest feature level, unless a lost node is still a member: that rightly
    /// prevents an upgrade.
    pub(crate) fn check_level(&self) -> Result<(), String> {
        let map = self.map().ok_or("no node runs")?;
        if self.lost().into_iter().any(|n| map.node(NodeId(n)).is_some_and(|node| node.standing.is_present())) {
            return Ok(());
        }
        let level = |n: &u64| self.node(*n).feature_level().get();
        match self.running().iter().find(|n| level(n) < Level::LATEST) {
            Some(n) => Err(format!("{} has feature level {}", NodeId(*n), level(n))),
            None => Ok(()),
        }
    }
}
