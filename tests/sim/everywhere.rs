//! Changes that must hold on every node, such as a revoked token.

use crate::world::{PATIENCE, Settings, simulate};
use meridian::{
    key::{DRIVER, NodeId},
    node::nodes_behind,
    placement::{
        Command,
        access::{SetUser, User},
    },
};
use tokio::time::Instant;

crate::scenarios! { a_node_that_the_leader_of_the_driver_cannot_reach_gets_the_users_from_another }

fn a_node_that_the_leader_of_the_driver_cannot_reach_gets_the_users_from_another() {
    simulate(11, Settings::default(), async |world| {
        world.form(3).await;
        let leader = world.leader_of(DRIVER).unwrap();
        let others: Vec<u64> = world.all().into_iter().filter(|n| *n != leader).collect();
        let (asked, cut) = (others[0], others[1]);
        world.network().block(NodeId(leader), NodeId(cut));
        world.network().block(NodeId(cut), NodeId(leader));
        let shop = SetUser { name: "shop".to_owned(), user: Some(User::default()), ..SetUser::default() };
        world.drive(asked, Command::SetUser(shop)).await;
        let node = world.node(asked);
        let behind = async move {
            while node.routing().map().users().account("shop").is_none() {
                let version = node.routing().map().version();
                node.routing().newer_than(version).await;
            }
            nodes_behind(&node, node.routing().map().version(), Instant::now() + PATIENCE).await
        };
        assert_eq!(world.on(asked, behind).await, []);
        assert!(world.node(cut).routing().map().users().account("shop").is_some());
        world.heal();
        world.until_stable().await;
    });
}
