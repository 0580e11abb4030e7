//! The feature level of the cluster is raised while clients work and nodes fail.

use crate::{
    background::BackgroundClients,
    world::{PATIENCE, Settings, World, simulate},
};
use meridian::{
    env::spawn,
    error::{Error, Reason},
    feature::Level,
    key::NodeId,
    log::memory::Lose,
    node::raise_feature_level,
    proof::workload::Workload,
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

crate::scenarios! {
    the_level_is_raised_when_every_node_knows_it,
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
        assert_eq!((refused.reason, refused.metadata), (Reason::VersionMismatch, vec![("older".into(), "n3".into())]));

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
