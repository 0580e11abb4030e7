//! A node that breaks an invariant of Raft stops, and the others go on. The test needs a build that can plant bugs.

use super::fleet::{Fleet, refused};
use meridian::plant;
use meridian_base::invariant::LOUD_VARIABLE;

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_node_that_would_acknowledge_an_unsynced_entry_stops() {
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.kill([2]);
    fleet.ok(&["kv", "put", "missed", "1"]);
    let mut command = fleet.command(2);
    command.env(plant::VARIABLE, plant::Bug::AckBeforeFsync.name());
    command.env(LOUD_VARIABLE, "1");
    let (code, said) = refused(command).await;
    assert_eq!(code, None, "it ends like a crash: {said}");
    assert!(said.contains("broken invariant: entries are synced before they are acknowledged"), "{said}");
    fleet.ok(&["kv", "put", "later", "2"]);
    fleet.start_node(2);
    fleet.healthy().await;
}
