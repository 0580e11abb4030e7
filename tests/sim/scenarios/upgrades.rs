//! `meridian cluster upgrade` while only some nodes run the next release.
//!
//! All nodes of a simulation run this release. The network only tells the others that a node knows a higher level.

use crate::world::{PATIENCE, Settings, World, eventually, simulate};
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::NodeId,
};
use meridian_log::memory::Lose;
use meridian_node::raise_feature_level;
use meridian_placement::{Command, Standing};
use std::time::Duration;
use tokio::time::{Instant, sleep};

crate::scenarios! {
    the_level_stays_until_every_node_knows_the_next_one,
    a_removed_node_does_not_say_that_the_upgrade_is_complete,
}

const NEXT_LEVEL: Level = Level::from_number(Level::LATEST.number() + 1);
/// After this time, a node that has stopped is out of contact.
const SILENCE: Duration = Duration::from_secs(5);

/// Raises the level through a node. Returns whether it was raised now.
async fn raise(world: &World, n: u64) -> Result<bool, Error> {
    let node = world.node(n);
    world.on(n, async move { raise_feature_level(&node, Instant::now() + PATIENCE).await }).await
}

fn the_level_stays_until_every_node_knows_the_next_one() {
    simulate(1, Settings::default(), async |world| {
        world.form(3).await;
        assert_eq!(raise(&world, 1).await, Ok(false), "no node knows a higher level");

        for n in [1, 2] {
            world.network().set_highest_level(NodeId(n), NEXT_LEVEL);
        }
        let refused = raise(&world, 1).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::VersionMismatch);
        assert_eq!(refused.metadata, [("older".into(), "n3".to_owned())]);

        world.crash(3, Lose::All).await;
        sleep(SILENCE).await;
        let refused = raise(&world, 1).await.unwrap_err();
        assert_eq!(refused.metadata, [("out_of_contact".into(), "n3".to_owned())]);
        assert_eq!(world.map().unwrap().feature_level(), Level::LATEST);
    });
}

/// A removed node hears of no other node. So only its own level can show it that the cluster lacks the newest one.
fn a_removed_node_does_not_say_that_the_upgrade_is_complete() {
    simulate(1, Settings::default(), async |world| {
        world.form(4).await;
        let removed = NodeId(4);
        world.drive(1, Command::SetStanding { node: removed, standing: Standing::Leaving }).await;
        eventually("the node knows that it was removed", || {
            let standing = world.node(removed.0).routing().map().node(removed).map(|node| node.standing);
            (standing == Some(Standing::Removed)).then_some(()).ok_or_else(|| format!("{standing:?}"))
        })
        .await;

        world.network().set_highest_level(removed, NEXT_LEVEL);
        assert_eq!(raise(&world, removed.0).await.unwrap_err().kind(), ErrorKind::VersionMismatch);
    });
}
