//! Commands of an operator to a cluster of processes.

use super::fleet::{Fleet, PATIENCE, eventually};
use std::process::{Child, Output};

/// An additional node of a fleet. It ends with the test.
struct Extra(Child);

impl Extra {
    /// Starts the node at `index` with these flags and waits until the fleet shows it as `shown`.
    async fn start(fleet: &Fleet, index: usize, flags: &[&str], shown: &str) -> Self {
        let node = Self(fleet.command(index).args(flags).spawn().unwrap());
        fleet_shows(fleet, 0, shown).await;
        node
    }

    fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for Extra {
    fn drop(&mut self) {
        let _ended_already = self.0.kill();
        let _ended_already = self.0.wait();
    }
}

/// Waits until one node of the fleet is in contact with all others of it, and lists a node with this id and name.
async fn fleet_shows(fleet: &Fleet, index: usize, shown: &str) {
    let client = fleet.client_of(vec![fleet.address(index)]).await;
    eventually(PATIENCE, shown, || async {
        let nodes = client.admin().nodes().await.map_err(|error| error.to_string())?;
        let nodes: Vec<_> = nodes.into_iter().filter_map(|status| status.node).collect();
        let alive = nodes.iter().take(fleet.addresses().len()).all(|node| node.alive);
        let is_shown = nodes.iter().any(|node| format!("n{} {}", node.id, node.name).trim() == shown);
        if alive && is_shown { Ok(()) } else { Err(format!("{nodes:?}")) }
    })
    .await;
}

fn stdout(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn refused(output: &Output, code: i32, why: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && stderr.contains(why), "{:?}: {stderr}", output.status);
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn decommission_says_that_the_node_is_removed_and_takes_the_name_of_a_dead_one() {
    let mut fleet = Fleet::start(3, &[]).await;
    let mut named = Extra::start(&fleet, 3, &["--name", "berlin"], "n4 berlin").await;
    let _unnamed = Extra::start(&fleet, 4, &[], "n5").await;
    let told = format!("n5 at {} is removed", fleet.address(4));
    for _may_be_repeated in 0..2 {
        let removed = stdout(&fleet.run(&["node", "decommission", "n5"]));
        assert!(removed.starts_with(&told), "{removed}");
    }

    named.kill();
    fleet.kill([0]);
    fleet.start_node(0);
    fleet_shows(&fleet, 0, "n4 berlin").await;
    refused(&fleet.run(&["node", "decommission", "rome"]), 2, "no node is called rome");
    let listed = stdout(&fleet.run(&["node", "list"]));
    assert!(listed.lines().any(|line| line.starts_with("n4") && line.contains("berlin")), "{listed}");
    let removed = stdout(&fleet.run(&["node", "decommission", "berlin"]));
    assert!(removed.starts_with(&format!("n4 at {} is removed", fleet.address(3))), "{removed}");
}

#[tokio::test]
async fn a_command_refuses_a_partition_that_does_not_exist_or_belongs_to_another_keyspace() {
    let fleet = Fleet::start(1, &[]).await;
    fleet.ok(&["keyspace", "create", "ids", "--keys", "integer", "--max", "100", "--partitions", "2"]);
    let partitions = || stdout(&fleet.run(&["partition", "list", "--keyspace", "ids", "-o", "plain"]));
    let before = partitions();
    let first = before.lines().next().unwrap();
    for command in ["merge", "split", "why", "recover"] {
        let output = fleet.run(&["partition", command, first, "--keyspace", "default"]);
        refused(&output, 2, &format!("p{first} belongs to keyspace ids, not to default"));
    }
    for command in ["merge", "split", "why", "recover"] {
        refused(&fleet.run(&["partition", command, "p999"]), 2, "999;");
    }
    assert_eq!(partitions(), before);
    fleet.ok(&["partition", "merge", first, "--keyspace", "ids"]);
    assert_eq!(partitions().lines().count(), 1);
    // Without `--keyspace`, the partition decides the keyspace and how its keys are written.
    fleet.ok(&["partition", "split", first, "--at", "30"]);
    assert_eq!(partitions().lines().count(), 2);
}
